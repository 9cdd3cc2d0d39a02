//! The two promises to users of the previous release: what scripts use stays, and what was stored opens whole.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};

use cluster_tests::binary::{
    PREVIOUS, RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6,
    RELEASE_0_7, RELEASE_0_8, packmaster, release,
};
use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::stock;
use serde_json::Value;

use crate::operation::advice::has_commits;
use crate::operation::input::help_pages;
use crate::security::strangers::page;

const SKIPPED: &str = "SKIPPED: upgrade: this checkout lacks the commit of the previous release";

fn run(program: &Path, cluster: &Cluster, line: &str) -> Output {
    let mut command = Command::new(program);
    command
        .args(line.split(' '))
        .current_dir(cluster.dir())
        .env("PACKMASTER_NODES", cluster.nodes[0].peer.to_string());
    command.output_in_time().unwrap()
}

#[track_caller]
fn done(program: &Path, cluster: &Cluster, line: &str) -> String {
    let output = run(program, cluster, line);
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The path of each value, and its type unless it is null.
fn paths(path: String, value: &Value, into: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| paths(format!("{path}.{name}"), value, into))
        }
        Value::Array(values) => {
            values.iter().for_each(|value| paths(format!("{path}[]"), value, into))
        }
        Value::Null => {}
        Value::Bool(_) => _ = into.insert(format!("{path} is a flag")),
        Value::Number(_) => _ = into.insert(format!("{path} is a number")),
        Value::String(_) => _ = into.insert(format!("{path} is a text")),
    }
    into.insert(path);
}

/// A line for everything that a script can rely on.
fn surface(program: &Path) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (words, help) in help_pages(program, &[]) {
        let options =
            help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
        let flags = options.flat_map(|line| {
            line.split([' ', ','])
                .filter(|word| !word.is_empty())
                .take_while(|word| word.starts_with('-'))
        });
        lines.extend(flags.map(|flag| format!("flag {} {flag}", words.join(" "))));
    }
    let cluster = Builder::default().binary(program).prefer(0).start();
    has_commits(&cluster, 0, b"root");
    done(program, &cluster, "ctl pack --wait");
    cluster.wait_level();
    // The election at the end of a pack does not wait long for the report of a busy master.
    if cluster.master() != 0 {
        done(program, &cluster, "ctl promote n1");
        cluster.wait_level();
    }
    let example = done(program, &cluster, "config example");
    let keys = example.lines().filter_map(|line| line.trim_start_matches("# ").split_once(" = "));
    lines.extend(keys.filter(|(key, _)| !key.contains(' ')).map(|(key, _)| format!("key {key}")));
    let file = "n1/current.durus";
    // On a busy machine, one of the two programs may rightly report a slow disk for a while.
    let (status, metrics) = cluster.wait_for("a cluster without problems", |cluster| {
        let status: Value =
            serde_json::from_str(&done(program, cluster, "ctl status --output json")).unwrap();
        let metrics = page(cluster.nodes[0].http, "/metrics");
        let is_well = run(program, cluster, "ctl status --check").status.success()
            && status["problems"][0].is_null()
            && !metrics.contains("packmaster_problem{");
        is_well.then_some((status, metrics))
    });
    paths("json ctl status: ".into(), &status, &mut lines);
    for line in [
        "history",
        "generations",
        "member list",
        "config show",
        "upgrade check",
        "promote n2 --dry-run",
    ]
    .map(|line| format!("ctl {line}"))
    .into_iter()
    .chain([format!("replicate -s {file} -d replica")])
    {
        for value in serde_json::Deserializer::from_str(&done(
            program,
            &cluster,
            &format!("{line} --output json"),
        ))
        .into_iter()
        {
            paths(format!("json {line}: "), &value.unwrap(), &mut lines);
        }
    }
    for line in [
        "ctl dance",
        "ctl promote nobody",
        "ctl status --node 127.0.0.1:1",
        "ctl probe slave",
        "shelf verify n1.toml",
        "config check replica",
    ] {
        lines.insert(format!("exit {line}: {:?}", run(program, &cluster, line).status.code()));
    }
    for (node, path) in cluster.nodes[..2].iter().flat_map(|node| {
        ["/", "/status", "/metrics", "/master", "/slave", "/ready", "/health"]
            .map(|path| (node, path))
    }) {
        lines.insert(format!(
            "route {} {path}: {}",
            node.name,
            page(node.http, path).lines().next().unwrap()
        ));
    }
    let deprecated = metrics.lines().filter_map(|line| line.split_once(" Deprecated: "));
    let deprecated = Vec::from_iter(deprecated.map(|(help, _)| help.trim_prefix("# HELP ")));
    let is_promised = |line: &&str| !line.split([' ', '{']).any(|word| deprecated.contains(&word));
    for line in metrics.lines().filter(is_promised) {
        lines.extend(line.strip_prefix("# TYPE ").map(|metric| format!("metric {metric}")));
        if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            lines.extend(
                labels
                    .split("\",")
                    .filter_map(|label| Some(format!("label {name} {}", label.split_once('=')?.0))),
            );
        }
    }
    cluster.finish();
    lines
}

#[test]
#[ignore = "the long run"]
fn long_run_all_that_scripts_of_the_previous_release_use_is_there() {
    let Some(old) = release(PREVIOUS) else { return print(SKIPPED) };
    let (mut old, new) = (surface(&old), surface(&packmaster()));
    // The previous release has announced the end of these, and the changelog names them.
    old.retain(|line| !line.contains(".suspect") && !line.contains(".rung"));
    assert!(old.len() > 800, "{}", old.len());
    assert_eq!(Vec::from_iter(old.difference(&new)), [""; 0]);

    const NAMES: &str = "import inspect, sys
sys.dont_write_bytecode = True; sys.path.insert(0, 'deploy/python')
import packmaster, packmaster.testing
for name, it in [*vars(packmaster).items(), *vars(packmaster.testing).items()]:
    if name[0] != '_' and callable(it) and it.__module__.startswith('packmaster'):
        for member, value in [('', it), *inspect.getmembers(it, inspect.isfunction)]:
            if member[:1] != '_' and (inspect.isfunction(value) or inspect.isfunction(value.__init__)):
                for parameter in ['', *inspect.signature(value).parameters]: print(name, member, parameter)";
    let names = |checkout: &Path| {
        let listed = Command::new(stock::python())
            .args(["-c", NAMES])
            .current_dir(checkout)
            .output_in_time();
        let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
        BTreeSet::from_iter(listed.lines().map(str::to_owned))
    };
    let checkout = tempfile::tempdir().unwrap();
    let mut extract = Command::new("sh");
    extract.args(["-c", "git archive \"$0\" deploy/python | tar -xC \"$1\"", PREVIOUS.1]);
    stock::run(extract.arg(checkout.path()).current_dir(stock::workspace())).unwrap();
    let (old, new) = (names(checkout.path()), names(&stock::workspace()));
    assert!(old.len() > 10, "{old:?}");
    assert_eq!(Vec::from_iter(old.difference(&new)), [""; 0]);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_the_previous_release_has_stored_opens_whole() {
    opens_whole(PREVIOUS);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_8_has_stored_opens_whole() {
    opens_whole(RELEASE_0_8);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_7_has_stored_opens_whole() {
    opens_whole(RELEASE_0_7);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_6_has_stored_opens_whole() {
    opens_whole(RELEASE_0_6);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_5_has_stored_opens_whole() {
    opens_whole(RELEASE_0_5);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_4_has_stored_opens_whole() {
    opens_whole(RELEASE_0_4);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_3_has_stored_opens_whole() {
    opens_whole(RELEASE_0_3);
}

#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_2_has_stored_opens_whole() {
    opens_whole(RELEASE_0_2);
}

/// That release has no replicas, archives or certificates. One node stops cleanly, and two are killed.
#[test]
#[ignore = "the long run"]
fn long_run_what_release_0_1_has_stored_opens_whole() {
    let Some(old) = release(RELEASE_0_1) else { return print(SKIPPED) };
    let mut cluster = Builder::default().old_release(&old).prepare();
    (0..3).for_each(|i| cluster.launch(i));
    let wait_done = |cluster: &Cluster, line: &str| {
        cluster.wait_for(line, |cluster| run(&old, cluster, line).status.success().then_some(()));
    };
    wait_done(&cluster, "ctl status --check");
    has_commits(&cluster, 0, b"before the pack");
    done(&old, &cluster, "ctl pack --wait");
    wait_done(&cluster, "ctl status --check");
    has_commits(&cluster, 0, b"after the pack");
    let stored = root(&cluster, 0);
    cluster.terminate(0);
    cluster.kill(1);
    cluster.kill(2);

    cluster.old_ctl = None;
    (0..3).for_each(|i| cluster.launch_by(i, Command::new(packmaster())));
    assert_eq!(cluster.wait_healthy().generation.unwrap().number, 2);
    (0..3).for_each(|i| assert_eq!(root(&cluster, i), stored));
    let history = done(&packmaster(), &cluster, "ctl history");
    assert!(history.contains("pack start"), "{history}");
    has_commits(&cluster, 0, b"by this version");
    done(&packmaster(), &cluster, "ctl pack --wait");
    cluster.wait_level();
    cluster.check_files();
    cluster.finish();
}

fn root(cluster: &Cluster, i: usize) -> Loaded {
    Client::connect(cluster.nodes[i].durus).unwrap().load(0).unwrap()
}

fn opens_whole(stored_by: (&str, &str)) {
    opens_whole_with(stored_by, &packmaster());
}

/// `new` runs the commands and the first node. The other nodes run the program under test.
pub fn opens_whole_with(stored_by: (&str, &str), new: &Path) {
    let Some(old) = release(stored_by) else { return print(SKIPPED) };
    let mut cluster = Builder::default().old_release(&old).start();
    let replicate =
        format!("replicate -s node:{} -d replica --archive archive", cluster.nodes[0].peer);
    for (data, pack) in [(&b"before the pack"[..], true), (b"after the pack", false)] {
        has_commits(&cluster, 0, data);
        cluster.wait_level();
        done(&old, &cluster, &replicate);
        if pack {
            done(&old, &cluster, "ctl pack --wait");
        }
    }
    let _ = ["cert init shop", "cert node n1", "cert admin ann --role admin", "cert revoke ann"]
        .map(|line| done(&old, &cluster, line));
    let stored = root(&cluster, 0);
    cluster.terminate(0);
    cluster.kill(1);
    cluster.kill(2);

    let read = |name: &str| std::fs::read(cluster.dir().join(name)).unwrap();
    done(new, &cluster, "replicate -s archive:archive -d restored");
    assert!(read("restored") == read("replica"));
    let shown = done(new, &cluster, "cert show");
    assert!(
        shown.contains("node n1 of cluster shop, valid") && shown.contains("was revoked"),
        "{shown}"
    );
    cluster.old_ctl = None;
    cluster.launch_by(0, Command::new(new));
    (1..3).for_each(|i| cluster.launch_by(i, Command::new(packmaster())));
    cluster.wait_healthy();
    (0..3).for_each(|i| assert_eq!(root(&cluster, i), stored));
    has_commits(&cluster, 0, b"by this version");
    cluster.wait_level();
    let _ =
        [replicate.as_str(), "archive verify archive", "replicate -s archive:archive -d continued"]
            .map(|line| done(new, &cluster, line));
    let read = |name: &str| std::fs::read(cluster.dir().join(name)).unwrap();
    assert!(read("continued") == read("n1/current.durus") && read("replica") == read("continued"));
    cluster.finish();
}
