//! The oldest transaction that each other member is missing, and its time, from which the lag in seconds is computed.
//!
//! The time is read once for each position of a member. So it is still known when a pack has removed the transaction.

use std::collections::BTreeMap;

use packmaster_proto::control::Lacking;
use serde::{Deserialize, Serialize};

use crate::node::state::Context;
use crate::types::{NodeId, Seq};

/// By member: the oldest transaction that the member is missing, and its time in microseconds since 1970.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct OldestMissingByMember(BTreeMap<NodeId, (Seq, u64)>);

impl OldestMissingByMember {
    pub(super) fn update(&mut self, cx: &Context) {
        let others = cx.control.data_members().filter(|member| member.id != cx.setup.id);
        let lacking = others.filter_map(|member| {
            let beat = cx.peers.health().heartbeat(member.id)?;
            let seq = Seq(beat.position.as_ref()?.tip.as_ref()?.seq.checked_add(1)?);
            if seq > cx.file.committed() {
                return None;
            }
            let known = self.0.get(&member.id).filter(|(known, _)| *known == seq);
            let read =
                || Some(cx.file.shelf().meta_at(seq).ok()??.time_us).filter(|time_us| *time_us > 0);
            // If a pack has removed the transaction, the time of the member's newest transaction is a lower bound.
            let time_us = known.map(|(_, time_us)| *time_us).or_else(read);
            Some((member.id, (seq, time_us.unwrap_or(beat.report().tip_wall_us))))
        });
        self.0 = lacking.collect();
    }

    pub(super) fn report(&self) -> Vec<Lacking> {
        let known = self.0.iter().filter(|(_, (_, time_us))| *time_us > 0);
        known
            .map(|(node, (seq, time_us))| Lacking { node: node.0, seq: seq.0, wall_us: *time_us })
            .collect()
    }
}
