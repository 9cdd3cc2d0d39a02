//! `packmaster replicate` with real sources: a file that a stock server writes and packs, a cluster, and a file on
//! another host over SSH.
//!
//! A replica must have the bytes of its source, and stock Durus must read it.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Busy, Client, Committed, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use cluster_tests::wait;
use packmaster_sim::chaincheck;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::common::python;

/// Stores `count` entries, removes a third of them again, and returns the oids of eight objects that no test reads.
fn fill(storage: &str, count: usize) -> Vec<u64> {
    let oids = python(&format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.connection import Connection\n\
         from durus.file_storage import FileStorage\n\
         from durus.persistent_dict import PersistentDict\n\
         from durus.utils import str_to_int8\n\
         connection = Connection({storage})\n\
         root = connection.get_root()\n\
         for n in range({count}): root[n] = PersistentDict(n=n, text='x' * 200)\n\
         root['scratch'] = scratch = [PersistentDict() for n in range(8)]\n\
         connection.commit()\n\
         for n in range(0, {count}, 3): del root[n]\n\
         connection.commit()\n\
         print(*[str_to_int8(one._p_oid) for one in scratch])"
    ));
    oids.split(' ').map(|oid| oid.parse().expect("parse an oid")).collect()
}

fn make(file: &Path) -> Vec<u64> {
    fill(&format!("FileStorage({file:?})"), 3000)
}

/// The number of entries that stock Durus finds in the root of a file.
fn entries(file: &Path) -> usize {
    let script = format!(
        "from durus.file_storage import FileStorage\n\
         from durus.connection import Connection\n\
         root = Connection(FileStorage({file:?}, readonly=True)).get_root()\n\
         print(sum(1 for n in root if n != 'scratch' and root[n]['n'] == n))"
    );
    python(&script).parse().expect("parse a number")
}

pub fn replicate(args: &[&str]) -> Command {
    let mut command = Command::new(packmaster());
    command.arg("replicate").args(args).stdin(Stdio::null());
    command
}

pub fn run(args: &[&str]) -> (i32, String) {
    let Output { status, stdout, stderr } =
        replicate(args).output_in_time().expect("run packmaster");
    let text = [stdout, stderr].concat();
    (status.code().unwrap_or(-1), String::from_utf8(text).expect("text"))
}

pub fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Starts a command of `replicate` with `--follow`.
pub fn follow(mut command: Command, log: &Path) -> Running {
    let log = fs::OpenOptions::new().create(true).append(true).open(log).expect("open the log");
    command.arg("--follow").stdout(log.try_clone().expect("share the log")).stderr(log);
    Running::start(&mut command)
}

/// Waits until the replica equals its source. No client may write to the source any more.
#[track_caller]
pub fn wait_same(source: &Path, replica: &Path, log: &Path) {
    let read = |path: &Path| fs::read(path).unwrap_or_default();
    wait::until_ok("the replica to equal its source", || {
        let (wanted, found) = (read(source), read(replica));
        if found == wanted {
            return Ok(());
        }
        let log = fs::read_to_string(log).unwrap_or_default();
        Err(format!("it has {} of {} bytes\n{log}", found.len(), wanted.len()))
    });
}

#[track_caller]
fn wait_told(log: &Path, text: &str) {
    wait::until_ok(text, || {
        let log = fs::read_to_string(log).expect("read the log");
        log.find(text).ok_or(log)
    });
}

/// Waits until the file has more bytes than it has now.
#[track_caller]
fn wait_grown(file: &Path) {
    let len = || fs::metadata(file).map_or(0, |file| file.len());
    let before = len();
    wait::until(&format!("{} to grow", file.display()), || (len() > before).then_some(()));
}

/// Starts a client that changes these objects in turn, one in each commit.
fn busy(address: SocketAddr, oids: &[u64]) -> Busy {
    let mut client = Client::connect(address).expect("connect");
    let (oids, mut turn) = (oids.to_vec(), 0);
    Busy::start([move || {
        let oid = oids[turn % oids.len()];
        let data = format!("turn {turn}").into_bytes();
        let told = client.commit(&[(oid, record(oid, &data, &[]))]).expect("commit");
        assert_eq!(told, Committed::Yes);
        turn += 1;
        std::thread::sleep(Duration::from_millis(2));
    }])
}

#[test]
fn a_replica_follows_a_stock_server_through_kills_and_a_pack() {
    let dir = TempDir::new().expect("create a directory");
    let (site, copy) = (dir.path().join("site.durus"), dir.path().join("copy.durus"));
    let log = dir.path().join("log");
    let scratch = make(&site);
    let ports = Ports::reserve();
    let server = stock::Server::start(&site, ports.port(0));
    let args = ["-s", text(&site), "-d", text(&copy)];
    let (status, told) = run(&args);
    assert_eq!(status, 0, "{told}");
    assert!(told.contains("created"), "{told}");
    assert_eq!(entries(&copy), 2000);

    let writers = busy(server.address, &scratch);
    // At whatever point a follower is killed, the next one continues.
    for millis in [30, 100, 300, 700] {
        let follower = follow(replicate(&args), &log);
        std::thread::sleep(Duration::from_millis(millis));
        drop(follower);
        let (source, replica) = (fs::read(&site).expect("read"), fs::read(&copy).expect("read"));
        assert!(source.starts_with(&replica), "the replica is no prefix after a kill");
    }
    let _follower = follow(replicate(&args), &log);
    wait_grown(&copy);
    Client::connect(server.address).expect("connect").send(b"P").expect("ask for a pack");
    writers.finish();
    wait::until("the stock server to pack", || {
        dir.path().join("site.durus.prepack").exists().then_some(())
    });
    let writers = busy(server.address, &scratch);
    wait_grown(&site);
    writers.finish();
    wait_same(&site, &copy, &log);
    wait_told(&log, "was packed, and the replica has followed");
    assert_eq!(entries(&copy), 2000);
}

#[test]
fn a_replica_follows_a_cluster_through_a_pack_and_a_promote() {
    let cluster = Builder::default().prefer(0).start();
    let dir = TempDir::new().expect("create a directory");
    let (copy, log) = (dir.path().join("copy.durus"), dir.path().join("log"));
    let port = cluster.nodes[0].durus.port();
    let scratch = fill(&format!("ClientStorage(address=('127.0.0.1', {port}))"), 300);
    let source = format!("node:{}", cluster.nodes[1].peer);
    let args = ["-s", &source, "-d", text(&copy)];
    let _follower = follow(replicate(&args), &log);
    let writers = busy(cluster.nodes[2].durus, &scratch);
    cluster.ctl(&["pack", "--wait"]).done();
    // A majority suffices for the pack, and only a node in the new generation can be promoted.
    cluster.wait_healthy();
    cluster.ctl(&["promote", "n2"]).done();
    cluster.wait_for_commits(20);
    writers.finish();
    cluster.wait_level();
    wait_same(&cluster.nodes[1].file(), &copy, &log);
    assert!(chaincheck::check_file(&copy).generation() >= 2, "the replica missed the pack");
    let told = fs::read_to_string(&log).expect("read the log");
    assert!(!told.contains("diverged"), "{told}");
    assert_eq!(entries(&copy), 200);
    cluster.finish();
}

/// Runs `ctl backup` while clients commit. Each backup must be a valid file of the requested moment.
#[test]
fn a_backup_under_load_ends_with_the_requested_transaction() {
    let cluster = Cluster::start();
    let dir = TempDir::new().expect("create a directory");
    let (now, then) = (dir.path().join("now.durus"), dir.path().join("then.durus"));
    let port = cluster.nodes[0].durus.port();
    let scratch = fill(&format!("ClientStorage(address=('127.0.0.1', {port}))"), 30);
    let before = cluster.wait_level().nodes[0].seq;
    let writers = busy(cluster.nodes[0].durus, &scratch);
    cluster.wait_for_commits(20);
    cluster.ctl(&["backup", text(&now)]).done();
    cluster.ctl(&["backup", text(&then), "--at-seq", &before.to_string()]).done();
    writers.finish();
    assert!(chaincheck::check_file(&now).tip().seq > before, "no commits before the backup");
    assert_eq!(chaincheck::check_file(&then).tip().seq, before);
    assert_eq!((entries(&now), entries(&then)), (20, 20));
    cluster.finish();
}

#[test]
fn a_replica_of_another_database_is_refused_with_a_command() {
    let dir = TempDir::new().expect("create a directory");
    let path = |name: &str| dir.path().join(name);
    make(&path("a"));
    python(&format!(
        "from durus.file_storage import FileStorage\n\
         from durus.connection import Connection\n\
         connection = Connection(FileStorage({:?}))\n\
         connection.get_root()['other'] = 1\n\
         connection.commit()",
        path("b")
    ));
    let (a, b, copy) = (path("a"), path("b"), path("copy"));
    assert_eq!(run(&["-s", text(&a), "-d", text(&copy)]).0, 0);
    let before = fs::read(&copy).expect("read");
    let (status, told) = run(&["-s", text(&b), "-d", text(&copy)]);
    assert_eq!((status, fs::read(&copy).expect("read") == before), (5, true), "{told}");
    let next =
        told.lines().find_map(|line| line.strip_prefix("next: packmaster ")).expect("advice");
    let words: Vec<&str> = next.split_whitespace().collect();
    let output = Command::new(packmaster()).args(words).output_in_time().expect("run the advice");
    assert!(output.status.success(), "{output:?}");
    assert!(
        fs::read(&copy).expect("read") == fs::read(&b).expect("read"),
        "the replica must have the other database"
    );
    assert!(fs::read(path("copy.aside-1")).expect("read the old replica") == before);

    let closed = Ports::reserve();
    let nobody = format!("node:127.0.0.1:{}", closed.port(0));
    for (source, dest, why) in [
        ("/nowhere/site.durus", text(&copy), "No such file"),
        (text(&copy), text(&copy), "is the source itself"),
        (text(&a), text(dir.path()), "names a directory"),
        ("/etc/hostname", text(&path("new")), "not a Durus file"),
        (nobody.as_str(), text(&path("new")), "refused"),
    ] {
        let (status, told) = run(&["-s", source, "-d", dest]);
        assert!(status == 1 && told.contains(why), "{source} to {dest}: {status} {told}");
    }
}

/// An OpenSSH server of our own on 127.0.0.1.
struct Sshd {
    _server: Running,
    ssh: String,
}

impl Sshd {
    /// Returns None if this machine has no OpenSSH server.
    fn start(dir: &Path, port: u16) -> Option<Sshd> {
        let sshd = PathBuf::from("/usr/sbin/sshd");
        if !sshd.exists() {
            return None;
        }
        // sshd needs this directory for connections that have not logged in yet.
        let _ = fs::create_dir_all("/run/sshd");
        let (host_key, key) = (dir.join("host_key"), dir.join("key"));
        for key in [&host_key, &key] {
            let made = Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(key)
                .status_in_time();
            assert!(made.expect("run ssh-keygen").success());
        }
        let config = dir.join("sshd_config");
        let text = format!(
            "Port {port}\nListenAddress 127.0.0.1\nHostKey {}\nAuthorizedKeysFile {}.pub\nPidFile none\n\
             StrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n",
            host_key.display(),
            key.display(),
        );
        fs::write(&config, text).expect("write the configuration");
        let log = fs::File::create(dir.join("sshd.log")).expect("create a log");
        let child =
            Running::start(Command::new(sshd).args(["-D", "-e", "-f"]).arg(&config).stderr(log));
        wait::until("sshd to listen", || TcpStream::connect(("127.0.0.1", port)).ok());
        let ssh = format!(
            "ssh -p {port} -i {} -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR",
            key.display()
        );
        Some(Sshd { _server: child, ssh })
    }
}

#[test]
fn a_replica_follows_a_file_on_another_host_over_ssh() {
    let dir = TempDir::new().expect("create a directory");
    let ports = Ports::reserve();
    let Some(sshd) = Sshd::start(dir.path(), ports.port(1)) else {
        cluster_tests::fixture::print(
            "SKIPPED: replicate: no /usr/sbin/sshd (on Debian: apt install openssh-server)",
        );
        return;
    };
    // A shell would split this name if it were not quoted.
    let (site, copy) = (dir.path().join("my site's.durus"), dir.path().join("copy.durus"));
    let log = dir.path().join("log");
    let scratch = make(&site);
    let user =
        String::from_utf8(Command::new("id").arg("-un").output_in_time().expect("run id").stdout);
    let host = format!("{}@127.0.0.1", user.expect("text").trim());
    let (binary, pid_file) = (dir.path().join("remote"), dir.path().join("pid"));
    let script = format!("#!/bin/sh\necho $$ >{pid_file:?}\nexec {:?} \"$@\"\n", packmaster());
    fs::write(&binary, script).expect("write a script");
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).expect("make it executable");
    let args = ["-s", text(&site), "-d", text(&copy), "-n", &host, "--ssh", &sshd.ssh];
    let found = [&args[..], &["--remote-command", text(&binary)]].concat();

    let (status, told) = run(&[&args[..], &["--remote-command", "/nowhere/packmaster"]].concat());
    assert!(status == 1 && told.contains("--remote-command"), "{status} {told}");
    let (status, told) = run(&found);
    assert_eq!(status, 0, "{told}");
    assert!(fs::read(&copy).expect("read") == fs::read(&site).expect("read"));

    let server = stock::Server::start(&site, ports.port(0));
    let follower = follow(replicate(&found), &log);
    let writers = busy(server.address, &scratch);
    wait_grown(&copy);
    // End the connection by killing the process on the other host.
    let pid = fs::read_to_string(&pid_file).expect("read the pid of the source");
    let pid = pid.trim().parse().ok().and_then(Pid::from_raw).expect("a pid");
    kill_process(pid, Signal::TERM).expect("end the source");
    wait_grown(&site);
    writers.finish();
    wait_same(&site, &copy, &log);
    drop(follower);
    assert_eq!(entries(&copy), 2000);
}
