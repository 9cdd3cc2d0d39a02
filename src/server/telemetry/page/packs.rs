//! Garbage, and the present or the next pack.

use maud::{Markup, html};
use packmaster_core::admin::model::{DiskStatus, PackStatus};
use packmaster_core::admin::render::bytes;
use packmaster_core::control::PACK_ON_LOW_SPACE;

use super::{StatusPageContent, format_duration, percent};

pub fn render_pack_section(page: &StatusPageContent) -> Markup {
    let status = &page.report;
    let master = status.master.as_ref().and_then(|name| status.node(name));
    let DiskStatus { file_bytes, garbage_bytes, .. } =
        master.or(status.own_node()).map_or_default(|node| node.disk);
    let share = garbage_bytes as f64 / file_bytes.max(1) as f64;
    let cramped =
        status.nodes.iter().filter(|node| node.disk.free_bytes < node.disk.pack_needs_bytes);
    html! {
        section.card.packs aria-labelledby="packs" {
            div.title {
                h2 #packs { "Garbage" }
                span.note { "about " b { ((100.0 * share) as u64) " %" }
                    ", " (bytes(garbage_bytes)) " of " (bytes(file_bytes)) }
            }
            (render_progress_bar(share, setting(page, "pack.garbage_share").and_then(|value| value.parse().ok())))
            @if let Some(pack) = &status.pack {
                (render_pack_progress(pack))
            } @else {
                p.note { b { "Next pack: " } (render_next_pack_trigger(page)) }
                @for node in cramped {
                    p.state.degraded { (node.name) " needs " (bytes(node.disk.pack_needs_bytes))
                        " of free disk space for the pack" }
                }
            }
        }
    }
}

/// A progress bar. It is hidden from screen readers, since the text beside it has the same numbers.
fn render_progress_bar(share: f64, mark_percent: Option<f64>) -> Markup {
    html! {
        svg.bar aria-hidden="true" {
            rect.track width="100%" height="100%" rx="4" {}
            rect.done width=(percent(share)) height="100%" rx="4" {}
            @if let Some(mark) = mark_percent { rect.mark x=(percent(mark / 100.0)) y="-3" width="2" height="14" {} }
        }
    }
}

fn render_pack_progress(pack: &PackStatus) -> Markup {
    html! {
        h3 { "Packing to generation " (pack.generation) }
        @for node in &pack.nodes {
            p.title.note {
                span { b { (node.name) } " " (node.phase) }
                span { (node.percent as u64) " %"
                    @if let Some(left) = node.seconds_left { ", " (format_duration(left as u64)) " left" } }
            }
            (render_progress_bar(node.percent / 100.0, None))
        }
    }
}

/// The value of a setting; None if the setting is switched off.
fn setting<'a>(page: &'a StatusPageContent, name: &str) -> Option<&'a str> {
    let found = page.settings.settings.iter().find(|setting| setting.name == name)?;
    Some(found.value.as_str()).filter(|value| !matches!(*value, "" | "0" | "0s"))
}

fn render_next_pack_trigger(page: &StatusPageContent) -> Markup {
    let share = setting(page, "pack.garbage_share").map(|share| format!("at {share} % of garbage"));
    let written = setting(page, "pack.bytes").and_then(|value| value.parse().ok());
    let written = written.map(|written| format!("after {} of commits", bytes(written)));
    let causes = Vec::from_iter(share.into_iter().chain(written)).join(" or ");
    let on_low_space = setting(page, PACK_ON_LOW_SPACE) == Some("on");
    html! {
        @if page.report.pack_again.is_some() {
            "starts by itself, since an election has cancelled the last one."
        } @else if causes.is_empty() && on_low_space {
            "when disk space is low. To start one now: " code { "packmaster ctl pack" }
        } @else if causes.is_empty() {
            "none is scheduled. To start one: " code { "packmaster ctl pack" }
        } @else {
            (causes)
            @if let Some(hours) = setting(page, "pack.hours") { ", in the hours " (hours) " UTC" }
            @if let Some(distance) = setting(page, "pack.min_distance") { ", at most every " (distance) }
            @if on_low_space { ", and when disk space is low" }
            "."
        }
    }
}
