//! Reads the clocks of members that run, but have no connection with this node.
//!
//! A clock that is far ahead makes valid certificates look expired, and then no heartbeat passes that could show the
//! difference. Without these readings, the status would take the members for lost.

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::status::authority::{CLOCKS_APART_S_MIN, clock_difference_text};
use packmaster_proto::control::ClockReading;
use packmaster_proto::entry::ReadClock;
use packmaster_proto::entry::node_request::Kind;

use super::{EnrolmentService, certified_name, members_refusing_us, other_members};
use crate::enrolment::call::send_node_request;
use crate::enrolment::ledger::unix_time_s;
use crate::enrolment::{Result, refuse};
use crate::security::entry;
use crate::system::lock;

/// Reads the clocks of the members with which the handshake fails, and keeps the readings for the status.
pub(super) fn read_refusing_members_clocks(this: &EnrolmentService, status: &Status) {
    let earlier = lock(&this.member_clock_readings).clone();
    // One late answer must not make a wrong clock look right. A member that has stopped no longer refuses.
    let newest = |node: &NodeStatus| {
        read_member_clock(this, node)
            .or_else(|| earlier.iter().find(|reading| reading.node == node.id).copied())
    };
    let readings = members_refusing_us(status).filter_map(newest).collect();
    *lock(&this.member_clock_readings) = readings;
}

/// None if the member does not answer, or runs a release that does not know the request.
fn read_member_clock(this: &EnrolmentService, node: &NodeStatus) -> Option<ClockReading> {
    let tls = entry::clock_ignoring_client_config(&this.credentials.get()).ok()?;
    let name = Some(certified_name(node));
    let reply =
        send_node_request(&node.addresses.peer, &tls, name, Kind::ReadClock(ReadClock {})).ok()?;
    let ahead_s = i64::try_from(reply.now_s).ok()? - unix_time_s().cast_signed();
    let differs = ahead_s.unsigned_abs() > CLOCKS_APART_S_MIN;
    Some(ClockReading { node: node.id, ahead_s: if differs { ahead_s } else { 0 } })
}

/// Fails if a member does not answer because its clock and that of this node differ.
pub(super) fn check_clocks_agree(this: &EnrolmentService, status: &Status) -> Result<()> {
    read_refusing_members_clocks(this, status);
    let readings = lock(&this.member_clock_readings).clone();
    for reading in readings.iter().filter(|reading| reading.ahead_s != 0) {
        if let Some(node) = other_members(status).find(|node| node.id == reading.node) {
            return refuse(format!(
                "the nodes do not accept each other's certificates. {}. Correct the wrong clock, and the nodes connect \
                 again by themselves",
                clock_difference_text(&node.name, &status.answered_by, reading.ahead_s)
            ));
        }
    }
    Ok(())
}
