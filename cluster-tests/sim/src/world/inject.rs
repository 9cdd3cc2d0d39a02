//! Injects the faults.

use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminRequest, ConfigSet, Pack, PackVerb, Promote, ReplaceDisk, SetPause,
};

use super::{Event, Host, LateMessages, World};
use crate::disk::{BuildDefect, DamageTarget, FreeSpace, Image, LostFile};
use crate::faults::Fault;
use crate::ledger::DiskCondition;

/// An administrator who restores an old image or inserts a new disk does so while the cluster is healthy, and watches
/// it for this time (in microseconds). The guarantees for such disks assume this: a node that remembers the old disk
/// must be running.
const WATCHED_US: u64 = 3_000_000;

/// Whether the host's process keeps running, and so keeps what it knows of other disks. A process that is stopping, or
/// whose disk has failed, is about to exit.
fn goes_on(host: &Host) -> bool {
    host.process.is_some() && !host.stopping && host.medium.lock().hurt().is_none()
}

impl World {
    pub(super) fn next_fault(&mut self) {
        if self.mending {
            return;
        }
        let (wait, fault) =
            self.schedule.next(&mut self.rng, self.hosts.len(), self.options.clients);
        self.at(wait, Event::Fault);
        let live = self.options.live_rot_permille;
        let fault = if live > 0 && self.rng.chance(live) {
            self.schedule.live_rot(&mut self.rng)
        } else {
            fault
        };
        let Some(fault) = fault.filter(|_| self.now >= self.calm_until) else { return };
        if matches!(fault, Fault::CrashAll { power: true }) {
            self.begin_blackout();
            World::add(&mut self.faults, fault.name(), 1);
        } else if self.inject(&fault) {
            World::add(&mut self.faults, fault.name(), 1);
        }
    }

    /// Injects a fault. Returns false if it is not possible now.
    pub(super) fn inject(&mut self, fault: &Fault) -> bool {
        let node = match *fault {
            Fault::Crash { node, .. }
            | Fault::CrashInDisk { node, .. }
            | Fault::Stall { node, .. }
            | Fault::Stop { node, .. }
            | Fault::DiskError { node, .. } => node,
            Fault::LiveRot { node, part, bits } => return self.live_rot(node, part, bits),
            Fault::Rot { .. }
            | Fault::AstrayWrite { .. }
            | Fault::Lose { .. }
            | Fault::Image { .. }
            | Fault::Rollback { .. }
            | Fault::Replace { .. } => return self.damage(fault),
            Fault::RotMost { down_us } => {
                self.fragile |= self.damage_most(down_us);
                return self.fragile;
            }
            _ => return self.inject_anywhere(fault),
        };
        if self.hosts[node].process.is_none() {
            return false;
        }
        self.trace.line(format_args!("FAULT {fault:?}"));
        match *fault {
            Fault::Crash { power, down_us, .. } => self.dies(node, power, down_us),
            Fault::CrashInDisk { changes, power, down_us, .. } => {
                self.hosts[node].planned_crash = Some((changes, power, down_us));
            }
            Fault::Stall { us, .. } => {
                if !self.hosts[node].stalled {
                    self.hosts[node].stalled = true;
                    self.at(us, Event::Resume { node });
                }
            }
            Fault::Stop { down_us, .. } => self.stop(node, down_us),
            Fault::DiskError { error, after, .. } => {
                self.hosts[node].medium.lock().arm(error, after);
            }
            _ => unreachable!("handled above"),
        }
        true
    }

    fn inject_anywhere(&mut self, fault: &Fault) -> bool {
        self.trace.line(format_args!("FAULT {fault:?}"));
        if self.ledger.is_packing() {
            match fault {
                Fault::CrashAll { .. } => self.count("all die in a pack"),
                Fault::Cut { .. } => self.count("partition in a pack"),
                Fault::SlowDisk { .. } => self.count("slow disk in a pack"),
                Fault::DiskFull { .. } => self.count("full disk in a pack"),
                Fault::Promote { .. } => self.count("promote in a pack"),
                Fault::Pack { .. } => self.count("second pack asked for"),
                _ => {}
            }
        }
        match *fault {
            Fault::CrashAll { power } => {
                for node in 0..self.hosts.len() {
                    if self.hosts[node].process.is_some() {
                        let down_us = self.rng.between(1000, 500_000);
                        self.dies(node, power, down_us);
                    }
                }
            }
            Fault::StopAll { down_us } => {
                for node in 0..self.hosts.len() {
                    if self.hosts[node].process.is_some() {
                        self.stop(node, down_us);
                    }
                }
            }
            Fault::Cut { ref ways, us } => ways.iter().for_each(|way| self.cut(*way, us)),
            Fault::Lossy { permille, twice_permille, us } => {
                (self.loss_permille, self.twice_permille) = (permille, twice_permille);
                self.at(us, Event::NoLoss);
            }
            Fault::Laggy { us_max, us } => {
                self.lag_us = us_max;
                self.at(us, Event::NoLag);
            }
            Fault::Late { permille, twice_permille, us_max, us } => {
                self.late = LateMessages { permille, twice_permille, us_max };
                self.at(us, Event::NoLate);
            }
            Fault::Narrow { bytes_per_s, large, us } => {
                self.narrow = Some(bytes_per_s);
                if let Some((client, bytes)) = large {
                    self.clients[client].large = bytes as usize;
                }
                self.at(us, Event::Wide);
            }
            Fault::SlowDisk { node, factor, us } => {
                self.hosts[node].slow = factor;
                self.at(us, Event::FastDisk { node });
            }
            Fault::DiskFull { node, nearly_us, us } => {
                self.hosts[node].medium.lock().set_room(FreeSpace::Little);
                self.at(nearly_us, Event::NoRoom { node });
                self.at(nearly_us + us, Event::RoomAgain { node });
            }
            Fault::ClockJump { .. } if self.options.wrong_clock => {}
            Fault::ClockJump { node, us } => self.hosts[node].clocks.skew_us += us,
            Fault::Promote { to, by } => {
                let promote = Promote {
                    node: format!("n{}", to + 1),
                    force: self.rng.chance(200),
                    ..Promote::default()
                };
                self.ask(by, Verb::Promote(promote));
            }
            Fault::Pack { by } => {
                self.ask(by, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
            }
            Fault::PackCancel { by } => {
                self.ask(by, Verb::Pack(Pack { verb: PackVerb::Cancel.into() }));
            }
            Fault::PackAgain { by, cancel_us, again_us } => {
                let pack = |verb: PackVerb| Verb::Pack(Pack { verb: verb.into() });
                self.ask(by, pack(PackVerb::Start));
                self.at(cancel_us, Event::Ask { by, verb: pack(PackVerb::Cancel) });
                let again = Event::Ask { by, verb: pack(PackVerb::Start) };
                self.at(cancel_us + again_us, again);
            }
            Fault::Setting { by, ref settings } => {
                for (name, value) in settings {
                    let set = ConfigSet { name: name.to_string(), value: value.clone() };
                    self.ask(by, Verb::ConfigSet(set));
                }
            }
            Fault::WrongBuild { node, builds } => {
                // Two wrong builders might agree on a wrong base, even if the first one has long finished.
                if self.wrong_builder.is_some_and(|first| first != node) {
                    return false;
                }
                self.wrong_builder = Some(node);
                self.spoil_builds(node, builds);
            }
            Fault::Forge { node, messages } => {
                if self.hosts.len() == 1 {
                    return false;
                }
                self.hosts[node].forge = messages;
            }
            Fault::Hold { by, us } => {
                self.ask(by, Verb::SetPause(SetPause { paused: true, ..Default::default() }));
                self.at(us, Event::Unhold { by });
            }
            Fault::KillClient { client } => {
                if self.clients[client].connection.is_some() {
                    self.hang_up(client);
                }
            }
            _ => unreachable!("handled above"),
        }
        true
    }

    /// Perhaps lets a process that has just started die while its first writes are on their way.
    pub(super) fn plan_early_death(&mut self, node: usize) {
        let permille = self.options.early_death_permille;
        if permille == 0 || self.mending || !self.rng.chance(permille) {
            return;
        }
        self.hosts[node].slow = self.rng.between(1, 300);
        let after = self.rng.between(1000, 1_200_000);
        self.at(after, Event::EarlyDeath { node, life: self.hosts[node].life });
    }

    pub(super) fn die_early(&mut self, node: usize) {
        let (power, down_us) = (self.rng.chance(500), self.rng.between(1000, 200_000));
        if !self.mending && self.inject(&Fault::Crash { node, power, down_us }) {
            self.count("death soon after a start");
        }
    }

    pub(super) fn stop(&mut self, node: usize, down_us: u64) {
        self.hosts[node].stop_down_us = down_us;
        self.hosts[node].stopping = true;
        self.put(node, Input::Stop);
    }

    /// Injects faults that damage a disk.
    fn damage(&mut self, fault: &Fault) -> bool {
        let (Fault::Rot { node, .. }
        | Fault::AstrayWrite { node, .. }
        | Fault::Lose { node, .. }
        | Fault::Image { node }
        | Fault::Rollback { node }
        | Fault::Replace { node }) = *fault
        else {
            unreachable!("handled above")
        };
        self.fragile &= self.any_recovers();
        if self.fragile {
            return false;
        }
        // Before the first election all disks are needed. Damaging a node that is already out would test nothing.
        if !self.ledger.has_begun() || self.hosts[node].out.is_some() {
            return false;
        }
        if let Fault::Image { .. } = fault {
            let image = self.hosts[node].medium.lock().image();
            self.hosts[node].image_seq = self.ledger.last_seq(node);
            self.hosts[node].image_whole =
                !self.hosts[node].damage_unseen && !image.is_recovering();
            self.hosts[node].image = Some(image);
            return true;
        }
        let is_sole = self.options.witness && self.ledger.may_be_alone(node);
        let is_done = self.damage_disk(node, fault, is_sole);
        if is_done && is_sole {
            self.count("disk of a node damaged that may be the only voter");
            // After other damage, no node can know whether the file has all that was acknowledged.
            if !matches!(fault, Fault::Rot { .. } | Fault::Lose { what: LostFile::RaftLogCopy, .. })
            {
                self.expect_healing(false);
            }
        }
        is_done
    }

    fn damage_disk(&mut self, node: usize, fault: &Fault, is_sole: bool) -> bool {
        if let Fault::Rollback { .. } | Fault::Replace { .. } = fault {
            return self.swap_disk(node, fault);
        }
        // Two unnoticed corruptions in the last transactions can look like a torn tail, which a node must truncate.
        let in_a_file = match fault {
            Fault::Rot { part, .. } => matches!(part, DamageTarget::Data | DamageTarget::Other),
            Fault::Lose { what, .. } => matches!(what, LostFile::Link | LostFile::Data),
            _ => true,
        };
        if in_a_file && self.hosts[node].damage_unseen {
            return false;
        }
        self.trace.line(format_args!("FAULT {fault:?}"));
        let down_us = match *fault {
            Fault::Rot { down_us, .. }
            | Fault::AstrayWrite { down_us, .. }
            | Fault::Lose { down_us, .. } => down_us,
            _ => unreachable!("handled above"),
        };
        let medium = self.hosts[node].medium.clone();
        match self.hosts[node].process {
            Some(_) => self.dies(node, true, down_us),
            // If the killed process had unsynced data, that must not repair the damage later. So the power fails first.
            None => {
                medium.lock().power_fails(&mut self.rng, self.loss);
            }
        }
        if let Fault::Lose { what, .. } = *fault {
            return self.lose(node, what, in_a_file);
        }
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        let before = is_sole.then(|| self.data_files());
        let what = match *fault {
            Fault::Rot { part, .. } => medium.lock().rot(part, &mut self.rng),
            _ => medium.lock().astray_write(&mut self.rng),
        };
        let Some(what) = what else { return false };
        if let Some(before) = before {
            self.on_sole_voter_rotten(node, before);
        }
        self.hosts[node].damaged = true;
        self.hosts[node].damage_unseen |= in_a_file;
        self.trace.line(format_args!("n{}: damaged: {what}", node + 1));
        self.look(node);
        true
    }

    /// Flips bits in a file of a running node, which must notice them when it reads the file.
    fn live_rot(&mut self, node: usize, part: DamageTarget, bits: u32) -> bool {
        let host = &self.hosts[node];
        let is_free = host.out.is_none() && !host.damage_unseen && host.process.is_some();
        if !is_free || !self.ledger.has_begun() {
            return false;
        }
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        let medium = host.medium.clone();
        for nth in 0..bits {
            // Several unnoticed flips in the last transactions can look like a torn tail, which a restart must cut off.
            let early = nth > 0;
            let rotten = medium.lock().rot_alive(part, early, &mut self.rng);
            let Some(what) = rotten else { return false };
            self.trace.line(format_args!("n{}: damaged while it runs: {what}", node + 1));
        }
        self.hosts[node].damaged = true;
        self.hosts[node].damage_unseen = true;
        self.look(node);
        true
    }

    /// Asks all nodes to verify and repair their files, since flipped bits stay in a file until they are read.
    /// `is_equal` waits for the repair.
    pub(super) fn heal_rotten(&mut self) {
        if self.options.live_rot_permille == 0 {
            return;
        }
        for by in 0..self.hosts.len() {
            if self.hosts[by].medium.lock().is_current_rotten() {
                self.count("rot that nobody had met is left for a scrub");
            }
            // A process may be about to exit, or a node may not be running, so each is asked several times.
            for after_us in [1_000_000, 5_000_000, 15_000_000, 30_000_000] {
                self.at(after_us, Event::Scrub { by });
            }
        }
    }

    /// Removes files. The node must notice that, and take no part before it has recovered them.
    pub(super) fn lose(&mut self, node: usize, what: LostFile, in_a_file: bool) -> bool {
        if !self.hosts[node].medium.lock().vanish(what) {
            return false;
        }
        if what.is_final() {
            self.ledger.disk_damaged(node, DiskCondition::Forgotten);
            // If its promise and its Raft log are gone too, the node creates a new, random identity.
            self.hosts[node].disk_uuid[0] ^= 0x80;
            self.hosts[node].out = Some(format!("its disk has lost its {what:?}"));
        } else {
            self.ledger.disk_damaged(node, DiskCondition::Damaged)
        }
        if let LostFile::RaftLog = what {
            self.ledger.votes_lost(node);
        }
        self.hosts[node].damaged = true;
        self.hosts[node].damage_unseen |= in_a_file;
        self.look(node);
        true
    }

    /// Resets a disk to an older image, or replaces it by an empty disk. The node must take no part until the other
    /// nodes have readmitted it.
    pub(super) fn swap_disk(&mut self, node: usize, fault: &Fault) -> bool {
        let image = self.hosts[node].image.take();
        if let Fault::Rollback { .. } = fault {
            let Some(image) = &image else { return false };
            // A running node must know something that the image lacks. An election that counted the newer promise does
            // not suffice: it may be in a Raft log that no node has applied.
            // An image without a valid promise is skipped: the node would notice that loss and repair it by itself.
            let Some(promised) = image.promise() else { return false };
            let others = self.hosts.iter().enumerate().filter(|(other, _)| *other != node);
            let forgotten = others.filter(|(_, host)| goes_on(host)).any(|(_, host)| {
                host.remembers.get(&(node as u64 + 1)).is_some_and(|known| *known > promised)
            });
            // A node with a damaged file knows that it lacks something. It does not count until it has recovered
            // everything that other nodes know of it. So it is not accused of having forgotten.
            let (seq, whole) = (self.hosts[node].image_seq, self.hosts[node].image_whole);
            let lacks = whole && self.is_known_to_lack(node, promised, seq);
            if !(forgotten || lacks) {
                return false;
            }
        }
        self.trace.line(format_args!("FAULT {fault:?}"));
        self.calm();
        if self.hosts[node].process.is_some() {
            self.dies(node, true, WATCHED_US / 2);
        }
        match (fault, image) {
            (Fault::Rollback { .. }, Some(image)) => self.roll_back(node, &image),
            _ => {
                self.wipe(node);
                self.replace_disk(node);
                self.hosts[node].damaged = true;
                self.look(node);
            }
        }
        true
    }

    /// Resets the disk of a stopped node to an older image.
    pub(super) fn roll_back(&mut self, node: usize, image: &Image) {
        self.ledger.disk_damaged(node, DiskCondition::RolledBack);
        self.hosts[node].medium.lock().restore(image);
        self.ledger.votes_lost(node);
        self.hosts[node].damaged = true;
        self.look(node);
    }

    /// Gives a stopped node an empty disk.
    pub(super) fn wipe(&mut self, node: usize) {
        self.ledger.disk_damaged(node, DiskCondition::Replaced);
        self.hosts[node].medium.lock().wipe();
        self.ledger.votes_lost(node);
        let disk = self.rng.number().to_be_bytes();
        self.hosts[node].disk_uuid[1..9].copy_from_slice(&disk);
    }

    /// Asks the cluster to admit the node's new disk. The request is repeated, since it may be refused at first.
    pub(super) fn replace_disk(&mut self, node: usize) {
        for by in 0..self.hosts.len() {
            for after_us in [2_000_000, 4_000_000, 8_000_000, 12_000_000] {
                let name = format!("n{}", node + 1);
                let force = after_us > 4_000_000;
                let ask = ReplaceDisk { node: name, force, ..ReplaceDisk::default() };
                self.at(after_us, Event::Repair { by, verb: Verb::ReplaceDisk(ask) });
            }
        }
    }

    /// Whether a running master of `epoch` knows that this node has acknowledged more than `seq`.
    fn is_known_to_lack(&self, node: usize, epoch: u64, seq: u64) -> bool {
        let heard = self.ledger.heard_acks(node, epoch).is_some_and(|acked| acked > seq);
        let remembers = |master: usize| master != node && goes_on(&self.hosts[master]);
        // A master neither counts nor remembers what a learner acknowledges.
        let is_counted = self.ledger.possible_voters().any(|voters| voters.contains(&node));
        heard && is_counted && self.ledger.master().is_some_and(remembers)
    }

    /// Heals all other nodes, and injects no faults for a while.
    fn calm(&mut self) {
        self.calm_until = self.now + 2 * WATCHED_US;
        self.make_well();
    }

    pub(super) fn resume(&mut self, node: usize) {
        if !self.hosts[node].stalled {
            return;
        }
        self.hosts[node].stalled = false;
        self.trace.line(format_args!("n{} goes on", node + 1));
        for event in std::mem::take(&mut self.hosts[node].deferred) {
            // The clock has advanced during the pause, so what arrived meanwhile is processed first.
            match event {
                Event::Wake { .. } => {}
                other => {
                    let after = self.rng.below(2000);
                    self.at(after, other);
                }
            }
        }
        if let Some(process) = &mut self.hosts[node].process {
            process.wake_at = None;
        }
        self.wake_soon(node, 10_000);
    }

    /// Sends an administrator's request to a node, and returns the number of the request.
    pub(super) fn ask(&mut self, by: usize, verb: Verb) -> u64 {
        self.restorer.is_limited |=
            matches!(&verb, Verb::ConfigSet(set) if set.name == "keep.bytes");
        let (request, asked_by) = self.askers.ask(&verb);
        self.note_request(request, by, &verb);
        let message = AdminRequest { id: request, asked_by, verb: Some(verb) };
        self.put(by, Input::Admin { request, message });
        request
    }

    /// The node's next bases change in its memory, in one of two ways.
    pub(super) fn spoil_builds(&mut self, node: usize, builds: u32) {
        let defect = if self.order.is_multiple_of(2) {
            BuildDefect::FlippedBit
        } else {
            BuildDefect::Hidden
        };
        let mut disk_state = self.hosts[node].medium.lock();
        disk_state.set_build_defect(defect);
        disk_state.spoil_builds(builds);
    }

    /// The only voter has nothing but its checksum to notice a defect (PROPERTIES.md, GenerationEquivalent).
    pub(super) fn show_build_defect_to_sole_voter(&mut self, node: usize) {
        if self.wrong_builder == Some(node)
            && !self.options.witness
            && self.ledger.may_be_alone(node)
        {
            self.hosts[node].medium.lock().set_build_defect(BuildDefect::FlippedBit);
        }
    }
}
