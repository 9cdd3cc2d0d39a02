//! The small state that Raft replicates, and the commands that change it. It holds the members, the epoch and its
//! master, the generations, the pack in progress, the oid limit, pause, settings, and a history of decisions with their
//! reasons.
//!
//! Invariants:
//!
//! * Applying is a pure function of the state and the command: the same log gives the same state on every node, except
//!   that versions may word the history differently. Times in commands come from the proposer's clock and decide
//!   nothing.
//! * Every command names the epoch in which it was decided. It is refused in any other epoch, and in a phase that it
//!   was not made for. A refusal changes nothing (exception: `MemberUp` may record it) and is not an error: another
//!   decision came first.
//! * Within an epoch, every command names the object that it acts on, by an identity that is never used again (table
//!   below).
//! * The epoch only grows. An epoch has at most one mastership. Only a pack starts a new generation.
//! * Every list and text has a limit.
//! * A node applies no command that it knows only in part (`levels`).
//!
//! What each command names, and what happens if it arrives late or twice in the same epoch:
//!
//! | command | names | late or repeated |
//! | --- | --- | --- |
//! | `MemberUp` | node and disk | another disk is refused; the same one changes what was edited in its configuration |
//! | `MemberAdded`, `MemberLeaves`, `MemberStep`, `MemberSet`, `LossAccepted` | the last change of the members | refused after another one |
//! | `DiskReplaced` | the node, its old and its new disk | refused if its disk is another one by then |
//! | `Barrier`, `Rejoin` | a process of a node | changes nothing but the history |
//! | `HookRan` | a node | changes nothing but the history |
//! | `Fence` | `on_epoch`; for a generation switch also the pack | refused in the new epoch, or if the pack is gone |
//! | `Elect` | the epoch of its fence | an epoch has one fence and one election: the second is refused |
//! | `Opened` | its epoch, which has one master and one process of it | the second is refused |
//! | `PackStart` | the last command that began or ended a pack | refused if another pack has begun or ended since |
//! | `PackSeal`, `PackBase`, `PackReady`, `PackCancel` | the pack | refused if another pack, or none, is in progress |
//! | `PackReady` | also the base that the node has | refused if this base is no longer the agreed one |
//! | `RestoreStart`, `RestoreSeal` | as `PackStart` and `PackSeal` | as these |
//! | `ArchiverNamed` | the last such command | refused after another one |
//! | `OidBlock` | the limit that it raises | refused if the limit has been raised |
//! | `ProxyEnrolled` | a proxy | after `ProxyForgotten` it makes another enrollment, with which no session continues |
//! | `ProxyForgotten` | the enrollment | refused if that has ended |
//! | `Pause`, `NodePause`, `NodeDrain`, `PromoteSchedule` | the last of these commands | refused after another one |
//! | `Fence` of a scheduled promote | also the schedule | refused if that was cancelled or carried out |
//! | `TailLost` | its orphan, or the last change of `durability` | refused if known, or after another change |
//! | `Setting` | the last change of the same setting | refused after another one |
//! | `SettingBatch` | the last change of each of its settings | refused as a whole after another one |
//!
//! A repeated `PackBase` replaces what the same node reported before. Each node has one vote, and the agreed base
//! changes only if more nodes have another one, so a late `PackBase` can at worst delay a pack.
//!
//! This module knows neither Raft, nor the disk, nor the network, and proposes nothing.

mod accept_loss;
mod apply;
mod archiver;
mod codec;
mod decision_kind;
mod former_names;
pub(crate) mod legacy;
mod levels;
mod losses;
mod maintenance;
mod member_set;
mod members;
mod pack_obstacle;
mod packs;
mod proxies;
mod refusal;
mod replacements;
mod requester;
mod rescue;
mod restores;
mod setting_changes;
pub(crate) mod settings;
mod state;
mod unseen_tails;

pub use apply::{AUTOMATIC, command};
pub(crate) use apply::{ApplyOutcome, COMMAND_FORMAT, EPOCH_MAX};
pub(crate) use codec::StateError;
pub(crate) use codec::decode_fields;
pub use decision_kind::DecisionKind;
pub(crate) use former_names::parse_leaving_member_name;
pub use levels::COMMAND_LEVEL;
pub(crate) use levels::INSTALL_NEWER;
pub(crate) use levels::{LOW_SPACE_LEVEL, RECOVER_FENCE_COMMAND_LEVEL, level_of_peer};
pub use member_set::check_name;
pub use members::{MEMBERS_MAX, PROVISIONAL_ID_MIN};
pub(crate) use pack_obstacle::PackObstacle;
pub(crate) use proxies::PROXIES_MAX;
pub(crate) use refusal::CommandRefusal;
pub(crate) use refusal::NO_MASTER;
pub(crate) use refusal::Refusal;
pub use requester::Requester;
pub use rescue::disk_uuid_after_rescue;
pub(crate) use rescue::is_successor;
pub use settings::{
    ARCHIVE, ARCHIVE_RECIPIENT, ARCHIVE_URL, PACK_ON_LOW_SPACE, Settings, canonicalize_user_input,
    check as check_setting, with_unit as setting_with_unit,
};
pub(crate) use state::{
    BuiltBase, HistoryEntry, LastPackEnd, LostTail, Pack, PackMarkResult, PendingElection,
};
pub(crate) use state::{ElectionPhase, Mastership};
pub use state::{GenerationRecord, Member, Reason, Role, State};
pub(crate) use unseen_tails::possible_loss_sentence;
