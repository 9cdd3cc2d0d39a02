//! Ten packs in a row under stock Durus clients. Between and during packs the test kills the master, the Raft leader or
//! a slave, at random moments. At the end it checks everything that the clients saw.
//!
//! REAL_FAULTS_SEED changes the moments.

use std::fs;
use std::time::Instant;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::{Fixture, Place};
use cluster_tests::wait;

use crate::support::common::generation;

const PACKS: u64 = 10;
/// Slow enough that kills hit every phase of a pack: a file of 1 MB takes a second or two. The limit ends with the
/// kill, because clients write all the time, and the file may have many megabytes.
const RATE: &str = "1500KB";
/// Longest time from the start of a pack to a kill, in milliseconds.
const KILL_WITHIN_MS: u64 = 1000;
/// At least this many kills must happen during a pack.
const HIT_MIN: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Whom {
    Nobody,
    Master,
    Slave,
    Leader,
}

const KILLED: [Whom; PACKS as usize] = [
    Whom::Nobody,
    Whom::Master,
    Whom::Slave,
    Whom::Leader,
    Whom::Master,
    Whom::Slave,
    Whom::Master,
    Whom::Nobody,
    Whom::Slave,
    Whom::Master,
];

/// Three clients know one node only, three know all.
fn places() -> [Place; 6] {
    let place = |host: usize, nodes: &[usize]| Place { host, nodes: nodes.to_vec(), packs: false };
    [
        place(0, &[0]),
        place(1, &[1]),
        place(2, &[2]),
        place(0, &[0, 1, 2]),
        place(1, &[1, 2, 0]),
        place(2, &[2, 0, 1]),
    ]
}

fn find(fixture: &mut Fixture, whom: Whom) -> Option<usize> {
    let (master, slaves) = fixture.slaves();
    match whom {
        Whom::Nobody => None,
        Whom::Master => Some(master),
        Whom::Slave => Some(slaves[fixture.rng.index(2)]),
        Whom::Leader => {
            let leader = fixture.cluster.wait_healthy().raft_leader;
            Some(fixture.cluster.index(&leader.expect("a healthy cluster has a Raft leader")))
        }
    }
}

/// Files that a pack or a build has left in the nodes' directories.
fn leftovers(cluster: &Cluster, current: u64) -> Vec<String> {
    let mut left = Vec::new();
    for node in &cluster.nodes {
        for entry in fs::read_dir(&node.data).expect("read a data directory").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let newer = name.starts_with('g')
                && name
                    .get(1..9)
                    .and_then(|digits| digits.parse().ok())
                    .is_some_and(|it: u64| it > current);
            if name.starts_with("building") || newer {
                left.push(format!("{}: {name}", node.name));
            }
        }
    }
    left
}

#[test]
#[ignore = "the long run"]
fn long_run_ten_packs_in_a_row_complete_despite_kills() {
    let mut fixture =
        Fixture::start("ten packs", Builder::default().shipped_timing(), &places(), 8);
    let rate = |fixture: &Fixture, rate| {
        fixture.cluster.ctl(&["config", "set", "pack.rate", rate]).done();
    };
    let first = generation(&fixture.cluster.wait_healthy());
    let mut hit = 0;
    for (nth, whom) in (1..=PACKS).zip(KILLED) {
        fixture.cluster.wait_healthy();
        let victim = find(&mut fixture, whom);
        rate(&fixture, RATE);
        let began = Instant::now();
        fixture.cluster.ctl(&["pack"]).done();
        if let Some(victim) = victim {
            fixture.pause(0, KILL_WITHIN_MS);
            let packs = fixture.cluster.try_status().is_ok_and(|status| status.pack.is_some());
            hit += usize::from(packs);
            fixture.harm(victim);
            fixture.cluster.kill(victim);
            fixture.pause(0, 500);
            fixture.cluster.launch(victim);
        }
        rate(&fixture, "0");
        fixture.cluster.wait_for("the next generation on every node", |cluster| {
            let status = cluster.try_status().ok()?;
            let there = |node: &cluster_tests::status::Node| node.generation >= first + nth;
            (status.is_healthy() && status.nodes.iter().all(there)).then_some(())
        });
        if let Some(victim) = victim {
            fixture.healed(victim);
        }
        println!("pack {nth}, killed: {whom:?}: {:.1} s", began.elapsed().as_secs_f64());
    }
    let current = generation(&fixture.cluster.wait_healthy());
    assert_eq!(current, first + PACKS, "no other pack may run");
    assert!(hit >= HIT_MIN, "only {hit} kills hit a pack");
    wait::until_ok("the removal of leftover files", || {
        let left = leftovers(&fixture.cluster, current);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    let history = fixture.cluster.ctl(&["history"]).json();
    let decisions = history["decisions"].as_array().expect("decisions");
    let ended = decisions.iter().filter(|told| told["what"] == "generation");
    let told = ended.filter_map(|told| told["why"].as_str()).filter(|why| why.contains(" became "));
    assert!(
        told.count() as u64 >= PACKS.min(5),
        "the history must say how packs ended: {decisions:?}"
    );
    fixture.finish();
}
