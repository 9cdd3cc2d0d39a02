use std::sync::Arc;

use super::*;
use crate::node::handlers::generations::names::file_name;
use crate::node::testing::{first_of_three, says};
use crate::node::{Action, Core};
use crate::pack::BuildBaseJob;
use crate::shelf::testing::{commit, get, put};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{CURRENT, FIRST};
use crate::types::{Chain, Now, Seq};

const NOW: Now = Now { mono_us: 1, wall_us: 1 };

/// Builds a base from the first file and gives it its usual name. Returns its hash.
fn base(disk: &MemDisk, generation: u64, cut: Seq) -> Chain {
    let generation = Generation(generation);
    let build = BuildBaseJob::new(FIRST.into(), generation, cut, cut, "building".into());
    let Ok(JobOutcome::Built(built)) = Job::Build(build).run(disk) else { panic!("no base") };
    let name = file_name(generation, built.base_hash);
    disk.rename("building", &name).unwrap();
    built.base_hash
}

/// A node that was started in generation 3. It still has a file of generation 2, and a leftover of another generation
/// 2, whose pack was cancelled.
fn node() -> (Core, Arc<MemDisk>, Chain) {
    let disk = Arc::new(MemDisk::default());
    let mut first = crate::shelf::Shelf::create(&*disk, FIRST).unwrap();
    let early = commit(&mut first, &[(0, b"root", &[])]);
    let late = commit(&mut first, &[(0, b"again", &[])]);
    let left = base(&disk, 2, early);
    let bytes = get(&disk, &file_name(Generation(2), left));
    put(&disk, "g00000002-00000000.durus", &bytes);
    let agreed = base(&disk, 2, late);
    let current = base(&disk, 3, late);
    let current = file_name(Generation(3), current);
    disk.set_link(CURRENT, &current).unwrap();
    (first_of_three(disk.clone(), NOW), disk, agreed)
}

fn probe(core: &mut Core, generation: u64, base_hash: Chain) -> (pb::ProbeReply, Vec<Action>) {
    let base_hash = wire::put_chain(base_hash);
    let probe = pb::Probe { id: 7, generation, base_hash, ..pb::Probe::default() };
    let out = says(core, NOW, 2, Kind::Probe(probe));
    let reply = out.iter().find_map(|action| match action {
        Action::Send { message, .. } => match &message.kind {
            Some(Kind::ProbeReply(reply)) => Some(reply.clone()),
            _ => None,
        },
        _ => None,
    });
    (reply.expect("an answer"), out)
}

/// Runs the job that opens a file, and returns the file's name.
fn open(core: &mut Core, disk: &MemDisk, out: Vec<Action>) -> Option<String> {
    let found = out.into_iter().find_map(|action| match action {
        Action::Job { job, work: Job::Open(name) } => Some((job, name)),
        _ => None,
    });
    let (job, name) = found?;
    let result = Job::Open(name.clone()).run(disk);
    core.on_job_done(job, result);
    Some(name)
}

/// Regression: if there were two files of an old generation, the first one was opened. That may be a leftover of a
/// pack that was cancelled, and then no node could fetch the right one from here.
#[test]
fn of_two_old_files_the_one_that_is_asked_for_is_opened() {
    let (mut core, disk, agreed) = node();
    let (_, out) = probe(&mut core, 2, agreed);
    let name = file_name(Generation(2), agreed);
    assert_eq!(open(&mut core, &disk, out), Some(name));
    let (reply, _) = probe(&mut core, 2, agreed);
    assert!(reply.has_file);
}

#[test]
fn the_answer_says_that_an_old_file_is_being_opened() {
    let (mut core, disk, agreed) = node();
    let (reply, out) = probe(&mut core, 2, agreed);
    assert_eq!((reply.has_file, reply.opening), (false, true));
    let (reply, again) = probe(&mut core, 2, agreed);
    assert_eq!((reply.has_file, reply.opening), (false, true));
    assert!(open(&mut core, &disk, again).is_none(), "it is under way");
    open(&mut core, &disk, out).unwrap();
    let (reply, _) = probe(&mut core, 2, agreed);
    assert_eq!((reply.has_file, reply.opening), (true, false));
    let (reply, out) = probe(&mut core, 2, Chain([7; 20]));
    assert_eq!((reply.has_file, reply.opening), (false, false), "it is not here");
    assert!(open(&mut core, &disk, out).is_none());
}

/// Other nodes do not wait for it a second time, but this node tries again to open it.
#[test]
fn other_nodes_do_not_wait_for_an_old_file_that_cannot_be_opened() {
    let (mut core, disk, agreed) = node();
    let name = file_name(Generation(2), agreed);
    let bytes = get(&disk, &name);
    put(&disk, &name, b"rotten");
    let (reply, out) = probe(&mut core, 2, agreed);
    assert!(reply.opening);
    open(&mut core, &disk, out).unwrap();
    let (reply, out) = probe(&mut core, 2, agreed);
    assert!(!reply.opening);
    put(&disk, &name, &bytes);
    open(&mut core, &disk, out).unwrap();
    assert!(probe(&mut core, 2, agreed).0.has_file);
}
