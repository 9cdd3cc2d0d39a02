//! The stories: sequences of events that random seeds do not reach. `packmaster_sim::scenario` has their verbs.
//!
//! A new story is one `scenario!` in the file of its topic. That also makes it a test:
//! `cargo test -p packmaster-sim --test scenarios NAME`.
//!
//! The stories are outside of the library, so that a change builds quickly. Each target that includes this file first
//! defines `scenario_test!`, which says what test it makes of a story.

/// Defines a story and its test. The test runs so many seeds, which vary the timing. No seed may violate a property,
/// and at most `may_miss` seeds may miss the story's situation. `thorough` keeps a story out of the quick suite.
macro_rules! scenario {
    (
        $(#[doc = $doc:literal])*
        #[seeds($seeds:literal, may_miss = $may_miss:literal $(, $suite:ident)?)]
        fn $name:ident($setup:ident: $type:ty) $body:block
    ) => {
        $(#[doc = $doc])*
        pub fn $name($setup: $type) $body

        scenario_test!($name, $seeds, $may_miss $(, $suite)?);
    };
}

mod advice;
mod extreme_numbers;
mod false_alarms;
mod five_nodes;
mod forks;
mod full_disks;
mod idle;
mod lagging;
mod late;
mod leftovers;
mod local;
mod losses;
mod members;
mod memory;
mod new_disks;
mod oids;
mod pack_restarts;
mod pack_waits;
mod packs;
mod power;
mod quarantine;
mod queues;
mod raft_logs;
mod repeats;
mod restarts;
mod rollbacks;
mod rot;
mod snapshots;
mod sole_voter;
mod status;
mod tight_disks;
mod transfers;

use packmaster_core::mutants::Mutant;
use packmaster_sim::scenario::Story;

/// The story in which the tests look for a mutant, if random faults do not reach the situation of its rule.
#[allow(dead_code, reason = "not every target has mutants")]
pub fn story_for(mutant: Mutant) -> Option<Story> {
    use Mutant as M;
    Some(match mutant {
        M::AckBySeqOnly => forks::an_acknowledgement_of_another_history_does_not_count,
        M::CommitBeyondProved => forks::a_committed_position_does_not_cover_another_history,
        M::LostAcknowledged | M::AccusedTakesPart => {
            rollbacks::a_node_that_lacks_what_it_has_acknowledged_takes_no_part
        }
        M::CommitsDespiteMissingOnes
        | M::PackDespiteMissingCommits
        | M::MissingCommitsForgotten
        | M::AcceptedLossStopsAgain => {
            rollbacks::a_single_node_takes_no_commit_until_its_loss_is_accepted
        }
        M::MissingCommitsNotPutBack => rollbacks::a_single_node_keeps_its_record_of_missing_commits,
        M::GivenTwice => raft_logs::a_request_that_was_carried_out_does_not_go_to_the_next_leader,
        M::FarIndexBelieved => raft_logs::a_snapshot_with_an_index_far_ahead_is_not_believed,
        M::LostStillServed => local::an_idle_client_does_not_continue_after_its_commit_is_lost,
        M::SuspectCounted | M::LossForgotten => {
            losses::no_node_is_elected_while_the_last_commits_are_missing
        }
        M::OldEpochReply => five_nodes::an_acknowledgement_of_an_earlier_epoch_does_not_count,
        M::FarSeqBelieved => five_nodes::a_committed_position_far_ahead_is_not_believed,
        M::CutIdsKept => forks::a_commit_that_was_cut_off_is_stored_again,
        M::LateMismatchTaken | M::LateCutTaken => forks::a_late_common_point_cuts_nothing,
        M::AppendWhileCutting => forks::nothing_is_appended_while_a_file_is_cut,
        M::AheadBelieved => forks::a_commit_that_counts_on_lost_transactions_conflicts,
        M::FullDisksTakeCommits => full_disks::disks_that_stay_full_take_no_commits,
        M::ReserveNotSynced => full_disks::the_reserve_survives_a_power_failure,
        M::LocalToldElsewhere => local::a_commit_that_only_a_dead_master_has_is_not_acknowledged,
        M::HeldGoOnEarly | M::HeldStillAsks | M::LocalNeverCut => {
            local::a_client_that_saw_a_lost_transaction_is_told_of_the_loss
        }
        M::CutRecordKept => local::records_of_lost_transactions_are_not_served_from_the_cache,
        M::GreatestSeqOnly | M::ChainNotCompared => {
            local::an_election_prefers_the_newer_epoch_to_the_longer_file
        }
        M::FloorNotFetched => losses::an_elected_node_fetches_the_commits_that_it_lacks,
        M::UnknownBoundCounts => losses::no_node_is_elected_while_the_last_commits_are_missing,
        M::SyncNotNoted => losses::damage_to_the_last_commit_before_a_kill_is_no_torn_end,
        M::TornEndAwaitsRepair => power::three_nodes_return_with_holes_in_unsynced_commits,
        M::TornEndCutByMajority => {
            power::a_torn_end_is_not_given_up_before_every_voter_has_reported
        }
        M::NotedHoleTakenAsTorn | M::CorruptionCutAsTorn => {
            power::holes_in_a_commit_that_is_noted_as_synced_are_no_torn_end
        }
        M::ElectionEndsRecovery => power::an_elected_torn_node_recovers_until_it_has_the_floor,
        M::PartsShareSectors => power::nodes_return_with_holes_between_the_parts_of_a_commit,
        M::RaftLogMadeAnew => losses::a_node_that_has_lost_its_raft_log_does_not_vote,
        M::RaftSendsEarly => losses::a_raft_entry_is_not_acknowledged_before_it_is_durable,
        M::LeadsBeforeTermStored => sole_voter::a_sole_voter_dies_before_its_term_is_stored,
        M::BaseUnchecked => sole_voter::a_sole_voter_discards_its_wrong_base,
        M::WrongBaseForgotten => sole_voter::the_status_tells_of_a_learners_wrong_base,
        M::UnaccountedRemoved | M::UnaccountedReplaced => {
            leftovers::a_file_with_a_commit_that_no_node_has_is_set_aside
        }
        M::ImportedSealMissed => leftovers::a_file_of_an_imported_database_is_no_stranger,
        M::UnseenTailForgotten => local::a_loss_is_possible_until_the_master_returns_with_its_disk,
        M::NewDiskShowsTail => local::a_loss_stays_possible_when_the_masters_disk_is_replaced,
        M::ReportedTailInDoubt | M::ShownTailInDoubt => {
            local::no_loss_is_possible_if_the_master_has_shown_its_file
        }
        M::AnyPieceIsProgress => {
            transfers::uploads_at_the_master_give_no_time_to_a_commit_at_a_slave
        }
        M::AnyCommitIsProgress => {
            transfers::uploads_give_no_time_to_an_earlier_commit_at_the_same_node
        }
        M::AnyBacklogIsProgress => {
            transfers::uploads_give_no_time_to_an_earlier_commit_at_the_same_proxy
        }
        M::PartsAreNoProgress | M::SyncHiddenByQueue => {
            transfers::a_slave_that_writes_a_long_commit_is_not_dropped
        }
        M::WritingVoterDropped => transfers::an_election_does_not_drop_a_slave_that_writes,
        M::StaleLinkFollowed => leftovers::a_link_that_was_put_back_is_corrected,
        M::HeartbeatUnclamped => extreme_numbers::extreme_numbers_in_heartbeats_overflow_nothing,
        M::WholeHistoryRepeated => new_disks::a_disk_that_waits_for_its_admission_costs_little,
        M::GoneMasterStillAsked => repeats::nothing_is_repeated_to_a_master_that_is_gone,
        M::LeftClientsWait => repeats::no_link_is_probed_for_a_client_that_has_left,
        M::RestartForgetsGoal => lagging::a_restart_of_all_nodes_does_not_hide_a_lag,
        M::LoneMasterIsCurrent => lagging::a_master_that_was_cut_off_for_long_is_not_ready,
        M::PiecesProveDisk => lagging::a_fast_link_does_not_hide_a_slow_disk,
        M::SmallGapNeedsNoTime => lagging::a_promote_waits_for_a_small_gap_on_a_slow_link,
        M::StopOutlivesDisk => new_disks::a_new_disk_in_place_of_a_full_one_is_admitted,
        M::LaterMemberUnnamed => new_disks::a_new_disk_refers_to_a_member_that_it_does_not_know,
        M::DamagedBaseRelisted | M::RepairedBaseUnlisted => {
            rot::a_damaged_base_is_listed_again_only_after_its_repair
        }
        M::RecoveryAwaitsAppend => idle::a_node_that_has_caught_up_during_an_election_recovers,
        M::BlockingAllUnadvised => {
            advice::the_advice_ends_durability_all_if_that_blocks_an_election
        }
        M::AckBeforePromise => late::a_slave_acknowledges_nothing_before_its_promise_is_durable,
        M::ProvedByTimeAlone => late::a_node_that_starts_cut_off_takes_no_part,
        M::SettingsAppliedInPart => late::a_late_file_of_settings_changes_none_of_them,
        M::LateSettingTaken => late::a_late_setting_does_not_undo_a_newer_one,
        M::CutLeftOut => forks::nothing_of_a_long_commit_stays_after_its_cut,
        M::WrongBuilderStays => packs::a_master_that_finds_its_base_wrong_hands_over,
        M::AllTakesCommitsWithMost => status::durability_all_takes_no_commits_without_a_voter,
        M::NeededVoterLeaves => members::a_needed_voter_stays_until_the_absent_one_is_removed,
        M::VoterLeavesStragglers => members::a_needed_voter_stays_while_another_one_is_not_in_sync,
        M::CutOffNodeJudges => {
            status::a_node_that_is_cut_off_does_not_deny_the_commits_of_the_others
        }
        M::StalledSlaveDeniesCommits => {
            status::slaves_that_miss_only_heartbeats_do_not_deny_commits
        }
        M::AnyPeersVotersElect => members::a_started_node_votes_if_one_peer_needs_it,
        M::LearnersVotersCount => {
            members::an_outdated_learner_does_not_end_the_wait_for_the_raft_log
        }
        M::LeavesUnknown => members::the_last_voter_may_lose_its_power_when_the_other_one_has_left,
        // Two rules protect against that seal. The first of these mutants breaks one, the second both.
        M::PackIdentityNotChecked | M::LateSealBuilt => {
            packs::a_cancelled_packs_late_seal_is_refused
        }
        M::FinishedBaseBuiltAgain | M::ReadinessOutlivesProcess => {
            pack_restarts::a_restarted_node_uses_the_base_that_it_has_built
        }
        M::UnownedFileStays => pack_restarts::a_builder_removes_the_file_of_an_interrupted_pack,
        M::SwitchDoesNotWait => pack_restarts::a_switch_waits_for_the_nodes_that_are_ready,
        M::AwaitedRebaseThrottled => pack_restarts::a_rebase_that_commits_wait_for_is_not_throttled,
        M::GarbageReplayed => pack_restarts::a_node_that_has_missed_much_garbage_fetches_the_base,
        M::RestartsMultiply => pack_waits::a_pack_that_starts_again_takes_no_longer,
        M::LowRateMultiplies => pack_waits::a_low_rate_does_not_multiply_the_work,
        M::MarkRepeatsInVain => pack_waits::a_mark_waits_for_a_slow_commit,
        M::PacksStarveMembers => pack_waits::packs_that_follow_each_other_do_not_starve_a_join,
        M::LostBaseAwaited => packs::a_restore_ends_when_no_node_offers_its_base,
        M::RestoreBuiltOnce => packs::the_only_builder_of_a_restore_notices_its_wrong_base,
        M::RemovedNotRefused => packs::a_link_to_a_removed_object_is_refused,
        M::DeadReferredTo => packs::a_link_to_garbage_is_refused_once_the_pack_is_sealed,
        M::ConflictForgotten => packs::a_refused_link_stays_refused_after_the_pack_is_cancelled,
        M::PackSurvivesElection => packs::an_election_cancels_a_sealed_pack,
        M::MarkedBeforeWatch => packs::the_mark_waits_for_a_link_that_is_not_committed_yet,
        M::MarkNotRechecked => packs::a_link_during_the_mark_extends_it,
        M::SuspectTakes | M::SuspectConfirms => {
            quarantine::a_quarantined_node_does_not_answer_its_master
        }
        M::QuarantinedMasterGoesOn => quarantine::a_quarantined_master_commits_nothing,
        M::AmnesiaForgotten => quarantine::a_quarantine_outlives_a_restart,
        M::LeadGivenToAnyVoter => members::a_leaving_leader_hands_over_to_a_voter_that_has_the_log,
        M::ResentWithoutEnd | M::SuspectsSentTogether => memory::a_commit_kills_only_a_few_masters,
        M::ResentForNobody => memory::a_commit_kills_no_further_master_when_its_client_has_left,
        M::OnlyOwnMemoryCounts => memory::a_commit_must_fit_the_smallest_voter,
        M::DiskQueueUnbounded => queues::commits_wait_for_the_masters_slow_disk,
        M::DiskBatchUnbounded => queues::a_long_commit_on_a_slow_disk_causes_no_election,
        M::DiskStuckByClock => queues::a_disk_gets_more_time_while_much_waits_for_it,
        M::HeldCommitsUnbounded => queues::the_master_keeps_only_some_of_the_commits_that_wait,
        M::SlowMasterStays | M::HandoverBackAndForth => queues::a_slow_master_hands_over_once,
        M::HandoverToEqualDisk => queues::a_master_stays_if_all_disks_are_slow,
        M::HandoverUnderLocal | M::HandoverDuringPack | M::HandoverDuringPause => {
            queues::a_slow_master_stays_while_an_election_would_do_harm
        }
        M::WindowIgnoresMemory => queues::a_slow_slave_gets_only_what_fits_its_memory,
        M::RoomNotAwaited => memory::long_commits_take_turns_and_a_short_one_passes_them,
        M::RoomWaitBeforeTurnUntold => {
            memory::a_turn_at_a_new_master_ends_if_its_client_waits_for_room
        }
        M::RoomKeptForLostSender => memory::a_sender_that_has_died_keeps_no_room,
        M::AgainIsTold => repeats::a_question_about_a_commit_waits_for_all_voters,
        M::SentForEachAnswer => repeats::a_lost_commit_is_sent_again_only_once,
        M::TransferCountsAsWait => transfers::a_commit_crosses_the_slow_uplink_of_a_proxy_once,
        M::RelayedUploadNotReported => {
            transfers::a_proxy_stays_with_a_slave_that_passes_its_commit_on_slowly
        }
        M::SentThroughEachNode => {
            transfers::a_proxy_that_loses_its_node_does_not_repeat_a_large_commit
        }
        M::StoringNotReported | M::WaitMaxEndsTransfer => {
            transfers::a_client_waits_while_its_commit_reaches_the_slaves
        }
        M::ProxyReachIgnored => idle::a_proxy_behind_a_firewall_survives_no_failure,
        M::ProxyStaysWithLaggard => lagging::a_proxy_does_not_return_to_a_node_that_lags,
        M::FetchTimesOutByClock => transfers::a_node_does_not_ask_again_for_what_is_arriving,
        M::HelloNotRepeated => transfers::a_slave_catches_up_as_soon_as_it_reaches_its_master,
        M::HeardTwice => repeats::a_refused_request_for_a_pack_stays_refused,
        M::BadBaseServed => restarts::a_damaged_base_is_repaired_before_it_is_read,
        M::LogNotAwaited => restarts::a_started_node_accepts_nothing_before_it_has_the_raft_log,
        M::GoneStillReported => restarts::a_master_that_stops_at_its_report_is_asked_again,
        M::UnmarkedFileAwaited | M::LargeLiveDataAwaited => {
            tight_disks::no_commit_waits_on_a_disk_without_garbage
        }
        M::QuarterRoomTaken | M::FindingHoldsForEver | M::AwaitedJobThrottled => {
            tight_disks::unreachable_objects_leave_the_room_for_a_pack
        }
        M::LastRoomTakenUnmarked => {
            tight_disks::a_large_deletion_is_noticed_before_the_last_room_is_gone
        }
        M::MarkPauseNeverGrows => tight_disks::marks_become_rare_and_still_find_orphaned_data,
        M::MasterWithoutRoomBuilds => tight_disks::a_shared_disk_with_room_for_two_bases_is_packed,
        M::PackPauseNeverGrows | M::PauseOutlastsNewRoom => {
            tight_disks::failing_packs_become_rare_until_the_disk_grows
        }
        M::RoomHandoverNotCounted => tight_disks::handovers_that_gain_no_room_become_rare,
        M::OlderFileKeptOnFullDisk => tight_disks::an_older_file_goes_when_a_write_finds_no_space,
        M::BaseKeptOnFullDisk => tight_disks::an_unfinished_base_goes_when_a_write_finds_no_space,
        M::IndexAheadOfReaders => snapshots::a_snapshot_outlives_the_next_saved_index,
        M::LateCancelTaken => packs::a_late_cancel_spares_the_next_pack,
        M::MendUnjudged => restarts::wrong_bytes_from_a_peer_repair_nothing,
        M::KeptOidReused | M::ReloadForgetsBeginnings => {
            oids::a_kept_object_keeps_its_oid_through_a_reload_and_a_promote
        }
        M::UnseenPacksRemovedNothing => {
            oids::a_kept_object_keeps_its_oid_if_the_nodes_forget_their_packs
        }
        M::RestoreRemovedOnlySeenOids => {
            oids::a_restore_holds_back_an_oid_that_the_slaves_never_saw
        }
        M::MissingUnconfirmed => oids::an_acknowledged_object_is_not_missing_at_a_slave,
        M::OidsBeforeRaft => oids::a_new_master_spares_the_oids_of_a_node_that_is_cut_off,
        M::ReusedOidsStayConnected => oids::a_restore_that_takes_an_oid_back_disconnects_clients,
        M::RevivedOidOverwritten => oids::an_unused_oid_does_not_overwrite_a_restored_object,
        M::ServedTooEarly => restarts::a_started_node_shows_nothing_that_it_will_cut_off,
        M::ToldWhenInFlight => repeats::a_question_about_a_commit_waits_for_all_voters,
        _ => return None,
    })
}
