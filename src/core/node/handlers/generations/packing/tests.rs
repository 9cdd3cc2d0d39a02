use std::collections::BTreeSet;
use std::sync::Arc;

use packmaster_proto::control::{GenerationRecord, Opened, PackSeal, PackStart};
use roaring::RoaringTreemap;

use super::*;
use crate::node::handlers::generations::names::file_name;
use crate::node::state::local_file;
use crate::node::testing::{
    asked_for, carry_out, decide, elect_second, first_of_three, make_open_master, own_generation,
};
use crate::node::{Action, Core, Input};
use crate::pack::{BuildBaseJob, Job, JobError, JobOutcome};
use crate::shelf::Shelf;
use crate::shelf::testing::commit;
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::FIRST;
use crate::types::{Chain, Epoch};

/// Bytes that one step re-chains here. A promise makes 16 steps at once.
const STEP: u64 = 64;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

/// Node 1, which has built generation 2, and has re-chained little of what came after the cut.
fn re_chaining() -> Core {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    let cut = commit(&mut shelf, &[(0, b"root", &[])]);
    for _ in 0..100 {
        commit(&mut shelf, &[(0, b"after the cut", &[])]);
    }
    let mut core = first_of_three(disk.clone(), at(0));
    core.cx.file.set_committed(core.cx.file.tip().seq);
    core.make_committed_visible();
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, "built".into());
    let Ok(JobOutcome::Built(built)) = Job::Build(build).run(&*disk) else { panic!("no base") };
    let name = file_name(Generation(2), built.base_hash);
    disk.rename("built", &name).unwrap();
    let shelf = Shelf::open(&*disk, &name).unwrap().shelf;
    let (durable_tip, removed) = (shelf.tip(), RoaringTreemap::new());
    core.cx.file.set_next_file(NextGenerationFile {
        durable_tip,
        ..NextGenerationFile::new(shelf, Some(removed), at(0))
    });
    core.generations.pack.pack_and_generation = Some((PackId(7), Generation(2)));
    core.generations.pack.build_state = BuildState::Following { proposed: RetryTimer::default() };
    core
}

fn followed(core: &Core) -> u64 {
    let next = &core.cx.file.next_file().unwrap().shelf;
    next.tip().offset - next.base_end()
}

/// Regression: before a promise was made, everything that the next file lacked was re-chained, perhaps gigabytes.
/// The core did nothing else in that time, so clients waited.
#[test]
fn a_promise_re_chains_only_a_bounded_part_if_the_node_was_not_ready() {
    let mut core = re_chaining();
    core.role.promise_epoch(Epoch(5), &mut core.cx);
    let done = followed(&core);
    assert!((16 * STEP..20 * STEP).contains(&done), "{done} bytes");
    assert!(core.cx.file.next_complete().is_none());
}

/// (Regression: the node forgot how far it had come, and built the base again.)
#[test]
fn a_late_rename_of_another_base_changes_nothing() {
    let mut core = re_chaining();
    core.generations.on_base_renamed(99, &mut core.cx);
    assert!(matches!(core.generations.pack.build_state, BuildState::Following { .. }));
}

/// The switch began because enough nodes had reported that they are ready. So none of them may report otherwise.
#[test]
fn a_node_that_has_reported_ready_is_complete_when_it_promises() {
    let mut core = re_chaining();
    core.cx.file.next_file_mut().unwrap().is_reported_ready = true;
    core.role.promise_epoch(Epoch(5), &mut core.cx);
    assert!(core.cx.file.next_complete().is_some());
}

/// Otherwise every commit would wait for the syncs of two files, for as long as the other nodes build.
#[test]
fn a_node_that_waits_for_the_others_follows_in_batches_until_it_promises() {
    let mut core = re_chaining();
    let base_hash = core.cx.file.next_file().unwrap().shelf.base_hash();
    let first = own_generation(&core);
    elect_second(&mut core, 5, first);
    core.cx.setup.follow_bytes = 4096;
    local_file::rechain_into_next_file(u64::MAX, &mut core.cx);
    core.cx.file.next_file_mut().unwrap().is_reported_ready = true;
    let is_complete_at = |core: &mut Core, ms| {
        core.cx.now = at(ms);
        local_file::poll_rechain(&mut core.cx);
        core.cx.file.next_complete().is_some()
    };
    commit(core.cx.file.shelf_mut(), &[(0, b"not known as ready", &[])]);
    assert!(is_complete_at(&mut core, 0));
    ready_in_a_pack(&mut core, base_hash, [1, 3]);
    commit(core.cx.file.shelf_mut(), &[(0, b"waits", &[])]);
    let batch_ms = crate::delays::RECHAIN_SYNC_EVERY_US / 1000;
    assert!(!is_complete_at(&mut core, batch_ms - 1));
    assert!(is_complete_at(&mut core, batch_ms));
    commit(core.cx.file.shelf_mut(), &[(0, &[7; 4096], &[])]);
    assert!(is_complete_at(&mut core, batch_ms), "a full batch");
    commit(core.cx.file.shelf_mut(), &[(0, b"the last one", &[])]);
    assert!(!is_complete_at(&mut core, batch_ms));
    core.role.promise_epoch(Epoch(6), &mut core.cx);
    assert!(
        core.cx.file.next_complete().is_some() && !local_file::is_rechaining_in_batches(&core.cx)
    );
}

/// Its file is as good as the others', only late. Once it was removed and built again.
#[test]
fn a_node_that_is_late_for_the_switch_continues_and_flips() {
    let mut core = re_chaining();
    let base_hash = core.cx.file.next_file().unwrap().shelf.base_hash();
    let tip = core.cx.file.tip().seq;
    is_late(&mut core);
    let mut ms = 0;
    while core.cx.file.generation() == Generation(1) {
        assert!(ms < 1000, "{} bytes in {ms} ms", followed(&core));
        ms += 2;
        assert!(!builds(&mut core, ms), "again");
    }
    assert!(ms > 20, "at once");
    assert_eq!((core.cx.file.tip().seq, core.cx.file.base_hash()), (tip, base_hash));
    assert!(local_file::has_elected_file(&core.cx) && core.cx.file.next_file().is_none());
}

/// Re-chaining could never finish: a rebase must decide what to do about a file that cannot be read.
#[test]
fn a_late_node_that_cannot_read_its_own_file_rebases() {
    let mut core = re_chaining();
    let bad = core.cx.file.shelf().tip_at(Seq(50)).unwrap().unwrap();
    core.cx.file.shelf().file().write_at(bad.offset + 40, &[0xff; 8]).unwrap();
    is_late(&mut core);
    let mut ms = 0;
    while !builds(&mut core, ms) {
        assert!(ms < 1000, "{} bytes in {ms} ms", followed(&core));
        ms += 2;
    }
    assert!(core.cx.file.next_file().is_none());
}

/// The new generation is elected while this node lacks too much of it.
fn is_late(core: &mut Core) {
    let base_hash = core.cx.file.next_file().unwrap().shelf.base_hash();
    let first = own_generation(core);
    elect_second(core, 5, first);
    core.act_on_election_phase(None);
    elected_in_the_new_generation(core, base_hash);
    core.act_on_election_phase(Some(Epoch(5)));
    core.generations.on_pack_changed(&mut core.cx);
    assert_eq!(core.cx.file.generation(), Generation(1));
    let out = asked_for(core);
    carry_out(core, at(0), out);
}

/// Makes a step at this time. Returns whether the node starts to build.
fn builds(core: &mut Core, ms: u64) -> bool {
    let mut out = Vec::new();
    core.step(at(ms), Input::Tick, &mut out);
    let rest = carry_out(core, at(ms), out);
    rest.iter().any(|action| matches!(action, Action::Job { work: Job::Build(_), .. }))
}

/// Applies all decisions of a pack, up to the election of the new generation.
fn elected_in_the_new_generation(core: &mut Core, base_hash: Chain) {
    let record = ready_in_a_pack(core, base_hash, [2, 3]);
    elect_second(core, 6, record);
}

/// Applies the decisions of a pack until these nodes are ready. Returns the new generation.
fn ready_in_a_pack(core: &mut Core, base_hash: Chain, nodes: [u64; 2]) -> GenerationRecord {
    let cut = core.cx.file.shelf().tip_at(Seq(1)).unwrap().unwrap();
    let (generation, base_hash) = (2, wire::put_chain(base_hash));
    let cut_chain = wire::put_chain(cut.chain);
    let record = GenerationRecord {
        number: generation,
        base_hash: base_hash.clone(),
        pack_seq: 1,
        cut_seq: 1,
        cut_chain: cut_chain.clone(),
        ..GenerationRecord::default()
    };
    let seq = core.cx.file.tip().seq.0 + 1;
    decide(core, CommandKind::Opened(Opened { epoch: 5, seq, clients_waited_us: 0 }));
    decide(
        core,
        CommandKind::PackStart(PackStart { generation, asked_by: "ann".into(), after: 0 }),
    );
    core.generations.pack.pack_and_generation =
        core.cx.control.pack().map(|pack| (pack.id, pack.generation));
    let (pack_seq, cut_seq) = (1, 1);
    let seal = PackSeal { generation, pack_seq, cut_seq, cut_chain, ..PackSeal::default() };
    decide(core, CommandKind::PackSeal(seal));
    for node in nodes {
        let base_hash = base_hash.clone();
        let base = PackBase { generation, base_hash, node, ..PackBase::default() };
        decide(core, CommandKind::PackBase(base));
        decide(core, CommandKind::PackReady(PackReady { generation, node, ..Default::default() }));
    }
    record
}

/// Regression: two slaves had synced a transaction before the master
/// itself, and a client that had just created its root asked for a pack. The pack was made of the state before, which
/// had no root, and was cancelled.
#[test]
fn a_pack_contains_everything_that_was_committed_when_it_was_requested() {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    let written = commit(&mut shelf, &[(0, b"root", &[])]);
    let mut core = first_of_three(disk, at(0));
    make_open_master(&mut core, 5);
    core.cx.file.set_durable(core.cx.file.shelf().tip_at(Seq(0)).unwrap().unwrap());
    core.cx.file.set_committed(written);
    let pack = Pack {
        id: PackId(1),
        built_bases: Default::default(),
        generation: Generation(2),
        started_epoch: Epoch(5),
        started_wall_us: 1,
        asked_by: "a client".into(),
        mark_result: None,
        base_hash: None,
        base_len: 0,
        block_root: None,
        ready: BTreeSet::new(),
        sealed_wall_us: 0,
        base_agreed_wall_us: 0,
        last_node_ready_wall_us: 0,
    };
    core.generations.pack.must_include_seq = core.cx.file.committed();
    let marks = |core: &mut Core| {
        core.generations.pack.poll_mark(&pack, core.role.mastership_info(), &mut core.cx);
        asked_for(core)
            .iter()
            .filter(|it| matches!(it, Action::Job { work: Job::Mark(_), .. }))
            .count()
    };
    assert_eq!(marks(&mut core), 0);
    core.cx.file.finish_cut_back();
    assert_eq!((marks(&mut core), marks(&mut core)), (1, 0));
    // After a failed mark the pack is cancelled once. The mark is repeated only when that must have been lost.
    let failed = JobError::NoRoot { p: written };
    let job = core.generations.pack.running_jobs().next().unwrap();
    core.on_job_done(job, Err(failed));
    assert_eq!(marks(&mut core), 0);
    core.cx.now = at(10_000);
    assert_eq!((marks(&mut core), marks(&mut core)), (0, 1));
}
