//! The contents of an archive's objects (FORMAT.md), and their checks when they are read and written.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_core::replica::SourceError;
use packmaster_core::shelf::{ScanResumePoint, SealInfo};
use packmaster_core::types::{Chain, Epoch, Generation, Seq, Tip};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use super::encoding::{self, PLAIN_ENCODING};
use super::names::{FolderName, Piece};
use super::place::{FormerRetention, WriterPlace};
use super::store::Store;

const MAGIC_LINE: &[u8] = b"packmaster archive 2\n";

pub type ObjectResult<T> = Result<T, ObjectError>;

/// Why an object cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ObjectError {
    #[error("is missing")]
    Missing,
    #[error("is damaged: {0}")]
    Damaged(String),
    #[error(transparent)]
    Store(#[from] SourceError),
}

pub fn split_off_store_error<T>(read: ObjectResult<T>) -> Result<ObjectResult<T>, SourceError> {
    match read {
        Err(ObjectError::Store(error)) => Err(error),
        read => Ok(read),
    }
}

/// The header of an object: its name, the encoding of its payload, and the fields of its kind.
#[derive(Serialize, Deserialize)]
struct ObjectHeader<T> {
    /// FOLDER/NAME, so that an object in the wrong place is noticed.
    #[serde(rename = "name")]
    object_path: String,
    encoding: String,
    #[serde(flatten)]
    fields: T,
}

/// What a piece says about its database, and about its file up to its end.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PieceSummary {
    /// The origin of the cluster; None if the source has never been a node.
    pub origin: Option<String>,
    pub cluster: Option<String>,
    /// The seq of the first seal, and the first time that is not 0.
    #[serde(rename = "first")]
    pub first_tx: Option<TransactionRef>,
    /// The last complete transaction; None if the piece ends inside the base.
    pub state: Option<LastCompleteTransaction>,
    /// At this time the database had no later commit; 0 if that is unknown. None unless the piece ends an upload.
    pub current_us: Option<u64>,
    /// Whether the writer encrypted the piece.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// The names of the recipients, the same in all pieces of a folder. Before 0.4.0 they were unrecorded and could
    /// change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// The cluster's changed settings, if a node has written the piece.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// None before 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<Box<WriterPlace>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_retention: Option<FormerRetention>,
}

/// A transaction as users identify it: by seq and time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TransactionRef {
    pub seq: u64,
    pub time_us: u64,
}

/// The position of the last complete transaction in a folder's file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LastCompleteTransaction {
    pub end: u64,
    /// The offset at which unchained transactions, written by stock Durus, begin after the last seal.
    pub foreign: Option<u64>,
    #[serde(rename = "chained")]
    pub seal_and_tip: Option<SealAndChainTip>,
}

/// The last seal, and the newest chained transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SealAndChainTip {
    pub generation: u64,
    #[serde(rename = "cut")]
    pub pack_cut_seq: u64,
    #[serde(rename = "previous_chain")]
    pub old_file_chain: String,
    pub epoch: u64,
    pub seq: u64,
    pub time_us: u64,
    pub offset: u64,
    pub chain: String,
}

/// The contents of a folder's object `head`, which records how far the folder goes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FolderHead {
    /// Name of the last piece.
    #[serde(rename = "piece")]
    pub last_piece_name: String,
    #[serde(flatten)]
    pub summary: PieceSummary,
}

/// The contents of a folder's object `next`, which names the folder that follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NextFolder {
    pub folder: String,
    /// The time of the first transaction after the rollback. Set only if `folder` begins a timeline.
    #[serde(rename = "since_us")]
    pub timeline_began_us: Option<u64>,
}

impl PieceSummary {
    pub(crate) fn chain_tip(&self) -> Option<&SealAndChainTip> {
        self.state.as_ref()?.seal_and_tip.as_ref()
    }

    /// The chain at the end of the last complete transaction, if that has one.
    pub(crate) fn covering_chain(&self) -> Option<&SealAndChainTip> {
        self.state.as_ref().filter(|state| state.foreign.is_none())?.seal_and_tip.as_ref()
    }

    pub fn last_transaction(&self) -> Option<TransactionRef> {
        self.chain_tip().map(|last| TransactionRef { seq: last.seq, time_us: last.time_us })
    }
}

impl LastCompleteTransaction {
    pub(crate) fn from_resume_point(reached: &ScanResumePoint) -> LastCompleteTransaction {
        let seal_and_tip = reached.sealed.map(|(seal, tip)| SealAndChainTip {
            generation: seal.generation.0,
            pack_cut_seq: seal.cut.0,
            old_file_chain: seal.previous_chain.to_string(),
            epoch: tip.epoch.0,
            seq: tip.seq.0,
            time_us: reached.time_us,
            offset: tip.offset,
            chain: tip.chain.to_string(),
        });
        LastCompleteTransaction { end: reached.end, foreign: reached.foreign, seal_and_tip }
    }

    /// The state from which a scan can continue; None if a hash is malformed.
    pub(crate) fn to_resume_point(&self) -> Option<ScanResumePoint> {
        let mut reached =
            ScanResumePoint { end: self.end, foreign: self.foreign, ..ScanResumePoint::default() };
        if let Some(last) = &self.seal_and_tip {
            let previous_chain = Chain::from_hex(&last.old_file_chain)?;
            let generation = Generation(last.generation);
            let seal = SealInfo { generation, cut: Seq(last.pack_cut_seq), previous_chain };
            let chain = Chain::from_hex(&last.chain)?;
            let tip =
                Tip { epoch: Epoch(last.epoch), seq: Seq(last.seq), offset: last.offset, chain };
            reached.sealed = Some((seal, tip));
            reached.time_us = last.time_us;
        }
        Some(reached)
    }
}

pub fn encode_without_payload(folder: &FolderName, name: &str, fields: &impl Serialize) -> Bytes {
    serialize_object(folder, name, fields, PLAIN_ENCODING, &[])
}

pub fn encode_piece(
    store: &dyn Store,
    folder: &FolderName,
    name: &str,
    summary: &PieceSummary,
    bytes: &[u8],
) -> Result<Bytes, SourceError> {
    let refused = |error| SourceError::Refused(format!("cannot encode {name}: {error}"));
    let (encoding, payload) = store.encryption_keys().encode(bytes).map_err(refused)?;
    Ok(serialize_object(folder, name, summary, encoding, &payload))
}

fn serialize_object(
    folder: &FolderName,
    name: &str,
    fields: &impl Serialize,
    encoding: &str,
    payload: &[u8],
) -> Bytes {
    let header =
        ObjectHeader { object_path: format!("{folder}/{name}"), encoding: encoding.into(), fields };
    let header = serde_json::to_vec(&header).expect("a header is always representable");
    let mut bytes =
        Vec::with_capacity(MAGIC_LINE.len() + header.len() + 1 + payload.len() + Chain::LEN);
    for part in [MAGIC_LINE, &header, b"\n", payload] {
        bytes.extend_from_slice(part);
    }
    bytes.extend_from_slice(&Sha1::digest(&bytes));
    bytes.into()
}

/// Reads a whole object of version 2, and checks it. Returns its fields.
pub fn read_header_fields<T: DeserializeOwned>(
    store: &dyn Store,
    folder: &FolderName,
    name: &str,
) -> ObjectResult<T> {
    Ok(read_header_and_payload(store, folder, name)?.0.fields)
}

/// Reads the summary of a piece of version 2. This needs no key.
pub fn read_piece_summary(
    store: &dyn Store,
    folder: &FolderName,
    piece: &Piece,
) -> ObjectResult<PieceSummary> {
    read_header_fields(store, folder, &piece.to_string())
}

/// Reads and checks an object. Returns its header, and its payload as it is stored.
fn read_header_and_payload<T: DeserializeOwned>(
    store: &dyn Store,
    folder: &FolderName,
    name: &str,
) -> ObjectResult<(ObjectHeader<T>, Bytes)> {
    let damaged = |why: &str| ObjectError::Damaged(why.to_owned());
    let bytes = store.get(folder.as_str(), name)?.ok_or(ObjectError::Missing)?;
    let (body, sum) = bytes.split_at(bytes.len().saturating_sub(Chain::LEN));
    if Sha1::digest(body)[..] != *sum {
        return Err(damaged("its checksum does not match"));
    }
    let rest = body.strip_prefix(MAGIC_LINE).ok_or_else(|| damaged("it has another format"))?;
    let line = rest.iter().position(|byte| *byte == b'\n');
    let (header, payload) = rest.split_at(line.ok_or_else(|| damaged("it has no header"))? + 1);
    let header: ObjectHeader<T> =
        serde_json::from_slice(header).map_err(|_| damaged("its header is not valid"))?;
    if header.object_path != format!("{folder}/{name}") {
        return Err(damaged("it is a copy of another object"));
    }
    if !encoding::is_known_encoding(&header.encoding) {
        return Err(encoding::unknown_encoding_error(&header.object_path, &header.encoding));
    }
    Ok((header, bytes.slice_ref(payload)))
}

/// Reads and checks a whole piece of either version. Version 1 has an empty summary. If the piece is encrypted and
/// there is no secret key, only its checksum is checked, and no bytes are returned.
pub fn get_piece(
    store: &dyn Store,
    folder: &FolderName,
    piece: &Piece,
) -> ObjectResult<(PieceSummary, Option<Bytes>)> {
    let name = piece.to_string();
    let (summary, bytes) = if folder.is_version_1() {
        let bytes = store.get(folder.as_str(), &name)?.ok_or(ObjectError::Missing)?;
        (PieceSummary::default(), Some(bytes))
    } else {
        let (ObjectHeader { object_path: name, encoding, fields }, payload) =
            read_header_and_payload(store, folder, &name)?;
        (fields, store.encryption_keys().decode(&name, &encoding, payload, piece.len() as usize)?)
    };
    if bytes.as_ref().is_some_and(|bytes| !piece.matches_bytes(bytes)) {
        return Err(ObjectError::Damaged("its content does not match the hash in its name".into()));
    }
    Ok((summary, bytes))
}

/// Writes an object, and reads it back. Another writer may have replaced it meanwhile, so any sound object will do.
pub fn write_and_read_back(
    store: &dyn Store,
    folder: &FolderName,
    name: &str,
    object: Bytes,
) -> Result<(), SourceError> {
    store.put(folder.as_str(), name, object)?;
    match read_header_fields::<serde_json::Map<_, _>>(store, folder, name) {
        Ok(_) => Ok(()),
        Err(ObjectError::Store(error)) => Err(error),
        Err(why) => Err(SourceError::Lost(format!("{folder}/{name} was just written, and {why}"))),
    }
}
