//! The advice of a status, as values.

use super::*;
use crate::admin::render::glance;

/// n3 hangs. Each node runs as the unit with this name.
fn hanging(units: [&str; 3]) -> ClusterView {
    let mut view = cluster(3);
    for (id, unit) in (1..).zip(units) {
        edit(&mut view, id).report_mut().process = Some(Process {
            pid: 7,
            unit: unit.into(),
            config: "/etc/a  # b.toml".into(),
            data_dir: "/srv/data".into(),
            host_name: format!("db{id}"),
            ..Default::default()
        });
    }
    silence(&mut view, 3);
    view
}

#[test]
fn a_restart_cannot_hit_another_member() {
    let command = |units| status(&hanging(units)).steps[0].command.clone();
    assert_eq!(command(["shop-n1", "shop-n2", "shop-n3"]), "systemctl restart shop-n3");
    let only_there = r#"test "$(uname -n)" = db3 &&"#;
    assert_eq!(command(["shop", "n2", "shop"]), format!("{only_there} systemctl restart shop"));
    assert!(command([""; 3]).starts_with(&format!("{only_there} packmaster serve --stop")));
}

#[test]
fn the_json_gives_the_same_status_again() {
    let sent = status(&hanging([""; 3]));
    assert_eq!(sent.steps[0].host.as_deref(), Some("host3"));
    let json = serde_json::to_value(&sent).unwrap();
    assert_eq!(serde_json::from_value::<Status>(json).unwrap(), sent);
}

#[test]
fn the_headline_names_the_host_and_is_not_repeated() {
    let report = status(&hanging(["a", "b", "c"]));
    let headline = "DEGRADED, data is safe. Run on host3: systemctl restart c";
    assert_eq!(glance::headline(&report, 80), headline);
    let text = render::short_status(&report);
    assert!(text.starts_with(&format!("{headline}\nn1 is master, but n3")), "{text}");
    assert!(report.summary.contains("Data is safe") && !text.contains("Data is safe"));
}

#[test]
fn an_election_that_waits_for_a_rebase_says_so() {
    let mut view = cluster(3);
    silence(&mut view, 1);
    view.sketch().fencing = Some(FenceCommand::default());
    edit(&mut view, 3).position.as_mut().unwrap().generation = 1;
    let Status { summary, next, .. } = status(&view);
    assert!(summary.contains("It continues by itself when n3 has rebased"), "{summary}");
    assert!(!next.concat().contains("rescue") && !next.concat().contains("salvage"), "{next:?}");
}
