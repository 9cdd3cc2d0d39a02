use std::sync::Arc;

use super::names::*;
use crate::node::testing::{asked_for, elect_second, first_of_three, own_generation};
use crate::node::{Action, Core};
use crate::pack::{BuildBaseJob, Job, JobOutcome};
use crate::shelf::Shelf;
use crate::shelf::testing::{commit, put};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::storage::task::{CURRENT, DiskTask, FIRST, generation_of};
use crate::types::{Generation, Now};

#[test]
fn file_names_contain_the_generation() {
    assert_eq!(generation_of("g00000001.durus"), Some(Generation(1)));
    assert_eq!(generation_of("g00000012-89abcdef.durus"), Some(Generation(12)));
    assert_eq!(generation_of("g123456789.durus"), Some(Generation(123_456_789)));
    for other in ["garbage.durus", "g1.durus", "g00000001", "orphans/g00000001-torn-at-5-9"] {
        assert_eq!(generation_of(other), None, "{other}");
    }
    assert!(is_building(&temporary_base_name(7)) && !is_building("g00000007.durus"));
}

#[test]
fn a_base_is_found_by_its_name() {
    let names = ["g00000001-blank.durus", "g00000001.durus", "g00000003-33333333.durus"];
    let names = names.map(str::to_owned);
    let find = |generation, fill| file_of_base(&names, Generation(generation), &[fill; 20]);
    assert_eq!(find(1, 0x11).as_deref(), Some("g00000001.durus"));
    assert_eq!(find(2, 0x22), None);
    assert_eq!(find(3, 0x33).as_deref(), Some("g00000003-33333333.durus"));
    assert_eq!(find(3, 0x34), None, "another base");
}

/// Node 1 in generation 2, which is the current one.
fn in_the_second_generation(disk: &Arc<MemDisk>) -> Core {
    let mut first = Shelf::create(&**disk, FIRST).unwrap();
    let cut = commit(&mut first, &[(0, b"root", &[])]);
    let build = BuildBaseJob::new(FIRST.into(), Generation(2), cut, cut, "built".into());
    let Ok(JobOutcome::Built(built)) = Job::Build(build).run(&**disk) else { panic!("no base") };
    let name = file_name(Generation(2), built.base_hash);
    disk.rename("built", &name).unwrap();
    disk.set_link(CURRENT, &name).unwrap();
    let mut core = first_of_three(disk.clone(), Now { mono_us: 1, wall_us: 1 });
    let generation = own_generation(&core);
    elect_second(&mut core, 5, generation);
    core
}

/// The node has applied an election, but has not heard from the others since its start.
#[test]
fn only_an_unfinished_build_is_removed_before_the_state_is_current() {
    let disk = Arc::new(MemDisk::default());
    let mut core = in_the_second_generation(&disk);
    for name in ["building-7.durus", "g00000002-00000000.durus", "g00000003-00000000.durus"] {
        put(&disk, name, b"whatever");
    }
    core.generations.poll_old_files_and_space(Default::default(), &mut core.cx);
    let changes = asked_for(&mut core).into_iter().filter_map(|action| match action {
        Action::Disk { work: DiskTask::Remove { names }, .. } => Some(names.join(" ")),
        Action::Disk { work: DiskTask::Rename { from, .. }, .. } => Some(from),
        _ => None,
    });
    assert_eq!(Vec::from_iter(changes), ["building-7.durus"]);
}
