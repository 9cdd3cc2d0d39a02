//! What the page says. `cluster-tests/monitoring` tests how it looks.

use packmaster_core::admin::listings::{config, history};
use packmaster_core::admin::status;
use packmaster_proto::control::Decision;

use super::*;
use crate::telemetry::testing::view;
use crate::telemetry::timeline::Timeline;

const NOW_US: u64 = 1_700_000_000_000_000;

fn page(decisions: &[(&str, &str)]) -> StatusPageContent {
    let mut view = view(2);
    for (number, (what, why)) in (1..).zip(decisions) {
        let (what, why, asked_by) = (what.to_string(), why.to_string(), "automatic".into());
        view.sketch().history.push(Decision {
            number,
            what,
            why,
            asked_by,
            node: 1,
            wall_us: NOW_US,
            ..Decision::default()
        });
    }
    StatusPageContent {
        report: status::status(&view),
        history: history::history("", &view.state, 0).unwrap(),
        settings: config::show("", &view.state, 1),
        samples: Vec::new(),
        wall_us: NOW_US,
        chart_minutes: None,
    }
}

#[test]
fn decisions_become_elections_and_packs_with_their_causes() {
    let mut page = page(&[
        ("pack start", ""),
        ("fence", "dead"),
        ("fence", "again"),
        ("elect", ""),
        ("pack cancelled by election", "lost"),
        ("opened", ""),
        ("pack start", ""),
    ]);
    page.history.decisions[0].asked_by = "automatic, garbage".into();
    page.history.decisions[6].asked_by = "ann".into();
    let told = Vec::from_iter(
        events::events_in_history(&page.history)
            .iter()
            .map(|it| format!("{}: {}", it.title, it.cause)),
    );
    assert_eq!(
        told,
        [
            "Pack not completed: automatic, garbage; lost",
            "Election without result: dead",
            "n1 elected: again",
            "Pack in progress: asked for by ann"
        ]
    );
}

#[test]
fn texts_of_others_are_escaped_and_nothing_is_inline() {
    const HOSTILE: &str = "\"><script>alert(1)</script>";
    let mut page = page(&[("fence", HOSTILE)]);
    page.report.nodes[0].addresses.http = HOSTILE.into();
    page.report.steps.push(NextStep { command: HOSTILE.into(), host: None, reason: String::new() });
    let html = page.html();
    assert_eq!(html.matches("&quot;&gt;&lt;script&gt;").count(), 4, "{html}");
    assert!(!html.contains("<script>") && !html.contains("<style") && !html.contains("style="));
}

#[test]
fn an_hour_is_kept_and_one_slow_commit_in_it_stays_visible() {
    let (mut page, mut timeline) = (page(&[]), Timeline::default());
    for age_s in (0..=7200u32).rev().step_by(2) {
        let us = match age_s {
            3700 => 900_000,
            3500 => 700_000,
            _ => 1000,
        };
        let node = page.report.nodes.last_mut().unwrap();
        node.answering = true;
        let times = &mut node.commit_times;
        (times.count, times.sum_us) = (times.count + 2, times.sum_us + us);
        times.peaks = vec![(times.count - 2, 5_000_000), (times.count, us)];
        timeline.add_sample(NOW_US - u64::from(age_s) * 1_000_000, &page.report);
    }
    page.samples = timeline.samples();
    assert_eq!(page.samples.len(), 1800);
    let html = page.html();
    assert!(html.contains("Last hour") && html.contains("slowest <b>700.0 ms"), "{html}");
    assert!(html.len() < 32 << 10, "{} bytes", html.len());
    page.chart_minutes = Some(15);
    assert!(page.html().contains("slowest <b>1.0 ms"));

    timeline.add_sample(NOW_US - 600_000_000, &page.report);
    assert!(timeline.samples().is_sorted_by_key(|it| it.wall_us), "the clock was set back");
}
