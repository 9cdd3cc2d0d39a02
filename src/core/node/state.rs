//! The state that all handlers share. Nothing here depends on a handler.
//!
//! The `Context` holds the parts: the current file (`local_file`), Raft (`consensus`), this node's promises (`voter`),
//! what is known of the other nodes (`peers`, `members`), running `jobs`, and why the process exits (`stop`). The
//! fields of a part are private. An operation on one part is a method of that part. An operation that needs more is a
//! function in the part's module, which takes the context last.

/// Lets others read private fields, by methods of the same names: as a `copy`, by `ref`, or the content of an option
/// `as_ref`.
macro_rules! getters {
    (copy $($field:ident: $type:ty),+) => {
        $(pub fn $field(&self) -> $type { self.$field })+
    };
    (ref $($field:ident: $type:ty),+) => {
        $(pub fn $field(&self) -> &$type { &self.$field })+
    };
    (as_ref $($field:ident: $type:ty),+) => {
        $(pub fn $field(&self) -> Option<&$type> { self.$field.as_ref() })+
    };
}

pub mod archive;
pub mod consensus;
mod context;
mod events;
pub mod io;
pub mod jobs;
pub mod local_file;
pub mod loss_signs;
pub mod members;
pub mod memory;
pub mod missing_commits;
pub mod pack_history;
pub mod peers;
pub mod readers;
pub mod setup;
pub mod speed;
pub mod stop;
pub mod time;
pub mod voter;
pub mod way_back;

pub use consensus::Consensus;
pub use context::{BadMessage, Context, HandlerResult, LoopbackMessage, refuse};
pub use events::{Event, MastershipInfo, WaitingCommits};
pub use io::{Action, Input, PollTiming};
pub(crate) use io::{LOADED_WINDOW_BYTES, LOADS_MAX};
pub use jobs::{GenerationJob, JobDone, JobPurpose, Jobs};
pub use local_file::{
    BlockListState, CompleteNextFile, DamageAssessment, DamageRelevance, DamagedBlockTable,
    DiskCapacity, DiskTaskPurpose, FETCH_BYTES_MAX, KnownMark, LocalFile, MarkOrigin,
    NextGenerationFile, RepairBlocker, ServedFile, TransactionPiece, UnreportedCutTails,
    VisibleExtent, read_earlier_losses,
};
pub use members::IgnoreReason;
pub use peers::Peers;
pub use setup::Setup;
pub use voter::{
    AMNESIA_REMEDY, Act, OwnDiskTrust, PromiseRecoveryStage, RaftLogCondition, RollbackCheck,
    Voter, VotingEligibilityChange,
};
