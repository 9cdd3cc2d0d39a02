//! Models of live membership, searched: with all rules everything holds; with any rule off there is a counterexample.
//!
//! `cargo test -p packmaster-models --test membership_models -- --nocapture` prints the tables. Large scopes need
//! `--ignored long_run_`, and the largest `--ignored larger_scopes`.
//! `PACKMASTER_MODEL_TRACES=1` prints each counterexample.

use packmaster_models::data_voters::DataVoters;
use packmaster_models::identity::Identity;
use packmaster_models::raft_rejoin::RaftRejoin;
use packmaster_models::raft_voters::RaftVoters;
use packmaster_models::started_voter::{self, StartedVoter};
use packmaster_models::{
    data_voters, fall, hold, identity, one_at_a_time, raft_rejoin, raft_voters,
};

// ---- data voters ----

/// Three voters and a learner, two changes to any set.
const VOTERS: data_voters::Scope = data_voters::Scope { writes: 1, ..data_voters::Scope::NONE };
/// Two data nodes; a witness votes in Raft only.
const WITNESS: data_voters::Scope = data_voters::Scope {
    nodes: 2,
    voters: 2,
    epochs: 5,
    writes: 2,
    changes: 4,
    ..data_voters::Scope::NONE
};
const GIVEN_UP: data_voters::Scope =
    data_voters::Scope { losses: 1, accepts_loss: true, writes: 1, ..WITNESS };
const ONE_CHANGE: data_voters::Scope =
    data_voters::Scope { changes: 1, ..data_voters::Scope::NONE };
const DATA_LOST: data_voters::Scope =
    data_voters::Scope { losses: 1, loses_data: true, ..ONE_CHANGE };
const MEMORY_LOST: data_voters::Scope =
    data_voters::Scope { losses: 1, loses_memory: true, ..data_voters::Scope::NONE };
const PROMISE_LOST: data_voters::Scope =
    data_voters::Scope { losses: 1, loses_promise: true, ..data_voters::Scope::NONE };
/// Three nodes, two of which lose something.
const TWO_LOST: data_voters::Scope = data_voters::Scope {
    nodes: 3,
    losses: 2,
    loses_memory: true,
    loses_promise: true,
    ..DATA_LOST
};

#[test]
fn any_voters_may_follow_the_settled_ones() {
    use data_voters::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("voters", DataVoters::new(ONE_CHANGE)).reached(&[
        AllReplaced,
        UnopenedIgnored,
        ElectedAlone,
    ]);
    hold(
        "two and a witness",
        DataVoters::new(data_voters::Scope { epochs: 4, writes: 1, changes: 3, ..WITNESS }),
    )
    .reached(&[Shrunk, Grown, UnopenedIgnored]);
    hold(
        "a loss is accepted",
        DataVoters::new(data_voters::Scope { epochs: 4, changes: 3, ..GIVEN_UP }),
    )
    .reached(&[GivenUp, Grown]);
}

#[test]
fn lost_disks_take_nothing_acknowledged_with_them() {
    use data_voters::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("data lost", DataVoters::new(data_voters::Scope { nodes: 3, ..DATA_LOST })).reached(&[
        BoundCounted,
        FloorMissing,
        Recovered,
    ]);
    hold(
        "Raft log lost",
        DataVoters::new(data_voters::Scope { epochs: 2, changes: 1, ..MEMORY_LOST }),
    )
    .reached(&[RetiredReplaced]);
    hold(
        "promise lost",
        DataVoters::new(data_voters::Scope { epochs: 2, changes: 1, ..PROMISE_LOST }),
    );
}

#[test]
fn every_rule_of_data_voters_is_needed() {
    use data_voters::Rule::*;
    let _guard = one_at_a_time();
    let grown = data_voters::Scope { voters: 2, writes: 1, ..ONE_CHANGE };
    let written = data_voters::Scope { writes: 1, ..DATA_LOST };
    let crash = data_voters::Scope { crashes: 1, writes: 1, changes: 0, ..ONE_CHANGE };
    let rules = [
        (NothingBeforeOpened, ONE_CHANGE, "AckedIsDurable"),
        (NothingBeforeOpened, WITNESS, "AckedIsDurable"),
        (SettledReads, ONE_CHANGE, "LeaderCompleteness"),
        (SettledReport, WITNESS, "LeaderCompleteness"),
        (ReadQuorum, ONE_CHANGE, "LeaderCompleteness"),
        (OwnWriteQuorum, grown, "AckedIsDurable"),
        (AloneOnlyByRaft, WITNESS, "LeaderCompleteness"),
        (LateOpenedRefused, VOTERS, "LeaderCompleteness"),
        (RetiredStaysInSize, MEMORY_LOST, "LeaderCompleteness"),
        (RetiredSilent, MEMORY_LOST, "LeaderCompleteness"),
        (PromiseByBarrier, PROMISE_LOST, "LeaderCompleteness"),
        (UnknownNotCounted, DATA_LOST, "LeaderCompleteness"),
        (BoundIsEnd, DATA_LOST, "LeaderCompleteness"),
        (FloorHeld, DATA_LOST, "LeaderCompleteness"),
        (RecoveredLater, written, "AckedIsDurable"),
        (BootCounts, crash, "LeaderCompleteness"),
        (GivenUpHasStopped, GIVEN_UP, "AckedIsDurable"),
    ];
    for (rule, scope, property) in rules {
        fall("data voters", DataVoters::new(scope).without(rule), property);
    }
}

// ---- Raft's voters ----

/// Three voters become two, and one of them another.
const RAFT: raft_voters::Scope =
    raft_voters::Scope { nodes: 3, voters: 0b111, terms: 3, changes: 2, commands: 0, crashes: 0 };
/// One voter becomes two, and then the other one.
const RAFT_ALONE: raft_voters::Scope = raft_voters::Scope { voters: 0b001, crashes: 1, ..RAFT };

#[test]
fn raft_voters_change_one_by_one() {
    let _guard = one_at_a_time();
    hold("Raft's voters", RaftVoters::new(raft_voters::Scope { terms: 2, ..RAFT }));
    hold("from one", RaftVoters::new(RAFT_ALONE));
}

#[test]
fn every_rule_of_raft_voters_is_needed() {
    use raft_voters::Rule::*;
    let _guard = one_at_a_time();
    let command = raft_voters::Scope { commands: 1, ..RAFT };
    let rules = [
        (CommitWithEntry, RAFT_ALONE, "OneLeaderATerm"),
        (RefusedNotApplied, RAFT_ALONE, "OneLeaderATerm"),
        (OnePending, command, "LeaderCompleteness"),
        (AppliedBeforeCampaign, RAFT_ALONE, "LeaderCompleteness"),
        (VoterCampaigns, RAFT, "OnlyVotersLead"),
    ];
    for (rule, scope, property) in rules {
        fall("Raft's voters", RaftVoters::new(scope).without(rule), property);
    }
}

// ---- a voter that has lost its Raft log ----

/// One loss in three terms, with a leader in the first one.
const REJOINS: raft_rejoin::Scope = raft_rejoin::Scope {
    nodes: 3,
    terms: 3,
    entries: 3,
    losses: 1,
    led: true,
    marks: false,
    sorts: true,
    old_disk: false,
};
/// The disk of a node is replaced, and both run.
const REPLACED: raft_rejoin::Scope =
    raft_rejoin::Scope { entries: 2, sorts: false, old_disk: true, ..REJOINS };
const REJOINS_OF_FIVE: raft_rejoin::Scope =
    raft_rejoin::Scope { nodes: 5, terms: 2, entries: 2, ..REJOINS };

#[test]
fn a_voter_rejoins_after_a_loss() {
    use raft_rejoin::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold(
        "three nodes",
        RaftRejoin::new(raft_rejoin::Scope { terms: 2, entries: 2, marks: true, ..REJOINS }),
    )
    .reached(&[VotedTwice, LateSnapshot, AckedAgain]);
}

#[test]
fn a_replaced_disk_that_still_runs_does_no_harm() {
    let _guard = one_at_a_time();
    hold("old and new disk", RaftRejoin::new(raft_rejoin::Scope { terms: 2, ..REPLACED }))
        .reached(&[raft_rejoin::CoveragePoint::OldDiskHeard]);
}

#[test]
#[ignore = "the long run"]
fn long_run_voters_rejoin_after_two_losses() {
    use raft_rejoin::CoveragePoint::*;
    let _guard = one_at_a_time();
    let marked = raft_rejoin::Scope { losses: 2, entries: 2, marks: true, ..REJOINS };
    hold("two losses, marked", RaftRejoin::new(marked)).reached(&[LostAgain]);
    hold("two losses", RaftRejoin::new(raft_rejoin::Scope { losses: 2, ..REJOINS }))
        .reached(&[LostWhileRejoining, LateSnapshot]);
    hold(
        "two losses of five",
        RaftRejoin::new(raft_rejoin::Scope { losses: 2, ..REJOINS_OF_FIVE }),
    )
    .reached(&[LostAckCounted]);
}

#[test]
fn every_rule_of_rejoining_is_needed() {
    use raft_rejoin::Rule::*;
    let _guard = one_at_a_time();
    // The names in a trace stay the same. That takes longer.
    let named = raft_rejoin::Scope { sorts: false, ..REJOINS };
    let twice = raft_rejoin::Scope { losses: 2, entries: 2, ..named };
    let rules = [
        (MuteVotes, named, "OneLeaderATerm"),
        (MuteAcks, named, "LeaderCompleteness"),
        (EntryAwaited, named, "OneLeaderATerm"),
        (EntryCommitted, named, "OneLeaderATerm"),
        (SnapshotHasEntry, REJOINS_OF_FIVE, "OneLeaderATerm"),
        (EntryAfterLoss, named, "LeaderCompleteness"),
        (BootCompared, twice, "OneLeaderATerm"),
        (DurableFirst, named, "OneLeaderATerm"),
        (SenderTerm, named, "OneLeaderATerm"),
        (OldDiskStops, REPLACED, "OneLeaderATerm"),
        (OldDiskRefused, REPLACED, "OneLeaderATerm"),
    ];
    for (rule, scope, property) in rules {
        fall("rejoining", RaftRejoin::new(scope).without(rule), property);
    }
}

// ---- identities ----

const ONE_FAULT: identity::Scope = identity::Scope { faults: 1 };

#[test]
fn nobody_is_taken_for_another() {
    use identity::Rule::*;
    let _guard = one_at_a_time();
    hold("identity", Identity::new(ONE_FAULT));
    let rules = [
        (AllAreBlank, "OneCluster"),
        (AnswerBinds, "OneCluster"),
        (GrantNamesDisk, "OneIncarnation"),
        (NumbersNeverReused, "OneIncarnation"),
        (MarkerFirst, "SilentBeforeTold"),
        (RescueNewId, "RescueFences"),
    ];
    for (rule, property) in rules {
        fall("identity", Identity::new(ONE_FAULT).without(rule), property);
    }
}

#[test]
fn every_state_has_a_way_out() {
    let _guard = one_at_a_time();
    assert!(Identity::new(ONE_FAULT).nothing_is_for_ever() > 1000);
}

// ---- large scopes, for the long run ----

#[test]
#[ignore = "the long run"]
fn long_run_any_voters_may_follow_the_settled_ones() {
    use data_voters::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("voters", DataVoters::new(VOTERS)).reached(&[AllReplaced, UnopenedIgnored, ElectedAlone]);
    hold("two and a witness", DataVoters::new(WITNESS)).reached(&[Shrunk, Grown, UnopenedIgnored]);
    hold("a loss is accepted", DataVoters::new(GIVEN_UP)).reached(&[GivenUp, Grown]);
}

#[test]
#[ignore = "the long run"]
fn long_run_lost_disks_take_nothing_acknowledged_with_them() {
    use data_voters::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("data lost", DataVoters::new(DATA_LOST)).reached(&[BoundCounted, FloorMissing, Recovered]);
    hold("Raft log lost", DataVoters::new(MEMORY_LOST)).reached(&[RetiredReplaced]);
    hold("promise lost", DataVoters::new(PROMISE_LOST)).reached(&[AllReplaced]);
    hold("any two of these", DataVoters::new(TWO_LOST)).reached(&[
        BoundCounted,
        FloorMissing,
        Recovered,
    ]);
}

#[test]
#[ignore = "the long run"]
fn long_run_raft_voters_change_one_by_one() {
    let _guard = one_at_a_time();
    hold("Raft's voters", RaftVoters::new(RAFT));
    hold("from one", RaftVoters::new(raft_voters::Scope { changes: 3, crashes: 0, ..RAFT_ALONE }));
}

#[test]
#[ignore = "the long run"]
fn long_run_a_voter_rejoins_after_a_loss() {
    use raft_rejoin::CoveragePoint::*;
    let _guard = one_at_a_time();
    let marked = raft_rejoin::Scope { marks: true, ..REJOINS };
    hold("three nodes", RaftRejoin::new(marked)).reached(&[
        VotedTwice,
        LateSnapshot,
        VotedAgain,
        AckedAgain,
    ]);
    hold("five nodes", RaftRejoin::new(REJOINS_OF_FIVE)).reached(&[
        VotedTwice,
        LateSnapshot,
        LostAckCounted,
    ]);
    hold("old and new disk", RaftRejoin::new(REPLACED)).reached(&[OldDiskHeard]);
}

// ---- still larger scopes ----

#[test]
#[ignore = "some minutes, 1 GB"]
fn larger_scopes_of_voters() {
    let _guard = one_at_a_time();
    hold("data voters", DataVoters::new(data_voters::Scope { epochs: 4, ..VOTERS }));
    hold("Raft's voters", RaftVoters::new(raft_voters::Scope { nodes: 4, ..RAFT }));
}

#[test]
#[ignore = "two minutes of processor time, 700 MB"]
fn a_voter_rejoins_in_larger_scopes() {
    use raft_rejoin::CoveragePoint::*;
    let _guard = one_at_a_time();
    hold("from no leader", RaftRejoin::new(raft_rejoin::Scope { led: false, ..REJOINS }))
        .reached(&[LateSnapshot]);
    hold("four terms", RaftRejoin::new(raft_rejoin::Scope { terms: 4, entries: 4, ..REJOINS }))
        .reached(&[LateSnapshot]);
    hold("five, three terms", RaftRejoin::new(raft_rejoin::Scope { terms: 3, ..REJOINS_OF_FIVE }))
        .reached(&[LostAckCounted]);
}

// ---- a started node has missed changes of the voters ----

const STARTED: started_voter::Scope = started_voter::Scope { nodes: 4, changes: 3 };

#[test]
fn started_nodes_do_not_wait_for_each_other() {
    let _guard = one_at_a_time();
    hold("started voter", StartedVoter::new(STARTED));
    hold("started voter", StartedVoter::new(started_voter::Scope { nodes: 5, changes: 2 }));
}

#[test]
fn each_rule_of_a_started_voter_is_needed() {
    use started_voter::Rule::*;
    let _guard = one_at_a_time();
    for rule in
        [OthersVotersElect, EachPeersVoters, OnlyCandidatesCount, NewestMajority, NewerMembersHeard]
    {
        fall("started voter", StartedVoter::new(STARTED).without(rule), "MajorityElects");
    }
}

#[test]
fn a_sole_voter_must_store_its_term_before_it_sends() {
    use packmaster_models::sole_voter::{Rule, Scope, SoleVoter};
    let _guard = one_at_a_time();
    let model = || SoleVoter::new(Scope { terms: 3, entries: 3 });
    hold("sole voter", model());
    fall("sole voter", model().without(Rule::TermStoredFirst), "RaftLogAgreed");
}

#[test]
fn a_loss_under_durability_local_is_told_even_if_the_masters_disk_never_returns() {
    use packmaster_models::unseen_tail::{Rule, Scope, UnseenTail};
    let _guard = one_at_a_time();
    let model = || UnseenTail::new(Scope { commits: 2, setting_changes: 4 });
    hold("unseen tail", model());
    for rule in [
        Rule::OnlyReportEndsDoubt,
        Rule::NewDiskShowsNothing,
        Rule::MasterKnowsSetting,
        Rule::ProposalNamesSetting,
    ] {
        fall("unseen tail", model().without(rule), "LossIsTold");
    }
    fall("unseen tail", model().without(Rule::ReportEndsDoubt), "NoNeedlessDoubt");
}
