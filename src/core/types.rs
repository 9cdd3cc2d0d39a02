//! Numbers and identities that are used everywhere.
//!
//! Each has its own type, so that for example a seq is never compared with an epoch. All have a fixed width on disk and
//! on the wire; none is a `usize`.

use std::fmt;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl $name {
            /// The next number. Panics after the last one.
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("number space exhausted"))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

number! {
    /// A member of the cluster, as Raft knows it. Never 0, and never given to another member.
    NodeId
}
number! {
    /// The number of a transaction, which continues through all generations.
    Seq
}
number! {
    /// The number of a master's term of office.
    Epoch
}
number! {
    /// The number of a data file between two packs. The first is 1.
    Generation
}
number! {
    /// A pack: the Raft index of the command that began it, so every pack has its own. Generation and epoch do not
    /// identify a pack, since a pack that is cancelled and started again in the same epoch has the same ones. 0: no
    /// pack.
    PackId
}
number! {
    /// One start of a node process: a random number, never 0. Distinguishes a process from the next one on the same
    /// disk.
    BootId
}
number! {
    /// A client connection of this process. Never reused by the process.
    ConnId
}
number! {
    /// A connection between a proxy and a node, in the process of either. Never reused by the process.
    LinkId
}
number! {
    /// A Durus object id.
    Oid
}

impl Oid {
    /// The root object.
    pub const ROOT: Oid = Oid(0);
    /// Reserved for the chain record at the end of every packmaster transaction.
    pub const CHAIN: Oid = Oid(u64::MAX);
}

/// The last 20 bytes of a transaction: SHA-1 over the previous chain and the transaction's data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Chain(pub [u8; 20]);

impl Chain {
    /// Length in bytes.
    pub const LEN: usize = 20;
    /// Stands for "no transaction", for example in the seal of the first generation, which has no previous one.
    pub const ZERO: Chain = Chain([0; 20]);

    /// Converts a slice of exactly 20 bytes; None for other lengths.
    pub fn from_slice(bytes: &[u8]) -> Option<Chain> {
        Some(Chain(bytes.try_into().ok()?))
    }

    /// Parses exactly 40 hex digits.
    pub fn from_hex(text: &str) -> Option<Chain> {
        Chain::from_slice(&HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?)
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chain({self})")
    }
}

/// The root of a base's block hashes (`pack::blocks`): 20 bytes that verify every block of the base.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockRoot(pub [u8; 20]);

/// Identifies a commit request permanently: 8 bytes of the boot id of the node that received it, and 8 bytes of that
/// node's counter, both big-endian. All zeros for transactions without a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct CommitId(pub [u8; 16]);

impl BootId {
    /// Makes this id even. Proxies have even ids and nodes odd ones, so that their commit ids cannot collide.
    pub(crate) fn for_proxy(self) -> BootId {
        BootId(self.0 & !1)
    }
}

impl CommitId {
    /// For transactions without a client: seals and epoch starts.
    pub const NONE: CommitId = CommitId([0; 16]);

    /// The id of the commit that the process `boot` has given the number `count`.
    pub fn new(boot: BootId, count: u64) -> CommitId {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&boot.0.to_be_bytes());
        bytes[8..].copy_from_slice(&count.to_be_bytes());
        CommitId(bytes)
    }

    /// The same id for a commit of `ctl undo`, which has the highest bit of its number set.
    pub fn as_undo(mut self) -> CommitId {
        self.0[8] |= 0x80;
        self
    }

    /// Whether `ctl undo` has made this commit.
    pub fn is_undo(self) -> bool {
        self == self.as_undo()
    }

    /// The number that the process `boot` has given this commit; None if it is another process's.
    pub(crate) fn count_of(self, boot: BootId) -> Option<u64> {
        let id = u128::from_be_bytes(self.0);
        ((id >> 64) as u64 == boot.0).then_some(id as u64 & (u64::MAX >> 1))
    }
}

impl fmt::Display for CommitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for CommitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CommitId({self})")
    }
}

/// The end of a transaction in a file. `chain` covers everything up to here.
///
/// (`epoch`, `seq`) orders positions in all histories. (`offset`, `chain`) verifies them within one generation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Tip {
    /// The epoch in which the transaction was written.
    pub epoch: Epoch,
    /// The transaction's number, without gaps through all generations.
    pub seq: Seq,
    /// Offset of the end of the transaction in its generation's file, in bytes.
    pub offset: u64,
    /// The hash that covers the file up to `offset`.
    pub chain: Chain,
}

impl Tip {
    /// The value that elections compare.
    pub fn order(&self) -> (Epoch, Seq) {
        (self.epoch, self.seq)
    }
}

impl fmt::Display for Tip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "epoch {} seq {} offset {} chain {}",
            self.epoch, self.seq, self.offset, self.chain
        )
    }
}

/// The present time, as the shell or the simulator provides it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Now {
    /// Microseconds on a monotonic clock, for all timeouts.
    pub mono_us: u64,
    /// Microseconds since 1970-01-01 UTC, for people and for the age of old files.
    pub wall_us: u64,
}

impl Now {
    /// Milliseconds from `earlier` to now on the monotonic clock.
    pub fn since_ms(&self, earlier: Now) -> u64 {
        self.mono_us.saturating_sub(earlier.mono_us) / 1000
    }
}

impl From<NodeId> for u64 {
    fn from(node: NodeId) -> u64 {
        node.0
    }
}

/// Formats a number of bytes for people, such as "17 B" or "1.5 MiB".
pub fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}
