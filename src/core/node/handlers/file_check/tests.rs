use std::sync::Arc;

use super::*;
use crate::node::handlers::role::Role;
use crate::node::router::heartbeat::heartbeat_with_report;
use crate::node::testing::{carry_out, first_of_three};
use crate::node::{Core, Input};
use crate::shelf::Shelf;
use crate::shelf::testing::commit;
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::FIRST;
use crate::types::{Generation, Seq};

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + 1000 * ms, wall_us: 1 + 1000 * ms }
}

fn tick(core: &mut Core, ms: u64) {
    let mut out = Vec::new();
    core.step(at(ms), Input::Tick, &mut out);
    carry_out(core, at(ms), out);
}

fn node() -> (Core, Arc<MemDisk>) {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    commit(&mut shelf, &[(0, b"root", &[])]);
    disk.set_link(CURRENT, FIRST).unwrap();
    (first_of_three(disk.clone(), at(0)), disk)
}

#[test]
fn a_removed_file_and_link_are_restored_within_a_second_and_the_file_is_verified() {
    let (mut core, disk) = node();
    tick(&mut core, FILE_CHECK_EVERY_MS);
    assert_eq!(core.file_checker.files_report(&core.cx), None);
    disk.remove(FIRST).unwrap();
    disk.remove(CURRENT).unwrap();
    tick(&mut core, 2 * FILE_CHECK_EVERY_MS);
    assert_eq!(disk.read_link(CURRENT).unwrap().as_deref(), Some(FIRST));
    assert_eq!(Shelf::open(&*disk, FIRST).unwrap().shelf.tip(), core.cx.file.tip());
    assert_eq!(core.file_checker.files_report(&core.cx).unwrap().restored, 2);
    assert!(core.scrub.status_report(&core.cx).running, "it verifies the file");
}

#[test]
fn writes_to_a_file_without_a_name_do_not_count_until_the_name_is_restored() {
    let (mut core, _) = node();
    assert!(matches!(core.role, Role::None));
    let before = core.cx.file.durable();
    let nameless = Some("no room".to_owned());
    core.file_checker
        .on_checked(FileCheckFindings { nameless, ..FileCheckFindings::default() }, &mut core.cx);
    commit(core.cx.file.shelf_mut(), &[(0, b"more", &[])]);
    let (generation, tip) = (core.cx.file.generation(), core.cx.file.tip());
    core.cx.file.on_append_durable(generation, tip);
    assert_eq!((core.cx.file.durable(), tip.seq), (before, Seq(before.seq.0 + 1)));
    assert!(
        !core.role.is_in_sync(&core.cx)
            && core.role.failure_reason(&core.cx).unwrap().contains("no room")
    );
    assert!(heartbeat_with_report(&core).report().state.contains("was removed or replaced"));
    core.file_checker.on_checked(FileCheckFindings::default(), &mut core.cx);
    assert_eq!(core.cx.file.durable(), tip);
    assert_eq!(core.role.failure_reason(&core.cx), None);
    assert_eq!(core.file_checker.files_report(&core.cx), None, "nothing is missing any more");
}

/// The mark is being removed from the disk. A check must not restore it.
#[test]
fn a_mark_that_is_being_removed_is_not_restored() {
    let (mut core, _) = node();
    let loss = crate::storage::loss::LossBound {
        epoch: crate::types::Epoch(1),
        generation: Generation(1),
        end: 9,
        bound: None,
        is_torn: false,
    };
    core.cx.voter.begin_recovery(loss);
    assert_eq!(expected_files(&core.cx).loss, Some(loss));
    core.cx.queue_task(DiskTaskPurpose::Recovered, DiskTask::Remove { names: Vec::new() });
    assert_eq!(expected_files(&core.cx).loss, None);
}
