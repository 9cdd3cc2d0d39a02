//! Tests of the checkers: they must notice errors, which is shown with a stock server where nothing fails. Also
//! compares the table of properties in PROPERTIES.md with the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::clock::monotonic;
use cluster_tests::journal::{acknowledged_since, read};
use cluster_tests::ports::Ports;
use cluster_tests::python::{self, Workload};
use cluster_tests::stock::Server;
use cluster_tests::wait;
use serde_json::Value;

fn verify(server: &Server, journal: &Path) -> Vec<String> {
    let port = server.address.port().to_string();
    let journal = journal.to_str().expect("a path in UTF-8");
    let found = python::run("verify.py", &["--port", &port, "--journal", journal]);
    let problems = found["problems"].as_array().expect("the problems are a list").iter();
    problems.map(|problem| problem.as_str().expect("a problem is text").to_string()).collect()
}

#[test]
fn verify_notices_errors_in_a_journal() {
    let dir = tempfile::tempdir().expect("create a directory");
    let ports = Ports::reserve();
    let server = Server::start(&dir.path().join("db.durus"), ports.port(0));
    let journal = dir.path().join("journal");
    let port = server.address.port().to_string();
    let folder = journal.to_str().expect("a path in UTF-8");
    let since = monotonic();
    let mut load = Workload::start("writer.py", &["--ports", &port, "--journal", folder]);
    let has_written = || {
        let told = if journal.exists() { read(&journal) } else { Vec::new() };
        told.iter().filter(|entry| entry.client == "w1").count() > 100
    };
    wait::until("the commits of the writer", || {
        load.check_running();
        has_written().then_some(())
    });
    let said = load.finish();
    assert_eq!(said["errors"], Value::Array(Vec::new()));
    let told = read(&journal);
    let times = acknowledged_since(&told, since);
    assert_eq!(said["acknowledged"], times.len());
    let now = monotonic();
    assert!(times.iter().all(|at| *at <= now), "the clocks of Python and Rust must agree");
    assert_eq!(verify(&server, &journal), Vec::<String>::new());

    let file = journal.join("w1.journal");
    let good = fs::read_to_string(&file).expect("read a journal");
    let noticed = |false_journal: String, problem: &str| {
        fs::write(&file, false_journal).expect("write a journal");
        let problems = verify(&server, &journal);
        assert!(problems.len() == 1 && problems[0].contains(problem), "{problem}: {problems:?}");
    };
    noticed(format!("{good}A 999999 1.0\n"), "acknowledged but lost");
    noticed(good.replacen("A 3 ", "C 3 ", 1), "with a conflict, but stored");
    noticed(good.lines().skip(1).map(|line| format!("{line}\n")).collect(), "not in the journal");
}

/// The small client of these tests must speak the protocol as the stock server does.
#[test]
fn the_test_client_works_with_a_stock_server() {
    let dir = tempfile::tempdir().expect("create a directory");
    let ports = Ports::reserve();
    let server = Server::start(&dir.path().join("db.durus"), ports.port(0));
    let mut one = Client::connect(server.address).expect("connect");
    let mut other = Client::connect(server.address).expect("connect");
    assert_eq!(one.new_oids(3).expect("get new oids"), [0, 1, 2]);
    assert_eq!(one.load(0).expect("load"), Loaded::NoSuchObject);
    let root = record(0, b"root", &[1]);
    let stored = one.commit(&[(0, root.clone()), (1, record(1, b"leaf", &[]))]);
    assert_eq!(stored.expect("commit"), Committed::Yes);
    assert_eq!(one.load(0).expect("load"), Loaded::Record(root.clone()));
    assert_eq!(other.load(0).expect("load"), Loaded::Invalid);
    let mut told = other.sync().expect("sync");
    told.sort_unstable();
    assert_eq!(told, [0, 1]);
    assert_eq!(other.load(0).expect("load"), Loaded::Record(root));
    other.send(b".").expect("send a goodbye");
    assert!(other.is_closed_soon());
    assert!(!one.is_closed_within(Duration::from_millis(300)));
}

/// The text of all Rust sources below a directory.
fn sources(below: &Path, text: &mut String) {
    for entry in fs::read_dir(below).expect("list a directory of sources") {
        let path = entry.expect("list a directory of sources").path();
        if path.is_dir() {
            sources(&path, text);
        } else if path.extension().is_some_and(|it| it == "rs") {
            text.push_str(&fs::read_to_string(&path).expect("read a source"));
        }
    }
}

/// The table of properties in PROPERTIES.md must have every property that is checked and every mutant, and nothing
/// that the code does not know.
#[test]
fn properties_md_lists_all_properties_and_mutants() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let table = fs::read_to_string(root.join("PROPERTIES.md")).expect("read PROPERTIES.md");
    let lines = table
        .lines()
        .filter(|line| !line.starts_with("| property |") && !line.starts_with("| ---"));
    let rows: Vec<Vec<&str>> = lines
        .filter(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    let names = |column: usize| -> BTreeSet<&str> {
        let names = rows.iter().flat_map(|row| row[column].split(", "));
        names.filter(|name| !name.is_empty() && !name.starts_with('(')).collect()
    };
    let mut code = String::new();
    for dir in ["src", "sim/src", "sim/tests/stories", "models/src", "../src"] {
        sources(&root.join(dir), &mut code);
    }
    let word =
        |text| -> &str { str::split(text, |it: char| !it.is_alphanumeric()).next().unwrap() };
    let violated = code.split("violated ").skip(1).map(word);
    let violated = violated.filter(|name| name.starts_with(char::is_uppercase));
    let (_, rules) = code.split_once("pub enum Rule {").expect("find the rules of histories");
    let (rules, _) = rules.split_once("\n}").expect("find the end of the rules");
    let rules = rules.lines().filter_map(|line| line.trim().strip_suffix(','));
    let rules = rules.filter(|name| name.chars().all(char::is_alphanumeric));
    let promised = names(0);
    let missing: Vec<_> = violated.chain(rules).filter(|name| !promised.contains(name)).collect();
    assert!(missing.is_empty(), "checked but missing in PROPERTIES.md: {missing:?}");
    let gone: Vec<_> = promised.iter().filter(|name| !code.contains(**name)).collect();
    assert!(gone.is_empty(), "in PROPERTIES.md but not in the code: {gone:?}");
    #[cfg(debug_assertions)]
    {
        let all = packmaster_core::mutants::Mutant::ALL.iter().map(|mutant| mutant.name());
        assert_eq!(names(3), all.collect(), "the mutants in PROPERTIES.md and in the code");
    }
}
