//! A card for each member, with its position as a picture.

use maud::{Markup, html};
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::bytes;

use super::{format_duration, format_with_commas, percent, render_fact};

/// The share of a bar that stands for the base. The rest is for the transactions since the last pack, to the same scale
/// for all nodes.
const BASE_WIDTH_FRACTION: f64 = 0.3;

pub fn render_node_cards(status: &Status) -> Markup {
    html! {
        section.nodes aria-labelledby="nodes" {
            h2 #nodes .unseen { "Nodes" }
            @for node in &status.nodes { (render_node_card(node, status)) }
        }
        p.note {
            "In each node's bar, the box is the generation: the number of the data file, which grows with every pack. "
            "The line shows how many of the transactions since the last pack the node has."
        }
    }
}

fn render_node_card(node: &NodeStatus, status: &Status) -> Markup {
    let health = match node {
        NodeStatus { in_step: true, .. } => "healthy",
        NodeStatus { answering: true, quarantined: None, failing: None, .. } => "degraded",
        _ => "unavailable",
    };
    let is_master = status.master.as_ref() == Some(&node.name);
    let is_own = node.name == status.answered_by;
    html! {
        article.card.(health).master[is_master] {
            div.title {
                h3 {
                    // Without a scheme, the link keeps http or https.
                    @if is_own || node.addresses.is_host_only(&node.addresses.http) { (node.name) }
                        @else { a href={ "//" (node.addresses.http) "/" } { (node.name) } }
                    " " span.role { (node.role) }
                }
                span.note {
                    @match node.seen_ms_ago {
                        _ if is_own => { "this node" }
                        None => { "never seen" }
                        Some(ms) if ms < 1000 => { "seen just now" }
                        Some(ms) => { "seen " (format_duration(ms / 1000)) " ago" }
                    }
                }
            }
            p.state { (node.state_in_words()) }
            @if !node.is(NodeRole::Witness) && node.seen_ms_ago.is_some() {
                (render_position_bar(node, status))
                dl.facts {
                    (render_fact("Clients", format_with_commas(node.clients)))
                    (render_fact("File", bytes(node.disk.file_bytes)))
                    (render_fact("Free", bytes(node.disk.free_bytes)))
                    (render_fact("Address", node.addresses.for_people()))
                }
            }
            @if let Some(certificate) =
                node.certificate.as_ref().filter(|certificate| (0..30).contains(&certificate.days_left)) {
                p { "Its certificate expires in " (certificate.days_left) " days." }
            }
        }
    }
}

fn render_position_bar(node: &NodeStatus, status: &Status) -> Markup {
    let (current, cut) = status
        .generation
        .as_ref()
        .map_or((0, 0), |generation| (generation.number, generation.cut_seq));
    let has = node.seq.saturating_sub(cut) as f64;
    // The last heartbeat of the master may be older than what a slave knows.
    let lacks = if status.master.as_ref() == Some(&node.name) { 0 } else { node.lag.transactions };
    let share = if lacks == 0 { 1.0 } else { has / (has + lacks as f64) };
    let is_old = node.generation < current;
    let label = format!(
        "generation {} of {current}, at transaction {}, {lacks} behind",
        node.generation, node.seq
    );
    html! {
        svg.position role="img" aria-label=(label) {
            rect.base.old[is_old] width=(percent(BASE_WIDTH_FRACTION - 0.01)) height="100%" rx="4" {}
            text x=(percent(BASE_WIDTH_FRACTION / 2.0 - 0.005)) y="15" text-anchor="middle"
                { "generation " (node.generation) }
            rect.track x=(percent(BASE_WIDTH_FRACTION)) width=(percent(1.0 - BASE_WIDTH_FRACTION))
                y="7" height="8" rx="4" {}
            rect.tail x=(percent(BASE_WIDTH_FRACTION)) width=(percent(share * (1.0 - BASE_WIDTH_FRACTION)))
                y="7" height="8" rx="4" {}
        }
        p.title.note {
            span { "transaction " b { (format_with_commas(node.seq)) } }
            span { @if is_old { "older generation, " } @if lacks == 0 { "up to date" }
                @else { (format_with_commas(lacks)) " behind" } }
        }
    }
}
