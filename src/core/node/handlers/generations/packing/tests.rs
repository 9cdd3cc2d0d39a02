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
use crate::node::{Action, Core};
use crate::pack::{BuildBaseJob, Job, JobError, JobOutcome};
use crate::shelf::Shelf;
use crate::shelf::testing::commit;
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{DiskTask, FIRST};
use crate::types::{Chain, Epoch};

/// Bytes that the core re-chains at most here.
const CORE_BYTES: u64 = 16 * 64;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

/// Node 1, which has built generation 2, and has re-chained nothing of what came after the cut.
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
    core.cx.file.set_next_file(NextGenerationFile::new(shelf, Some(RoaringTreemap::new()), at(0)));
    core.generations.pack.pack_and_generation = Some((PackId(7), Generation(2)));
    core.generations.pack.build_state = BuildState::Following { proposed: RetryTimer::default() };
    core
}

fn base_hash_of_next(core: &Core) -> Chain {
    core.cx.file.next_file().unwrap().base_hash()
}

/// Carries out the disk tasks and the passes that the node has asked for. Returns how many passes there were, and how
/// many bytes the core has queued for the next file.
fn run_passes(core: &mut Core, ms: u64) -> (usize, u64) {
    let (mut passes, mut bytes) = (0, 0);
    let mut out = asked_for(core);
    while !out.is_empty() {
        for action in std::mem::take(&mut out) {
            match action {
                Action::Job { job, work }
                    if core
                        .cx
                        .file
                        .next_file()
                        .is_some_and(|next| next.running_job() == Some(job)) =>
                {
                    passes += 1;
                    let result = work.run(&*core.cx.setup.disk);
                    core.on_job_done(job, result);
                    out.extend(asked_for(core));
                }
                Action::Disk { work: DiskTask::Append { bytes: ref queued, .. }, .. } => {
                    bytes += queued.len() as u64;
                    out.extend(carry_out(core, at(ms), vec![action]));
                }
                _ => {}
            }
        }
    }
    (passes, bytes)
}

fn commit_durably(core: &mut Core, data: &[u8]) {
    let seq = commit(core.cx.file.shelf_mut(), &[(0, data, &[])]);
    core.cx.file.set_durable(core.cx.file.tip());
    core.cx.file.set_committed(seq);
}

#[test]
fn a_job_re_chains_the_bulk_and_the_core_the_rest() {
    let mut core = re_chaining();
    local_file::poll_rechain(&mut core.cx);
    let progress = |core: &Core| {
        let progress = core.generations.pack.progress(&core.generations.shared, &core.cx).unwrap();
        (progress.phase, progress.permille)
    };
    assert_eq!(progress(&core), ("rechain".into(), 0));
    let job = core.cx.file.next_file().unwrap().running_job().unwrap();
    let (_, total) = core.cx.file.rechained_and_total_bytes().unwrap();
    core.cx.file.on_pass_progress(job, total);
    assert_eq!(progress(&core), ("rechain".into(), 500), "each byte is read and written");
    commit_durably(&mut core, b"during the pass");
    let (passes, core_bytes) = run_passes(&mut core, 0);
    assert!(passes == 1 && (1..CORE_BYTES).contains(&core_bytes), "{passes}, {core_bytes}");
    assert_eq!(progress(&core), ("ready".into(), 1000));
}

#[test]
fn a_job_reads_nothing_uncommitted_until_the_node_has_promised() {
    let mut core = re_chaining();
    local_file::poll_rechain(&mut core.cx);
    run_passes(&mut core, 0);
    core.cx.file.mark_next_file_reported_ready();
    commit(core.cx.file.shelf_mut(), &[(0, &[7; 5 * CORE_BYTES as usize], &[])]);
    core.cx.file.set_durable(core.cx.file.tip());
    local_file::poll_rechain(&mut core.cx);
    assert_eq!(run_passes(&mut core, 0), (0, 0));
    // The switch began because enough nodes had reported that they are ready. So none of them may report otherwise.
    core.role.promise_epoch(Epoch(5), &mut core.cx);
    assert!(local_file::does_report_wait_for_next_file(&core.cx));
    assert!(!core.urgent_jobs().is_empty());
    assert_eq!(run_passes(&mut core, 0), (1, 0));
    assert!(core.cx.file.next_complete().is_some());
}

/// (Regression: the node forgot how far it had come, and built the base again.)
#[test]
fn a_late_rename_of_another_base_changes_nothing() {
    let mut core = re_chaining();
    core.generations.on_base_renamed(99, &mut core.cx);
    assert!(matches!(core.generations.pack.build_state, BuildState::Following { .. }));
}

/// Otherwise every commit would wait for the syncs of two files, for as long as the other nodes build.
#[test]
fn a_node_that_waits_for_the_others_follows_in_batches_until_it_promises() {
    let mut core = re_chaining();
    let base_hash = base_hash_of_next(&core);
    let first = own_generation(&core);
    elect_second(&mut core, 5, first);
    core.cx.setup.follow_bytes = 4096;
    local_file::poll_rechain(&mut core.cx);
    core.cx.file.mark_next_file_reported_ready();
    let is_complete_at = |core: &mut Core, ms| {
        core.cx.now = at(ms);
        local_file::poll_rechain(&mut core.cx);
        core.cx.file.next_complete().is_some()
    };
    commit(core.cx.file.shelf_mut(), &[(0, b"not known as ready", &[])]);
    assert!(!is_complete_at(&mut core, 0), "a power failure could keep it in the next file only");
    core.cx.file.set_durable(core.cx.file.tip());
    assert!(is_complete_at(&mut core, 0));
    ready_in_a_pack(&mut core, base_hash, [1, 3]);
    commit_durably(&mut core, b"waits");
    let batch_ms = crate::delays::RECHAIN_SYNC_EVERY_US / 1000;
    assert!(!is_complete_at(&mut core, batch_ms - 1));
    assert!(is_complete_at(&mut core, batch_ms));
    commit_durably(&mut core, &[7; 4096]);
    assert!(is_complete_at(&mut core, batch_ms), "a full batch");
    commit_durably(&mut core, b"the last one");
    assert!(!is_complete_at(&mut core, batch_ms));
    core.role.promise_epoch(Epoch(6), &mut core.cx);
    assert!(core.cx.file.next_complete().is_some());
}

/// Its file is as good as the others', only late. Once it was removed and built again.
#[test]
fn a_node_that_is_late_for_the_switch_continues_and_flips() {
    let mut core = re_chaining();
    let base_hash = base_hash_of_next(&core);
    let tip = core.cx.file.tip().seq;
    is_late(&mut core);
    assert_eq!(run_passes(&mut core, 0), (1, 0));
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
    run_passes(&mut core, 0);
    assert!(core.cx.file.next_file().is_none() && core.generations.is_rebasing());
    assert_eq!(core.cx.file.generation(), Generation(1));
}

/// The new generation is elected while this node lacks too much of it.
fn is_late(core: &mut Core) {
    let base_hash = base_hash_of_next(core);
    let first = own_generation(core);
    elect_second(core, 5, first);
    core.act_on_election_phase(None);
    elected_in_the_new_generation(core, base_hash);
    core.act_on_election_phase(Some(Epoch(5)));
    core.generations.on_pack_changed(&mut core.cx);
    assert_eq!(core.cx.file.generation(), Generation(1));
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
