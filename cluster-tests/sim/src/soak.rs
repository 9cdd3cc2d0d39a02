//! Which kind of world a seed of the soak gets, in the soak and in the test that replays its failures.

use crate::faults::weight;
use crate::rng::Rng;
use crate::switches::Switches;
use crate::{BusyWork, Crowding, MissedChanges, Options, SlowJob, StallScenario};

/// Half of the seeds get `Options::of_long_run`. The others get one of the kinds of `tests/simulation` that it lacks.
pub fn options_of(seed: u64) -> Options {
    // The world itself depends on remainders of the seed, so its kind must not.
    let mut rng = Rng::new(seed ^ 0x736f_616b);
    if rng.chance(500) {
        return Options::of_long_run(seed);
    }
    if rng.chance(200) {
        return Options::of_mishaps(seed);
    }
    // Every cluster that grows from one node passes through these states.
    if rng.chance(250) {
        return if rng.chance(500) { Options::with_sole_voter() } else { Options::with_learners() };
    }
    if rng.chance(100) {
        use BusyWork::*;
        let works = [
            Pack,
            PackAtLowRate,
            PackOnBusyProcessors,
            PackBesideSlowSlave,
            Rebase,
            Join,
            Promote,
            Restore,
        ];
        return Options::with_busy_clients(works[rng.index(works.len())], rng.number());
    }
    // Drawn apart, so that the seeds that have failed once keep their kind.
    if Rng::new(seed ^ 0x6275_7379).chance(300) {
        return Options::with_switches(Switches::default());
    }
    if Rng::new(seed ^ 0x7465_6172).chance(100) {
        return Options::with_blackouts(rng.number());
    }
    let mut kinds = under_random_faults();
    kinds.extend(around_one_hardship(&mut rng));
    kinds.swap_remove(rng.index(kinds.len()))
}

fn under_random_faults() -> Vec<Options> {
    let usual = || Options { siege_permille: 0, ..Options::default() };
    let rescue = || Options { rescue: true, durability: Some("majority"), ..usual() };
    let disk_losses = [weight::IMAGE, weight::ROLLBACK, weight::REPLACE, weight::LOSE];
    let favour = disk_losses.map(|kind| (kind, 12)).to_vec();
    vec![
        Options { spares: 2, ..usual() },
        Options { nodes: 1, spares: 3, ..usual() },
        Options { spares: 2, two_stay: true, favour, ..usual() },
        Options { maintenance: true, ..usual() },
        Options { live_rot_permille: 300, ..usual() },
        Options { records: true, ..usual() },
        rescue(),
        Options { gives_up: true, ..rescue() },
        Options::with_accepted_loss(),
        Options { nodes: 5, ..Options::with_witness() },
        Options::with_proxies(),
        Options::with_memory_limits(),
        Options { spares: 2, ..Options::with_proxies() },
        Options { forgets_proxies: true, ..Options::with_proxies() },
        Options { loses_epochs: true, ..Options::with_rollbacks() },
        Options::with_operator(),
        Options::with_indexes(),
        Options::with_older_version(),
        Options::with_wrong_restores(),
    ]
}

fn around_one_hardship(rng: &mut Rng) -> Vec<Options> {
    let crowdings = {
        use Crowding::*;
        [
            Bursts,
            SmallSlave,
            SmallMaster,
            Return,
            Join,
            Orphans,
            LostVoter,
            Enlargement,
            History,
            Pause,
            NoGarbage,
        ]
    };
    let hindrances = {
        use StallScenario::*;
        [Master, IdleMaster, Slave, Everybody, LocalMaster, SlowLine, Pauses]
    };
    let jobs = {
        use SlowJob::*;
        [
            Writes,
            AbortsRepeatedly,
            Reads,
            GivesUp,
            Reports,
            HasWarmCache,
            UsesManyObjects,
            SharesTheTime,
            HasManyRivals,
            Imports,
            Dies,
        ]
    };
    vec![
        Options::with_crowded_disks(crowdings[rng.index(crowdings.len())]),
        Options::with_hindrance(hindrances[rng.index(hindrances.len())]),
        Options::with_slow_job(jobs[rng.index(jobs.len())]),
        Options::with_uploads(rng.below(6)),
        Options::with_missed_changes(1 + rng.index(4), MissedChanges::NeverReceived),
        Options::with_missed_changes(3, MissedChanges::DiskReset),
        Options::with_common_rot(),
        Options::with_cuts(),
        Options::with_filling_disks(),
        Options::with_full_disks(),
        Options::with_idleness(),
        Options::with_late_beats(),
        Options::with_only_node(),
        Options::with_return_to_single_node(),
        Options::with_stalls(),
        Options::with_starving(),
    ]
}
