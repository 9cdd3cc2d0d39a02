//! The HTML status page.
//!
//! The node renders all of it, so it works without JavaScript; `page.js` only fetches it again. It needs no other
//! server, since nothing else may be available when somebody looks at it. It has no inline styles or scripts, which the
//! Content-Security-Policy forbids: whatever has a computed size is SVG. Colour is never the only sign of anything.

mod charts;
mod events;
mod nodes;
mod packs;

use maud::{DOCTYPE, Markup, html};
use packmaster_core::admin::listings::config::ConfigListing;
use packmaster_core::admin::listings::history::History;
use packmaster_core::admin::model::{Certainty, Status, Verdict};
use packmaster_core::admin::render::glance::data_safety_text;
use packmaster_core::admin::status::proxies::clients;
use packmaster_core::next_step::NextStep;
use packmaster_core::replication::quorum::Durability;

use super::timeline::Sample;

pub struct StatusPageContent {
    pub report: Status,
    pub history: History,
    pub settings: ConfigListing,
    pub samples: Vec<Sample>,
    pub wall_us: u64,
    pub chart_minutes: Option<u64>,
}

impl StatusPageContent {
    pub fn html(&self) -> String {
        let status = &self.report;
        let events = events::events_in_history(&self.history);
        let title = format!(
            "{}: {} ({})",
            status.cluster,
            verdict_words(&self.report).to_lowercase(),
            status.answered_by
        );
        let content = html! {
            header {
                h1 { span.brand { "packmaster" } " " (status.cluster) }
                p { "as " b { (status.answered_by) }
                    " sees it · last answer " time #answered { (clock(self.wall_us)) " UTC" } }
            }
            main {
                div { (render_verdict(&self.report)) (render_problems(status)) (render_advice(&self.report.steps)) }
                (nodes::render_node_cards(status))
                div.columns {
                    (charts::render_charts(self, &events))
                    div {
                        (render_proxies(status)) (render_backups(status))
                        (packs::render_pack_section(self)) (events::render_events(&events, self.wall_us))
                    }
                }
            }
            footer {
                a href="" { "Reload" } a href="/status" { "Status as JSON" } a href="/metrics" { "Metrics" }
                span { "packmaster " (env!("CARGO_PKG_VERSION")) }
            }
        };
        render_document(&title, content)
    }
}

/// The page of a node that has no status.
pub fn render_failure_page(why: &str) -> String {
    let content = html! {
        main.card.verdict.unavailable {
            h1 { "No status" }
            p #failure { (why) }
            p { "Open the page of another node, or run " code { "packmaster status" } "." }
        }
    };
    render_document("packmaster: no status", content)
}

fn render_document(title: &str, content: Markup) -> String {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                link rel="stylesheet" href="/page.css";
                script src="/page.js" defer {}
            }
            body { p #stale role="alert" {} div #page { (content) } }
        }
    };
    document.into_string()
}

fn verdict_words(status: &Status) -> &'static str {
    match status.verdict {
        _ if status.grounds.exclusion.is_some() => "This node takes no part",
        Verdict::Healthy => "Healthy",
        Verdict::Degraded => "Degraded",
        Verdict::Unavailable if status.claims.takes_commits == Certainty::Disproved => {
            "Unavailable"
        }
        Verdict::Unavailable => "Unavailable here",
    }
}

fn render_verdict(status: &Status) -> Markup {
    let Status { explanation, claims, grounds, .. } = status;
    let word = verdict_words(status);
    let nobody = if grounds.exclusion.is_some() { "unknown" } else { "none" };
    let fate = &status.if_master_died;
    let successor = match (claims.has_successor, &fate.winner) {
        (Certainty::Proved, Some(winner)) => &format!("{winner} takes over"),
        (Certainty::Disproved, _) => "nobody takes over",
        _ => "no successor is known",
    };
    let tone = if status.needs_attention() { Verdict::Degraded } else { status.verdict };
    html! {
        section.card.verdict.(tone.as_str()) aria-label="Cluster health" {
            h2 aria-live="polite" { (word) @if status.needs_attention() { ", but needs attention" }
                @if status.paused { ", failover paused" }
                @if status.pack.is_some() { ", packing" } }
            p { (explanation) }
            dl.facts {
                (render_fact("Master", status.master.as_deref().unwrap_or(nobody)))
                @if status.master.is_some() && status.nodes.len() > 1 {
                    (render_fact("If the master fails", successor))
                }
                (render_fact("Safety", data_safety_text(grounds)))
                (render_fact("Durability", &status.durability))
                (render_fact("Epoch", status.epoch))
                @if let Some(generation) = &status.generation { (render_fact("Generation", generation.number)) }
                (render_fact("Raft leader", status.raft_leader.as_deref().unwrap_or(nobody)))
                @if status.has_durability(Durability::Local) {
                    (render_fact("Transactions at risk", fate.transactions_at_risk)) }
            }
            @if !status.has_durability(Durability::Majority) { p.note { (status.durability_now.permits) } }
            @for loss in &status.durability_now.losses {
                p {
                    b { "Lost: " } "up to " (loss.transactions) " acknowledged transactions of epoch " (loss.epoch)
                        ", kept on "
                    (loss.node) " in " code { (loss.kept) }
                }
            }
        }
    }
}

fn render_proxies(status: &Status) -> Markup {
    html! {
        @if let Some(summary) = status.proxies.summary() {
            section.card aria-labelledby="proxies" {
                div.title { h2 #proxies { "Proxies" } span.note { (summary) } }
                @for proxy in &status.proxies.connected {
                    p.note { b { (proxy.name) } " follows " (proxy.node) ", " (clients(proxy.clients)) }
                }
            }
        }
    }
}

fn render_backups(status: &Status) -> Markup {
    html! {
        section.card aria-labelledby="backups" {
            div.title { h2 #backups { "If all hosts are lost" } }
            @for (label, text) in status.backups.rows() { p.note { b { (label) } " " (text) } }
        }
    }
}

fn render_problems(status: &Status) -> Markup {
    html! {
        @if !status.problems.is_empty() {
            section.card.problems aria-labelledby="problems" {
                h2 #problems { "Problems" }
                @for problem in &status.problems {
                    p { b { (problem.severity.as_str()) } " " code { (problem.code) } " " (problem.text) }
                }
            }
        }
    }
}

fn render_advice(steps: &[NextStep]) -> Markup {
    html! {
        @if !steps.is_empty() {
            section.card.advice aria-labelledby="advice" {
                h2 #advice { "What to run" }
                ol { @for step in steps { li { p.note { (step.comment()) } code { (step.command) } } } }
            }
        }
    }
}

fn render_fact(name: &str, value: impl maud::Render) -> Markup {
    html! { div { dt { (name) } dd { (value) } } }
}

/// Formats a share from 0 to 1 as an SVG length in percent.
fn percent(share: f64) -> String {
    format!("{:.2}%", 100.0 * share.clamp(0.0, 1.0))
}

/// The time of day in UTC, as in the log and the history.
fn clock(wall_us: u64) -> String {
    let seconds = wall_us / 1_000_000;
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

pub(super) fn parse_rfc3339_us(rfc3339: Option<&str>) -> Option<u64> {
    let time = humantime::parse_rfc3339(rfc3339?).ok()?;
    Some(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_micros() as u64)
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a number with thousands separators, such as "1,234,567".
fn format_with_commas(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", format_with_commas(number / 1000), number % 1000),
    }
}

#[cfg(test)]
mod tests;
