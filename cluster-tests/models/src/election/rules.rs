//! The parameters of a search: the rules to switch off, the bounds, and the points that it must reach.

use super::Step;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A slave acknowledges only after its sync, because written data is not yet durable.
    AckAfterSync,
    /// The master's own copy counts as one acknowledgement, also only after its sync.
    OwnAckAfterSync,
    /// A node that promised an epoch takes no append of an earlier one.
    PromiseStopsAppends,
    /// The promise is checked again after the sync, before the acknowledgement.
    RecheckPromise,
    /// Promise and position are one step: no append is accepted after the position was read.
    PositionWithPromise,
    /// A promise is durable before it is sent.
    PromiseDurable,
    /// A master that promises a later epoch stops being master.
    FenceStopsMaster,
    /// Elections take the reports of a majority of the voters.
    FenceMajority,
    /// The position with the greatest (epoch, seq) wins, not the longest file.
    GreatestByEpoch,
    /// The winner has the greatest position before it starts its epoch.
    FloorFirst,
    /// Each epoch has one election: a second command is refused.
    ElectOnce,
    /// Only the process that was elected is master, not a later process of the same node.
    BootChecked,
    MajorityCommits,
    /// Transactions of earlier epochs are committed only by committing a transaction of the master's own epoch.
    OwnEpochCommits,
    /// The master serves no client before its epoch start is committed.
    ServeAfterStart,
    /// The commit position sent to slaves is what a majority has, even if the master has acknowledged more to its
    /// clients on the strength of its own disk (durability `local`).
    CommittedAnnounced,
    AckCarriesEpoch,
    AckCarriesChain,
    /// A slave accepts an append only if its file ends in the chain that the append names as its predecessor.
    AppendNamesTip,
    /// A slave applies an announced commit position only if its file matches the master's.
    WatermarkAfterMatch,
    /// A file is truncated where it provably diverges from the master's, not at its node's commit position.
    CutAtDivergence,
    /// A truncation request that arrives again later removes nothing.
    LateCutRefused,
    /// A node that has lost part of its file does not count with the remainder. If it does not know where the file
    /// ended, it does not count at all.
    RecoveringNotCounted,
    /// A damaged node that knows where its file ended counts with that bound, not with less.
    BoundIsEnd,
    /// The greatest of the reported positions and bounds must be in the verified file of a node that reported.
    FloorHeld,
    /// The elected process's report suffices alone only while that process lives, not after a restart.
    BootCounts,
    /// A damaged node counts again when it has all that it may have acknowledged, not just what is said to be
    /// committed.
    RecoveredWhole,
    /// A node whose disk is not the one on record is ignored: both its position and its acknowledgements.
    WipedNotCounted,
    WipedNotAcked,
    /// A node whose disk was rolled back detects that, and is treated like a node with a different disk.
    RollBackNoticed,
    /// Successive voter sets differ by one node.
    DifferByOne,
    /// The voters change again only after the epoch of the previous change has committed its epoch start.
    OpenedBeforeChange,
    /// A new epoch commits by a majority of its own voters.
    NewVotersCommit,
}

/// How far the search goes. Every number is a bound on how often something happens.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: usize,
    /// The initial number of voters. The other nodes are learners.
    pub voters: usize,
    pub epochs: u8,
    /// Client transactions, not counting the epoch starts.
    pub writes: u8,
    pub crashes: u8,
    /// Disks damaged.
    pub damages: u8,
    /// A damaged node may know where its file ended.
    pub bounds: bool,
    /// The report of the last elected process suffices alone, while that process lives.
    pub lives: bool,
    /// Elections read only as many reports as needed to overlap every majority: two of four.
    pub few_reads: bool,
    /// Disks replaced by empty ones.
    pub wipes: u8,
    /// Disks replaced by an earlier image of their own.
    pub roll_backs: u8,
    /// Changes of the voters.
    pub changes: u8,
    /// The search starts after each of these sequences of steps, which name nodes by number. Empty: at the beginning.
    pub seeds: &'static [&'static [Step]],
}

impl Scope {
    pub const NONE: Scope = Scope {
        nodes: 3,
        voters: 3,
        epochs: 3,
        writes: 0,
        crashes: 0,
        damages: 0,
        bounds: false,
        lives: false,
        few_reads: false,
        wipes: 0,
        roll_backs: 0,
        changes: 0,
        seeds: &[],
    };
}

/// Situations that the search must reach at least once. Otherwise it proves nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    MasterFenced,
    ElectedBelowFloor,
    FloorFetched,
    TailCut,
    UnsyncedLost,
    Recovered,
    /// An election counted the bound of a node that has less data than its bound.
    BoundCounted,
    /// No verified file reaches the greatest bound, so no master can be elected.
    FloorMissing,
    /// One report was enough: that of the elected process.
    ElectedAlone,
    VotersChanged,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}
