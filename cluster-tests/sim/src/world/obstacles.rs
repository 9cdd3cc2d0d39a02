//! Faults that let heartbeats pass, and stop data.

use packmaster_core::node::lane;
use packmaster_proto::control::Lane;
use prost::Message as _;

use super::events::MessageInFlight;
use super::{Event, World};

/// Messages above this length do not pass a link with a wrong MTU.
const MTU_BYTES: usize = 1400;
/// Time after which the sender's kernel drops a connection on which nothing is acknowledged, in microseconds.
const GIVES_UP_US: u64 = 5_000_000;

/// What is wrong with the connections from one node to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PartialLinkFault {
    /// A long message does not pass, and blocks its connection. A new connection works until the next long message.
    Mtu,
    /// The connections of this lane carry nothing, while the other lanes work.
    Lane(Lane),
    /// Only the lane `Control` works. The other connections stay open and lose everything, as behind a broken relay.
    Unusable,
    /// No connection works or can be opened, while those in the other direction do.
    OneWay,
}

impl PartialLinkFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            PartialLinkFault::Mtu => "long messages are lost",
            PartialLinkFault::Lane(_) => "one lane stalls",
            PartialLinkFault::Unusable => "connections are unusable",
            PartialLinkFault::OneWay => "connections work in one direction",
        }
    }
}

pub(super) enum PartialLinkFaultEvent {
    /// The next random obstacle.
    Next,
    Remove(Vec<(usize, usize)>),
    /// Drops the connection of `lane`, if it has been blocked since `since`.
    GiveUp {
        way: (usize, usize),
        lane: usize,
        since: u64,
    },
}

impl World {
    pub(super) fn on_obstacle_event(&mut self, event: PartialLinkFaultEvent) {
        match event {
            PartialLinkFaultEvent::Next if self.mending => {}
            PartialLinkFaultEvent::Next => self.random_obstacle(),
            PartialLinkFaultEvent::Remove(ways) => {
                ways.into_iter().for_each(|way| self.remove_obstacle(way))
            }
            PartialLinkFaultEvent::GiveUp { way: (from, to), lane, since } => {
                let link = self.link(from, to);
                if link.blocked[lane].take_if(|(at, _)| *at == since).is_some() {
                    let era = link.era;
                    self.lane_again(from, to, era, lane);
                }
            }
        }
    }

    pub(super) fn any_obstacle(&mut self) -> PartialLinkFault {
        let lanes = [Lane::Live, Lane::Requests].map(PartialLinkFault::Lane);
        [
            PartialLinkFault::Mtu,
            PartialLinkFault::Mtu,
            lanes[0],
            lanes[1],
            PartialLinkFault::Unusable,
            PartialLinkFault::OneWay,
        ][self.rng.index(6)]
    }

    /// The directions between `node` and each of `others` that get this obstacle: to the node, from it, or both.
    pub(super) fn ways_around(
        &mut self,
        node: usize,
        others: &[usize],
        obstacle: PartialLinkFault,
    ) -> Vec<(usize, usize)> {
        let directions = match obstacle {
            PartialLinkFault::OneWay => 0..1,
            _ => [0..1, 1..2, 0..2][self.rng.index(3)].clone(),
        };
        others
            .iter()
            .flat_map(|other| [(*other, node), (node, *other)][directions.clone()].to_vec())
            .collect()
    }

    fn random_obstacle(&mut self) {
        let node = self.ledger.master().filter(|_| self.rng.chance(700));
        let node = node.unwrap_or_else(|| self.rng.index(self.hosts.len()));
        let others = Vec::from_iter(
            (0..self.hosts.len()).filter(|other| *other != node && self.rng.chance(850)),
        );
        let obstacle = if self.rng.chance(150) {
            PartialLinkFault::Lane([Lane::Control, Lane::Bulk][self.rng.index(2)])
        } else {
            self.any_obstacle()
        };
        let ways = self.ways_around(node, &others, obstacle);
        let lasts_us = self.rng.between(500_000, 7_000_000);
        self.obstruct(&ways, obstacle);
        self.at(lasts_us, Event::Obstacle(PartialLinkFaultEvent::Remove(ways)));
        let pause_us = self.rng.below(2_000_000);
        self.at(lasts_us + pause_us, Event::Obstacle(PartialLinkFaultEvent::Next));
    }

    pub(super) fn obstruct(&mut self, ways: &[(usize, usize)], obstacle: PartialLinkFault) {
        self.trace.line(format_args!("FAULT {obstacle:?} on {ways:?}"));
        World::add(&mut self.faults, obstacle.name(), 1);
        for &(from, to) in ways {
            let link = self.link(from, to);
            link.obstacle = Some(obstacle);
            if obstacle == PartialLinkFault::OneWay {
                link.cut = true;
                let era = link.era;
                self.at(GIVES_UP_US, Event::LinkLost { from, to, era });
            }
        }
    }

    pub(super) fn remove_obstacle(&mut self, (from, to): (usize, usize)) {
        let link = self.link(from, to);
        let (obstacle, era, blocked) =
            (link.obstacle.take(), link.era, std::mem::take(&mut link.blocked));
        blocked
            .into_iter()
            .flatten()
            .flat_map(|(_, flights)| flights)
            .for_each(|flight| self.fly(flight));
        match obstacle {
            Some(PartialLinkFault::OneWay) => self.uncut((from, to)),
            Some(PartialLinkFault::Unusable) => self.lane_again(from, to, era, Lane::Live as usize),
            _ => {}
        }
    }

    /// Returns the message unless an obstacle stops it.
    pub(super) fn pass_obstacle(&mut self, flight: MessageInFlight) -> Option<MessageInFlight> {
        let (now, way) = (self.now, (flight.from, flight.to));
        let Some(obstacle) = self.link(way.0, way.1).obstacle else { return Some(flight) };
        let lane = lane(&flight.message, self.small_commit_max);
        let blocks = match obstacle {
            PartialLinkFault::Mtu => flight.message.encoded_len() > MTU_BYTES,
            PartialLinkFault::Lane(stalled) => lane == stalled,
            PartialLinkFault::Unusable if lane != Lane::Control => return None,
            PartialLinkFault::Unusable | PartialLinkFault::OneWay => false,
        };
        match &mut self.link(way.0, way.1).blocked[lane as usize] {
            Some((_, flights)) => flights.push(flight),
            None if !blocks => return Some(flight),
            blocked => {
                *blocked = Some((now, vec![flight]));
                let give_up =
                    PartialLinkFaultEvent::GiveUp { way, lane: lane as usize, since: now };
                self.at(GIVES_UP_US, Event::Obstacle(give_up));
            }
        }
        None
    }
}
