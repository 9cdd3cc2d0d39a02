//! Slow jobs (`slow_jobs`) at a site that works well without them: what their turns cost the other clients.

use packmaster_proto::admin::ConfigSet;
use packmaster_proto::admin::admin_request::Verb;

use super::World;
use super::many_objects::ROWS;
use super::slow_jobs::{HOT, OTHER_HOT};
use crate::client::{Order, RowTask};
use crate::physics::{ThroughputLimits, mb};

const SECOND_US: u64 = 1_000_000;
const MINUTE_US: u64 = 60 * SECOND_US;
/// What the guide asks for.
const TRIES_MAX: usize = 10;
const FAST_RIVALS: usize = 8;
/// The speed of the clients' connections and of the lines where a job imports data.
pub const IMPORT_BYTES_PER_S: u64 = mb(4);
const LONG_WORK_US: u64 = 2_500_000;
/// The master notices in this time that a node or proxy has ended.
pub(super) const LOSS_NOTICED_US: u64 = 2 * SECOND_US;

/// A client that repeats one transaction without a pause.
struct BusyJob {
    client: usize,
    counter: usize,
    work_us: u64,
    step: Step,
    stored_before: u64,
}

#[derive(Clone, Copy)]
enum Step {
    Sync,
    Read { conflicts_before: u64 },
    Work { until_us: u64 },
    Commit,
}

impl World {
    /// **TurnsKeepTheirShare:** turns delay a client by no more than the share, one running turn, and the short turns
    /// for commits. Those are too short to count as stalls.
    pub(super) fn check_share(&mut self, client: usize, since_us: u64, turn_us_max: u64) {
        let (waited_us, passed_us) =
            (self.take_stalls(client).iter().sum::<u64>(), self.now - since_us);
        assert!(
            waited_us <= passed_us / 5 + turn_us_max,
            "violated TurnsKeepTheirShare: c{} has waited for {waited_us} of {passed_us} us",
            self.clients[client].id
        );
    }

    /// A short job is always ready to take the share. A long one asks for it much less often.
    pub(super) fn check_jobs_share_the_time(&mut self) {
        let writers = [HOT, OTHER_HOT].map(|counter| self.fast_writer(counter));
        let mut jobs =
            [(HOT, SECOND_US / 2), (OTHER_HOT, 4 * SECOND_US)].map(|(counter, work_us)| {
                let client = self.new_job(counter);
                let stored_before = self.clients[client].commits_here;
                BusyJob { client, counter, work_us, step: Step::Commit, stored_before }
            });
        writers.iter().for_each(|writer| _ = self.take_stalls(*writer));
        let began = self.now;
        self.until(began + MINUTE_US, |world| {
            jobs.iter_mut().for_each(|job| world.continue_job(job));
            false
        });
        writers.into_iter().for_each(|writer| self.check_share(writer, began, 4 * SECOND_US));
        for job in jobs {
            let client = &self.clients[job.client];
            assert!(
                client.commits_here > job.stored_before,
                "violated NoneStarves: a job of {} us has failed for a minute, while another one had the share",
                job.work_us
            );
        }
    }

    fn continue_job(&mut self, job: &mut BusyJob) {
        let client = &mut self.clients[job.client];
        if client.connection.is_none() || !client.plans_are_done() {
            return;
        }
        let (order, step) = match job.step {
            Step::Sync => {
                (Order::Read(job.counter), Step::Read { conflicts_before: client.conflicts })
            }
            Step::Read { conflicts_before } if client.conflicts == conflicts_before => {
                job.step = Step::Work { until_us: self.now + job.work_us };
                return;
            }
            Step::Work { until_us } if self.now < until_us => return,
            Step::Work { .. } => (Order::Change(job.counter), Step::Commit),
            Step::Read { .. } | Step::Commit => (Order::Sync, Step::Sync),
        };
        job.step = step;
        client.order(order);
        self.turn(job.client, 100);
    }

    /// The fast rivals starve now and then too, and want more turns than the share has.
    pub(super) fn check_job_among_fast_rivals(&mut self) {
        let job = self.new_job(HOT);
        let rivals = Vec::from_iter((0..FAST_RIVALS).map(|_| self.fast_writer(HOT)));
        rivals.iter().for_each(|rival| self.clients[*rival].rest_us = 0);
        self.idle(6 * SECOND_US);
        let is_through = (0..TRIES_MAX).any(|_| self.attempt_for(job, HOT, SECOND_US));
        assert!(
            is_through,
            "violated NoneStarves: a job with {FAST_RIVALS} rivals has failed {TRIES_MAX} times"
        );
    }

    /// The job has once read all rows, which an editor changes. It uses none of them, and stores large commits.
    pub(super) fn check_imports(&mut self) {
        self.create_rows();
        let job = self.new_job(HOT);
        self.carry_out(job, Order::Sync);
        (0..ROWS).for_each(|row| _ = self.carry_out(job, Order::Rows(RowTask::Read(row))));
        let editor = self.row_writer(0..ROWS);
        // Elsewhere, its commits could wait behind the data on a line.
        self.clients[editor].probing = Some(self.ledger.master().unwrap_or(0));
        self.clients[editor].rest_us = SECOND_US / 20;
        let work_us = self.rng.between(100_000, 4 * SECOND_US);
        let import = |world: &mut World, transfer_s: u64| {
            world.clients[job].large_commit = (transfer_s * IMPORT_BYTES_PER_S) as usize;
            world.attempt_for(job, HOT, work_us)
        };
        let is_stored = import(self, 2) || import(self, 2);
        assert!(
            is_stored,
            "violated TransferHasItsTurn: a job without a conflict has failed twice"
        );
        // Now the data cannot arrive in time, so the editor must not wait for it.
        let turn_max = ConfigSet { name: "turn.max".into(), value: "4s".into() };
        self.ask(self.ledger.master().unwrap_or(0), Verb::ConfigSet(turn_max));
        self.clients[editor].rest_us = SECOND_US / 10;
        self.idle(MINUTE_US / 2);
        self.take_stalls(editor);
        (0..2).for_each(|_| _ = import(self, 8));
        self.idle(SECOND_US);
        let stalls = self.take_stalls(editor);
        assert!(
            stalls.iter().all(|us| *us < 3 * SECOND_US),
            "violated TransferHasItsTurn: an editor has waited {stalls:?} us for data that was too slow"
        );
        // The checks at the end of a run have their bounds for the usual speeds.
        self.options.physics =
            Some(ThroughputLimits { large_permille: 0, ..ThroughputLimits::FAST });
    }

    /// Two jobs have earned long turns. Their proxy or node dies while one has its turn, and the other one waits for
    /// it. Then a proxy dies whose writer waits for the turn of a job that lives.
    pub(super) fn check_turns_die_with_their_owners(&mut self) {
        let master = self.ledger.master().unwrap_or(0);
        let proxy = self.hosts.len();
        let slaves = (0..self.hosts.len()).filter(|node| *node != master);
        let homes = Vec::from_iter(slaves.take(1).chain([proxy]));
        let home = homes[self.rng.index(homes.len())];
        let [first, second, survivor] = [home, home, master].map(|home| self.new_job_at(home, HOT));
        let writer = self.fast_writer_at(master, HOT);
        self.clients[writer].rest_us = SECOND_US / 20;
        for job in [first, second, survivor] {
            let is_through = (0..TRIES_MAX).any(|_| self.attempt_for(job, HOT, LONG_WORK_US));
            assert!(is_through, "violated NoneStarves: a long job has failed {TRIES_MAX} times");
            self.idle(2 * LONG_WORK_US);
        }
        self.begin_long_turns(&[first, second]);
        self.kill_place(home, writer);
        let waited_us: u64 = self.take_stalls(writer).iter().sum();
        assert!(waited_us > 0, "the jobs have had no turn");
        self.count("turn of a client that has died");

        let doomed = self.fast_writer_at(proxy + 1, HOT);
        self.clients[doomed].rest_us = SECOND_US / 20;
        self.begin_long_turns(&[survivor]);
        self.kill_place(proxy + 1, doomed);
    }

    /// The second proxy follows a slave while its clients store nothing, and the master for a minute after a commit.
    pub(super) fn check_turn_outlasts_preference(&mut self) {
        let [job, neighbour] =
            [HOT, OTHER_HOT].map(|counter| self.new_job_at(self.hosts.len() + 1, counter));
        let writer = self.fast_writer_at(0, HOT);
        self.clients[writer].rest_us = SECOND_US / 20;
        let is_through = (0..TRIES_MAX).any(|_| self.attempt_for(job, HOT, LONG_WORK_US));
        assert!(is_through, "violated NoneStarves: a long job has failed {TRIES_MAX} times");
        self.idle(MINUTE_US + 2 * SECOND_US);
        self.begin_long_turns(&[job]);
        self.carry_out(job, Order::Read(HOT));
        let changes_before = self.node_changes_of_proxy(1);
        self.attempt_for(neighbour, OTHER_HOT, 0);
        self.idle(LONG_WORK_US);
        let is_stored = self.carry_out(job, Order::Change(HOT));
        assert!(is_stored, "violated NoneStarves: a job has lost its turn without a fault");
        self.idle(SECOND_US);
        if self.node_changes_of_proxy(1) > changes_before {
            self.count("proxy moves after a turn");
        }
    }

    fn begin_long_turns(&mut self, jobs: &[usize]) {
        for job in jobs {
            (0..2).for_each(|_| _ = self.attempt_for(*job, HOT, LONG_WORK_US));
        }
        for job in jobs {
            self.clients[*job].order(Order::Sync);
            self.turn(*job, 100);
        }
        self.idle(SECOND_US / 2);
    }

    /// Kills a node or proxy, and follows the waits of one client.
    fn kill_place(&mut self, place: usize, followed: usize) {
        for client in self.clients.iter_mut().filter(|client| client.probing == Some(place)) {
            client.quiet = true;
        }
        self.waits.clients = vec![followed];
        match place.checked_sub(self.hosts.len()) {
            Some(proxy) => self.proxy_dies(proxy),
            None => self.dies(place, false, 4 * LONG_WORK_US),
        }
        self.idle(5 * LONG_WORK_US);
        self.waits.clients.clear();
    }

    /// Returns whether the attempt has succeeded.
    fn attempt_for(&mut self, job: usize, counter: usize, work_us: u64) -> bool {
        self.carry_out(job, Order::Sync);
        while !self.carry_out(job, Order::Read(counter)) {
            self.carry_out(job, Order::Sync);
        }
        self.idle(work_us);
        self.carry_out(job, Order::Change(counter))
    }
}
