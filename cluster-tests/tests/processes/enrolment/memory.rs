//! Nodes and a proxy in cgroups with a memory limit. The kernel kills a process that exceeds it.

use cluster_tests::cgroup::MemoryCgroup;
use cluster_tests::fixture::print;
use cluster_tests::stock_client::StockClient;
use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE, Terminal};
use super::right_database::{get, set};
use crate::clients::turns::begin_long_turn;

/// Allows commits of 8 MiB.
const SMALL_MIB: u64 = 64;
const AMPLE_MIB: u64 = 2048;

/// The fields are dropped in this order.
struct Site {
    processes: Vec<Terminal>,
    hosts: Hosts,
    _groups: Vec<MemoryCgroup>,
}

/// Three nodes and a proxy, with these limits.
fn start(mib: [u64; 4]) -> Option<Site> {
    let groups: Result<Vec<_>, _> = mib.into_iter().map(MemoryCgroup::new).collect();
    let groups =
        groups.map_err(|why| print(&format!("SKIPPED: memory limits: no cgroup: {why:#}"))).ok()?;
    let mut hosts = Hosts::new()?;
    hosts.three_nodes_with_shipped_timing().into_iter().for_each(Terminal::stop);
    let mut processes = Vec::new();
    for (host, command) in [SERVE, "packmaster join", "packmaster join"].into_iter().enumerate() {
        hosts.configure_steady(host);
        processes.push(hosts.start(host, &groups[host].line_for(command)));
    }
    hosts.wait_healthy(0, 3);
    let join = hosts.type_in(0, "packmaster invite --proxy");
    processes.push(hosts.start(APP, &groups[APP].line_for(&join)));
    processes[APP].wait_for_text("Ready: ");
    hosts.type_in(APP, &set("2972", "[type(c.root)() for _ in range(32)]"));
    Some(Site { processes, hosts, _groups: groups })
}

/// Stock clients that each commit so many MiB at the same time, to objects of their own.
fn commit_together(objects: &str, mib: u64) -> String {
    format!(
        "python -c \"import threading, durus.serialize; from concurrent.futures import ThreadPoolExecutor
from durus.connection import Connection; from durus.client_storage import ClientStorage
durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False
together = threading.Barrier(len({objects}))
def commit(number):
    c = Connection(ClientStorage(port=2972)); c.root['v'][number]['data'] = 'x' * ({mib} << 20)
    together.wait(); c.commit()
list(ThreadPoolExecutor(together.parties).map(commit, {objects}))\""
    )
}

impl Site {
    /// What the client sees depends on whether all its data was read before the connection was closed.
    fn check_loses_connection(&self, host: usize, mib: u64) {
        let printed = self.hosts.refuses(host, &commit_together("[0]", mib), "in commit");
        let errors = ["ShortRead", "ConnectionResetError", "BrokenPipeError"];
        assert!(errors.iter().any(|error| printed.contains(error)), "{printed}");
        assert!(!printed.contains("Conflict"), "{printed}");
    }

    fn check_is_refused(&mut self, host: usize, mib: u64, holder: &str) {
        self.check_loses_connection(host, mib);
        let says = format!(
            "{mib}.0 MiB was refused: {holder} has a memory limit of 64.0 MiB, which allows 8.0 MiB"
        );
        self.hosts.wait_until(0, &says, |status| {
            status.problems.iter().any(|problem| problem.text.contains(&says))
        });
        self.processes[host].wait_for_text(&says);
        assert!(self.processes.iter_mut().all(Terminal::is_running));
    }

    fn check_still_serves(&mut self) {
        self.hosts.type_in(APP, &set("2972", "'later'"));
        (0..APP).for_each(|host| assert_eq!(self.hosts.type_in(host, &get("2972")), "later"));
        assert!(self.processes.iter_mut().all(Terminal::is_running));
    }
}

#[test]
fn a_commit_must_fit_the_smallest_voter() {
    let Some(mut site) = start([AMPLE_MIB, AMPLE_MIB, SMALL_MIB, AMPLE_MIB]) else {
        return;
    };
    site.check_is_refused(0, 9, "n3");
    site.check_is_refused(APP, 80, "n3");
    site.hosts.type_in(APP, &commit_together("range(10)", 7));
    site.check_still_serves();
}

#[test]
fn large_commits_at_all_nodes_and_the_proxy_take_turns() {
    let Some(mut site) = start([SMALL_MIB; 4]) else { return };
    let hosts = &site.hosts;
    std::thread::scope(|scope| {
        for (host, objects) in
            ["[0, 1]", "[2, 3]", "[4, 5]", "range(6, 12)"].into_iter().enumerate()
        {
            scope.spawn(move || hosts.type_in(host, &commit_together(objects, 7)));
        }
    });
    site.check_still_serves();
}

/// The rival's commit has the only room: at the proxy of both, at the node of both, or at the master alone.
#[test]
fn a_commit_that_a_turn_delays_gives_up_its_memory_to_the_client_of_that_turn() {
    let Some(site) = start([SMALL_MIB; 4]) else { return };
    let connect = |host| {
        let mut client =
            StockClient::connect_on(&site.hosts.net.command(host), ([127, 0, 0, 1], 2972).into());
        client
            .run("import durus.serialize; durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False");
        client
    };
    let change = "root['hot'].update(n=1, data='x' * (6 << 20)); c.commit()";
    for homes in [[APP, APP], [1, 1], [APP, 2]] {
        let [mut job, mut rival] = homes.map(connect);
        begin_long_turn(&mut job, &mut rival);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| rival.run(&format!("c.abort(); {change}")));
            wait::until("the rival to wait for the turn", || {
                site.hosts
                    .type_in(0, "packmaster ctl top --for 50ms")
                    .contains("the turn of")
                    .then_some(())
            });
            assert_eq!(job.run(change), "done", "at {homes:?}");
            assert_eq!(waiting.join().unwrap(), "WriteConflictError");
        });
        // The next job needs the share of turns, which a new master has in full.
        site.hosts.type_in(0, "packmaster ctl pack --wait");
    }
}

#[test]
fn the_memory_of_large_objects_is_free_again_for_a_pack() {
    let Some(mut site) = start([SMALL_MIB; 4]) else { return };
    // From the second time on, the clients load large objects too.
    for (host, objects) in
        [(APP, "range(4)"), (0, "[0]"), (1, "[1]"), (2, "[2]"), (APP, "range(4)")]
    {
        site.hosts.type_in(host, &commit_together(objects, 7));
    }
    site.hosts.type_in(0, "packmaster ctl pack --wait");
    site.hosts.type_in(APP, &commit_together("range(2)", 7));
    site.check_still_serves();
}
