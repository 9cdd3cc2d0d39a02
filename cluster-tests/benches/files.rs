//! The tools on files, compared with the usual commands.
//! Options: `--rounds`, `--mb`.
//!
//! All files are in the page cache, and both tools sync what they write. A is packmaster and B the usual command, in
//! seconds, on files of 300 MB. After a pack of the source, `replicate` and
//! rsync are compared by the bytes that they send.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, Committed, record};
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::{bigfile, stock};
use serde_json::{Value, json};

use crate::support::single::{Node, wait_served};
use crate::support::{Options, TEXT};
use crate::support::{WORK_LIMIT, turns};

/// The number of generated objects in a file of 300 MB.
const OBJECTS: u64 = 1_100_000;
const MB: u64 = 300;
/// The number of transactions that a replica lacks when it catches up.
const TRANSACTIONS: u64 = 1000;

fn timed(command: &mut Command) -> (f64, String) {
    let began = Instant::now();
    let output = command.output_within(WORK_LIMIT).expect("start a command");
    let took = began.elapsed().as_secs_f64();
    let talk = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {talk}");
    (took, String::from_utf8_lossy_owned(output.stdout))
}

fn ours(args: &[&str]) -> Command {
    let mut command = Command::new(packmaster());
    command.args(args);
    command
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

fn paired(
    name: &str,
    rounds: usize,
    mut one: impl FnMut() -> f64,
    mut other: impl FnMut() -> f64,
) -> Value {
    turns::paired(name, "", rounds, |which| if which == 0 { one() } else { other() })
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

fn commit(node: &Node, transactions: u64) {
    let mut client = Client::connect(node.durus).expect("connect");
    let oid = client.new_oids(1).expect("a new oid")[0];
    for nth in 0..transactions {
        let data = record(oid, &nth.to_be_bytes(), &[]);
        assert_eq!(client.commit(&[(oid, data)]).expect("commit"), Committed::Yes);
    }
}

fn catching_up(dir: &Path, file: &Path) -> f64 {
    let dir = tempfile::tempdir_in(dir).expect("create a directory");
    let node = Node::start(&packmaster(), dir.path(), file);
    let copy = dir.path().join("copy.durus");
    let source = fs::canonicalize(&node.file).expect("find the node's file");
    let args = ["replicate", "-s", text(&source), "-d", text(&copy)];
    timed(&mut ours(&args));
    let mut times = Vec::new();
    for _ in 0..3 {
        commit(&node, TRANSACTIONS);
        times.push(timed(&mut ours(&args)).0);
    }
    median(times)
}

/// Compares the bytes that are sent after `shelf pack` has packed the source.
fn after_a_pack(dir: &Path, file: &Path) -> Value {
    let (source, copy, synced) = (dir.join("s.durus"), dir.join("c.durus"), dir.join("r.durus"));
    fs::copy(file, &source).expect("copy a file");
    let args = ["replicate", "-s", text(&source), "-d", text(&copy), "--output", "json"];
    timed(&mut ours(&args));
    fs::copy(file, &synced).expect("copy a file");
    timed(&mut ours(&["shelf", "pack", text(&source)]));
    let (took, told) = timed(&mut ours(&args));
    let told: Value = serde_json::from_str(told.trim()).expect("JSON");
    let moved = told["moved_bytes"].as_u64().expect("moved_bytes");
    let size = fs::metadata(&source).expect("the length of the packed file").len();
    // Between files on one machine, rsync copies whole files unless told otherwise.
    let script = format!("rsync --no-whole-file --stats {} {}", text(&source), text(&synced));
    let (rsync_took, stats) = timed(&mut shell(&script));
    let literal = stats.lines().find_map(|line| line.strip_prefix("Literal data: "));
    let literal = literal.map(|line| line.chars().filter(char::is_ascii_digit).collect::<String>());
    let literal: u64 = literal.and_then(|digits| digits.parse().ok()).expect("rsync's statistics");
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    println!(
        "after a pack, file of {:.0} MB: replicate sent {:.1} MB in {took:.2} s, rsync {:.1} MB in {rsync_took:.2} s",
        megabytes(size),
        megabytes(moved),
        megabytes(literal)
    );
    json!({ "what": "after a pack", "file": size, "moved": moved, "rsync": literal, "seconds": took,
        "rsync_seconds": rsync_took })
}

pub fn run(options: &Options) {
    let rounds = options.rounds(5);
    let large_mb = options.mb.unwrap_or(3000);
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let path = |name: &str| dir.path().join(name);
    let (plain, chained) = (path("plain.durus"), path("chained.durus"));
    bigfile::write(&plain, OBJECTS, TEXT).expect("write a file");
    fs::copy(&plain, &chained).expect("copy a file");
    timed(&mut ours(&["shelf", "adopt", text(&chained)]));
    turns::print_head();
    let (copy, other) = (path("copy.durus"), path("other.durus"));
    let clear = || {
        for entry in fs::read_dir(dir.path()).expect("list the directory").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("copy.") || name.starts_with("other.") {
                fs::remove_file(entry.path()).expect("remove a copy");
            }
        }
    };
    let cp = |from: &Path| {
        clear();
        timed(&mut shell(&format!("cp {0} {1} && sync {1}", text(from), text(&other)))).0
    };
    let mut rows = Vec::new();
    for (name, file) in [("a plain file", &plain), ("a chained file", &chained)] {
        let replicate = || {
            clear();
            timed(&mut ours(&["replicate", "-s", text(file), "-d", text(&copy)])).0
        };
        rows.push(paired(&format!("replicate {name}; cp and sync"), rounds, replicate, || {
            cp(file)
        }));
    }
    rows.push(paired(
        "shelf verify a chained file; sha1sum",
        rounds,
        || timed(&mut ours(&["shelf", "verify", text(&chained)])).0,
        || timed(Command::new("sha1sum").arg(&chained)).0,
    ));
    {
        let node = Node::start(&packmaster(), dir.path(), &plain);
        commit(&node, 10);
        let file = fs::canonicalize(&node.file).expect("find the node's file");
        let backup = || {
            clear();
            timed(&mut ours(&["ctl", "--node", &node.peer, "backup", text(&copy), "--at-seq", "5"]))
                .0
        };
        rows.push(paired("ctl backup --at-seq; cp and sync", rounds, backup, || cp(&file)));
    }
    clear();
    let ports = Ports::reserve();
    let mut opened = Vec::new();
    for nth in 0..rounds {
        let address = format!("127.0.0.1:{}", ports.port(nth as u16 % 8));
        let mut serve = ours(&["shelf", "serve", text(&chained), "--listen", &address]);
        let mut child = Running::start(serve.stdout(Stdio::null()));
        opened.push(wait_served(&mut child, address.parse().expect("parse the address")));
    }
    let opened = median(opened);
    println!("shelf serve: {OBJECTS} objects, served after {opened:.2} s");
    rows.push(json!({ "what": "shelf serve", "objects": OBJECTS, "seconds": opened }));
    rows.push(after_a_pack(dir.path(), &plain));
    let small = catching_up(dir.path(), &plain);
    let large = path("large.durus");
    bigfile::write(&large, OBJECTS * large_mb / MB, TEXT).expect("write a file");
    let large = catching_up(dir.path(), &large);
    println!(
        "a replica catches up with {TRANSACTIONS} transactions: file of {MB} MB {small:.3} s, of {large_mb} MB \
         {large:.3} s"
    );
    rows.push(
        json!({ "what": "catching up", "small": small, "large": large, "large_mb": large_mb }),
    );
    println!("{}", json!({ "benchmark": "files", "rounds": rounds, "rows": rows }));
}
