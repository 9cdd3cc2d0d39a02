//! Simulated clusters under faults, for many seeds. The seed determines everything: nodes, clients, length, and faults.
//!
//! The ordinary run has a few seeds of each kind. The long run (`-- --ignored long_run_`) has more, and demands that
//! they reach the rare branches that each test names.
//!
//! Environment variables:
//!
//! * `SIM_SEED=123 cargo test --workspace --test simulation one_seed -- --ignored --nocapture` runs one seed again and
//!   prints its report. `SIM_ECHO=1` prints every event. `SIM_NODES=5` sets the number of nodes. `SIM_HUNT=NAME` uses
//!   the options with which the tests look for that mutant, but breaks no rule.
//! * `SIM_FIRST=10000 SIM_COUNT=5000` selects the seeds of a test with many. With `SIM_GO_ON=1` it
//!   prints which seeds fail and continues. `SIM_THREADS` sets the number of threads.
//!
//! What can go wrong in a pack, and what covers it. Every pack must end with all data in the old or the new generation
//! (GenerationEquivalent, AckedIsDurable), and must continue or be cancelled without help (Liveness, which waits for
//! equal files):
//!
//! * A node dies in any phase, also the master or the Raft leader: the points "death in a pack: ...". (There is so
//!   little to re-chain here that a node is ready at once, so one point covers both phases.) Deaths at every single
//!   change of a disk: the packs in `tests/stories/crashes.rs`, and `crash::generations`.
//! * A node is slow, frozen, cut off or without disk space; all nodes lose power; somebody asks for a promote or a
//!   second pack: the points that follow those. With real processes and stock clients: `real_faults`, `ten_packs`.
//! * A node makes no progress at all: `failover::packs::tests`.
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
mod branches;
mod busy;
mod common_rot;
mod computed;
mod crowded;
mod damaged_everywhere;
mod filling;
mod full_disks;
mod indexes;
mod kept_objects;
mod limits;
mod memory;
mod missed_changes;
mod operator;
mod progress;
mod readiness;
mod restores;
mod rollbacks;
mod seeds;
mod slow_jobs;

use packmaster_sim::faults::weight;
use packmaster_sim::physics::{ThroughputLimits, mb};
use packmaster_sim::{Options, run, soak};

use self::branches::{FAULTS, SOMETIMES};
use self::seeds::{Length, Total, fail, number, short_and_long};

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

/// The same for `Options::of_long_run`.
const OF_LONG_RUNS: [(u64, &str); 13] = [
    (1519, "a late registration of a proxy revoked oids that its own client had claimed"),
    (1630, "the checker took the history from a node that lacked the last epoch start"),
    (2083, "nobody ended a pause after a node that had just started had refused to"),
    (
        2419,
        "the only voter gave up, since it took its blank file for one that an administrator had put there",
    ),
    (3019, "nobody ended a pause that had begun late"),
    (3179, "a member that had returned withdrew the claims that the simulator made in its name"),
    (3644, "a disk was reset although only a forged acknowledgement said that it had more"),
    (13181, "the checker took a transaction that a restore had emptied for the whole one"),
    (15767, "a commit with an impossible session claimed the oids of a proxy's client"),
    (17139, "a client that had hung up with the root's oid was judged by its next connection"),
    (
        30059,
        "marks of 0.2.0 on most data voters needed a rescue, since the others had a Raft leader",
    ),
    (9231, "when all disks were put back, the checker forgot where a damaged file had ended"),
    (
        2000333,
        "after one failed write of a restore's base, a node fetched what it could have built",
    ),
];

/// The same for the soak. A seed stays here only until a story or a unit test holds its fault.
const SOAKED: [(u64, &str); 1] = [(
    886903960887,
    "when all disks were put back, the checker forgot what a damaged file had held",
)];

/// In the long run. Before a change of the protocol is taken, `every_fault_and_rare_branch_occurs` runs more of them.
const SEEDS: u64 = 300;
/// Enough seeds to reach every rare branch.
const LONG_SEEDS: u64 = 3000;
const ROT_SEEDS: u64 = 100;
const MEMBER_SEEDS: u64 = 70;
const WITNESS_SEEDS: u64 = 40;
const LOSS_SEEDS: u64 = 25;

short_and_long!(
    random_seeds_keep_all_properties,
    members_join_and_leave_under_faults,
    a_single_node_grows_under_faults,
    a_sole_voter_dies_early_and_builds_wrong,
    proxies_keep_their_clients_under_faults,
    proxies_in_every_kind_of_run,
    local_reads_keep_their_bound_under_faults,
    snapshot_reads_show_one_state_under_faults,
    the_only_node_refuses_no_commit,
    scenarios_in_every_kind_of_run,
    planned_work_under_faults,
    silence_adapts_to_how_punctual_the_master_was,
    silence_adapts_under_faults,
    idle_nodes_are_cheap_and_alert,
    two_data_nodes_and_a_witness_under_faults,
    four_data_nodes_and_a_witness_under_faults,
    disks_are_lost_and_reset_while_members_change,
    a_cluster_is_rescued_under_faults,
    a_loss_is_accepted_under_faults,
    recordings_replay_to_the_same_actions,
    a_node_of_an_older_version_meets_no_command_that_it_does_not_know,
    damage_in_files_of_running_nodes_is_never_served,
    a_master_opens_after_a_large_transfer_on_a_slow_line,
    telling_clients_of_removed_objects_delays_no_other_client,
    durability_local_loses_what_only_a_dead_master_had
);

fn random_seeds_keep_all_properties(length: Length) {
    length.run(40, SEEDS, Options::of_seed);
}

#[test]
#[ignore = "takes minutes"]
fn every_fault_and_rare_branch_occurs() {
    let total = Length::Long.run(LONG_SEEDS, LONG_SEEDS, Options::of_seed);
    Length::Long.demand(&total, &[&SOMETIMES[..], &FAULTS].concat());
}

/// Nodes join and leave in random order, under the usual faults, and with durability `majority`. When the faults end,
/// the members must settle. `SIM_FIRST` and `SIM_COUNT` select the seeds.
fn members_join_and_leave_under_faults(length: Length) {
    let options = Options { spares: 2, siege_permille: 0, ..Options::default() };
    let wanted =
        ["election: the voters change", "removed member that ends", "more members at the end"];
    length.all_happen(&options, MEMBER_SEEDS, &wanted);
}

/// The same for a cluster that begins as one node, as those of `serve` do.
fn a_single_node_grows_under_faults(length: Length) {
    let options = Options { nodes: 1, spares: 3, siege_permille: 0, ..Options::default() };
    length.all_happen(&options, MEMBER_SEEDS, &["more members at the end"]);
}

fn a_sole_voter_dies_early_and_builds_wrong(length: Length) {
    for options in [Options::with_sole_voter(), Options::with_learners()] {
        length.all_happen(&options, 30, &["death soon after a start", "own wrong base discarded"]);
    }
}

fn proxies_keep_their_clients_under_faults(length: Length) {
    let wanted = [
        "proxy moves in a request for oids",
        "proxy moves in a load",
        "proxy moves in a bulk load",
        "proxy moves in a sync",
        "proxy moves before a commit's data",
        "proxy moves in a commit",
        "load from a proxy's cache",
        "proxy's sync confirmed directly",
        "proxy's sync forwarded",
        "gap in a proxy's feed",
        "session handed over",
        "handover given up",
        "handover while clients wait",
        "proxy killed",
        "client of a proxy that stops",
        "proxy fetches ahead",
        "piece of a long record",
    ];
    length.all_happen(&Options::with_proxies(), 70, &wanted);
}

fn local_reads_keep_their_bound_under_faults(length: Length) {
    let options = Options { restores: true, ..Options::with_local_reads() };
    length.all_happen(&options, 20, &["proxy's sync answered locally", "restore"]);
}

fn snapshot_reads_show_one_state_under_faults(length: Length) {
    let options =
        Options { restores: true, computed_values: true, ..Options::with_snapshot_reads() };
    length.all_happen(&options, 20, &["proxy loads an earlier version", "restore"]);
}

fn the_only_node_refuses_no_commit(length: Length) {
    length.all_happen(&Options::with_only_node(), 12, &["commit given up by its client"]);
}

fn proxies_in_every_kind_of_run(length: Length) {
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
        8 => Options { physics: Some(ThroughputLimits::FAST), faults_ms: 3000, ..usual() },
        _ => Options::of_seed(seed),
    };
    let total = length.run(10, 30, |seed| Options { proxies: 2, ..options(seed) });
    length.demand(&total, &["client of a forgotten proxy"]);
}

/// Members that are away, replaced disks, witnesses, damage on all nodes and rollbacks, under proxies and each
/// durability.
fn scenarios_in_every_kind_of_run(length: Length) {
    length.run(10, 60, Options::of_scenario);
}

fn planned_work_under_faults(length: Length) {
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
    length.all_happen(&options, 16, &wanted);
    length.all_happen(&Options { spares: 2, ..options }, 3, &[]);
    length.all_happen(&Options { maintenance: true, ..Options::with_witness() }, 5, &[]);
}

fn silence_adapts_to_how_punctual_the_master_was(length: Length) {
    length.all_happen(&Options::with_stalls(), 20, &["silent master asked", "stalls tolerated"]);
}

fn idle_nodes_are_cheap_and_alert(length: Length) {
    length.all_happen(&Options::with_idleness(), 16, &["idle nodes watched"]);
    length.all_happen(&Options { nodes: 5, ..Options::with_idleness() }, 4, &[]);
}

/// With pulses, masters and Raft leaders are replaced sooner, also needlessly. No property depends on that.
fn silence_adapts_under_faults(length: Length) {
    let rare = Some(1_500_000);
    let options = Options { pulses: true, every_us: rare, siege_permille: 0, ..Options::default() };
    length.all_happen(&options, 48, &["election: overdue"]);
    length.all_happen(&Options { nodes: 5, every_us: None, ..options }, 4, &[]);
    length.all_happen(&Options { pulses: true, every_us: rare, ..Options::with_witness() }, 6, &[]);
}

fn two_data_nodes_and_a_witness_under_faults(length: Length) {
    length.all_happen(
        &Options::with_witness(),
        WITNESS_SEEDS,
        &["elected without all data nodes", "generation switch"],
    );
}

fn four_data_nodes_and_a_witness_under_faults(length: Length) {
    let options = Options { nodes: 5, ..Options::with_witness() };
    length.all_happen(&options, WITNESS_SEEDS / 2, &["elected without all data nodes"]);
}

fn disks_are_lost_and_reset_while_members_change(length: Length) {
    let damage =
        [weight::IMAGE, weight::ROLLBACK, weight::REPLACE, weight::LOSE].map(|kind| (kind, 12));
    let favour = damage.to_vec();
    let options =
        Options { spares: 2, two_stay: true, siege_permille: 0, favour, ..Options::default() };
    length.all_happen(
        &options,
        LOSS_SEEDS,
        &["disk: replaced", "disk: Raft log lost", "election: the voters change"],
    );
}

/// The only voter must not pack alone while the others join: nobody would notice a wrong base.
fn a_cluster_is_rescued_under_faults(length: Length) {
    let options = Options {
        rescue: true,
        siege_permille: 0,
        durability: Some("majority"),
        ..Options::default()
    };
    length.all_happen(&options, LOSS_SEEDS, &["rescue", "old disk after a rescue"]);
    length.all_happen(
        &Options { gives_up: true, ..options },
        LOSS_SEEDS / 2,
        &["acknowledged commit given up"],
    );
}

fn a_loss_is_accepted_under_faults(length: Length) {
    length.all_happen(
        &Options::with_accepted_loss(),
        LOSS_SEEDS / 2,
        &["loss accepted", "acknowledged commit given up"],
    );
}

fn recordings_replay_to_the_same_actions(length: Length) {
    let options = |seed: u64| match seed % 4 {
        0 => Options { spares: 2, siege_permille: 0, ..Options::default() },
        1 => Options { live_rot_permille: 300, ..Options::default() },
        _ => Options::of_seed(seed),
    };
    let total = length.run(4, 12, |seed| Options { records: true, ..options(seed) });
    assert!(total.has("step replayed"));
}

fn a_node_of_an_older_version_meets_no_command_that_it_does_not_know(length: Length) {
    let wanted = ["election: a node counts again, by an older command"];
    length.all_happen(&Options::with_older_version(), 20, &wanted);
}

/// Bits flip in the files of a minority of running nodes. No node may serve or send damaged data. A node that reads it
/// has it repaired, and a scrub finds and repairs the rest. `SIM_FIRST` and `SIM_COUNT` select the seeds.
fn damage_in_files_of_running_nodes_is_never_served(length: Length) {
    let options = Options { live_rot_permille: 300, ..Options::default() };
    let wanted = [
        "disk: bits flip in a running node's file",
        "rot met by a read",
        "damage repaired while running",
        "rot that nobody had met is left for a scrub",
        "block table saved",
    ];
    length.all_happen(&options, ROT_SEEDS, &wanted);
}

/// A transfer of a large transaction takes longer than an election may. (Regression: every epoch sent it again
/// from the beginning, and its holder was replaced before the end, so there was never a master.)
fn a_master_opens_after_a_large_transfer_on_a_slow_line(length: Length) {
    let physics = Some(ThroughputLimits { line: mb(12), ..ThroughputLimits::FAST });
    let options = Options { siege_permille: 1000, faults_ms: 1000, physics, ..Options::default() };
    length.happens_in(&options, "opened by what a line with a speed carries");
}

/// (Regression: after a pack of 10 million objects, the first sync of each client got a list of all that were
/// removed, and commits of other clients took 849 ms.)
fn telling_clients_of_removed_objects_delays_no_other_client(length: Length) {
    let physics = Some(ThroughputLimits::FAST);
    let options =
        Options { last_pack_permille: 1000, faults_ms: 1000, physics, ..Options::default() };
    length.happens_in(&options, "clients that stayed over a pack");
}

/// Durability `local` allows this loss, and the cluster must report it.
fn durability_local_loses_what_only_a_dead_master_had(length: Length) {
    let options = Options {
        clients: 10,
        // Faults are far enough apart for a master to be open when it is cut off. Then about every third seed has such
        // a loss.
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
    length.happens_in(&options, "acknowledged locally and lost");
}

#[test]
fn seeds_that_failed_once() {
    let usual = REMEMBERED.map(|(seed, story)| (seed, story, Options::of_seed(seed)));
    let long = OF_LONG_RUNS.map(|(seed, story)| (seed, story, Options::of_long_run(seed)));
    let soaked = SOAKED.map(|(seed, story)| (seed, story, soak::options_of(seed)));
    for (seed, story, options) in usual.into_iter().chain(long).chain(soaked) {
        let report = run(seed, &options);
        if report.violation.is_some() {
            eprintln!("this seed once showed a bug: {story}");
            fail(&report);
        }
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
        let mutant = packmaster_sim::mutants::named(&name);
        let mutant = mutant.unwrap_or_else(|| panic!("there is no mutant {name}"));
        return Some(packmaster_sim::mutants::options_for(mutant));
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
