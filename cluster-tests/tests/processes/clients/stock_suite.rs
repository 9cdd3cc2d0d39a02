//! Stock Durus's own test suite, as far as it uses a client, against packmaster: through the master, through a slave,
//! with a single node, and at a slave while the master is killed. Its stress test too, also while masters are killed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::permit;
use cluster_tests::proxy::Proxy;
use cluster_tests::python;
use cluster_tests::wait::LONG_LIMIT;

/// How to run the checks of a test class.
enum How {
    /// Each check on an empty database.
    Fresh,
    /// All checks one after the other on the same database.
    Shared,
    /// Each check on an empty database, through a Unix socket with a path, as in the stock suite.
    Unix,
    /// Not run, for this reason.
    Left(&'static str),
}

use How::{Fresh, Left, Shared, Unix};

/// The programs that run the checks: with stock Durus's storage, and with that of the Python module.
const STOCK: &str = "stock_suite.py";
const MODULE: &str = "module_suite.py";
/// These checks replace the socket inside stock Durus's storage with a fake one, so they cannot test another storage.
const REPLACE_THE_SOCKET: [&str; 4] =
    ["check_write_conflict", "end_protocol_error", "load_protocol_error", "pack_protocol_error"];

/// This check expects a kept object to become another one. It must fail there: with the module, at its first use.
const EXPECTS_REUSE: (&str, [&str; 2]) = (
    "check_oid_reuse",
    ["assert c2.get(a_oid) is r2['b']['new']", "assert c1.get(a_oid)._p_is_ghost()"],
);

const IN_MEMORY: &str = "uses neither a storage nor a server";
const OWN_FILES: &str = "tests how stock Durus reads and writes files";

/// Every test class of the source distribution. `the_plan_has_every_stock_test` checks that.
const PLAN: &[(&str, &str, How)] = &[
    ("utest_btree", "CoverageTest", Left(IN_MEMORY)),
    ("utest_btree", "DurusTest", Fresh),
    ("utest_btree", "SlowTest", Left(IN_MEMORY)),
    ("utest_client_storage", "ClientTest", Fresh),
    ("utest_client_storage", "UnixDomainSocketTest", Unix),
    ("utest_connection", "TestConnection", Left("TestConnectionClientStorage has the same checks")),
    ("utest_connection", "TestConnectionClientStorage", Fresh),
    ("utest_connection", "TestObjectDictionary", Left(IN_MEMORY)),
    ("utest_file", "FileTest", Left(OWN_FILES)),
    ("utest_file_storage", "FileStorageTest", Left(OWN_FILES)),
    ("utest_file_storage", "ShelfStorageTest", Left(OWN_FILES)),
    ("utest_persistent", "TestPersistent", Shared),
    ("utest_persistent", "TestPersistentObject", Left(IN_MEMORY)),
    ("utest_persistent", "TestSlottedPersistentObject", Left(IN_MEMORY)),
    ("utest_persistent", "TestSlottedPersistentObjectWithDict", Left(IN_MEMORY)),
    ("utest_persistent_dict", "PersistentDictTest", Shared),
    ("utest_persistent_list", "PersistentListTest", Shared),
    ("utest_persistent_set", "SetTest", Left(IN_MEMORY)),
    ("utest_serialize", "Test", Left(IN_MEMORY)),
    ("utest_shelf", "ShelfTest", Left(OWN_FILES)),
    ("utest_storage", "Test", Fresh),
    ("utest_storage_server", "Test", Left("starts a stock server in its own process")),
    ("utest_utils", "BitArrayTest", Left(IN_MEMORY)),
    ("utest_utils", "ByteArrayTest", Left(IN_MEMORY)),
    ("utest_utils", "ByteTest", Left(IN_MEMORY)),
    ("utest_utils", "IntArrayTest", Left(IN_MEMORY)),
    ("utest_utils", "IntSetTest", Left(IN_MEMORY)),
    ("utest_utils", "UtilTest", Left(IN_MEMORY)),
    ("utest_utils", "WordArrayTest", Left(IN_MEMORY)),
];

/// The number of checks that are run, of 177. Left out, for the reasons in `PLAN`: 90 that use neither a storage nor a
/// server, 18 that test stock Durus's own files, 2 that start a stock server in their own process, and 5 that another
/// class has too.
const RUN: usize = 62;
const ALL: usize = 177;

/// Loops of stress.py; each commits up to 128 objects.
const STRESS_LOOPS: &str = "30";
/// Commits of stress.py before a kill.
const STRESS_COMMITS: u64 = 20;

/// Which node the checks talk to.
#[derive(Clone, Copy)]
enum Through {
    Master,
    Slave,
    Single,
}

impl Through {
    fn cluster(self) -> Builder {
        match self {
            Through::Master | Through::Slave => Builder::default(),
            Through::Single => Builder::default().nodes(1),
        }
    }

    fn port(self, cluster: &Cluster) -> String {
        let master = cluster.master();
        let node = match self {
            Through::Master | Through::Single => master,
            Through::Slave => (master + 1) % cluster.nodes.len(),
        };
        cluster.durus_ports(&[node])
    }
}

fn unexpected_outcome(check: &str, result: &serde_json::Value) -> Option<String> {
    let (expects_reuse, lines) = EXPECTS_REUSE;
    match result["failure"].as_str() {
        None if check == expects_reuse => Some("the oid of a kept object was reused".into()),
        Some(why) if check == expects_reuse && lines.iter().any(|line| why.contains(line)) => None,
        failure => failure.map(str::to_owned),
    }
}

#[test]
fn the_plan_has_every_stock_test() {
    let listed = python::run("stock_suite.py", &["list"]);
    let mut theirs = BTreeSet::new();
    for (module, classes) in listed.as_object().expect("modules") {
        let classes = classes.as_object().expect("classes");
        theirs.extend(classes.keys().map(|class| (module.as_str(), class.as_str())));
    }
    let checks = |module: &str, class: &str| listed[module][class].as_array().map_or(0, Vec::len);
    assert_eq!(theirs.iter().map(|(module, class)| checks(module, class)).sum::<usize>(), ALL);
    let ours: BTreeSet<_> = PLAN.iter().map(|(module, class, _)| (*module, *class)).collect();
    assert_eq!(ours, theirs);
    for (module, class, how) in PLAN {
        if let Left(why) = how {
            println!("not run: {module}.{class}: {why}");
        }
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_suite_through_the_master() {
    suite(STOCK, Through::Master);
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_suite_through_a_slave() {
    suite(STOCK, Through::Slave);
}

/// Creates the object graph with one client. If several stock clients find an empty database at once, all but one fail.
fn make_graph(port: &str) {
    python::run("stock_suite.py", &["stress", port, "1"]);
}

/// A single node in place of `durus -s --file`.
#[test]
fn stock_suite_through_a_single_node() {
    suite(STOCK, Through::Single);
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_suite_through_the_python_module() {
    suite(MODULE, Through::Single);
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_stress_test_through_the_python_module_at_a_node_and_at_a_proxy() {
    permit::take();
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let ports = [Through::Slave.port(&cluster), proxy.address.port().to_string()];
    make_graph(&ports[0]);
    let both = ports.map(|port| python::Workload::start(MODULE, &["stress", &port, STRESS_LOOPS]));
    for workload in both {
        workload.finish_within(LONG_LIMIT);
    }
    cluster.check_files();
    cluster.finish();
}

#[test]
fn stock_stress_test_on_a_single_node() {
    permit::take();
    let cluster = Through::Single.cluster().start();
    let port = cluster.durus_ports(&[0]);
    make_graph(&port);
    let both = [(); 2]
        .map(|()| python::Workload::start("stock_suite.py", &["stress", &port, STRESS_LOOPS]));
    for workload in both {
        workload.finish();
    }
    packmaster_sim::chaincheck::check_file(&cluster.nodes[0].file());
    cluster.finish();
}

/// Two clients stay at two nodes. The third node is killed six times, always while it is master. In between, one of the
/// two others is master until the third is promoted again.
#[test]
#[ignore = "the long run"]
fn long_run_stock_stress_test_while_masters_are_killed() {
    permit::take();
    const KILLS: usize = 6;
    let mut cluster = Cluster::start();
    let victim = cluster.master();
    let others: Vec<usize> = (0..3).filter(|&i| i != victim).collect();
    make_graph(&cluster.durus_ports(&others[..1]));
    let mut clients: Vec<python::Workload> = others
        .iter()
        .map(|&i| {
            python::Workload::start(
                "stock_suite.py",
                &["stress", &cluster.durus_ports(&[i]), "until"],
            )
        })
        .collect();
    cluster.wait_for_commits(STRESS_COMMITS);
    for _ in 0..KILLS {
        let status = cluster.status();
        let (epoch, before) = (status.epoch, status.nodes[others[0]].committed_seq);
        cluster.kill(victim);
        // For some milliseconds the status still names the dead master. So wait for a later epoch.
        let master = cluster.wait_for("a new master", |cluster| {
            let status = cluster.try_status().ok()?;
            status.master.filter(|_| status.epoch > epoch)
        });
        assert_ne!(master, cluster.nodes[victim].name);
        // Both clients must continue at once. One of them is at the new master.
        cluster.wait_for("commits after a kill", |cluster| {
            let now = cluster.try_status().ok()?.nodes[others[0]].committed_seq;
            (now > before + 3).then_some(())
        });
        cluster.launch(victim);
        cluster.wait_healthy();
        cluster.ctl(&["promote", &cluster.nodes[victim].name.clone()]).done();
        cluster.wait_for("the restarted node to be master again", |cluster| {
            (cluster.try_status().ok()?.master == Some(cluster.nodes[victim].name.clone()))
                .then_some(())
        });
        clients.iter_mut().for_each(python::Workload::check_running);
    }
    for client in clients {
        let said = client.finish();
        assert_eq!(said["failure"], serde_json::Value::Null);
        assert!(said["loops"].as_u64() > Some(5), "{said}");
        println!("stress: {said}");
    }
    cluster.check_files();
    cluster.finish();
}

/// With stock's own number of objects, the first commit has about 20 MB.
#[test]
#[ignore = "the long run"]
fn long_run_stock_stress_test_with_its_default_number_of_objects() {
    permit::take();
    let cluster = Cluster::start();
    python::run_within(
        "stock_suite.py",
        &["stress", &Through::Slave.port(&cluster), "5", "10000"],
        LONG_LIMIT,
    );
    let log_bytes = std::fs::metadata(cluster.nodes[0].file()).expect("its length").len();
    assert!(log_bytes > 4 << 20, "the graph has only {log_bytes} bytes");
    cluster.wait_level();
    packmaster_sim::chaincheck::check_file(&cluster.nodes[0].file());
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_stress_test_through_master_and_slave() {
    permit::take();
    let cluster = Cluster::start();
    for through in [Through::Master, Through::Slave] {
        let port = through.port(&cluster);
        python::run_within("stock_suite.py", &["stress", &port, STRESS_LOOPS], LONG_LIMIT);
    }
    // Two clients change the same objects at once. Each checks what it reads, and must cope with conflicts.
    let ports = [Through::Master.port(&cluster), Through::Slave.port(&cluster)];
    let both = ports
        .each_ref()
        .map(|port| python::Workload::start("stock_suite.py", &["stress", port, STRESS_LOOPS]));
    for workload in both {
        workload.finish_within(LONG_LIMIT);
    }
    cluster.check_files();
    cluster.finish();
}

/// The arguments with which a check waits for the end of a pack: the binary, and the peer addresses.
fn ctl_arguments(cluster: &Cluster) -> [String; 2] {
    let peers = Vec::from_iter(cluster.nodes.iter().map(|node| node.peer.to_string()));
    [cluster_tests::binary::packmaster().display().to_string(), peers.join(",")]
}

fn suite(program: &str, through: Through) {
    permit::take();
    let listed = python::run("stock_suite.py", &["list"]);
    let shared = through.cluster().start();
    let mut failures = Vec::new();
    let mut count = 0;
    for (module, class, how) in PLAN {
        let checks = listed[module][class].as_array().expect("checks");
        for check in checks.iter().map(|check| check.as_str().expect("a name")) {
            // Runs the check, and returns its failure if there is one.
            let run = |cluster: &Cluster, address: &str| {
                let [binary, nodes] = ctl_arguments(cluster);
                let arguments = ["run", module, class, check, address, &binary, &nodes];
                unexpected_outcome(check, &python::run(program, &arguments))
            };
            let failure = match how {
                Left(_) => continue,
                _ if program == MODULE && REPLACE_THE_SOCKET.contains(&check) => continue,
                Shared => run(&shared, &through.port(&shared)),
                Fresh => {
                    let cluster = through.cluster().start();
                    run(&cluster, &through.port(&cluster))
                }
                Unix => {
                    let dir = tempfile::tempdir().expect("create a directory");
                    let path = dir.path().join("durus_server");
                    let path = path.to_str().expect("a path in UTF-8");
                    let node = Builder::default().nodes(1).set(&format!("listen.durus={path}"));
                    let node = node.start();
                    let failure = run(&node, path);
                    node.finish();
                    failure
                }
            };
            count += 1;
            failures.extend(failure.map(|why| format!("{module}.{class}.{check}:\n{why}")));
        }
    }
    assert!(failures.is_empty(), "{} of {count} failed:\n{}", failures.len(), failures.join("\n"));
    assert_eq!(count, RUN - if program == MODULE { 2 * REPLACE_THE_SOCKET.len() } else { 0 });
    shared.finish();
}

/// The checks in which a client stores something, except those that wait for the end of a pack, because an election
/// cancels a pack.
const WHILE_KILLED: &[(&str, &str, &str)] = &[
    ("utest_btree", "DurusTest", "a"),
    ("utest_client_storage", "ClientTest", "check_client_storage"),
    ("utest_client_storage", "ClientTest", "check_oid_reuse_with_invalidation"),
    ("utest_client_storage", "ClientTest", "check_write_conflict"),
    ("utest_connection", "TestConnectionClientStorage", "check_alternative_root"),
    ("utest_connection", "TestConnectionClientStorage", "check_conflict"),
    ("utest_connection", "TestConnectionClientStorage", "check_connection"),
    ("utest_connection", "TestConnectionClientStorage", "check_fine_conflict"),
    ("utest_connection", "TestConnectionClientStorage", "check_shrink"),
    ("utest_connection", "TestConnectionClientStorage", "check_storage_tools"),
    ("utest_connection", "TestConnectionClientStorage", "check_touch_every_reference"),
    (
        "utest_connection",
        "TestConnectionClientStorage",
        "no_conflict_from_invalid_removable_not_previously_accessed",
    ),
    ("utest_storage", "Test", "check_memory_storage"),
];

#[test]
#[ignore = "the long run"]
fn long_run_stock_suite_through_a_slave_while_the_master_is_killed() {
    let mut failures = Vec::new();
    let mut among = 0;
    for (module, class, check) in WHILE_KILLED {
        let mut cluster = Cluster::start();
        let master = cluster.master();
        let slave = (master + 1) % cluster.nodes.len();
        let port = cluster.durus_ports(&[slave]);
        let arguments = ["run", module, class, check, &port, "slowly"];
        let empty = cluster.wait_level().nodes[slave].committed_seq;
        let running = python::Workload::start("stock_suite.py", &arguments);
        // Kill the master after the client has created its root. Its next request comes 0.1 s later.
        let before = cluster.wait_for("its first commit", |cluster| {
            let seq = cluster.try_status().ok()?.nodes.get(slave)?.committed_seq;
            (seq > empty).then_some(seq)
        });
        cluster.kill(master);
        let result = running.finish();
        if let Some(why) = result["failure"].as_str() {
            failures.push(format!("{module}.{class}.{check}:\n{why}"));
        }
        cluster.launch(master);
        // One transaction is the epoch start of the new master.
        among += u32::from(cluster.wait_level().nodes[slave].committed_seq > before + 1);
        cluster.finish();
    }
    assert!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
    println!("the master was killed in the middle of {among} of {} checks", WHILE_KILLED.len());
    assert!(among >= 6, "only {among} kills in the middle of a check");
}

/// Kills the node that the proxy follows, and starts it again.
fn kill_followed(cluster: &mut Cluster, proxy: &Proxy) {
    let node = proxy.followed(cluster);
    cluster.kill(node);
    proxy.followed(cluster);
    cluster.launch(node);
    cluster.wait_healthy();
}

/// Most checks take much less than two seconds. So those that commit are slowed down, and the first kill follows their
/// first commit. Before that, a new master would begin with other oids than one check expects.
#[test]
#[ignore = "the long run"]
fn long_run_stock_suite_through_a_proxy_whose_node_is_killed() {
    permit::take();
    let listed = python::run("stock_suite.py", &["list"]);
    let start = || {
        let cluster = Cluster::start();
        (Proxy::start(&cluster, &[]), cluster)
    };
    let (mut shared, mut count, mut kills) = (start(), 0, 0);
    for (module, class, how) in PLAN.iter().filter(|(.., how)| !matches!(how, Left(_))) {
        for check in
            listed[module][class].as_array().expect("checks").iter().filter_map(|it| it.as_str())
        {
            let mut fresh = (!matches!(how, Shared)).then(start);
            let (proxy, cluster) = fresh.as_mut().unwrap_or(&mut shared);
            let address = if let Unix = how {
                proxy.socket.clone()
            } else {
                proxy.address.port().to_string()
            };
            let mut arguments = vec!["run", module, class, check, &address];
            let kills_node = WHILE_KILLED.contains(&(module, class, check));
            let empty = proxy.status()["seq"].take();
            let [binary, nodes] = ctl_arguments(cluster);
            if kills_node {
                arguments.push("slowly");
            } else {
                arguments.extend([binary.as_str(), nodes.as_str()]);
            }
            let running = python::Workload::start("stock_suite.py", &arguments);
            let running = std::thread::spawn(|| running.finish());
            let mut next_kill = Instant::now();
            while kills_node && !running.is_finished() {
                if Instant::now() >= next_kill && proxy.status()["seq"] != empty {
                    (next_kill, kills) = (Instant::now() + Duration::from_secs(2), kills + 1);
                    kill_followed(cluster, proxy);
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            let failure = unexpected_outcome(check, &running.join().expect("the check has ended"));
            assert!(failure.is_none(), "{module}.{class}.{check}: {}", failure.unwrap_or_default());
            count += 1;
        }
    }
    assert!(count == RUN && kills >= WHILE_KILLED.len() / 2, "{count} checks, {kills} kills");
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_stress_test_through_a_proxy_whose_node_is_killed_again_and_again() {
    permit::take();
    let mut cluster = Builder::default().shipped_timing().start();
    let proxy = Proxy::start(&cluster, &[]);
    let port = proxy.address.port().to_string();
    make_graph(&port);
    let clients =
        [(); 2].map(|()| python::Workload::start("stock_suite.py", &["stress", &port, "until"]));
    for as_master in [false, true].repeat(3) {
        cluster.wait_for_commits(STRESS_COMMITS);
        if as_master {
            cluster.ctl(&["promote", &cluster.nodes[proxy.followed(&cluster)].name]);
        }
        kill_followed(&mut cluster, &proxy);
    }
    for said in clients.map(|client| client.finish()) {
        assert!(said["failure"].is_null() && said["loops"].as_u64() > Some(5), "{said}");
    }
    cluster.finish();
}
