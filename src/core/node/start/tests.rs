use std::assert_matches;
use std::sync::Arc;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, Outcome};
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{Barrier, RaftEntry, RaftRecord};
use prost::Message as _;

use super::{StartError, start};
use crate::control;
use crate::node::state::{VotingEligibilityChange, local_file, voter};
use crate::node::testing::{
    asked_for, carry_out, elect_second, first_of, own_generation, setup_of,
};
use crate::node::{Action, Core, Input};
use crate::raft::RaftLog;
use crate::shelf::testing::{append, commit, get, put};
use crate::shelf::{Shelf, TransactionKind};
use crate::storage::mem::MemDisk;
use crate::storage::task::{AMNESIAC, CURRENT, FIRST, RECOVERING, REJOINING};
use crate::storage::{Disk, promise, synced};
use crate::types::{Epoch, Generation, NodeId, Now, Seq};

const NOW: Now = Now { mono_us: 1, wall_us: 1 };

/// A disk with a file of three commits, the second of which has a hole, and the end of each commit.
fn with_a_hole() -> (Arc<MemDisk>, Vec<u64>) {
    let disk = Arc::new(MemDisk::default());
    promise::write(&*disk, Epoch(1)).unwrap();
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    let mut ends = Vec::new();
    for oid in 0..3 {
        commit(&mut shelf, &[(oid, &[7; 1500], &[])]);
        ends.push(shelf.tip().offset);
    }
    let mut bytes = get(&disk, FIRST);
    let sector = (ends[0] as usize + 512).next_multiple_of(512);
    bytes[sector..sector + 512].fill(0);
    put(&disk, FIRST, &bytes);
    disk.set_link(CURRENT, FIRST).unwrap();
    (disk, ends)
}

/// Regression: a power failure left a hole in data that was not synced yet. The
/// node was alone, and waited for ever for peers to fetch the data from.
#[test]
fn a_node_alone_cuts_off_damaged_data_that_was_never_synced() {
    let (disk, ends) = with_a_hole();
    synced::write(&*disk, Generation(1), ends[0]).unwrap();
    let core = first_of(1, disk.clone(), NOW);
    assert_eq!(core.cx.file.tip().seq, Seq(1));
    assert!(core.cx.voter.unrecovered_loss().is_none());
    let kept = |name: &String| name.starts_with("orphans/");
    assert!(disk.list().unwrap().iter().any(kept), "what was cut off is kept");
    assert_eq!(synced::recorded_offset(&*disk, Generation(1)).unwrap(), ends[0]);
}

#[test]
fn damage_counts_as_a_loss_except_for_unsynced_data_of_a_node_alone() {
    for (nodes, upto) in [(1, 2), (1, 1), (3, 0)] {
        let (disk, ends) = with_a_hole();
        synced::write(&*disk, Generation(1), ends[upto]).unwrap();
        let core = first_of(nodes, disk.clone(), NOW);
        assert!(core.cx.voter.unrecovered_loss().is_some(), "{nodes} nodes, synced up to {upto}");
        assert!(disk.exists(RECOVERING).unwrap());
    }
}

const LOGS: [&str; 2] = ["raft-a.log", "raft-b.log"];

fn on(disk: &Arc<MemDisk>, born: bool) -> Core {
    start(setup_of(3, disk.clone(), born), NOW).expect("it starts").0
}

/// A disk that belongs to a new cluster, with a Raft log that is not empty.
fn used() -> Arc<MemDisk> {
    let disk = Arc::new(MemDisk::default());
    for born in [false, true] {
        let voter = on(&disk, born).cx.voter;
        assert!(
            voter.has_new_disk()
                && voter.quarantine().is_none()
                && !disk.exists("promise").unwrap()
        );
    }
    promise::write(&*disk, Epoch(0)).unwrap();
    let entry = RaftEntry { index: 1, term: 1, ..Default::default() };
    let record = RaftRecord { entries: vec![entry], ..Default::default() };
    RaftLog::open(disk.clone()).unwrap().0.append(&record).unwrap();
    let voter = on(&disk, true).cx.voter;
    assert!(!voter.has_new_disk() && !voter.is_awaiting_raft_log() && voter.quarantine().is_none());
    disk
}

fn lose(disk: &MemDisk, names: &[&str]) {
    names.iter().for_each(|name| disk.remove(name).unwrap());
}

/// Regression: both copies were removed, and the node voted and acknowledged as if it had never done so
/// before.
#[test]
fn a_missing_raft_log_is_a_loss_if_anything_shows_that_there_was_one() {
    for born in [true, false] {
        for beside in [vec![], vec!["promise"], vec![CURRENT]] {
            let disk = used();
            lose(&disk, &LOGS);
            lose(&disk, &beside);
            for process in ["first", "next"] {
                let core = on(&disk, born);
                assert!(core.cx.voter.is_awaiting_raft_log(), "{process}, born {born}, {beside:?}");
                assert!(!voter::may(voter::Act::Vote, &core.cx) && disk.exists(REJOINING).unwrap());
            }
        }
    }
}

#[test]
fn a_raft_log_that_is_put_back_is_used() {
    let disk = used();
    let kept = LOGS.map(|name| get(&disk, name));
    lose(&disk, &LOGS);
    for _ in 0..2 {
        assert!(on(&disk, true).cx.voter.is_awaiting_raft_log());
    }
    put(&disk, LOGS[1], &kept[1]);
    lose(&disk, &LOGS[..1]);
    for _ in 0..2 {
        let core = on(&disk, true);
        assert!(!core.cx.voter.is_awaiting_raft_log() && !disk.exists(REJOINING).unwrap());
    }
}

#[test]
fn an_interrupted_first_start_continues() {
    let disk = used();
    lose(&disk, &["promise"]);
    assert!(on(&disk, false).cx.voter.quarantine().is_none());
    lose(&disk, &["promise", CURRENT]);
    let core = on(&disk, false);
    assert!(core.cx.voter.quarantine().is_none() && core.cx.voter.unrecovered_loss().is_none());
    lose(&disk, &["promise", CURRENT, LOGS[0], LOGS[1]]);
    assert!(on(&disk, false).cx.voter.quarantine().is_none());
}

/// The data stays, and everything that could make the node vote twice or acknowledge wrongly is put aside.
#[test]
fn an_outdated_disk_begins_with_an_empty_raft_log_once_it_is_marked_for_that() {
    let (disk, _) = in_use();
    put(&disk, AMNESIAC, &[]);
    let quarantined = on(&disk, true).cx.voter;
    assert!(
        quarantined.quarantine().is_some() && !quarantined.is_awaiting_raft_log(),
        "the others must go on first"
    );
    assert!(disk.exists("promise").unwrap());
    put(&disk, REJOINING, &[]);
    for process in ["first", "next"] {
        let core = on(&disk, true);
        let voter = &core.cx.voter;
        assert!(
            voter.is_awaiting_raft_log()
                && voter.promise_recovery().is_some()
                && !voter.has_new_disk(),
            "{process}"
        );
        assert_eq!(voter.quarantine(), None, "{process}");
        assert!(
            !voter::may(voter::Act::Vote, &core.cx) && core.cx.file.tip().seq == Seq(3),
            "{process}"
        );
        assert!(!disk.exists(AMNESIAC).unwrap() && disk.exists("raft-a.lost").unwrap());
    }
}

/// Applies a barrier that this process of node 1 has proposed.
fn apply_barrier(core: &mut Core, boot: u64) {
    let kind = CommandKind::Barrier(Barrier { node: 1, boot });
    let command = control::command(core.cx.control.epoch(), 1, NodeId(1), kind);
    core.apply_command(core.cx.control.applied() + 1, &command.encode_to_vec());
    core.deliver_events();
}

#[test]
fn a_lost_promise_is_restored_from_the_raft_log() {
    for spoilt in [false, true] {
        let disk = used();
        promise::write(&*disk, Epoch(4)).unwrap();
        if spoilt {
            put(&disk, "promise", &[7; 8192])
        } else {
            lose(&disk, &["promise"])
        }
        // The same in every later process, until it is restored.
        on(&disk, true);
        let mut core = on(&disk, true);
        assert_eq!(core.cx.voter.quarantine(), None);
        core.cx.voter.change_eligibility(VotingEligibilityChange::Checked);
        let generation = own_generation(&core);
        elect_second(&mut core, 5, generation);
        assert!(
            !voter::may(voter::Act::FollowEpoch, &core.cx)
                && voter::may(voter::Act::Vote, &core.cx),
            "it votes in Raft only"
        );
        apply_barrier(&mut core, 10);
        assert!(
            !voter::may(voter::Act::FollowEpoch, &core.cx),
            "another process has proposed that one"
        );
        apply_barrier(&mut core, 11);
        assert_eq!(core.cx.voter.promised(), Epoch(5));
        assert!(
            !voter::may(voter::Act::FollowEpoch, &core.cx),
            "the new promise is not durable yet"
        );
        let out = asked_for(&mut core);
        carry_out(&mut core, NOW, out);
        assert!(voter::may(voter::Act::FollowEpoch, &core.cx));
        assert_eq!(promise::read(&*disk).unwrap(), Some(Epoch(5)));
    }
}

/// Only an epoch after the loss shows that the node has everything again.
#[test]
fn data_lost_together_with_the_promise_counts_as_lost_in_the_epoch_of_the_barrier() {
    let disk = used();
    promise::write(&*disk, Epoch(4)).unwrap();
    lose(&disk, &["promise", FIRST]);
    let mut core = on(&disk, true);
    let generation = own_generation(&core);
    elect_second(&mut core, 5, generation);
    apply_barrier(&mut core, 11);
    assert_eq!(core.cx.voter.unrecovered_loss().map(|loss| loss.epoch), Some(Epoch(5)));
}

#[test]
fn missing_data_is_fetched_again_and_not_taken_for_an_empty_database() {
    for gone in [CURRENT, FIRST] {
        let disk = used();
        promise::write(&*disk, Epoch(4)).unwrap();
        lose(&disk, &[gone]);
        let core = on(&disk, false);
        assert!(core.cx.voter.unrecovered_loss().is_some(), "{gone}");
        assert_eq!(core.cx.voter.quarantine(), None, "{gone}");
        // It is not certain which file was current: none has a transaction of the promised epoch.
        let alone = used();
        promise::write(&*alone, Epoch(4)).unwrap();
        lose(&alone, &[gone]);
        let refused = start(setup_of(1, alone, true), NOW).err();
        assert_matches!(refused, Some(StartError::DataLost(_)), "{gone}");
    }
}

#[test]
fn a_node_that_has_lost_its_raft_log_refers_administrators_to_other_nodes() {
    let disk = used();
    lose(&disk, &LOGS);
    let mut core = on(&disk, true);
    let mut ask = |verb| {
        let message = AdminRequest { id: 1, asked_by: "a@b".into(), verb: Some(verb) };
        let mut out = Vec::new();
        core.step(NOW, Input::Admin { request: 1, message }, &mut out);
        out.into_iter().find_map(|action| match action {
            Action::AdminReply { reply, .. } => Some(reply.outcome()),
            _ => None,
        })
    };
    assert_eq!(ask(Verb::Status(Default::default())), Some(Outcome::Done));
    assert_eq!(ask(Verb::History(Default::default())), Some(Outcome::Elsewhere));
    assert_eq!(ask(Verb::SetPause(Default::default())), Some(Outcome::Elsewhere));
}

/// A disk with a file of three transactions in epoch 1, which is promised, and with a note that the file was synced.
/// Also returns the file's bytes.
fn in_use() -> (Arc<MemDisk>, Vec<u8>) {
    let disk = used();
    promise::write(&*disk, Epoch(1)).unwrap();
    let mut shelf = Shelf::open(&*disk, FIRST).unwrap().shelf;
    append_and_write(&disk, &mut shelf);
    synced::write(&*disk, Generation(1), shelf.tip().offset).unwrap();
    let bytes = get(&disk, FIRST);
    (disk, bytes)
}

fn append_and_write(disk: &MemDisk, shelf: &mut Shelf) {
    let mut at = shelf.tip().offset;
    for (kind, data) in [
        (TransactionKind::EpochStart, None),
        (TransactionKind::Commit, Some([7; 900])),
        (TransactionKind::Commit, Some([8; 900])),
    ] {
        let bytes = match &data {
            Some(data) => append(shelf, kind, &[(0, data, &[])]),
            None => append(shelf, kind, &[]),
        };
        disk.open(FIRST).unwrap().write_at(at, &bytes).unwrap();
        at += bytes.len() as u64;
    }
}

#[test]
fn a_missing_link_is_restored_if_it_is_certain_which_file_it_pointed_to() {
    for nodes in [1, 3] {
        let proved = |change: &dyn Fn(&MemDisk)| {
            let (disk, _) = in_use();
            lose(&disk, &[CURRENT]);
            change(&disk);
            let started = start(setup_of(nodes, disk.clone(), true), NOW);
            let link = disk.read_link(CURRENT).unwrap();
            match (started, nodes) {
                (Err(StartError::DataLost(_)), 1) => return false,
                (Ok((core, _)), _) => {
                    assert_eq!(
                        core.cx.voter.unrecovered_loss().is_some(),
                        link.as_deref() != Some(FIRST)
                    )
                }
                (Err(error), _) => panic!("{error}"),
            }
            link.as_deref() == Some(FIRST)
        };
        assert!(proved(&|_| ()), "{nodes} nodes");
        assert!(
            !proved(&|disk| promise::write(disk, Epoch(2)).unwrap()),
            "another file may have been current since"
        );
        assert!(
            !proved(&|disk| disk.remove(synced::SYNCED).unwrap()),
            "it may be the next, which was not current yet"
        );
        assert!(
            !proved(&|disk| put(disk, "g00000002-89abcdef.durus", &get(disk, FIRST))),
            "there are two files"
        );
        let cut = |disk: &MemDisk| put(disk, FIRST, &get(disk, FIRST)[..700]);
        assert!(!proved(&cut), "it is shorter than it was");
    }
}

/// As after `cp -rL` of a data directory.
#[test]
fn a_directory_that_was_copied_with_its_links_followed_opens() {
    for nodes in [1, 3] {
        let (disk, bytes) = in_use();
        put(&disk, "g00000002-89abcdef.durus", &bytes[..900]);
        lose(&disk, &[CURRENT]);
        put(&disk, CURRENT, &bytes);
        let core = start(setup_of(nodes, disk.clone(), true), NOW).unwrap().0;
        assert_eq!((core.cx.file.tip().seq, core.cx.voter.unrecovered_loss()), (Seq(3), None));
        assert_eq!(disk.read_link(CURRENT).unwrap().as_deref(), Some(FIRST));
        lose(&disk, &[CURRENT]);
        put(&disk, CURRENT, &bytes[..bytes.len() - 100]);
        let refused = start(setup_of(nodes, disk, true), NOW).err().unwrap().to_string();
        let typed =
            "mv current.durus g00000001-copied.durus && ln -s g00000001-copied.durus current.durus";
        assert!(refused.contains(typed), "{refused}");
    }
}

#[test]
fn a_node_whose_file_has_the_bound_again_has_lost_nothing() {
    let (disk, bytes) = in_use();
    let mut damaged = bytes.clone();
    damaged[20] ^= 1;
    put(&disk, FIRST, &damaged);
    let core = on(&disk, true);
    let bound =
        core.cx.voter.unrecovered_loss().unwrap().bound.expect("its last transaction is whole");
    assert_eq!((bound.epoch, bound.seq, bound.offset), (Epoch(1), Seq(3), bytes.len() as u64));
    let blank = disk.read_link(CURRENT).unwrap().unwrap();
    // A part of the file is not enough.
    put(&disk, &blank, &bytes[..bytes.len() - 1]);
    assert_eq!(on(&disk, true).cx.voter.unrecovered_loss().unwrap().bound, Some(bound));
    put(&disk, &blank, &bytes);
    assert_eq!(on(&disk, true).cx.voter.unrecovered_loss(), None);
    assert!(!disk.exists(RECOVERING).unwrap());
}

/// Regression: the rest of the file looked complete, or as if it ended
/// inside its last transaction. So the node took part without what it had acknowledged.
#[test]
fn a_file_that_lacks_synced_data_is_damaged_even_if_the_rest_is_sound() {
    let (_, whole) = in_use();
    let ends_at = whole.len();
    let shelf = {
        let disk = MemDisk::default();
        put(&disk, FIRST, &whole);
        Shelf::open(&disk, FIRST).unwrap().shelf
    };
    let second = shelf.end_of(Seq(2)).unwrap() as usize;
    let zeros = |from: usize| [&whole[..from], &vec![0; ends_at - from]].concat();
    let cases = [
        ("cut in its last transaction", whole[..ends_at - 30].to_vec()),
        ("cut between two", whole[..second].to_vec()),
        ("its end is zeros", zeros(second.next_multiple_of(512))),
        ("its last transaction is zeros", zeros(second)),
    ];
    for (what, bytes) in cases {
        let (disk, _) = in_use();
        put(&disk, FIRST, &bytes);
        let core = on(&disk, true);
        let loss =
            core.cx.voter.unrecovered_loss().unwrap_or_else(|| panic!("{what}: it takes part"));
        assert_eq!((loss.bound, core.cx.file.tip().seq), (None, Seq(2)), "{what}");
        // If the length is unknown, nothing can prove in this epoch that everything is restored.
        assert_eq!(loss.end == u64::MAX, bytes.len() < ends_at, "{what}");
        assert!(
            on(&disk, true).cx.voter.unrecovered_loss().is_some(),
            "{what}: the next start knows it, too"
        );
    }
    // After the noted offset, the same is an interrupted append.
    let (disk, _) = in_use();
    synced::begin(&*disk, Generation(1), second as u64).unwrap();
    put(&disk, FIRST, &whole[..ends_at - 30]);
    assert!(on(&disk, true).cx.voter.unrecovered_loss().is_none());
}

#[test]
fn a_file_that_was_truncated_anywhere_before_the_end_of_its_seal_is_fetched_again() {
    for len in 0..crate::shelf::blank_file_bytes().len() {
        let (disk, whole) = in_use();
        put(&disk, FIRST, &whole[..len]);
        assert!(on(&disk, true).cx.voter.unrecovered_loss().is_some(), "{len}");
    }
}

/// Its base is damaged, too.
#[test]
fn a_damaged_file_that_was_cut_short_has_no_bound() {
    let (disk, mut bytes) = in_use();
    let second = Shelf::open(&*disk, FIRST).unwrap().shelf.end_of(Seq(2)).unwrap();
    bytes.truncate(second as usize);
    bytes[20] ^= 1;
    put(&disk, FIRST, &bytes);
    let loss = on(&disk, true).cx.voter.unrecovered_loss().expect("it is damaged");
    assert_eq!((loss.end, loss.bound), (u64::MAX, None));
}

/// If a commit that is not noted is lost, it looks as if an append had been interrupted.
#[test]
fn each_append_is_noted_as_synced() {
    let (disk, _) = in_use();
    let mut core = on(&disk, true);
    let mut now = NOW;
    let mut look = |core: &mut Core, ms: u64| {
        now.mono_us += 1000 * ms;
        let mut out = Vec::new();
        core.step(now, Input::Tick, &mut out);
        carry_out(core, now, out);
    };
    look(&mut core, 600);
    let before = synced::recorded_offset(&*disk, Generation(1)).unwrap();
    assert_eq!(before, core.cx.file.tip().offset);
    let bytes = append(core.cx.file.shelf_mut(), TransactionKind::Commit, &[(0, &[9; 900], &[])]);
    local_file::write_appended(before, bytes, &mut core.cx);
    let out = asked_for(&mut core);
    carry_out(&mut core, NOW, out);
    assert_eq!(synced::recorded_offset(&*disk, Generation(1)).unwrap(), core.cx.file.tip().offset);
    look(&mut core, 600);
    look(&mut core, 600);
    assert_eq!(synced::recorded_offset(&*disk, Generation(1)).unwrap(), core.cx.file.tip().offset);
}

#[test]
fn with_a_damaged_end_or_a_file_shorter_than_noted_the_bound_is_unknown() {
    for (at_end, noted, known) in [(30, 0, false), (1500, 0, true), (1500, 9999, false)] {
        let (disk, mut bytes) = in_use();
        let end = bytes.len();
        bytes[end - at_end] ^= 1;
        put(&disk, FIRST, &bytes);
        synced::write(&*disk, Generation(1), (end as u64).max(noted)).unwrap();
        let loss = on(&disk, true).cx.voter.unrecovered_loss().expect("it is damaged");
        assert_eq!(loss.bound.is_some(), known, "{at_end} before the end, noted {noted}");
    }
}

#[test]
fn a_raft_log_that_is_damaged_in_both_copies_is_lost_and_kept_aside() {
    let (disk, _) = in_use();
    LOGS.iter().for_each(|name| put(&disk, name, &[7; 500]));
    for _ in 0..3 {
        let core = on(&disk, true);
        assert!(core.cx.voter.is_awaiting_raft_log() && !voter::may(voter::Act::Vote, &core.cx));
        assert_eq!(get(&disk, "raft-a.lost"), [7; 500], "an administrator may want to examine it");
        assert!(RaftLog::exists(&*disk).unwrap());
    }
}
