//! This version beside the release before it, and beside versions that it does not know. The steps are those of
//! `deploy/guides/operate.md`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use cluster_tests::binary::{PREVIOUS, packmaster, release};
use cluster_tests::child::Limited;
use cluster_tests::client::connect_tcp;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::{Fixture, Place, print};
use cluster_tests::proxy::Proxy;
use packmaster_proto::control::Hello;
use prost::Message;
use serde_json::Value;

const PRESENT: &str = env!("CARGO_PKG_VERSION");

/// The version of each node, as the status has it.
fn versions(cluster: &Cluster) -> Vec<String> {
    let status = cluster.ctl(&["status"]).done().json();
    let nodes = status["nodes"].as_array().expect("a list of nodes");
    nodes.iter().map(|node| node["version"].as_str().expect("a version").to_owned()).collect()
}

/// Waits until `ctl upgrade check` allows the next node, and returns what it says.
fn allowed(cluster: &Cluster) -> Value {
    cluster.wait_for("`ctl upgrade check` to agree", |cluster| {
        let check = cluster.ctl(&["upgrade", "check"]);
        (check.code == Some(0)).then(|| check.json())
    })
}

fn restart(fixture: &mut Fixture, i: usize, program: &Path, version: &str) {
    fixture.harm(i);
    assert!(fixture.cluster.terminate(i).success());
    fixture.wait_for_commits("commits while a node is stopped", 10);
    fixture.cluster.launch_by(i, Command::new(program));
    let runs = |cluster: &Cluster| (versions(cluster)[i] == version).then_some(());
    fixture.cluster.wait_for("the node to report its version", runs);
    fixture.cluster.wait_healthy();
    fixture.healed(i);
}

/// With node `i` as the master: commits, a pack, and a failover after its death.
fn work_under(fixture: &mut Fixture, i: usize, program: &Path) {
    let name = fixture.cluster.nodes[i].name.clone();
    let lead = |fixture: &mut Fixture| {
        if fixture.cluster.master() != i {
            fixture.cluster.ctl(&["promote", &name]).done();
        }
        fixture.wait_for_commits("commits under the promoted node", 20);
    };
    lead(fixture);
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    fixture.cluster.wait_healthy();
    lead(fixture);
    fixture.harm(i);
    fixture.cluster.kill(i);
    fixture.wait_for_commits("commits after the master's death", 20);
    // The node comes back to a generation that nodes of the other version may have made.
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    fixture.cluster.launch_by(i, Command::new(program));
    fixture.cluster.wait_healthy();
    fixture.healed(i);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_under_load_is_upgraded_and_downgraded() {
    let Some(old) = release(PREVIOUS) else {
        return print("SKIPPED: upgrade: this checkout lacks the commit of the previous release");
    };
    let new = packmaster();
    let places = [0, 1, 2].map(|i| Place { host: i, nodes: vec![i, (i + 1) % 3], packs: false });
    let mut fixture =
        Fixture::start("upgrade", Builder::default().shipped_timing().binary(&old), &places, 1);
    // Their clients must keep their connections through all of it.
    let proxies = [&old, &new].map(|it| Proxy::launch(&fixture.cluster, Command::new(it), &[]));
    for proxy in &proxies {
        proxy.followed(&fixture.cluster);
        fixture.add_client_of(proxy, false);
    }
    fixture.cluster.wait_healthy();
    assert_eq!(versions(&fixture.cluster), [PREVIOUS.0; 3]);

    for left in (1..=3).rev() {
        let check = allowed(&fixture.cluster);
        let order = check["order"].as_array().expect("a list of names");
        assert_eq!(order.len(), left, "{check}");
        let next = fixture.cluster.index(order[0].as_str().expect("a name"));
        restart(&mut fixture, next, &new, PRESENT);
        match left {
            3 => {
                work_under(&mut fixture, next, &new);
                // The older members could not apply this command.
                let file = fixture.cluster.dir().join("settings.toml");
                std::fs::write(&file, "keep.age = '2h'\npack.hours = '1-2'").expect("write a file");
                let file = file.to_str().expect("a path in UTF-8");
                assert_eq!(fixture.cluster.ctl(&["config", "apply", file]).code, Some(1));
                let left = fixture.cluster.ctl(&["config", "diff", file]).done().json();
                assert_eq!(left["differences"].as_array().map(Vec::len), Some(2), "{left}");
            }
            2 => {
                let last = fixture.cluster.index(order[1].as_str().expect("a name"));
                work_under(&mut fixture, last, &old);
            }
            _ => {}
        }
    }
    assert_eq!(allowed(&fixture.cluster)["order"], serde_json::json!([]));

    // The old version must read what only the new one has written: a generation, a Raft snapshot, and a command after
    // it.
    fixture.cluster.ctl(&["pack", "--wait"]).done();
    fixture.cluster.ctl(&["member", "set", "n2", "--priority", "7"]).done();
    fixture.cluster.ctl(&["config", "set", "durability", "all"]).done();
    fixture.cluster.ctl(&["config", "set", "durability", "majority"]).done();
    for i in 0..3 {
        fixture.cluster.wait_healthy();
        restart(&mut fixture, i, &old, PREVIOUS.0);
    }
    let mut status = Command::new(&old);
    status.args(["ctl", "status", "--check", "--node", &fixture.cluster.nodes[0].peer.to_string()]);
    fixture.cluster.wait_for("the old ctl to report a healthy cluster", |_| {
        status.output_in_time().expect("run the old ctl").status.success().then_some(())
    });
    fixture.finish();
}

#[test]
fn a_directory_of_a_newer_version_is_refused_and_not_changed() {
    let mut cluster = Cluster::start();
    cluster.wait_healthy();
    assert!(cluster.terminate(2).success());
    let data = cluster.nodes[2].data.clone();
    let identity = std::fs::read_to_string(data.join("identity.toml")).expect("read the identity");
    // A later format may have other fields. The first file is changed, and the second one not yet.
    let text = "format = 2\nfuture = true\n";
    let line = format!("{:08x}\t{}", crc32c(text.as_bytes()), text.replace('\n', "\t"));
    std::fs::write(data.join("identity.toml"), format!("{text}\n# not to be edited: {line}\n"))
        .expect("write the identity");
    let before = contents(&data);
    cluster.launch(2);
    assert!(!cluster.wait_ended(2).success());
    let log = cluster.nodes[2].log_text();
    assert!(log.contains("a newer version has changed the data directory to format 2"), "{log}");
    let rescue = cluster.ctl(&["rescue", "show", data.to_str().expect("a path in UTF-8")]);
    assert!(rescue.code == Some(1) && rescue.stderr.contains("format 2"), "{}", rescue.stderr);
    assert!(contents(&data) == before, "the refused directory was changed");

    let advice = log.split('`').rfind(|part| part.starts_with("packmaster ")).expect("a command");
    let shown = cluster.type_line(advice).stdout;
    assert!(shown.lines().any(|line| line.starts_with("n1") && line.ends_with(PRESENT)), "{shown}");
    std::fs::write(data.join("identity.toml"), identity).expect("write the identity");
    cluster.launch(2);
    cluster.wait_healthy();
    cluster.finish();
}

/// The files of a directory, without the lock, which names the last process.
fn contents(dir: &Path) -> std::collections::BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(dir).expect("list a directory").flatten();
    let files = entries.filter(|entry| entry.path().is_file() && entry.file_name() != "lock");
    files
        .map(|it| (it.file_name().display().to_string(), std::fs::read(it.path()).expect("read")))
        .collect()
}

/// CRC-32C (RFC 3720), bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    let bit = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit))
}

fn of_the_future(oldest: u32) -> Hello {
    let program_version = "9.0.0".into();
    Hello { protocol_version: oldest, protocol_newest: 9, program_version, ..Hello::default() }
}

fn exchange(stream: &mut TcpStream, hello: &Hello) -> Hello {
    let bytes = hello.encode_to_vec();
    stream.write_all(&[&(bytes.len() as u32).to_be_bytes(), &bytes[..]].concat()).expect("send");
    let mut len = [0; 4];
    stream.read_exact(&mut len).expect("read the length of a hello");
    let mut answer = vec![0; u32::from_be_bytes(len) as usize];
    stream.read_exact(&mut answer).expect("read a hello");
    Hello::decode(&answer[..]).expect("a hello")
}

#[test]
fn a_node_accepts_a_newer_program_only_if_they_share_a_protocol() {
    let cluster = Builder::default().nodes(1).start();
    let greet = |to: SocketAddr, oldest| {
        exchange(&mut connect_tcp(to).expect("connect"), &of_the_future(oldest))
    };
    assert_eq!(greet(cluster.nodes[0].peer, 1).refused, "");
    let refused = greet(cluster.nodes[0].peer, 8).refused;
    assert!(refused.contains("packmaster 9.0.0 with protocol versions 8 to 9"), "{refused}");
    assert!(refused.contains("packmaster ctl upgrade check"), "{refused}");
    cluster.finish();
}

#[test]
fn ctl_names_the_version_of_a_node_that_is_too_new() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            exchange(&mut stream, &of_the_future(8));
        }
    });
    let mut ctl = Command::new(packmaster());
    let output =
        ctl.args(["ctl", "status", "--timeout", "2s", "--node", &address]).output_in_time();
    let output = output.expect("run ctl");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("packmaster 9.0.0 with"), "{said}");
}
