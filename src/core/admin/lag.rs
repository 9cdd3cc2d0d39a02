//! How far a node's file is behind.

use packmaster_proto::control::Beat;
use packmaster_proto::replication::{Position, Tip};

use super::model::Lag;
use super::view::ClusterView;

/// The distance to the greatest committed transaction that any node has reported. Bytes are the difference between the
/// ends of this file and the master's. If the generations differ or the master's position is unknown, they are what the
/// node itself reported.
pub(super) fn lag(view: &ClusterView, beat: &Beat) -> Lag {
    let beats = || view.heard.values().map(|heard| &heard.beat);
    let known = beats().map(|other| other.committed_seq).max().unwrap_or(0);
    let own = position(beat);
    let transactions = known.saturating_sub(tip(beat).seq);
    if transactions == 0 {
        return Lag::default();
    }
    let newest_us = beats().map(|other| other.report().tip_wall_us).max().unwrap_or(0);
    let behind_us =
        if beat.report().tip_wall_us == 0 { 0 } else { newest_us - beat.report().tip_wall_us };
    let ends = beats().map(position).filter(|other| other.generation == own.generation);
    let end = ends.filter_map(|other| Some(other.tip?.offset)).max().unwrap_or(0);
    let bytes = end.saturating_sub(tip(beat).offset).max(beat.report().lag_bytes);
    Lag { transactions, bytes, seconds: (behind_us / 1000) as f64 / 1000.0 }
}

pub(super) fn position(beat: &Beat) -> Position {
    beat.position.clone().unwrap_or_default()
}

pub(super) fn tip(beat: &Beat) -> Tip {
    position(beat).tip.unwrap_or_default()
}
