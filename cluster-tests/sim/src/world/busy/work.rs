//! The work of the busy world. A hardship can refuse or cancel a request, so the administrator then repeats it.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, Pack, PackVerb, Promote};

use super::SECOND_US;
use super::bounds::subjects_of;
use crate::BusyWork;
use crate::switches::{Ending, Part};
use crate::world::World;

const REPORTED_WITHIN_US: u64 = 120_000_000;
/// A node has caught up if it lacks at most this many of the committed transactions.
const LAG_MAX: u64 = 20;
const ASK_EVERY_US: u64 = 2 * SECOND_US;
/// How long [`BusyWork::Load`] lasts at least.
const LOAD_US: u64 = 10 * SECOND_US;

/// When the administrator has last asked.
struct Reminder {
    asked_us: u64,
}

impl Reminder {
    fn is_due(&mut self, now_us: u64) -> bool {
        let is_due = now_us >= self.asked_us + ASK_EVERY_US;
        if is_due {
            self.asked_us = now_us;
        }
        is_due
    }
}

impl World {
    /// Returns how many elections the work needs.
    pub(super) fn do_work(&mut self, work: BusyWork) -> usize {
        let slave = (self.last_master() + 1) % self.options.data_nodes();
        match work {
            BusyWork::Load => self.watch_for(LOAD_US),
            BusyWork::Pack | BusyWork::PackAtLowRate | BusyWork::PackOnBusyProcessors => {
                self.replace_generation("the pack", World::request_pack)
            }
            BusyWork::PackBesideSlowSlave => self.pack_beside_slow_slave(slave),
            BusyWork::Rebase => self.rebase_beside_clients(slave),
            BusyWork::Join => self.join_during_pack(),
            BusyWork::Promote => self.promote_returning_slave(slave),
            BusyWork::Restore => self.replace_generation("the restore", |world| {
                world.ask_for_restore(world.last_master(), 5)
            }),
        }
        match work {
            BusyWork::Load => 0,
            BusyWork::Join => 2,
            _ => 1,
        }
    }

    /// Waits until the hardships are over, and all nodes have caught up while the clients still write.
    pub(super) fn outlast_hardships(&mut self) {
        self.watch_for(self.busy.hardships.end_us.saturating_sub(self.now));
        if self.options.busy != Some(BusyWork::PackBesideSlowSlave) {
            self.await_work("catching up", World::pack_us, |world| {
                !(0..world.hosts.len()).any(|node| world.is_hindered(node))
            });
        }
    }

    fn replace_generation(&mut self, what: &str, request: fn(&mut World)) {
        let generation = self.newest_generation();
        let mut repeat_request = self.request_generation(request);
        self.await_work(what, World::pack_us, |world| {
            repeat_request(world);
            world.all_are_past(generation)
        });
    }

    fn pack_beside_slow_slave(&mut self, slave: usize) {
        self.make_slow(slave, Part::Disk, self.load().bytes_per_s / 2);
        let (master, generation) = (self.last_master(), self.newest_generation());
        self.request_pack();
        let mut was_reported = false;
        let reported_by_us = self.now + REPORTED_WITHIN_US;
        let within_us = |world: &World| REPORTED_WITHIN_US + world.pack_us();
        self.await_work("the pack beside a slow slave", within_us, |world| {
            let report = world.read_status(master);
            was_reported |= report
                .is_some_and(|report| subjects_of("falling_behind", &report).contains(&slave));
            // After the switch, the slave rebases, which is a problem of its own.
            let has_switched = world.generation_of(master) > generation;
            assert!(
                was_reported || has_switched || world.now < reported_by_us,
                "violated WorkEnds: n{} falls behind the clients, and the status does not say so",
                slave + 1
            );
            has_switched
        });
    }

    /// The slave dies when it has much more than the cut, and returns after the switch.
    fn rebase_beside_clients(&mut self, slave: usize) {
        let generation = self.newest_generation();
        let mut repeat_request = self.request_generation(World::request_pack);
        self.await_work("the slave's build", World::pack_us, |world| {
            repeat_request(world);
            world.ledger.says(slave).phase == "ready" || world.newest_generation() > generation
        });
        self.stop_for_a_while(slave);
        self.await_work("the pack", World::pack_us, |world| {
            repeat_request(world);
            world.generation_of(world.last_master()) > generation
        });
        self.start_again(slave);
        self.await_work("the rebase", World::pack_us, |world| world.has_caught_up(slave));
    }

    /// The new voter has to wait for the pack.
    fn join_during_pack(&mut self) {
        let (spare, generation) = (self.options.nodes, self.newest_generation());
        let mut repeat_request = self.request_generation(World::request_pack);
        self.watch_for(SECOND_US / 2);
        let add = AddMember { node: format!("n{}", spare + 1), ..AddMember::default() };
        self.ask(self.last_master(), Verb::AddMember(add.clone()));
        self.hosts[spare].out = None;
        let mut reminder = Reminder { asked_us: self.now };
        let within_us = |world: &World| 2 * world.pack_us();
        self.await_work("the join", within_us, |world| {
            repeat_request(world);
            let is_member = world.ledger.members().all.contains(&spare);
            if world.may_lose_requests() && !is_member && reminder.is_due(world.now) {
                world.ask(world.last_master(), Verb::AddMember(add.clone()));
            }
            world.all_are_past(generation)
                && world.ledger.is_voter(spare)
                && world.has_caught_up(spare)
        });
    }

    fn promote_returning_slave(&mut self, slave: usize) {
        self.stop_for_a_while(slave);
        self.watch_for(10 * SECOND_US);
        self.start_again(slave);
        let promote = Promote { node: format!("n{}", slave + 1), ..Promote::default() };
        let mut reminder = Reminder { asked_us: 0 };
        self.await_work("the promote", World::pack_us, |world| {
            let is_done = world.last_master() == slave;
            // The request is refused until the slave takes part.
            if !is_done && reminder.is_due(world.now) {
                world.ask(world.last_master(), Verb::Promote(promote.clone()));
            }
            is_done
        });
    }

    /// Requests a pack or a restore. Returns a function that repeats the request if it may have come to nothing.
    fn request_generation(&mut self, request: fn(&mut World)) -> impl FnMut(&mut World) + use<> {
        let generation = self.newest_generation();
        request(self);
        let mut reminder = Reminder { asked_us: self.now };
        move |world| {
            if world.ledger.is_packing() || world.newest_generation() > generation {
                reminder.asked_us = world.now;
            } else if world.may_lose_requests() && reminder.is_due(world.now) {
                request(world);
            }
        }
    }

    fn may_lose_requests(&self) -> bool {
        let course = &self.options.course;
        self.busy.excuses.has_upheaval || !course.outages.is_empty() || !course.restarts.is_empty()
    }

    fn request_pack(&mut self) {
        self.ask(self.last_master(), Verb::Pack(Pack { verb: PackVerb::Start.into() }));
    }

    fn stop_for_a_while(&mut self, node: usize) {
        self.end_process(node, Ending::Kill, u64::MAX / 2);
    }

    fn start_again(&mut self, node: usize) {
        if self.hosts[node].process.is_none() {
            self.start(node);
        }
    }

    fn all_are_past(&self, generation: u64) -> bool {
        (0..self.options.data_nodes()).all(|node| self.generation_of(node) > generation)
    }

    fn has_caught_up(&self, node: usize) -> bool {
        self.has_reached(node, self.committed_seq().saturating_sub(LAG_MAX))
    }
}
