//! Lost and damaged files of nodes, while checked stock clients run.
//!
//! A node is killed, its directory is damaged, and it is restarted. No client may get a wrong answer. The node must
//! repair its files and report what it is doing.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::{BLOCK, Damage, cut_torn_end, flip, offset_map};
use cluster_tests::fixture::{Fixture, Place, print};
use cluster_tests::wait;

use crate::packs::pack::wait_linked;

/// Damage to the directory of a node that is not running.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Do {
    RemoveData,
    RemoveLink,
    RemoveRaftCopy,
    RemovePromise,
    RemoveRaftLog,
    FlipBase,
    FlipMiddle,
    FlipEnd,
    FlipRaftCopy,
    FlipPromiseCopy,
    SpoilPromise,
    SpoilRaftLog,
    /// Cuts off the last part of the data file, although it was synced.
    CutData,
    /// Zeros a block in the middle of the data file.
    Zero,
    Hole,
    Swap,
    FlipMap,
    /// Flips a bit in the checksum table of the data file's blocks.
    FlipTable,
    FlipIdentity,
    ZeroRaftCopy,
}
use Do::*;

impl Do {
    /// Whether the node must not vote before it has restored its data, or has proved that nothing is missing.
    fn is_silencing(self) -> bool {
        let in_file = matches!(self, Zero | Hole | Swap | FlipMap);
        let flipped = matches!(self, FlipBase | FlipMiddle | FlipEnd);
        in_file || flipped || self.is_end_unknown()
    }

    /// Whether the end of the file is no longer known, so that the node counts again only in a later epoch.
    fn is_end_unknown(self) -> bool {
        matches!(self, RemoveData | RemoveLink | CutData | RemovePromise | SpoilPromise)
    }

    fn perform(self, data: &Path) {
        let file = data.join("current.durus");
        let remove = |name: &str| fs::remove_file(data.join(name)).unwrap();
        let real = || fs::canonicalize(&file).expect("resolve the link to the current file");
        let len = |path: &Path| fs::metadata(path).unwrap().len();
        let damage = |what: Damage| _ = what.perform(&real(), len(&real()) / 2);
        match self {
            RemoveData => fs::remove_file(real()).unwrap(),
            RemoveLink => remove("current.durus"),
            RemoveRaftCopy => remove("raft-a.log"),
            RemovePromise => remove("promise"),
            RemoveRaftLog => ["raft-a.log", "raft-b.log"].into_iter().for_each(remove),
            FlipBase => flip(&real(), 40),
            FlipMiddle => flip(&real(), len(&real()) / 2),
            FlipEnd => flip(&real(), len(&real()) - 40),
            FlipRaftCopy => flip(&data.join("raft-b.log"), 60),
            FlipPromiseCopy => flip(&data.join("promise"), 10),
            SpoilPromise => {
                flip(&data.join("promise"), 10);
                flip(&data.join("promise"), 4096 + 10);
            }
            CutData => _ = Damage::Cut.perform(&real(), len(&real()) / 2),
            Zero => damage(Damage::Zero),
            Hole => damage(Damage::Hole),
            Swap => damage(Damage::Swap),
            FlipMap => flip(&real(), offset_map(&real()) + 100),
            FlipTable => {
                let table = format!("{}.crc", real().display());
                // The table is saved a few seconds after the file was created, and may have only a few blocks. The
                // offset is in the checksum of the first one.
                if Path::new(&table).exists() {
                    flip(Path::new(&table), 50);
                }
            }
            FlipIdentity => {
                let text = fs::read_to_string(data.join("identity.toml")).unwrap();
                flip(&data.join("identity.toml"), text.find("disk_uuid = \"").unwrap() as u64 + 20);
            }
            ZeroRaftCopy => {
                let path = data.join("raft-a.log");
                (0..len(&path))
                    .step_by(BLOCK as usize)
                    .for_each(|at| _ = Damage::Zero.perform(&path, at));
            }
            SpoilRaftLog => {
                flip(&data.join("raft-a.log"), 60);
                flip(&data.join("raft-b.log"), 60);
            }
        }
    }
}

fn copy_dir(from: &Path, to: &Path, follow: bool) {
    let flags = if follow { "-rLT" } else { "-rdT" };
    let done = std::process::Command::new("cp").arg(flags).arg(from).arg(to).status_in_time();
    assert!(done.expect("run cp").success(), "cp {flags}");
}

fn clients() -> [Place; 4] {
    let place = |nodes: &[usize]| Place { host: nodes[0], nodes: nodes.to_vec(), packs: false };
    [place(&[0, 1, 2]), place(&[1, 2, 0]), place(&[2, 0, 1]), place(&[1, 0, 2])]
}

fn begin(name: &str, seed: u64) -> Fixture {
    let fixture = Fixture::start(name, Builder::default().shipped_timing(), &clients(), seed);
    // The pack creates a base with objects, and an older file beside it.
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    wait_linked(&fixture.cluster, 2);
    fixture
}

/// Collects every state that this node reports of itself from its start on, until it reports a healthy cluster. Only
/// this node is asked, since the others may still report the state of its previous process for a moment.
fn words_until_healthy(cluster: &Cluster, i: usize) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    let name = &cluster.nodes[i].name;
    // Often, since some states last only milliseconds.
    wait::until_ok_every(Duration::from_millis(10), &format!("{name} to recover"), || {
        let status = cluster.try_status_of(i)?;
        words.insert(status.node(name).state.clone());
        if status.is_healthy() { Ok(()) } else { Err(format!("{status:#?}")) }
    });
    words
}

fn is_whole(data: &Path) -> bool {
    !data.join("recovering").exists()
        && fs::read_link(data.join("current.durus")).is_ok()
        && data.join("current.durus").exists()
}

// ---- one node ----

#[test]
#[ignore = "the long run"]
fn long_run_a_node_recovers_from_lost_files_and_flipped_bits() {
    let fixture = begin("lost files", 31);
    let one = [
        RemoveData,
        RemoveLink,
        RemoveRaftCopy,
        FlipBase,
        FlipMiddle,
        FlipEnd,
        FlipRaftCopy,
        FlipPromiseCopy,
        RemovePromise,
        SpoilPromise,
        RemoveRaftLog,
        SpoilRaftLog,
    ];
    let two = [
        [RemoveRaftCopy, RemoveData],
        [FlipPromiseCopy, RemoveLink],
        [FlipRaftCopy, FlipMiddle],
        [RemoveLink, RemoveRaftCopy],
        [RemovePromise, RemoveData],
        [RemoveRaftLog, RemovePromise],
        [SpoilRaftLog, RemoveData],
    ];
    let (lost, told_of) = heals(fixture, &one, &two);
    // A node that knows the end of its file counts again after some 10 ms, which the test may miss.
    assert!(told_of * 2 > lost, "the status showed only {told_of} of {lost} losses of data");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_node_recovers_from_cut_zeroed_and_swapped_blocks() {
    let fixture = begin("damaged files", 36);
    let one = [CutData, Zero, Hole, Swap, FlipMap, FlipTable, FlipIdentity, ZeroRaftCopy];
    let two = [
        [FlipIdentity, Zero],
        [FlipMap, FlipTable],
        [ZeroRaftCopy, FlipPromiseCopy],
        [CutData, ZeroRaftCopy],
        [Swap, FlipEnd],
    ];
    heals(fixture, &one, &two);
}

/// Resumes elections when the status has shown the recovery.
fn launch_and_see_it_recover(cluster: &mut Cluster, i: usize) {
    cluster.launch(i);
    cluster.wait_for("the status to show the recovery", |cluster| {
        cluster.try_status().ok()?.nodes[i].state.find("recovering")
    });
    cluster.ctl(&["resume"]).done();
}

/// Applies each damage to a slave, and then to the master. Returns how often data was lost, and how many of these
/// losses the status showed.
fn heals(mut fixture: Fixture, one: &[Do], two: &[[Do; 2]]) -> (usize, usize) {
    let (mut done, mut lost, mut told_of) = (0, 0, 0);
    for of_master in [false, true] {
        let all = one.iter().map(std::slice::from_ref).chain(two.iter().map(|it| &it[..]));
        for what in all {
            // After a second lost file on a slave, the test would have to wait for a minute. If the master has lost its
            // file, there is an election anyway.
            let gone = what.iter().any(|it| it.is_end_unknown());
            if !of_master && gone && (what.len() > 1 || what[0] == SpoilPromise) {
                continue;
            }
            let (master, slaves) = fixture.slaves();
            let i = if of_master { master } else { slaves[fixture.rng.index(2)] };
            // Such a recovery ends with an election. Without a pause, it may be over before the status is read.
            let awaits_election = gone && !of_master;
            if awaits_election {
                fixture.cluster.ctl(&["pause"]).done();
            }
            fixture.harm(i);
            fixture.cluster.kill(i);
            let data = fixture.cluster.nodes[i].data.clone();
            cut_torn_end(&fixture.cluster.nodes[i].file());
            what.iter().for_each(|it| it.perform(&data));
            let logged = fixture.cluster.nodes[i].log_text().len();
            if awaits_election {
                launch_and_see_it_recover(&mut fixture.cluster, i)
            } else {
                fixture.cluster.launch(i)
            }
            let name = fixture.cluster.nodes[i].name.clone();
            let words = words_until_healthy(&fixture.cluster, i);
            assert!(is_whole(&data), "{what:?} of {name}");
            let silent = what.iter().any(|it| it.is_silencing());
            let log = fixture.cluster.nodes[i].log_text().split_off(logged);
            let says = ["neither votes", "are repaired from the other nodes"];
            let heals = says.iter().any(|word| log.contains(word));
            assert_eq!(heals, silent, "{what:?} of {name}: {log}");
            let told = awaits_election || words.iter().any(|word| word.contains("recovering"));
            assert!(silent || !told, "{what:?} of {name}: status said {words:?}");
            told_of += usize::from(told);
            lost += usize::from(silent);
            fixture.healed(i);
            fixture.pause(50, 300);
            done += 1;
        }
    }
    let history = fixture.cluster.ctl(&["history"]).done().stdout;
    assert!(history.contains("has recovered everything that its disk lost"), "{history}");
    print(&format!(
        "{}: {done} losses of one or two files each, all recovered; the status showed {told_of} of {lost} losses of \
         data",
        fixture.name
    ));
    fixture.finish();
    (lost, told_of)
}

#[test]
#[ignore = "the long run"]
fn long_run_a_new_disk_takes_the_place_of_a_lost_one_under_load() {
    let mut fixture = begin("new disks", 37);
    for of_master in [false, true] {
        let (master, slaves) = fixture.slaves();
        let i = if of_master { master } else { slaves[fixture.rng.index(2)] };
        fixture.harm(i);
        fixture.cluster.kill(i);
        fs::remove_dir_all(&fixture.cluster.nodes[i].data).unwrap();
        fixture.cluster.nodes[i].forget_import();
        fixture.wait_for_commits("commits without the disk", 20);
        fixture.cluster.launch(i);
        let says = format!("ctl member replace {}", fixture.cluster.nodes[i].name);
        let typed = fixture.cluster.wait_for(&says, |cluster| {
            cluster.try_status().ok()?.next.into_iter().find(|line| line.contains(&says))
        });
        fixture.cluster.type_line(typed.split("  #").next().unwrap()).done();
        words_until_healthy(&fixture.cluster, i);
        fixture.healed(i);
        fixture.wait_for_commits("commits with the new disk", 20);
    }
    fixture.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_copied_directory_without_links_opens() {
    let mut fixture = begin("copied directory", 33);
    let (_, [i, _]) = fixture.slaves();
    fixture.harm(i);
    fixture.cluster.kill(i);
    let data = fixture.cluster.nodes[i].data.clone();
    let copy = data.with_extension("copy");
    copy_dir(&data, &copy, true);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    assert!(
        fs::read_link(data.join("current.durus")).is_err(),
        "the copy must not contain the link"
    );
    fixture.cluster.launch(i);
    let words = words_until_healthy(&fixture.cluster, i);
    assert!(
        !words.iter().any(|word| word.contains("recovering")),
        "the node recovers although nothing was lost: {words:?}"
    );
    assert!(is_whole(&data));
    fixture.healed(i);
    fixture.finish();
}

// ---- most nodes ----

fn launch_all(fixture: &mut Fixture) {
    (0..3).for_each(|i| fixture.cluster.launch(i));
}

/// The power fails, and a bit flips in the files of two of three nodes. The third file is undamaged, so the cluster
/// must recover. (Regression: no master was ever elected.)
#[test]
#[ignore = "the long run"]
fn long_run_two_of_three_damaged_files_are_repaired_from_the_third() {
    let mut fixture = begin("two of three", 34);
    for flips in [[FlipBase, FlipBase], [FlipBase, FlipMiddle], [FlipMiddle, FlipMiddle]] {
        let (master, slaves) = fixture.slaves();
        // The undamaged file is the master's, or a slave's.
        let damaged = if fixture.rng.chance(500) { slaves } else { [master, slaves[0]] };
        // The undamaged node must have everything that the others can have acknowledged, so it is killed last.
        for i in damaged {
            fixture.harm(i);
            fixture.cluster.kill(i);
        }
        kill_rest(&mut fixture, damaged);
        for (i, flip) in damaged.into_iter().zip(flips) {
            cut_torn_end(&fixture.cluster.nodes[i].file());
            flip.perform(&fixture.cluster.nodes[i].data);
        }
        launch_all(&mut fixture);
        words_until_healthy(&fixture.cluster, 0);
        for i in damaged {
            assert!(
                is_whole(&fixture.cluster.nodes[i].data),
                "{flips:?} of {damaged:?}, n{}",
                i + 1
            );
        }
        (0..3).for_each(|i| fixture.healed(i));
        fixture.wait_for_commits("commits", 20);
    }
    let history = fixture.cluster.ctl(&["history"]).done().stdout;
    assert!(history.contains("whose damaged file went up to"), "{history}");
    fixture.finish();
}

fn kill_rest(fixture: &mut Fixture, gone: [usize; 2]) {
    for i in (0..3).filter(|i| !gone.contains(i)) {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
}

/// Two nodes have commits that the third lacks, and the same byte of these commits is damaged on both. No master may be
/// elected until one of the two files is restored.
#[test]
#[ignore = "the long run"]
fn long_run_no_master_is_elected_while_no_undamaged_file_has_all_commits() {
    let mut fixture = begin("nobody has it", 35);
    let (_, [behind, other]) = fixture.slaves();
    fixture.harm(behind);
    fixture.cluster.kill(behind);
    fixture.wait_for_commits("commits without the node", 50);
    let damaged: Vec<usize> = (0..3).filter(|i| *i != behind).collect();
    assert!(damaged.contains(&other));
    for &i in &damaged {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
    let lacked = fs::metadata(fixture.cluster.nodes[behind].file()).unwrap().len();
    let kept: Vec<PathBuf> = damaged
        .iter()
        .map(|&i| {
            let data = &fixture.cluster.nodes[i].data;
            let kept = data.with_extension("kept");
            cut_torn_end(&fixture.cluster.nodes[i].file());
            fs::copy(data.join("current.durus"), &kept).unwrap();
            // Two bits, since a single one is found without a copy.
            let file = fixture.cluster.nodes[i].file();
            (0..2).for_each(|nth| flip(&file, lacked + 40 + nth));
            kept
        })
        .collect();
    launch_all(&mut fixture);
    let says = "may be committed, but no undamaged file has them";
    let status = fixture.cluster.wait_for(says, |cluster| {
        cluster.try_status().ok().filter(|status| status.summary.contains(says))
    });
    for node in &fixture.cluster.nodes {
        assert!(
            status.summary.contains(&node.name),
            "the summary must name each node: {}",
            status.summary
        );
    }
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(fixture.cluster.status().master, None, "a master may lack acknowledged commits");
    // An undamaged file may be copied to the place to which the link points.
    let i = damaged[0];
    fixture.cluster.kill(i);
    fs::copy(&kept[0], fixture.cluster.nodes[i].file()).unwrap();
    fixture.cluster.launch(i);
    words_until_healthy(&fixture.cluster, 0);
    (0..3).for_each(|i| fixture.healed(i));
    fixture.finish();
}

#[test]
fn a_single_node_without_its_data_file_does_not_start() {
    let mut cluster = Builder::default().nodes(1).start();
    for what in [RemoveData, RemoveLink] {
        cluster.kill(0);
        let data = cluster.nodes[0].data.clone();
        let kept = data.with_extension("kept");
        copy_dir(&data, &kept, false);
        // With an older generation's file beside it, a missing link cannot be restored safely either.
        let real = fs::canonicalize(data.join("current.durus")).unwrap();
        fs::copy(real, data.join("g00000009.durus")).unwrap();
        what.perform(&data);
        cluster.launch(0);
        assert!(!cluster.wait_ended(0).success(), "{what:?}");
        let log = cluster.nodes[0].log_text();
        assert!(
            log.contains("put the data directory back")
                || log.contains("Put the data directory back"),
            "{log}"
        );
        fs::remove_dir_all(&data).unwrap();
        fs::rename(&kept, &data).unwrap();
        cluster.launch(0);
        cluster.wait_healthy();
    }
    cluster.finish();
}
