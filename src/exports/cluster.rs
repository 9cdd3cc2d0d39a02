//! The released paths of the core that are about the cluster and its clients.

pub mod admin {
    pub use packmaster_core::admin::{
        data_reply, done_reply, history_reply, refusal, rfc3339, status_reply,
    };
    pub mod advice {
        pub use packmaster_core::admin::advice::{
            Advice, NodeLocation as At, NodeLocation, advice,
            recreate_cluster_command as begin_anew,
        };
    }
    pub mod authority {
        pub use packmaster_core::admin::status::authority::{
            AuthorityStatus, CA_DIRECTORY_NAME as DIRECTORY, CONFIG_FILE_NAME as CONFIGURATION,
            predates_ca_key_sharing as lacks_ledger, running_holders,
        };
    }
    pub mod backups {
        pub use packmaster_core::admin::status::backups::{ArchiveStatus, Backups};
    }
    pub mod certificate {
        pub use packmaster_core::admin::status::certificate::{
            EXPIRES_SOON_DAYS, days_left, expiry_text,
        };
    }
    pub mod config {
        pub use packmaster_core::admin::listings::config::{
            ConfigListing, ConfigListing as Shown, Setting, display_value as readable, show,
        };
    }
    pub mod dispatch {
        pub use packmaster_core::admin::dispatch::{
            AdminHandlerKind, handler_of, sanitize_reason as make_printable,
        };
    }
    pub mod durability {
        pub use packmaster_core::admin::status::durability::{DurabilityStatus, LossStatus};
    }
    pub mod events {
        pub use packmaster_core::admin::events::{
            Event, EventDetector, EventDetector as Events, EventKind,
        };
    }
    pub mod generations {
        pub use packmaster_core::admin::listings::generations::{
            GenerationFile, GenerationFile as Kept, GenerationListing,
            GenerationListing as Generations, NodeGenerations, RetainedFiles as HeldBack,
            RetainedFiles, files_kept_for_lagging_members as held_back,
            generation_listing as generations,
        };
    }
    pub mod glance {
        pub use packmaster_core::admin::render::glance::{COLUMNS, recent_latency_ms, row};

        pub use crate::exports::status_text::headline;
    }
    pub mod history {
        pub use packmaster_core::admin::listings::history::{
            Decision, DecisionNotFoundError, DecisionNotFoundError as NoDecision, History, history,
        };
        pub use packmaster_core::admin::model::sentences::without_pack_id;
    }
    pub mod maintenance {
        pub use packmaster_core::admin::status::maintenance::{
            DueTime as Due, DueTime, MaintenanceStatus, PausedNode,
            ScheduledPromoteStatus as Scheduled, ScheduledPromoteStatus,
            rfc3339_whole_seconds as clock_time,
        };
    }
    pub mod model {
        pub use packmaster_core::admin::model::{
            Addresses, CertificateStatus, CorruptionStatus, CorruptionStatus as RotStatus,
            DamageExaminationStatus as Content, DamageExaminationStatus, DiskStatus,
            ElectionPhaseStatus, ElectionPhaseStatus as Phase, GenerationStatus, IfMasterDied, Lag,
            LastRebase, MissingFilesStatus as FilesStatus, MissingFilesStatus,
            NEW_DISK_STATE as NEW_DISK, NodeAnomalyStatus as Disbelieved, NodeAnomalyStatus,
            NodePackProgress, NodePackProgress as PackNode, NodeStatus, PackStatus,
            PassedOverCandidate as Loser, PassedOverCandidate, PromoteStatus, RebaseMethodStatus,
            RebaseStatus, RunningRebaseStatus as RebaseNow, RunningRebaseStatus,
            STARTING_REFUSAL as STARTING, ScrubStatus, Status, SupportedVersions as Formats,
            SupportedVersions, UnrepairedBlocks as Unrepaired, UnrepairedBlocks, Verdict,
            VerifiedPosition as Verified, VerifiedPosition,
        };
    }
    pub mod proxies {
        pub use packmaster_core::admin::status::proxies::{
            ProxiesStatus, ProxyCertificate, ProxyStatus, clients,
        };
    }
    pub mod readiness {
        pub use packmaster_core::admin::status::readiness::{
            IsolationReason as Isolation, IsolationReason, Judgement, ReadinessFailure,
            ReadinessFailure as Unavailable, ReadinessInputs as Readiness, ReadinessInputs,
            check_is_slave as is_slave, check_own_health as is_sound, is_master, is_ready,
        };
    }
    pub mod render {
        pub use packmaster_core::admin::render::{
            bytes, check_code, explain_decision as explain, format_ms_whole as seconds, history,
            members, milliseconds, one_line_status as line, pack_line, pack_nodes_line,
            pack_progress_table as pack_nodes, plain_table, render_generations as generations,
            shorten,
        };

        pub use crate::exports::status_text::{details, short_status, status};
    }
    pub mod secrets {
        pub use packmaster_core::admin::render::secrets::{
            HOOK_TABLE_NAME as HOOKS, LEFT_OUT, NON_SECRET_KEYS as PUBLIC,
            redact_set_argument as public_override,
        };
    }
    pub mod shell {
        pub use packmaster_core::admin::render::shell::{printable, quoted};
    }
    pub mod status {
        pub use packmaster_core::admin::status::status;
    }
    pub mod testing {
        pub use packmaster_core::admin::testing::view;
    }
    pub mod top {
        pub use packmaster_core::admin::listings::top::{
            ActivityCounts, ActivityCounts as Counts, COUNT_MS_MAX, NodeActivityReport,
            NodeActivityReport as NodeTop, ROWS_MAX, TopClient, TopObject, class_of,
        };
    }
    pub mod view {
        pub use packmaster_core::admin::view::{ClusterView, LastBeat};
    }
    pub mod words {
        pub use packmaster_core::admin::model::sentences::CERTIFICATE_REFUSED;
        pub use packmaster_core::admin::model::words::NodeRole;
    }
    pub mod wrap {
        pub use packmaster_core::admin::render::wrap::{
            example, indented, labelled, paragraph, split_advice,
        };

        pub use crate::exports::status_text::advice;
    }
}

pub mod control {
    pub use packmaster_core::control::{
        ARCHIVE, ARCHIVE_RECIPIENT, ARCHIVE_URL, COMMAND_LEVEL, DecisionKind, ELECTION_REFUSALS,
        ElectionPhase, ElectionPhase as Phase, GenerationRecord, INSTALL_NEWER, MEMBERS_MAX,
        Mastership, Member, MemberConfig as Configured, MemberConfig, PROVISIONAL_ID_MIN, Reason,
        Refusal, Role, Settings, State, StateError, VOTES_MIN, check_name, check_setting, command,
        disk_uuid_after_rescue as disk_of, is_successor,
    };
}

pub mod delays {
    pub use packmaster_core::delays::{
        ARCHIVE_FAILED_MS, ARCHIVER_PATIENCE_MS, ASK_AGAIN_MS, ASK_HOLDER_AGAIN_MS,
        ASK_OPENING_AGAIN_MS, BUILDER_PATIENCE_MS, BUSY_PULSE_EVERY_MS, CAMPAIGN_STEP_MS,
        COMMIT_INDEX_WAIT_MS, COMMIT_NOTICE_DELAY_US as ANNOUNCE_US,
        COMMIT_TURN_WAIT_MS as RESERVATION_WAIT_MS, COMPLAIN_EVERY_MS, CONFIRM_COPY_MS,
        CONFLICT_SHOWN_MS, CONTENTION_MS, CONTROLLER_EVERY_US,
        CREATE_CLUSTER_AFTER_MS as FOUND_AFTER_MS, CUT_OFF_MS, DAMAGE_RETURNS_MS,
        DAMAGED_MASTER_PATIENCE_MS, DAMAGED_TAIL_PATIENCE_MS, DISK_STUCK_MS, DRAIN_AGAIN_MS,
        EXAMINE_AGAIN_MS, EXAMINE_AGAIN_MS_MAX, FENCE_AGAIN_MS,
        FILE_CHECK_EVERY_MS as NAMES_EVERY_MS, FIRST_ROOT_WAIT_MS, FORWARD_AGAIN_MS,
        FREE_SPACE_EVERY_MS, HANDOVER_PATIENCE_MS, HEARTBEAT_GAP_US_MIN as BEAT_SOON_US,
        HOLD_COMMITS_AGAIN_MS, HOLD_COMMITS_MS, IDLE_MS, INDEX_EVERY_MS, INDEX_WITHDRAW_AGAIN_MS,
        INDEX_WITHDRAWN_AFTER_MS, LEADER_HANDOVER_AGAIN_MS as LEAD_FOR_STALE_MS, LEADER_WAIT_MS,
        LENDER_BUSY_MS, LINK_SILENT_MS, LIST_AGAIN_MS, LIST_PATIENCE_MS, LOAD_AGAIN_MS,
        LOG_MISSING_FILE_EVERY_MS as SAY_AGAIN_MS, LOSS_AGAIN_MS, NEWCOMER_MS, NODE_AVOIDED_MS,
        NODE_BETTER_MS, NODE_SILENT_MS, NODE_STUCK_MS, NODE_UNFIT_MS, NOTE_SYNCED_MS,
        OID_BLOCK_AFTER_MS, OLD_FILES_EVERY_MS, OLDER_EPOCH_MS, OPENING_PATIENCE_MS,
        PACK_TURN_AGAIN_MS, PING_EVERY_MS, PROBE_PAUSE_MS, PROBE_RETRY_MS,
        PROCESS_REPORT_EVERY_MS as PROCESS_EVERY_MS, PROMPT_MS, PROPOSE_AGAIN_MS,
        PROXY_PREFERS_MASTER_MS as WRITING_MS, PULSE_EVERY_MS, REBASE_AGAIN_MS,
        RECHAIN_SYNC_EVERY_US as FOLLOW_BATCH_US, RECONSTRUCT_AFTER_MS as RESTORE_AFTER_MS,
        RECONSTRUCT_AGAIN_MS_MAX as RESTORE_AGAIN_MS_MAX, RECOVER_ELECTION_EVERY_MS, REGISTER_MS,
        REGISTER_MS_MAX, REMEMBERED_CLUSTER_MS, REPAIR_AGAIN_MS, REPAIR_AGAIN_MS_MAX,
        REPAIR_BEFORE_REPORT_MS, REPAIR_PEER_TIMEOUT_MS as LENDER_PATIENCE_MS, REPAIR_SOON_MS,
        REPORT_EVERY_MS, REQUEST_FORGOTTEN_MS, RESERVATION_MS, ROOT_HOLDER_SILENT_MS,
        RetryTimer as Retry, RetryTimer, SCHEDULE_MISSED_MS, SCRUB_AGAIN_MS, SLAVE_STALLED_MS,
        SOURCE_PATIENCE_MS, SOURCE_PATIENCE_MS_MAX, SOURCE_PROBE_AGAIN_MS, SOURCE_REFUSED_MS,
        SOURCE_REFUSED_MS_MAX, STALL_MS, STALL_MS_MAX, STARVING_MS, STOP_PATIENCE_MS, STRAY_MS,
        SWITCH_MS, SWITCH_PATIENCE_MS, TAIL_FETCH_PATIENCE_MS, VIEW_VALID_MS, VOTER_AGAIN_MS,
        YIELD_AGAIN_MS,
    };

    /// Has no effect: the disk sets the pace of re-chaining.
    pub const FOLLOW_EVERY_US: u64 = 2000;
}

pub mod durus {
    pub use packmaster_core::durus::{
        BLOCK_OIDS_MAX, COMMAND_MAX, CloseReason, INVALIDATIONS_AT_ONCE, LARGE_COMMIT_BYTES,
        LimitUnit, LimitUnit as Unit, Limits, ListenerPolicy as Access, ListenerPolicy,
        TRANSACTION_BYTES_MOST, WAIT_MAX,
    };
    pub mod wire {
        pub use packmaster_core::durus::wire::{
            Command, INVALID, KEY_ERROR, OKAY, PROTOCOL_VERSION, RECORD_HEADER_BYTES,
            encode_more_oids as more_oids, encode_new_oids as new_oids, invalid_oids,
            put_record_header, split_records, take_command, take_commit_data,
        };
    }
}

pub mod milestones {
    pub use packmaster_core::milestones::{
        ConflictCause as Conflict, ConflictCause, DecisionMilestone as Decided, DecisionMilestone,
        DurusCommandKind as Command, DurusCommandKind, Milestone, WholeFilePassKind as Pass,
        WholeFilePassKind, drain_milestones as take, set_file_pass_watcher as watch_passes,
        start_collecting as listen,
    };
}

pub mod mutants {
    #[cfg(debug_assertions)]
    pub use packmaster_core::mutants::released::with;
    pub use packmaster_core::mutants::released::{Mutant, broken};
}

pub mod raft {
    pub use packmaster_core::raft::{
        BUSY, Driver, OpenedLogContent, OpenedLogContent as Recovered, RaftLog, RaftLogError,
        asks_for_vote,
    };
    pub mod convert {
        pub use packmaster_core::raft::convert::{
            MessageError, conf_state, message_from_raft, message_to_raft,
            non_joint_conf_state as plain_members,
        };
    }
}

pub mod recorder {
    pub use packmaster_core::recorder::{
        Outcome, Recorder, Recording, RecordingHeader as Head, RecordingHeader, ReplayError,
        Replayed, StepDescription as Shown, StepDescription, assemble_file as file, describe_task,
        recorded,
    };
}

pub mod replication {
    pub mod quorum {
        pub use packmaster_core::replication::quorum::{DURABILITIES, Durability, majority};
    }
    pub mod transfer {
        pub use packmaster_core::replication::transfer::{
            TransferSettings as Pacing, TransferSettings,
        };
    }
    pub mod wire {
        pub use packmaster_core::replication::wire::Position;
    }
}

pub mod types {
    pub use packmaster_core::types::{
        BlockRoot, BootId, Chain, CommitId, ConnId, Epoch, Generation, LinkId, NodeId, Now, Oid,
        PackId, Seq, Tip, bytes_text, parse_bytes,
    };
}

pub mod work {
    pub use packmaster_core::work::{
        StepCostCounters, StepCostCounters as Work, take_step_cost as take,
    };
}
