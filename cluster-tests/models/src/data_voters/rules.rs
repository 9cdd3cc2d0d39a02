//! The parameters of a search: the rules to switch off, the bounds, and the points that it must reach.

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A master whose voters are not the settled voters acknowledges nothing until Raft has applied its `Opened`.
    NothingBeforeOpened,
    /// An election counts reports of the settled voters, not of the voters that the newest election chose.
    SettledReads,
    /// An election reads r(n) = n + 1 - w(n) reports.
    ReadQuorum,
    /// A master commits by w(n) of its own voters, not by the write quorum of the set before it.
    OwnWriteQuorum,
    /// A master never removes a silent voter by itself.
    AloneOnlyByRaft,
    /// Only settled voters are counted by an election.
    SettledReport,
    /// A retired voter is silent, and still counts in the size of its set.
    RetiredStaysInSize,
    /// A node that has lost its Raft log never sends anything under its old id again.
    RetiredSilent,
    /// Raft refuses the `Opened` command of a master that a later election has replaced.
    LateOpenedRefused,
    /// A damaged file whose end is not known is not counted.
    UnknownNotCounted,
    /// A damaged file is counted with the end that it had, not with what is left.
    BoundIsEnd,
    /// No master is elected unless some node has the greatest position in a verified file.
    FloorHeld,
    /// A node whose damaged file has an unknown former end counts again only in a later epoch.
    RecoveredLater,
    /// A node that has lost its promise takes the epoch of the replicated state as its new promise.
    PromiseByBarrier,
    /// The newest master's report suffices alone only while the elected process lives.
    BootCounts,
    /// An administrator accepts a loss only when no master runs.
    GivenUpHasStopped,
}

/// How far the search goes. Every number is a bound on how often something happens.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: usize,
    /// The initial number of voters. The other nodes are learners without data.
    pub voters: usize,
    pub epochs: u8,
    /// Client transactions, not counting the epoch starts.
    pub writes: u8,
    /// Elections that change the voters.
    pub changes: u8,
    /// Masters that lose what their disk has not synced.
    pub crashes: u8,
    /// The total number of disk losses. The following flags select their kinds.
    pub losses: u8,
    /// A disk can lose some or all of its data.
    pub loses_data: bool,
    /// A disk can lose the Raft log. The member then comes back as a new incarnation.
    pub loses_memory: bool,
    pub loses_promise: bool,
    /// An administrator can discard what a dropped voter is missing. This counts as a loss.
    pub accepts_loss: bool,
    /// Nodes receive data before they are voters.
    pub learners: bool,
}

impl Scope {
    pub const NONE: Scope = Scope {
        nodes: 4,
        voters: 3,
        epochs: 3,
        writes: 0,
        changes: 2,
        crashes: 0,
        losses: 0,
        loses_data: false,
        loses_memory: false,
        loses_promise: false,
        accepts_loss: false,
        learners: false,
    };
}

/// Situations that the search must reach at least once. Otherwise it proves nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    /// A voter set that shares no member with the previous set has opened.
    AllReplaced,
    /// An election followed a change of voters that had not opened.
    UnopenedIgnored,
    /// Two voters were reduced to one, and that mastership opened.
    Shrunk,
    /// A single voter was joined by more, and that mastership opened.
    Grown,
    /// One report was enough: that of the newest master.
    ElectedAlone,
    /// An election counted a damaged file by the end that it had.
    BoundCounted,
    /// No verified file has the greatest position, so no master can be elected.
    FloorMissing,
    /// A damaged file is whole again.
    Recovered,
    /// A retired voter was removed from the settled voters.
    RetiredReplaced,
    /// Acknowledged transactions were discarded.
    GivenUp,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}
