//! Exhaustive searches of the models: with all rules every property holds; without any single rule there is a
//! counterexample.
//!
//! `cargo test -p packmaster-models --test models -- --nocapture` prints the tables. Large scopes need
//! `--ignored long_run_`, and the largest `--ignored larger_scopes`. `PACKMASTER_MODEL_TRACES=1` prints each
//! counterexample.

use packmaster_models::archiver::Archiver;
use packmaster_models::early_promise::{self, EarlyPromise};
use packmaster_models::election::{Election, Step};
use packmaster_models::outdated_file::{self, OutdatedFile};
use packmaster_models::packs::Packs;
use packmaster_models::restore::Restore;
use packmaster_models::saved_index::{self, SavedIndex};
use packmaster_models::switch::Switch;
use packmaster_models::syncs::{self, Syncs};
use packmaster_models::torn_end::{self, TornEnd};
use packmaster_models::turn_queue::{self, TurnQueue};
use packmaster_models::turns::{self, Turns};
use packmaster_models::{archiver, election, fall, hold, one_at_a_time, packs, restore, switch};

/// Three nodes, three epochs, three transactions, two crashes.
const WHOLE: election::Scope = election::Scope { writes: 3, crashes: 2, ..election::Scope::NONE };
/// A smaller scope, in which every missing rule of elections shows.
const MUTANT: election::Scope = election::Scope { writes: 2, crashes: 1, ..election::Scope::NONE };

const PACK: switch::Scope =
    switch::Scope { epochs: 3, writes: 1, crashes: 1, packs: 2, broken_disks: 1 };
/// Without a crash or a broken disk: the rules that need neither are searched faster.
const SOUND_PACK: switch::Scope = switch::Scope { crashes: 0, broken_disks: 0, ..PACK };

// ---- election and commit ----

#[test]
fn elections_keep_every_acknowledged_commit() {
    use election::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("election", Election::new(election::Scope { writes: 1, ..MUTANT })).reached(&[
        MasterFenced,
        ElectedBelowFloor,
        FloorFetched,
        TailCut,
        UnsyncedLost,
    ]);
}

/// Figure 8 of the Raft paper: the first master has a transaction that no other node has, the second wrote a different
/// one, and the first is elected again. The search finds the rest: a third epoch that commits by counting copies, and a
/// fourth whose nodes never saw them.
const FIGURE_8: &[Step] = &[
    Step::Fence,
    Step::Promise(0),
    Step::Promise(1),
    Step::Promise(2),
    Step::Elect { winner: 0, holder: 0, floor: 0, voters: 7 },
    Step::Start(0),
    Step::Sync(0),
    Step::Fence,
    Step::Promise(1),
    Step::Promise(2),
    Step::Elect { winner: 1, holder: 1, floor: 0, voters: 7 },
    Step::Start(1),
    Step::Sync(1),
    Step::Fence,
    Step::Promise(0),
    Step::Promise(2),
    Step::Elect { winner: 0, holder: 0, floor: 0x11, voters: 7 },
];

/// The first master has opened, and has one more transaction that no other node has. The second master was behind and
/// fetched what it lacked. It has an epoch start that no other node has, and a third election begins.
const OPENED: &[Step] = &[
    Step::Fence,
    Step::Promise(0),
    Step::Promise(1),
    Step::Promise(2),
    Step::Elect { winner: 0, holder: 0, floor: 0, voters: 7 },
    Step::Start(0),
    Step::Sync(0),
    Step::Take { node: 1, epoch: 1 },
    Step::Sync(1),
    Step::Commit(0),
    Step::Write(0),
    Step::Fence,
    Step::Promise(1),
    Step::Promise(2),
    Step::Elect { winner: 2, holder: 1, floor: 0x11, voters: 7 },
    Step::Pull(2),
    Step::Start(2),
    Step::Fence,
];

const FOUR_EPOCHS: election::Scope =
    election::Scope { epochs: 4, writes: 2, crashes: 2, ..election::Scope::NONE };

#[test]
fn a_master_commits_by_a_transaction_of_its_own_epoch() {
    let _guard = one_at_a_time();
    let figure_8 = Election::new(election::Scope { seeds: &[FIGURE_8], ..FOUR_EPOCHS });
    fall("figure 8", figure_8.without(election::Rule::OwnEpochCommits), "LeaderCompleteness");
}

#[test]
fn every_rule_of_elections_is_needed() {
    use election::Rule::*;
    let _guard = one_at_a_time();
    let rules = [
        (AckAfterSync, "AckedIsDurable"),
        (OwnAckAfterSync, "AckedIsDurable"),
        (MajorityCommits, "AckedIsDurable"),
        (AckCarriesEpoch, "AckedIsDurable"),
        (AckCarriesChain, "AckedIsDurable"),
        (LateCutRefused, "AckedIsDurable"),
        (RecheckPromise, "NoAckBelowPromise"),
        (PromiseStopsAppends, "LeaderCompleteness"),
        (PositionWithPromise, "LeaderCompleteness"),
        (PromiseDurable, "LeaderCompleteness"),
        (FenceStopsMaster, "LeaderCompleteness"),
        (FenceMajority, "LeaderCompleteness"),
        (GreatestByEpoch, "LeaderCompleteness"),
        (FloorFirst, "LeaderCompleteness"),
        (ServeAfterStart, "LeaderCompleteness"),
        (CutAtDivergence, "LeaderCompleteness"),
        (ElectOnce, "EpochUnique"),
        (BootChecked, "ChainMatch"),
        (AppendNamesTip, "ChainMatch"),
        (WatermarkAfterMatch, "ReadIsCommittedPrefix"),
        (CommittedAnnounced, "ReadIsCommittedPrefix"),
    ];
    for (rule, property) in rules {
        fall("election", Election::new(MUTANT).without(rule), property);
    }
}

// ---- disks that lost something ----

const DAMAGE: election::Scope = election::Scope { writes: 1, damages: 1, ..election::Scope::NONE };
const WIPE: election::Scope =
    election::Scope { writes: 1, crashes: 1, wipes: 1, ..election::Scope::NONE };
const ROLL_BACK: election::Scope =
    election::Scope { writes: 1, roll_backs: 1, ..election::Scope::NONE };

#[test]
fn nodes_that_lost_data_take_no_part_until_recovered() {
    use election::Rule::*;
    let _guard = one_at_a_time();
    hold("damaged tail", Election::new(election::Scope { epochs: 2, ..DAMAGE }))
        .reached(&[election::CoveragePoint::Recovered]);
    let damage = || Election::new(election::Scope { writes: 2, ..DAMAGE });
    fall("damaged tail", damage().without(RecoveringNotCounted), "LeaderCompleteness");
    fall("damaged tail", damage().without(RecoveredWhole), "LeaderCompleteness");

    hold("empty disk", Election::new(election::Scope { epochs: 2, ..WIPE }));
    fall("empty disk", Election::new(WIPE).without(WipedNotCounted), "LeaderCompleteness");
    fall("empty disk", Election::new(WIPE).without(WipedNotAcked), "LeaderCompleteness");

    hold("rolled-back disk", Election::new(election::Scope { epochs: 2, ..ROLL_BACK }));
    fall(
        "rolled-back disk",
        Election::new(ROLL_BACK).without(RollBackNoticed),
        "LeaderCompleteness",
    );
}

/// The files of two of the three nodes are damaged or gone.
const BOUNDS: election::Scope =
    election::Scope { writes: 1, damages: 2, bounds: true, ..election::Scope::NONE };

/// A node that knows how far its lost file went counts in elections with that position. A node that does not know is
/// not counted; then the report of the process that was elected last may suffice alone.
#[test]
fn the_known_end_of_a_lost_file_counts_in_elections() {
    use election::Rule::*;
    let _guard = one_at_a_time();
    hold("bounds", Election::new(election::Scope { epochs: 2, damages: 1, ..BOUNDS }))
        .reached(&[election::CoveragePoint::BoundCounted, election::CoveragePoint::FloorMissing]);
    let one = || Election::new(election::Scope { writes: 2, damages: 1, ..BOUNDS });
    fall("bounds", one().without(RecoveringNotCounted), "LeaderCompleteness");
    fall("bounds", one().without(BoundIsEnd), "BoundHonest");
    fall("bounds", one().without(FloorHeld), "LeaderCompleteness");
    fall("bounds", one().without(RecoveredWhole), "LeaderCompleteness");
    let lives = election::Scope { crashes: 1, damages: 1, lives: true, ..BOUNDS };
    hold("elected lives", Election::new(election::Scope { epochs: 2, crashes: 0, ..lives }))
        .reached(&[election::CoveragePoint::ElectedAlone]);
    fall("elected lives", Election::new(lives).without(BootCounts), "LeaderCompleteness");
}

// ---- power failures ----

const TORN: torn_end::Scope = torn_end::Scope { nodes: 3, writes: 1, elections: 2, damages: 2 };

#[test]
fn a_torn_end_is_cut_and_no_acknowledged_commit_with_it() {
    let _guard = one_at_a_time();
    hold("torn end", TornEnd::new(TORN));
    for (nodes, writes, damages) in [(1, 2, 1), (2, 2, 2), (3, 2, 2), (4, 1, 2), (5, 1, 2)] {
        hold("torn end", TornEnd::new(torn_end::Scope { nodes, writes, elections: 1, damages }));
    }
}

#[test]
fn each_rule_for_torn_ends_is_needed() {
    use torn_end::Rule::*;
    let _guard = one_at_a_time();
    fall("torn end", TornEnd::new(TORN).without(TornCounts), "PowerFailureHeals");
    for rule in
        [EveryVoterReports, BoundsHeld, NoteShowsDamage, DamageRemembered, FloorEndsRecovery]
    {
        fall("torn end", TornEnd::new(TORN).without(rule), "LeaderCompleteness");
    }
}

// ---- voters ----

const VOTERS: election::Scope = election::Scope { nodes: 4, changes: 2, ..election::Scope::NONE };

#[test]
fn voters_change_by_one_node_at_a_time() {
    use election::Rule::*;
    let _guard = one_at_a_time();
    hold("voters", Election::new(election::Scope { epochs: 2, changes: 1, ..VOTERS }))
        .reached(&[election::CoveragePoint::VotersChanged]);
    fall("voters", Election::new(VOTERS).without(DifferByOne), "LeaderCompleteness");
    fall("voters", Election::new(VOTERS).without(OpenedBeforeChange), "QuorumsOverlap");
    fall("voters", Election::new(VOTERS).without(NewVotersCommit), "AckedIsDurable");
}

// ---- pack and switch ----

#[test]
fn a_switch_to_a_new_generation_loses_nothing() {
    use switch::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("switch", Switch::new(switch::Scope { epochs: 2, packs: 1, ..SOUND_PACK })).reached(&[
        Switched,
        Cancelled,
        MarkExtended,
        Flipped,
        Rebased,
    ]);
}

#[test]
fn every_rule_of_the_switch_is_needed() {
    use switch::Rule::*;
    let _guard = one_at_a_time();
    let rules = [
        (DeadRefused, SOUND_PACK, "GenerationEquivalent"),
        (MarkLooksBehind, SOUND_PACK, "GenerationEquivalent"),
        (OtherElectionsCancel, SOUND_PACK, "GenerationEquivalent"),
        (SealNamesEpoch, SOUND_PACK, "GenerationEquivalent"),
        (CurrentGenerationOnly, SOUND_PACK, "GenerationEquivalent"),
        (NextFollows, SOUND_PACK, "LeaderCompleteness"),
        (SwitchTakesGreatest, SOUND_PACK, "LeaderCompleteness"),
        (RebaseKeepsTail, SOUND_PACK, "AckedIsDurable"),
        (BaseAgreed, PACK, "ChainMatch"),
        (FlipAfterData, PACK, "AckedIsDurable"),
    ];
    for (rule, scope, property) in rules {
        fall("switch", Switch::new(scope).without(rule), property);
    }
}

// ---- packs in the control log ----

/// Two masterships, and packs that are started, cancelled, cancelled and started again.
const LOG: packs::Scope = packs::Scope {
    epochs: 3,
    starts: 3,
    cancels: 2,
    writes: 3,
    builds: false,
    broken_disk: false,
    second_wall_only: false,
};
const SECOND_WALL: packs::Scope = packs::Scope { second_wall_only: true, ..LOG };
/// Nodes build the base of one pack, and the first one builds wrong bytes.
const BUILDS: packs::Scope = packs::Scope {
    epochs: 1,
    starts: 1,
    cancels: 0,
    writes: 0,
    builds: true,
    broken_disk: true,
    ..LOG
};
/// Nodes build for two packs of one epoch.
const TWO_PACKS: packs::Scope =
    packs::Scope { starts: 2, cancels: 1, broken_disk: false, ..BUILDS };

#[test]
fn late_commands_about_packs_do_no_harm() {
    use packs::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("packs", Packs::new(LOG)).reached(&[
        CancelledAndStartedAgain,
        StartedAgainAfterElection,
        LateSealRefused,
        RepeatRefused,
    ]);
    hold("packs, bases", Packs::new(BUILDS)).reached(&[FirstBaseOutvoted, SwitchedWithoutTheOdd]);
    // If the seal of another pack were agreed after all, the master would cancel the pack.
    let second = Packs::new(SECOND_WALL).without(packs::Rule::SealNamesPack);
    hold("packs, second wall", second);
}

#[test]
fn every_rule_of_packs_in_the_log_is_needed() {
    use packs::Rule::*;
    let _guard = one_at_a_time();
    let rules = [
        (SealNamesPack, LOG, "SealOfItsPack"),
        (StartNamesLast, LOG, "CancelledStays"),
        (CancelNamesPack, LOG, "CancelEndsItsPack"),
        (BaseNamesPack, TWO_PACKS, "BaseOfItsPack"),
        (TwoOutvote, BUILDS, "PackComesToEnd"),
        (OneVoteEach, BUILDS, "PackComesToEnd"),
        (ReadyNamesBase, BUILDS, "SwitchedToMajority"),
    ];
    for (rule, scope, property) in rules {
        fall("packs", Packs::new(scope).without(rule), property);
    }
    // Without the first rule, the second one (`ForeignSealCancelled`) is needed.
    let neither = Packs::new(SECOND_WALL).without(SealNamesPack).without(ForeignSealCancelled);
    fall("packs", neither, "GenerationEquivalent");
}

// ---- restores ----

const RESTORE: restore::Scope =
    restore::Scope { epochs: 3, writes: 2, crashes: 1, reuses_oids: false };
const SMALL_RESTORE: restore::Scope = restore::Scope { writes: 1, ..RESTORE };
const REUSED_OIDS: restore::Scope =
    restore::Scope { crashes: 0, reuses_oids: true, ..SMALL_RESTORE };

#[test]
fn a_restore_leaves_the_old_state_or_the_new_one() {
    use restore::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("restore", Restore::new(SMALL_RESTORE)).reached(&[
        CommitAfterCutGivenUp,
        LateNodeElected,
        CrashBeforeFlip,
        OldBaseRefused,
    ]);
    hold("restore, reused oids", Restore::new(REUSED_OIDS)).reached(&[SessionClosed]);
}

#[test]
fn every_rule_of_a_restore_is_needed() {
    use restore::Rule::*;
    let _guard = one_at_a_time();
    let sound = restore::Scope { crashes: 0, ..SMALL_RESTORE };
    let rules = [
        (TailEmptied, sound, "GivenUpStaysGone"),
        (LateTailEmptied, sound, "GivenUpStaysGone"),
        (TailKeepsNumbers, sound, "NumbersNeverGoBack"),
        (OtherElectionsCancel, sound, "OneStatePerNumber"),
        (FlipAfterElection, sound, "OldOrNew"),
        (FlipAfterSync, SMALL_RESTORE, "OldOrNew"),
        (SessionsTold, sound, "SyncSeesRestore"),
        (ReusedOidsClose, REUSED_OIDS, "OidNamesOneObject"),
        (OldBaseConflicts, sound, "NoCommitOnOldRead"),
        (OwnStartUntilOpened, sound, "NoCommitOnOldRead"),
    ];
    for (rule, scope, property) in rules {
        fall("restore", Restore::new(scope).without(rule), property);
    }
}

// ---- the archiver ----

const ARCHIVER: archiver::Scope = archiver::Scope {
    writes: 2,
    packs: 2,
    elections: 1,
    kills: 1,
    suspicions: 1,
    fetches: 0,
    outages: 0,
};
/// An archiver is replaced while it runs.
const SUSPICION: archiver::Scope = archiver::Scope { elections: 0, kills: 0, ..ARCHIVER };

#[test]
fn the_archiver_leaves_no_gap_and_no_fork() {
    use archiver::CoveragePoint::*;
    let _guard = one_at_a_time();
    let kill = archiver::Scope { elections: 0, suspicions: 0, ..ARCHIVER };
    hold("archiver, kill", Archiver::new(kill)).reached(&[
        ReplacedAfterKill,
        OlderFileUploaded,
        OlderFileRemoved,
    ]);
    let election = archiver::Scope { kills: 0, suspicions: 0, ..ARCHIVER };
    hold("archiver, election", Archiver::new(election)).reached(&[MovedOffMaster]);
    hold("archiver, suspicion", Archiver::new(SUSPICION))
        .reached(&[TwoUploadAtOnce, OlderFileRefused]);
    let all = archiver::Scope { writes: 1, packs: 1, ..ARCHIVER };
    hold("archiver, one pack", Archiver::new(all));
}

#[test]
fn every_rule_of_the_archiver_is_needed() {
    use archiver::Rule::*;
    let _guard = one_at_a_time();
    let two_elections = archiver::Scope { elections: 2, kills: 0, suspicions: 0, ..ARCHIVER };
    let rules = [
        (SilentReplaced, ARCHIVER, "ArchiveCatchesUp"),
        (KeptForArchive, SUSPICION, "ArchiveHasNoGap"),
        (AllNodesKeep, SUSPICION, "ArchiveHasNoGap"),
        (ReportAfterUpload, SUSPICION, "ArchiveHasNoGap"),
        (ArchiveDecides, ARCHIVER, "ArchiveHasNoGap"),
        (OlderRefused, SUSPICION, "ArchiveNeverGoesBack"),
        (PiecesOnlyAdded, SUSPICION, "ArchiveNeverGoesBack"),
        (CommittedOnly, two_elections, "ArchiveHasNoFork"),
    ];
    for (rule, scope, property) in rules {
        fall("archiver", Archiver::new(scope).without(rule), property);
    }
}

/// A node that has fetched its base lacks the older files that the other nodes keep for the archive.
#[test]
fn an_archiver_without_the_older_files_leaves_a_gap_unless_it_yields() {
    let _guard = one_at_a_time();
    let scope = archiver::Scope { elections: 0, suspicions: 0, fetches: 1, ..ARCHIVER };
    let without = Archiver::new(scope).without(archiver::Rule::LackingNodeYields);
    fall("archiver, fetched base", without, "ArchiveHasNoGap");
    hold("archiver, fetched base", Archiver::new(scope))
        .reached(&[archiver::CoveragePoint::Yielded]);
}

#[test]
fn the_archive_catches_up_once_the_store_works_for_any_node() {
    let _guard = one_at_a_time();
    let scope = archiver::Scope { packs: 1, suspicions: 0, outages: 1, ..SUSPICION };
    let without = Archiver::new(scope).without(archiver::Rule::FailedNodesKeepTrying);
    fall("archiver, outage", without, "ArchiveCatchesUp");
    hold("archiver, outage", Archiver::new(scope));
}

// ---- large scopes, for the long run ----

#[test]
#[ignore = "the long run"]
fn long_run_elections_keep_every_acknowledged_commit() {
    use election::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("election", Election::new(WHOLE)).reached(&[
        MasterFenced,
        ElectedBelowFloor,
        FloorFetched,
        TailCut,
        UnsyncedLost,
    ]);
    hold(
        "election, 4 epochs",
        Election::new(election::Scope { seeds: &[FIGURE_8, OPENED], ..FOUR_EPOCHS }),
    );
}

#[test]
#[ignore = "the long run"]
fn long_run_elections_survive_lost_data() {
    use election::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("damaged tail", Election::new(DAMAGE)).reached(&[Recovered]);
    hold("empty disk", Election::new(WIPE));
    hold("rolled-back disk", Election::new(ROLL_BACK));
    hold("bounds", Election::new(election::Scope { damages: 1, ..BOUNDS }))
        .reached(&[BoundCounted, FloorMissing]);
    hold("elected lives", Election::new(election::Scope { damages: 1, lives: true, ..BOUNDS }))
        .reached(&[ElectedAlone]);
}

#[test]
#[ignore = "the long run"]
fn long_run_voters_change_by_one_node_at_a_time() {
    use election::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("voters", Election::new(VOTERS)).reached(&[VotersChanged]);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_switch_loses_nothing() {
    use switch::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("switch", Switch::new(PACK)).reached(&[
        Switched,
        Cancelled,
        MarkExtended,
        BasesDiffered,
        Flipped,
        Rebased,
        Fetched,
        FlipUndone,
    ]);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_restore_leaves_the_old_state_or_the_new_one() {
    let _guard = one_at_a_time();
    hold("restore", Restore::new(RESTORE));
}

// ---- the saved index ----

const DAMAGED: saved_index::Scope =
    saved_index::Scope { writes: 2, kills: 2, damages: 2, replacements: 0 };
const REPLACED: saved_index::Scope = saved_index::Scope { damages: 0, replacements: 1, ..DAMAGED };

#[test]
fn a_start_by_the_index_loses_nothing_and_heals() {
    use saved_index::CoveragePoint::*;
    let _guard = one_at_a_time();
    let points = [ElectedWithUnseenDamage, Repaired, RestoredTogether, IndexRefused];
    hold("index, damaged", SavedIndex::new(DAMAGED)).reached(&points);
    hold("index, replaced", SavedIndex::new(REPLACED)).reached(&[IndexRefused]);
}

#[test]
fn each_rule_of_the_index_is_needed() {
    use saved_index::Rule::*;
    let _guard = one_at_a_time();
    for (scope, rule, property) in [
        (REPLACED, ChainCompared, "LeaderCompleteness"),
        (DAMAGED, PrefixChecked, "RotNeverLeaves"),
        (DAMAGED, VerifiedByScrub, "VerifiedIsSound"),
        (DAMAGED, IndexWithdrawn, "SoundIsEnough"),
    ] {
        fall("index", SavedIndex::new(scope).without(rule), property);
    }
}

// ---- syncs that a proxy or a slave confirms ----

const SYNCS: syncs::Scope = syncs::Scope { epochs: 2, syncs: 2, resets: 1, changes_voters: false };

#[test]
fn a_sync_sees_every_acknowledged_commit() {
    use syncs::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("syncs", Syncs::new(SYNCS)).reached(&[AnsweredByNewMaster, AnsweredByReplacedMaster]);
    let members = syncs::Scope { epochs: 3, syncs: 1, resets: 0, changes_voters: true };
    hold("syncs, members", Syncs::new(members)).reached(&[NewVoterCounted]);
}

#[test]
fn each_rule_of_a_sync_is_needed() {
    use syncs::Rule::*;
    use syncs::StalePromiseReason::*;
    let _guard = one_at_a_time();
    let rules = [FreshAnswers, MasterOpen, SameEpoch, OnlyVoters, Majority, FeedAwaited];
    for rule in rules.into_iter().chain([Unproved, Quarantined, Accused, Replaced].map(Excluded)) {
        fall("syncs", Syncs::new(SYNCS).without(rule), "FreshRead");
    }
}

// ---- promises before their fence is committed ----

const EARLY_PROMISE: early_promise::Scope = early_promise::Scope { commits: 2, lost_promises: 2 };

#[test]
fn a_promise_before_its_fence_loses_no_commit() {
    let _guard = one_at_a_time();
    hold("early promise", EarlyPromise::new(EARLY_PROMISE));
}

#[test]
fn each_rule_of_an_early_promise_is_needed() {
    use early_promise::Rule::*;
    let _guard = one_at_a_time();
    for rule in [OnlyNextEpoch, SilentUntilNextEpoch, PromiseBinds] {
        fall("early promise", EarlyPromise::new(EARLY_PROMISE).without(rule), "LeaderCompleteness");
    }
}

// ---- an outdated file is given up ----

/// The master of the old generation has no room.
const OUTDATED: outdated_file::Scope =
    outdated_file::Scope { nodes: 3, without_room: 0b1, writes: 2 };

#[test]
fn a_file_that_is_given_up_loses_no_commit_and_no_orphan() {
    let _guard = one_at_a_time();
    for (nodes, without_room) in [(3, 0b1), (3, 0b10), (4, 0b10), (5, 0b11), (5, 0b110)] {
        let scope = outdated_file::Scope { nodes, without_room, ..OUTDATED };
        hold("outdated file", OutdatedFile::new(scope));
    }
}

#[test]
fn each_rule_for_giving_up_a_file_is_needed() {
    use outdated_file::Rule::*;
    let _guard = one_at_a_time();
    let slave_without_room = outdated_file::Scope { without_room: 0b10, ..OUTDATED };
    let early = OutdatedFile::new(slave_without_room).without(OthersHoldAll);
    fall("outdated file", early, "LeaderCompleteness");
    fall("outdated file", OutdatedFile::new(OUTDATED).without(OrphansSaved), "NothingErased");
}

// ---- the oids of removed objects ----

#[test]
fn a_kept_object_never_becomes_another_one_and_each_rule_is_needed() {
    use packmaster_models::kept_oids::{KeptOids, Rule, Scope};
    let _guard = one_at_a_time();
    let model = || KeptOids::new(Scope { packs: 3 });
    hold("kept oids", model());
    for rule in [
        Rule::BeginningReported,
        Rule::AllHostsAwaited,
        Rule::ReloadKeepsBeginning,
        Rule::UnknownCountsAsRecent,
    ] {
        fall("kept oids", model().without(rule), "KeptObjectStays");
    }
}

// ---- a proxy and former voters ----

#[test]
fn a_proxy_goes_back_only_with_a_majority_and_each_rule_is_needed() {
    use packmaster_models::known_voters::{KnownVoters, Rule, Scope};
    let _guard = one_at_a_time();
    let model = || KnownVoters::new(Scope { nodes: 4, changes: 3 });
    hold("known voters", model());
    fall("known voters", model().without(Rule::KnownMajority), "ProxyNeverGoesBack");
    fall("known voters", model().without(Rule::VotersStored), "ProxyNeverGoesBack");
    fall("known voters", model().without(Rule::DisksCompared), "ProxyNeverGoesBack");
    fall("known voters", model().without(Rule::LaterVotersAccepted), "Liveness");
}

#[test]
fn long_commits_take_turns_and_each_rule_is_needed() {
    use packmaster_models::commit_room::{CommitRoom, Rule, Scope};
    let _guard = one_at_a_time();
    let model = || CommitRoom::new(Scope { senders: 3, messages: 3 });
    hold("commit room", model());
    for rule in [Rule::RoomAwaited, Rule::KeptUntilStored, Rule::CopyCompared] {
        fall("commit room", model().without(rule), "CommitsFitMemory");
    }
}

// ---- still larger scopes ----

#[test]
#[ignore = "some minutes"]
fn larger_scopes_of_the_archiver() {
    let _guard = one_at_a_time();
    hold("archiver", Archiver::new(ARCHIVER));
}

#[test]
#[ignore = "some minutes"]
fn larger_scopes_of_lost_files() {
    let _guard = one_at_a_time();
    hold("bounds", Election::new(BOUNDS));
    let lives = election::Scope { crashes: 1, damages: 1, lives: true, ..BOUNDS };
    hold("elected lives", Election::new(lives));
}

#[test]
#[ignore = "many minutes"]
fn larger_scopes() {
    let _guard = one_at_a_time();
    let damage = election::Scope { writes: 2, crashes: 1, damages: 1, ..election::Scope::NONE };
    hold("damaged tail", Election::new(damage));
    hold("voters", Election::new(election::Scope { writes: 1, ..VOTERS }));
    hold("voters", Election::new(election::Scope { crashes: 1, ..VOTERS }));
    hold("switch", Switch::new(switch::Scope { writes: 2, crashes: 2, ..PACK }));
    hold("switch, 4 epochs", Switch::new(switch::Scope { epochs: 4, ..PACK }));
    hold("election, 4 epochs", Election::new(election::Scope { epochs: 4, writes: 2, ..MUTANT }));
}

// ---- turns and snapshot reads ----

#[test]
fn turns_of_several_clients_are_exact_and_delay_only_rivals() {
    use turn_queue::Rule::*;
    let _guard = one_at_a_time();
    hold("turn queue", TurnQueue::new(()));
    for (rule, property) in [
        (CommitTurnBeginsAtOnce, "OnlyRivalsWait"),
        (HolderTakesCommitTurn, "TurnIsExact"),
        (HeldCommitEndsItsTurn, "OnlyRivalsWait"),
        (RivalsTakeTurns, "NoneStarves"),
        (OlderTurnWins, "NoDeadlock"),
        (HeldCommitGivesUpRoom, "NoDeadlock"),
        (CommitTurnEndsWithoutRoom, "NoDeadlock"),
    ] {
        fall("turn queue", TurnQueue::new(()).without(rule), property);
    }
}

#[test]
fn turns_and_snapshots_keep_a_client_consistent() {
    use turns::Rule::*;
    let _guard = one_at_a_time();
    let scope = turns::Scope { transactions: 4, failovers: 1 };
    hold("turns", Turns::new(scope));
    for (rule, property) in [
        (TurnHoldsCommits, "TurnIsExact"),
        (TailBeginsAtProxy, "StaleRead"),
        (TailIsVerified, "StaleRead"),
        (TailStaysInvalid, "Snapshot"),
        (SnapshotFollowsCommit, "Snapshot"),
        (EarlierVersionStaysInvalid, "Snapshot"),
    ] {
        fall("turns", Turns::new(scope).without(rule), property);
    }
}
