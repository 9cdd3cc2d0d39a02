//! The end of a run without faults: some clients store large commits in a few shared counters, under memory limits.
//! Each works for a while on an attempt, and begins the next one at once. So they take turns, use up the share of
//! those, and need each other's memory. `waits` checks them.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigSet, Pack, PackVerb};

use super::World;
use super::slow_jobs::UNRELATED;
use crate::client::Order;
use crate::physics::SCALE;

/// 4 MB in production. A memory limit has room for one such commit.
pub const UPLOAD_BYTES: u64 = 4_000_000 / SCALE;
const UPLOADERS: usize = 4;
const SHARED_COUNTERS: usize = 2;
const WORK_US: (u64, u64) = (500_000, 900_000);
const UPLOADING_US: u64 = 20_000_000;

struct Uploader {
    client: usize,
    counter: usize,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Syncing,
    Reading { conflicts_before: u64 },
    Working { until_us: u64 },
    Committing,
}

impl World {
    pub(super) fn check_uploads(&mut self) {
        // In every second run they share one node or proxy, and so its memory.
        let places = self.hosts.len() + self.options.proxies;
        let shared_home = self.rng.chance(500).then(|| self.rng.index(places));
        let mut uploaders = Vec::from_iter((0..UPLOADERS).map(|nth| {
            let home = shared_home.unwrap_or_else(|| self.rng.index(places));
            let client = self.prompt_client(home);
            self.clients[client].await_orders();
            self.carry_out(client, Order::Sync);
            Uploader { client, counter: nth % SHARED_COUNTERS, stage: Stage::Committing }
        }));
        self.waits.clients = uploaders.iter().map(|uploader| uploader.client).collect();
        self.upload(&mut uploaders);
        let master = self.ledger.master().unwrap_or(0);
        // The uploaders send too rarely to meet the handover.
        let bystander = self.fast_writer(UNRELATED);
        self.waits.clients.push(bystander);
        let hand_over = ConfigSet { name: "pack.master".into(), value: "hand_over".into() };
        self.ask(master, Verb::ConfigSet(hand_over));
        self.ask(master, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.upload(&mut uploaders);
        self.waits.clients.clear();
    }

    fn upload(&mut self, uploaders: &mut [Uploader]) {
        let clients = Vec::from_iter(uploaders.iter().map(|uploader| uploader.client));
        let stored = |world: &World| -> u64 {
            clients.iter().map(|client| world.clients[*client].commits_here).sum()
        };
        let before = stored(self);
        self.until(self.now + UPLOADING_US, |world| {
            uploaders.iter_mut().for_each(|uploader| world.continue_upload(uploader));
            false
        });
        // Each attempt of a client without rivals would succeed. These clients must do half as well together.
        let (count, least) = (stored(self) - before, UPLOADING_US / WORK_US.1 / 2);
        assert!(count >= least, "violated NoneStarves: only {count} uploads were stored");
    }

    fn continue_upload(&mut self, uploader: &mut Uploader) {
        let client = &mut self.clients[uploader.client];
        if client.connection.is_none() || !client.plans_are_done() {
            return;
        }
        let (order, stage) = match uploader.stage {
            Stage::Syncing => (
                Order::Read(uploader.counter),
                Stage::Reading { conflicts_before: client.conflicts },
            ),
            Stage::Reading { conflicts_before } if client.conflicts == conflicts_before => {
                let until_us = self.now + self.rng.between(WORK_US.0, WORK_US.1);
                uploader.stage = Stage::Working { until_us };
                return;
            }
            Stage::Working { until_us } if self.now < until_us => return,
            Stage::Working { .. } => {
                client.large_commit = UPLOAD_BYTES as usize;
                (Order::Change(uploader.counter), Stage::Committing)
            }
            Stage::Reading { .. } | Stage::Committing => (Order::Sync, Stage::Syncing),
        };
        uploader.stage = stage;
        client.order(order);
        self.turn(uploader.client, 100);
    }
}
