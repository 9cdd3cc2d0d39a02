//! Compares the metrics with the documents, the alerts and the dashboard.

use std::collections::BTreeSet;
use std::time::Duration;

use packmaster_core::admin::status::status;
use serde_json::{from_value, json};

use crate::telemetry::testing::{monitor, view};

fn deployed(name: &str) -> String {
    std::fs::read_to_string(format!("{}/../../deploy/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Of a node that has a certificate, an archive and a backup, and packs and rebases, so that no metric is absent.
fn all_metrics() -> String {
    let mut report = status(&view(2));
    let status = &mut report;
    let node =
        json!({"name": "n2", "phase": "build", "percent": 1, "total_bytes": 1, "seconds_left": 1});
    status.pack =
        from_value(json!({"generation": 2, "phase": "", "asked_by": "", "nodes": [node]})).unwrap();
    status.nodes[0].role = "learner".into();
    let certificate = json!({"name": "web", "expires_seconds": 1, "days_left": 1});
    status.proxies.connected =
        from_value(json!([{"name": "", "node": "", "clients": 1, "certificate": certificate}]))
            .unwrap();
    let archive = json!({
        "url": "", "every_seconds": 1, "seq": 1, "behind_seconds": 1, "verified_seconds_ago": 1,
        "reaches_back_to": "2026-01-01T00:00:00Z",
    });
    status.backups = from_value(json!({"archive": archive, "last_backup_seconds_ago": 1})).unwrap();
    let problem = json!({"code": "", "severity": "info", "text": "", "advice": ""});
    status.problems = from_value(json!([problem])).unwrap();
    let own = &mut status.nodes[1];
    own.certificate =
        from_value(json!({"expires_seconds": 1, "days_left": 1, "file": ""})).unwrap();
    let rebase = json!({"method": "", "generation": 2, "doing": "", "bytes": 1, "total_bytes": 1, "bytes_per_second": 1,
        "seconds_left": 1});
    own.rebases.now = from_value(rebase).unwrap();
    let monitor = monitor();
    monitor.event_metrics.step("tick");
    super::measures::record_fsync_duration("promise", Duration::ZERO);
    monitor.render_metrics(Some(&report))
}

#[test]
fn the_table_has_every_metric_with_its_type_labels_and_meaning() {
    let row = |family: &str| {
        let lines: Vec<&str> = family.lines().collect();
        let (name, help) = lines[0].split_once(' ').unwrap();
        let kind = lines[1].rsplit(' ').next().unwrap();
        let labels = lines[2].split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
        let labels = Vec::from_iter(labels.filter(|label| *label != "le")).join(", ");
        format!("| `{name}` | {kind} | {labels} | {help} |\n")
    };
    let rows: BTreeSet<String> = all_metrics().split("# HELP ").skip(1).map(row).collect();
    let (rows, document) = (String::from_iter(rows), deployed("guides/reference.md"));
    let (_, table) =
        document.split_once("| labels | meaning |\n| --- | --- | --- | --- |\n").unwrap();
    assert!(table == rows, "deploy/guides/reference.md must end with these rows:\n{rows}");
}

#[test]
fn alerts_dashboard_and_guides_name_only_metrics_that_exist() {
    let names = |text: String| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words
            .filter(|word| word.starts_with("packmaster_") || word.starts_with("process_"))
            .map(str::to_owned)
            .collect()
    };
    let known = names(all_metrics());
    for file in ["monitoring/alerts.yml", "monitoring/dashboard.json", "guides/monitor.md"] {
        let mut used = names(deployed(file));
        // A test with a real proxy compares these.
        used.retain(|name| !name.starts_with("packmaster_proxy_"));
        // A test in `tools::replicate::lag` compares these.
        used.retain(|name| !name.starts_with("packmaster_replica_"));
        assert!(!used.is_empty() && used.is_subset(&known), "{file}: {:?}", &used - &known);
    }
}

#[test]
fn every_alert_has_a_runbook_and_a_test() {
    let [rules, tests, runbook] =
        ["monitoring/alerts.yml", "monitoring/alerts.test.yml", "guides/trouble.md"].map(deployed);
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert_eq!(alerts.len(), runbook.matches("\n### Packmaster").count());
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        assert!(alert.contains(&format!("guides/trouble.md#{}", name.to_lowercase())), "{alert}");
        assert!(runbook.contains(&format!("\n### {name}\n")) && tests.contains(name), "{name}");
    }
}
