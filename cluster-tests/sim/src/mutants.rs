//! Tests whether the simulator notices that a rule is broken: runs one seed after the other with the rule's mutant
//! switched on, until a run reports a violation.
//!
//! A violation counts if the same seed without the mutant shows none. The best result is a property that a checker of
//! the simulator names. Failed assertions in the node's own core or in raft-rs count too. The place of the panic tells
//! them apart.

pub mod pins;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, Once, PoisonError};
use std::time::{Duration, Instant};

use packmaster_core::mutants;
use packmaster_core::mutants::Mutant;

use crate::faults::weight;
use crate::physics::{ThroughputLimits, mb};
use crate::world::script;
use crate::world::script::{
    APPEND_AT_CUT, CUT_ID, LATE_ACK, LATE_CUT, LATE_SEAL, LOST_ELSEWHERE, SHOWN_ALONE, STOPPED,
    Script,
};
use crate::{Crowding, MissedChanges, Options, SlowJob, StallScenario, crash, run};

fn with_speed(physics: ThroughputLimits) -> Options {
    Options { faults_ms: 2000, physics: Some(physics), ..Options::default() }
}

/// A mutant (a protocol rule that is broken on purpose), and the circumstances in which that rule matters.
pub struct MutantTestSetup {
    pub mutant: Mutant,
    pub options: Options,
    /// A script that replaces random faults, if these do not reach the schedule that the rule is for.
    pub script: Option<&'static Script>,
    /// Alternatively, the name of a disk operation whose crashes are enumerated.
    pub operation: Option<&'static str>,
}

impl MutantTestSetup {
    /// Chooses options under which the rule matters often: for example more packs, or more data to cut back.
    pub fn new(mutant: Mutant) -> MutantTestSetup {
        use Mutant as M;
        let usual = Options::default();
        let crowded = Options::with_crowded_disks;
        let slow_job = Options::with_slow_job;
        let options = match mutant {
            M::OpenedNotAwaited | M::SettledAtElection | M::DroppedStillCounts => {
                Options { every_us: Some(300_000), ..Options::with_witness() }
            }
            M::SessionsOutliveLoss => Options::with_accepted_loss(),
            M::ProxyOutlivesLoss => Options { proxies: 2, ..Options::with_accepted_loss() },
            M::PositionNotProved => Options::with_rollbacks(),
            M::SnapshotBeforeOwnCommit | M::EarlierVersionNotTold => Options::with_snapshot_reads(),
            M::CommitTurnAwaitsAttempt => Options { nodes: 1, ..slow_job(SlowJob::Writes) },
            M::AttemptTurnsExclusive => slow_job(SlowJob::Writes),
            M::StreakOutlivesSuccess => slow_job(SlowJob::Reads),
            M::TurnAtEverySync => slow_job(SlowJob::GivesUp),
            M::RepeatedSyncEndsTurn | M::RetriesNotLearned => slow_job(SlowJob::AbortsRepeatedly),
            M::SnapshotOnlyAtFollowedNode | M::PreferenceEndsSnapshot => slow_job(SlowJob::Reports),
            M::TurnsHoldNothing => Options::with_only_node(),
            M::TurnNamesOnlyUncommitted => Options::with_proxies(),
            M::LocalReadsForEver | M::LocalReadWhenStrict => Options::with_local_reads(),
            M::SenderIsMajority => Options { nodes: 5, ..usual },
            M::LearnerConfirms => Options { spares: 2, ..Options::with_proxies() },
            M::RestoreRechainsCommits
            | M::RestoreNotTold
            | M::RestoreNotToldToProxy
            | M::CommitOverRestore
            | M::ReusedOidsStayConnected
            | M::RevivedOidOverwritten
            | M::ArchiverNotReplaced
            | M::WayBackRemoved
            | M::UnarchivedRemoved => Options::with_restores(),
            M::NoPackOnLowSpace | M::OldFileNotReleased | M::UselessPackRepeated => {
                Options::with_filling_disks()
            }
            M::PackRoomTaken | M::UrgentJobStarves | M::FindingHoldsForEver => {
                crowded(Crowding::Bursts)
            }
            M::UselessPackAwaited => crowded(Crowding::NoGarbage),
            M::PausedPackAwaited => crowded(Crowding::Pause),
            M::LimitFixedDuringPack => crowded(Crowding::Enlargement),
            M::ShortSlaveStopsPack | M::MasterWithoutRoomStays => crowded(Crowding::SmallMaster),
            M::OutdatedFileKept | M::FileGivenUpEarly => crowded(Crowding::SmallSlave),
            M::GarbageFetchedUntilFull | M::NoPackForWaitingNode => crowded(Crowding::Return),
            M::JoinerPreventsPack => Options { nodes: 1, ..crowded(Crowding::Join) },
            M::SilentVoterHoldsAll => crowded(Crowding::LostVoter),
            M::OrphansGivenUp => crowded(Crowding::Orphans),
            M::OldFileReleasedEarly => crowded(Crowding::History),
            M::RefusedBeforeLookup | M::FullSlaveTakes => Options::with_full_disks(),
            M::OwnClockBelieved => Options::with_wrong_clock(),
            M::StatelessNotChecked | M::ReferencedNotTold => Options::with_computed_values(),
            M::RestoreBuiltOnce => Options {
                favour: vec![(weight::PACK, 20), (weight::WRONG_BUILD, 200), (weight::REPLACE, 60)],
                ..Options::with_wrong_restores()
            },
            M::ProxyFedUncommitted => Options {
                durability: Some("local"),
                favour: vec![(weight::SETTING, 30), (weight::CUT, 40)],
                ..Options::with_proxies()
            },
            M::ProxyNotAwaited
            | M::ProxyTakesOldRound
            | M::ProxyTakesMinority
            | M::SavedWithoutChanges
            | M::CommitIdsBeginAgain
            | M::ProxyNotToldOfPack
            | M::CacheKeepsChanged
            | M::CacheTakesReplaced
            | M::CacheOutlivesGap
            | M::BlockNotRegistered
            | M::ClaimedOidReturns => Options::with_proxies(),
            M::StaleClaimBelieved | M::ClaimLapsesByIndex | M::NewerDiskRefused => {
                Options::with_member_away(3, 1)
            }
            M::HalfNeverEnough => Options::with_disk_lost_beside_witness("all"),
            M::RebaseRaisesAlarm => Options {
                every_us: Some(150_000),
                favour: vec![(weight::PACK, 150), (weight::CUT, 60)],
                ..usual
            },
            // Slaves that learn of a pack's seal before they learn that its cut is committed.
            M::UncommittedPacked | M::BuiltBeforeCut => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::PACK, 150), (weight::LOSSY, 60), (weight::CUT, 60)],
                ..usual
            },
            M::HolesBeforeTold => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::PACK, 60), (weight::PROMOTE, 30)],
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
            M::AckBySeqOnly | M::CutLeftOut | M::CutStillDurable => Options {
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
            M::FloorNotHeld => Options {
                clients: 8,
                every_us: Some(200_000),
                favour: vec![(weight::ROT_MOST, 60), (weight::CUT, 40), (weight::SLOW_DISK, 20)],
                ..usual
            },
            M::DamagedWaitForSound => Options::with_all_damaged(),
            M::ElectedBootIgnored => Options {
                every_us: Some(200_000),
                favour: vec![(weight::ROT_MOST, 60), (weight::SLOW_DISK, 20)],
                ..usual
            },
            M::AmnesiacTakesPart | M::LostAcknowledged | M::WipedBelieved | M::AccusedTakesPart => {
                Options {
                    every_us: Some(150_000),
                    favour: vec![
                        (weight::IMAGE, 30),
                        (weight::ROLLBACK, 30),
                        (weight::REPLACE, 10),
                        (weight::PROMOTE, 20),
                    ],
                    ..usual
                }
            }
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
            | M::ToldWhenInFlight => Options {
                clients: 8,
                every_us: Some(150_000),
                favour: vec![(weight::LAGGY, 60), (weight::LOSSY, 40), (weight::CUT, 20)],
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
            M::FailedSyncIgnored | M::BelievedFromCache => {
                Options { every_us: Some(150_000), favour: vec![(weight::DISK_ERROR, 80)], ..usual }
            }
            // Masters that acknowledge alone and then lose mastership while they are alive.
            M::LostStillServed => Options {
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
            },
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
            M::FarTermBelieved | M::FarEpochBelieved | M::ViewBelieved => {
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
            M::HiddenVersionSkipped => Options::with_common_rot(),
            M::IndexAheadOfReaders => Options { indexes: true, ..Options::with_proxies() },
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
            // Lost messages, and no change of the Raft leader, which would cause requests to be sent again.
            M::AnsweredOnce => Options {
                clients: 1,
                every_us: Some(100_000),
                favour: vec![(weight::LOSSY, 400), (weight::PACK, 400)],
                ..usual
            },
            M::LevelNotAwaited => Options::with_older_version(),
            M::StarvingNotReserved | M::ReservationNeverGrows => Options::with_starving(),
            M::LateBeatBelieved => Options::with_late_beats(),
            M::SilenceNeverWidens => Options::with_stalls(),
            M::ElectionsCostNothing => Options::with_questions(),
            M::IdleNodeRepeatsAll
            | M::IdleNodeNeverDozes
            | M::IdleStatusGrowsOld
            | M::DozeLosesTicks
            | M::DozesBesideWork
            | M::DozesBesideSilentPeer => Options::with_idleness(),
            M::OldVotersElect => Options::with_missed_changes(1, MissedChanges::NeverReceived),
            M::OldMajorityAwaited | M::NewerMemberUnheard => {
                Options::with_missed_changes(3, MissedChanges::NeverReceived)
            }
            M::CutOffStaysReady => Options::with_cuts(),
            M::QuietLaneIgnored | M::LinksNotProbed | M::CutOffElectedAgain => {
                Options::with_hindrance(StallScenario::Master)
            }
            M::DeafPeerIgnored => Options::with_hindrance(StallScenario::IdleMaster),
            M::StalledStaysInStep => Options::with_hindrance(StallScenario::Slave),
            M::StallElectsInVain => Options::with_hindrance(StallScenario::Everybody),
            M::LocalMasterReplaced => Options::with_hindrance(StallScenario::LocalMaster),
            M::SlowLineIsStalled => Options::with_hindrance(StallScenario::SlowLine),
            M::CampaignWithoutBackoff
            | M::HeartbeatAwaitsDisk
            | M::LimitsAssumeFastDisks
            | M::CandidatesCompete
            | M::ProposalsPileUp
            | M::PromiseAwaitsRaft => Options::with_slow_failover(),
            M::PackWithoutPatience => Options::with_hindrance(StallScenario::Pauses),
            // These need machines with limited speeds. The situations for these rules occur at the end of a run.
            M::ToldWhatItNeverHad | M::ToldAllAtOnce => Options {
                faults: false,
                last_pack_permille: 1000,
                ..with_speed(ThroughputLimits::FAST)
            },
            M::DiskStuckByClock => Options {
                faults: false,
                ..with_speed(ThroughputLimits { disk: mb(20), ..ThroughputLimits::FAST })
            },
            M::AnswersPileUp => Options {
                clients: 8,
                ..with_speed(ThroughputLimits {
                    slow_reader: mb(10),
                    large_permille: 500,
                    ..ThroughputLimits::FAST
                })
            },
            M::UnknownSaidAsDone => Options { wait_max_ms: 300, ..usual },
            _ => usual,
        };
        let script = match mutant {
            // Two rules protect against the seal of a cancelled pack. The first of these mutants breaks one, the second
            // both.
            M::PackIdentityNotChecked | M::LateSealBuilt => Some(&LATE_SEAL),
            M::PackSurvivesElection => Some(&script::ELECTION_IN_PACK),
            M::RemovedNotRefused => Some(&script::REMOVED_LINKED),
            M::ConflictForgotten => Some(&script::REFUSED_AGAIN),
            M::GreatestSeqOnly | M::ChainNotCompared => Some(&script::LONGER_FORK),
            M::DeadReferredTo => Some(&script::SEALED_LINKED),
            M::MarkNotRechecked => Some(&script::LINKED_IN_MARK),
            M::AgainIsTold => Some(&script::ASKED_UNDER_ALL),
            M::SentForEachAnswer => Some(&script::QUESTIONS_PILE_UP),
            M::HeardTwice => Some(&script::PACK_REQUEST_AGAIN),
            M::FloorNotFetched => Some(&script::ELECTED_BEHIND),
            M::UnknownBoundCounts => Some(&script::FILE_IS_LOST),
            M::RaftLogMadeAnew => Some(&script::LOG_IS_LOST),
            M::RaftSendsEarly => Some(&script::POWER_FAILS_IN_RAFT),
            M::AheadBelieved => Some(&script::TOLD_AHEAD),
            M::FarSeqBelieved => Some(&script::FAR_COMMIT),
            M::AmnesiaForgotten => Some(&script::OUTDATED_RESTARTS),
            M::BadBaseServed => Some(&script::BAD_BASE),
            M::LogNotAwaited => Some(&script::LOG_IS_LATE),
            M::LeavesUnknown => Some(&script::LAST_BUT_ONE_LEAVES),
            M::NeededVoterLeaves => Some(&script::NEEDED_VOTER_LEAVES),
            M::CutIdsKept => Some(&CUT_ID),
            M::OldEpochReply => Some(&LATE_ACK),
            M::GoneStillReported => Some(&STOPPED),
            M::LateMismatchTaken | M::LateCutTaken => Some(&LATE_CUT),
            M::AppendWhileCutting => Some(&APPEND_AT_CUT),
            M::HeldGoOnEarly | M::HeldStillAsks | M::LocalNeverCut => Some(&SHOWN_ALONE),
            M::CutRecordKept => Some(&script::LOADED_ALONE),
            M::SuspectTakes | M::SuspectConfirms => Some(&script::OUTDATED),
            M::LocalToldElsewhere => Some(&LOST_ELSEWHERE),
            _ => None,
        };
        let operation = match mutant {
            M::RaftBelievedFromCache => Some("raft log: a is lost after a start"),
            M::PromiseFromCache => Some("promise, a second and third"),
            M::IndexOfOtherFile => Some("index: the file is replaced"),
            M::IndexedPrefixUnchecked => Some("index: the prefix is damaged"),
            M::FlipInTwoSteps => Some("flip"),
            M::NoteOutlivesCut => Some("cut back below what was noted, then append"),
            _ => None,
        };
        MutantTestSetup { mutant, options, script, operation }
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

/// Does the work for each mutant, on all processor cores. The results are in the order of `mutants`.
pub fn for_each<T: Send>(mutants: &[Mutant], work: impl Fn(Mutant) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let results: Mutex<Vec<(usize, T)>> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let at = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(mutant) = mutants.get(at)
                {
                    let result = work(*mutant);
                    results.lock().unwrap_or_else(PoisonError::into_inner).push((at, result));
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Tries these seeds until one kills the mutant, or the time is over.
pub fn hunt(mutant: Mutant, seeds: impl IntoIterator<Item = u64>, time: Duration) -> Verdict {
    let (hunt, began) = (MutantTestSetup::new(mutant), Instant::now());
    let mut verdict =
        Verdict { mutant, seeds: 0, seconds: 0.0, reached: 0, kill: None, found: Vec::new() };
    for seed in seeds {
        let ((violation, at), reached) = mutants::with(mutant, || noting_panics(|| hunt.run(seed)));
        verdict.seeds += 1;
        verdict.reached += reached;
        if let Some(violation) = violation {
            match noting_panics(|| hunt.run(seed)).0 {
                Some(found) => verdict.found.push((seed, found)),
                None => {
                    let property = property(&violation, &at);
                    verdict.kill = Some(Kill { seed, property, violation });
                }
            }
        }
        if verdict.kill.is_some() || began.elapsed() >= time {
            break;
        }
    }
    verdict.seconds = began.elapsed().as_secs_f64();
    verdict
}

/// The property that a checker's panic names after the word "violated", or else a description of the assertion.
fn property(violation: &str, at: &str) -> String {
    let first = violation.lines().next().unwrap_or_default();
    match first.split_once("violated ") {
        Some((_, rest)) => rest.split(": ").next().unwrap_or_default().to_string(),
        _ if at.contains("cluster-tests/") => clip(first),
        _ if at.contains("/raft-") => format!("assertion in raft-rs: {}", clip(first)),
        _ => format!("assertion in the core: {}", clip(first)),
    }
}

fn clip(text: &str) -> String {
    String::from_iter(text.chars().take(40)).trim_end().to_owned()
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

/// One readable line: the mutant, what noticed it, and after how many seeds.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { mutant, seeds, seconds, reached, kill, found } = self;
        write!(f, "{:<24}{seeds:>5} seeds{seconds:>7.1} s  ", mutant.name())?;
        match kill {
            Some(kill) => write!(f, "killed by seed {}: {}", kill.seed, kill.property)?,
            None => write!(f, "SURVIVES, reached {reached} times: {}", mutant.rule())?,
        }
        for (seed, violation) in found {
            write!(f, "\n    seed {seed} fails with every rule kept: {violation}")?;
        }
        Ok(())
    }
}
