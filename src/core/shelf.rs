//! The Durus file: its contents, and how they are verified.
//!
//! A data file is a valid SHELF-1 file of stock Durus at every moment. Each transaction ends in a chain, which is a
//! hash of everything before it. So two files that have the same 20 bytes at the same place are equal up to there. Only
//! `FORMAT.md`, beside this module, describes the bytes.
//!
//! * `transaction`: builds, parses and verifies the bytes of one transaction, and re-chains them
//! * `scan`: reads a whole file once, verifies it, and tells a torn end from corruption
//! * `open`, `store`: an open file with its index (`Shelf`), and how loads read it
//! * `offset_map`, `index`: where the objects are, on disk and in memory, and how much of the file is garbage. The
//!   index can be saved, so that a file opens without a scan
//! * `damage`: locates damaged blocks, gets past them, and repairs a file from copies
//! * `compare`: finds out whether one file has all transactions of another generation's file
//! * `adopt`: makes a data file out of a plain file of stock Durus
//!
//! Nothing here knows of clients, nodes or time. Only `create`, `cut_torn`, `adopt` and `repair` write to a data file.
//! Appending is left to the caller, which decides when to sync.

mod adopt;
pub mod compare;
pub mod damage;
mod index;
pub mod missing;
mod offset_map;
mod open;
mod scan;
mod store;
mod transaction;

use std::path::Path;

pub use adopt::{Adopted, adopt};
pub(crate) use adopt::{VerifiedFile, seal_meta};
pub(crate) use damage::damage_map::{DamageMap, DamagedTxRange};
pub(crate) use damage::end_tip::end_tip;
pub use damage::repair::{Repaired, find_flipped_bit, repair, repair_keeping_torn_tail};
pub(crate) use damage::suspect_blocks::blocks_covering;
pub(crate) use damage::suspect_blocks::{DamageReportingError, TransactionSpan};
pub(crate) use index::index_file::UNFINISHED_INDEX_NAME;
pub use index::index_file::{INDEX, INDEX_BYTES_MIN};
pub(crate) use index::index_file::{NewlySavedIndex, SavedIndexExtent};
pub use index::indexing::IndexWriter;
pub use index::oid_map::OidMap;
pub(crate) use index::saved_places::is_unreadable_index_error;
pub(crate) use offset_map::MAP_HEAD;
pub use offset_map::{MAP_SLOTS_MAX, OffsetMap, OffsetMapLayout, SlotValueGenerator};
pub(crate) use open::ShelfLoader;
pub(crate) use open::blank_file_bytes;
pub use open::empty_base;
pub use scan::backward::{BackwardScan, NEAR_END_BYTES};
pub use scan::moment::Moment;
pub use scan::reader::Reader;
pub(crate) use scan::reader::hash_file_prefix;
pub(crate) use scan::trailing_zeros;
pub(crate) use scan::verify::FileChainVerifier;
pub(crate) use scan::verify::VerifySummary;
pub use scan::{
    IncrementalSha1, PREFIX, Scan, ScanItem, ScanResult, ScanResumePoint, ScanStepResult, TornTail,
    is_damaged_length,
};
use serde::{Deserialize, Serialize};
pub(crate) use store::TxOrderViolation;
pub use store::locate::LocateJob;
pub use store::prefetch::UncachedReadRequest;
pub(crate) use store::prefetch::UncachedReadResult;
pub use store::record_cache::RECORD_CACHE_BYTES;
pub use store::{OpenedShelf, Shelf};
pub(crate) use transaction::TxBuilder;
pub(crate) use transaction::draft::DraftHasher;
pub use transaction::draft::TxDraft;
pub use transaction::{
    CHAIN_RECORD_LEN, ChainSoFar, PREAMBLE, ParsedTx, SEAL_RECORD_LEN, SealInfo, TransactionKind,
    TxMeta, TxRecordLocation, announced_len, build, check_chain, check_record, parse,
    parse_chain_record, rechain, refs, split_transactions, verify,
};
pub(crate) use transaction::{
    RecordError, TxError, read_be_u64_at, record_pickles, verify_with_computed_chain,
};

use crate::next_step::{NextStep, quoted, run};
use crate::storage::DiskError;
use crate::types::Seq;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ShelfError {
    /// The file does not have the format SHELF-1.
    #[error("{name} {what}")]
    NotShelf {
        /// The file's name.
        name: String,
        /// What it is instead, as the rest of a sentence.
        #[serde(deserialize_with = "crate::replay_log::deserialize_literal")]
        what: crate::replay_log::Literal,
    },
    /// The file has no seal, and must be adopted first.
    #[error("{name} is a plain Durus file without a hash chain. {}", advise_adopt("", .name))]
    Plain {
        /// The file's name.
        name: String,
    },
    /// Transactions without a chain follow the chained ones.
    #[error("stock Durus has appended to {name} from offset {offset} on. {}", advise_adopt("", .name))]
    ForeignTail {
        /// The file's name.
        name: String,
        /// The offset of the first transaction without a chain, in bytes.
        offset: u64,
    },
    /// The last transaction is incomplete.
    #[error(
        "{name} ends inside its last transaction: {len} bytes from offset {offset} on. {}",
        advise_adopt("--cut-torn ", .name)
    )]
    Torn {
        /// The file's name.
        name: String,
        /// The offset at which the incomplete transaction begins, in bytes.
        offset: u64,
        /// How many bytes of that transaction are in the file.
        len: u64,
    },
    /// The file's structure or chain is wrong.
    #[error("{name} is corrupt at offset {offset}, where seq {seq} should be: {why}")]
    Corrupt {
        /// The file's name.
        name: String,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The transaction that was expected there.
        seq: Seq,
        /// What was found.
        why: String,
    },
    /// The file needs no adoption.
    #[error("{name} has its chain already")]
    AlreadyChained {
        /// The file's name.
        name: String,
    },
    /// A new file would overwrite this one.
    #[error("{name} exists already")]
    Exists {
        /// The file's name.
        name: String,
    },
    /// An offset was given that is not the end of a transaction.
    #[error("no transaction of {name} ends at offset {offset}")]
    NotBoundary {
        /// The file's name.
        name: String,
        /// The offset that was given, in bytes.
        offset: u64,
    },
    /// Reading or writing has failed.
    #[error(transparent)]
    Io(#[from] DiskError),
}

impl ShelfError {
    /// Replaces the file's name by its path. Only the caller knows the directory.
    pub fn in_directory(mut self, dir: &Path) -> ShelfError {
        if let ShelfError::Plain { name }
        | ShelfError::ForeignTail { name, .. }
        | ShelfError::Corrupt { name, .. }
        | ShelfError::NotShelf { name, .. }
        | ShelfError::Torn { name, .. } = &mut self
        {
            *name = dir.join(&*name).display().to_string();
        }
        self
    }

    /// For a file outside a data directory: a further line with the next step, if the file is corrupt.
    pub fn advice_on_damage(&self) -> String {
        let ShelfError::Corrupt { name, .. } = self else { return String::new() };
        let verify = format!("packmaster shelf verify {}", quoted(name));
        format!("\n{}", run(verify, "To see how to repair or salvage the file"))
    }
}

fn advise_adopt(option: &str, name: &str) -> NextStep {
    run(format!("packmaster shelf adopt {option}{}", quoted(name)), "To fix that")
}

pub mod testing;
#[cfg(test)]
mod tests;
