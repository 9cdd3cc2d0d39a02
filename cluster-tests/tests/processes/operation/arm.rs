//! The program for aarch64 as one of three nodes, beside two native ones. The stage `arm` of `.ci/full` builds that
//! program, and sets `PACKMASTER_ARM_BIN` to a script that runs it in an emulator.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use cluster_tests::binary::PREVIOUS;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::{Fixture, Place};

use crate::operation::compat::opens_whole_with;
use crate::security::strangers::page;

/// The index of the node that runs the program for Arm.
const ARM: usize = 2;

fn arm_program() -> PathBuf {
    env::var_os("PACKMASTER_ARM_BIN").expect("run this test with `.ci/full arm`").into()
}

fn start_arm_node(fixture: &mut Fixture) {
    fixture.cluster.launch_by(ARM, Command::new(arm_program()));
    fixture.cluster.wait_healthy_at(ARM);
    fixture.healed(ARM);
    let metrics = page(fixture.cluster.nodes[ARM].http, "/metrics");
    assert!(metrics.contains("arch=\"aarch64\""), "the node does not run on Arm:\n{metrics}");
}

/// Three nodes with TLS, each with a client that never pauses. Elections prefer the Arm node.
fn mixed_cluster(name: &str) -> Fixture {
    let places = [0, 1, 2].map(|i| Place { host: i, nodes: vec![i, (i + 1) % 3], packs: false });
    let mut fixture = Fixture::start(name, Builder::default().tls().prefer(ARM), &places, 1);
    fixture.harm(ARM);
    assert!(fixture.cluster.terminate(ARM).success());
    start_arm_node(&mut fixture);
    fixture
}

fn promote(fixture: &mut Fixture, i: usize) {
    if fixture.cluster.master() != i {
        fixture.cluster.ctl(&["promote", &fixture.cluster.nodes[i].name]).done();
    }
    fixture.wait_for_commits("commits under the promoted node", 20);
}

fn kill_master(fixture: &mut Fixture, i: usize) {
    promote(fixture, i);
    fixture.harm(i);
    fixture.cluster.kill(i);
    fixture.wait_for_commits("commits after the master's death", 20);
}

fn pack(cluster: &Cluster) {
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_healthy();
}

/// The hashes of the bases that a node has built itself.
fn built_bases(log: &str) -> Vec<String> {
    let hash = |line: &str| Some(line.split_once("base_hash: ")?.1.split_once(',')?.0.to_owned());
    log.lines().filter(|line| line.contains("pack: built")).filter_map(hash).collect()
}

#[test]
#[ignore = "needs the program for Arm"]
fn a_master_on_arm_fails_and_so_does_a_native_one() {
    let mut fixture = mixed_cluster("failover with Arm");
    kill_master(&mut fixture, ARM);
    start_arm_node(&mut fixture);

    // With only one native node left, the election and each commit need the Arm node.
    kill_master(&mut fixture, 0);
    promote(&mut fixture, ARM);
    fixture.cluster.launch(0);
    fixture.cluster.wait_healthy();
    fixture.healed(0);
    fixture.finish();
}

#[test]
#[ignore = "needs the program for Arm"]
fn a_rolling_pack_builds_equal_bases_on_arm() {
    let mut fixture = mixed_cluster("packs with Arm");
    for master in [0, ARM] {
        promote(&mut fixture, master);
        pack(&fixture.cluster);
    }
    let bases = [0, 1, ARM].map(|i| built_bases(&fixture.cluster.nodes[i].log_text()));
    assert!(bases[ARM].len() == 2 && bases.iter().all(|built| *built == bases[ARM]), "{bases:?}");
    fixture.cluster.ctl(&["status", "--check"]).done();

    fixture.harm(ARM);
    fixture.cluster.kill(ARM);
    fixture.wait_for_commits("commits without the Arm node", 20);
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    start_arm_node(&mut fixture);
    // This compares the three files byte by byte.
    fixture.finish();
}

#[test]
#[ignore = "needs the program for Arm"]
fn what_an_earlier_release_has_stored_opens_whole_on_arm() {
    opens_whole_with(PREVIOUS, &arm_program());
}
