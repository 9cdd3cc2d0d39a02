//! The slowdowns and outages of the busy world, and which nodes they hinder.
//!
//! Hosts are numbered as in a client's connection: the proxies follow the nodes. A write or a message that is under
//! way when its part becomes slow keeps its speed. One that is under way when the part recovers speeds up.

use std::collections::BTreeMap;

use super::SECOND_US;
use crate::physics::ThroughputLimits;
use crate::switches::{Ending, Outage, Part, Place, Restart, Slowdown};
use crate::world::{Event, World};

/// Within this time of its start, a process has connected to the others, and they know that.
const SETTLED_US: u64 = 3 * SECOND_US;

pub(in crate::world) enum HardshipEvent {
    Slowdown(Slowdown),
    /// The slow part with this number recovers.
    Recovery(u64),
    Outage(Outage),
}

#[derive(Clone, Copy)]
struct SlowPart {
    host: usize,
    part: Part,
    bytes_per_s: u64,
}

/// Why a host may be behind. That lasts until the cause has ended and the host has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Hindrance {
    Slow,
    /// It was last seen without a process at this time.
    Down {
        at_us: u64,
    },
}

#[derive(Default)]
pub(super) struct Hardships {
    slow_parts: BTreeMap<u64, SlowPart>,
    slow_parts_made: u64,
    hindered: BTreeMap<usize, Hindrance>,
    /// What was committed at the last look.
    committed_seq: u64,
    /// Those that have not happened yet.
    restarts: Vec<Restart>,
    /// When a process has last ended.
    pub(super) ended_at_us: u64,
    /// When the last one ends.
    pub(super) end_us: u64,
}

impl World {
    pub(super) fn schedule_hardships(&mut self) {
        let course = self.options.course.clone();
        let periods = course.slowdowns.iter().map(|slowdown| &slowdown.during_us);
        let periods = periods.chain(course.outages.iter().map(|outage| &outage.during_us));
        self.busy.hardships.end_us = self.now + periods.map(|period| period.end).max().unwrap_or(0);
        self.busy.hardships.restarts = course.restarts;
        for slowdown in course.slowdowns {
            self.at(slowdown.during_us.start, Event::Hardship(HardshipEvent::Slowdown(slowdown)));
        }
        for outage in course.outages {
            self.at(outage.during_us.start, Event::Hardship(HardshipEvent::Outage(outage)));
        }
    }

    pub(in crate::world) fn on_hardship_event(&mut self, event: HardshipEvent) {
        match event {
            HardshipEvent::Slowdown(Slowdown { place, part, bytes_per_s, during_us }) => {
                let Some(host) = self.host_at(place) else { return };
                let number = self.make_slow(host, part, bytes_per_s);
                let lasts_us = during_us.end - during_us.start;
                self.at(lasts_us, Event::Hardship(HardshipEvent::Recovery(number)));
            }
            HardshipEvent::Recovery(number) => self.recover(number),
            HardshipEvent::Outage(Outage { place, ending, during_us }) => {
                let Some(host) = self.host_at(place) else { return };
                self.end_process(host, ending, during_us.end - during_us.start);
            }
        }
    }

    fn host_at(&self, place: Place) -> Option<usize> {
        let (master, data_nodes) = (self.last_master(), self.options.data_nodes());
        match place {
            Place::Master => Some(master),
            Place::Slave(nth) => (nth + 1 < data_nodes).then(|| (master + 1 + nth) % data_nodes),
            Place::Witness => self.options.witness.then_some(data_nodes),
            Place::Proxy(nth) => (nth < self.options.proxies).then(|| self.hosts.len() + nth),
        }
    }

    // ---- outages ----

    pub(super) fn restart_nodes_in_their_phases(&mut self) {
        for restart in std::mem::take(&mut self.busy.hardships.restarts) {
            let host = self.host_at(restart.place);
            match host.filter(|host| self.ledger.says(*host).phase == restart.phase) {
                Some(host) => {
                    let end_us = self.now + restart.down_us + SETTLED_US;
                    self.busy.hardships.end_us = self.busy.hardships.end_us.max(end_us);
                    self.count("restart in a phase of a pack under load");
                    self.end_process(host, restart.ending, restart.down_us);
                }
                None => self.busy.hardships.restarts.push(restart),
            }
        }
    }

    pub(super) fn end_process(&mut self, host: usize, ending: Ending, down_us: u64) {
        if self.hosts.get(host).is_some_and(|host| host.process.is_none() || host.stopping) {
            return;
        }
        self.trace.line(format_args!("FAULT {ending:?} of host {} for {down_us} us", host + 1));
        self.busy.catch_up.hardship_at_us = self.now;
        self.busy.hardships.ended_at_us = self.now;
        self.busy.hardships.hindered.insert(host, Hindrance::Down { at_us: self.now });
        self.note_excuses();
        if let Some(proxy) = host.checked_sub(self.hosts.len()) {
            self.count("proxy killed under load");
            return self.proxy_dies(proxy);
        }
        self.ask_before_failure(host, ending);
        let is_master = host == self.last_master();
        self.count(if is_master { "master ends under load" } else { "node ends under load" });
        match ending {
            Ending::Kill => self.dies(host, false, down_us),
            Ending::PowerFailure => self.dies(host, true, down_us),
            Ending::Stop => self.stop(host, down_us),
        }
    }

    // ---- slow parts ----

    pub(super) fn has_slow_parts(&self) -> bool {
        !self.busy.hardships.slow_parts.is_empty()
    }

    /// Returns the number of the slow part.
    pub(in crate::world) fn make_slow(&mut self, host: usize, part: Part, bytes_per_s: u64) -> u64 {
        self.trace.line(format_args!("FAULT {part:?} of host {}: {bytes_per_s} B/s", host + 1));
        self.count(match part {
            Part::Disk if host == self.last_master() => "master's disk slow under load",
            Part::Disk => "node's disk slow under load",
            _ if host < self.hosts.len() => "node's link slow under load",
            _ => "proxy's link slow under load",
        });
        self.busy.catch_up.hardship_at_us = self.now;
        let hardships = &mut self.busy.hardships;
        hardships.slow_parts_made += 1;
        let number = hardships.slow_parts_made;
        hardships.slow_parts.insert(number, SlowPart { host, part, bytes_per_s });
        self.note_hindered_nodes();
        self.note_excuses();
        number
    }

    pub(in crate::world) fn end_slowdowns(&mut self) {
        while let Some((&number, _)) = self.busy.hardships.slow_parts.first_key_value() {
            self.recover(number);
        }
    }

    fn recover(&mut self, number: u64) {
        let Some(&SlowPart { host, part, .. }) = self.busy.hardships.slow_parts.get(&number) else {
            return;
        };
        self.trace.line(format_args!("FAULT ends: {part:?} of host {}", host + 1));
        let others = (0..self.hosts.len() + self.options.proxies).filter(|other| *other != host);
        let ways = Vec::from_iter(others.flat_map(|other| [(host, other), (other, host)]));
        let disk_before = self.disk_rate(host);
        let links_before = Vec::from_iter(ways.iter().map(|way| self.link_rate(*way)));
        self.busy.hardships.slow_parts.remove(&number);
        self.speed_up_disk(host, disk_before);
        for (way, before) in ways.into_iter().zip(links_before) {
            self.speed_up_link(way, before);
        }
    }

    /// The present rate of the node's disk, in bytes per second.
    pub(in crate::world) fn disk_rate(&self, node: usize) -> u64 {
        self.rate_of(self.usual_speeds().disk, |slow| (slow.host, slow.part) == (node, Part::Disk))
    }

    /// The present rate from one host to another, in bytes per second.
    pub(in crate::world) fn link_rate(&self, (from, to): (usize, usize)) -> u64 {
        self.rate_of(self.usual_speeds().line, |slow| {
            from != to
                && [(from, Part::Uplink), (to, Part::Downlink)].contains(&(slow.host, slow.part))
        })
    }

    /// The rates of the slowest disk and of the slowest link.
    pub(super) fn slowest_speeds(&self) -> ThroughputLimits {
        let usual = self.usual_speeds();
        ThroughputLimits {
            disk: self.rate_of(usual.disk, |slow| slow.part == Part::Disk),
            line: self.rate_of(usual.line, |slow| slow.part != Part::Disk),
            ..usual
        }
    }

    fn rate_of(&self, usual: u64, applies: impl Fn(&SlowPart) -> bool) -> u64 {
        let slow_parts = self.busy.hardships.slow_parts.values().filter(|slow| applies(slow));
        slow_parts.fold(usual, |rate, slow| rate.min(slow.bytes_per_s))
    }

    // ---- who is hindered ----

    fn hindrance_of(&self, host: usize) -> Option<Hindrance> {
        self.busy.hardships.hindered.get(&host).copied()
    }

    /// Whether the host is down, or has not caught up since.
    pub(super) fn is_down(&self, host: usize) -> bool {
        matches!(self.hindrance_of(host), Some(Hindrance::Down { .. }))
    }

    pub(super) fn is_hindered(&self, host: usize) -> bool {
        self.hindrance_of(host).is_some()
    }

    pub(super) fn note_hindered_nodes(&mut self) {
        for host in 0..self.hosts.len() + self.options.proxies {
            match self.present_hindrance(host) {
                Some(hindrance) => self.busy.hardships.hindered.insert(host, hindrance),
                None => self.busy.hardships.hindered.remove(&host),
            };
        }
        self.busy.hardships.committed_seq = self.committed_seq();
    }

    fn present_hindrance(&self, host: usize) -> Option<Hindrance> {
        let node = self.hosts.get(host);
        // A spare is out until it is added. A witness is out for good, since it takes no clients.
        let has_data = node.is_some() && !self.ledger.is_witness(host);
        if node.is_some_and(|node| {
            node.process.is_none() || node.stopping || (has_data && node.out.is_some())
        }) {
            return Some(Hindrance::Down { at_us: self.now });
        }
        let is_behind = has_data && !self.has_reached(host, self.busy.hardships.committed_seq);
        let lasting = self.hindrance_of(host).filter(|hindrance| match hindrance {
            Hindrance::Slow => is_behind,
            Hindrance::Down { at_us } => is_behind || self.now < at_us + SETTLED_US,
        });
        let master = self.last_master();
        let is_slow = self
            .busy
            .hardships
            .slow_parts
            .values()
            .any(|slow| slow.host == host || (slow.host, slow.part) == (master, Part::Uplink));
        lasting.or(is_slow.then_some(Hindrance::Slow))
    }
}
