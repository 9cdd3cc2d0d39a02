//! The options of a simulated run.

use super::faults::weight;
use super::physics::{ThroughputLimits, mb};
use super::rng::Rng;
use super::switches::{Course, Switches};

/// In this many of 1,000 seeds, links, disks and processors have limited speeds.
const PHYSICS_PERMILLE: u64 = 50;

/// What keeps data from flowing at the end of a run (`world/progress.rs`).
#[derive(Clone, Copy, Debug)]
pub enum StallScenario {
    /// An obstacle between the master and all others.
    Master,
    /// Like `Master`, but without clients, and for one master after the other.
    IdleMaster,
    /// An obstacle around a slave.
    Slave,
    /// No link carries long messages.
    Everybody,
    /// The appends of a master with durability `local` do not arrive.
    LocalMaster,
    SlowLine,
    /// The master pauses in every attempt of a pack.
    Pauses,
    /// The master fails while syncs or round trips take long (`world/slow.rs`).
    SlowFailover,
}

/// Why a node's Raft log lacks changes of the members.
#[derive(Clone, Copy, Debug)]
pub enum MissedChanges {
    NeverReceived,
    DiskReset,
}

/// What an operator has to repair by following the status (`world/operator.rs`).
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trouble {
    RandomFaults,
    /// See `world/mishaps.rs`.
    Mishaps,
}

#[derive(Clone, Debug)]
pub struct Options {
    pub nodes: usize,
    /// Further hosts, which may become members. Then no disks are damaged.
    pub spares: usize,
    /// The last of the nodes is a witness. One disk may be damaged, also while it is the only copy.
    pub witness: bool,
    /// With `spares`: the first two nodes stay voters, so that the disk of the third one may be damaged, reset or
    /// replaced.
    pub two_stay: bool,
    /// With `spares`: they join as learners, and no other change of the members is asked for.
    pub only_learners_join: bool,
    /// A member is away for long, while other members get new disks or rejoin. No other disk is damaged.
    pub away: bool,
    /// A node starts with a Raft log that lacks changes of the members.
    pub missed_changes: Option<MissedChanges>,
    /// With `witness`: the disk of a data node is replaced or reset while the other one has every commit. No other disk
    /// is damaged.
    pub loses_disk: bool,
    /// In the middle of the faults, most disks are lost and the cluster is rescued. No other disk is damaged.
    pub rescue: bool,
    /// Commits are discarded: by the rescue of a disk that is behind, or beside a witness by `promote --accept-loss`.
    pub gives_up: bool,
    /// Every process has a flight recorder, and its recording is replayed when it ends.
    pub records: bool,
    /// Processes send pulses (keepalives), so that the silence timeout adapts. It adapts after a second.
    pub pulses: bool,
    /// The run ends with a time in which nothing happens (`world::idle`).
    pub ends_idle: bool,
    /// The faults include obstacles, which stop data and let heartbeats pass.
    pub obstacles: bool,
    pub hindrance: Option<StallScenario>,
    /// A load balancer queries the nodes during a pack, and while some are cut off.
    pub cuts: bool,
    /// The second node runs a version that knows only the first level of commands.
    pub older_version: bool,
    pub clients: usize,
    /// Clients also use a stateless object, which they do not load.
    pub computed_values: bool,
    /// Clients load objects that they have kept, and the new objects of other clients.
    pub passed_oids: bool,
    /// Number of proxies. Most connections of clients go to them.
    pub proxies: usize,
    /// The proxies answer syncs from their feeds within this time.
    pub max_staleness_us: Option<u64>,
    /// The proxies answer loads from snapshots that are at most this old.
    pub snapshot_reads_ms: Option<u64>,
    /// No commit may be refused: the client itself must find every conflict, as with stock Durus.
    pub is_exact: bool,
    /// Silent proxies are forgotten sooner than some faults last.
    pub forgets_proxies: bool,
    /// How often all disks are reset to snapshots during the faults. No single disk is reset or replaced.
    pub rollbacks: u64,
    /// With `rollbacks`: the disks of a minority may be corrupted, also before the snapshots.
    pub rot_in_snapshots: bool,
    /// With `rollbacks`: a rollback undoes several elections.
    pub loses_epochs: bool,
    /// The spares become voters, and then the first node comes up alone from a snapshot.
    pub returns_to_single_node: bool,
    /// Simulated milliseconds with faults. Afterwards all faults end, and the cluster must settle.
    pub faults_ms: u64,
    /// Whether to print the trace while it grows.
    pub echo: bool,
    /// An administrator drains and pauses nodes, and schedules promotes.
    pub maintenance: bool,
    /// An administrator restores earlier states, and the cluster has an archive.
    pub restores: bool,
    /// The cluster has an archive, also without `restores`.
    pub archives: bool,
    /// With `restores`: the clock of the first node jumps by hours or years, and no other clock jumps.
    pub wrong_clock: bool,
    /// Small files get a saved index, too, so that nodes start without verifying all of them.
    pub indexes: bool,
    /// Of 1,000 processes that start during the faults, this many get a slow disk and die within a second or so.
    pub early_death_permille: u64,
    /// Whether faults are injected at all.
    pub faults: bool,
    /// Weights for kinds of faults (see `weight`) that replace those of the seed.
    pub favour: Vec<(usize, u64)>,
    /// Microseconds between two faults, instead of the seed's choice.
    pub every_us: Option<u64>,
    /// How long a client waits for an answer before its node disconnects it, in milliseconds.
    pub wait_max_ms: u64,
    /// The same for proxies. Usually it is so long that no timeout ends a session that hangs.
    pub proxy_wait_max_ms: u64,
    /// One node starts with another first file, and faults begin before all nodes have the same file.
    pub differing_files: bool,
    /// In this many of 1,000 runs, a long period of low bandwidth follows the faults.
    pub siege_permille: u64,
    /// Raft entries between two snapshots. `None`: the usual number.
    pub compact_every: Option<u64>,
    /// All changes of settings set `durability` to this value.
    pub durability: Option<&'static str>,
    /// Of 1,000 commits that were refused because of a pack, this many arrive again after the pack. Applies only while
    /// messages are repeated.
    pub refused_again_permille: u64,
    /// Of 1,000 faults, this many are flipped bits in a file of a running node.
    pub live_rot_permille: u64,
    /// The fault that damages most data files damages all of them, in several places each.
    pub rot_all: bool,
    /// Beside a witness: in the middle of the faults, the master is left alone and then its disk is damaged.
    pub damages_sole_voter: bool,
    /// Each commit has several sectors, and a power failure may lose any of them. No disk is damaged.
    pub tears: bool,
    /// After the faults, the same bit flips on all running nodes: in live data, and then in garbage.
    pub common_rot: bool,
    /// No disk is admitted and no pause is ended, unless the status advises it.
    pub operator: Option<Trouble>,
    /// In this many of 1,000 runs, a pack is requested at the end.
    pub last_pack_permille: u64,
    /// At the end, a client of each node and proxy stores a large commit beside fast writers of the same object.
    pub starving: bool,
    /// At the end, a slow job of one node or proxy competes with fast writers.
    pub slow_job: Option<SlowJob>,
    /// Nodes watch their disk space, and garbage fills all disks at the end of the run.
    pub fills_disks: bool,
    /// Files have many megabytes. Nodes have reserves, and watch their space with the shipped thresholds and pauses.
    pub has_real_sizes: bool,
    /// The run ends on crowded disks, with this hardship.
    pub crowding: Option<Crowding>,
    /// The run ends with this work, beside clients that never pause.
    pub busy: Option<BusyWork>,
    /// With `busy`: what happens meanwhile.
    pub course: Course,
    /// The seed draws `busy`, `course`, the members, the proxies and the archive, as far as these leave them open.
    pub switches: Option<Switches>,
    /// At the end, all nodes restart, and heartbeats of the old processes arrive late.
    pub late_beats: bool,
    /// The speeds of links, disks and processors. `None`: all are unlimited, so the size of data costs no time.
    pub physics: Option<ThroughputLimits>,
    /// The size of each disk in bytes. `None`: disks have no limit.
    pub disk_bytes: Option<u64>,
    /// With `disk_bytes`: the nodes have reserves, and another program fills their disks.
    pub has_reserves: bool,
    /// The greatest commit that the memory of each node allows, and then of each proxy. Further ones have no limit.
    pub commit_bytes_by_host: Vec<u64>,
}

/// What a slow job does (`world::slow_jobs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowJob {
    /// It writes, while other clients work on other objects.
    Writes,
    /// It writes, and syncs several times between two attempts.
    AbortsRepeatedly,
    /// It only reads, and idles once it has succeeded.
    Reads,
    /// It gives up, and syncs now and then.
    GivesUp,
    /// It reads a snapshot through a proxy, which changes its node meanwhile.
    Reports,
    /// It has many objects in its cache that others change, and competes only for one.
    HasWarmCache,
    /// It works through many objects, each of which others change.
    UsesManyObjects,
    /// Several such jobs store large commits under memory limits (`world::uploads`).
    Uploads,
    /// A short and a long job are repeated without a pause. This and the next four are in `world::turn_costs`.
    SharesTheTime,
    /// It competes with eight fast writers.
    HasManyRivals,
    /// It has no conflict, but a warm cache, and its data takes seconds to arrive.
    Imports,
    /// Its proxy or node is killed during its turn.
    Dies,
    /// Another client of its proxy commits during its turn, so that the proxy prefers another node.
    HasMovingProxy,
}

impl SlowJob {
    /// Such a job needs `limits.wait_max` as shipped, and brings its own rivals.
    pub(crate) fn has_long_turns(self) -> bool {
        use SlowJob::*;
        matches!(
            self,
            UsesManyObjects
                | Uploads
                | SharesTheTime
                | HasManyRivals
                | Imports
                | Dies
                | HasMovingProxy
        )
    }
}

/// What makes crowded disks harder (`world::crowded`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crowding {
    /// Jobs of low priority starve, so no forecast is in time.
    Bursts,
    /// One slave has a much smaller disk.
    SmallSlave,
    /// The master has no room for a pack.
    SmallMaster,
    /// A node returns, and has missed more than its disk holds.
    Return,
    /// A node joins, and the file is longer than its disk.
    Join,
    /// A node returns after a pack, with transactions that no other node has, and with no room for the packed file.
    Orphans,
    /// A node has a use for giving up its outdated file only after another node has died.
    LostVoter,
    /// Commits wait for a slow pack, and the disks are enlarged.
    Enlargement,
    /// Little is free beside an older file.
    History,
    /// The cluster is paused.
    Pause,
    /// The disks are nearly full, but not of garbage.
    NoGarbage,
}

/// What a cluster does beside clients that never pause (`world::busy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusyWork {
    /// Nothing but to serve them.
    Load,
    Pack,
    /// With `pack.rate` alone, the nodes would not gain on the clients.
    PackAtLowRate,
    /// At low priority, the nodes would not gain on the clients.
    PackOnBusyProcessors,
    /// The disk of one slave is slower than the clients.
    PackBesideSlowSlave,
    Rebase,
    Join,
    /// The new master has just returned, and has missed much.
    Promote,
    Restore,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            nodes: 3,
            spares: 0,
            witness: false,
            two_stay: false,
            only_learners_join: false,
            away: false,
            missed_changes: None,
            loses_disk: false,
            rescue: false,
            gives_up: false,
            records: false,
            pulses: false,
            ends_idle: false,
            obstacles: false,
            hindrance: None,
            cuts: false,
            older_version: false,
            clients: 4,
            computed_values: false,
            passed_oids: false,
            proxies: 0,
            max_staleness_us: None,
            snapshot_reads_ms: None,
            is_exact: false,
            forgets_proxies: false,
            rollbacks: 0,
            rot_in_snapshots: false,
            loses_epochs: false,
            faults_ms: 8000,
            echo: false,
            maintenance: false,
            restores: false,
            archives: false,
            wrong_clock: false,
            indexes: false,
            early_death_permille: 0,
            faults: true,
            favour: Vec::new(),
            every_us: None,
            wait_max_ms: 6000,
            proxy_wait_max_ms: 3_600_000,
            differing_files: false,
            siege_permille: 150,
            compact_every: None,
            durability: None,
            refused_again_permille: 300,
            live_rot_permille: 0,
            rot_all: false,
            damages_sole_voter: false,
            tears: false,
            common_rot: false,
            operator: None,
            returns_to_single_node: false,
            last_pack_permille: 250,
            starving: false,
            slow_job: None,
            fills_disks: false,
            has_real_sizes: false,
            crowding: None,
            busy: None,
            course: Course::default(),
            switches: None,
            late_beats: false,
            physics: None,
            disk_bytes: None,
            has_reserves: false,
            commit_bytes_by_host: Vec::new(),
        }
    }
}

impl Options {
    /// Like `with_witness`, and the master is abandoned while it is the only voter.
    pub fn with_accepted_loss() -> Options {
        Options { gives_up: true, durability: Some("majority"), ..Options::with_witness() }
    }

    /// No faults but damage that no node can repair.
    pub fn with_common_rot() -> Options {
        Options {
            common_rot: true,
            faults: false,
            faults_ms: 1500,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// No faults but full disks, and restarts on them.
    pub fn with_full_disks() -> Options {
        Options {
            disk_bytes: Some(256 << 20),
            has_reserves: true,
            clients: 2,
            faults: false,
            faults_ms: 1000,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// Saved indexes, many starts, and much damage to the files of stopped nodes.
    pub fn with_indexes() -> Options {
        let favour = vec![(weight::CRASH, 40), (weight::ROT, 30)];
        Options { indexes: true, siege_permille: 0, favour, ..Options::default() }
    }

    /// Two proxies, and many node crashes and packs.
    pub fn with_proxies() -> Options {
        let favour = vec![(weight::CRASH, 20), (weight::PACK, 20)];
        Options { proxies: 2, clients: 6, siege_permille: 0, favour, ..Options::default() }
    }

    /// Like `with_proxies`, with large commits that fit into the memory only one or two at a time.
    pub fn with_memory_limits() -> Options {
        Options {
            physics: Some(ThroughputLimits::FAST),
            commit_bytes_by_host: vec![crate::physics::TRANSACTION_BYTES_MAX / 2; 4],
            ..Options::with_proxies()
        }
    }

    /// Like `with_proxies`, and the proxies have `max_staleness`.
    pub fn with_local_reads() -> Options {
        Options { max_staleness_us: Some(50_000), ..Options::with_proxies() }
    }

    /// Like `with_proxies`, and the proxies have `snapshot_reads`.
    pub fn with_snapshot_reads() -> Options {
        Options { snapshot_reads_ms: Some(2000), ..Options::with_proxies() }
    }

    /// One node without faults, whose clients compete and use a stateless object.
    pub fn with_only_node() -> Options {
        Options {
            nodes: 1,
            clients: 6,
            computed_values: true,
            is_exact: true,
            faults: false,
            faults_ms: 2000,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// A single node that others join. It often dies soon after a start, and one node often builds wrong bases.
    pub fn with_sole_voter() -> Options {
        Options {
            nodes: 1,
            spares: 2,
            early_death_permille: 400,
            favour: vec![(weight::CRASH, 30), (weight::PACK, 20), (weight::WRONG_BUILD, 15)],
            siege_permille: 0,
            ..Options::default()
        }
    }

    /// Like `with_sole_voter`, and it stays the only voter.
    pub fn with_learners() -> Options {
        Options { only_learners_join: true, ..Options::with_sole_voter() }
    }

    /// Two proxies, with restores and an archive.
    pub fn with_restores() -> Options {
        Options { restores: true, favour: vec![(weight::PACK, 20)], ..Options::with_proxies() }
    }

    /// Like `with_restores`, and the clock of one node jumps far.
    pub fn with_wrong_clock() -> Options {
        Options { wrong_clock: true, ..Options::with_restores() }
    }

    /// Like `with_proxies`, and clients load objects to which they have no reference.
    pub fn with_passed_oids() -> Options {
        Options { passed_oids: true, ..Options::with_proxies() }
    }

    /// Restores, and clients use a stateless object.
    pub fn with_computed_values() -> Options {
        Options { computed_values: true, ..Options::with_restores() }
    }

    /// Restores while one node often builds wrong bases, and others lose the files with the earlier states.
    pub fn with_wrong_restores() -> Options {
        let favour = vec![(weight::PACK, 20), (weight::WRONG_BUILD, 60), (weight::LOSE, 20)];
        Options { favour, ..Options::with_restores() }
    }

    /// Two proxies, while all disks are rolled back twice. Packs are rare, since they remove what proves a position,
    /// and elections are frequent, so that epochs are rolled back too.
    pub fn with_rollbacks() -> Options {
        let favour = vec![(weight::PACK, 2), (weight::PACK_AGAIN, 0), (weight::PROMOTE, 40)];
        Options { rollbacks: 2, favour, durability: Some("majority"), ..Options::with_proxies() }
    }

    pub fn with_return_to_single_node() -> Options {
        Options {
            nodes: 1,
            spares: 2,
            returns_to_single_node: true,
            faults: false,
            faults_ms: 1000,
            last_pack_permille: 0,
            ..Options::with_proxies()
        }
    }

    /// Like `with_rollbacks`, and bits often flip on one disk.
    pub fn with_rotten_rollbacks() -> Options {
        let mut options = Options { rot_in_snapshots: true, ..Options::with_rollbacks() };
        options.favour.push((weight::ROT, 40));
        options
    }

    /// One node runs an older version. Files are often lost, which would lead to a command that it does not know.
    pub fn with_older_version() -> Options {
        let favour = vec![(weight::LOSE, 60)];
        Options { older_version: true, siege_permille: 0, favour, ..Options::default() }
    }

    /// Pulses, and no faults except that the master is stopped at the end.
    pub fn with_stalls() -> Options {
        let usual = Options::default();
        Options { pulses: true, faults: false, faults_ms: 2000, last_pack_permille: 0, ..usual }
    }

    /// Pulses and no faults, and at the end no clients.
    pub fn with_idleness() -> Options {
        Options { ends_idle: true, ..Options::with_stalls() }
    }

    /// No faults except this hindrance at the end.
    pub fn with_hindrance(hindrance: StallScenario) -> Options {
        Options { hindrance: Some(hindrance), faults_ms: 500, ..Options::with_stalls() }
    }

    /// No faults except that syncs and round trips become slow at the end, and the master fails.
    pub fn with_slow_failover() -> Options {
        Options { wait_max_ms: 120_000, ..Options::with_hindrance(StallScenario::SlowFailover) }
    }

    /// Obstacles, and few enough other faults that they can last.
    pub fn with_obstacles() -> Options {
        let usual = Options { every_us: Some(2_000_000), faults_ms: 12_000, ..Options::default() };
        Options { obstacles: true, pulses: true, ..usual }
    }

    /// All nodes often stop together, and then all their files are damaged.
    pub fn with_all_damaged() -> Options {
        let favour = vec![(weight::ROT_MOST, 60), (weight::CUT, 20), (weight::PACK, 20)];
        let every_us = Some(400_000);
        Options { rot_all: true, favour, every_us, siege_permille: 0, ..Options::default() }
    }

    /// No faults except restarts and late heartbeats at the end.
    pub fn with_late_beats() -> Options {
        Options {
            late_beats: true,
            faults: false,
            faults_ms: 500,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// A proxy and slow lines, and no faults except that slow clients contend with fast ones at the end.
    pub fn with_starving() -> Options {
        let physics =
            Some(ThroughputLimits { line: mb(50), large_permille: 0, ..ThroughputLimits::FAST });
        let calm =
            Options { faults: false, faults_ms: 500, last_pack_permille: 0, ..Options::default() };
        Options { starving: true, proxies: 1, physics, ..calm }
    }

    /// A proxy, and no faults. At the end, a slow job competes with fast writers.
    pub fn with_slow_job(job: SlowJob) -> Options {
        Options {
            slow_job: Some(job),
            physics: (job == SlowJob::Imports).then_some(ThroughputLimits {
                line: crate::world::IMPORT_BYTES_PER_S,
                client: crate::world::IMPORT_BYTES_PER_S,
                large_permille: 0,
                ..ThroughputLimits::FAST
            }),
            wait_max_ms: if job.has_long_turns() { 60_000 } else { Options::default().wait_max_ms },
            proxies: if matches!(job, SlowJob::Reports | SlowJob::Dies | SlowJob::HasMovingProxy) {
                2
            } else {
                1
            },
            snapshot_reads_ms: (job == SlowJob::Reports).then_some(60_000),
            faults: false,
            faults_ms: 500,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// Like `with_slow_job`, with uploads. The memory of the nodes, of the proxy or of all has room for one of them.
    pub fn with_uploads(seed: u64) -> Options {
        let nodes = if seed.is_multiple_of(2) { 1 } else { 3 };
        let (tight, ample) =
            (crate::world::UPLOAD_BYTES * 3 / 2, crate::physics::TRANSACTION_BYTES_MAX);
        let (of_nodes, of_proxy) =
            [(tight, tight), (tight, ample), (ample, tight)][(seed % 3) as usize];
        Options {
            nodes,
            physics: Some(ThroughputLimits { large_permille: 0, ..ThroughputLimits::FAST }),
            commit_bytes_by_host: [vec![of_nodes; nodes], vec![of_proxy]].concat(),
            ..Options::with_slow_job(SlowJob::Uploads)
        }
    }

    /// No faults except restarts, while garbage fills all disks.
    pub fn with_filling_disks() -> Options {
        let calm =
            Options { faults: false, faults_ms: 500, last_pack_permille: 0, ..Options::default() };
        Options { fills_disks: true, ..calm }
    }

    /// No faults but those of `crowding`.
    pub fn with_crowded_disks(crowding: Crowding) -> Options {
        Options {
            crowding: Some(crowding),
            has_real_sizes: true,
            fills_disks: false,
            disk_bytes: Some(256 << 20),
            spares: usize::from(crowding == Crowding::Join),
            ..Options::with_filling_disks()
        }
    }

    /// No faults. `variant` chooses the speed of the disks and, where the work allows it, the members.
    pub fn with_busy_clients(work: BusyWork, variant: u64) -> Options {
        use BusyWork::{Pack, PackAtLowRate, PackOnBusyProcessors, Restore};
        let needs_no_slave = matches!(work, Pack | PackAtLowRate | PackOnBusyProcessors | Restore);
        let disks_mb = if work == PackAtLowRate { [20, 60, 200] } else { [200, 100, 1000] };
        let disk = mb(disks_mb[(variant % 3) as usize]);
        Options {
            busy: Some(work),
            // The ledger learns the states for a restore from the messages between nodes.
            nodes: if needs_no_slave && work != Restore && variant % 4 == 1 { 1 } else { 3 },
            witness: needs_no_slave && variant % 4 == 3,
            spares: usize::from(work == BusyWork::Join),
            physics: Some(ThroughputLimits { disk, large_permille: 0, ..ThroughputLimits::FAST }),
            pulses: true,
            clients: 2,
            faults: false,
            faults_ms: 1000,
            last_pack_permille: 0,
            ..Options::default()
        }
    }

    /// The busy world with these switches.
    pub fn with_switches(switches: Switches) -> Options {
        Options { switches: Some(switches), ..Options::with_busy_clients(BusyWork::Load, 0) }
    }

    /// No faults but the partitions that a load balancer has to notice.
    pub fn with_cuts() -> Options {
        let usual = Options::default();
        Options { cuts: true, faults: false, faults_ms: 1000, last_pack_permille: 0, ..usual }
    }

    /// The power of all nodes fails often, and leaves holes in their files. The seed chooses the members.
    pub fn with_blackouts(seed: u64) -> Options {
        let members = match seed % 5 {
            0 => Options::with_witness(),
            1 => Options { nodes: 2, ..Options::default() },
            2 => Options { nodes: 5, ..Options::default() },
            3 => Options::with_learners(),
            _ => Options::default(),
        };
        let favour = vec![(weight::CRASH_ALL, 100), (weight::ROT_MOST, 0)];
        Options { tears: true, favour, every_us: Some(400_000), siege_permille: 0, ..members }
    }

    /// Two data nodes and a witness.
    pub fn with_witness() -> Options {
        let favour = vec![(weight::CUT, 16), (weight::CRASH, 16)];
        Options { witness: true, siege_permille: 0, favour, ..Options::default() }
    }

    /// One member is away: a learner if there are spares, and otherwise one of the nodes.
    pub fn with_member_away(nodes: usize, spares: usize) -> Options {
        Options { nodes, spares, away: true, ..Options::around_a_scenario("majority") }
    }

    /// Rounds of mishaps in a cluster of three, four or five, as the seed determines.
    pub fn of_mishaps(seed: u64) -> Options {
        let shapes =
            [(3, false), (3, false), (3, false), (3, true), (4, false), (5, false), (5, true)];
        let (nodes, witness) = shapes[seed as usize % shapes.len()];
        Options { witness, ..Options::with_mishaps(nodes) }
    }

    pub fn with_mishaps(nodes: usize) -> Options {
        Options {
            nodes,
            spares: 1,
            operator: Some(Trouble::Mishaps),
            faults: false,
            faults_ms: 1500,
            last_pack_permille: 0,
            ..Options::around_a_scenario("majority")
        }
    }

    /// Random faults that often cost a disk, and an operator afterwards.
    pub fn with_operator() -> Options {
        let favour = [weight::IMAGE, weight::ROLLBACK, weight::REPLACE, weight::LOSE]
            .map(|kind| (kind, 12))
            .to_vec();
        Options {
            operator: Some(Trouble::RandomFaults),
            favour,
            siege_permille: 0,
            ..Options::default()
        }
    }

    pub fn with_missed_changes(nodes: usize, how: MissedChanges) -> Options {
        let usual = Options::around_a_scenario("majority");
        Options {
            nodes,
            spares: 2,
            missed_changes: Some(how),
            faults: false,
            last_pack_permille: 0,
            ..usual
        }
    }

    /// Two data nodes and a witness, and one of the data nodes loses its disk.
    pub fn with_disk_lost_beside_witness(durability: &'static str) -> Options {
        Options { witness: true, loses_disk: true, ..Options::around_a_scenario(durability) }
    }

    /// The base options for a scenario, which takes long and itself decides which disks are damaged.
    fn around_a_scenario(durability: &'static str) -> Options {
        let (durability, favour) = (Some(durability), vec![(weight::ROT_MOST, 0)]);
        Options {
            clients: 2,
            faults_ms: 1000,
            siege_permille: 0,
            durability,
            favour,
            ..Options::default()
        }
    }

    /// Whether the voters can change during the run.
    pub fn voters_change(&self) -> bool {
        self.spares > 0 || self.witness || self.away || self.rescue || self.operator.is_some()
    }

    /// How many of the first members keep the data.
    pub fn data_nodes(&self) -> usize {
        self.nodes - usize::from(self.witness)
    }

    /// One of the scenarios that the usual faults hardly ever reach, as the seed determines: with or without a witness,
    /// under any durability that it allows, and often under proxies.
    pub fn of_scenario(seed: u64) -> Options {
        let mut rng = Rng::new(seed ^ 0x7363_656e_6172_696f);
        let durability = ["all", "majority", "local"][rng.index(3)];
        let witness = rng.chance(400);
        let options = match rng.below(8) {
            0 => Options::with_member_away(3, rng.between(1, 3) as usize),
            1 => Options { witness, ..Options::with_member_away(5, 0) },
            2 => Options::with_disk_lost_beside_witness(durability),
            3 | 4 => {
                Options { witness, durability: Some(durability), ..Options::with_all_damaged() }
            }
            5 => Options { damages_sole_voter: true, faults_ms: 4000, ..Options::with_witness() },
            6 => Options { durability: Some(durability), ..Options::with_witness() },
            _ if !witness && rng.chance(500) => return Options::with_rotten_rollbacks(),
            _ => return Options { witness, ..Options::with_rollbacks() },
        };
        Options { proxies: rng.index(2), ..options }
    }

    /// For the soak: a scenario for every fourth seed, obstacles for every fourth, restores for every eighth, and a
    /// slow failover for one in 32.
    pub fn of_long_run(seed: u64) -> Options {
        let options = match seed % 8 {
            4 if seed % 32 == 4 => return Options::with_slow_failover(),
            3 | 7 => Options::of_scenario(seed),
            5 => Options { wrong_clock: seed % 16 == 5, ..Options::with_restores() },
            1 => Options {
                witness: seed.is_multiple_of(5),
                proxies: seed as usize / 8 % 2,
                ..Options::with_obstacles()
            },
            _ => Options { obstacles: seed % 8 == 2, ..Options::of_seed(seed) },
        };
        let computed_values = seed % 5 < 2;
        let max_staleness_us = (seed % 11 < 3).then_some(10_000 << (seed % 11 * 3));
        Options {
            computed_values,
            passed_oids: seed % 7 < 3,
            max_staleness_us,
            snapshot_reads_ms: (seed % 13 < 5).then_some(20 << (seed % 13 * 2)),
            ..options
        }
    }

    /// The options that a seed determines, so that the number of a failing seed is all one needs to repeat it.
    pub fn of_seed(seed: u64) -> Options {
        // The run itself must not draw the same random numbers.
        let mut rng = Rng::new(seed ^ 0x6f70_7469_6f6e_7300);
        let nodes = match rng.below(20) {
            0 | 1 => 1,
            2..=4 => 5,
            _ => 3,
        };
        let clients = match nodes {
            1 => rng.between(1, 4),
            _ => rng.between(2, 7),
        };
        let faults_ms = match rng.below(8) {
            0 => rng.between(1000, 4000),
            7 => rng.between(10_000, 16_000),
            _ => rng.between(4000, 9000),
        };
        // A node whose Raft log is damaged in both copies, so that it must give up, is the rarest situation.
        let favour = if rng.chance(60) { vec![(weight::ROT, 100)] } else { Vec::new() };
        // Drawn after the others, so that it does not change the random numbers that they get.
        let physics = rng.chance(PHYSICS_PERMILLE).then(|| ThroughputLimits::new(&mut rng));
        // Without pulses, nodes behave as they do with a configured `silence_ms`.
        let (clients, pulses) = (clients as usize, rng.chance(400));
        Options { nodes, clients, faults_ms, favour, physics, pulses, ..Options::default() }
    }
}
