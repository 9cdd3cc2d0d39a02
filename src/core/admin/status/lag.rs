//! How far a node's file is behind.

use packmaster_proto::control::Beat;
use packmaster_proto::replication::{Position, Tip};

use crate::admin::model::Lag;
use crate::admin::view::ClusterView;
use crate::types::NodeId;

/// The distance to the greatest committed transaction that any node has reported. Bytes are the difference between the
/// ends of this file and the master's. If the generations differ or the master's position is unknown, they are what the
/// node itself reported.
pub(super) fn compute_lag(view: &ClusterView, node: NodeId, beat: &Beat) -> Lag {
    let beats = || view.heard.values().map(|heard| &heard.beat);
    let known = beats().map(|other| other.committed_seq).max().unwrap_or(0);
    let own = reported_position(beat);
    let transactions = known.saturating_sub(reported_tip(beat).seq);
    if transactions == 0 {
        return Lag::default();
    }
    let behind_us = first_missing_wall_us(view, node, beat)
        .map_or(0, |time_us| view.now_wall_us.saturating_sub(time_us));
    let ends = beats().map(reported_position).filter(|other| other.generation == own.generation);
    let end = ends.filter_map(|other| Some(other.tip?.offset)).max().unwrap_or(0);
    let bytes = end.saturating_sub(reported_tip(beat).offset).max(beat.report().lag_bytes);
    Lag { transactions, bytes, seconds: (behind_us / 1000) as f64 / 1000.0 }
}

/// The time of the oldest transaction that the node is missing, as reported by the nodes that have it.
fn first_missing_wall_us(view: &ClusterView, node: NodeId, beat: &Beat) -> Option<u64> {
    let next = reported_tip(beat).seq.saturating_add(1);
    let reported = view.heard.iter().flat_map(|(by, heard)| {
        // A node that catches up is a little further than the others have last heard.
        let is_fresh = view.fresh_beat(*by).is_some();
        let lacking = heard.beat.report().lacking.iter();
        lacking.filter(move |lacking| {
            lacking.node == node.0 && (lacking.seq == next || is_fresh && lacking.seq < next)
        })
    });
    let exact = reported.map(|lacking| (lacking.seq, lacking.wall_us)).max();
    // Until that is reported: the node lacks the newest transaction too, so its lag is at least that one's age.
    let tips = view.heard.values().filter(|heard| reported_tip(&heard.beat).seq >= next);
    let times_us = tips.map(|heard| heard.beat.report().tip_wall_us);
    let newer = times_us.filter(|time_us| *time_us > beat.report().tip_wall_us);
    exact.map(|(_, time_us)| time_us).or(newer.min())
}

pub(super) fn reported_position(beat: &Beat) -> Position {
    beat.position.clone().unwrap_or_default()
}

pub(super) fn reported_tip(beat: &Beat) -> Tip {
    reported_position(beat).tip.unwrap_or_default()
}
