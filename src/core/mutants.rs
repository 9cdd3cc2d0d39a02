//! Rules that tests can break on purpose.
//!
//! A checker that has never found a bug may be unable to find one. So every rule that protects acknowledged data has a
//! switch at the place where the code follows it. With the switch on, the simulator must find a violation
//! (`cluster-tests/sim/tests/mutants.rs`).
//!
//! A switch is written `mutant!(Name)`, and a reader can take it for `false`. The correct rule comes first:
//! `rule || mutant!(Name)`, `rule && !mutant!(Name)`, or `if !mutant!(Name) { correct } else { wrong }`.
//!
//! A switch is on only inside `with`, for the calling thread, in a build with debug assertions.
//! There is no flag, setting or environment variable for it, so a real process cannot break a rule. In
//! every other build `broken` is constantly false, and the module does not compile otherwise.

/// Whether a test has broken this rule. Always false in a real process.
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutants::broken($crate::mutants::Mutant::$name)
    };
}

macro_rules! mutants {
    ($($name:ident: $rule:literal, $source:literal;)*) => {
        /// The rules, each with the name of its switch.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $(
                #[doc = concat!("Broken: ", $rule, ". ", $source, ".")]
                $name,
            )*
        }

        #[cfg(debug_assertions)]
        impl Mutant {
            /// All rules, for the tests that break one after the other.
            pub const ALL: &'static [Mutant] = &[$(Mutant::$name),*];

            /// The variant's name, as it is written in the source.
            pub fn name(self) -> &'static str {
                match self { $(Mutant::$name => stringify!($name),)* }
            }

            /// The rule that is broken.
            pub fn rule(self) -> &'static str {
                match self { $(Mutant::$name => $rule,)* }
            }

            /// Where the rule comes from: a bug in another system, a bug of packmaster, or its design.
            pub fn source(self) -> &'static str {
                match self { $(Mutant::$name => $source,)* }
            }
        }
    };
}

mutants! {
    // Promises and positions.
    PositionBeforePromise: "a voter reports its position only after its promise is durable", "neon #294";
    PromiseForgotten: "a promise binds the next process as well", "tikv #8381";
    PromiseWithoutBarrier: "a node that has lost its promise takes part only when Raft shows which epoch it can have \
        been for",
        "design";
    PromiseNotRechecked: "after a sync, the promise is checked again before the acknowledgement", "neon PR 2109";
    AckBeforePromise: "nothing is acknowledged before the promise is durable", "ZOOKEEPER-4643";
    AppendBelowPromise: "appends of epochs below the promise are neither taken nor acknowledged",
        "cloudnative-pg #7407";
    FencedMasterGoesOn: "a master that has promised a newer epoch is no longer master",
        "redis #4819, orchestrator #854";
    MasterBootIgnored: "another process of the elected node is not the master", "packmaster: design";
    UnsettledReported: "a voter reports its position only when no write to its file is open", "packmaster: design";
    // Acknowledgements and commits.
    AckBeforeSync: "data is durable before it is acknowledged", "ZOOKEEPER-4646";
    OwnUnsyncedCounts: "the master's own copy counts only when it is durable, even with a single voter", "etcd #14370";
    AckBySeqOnly: "an acknowledgement counts only if its chain is in the master's file", "SERVER-16570";
    CommitBelowMajority: "a transaction is committed only when a majority has it", "cloudnative-pg #7407, repmgr #42";
    CommitByCounting: "an epoch commits only with a transaction of its own", "Raft figure 8, logcabin #44";
    ServeBeforeEpochStart: "a master serves clients only when its epoch start is committed", "packmaster: design";
    // Durability: the difference between acknowledged and committed.
    AllIsMajority: "with durability all, every voter has what is acknowledged", "packmaster: design";
    ShownIsTold: "the answer to a commit depends on the setting, not on what the node shows", "packmaster: design";
    LocalAnnounced: "the master announces committed transactions to slaves, not those that it alone has acknowledged",
        "packmaster: design";
    LocalNeverCut: "transactions that the master alone has acknowledged can be cut off", "packmaster: design";
    LocalToldElsewhere: "clients of other nodes get the answer to a commit when it is committed", "packmaster: design";
    LostStillServed: "clients that have seen lost transactions are disconnected", "ZEO #142";
    // Histories.
    ChainNotCompared: "histories are compared by chain, not by number", "litefs #112, zc.zrs";
    CommitBeforeMatch: "a slave uses a commit position only after its chain has matched", "KAFKA-14704";
    CutToCommitted: "a file is cut only where two histories are proved to separate", "KIP-101, KIP-279";
    LateCutTaken: "a cut is computed from the present file, not from an earlier state", "neon safekeeper";
    CutLeftOut: "after a cut nothing in memory is left of the removed transactions", "neon PR 9685";
    ForkMatches: "a slave in step has a prefix of its master's file", "packmaster: design";
    OrphanNotKept: "data that is cut off is kept as an orphan", "litefs #282, postgresql-operator #1153";
    TimeGoesBack: "times never decrease along the chain", "packmaster: design";
    // Elections.
    FenceWithoutMajority: "an election needs the reports of a majority", "bookkeeper #2614";
    OldReportsCounted: "a report counts only for its own fence", "bookkeeper #2614";
    GreatestSeqOnly: "positions are compared by epoch first", "Raft figure 8";
    FloorNotFetched: "an elected master fetches everything up to the greatest reported position", "packmaster: design";
    BaseNotCompared: "a report counts only if the file is that of the current generation, by its base hash",
        "litefs #112, zc.zrs";
    FirstEpochBelowFile: "the first epoch is above all epochs of an imported file", "packmaster: a restored file";
    SuspectCounted: "a node that has lost data neither counts nor becomes master", "KIP-966, NATS 2.12.1";
    ProvedByTimeAlone: "after a start a node hears from a majority before it takes part, however long that takes",
        "packmaster: design";
    AmnesiacTakesPart: "a node whose disk has lost a promise does not take part",
        "raft-rs to_commit out of range, openraft PR 2002";
    WipedBelieved: "messages from another disk than the known one are ignored",
        "raft-rs to_commit out of range, openraft PR 2002";
    StaleClaimBelieved: "a claim about a disk lapses when that disk is replaced", "packmaster 0.2.0";
    ClaimLapsesByIndex: "a claim about a disk does not lapse through a greater Raft index alone", "packmaster: design";
    NewerDiskRefused: "a node with an old state listens to a disk that has replaced the one it knows",
        "packmaster 0.2.0";
    UnprovedConfirms: "a node that may have lost a newer promise confirms no reads", "lease read by a paused process";
    UnprovedVotes: "a node that may have lost its vote does not vote", "tikv #8381";
    ProvedWithoutLog: "after a start a node has as much of the Raft log as the others before it takes part",
        "openraft PR 2002";
    LostAcknowledged: "a node whose disk lacks what it has acknowledged does not take part", "KIP-966";
    RecoveringCounts: "a node that has lost data acknowledges nothing until it has everything again", "KIP-966";
    OpenTimeoutByClock: "an elected master is replaced when it makes no progress, not after a fixed time",
        "packmaster: 51 MB on a slow line, no master for ever";
    DiskStuckByClock: "the time limit of a disk write depends on its length",
        "packmaster: 51 MB on a slow line, no master for ever";
    TransferForgotten: "a partly transferred transaction is kept when the epoch ends",
        "packmaster: 51 MB on a slow line, no master for ever";
    // Damaged blocks.
    MendUnjudged: "bytes from a peer are written as a repair only after SHA-1 has verified them", "packmaster: design";
    HiddenVersionSkipped: "a pack past damage takes from the index which versions the damaged transactions \
        hold", "packmaster: design";
    // Failure detection.
    LevelNotAwaited: "a command is proposed only if the versions of all members know it", "packmaster: design";
    LateBeatBelieved: "a late heartbeat of an ended process is not taken for a restart", "packmaster 0.2.0";
    ElectionsCostNothing: "each needless election gives a silent master more time", "packmaster: design";
    SilenceNeverWidens: "a node whose pulses were late is given more time", "packmaster: design";
    CutOffStaysReady: "a node is ready only while its master and a majority hear each other", "packmaster: design";
    QuietLaneIgnored: "a link is stalled if one of its lanes carries nothing", "packmaster 0.3.0";
    DeafPeerIgnored: "a node that does not hear a peer sends it no keepalives, so the peer notices", "packmaster 0.3.0";
    LinksNotProbed: "after a stall, all links must show that they carry large messages", "packmaster 0.3.0";
    SlowLineIsStalled: "a long message that is still arriving is progress", "packmaster: design";
    StalledStaysInStep: "a node whose link to the master is stalled is not in step", "packmaster 0.3.0";
    CutOffElectedAgain: "an election does without the reports of voters whose data does not flow", "packmaster: design";
    StallElectsInVain: "a stalled master stays if no other node would do better", "packmaster: design";
    LocalMasterReplaced: "with durability local, a stalled master stays while it acknowledges commits",
        "packmaster: design";
    PackWithoutPatience: "a pack that was interrupted gives a silent master more time", "packmaster 0.3.0";
    // Raft.
    RaftUnsynced: "Raft records are durable before their messages are sent", "tikv #8381";
    RaftSendsEarly: "Raft messages wait for their records", "tikv #8381";
    CampaignWithoutBackoff: "after each failed Raft election, the next one gets more time", "packmaster 0.3.0";
    UnknownBoundCounts: "a lost file counts with what it may have contained, not with what is left",
        "packmaster: two of three damaged";
    FloorNotHeld: "the greatest bound of an election is in an undamaged file", "packmaster: two of three damaged";
    ElectedBootIgnored: "the report of the elected process alone is enough only while that process runs",
        "packmaster: two of three damaged";
    RaftLogMadeAnew: "a missing Raft log is lost, not new, if other files show that it existed",
        "packmaster: a lost Raft log";
    FarTermBelieved: "a term far ahead is ignored", "packmaster: one forged number";
    FarIndexBelieved: "a Raft index far ahead is ignored", "packmaster: one forged number";
    FarEpochBelieved: "an epoch far ahead is neither promised nor counted up from", "packmaster: one forged number";
    ViewBelieved: "a single message does not prove that a disk has lost something", "packmaster: one forged number";
    FarSeqBelieved: "a commit position far ahead is ignored", "packmaster: one forged number";
    // Clients.
    ToldWhatItNeverHad: "a client is told only of removed objects that it can know", "packmaster: 849 ms after a pack";
    ToldAllAtOnce: "a long list of changes is sent to a client in parts", "packmaster: 849 ms after a pack";
    AnswersPileUp: "a client that does not read its answers gets no more", "packmaster: clients that read slowly";
    VisibleBeforeCommit: "clients see only committed transactions", "ZEO #142";
    OldRoundConfirms: "a read is confirmed only by answers to a question that was sent after it",
        "lease read by a paused process";
    ConfirmSkipped: "a majority confirms each read", "lease read by a paused process";
    SenderIsMajority: "a slave's own confirmation is enough only if it makes a majority", "packmaster: design";
    LearnerConfirms: "learners confirm no reads", "packmaster: design";
    ProxyTakesOldRound: "a proxy counts only answers to questions that it has sent after the sync arrived",
        "packmaster: design";
    ProxyTakesMinority: "a proxy's sync needs a majority of the voters", "packmaster: design";
    SnapshotBeforeOwnCommit: "a client's own commit becomes its snapshot", "packmaster: design";
    EarlierVersionNotTold: "a client that loads an earlier version is told of the change later", "packmaster: design";
    TurnsHoldNothing: "on the only node, no commit comes between the two steps of another", "packmaster 0.4.0";
    TurnNamesOnlyUncommitted: "a turn names all changes after the position of its session", "packmaster: design";
    LocalReadsForEver: "a proxy answers a sync alone only within max_staleness", "packmaster: design";
    LocalReadWhenStrict: "a session's first sync, and the first after a conflict, is confirmed", "packmaster: design";
    SyncNotAwaited: "a sync waits until the node shows everything that is committed", "packmaster: design";
    InvalidationLost: "every session is told of every change", "packmaster: design";
    ChangedIsLoaded: "an object that has changed since the last sync is not loaded", "packmaster: design";
    LoadedAsOfLater: "a load that waits is answered from the state in which it arrived", "packmaster: design";
    CommitIdNotChecked: "a repeated commit is stored once", "SERVER-55305";
    ConflictForgotten: "a refused commit is refused again when it is repeated", "SERVER-55305";
    UnknownSaidAsDone: "an unknown outcome is never reported as success", "MongoDB 2.4.3";
    ChangesNotChecked: "a commit that stores objects which others have changed is a conflict", "packmaster: design";
    AheadBelieved: "changes that a client was told before their commit count only if they are in the master's file",
        "packmaster: design";
    BaseMoved: "a commit is checked against the state that its client knew, not that in which its data arrived",
        "packmaster: design";
    StarvingNotReserved: "a client that fails again and again gets a turn from its sync to its commit",
        "packmaster 0.2.0";
    ReservationNeverGrows: "a turn lasts as long as the client's attempts need", "packmaster 0.2.0";
    OidsBeforeRaft: "oids are given out only from blocks that Raft has committed", "packmaster: design";
    HolesTooEarly: "an oid is reused only when no session can hold it", "packmaster: design";
    // Administrators.
    SaidBeforeDone: "an administrator's request is answered when its command is applied, not when it is proposed",
        "MongoDB 2.4.3";
    HeardTwice: "a leader carries out a request once", "SERVER-55305";
    LatePromoteTaken: "a promote replaces only the master that the request was about",
        "packmaster: PackSeal of a cancelled pack";
    LateSettingTaken: "a change applies only to the value that the request was based on",
        "packmaster: PackSeal of a cancelled pack";
    SettingsAppliedInPart: "the settings of one request change together or not at all", "packmaster: design";
    GivenTwice: "a request goes to the next leader only when the log can no longer contain it", "SERVER-55305";
    ForwardedOnce: "a request for the Raft leader is repeated until it is answered",
        "packmaster 0.2.0: no answer through a node that had just started";
    AnsweredOnce: "a leader repeats its answer to a repeated request", "packmaster: design";
    // Packs and generations.
    MarkNotRechecked: "a mark is extended by transactions that were appended in the meantime", "packmaster: design";
    DeadNotRefused: "from F on, commits may neither store nor refer to objects that the pack will remove",
        "packmaster: design";
    RemovedNotRefused: "commits may neither store nor refer to objects that a pack has removed", "packmaster: design";
    PackNotTold: "sessions are told which objects a pack has removed", "packmaster: design";
    PackSurvivesElection: "an election cancels the pack", "packmaster: design";
    PackIdentityNotChecked: "a command for a pack counts only for the pack that it names",
        "packmaster: PackSeal of a cancelled pack";
    LateSealBuilt: "a master cancels a pack whose seal is not from its own mark",
        "packmaster: PackSeal of a cancelled pack";
    LateStartTaken: "a pack begins only if no other pack came after the last one that the request knew",
        "packmaster: PackSeal of a cancelled pack";
    LateCancelTaken: "a cancel ends only the pack that it names", "packmaster: PackSeal of a cancelled pack";
    FirstBaseForGood: "two equal bases outvote the first one", "one bad node failed every pack";
    TailLeftOut: "transactions after the cut are re-chained onto the new base", "packmaster: design";
    BaseUnsynced: "the new file is durable before the old one is given up", "VR revisited's state transfer";
    FlipNotDurable: "a flip is durable before anything is appended after it", "etcd #14685, #18810";
    FlipInTwoSteps: "a flip is a single rename", "durus file_storage.py";
    NeedlessCopy: "a node builds a generation from its own file whenever possible", "redis #5484, litefs #138";
    // Copies.
    CopyUnconfirmed: "files are listed for a copy only after a majority has confirmed the master's position",
        "packmaster 0.2.0: empty and old backups";
    CopyNotAwaited: "files are listed for a copy only when this node has the confirmed position", "packmaster: design";
    CopyLacksAlone: "a copy waits for what the master has acknowledged alone", "packmaster: design";
    CopyUncommitted: "a confirmed copy gets committed transactions only", "packmaster: design";
    StaleOnlyCommitted: "a stale copy gets all that the node holds", "packmaster 0.2.0: empty backups";
    // Reading.
    IndexAheadOfReaders: "a saved index replaces the places in memory only when no earlier state is read", "design";
    IndexOfOtherFile: "a saved index counts only for a file with its chains at its places", "design";
    IndexedPrefixUnchecked: "what a start has not read is checked with the checksums of the saved index", "design";
    BadBaseServed: "in a base that fails its hash, only blocks that match their checksums are read", "ZFS, TigerBeetle";
    ReplacedRecordKept: "a record leaves a node's cache when a later one of its object becomes visible", "design";
    CutRecordKept: "a node empties its cache of records when it cuts off visible transactions", "design";
    ReadUnchecked: "no byte of a data file is used that was not checked when it was read", "ZFS, TigerBeetle";
    // Single conditions of rules that have several.
    SuspectTakes: "a node that has lost data takes no appends", "KIP-966";
    AppendWhileCutting: "nothing is appended to a file while it is being cut back", "neon safekeeper";
    UnprovedTakes: "a node that may have lost a promise takes no appends", "openraft PR 2002";
    CommitBeyondProved: "a commit position counts only as far as the file is proved to equal the master's",
        "KAFKA-14704";
    PieceProvesWhole: "a piece of a transaction does not prove the transaction", "KAFKA-14704";
    LateMismatchTaken: "only transactions that were shown to differ are cut off", "neon safekeeper";
    OldEpochReply: "an acknowledgement counts only in its own epoch", "SERVER-16570";
    ConfirmOfNewerEpoch: "a node that has promised a newer epoch confirms no reads of the old one",
        "lease read by a paused process";
    SuspectConfirms: "a node that has lost data confirms no reads", "lease read by a paused process";
    AnnouncedBelieved: "clients of a slave see only what is committed there", "packmaster: design";
    HeldGoOnEarly: "clients that have seen uncommitted transactions wait until these are committed", "ZEO #142";
    ServedTooEarly: "after a start, clients wait until everything in the file is committed", "ZEO #142";
    HeldStillAsks: "clients that wait for the outcome of a commit send no requests", "ZEO #142";
    ToldWhenInFlight: "a repeated commit that is still in progress is answered only when the first one may be",
        "ZEO #142";
    AgainIsTold: "a commit with a known id is answered only when the first one may be", "ZEO #142";
    ReadsNotChecked: "a commit whose client has read changed objects is a conflict", "packmaster: design";
    StatelessNotChecked: "a commit conflicts with changes of stateless objects, which clients use without a load",
        "packmaster: write skew on a ComputedAttribute";
    ReferencedNotTold: "a client is told of changes of the objects that its records refer to",
        "packmaster: a stale ComputedAttribute";
    DeadReferredTo: "from F on, no commit may refer to an object that the pack will remove", "packmaster: design";
    OwnedOidGiven: "an oid that a session holds is given to no other session", "packmaster: design";
    UsedOidGiven: "an oid that is committed but not visible yet is not given out", "packmaster: design";
    StoredOidGiven: "the oid of an existing object is not given out", "packmaster: design";
    KeptOidReused: "the oid of a removed object is held back while a connection lives that began before the removal",
        "packmaster 0.9.0";
    ReloadForgetsBeginnings: "a proxy's next process knows in which generation each connection began", "design";
    RestoreRemovedOnlySeenOids: "a restore counts as having removed every unused oid", "design";
    UnseenPacksRemovedNothing: "a node that has not seen a pack assumes that it has removed every unused oid", "design";
    MissingUnconfirmed: "an object is called missing only after the master has confirmed the position",
        "packmaster 0.9.0";
    UncommittedPacked: "a pack contains only committed transactions", "packmaster: design";
    BuiltBeforeCut: "a node builds a base only when it has everything up to the cut", "packmaster: design";
    RecoveringAccused: "a node that knows what it has lost is not accused of having forgotten it", "KIP-966";
    LogNotAwaited: "after a start a node waits for the Raft log while the others can elect a leader that sends it",
        "packmaster: the vote of a disk that was set back";
    ProvedUnheard: "after a start a node hears from all others before it takes part", "openraft PR 2002";
    AccusedTakesPart: "a node that is accused of having lost data does not take part", "openraft PR 2002";
    ReadJoinsRound: "a read that arrives during a round waits for the next one", "lease read by a paused process";
    CutStillDurable: "transactions that were cut off no longer count as durable", "neon PR 9685";
    CutIdsKept: "the ids of commits that were cut off are forgotten", "SERVER-55305";
    AmnesiaForgotten: "the next process also knows that the disk has lost something", "openraft PR 2002";
    LeavesUnknown: "a removed node stays until one that remains knows of it", "raft-rs PR 584";
    OpenedNotAwaited: "a master with new voters commits nothing before Raft has its opening", "Neon RFC 035";
    SettledAtElection: "new voters count for elections only when their master has opened", "pg_auto_failover PR 535";
    HalfNeverEnough: "half of the voters elect a master if the others are recovering", "packmaster 0.2.0";
    DroppedStillCounts: "a voter that was dropped counts for no election", "pg_auto_failover 997";
    SessionsOutliveLoss: "sessions end when commits are given up", "MongoDB rollback closes connections";
    ProxyOutlivesLoss: "the sessions of proxies end when commits are given up", "MongoDB rollback closes connections";
    ProxyNotAwaited: "oids are reused only when every enrolled proxy has registered", "packmaster's design";
    ProxyFedUncommitted: "a proxy learns only of committed transactions", "packmaster's design";
    ProxyNotToldOfPack: "a proxy learns which objects a pack has removed", "packmaster's design";
    CacheKeepsChanged: "a change removes the object from a proxy's cache", "packmaster's design";
    CacheTakesReplaced: "a record that was replaced during its load is not cached", "ZEO #209";
    CacheOutlivesGap: "a proxy that has missed changes empties its cache", "packmaster's design";
    PositionNotProved: "a proxy's position is proved by its chain", "packmaster: a proxy served a lost history";
    BlockNotRegistered: "a proxy registers the oids of its block", "packmaster's design";
    ClaimedOidReturns: "an oid that was in a commit never returns to a proxy's block", "packmaster's design";
    SavedWithoutChanges: "the next process of a proxy knows what each client has not been told", "packmaster's design";
    CommitIdsBeginAgain: "the next process of a proxy continues the ids of its commits", "packmaster's design";
    LossForgotten: "the next process also recovers what was lost", "KIP-966";
    GoneStillReported: "a new process is asked again for its report", "packmaster: no master after two stops";
    CarriedSentAgain: "a commit that an earlier master left in the history is found there, and not sent again",
        "packmaster: 48 MiB sent 13 times";
    SentInEachEpoch: "a new master is asked about a large commit before it is sent again",
        "packmaster: soak, seed 707972";
    SentForEachAnswer: "a large commit is sent again only if its last copy is missing", "packmaster: soak, seed 707972";
    // Failed syncs.
    FailedSyncIgnored: "after a failed sync the node stops and reads its file again", "PostgreSQL 2018";
    BelievedFromCache: "after a failed sync, data is written again before it counts as durable", "PostgreSQL 2018";
    RaftBelievedFromCache: "both copies of the Raft log are written again before they are used", "PostgreSQL 2018";
    PromiseFromCache: "a promise is written again before it is used", "PostgreSQL 2018";
    DamagedWaitForSound: "damaged files are restored from each other, without an undamaged one", "CTRL paper";
    TornEndAwaitsRepair: "voters with torn ends elect a master once all voters have reported", "packmaster 0.9.0";
    TornEndCutByMajority: "a voter with a torn end counts only if every voter has reported", "CTRL paper";
    NotedHoleTakenAsTorn: "a hole in data that is noted as synced is damage", "CTRL paper";
    ElectionEndsRecovery: "a node that is elected with a torn end recovers until it has the floor", "design";
    PartsShareSectors: "the parts of a long append end with sectors", "packmaster 0.9.0";
    SyncNotNoted: "how far the file is synced is noted before anything is acknowledged", "packmaster 0.9.0";
    NoteBeforeSync: "an offset is noted as synced only after its sync", "design";
    NoteLowered: "a sync of the record keeps what later appends have noted", "design";
    NoteOutlivesCut: "nothing above a cut is recorded as synced", "PostgreSQL 2018";
    RestoreRechainsCommits: "commits that a restore gives up lose their objects in the new file", "design";
    RestoreBuiltOnce: "the base of a restore is built twice, since other nodes may fetch it without a build of their \
        own", "design";
    RestoreNotTold: "after a restore, clients are told that everything in their caches is invalid", "design";
    RestoreNotToldToProxy: "after a restore, a proxy's feed has a gap", "design";
    CommitOverRestore: "a commit that is based on a state before a restore is in conflict", "design";
    ReusedOidsStayConnected: "clients are disconnected if a restore gives an oid back to its former object", "design";
    RevivedOidOverwritten: "an unused oid of a session gets no new object if a restore has brought back the old \
        one", "design";
    ArchiverNotReplaced: "an archiver that has failed is replaced", "design";
    FailedArchiversRest: "while the archiver fails, the nodes that have failed before it keep trying",
        "packmaster: a node with a wrong key had tried last, and nothing was archived for ten minutes";
    OwnClockBelieved: "a node whose clock disagrees with the majority's uses the majority's time",
        "packmaster: a fast clock dated all later commits in the future";
    WayBackRemoved: "the state before a restore is kept, whatever the settings keep.* say",
        "packmaster: a second restore removed it";
    RefusedBeforeLookup: "a commit is refused for lack of disk space only if it is not in the chain", "design";
    FullSlaveTakes: "a slave takes no transaction for which it has no disk space", "design";
    UnarchivedRemoved: "older generations are kept until the archive has them", "design";
    NoPackOnLowSpace: "the cluster packs by itself before a voter lacks the disk space for a pack",
        "packmaster: garbage filled all disks while the status said healthy";
    OldFileNotReleased: "the file of an older generation is removed when its space is needed", "design";
    UselessPackRepeated: "low disk space starts a pack only if a mark shows that the pack frees enough", "design";
    CorruptionCutAsTorn: "damage to data that was once complete is corruption, not an incomplete write", "CTRL paper";
    // Slow disks and long round trips.
    HeartbeatAwaitsDisk: "the answer to a Raft heartbeat does not wait for the disk", "packmaster 0.4.0";
    LimitsAssumeFastDisks: "time limits grow with the measured syncs and round trips", "packmaster 0.4.0";
    CandidatesCompete: "a candidate lets a better one go first", "packmaster 0.4.0";
    ProposalsPileUp: "a command that waits in the Raft log is not appended again", "packmaster 0.4.0";
    PromiseAwaitsRaft: "after the loss of a master, the voters promise while Raft stores the fence", "packmaster 0.4.0";
    LeadGivenToAnyVoter: "a leaving Raft leader hands over to a voter that has the log", "packmaster 0.6.0";
    LeadsBeforeTermStored: "a Raft leader sends nothing before its term is stored", "packmaster 0.7.0";
    // A cluster that waits for an administrator.
    StuckElectionAsksOften: "an election that is stuck asks its voters less often", "packmaster 0.7.0";
    HopelessRepairRepeated: "files that cannot repair each other are compared less and less often", "packmaster 0.7.0";
    // Nodes that lag.
    StartedIsCurrent: "a node that begins to follow is current only when it has shown that", "packmaster 0.8.0";
    RestartForgetsGoal: "until a master is open, a node is current only if it has what the others have written",
        "design";
    LoneMasterIsCurrent: "a master's own file proves it current only while a majority follows", "packmaster 0.9.0";
    PiecesProveDisk: "the pieces that arrive at a node say nothing about the rate of its disk", "design";
    SmallGapNeedsNoTime: "a planned election waits while its target closes a gap slowly, however small", "design";
    LagKeepsClaim: "only current voters count for the failures that the cluster survives", "packmaster 0.8.0";
    LaggingStaysReady: "a slave that has not been current for some seconds is not ready", "packmaster 0.8.0";
    LaggingMasterUnready: "a serving master is ready, however far its own disk lags", "design";
    WaitForCatchUpUntold: "the status says when commits wait for a node that catches up", "packmaster 0.8.0";
    ProxyStaysWithLaggard: "a proxy does not follow a slave that is not ready because of its lag", "packmaster 0.8.0";
    ProxyReachIgnored: "no failure is survived while a proxy reaches only one node", "packmaster 0.9.0";
    BriefLagUnready: "a slave stays ready for some seconds after it has ceased to be current", "design";
    // Slow transfers.
    TransferCountsAsWait: "the time that data is on a proxy's link does not count against its node", "packmaster 0.8.0";
    RelayedUploadNotReported: "the master reports that a commit is arriving from a slave", "packmaster 0.8.0";
    StoringNotReported: "the master reports that a commit is on its way to the voters' disks", "packmaster 0.8.0";
    SentThroughEachNode: "a proxy that has changed its node asks before it repeats a large commit", "packmaster 0.8.0";
    WaitMaxEndsTransfer: "`wait_max` counts from the last progress of a transfer", "packmaster 0.8.0";
    AnyCommitIsProgress: "a later commit is no progress for one that waits for something else", "packmaster 0.9.0";
    AnyPieceIsProgress: "a piece is progress only for a client that waits until its node has it", "packmaster 0.9.0";
    AnyBacklogIsProgress: "a proxy's link is progress only for requests that have not crossed it", "packmaster 0.9.0";
    PartsAreNoProgress: "each synced part of a long transaction is progress", "packmaster 0.9.0";
    SyncHiddenByQueue: "a running sync gets time only for its own bytes before it counts as slow", "packmaster 0.9.0";
    WritingVoterDropped: "an election beside a witness waits for a voter whose disk writes", "packmaster 0.9.0";
    FetchTimesOutByClock: "a fetch or a repair waits for an answer that is still arriving", "packmaster 0.8.0";
    HelloNotRepeated: "a slave greets its master again when its connection comes up", "packmaster 0.8.0";
    // Copies from nodes that lag.
    CopyHidesLag: "a node that lags tells a copy so, and lets it wait", "packmaster 0.8.0";
    CopyGoalMoves: "a copy that waits for a node needs only the commits before its first request", "packmaster 0.8.0";
    CopyTakesAnyTicket: "only the request with its ticket continues a confirmation", "design";
    LaggingArchiverStays: "the archiver's role goes to a current node", "packmaster 0.8.0";
    ArchiverFlaps: "a node that has lost the archiver's role for its lag does not soon get it back", "design";
    // Wrong bases.
    BaseUnchecked: "a base is checked against the records that it was built from", "packmaster 0.7.0";
    WrongBuilderStays: "a master that finds its own base wrong hands over, and the pack goes on", "design";
    WrongBaseForgotten: "the status names a node with a wrong or differing base, also after its restart", "design";
    // Queues.
    DiskQueueUnbounded: "the master takes no commit while too much waits for its own disk", "packmaster 0.8.0";
    WindowIgnoresMemory: "a slave is sent no more at a time than its memory limit allows", "packmaster 0.8.0";
    DiskBatchUnbounded: "a slow disk reports its progress each second, also in a long commit", "packmaster 0.8.0";
    HeldCommitsUnbounded: "the master keeps only so many bytes of commits that wait", "packmaster 0.8.0";
    SlowMasterStays: "a master whose disk keeps delaying commits hands over", "packmaster 0.8.0";
    HandoverToEqualDisk: "a slow master hands over only if a majority has clearly faster disks", "design";
    HandoverBackAndForth: "a node that has handed over for its disk does not take over for that reason soon", "design";
    HandoverUnderLocal: "a slow master does not hand over under durability local", "design";
    HandoverDuringPack: "a slow master does not hand over during a pack", "design";
    HandoverDuringPause: "a slow master does not hand over during a pause", "design";
    // Commits and memory.
    ResentWithoutEnd: "a commit is abandoned after a few masters have failed with it", "packmaster 0.6.0";
    ResentForNobody: "a commit whose client has left is not sent again after a failure", "packmaster 0.6.0";
    SuspectsSentTogether: "commits get their last try one by one, the shortest first", "design";
    OnlyOwnMemoryCounts: "a commit must fit the data voter with the least memory", "packmaster 0.6.0";
    RoomNotAwaited: "a long commit is received only when there is room for it", "packmaster 0.6.0";
    RoomKeptForLostSender: "the room for a long commit is free again when its sender has died", "design";
    // Room for a pack.
    PackRoomTaken: "commits never take the room that a majority needs for a pack", "packmaster 0.5.0";
    FindingHoldsForEver: "a mark's finding holds only until the file has grown by a worthwhile gain", "design";
    UselessPackAwaited: "commits do not wait for a pack that would not help", "design";
    PausedPackAwaited: "commits do not wait for a pack while the cluster is paused", "design";
    LimitFixedDuringPack: "commits resume on an enlarged disk, also during a pack", "packmaster 0.5.0";
    UrgentJobStarves: "a mark or pack that holds back commits runs at normal priority", "packmaster 0.5.0";
    ShortSlaveStopsPack: "a majority with room is enough for a pack that disk space calls for", "packmaster 0.5.0";
    MasterWithoutRoomStays: "a master without room for such a pack hands over", "packmaster 0.5.0";
    JoinerPreventsPack: "a node that is joining does not prevent the pack that it needs", "packmaster 0.5.0";
    GarbageFetchedUntilFull: "a slave takes none of the missed commits unless all fit", "packmaster 0.5.0";
    NoPackForWaitingNode: "a node that only the packed file fits on gets a pack", "packmaster 0.5.0";
    OutdatedFileKept: "a node gives up an outdated file that is in the way of the current one", "packmaster 0.5.0";
    FileGivenUpEarly: "a node gives up its file only when a majority without it has a later epoch's start", "design";
    SilentVoterHoldsAll: "only voters that answer count for that majority", "design";
    OrphansGivenUp: "a node saves its orphans before it gives up its file", "design";
    OldFileReleasedEarly: "older files go when their space is needed, not before", "packmaster 0.5.0";
    CommitTurnAwaitsAttempt: "a commit turn begins at once beside an attempt turn", "packmaster 0.5.0";
    AttemptTurnsExclusive: "attempt turns wait for each other only if their clients compete", "packmaster 0.5.0";
    StreakOutlivesSuccess: "an attempt that does not fail ends the streak of failures", "packmaster 0.5.0";
    TurnAtEverySync: "a failure earns one turn, however often the client syncs", "packmaster 0.5.0";
    RepeatedSyncEndsTurn: "a sync that follows another one at once continues its turn", "design";
    RetriesNotLearned: "a turn begins at the sync with which the client begins its attempts", "design";
    SnapshotOnlyAtFollowedNode: "all nodes keep the versions of a proxy's snapshots", "packmaster 0.5.0";
    PreferenceEndsSnapshot: "a proxy postpones a move to a better node that cannot read a snapshot", "packmaster 0.5.0";
    RebaseRaisesAlarm: "an election that waits for a rebase raises no alarm", "packmaster 0.5.0";
    // Idle nodes.
    IdleNodeRepeatsAll: "an idle node repeats its heartbeats less often", "packmaster 0.5.0";
    IdleNodeNeverDozes: "an idle node does its periodic work when pulses wake it", "packmaster 0.5.0";
    IdleStatusGrowsOld: "an idle node sends its report at least once a second", "design";
    DozeLosesTicks: "a dozing node counts all of Raft's ticks", "design";
    DozesBesideWork: "a node stops dozing at the first request of a client", "design";
    DozesBesideSilentPeer: "a node stops dozing before a silent peer is overdue", "design";
    NeededVoterLeaves: "a voter leaves only while a majority of the remaining ones runs", "design";
    VoterLeavesStragglers: "a voter that is in sync leaves only while a majority of the remaining ones is in sync",
        "packmaster 0.7.0";
    QuarantinedMasterGoesOn: "a master that learns that its disk was reset commits nothing more", "packmaster 0.7.0";
    OldVotersElect: "a started node judges by the others' voters, not by its own log, whether they need its vote",
        "design";
    OldMajorityAwaited: "a started node waits for a majority of the newest voters, not of those in its own log",
        "design";
    NewerMemberUnheard: "a started node also hears members that were added while it was away",
        "design";
    ReserveNotSynced: "the reserve keeps its blocks through a power failure", "packmaster 0.6.0";
    LostBaseAwaited: "a restore is cancelled if no node offers its base any more", "packmaster 0.6.0";
    // Restraint of what acts by itself.
    UnmarkedFileAwaited: "without known garbage, commits keep only the room to pack a quarter", "packmaster 0.6.0";
    QuarterRoomTaken: "commits wait for a mark before they take the room to pack a quarter of the disk", "design";
    LargeLiveDataAwaited: "commits wait for no mark if the last one has found more than a quarter live", "design";
    AwaitedJobThrottled: "an automatic job ignores pack.rate while commits wait for it", "packmaster 0.6.0";
    MarkPauseNeverGrows: "marks that find too little garbage become rare", "packmaster 0.6.0";
    LastRoomTakenUnmarked: "the pause between marks ends when a fifth of the remaining room is gone", "design";
    PackPauseNeverGrows: "packs that fail become rare", "design";
    PauseOutlastsNewRoom: "the pause after failed packs ends when a voter has gained room", "packmaster 0.6.0";
    RoomHandoverNotCounted: "repeated handovers for room count as failed packs", "packmaster 0.6.0";
    MasterWithoutRoomBuilds: "a master without room for its base hands over at the switch", "design";
    TurnCoversCache: "a turn at first protects only the objects of the client's conflicts", "packmaster 0.6.0";
    TurnNeverWidens: "a turn widens after a missed object has failed the attempt", "design";
    TurnsUnlimited: "turns delay others for at most a fifth of the time", "packmaster 0.8.0";
    AdvanceToAnyone: "a client gets the share's advance in proportion to how long it has starved", "design";
    ShareToFirstComer: "the share is kept for the declined client that has starved longest", "design";
    RefusedGetsShortTurn: "the commit after a refusal waits for a turn for its transfer", "packmaster 0.8.0";
    TransferNotExtended: "a turn for a transfer is extended while its data moves", "packmaster 0.8.0";
    SlowTransferExtended: "a turn is not extended for data that would arrive too late", "design";
    LinkTransferUntold: "a node tells the master how the commit of its proxy arrives", "design";
    PreferenceEndsTurn: "a proxy stays with a fit node while a client has a long turn", "packmaster 0.8.0";
    TurnsOutliveOwner: "turns and delayed commits end with the link of their node or proxy", "packmaster 0.8.0";
    ShareAwaited: "an attempt begins without its turn if the share of the time is used up", "packmaster 0.7.0";
    DelayedCommitKeepsRoom: "a delayed commit gives up its memory if a turn's client needs it", "packmaster 0.7.0";
    RoomWaitUntold: "a node or proxy tells the master that a turn's client waits for memory", "packmaster 0.7.0";
    RoomWaitBeforeTurnUntold: "the master hears of a wait for memory that began before the turn", "packmaster 0.9.0";
    ProgressTakenForWaiting: "a turn that was too short grows if its client was making progress", "packmaster 0.6.0";
    BaseKeptOnFullDisk: "a node gives up an unfinished base when a write finds no space", "packmaster 0.6.0";
    OlderFileKeptOnFullDisk: "a node gives up older files when a write finds no space", "packmaster 0.6.0";
    // What a started node waits for.
    AnyPeersVotersElect: "a started node waits for a leader only if the voters of each peer can elect one", "design";
    LearnersVotersCount: "a peer that cannot campaign has no say in whether the others can elect", "design";
    // The status and its advice.
    SafeWithoutVoters: "data is called safe only if every majority has a sound voter that answers", "packmaster 0.6.0";
    CutOffNodeJudges: "a node that is cut off does not say that the cluster takes no commits", "packmaster 0.6.0";
    StalledSlaveDeniesCommits: "a link on which only heartbeats stall does not show that commits wait", "design";
    OwnMembersBelieved: "the members are current only if a majority of them agrees", "packmaster 0.6.0";
    AbsentMemberStays: "the advice for a member that stays away includes its removal", "packmaster 0.6.0";
    ExcludedNodeAdvises: "a node that takes no part names a node to ask", "packmaster 0.6.0";
    ReplaceNeverForced: "the advice for a new disk works although another voter is missing", "packmaster 0.6.0";
    SurvivalDenied: "the status counts every failure that the cluster survives", "design";
    SuccessorDenied: "the status says that there is no successor only if there is none", "design";
    RepairTakenForLoss: "the status reports a loss only if commits are lost", "design";
    FullDisksTakeCommits: "the status knows that full disks take no commits", "design";
    AllTakesCommitsWithMost: "the status knows that durability `all` needs every voter", "design";
    // A proxy and a rollback.
    FormerVotersFollowed: "a proxy follows no node with older voters than it has served", "packmaster 0.6.0";
    KnownVotersForgotten: "a proxy's next process knows which voters it has served", "packmaster 0.6.0";
    // A single node that once had more.
    CommitsDespiteMissingOnes: "a single node that knows of missing commits takes none", "packmaster 0.9.0";
    PackDespiteMissingCommits: "a single node that knows of missing commits does not pack", "packmaster 0.9.0";
    MissingCommitsForgotten: "a node's next process knows that commits are missing", "design";
    MissingCommitsNotPutBack: "a running node writes its record of missing commits again if that is gone", "design";
    AcceptedLossStopsAgain: "an acceptance covers the commits that are reported later", "design";
    // Work without end, and waits without end.
    DamagedBaseRelisted: "a base that could not be listed is not read for every request", "packmaster 0.8.0";
    RepairedBaseUnlisted: "a repaired base can be listed again", "design";
    RecoveryAwaitsAppend: "a recovering node answers the epoch's first announcement of a commit", "packmaster 0.7.0";
    BlockingAllUnadvised: "the status advises `majority` if durability `all` blocks an election", "packmaster 0.7.0";
    // A pack beside clients that never pause.
    MarkedBeforeWatch: "the master notes what every transaction after the mark's P touches", "design";
    PassUnsynced: "a job returns the next file only when it is durable", "design";
    CoreRechainsAll: "the core re-chains only a short rest, and a job all else", "packmaster 0.7.0";
    ReadyReportsEarly: "a ready node reports to an election only when its next file is complete", "design";
    ChaseKeepsToRate: "a job that chases the clients may also move what they add", "packmaster 0.7.0";
    LosingJobStarves: "a job that does not gain on the clients gets normal priority", "design";
    OutrunNodeAwaited: "a pack does not wait for a node that cannot gain on the clients", "packmaster 0.7.0";
    // Commits that a master has acknowledged alone.
    UnseenTailForgotten: "a master's lone commits are in doubt until its own file has shown them", "packmaster 0.9.0";
    NewDiskShowsTail: "a new or recovered file does not show what the former one had", "design";
    ReportedTailInDoubt: "an election that has counted the master leaves no commit in doubt", "design";
    ShownTailInDoubt: "the leader records that a master's file has shown its lone commits", "design";
    // Old files beside newer generations.
    UnaccountedRemoved: "a later generation is removed only if the own file has all of it", "packmaster 0.8.0";
    UnaccountedReplaced: "a new base replaces a file only if the own file has all of it", "packmaster 0.8.0";
    StaleLinkFollowed: "a start uses the newest elected file that has been current", "packmaster 0.8.0";
    ImportedSealMissed: "a node finds the seal of a base that it has fetched from an import", "packmaster 0.9.0";
    HeartbeatUnclamped: "the numbers of a heartbeat are limited where it arrives", "packmaster 0.8.0";
    WholeHistoryRepeated: "a disk that is not admitted is told only the newest history", "packmaster 0.8.0";
    GoneMasterStillAsked: "a master that has long been silent gets no requests", "packmaster 0.8.0";
    LeftClientsWait: "no link is probed for clients that have left", "packmaster 0.9.0";
    StopOutlivesDisk: "a member that runs on another disk is not shown as stopped", "packmaster 0.8.0";
    LaterMemberUnnamed: "a node that takes no part refers to a later member that has called it", "packmaster 0.9.0";
    // Packs that meet restarts and slow nodes.
    FinishedBaseBuiltAgain: "a restarted node uses the base that it has finished", "packmaster 0.8.0";
    UnownedFileStays: "a file of an unfinished generation stays only for its owner", "packmaster 0.8.0";
    ReadinessOutlivesProcess: "a node is ready for a switch only while its heartbeats say so", "packmaster 0.8.0";
    SwitchDoesNotWait: "the election of a switch waits for a majority that is ready", "packmaster 0.8.0";
    AwaitedRebaseThrottled: "a rebase that commits wait for has no rate and no low priority", "packmaster 0.8.0";
    LowRateMultiplies: "pack.rate does not hold back the work on what clients add", "packmaster 0.8.0";
    RestartsMultiply: "a pack that starts again is not slow for what clients have added meanwhile", "design";
    MarkRepeatsInVain: "a mark is extended only when the commits that it has seen are committed", "packmaster 0.8.0";
    GarbageReplayed: "a rebase fetches the base if the missing tails are longer", "packmaster 0.8.0";
    PacksStarveMembers: "a change of the members waits for one pack at most", "packmaster 0.8.0";
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Mutant;

    thread_local! {
        static ON: Cell<Option<Mutant>> = const { Cell::new(None) };
        static REACHED: Cell<u64> = const { Cell::new(0) };
    }

    /// Whether this rule must be broken here and now.
    pub fn broken(mutant: Mutant) -> bool {
        let on = ON.get() == Some(mutant);
        if on {
            REACHED.set(REACHED.get() + 1);
        }
        on
    }

    /// Runs a function with one rule broken on this thread. Also returns how often the switch was reached.
    pub fn with<T>(mutant: Mutant, run: impl FnOnce() -> T) -> (T, u64) {
        ON.set(Some(mutant));
        REACHED.set(0);
        let _off = std::mem::DropGuard::new((), |()| ON.set(None));
        let result = run();
        (result, REACHED.get())
    }
}

#[cfg(debug_assertions)]
pub use switch::{broken, with};

/// Always false: no rule can be broken in this build.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn broken(_: Mutant) -> bool {
    false
}

// Release builds must not be able to break a rule. A compile-time check cannot be forgotten like a test.
#[cfg(not(debug_assertions))]
const _: () = assert!(!broken(Mutant::AckBeforeSync), "a rule can be broken in this build");

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a switch must not reach other threads")]
    fn a_rule_is_broken_on_one_thread_and_only_inside() {
        assert!(!broken(Mutant::AckBeforeSync));
        let (elsewhere, reached) = with(Mutant::AckBeforeSync, || {
            assert!(broken(Mutant::AckBeforeSync) && !broken(Mutant::PromiseForgotten));
            std::thread::spawn(|| broken(Mutant::AckBeforeSync)).join().unwrap()
        });
        assert!(!elsewhere && reached == 1);
        assert!(!broken(Mutant::AckBeforeSync));
        let panicked =
            std::panic::catch_unwind(|| with(Mutant::AckBeforeSync, || panic!("on purpose")));
        assert!(panicked.is_err() && !broken(Mutant::AckBeforeSync));
    }
}
