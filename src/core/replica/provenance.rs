//! What a node says about the database that its files belong to.

use std::fmt;

use data_encoding::HEXLOWER_PERMISSIVE;
use packmaster_proto::admin as pb;

use crate::types::{Chain, Epoch, Generation, Seq};

/// Distinguishes a cluster's database from all others, even those with the same name or the same first file. A rescue
/// keeps the origin. A new cluster that imports a backup gets another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin(pub [u8; 16]);

impl Origin {
    /// The reverse of `Display`.
    pub fn from_hex(text: &str) -> Option<Origin> {
        HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.try_into().ok().map(Origin)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER_PERMISSIVE.encode_write(&self.0, f)
    }
}

/// Which database a node's files belong to, and how current they are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Provenance {
    /// Name of the cluster.
    pub cluster: String,
    /// None before the cluster's first election.
    pub origin: Option<Origin>,
    /// Name of the node.
    pub node: String,
    /// A majority has confirmed that the newest file has every commit that was acknowledged before the request.
    pub confirmed: bool,
    /// The first epoch after the newest rescue or accepted loss. Commits of earlier epochs that are missing from the
    /// files were discarded on purpose.
    pub rollback: Option<Epoch>,
    /// Peer addresses of the members that have data.
    pub peers: Vec<String>,
    /// The generations that the cluster remembers, oldest first. Most of their files are gone.
    pub bases: Vec<GenerationDescriptor>,
}

/// A generation that a cluster has had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GenerationDescriptor {
    /// Its number.
    pub generation: Generation,
    /// The chain of its seal.
    pub base_hash: Chain,
    /// The transaction of the previous generation at which the base was taken.
    pub cut: Seq,
    /// The chain of that transaction in the previous generation.
    pub cut_chain: Chain,
    /// When the generation became current, in microseconds since 1970-01-01 UTC; 0 if that is unknown.
    pub since_us: u64,
}

impl From<pb::Provenance> for Provenance {
    fn from(message: pb::Provenance) -> Provenance {
        let base = |base: &pb::KnownBase| {
            Some(GenerationDescriptor {
                generation: Generation(base.generation),
                base_hash: Chain(base.base_hash[..].try_into().ok()?),
                cut: Seq(base.cut_seq),
                since_us: base.since_us,
                cut_chain: Chain(base.cut_chain[..].try_into().ok()?),
            })
        };
        Provenance {
            origin: message.origin[..].try_into().ok().map(Origin),
            confirmed: message.confirmed,
            rollback: (message.rollback_epoch > 0).then_some(Epoch(message.rollback_epoch)),
            bases: message.bases.iter().filter_map(base).collect(),
            cluster: message.cluster,
            node: message.node,
            peers: message.peers,
        }
    }
}
