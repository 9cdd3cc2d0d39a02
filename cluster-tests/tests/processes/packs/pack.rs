//! Packs of a real cluster: every node gets the same new generation, with the bytes that stock Durus's own packer
//! writes.

use std::fs;

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster, Node};
use cluster_tests::load::Load;
use cluster_tests::python;
use cluster_tests::status::Status;
use packmaster_sim::chaincheck::{Kind, check_file};
use serde_json::Value;

use crate::support::common::generation;

/// Makes files of about 14 MB, of which a pack keeps 1 MB.
const GARBAGE: &[&str] = &["--objects", "50", "--size", "20000", "--rounds", "9"];

fn garbage(cluster: &Cluster, node: usize, args: &[&str]) -> Value {
    let port = cluster.durus_ports(&[node]);
    python::run("garbage.py", &[&["--port", port.as_str()], args].concat())
}

/// Every object that the root reaches, with its record's hash, as this node serves it.
fn dump(cluster: &Cluster, node: usize) -> Value {
    python::run("dump.py", &["--port", &cluster.durus_ports(&[node])])
}

/// Waits until every node has this generation and the same last transaction.
#[track_caller]
fn wait_generation(cluster: &Cluster, number: u64) -> Status {
    cluster.wait_for("the new generation on every node", |cluster| {
        let status = cluster.try_status().ok()?;
        let flipped = status.nodes.iter().all(|node| node.generation == number);
        (flipped && generation(&status) == number && status.is_healthy() && status.is_level())
            .then_some(status)
    })
}

/// Waits until the link of every node leads to the file of this generation or a later one. A pack may end before a slow
/// node has that file, and a node reports its new generation before its disk has replaced the link.
#[track_caller]
pub fn wait_linked(cluster: &Cluster, number: u64) {
    let linked = |node: &Node| -> Option<u64> {
        let target = fs::read_link(node.file()).ok()?;
        target.file_name()?.to_str()?.get(1..9)?.parse().ok()
    };
    cluster.wait_for("the link to the packed file on every node", |cluster| {
        cluster.nodes.iter().all(|node| linked(node) >= Some(number)).then_some(())
    });
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_pack_writes_the_same_base_as_stock_durus() {
    let cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    let before = dump(&cluster, 1);
    assert_eq!(generation(&cluster.wait_level()), 1);
    let old = check_file(&cluster.nodes[0].file());
    let copy = cluster.dir().join("before.durus");
    fs::copy(cluster.nodes[0].file(), &copy).expect("copy the file");

    cluster.ctl(&["pack", "--wait"]).done();
    let status = wait_generation(&cluster, 2);
    cluster.check_files();

    let file = cluster.nodes[0].file();
    let new = check_file(&file);
    let tip = old.tip();
    let cut = Kind::Seal { generation: 2, cut: tip.seq, previous_chain: tip.chain };
    assert_eq!(new.seal().kind, cut, "nobody wrote, so the cut is the end of the old file");
    assert_eq!((new.seal().seq, new.seal().epoch), (tip.seq, tip.epoch));
    let told = status.generation.expect("a generation");
    assert_eq!((told.base_hash, told.cut_seq), (hex(&new.seal().chain), tip.seq));

    let packed = fs::read(&file).expect("read the packed file");
    let was = fs::metadata(&copy).expect("the length of the copy").len();
    assert!((packed.len() as u64) < was / 4, "{was} bytes became {}", packed.len());
    let path = copy.to_str().expect("a path in UTF-8");
    python::run("stock_pack.py", &[path]);
    let stock = fs::read(&copy).expect("read the file that stock Durus has packed");
    assert_eq!(new.seal().start, stock.len(), "length of the base and of stock Durus's file");
    assert!(packed.starts_with(&stock), "the base differs from stock Durus's file");

    for (i, node) in status.nodes.iter().enumerate() {
        assert_eq!(garbage(&cluster, i, &["--check"]), made, "objects through n{}", i + 1);
        assert_eq!(dump(&cluster, i), before, "records through n{}", i + 1);
        assert_eq!(node.fetched_bytes, 0, "n{} has fetched data", i + 1);
    }
    // Commits continue in the new generation, and stock Durus reads the file.
    garbage(&cluster, 2, &["--rounds", "1", "--objects", "50", "--size", "100"]);
    cluster.check_files();
    let name = file.to_str().expect("a path in UTF-8");
    let all = python::run("dump.py", &["--file", name, "--all"]);
    assert!(all["count"].as_u64() > Some(50), "stock Durus reads {} objects", all["count"]);
    cluster.finish();
}

#[test]
fn packs_under_load_disconnect_no_client() {
    let cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    let load = Load::start(&cluster, true);
    for number in 2..4 {
        cluster.ctl(&["pack", "--wait"]).done();
        cluster.wait_for("the new generation", |cluster| {
            let status = cluster.try_status().ok()?;
            (generation(&status) == number && status.is_healthy()).then_some(())
        });
        load.wait_for_commits(&cluster, monotonic());
    }
    let said = load.finish(&cluster);
    for error in ["unknown", "refused", "reconnects"] {
        assert_eq!(said[error], 0, "a client lost its connection ({error}): {said}");
    }
    wait_generation(&cluster, 3);
    assert_eq!(garbage(&cluster, 1, &["--check"]), made);
    cluster.finish();
}

/// With `pack.master = hand_over` the master does not build: a slave that has built becomes master of the new
/// generation, no client loses its connection, and the old master builds its own file afterwards.
#[test]
#[ignore = "the long run"]
fn long_run_a_master_that_hands_over_builds_afterwards() {
    let cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    let load = Load::start(&cluster, true);
    cluster.ctl(&["config", "set", "pack.master", "hand_over"]).done();
    for number in 2..4 {
        let before = cluster.master();
        cluster.ctl(&["pack", "--wait"]).done();
        let status = cluster.wait_for("the new generation on every node", |cluster| {
            let status = cluster.try_status().ok()?;
            let flipped = status.nodes.iter().all(|node| node.generation == number);
            (flipped && status.is_healthy()).then_some(status)
        });
        let old = cluster.nodes[before].name.clone();
        assert_ne!(status.master.as_ref(), Some(&old), "generation {number}: {status:?}");
        let rebase = status.node(&old).rebase.as_deref().expect("the old master has rebased");
        assert!(
            rebase.ends_with("locally, 0 bytes fetched"),
            "generation {number}: {old} {rebase}"
        );
        assert_eq!(status.node(&old).fetched_bytes, 0, "{old} has fetched data");
        load.wait_for_commits(&cluster, monotonic());
    }
    let said = load.finish(&cluster);
    for error in ["unknown", "refused", "reconnects"] {
        assert_eq!(said[error], 0, "a client lost its connection ({error}): {said}");
    }
    wait_generation(&cluster, 3);
    cluster.check_files();
    assert_eq!(garbage(&cluster, 1, &["--check"]), made);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_node_that_was_down_builds_the_new_generation_itself() {
    let mut cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    let mut before = cluster.wait_level();
    // First the node misses nothing before the cut, then something.
    for (number, missed) in [(2, false), (3, true)] {
        let late = (cluster.master() + 1) % 3;
        let at_work = (late + 1) % 3;
        let name = cluster.nodes[late].name.clone();
        cluster.kill(late);
        if missed {
            load_some(&cluster, at_work);
        }
        let file_bytes = fs::metadata(cluster.nodes[late].file()).expect("its length").len();
        cluster.ctl(&["pack", "--wait"]).done();
        cluster.wait_for("the new generation on the other nodes", |cluster| {
            (generation(&cluster.try_status().ok()?) == number).then_some(())
        });
        load_some(&cluster, at_work);
        cluster.launch(late);
        let status = wait_generation(&cluster, number);
        let node = status.node(&name);
        println!("{name}: {:?}, {} of {file_bytes} bytes fetched", node.rebase, node.fetched_bytes);
        assert!(node.rebase.is_some(), "status does not say how {name} has rebased");
        if missed {
            assert!(node.fetched_bytes > 0, "the node must have fetched what it missed");
            assert!(node.fetched_bytes < file_bytes / 4, "{} bytes fetched", node.fetched_bytes);
        } else {
            assert_eq!(node.fetched_bytes, 0, "it had all data for the base");
        }
        cluster.check_files();
        assert_eq!(check_file(&cluster.nodes[late].file()).generation(), number);
        assert!(status.epoch > before.epoch, "a generation is switched by an election");
        before = status;
    }
    assert_eq!(garbage(&cluster, 0, &["--check"])["objects"], made["objects"]);
    cluster.finish();
}

/// A few small commits.
fn load_some(cluster: &Cluster, node: usize) {
    garbage(cluster, node, &["--rounds", "2", "--objects", "50", "--size", "200"]);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_pack_completes_although_the_master_is_killed() {
    let mut cluster = Builder::default().tls().start();
    let made = garbage(&cluster, 0, GARBAGE);
    let load = Load::start(&cluster, false);
    for number in 2..5 {
        cluster.ctl(&["pack"]).done();
        let master = cluster.master();
        cluster.kill(master);
        load.wait_for_commits(&cluster, monotonic());
        cluster.launch(master);
        // Whatever the kill has interrupted, the controller starts the pack again until there is a new generation.
        cluster.wait_for("the new generation", |cluster| {
            let status = cluster.try_status().ok()?;
            (generation(&status) >= number && status.is_healthy()).then_some(())
        });
    }
    load.finish(&cluster);
    assert_eq!(garbage(&cluster, 1, &["--check"]), made);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_client_can_start_a_pack() {
    let cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    let slave = (cluster.master() + 1) % 3;
    let mut client =
        cluster_tests::client::Client::connect(cluster.nodes[slave].durus).expect("connect");
    // After the pack, a client is told only of removed objects that it may have in its cache. So it loads them all.
    (0..1000).for_each(|oid| _ = client.load(oid).expect("load"));
    client.send(b"P").expect("ask for a pack");
    assert_eq!(client.receive::<1>().expect("an answer"), *b"O");
    wait_generation(&cluster, 2);
    cluster.check_files();
    let removed = client.sync().expect("sync");
    assert!(removed.len() >= 400, "only {} removed objects were announced", removed.len());
    assert_eq!(garbage(&cluster, slave, &["--check"]), made);
    cluster.finish();
}

/// `pack.garbage_share` starts packs without a command. Objects that clients unlink are not recorded as garbage
/// anywhere, so the share is an estimate, which needs the result of a first pack.
#[test]
fn a_pack_starts_by_itself_when_there_is_enough_garbage() {
    // The automatic pack begins amid the commits and keeps most of them. Beside other tests its low priority gives it
    // a hundredth of a processor.
    const SMALL: &[&str] = &["--objects", "50", "--size", "1000", "--rounds", "9"];
    let cluster = Cluster::start();
    cluster.ctl(&["config", "set", "pack.min_distance", "0s"]).done();
    cluster.ctl(&["config", "set", "pack.garbage_share", "50"]).done();
    garbage(&cluster, 0, SMALL);
    cluster.ctl(&["pack", "--wait"]).done();
    wait_generation(&cluster, 2);
    let made = garbage(&cluster, 0, SMALL);
    cluster.wait_for("a generation without a command", |cluster| {
        (generation(&cluster.try_status().ok()?) > 2).then_some(())
    });
    // `pack.min_distance` is 0, so there may be several packs.
    cluster.ctl(&["config", "set", "pack.garbage_share", "default"]).done();
    let history = cluster.ctl(&["history"]).json();
    let decisions = history["decisions"].as_array().expect("decisions");
    let mut starts = decisions.iter().filter(|told| told["what"] == "pack start");
    let start = starts.nth(1).expect("the automatic pack has started");
    let asked_by = start["asked_by"].as_str().expect("a text");
    assert!(asked_by.starts_with("automatic, garbage share "), "{asked_by}");
    assert!(asked_by.ends_with(" % >= 50 %"), "{asked_by}");
    assert_eq!(garbage(&cluster, 1, &["--check"]), made);
    let refused = cluster.ctl(&["config", "set", "pack.garbage_share", "lots"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("a number from 0 to 99"), "{refused:?}");
    cluster.finish();
}

fn files(cluster: &Cluster, begin: &str) -> Vec<String> {
    let mut found = Vec::new();
    for node in &cluster.nodes {
        for entry in fs::read_dir(&node.data).expect("a data directory").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(begin) {
                found.push(format!("{}/{name}", node.name));
            }
        }
    }
    found
}

/// The pack is cancelled in the middle of a build that would take minutes.
#[test]
fn a_cancelled_pack_leaves_no_files() {
    let cluster = Cluster::start();
    let made = garbage(&cluster, 0, GARBAGE);
    cluster.ctl(&["config", "set", "pack.rate", "3MB"]).done();
    cluster.ctl(&["pack"]).done();
    cluster.wait_for("a node that is writing the base", |cluster| {
        let pack = cluster.try_status().ok()?.pack?;
        let nodes = pack["nodes"].as_array()?;
        let at_work = nodes.iter().find(|node| node["phase"] == "build")?;
        // `pack.rate` limits all but the first and the last step.
        let (done, rate) = (at_work["done_bytes"].as_u64()?, at_work["bytes_per_s"].as_u64()?);
        assert!(done < 9_000_000 || rate <= 4_000_000, "{rate} bytes per second");
        (!files(cluster, "building").is_empty() && at_work["seconds_left"].is_f64()).then_some(())
    });
    cluster.ctl(&["pack", "--cancel"]).done();
    cluster.wait_for("the files of the cancelled pack to be removed", |cluster| {
        let left = [files(cluster, "building"), files(cluster, "g00000002")].concat();
        (left.is_empty() && cluster.try_status().ok()?.pack.is_none()).then_some(())
    });
    assert_eq!(generation(&cluster.wait_healthy()), 1);
    cluster.ctl(&["config", "set", "pack.rate", "default"]).done();
    cluster.ctl(&["pack", "--wait"]).done();
    wait_generation(&cluster, 2);
    assert_eq!(garbage(&cluster, 2, &["--check"]), made);
    cluster.finish();
}

/// Regression: the nodes kept every generation for a dead member, whatever the limit.
#[test]
#[ignore = "the long run"]
fn long_run_a_member_that_is_down_does_not_lift_the_limit_for_old_generations() {
    let mut cluster = Cluster::start();
    let away = (cluster.master() + 1) % 3;
    let at_work = (away + 1) % 3;
    cluster.ctl(&["config", "set", "keep.bytes", "1B"]).done();
    cluster.kill(away);
    for number in 2..4 {
        load_some(&cluster, at_work);
        cluster.ctl(&["pack", "--wait"]).done();
        cluster.wait_for("the new generation on the other nodes", |cluster| {
            (generation(&cluster.try_status().ok()?) == number).then_some(())
        });
    }
    cluster.wait_for("only the current file on the running nodes", |cluster| {
        let told = cluster.ctl(&["generations"]).json();
        let has_one = |i: &usize| {
            told["nodes"][*i]["generations"].as_array().is_some_and(|all| all.len() == 1)
        };
        let is_over =
            cluster.running().iter().all(has_one) && told["held_back_by"] == serde_json::json!([]);
        (is_over && files(cluster, "g00000002").is_empty()).then_some(())
    });
    assert_eq!(cluster.ctl(&["status"]).json()["held_back"], Value::Null);
    cluster.launch(away);
    wait_generation(&cluster, 3);
    cluster.finish();
}

/// Old files are removed once the settings allow it and every member has the new generation. The status names the
/// member that an old file is kept for.
#[test]
#[ignore = "the long run"]
fn long_run_old_generations_are_kept_for_a_member_that_is_down() {
    let mut cluster = Cluster::start();
    garbage(&cluster, 0, GARBAGE);
    let away = (cluster.master() + 1) % 3;
    let name = cluster.nodes[away].name.clone();
    let at_work = (away + 1) % 3;
    cluster.kill(away);
    for number in 2..5 {
        load_some(&cluster, at_work);
        cluster.ctl(&["pack", "--wait"]).done();
        cluster.wait_for("the new generation on the other nodes", |cluster| {
            (generation(&cluster.try_status().ok()?) == number).then_some(())
        });
    }
    let held = cluster.wait_for("the kept generations in the status", |cluster| {
        let status = cluster.ctl(&["status"]).json();
        (status["held_back"]["generations"] == 2).then(|| status["held_back"].clone())
    });
    assert_eq!(held["by"], serde_json::json!([name]), "{held}");
    let told = cluster.ctl(&["generations"]).json();
    let of = |i: usize| told["nodes"][i]["generations"].as_array().expect("a list").clone();
    let why: Vec<Value> = of(at_work).iter().map(|kept| kept["why"].clone()).collect();
    let needed = format!("needed by {name}");
    assert_eq!(why, [needed.as_str(), needed.as_str(), needed.as_str(), "current"], "{told}");
    // The member comes back, and finds the generations that it needs.
    cluster.launch(away);
    wait_generation(&cluster, 4);
    cluster.wait_for("the old generations to be removed", |cluster| {
        let old = [files(cluster, "g00000001"), files(cluster, "g00000002")].concat();
        old.is_empty().then_some(())
    });
    // There may be a table of checksums beside each data file.
    let mut kept = files(&cluster, "g00000003");
    kept.retain(|name| name.ends_with(".durus"));
    assert_eq!(kept.len(), 3, "each node keeps one old generation, the late one too");
    cluster.finish();
}
