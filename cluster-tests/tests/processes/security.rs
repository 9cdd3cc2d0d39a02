//! Who may speak on the peer port: clusters with TLS and stock clients, and everybody who must be refused, with the
//! reason.

mod attacks;
mod certificates;
pub mod forged_numbers;
pub mod fuzz_corpus;
pub mod garbage_input;
pub mod host_socket;
pub mod strangers;

use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Committed, connect_tcp, record};
use cluster_tests::cluster::{Builder, Certificates, Cluster};
use cluster_tests::load::Load;
use cluster_tests::permit;
use cluster_tests::python;
use cluster_tests::wait::LIMIT;
use packmaster_proto::control::{Hello, Lane};
use packmaster_server::security::{Credentials, Role, Stream};
use prost::Message;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::support::common::typed;

/// Somebody at the peer port, what it says first, and what it has to hear.
struct Attack {
    what: &'static str,
    tls: bool,
    certificate: Option<PathBuf>,
    hello: Hello,
    /// A part of the refusal, or of the error of TLS.
    refusal: &'static str,
}

fn hello(node: u64) -> Hello {
    Hello {
        cluster: "test".into(),
        node,
        boot: 77,
        disk_uuid: vec![7; 16].into(),
        lane: Lane::Control.into(),
        ..packmaster_core::versions::hello()
    }
}

/// Runs all attacks against one node. Returns what each of them has heard.
fn attack(port: u16, attacks: &[Attack]) -> Vec<String> {
    let attempts: Vec<Value> = attacks
        .iter()
        .map(|attack| {
            let body = attack.hello.encode_to_vec();
            let mut frame = u32::try_from(body.len()).expect("short").to_be_bytes().to_vec();
            frame.extend(body);
            let send: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
            let mut attempt = json!({"port": port, "tls": attack.tls, "send": send});
            if let Some(directory) = &attack.certificate {
                attempt["cert"] = json!(directory.join("cert.pem"));
                attempt["key"] = json!(directory.join("key.pem"));
            }
            attempt
        })
        .collect();
    let heard = python::run("strangers.py", &[&json!(attempts).to_string()]);
    heard["answers"].as_array().expect("a list").iter().map(told).collect()
}

fn told(heard: &Value) -> String {
    let Some(answer) = heard["answer"].as_str() else {
        return heard["error"].as_str().expect("an error").to_owned();
    };
    let bytes: Vec<u8> = (0..answer.len() / 2)
        .map(|at| u8::from_str_radix(&answer[2 * at..2 * at + 2], 16).expect("hexadecimal"))
        .collect();
    let hello = Hello::decode(bytes.as_slice()).expect("a hello");
    let knows_members = !hello.members.is_empty();
    if hello.refused.is_empty() {
        format!("accepted, and told the members: {knows_members}")
    } else {
        hello.refused
    }
}

#[test]
fn a_cluster_with_tls_works_and_refuses_everybody_else() {
    let mut cluster = Builder::default().tls().start();
    let certs = Certificates::open(&cluster.dir().join("certs"));
    let mut load = Load::start(&cluster, false);

    // The master is killed, and clients of the others continue.
    let old = cluster.master();
    cluster.kill(old);
    let since = cluster_tests::clock::monotonic();
    load.expect_commits(&cluster, since);
    cluster.launch(old);
    cluster.wait_healthy();

    // Somebody with the same names, but another authority.
    let evil = Certificates::make(&cluster.dir().join("evil"));
    let other = Certificates::make_for(&cluster.dir().join("other"), "other");
    let attacks = [
        Attack {
            what: "without TLS, as ctl",
            tls: false,
            certificate: None,
            hello: hello(0),
            refusal: "this node accepts only connections with TLS and a certificate",
        },
        Attack {
            what: "without TLS, as a member",
            tls: false,
            certificate: None,
            hello: hello(2),
            refusal: "this node accepts only connections with TLS and a certificate",
        },
        Attack {
            what: "without a certificate",
            tls: true,
            certificate: None,
            hello: hello(0),
            refusal: "certificate required",
        },
        Attack {
            what: "another authority",
            tls: true,
            certificate: Some(evil.issue(Role::Node, "n2")),
            hello: hello(2),
            refusal: "unknown ca",
        },
        Attack {
            what: "another cluster",
            tls: true,
            certificate: Some(other.issue(Role::Node, "n2")),
            hello: hello(2),
            refusal: "unknown ca",
        },
        Attack {
            what: "another member's certificate",
            tls: true,
            certificate: Some(certs.issue(Role::Node, "n3")),
            hello: hello(2),
            refusal: "its certificate is that of node n3 of cluster test, not of node n2 of cluster test",
        },
        Attack {
            what: "an administrator as a member",
            tls: true,
            certificate: Some(certs.issue(Role::Admin, "n2")),
            hello: hello(2),
            refusal: "its certificate is that of admin n2 of cluster test, not of node n2",
        },
        Attack {
            what: "a member as an administrator",
            tls: true,
            certificate: Some(certs.issue(Role::Node, "n2")),
            hello: hello(0),
            refusal: "that of node n2 of cluster test, not of an administrator",
        },
    ];
    let heard = attack(cluster.nodes[0].peer.port(), &attacks);
    for (attack, heard) in attacks.iter().zip(&heard) {
        println!("{}: {heard}", attack.what);
        assert!(heard.contains(attack.refusal), "{}: {heard}", attack.what);
    }
    cluster.wait_logged(0, "its certificate is that of node n3", 1);

    roles(&mut cluster, &certs);
    load.finish(&cluster);
    cluster.finish();
}

fn roles(cluster: &mut Cluster, certs: &Certificates) {
    let admin = cluster.certificate.take();
    let refused = cluster.ctl(&["status"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("--tls DIR or in PACKMASTER_TLS"), "{refused:?}");

    cluster.certificate = Some(certs.issue(Role::Viewer, "vera"));
    let slave = cluster.nodes[(cluster.master() + 1) % 3].name.clone();
    let refused = cluster.ctl(&["promote", &slave]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    let wanted = "vera has the role viewer, but promote needs the role operator";
    assert!(refused.stderr.contains(wanted), "{refused:?}");
    cluster.ctl(&["history"]).done();
    let replicate = format!("replicate -s node:{} -d", cluster.nodes[0].peer);
    for command in ["ctl backup", &replicate] {
        let copy = cluster.dir().join("vera.durus");
        let refused = cluster.type_line(&format!("packmaster {command} '{}'", copy.display()));
        assert_eq!(refused.stderr.matches("needs the role operator").count(), 1, "{refused:?}");
        assert!(
            refused.code == Some(1) && !refused.stderr.contains("--allow-stale"),
            "{refused:?}"
        );
    }

    cluster.certificate = Some(certs.issue(Role::Operator, "oskar"));
    cluster.ctl(&["promote", &slave]).done();
    let history = cluster.ctl(&["history"]).done().stdout;
    assert!(
        history.contains("\"oskar from 127.0.0.1\""),
        "the history has the name of the certificate: {history}"
    );
    let copy = cluster.dir().join("copy.durus");
    cluster.ctl(&["backup", copy.to_str().expect("UTF-8")]).done();
    let refused = cluster.ctl(&["member", "remove", &slave]);
    assert!(refused.stderr.contains("member remove needs the role admin"), "{refused:?}");
    for words in [
        &["undo", "1"][..],
        &["restore", "--at-seq", "1", "--dry-run"],
        &["config", "set", "archive.url", "/archive"],
    ] {
        let refused = cluster.ctl(words);
        assert!(refused.stderr.contains("needs the role admin"), "{refused:?}");
    }
    cluster.certificate = admin;
}

/// The commands of deploy/guides/security.md for other authorities, and another administrator.
fn with_openssl(dir: &Path) {
    let guide = include_str!("../../../deploy/guides/security.md");
    let script = guide.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next());
    let script = script.expect("the guide has a script").replace("shop", "test");
    let script = script + "certify bob spiffe://test/viewer/bob clientAuth\n";
    let done = Command::new("sh").args(["-e", "-c", &script]).current_dir(dir).output_in_time();
    let done = done.expect("run a shell");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn certificates_of_openssl_alone_are_accepted() {
    let mut cluster = Builder::default().prepare();
    let dir = cluster.dir().join("openssl");
    fs::create_dir(&dir).expect("make a directory");
    with_openssl(&dir);
    for i in 0..3 {
        let certificate = dir.join(&cluster.nodes[i].name);
        cluster.protect_with(i, &certificate, "tls");
        cluster.launch(i);
    }
    cluster.certificate = Some(dir.join("ann"));
    cluster.wait_healthy();
    let slave = cluster.nodes[(cluster.master() + 1) % 3].name.clone();
    cluster.ctl(&["promote", &slave]).done();

    // The revocation list of another authority.
    typed(&cluster, &format!("cd openssl && {REVOKE}"));
    cluster.wait_for("the administrator to be refused", |cluster| {
        cluster.ctl(&["status"]).stderr.contains("was revoked").then_some(())
    });
    cluster.certificate = Some(dir.join("bob"));
    cluster.wait_healthy();
    cluster.finish();
}

/// Revokes the certificate of ann with openssl.
const REVOKE: &str = r#"
touch index.txt && echo 01 >crlnumber
printf '[ca]\ndefault_ca=it\n[it]\ndatabase=index.txt\ncrlnumber=crlnumber\n' >ca.conf
printf 'default_md=sha256\ndefault_crl_days=30\n' >>ca.conf
authority="openssl ca -config ca.conf -cert ca.pem -keyfile ca.key"
$authority -revoke ann/cert.pem && $authority -gencrl -out crl.pem
for node in n1 n2 n3; do cp crl.pem $node/; done"#;

#[test]
#[ignore = "the long run"]
fn long_run_a_running_cluster_changes_to_tls_node_by_node() {
    let mut cluster = Builder::default().shipped_timing().start();
    let certs = Certificates::make(&cluster.dir().join("certs"));
    let admin = certs.issue(Role::Admin, "tester");
    let load = Load::start(&cluster, false);
    for mode in ["both", "tls"] {
        for i in 0..3 {
            cluster.protect(i, &certs, mode);
            assert!(cluster.terminate(i).success());
            cluster.launch(i);
            cluster.wait_healthy();
        }
        cluster.certificate = Some(admin.clone());
        cluster.wait_healthy();
    }
    load.finish(&cluster);
    cluster.certificate = None;
    assert_eq!(cluster.ctl(&["status"]).code, Some(1), "all nodes require TLS now");
    cluster.certificate = Some(admin);
    cluster.finish();
}

/// How often nodes have lost a control connection.
pub fn lost_connections(cluster: &Cluster) -> usize {
    let lost = |text: &str| {
        text.matches("connection lost").count() + text.matches("connection has closed").count()
    };
    cluster.nodes.iter().map(|node| lost(&node.log_text())).sum()
}

#[test]
#[ignore = "the long run"]
fn long_run_renewed_certificates_are_used_without_losing_a_connection() {
    let cluster = Builder::default().tls().start();
    let load = Load::start(&cluster, true);
    let before = lost_connections(&cluster);
    typed(&cluster, "cp certs/node-n2/cert.pem old.pem");
    for node in &cluster.nodes {
        typed(&cluster, &format!("packmaster cert renew {} --days 400", node.name));
    }
    let days = |cluster: &Cluster| -> Option<Vec<i64>> {
        let nodes = cluster.try_status().ok()?.nodes;
        nodes.iter().map(|node| Some(node.certificate.as_ref()?.days_left)).collect()
    };
    cluster.wait_for("the nodes to use the new certificates", |cluster| {
        (days(cluster)? == [399; 3]).then_some(())
    });

    // Files that cannot be used change nothing.
    typed(&cluster, "echo nonsense >certs/node-n1/cert.pem");
    let check = cluster.wait_for("the status to name the invalid file", |cluster| {
        let status = cluster.try_status().ok()?;
        assert_eq!(days(cluster)?, [399; 3]);
        let named =
            status.summary.contains("the certificate of n1 cannot be replaced by the changed");
        status.next.into_iter().find(|line| named && line.starts_with("packmaster config check"))
    });
    let checked = cluster.type_line(&check);
    assert!(checked.stderr.contains("node-n1/cert.pem"), "{check}: {checked:?}");
    typed(&cluster, "packmaster cert node n1 --days 400");
    cluster.wait_healthy();
    assert_eq!(lost_connections(&cluster), before, "connections stay open");

    // The open connections began with the old certificate. New ones have the new certificate.
    let told = typed(&cluster, "packmaster cert revoke old.pem");
    assert!(told.contains("node n2 of cluster test: 1 certificate is revoked"), "{told}");
    cluster.wait_for("the connections with it to end", |cluster| {
        cluster.nodes[0].log_text().contains("its certificate was revoked").then_some(())
    });
    cluster.wait_healthy();
    load.finish(&cluster);
    cluster.finish();
}

/// A connection of an administrator to node `i`, after the hellos.
fn admin_connection(cluster: &Cluster, i: usize, certificate: &Path) -> Stream {
    let credentials = Credentials::load(Some(certificate)).expect("read a certificate");
    let peer = cluster.nodes[i].peer;
    let stream = connect_tcp(peer).expect("connect");
    let mut stream = credentials.connect(&peer.to_string(), stream).expect("shake hands");
    let body = hello(0).encode_to_vec();
    let mut frame = u32::try_from(body.len()).expect("short").to_be_bytes().to_vec();
    frame.extend(body);
    stream.write_all(&frame).expect("send a hello");
    let mut len = [0; 4];
    stream.read_exact(&mut len).expect("hear a hello");
    let mut answer = vec![0; u32::from_be_bytes(len) as usize];
    stream.read_exact(&mut answer).expect("hear a hello");
    assert_eq!(Hello::decode(&answer[..]).expect("a hello").refused, "");
    stream
}

/// Whether the node ends this connection within `limit`.
fn ends_within(stream: &mut Stream, limit: Duration) -> bool {
    stream.set_read_timeout(limit).expect("set a timeout");
    let has_waited = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut);
    stream.read_exact(&mut [0]).is_err_and(|error| !has_waited(error.kind()))
}

#[test]
#[ignore = "the long run"]
fn long_run_a_revoked_administrator_and_a_revoked_member_are_cut_off() {
    let mut cluster = Builder::default().shipped_timing().tls().start();
    let certs = Certificates::open(&cluster.dir().join("certs"));
    let (ann, vera) = (certs.issue(Role::Admin, "ann"), certs.issue(Role::Viewer, "vera"));
    let short = certs.issue_for(Role::Admin, "short", Duration::from_secs(20));
    let mut open = [&ann, &vera, &short].map(|it| admin_connection(&cluster, 0, it));
    typed(&cluster, "packmaster cert revoke ann");
    assert!(ends_within(&mut open[0], LIMIT), "a revoked administrator stays connected");
    assert!(ends_within(&mut open[2], LIMIT), "an expired administrator stays connected");
    assert!(
        !ends_within(&mut open[1], Duration::from_secs(10)),
        "another administrator is disconnected"
    );
    let tester = cluster.certificate.replace(ann);
    // The certificate's own directory has the list as well.
    let refused = cluster.ctl(&["status"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("was revoked"), "{refused:?}");
    let stolen = cluster.dir().join("certs/admin-ann/crl.pem");
    fs::remove_file(stolen).expect("remove the list");
    let refused = cluster.ctl(&["status"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("was revoked"), "{refused:?}");
    cluster.certificate = tester;

    let load = Load::start(&cluster, false);
    let master = cluster.master();
    let slave = cluster.nodes[(master + 1) % 3].name.clone();
    typed(&cluster, &format!("packmaster cert revoke {slave}"));
    cluster.wait_for("the revoked member to be cut off", |cluster| {
        let status = cluster.try_status_of(master).ok()?;
        (!status.node(&slave).answering).then_some(())
    });
    load.wait_for_commits(&cluster, cluster_tests::clock::monotonic());
    typed(&cluster, &format!("packmaster cert renew {slave}"));
    cluster.wait_healthy();
    load.finish(&cluster);
    cluster.finish();
}

/// Copies files to the node's directory, and waits until the node uses them.
fn replace_files(cluster: &Cluster, i: usize, copy: &str) {
    let node = &cluster.nodes[i];
    let used = || node.log_text().matches("use the changed files of the certificate").count();
    let before = used();
    typed(cluster, &format!("cp {copy} certs/node-{}/", node.name));
    kill_process(node.pid().expect("it runs"), Signal::HUP).expect("send SIGHUP");
    cluster.wait_for("the node to use the new files", |_| (used() > before).then_some(()));
}

/// The steps of deploy/guides/security.md.
#[test]
#[ignore = "the long run"]
fn long_run_the_authority_changes_node_by_node_while_clients_commit() {
    let mut cluster = Builder::default().tls().start();
    let (old, load) = (cluster.certificate.clone(), Load::start(&cluster, false));
    typed(&cluster, "packmaster cert --dir new init test");
    typed(&cluster, "mkdir both && cat certs/ca.pem new/ca.pem >both/ca.pem");
    typed(&cluster, "cp both/ca.pem certs/admin-tester/");
    (0..3).for_each(|i| replace_files(&cluster, i, "both/ca.pem"));
    for i in 0..3 {
        let name = cluster.nodes[i].name.clone();
        typed(&cluster, &format!("packmaster cert --dir new node {name}"));
        replace_files(&cluster, i, &format!("new/node-{name}/cert.pem new/node-{name}/key.pem"));
        cluster.wait_healthy();
    }
    typed(&cluster, "packmaster cert --dir new admin tester --role admin");
    cluster.certificate = Some(cluster.dir().join("new/admin-tester"));
    cluster.wait_healthy();
    (0..3).for_each(|i| replace_files(&cluster, i, "new/ca.pem"));
    // Connections that began with the old certificates are replaced.
    cluster.wait_for("the old authority to count no longer", |cluster| {
        let log = cluster.nodes[0].log_text();
        log.contains("its certificate was not issued by a trusted CA").then_some(())
    });
    cluster.wait_healthy();
    let new = std::mem::replace(&mut cluster.certificate, old);
    let refused = cluster.ctl(&["status"]);
    assert!(
        refused.code != Some(0) && refused.stderr.contains("a CA that it trusts"),
        "{refused:?}"
    );
    cluster.certificate = new;
    load.finish(&cluster);
    cluster.finish();
}

/// Otherwise a cluster whose certificates were made on one day would stop at once.
#[test]
#[ignore = "the long run"]
fn long_run_an_expired_member_keeps_its_connections() {
    permit::take();
    let mut cluster = Builder::default().tls().start();
    let certs = Certificates::open(&cluster.dir().join("certs"));
    let slave = (cluster.master() + 1) % 3;
    let name = cluster.nodes[slave].name.clone();
    assert!(cluster.terminate(slave).success());
    // The member becomes healthy only if it has connected before its certificate expires.
    let certificate = certs.issue_for(Role::Node, &name, Duration::from_secs(20));
    cluster.launch(slave);
    cluster.wait_healthy();
    let load = Load::start(&cluster, true);

    let before = lost_connections(&cluster);
    let renew = cluster.wait_for("the status to say that it has expired", |cluster| {
        let status = cluster.try_status().ok()?;
        let told = status.summary.contains(&format!("the certificate of {name} has expired"));
        let told = told && status.nodes.iter().all(|node| node.in_step);
        status.next.into_iter().find(|line| told && line.starts_with("packmaster cert renew"))
    });
    // Longer than the interval in which connections are checked.
    thread::sleep(Duration::from_secs(12));
    assert_eq!(lost_connections(&cluster), before, "connections stay open");
    let expired = Attack {
        what: "an expired member",
        tls: true,
        certificate: Some(certificate),
        hello: hello(slave as u64 + 1),
        refusal: "certificate expired",
    };
    let master = cluster.nodes[cluster.master()].peer.port();
    let heard = attack(master, &[expired]);
    assert!(heard[0].contains("certificate expired"), "{heard:?}");
    typed(&cluster, &renew);
    cluster.wait_healthy();
    assert_eq!(lost_connections(&cluster), before, "connections stay open");
    load.finish(&cluster);
    cluster.finish();
}

#[test]
fn an_open_peer_port_needs_a_decision() {
    let mut cluster = Builder::default().nodes(1).prepare();
    let open = format!("listen.peer=0.0.0.0:{}", cluster.nodes[0].peer.port());
    let config = cluster.nodes[0].data.with_extension("toml");
    let ended = Command::new(packmaster())
        .args(["node", "--set", &open, "--config"])
        .arg(&config)
        .output_in_time()
        .expect("start a node");
    let told = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && told.contains("--set tls.mode=unprotected"), "{told}");
    cluster.set(&open);
    cluster.set("tls.mode=unprotected");
    cluster.launch(0);
    cluster.wait_for("the status to say so", |cluster| {
        let status = cluster.ctl(&["status"]);
        status.stdout.contains("unprotected").then_some(())
    });
    let mut client = Client::connect(cluster.nodes[0].durus).expect("connect");
    let oid = client.new_oids(1).expect("an oid")[0];
    let stored = client.commit(&[(oid, record(oid, b"x", &[]))]).expect("commit");
    assert_eq!(stored, Committed::Yes);
    cluster.finish();
}
