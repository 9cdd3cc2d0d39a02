//! The addresses at which a node listens for Durus clients: several at once, Unix sockets with their permissions, IPv6,
//! and sockets that systemd has opened. Also tests what stops a node, and what it says if it cannot listen.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, connect_tcp};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::wait;
use cluster_tests::{python, stock};

/// A stock client increments a number through this address, and returns it.
fn count(address: &str) -> u64 {
    python::run("address.py", &[address])["n"].as_u64().expect("the result has a number")
}

fn single(listen: &[&str]) -> Builder {
    let list = listen.iter().map(|address| format!("{address:?}")).collect::<Vec<_>>().join(", ");
    Builder::default().nodes(1).set(&format!("listen.durus=[{list}]"))
}

fn socket(dir: &Path) -> PathBuf {
    dir.join("durus.sock")
}

#[test]
fn all_listen_addresses_serve_the_same_database() {
    let dir = tempfile::tempdir().expect("make a directory");
    let path = socket(dir.path());
    let path = path.to_str().expect("a path in UTF-8");
    let name = format!("@pm-listeners-{}", std::process::id());
    // This socket is in the way, as if a killed process had left it.
    drop(UnixListener::bind(path).expect("make a socket"));
    let ports = cluster_tests::ports::Ports::reserve();
    let dual = format!("[::]:{}", ports.port(0));
    let mut cluster = single(&[&dual, path, &name]).set("listen.unix.umask=0117").start();
    let addresses = [format!("127.0.0.1:{}", ports.port(0)), format!("[::1]:{}", ports.port(0))];
    let addresses = [&addresses[0], &addresses[1], path, &name];
    for (n, address) in (1..).zip(addresses) {
        assert_eq!(count(address), n, "{address}");
    }
    let there = fs::symlink_metadata(path).expect("read the mode of the socket");
    assert_eq!(there.mode() & 0o777, 0o660);
    let log = cluster.nodes[0].log_text();
    for listener in [&dual, path, &name] {
        assert!(
            log.contains(&format!("listening for Durus clients, listener: {listener}")),
            "{log}"
        );
    }
    // A log line about a client names the client and the listener.
    let nonsense = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); s.send(b'?'); \
        s.recv(1)";
    let mut python = Command::new(stock::python());
    assert!(python.args(["-c", nonsense, path]).status_in_time().expect("run python").success());
    cluster.wait_for("a line about the invalid command", |cluster| {
        let log = cluster.nodes[0].log_text();
        let line = log.lines().find(|line| line.contains("unknown command byte 0x3f"))?;
        assert!(
            line.contains("from: process ") && line.contains(&format!("listener: {path}")),
            "{line}"
        );
        Some(())
    });
    // A killed node leaves its socket, the next process replaces it, and a clean stop removes it.
    cluster.kill(0);
    assert!(fs::symlink_metadata(path).is_ok_and(|there| there.file_type().is_socket()));
    cluster.launch(0);
    cluster.wait_healthy();
    assert_eq!(count(path), 5);
    cluster.finish();
    assert!(fs::symlink_metadata(path).is_err(), "a clean stop must remove the socket");
}

/// Clients such as `nc -N` end their side of the connection after their last command. They must still get all answers.
/// (Regression: they got no answer, or only a part of a bulk load.)
#[test]
fn a_client_that_has_ended_its_side_gets_all_answers() {
    let cluster = Cluster::start();
    let root = [0; 8];
    for node in &cluster.nodes {
        let address = format!("127.0.0.1:{}", node.durus.port());
        count(&address);
        let ask = |question: &[u8]| {
            let mut stream = connect_tcp(node.durus).expect("connect");
            stream.write_all(question).expect("send the commands");
            stream.shutdown(Shutdown::Write).expect("end this side of the connection");
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).expect("read all answers");
            answer
        };
        assert_eq!(ask(b"S").len(), 4);
        let record = ask(&[b"L", &root[..]].concat());
        assert!(record.starts_with(b"O") && record.len() > 13, "{record:?}");
        let times = 50_000;
        let many = [b"B", &(times as u32).to_be_bytes()[..], &root.repeat(times)].concat();
        assert!(ask(&many) == record.repeat(times), "the bulk load is incomplete");
        // An incomplete command is ignored.
        assert_eq!(ask(&[b"S", &b"L\0\0"[..]].concat()).len(), 4);
    }
    cluster.finish();
}

#[test]
fn a_cluster_works_with_ipv6_addresses() {
    let cluster = Builder::default().ipv6().start();
    for (n, node) in (1..).zip(&cluster.nodes) {
        assert_eq!(count(&node.durus.to_string()), n);
    }
    let mut page = connect_tcp(cluster.nodes[0].http).expect("connect to the HTTP port");
    std::io::Write::write_all(&mut page, b"GET /health HTTP/1.0\r\n\r\n").expect("send a request");
    let mut answer = String::new();
    std::io::Read::read_to_string(&mut page, &mut answer).expect("read the answer");
    assert!(answer.starts_with("HTTP/1.0 200"), "{answer}");
    cluster.wait_level();
    cluster.finish();
}

/// A program that starts packmaster as systemd does with socket activation. Sockets are a port of 127.0.0.1,
/// `[::1]:PORT`, a path or `@NAME`. After a `!`, the socket does not listen. `pid` is the process for which they are
/// meant, if it is not packmaster.
fn activated_as(sockets: &[String], pid: Option<u32>) -> Command {
    const AS_SYSTEMD: &str = r#"
import os, socket, sys
listeners = []
pid, count = sys.argv[1], int(sys.argv[2])
for address in sys.argv[3:3 + count]:
    listens, address = address[0] != '!', address.lstrip('!')
    if address[0] in '/@':
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(address.replace('@', '\0'))
    else:
        six = address.startswith('[')
        listener = socket.socket(socket.AF_INET6 if six else socket.AF_INET)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(('::1' if six else '127.0.0.1', int(address.rpartition(':')[2])))
    if listens:
        listener.listen(100)
    listeners.append(os.dup(listener.fileno()))
for number, fd in enumerate(listeners):
    os.dup2(fd, 100 + number, inheritable=False)
for number in range(count):
    os.dup2(100 + number, 3 + number, inheritable=True)
os.environ['LISTEN_FDS'] = str(count)
os.environ['LISTEN_PID'] = pid or str(os.getpid())
os.execv(sys.argv[3 + count], sys.argv[3 + count:])
"#;
    let mut command = Command::new(stock::python());
    let pid = pid.map_or(String::new(), |pid| pid.to_string());
    command
        .args(["-c", AS_SYSTEMD, &pid, &sockets.len().to_string()])
        .args(sockets)
        .arg(packmaster());
    command
}

pub fn activated(sockets: &[String]) -> Command {
    activated_as(sockets, None)
}

#[test]
fn sockets_from_systemd_replace_the_configured_ones() {
    let dir = tempfile::tempdir().expect("make a directory");
    let path = socket(dir.path()).to_str().expect("a path in UTF-8").to_string();
    let mut cluster = Builder::default().nodes(1).prepare();
    // The node does not use its configured port, so systemd may pass that one.
    let port = cluster.nodes[0].durus.port().to_string();
    cluster.launch_by(0, activated(&[port.clone(), path.clone()]));
    cluster.wait_healthy();
    assert_eq!(count(&format!("127.0.0.1:{port}")), 1);
    assert_eq!(count(&path), 2);
    let log = cluster.nodes[0].log_text();
    assert!(log.contains("listener: systemd's socket 1 (127.0.0.1:"), "{log}");
    assert!(log.contains(&format!("listener: systemd's socket 2 ({path})")), "{log}");
    cluster.finish();
    assert!(fs::symlink_metadata(&path).is_ok(), "the node must not remove systemd's socket");
}

#[test]
fn systemd_may_pass_ipv6_and_abstract_sockets() {
    let mut cluster = Builder::default().nodes(1).prepare();
    let port = cluster.nodes[0].durus.port();
    let (six, name) = (format!("[::1]:{port}"), format!("@pm-activated-{}", std::process::id()));
    cluster.launch_by(0, activated(&[six.clone(), name.clone()]));
    cluster.wait_healthy();
    assert_eq!(count(&six), 1);
    assert_eq!(count(&name), 2);
    let log = cluster.nodes[0].log_text();
    for (number, listener) in [(1, &six), (2, &name)] {
        let said = format!("listener: systemd's socket {number} ({listener})");
        assert!(log.contains(&said), "{said} is not in {log}");
    }
    cluster.finish();
}

/// A process inherits these variables from the one that started it, so they may be meant for another process.
#[test]
fn sockets_for_another_process_are_ignored() {
    let dir = tempfile::tempdir().expect("make a directory");
    let path = socket(dir.path()).to_str().expect("a path in UTF-8").to_string();
    let mut cluster = Builder::default().nodes(1).prepare();
    cluster.launch_by(0, activated_as(&[path], Some(std::process::id())));
    cluster.wait_healthy();
    assert_eq!(
        count(&cluster.nodes[0].durus.to_string()),
        1,
        "the node must use its configured port"
    );
    assert!(!cluster.nodes[0].log_text().contains("systemd's socket"));
    cluster.finish();
}

#[test]
fn a_socket_from_systemd_that_does_not_listen_is_refused() {
    let dir = tempfile::tempdir().expect("make a directory");
    let path = socket(dir.path()).to_str().expect("a path in UTF-8").to_string();
    let mut cluster = Builder::default().nodes(1).prepare();
    let port = cluster.nodes[0].durus.port().to_string();
    cluster.launch_by(0, activated(&[port, format!("!{path}")]));
    let status = cluster.wait_ended(0);
    let log = cluster.nodes[0].log_text();
    let said =
        log.contains("socket 2 passed by systemd is a connection") && log.contains("Accept=no");
    assert!(!status.success() && said, "{status}: {log}");
}

/// Checks that a node with these settings does not start, and that its log has this text.
fn refused(settings: &[String], said: &str) {
    let mut builder = Builder::default().nodes(1);
    for setting in settings {
        builder = builder.set(setting);
    }
    let mut cluster = builder.prepare();
    cluster.launch(0);
    let status = cluster.wait_ended(0);
    let log = cluster.nodes[0].log_text();
    assert!(!status.success() && log.contains(said), "{status}: {log}");
}

#[test]
fn the_log_says_why_a_node_cannot_listen_and_what_to_do() {
    let dir = tempfile::tempdir().expect("make a directory");
    let at = |name: &str| format!("listen.durus={}", dir.path().join(name).display());
    fs::write(dir.path().join("precious"), "data").expect("write a file");
    refused(&[at("precious")], "exists but is not a socket: move it away");
    assert_eq!(fs::read(dir.path().join("precious")).expect("read the file"), b"data");
    let _held = UnixListener::bind(dir.path().join("held")).expect("listen");
    refused(&[at("held")], "another process listens on it: stop that process");
    refused(&[at("no/such/place")], "its directory does not exist: create it");
    let owner = "listen.unix.owner=no-such-user".to_string();
    refused(&[at("new"), owner], "there is no user \"no-such-user\" on this machine");
    let held = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    let held = held.local_addr().expect("read the address");
    refused(&[format!("listen.durus={held}")], "stop the process that uses it");
    refused(&["listen.http=192.0.2.1:80".into()], "(listen.http)");
}

/// `durus -s --stop` sends a command to stop, and then waits until the server no longer answers. A node obeys only with
/// `limits.allow_quit`.
#[test]
fn durus_stop_works_only_with_allow_quit() {
    let stop = |cluster: &Cluster| {
        let port = cluster.nodes[0].durus.port().to_string();
        let mut stop = Command::new(stock::python());
        stop.args(["-m", "durus", "-s", "--stop", "--port", &port]).stdout(Stdio::null());
        stop.stderr(Stdio::null()).status_in_time().expect("run a stock stop").success()
    };
    let mut cluster = Builder::default().nodes(1).set("limits.allow_quit=true").start();
    count(&cluster.nodes[0].durus.to_string());
    assert!(stop(&cluster));
    let status = cluster.wait_ended(0);
    assert!(status.success(), "{status}");
    cluster.launch(0);
    cluster.wait_healthy();
    assert_eq!(count(&cluster.nodes[0].durus.to_string()), 2);
    cluster.finish();

    let cluster = Builder::default().nodes(1).start();
    let mut bystander = Client::connect(cluster.nodes[0].durus).expect("connect");
    let mut quitter = Client::connect(cluster.nodes[0].durus).expect("connect");
    quitter.send(b"Q").expect("send");
    assert!(quitter.is_closed_soon());
    bystander.sync().expect("the other client can continue");
    cluster.wait_logged(0, "limits.allow_quit", 1);
    cluster.finish();
}

/// The two commands of a new user, in place of `durus -s --file F --port P`.
#[test]
fn config_single_replaces_a_stock_server() {
    let dir = tempfile::tempdir().expect("make a directory");
    let ports = cluster_tests::ports::Ports::reserve();
    let file = dir.path().join("site.durus");
    let port = ports.port(0);
    let theirs = stock::Server::start(&file, port);
    assert_eq!(count(&theirs.address.to_string()), 1);
    drop(theirs);
    let before = fs::read(&file).expect("read the stock file");
    let mut config = Command::new(packmaster());
    config.args(["config", "single", "--allow-quit", "--file"]).arg(&file);
    config.args(["--port", &port.to_string()]);
    for (option, index) in [("--peer", 1), ("--http", 2)] {
        config.arg(option).arg(format!("127.0.0.1:{}", ports.port(index)));
    }
    let printed = config.output_in_time().expect("print a configuration");
    assert!(printed.status.success(), "{}", String::from_utf8_lossy(&printed.stderr));
    let toml = dir.path().join("packmaster.toml");
    fs::write(&toml, &printed.stdout).expect("write the configuration");
    let mut node = Command::new(packmaster());
    node.args(["node", "--config"]).arg(&toml).stderr(Stdio::null());
    let mut node = Running::start(&mut node);
    wait::until("the node to listen", || TcpStream::connect(("127.0.0.1", port)).ok());
    assert_eq!(count(&format!("127.0.0.1:{port}")), 2, "the node must continue the stock database");
    let mut stop = Command::new(stock::python());
    stop.args(["-m", "durus", "-s", "--stop", "--port", &port.to_string()]);
    assert!(stop.stderr(Stdio::null()).status_in_time().expect("run a stock stop").success());
    node.status_in_time().expect("the node stops");
    assert_eq!(fs::read(&file).expect("read the stock file"), before, "the stock file was changed");
    // Stock Durus must be able to serve the node's file afterwards.
    let theirs = stock::Server::start(&dir.path().join("site.packmaster/current.durus"), port);
    assert_eq!(count(&theirs.address.to_string()), 3);
}

#[test]
fn addresses_that_are_not_listed_cannot_connect() {
    let cluster = Builder::default()
        .nodes(1)
        .set("listen.allow.durus=[\"10.0.0.0/8\"]")
        .set("listen.allow.http=[\"127.0.0.0/8\"]")
        .start();
    assert!(Client::connect(cluster.nodes[0].durus).is_err(), "the connection is closed at once");
    let denied = |port: &str| {
        cluster.metric(0, &format!("packmaster_denied_connections_total{{port=\"{port}\"}}"))
    };
    assert_eq!((denied("durus"), denied("http")), (Some(1), Some(0)));
    cluster.finish();
}
