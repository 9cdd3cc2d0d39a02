//! The end of a run without faults: a slow job at a random node or proxy competes with fast writers of one counter.
//! The job must get through, and must cost the others no more than the rules of turns allow. All clients are prompt,
//! so only a turn for a transaction can make one wait for long.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;

use super::World;
use crate::SlowJob;
use crate::client::{Client, Order, Pace};

/// The counters: of the job and its rivals, of a second job and its rival, and the first of the bystanders'.
pub(super) const HOT: usize = 0;
pub(super) const OTHER_HOT: usize = 1;
pub(super) const UNRELATED: usize = 2;

/// How long an attempt of the job works, in microseconds.
const WORK_US: u64 = 700_000;
/// No answer takes this long unless it waits for a turn for a transaction.
const STALL_US: u64 = 300_000;
/// Longer than any turn that the job earns.
const IDLE_US: u64 = 3 * WORK_US;
/// Two attempts until the job starves, one to find where its attempts begin, and three in which its turn grows.
const ATTEMPTS_MAX: usize = 6;
const ORDER_US_MAX: u64 = 30_000_000;

/// What a job does between a conflict and its next attempt.
#[derive(Clone, Copy, Debug)]
pub(super) enum Retry {
    OneSync,
    /// One to six syncs, without a pause.
    SyncsAtOnce,
    /// A sync, a pause, and another sync.
    BackOff,
    /// A sync, a read of another object, and another sync.
    LookAround,
    /// `BackOff` before every second attempt.
    Alternating,
}

impl World {
    pub(super) fn last_slow_job(&mut self) {
        let Some(kind) = self.options.slow_job else { return };
        self.rest_equal();
        let rival_count = if kind.has_long_turns() { 0 } else { 2 };
        let rivals = Vec::from_iter((0..rival_count).map(|_| self.fast_writer(HOT)));
        match kind {
            SlowJob::HasWarmCache => self.check_cached_objects_stay_free(),
            SlowJob::UsesManyObjects => self.check_job_over_many_objects(),
            SlowJob::Uploads => self.check_uploads(),
            SlowJob::SharesTheTime => self.check_jobs_share_the_time(),
            SlowJob::HasManyRivals => self.check_job_among_fast_rivals(),
            SlowJob::Imports => self.check_imports(),
            SlowJob::Dies => self.check_turns_die_with_their_owners(),
            SlowJob::HasMovingProxy => self.check_turn_outlasts_preference(),
            SlowJob::Writes => self.check_only_rivals_wait(),
            SlowJob::AbortsRepeatedly => {
                for retry in
                    [Retry::SyncsAtOnce, Retry::BackOff, Retry::LookAround, Retry::Alternating]
                {
                    let job = self.new_job(HOT);
                    self.get_through(job, retry, Order::Change(HOT));
                }
            }
            SlowJob::Reads => self.check_success_ends_turn(&rivals),
            SlowJob::GivesUp => self.check_giving_up_costs_one_turn(&rivals),
            SlowJob::Reports => self.check_snapshot_outlives_moves(),
        }
        self.rest_equal();
    }

    /// Bystanders write other counters, and a second job starves on another counter.
    fn check_only_rivals_wait(&mut self) {
        let bystanders = [0, 1, 2].map(|nth| self.fast_writer(UNRELATED + nth));
        self.fast_writer(OTHER_HOT);
        let [job, second_job] = [HOT, OTHER_HOT].map(|counter| self.new_job(counter));
        self.get_through(job, Retry::OneSync, Order::Change(HOT));
        // Two failures earn the next turn. The job begins it, and hangs.
        (0..2).for_each(|_| _ = self.attempt(second_job, Retry::OneSync, Order::Change(OTHER_HOT)));
        (0..2).for_each(|_| _ = self.attempt(job, Retry::OneSync, Order::Change(HOT)));
        self.carry_out(job, Order::Sync);
        self.get_through(second_job, Retry::OneSync, Order::Change(OTHER_HOT));
        for client in bystanders.into_iter().chain([second_job]) {
            let (id, stalls) = (self.clients[client].id, self.take_stalls(client));
            assert!(stalls.is_empty(), "violated OnlyRivalsWait: c{id} has waited {stalls:?} us");
        }
        if self.hosts.len() == 1 {
            let is_at_node = |client: &usize| self.clients[*client].probing == Some(0);
            let exact = bystanders.into_iter().chain([job, second_job]).filter(is_at_node);
            let refusals: u64 = exact.map(|client| self.clients[client].refusals).sum();
            assert!(refusals == 0, "violated OnlyNodeIsExact: {refusals} commits were refused");
        }
    }

    /// A transaction without changes ends with a sync, also if the application calls `commit()`.
    fn check_success_ends_turn(&mut self, rivals: &[usize]) {
        let job = self.new_job(HOT);
        self.get_through(job, Retry::OneSync, Order::Read(HOT));
        self.carry_out(job, Order::Sync);
        self.idle(STALL_US);
        rivals.iter().for_each(|rival| _ = self.take_stalls(*rival));
        self.idle(IDLE_US);
        self.check_stalls(rivals, 0);
        // These pages load an object that has changed while the job idled. Durus syncs, and continues.
        for _ in 0..ATTEMPTS_MAX {
            while !self.carry_out(job, Order::Read(HOT)) {
                self.carry_out(job, Order::Sync);
            }
            self.idle(STALL_US);
            self.carry_out(job, Order::Sync);
            self.idle(WORK_US);
        }
        self.check_stalls(rivals, 0);
    }

    fn check_giving_up_costs_one_turn(&mut self, rivals: &[usize]) {
        let job = self.new_job(HOT);
        // The last of these attempts has a turn that is too short, but earns a long one.
        (0..3).for_each(|_| _ = self.attempt(job, Retry::OneSync, Order::Change(HOT)));
        rivals.iter().for_each(|rival| _ = self.take_stalls(*rival));
        for _ in 0..4 {
            self.carry_out(job, Order::Sync);
            self.idle(IDLE_US);
        }
        self.check_stalls(rivals, 1);
    }

    fn check_stalls(&mut self, rivals: &[usize], allowed: usize) {
        for rival in rivals {
            let (id, stalls) = (self.clients[*rival].id, self.take_stalls(*rival));
            assert!(
                stalls.len() <= allowed,
                "violated TurnEndsWithWork: c{id} has waited {stalls:?} us for a client that idles"
            );
            World::add(&mut self.sometimes, "wait for a job's last turn", stalls.len() as u64);
        }
    }

    /// The job's commit draws its proxy to the master, and each promote draws it on.
    fn check_snapshot_outlives_moves(&mut self) {
        // The first proxy stays with the node on its own host.
        let job = self.prompt_client(self.hosts.len() + 1);
        self.clients[job].await_orders();
        self.carry_out(job, Order::Change(UNRELATED));
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let slave = (master + 1) % self.hosts.len();
        self.read_snapshot_after(job, "its own commit", |_| {});
        self.read_snapshot_after(job, "a promote", |world| world.promote(slave));
        self.read_snapshot_after(job, "a reset of all links", |world| {
            world.reset_links_of_proxy(1)
        });
        self.read_snapshot_after(job, "a restart of its node, and a promote back", |world| {
            world.dies(slave, false, STALL_US);
            world.idle(IDLE_US);
            world.promote(slave);
        });
    }

    fn read_snapshot_after(&mut self, job: usize, what: &str, event: impl FnOnce(&mut World)) {
        let changes_before = self.node_changes_of_proxy(1);
        self.carry_out(job, Order::Sync);
        self.idle(STALL_US);
        event(self);
        self.idle(IDLE_US);
        let (id, has_read) = (self.clients[job].id, self.carry_out(job, Order::Read(HOT)));
        assert!(has_read, "violated SnapshotOutlivesMove: c{id} has had a conflict after {what}");
        if self.node_changes_of_proxy(1) > changes_before {
            self.count("snapshot read after a move");
        }
    }

    fn promote(&mut self, node: usize) {
        let promote = Promote { node: self.member(node).name, ..Promote::default() };
        self.ask(node, Verb::Promote(promote));
    }

    pub(super) fn prompt_client(&mut self, home: usize) -> usize {
        let mut client = Client::new(7000 + self.clients.len() as u64);
        (client.probing, client.pace) = (Some(home), Some(Pace::default()));
        self.clients.push(client);
        self.turn(self.clients.len() - 1, 1000);
        self.clients.len() - 1
    }

    pub(super) fn fast_writer(&mut self, counter: usize) -> usize {
        let home = self.rng.index(self.hosts.len() + 1);
        self.fast_writer_at(home, counter)
    }

    pub(super) fn fast_writer_at(&mut self, home: usize, counter: usize) -> usize {
        let writer = self.prompt_client(home);
        self.clients[writer].only_counter = Some(counter);
        self.clients[writer].rest_us = 10_000;
        writer
    }

    /// A client that follows orders, and has begun a commit of this counter before.
    pub(super) fn new_job(&mut self, counter: usize) -> usize {
        let home = self.rng.index(self.hosts.len() + 1);
        self.new_job_at(home, counter)
    }

    pub(super) fn new_job_at(&mut self, home: usize, counter: usize) -> usize {
        let job = self.prompt_client(home);
        self.clients[job].await_orders();
        while self.clients[job].commits_begun() == 0 {
            self.carry_out(job, Order::Sync);
            self.carry_out(job, Order::Change(counter));
        }
        // The rivals change the counter, so the job will have to load it again.
        self.idle(STALL_US);
        job
    }

    pub(super) fn get_through(&mut self, job: usize, retry: Retry, work: Order) {
        let retries = match retry {
            Retry::Alternating => [Retry::OneSync, Retry::BackOff].repeat(ATTEMPTS_MAX),
            always => vec![always; ATTEMPTS_MAX],
        };
        assert!(
            retries.iter().any(|retry| self.attempt(job, *retry, work)),
            "violated NoneStarves: c{} has failed {} times with {retry:?}",
            self.clients[job].id,
            retries.len()
        );
    }

    /// A writer reads its counter first, and a reader last. Returns whether the attempt has succeeded.
    fn attempt(&mut self, job: usize, retry: Retry, work: Order) -> bool {
        self.carry_out(job, Order::Sync);
        match retry {
            Retry::OneSync | Retry::Alternating => {}
            Retry::SyncsAtOnce => {
                (0..self.rng.below(6)).for_each(|_| _ = self.carry_out(job, Order::Sync))
            }
            Retry::BackOff => self.idle(WORK_US),
            Retry::LookAround => {
                self.clients[job].forget_root();
                self.carry_out(job, Order::Read(UNRELATED));
            }
        }
        if matches!(retry, Retry::BackOff | Retry::LookAround) {
            self.carry_out(job, Order::Sync);
        }
        // Like a stock client, the job syncs and loads again if the first load of a transaction is invalid.
        while let Order::Change(counter) = work
            && !self.carry_out(job, Order::Read(counter))
        {
            self.carry_out(job, Order::Sync);
        }
        self.idle(WORK_US);
        self.carry_out(job, work)
    }

    /// Returns whether the order was carried out without a conflict.
    pub(super) fn carry_out(&mut self, job: usize, order: Order) -> bool {
        let is_ready = |world: &mut World| {
            world.clients[job].connection.is_some() && world.clients[job].plans_are_done()
        };
        self.until(self.now + ORDER_US_MAX, is_ready);
        let conflicts_before = self.clients[job].conflicts;
        self.clients[job].order(order);
        self.turn(job, 100);
        let is_done = self.until(self.now + ORDER_US_MAX, is_ready);
        assert!(is_done, "violated Liveness: c{} is stuck in {order:?}", self.clients[job].id);
        self.clients[job].conflicts == conflicts_before
    }

    pub(super) fn idle(&mut self, us: u64) {
        self.until(self.now + us, |_| false);
    }

    /// The long waits of a client since the last call.
    pub(super) fn take_stalls(&mut self, client: usize) -> Vec<u64> {
        let pace = self.clients[client].pace.as_mut().expect("the client is measured");
        pace.waits_us.drain(..).filter(|us| *us >= STALL_US).collect()
    }
}
