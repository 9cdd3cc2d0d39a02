//! The list of problems, as the status, the check, the page, the metrics and hooks show it.

use std::fs;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::stock;
use packmaster_core::admin::problems::PROBLEM_KINDS;
use rustix::process::Signal;
use serde_json::Value;

use crate::copies::own_archive::{archived, set};
use crate::security::strangers::page;
use crate::support::standby::put;

fn find(cluster: &Cluster, code: &str) -> Option<Value> {
    let status: Value = serde_json::from_str(&cluster.ctl(&["status"]).stdout).ok()?;
    status["problems"].as_array()?.iter().find(|problem| problem["code"] == code).cloned()
}

/// Waits until the status lists a problem with this code, and returns it.
#[track_caller]
pub fn wait_for_problem(cluster: &Cluster, code: &str) -> Value {
    cluster.wait_for(code, |cluster| find(cluster, code))
}

#[track_caller]
pub fn wait_for_end(cluster: &Cluster, code: &str) {
    cluster.wait_for(code, |cluster| find(cluster, code).is_none().then_some(()));
}

fn deployed(name: &str) -> String {
    fs::read_to_string(stock::workspace().join("deploy").join(name)).unwrap()
}

#[test]
fn a_failing_archive_shows_everywhere_until_it_works_again() {
    let dir = tempfile::tempdir().unwrap();
    let [share, away, events] = ["share", "away", "events"].map(|name| dir.path().join(name));
    let hook =
        format!("hook.a={{on=['problem'], command=['sh','-c','cat >> {}']}}", events.display());
    let cluster = Builder::default().nodes(1).set(&hook).start();
    let wait_for_event = |state: &str| {
        cluster.wait_for(state, |_| {
            let text = fs::read_to_string(&events).ok()?;
            let mut all = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            all.find(|event| event["code"] == "archive_failing" && event["state"] == state)
        })
    };
    let metric = r#"packmaster_problem{code="archive_failing",severity="warning",subject=""} 1"#;
    let http = cluster.nodes[0].http;
    fs::create_dir(&share).unwrap();
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", share.join("shop").to_str().unwrap());
    archived(&cluster, 1);

    fs::rename(&share, &away).unwrap();
    put(cluster.nodes[0].durus, 2);
    let event = wait_for_event("began");
    let problem = wait_for_problem(&cluster, "archive_failing");
    assert_eq!((&event["severity"], &event["advice"]), (&problem["severity"], &problem["advice"]));
    let check = cluster.type_line("packmaster status --check");
    assert!(check.code == Some(1) && check.stdout.lines().count() == 1, "{check:?}");
    assert!(check.stdout.contains("The archive has an error"), "{check:?}");
    assert!(cluster.status().is_healthy());
    assert!(
        cluster.type_line("packmaster status").done().stdout.contains("warning archive_failing")
    );
    assert!(page(http, "/").contains("<code>archive_failing</code>"));
    assert!(page(http, "/metrics").contains(metric));
    cluster.type_line(problem["advice"].as_str().unwrap()).done();

    fs::rename(&away, &share).unwrap();
    wait_for_event("ended");
    assert!(!page(http, "/metrics").contains(metric));
    let mut number = 2;
    cluster.wait_for("the check to succeed", |cluster| {
        // After slow appends on a busy machine, the disk counts as slow until further appends are fast.
        number += 1;
        put(cluster.nodes[0].durus, number);
        (cluster.type_line("packmaster status --check").code == Some(0)).then_some(())
    });
    cluster.finish();
}

#[test]
fn an_idle_proxy_of_a_master_without_a_majority_is_not_ready_and_is_named() {
    let mut cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &["--set", "name=web1"]);
    let master = cluster.master();
    let slaves = [(master + 1) % 3, (master + 2) % 3];
    for slave in slaves {
        cluster.kill(slave);
    }
    let problem = cluster.wait_for("the proxy to miss the majority", |cluster| {
        let problem = find(cluster, "proxy_not_ready")?;
        problem["text"].as_str()?.contains("no majority").then_some(problem)
    });
    assert!(problem["subject"].as_str().unwrap().starts_with("web1 "), "{problem}");
    let status = cluster.type_line(&format!("packmaster proxy status {}", proxy.socket));
    assert!(status.code == Some(1) && status.stdout.starts_with("Not ready"), "{status:?}");
    assert!(page(proxy.http, "/ready").contains(" 503 "));

    for slave in slaves {
        cluster.launch(slave);
    }
    cluster.wait_healthy();
    proxy.followed(&cluster);
    wait_for_end(&cluster, "proxy_not_ready");
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_silent_proxy_is_named_until_it_is_started_again() {
    let cluster = Builder::default().nodes(1).start();
    let first = Proxy::start(&cluster, &["--set", "name=web1"]);
    cluster.wait_for("the proxy in the status", |cluster| {
        cluster.ctl(&["status"]).json()["proxies"]["connected"].get(0).map(|_| ())
    });
    first.signal(Signal::KILL);
    let problem = wait_for_problem(&cluster, "proxy_silent");
    assert!(problem["subject"].as_str().unwrap().starts_with("web1 "), "{problem}");
    let second = Proxy::start(&cluster, &["--set", "name=web1"]);
    wait_for_end(&cluster, "proxy_silent");
    drop(second);
    cluster.finish();
}

#[test]
fn each_alert_about_the_present_state_has_its_problem() {
    let rules = deployed("monitoring/alerts.yml");
    let mut with_own_alert = Vec::new();
    let mut left_to_other_alerts = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        if rule.starts_with("PackmasterProblem\n") {
            let lists = rule.split("code!~\"").skip(1).map(|rest| rest.split('"').next().unwrap());
            left_to_other_alerts.extend(lists.flat_map(|list| list.split('|')));
            continue;
        }
        let comment = rule.lines().find_map(|line| line.trim().strip_prefix("# problems: "));
        let codes = comment.unwrap_or_else(|| panic!("name the problems of {rule}"));
        if codes.starts_with("none") {
            assert!(rule.contains("increase(") || rule.contains("replica"), "no event: {rule}");
        } else {
            with_own_alert.extend(codes.split(", "));
        }
    }
    for code in &with_own_alert {
        assert!(
            PROBLEM_KINDS.iter().any(|kind| kind.code == *code),
            "no problem has the code {code}"
        );
    }
    assert!(!left_to_other_alerts.is_empty());
    for code in left_to_other_alerts {
        assert!(with_own_alert.contains(&code), "no alert fires for {code}");
    }
}

#[test]
fn the_guide_lists_each_code_once_with_its_severity() {
    let guide = deployed("guides/trouble.md");
    let (_, table) = guide.split_once("| code | severity |").unwrap();
    let rows = Vec::from_iter(table.lines().skip(2).take_while(|line| !line.is_empty()));
    for kind in PROBLEM_KINDS {
        let start = format!("| `{}` | {} | ", kind.code, kind.severity.as_str());
        assert!(rows.iter().any(|row| row.starts_with(&start)), "trouble.md needs the row {start}");
    }
    assert_eq!(rows.len(), PROBLEM_KINDS.len());
}
