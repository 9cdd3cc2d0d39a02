use std::sync::Arc;

use super::*;
use crate::delays::CONFIRM_COPY_MS;
use crate::node::state::VotingEligibilityChange;
use crate::node::testing::{elect_second, first_of_three, follow_raft_leader, own_generation};
use crate::node::{Action, Core, Input};
use crate::pack::BuildBaseJob;
use crate::shelf::Shelf;
use crate::shelf::testing::{commit, get};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{CURRENT, FIRST};
use crate::types::Now;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 + ms * 1000 }
}

/// A node that has just started with two commits, and hears no other node. Also returns its file.
fn restarted() -> (Core, Vec<u8>) {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    commit(&mut shelf, &[(0, b"root", &[])]);
    commit(&mut shelf, &[(0, b"again", &[])]);
    disk.set_link(CURRENT, FIRST).unwrap();
    let mut core = first_of_three(disk.clone(), at(0));
    let generation = own_generation(&core);
    elect_second(&mut core, 1, generation);
    (core, get(&disk, FIRST))
}

/// Takes the input, runs the reads that it starts, and returns the answer if there is one.
fn step(core: &mut Core, now: Now, input: Input) -> Option<AdminReply> {
    let mut out = Vec::new();
    core.step(now, input, &mut out);
    out.into_iter().find_map(|action| match action {
        Action::AdminReply { reply, .. } => Some(reply),
        Action::Job { job, work: work @ Job::Read(_) } => {
            let result = work.run(&*core.cx.setup.disk);
            step(core, now, Input::JobDone { job, result })
        }
        _ => None,
    })
}

fn ask(core: &mut Core, verb: Verb) -> Option<AdminReply> {
    let message = AdminRequest { id: 7, verb: Some(verb), ..AdminRequest::default() };
    step(core, at(0), Input::Admin { request: 70, message })
}

fn list(core: &mut Core, allow_stale: bool) -> Option<AdminReply> {
    ask(core, Verb::ListFiles(ListFiles { allow_stale, ..ListFiles::default() }))
}

fn read(core: &mut Core, file: u32) -> AdminReply {
    let read = ReadFile { file, len: FETCH_BYTES_MAX, ..ReadFile::default() };
    ask(core, Verb::ReadFile(read)).expect("a read waits for no other node")
}

#[test]
fn a_lone_node_refuses_a_list_after_its_time_limit() {
    let (mut core, _) = restarted();
    assert_eq!(list(&mut core, false), None);
    assert_eq!(step(&mut core, at(CONFIRM_COPY_MS - 1), Input::Tick), None);
    let reply = step(&mut core, at(CONFIRM_COPY_MS), Input::Tick).expect("an answer");
    assert_eq!((reply.outcome(), reply.files.len()), (Outcome::Elsewhere, 0));
    assert!(reply.message.starts_with("n1 ") && reply.message.contains("stale"), "{reply:?}");
}

#[test]
fn only_a_stale_copy_reads_what_is_not_known_to_be_committed() {
    let (mut core, file) = restarted();
    let reply = list(&mut core, true).expect("a stale list waits for nothing");
    let source = reply.provenance.expect("every list says where it is from");
    assert_eq!((source.confirmed, &*source.node, source.origin.len()), (false, "n1", 16));
    assert_eq!(source.bases[0].base_hash[..], core.cx.file.base_hash().0);
    assert_eq!(reply.files[0].len, file.len() as u64);
    assert_eq!(read(&mut core, reply.files[0].id).data, file);
    let base_end = core.cx.file.shelf().base_end() as usize;
    assert_eq!(read(&mut core, 1).data, file[..base_end]);
}

#[test]
fn the_file_before_a_flip_shows_only_what_is_committed() {
    let disk = Arc::new(MemDisk::default());
    let mut old = Shelf::create(&*disk, FIRST).unwrap();
    let cut = commit(&mut old, &[(0, b"root", &[])]);
    let committed_end = old.tip().offset as usize;
    commit(&mut old, &[(0, b"not committed", &[])]);
    let (file, name) = (get(&disk, FIRST), "g00000002-00000000.durus");
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, name.into());
    Job::Build(build).run(&*disk).unwrap();
    disk.set_link(CURRENT, name).unwrap();
    let mut core = first_of_three(disk, at(0));
    core.cx.file.add_old_shelf(Generation(1), old);
    let generation = own_generation(&core);
    elect_second(&mut core, 1, generation);
    step(&mut core, at(0), Input::Tick);
    assert_eq!(read(&mut core, 1 | STALE_FILE).data, file);
    assert_eq!(read(&mut core, 1).data, file[..committed_end]);
}

#[test]
fn a_quarantined_node_gives_stale_copies_only() {
    let (mut core, file) = restarted();
    core.cx.voter.change_eligibility(VotingEligibilityChange::Forgot("its disk was reset".into()));
    let refused = list(&mut core, false).expect("it need not wait");
    assert_eq!(refused.outcome(), Outcome::Elsewhere);
    assert!(refused.message.contains("n1 is quarantined (its disk was reset)"), "{refused:?}");
    assert_eq!(read(&mut core, 1).outcome(), Outcome::Elsewhere);
    let id = list(&mut core, true).expect("a list").files[0].id;
    assert_eq!(read(&mut core, id).data, file);
}

#[test]
fn a_new_disk_is_not_offered_as_an_empty_database() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    let refused = list(&mut core, true).expect("a stale list waits for nothing");
    assert_eq!(refused.outcome(), Outcome::Elsewhere);
    assert!(refused.message.contains("n1 has no data yet"), "{refused:?}");
}

/// A node in generation 2 that has the file of generation 1, and has not searched its directory yet.
fn with_older_file(now: Now) -> Core {
    let disk = Arc::new(MemDisk::default());
    let mut old = Shelf::create(&*disk, FIRST).unwrap();
    let cut = commit(&mut old, &[(0, b"root", &[])]);
    let name = "g00000002-00000000.durus";
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, name.into());
    Job::Build(build).run(&*disk).unwrap();
    disk.set_link(CURRENT, name).unwrap();
    let mut core = first_of_three(disk, now);
    let generation = own_generation(&core);
    elect_second(&mut core, 1, generation);
    core
}

#[test]
fn a_comparison_of_chains_keeps_the_current_file_but_no_older_one() {
    let mut core = with_older_file(at(0));
    step(&mut core, at(0), Input::Tick);
    let mut keeps = |file: u32, len| {
        let read = ReadFile { file: file | STALE_FILE, len, ..ReadFile::default() };
        assert_eq!(ask(&mut core, Verb::ReadFile(read)).unwrap().outcome(), Outcome::Done);
        core.cx.readers.was_read_recently(Generation(file.into()), at(0))
    };
    assert!(!keeps(1, crate::shelf::SEAL_RECORD_LEN as u32));
    assert!(keeps(2, 20));
    assert!(keeps(1, CHAIN_CHECK_BYTES_MAX + 1));
}

#[test]
fn a_reader_is_told_why_its_file_is_gone() {
    for (now, why) in [
        (at(KEPT_FOR_READER_MS - 1), "exceeded the setting keep.bytes"),
        (at(KEPT_FOR_READER_MS), "nothing had read it for 10 minutes"),
    ] {
        let mut core = with_older_file(now);
        core.cx.readers.record_read(Generation(1), at(0));
        // Without a limit, the file would stay for the members that have not reported.
        core.cx.settings.keep_bytes = 1;
        follow_raft_leader(&mut core, now);
        let read = ReadFile { file: 1 | STALE_FILE, len: 1000, ..ReadFile::default() };
        let message = AdminRequest { verb: Some(Verb::ReadFile(read)), ..AdminRequest::default() };
        let reply = step(&mut core, now, Input::Admin { request: 71, message }).unwrap();
        assert_eq!(reply.outcome(), Outcome::Elsewhere);
        assert!(reply.message.starts_with("generation 1 is gone: "), "{reply:?}");
        assert!(reply.message.contains(why), "{reply:?}");
    }
}
