//! Why the leader neither starts nor switches a pack.

use crate::policy::pack_start::StartObstacle;

/// The texts continue "The pack waits:". Nodes are given by name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PackWait {
    #[error(transparent)]
    Start(#[from] StartObstacle),
    #[error("the master has only just been elected")]
    NewMaster,
    #[error("the time is outside of the setting pack.hours; `packmaster ctl pack` starts it now")]
    OutsideHours,
    #[error(
        "the setting pack.min_distance has not passed yet; `packmaster ctl pack` starts it now"
    )]
    MinDistance,
    #[error("the last attempts have failed; `packmaster ctl pack` does not wait for the pause")]
    AfterFailures,
    #[error("{0} is catching up to become a voter, and a pack would set it back")]
    Joiner(String),
    #[error("the master has no disk space for it, and no node can take over now")]
    NoSuccessor,

    #[error("its mark needs a commit that too few nodes have stored yet")]
    Commit,
    /// The progress of the nodes says enough.
    #[error("nodes are building")]
    Builds,
    #[error("{0} has made no progress with its file for a while")]
    NoProgress(String),
    #[error("elections are paused, and it needs one to finish: run `packmaster ctl resume`")]
    Paused,
    #[error("the switch needs {0}, which has yet to catch up with the clients")]
    NodeBehind(String),
    #[error("{0} is getting the last commits, to take over from the master")]
    Handover(String),
}
