//! For each mutant, the circumstances in which its rule matters. `tests/stories/all.rs` has those that need a story.

use packmaster_core::mutants::Mutant;

use crate::faults::weight;
use crate::physics::{ThroughputLimits, mb};
use crate::switches::{COMMIT_BYTES, Ending, Outage, Part, Place, Slowdown, Switches};
use crate::{BusyWork, Crowding, MissedChanges, Options, SlowJob, StallScenario};

/// Options under which the rule matters often: for example more packs, or more data to cut back.
pub fn options_for(mutant: Mutant) -> Options {
    use Mutant as M;
    let usual = Options::default();
    let crowded = Options::with_crowded_disks;
    let slow_job = Options::with_slow_job;
    match mutant {
        M::OpenedNotAwaited | M::SettledAtElection | M::DroppedStillCounts => {
            Options { every_us: Some(300_000), ..Options::with_witness() }
        }
        M::SessionsOutliveLoss => Options::with_accepted_loss(),
        M::ProxyOutlivesLoss => Options { proxies: 2, ..Options::with_accepted_loss() },
        M::PositionNotProved => Options::with_rollbacks(),
        M::SnapshotBeforeOwnCommit | M::EarlierVersionNotTold => Options::with_snapshot_reads(),
        M::CommitTurnAwaitsAttempt => Options { nodes: 1, ..slow_job(SlowJob::Writes) },
        M::AttemptTurnsExclusive | M::ReservationNeverGrows => slow_job(SlowJob::Writes),
        M::TurnCoversCache => slow_job(SlowJob::HasWarmCache),
        M::TurnNeverWidens | M::ProgressTakenForWaiting => {
            Options { nodes: 1, ..slow_job(SlowJob::UsesManyObjects) }
        }
        M::TurnsUnlimited | M::ShareToFirstComer => {
            Options { nodes: 1, ..slow_job(SlowJob::SharesTheTime) }
        }
        M::AdvanceToAnyone => slow_job(SlowJob::HasManyRivals),
        M::RefusedGetsShortTurn
        | M::TransferNotExtended
        | M::SlowTransferExtended
        | M::LinkTransferUntold => slow_job(SlowJob::Imports),
        M::PreferenceEndsTurn => slow_job(SlowJob::HasMovingProxy),
        M::TurnsOutliveOwner => slow_job(SlowJob::Dies),
        M::ShareAwaited | M::DelayedCommitKeepsRoom => Options::with_uploads(1),
        M::RoomWaitUntold => Options::with_uploads(2),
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
        | M::ArchiverNotReplaced
        | M::FailedArchiversRest
        | M::WayBackRemoved
        | M::UnarchivedRemoved => Options::with_restores(),
        M::NoPackOnLowSpace | M::OldFileNotReleased | M::UselessPackRepeated => {
            Options::with_filling_disks()
        }
        M::CoreRechainsAll | M::ReadyReportsEarly => Options::with_busy_clients(BusyWork::Pack, 0),
        M::ChaseKeepsToRate => Options::with_busy_clients(BusyWork::PackAtLowRate, 5),
        M::LosingJobStarves => Options::with_busy_clients(BusyWork::PackOnBusyProcessors, 1),
        M::OutrunNodeAwaited => Options::with_busy_clients(BusyWork::PackBesideSlowSlave, 0),
        M::LaggingArchiverStays | M::CopyHidesLag | M::CopyTakesAnyTicket => {
            Options::with_switches(Switches::lagging_slave(1, Part::Disk))
        }
        M::CopyGoalMoves => Options::with_switches(Switches {
            slowdowns: Some(vec![Slowdown::new(Place::Slave(1), Part::Disk, mb(6), 0..35)]),
            ..Switches::lagging_slave(1, Part::Disk)
        }),
        M::ArchiverFlaps => Options::with_switches(Switches::lagging_slave_and_dead_one(1)),
        M::LagKeepsClaim | M::LaggingStaysReady => with_lag(Place::Slave(0), Part::Disk, 3, None),
        M::BriefLagUnready => with_lag(Place::Slave(0), Part::Downlink, 1, None),
        M::LaggingMasterUnready => with_lag(Place::Master, Part::Disk, 2, None),
        M::StartedIsCurrent => {
            let restart = Outage::new(Place::Slave(0), Ending::Kill, 0..8);
            with_lag(Place::Slave(0), Part::Disk, 8, Some(restart))
        }
        M::WaitForCatchUpUntold => {
            let failure = Outage::new(Place::Slave(1), Ending::Kill, 8..20);
            with_lag(Place::Slave(0), Part::Downlink, 3, Some(failure))
        }
        M::PassUnsynced => Options {
            clients: 8,
            every_us: Some(200_000),
            favour: vec![(weight::PACK, 150), (weight::SLOW_DISK, 40), (weight::CRASH, 20)],
            ..usual
        },
        M::PackRoomTaken | M::UrgentJobStarves => crowded(Crowding::Bursts),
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
        M::SurvivalDenied | M::SuccessorDenied => {
            Options { faults: false, faults_ms: 4000, ..usual }
        }
        M::StuckElectionAsksOften | M::HopelessRepairRepeated => Options::with_all_damaged(),
        M::RepairTakenForLoss => Options { live_rot_permille: 300, ..usual },
        M::OwnClockBelieved => Options::with_wrong_clock(),
        M::StatelessNotChecked | M::ReferencedNotTold => Options::with_computed_values(),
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
        M::LateStartTaken | M::LatePromoteTaken => Options {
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
        },
        M::FirstBaseForGood => {
            Options { every_us: Some(400_000), favour: vec![(weight::ROT, 0)], ..usual }
        }
        M::CutStillDurable => Options {
            clients: 10,
            every_us: Some(200_000),
            favour: vec![(weight::CUT, 40), (weight::LOSSY, 20), (weight::STALL, 20)],
            ..usual
        },
        M::ForkMatches => Options {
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
        M::RecoveringCounts | M::RecoveringAccused => Options {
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
        M::AmnesiacTakesPart | M::WipedBelieved => Options {
            every_us: Some(150_000),
            favour: vec![
                (weight::IMAGE, 30),
                (weight::ROLLBACK, 30),
                (weight::REPLACE, 10),
                (weight::PROMOTE, 20),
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
        M::OldRoundConfirms | M::ConfirmOfNewerEpoch | M::ReadJoinsRound => Options {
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
        M::AllIsMajority | M::ShownIsTold | M::LocalAnnounced | M::AnnouncedBelieved => Options {
            clients: 6,
            every_us: Some(120_000),
            favour: vec![
                (weight::SETTING, 60),
                (weight::CRASH, 15),
                (weight::CUT, 40),
                (weight::LAGGY, 20),
            ],
            ..usual
        },
        M::FarTermBelieved | M::FarEpochBelieved | M::ViewBelieved => {
            Options { every_us: Some(60_000), favour: vec![(weight::FORGE, 100)], ..usual }
        }
        M::OpenTimeoutByClock | M::TransferForgotten | M::PieceProvesWhole => {
            Options { siege_permille: 1000, faults_ms: 2000, ..usual }
        }
        M::ReadUnchecked => {
            Options { clients: 8, every_us: Some(200_000), live_rot_permille: 500, ..usual }
        }
        M::HiddenVersionSkipped => Options::with_common_rot(),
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
        M::StarvingNotReserved => Options::with_starving(),
        M::LateBeatBelieved => Options::with_late_beats(),
        M::SilenceNeverWidens | M::ElectionsCostNothing => Options::with_stalls(),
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
        M::SafeWithoutVoters
        | M::OwnMembersBelieved
        | M::AbsentMemberStays
        | M::ExcludedNodeAdvises => Options::with_mishaps(3),
        M::ReplaceNeverForced => Options::with_mishaps(5),
        M::FormerVotersFollowed | M::KnownVotersForgotten => Options::with_return_to_single_node(),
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
    }
}

/// The name of a disk operation whose crashes show that the rule is broken.
pub(super) fn operation_for(mutant: Mutant) -> Option<&'static str> {
    use Mutant as M;
    match mutant {
        M::RaftBelievedFromCache => Some("raft log: a is lost after a start"),
        M::PromiseFromCache => Some("promise, a second and third"),
        M::IndexOfOtherFile => Some("index: the file is replaced"),
        M::IndexedPrefixUnchecked => Some("index: the prefix is damaged"),
        M::FlipInTwoSteps => Some("flip"),
        M::NoteBeforeSync | M::NoteLowered => Some("append, note, sync the note"),
        M::NoteOutlivesCut => Some("cut back below what was noted, then append"),
        _ => None,
    }
}

/// Steady commits on three nodes, while one part is slow for 20 s.
fn with_lag(place: Place, part: Part, mb_per_s: u64, outage: Option<Outage>) -> Options {
    Options::with_switches(Switches {
        commit_bytes: Some(COMMIT_BYTES[1]),
        slowdowns: Some(vec![Slowdown::new(place, part, mb(mb_per_s), 0..20)]),
        outages: Some(Vec::from_iter(outage)),
        ..Switches::plain()
    })
}

fn with_speed(physics: ThroughputLimits) -> Options {
    Options { faults_ms: 2000, physics: Some(physics), ..Options::default() }
}
