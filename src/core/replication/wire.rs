//! Converts protobuf messages to checked values and back. Invalid ones are refused with the reason.

use bytes::Bytes;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::types::{BlockRoot, Chain, CommitId, Epoch, Generation, Oid, Seq, Tip};

/// What is wrong with a peer's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{what} has {len} bytes instead of {expected_len}")]
    Length { what: &'static str, len: usize, expected_len: usize },
    #[error("read a set of oids: {0}")]
    Oids(String),
}

/// A position in a file: which file, and its tip.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Position {
    /// Offsets and chains can be compared only within one generation.
    pub generation: Generation,
    /// The chain of the file's seal, which distinguishes different bases of one generation.
    pub base_hash: Chain,
    /// The end of the last transaction up to this position.
    pub tip: Tip,
}

impl Position {
    /// Whether this is the same file, whatever was appended to it.
    pub(crate) fn same_file(&self, generation: Generation, base_hash: Chain) -> bool {
        self.generation == generation && self.base_hash == base_hash
    }
}

/// Parses a chain. `what` names the field in the error, here and below.
pub(crate) fn decode_chain(what: &'static str, bytes: &[u8]) -> Result<Chain, WireError> {
    Chain::from_slice(bytes).ok_or(WireError::Length {
        what,
        len: bytes.len(),
        expected_len: Chain::LEN,
    })
}

pub(crate) fn decode_commit_id(bytes: &[u8]) -> Result<CommitId, WireError> {
    let wrong_length = WireError::Length { what: "commit id", len: bytes.len(), expected_len: 16 };
    bytes.try_into().map(CommitId).map_err(|_| wrong_length)
}

pub(crate) fn decode_tip(what: &'static str, tip: Option<&pb::Tip>) -> Result<Tip, WireError> {
    let tip = tip.ok_or(WireError::Missing(what))?;
    let chain = decode_chain(what, &tip.chain)?;
    Ok(Tip { epoch: Epoch(tip.epoch), seq: Seq(tip.seq), offset: tip.offset, chain })
}

/// The end of a transaction that arrives in pieces, and how many of its bytes have arrived.
pub(crate) fn decode_piece_progress(incoming: &pb::Incoming) -> Result<(Tip, u64), WireError> {
    Ok((decode_tip("end of the incoming transaction", incoming.end.as_ref())?, incoming.bytes))
}

pub(crate) fn decode_tips(what: &'static str, tips: &[pb::Tip]) -> Result<Vec<Tip>, WireError> {
    tips.iter().map(|each| decode_tip(what, Some(each))).collect()
}

pub(crate) fn decode_position(
    what: &'static str,
    at: Option<&pb::Position>,
) -> Result<Position, WireError> {
    let at = at.ok_or(WireError::Missing(what))?;
    Ok(Position {
        generation: Generation(at.generation),
        base_hash: decode_chain(what, &at.base_hash)?,
        tip: decode_tip(what, at.tip.as_ref())?,
    })
}

pub(crate) fn pool(pool: pb::SessionPool) -> (u64, Vec<Oid>) {
    (pool.session, pool.oids.into_iter().map(Oid).collect())
}

pub(crate) fn put_chain(chain: Chain) -> Bytes {
    Bytes::copy_from_slice(&chain.0)
}

/// Encodes a block root; empty for None.
pub(crate) fn encode_block_root(root: Option<BlockRoot>) -> Bytes {
    root.map_or(Bytes::new(), |root| Bytes::copy_from_slice(&root.0))
}

pub(crate) fn encode_tip(tip: &Tip) -> pb::Tip {
    pb::Tip { epoch: tip.epoch.0, seq: tip.seq.0, offset: tip.offset, chain: put_chain(tip.chain) }
}

pub(crate) fn encode_tips(tips: &[Tip]) -> Vec<pb::Tip> {
    tips.iter().map(encode_tip).collect()
}

pub(crate) fn encode_position(at: &Position) -> pb::Position {
    pb::Position {
        generation: at.generation.0,
        base_hash: put_chain(at.base_hash),
        tip: Some(encode_tip(&at.tip)),
    }
}

pub(crate) fn put_pool(session: u64, oids: Vec<Oid>) -> pb::SessionPool {
    pb::SessionPool { session, oids: oids.into_iter().map(|oid| oid.0).collect() }
}
