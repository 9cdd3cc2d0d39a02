//! Lost disks, old disks and stopped nodes, after which the [operator](super::operator) repairs the cluster.
//!
//! REAL_FAULTS_SEED changes the storm.

use cluster_tests::wait;
use packmaster_sim::rng::Rng;

use super::hosts::{APP, Hosts};
use super::operator::Site;

const STORM_ROUNDS: usize = 14;

/// What happens to the disk of one node.
#[derive(Clone, Copy, Debug)]
enum Mishap {
    Nothing,
    DiskLost,
    NewDiskWaits,
    ReplacedDiskReturns,
    ResetToSnapshot,
    RaftLogLost,
    JoinsUnderNewName,
}

const MISHAPS: [Mishap; 7] = {
    use Mishap::*;
    [
        Nothing,
        DiskLost,
        NewDiskWaits,
        ReplacedDiskReturns,
        ResetToSnapshot,
        RaftLogLost,
        JoinsUnderNewName,
    ]
};

const TAKE_DISK_OUT: &str = "rm -rf ../shelf; mkdir ../shelf; mv ./* ../shelf";
const PUT_DISK_BACK: &str = "rm -rf ./*; mv ../shelf/* .";

fn kill_and_type(site: &mut Site, host: usize, lines: &str) {
    site.nodes[host] = None;
    site.hosts.type_in(host, lines);
}

fn cause(mishap: Mishap, site: &mut Site, host: usize) {
    let other = (host + 1) % APP;
    match mishap {
        Mishap::Nothing => {}
        Mishap::DiskLost => kill_and_type(site, host, TAKE_DISK_OUT),
        Mishap::NewDiskWaits => {
            kill_and_type(site, host, TAKE_DISK_OUT);
            site.invite_again(host);
        }
        Mishap::ReplacedDiskReturns => {
            kill_and_type(site, host, TAKE_DISK_OUT);
            site.follow_advice(other);
            kill_and_type(site, host, PUT_DISK_BACK);
        }
        Mishap::ResetToSnapshot => {
            kill_and_type(site, host, "rm -rf ../shelf; cp -a . ../shelf");
            site.follow_advice(host);
            site.hosts.type_in(other, "packmaster ctl pack --wait");
            kill_and_type(site, host, PUT_DISK_BACK);
        }
        Mishap::RaftLogLost => kill_and_type(site, host, "rm -r */raft*"),
        Mishap::JoinsUnderNewName => {
            kill_and_type(site, host, TAKE_DISK_OUT);
            let master = site.wait_for_serving_host();
            let join = site.hosts.type_in(master, "packmaster invite");
            let removal = format!("packmaster ctl member remove {}", site.names[host]);
            let printed = site.hosts.refuses(host, &join, &removal);
            assert!(
                printed.contains(&format!("packmaster invite --name {}", site.names[host])),
                "{printed}"
            );
            site.hosts.type_in(master, &removal);
            site.hosts.wait_healthy(master, 2);
            // The refusal has not used the token.
            site.nodes[host] = Some(site.hosts.start(host, &join));
            site.names[host] = site.hosts.wait_healthy(host, 3).answered_by;
        }
    }
}

/// Runs `faults` beside clients of a proxy, and then looks for all their commits.
fn under_clients(faults: impl FnOnce(&mut Site)) {
    let Some(hosts) = Hosts::new() else { return };
    let mut site = Site::new(hosts);
    for name in ["n2", "n3"] {
        site.hosts.type_in(0, &format!("packmaster ctl authority --copy-to {name}"));
    }
    let _proxy = site.hosts.proxy(0);
    let writers = site.hosts.paced_writers(APP, "proxied", 0.1);
    faults(&mut site);
    writers.wait_for_commits();
    site.hosts.check(writers, APP, "--port=2972");
}

#[test]
fn a_host_cannot_join_at_the_address_of_a_member() {
    under_clients(|site| cause(Mishap::JoinsUnderNewName, site, 2));
}

#[test]
fn the_advice_readmits_a_replaced_disk_whose_certificate_was_revoked() {
    under_clients(|site| {
        cause(Mishap::ReplacedDiskReturns, site, 2);
        site.follow_advice(2);
    });
}

/// `serve` and `join` name their directories differently, and the other members have last seen that of `join`.
#[test]
fn the_advice_starts_the_first_node_when_its_first_disk_is_back() {
    under_clients(|site| {
        cause(Mishap::ReplacedDiskReturns, site, 0);
        site.follow_advice(1);
    });
}

#[test]
fn a_node_on_a_new_disk_advises_to_start_the_members() {
    under_clients(|site| {
        cause(Mishap::NewDiskWaits, site, 2);
        site.nodes = [None, None, None];
        site.follow_advice(2);
    });
}

#[test]
fn a_replaced_disk_lists_nothing_from_its_old_state() {
    under_clients(|site| {
        cause(Mishap::ReplacedDiskReturns, site, 2);
        site.nodes[2] = Some(site.hosts.start(2, "packmaster join"));
        for listing in ["history", "generations"] {
            wait::until_ok("the refusal", || {
                match site.hosts.attempt(2, &format!("packmaster ctl {listing}")) {
                    Err(printed) if printed.contains("ask another node") => Ok(()),
                    Ok(printed) | Err(printed) => Err(printed),
                }
            });
        }
    });
}

/// The node also sets its Raft log aside itself, if it reaches a member before the revocation does.
#[test]
fn the_advice_readmits_a_revoked_disk_without_a_raft_log() {
    under_clients(|site| {
        cause(Mishap::DiskLost, site, 2);
        site.follow_advice(0);
        for host in 0..2 {
            wait::until_ok("the revocation", || site.hosts.attempt(host, "test -s */tls/crl.pem"));
        }
        kill_and_type(site, 2, PUT_DISK_BACK);
        cause(Mishap::RaftLogLost, site, 2);
        site.follow_advice(2);
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_the_advice_heals_a_storm_of_mishaps() {
    let seed = cluster_tests::seed::choose(1);
    let mut rng = Rng::new(seed);
    under_clients(|site| {
        for mishap in MISHAPS.into_iter().cycle().skip(rng.index(MISHAPS.len())).take(STORM_ROUNDS)
        {
            let host = rng.index(APP);
            println!("seed {seed}: {mishap:?} on host {host}");
            cause(mishap, site, host);
            if let Mishap::Nothing = mishap {
                let change = ["pause".to_owned(), format!("drain {}", site.names[host])];
                site.hosts.type_in(host, &format!("packmaster ctl {}", change[rng.index(2)]));
            }
            for killed in (0..APP).filter(|_| rng.chance(300)) {
                println!("the node of host {killed} is killed");
                site.nodes[killed] = None;
            }
            site.follow_advice(rng.index(APP));
            let copy = format!("packmaster ctl authority --copy-to {}", site.names[host]);
            site.hosts.type_in((host + 1) % APP, &copy);
        }
    });
}
