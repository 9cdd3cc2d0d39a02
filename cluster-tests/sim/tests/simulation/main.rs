//! Simulated clusters under faults, for many seeds. The seed determines everything: nodes, clients, length, and faults.
//!
//! Environment variables:
//!
//! * `SIM_SEED=123 cargo test --workspace --test simulation one_seed -- --ignored --nocapture` runs one seed again and
//!   prints its report. `SIM_ECHO=1` prints every event. `SIM_NODES=5` sets the number of nodes. `SIM_HUNT=NAME` uses the options
//!   with which the tests look for that mutant, but breaks no rule.
//! * `SIM_FIRST=10000 SIM_COUNT=5000` selects the seeds of `random_seeds_keep_all_properties`. With `SIM_GO_ON=1` it
//!   prints which seeds fail and continues. `SIM_THREADS` sets the number of threads.
//!
//! What can go wrong in a pack, and what covers it. Every pack must end with all data in the old or the new generation
//! (GenerationEquivalent, AckedIsDurable), and must continue or be cancelled without help (Liveness, which waits for
//! equal files):
//!
//! * A node dies in any phase, also the master or the Raft leader: the points "death in a pack: ...". (There is so
//!   little to re-chain here that a node is ready at once, so one point covers both phases.) Deaths at every single
//!   change of a disk: `crash::cluster` (its scripts with `Step::Pack`) and `crash::generations`.
//! * A node is slow, frozen, cut off or without disk space; all nodes lose power; somebody asks for a promote or a
//!   second pack: the points that follow those. With real processes and stock clients: `real_faults`, `ten_packs`.
//! * A node makes no progress at all: `failover::packs_tests`.
//! * A node builds wrong bytes, also the first one that builds: the fault "disk: wrong bytes in a build". The points
//!   show that the alarm was raised ("another base ... noticed"), that two right bases outvoted a wrong first one
//!   ("wrong base outvoted"), and that a node fetched the agreed base when its second build was wrong too. The last
//!   pack of a run shows that a pack of a healthy cluster completes whichever node builds wrong bytes (PackSucceeds).
//! * A message that decides something arrives late, repeated or out of order, after the end of the pack that it was
//!   about: the faults "decisions' messages held back" and "pack, cancelled and asked for again". The seal of another
//!   pack is never agreed (SealOfItsPack), and an administrator's request never acts on something that its node had not
//!   seen (ActsOnWhatWasSeen).
//! * An election or an administrator stops the pack, or a node cannot build: "pack cancelled ...", "pack cancelled by
//!   request", "pack could not be built". All its files are removed: "pack's leftovers removed", `tests/pack.rs`,
//!   `ten_packs`.

mod away;
mod common_rot;
mod damaged_everywhere;
mod limits;
mod readiness;
mod rollbacks;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use packmaster_sim::faults::weight;
use packmaster_sim::physics::{Physics, mb};
use packmaster_sim::world::script;
use packmaster_sim::world::script::Script;
use packmaster_sim::{Counts, Options, Report, run};

/// Seeds that once failed, and the bug that each one showed. Since then the simulator's schedule has changed, so some
/// seeds no longer lead to their bug. Those bugs have tests beside the code where possible. The seeds stay, because
/// they are hard cases.
const REMEMBERED: [(u64, &str); 16] = [
    (60, "a client of a quarantined node waited for ever"),
    (
        170,
        "an older promise became durable, and the node reported its position for a newer one that was not",
    ),
    (204, "a cut called its end durable while earlier data still waited for a slow disk"),
    (221, "the master panicked after a misdirected read of its own file"),
    (236, "a node with a damaged base never recovered, although others had it"),
    (255, "a node with a reset disk took part before it had heard from others"),
    (
        439,
        "a hole in unsynced transactions was taken for damage; with two such nodes of three there was no master",
    ),
    (482, "a misdirected read was served to a client as a record"),
    (
        572,
        "a node that never came back had reserved the root's oid, so no client could create the root",
    ),
    (582, "a misdirected write destroyed both copies of the promise"),
    (654, "elections were resumed through a node that the others ignore"),
    (
        765,
        "a node that had started again was taken for one with another history; commits were cut off",
    ),
    (
        500_387,
        "the simulator gave a node that had lost identity, promise and Raft log its old identity again",
    ),
    (501_298, "a request with a forged sender was taken for that of the administrator"),
    (706_226, "the checker left a node no time to rebase"),
    (707_972, "a large commit was queued on a slow line a dozen times"),
];

/// In the normal test. Before a change of the protocol is taken, `every_fault_and_rare_branch_occurs` runs more of them.
const SEEDS: u64 = 300;
/// Enough seeds to reach every rare branch.
const LONG_SEEDS: u64 = 3000;
const ROT_SEEDS: u64 = 100;
const MEMBER_SEEDS: u64 = 70;
const WITNESS_SEEDS: u64 = 40;
const LOSS_SEEDS: u64 = 25;

/// Rare branches of the nodes, each of which must be reached in some seed.
const SOMETIMES: [&str; 114] = [
    "copy during the faults",
    "copy after the faults",
    "copy refused",
    "stale list after a start",
    "request just after a start",
    "input that shares its poll with the next one",
    "torn tail cut",
    "orphan made",
    "common point found",
    "local rebuild",
    "tail fetch",
    "base fetch",
    "fetch resumed after a crash",
    "bad block refused",
    "block asked of another peer",
    "rebased",
    "floor fetched by the elected",
    "generation switch",
    "pack cancelled by an election",
    "pack cancelled by the master",
    "pack cancelled by request",
    "pack could not be built",
    "no pack now",
    "death in a pack: mark",
    "death in a pack: build",
    "death in a pack: verify",
    "death in a pack: ready",
    "death in a pack: of the master",
    "death in a pack: of the Raft leader",
    "all die in a pack",
    "partition in a pack",
    "slow disk in a pack",
    "full disk in a pack",
    "promote in a pack",
    "second pack asked for",
    "pack started by itself",
    "pack due and waiting",
    "pack's leftovers removed",
    "older generation removed",
    "setting changed",
    "acknowledged by all",
    "commit waited for all",
    "acknowledged by the master alone",
    "loss told",
    "clients held for what a majority may lack",
    "commits held to hand over",
    "an administrator's request done",
    "an administrator's request refused",
    "job kept to its rate",
    "another base than agreed noticed",
    "wrong base outvoted",
    "node's base outvoted",
    "last pack's wrong base outvoted",
    "decision's message held back",
    "decision's message repeated late",
    "another base noticed by a rebase",
    "base fetched where builds came out wrong",
    "election: closed connections",
    "election: silence",
    "election: not opened",
    "election: promote",
    "election: hand over at a stop",
    "election: the master is failing",
    "election: the master restarted",
    "commit carried over by a promote",
    "commit carried over by another election",
    "in-doubt commit found",
    "in-doubt commit absent",
    "commit refused",
    "load of an invalid object",
    "load of a missing object",
    "client that had to take its answers first",
    "client that has ended its side",
    "load that waited for the disk",
    "opened by what narrow lines carry",
    "stale master's append refused",
    "raft log copy repaired",
    "damaged range repair",
    "damaged base repair",
    "file opened although its base is damaged",
    "damaged node refused to start",
    "damaged node starts and takes no part",
    "most files damaged, and nothing missing",
    "most files damaged, and something may be missing",
    "elected by bounds",
    "election: a node counts again",
    "recovering node silent",
    "recovering node does not count",
    "recovered",
    "amnesia noticed",
    "node that stands aside reports so",
    "lost memory noticed at a start",
    "lost data file noticed at a start",
    "number not believed",
    "message with a forged number",
    "strange disk not believed",
    "crash at start",
    "crash in a disk operation",
    "start failed on a disk error",
    "death of an fsync error",
    "started on what only the page cache had",
    "power failure took what a failed sync had left",
    "clean stop",
    "lack of disk space told",
    "death of a full disk",
    "death of another disk error",
    "step longer than a beat",
    "deadline passed among several inputs",
    "line busy with one message for longer than a beat",
    "disk writes for longer than a beat",
    "large transaction acknowledged",
    "large transaction beside small ones",
    "clients that stayed over a pack",
    "opened by what a line with a speed carries",
];

/// Kinds of faults, each of which must occur in some seed.
const FAULTS: [&str; 47] = [
    "kill",
    "power failure",
    "crash in a disk operation",
    "crash of all",
    "process paused",
    "partition",
    "lossy network",
    "slow network",
    "narrow network",
    "slow disk",
    "promote",
    "pack",
    "pack cancel",
    "pack, cancelled and asked for again",
    "decisions' messages held back",
    "setting",
    "disk: wrong bytes in a build",
    "pause",
    "stop",
    "restart of all",
    "client killed",
    "clock went backwards",
    "clock went forwards",
    "disk: failed read",
    "disk: misdirected read",
    "disk: wrong bytes for a peer",
    "disk: failed write",
    "disk: misdirected write",
    "disk: failed fsync",
    "disk: full",
    "disk: bit flip in the file",
    "disk: bit flip in another generation's file",
    "disk: bit flip in the Raft log",
    "disk: bit flip in the promise",
    "disk: bit flip in a table of blocks",
    "disk: image made",
    "disk: rolled back",
    "disk: replaced",
    "disk: Raft log lost",
    "disk: one copy of the Raft log lost",
    "disk: promise lost",
    "disk: identity lost",
    "disk: link to the data lost",
    "disk: data file lost",
    "disks: bit flips in most files",
    "forged number",
    "client reads slowly",
];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn fail(report: &Report) -> ! {
    let violation = report.violation.as_deref().unwrap_or_default();
    eprintln!("{}", report.story(200));
    panic!("seed {}: {violation}", report.seed);
}

#[derive(Debug, Default)]
struct Total {
    seeds: u64,
    commits: u64,
    elections: u64,
    packs: u64,
    simulated_ms: u64,
    events: u64,
    faults: Counts,
    sometimes: Counts,
}

impl Total {
    fn add(&mut self, report: Report) {
        self.seeds += 1;
        self.commits += report.commits;
        self.elections += report.elections;
        self.packs += report.packs;
        self.simulated_ms += report.simulated_ms;
        self.events += report.events;
        let both = [(&mut self.faults, report.faults), (&mut self.sometimes, report.sometimes)];
        for (total, counts) in both {
            counts.into_iter().for_each(|(what, count)| *total.entry(what).or_default() += count);
        }
    }
}

/// Runs the seeds on all cores, and stops at the first failure.
fn run_seeds(seeds: std::ops::Range<u64>, options: impl Fn(u64) -> Options + Sync) -> Total {
    let next = AtomicU64::new(seeds.start);
    let go_on = std::env::var("SIM_GO_ON").is_ok();
    let failed: Mutex<Option<Report>> = Mutex::new(None);
    let total: Mutex<Total> = Mutex::default();
    let cores = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    let threads = number("SIM_THREADS").map_or(cores, |threads| threads as usize);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.lock().unwrap().is_some() {
                        return;
                    }
                    let report = run(seed, &options(seed));
                    if let Some(violation) = &report.violation {
                        println!("FAILED {seed}: {violation}");
                        if !go_on {
                            failed.lock().unwrap().get_or_insert(report);
                            return;
                        }
                    }
                    total.lock().unwrap().add(report);
                }
            });
        }
    });
    if let Some(report) = failed.into_inner().unwrap() {
        fail(&report);
    }
    total.into_inner().unwrap()
}

fn run_from_first(count: u64) -> Total {
    let began = Instant::now();
    let first = number("SIM_FIRST").unwrap_or(0);
    let total = run_seeds(first..first + count, Options::of_seed);
    println!("{count} seeds in {:.1} s: {total:#?}", began.elapsed().as_secs_f64());
    total
}

#[test]
fn random_seeds_keep_all_properties() {
    run_from_first(number("SIM_COUNT").unwrap_or(SEEDS));
}

#[test]
#[ignore = "takes minutes"]
fn every_fault_and_rare_branch_occurs() {
    let total = run_from_first(LONG_SEEDS);
    let reached = |counts: &Counts, what: &str| counts.get(what).is_some_and(|count| *count > 0);
    let never: Vec<&str> = SOMETIMES
        .into_iter()
        .filter(|what| !reached(&total.sometimes, what))
        .chain(FAULTS.into_iter().filter(|what| !reached(&total.faults, what)))
        .collect();
    assert!(never.is_empty(), "never happened in {LONG_SEEDS} seeds: {never:?}");
}

/// Nodes join and leave in random order, under the usual faults, and with durability `majority`. When the faults end, the members must settle.
/// `SIM_FIRST` and `SIM_COUNT` select the seeds.
#[test]
fn members_join_and_leave_under_faults() {
    let options = Options { spares: 2, siege_permille: 0, ..Options::default() };
    let wanted =
        ["election: the voters change", "removed member that ends", "more members at the end"];
    all_happen(&options, MEMBER_SEEDS, &wanted);
}

#[test]
fn proxies_keep_their_clients_under_faults() {
    let wanted = [
        "proxy moves in a request for oids",
        "proxy moves in a load",
        "proxy moves in a bulk load",
        "proxy moves in a sync",
        "proxy moves before a commit's data",
        "proxy moves in a commit",
        "load from a proxy's cache",
        "gap in a proxy's feed",
        "session handed over",
        "handover given up",
        "handover while clients wait",
        "proxy killed",
        "client of a proxy that stops",
    ];
    all_happen(&Options::with_proxies(), 40, &wanted);
}

#[test]
fn proxies_in_every_kind_of_run() {
    let usual = Options::with_proxies;
    let options = |seed: u64| match seed % 10 {
        0 | 1 => Options { forgets_proxies: true, ..usual() },
        2 => Options { maintenance: true, ..usual() },
        3 => Options { spares: 2, ..usual() },
        4 => Options { live_rot_permille: 300, records: true, ..usual() },
        5 => Options {
            durability: Some("local"),
            favour: vec![(weight::SETTING, 30), (weight::CUT, 40)],
            ..usual()
        },
        6 => Options { rescue: true, gives_up: true, durability: Some("majority"), ..usual() },
        7 => Options::with_accepted_loss(),
        8 => Options { physics: Some(Physics::FAST), faults_ms: 3000, ..usual() },
        _ => Options::of_seed(seed),
    };
    let (first, echo) = (number("SIM_FIRST").unwrap_or(0), std::env::var("SIM_ECHO").is_ok());
    let seeds = first..first + number("SIM_COUNT").unwrap_or(30);
    let total = run_seeds(seeds, |seed| Options { proxies: 2, echo, ..options(seed) });
    println!("{total:#?}");
    assert!(total.sometimes.contains_key("client of a forgotten proxy"));
}

/// Members that are away, replaced disks, witnesses, damage on all nodes and rollbacks, under proxies and each durability.
#[test]
fn scenarios_in_every_kind_of_run() {
    let (first, echo) = (number("SIM_FIRST").unwrap_or(0), std::env::var("SIM_ECHO").is_ok());
    let seeds = first..first + number("SIM_COUNT").unwrap_or(60);
    println!("{:#?}", run_seeds(seeds, |seed| Options { echo, ..Options::of_scenario(seed) }));
}

#[test]
fn planned_work_under_faults() {
    let options = Options { maintenance: true, siege_permille: 0, ..Options::default() };
    let wanted = [
        "hook recorded",
        "election: drain",
        "election: scheduled promote",
        "pause expired",
        "node's pause expired",
        "paused master is gone",
        "drained node is empty",
    ];
    all_happen(&options, 16, &wanted);
    all_happen(&Options { spares: 2, ..options }, 3, &[]);
    all_happen(&Options { maintenance: true, ..Options::with_witness() }, 5, &[]);
}

#[test]
fn silence_adapts_to_how_punctual_the_master_was() {
    all_happen(&Options::with_stalls(), 12, &["election: overdue", "stalls tolerated"]);
}

/// With pulses, masters and Raft leaders are replaced sooner, also needlessly. No property depends on that.
#[test]
fn silence_adapts_under_faults() {
    let rare = Some(1_500_000);
    let options = Options { pulses: true, every_us: rare, siege_permille: 0, ..Options::default() };
    all_happen(&options, 24, &["election: overdue"]);
    all_happen(&Options { nodes: 5, every_us: None, ..options }, 4, &[]);
    all_happen(&Options { pulses: true, every_us: rare, ..Options::with_witness() }, 6, &[]);
}

#[test]
fn two_data_nodes_and_a_witness_under_faults() {
    all_happen(
        &Options::with_witness(),
        WITNESS_SEEDS,
        &["elected without all data nodes", "generation switch"],
    );
}

#[test]
fn four_data_nodes_and_a_witness_under_faults() {
    let options = Options { nodes: 5, ..Options::with_witness() };
    all_happen(&options, WITNESS_SEEDS / 2, &["elected without all data nodes"]);
}

#[test]
fn disks_are_lost_and_reset_while_members_change() {
    let damage =
        [weight::IMAGE, weight::ROLLBACK, weight::REPLACE, weight::LOSE].map(|kind| (kind, 12));
    let favour = damage.to_vec();
    let options =
        Options { spares: 2, two_stay: true, siege_permille: 0, favour, ..Options::default() };
    all_happen(
        &options,
        LOSS_SEEDS,
        &["disk: replaced", "disk: Raft log lost", "election: the voters change"],
    );
}

/// The only voter must not pack alone while the others join: nobody would notice a wrong base.
#[test]
fn a_cluster_is_rescued_under_faults() {
    let options = Options {
        rescue: true,
        siege_permille: 0,
        durability: Some("majority"),
        ..Options::default()
    };
    all_happen(&options, LOSS_SEEDS, &["rescue", "old disk after a rescue"]);
    all_happen(
        &Options { gives_up: true, ..options },
        LOSS_SEEDS / 2,
        &["acknowledged commit given up"],
    );
}

#[test]
fn a_loss_is_accepted_under_faults() {
    all_happen(
        &Options::with_accepted_loss(),
        LOSS_SEEDS / 2,
        &["loss accepted", "acknowledged commit given up"],
    );
}

#[test]
fn recordings_replay_to_the_same_actions() {
    let first = number("SIM_FIRST").unwrap_or(0);
    let options = |seed: u64| match seed % 4 {
        0 => Options { spares: 2, siege_permille: 0, ..Options::default() },
        1 => Options { live_rot_permille: 300, ..Options::default() },
        _ => Options::of_seed(seed),
    };
    let seeds = first..first + number("SIM_COUNT").unwrap_or(12);
    let total = run_seeds(seeds, |seed| Options { records: true, ..options(seed) });
    println!("{} steps replayed", total.sometimes["step replayed"]);
}

#[test]
fn a_node_of_an_older_version_meets_no_command_that_it_does_not_know() {
    let wanted = ["election: a node counts again, by an older command"];
    all_happen(&Options::with_older_version(), 20, &wanted);
}

/// Runs this many seeds, in which each of `wanted` must be counted. `SIM_FIRST` and `SIM_COUNT` select other seeds.
fn all_happen(options: &Options, seeds: u64, wanted: &[&str]) {
    let echo = std::env::var("SIM_ECHO").is_ok();
    let first = number("SIM_FIRST").unwrap_or(0);
    let seeds = first..first + number("SIM_COUNT").unwrap_or(seeds);
    let total = run_seeds(seeds, |_| Options { echo, ..options.clone() });
    println!("{total:#?}");
    for what in wanted {
        let count = total.sometimes.get(what).or(total.faults.get(what));
        assert!(count.is_some_and(|count| *count > 0), "never: {what}");
    }
}

/// Bits flip in the files of a minority of running nodes. No node may serve or send damaged data. A node that reads it
/// has it repaired, and a scrub finds and repairs the rest. `SIM_FIRST` and `SIM_COUNT` select the seeds.
#[test]
fn damage_in_files_of_running_nodes_is_never_served() {
    let options = Options { live_rot_permille: 300, ..Options::default() };
    let wanted = [
        "disk: bits flip in a running node's file",
        "rot met by a read",
        "damage repaired while running",
        "rot that nobody had met is left for a scrub",
        "block table saved",
    ];
    all_happen(&options, ROT_SEEDS, &wanted);
}

/// A transfer of a large transaction takes longer than an election may. (Regression: every epoch sent it again
/// from the beginning, and its holder was replaced before the end, so there was never a master.)
#[test]
fn a_master_opens_after_a_large_transfer_on_a_slow_line() {
    let physics = Some(Physics { line: mb(12), ..Physics::FAST });
    let options = Options { siege_permille: 1000, faults_ms: 1000, physics, ..Options::default() };
    happens_in(&options, "opened by what a line with a speed carries");
}

/// (Regression: after a pack of 10 million objects, the first sync of each client got a list of all that were
/// removed, and commits of other clients took 849 ms.)
#[test]
fn telling_clients_of_removed_objects_delays_no_other_client() {
    let physics = Some(Physics::FAST);
    let options =
        Options { last_pack_permille: 1000, faults_ms: 1000, physics, ..Options::default() };
    happens_in(&options, "clients that stayed over a pack");
}

/// Durability `local` allows this loss, and the cluster must report it.
#[test]
fn durability_local_loses_what_only_a_dead_master_had() {
    let options = Options {
        clients: 10,
        // Faults are far enough apart for a master to be open when it is cut off. Then about every third seed has such a loss.
        every_us: Some(700_000),
        favour: vec![
            (weight::SETTING, 400),
            (weight::CUT, 600),
            (weight::STALL, 30),
            (weight::LAGGY, 60),
        ],
        durability: Some("local"),
        ..Options::default()
    };
    happens_in(&options, "acknowledged locally and lost");
}

/// Runs 5 to 20 seeds, until `what` has been counted at least once.
fn happens_in(options: &Options, what: &str) {
    let options = &Options { echo: std::env::var("SIM_ECHO").is_ok(), ..options.clone() };
    let mut count = 0;
    for seed in 0..20 {
        if count > 0 && seed >= 5 {
            break;
        }
        let report = run(seed, options);
        if report.violation.is_some() {
            fail(&report);
        }
        count += report.sometimes.get(what).copied().unwrap_or(0);
    }
    assert!(count > 0, "never happened: {what}");
}

#[test]
fn seeds_that_failed_once() {
    for (seed, story) in REMEMBERED {
        let report = run(seed, &Options::of_seed(seed));
        if report.violation.is_some() {
            eprintln!("this seed once showed a bug: {story}");
            fail(&report);
        }
    }
}

/// Runs the script with 20 seeds, which vary the timing. Each run must reach the script's situation.
fn holds_and_is_reached(script: &Script) {
    holds_and_is_reached_by(script, 20);
}

/// The same for scripts where chance decides too: at least `wanted` of the 20 runs must reach the situation.
fn holds_and_is_reached_by(script: &Script, wanted: usize) {
    let mut missed = Vec::new();
    for seed in 0..20 {
        let run = script::run(script, seed, None);
        assert_eq!(run.violation, None, "seed {seed}:\n{}", run.tail(150));
        let missing: Vec<_> =
            script.reaches.iter().filter(|what| !run.counts.contains_key(**what)).collect();
        if !missing.is_empty() {
            missed.push(format!("seed {seed} does not reach {missing:?}:\n{}", run.tail(150)));
        }
    }
    assert!(20 - missed.len() >= wanted, "{}", missed.join("\n"));
}

#[test]
fn a_cancelled_packs_late_seal_is_refused() {
    holds_and_is_reached(&script::LATE_SEAL);
}

#[test]
fn a_commit_that_only_a_dead_master_has_is_not_acknowledged() {
    holds_and_is_reached(&script::LOST_ELSEWHERE);
}

#[test]
fn a_commit_that_was_cut_off_is_stored_again() {
    holds_and_is_reached(&script::CUT_ID);
}

#[test]
fn a_late_common_point_cuts_nothing() {
    holds_and_is_reached(&script::LATE_CUT);
}

#[test]
fn an_acknowledgement_of_an_earlier_epoch_does_not_count() {
    holds_and_is_reached(&script::LATE_ACK);
}

#[test]
fn a_quarantined_node_does_not_answer_its_master() {
    holds_and_is_reached(&script::OUTDATED);
}

#[test]
fn a_master_that_stops_at_its_report_is_asked_again() {
    // A master that knows of no possible successor ends before it is asked.
    holds_and_is_reached_by(&script::STOPPED, 15);
}

#[test]
fn nothing_is_appended_while_a_file_is_cut() {
    // The master may learn where the slave's file ends before it has sent an append that could be repeated.
    holds_and_is_reached_by(&script::APPEND_AT_CUT, 15);
}

#[test]
fn a_client_that_saw_a_lost_transaction_is_told_of_the_loss() {
    holds_and_is_reached(&script::SHOWN_ALONE);
}

#[test]
fn records_of_lost_transactions_are_not_served_from_the_cache() {
    holds_and_is_reached(&script::LOADED_ALONE);
}

#[test]
fn objects_that_a_pack_removes_are_not_linked_again() {
    [
        script::REMOVED_LINKED,
        script::SEALED_LINKED,
        script::LINKED_IN_MARK,
        script::REFUSED_AGAIN,
        script::ELECTION_IN_PACK,
    ]
    .iter()
    .for_each(holds_in_a_few_seeds);
}

#[test]
fn what_only_a_minority_had_counts_for_nothing() {
    [script::LONGER_FORK, script::TOLD_AHEAD, script::FAR_COMMIT]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_restart_forgets_no_doubt() {
    [script::OUTDATED_RESTARTS, script::BAD_BASE, script::LOG_IS_LATE, script::LAST_BUT_ONE_LEAVES]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_node_that_lacks_something_decides_nothing_alone() {
    [
        script::ELECTED_BEHIND,
        script::FILE_IS_LOST,
        script::LOG_IS_LOST,
        script::POWER_FAILS_IN_RAFT,
    ]
    .iter()
    .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_repeated_request_gets_no_other_answer() {
    [script::ASKED_UNDER_ALL, script::QUESTIONS_PILE_UP, script::PACK_REQUEST_AGAIN]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

/// For scripts whose mutant has a pinned seed, which shows that they reach their situation.
fn holds_in_a_few_seeds(script: &Script) {
    let runs = Vec::from_iter((0..4).map(|seed| script::run(script, seed, None)));
    for (seed, run) in runs.iter().enumerate() {
        assert_eq!(run.violation, None, "{}, seed {seed}:\n{}", script.name, run.tail(150));
    }
    for what in script.reaches {
        assert!(
            runs.iter().any(|run| run.counts.contains_key(what)),
            "{}: never {what}",
            script.name
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [7, 8, 9, 10, 11, 12] {
        let options = Options::of_seed(seed);
        let (first, second) = (run(seed, &options), run(seed, &options));
        assert_eq!(first.hash, second.hash, "seed {seed}");
        assert!(first.hash.1 > 1000);
    }
}

/// With `SIM_HUNT=ConflictForgotten`, the options with which the tests look for that mutant. All rules are kept.
fn options_of_hunt() -> Option<Options> {
    #[cfg(debug_assertions)]
    if let Ok(name) = std::env::var("SIM_HUNT") {
        let mutant = packmaster_core::mutants::Mutant::ALL.iter().find(|it| it.name() == name);
        let mutant = *mutant.unwrap_or_else(|| panic!("there is no mutant {name}"));
        return Some(packmaster_sim::mutants::Hunt::new(mutant).options);
    }
    None
}

#[test]
#[ignore = "needs a seed: SIM_SEED=123"]
fn one_seed() {
    let seed = number("SIM_SEED").expect("SIM_SEED is a number");
    let mut options = options_of_hunt().unwrap_or_else(|| Options::of_seed(seed));
    if let Some(nodes) = number("SIM_NODES") {
        options.nodes = nodes as usize;
    }
    options.echo = std::env::var("SIM_ECHO").is_ok();
    let report = run(seed, &options);
    match report.violation {
        Some(_) => fail(&report),
        None => {
            println!("{options:?} hash {:x?}", report.hash);
            let mut total = Total::default();
            total.add(report);
            println!("{total:#?}");
        }
    }
}
