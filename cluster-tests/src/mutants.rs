//! Tests whether the simulator notices that a rule is broken: runs one seed after the other with the rule's mutant
//! switched on, until a run reports a violation.
//!
//! A violation counts if the same seed without the mutant shows none. The best result is a property that a checker of
//! the simulator names. Failed assertions in the node's own core or in raft-rs count too. The place of the panic tells
//! them apart.

use std::cell::{Cell, RefCell};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use packmaster::mutants::{self, Mutant};

use crate::crash;
use crate::sim::faults::weight;
use crate::sim::physics::{Physics, mb};
use crate::sim::world::script::{
    self, APPEND_AT_CUT, CUT_ID, LATE_ACK, LATE_CUT, LATE_SEAL, LOST_ELSEWHERE, SHOWN_ALONE,
    STOPPED, Script,
};
use crate::sim::{Options, run};

/// Mutants that usually need more than 400 seeds. Only the long hunt includes them.
pub fn is_elusive(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::GreatestSeqOnly
            | Mutant::RemovedNotRefused
            | Mutant::PackSurvivesElection
            | Mutant::FlipInTwoSteps
            | Mutant::RecoveringCounts
            | Mutant::AheadBelieved
            | Mutant::ConflictForgotten
            | Mutant::LocalNeverCut
            | Mutant::FarSeqBelieved
            | Mutant::AmnesiaForgotten
            | Mutant::BadBaseServed
            | Mutant::LogNotAwaited
            | Mutant::LeavesUnknown
    )
}

fn with_speed(physics: Physics) -> Options {
    Options { faults_ms: 2000, physics: Some(physics), ..Options::default() }
}

/// When a hunt gives up.
#[derive(Clone, Copy)]
pub struct Limit {
    pub seeds: u64,
    pub time: Duration,
}

/// A mutant, and the circumstances in which its rule matters.
pub struct Hunt {
    pub mutant: Mutant,
    pub options: Options,
    /// A script that replaces random faults, if these do not reach the schedule that the rule is for.
    pub script: Option<&'static Script>,
    /// Alternatively, the name of a disk operation whose crashes are enumerated.
    pub operation: Option<&'static str>,
}

impl Hunt {
    /// Chooses options under which the rule matters often: for example more packs, or more data to cut back.
    pub fn new(mutant: Mutant) -> Hunt {
        use Mutant as M;
        let usual = Options::default();
        let options = match mutant {
            M::OpenedNotAwaited | M::SettledAtElection | M::DroppedStillCounts => {
                Options { every_us: Some(300_000), ..Options::with_witness() }
            }
            M::SessionsOutliveLoss => Options::with_accepted_loss(),
            M::ProxyOutlivesLoss => Options { proxies: 2, ..Options::with_accepted_loss() },
            M::ProxyFedUncommitted => Options {
                durability: Some("local"),
                favour: vec![(weight::SETTING, 30), (weight::CUT, 40)],
                ..Options::with_proxies()
            },
            M::ProxyNotAwaited
            | M::SavedWithoutChanges
            | M::CommitIdsBeginAgain
            | M::ProxyNotToldOfPack
            | M::CacheKeepsChanged
            | M::CacheTakesReplaced
            | M::CacheOutlivesGap
            | M::BlockNotRegistered
            | M::ClaimedOidReturns => Options::with_proxies(),
            M::LeavesUnknown => Options { spares: 2, siege_permille: 0, ..usual },
            M::RemovedNotRefused
            | M::MarkNotRechecked
            | M::HolesBeforeTold
            | M::DeadReferredTo
            | M::UncommittedPacked
            | M::BuiltBeforeCut => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::PACK, 60), (weight::PROMOTE, 30)],
                ..usual
            },
            M::PackSurvivesElection => Options {
                clients: 6,
                every_us: Some(100_000),
                favour: vec![(weight::PACK, 80), (weight::PROMOTE, 30)],
                ..usual
            },
            M::PackIdentityNotChecked => Options {
                clients: 6,
                every_us: Some(100_000),
                favour: vec![(weight::LATE, 150), (weight::PACK_AGAIN, 200), (weight::PROMOTE, 15)],
                ..usual
            },
            M::LateStartTaken | M::LateCancelTaken | M::LatePromoteTaken | M::LateSettingTaken => {
                Options {
                    clients: 1,
                    every_us: Some(100_000),
                    favour: vec![
                        (weight::LATE, 60),
                        (weight::PACK, 40),
                        (weight::PACK_AGAIN, 40),
                        (weight::PROMOTE, 40),
                        (weight::SETTING, 40),
                    ],
                    ..usual
                }
            }
            M::FirstBaseForGood => {
                Options { every_us: Some(400_000), favour: vec![(weight::ROT, 0)], ..usual }
            }
            M::FlipInTwoSteps => Options {
                clients: 1,
                every_us: Some(40_000),
                favour: vec![(weight::PACK, 40), (weight::CRASH_IN_DISK, 80)],
                ..usual
            },
            M::GreatestSeqOnly | M::AheadBelieved => Options {
                clients: 6,
                every_us: Some(60_000),
                favour: vec![(weight::CRASH, 40), (weight::CUT, 60), (weight::LAGGY, 30)],
                ..usual
            },
            M::AckBySeqOnly
            | M::LateCutTaken
            | M::CutLeftOut
            | M::AppendWhileCutting
            | M::LateMismatchTaken
            | M::OldEpochReply
            | M::CutStillDurable
            | M::CutIdsKept
            | M::AgainIsTold => Options {
                clients: 10,
                every_us: Some(200_000),
                favour: vec![(weight::CUT, 40), (weight::LOSSY, 20), (weight::STALL, 20)],
                ..usual
            },
            M::ForkMatches | M::CommitBeyondProved | M::ServedTooEarly => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::CUT, 40), (weight::CRASH, 20), (weight::LAGGY, 20)],
                ..usual
            },
            M::FenceWithoutMajority => Options {
                every_us: Some(200_000),
                favour: vec![(weight::SLOW_DISK, 40), (weight::CUT, 20), (weight::PROMOTE, 20)],
                ..usual
            },
            M::CarriedSentAgain | M::SentInEachEpoch => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::CUT, 40), (weight::CRASH, 20), (weight::PROMOTE, 40)],
                ..usual
            },
            M::SuspectCounted
            | M::RecoveringCounts
            | M::CorruptionCutAsTorn
            | M::RecoveringAccused
            | M::LossForgotten => Options {
                every_us: Some(150_000),
                favour: vec![(weight::ROT, 60), (weight::PROMOTE, 30), (weight::CUT, 20)],
                ..usual
            },
            M::UnknownBoundCounts | M::FloorNotHeld => Options {
                clients: 8,
                every_us: Some(200_000),
                favour: vec![(weight::ROT_MOST, 60), (weight::CUT, 40), (weight::SLOW_DISK, 20)],
                ..usual
            },
            M::ElectedBootIgnored => Options {
                every_us: Some(200_000),
                favour: vec![(weight::ROT_MOST, 60), (weight::SLOW_DISK, 20)],
                ..usual
            },
            M::AmnesiacTakesPart
            | M::LostAcknowledged
            | M::WipedBelieved
            | M::AccusedTakesPart
            | M::AmnesiaForgotten => Options {
                every_us: Some(150_000),
                favour: vec![
                    (weight::IMAGE, 30),
                    (weight::ROLLBACK, 30),
                    (weight::REPLACE, 10),
                    (weight::PROMOTE, 20),
                ],
                ..usual
            },
            // Disks that were reset to an older state, while the other nodes remember but answer slowly.
            M::LogNotAwaited => Options {
                every_us: Some(100_000),
                favour: vec![
                    (weight::IMAGE, 80),
                    (weight::ROLLBACK, 80),
                    (weight::PROMOTE, 40),
                    (weight::CRASH, 30),
                    (weight::LOSSY, 30),
                ],
                ..usual
            },
            // Nodes that restart while the others continue.
            M::UnprovedConfirms
            | M::UnprovedVotes
            | M::ProvedWithoutLog
            | M::UnprovedTakes
            | M::ProvedUnheard => Options {
                every_us: Some(100_000),
                favour: vec![(weight::CRASH, 80), (weight::LAGGY, 20), (weight::PROMOTE, 20)],
                ..usual
            },
            M::OldRoundConfirms
            | M::ConfirmOfNewerEpoch
            | M::ReadJoinsRound
            | M::SentForEachAnswer
            | M::ToldWhenInFlight => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::LAGGY, 60), (weight::LOSSY, 40), (weight::CUT, 20)],
                ..usual
            },
            // A commit that was refused because of a pack is no longer refused after that pack was cancelled.
            M::ConflictForgotten => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::PACK, 60), (weight::LOSSY, 80)],
                refused_again_permille: 1000,
                ..usual
            },
            // Commits during elections, on slow disks.
            M::UnsettledReported => Options {
                clients: 8,
                every_us: Some(100_000),
                favour: vec![
                    (weight::SLOW_DISK, 60),
                    (weight::LOSSY, 40),
                    (weight::PROMOTE, 60),
                    (weight::PACK, 20),
                ],
                ..usual
            },
            // Elections before every node has the first file.
            M::BaseNotCompared => Options {
                every_us: Some(60_000),
                favour: vec![(weight::LAGGY, 100), (weight::PROMOTE, 100), (weight::CUT, 20)],
                differing_files: true,
                ..usual
            },
            M::FailedSyncIgnored | M::BelievedFromCache | M::PromiseFromCache => {
                Options { every_us: Some(150_000), favour: vec![(weight::DISK_ERROR, 80)], ..usual }
            }
            // Of all administrators' requests, only a pack can be refused once and done once.
            M::HeardTwice => Options {
                clients: 1,
                every_us: Some(150_000),
                favour: vec![(weight::LOSSY, 40), (weight::PACK, 60)],
                ..usual
            },
            // Masters that acknowledge alone and then lose mastership while they are alive.
            M::LocalNeverCut | M::LostStillServed | M::HeldGoOnEarly | M::HeldStillAsks => {
                Options {
                    clients: 10,
                    every_us: Some(120_000),
                    favour: vec![
                        (weight::SETTING, 30),
                        (weight::CUT, 60),
                        (weight::STALL, 30),
                        (weight::LAGGY, 20),
                    ],
                    durability: Some("local"),
                    ..usual
                }
            }
            M::AllIsMajority | M::ShownIsTold | M::LocalAnnounced | M::AnnouncedBelieved => {
                Options {
                    clients: 6,
                    every_us: Some(120_000),
                    favour: vec![
                        (weight::SETTING, 60),
                        (weight::CRASH, 15),
                        (weight::CUT, 40),
                        (weight::LAGGY, 20),
                    ],
                    ..usual
                }
            }
            M::RaftLogMadeAnew => {
                Options { every_us: Some(150_000), favour: vec![(weight::LOSE, 60)], ..usual }
            }
            M::FarTermBelieved | M::FarEpochBelieved | M::ViewBelieved | M::FarSeqBelieved => {
                Options { every_us: Some(60_000), favour: vec![(weight::FORGE, 100)], ..usual }
            }
            // A node takes the index of a snapshot from the message. Frequent compaction makes the leader send many
            // snapshots.
            M::FarIndexBelieved => Options {
                every_us: Some(60_000),
                favour: vec![(weight::FORGE, 100), (weight::CUT, 60), (weight::CRASH, 20)],
                compact_every: Some(4),
                ..usual
            },
            M::OpenTimeoutByClock | M::TransferForgotten | M::PieceProvesWhole => {
                Options { siege_permille: 1000, faults_ms: 2000, ..usual }
            }
            // Starts that find damage in bases whose checksum tables were saved.
            M::BadBaseServed => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::ROT, 40), (weight::ROT_MOST, 80)],
                ..usual
            },
            M::ReadUnchecked => {
                Options { clients: 8, every_us: Some(200_000), live_rot_permille: 500, ..usual }
            }
            // Reads that return wrong bytes, so that other nodes send bytes that differ from their files.
            M::MendUnjudged => Options {
                live_rot_permille: 500,
                every_us: Some(100_000),
                favour: vec![(weight::DISK_ERROR, 80)],
                ..usual
            },
            // Slaves that confirm a master at once, and store its commits late.
            M::CopyLacksAlone => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::SETTING, 40), (weight::SLOW_DISK, 80)],
                durability: Some("local"),
                ..usual
            },
            M::CopyNotAwaited | M::CopyUncommitted => Options {
                every_us: Some(200_000),
                favour: vec![(weight::SLOW_DISK, 40), (weight::LAGGY, 20)],
                ..usual
            },
            // Lost messages, and no new Raft leader who would be asked again.
            M::AnsweredOnce => Options {
                clients: 1,
                every_us: Some(100_000),
                favour: vec![(weight::LOSSY, 400), (weight::PACK, 400)],
                ..usual
            },
            M::LevelNotAwaited => Options::with_older_version(),
            M::SilenceNeverWidens => Options::with_stalls(),
            // Machines with a speed. The situations for these rules occur at the end of a run.
            M::ToldWhatItNeverHad | M::ToldAllAtOnce => {
                Options { faults: false, last_pack_permille: 1000, ..with_speed(Physics::FAST) }
            }
            M::DiskStuckByClock => {
                Options { faults: false, ..with_speed(Physics { disk: mb(20), ..Physics::FAST }) }
            }
            M::AnswersPileUp => Options {
                clients: 8,
                ..with_speed(Physics { slow_reader: mb(10), large_permille: 500, ..Physics::FAST })
            },
            M::UnknownSaidAsDone => Options { wait_max_ms: 300, ..usual },
            _ => usual,
        };
        let script = match mutant {
            M::LateSealBuilt => Some(&LATE_SEAL),
            M::CutIdsKept => Some(&CUT_ID),
            M::OldEpochReply => Some(&LATE_ACK),
            M::GoneStillReported => Some(&STOPPED),
            M::LateMismatchTaken => Some(&LATE_CUT),
            M::AppendWhileCutting => Some(&APPEND_AT_CUT),
            M::HeldGoOnEarly | M::HeldStillAsks => Some(&SHOWN_ALONE),
            M::CutRecordKept => Some(&script::LOADED_ALONE),
            M::SuspectTakes | M::SuspectConfirms => Some(&script::OUTDATED),
            M::LocalToldElsewhere => Some(&LOST_ELSEWHERE),
            _ => None,
        };
        let operation = match mutant {
            M::RaftBelievedFromCache => Some("raft log: a is lost after a start"),
            M::NoteOutlivesCut => Some("cut back below what was noted, then append"),
            _ => None,
        };
        Hunt { mutant, options, script, operation }
    }

    pub fn scripted(mutant: Mutant, script: &'static Script) -> Hunt {
        Hunt { mutant, options: Options::default(), script: Some(script), operation: None }
    }

    /// Runs one seed. Returns the violation, if any.
    fn run(&self, seed: u64) -> Option<String> {
        if let Some(name) = self.operation {
            return crash_of(name).map(|why| format!("violated RecoveredStays: {name}: {why}"));
        }
        match self.script {
            Some(script) => script::run(script, seed, None).violation,
            None => run(seed, &self.options).violation,
        }
    }
}

/// Enumerates the crashes of the operation `name`. Returns the violation, if any.
fn crash_of(name: &str) -> Option<String> {
    let mut operations = crash::operations().into_iter();
    let operation = operations.find(|operation| operation.name == name);
    crash::lies_are_noticed(&operation.expect("there is an operation with that name"), &[])
}

/// The run that noticed the mutant.
pub struct Kill {
    pub seed: u64,
    /// The violated property, or the failed assertion.
    pub property: String,
    pub violation: String,
}

/// The result of a hunt.
pub struct Verdict {
    pub mutant: Mutant,
    pub seeds: u64,
    pub seconds: f64,
    /// How often the code of the rule was reached, in all seeds.
    pub reached: u64,
    pub kill: Option<Kill>,
    /// Seeds that show a violation without the mutant too. These are bugs of packmaster or of the simulator.
    pub found: Vec<(u64, String)>,
}

/// Hunts all mutants on all processor cores. The verdicts are in the order of `hunts`.
pub fn hunt_all(hunts: &[Hunt], limit: Limit) -> Vec<Verdict> {
    let next = AtomicU64::new(0);
    let verdicts: Mutex<Vec<(usize, Verdict)>> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let at = next.fetch_add(1, Ordering::Relaxed) as usize
                    && let Some(hunt) = hunts.get(at)
                {
                    let verdict = hunt_one(hunt, limit);
                    verdicts.lock().unwrap_or_else(PoisonError::into_inner).push((at, verdict));
                }
            });
        }
    });
    let mut verdicts = verdicts.into_inner().unwrap_or_else(PoisonError::into_inner);
    verdicts.sort_by_key(|(at, _)| *at);
    verdicts.into_iter().map(|(_, verdict)| verdict).collect()
}

pub fn hunt_one(hunt: &Hunt, limit: Limit) -> Verdict {
    let mutant = &hunt.mutant;
    let began = Instant::now();
    let mut verdict = Verdict {
        mutant: *mutant,
        seeds: 0,
        seconds: 0.0,
        reached: 0,
        kill: None,
        found: Vec::new(),
    };
    while verdict.kill.is_none() && verdict.seeds < limit.seeds && began.elapsed() < limit.time {
        let seed = verdict.seeds;
        let ((violation, at), reached) =
            mutants::with(*mutant, || noting_panics(|| hunt.run(seed)));
        verdict.seeds += 1;
        verdict.reached += reached;
        let Some(violation) = violation else { continue };
        match noting_panics(|| hunt.run(seed)).0 {
            Some(found) => verdict.found.push((seed, found)),
            None => {
                let property = property(&violation, &at);
                verdict.kill = Some(Kill { seed, property, violation });
            }
        }
    }
    verdict.seconds = began.elapsed().as_secs_f64();
    verdict
}

/// The property that a checker's panic names after its first word, "violated", or else a description of the assertion.
fn property(violation: &str, at: &str) -> String {
    let first = violation.lines().next().unwrap_or_default();
    let said = first.split_once(" failed: ").map_or(first, |(_, said)| said);
    match said.strip_prefix("violated ") {
        Some(rest) => rest.split(": ").next().unwrap_or_default().to_string(),
        _ if at.contains("cluster-tests/") => first.chars().take(60).collect(),
        _ if at.contains("/raft-") => format!("assertion in raft-rs: {}", clip(first)),
        _ => format!("assertion in the core: {}", clip(first)),
    }
}

fn clip(text: &str) -> String {
    text.chars().take(40).collect()
}

thread_local! {
    static NOTING: Cell<bool> = const { Cell::new(false) };
    static PANICKED_AT: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs something that catches its own panics, without printing them. Also returns the source file of the last panic.
fn noting_panics<T>(run: impl FnOnce() -> T) -> (T, String) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !NOTING.get() {
                return before(info);
            }
            let at = info.location().map(|at| at.file().to_string()).unwrap_or_default();
            PANICKED_AT.set(at);
        }));
    });
    PANICKED_AT.take();
    NOTING.set(true);
    let result = run();
    NOTING.set(false);
    (result, PANICKED_AT.take())
}

/// A table for people: each mutant, what noticed it, and after how many seeds.
pub fn table(verdicts: &[Verdict]) -> String {
    let mut text = format!(
        "{:<22} {:<64} {:>7} {:>8}  {}\n",
        "mutant", "killed by", "seeds", "seconds", "the rule it breaks (where it comes from)"
    );
    for Verdict { mutant, seeds, seconds, reached, kill, .. } in verdicts {
        let rule = format!("{} ({})", mutant.rule(), mutant.source());
        let killed = match kill {
            Some(kill) => kill.property.clone(),
            None => format!("NOT KILLED, reached {reached} times"),
        };
        text += &format!("{:<22} {killed:<64} {seeds:>7} {seconds:>8.1}  {rule}\n", mutant.name());
    }
    let killed = verdicts.iter().filter(|verdict| verdict.kill.is_some()).count();
    text + &format!("{killed} of {} mutants killed\n", verdicts.len())
}
