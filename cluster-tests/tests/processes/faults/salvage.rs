//! The same bytes are damaged wherever they are, there is no backup, and `salvage` keeps everything else.

use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::stock;
use serde_json::Value;

const BEGIN: &str = "
import sys, durus.serialize
from durus.client_storage import ClientStorage
from durus.file_storage import FileStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict
durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False
place = sys.argv[1]
connection = Connection(ClientStorage(address=('127.0.0.1', int(place))) if place.isdigit() else FileStorage(place))
root = connection.get_root()
def store(name, text):
    root.setdefault(name, PersistentDict())['text'] = text + '-' * 20000
    connection.commit()
";
/// The page gets oid 1.
const FILL: &str = "
store('page', 'FIRST')
store('page', 'NEWEST')
store('single', 'ONLY')
store('after', 'REPLACED')
store('after', 'AFTER')
";
const SHOW: &str = "print(*(root[name].get('text', 'empty').strip('-') for name in sorted(root)))";

/// Runs stock Durus on a port or a file.
fn stock(place: &str, script: &str) -> String {
    let mut python = Command::new(stock::python());
    let output = python
        .args(["-c", &format!("{BEGIN}{script}"), place])
        .output_in_time()
        .expect("run Python");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}

fn client(at: SocketAddr, script: &str) -> String {
    stock(&at.port().to_string(), script)
}

fn find(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|bytes| bytes == text.as_bytes())
}

/// Damages the middle of the version that has this text. Returns the damaged file.
fn damage(path: &Path, text: &str) -> Vec<u8> {
    let at = find(&fs::read(path).unwrap(), text).expect("the version") + 10_000;
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0xff; 64], at as u64).unwrap();
    fs::read(path).unwrap()
}

/// Types the command that the status suggests, and returns the list.
fn list(cluster: &Cluster, asked: usize) -> Value {
    let line = cluster.wait_for("the advice", |cluster| {
        let next = cluster.try_status_of(asked).ok()?.next;
        next.into_iter().find(|line| line.contains("packmaster ctl salvage"))
    });
    println!("{line}");
    let shown = cluster.type_line("packmaster ctl salvage").done().stdout;
    println!("{shown}");
    let mut listed = cluster.ctl(&["salvage"]).done().json();
    listed["next"] = shown.lines().find_map(|line| line.strip_prefix("next: ")).into();
    listed
}

fn accept(cluster: &Cluster, listed: &Value) {
    let done = cluster.type_line(listed["next"].as_str().expect("a command")).done();
    println!("{}{}", done.stderr, done.stdout);
}

/// Every node serves these texts, takes commits, and packs.
fn check_works(cluster: &Cluster, nodes: &[usize], texts: &str) {
    cluster.wait_healthy();
    for i in nodes {
        assert_eq!(client(cluster.nodes[*i].durus, SHOW), texts);
    }
    client(cluster.nodes[nodes[0]].durus, "store('written', 'NEW')");
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_healthy();
    assert_eq!(client(cluster.nodes[nodes[0]].durus, SHOW), format!("{texts} NEW"));
}

#[test]
fn running_nodes_and_their_proxy_go_on_with_the_last_sound_version() {
    let mut cluster = Cluster::start();
    client(cluster.nodes[0].durus, FILL);
    let proxy = Proxy::start(&cluster, &[]);
    assert_eq!(client(proxy.address, SHOW), "AFTER NEWEST ONLY");
    let mut session = Client::connect(proxy.address).unwrap();
    assert_matches!(session.load(1), Ok(Loaded::Record(page)) if find(&page, "NEWEST").is_some());
    cluster.wait_level();
    assert_eq!(cluster.ctl(&["salvage"]).done().json()["outcome"], "needless");
    let damaged: Vec<_> = cluster.nodes.iter().map(|node| damage(&node.file(), "NEWEST")).collect();
    cluster.ctl(&["verify"]).done();

    let listed = list(&cluster, 0);
    assert_eq!(listed["accept_loss"], "1", "{listed:#}");
    let page = &listed["objects"][0];
    assert_eq!((&page["oid"], &page["referrers"][0]), (&1.into(), &0.into()), "{listed:#}");
    assert_eq!(page["class"], "durus.persistent_dict.PersistentDict");
    let hasty = cluster.ctl(&["salvage", "--accept-loss", "0"]);
    assert!(hasty.code == Some(1) && hasty.stderr.contains("--accept-loss 1"), "{hasty:?}");
    accept(&cluster, &listed);

    proxy.followed(&cluster);
    cluster.wait_for("the proxy to forget the lost version", |_| {
        let mut client = Client::connect(proxy.address).ok()?;
        client.sync().ok()?;
        let Loaded::Record(page) = client.load(1).ok()? else { return None };
        assert!(find(&page, "FIRST").is_some(), "the proxy serves its cache");
        Some(())
    });
    assert!(session.sync().ok().is_none_or(|invalid| invalid.contains(&1)), "the session keeps it");
    check_works(&cluster, &[0, 1, 2], "AFTER FIRST ONLY");
    for (node, damaged) in cluster.nodes.iter().zip(damaged) {
        let mut kept = fs::read_dir(node.data.join("orphans")).unwrap();
        assert!(kept.any(|file| fs::read(file.unwrap().path()).unwrap().starts_with(&damaged)));
    }
    cluster.kill(cluster.master());
    cluster.wait_for("another master", |cluster| {
        let master = cluster.index(&cluster.try_status().ok()?.master?);
        cluster.running().contains(&master).then_some(())
    });
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_restarted_nodes_come_back_and_one_that_was_away_is_let_in() {
    let mut cluster = Cluster::start();
    client(cluster.nodes[0].durus, FILL);
    cluster.wait_level();
    (0..3).for_each(|i| cluster.kill(i));
    cluster.nodes.iter().for_each(|node| drop(damage(&node.file(), "ONLY")));
    cluster.launch(0);
    cluster.wait_for("an answer", |cluster| cluster.try_status().ok());
    let alone = cluster.ctl(&["salvage"]);
    assert!(alone.code == Some(1) && alone.stderr.contains("start n2 and n3"), "{alone:?}");
    cluster.launch(1);
    cluster.wait_for("an answer", |cluster| cluster.try_status_of(1).ok());

    let listed = list(&cluster, 0);
    assert_eq!(listed["objects"][0]["fate"], "emptied", "{listed:#}");
    let done = cluster.type_line(listed["next"].as_str().expect("a command")).done();
    cluster.launch(2);
    let replace = cluster.advice(0, "member replace n3");
    assert!(done.stdout.contains(&replace), "{done:?}");
    cluster.type_line(&replace).done();
    cluster.wait_for("all nodes", |cluster| cluster.try_status().ok()?.is_healthy().then_some(()));
    check_works(&cluster, &[0, 1, 2], "AFTER NEWEST empty");
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_the_only_voter_beside_a_witness_gets_a_second_copy_again() {
    let mut cluster = Builder::default().tls().witness().prefer(0).start();
    cluster.kill(1);
    client(cluster.nodes[0].durus, FILL);
    cluster.terminate(0);
    damage(&cluster.nodes[0].file(), "REPLACED");
    cluster.launch(0);
    cluster.launch(1);
    for i in [0, 1] {
        cluster.wait_for("an answer", |cluster| cluster.try_status_of(i).ok());
    }
    assert_eq!(cluster.ctl(&["salvage", "--dry-run"]).done().json()["outcome"], "listed");
    let done = cluster.ctl(&["salvage"]).done().json();
    assert_eq!((&done["outcome"], &done["accept_loss"]), (&"done".into(), &"0".into()), "{done:#}");
    check_works(&cluster, &[0, 1], "AFTER NEWEST ONLY");
    cluster.finish();
}

#[test]
fn a_single_node_is_salvaged_while_it_runs_and_when_it_does_not_start() {
    let mut cluster = Builder::default().nodes(1).start();
    client(cluster.nodes[0].durus, FILL);
    damage(&cluster.nodes[0].file(), "NEWEST");
    cluster.ctl(&["verify"]).done();
    accept(&cluster, &list(&cluster, 0));
    assert_eq!(client(cluster.nodes[0].durus, SHOW), "AFTER FIRST ONLY");

    // All objects are in the base now.
    cluster.terminate(0);
    damage(&cluster.nodes[0].file(), "ONLY");
    cluster.launch(0);
    assert!(!cluster.wait_ended(0).success());
    let log = cluster.nodes[0].log_text();
    let command = format!("packmaster ctl salvage {}", cluster.nodes[0].data.display());
    assert!(log.contains(&command), "{log}");
    let listed = cluster.type_line(&format!("{command} --output json")).done().json();
    accept(&cluster, &listed);
    cluster.launch(0);
    check_works(&cluster, &[0], "AFTER FIRST empty");
    assert_eq!(crate::packs::low_space::low_space_setting(&cluster), "on");
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_base_that_is_damaged_everywhere_loses_one_object_after_a_restart() {
    let mut cluster = Builder::default().join().prepare();
    let config = cluster.dir().join("n1.toml");
    cluster.type_line(&format!("packmaster cluster init --config {}", config.display())).done();
    (0..3).for_each(|i| cluster.launch(i));
    for name in ["n2", "n3"] {
        let add = cluster.advice(0, &format!("member add {name}"));
        cluster.type_line(&format!("{add} --wait")).done();
    }
    client(cluster.nodes[0].durus, FILL);
    cluster.ctl(&["pack", "--wait"]).done();
    client(cluster.nodes[0].durus, "store('after', 'LATER')");
    cluster.wait_level();
    for i in 0..3 {
        cluster.terminate(i);
        damage(&cluster.nodes[i].file(), "ONLY");
    }
    (0..3).for_each(|i| cluster.launch(i));
    for i in 0..3 {
        cluster.wait_for("an answer", |cluster| cluster.try_status_of(i).ok());
    }
    let listed = list(&cluster, 0);
    assert_eq!(listed["accept_loss"], "1", "{listed:#}");
    accept(&cluster, &listed);
    check_works(&cluster, &[0, 1, 2], "LATER NEWEST empty");
    cluster.finish();
}

#[test]
fn nothing_is_given_up_that_another_node_has() {
    let cluster = Builder::default().prefer(0).start();
    client(cluster.nodes[0].durus, FILL);
    cluster.wait_level();
    damage(&cluster.nodes[cluster.master()].file(), "NEWEST");
    let answer = cluster.ctl(&["salvage", "--accept-loss", "1"]).done().json();
    assert_eq!(answer["outcome"], "needless", "{answer:#}");
    assert_eq!(client(cluster.nodes[0].durus, SHOW), "AFTER NEWEST ONLY");
    cluster.finish();
}

#[test]
fn stock_durus_opens_and_packs_a_salvaged_copy_and_a_salvaged_plain_file() {
    let cluster = Builder::default().nodes(1).start();
    client(cluster.nodes[0].durus, FILL);
    let [copy, plain] =
        ["copy", "plain"].map(|name| cluster.dir().join(name).display().to_string());
    cluster.ctl(&["backup", &copy]).done();
    stock(&plain, FILL);
    for file in [copy, plain] {
        damage(Path::new(&file), "NEWEST");
        let damaged = damage(Path::new(&file), "ONLY");
        let hasty = cluster.type_line(&format!("packmaster shelf salvage {file} {file}.new"));
        assert!(hasty.code == Some(1) && !Path::new(&format!("{file}.new")).exists(), "{hasty:?}");
        let listed = cluster.type_line(&format!("packmaster shelf salvage {file} --output json"));
        accept(&cluster, &listed.done().json());
        let script = format!("connection.pack()\n{SHOW}");
        assert_eq!(stock(&format!("{file}.salvaged"), &script), "AFTER FIRST empty");
        assert!(fs::read(&file).unwrap() == damaged);
    }
    cluster.finish();
}
