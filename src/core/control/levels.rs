//! Which commands a version of packmaster knows, so that members of two versions keep equal states.
//!
//! A program that applied only the part of a command that it knows would differ from the others from then on, and
//! nothing would show it. So whatever changes the meaning of the log (a new command, a new field that matters, a new
//! value of an enum) gets the next *level*, and three rules hold:
//!
//! * Each node says in its heartbeats which level it knows. A command is proposed only if all members know its level.
//! * A command carries its level. A node that meets a higher one than it knows stops before it applies the command.
//! * The state remembers the highest level in its log. A node refuses a snapshot with a higher one than it knows.
//!
//! | level | new | since |
//! | --- | --- | --- |
//! | 0 | | |
//! | 1 | `Fence` with the reason `RECOVER` | 0.1.0 |
//! | 2 | `RestoreStart`, `RestoreSeal`, `ArchiverNamed`, the settings `archive.*` | 0.3.0 |
//! | 3 | the settings `turn.max` and `pack.on_low_space`; a first `Fence` that turns the latter on | 0.5.0 |
//! | 4 | `SettingBatch` | 0.10.0 |

use packmaster_proto::control::command::Kind;

use super::State;
use super::settings::definition;
use super::state::{Member, Reason};
use crate::types::NodeId;
use crate::versions::Release;

/// The highest level that this program knows.
pub const COMMAND_LEVEL: u32 = 4;
/// The level of a fence with the reason `Recover`.
pub(crate) const RECOVER_FENCE_COMMAND_LEVEL: u32 = 1;
/// The level of a fence that turns `pack.on_low_space` on.
pub(crate) const LOW_SPACE_LEVEL: u32 = 3;

/// What to do about a node whose program is older than its data or its cluster. Messages add this after a full stop.
pub(crate) const INSTALL_NEWER: &str = "Install the version that the other nodes run, and start this node again. \
    On their hosts, `packmaster ctl upgrade check` shows it. No data is lost";

/// The highest level that a release knows which may talk to this one.
pub(crate) fn level_of_peer(release: Option<Release>) -> u32 {
    if release >= Some(Release(0, 10)) { 4 } else { 3 }
}

/// The level that a program must know to apply the command.
pub(super) fn required_command_level(kind: &Kind) -> u32 {
    // Without a wildcard, so that a new command does not compile before it has a level.
    match kind {
        Kind::Fence(fence) if fence.packs_on_low_space => LOW_SPACE_LEVEL,
        Kind::Fence(fence) if fence.reason() == Reason::Recover => RECOVER_FENCE_COMMAND_LEVEL,
        Kind::Setting(setting) => definition(&setting.name).map_or(0, |known| known.command_level),
        Kind::SettingBatch(_) => 4,
        Kind::RestoreStart(_) | Kind::RestoreSeal(_) | Kind::ArchiverNamed(_) => 2,
        Kind::MemberUp(_)
        | Kind::Fence(_)
        | Kind::Elect(_)
        | Kind::Opened(_)
        | Kind::PackStart(_)
        | Kind::PackSeal(_)
        | Kind::PackBase(_)
        | Kind::PackReady(_)
        | Kind::PackCancel(_)
        | Kind::OidBlock(_)
        | Kind::Pause(_)
        | Kind::NodePause(_)
        | Kind::NodeDrain(_)
        | Kind::PromoteSchedule(_)
        | Kind::HookRan(_)
        | Kind::TailLost(_)
        | Kind::Barrier(_)
        | Kind::Rejoin(_)
        | Kind::DiskReplaced(_)
        | Kind::MemberAdded(_)
        | Kind::MemberLeaves(_)
        | Kind::MemberStep(_)
        | Kind::MemberSet(_)
        | Kind::LossAccepted(_)
        | Kind::ProxyEnrolled(_)
        | Kind::ProxyForgotten(_) => 0,
    }
}

impl State {
    /// A member that keeps commands of this level from being proposed. `known` is the level in a member's newest
    /// heartbeat, however old; None if there is none. If the log already contains this level, heartbeats are not
    /// checked, since no node can run without knowing the level.
    pub(crate) fn member_lacking_level(
        &self,
        level: u32,
        known: impl Fn(NodeId) -> Option<u32>,
    ) -> Option<&Member> {
        if level <= self.highest_command_level || mutant!(LevelNotAwaited) {
            return None;
        }
        self.members().find(|member| known(member.id).is_none_or(|known| known < level))
    }
}
