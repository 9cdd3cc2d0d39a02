use std::sync::Arc;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, Outcome, Verify as VerifyVerb};

use super::*;
use crate::node::ExitCause;
use crate::node::state::{RepairBlocker, VotingEligibilityChange, local_file};
use crate::node::testing::{carry_out, elect_second, first_of, own_generation, setup_of};
use crate::node::{Core, Input, Setup, start};
use crate::shelf::testing::{commit, get, put};
use crate::shelf::{Shelf, ShelfError};
use crate::storage::checked::CheckedDisk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{CURRENT, FIRST};
use crate::storage::{Disk, DiskError};
use crate::types::Seq;

const NOW: Now = Now { mono_us: 1, wall_us: 1 };
const DAY_US: u64 = 86_400_000_000;

fn at(mono_us: u64) -> Now {
    Now { mono_us, wall_us: mono_us }
}

/// A node of a cluster of `nodes`, which follows in generation 1. Its file has two transactions, both committed.
fn node(nodes: u64) -> (Core, Arc<MemDisk>) {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    commit(&mut shelf, &[(0, b"root", &[])]);
    commit(&mut shelf, &[(0, b"again", &[])]);
    disk.set_link(CURRENT, FIRST).unwrap();
    let mut core = first_of(nodes, disk.clone(), NOW);
    if nodes > 1 {
        let generation = own_generation(&core);
        elect_second(&mut core, 1, generation);
    }
    core.cx.file.set_committed(core.cx.file.tip().seq);
    (core, disk)
}

fn step(core: &mut Core, now: Now, input: Input) -> Vec<Action> {
    let mut out = Vec::new();
    core.step(now, input, &mut out);
    carry_out(core, now, out)
}

fn ask(core: &mut Core, now: Now) -> Vec<Action> {
    let verb = Some(Verb::Verify(VerifyVerb {}));
    let message = AdminRequest { id: 3, verb, ..Default::default() };
    step(core, now, Input::Admin { request: 9, message })
}

/// The scrub that was started, and whether it runs at the rate of scrubs.
fn begun(actions: Vec<Action>) -> Option<(u64, Job, bool)> {
    actions.into_iter().find_map(|action| match action {
        Action::Job { job, work: Job::Verify { verify, paced } } => {
            Some((job, Job::Verify { verify, paced }, paced))
        }
        _ => None,
    })
}

fn outcome(actions: &[Action]) -> Option<i32> {
    actions.iter().find_map(|action| match action {
        Action::AdminReply { reply, .. } => Some(reply.outcome),
        _ => None,
    })
}

#[test]
fn a_requested_scrub_begins_at_once_and_reports_its_progress() {
    let (mut core, disk) = node(3);
    let out = ask(&mut core, at(5));
    assert_eq!(outcome(&out), Some(Outcome::Done.into()));
    let (job, work, paced) = begun(out).expect("a scrub");
    assert!(!paced, "an administrator waits");
    assert!(core.scrub.status_report(&core.cx).running);
    step(&mut core, at(6), Input::JobProgress { job, permille: 400, moved: 1 });
    assert_eq!(
        (core.scrub.status_report(&core.cx).permille, core.scrub.status_report(&core.cx).until_seq),
        (400, 2)
    );
    assert!(begun(ask(&mut core, at(7))).is_none(), "the pass that runs is joined");
    let result = work.run(&*disk);
    step(&mut core, at(70), Input::JobDone { job, result });
    assert_eq!(core.cx.file.last_verified(), (Seq(2), 70));
    let told = core.scrub.status_report(&core.cx);
    assert!(!told.running && told.found.is_empty(), "{told:?}");
}

#[test]
fn a_regular_scrub_begins_after_its_interval_at_the_rate_of_scrubs() {
    let (mut core, disk) = node(3);
    assert!(core.deadline() <= NOW.mono_us + DAY_US);
    assert!(begun(step(&mut core, at(DAY_US), Input::Tick)).is_none());
    let (job, work, paced) = begun(step(&mut core, at(DAY_US + 1), Input::Tick)).expect("a scrub");
    assert!(paced);
    let rates = JobRateLimits { jobs: 1, scrub: 2 };
    assert_eq!(work.rate(&rates), 2);
    // An administrator does not want to wait that long.
    let out = ask(&mut core, at(DAY_US + 2));
    let cancels =
        |it: &Action| matches!(it, Action::CancelJob { job: cancelled } if *cancelled == job);
    assert!(out.iter().any(cancels));
    let (job, work, paced) = begun(out).expect("another one");
    assert!(!paced);
    assert_eq!(work.rate(&rates), 1);
    let result = work.run(&*disk);
    step(&mut core, at(DAY_US + 9), Input::JobDone { job, result });
    assert!(begun(step(&mut core, at(2 * DAY_US), Input::Tick)).is_none());
    assert!(begun(step(&mut core, at(2 * DAY_US + 9), Input::Tick)).is_some());
}

#[test]
fn with_an_interval_of_0_only_requested_scrubs_run() {
    let (mut core, _) = node(3);
    core.cx.settings.scrub_every_ms = 0;
    assert!(begun(step(&mut core, at(400 * DAY_US), Input::Tick)).is_none());
    assert!(begun(ask(&mut core, at(400 * DAY_US + 1))).is_some());
}

/// Damages the file during a scrub. Returns the node, and its actions after that.
fn damaged(nodes: u64) -> (Core, Vec<Action>) {
    let (mut core, disk) = node(nodes);
    let (job, work, _) = begun(ask(&mut core, at(5))).expect("a scrub");
    let mut bytes = get(&disk, FIRST);
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    put(&disk, FIRST, &bytes);
    let result = work.run(&*disk);
    assert!(matches!(result, Err(JobError::Shelf(ShelfError::Corrupt { .. }))));
    let out = step(&mut core, at(8), Input::JobDone { job, result });
    (core, out)
}

#[test]
fn a_node_with_peers_stops_if_its_file_is_damaged() {
    let (core, out) = damaged(3);
    assert!(core.cx.has_exited());
    let told = |it: &Action| match it {
        Action::Exit { reason, cause } => *cause == ExitCause::Failed && reason.contains("repairs"),
        _ => false,
    };
    assert!(out.iter().any(told));
}

/// `mend` repairs the block. The scrub only waits for that.
#[test]
fn a_scrub_that_finds_a_damaged_block_waits_for_its_repair() {
    let (mut core, _) = node(3);
    let (job, ..) = begun(ask(&mut core, at(5))).expect("a scrub");
    let rot = DiskError::Rot { name: FIRST.into(), offset: 0 };
    let out = step(&mut core, at(8), Input::JobDone { job, result: Err(rot.into()) });
    assert!(begun(out).is_none(), "the block is damaged still");
    assert!(core.scrub.status_report(&core.cx).running && !core.cx.has_exited());
    assert!(local_file::first_suspect_offset(&core.cx).is_some());
}

#[test]
fn a_scrub_waits_during_a_cut_and_is_refused_on_a_quarantined_node() {
    let (mut core, _) = node(3);
    core.cx.file.begin_cut();
    assert!(begun(ask(&mut core, at(5))).is_none());
    core.cx.file.finish_cut_back();
    assert!(begun(step(&mut core, at(6), Input::Tick)).is_some());
    core.cx.voter.change_eligibility(VotingEligibilityChange::Contradicted("a bad disk".into()));
    assert_eq!(outcome(&ask(&mut core, at(7))), Some(Outcome::Refused.into()));
}

/// The disk of such a node after it has saved its index.
fn indexed() -> Arc<MemDisk> {
    let (mut core, disk) = node(3);
    core.cx.setup.index_bytes_min = 0;
    for action in step(&mut core, at(2), Input::Tick) {
        if let Action::Job { work, .. } = action {
            work.run(&*disk).unwrap();
        }
    }
    assert!(disk.exists(INDEX).unwrap());
    disk
}

fn started_again(disk: &Arc<MemDisk>) -> Core {
    let checked = Arc::new(CheckedDisk::new(disk.clone()));
    let setup = Setup { index_bytes_min: 0, ..setup_of(3, checked, false) };
    let mut core = start(setup, NOW).unwrap().0;
    let generation = own_generation(&core);
    elect_second(&mut core, 1, generation);
    core
}

#[test]
fn after_a_start_by_the_index_a_scrub_begins_when_it_can_cover_the_prefix() {
    let mut core = started_again(&indexed());
    core.cx.settings.scrub_every_ms = 0;
    core.cx.file.set_committed(Seq(1));
    assert!(begun(step(&mut core, at(2), Input::Tick)).is_none());
    core.cx.file.set_committed(Seq(2));
    let (job, work, paced) = begun(step(&mut core, at(3), Input::Tick)).expect("a scrub");
    assert!(paced && core.cx.file.last_verified() == (Seq(0), 0));
    let result = work.run(&*core.cx.setup.disk);
    assert!(begun(step(&mut core, at(4), Input::JobDone { job, result })).is_none());
    assert!(!core.scrub.has_unverified_prefix() && core.cx.file.last_verified() == (Seq(2), 4));
}

#[test]
fn damage_that_a_start_by_the_index_meets_leads_to_a_full_verification() {
    let disk = indexed();
    let mut bytes = get(&disk, FIRST);
    let first = Shelf::open(&*disk, FIRST).unwrap().shelf.end_of(Seq(1)).unwrap();
    bytes[first as usize - 1] ^= 4;
    put(&disk, FIRST, &bytes);
    let core = started_again(&disk);
    assert!(core.cx.voter.unrecovered_loss().is_some() && !disk.exists(INDEX).unwrap());
}

#[test]
fn the_index_is_removed_before_a_node_stops_because_of_a_wrong_chain() {
    let disk = indexed();
    let mut core = started_again(&disk);
    core.cx.file.set_committed(Seq(2));
    let (job, ..) = begun(step(&mut core, at(3), Input::Tick)).expect("a scrub");
    let wrong = ShelfError::Corrupt { name: FIRST.into(), offset: 0, seq: Seq(1), why: "x".into() };
    step(&mut core, at(4), Input::JobDone { job, result: Err(wrong.into()) });
    assert!(!core.cx.has_exited() && !disk.exists(INDEX).unwrap());
    let out = step(&mut core, at(300_000), Input::Tick);
    assert!(
        out.iter().any(|action| matches!(action, Action::Exit { cause: ExitCause::Failed, .. }))
    );
}

#[test]
fn lasting_damage_removes_the_index_and_restarts_only_a_node_that_is_not_verified() {
    for is_verified in [false, true] {
        let disk = indexed();
        let mut core = started_again(&disk);
        if is_verified {
            core.scrub.on_verified_file_adopted(&mut core.cx);
        }
        let generation = core.cx.file.generation();
        local_file::mark_block_suspect(generation, 0, &mut core.cx);
        local_file::postpone_repair(
            generation,
            &[0].into(),
            RepairBlocker::Uncommitted(Seq(2)),
            &mut core.cx,
        );
        step(&mut core, at(2_000_000), Input::Tick);
        assert!(disk.exists(INDEX).unwrap());
        step(&mut core, at(3_100_000), Input::Tick);
        assert!(!core.cx.has_exited() && !disk.exists(INDEX).unwrap());
        let out = step(&mut core, at(3_400_000), Input::Tick);
        let starts_again = out.iter().any(|action| matches!(action, Action::StartAgain { .. }));
        assert_eq!(starts_again, !is_verified);
    }
}
