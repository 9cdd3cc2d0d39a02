//! The network between nodes. Each connection is a lane, which keeps the order of its messages unless it breaks. If
//! links are throttled or have a speed (`physics`), a message occupies its lane for a time in proportion to its size.

use packmaster_core::delays::PULSE_EVERY_MS;
use packmaster_core::node::{Input, lane};
use packmaster_core::types::NodeId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Keepalive, Lane, PeerMessage, Pulse};
use packmaster_proto::replication::Arrival;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use prost::Message as _;

use super::events::MessageInFlight;
use super::words::{self, words};
use super::{Event, World};
use crate::physics::{SpeedUp, carries_data};
use crate::{forge, physics};

/// When links are no longer throttled, waiting messages arrive after this time, in microseconds.
const SOON_US: u64 = 5000;
/// The shell reports the progress of a long message this often, in microseconds.
const PART_US: u64 = 300_000;
/// raft-rs's type of the messages in which a leader sends entries.
const RAFT_APPEND: u32 = 3;
/// A lost connection may still deliver messages for this time, in microseconds.
const LOST_WITH_US: u64 = 160_000;

/// How much of a message has arrived after a part of the time that it takes.
pub(super) fn arrival_after(passed_us: u64, takes_us: u64, bytes: usize) -> Arrival {
    let total_bytes = bytes as u64;
    Arrival { arrived_bytes: total_bytes * passed_us / takes_us, total_bytes }
}

impl World {
    pub(super) fn send(&mut self, from: usize, to: usize, message: PeerMessage) {
        let lived_us = self.lived_us(from);
        let round_us = self.hosts[from].process.as_ref().map_or(0, |process| process.round_us);
        self.ledger.set_next_append_offset(from, self.next_append_offset(from));
        self.ledger.on_send(from, (lived_us, round_us), &message);
        if let Some(Kind::Beat(beat)) = &message.kind {
            let promises = beat.views.iter().map(|view| (view.node, view.promised));
            self.hosts[from].remembers = promises.collect();
            self.check_no_false_stall(from, beat);
        }
        self.message_meter.on_send(from, to, &message);
        if let Some(watch) = &mut self.idle_watch {
            watch.on_send((from, to), &message, self.now);
        }
        if self.withheld_log.as_mut().is_some_and(|log| log.intercept(to, &message)) {
            return;
        }
        self.keep_beat(from, &message);
        self.ledger.is_sent_when_missing(from, &message, self.sent_again_bytes_max());
        if !self.all_ever {
            self.ledger.is_sent_once(from, &message);
        }
        if let Some(Kind::Raft(raft)) = &message.kind
            && raft.msg_type == RAFT_APPEND
            && !raft.entries.is_empty()
        {
            self.raft_leaders.insert(raft.term, from);
        }
        self.trace.note((from * 8 + to) as u64, message.encoded_len() as u64);
        if let Some(text) = words(&message) {
            self.trace.line(format_args!("n{} -> n{}: {text}", from + 1, to + 1));
        }
        let link = self.link(from, to);
        if !link.up {
            return;
        }
        let (to_life, era) = (link.to_life, link.era);
        let lane = lane(&message, self.small_commit_max) as usize;
        if self.link(from, to).broken[lane] {
            // Half of the messages wait for the new connection, and the others are lost.
            if self.rng.chance(500) {
                return;
            }
        } else if self.loss_permille > 0 && self.rng.chance(self.loss_permille) {
            // The lane's connection breaks while it carries this message, and is reopened.
            self.link(from, to).broken[lane] = true;
            let after = self.rng.delay(500, 30_000);
            self.at(after, Event::LaneAgain { from, to, era, lane });
            return;
        }
        if self.late.permille > 0 && decides(&message) && self.rng.chance(self.late.permille) {
            let twice = self.rng.chance(self.late.twice_permille);
            let after = self.rng.between(1_000, self.late.us_max);
            let copy = message.clone();
            let late = MessageInFlight { from, to, to_life, era, fragile: false, message: copy };
            self.at(after, Event::Deliver(Box::new(late)));
            self.count("decision's message held back");
            if !twice {
                return;
            }
            self.count("decision's message repeated late");
        }
        self.repeat_refused(from, to, &message);
        let Some(message) = self.forge(from, to, message) else { return };
        let fragile = self.rng.chance(500);
        let copy = self.twice_permille > 0 && self.rng.chance(self.twice_permille);
        let flight = MessageInFlight { from, to, to_life, era, fragile, message };
        let flight = match &mut self.scenario {
            Some(hooks) => hooks.messages.pass(flight),
            None => Some(flight),
        };
        let Some(flight) = flight else { return };
        let Some(flight) = self.pass_obstacle(flight) else { return };
        if self.link(from, to).cut {
            self.link(from, to).held.push(flight);
            return;
        }
        if copy {
            // Most duplicates arrive soon, but some only when they are long obsolete.
            let late_us = if self.rng.chance(250) { 3_000_000 } else { 80_000 };
            let after = self.rng.between(100, late_us);
            let message = flight.message.clone();
            let flight = MessageInFlight { from, to, to_life, era, fragile, message };
            self.at(after, Event::Deliver(Box::new(flight)));
        }
        self.fly(flight);
    }

    /// Sends the pulses of a process, which do not depend on its core.
    pub(super) fn pulse(&mut self, node: usize, life: u64) {
        let pulse = Pulse { after_ms: PULSE_EVERY_MS as u32, ..Pulse::default() };
        for to in (0..self.hosts.len()).filter(|to| *to != node) {
            self.send(node, to, PeerMessage { kind: Some(Kind::Pulse(pulse)) });
        }
        self.at(PULSE_EVERY_MS * 1000, Event::Pulse { node, life });
    }

    /// Repeats a commit that was refused because of a pack, after an administrator has cancelled that pack.
    fn repeat_refused(&mut self, from: usize, to: usize, message: &PeerMessage) {
        match &message.kind {
            Some(Kind::ClientRequest(request)) if matches!(request.ask, Some(Ask::Commit(_))) => {
                self.asked_commits.insert((request.boot, request.id), message.clone());
            }
            Some(Kind::ClientReply(reply)) => {
                let asked = self.asked_commits.remove(&(reply.boot, reply.id));
                let Some(Answer::Conflict(conflict)) = &reply.answer else { return };
                let often = self.options.refused_again_permille;
                if conflict.dead.is_empty() || self.twice_permille == 0 || !self.rng.chance(often) {
                    return;
                }
                let Some(message) = asked else { return };
                self.ask(from, Verb::Pack(Pack { verb: PackVerb::Cancel.into() }));
                self.count("refused commit repeated after its pack");
                let (to_life, era) = (self.hosts[from].life, self.link(to, from).era);
                let again =
                    MessageInFlight { from: to, to: from, to_life, era, fragile: false, message };
                let after = self.rng.between(50_000, 1_000_000);
                self.at(after, Event::Deliver(Box::new(again)));
            }
            _ => {}
        }
    }

    /// Sends a message with a forged number in this node's name, after the true message or instead of it (`None`).
    fn forge(&mut self, from: usize, to: usize, message: PeerMessage) -> Option<PeerMessage> {
        /// Of 1,000 messages during this fault, this many are forged, so that different kinds are chosen.
        const FORGED_PERMILLE: u64 = 40;
        /// The share for the rare messages that contain a snapshot.
        const FORGED_SNAPSHOT_PERMILLE: u64 = 700;
        if self.hosts[from].forge == 0 {
            return Some(message);
        }
        let permille = match &message.kind {
            Some(Kind::Raft(raft)) if raft.snapshot.is_some() => FORGED_SNAPSHOT_PERMILLE,
            _ => FORGED_PERMILLE,
        };
        if !self.rng.chance(permille) {
            return Some(message);
        }
        let Some((forged, what)) = forge::forged(&message, &mut self.rng) else {
            return Some(message);
        };
        self.hosts[from].forge -= 1;
        let kind = words::kind(&message);
        self.trace.line(format_args!("n{} -> n{}: FORGED {kind}: {what}", from + 1, to + 1));
        self.count("message with a forged number");
        self.ledger.is_deceived(to, &forged);
        if let Some((real, said)) = forge::commit_in(&message).zip(forge::commit_in(&forged)) {
            if said.session != real.session && said.session < 1 << 32 {
                self.false_sessions.push(real.session);
            }
            if said.announced_bytes > real.announced_bytes {
                self.overstated_sessions.push(real.session);
            }
        }
        let link = self.link(from, to);
        let (to_life, era) = (link.to_life, link.era);
        if !link.cut {
            // The forged message arrives later, so that the lane keeps its order.
            let after = 5000 + self.rng.below(20_000);
            let flight = MessageInFlight { from, to, to_life, era, fragile: true, message: forged };
            self.at(after, Event::Deliver(Box::new(flight)));
        }
        self.rng.chance(500).then_some(message)
    }

    pub(super) fn fly(&mut self, flight: MessageInFlight) {
        let delay =
            self.rng.delay(30, 3000) + self.rng.below(self.lag_us + 1) + self.round_trip_us / 2;
        let lane = lane(&flight.message, self.small_commit_max);
        let number = lane as usize;
        let now = self.now;
        let way = (flight.from, flight.to);
        let takes_us = self.lane_us(way, lane, || scaled_bytes(&flight.message));
        let delay = match takes_us {
            0 => delay,
            _ => {
                self.note_line(takes_us);
                self.report_parts(&flight, lane, takes_us);
                let link = self.link(flight.from, flight.to);
                link.free[number] = link.free[number].max(now) + takes_us;
                link.free[number] - now + delay
            }
        };
        let link = self.link(flight.from, flight.to);
        let at = (now + delay).max(link.last[number] + 1);
        link.last[number] = at;
        self.at(at - now, Event::Deliver(Box::new(flight)));
    }

    /// The time until the busiest line has carried what is queued on it, in microseconds.
    pub(super) fn queued_us(&self) -> u64 {
        let free = self.links.iter().flat_map(|link| link.free);
        free.max().unwrap_or(0).saturating_sub(self.now)
    }

    /// Simulates the reports of the receiver's shell that a long message is still arriving.
    fn report_parts(&mut self, flight: &MessageInFlight, lane: Lane, takes_us: u64) {
        let MessageInFlight { from, to, to_life, era, .. } = *flight;
        let begins_us = self.link(from, to).free[lane as usize].saturating_sub(self.now);
        for part in 1..=takes_us / PART_US {
            let arrival =
                Some(arrival_after(part * PART_US, takes_us, flight.message.encoded_len()));
            let keepalive =
                Keepalive { lane: lane.into(), is_partial: true, arrival, ..Keepalive::default() };
            let message = PeerMessage { kind: Some(Kind::Keepalive(keepalive)) };
            let report = MessageInFlight { from, to, to_life, era, fragile: true, message };
            self.at(begins_us + part * PART_US, Event::Deliver(Box::new(report)));
        }
    }

    /// Removes the bandwidth limit of the links. Messages that it has delayed arrive soon, in the same order.
    pub(super) fn widen(&mut self) {
        let Some(narrow) = self.narrow.take() else { return };
        let (now, physics) = (self.now, self.options.physics);
        let soon = now + SOON_US;
        let when = |at| soon.max(physics::when_wide(physics, now, at, narrow));
        let late = self.queue.range((soon, 0)..);
        let waits = late.filter(|(_, event)| match event {
            Event::Deliver(flight) => carries_data(lane(&flight.message, self.small_commit_max)),
            _ => false,
        });
        let waits: Vec<(u64, u64)> = waits.map(|(at, _)| *at).collect();
        for at in waits {
            let event = self.queue.remove(&at).expect("the event is in the queue");
            self.at(when(at.0) - now, event);
        }
        for link in &mut self.links {
            for number in [Lane::Live as usize, Lane::Bulk as usize] {
                link.free[number] = link.free[number].min(when(link.free[number]));
                link.last[number] = link.last[number].min(when(link.last[number]));
            }
        }
    }

    pub(super) fn speed_up_lanes(&mut self, (from, to): (usize, usize), speed_up: SpeedUp) {
        let small_commit_max = self.small_commit_max;
        self.speed_up_events(speed_up, |event| {
            matches!(event, Event::Deliver(flight) if (flight.from, flight.to) == (from, to)
                && carries_data(lane(&flight.message, small_commit_max)))
        });
        let link = self.link(from, to);
        for number in [Lane::Live as usize, Lane::Bulk as usize] {
            link.free[number] = speed_up.moved(link.free[number]);
            link.last[number] = speed_up.moved(link.last[number]);
        }
    }

    pub(super) fn deliver(&mut self, flight: MessageInFlight) {
        let MessageInFlight { from, to, to_life, era, fragile, message } = flight;
        if self.hosts[to].life != to_life || self.hosts[to].process.is_none() {
            return;
        }
        // Messages that a lost connection had not carried yet are lost with it.
        if self.link(from, to).era != era
            && (fragile || self.is_lost_with_connection(|| message.encoded_len() as u64))
        {
            return;
        }
        let link = self.link(from, to);
        if link.cut {
            link.held.push(MessageInFlight { from, to, to_life, era, fragile, message });
            return;
        }
        self.ledger.on_arrival(to, from, &message);
        self.queues.on_arrival(to, &message);
        let from_disk = self.hosts[from].disk_uuid;
        self.put(to, Input::Peer { from: NodeId(from as u64 + 1), from_disk, message });
    }

    /// `from` notices that its connections to `to` are gone.
    pub(super) fn link_lost(&mut self, from: usize, to: usize, era: u64) {
        let link = self.link(from, to);
        if !link.up || link.era != era {
            return;
        }
        link.up = false;
        link.era += 1;
        link.held.clear();
        if self.round_trip_us > 0 {
            // The news of the loss, and the attempt to connect again.
            self.link(from, to).dials_at = self.now + 3 * self.round_trip_us / 2;
        }
        let life = self.hosts[from].life;
        if self.hosts[from].process.is_some() {
            self.dial(from, life, to);
        }
    }

    /// Handles the reconnection of a lane.
    pub(super) fn lane_again(&mut self, from: usize, to: usize, era: u64, lane: usize) {
        let control = lane == 0;
        let link = self.link(from, to);
        if link.era == era {
            link.broken[lane] = false;
        }
        if link.up && link.era == era {
            let peer = NodeId(to as u64 + 1);
            if control {
                self.put(from, Input::PeerDown { peer, refused: false });
            }
            self.put(from, Input::PeerUp { peer });
        }
    }

    pub(super) fn dial(&mut self, from: usize, life: u64, to: usize) {
        if self.hosts[from].life != life
            || self.hosts[from].process.is_none()
            || self.link(from, to).up
            || !self.hosts[from].book.contains(&to)
        {
            return;
        }
        let dials_at = self.link(from, to).dials_at;
        if self.now < dials_at {
            return self.at(dials_at - self.now, Event::Dial { from, life, to });
        }
        let peer = NodeId(to as u64 + 1);
        let open = !self.link(from, to).cut && !self.link(to, from).cut;
        let now = self.now;
        let (there, stalled, powered, to_life) = {
            let host = &self.hosts[to];
            (host.process.is_some(), host.stalled, host.powered, host.life)
        };
        if open && there && !stalled && self.is_newcomer(from, to) {
            return;
        }
        if open && there && !stalled {
            let link = self.link(from, to);
            let again = link.to_life != 0;
            link.up = true;
            link.era += 1;
            (link.broken, link.blocked) = Default::default();
            link.free = Default::default();
            // A new connection does not wait for what the lost one still delivers.
            link.last = link.last.map(|last| last.min(now + LOST_WITH_US));
            link.to_life = to_life;
            if again {
                self.put(from, Input::PeerDown { peer, refused: false });
            }
            self.put(from, Input::PeerUp { peer });
            if std::mem::take(&mut self.link(to, from).was_turned_away) {
                // As in the shell, the first call of a member ends the pause of a node that it has turned away.
                let after = self.rng.delay(500, 30_000);
                self.at(after, Event::Dial { from: to, life: to_life, to: from });
            }
            return;
        }
        let refused = open && !there && powered;
        self.put(from, Input::PeerDown { peer, refused });
        let after = self.rng.between(20_000, 250_000);
        self.at(after, Event::Dial { from, life, to });
    }

    pub(super) fn cut(&mut self, way: (usize, usize), us: u64) {
        if way.0 == way.1 {
            return;
        }
        self.link(way.0, way.1).cut = true;
        let era = self.link(way.0, way.1).era;
        // The sender's kernel drops the connection after a timeout.
        let gives_up = self.rng.between(100_000, 3_000_000);
        if gives_up < us {
            self.at(gives_up, Event::LinkLost { from: way.0, to: way.1, era });
        }
        self.at(us, Event::Uncut { way });
    }

    pub(super) fn uncut(&mut self, way: (usize, usize)) {
        let link = self.link(way.0, way.1);
        link.cut = false;
        for flight in std::mem::take(&mut link.held) {
            self.fly(flight);
        }
    }
}

/// The length that takes time on a link. The padding of a probe has its real size, and links are `SCALE` times slower.
fn scaled_bytes(message: &PeerMessage) -> u64 {
    let padding = match &message.kind {
        Some(Kind::Keepalive(keepalive)) => keepalive.padding.len() as u64,
        _ => 0,
    };
    message.encoded_len() as u64 - padding + padding / physics::SCALE
}

/// Whether a message leads to a decision. Such messages name the object that they are about, so they may arrive late,
/// out of order or twice.
fn decides(message: &PeerMessage) -> bool {
    matches!(
        message.kind,
        Some(
            Kind::Propose(_)
                | Kind::AdminForward(_)
                | Kind::PackTurn(_)
                | Kind::FenceRequest(_)
                | Kind::FenceReport(_)
        )
    )
}
