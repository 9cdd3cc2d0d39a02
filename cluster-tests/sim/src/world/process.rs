//! Starts and ends the simulated processes of the nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use packmaster_core::control::COMMAND_LEVEL;
use packmaster_core::datadir::{identity, rescue};
use packmaster_core::delays::CREATE_CLUSTER_AFTER_MS;
use packmaster_core::durus::{INVALIDATIONS_AT_ONCE, LARGE_COMMIT_BYTES, Limits};
use packmaster_core::node::{FOLLOW_BYTES, Setup, Timing, start};
use packmaster_core::pack::JobRateLimits;
use packmaster_core::recorder::{Outcome, Recorder, Recording, RecordingHeader, recorded};
use packmaster_core::replication::transfer::TransferSettings;
use packmaster_core::storage::batch::BatchLimit;
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::reserve;
use packmaster_core::storage::task::{CURRENT, DiskTaskExecutor};
use packmaster_core::storage::{Disk, synced};
use packmaster_core::types::{BootId, NodeId, Now};
use packmaster_proto::control;

use super::{Event, Host, Process, World};
use crate::disk::MemoryCorruptionDisk;
use crate::ledger::DiskCondition;
use crate::physics::{LARGE_BYTES, SCALE, ThroughputLimits};

const CLUSTER: &str = "simulated";
/// What a node logs at its start if both copies of its Raft log are lost.
const NO_VOTES: &str = "the Raft log is created anew";
const BAD_BASE: &str = "the file's base is damaged, and what comes after it is whole";
const BY_INDEX: &str = "the data file is opened by its saved index";

/// Files have at most some hundred kilobytes, so windows and pieces are small too.
const SIM_PACING: TransferSettings = TransferSettings {
    window_start: 4 << 10,
    window_min: 1 << 10,
    window_max: 64 << 10,
    piece_min: 400,
    piece_max: 4 << 10,
    rate_min: 4 << 10,
};

impl World {
    pub(super) fn setup(&mut self, node: usize) -> Setup {
        let listed = self.listed(node);
        let members = listed.iter().map(|index| self.member(*index)).collect();
        self.hosts[node].last_node = 0;
        self.hosts[node].book = listed.into_iter().filter(|peer| *peer != node).collect();
        let medium = self.hosts[node].medium.clone();
        let disk: Arc<dyn Disk> = match &mut self.scenario {
            Some(hooks) => hooks.crash_point.wrap(medium.mount()),
            None => medium.mount(),
        };
        // The production code also verifies every read. `MemoryCorruptionDisk` adds errors above that.
        let checked = Arc::new(CheckedDisk::new(disk));
        let disk: Arc<dyn Disk> =
            recorded(Arc::new(MemoryCorruptionDisk::new(checked.clone(), medium)));
        self.hosts[node].checked = Some(checked);
        self.hosts[node].disk = Some(disk.clone());
        let usual = match self.options.physics {
            Some(_) if self.scenario.is_some() => {
                let wait_max_ms = self.options.wait_max_ms;
                ThroughputLimits::limits(Limits { wait_max_ms, ..Limits::default() })
            }
            Some(_) => ThroughputLimits::limits(Limits::default()),
            None => Limits {
                wait_max_ms: self.options.wait_max_ms,
                command_max_ms: 4000,
                ..Limits::default()
            },
        };
        // Extra bytes, beyond one answer, for the data that a client has sent and may have read.
        let room = if self.options.physics.is_some() { LARGE_BYTES } else { 1 };
        Setup {
            id: NodeId(node as u64 + 1),
            boot: BootId(self.rng.number() | 1),
            disk_uuid: self.hosts[node].disk_uuid,
            born: false,
            former_commits: Vec::new(),
            cluster: CLUSTER.into(),
            version: "simulated".into(),
            command_level: if self.options.older_version && node == 1 { 0 } else { COMMAND_LEVEL },
            process: control::Process {
                memory: self.memory_limit_of(node).map(Box::new),
                ..self.process_description(node)
            },
            me: self.member(node),
            members,
            timing: Timing {
                disk_bytes_per_s_min: match self.options.physics {
                    Some(_) => Timing::default().disk_bytes_per_s_min / SCALE,
                    None => Timing::default().disk_bytes_per_s_min,
                },
                silence_adapts_after_ms: Some(1000),
                pack_failed_ms: if self.options.has_real_sizes {
                    Timing::default().pack_failed_ms
                } else {
                    2000
                },
                pack_gain_bytes_min: if self.options.has_real_sizes {
                    Timing::default().pack_gain_bytes_min
                } else {
                    self.options.fills_disks.then_some(super::filling::GAIN_BYTES_MIN)
                },
                proxy_forgotten_ms: if self.options.forgets_proxies { 1000 } else { 13_000 },
                opening_bytes_per_s_min: 300,
                raft_compact_every: self
                    .options
                    .compact_every
                    .unwrap_or(Timing::default().raft_compact_every),
                reports_times: self.options.maintenance || self.options.wrong_clock,
                ..Timing::default()
            },
            limits: Limits {
                // Every second node has room for only one answer at a time.
                session_bytes_max: match node % 2 {
                    0 => usual.session_bytes_max,
                    _ => usual.record_bytes_max + room,
                },
                commits_waiting_bytes_max: self
                    .queues
                    .held_bytes_max
                    .unwrap_or(usual.commits_waiting_bytes_max),
                ..usual
            },
            found_after_ms: if self.options.spares > 0 { CREATE_CLUSTER_AFTER_MS } else { 0 },
            keep_generations: self.keep_generations,
            block_bytes: self.block_bytes,
            fetch_bytes: if self.short_pieces { 400 } else { 1 << 20 },
            // This limit is in proportion to the speeds of the network links.
            sent_again_bytes_max: self.sent_again_bytes_max(),
            follow_bytes: self.follow_bytes(),
            index_bytes_min: if self.options.indexes { 2 << 10 } else { u64::MAX },
            index_every_ms: 300,
            record_cache_bytes: self.record_cache_bytes,
            invalidations_at_once: INVALIDATIONS_AT_ONCE / SCALE as usize,
            large_commit_bytes: self.large_commit_bytes(),
            fetch_bytes_per_s_max: None,
            pacing: SIM_PACING,
            kept: Arc::new([]),
            disk,
            log: self.trace.logger(),
        }
    }

    /// An operator's nodes are services, so that the advice can name their units.
    fn process_description(&self, node: usize) -> control::Process {
        let service = |_| control::Process {
            pid: 1,
            unit: format!("packmaster-n{}", node + 1),
            ..Default::default()
        };
        self.options.operator.map_or_default(service)
    }

    pub(super) fn follow_bytes(&self) -> u64 {
        if self.options.busy.is_some() { FOLLOW_BYTES / SCALE } else { self.block_bytes }
    }

    pub(super) fn large_commit_bytes(&self) -> u64 {
        let is_scaled =
            self.options.starving || self.options.slow_job == Some(crate::SlowJob::Uploads);
        LARGE_COMMIT_BYTES / if is_scaled { SCALE } else { 1 }
    }

    pub(super) fn start(&mut self, node: usize) {
        if self.hosts[node].refused {
            return;
        }
        self.hosts[node].powered = true;
        self.hosts[node].life += 1;
        let life = self.hosts[node].life;
        self.trace.line(format_args!("n{} starts, life {life}", node + 1));
        let mut setup = self.setup(node);
        let fuse = (!self.mending && self.options.faults && self.rng.chance(60))
            .then(|| self.rng.below(30) as u32);
        self.hosts[node].medium.lock().set_fuse(fuse);
        if self.scenario.is_some() {
            self.light_fuse(node);
        }
        self.import(node);
        let cached = self.hosts[node].medium.lock().is_cached();
        let now = Now { mono_us: 1, wall_us: self.hosts[node].clocks.wall_us(self.now) };
        // As in production: first the identity, then everything that the core reads back, then the marker that all
        // files exist.
        let (disk, id, uuid) = (setup.disk.clone(), setup.id, setup.disk_uuid);
        let (cluster, members) = (CLUSTER.into(), setup.members.clone());
        let me = rescue::RescueNodeConfig { cluster, node: id, members, wall_us: now.wall_us };
        let rescued = rescue::carry_out(&disk, &me, &setup.log);
        let known = rescued
            .and_then(|()| Ok(identity::rewrite_or_create(&*disk, CLUSTER, id, || Ok(uuid))?));
        let said = self.trace.said(NO_VOTES);
        let opened = self.trace.said(BAD_BASE);
        let by_index = self.trace.said(BY_INDEX);
        let started = known.map_err(|error| error.to_string()).and_then(|known| {
            if self.options.has_reserves || self.options.has_real_sizes {
                reserve::create(&*disk).map_err(|error| error.to_string())?;
            }
            setup.born = known.born;
            setup.kept = Arc::new(identity::kept(CLUSTER, id, known));
            let started = start(setup, now).map_err(|error| error.to_string())?;
            let born = identity::mark_first_start_complete(&*disk, CLUSTER, id, known);
            born.map(|()| started).map_err(|error| error.to_string())
        });
        if self.crashes_at_point(node) {
            return;
        }
        if cached && started.is_ok() {
            self.count("started on what only the page cache had");
        }
        let broken = self.hosts[node].medium.lock().is_broken();
        self.hosts[node].medium.lock().set_fuse(None);
        let hurt = self.hosts[node].medium.lock().hurt();
        let started = match started {
            _ if broken => {
                self.trace.line(format_args!("n{} dies while it starts", node + 1));
                self.count("crash at start");
                None
            }
            Ok(started) => Some(started),
            Err(error) if hurt.is_some() => {
                let hurt = hurt.expect("checked above");
                self.trace.line(format_args!("n{} cannot start ({hurt}): {error}", node + 1));
                self.count("start failed on a disk error");
                None
            }
            Err(error) if self.hosts[node].damaged => {
                self.trace.line(format_args!("n{} refuses to start: {error}", node + 1));
                self.count("damaged node refused to start");
                self.hosts[node].refused = true;
                self.hosts[node].out = Some(error);
                None
            }
            Err(error) => panic!("violated restart: node {} cannot start again: {error}", node + 1),
        };
        let Some((core, raft_log)) = started else {
            let power = self.rng.chance(500);
            self.dies(node, power, 50_000);
            return;
        };
        if self.trace.said(NO_VOTES) > said {
            self.ledger.votes_lost(node);
            self.count("node starts without its Raft log");
        }
        if self.trace.said(BAD_BASE) > opened {
            self.count("file opened although its base is damaged");
        }
        self.ledger.has_started(node);
        if self.trace.said(BY_INDEX) > by_index {
            self.count("start by the saved index");
            if self.options.faults && self.rng.chance(300) {
                self.hosts[node].medium.lock().rot_index(&mut self.rng);
            }
        } else {
            self.hosts[node].damage_unseen = false;
        }
        self.hosts[node].process = Some(Process {
            core,
            recorder: Recorder::new(if self.options.records { 2 << 20 } else { 0 }),
            raft_log,
            started_us: self.now,
            inbox: VecDeque::new(),
            busy: false,
            round_us: 0,
            stepped_us: 0,
            wake_at: None,
            tasks: Vec::new(),
            batch: 0,
            batch_limit: BatchLimit::new(SIM_PACING.piece_max),
            batch_start: (0, true),
            disk_busy: false,
            performer: DiskTaskExecutor::waiting_for_space(),
            records: VecDeque::new(),
            raft_busy: false,
            jobs: BTreeMap::new(),
            job_rates: JobRateLimits::default(),
            conns: BTreeMap::new(),
            unread: BTreeMap::new(),
        });
        self.look(node);
        self.list_stale(node);
        for peer in 0..self.hosts.len() {
            if peer != node {
                let after = self.rng.delay(300, 20_000);
                self.at(after, Event::Dial { from: node, life, to: peer });
                // Messages that peers still send to the previous process are answered with a reset.
                let era = self.link(peer, node).era;
                let after = self.rng.delay(500, 60_000);
                self.at(after, Event::LinkReset { from: peer, to: node, era });
                // The new connections of this node make its peers connect to it at once.
                let their_life = self.hosts[peer].life;
                let after = self.rng.delay(500, 30_000);
                self.at(after, Event::Dial { from: peer, life: their_life, to: node });
            }
        }
        if self.options.pulses {
            self.pulse(node, life);
        }
        self.wake_soon(node, 0);
        self.plan_early_death(node);
    }

    /// Ends the process at once. With `power`, the machine may lose what was not synced.
    pub(super) fn dies(&mut self, node: usize, power: bool, down_us: u64) {
        self.count_death(node);
        self.break_links_of(node, power);
        self.check_replay(node);
        if self.hosts[node].damage_unseen && self.options.live_rot_permille > 0 {
            // The node has acknowledged more since its file was damaged, and its next start may set the whole file
            // aside.
            self.ledger.disk_damaged(node, DiskCondition::Damaged);
        }
        let host = &mut self.hosts[node];
        host.remembers.clear();
        host.planned_crash = None;
        host.stalled = false;
        host.stopping = false;
        host.deferred.clear();
        host.slow = 1;
        host.life += 1;
        host.downs += 1;
        let down = host.downs;
        let process = host.process.take();
        host.disk = None;
        host.checked = None;
        let mut disk_state = host.medium.lock();
        disk_state.unmount();
        let takes_cached = power && disk_state.is_cached();
        let lost = power.then(|| disk_state.power_fails(&mut self.rng, self.loss));
        drop(disk_state);
        if takes_cached {
            self.count("power failure took what a failed sync had left");
        }
        self.hosts[node].powered = !power;
        self.trace.line(format_args!(
            "n{} dies{}",
            node + 1,
            lost.map_or_default(|lost| format!(" by a power failure: {lost}"))
        ));
        self.look(node);
        for peer in (0..self.hosts.len()).filter(|peer| *peer != node) {
            let mine = self.link(node, peer);
            mine.up = false;
            mine.era += 1;
            mine.held.clear();
            let era = self.link(peer, node).era;
            let after = if power {
                self.rng.between(500_000, 3_000_000)
            } else {
                self.rng.between(100, 3000)
            };
            self.at(after, Event::LinkLost { from: peer, to: node, era });
        }
        if let Some(process) = process {
            for (conn, client) in process.conns {
                let after = if power {
                    self.rng.between(10_000, 2_000_000)
                } else {
                    self.rng.between(100, 2000)
                };
                self.at(after, Event::ToClient { client, conn, bytes: None });
            }
        }
        if power {
            let on = self.rng.below(down_us + 1);
            self.at(on, Event::PowerOn { node, down });
        }
        self.at(down_us, Event::Start { node, down });
    }

    /// Checks that a recording has everything on which the steps of the core depend.
    pub(super) fn check_replay(&mut self, node: usize) {
        let Some(process) = &mut self.hosts[node].process else { return };
        let file = packmaster_core::recorder::assemble_file(
            &process.recorder.recording(&RecordingHeader::default()),
        );
        let (log, mut last) = (slog::Logger::root(slog::Discard, slog::o!()), None);
        let recording = Recording::parse(file.into()).expect("a recording can be parsed");
        let done = recording.replay(&log, &mut |step| last = Some((step.input, step.actions)));
        let done = done.expect("a recording can be decoded");
        assert!(
            done.outcome == Outcome::Same,
            "violated SameReplay: node {}: {done:?} at {last:?}",
            node + 1
        );
        World::add(&mut self.sometimes, "step replayed", done.steps);
    }

    /// Counts deaths during a pack, by the phase of the pack and the role of the node.
    fn count_death(&mut self, node: usize) {
        let says = self.ledger.says(node).clone();
        self.ledger.has_died(node);
        let what = match says.phase.as_str() {
            "" => return,
            "mark" => "death in a pack: mark",
            "build" => "death in a pack: build",
            "verify" => "death in a pack: verify",
            "rechain" => "death in a pack: rechain",
            "ready" => "death in a pack: ready",
            "failed" => "death in a pack: failed",
            _ => "death in a pack: waiting",
        };
        self.count(what);
        if says.is_master {
            self.count("death in a pack: of the master");
        }
        if says.leads {
            self.count("death in a pack: of the Raft leader");
        }
    }

    pub(super) fn look(&mut self, node: usize) {
        let medium = self.hosts[node].medium.clone();
        self.ledger.look(node, &medium);
        self.update_shared_disk();
        let met = medium.lock().take_rotten_reads();
        if met > 0 {
            World::add(&mut self.sometimes, "rot met by a read", met);
        }
        for tip in self.ledger.take_left(node) {
            let conns = self.hosts[node].process.as_ref().map(|process| &process.conns);
            let is_open = |conn: u64| conns.is_some_and(|conns| conns.contains_key(&conn));
            // Unless durability was `local`, clients were never shown anything that can be cut off.
            if self.local_at.is_some() {
                self.book.left(node, tip, is_open);
            }
        }
    }

    /// Completes all pending disk work, as a process does at a clean shutdown.
    pub(super) fn finish(&mut self, node: usize) {
        let Some(disk) = self.hosts[node].disk.clone() else { return };
        let process = self.process(node);
        let tasks = std::mem::take(&mut process.tasks);
        process.performer.perform(&*disk, tasks);
        let mut well = !process.performer.is_broken();
        let generation = process.core.generation();
        let mut done = Vec::new();
        let records = std::mem::take(&mut process.records);
        for (_, record) in records {
            self.ledger.on_raft_write(node, &record);
            if let Err(error) = self.process(node).raft_log.append(&record) {
                assert!(
                    disk_hurt(&self.hosts[node]),
                    "an append to the Raft log failed without a disk error: {error}"
                );
                self.ledger.raft_log_lost(node);
                done.clear();
                well = false;
                break;
            }
            done.push(record);
        }
        done.iter().for_each(|record| self.ledger.on_raft_record(node, record));
        self.save_tables(node);
        if well {
            // It does no harm if this marker cannot be written.
            let len = disk.open(CURRENT).and_then(|file| file.len());
            let _ = len.and_then(|len| synced::record_clean_exit(&*disk, generation, len));
        }
        self.look(node);
    }

    /// Saves the checksum tables, as the production code does from time to time.
    pub(super) fn save_tables(&mut self, node: usize) {
        let checked = self.hosts[node].checked.clone().expect("a running node has a checked disk");
        match checked.save_tables(true) {
            Ok(saved) => World::add(&mut self.sometimes, "block table saved", saved),
            Err(error) => self.was_hurt(node, &error),
        }
    }
}

fn disk_hurt(host: &Host) -> bool {
    host.medium.lock().hurt().is_some()
}
