//! Heartbeats whose numbers are as large as their fields allow.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Generations, Pack, PackVerb};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, NodeReport, OldFile, ReleasedFile};
use packmaster_proto::numbers::{Number, Numbers};
use packmaster_sim::rng::Rng;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis};

/// A heartbeat is ignored if one of these is wrong, so its other numbers would not be tried.
const SPARED: [&str; 8] =
    ["boot", "node", "promised", "seq", "seal_seq", "committed_seq", "ready_seq", "written_seq"];

/// Fills the field with a default value, in half of the calls.
fn perhaps<T: Default>(field: &mut Option<T>, rng: &mut Rng) {
    if rng.chance(500) {
        field.get_or_insert_default();
    }
}

fn perhaps_more<T: Default + Clone>(list: &mut Vec<T>, rng: &mut Rng) {
    list.resize(list.len() + rng.index(3), T::default());
}

/// Adds the parts that only a node in a rare situation sends.
fn add_rare_parts(beat: &mut Beat, rng: &mut Rng) {
    perhaps(&mut beat.pack, rng);
    perhaps(&mut beat.space, rng);
    perhaps(&mut beat.speed, rng);
    perhaps(&mut beat.outrun, rng);
    perhaps(&mut beat.pack_space, rng);
    beat.pack_space.iter_mut().for_each(|space| perhaps(&mut space.mark, rng));
    perhaps(&mut beat.rot, rng);
    beat.rot.iter_mut().for_each(|rot| perhaps_more(&mut rot.bad, rng));
    let report: &mut NodeReport = beat.report_mut();
    perhaps_more::<OldFile>(&mut report.old_files, rng);
    perhaps_more::<ReleasedFile>(&mut report.released_files, rng);
    perhaps_more(&mut report.proxies, rng);
    perhaps_more(&mut report.disbeliefs, rng);
    perhaps_more(&mut report.lacking, rng);
    perhaps_more(&mut report.outruns, rng);
    perhaps(&mut report.commit_latency, rng);
    if let Some(latency) = &mut report.commit_latency {
        perhaps_more(&mut latency.peaks, rng);
        perhaps(&mut latency.slow_commit, rng);
    }
    perhaps(&mut report.scrub, rng);
    perhaps(&mut report.promote, rng);
    perhaps(&mut report.certificate, rng);
    perhaps(&mut report.archive, rng);
    perhaps(&mut report.refused_backup, rng);
    perhaps(&mut report.backup_attempts, rng);
    perhaps(&mut report.turn_stall, rng);
    perhaps(&mut report.oversized_commit, rng);
    perhaps(&mut report.discarded_base, rng);
    perhaps(&mut report.files, rng);
    report.files.iter_mut().for_each(|files| perhaps(&mut files.lost_end, rng));
    perhaps(&mut report.enrolment, rng);
    report.enrolment.iter_mut().for_each(|enrolment| perhaps_more(&mut enrolment.clocks, rng));
    perhaps(&mut report.rebases, rng);
    report.rebases.iter_mut().for_each(|rebases| {
        perhaps(&mut rebases.now, rng);
        perhaps_more(&mut rebases.methods, rng);
    });
}

fn make_extreme(beat: &mut Beat, rng: &mut Rng) {
    add_rare_parts(beat, rng);
    let permille = [30, 300, 900][rng.index(3)];
    beat.visit_numbers("", &mut |name, number| {
        if SPARED.contains(&name) || !rng.chance(permille) {
            return;
        }
        match number {
            Number::Unsigned(value) => *value = [1, 1 << 63, u64::MAX, u64::MAX][rng.index(4)],
            Number::Short(value) => *value = u32::MAX,
            Number::Signed(value) => *value = [i64::MIN, i64::MAX][rng.index(2)],
        }
    });
}

/// Each node gets such a heartbeat from each other one, and is asked while it believes them.
fn tell_extreme_numbers(cluster: &mut Scenario, rng: &mut Rng) {
    cluster.keep_copies(MessageKind::Heartbeats);
    cluster.pass(millis(800));
    let mut heartbeats = cluster.take_copies();
    for copy in &mut heartbeats {
        if let Some(Kind::Beat(beat)) = copy.content() {
            make_extreme(beat, rng);
        }
    }
    for copy in heartbeats {
        let receiver = copy.receiver();
        cluster.deliver_forged(copy);
        cluster.request(receiver, Verb::Status(Default::default()));
        cluster.request(receiver, Verb::Generations(Generations::default()));
    }
}

scenario!(
    #[seeds(8, may_miss = 0)]
    fn extreme_numbers_in_heartbeats_overflow_nothing(setup: &mut Setup) {
        let mut rng = Rng::new(setup.seed());
        let cluster = setup.with_reserves().start_voters(3);
        cluster.commit(3);
        cluster.pack();
        for round in 0..6 {
            tell_extreme_numbers(cluster, &mut rng);
            if round % 2 == 0 {
                cluster.request(0, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
            }
        }
    }
);
