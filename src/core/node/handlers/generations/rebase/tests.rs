use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use packmaster_proto::control as pb;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use packmaster_proto::replication::{ClientReply, ClientRequest, RegisterReply};

use super::*;
use crate::node::handlers::generations::names::{file_name, temporary_base_name};
use crate::node::state::{DiskTaskPurpose, local_file};
use crate::node::testing::{asked_for, carry_out, elect_second, first_of, first_of_three, says};
use crate::node::{Action, Core, Input};
use crate::pack::{BuildBaseJob, FinishedBase, Job, JobOutcome};
use crate::replication::wire;
use crate::shelf::testing::commit;
use crate::storage::layer::{DiskLayer, FileLayer};
use crate::storage::mem::MemDisk;
use crate::storage::task::{DiskTask, DiskTaskResult, FIRST};
use crate::storage::{Disk, DiskError, DiskFile};
use crate::types::{Chain, ConnId, Epoch, Tip};

/// A disk whose reads can be made to fail.
#[derive(Clone, Default)]
struct Flaky {
    disk: MemDisk,
    fails: Arc<AtomicBool>,
}

struct FlakyFile {
    file: Arc<dyn DiskFile>,
    fails: Arc<AtomicBool>,
}

impl DiskLayer for Flaky {
    fn disk(&self) -> &dyn Disk {
        &self.disk
    }

    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(FlakyFile { file, fails: self.fails.clone() })
    }
}

impl FileLayer for FlakyFile {
    fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.fails.load(Ordering::Relaxed) {
            Err(DiskError::Io {
                verb: "read".into(),
                name: self.name().into(),
                source: std::io::Error::other("this disk is flaky"),
            })
        } else {
            self.file.read_at(offset, buf)
        }
    }
}

fn rechain_tail(core: &mut Core, base: Shelf, record: GenerationRecord) {
    let generations = &mut core.generations;
    generations.rebase.adopt_base(base, record, None, &mut generations.shared, &mut core.cx);
}

fn elect(core: &mut Core, record: &GenerationRecord) {
    let elected = pb::GenerationRecord {
        number: record.number.0,
        base_hash: wire::put_chain(record.base_hash),
        pack_seq: record.pack_seq.0,
        cut_seq: record.cut_seq.0,
        cut_chain: wire::put_chain(record.cut_chain),
        ..Default::default()
    };
    elect_second(core, 1, elected);
    core.cx.voter.set_promised_epoch(Epoch(1));
}

fn node(disk: &Flaky) -> Core {
    first_of(1, Arc::new(disk.clone()), Now { mono_us: 1, wall_us: 1 })
}

/// Found while testing mutants (RemovedNotRefused; with all rules active, seed 39): during a rebase, the read failed
/// that shows whether the node's own file has the cut. The failure was taken for a "no". So the transactions after the
/// cut, which were acknowledged and committed, stayed behind in the old file.
#[test]
fn a_failed_read_during_a_rebase_leaves_no_transactions_behind() {
    let disk = Flaky::default();
    let mut first = Shelf::create(&disk, FIRST).unwrap();
    commit(&mut first, &[(0, b"root", &[])]);
    let cut = commit(&mut first, &[(0, b"again", &[])]);
    commit(&mut first, &[(0, b"after the cut", &[])]);
    let tip = commit(&mut first, &[(0, b"acknowledged", &[])]);
    let cut_chain = first.tip_at(cut).unwrap().unwrap().chain;
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, "base.durus".into());
    let Ok(JobOutcome::Built(built)) = Job::Build(build).run(&disk) else { panic!("no base") };
    let record = GenerationRecord {
        number: Generation(2),
        base_hash: built.base_hash,
        pack_seq: cut,
        cut_seq: cut,
        cut_chain,
        since_wall_us: 0,
        block_root: None,
    };
    let mut core = first_of_three(Arc::new(disk.clone()), Now { mono_us: 1, wall_us: 1 });
    elect(&mut core, &record);
    let rebase = |core: &mut Core, fails: bool| {
        let base = Shelf::open(&disk, "base.durus").unwrap().shelf;
        disk.fails.store(fails, Ordering::Relaxed);
        rechain_tail(core, base, record.clone());
        asked_for(core);
        disk.fails.store(false, Ordering::Relaxed);
    };
    rebase(&mut core, true);
    assert_eq!((core.cx.file.generation(), core.cx.file.tip().seq), (Generation(1), tip));
    assert!(matches!(core.generations.rebase.stage, RebaseStage::Failed(_)), "it tries again");
    rebase(&mut core, false);
    assert_eq!((core.cx.file.generation(), core.cx.file.tip().seq), (Generation(2), tip));
}

/// The answers of node 2 to node 1. Node 2 is the master of epoch 1, and its newest transaction is `tip`.
fn second_answers(asked: Kind, tip: Seq) -> Option<Kind> {
    let (epoch, boot) = (1, 11);
    match asked {
        Kind::Register(_) => {
            Some(Kind::RegisterReply(RegisterReply { epoch, boot, ..Default::default() }))
        }
        Kind::ClientRequest(ClientRequest { id, ask: Some(Ask::Sync(_)), .. }) => {
            let answer = Some(Answer::SyncedSeq(tip.0));
            Some(Kind::ClientReply(ClientReply { epoch, boot, id, answer, ..Default::default() }))
        }
        _ => None,
    }
}

/// The transactions after the cut take more than one step. Their objects were reported to clients as removed, since the
/// new file did not have them yet.
#[test]
fn a_long_tail_is_re_chained_by_a_job_and_its_objects_are_not_reported_as_removed() {
    let disk = Flaky::default();
    let mut first = Shelf::create(&disk, FIRST).unwrap();
    commit(&mut first, &[(0, b"root", &[]), (7, b"garbage", &[])]);
    let cut = commit(&mut first, &[(0, b"again", &[])]);
    commit(&mut first, &[(5, b"new", &[])]);
    let tip = (0..100).map(|_| commit(&mut first, &[(0, b"after the cut", &[5])])).last().unwrap();
    let cut_chain = first.tip_at(cut).unwrap().unwrap().chain;
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, "base.durus".into());
    let Ok(JobOutcome::Built(built)) = Job::Build(build).run(&disk) else { panic!("no base") };
    let record = GenerationRecord {
        number: Generation(2),
        base_hash: built.base_hash,
        pack_seq: cut,
        cut_seq: cut,
        cut_chain,
        since_wall_us: 0,
        block_root: None,
    };
    let mut now = Now { mono_us: 1, wall_us: 1 };
    let mut core = first_of_three(Arc::new(disk.clone()), now);
    elect(&mut core, &record);
    core.clients.force_serving_for_test();
    let (conn, mut out) = (ConnId(1), Vec::new());
    core.clients
        .on_client_input(Input::ClientOpened { conn, access: Default::default() }, &mut core.cx);
    let base = Shelf::open(&disk, "base.durus").unwrap().shelf;
    rechain_tail(&mut core, base, record);
    out.append(&mut asked_for(&mut core));
    assert_eq!(core.cx.file.generation(), Generation(1), "it takes more than one step");
    core.cx.file.set_committed(tip);
    let mut steps = 0;
    while core.cx.file.generation() == Generation(1) {
        for action in carry_out(&mut core, now, std::mem::take(&mut out)) {
            if let Action::Job { job, work } = action {
                core.step(now, Input::JobDone { job, result: work.run(&disk) }, &mut out);
            }
        }
        now.mono_us += 10_000;
        core.step(now, Input::Tick, &mut out);
        steps += 1;
        assert!(steps < 1000, "it never changes over");
    }
    assert_eq!(core.cx.file.tip().seq, tip);
    let mut answer = |oid: u64| {
        let bytes = [&b"L"[..], &oid.to_be_bytes()].concat().into();
        core.clients.on_client_input(Input::ClientData { conn, bytes }, &mut core.cx);
        let mut out = asked_for(&mut core);
        for _ in 0..100 {
            for action in std::mem::take(&mut out) {
                match action {
                    Action::ClientSend { bytes, .. } => return bytes[0],
                    Action::Send { to: NodeId(2), message } => {
                        let answer = message.kind.and_then(|asked| second_answers(asked, tip));
                        if let Some(it) = answer {
                            out.extend(says(&mut core, now, 2, it));
                        }
                    }
                    _ => {}
                }
            }
            now.mono_us += 10_000;
            core.step(now, Input::Tick, &mut out);
        }
        panic!("no answer")
    };
    assert_eq!(answer(5), b'O');
    assert_eq!(answer(7), b'I', "that one was removed");
}

/// Regression: on a slow disk, the file of a pack was renamed while its
/// removal was queued, and after that another file of the same name. The node opened the first file, and acknowledged
/// what it appended there. Then the removal deleted it.
#[test]
fn a_base_is_opened_after_its_own_rename_and_not_after_an_earlier_one_to_the_same_name() {
    let mut core = node(&Flaky::default());
    let record = GenerationRecord {
        number: Generation(2),
        base_hash: Chain([2; 20]),
        pack_seq: Seq(1),
        cut_seq: Seq(1),
        cut_chain: Chain([1; 20]),
        since_wall_us: 0,
        block_root: None,
    };
    let name = file_name(record.number, record.base_hash);
    let work = DiskTask::Rename { from: temporary_base_name(1), to: name.clone() };
    let of_the_pack = core.cx.queue_task(DiskTaskPurpose::BaseNamed, work);
    local_file::remove_files(vec![name], &mut core.cx);
    let (base_hash, removed) = (record.base_hash, RoaringTreemap::new());
    let (generation, tip) = (record.number, Tip::default());
    let built = FinishedBase { generation, base_hash, base_len: 1, blocks: None, tip, removed };
    let mut base = NewBase::built_for_test(temporary_base_name(2), built);
    base.accept(&mut core.cx);
    core.generations.rebase.stage.enter(RebaseStage::Building { base, record });
    let is_rename = |action: &Action| match action {
        Action::Disk { task, work: DiskTask::Rename { .. } } => Some(*task),
        _ => None,
    };
    let ours = asked_for(&mut core).iter().filter_map(is_rename).next_back().unwrap();
    let mut opens = |done: u64| {
        core.on_disk_done(done, Ok(DiskTaskResult::Nothing));
        asked_for(&mut core)
            .iter()
            .any(|action| matches!(action, Action::Job { work: Job::Open(_), .. }))
    };
    assert!(!opens(of_the_pack), "that one is about to be removed");
    assert!(opens(ours));
}
