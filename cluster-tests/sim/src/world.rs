//! The simulated machines: one thread, one queue of events, one seed.
//!
//! A node is the production core in a shell that is made of events. The shell steps the node's inputs in batches, as
//! the real run loop does. Disk tasks go through the production `perform`, and Raft records through the production
//! `RaftLog`, each after some time. This file has the queue, `events` what can be in it, and `host` the state of a
//! machine. The other submodules handle the events: `process`, `disks`, `network`, `clients`, `copies` (backups),
//! `inject` (faults), `siege` (low bandwidth), `machines` (speeds) and `end` (the last checks).

mod away;
mod blackout;
mod busy;
mod claims;
mod clients;
mod common_rot;
mod copies;
mod crowded;
mod cuts;
mod decisions;
mod disks;
mod end;
mod events;
mod filling;
mod first_files;
mod full_disks;
mod host;
mod idle;
mod inject;
mod late_beats;
mod liveness;
mod machines;
mod maintenance;
mod many_objects;
mod members;
mod memory;
mod mishaps;
mod missed_changes;
mod most;
mod network;
mod obstacles;
mod operator;
mod process;
mod progress;
mod proxies;
mod queues;
mod recovery;
mod report;
mod requests;
mod rescue;
mod rest;
mod restores;
mod rollback;
mod rounds;
pub mod scenario;
mod siege;
mod slow;
mod slow_jobs;
mod sound;
mod stalls;
mod starving;
mod truth;
mod turn_costs;
mod uploads;
mod waits;
mod words;

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::node::Input;
use packmaster_core::node::io::SMALL_COMMIT_BYTES_MAX;
use packmaster_core::pack::BLOCK_BYTES;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigSet, SetPause, Verify};
use packmaster_proto::control::PeerMessage;

use self::events::Event;
use self::host::{Clocks, Host, Link, Process};
pub(crate) use self::turn_costs::IMPORT_BYTES_PER_S;
pub(crate) use self::uploads::UPLOAD_BYTES;
use super::admin_requests::AdminRequests;
use super::client::Client;
use super::client_log::{ClientLog, Tag};
use super::disk::{FreeSpace, Medium, UnsyncedWriteLoss};
use super::faults::Schedule;
use super::ledger::Ledger;
use super::physics::{SCALE, SpeedUp};
use super::rng::Rng;
use super::trace::Trace;
use super::{Counts, Options};

/// No run should have this many events, besides those of a steady load (`busy::bounds`).
const EVENTS_MAX: u64 = 3_000_000;
/// In most worlds, a longer commit is not repeated without a question.
const SENT_AGAIN_BYTES_MAX: u64 = 2 << 10;

/// How many of the messages that lead to a decision are late, and by how much.
#[derive(Clone, Copy, Default)]
struct LateMessages {
    permille: u64,
    twice_permille: u64,
    us_max: u64,
}

pub struct World {
    options: Options,
    rng: Rng,
    trace: Trace,
    now: u64,
    order: u64,
    queue: BTreeMap<(u64, u64), Event>,
    hosts: Vec<Host>,
    links: Vec<Link>,
    clients: Vec<Client>,
    proxies: proxies::Proxies,
    /// All disks were rolled back at least once.
    has_rolled_back: bool,
    /// The connections whose commit was forged with a plausible session, which the master accepts (`plausible.rs`).
    false_sessions: Vec<u64>,
    /// The connections whose commit was announced with a forged length, for which the master may refuse it.
    overstated_sessions: Vec<u64>,
    conns_made: u64,
    askers: AdminRequests,
    /// The requests of administrators that are not answered yet, by number.
    open_requests: BTreeMap<u64, requests::OpenRequest>,
    busy: busy::BusyWorld,
    waits: waits::WaitChecker,
    queues: queues::QueueChecker,
    claims: claims::ClaimChecker,
    memory: memory::CommitWatch,
    copies: copies::Copies,
    crowded: crowded::CrowdedDisks,
    maintainer: maintenance::MaintenanceAdminState,
    restorer: restores::RestoreAndArchiveState,
    promises: recovery::Promises,
    ledger: Ledger,
    book: ClientLog,
    schedule: Schedule,
    loss_permille: u64,
    twice_permille: u64,
    lag_us: u64,
    /// Every message between two nodes takes half of this in addition.
    round_trip_us: u64,
    late: LateMessages,
    /// The rate of each lane in bytes per second. `None`: unlimited.
    narrow: Option<u64>,
    /// The run is in its long period of low bandwidth: see `siege`.
    besieged: bool,
    loss: UnsyncedWriteLoss,
    /// No new faults are injected before this time.
    calm_until: u64,
    /// No append is synced up to this time: see `blackout`.
    syncs_hang_until: u64,
    /// The only node of this run that may build wrong bases.
    wrong_builder: Option<usize>,
    /// The newest answer to an administrator.
    last_reply: Option<packmaster_proto::admin::AdminReply>,
    mending: bool,
    /// When all faults were last healed.
    repaired_at: u64,
    /// The damage is such that the cluster is not required to heal: see `sound`.
    unprovable: bool,
    soundness: sound::DamageRecoveryCheckState,
    /// Most files were damaged. No further damage is done until all are repaired.
    fragile: bool,
    priorities: Vec<i64>,
    keep_generations: u32,
    /// Size of the blocks in which bases are fetched, which is small here.
    block_bytes: u64,
    /// Size of the record cache, which holds no, a few or all records. Without a cache, loads meet more damage.
    record_cache_bytes: usize,
    /// Transactions are fetched in short pieces, and repeated commits are sent with their id only, as if all were long.
    short_pieces: bool,
    /// One node that starts with a first file of its own, perhaps without objects. Only one node may do so.
    payload: Option<(usize, Vec<u8>)>,
    /// Commits that were sent to a master and not answered yet, by the asker's boot and the number of the request.
    asked_commits: BTreeMap<(u64, u64), PeerMessage>,
    /// Commits with longer requests are sent on the lane of the appends. The limit is low here, since all commits are
    /// short.
    small_commit_max: u64,
    commands: BTreeSet<(u64, u64)>,
    /// The node that has sent entries in each Raft term.
    raft_leaders: BTreeMap<u64, usize>,
    /// The epochs of all elections that were proposed.
    elections: Vec<u64>,
    /// When each election began, and whether an administrator had asked for it.
    fences: Vec<(u64, bool)>,
    idle_watch: Option<idle::IdleWatch>,
    message_meter: rest::MessageMeter,
    withheld_log: Option<missed_changes::WithheldLog>,
    /// With `late_beats`: the last heartbeat of each process, by node and boot.
    last_heartbeats: BTreeMap<(usize, u64), PeerMessage>,
    /// The send times of the commits that are not answered yet.
    sent_at: BTreeMap<Tag, u64>,
    /// Since when durability is `all` on every running node.
    all_since: Option<u64>,
    /// Whether durability was ever `all` on any node.
    all_ever: bool,
    /// When durability was last `local` on any node.
    local_at: Option<u64>,
    faults: Counts,
    sometimes: Counts,
    events: u64,
    /// Present if the run follows a story.
    scenario: Option<scenario::Hooks>,
    /// The last request for a status, and the members that it has shown.
    status_asked: Option<u64>,
    members: Option<BTreeSet<String>>,
    /// When a change of the members was last proposed.
    members_proposed_at: u64,
    /// The replies since a load balancer's query, while it waits for them.
    balancer: Option<Vec<packmaster_proto::admin::AdminReply>>,
    /// The client whose slowest commit is measured in `slowest_us`.
    watched: Option<usize>,
    slowest_us: u64,
}

impl World {
    pub fn new(seed: u64, options: &Options, trace: Trace) -> World {
        let drawn = options.switches.as_ref().map(|switches| switches.draw(seed, options));
        let options = drawn.as_ref().unwrap_or(options);
        let mut rng = Rng::new(seed);
        let nodes = options.nodes + options.spares;
        let drifts = rng.chance(400);
        let short_pieces =
            seed.is_multiple_of(3) && !options.has_real_sizes && options.busy.is_none();
        let hosts: Vec<Host> = (0..nodes)
            .map(|index| Host {
                medium: Medium::new(rng.number()),
                disk_uuid: [index as u8 + 1; 16],
                process: None,
                life: 0,
                downs: 0,
                powered: true,
                stalled: false,
                deferred: Vec::new(),
                slow: 1,
                sync_us: 0,
                slow_syncs_end_us: 0,
                planned_crash: None,
                clocks: Clocks {
                    skew_us: rng.below(5_000_000) as i64,
                    drift_ppm: if drifts { rng.below(100_001) as i64 - 50_000 } else { 0 },
                },
                stop_down_us: 0,
                stopping: false,
                disk: None,
                checked: None,
                damaged: false,
                damage_unseen: false,
                forge: 0,
                refused: false,
                book: BTreeSet::new(),
                last_node: 0,
                out: (index >= options.nodes).then(|| "it is no member".into()),
                image: None,
                image_seq: 0,
                remembers: BTreeMap::new(),
                image_whole: false,
            })
            .collect();
        for host in &hosts {
            host.medium.lock().set_capacity(options.disk_bytes);
        }
        let schedule = Schedule::new(&mut rng, options);
        let equal = rng.chance(500);
        let priorities = (0..nodes).map(|_| if equal { 0 } else { rng.below(3) as i64 }).collect();
        // A hole in unsynced data looks like damage, and has the same consequences. So there are no holes if other
        // disks may be damaged.
        let loss = match rng.chance(500) {
            _ if !schedule.unlucky.is_empty() || options.damages_sole_voter => {
                UnsyncedWriteLoss::Ordered
            }
            true if !options.tears => UnsyncedWriteLoss::Ordered,
            _ => UnsyncedWriteLoss::Any,
        };
        if !schedule.unlucky.is_empty() {
            hosts.iter().for_each(|host| host.medium.lock().fail_in_order());
        }
        let keep_generations = rng.below(4) as u32;
        World {
            options: options.clone(),
            trace,
            now: 0,
            order: 0,
            queue: BTreeMap::new(),
            hosts,
            links: (0..nodes * nodes).map(|_| Link::default()).collect(),
            clients: machines::clients(options, &mut rng),
            proxies: Default::default(),
            has_rolled_back: false,
            false_sessions: Vec::new(),
            overstated_sessions: Vec::new(),
            conns_made: 0,
            askers: AdminRequests::default(),
            open_requests: BTreeMap::new(),
            busy: Default::default(),
            waits: Default::default(),
            queues: Default::default(),
            claims: claims::ClaimChecker::new(seed),
            memory: Default::default(),
            copies: copies::Copies::default(),
            crowded: Default::default(),
            maintainer: Default::default(),
            restorer: Default::default(),
            promises: Default::default(),
            ledger: Ledger::new(
                nodes,
                options.data_nodes(),
                options.spares > 0 || options.rescue || options.operator.is_some(),
            )
            .with_founders(options.nodes, options.data_nodes()),
            status_asked: None,
            members: None,
            members_proposed_at: 0,
            book: ClientLog::default(),
            schedule,
            loss_permille: 0,
            twice_permille: 0,
            lag_us: 0,
            round_trip_us: 0,
            late: LateMessages::default(),
            narrow: None,
            besieged: false,
            loss,
            wrong_builder: None,
            last_reply: None,
            calm_until: 0,
            syncs_hang_until: 0,
            mending: false,
            repaired_at: 0,
            unprovable: false,
            soundness: Default::default(),
            fragile: false,
            priorities,
            keep_generations,
            block_bytes: match options.busy {
                Some(_) => BLOCK_BYTES / SCALE,
                None if options.has_real_sizes => 64 << 10,
                None => 64 << (seed % 4),
            },
            record_cache_bytes: [0, 1 << 20, 1 << 10][(seed % 3) as usize],
            short_pieces,
            asked_commits: BTreeMap::new(),
            payload: (options.differing_files || seed % 5 == 4)
                .then(|| (seed as usize / 5 % options.data_nodes(), first_files::first_file(seed))),
            small_commit_max: match options.physics {
                Some(_) => SMALL_COMMIT_BYTES_MAX / SCALE,
                None if short_pieces => 0,
                None => [0, 250, SENT_AGAIN_BYTES_MAX][(seed % 8).min(2) as usize],
            },
            commands: BTreeSet::new(),
            raft_leaders: BTreeMap::new(),
            elections: Vec::new(),
            fences: Vec::new(),
            idle_watch: None,
            message_meter: Default::default(),
            withheld_log: None,
            last_heartbeats: BTreeMap::new(),
            sent_at: BTreeMap::new(),
            all_since: None,
            all_ever: false,
            local_at: None,
            faults: Counts::new(),
            sometimes: Counts::new(),
            events: 0,
            scenario: None,
            balancer: None,
            watched: None,
            slowest_us: 0,
            rng,
        }
    }

    fn at(&mut self, after_us: u64, event: Event) {
        self.order += 1;
        self.queue.insert((self.now + after_us, self.order), event);
    }

    /// Moves the chosen events closer, since their work now advances at another rate. They keep their order.
    fn speed_up_events(&mut self, speed_up: SpeedUp, is_chosen: impl Fn(&Event) -> bool) {
        let chosen = self.queue.iter().filter(|(_, event)| is_chosen(event));
        for key in Vec::from_iter(chosen.map(|(key, _)| *key)) {
            let event = self.queue.remove(&key).expect("the event is in the queue");
            self.at(speed_up.moved(key.0) - self.now, event);
        }
    }

    /// How long the node's process has been running, by its own clock.
    fn lived_us(&self, node: usize) -> u64 {
        let host = &self.hosts[node];
        let started_us = host.process.as_ref().map_or(self.now, |process| process.started_us);
        host.clocks.mono_after(self.now - started_us)
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        let nodes = self.hosts.len();
        &mut self.links[from * nodes + to]
    }

    // ---- the run ----

    pub fn run(&mut self) {
        for node in 0..self.hosts.len() {
            let after = self.rng.below(50_000);
            self.at(after, Event::Start { node, down: 0 });
        }
        for client in 0..self.clients.len() {
            self.clients[client].packs = client == 0;
            let after = self.rng.between(100_000, 1_000_000);
            self.turn(client, after);
        }
        self.begin_proxies();
        self.begin_copies();
        let are_members_scripted = self.options.away
            || self.options.missed_changes.is_some()
            || self.options.operator.is_some()
            || self.options.returns_to_single_node
            || self.options.crowding.is_some()
            || self.options.busy.is_some();
        if self.options.spares > 0 && !are_members_scripted {
            self.at(1_500_000, Event::Members);
        }
        if self.options.maintenance {
            self.at(1_000_000, Event::Maintain);
        }
        if self.options.restores || self.options.archives {
            self.at(1_000_000, Event::Restorer);
        }
        if self.options.obstacles {
            self.at(1_500_000, Event::Obstacle(obstacles::PartialLinkFaultEvent::Next));
        }
        if self.options.faults {
            let first = if self.options.differing_files {
                self.rng.between(50_000, 500_000)
            } else {
                self.rng.between(300_000, 2_000_000)
            };
            self.at(first, Event::Fault);
        }
        let faults_until = self.options.faults_ms * 1000;
        if self.options.rescue {
            self.until(faults_until / 2, |_| false);
            self.lose_most_and_rescue();
        } else if self.options.gives_up {
            self.until(faults_until / 2, |_| false);
            self.lose_master_and_accept();
        } else if self.options.away {
            self.change_disks_behind_a_member();
        } else if let Some(how) = self.options.missed_changes {
            self.start_after_missed_changes(how);
        } else if self.options.returns_to_single_node {
            self.return_to_single_node();
        } else if self.options.loses_disk {
            self.change_disk_beside_a_witness();
        } else if self.options.has_reserves {
            self.fill_disks();
        } else if self.options.damages_sole_voter {
            self.until(faults_until / 2, |_| false);
            self.damage_sole_voter();
        }
        for _ in 0..self.options.rollbacks {
            self.until(self.now + faults_until / 2, |_| false);
            self.roll_all_back();
        }
        let faults_until = faults_until.max(self.now + faults_until / 2);
        if self.until(faults_until, |world| world.unprovable) && !self.says_it_heals() {
            self.check_recovers_as_said();
            return self.end_before_decision();
        }
        if self.options.operator.is_some_and(|trouble| !self.call_operator(trouble)) {
            return self.end_before_decision();
        }
        self.ask_as_balancer();
        self.come_to_rest();
    }

    /// Handles events until the time `end_us` or until `done`. Returns whether it was done.
    fn until(&mut self, end_us: u64, mut done: impl FnMut(&mut World) -> bool) -> bool {
        while self.handle_next(end_us) {
            if done(self) {
                return true;
            }
        }
        done(self)
    }

    /// Handles the next event. Returns false if there is none until the time `end_us`.
    fn handle_next(&mut self, end_us: u64) -> bool {
        let Some((&(at, _), _)) = self.queue.first_key_value() else { return false };
        if at > end_us {
            self.now = end_us;
            return false;
        }
        let ((at, _), event) = self.queue.pop_first().expect("the queue is not empty");
        self.now = at;
        self.trace.set_now(at);
        self.book.now_us = at;
        self.handle(event);
        self.check_claims_if_due();
        self.check_waits_if_due();
        self.check_send_queues_if_due();
        self.events += 1;
        assert!(self.events < EVENTS_MAX, "violated Liveness: the cluster never becomes idle");
        true
    }

    /// The node and the process that an event is for.
    fn place(event: &Event) -> Option<(usize, u64)> {
        match event {
            Event::Wake { node, life }
            | Event::Stepped { node, life, .. }
            | Event::DiskRun { node, life }
            | Event::DiskDone { node, life, .. }
            | Event::RaftRun { node, life }
            | Event::RaftDone { node, life, .. }
            | Event::RaftLook { node, life }
            | Event::Pulse { node, life }
            | Event::EarlyDeath { node, life }
            | Event::Prefetch { node, life, .. }
            | Event::JobStep { node, life, .. }
            | Event::JobReport { node, life, .. } => Some((*node, *life)),
            _ => None,
        }
    }

    fn handle(&mut self, event: Event) {
        if let Some((node, life)) = World::place(&event) {
            let host = &mut self.hosts[node];
            if host.process.is_none() || host.life != life {
                return;
            }
            if host.stalled {
                host.deferred.push(event);
                return;
            }
        }
        match event {
            Event::Wake { node, .. } => self.wake(node),
            Event::Stepped { node, actions, .. } => self.stepped(node, actions),
            Event::Deliver(flight) => self.deliver(*flight),
            Event::DiskRun { node, .. } => self.disk_run(node),
            Event::DiskDone { node, results, .. } => self.disk_done(node, results),
            Event::RaftRun { node, .. } => self.raft_run(node),
            Event::RaftDone { node, number, failed, .. } => self.raft_done(node, number, failed),
            Event::RaftLook { node, .. } => self.raft_look(node),
            Event::Pulse { node, life } => self.pulse(node, life),
            Event::JobStep { node, job, .. } => self.job_step(node, job),
            Event::JobReport { node, input, .. } => self.put(node, *input),
            Event::Prefetch { node, conn, read, .. } => {
                self.put(node, Input::Prefetched { conn, read: read.run(|| 8) });
            }
            Event::Start { node, down } => {
                if self.hosts[node].downs == down && self.hosts[node].process.is_none() {
                    self.start(node);
                }
            }
            Event::PowerOn { node, down } => {
                if self.hosts[node].downs == down {
                    self.hosts[node].powered = true;
                }
            }
            Event::Dial { from, life, to } => self.dial(from, life, to),
            Event::LinkLost { from, to, era } => self.link_lost(from, to, era),
            Event::LinkReset { from, to, era } => {
                if !self.link(from, to).cut && !self.link(to, from).cut {
                    self.link_lost(from, to, era);
                }
            }
            Event::LaneAgain { from, to, era, lane } => self.lane_again(from, to, era, lane),
            Event::ToNode { node, life, conn, said } => self.arrive_at_node(node, life, conn, said),
            Event::Drained { node, life, conn } => self.drained(node, life, conn),
            Event::ToClient { client, conn, bytes } => self.arrive_at_client(client, conn, bytes),
            Event::ClientTurn { client, turn } => {
                if self.clients[client].turn == turn {
                    self.client_turn(client);
                }
            }
            Event::Proxy(event) => self.on_proxy_event(event),
            Event::Obstacle(event) => self.on_obstacle_event(event),
            Event::BusyLook => self.look_at_busy_world(),
            Event::Hardship(event) => self.on_hardship_event(event),
            Event::CopierTurn { copier } => self.copier_turn(copier),
            Event::EarlyDeath { node, .. } => self.die_early(node),
            Event::Fault => self.next_fault(),
            Event::Blackout => self.black_out(),
            Event::Resume { node } => self.resume(node),
            Event::Uncut { way } => self.uncut(way),
            Event::NoLoss => self.loss_permille = 0,
            Event::NoLag => self.lag_us = 0,
            Event::NoLate => self.late = LateMessages::default(),
            Event::Ask { .. } if self.mending => {}
            Event::Repair { .. } | Event::Unhold { .. }
                if self.options.operator.is_some() && !self.mending => {}
            Event::Ask { by, verb } | Event::Repair { by, verb } => _ = self.ask(by, verb),
            Event::Maintain => self.maintain(),
            Event::Restorer => self.restorer_turn(),
            Event::Members => self.change_members(),
            Event::Wide if self.besieged => {}
            Event::Wide => self.widen(),
            Event::FastDisk { node } => self.hosts[node].slow = 1,
            Event::NoRoom { .. } if self.mending || self.now < self.calm_until => {}
            Event::NoRoom { node } => self.hosts[node].medium.lock().set_room(FreeSpace::None),
            Event::RoomAgain { node } => self.hosts[node].medium.lock().set_room(FreeSpace::Enough),
            Event::Unlimit { by } => {
                // With limited speeds, also reset the pack thresholds. Each election makes nodes resend a large commit,
                // so frequent packs could keep it from ever completing.
                let names = ["pack.rate", "durability", "pack.bytes", "pack.garbage_share"];
                let some = if self.options.physics.is_some() { names.len() } else { 2 };
                for name in &names[..some] {
                    let (name, value) = (name.to_string(), "default".to_string());
                    self.ask(by, Verb::ConfigSet(ConfigSet { name, value }));
                }
            }
            Event::Scrub { by } => _ = self.ask(by, Verb::Verify(Verify {})),
            Event::Unhold { by } => {
                self.ask(by, Verb::SetPause(SetPause { paused: false, ..Default::default() }));
            }
        }
    }

    /// Whether the node or proxy must serve at the end of the run.
    fn takes_part(&self, node: usize) -> bool {
        self.hosts.get(node).is_none_or(|host| host.out.is_none())
    }

    /// Larger commits are not repeated without asking whether they have arrived. That question must not overtake its
    /// commit, so this is never below `small_commit_max`.
    fn sent_again_bytes_max(&self) -> u64 {
        if self.short_pieces { self.small_commit_max } else { SENT_AGAIN_BYTES_MAX }
    }

    fn process(&mut self, node: usize) -> &mut Process {
        self.hosts[node].process.as_mut().expect("the node has a process")
    }
}
