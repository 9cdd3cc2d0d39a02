//! A small file beside the replica, the note, which speeds up the next run.
//!
//! With the note, the next run need not read the whole replica, unless the file system says that the replica has
//! changed. Before the note is used, the hash of the last bytes that it covers is checked. It also says which database
//! the replica belongs to. Without a note, a run takes as long as reading the file, and follows only packs that hashes
//! verify.

use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use super::{FileOffer, ReplicaError, SharedSource, SourceError, TAIL_BYTES, locked};
use crate::shelf::{ScanResumePoint, SealInfo};
use crate::storage::{Disk, DiskError, DiskFile, whole};
use crate::types::{Chain, Epoch, Generation, Seq, Tip};

const NOTE_FORMAT_VERSION: u32 = 1;
const NOTE_BEGINNING: &[u8] = br#"{"version":"#;
const NOTE_BYTES_MAX: u64 = 1 << 16;

/// The name of the note of the replica `replica`.
pub fn note_name(replica: &str) -> String {
    format!("{replica}.replica")
}

/// The contents of the note.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ReplicaResumeNote {
    version: u32,
    /// Identity of the source's file that was copied.
    pub source: String,
    /// Number of bytes of the replica that are durable.
    pub synced: u64,
    /// SHA-1 of the last bytes before `synced`, at most `TAIL_BYTES`: 40 hexadecimal digits.
    #[serde(rename = "tail")]
    tail_hash_hex: String,
    /// The end of the last complete transaction; absent if the copy ends inside the base.
    #[serde(rename = "end")]
    last_tx_end_offset: Option<u64>,
    /// Time of the newest chained transaction, in microseconds since 1970-01-01 UTC.
    #[serde(rename = "time_us")]
    last_tx_time_us: u64,
    #[serde(rename = "foreign")]
    first_unchained_offset: Option<u64>,
    #[serde(rename = "chained")]
    chain_end: Option<ChainEnd>,
    /// The cluster's origin: 32 hexadecimal digits. Version 0.2.0 neither writes nor reads this and the next fields.
    #[serde(rename = "origin")]
    pub cluster_id_hex: Option<String>,
    /// What the file system said about the replica when it was last known to be sound.
    #[serde(rename = "stamp")]
    pub file_change_stamp: Option<String>,
    /// As in `ReplicaFile::archived`.
    pub archived: Option<String>,
}

/// The last seal, and the newest chained transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ChainEnd {
    generation: u64,
    #[serde(rename = "cut")]
    base_cut_seq: u64,
    #[serde(rename = "previous_chain")]
    base_cut_chain: String,
    epoch: u64,
    seq: u64,
    offset: u64,
    chain: String,
}

impl ReplicaResumeNote {
    /// A note about `file`, which is durable up to `synced`.
    pub fn for_file(
        file: &dyn DiskFile,
        source: &str,
        synced: u64,
        reached: Option<&ScanResumePoint>,
    ) -> Result<ReplicaResumeNote, DiskError> {
        let chain_end = reached.and_then(|reached| reached.sealed).map(|(info, tip)| ChainEnd {
            generation: info.generation.0,
            base_cut_seq: info.cut.0,
            base_cut_chain: info.previous_chain.to_string(),
            epoch: tip.epoch.0,
            seq: tip.seq.0,
            offset: tip.offset,
            chain: tip.chain.to_string(),
        });
        Ok(ReplicaResumeNote {
            version: NOTE_FORMAT_VERSION,
            source: source.to_owned(),
            synced,
            tail_hash_hex: tail_hash(file, synced)?.to_string(),
            last_tx_end_offset: reached.map(|reached| reached.end),
            last_tx_time_us: reached.map_or(0, |reached| reached.time_us),
            first_unchained_offset: reached.and_then(|reached| reached.foreign),
            chain_end,
            cluster_id_hex: None,
            file_change_stamp: None,
            archived: None,
        })
    }

    /// Makes the note durable, in a file beside the replica.
    pub fn write(&self, disk: &dyn Disk, replica: &str) -> Result<(), DiskError> {
        let text = serde_json::to_vec(self).expect("a note is always representable");
        whole::write(disk, &note_name(replica), &text)
    }

    /// The note of the replica `replica`; None if it is missing or cannot be understood.
    pub fn read(disk: &dyn Disk, replica: &str) -> Result<Option<ReplicaResumeNote>, DiskError> {
        let text = whole::read_if_exists(disk, &note_name(replica), NOTE_BYTES_MAX)?;
        let note = text.and_then(|text| serde_json::from_slice::<ReplicaResumeNote>(&text).ok());
        Ok(note.filter(|note| note.version == NOTE_FORMAT_VERSION))
    }

    /// Refuses if a note of `replica` would replace a file that is not a note. A note that is cut short, or that a
    /// file system has filled with zeros, can be replaced.
    pub fn check_name_is_free(disk: &dyn Disk, replica: &str) -> Result<(), ReplicaError> {
        let name = note_name(replica);
        let text = whole::read_if_exists(disk, &name, NOTE_BYTES_MAX)?.unwrap_or_default();
        let is_lost = text.len() < NOTE_BYTES_MAX as usize && text.iter().all(|byte| *byte == 0);
        if is_lost || text.iter().zip(NOTE_BEGINNING).all(|(found, wanted)| found == wanted) {
            return Ok(());
        }
        Err(ReplicaError::Refused(format!(
            "the position of {replica} is recorded in {name}, but that file has other contents. Rename it, or name \
             another destination"
        )))
    }

    pub fn matches_file(&self, file: &dyn DiskFile) -> Result<bool, DiskError> {
        Ok(self.synced <= file.len()?
            && tail_hash(file, self.synced)?.to_string() == self.tail_hash_hex)
    }

    /// Whether a file of the source has the bytes with which the replica ended when the note was written.
    pub fn matches_source_file(
        &self,
        source: &SharedSource,
        offer: &FileOffer,
    ) -> Result<bool, SourceError> {
        if offer.len < self.synced || self.source != offer.identity {
            return Ok(false);
        }
        let from = self.synced.saturating_sub(TAIL_BYTES);
        let mut bytes = vec![0; (self.synced - from) as usize];
        locked(source).read(offer.id, from, &mut bytes, self.synced)?;
        Ok(Chain(Sha1::digest(&bytes).into()).to_string() == self.tail_hash_hex)
    }

    /// The state of the scan; None if the copy ends inside the base, or if the note contradicts itself.
    pub fn resume_point(&self) -> Option<ScanResumePoint> {
        let end = self.last_tx_end_offset.filter(|end| *end <= self.synced)?;
        let sealed = match &self.chain_end {
            Some(chained) => Some(chained.to_seal_and_tip()?),
            None => None,
        };
        Some(ScanResumePoint {
            end,
            sealed,
            time_us: self.last_tx_time_us,
            foreign: self.first_unchained_offset,
        })
    }
}

impl ChainEnd {
    fn to_seal_and_tip(&self) -> Option<(SealInfo, Tip)> {
        let info = SealInfo {
            generation: Generation(self.generation),
            cut: Seq(self.base_cut_seq),
            previous_chain: Chain::from_hex(&self.base_cut_chain)?,
        };
        let tip = Tip {
            epoch: Epoch(self.epoch),
            seq: Seq(self.seq),
            offset: self.offset,
            chain: Chain::from_hex(&self.chain)?,
        };
        Some((info, tip))
    }
}

/// SHA-1 of the last `TAIL_BYTES` before `end`, or of all bytes if there are fewer.
pub(super) fn tail_hash(file: &dyn DiskFile, end: u64) -> Result<Chain, DiskError> {
    let from = end.saturating_sub(TAIL_BYTES);
    let mut bytes = vec![0; (end - from) as usize];
    file.read_at(from, &mut bytes)?;
    Ok(Chain(Sha1::digest(&bytes).into()))
}
