//! The exported enums of 0.8.0, and its structs that a program can build with a literal, as exhaustive patterns.
//!
//! If this file does not compile, a released type has gained or lost a field or a variant, and programs that use the
//! library break in the same way. Do not change the lists: put what is new into a type that is not exported.
//!
//! One name of a type is enough. Generated messages and `non_exhaustive` types may grow.

// Nothing reads the fields, and the macros do not know which types have a lifetime.
#![allow(unused_variables, elided_lifetimes_in_paths)]

use packmaster::*;

macro_rules! structs {
    ($($pattern:pat_param,)*) => {$(
        const _: () = {
            let _ = |$pattern: &_| ();
        };
    )*};
}

macro_rules! enums {
    ($($($name:ident)::+ { $($variant:ident $({ $($field:ident),* })? $(( $($unnamed:tt)* ))?),* };)*) => {$(
        const _: () = {
            use packmaster::$($name)::+ as Released;
            let _ = |value: &Released| match value {
                $(Released::$variant $({ $($field),* })? $(( $($unnamed)* ))? => (),)*
            };
        };
    )*};
}

structs! {
    admin::advice::At { name, host, peer, process },
    admin::authority::AuthorityStatus { fingerprint, holders, not_trusting, not_certified, changing, inaccessible },
    admin::backups::ArchiveStatus {
        url, node, every_seconds, seq, behind_seconds, reaches_back_to, verified, verified_seconds_ago, error, fault,
        gap
    },
    admin::backups::Backups { archive, last_backup, last_backup_seconds_ago },
    admin::config::Setting { name, value, default, is_default, kind, unit, help },
    admin::config::Shown { version, cluster, settings },
    admin::durability::DurabilityStatus {
        permits, only_on_master, only_on_master_ms, waits_for, waits_ms, lost_transactions, losses
    },
    admin::durability::LossStatus { node, epoch, transactions, after_seq, to_seq, kept, at },
    admin::events::Event { id, event, state, node, text, time, cluster, seen_by, master, epoch, problem },
    admin::generations::Generations { version, cluster, nodes, held_back_by },
    admin::generations::HeldBack { by, generations, bytes },
    admin::generations::Kept { number, base_hash, cut_seq, since, bytes, why },
    admin::generations::NodeGenerations { name, answering, generations, deleted_for_space },
    admin::history::Decision { number, time, epoch, what, why, asked_by, node, clients_waited_ms, raft_index },
    admin::history::History { version, cluster, decisions },
    admin::maintenance::Due { time, seconds_left },
    admin::maintenance::MaintenanceStatus { pause_until, paused, drained, promote },
    admin::maintenance::PausedNode { node, until },
    admin::maintenance::Scheduled { node, at, asked_by },
    admin::model::Addresses { durus, peer, http },
    admin::model::CertificateStatus {
        expires, expires_seconds, days_left, file, wrong, unused, limited_by, name, serial, disk_id
    },
    admin::model::Disbelieved { seen_by, kind, what, seconds_ago, times },
    admin::model::DiskStatus { file_bytes, free_bytes, garbage_bytes, pack_needs_bytes },
    admin::model::FilesStatus { restored, nameless, failed },
    admin::model::Formats { protocol_oldest, protocol_newest, directory },
    admin::model::GenerationStatus { number, base_hash, cut_seq, since },
    admin::model::IfMasterDied { winner, transactions_at_risk, others },
    admin::model::Lag { transactions, bytes, seconds },
    admin::model::LastRebase { method, rung, generation, wire_bytes, seconds },
    admin::model::Loser { name, why },
    admin::model::NodePackProgress { name, phase, percent, done_bytes, total_bytes, bytes_per_s, seconds_left },
    admin::model::NodeStatus {
        name, role, state, epoch, generation, seq, offset, chain, tip_epoch, durable_seq, committed_seq, lag, verified,
        scrub, eligible, why_not, raft, clients, commit_latency_ms, commit_latency_age_ms, disk, seen_ms_ago, version,
        formats, addresses, answering, in_step, written_seq, priority, quarantined, suspect, failing, stopped,
        fetched_bytes, repair_bytes, rebase, rebases, odd_build, disbelieved, rot, files, data_dir, id, disk_id,
        raft_voter, has_no_votes, may_be_master, tip_time, certificate, duplicate_address, can_use_archive
    },
    admin::model::PackNode { name, phase, percent, done_bytes, total_bytes, bytes_per_s, seconds_left },
    admin::model::PackStatus {
        generation, phase, since, asked_by, pack_seq, cut_seq, dead_objects, base_hash, base_bytes, nodes
    },
    admin::model::PromoteStatus { id, node, asked_by, lacks_bytes, called_off },
    admin::model::RebaseMethodStatus { finished, wire_bytes },
    admin::model::RebaseNow {
        method, rung, generation, doing, bytes, total_bytes, share, bytes_per_second, seconds_left
    },
    admin::model::RebaseStatus { local, tail, base, reused_bytes, refused_bytes, given_bytes, last, now },
    admin::model::RotStatus { found_blocks, repaired_blocks, vouched_blocks, unrepaired },
    admin::model::ScrubStatus { running, percent, found },
    admin::model::Status {
        version, cluster, verdict, summary, survives_failures, epoch, generation, master, raft_leader, durability,
        durability_now, paused, maintenance, pack, pack_again, promote, if_master_died, held_back, nodes, proxies, next,
        answered_by, readiness, phase, decisions, cluster_id, broken_links, command_level, authority, backups,
        restoring, problems
    },
    admin::model::Unrepaired { generation, offset, blocks, why, waits_for, content },
    admin::model::Verified { seq, at, seconds_ago },
    admin::proxies::ProxiesStatus { connected, silent, of_other_cluster },
    admin::proxies::ProxyCertificate { name, expires_seconds, days_left },
    admin::proxies::ProxyStatus { name, node, clients, certificate },
    admin::readiness::Readiness { isolation, switching },
    admin::top::Counts { commits, conflicts, loads },
    admin::top::NodeTop { node, seconds, connected, total, clients, objects },
    admin::top::TopClient { connection, from, counts, written_bytes },
    admin::top::TopObject { oid, class, counts },
    admin::view::ClusterView {
        cluster, own, durability, state, heard, refused, accepting, other_disks, believe_to_be_alone,
        members_with_other_ca, certs_before_restart, own_disk_is_strange, newcomers, later_members, moved, duplicate_addresses,
        raft_leader, silence_ms, beat_ms, now_wall_us
    },
    admin::view::LastBeat { beat, age_ms },
    config::Allow { durus, peer, http },
    config::ByteSize(_),
    config::Config {
        cluster, node, data, import, keep_generations, listen, listeners, http, ctl, tls, members, join, hooks, timing,
        limits, log
    },
    config::Hook { name, on, action, timeout, retries },
    config::Host { hosts, fstab, mounts },
    config::HostSocket { path, roles },
    config::Http { open, administrators, tls },
    config::Limits {
        clients, peer_queue_bytes_max, fetch_bytes_per_s_max, recording_bytes_max, record_cache_bytes_max
    },
    config::Listen { durus, peer, http, unix, allow },
    config::Listener { address, allow, access, clients_max, tls },
    config::Log { level, format, file, otlp },
    config::Member { id, name, durus, peer, http, priority, may_be_master, role },
    config::OneOrMore(_),
    config::Otlp { endpoint, commits_one_in },
    config::ProxyConfig {
        nodes, members_file, cluster, name, cache_bytes_max, drain, max_staleness, snapshot_age_limit, busy_poll_us,
        durus, listeners, unix, allow, http, tls, limits, log
    },
    config::RawAllow { durus, peer, http },
    config::RawConfig {
        cluster, node, data, join, advertise, role, import, durability, keep_generations, listen, listener, http, ctl,
        tls, member, hook, timing, limits, log
    },
    config::RawCtl { socket, viewers, operators, admins },
    config::RawHook { on, command, url, timeout, retries },
    config::RawHttp { open, administrators, tls },
    config::RawLimits {
        clients_max, transaction_bytes_max, objects_per_transaction_max, record_bytes_max, bulk_oids_max,
        session_bytes_max, clients_bytes_max, input_buffered_bytes_max, commits_waiting_bytes_max, unused_oids_max,
        command_max, command_bytes_per_s_min, wait_max, allow_quit, peer_queue_bytes_max, fetch_bytes_per_s_max,
        recording_bytes_max, record_cache_bytes_max
    },
    config::RawListen { durus, peer, http, unix, allow },
    config::RawListener { address, allow, read_only, tls, limits },
    config::RawListenerLimits { clients_max, transaction_bytes_max, bulk_oids_max },
    config::RawLog { level, format, file, otlp_endpoint, otlp_commits_one_in },
    config::RawMember { id, name, durus, peer, http, priority, may_be_master, role },
    config::RawProxy {
        nodes, members_file, cluster, name, cache, drain, max_staleness, snapshot_age_limit, busy_poll_us, listen,
        listener, http, tls, limits, log
    },
    config::RawTiming { beat_ms, silence_ms, raft_tick_ms, raft_election_ticks, open_timeout_ms, busy_poll_us },
    config::RawTls { mode, ca, cert, key },
    config::RawUnix { owner, group, umask },
    config::Span(_),
    config::UnixSockets { owner, group, umask },
    control::Configured { name, durus, peer, http, priority, may_be_master },
    control::GenerationRecord { number, base_hash, pack_seq, cut_seq, cut_chain, since_wall_us, block_root },
    control::Mastership { epoch, master, boot, voters, generation, floor, floor_holder, why, reported },
    control::Member { id, name, disk_uuid, durus, peer, http, role, priority, may_be_master, moved, configured },
    control::Refusal(_),
    control::Settings {
        garbage_share, pack_bytes, hours, min_distance_ms, builders, hand_over, rate, keep_generations, keep_age_us,
        keep_bytes, scrub_every_ms, scrub_rate, replace_after_ms, durability, turn_ms_max, archive_url,
        archive_every_ms, archive_recipients, archive_keep_us
    },
    disk::last::Last { epoch, seq, time_us, len, chain },
    durus::Access { read_only, transaction_bytes_max, bulk_oids_max },
    durus::Limits {
        clients_max, transaction_bytes_max, objects_per_transaction_max, record_bytes_max, bulk_oids_max,
        session_bytes_max, clients_bytes_max, input_buffered_bytes_max, commits_waiting_bytes_max, unused_oids_max,
        command_max_ms, command_bytes_per_s_min, wait_max_ms, allow_quit
    },
    enrolment::findable::Found { cluster, address },
    enrolment::home::EnrolmentMetadata {
        invitation, cluster_id, nodes, own_address, is_joining, is_private, original, pack_bytes, settings
    },
    enrolment::home::Note {
        invitation, cluster_id, nodes, own_address, is_joining, is_private, original, pack_bytes, settings
    },
    enrolment::issuer::Invited { token, name, role, expires, address },
    enrolment::ledger::Listed { name, role, state, expires, asked_by },
    milestones::Decided { number, wall_us, epoch, what, why, asked_by, node, clients_waited_us, reason },
    node::clients::Closing { reason, limit },
    node::core::Setup {
        id, boot, disk_uuid, born, cluster, version, command_level, process, members, me, timing, limits,
        found_after_ms, keep_generations, block_bytes, fetch_bytes, sent_again_bytes_max, follow_bytes, index_bytes_min,
        index_every_ms, record_cache_bytes, invalidations_at_once, large_commit_bytes, fetch_bytes_per_s_max, pacing,
        kept, disk, log
    },
    node::core::Timing {
        beat_ms, silence_ms, silence_adapts_after_ms, stall_ms, raft_tick_ms, raft_election_ticks, open_timeout_ms,
        opening_bytes_per_s_min, disk_bytes_per_s_min, promote_patience_ms, report_grace_ms, straggler_ms,
        pack_again_ms, pack_failed_ms, pack_gain_bytes_min, proxy_forgotten_ms, raft_compact_every, reports_times
    },
    node::hello::Me { cluster, node, name, boot, disk_uuid, agreed, tokens, last_node, origin, moved, member },
    node::identity::Known { disk_uuid, born, mended },
    node::links::Wiring { me, guard, to_core, limits, queued_bytes_max, stop, log, runtime },
    node::listener::PeerPort {
        book, me, guard, to_core, gateway, bells, log, stop, current, refusals, handshakes, admission, proxies, quota
    },
    node::prepare::Prepared { disk, known, founders, lock, imported },
    node::rescue::Rescued { cluster, node, members, wall_us },
    node::server::Exit { reason, failed, again, is_durable },
    node::server::Parts { config, limits, admission, passed, me, guard, disk, raft_log, pages, clock, observer, log },
    node::versions::Protocols { oldest, newest },
    pack::Built { generation, base_hash, base_len, blocks, tip, removed },
    pack::Judged { right, rot, vouched, unvouched },
    pack::Past { state, cut, time_us },
    pack::Rates { jobs, scrub },
    pack::blocks::Checked { file, have },
    pack::layout::Laid { gaps, unknown },
    proxy::LocalProxyStatus { pid, is_ready, text },
    proxy::core::CacheStatus { objects, bytes, bytes_max, hits, misses },
    proxy::core::FullStatus { status, syncs },
    proxy::core::NodeStatus { address, learned, name, state, followed, master, round_trip_us, error },
    proxy::core::Setup {
        id, name, nodes, limits, cache_bytes_max, fetches_ahead, piece_bytes, block_oids, sent_again_bytes_max,
        drain_ms, log
    },
    proxy::core::Status { name, origin, ready, draining, other_cluster, clients, seq, node_changes, cache, nodes },
    proxy::core::SyncStatus { max_staleness_us, snapshot_age_ms_max, local, direct, forwarded },
    raft::Recovered { hard_state, entries, snapshot, fresh, repaired },
    recorder::Head { version, node, reason },
    recorder::Replayed { first, last, steps, outcome },
    recorder::Shown { number, now, gap, input, actions, is_routine },
    replica::Held { file, end, origin, copy, archived },
    replica::KnownBase { generation, base_hash, cut, cut_chain, since_us },
    replica::Offered { id, name, identity, len },
    replica::Options { rebase, verify_all, until },
    replica::Origin(_),
    replica::Provenance { cluster, origin, node, confirmed, rollback, peers, bases },
    replica::Report { way, transactions, moved, len, newest, unfinished, cut },
    replication::transfer::Pacing { window_start, window_min, window_max, piece_min, piece_max, rate_min },
    replication::wire::Position { generation, base_hash, tip },
    security::Files { ca, cert, key },
    security::Identity { cluster, role, name },
    security::Made { identity, directory },
    security::PortFiles { cert, key, ca },
    shelf::Adopted { generation, tip, base_objects, plain_transactions },
    shelf::BuiltTx { bytes, chain },
    shelf::End { torn, foreign },
    shelf::MapShape { start, width, slots },
    shelf::Opened { shelf, torn },
    shelf::ParsedTx { meta, chain, len, records },
    shelf::Reached { end, sealed, time_us, foreign },
    shelf::RecordAt { oid, offset, len },
    shelf::Repaired { written, cut, kept },
    shelf::SavedIndex { tip, bytes },
    shelf::SealInfo { generation, cut, previous_chain },
    shelf::Span { from, before, ends, after },
    shelf::Torn { offset, len },
    shelf::TxMeta { kind, epoch, seq, time_us, commit_id },
    shelf::restore::Differences { blocks, upto },
    shelf::restore::Restored { tip, blocks },
    storage::kept::Kept { generation, epoch, end, synced, is_all, file, pieces },
    storage::kept::Piece { offset, name },
    storage::loss::LossBound { epoch, generation, end, bound },
    storage::mend::Mend { file, blocks, keep_as, header },
    storage::names::Expected { file, name, synced, promised, loss, marks, kept, aside },
    storage::names::Looked { restored, failed, nameless },
    storage::synced::Note { generation, offset, clean },
    storage::table_file::BadBlocks { of, known_to, offsets },
    storage::table_file::Identity { generation, base_hash },
    storage::view::WithFile { disk, name, file },
    storage::view::ReadOnly::<()>(_),
    telemetry::access::Reader { is_administrator },
    telemetry::log::Excerpt { lines, process, next, missed, raised },
    telemetry::log::Line { ts, level, node, room, msg, trace, suppressed, fields },
    telemetry::log::rooms::Raised { room, level, seconds_left },
    tools::shelf::Examined { verdict, state, next },
    types::BlockRoot(_),
    types::BootId(_),
    types::Chain(_),
    types::CommitId(_),
    types::ConnId(_),
    types::Epoch(_),
    types::Generation(_),
    types::LinkId(_),
    types::NodeId(_),
    types::Now { mono_us, wall_us },
    types::Oid(_),
    types::PackId(_),
    types::Seq(_),
    types::Tip { epoch, seq, offset, chain },
    work::Work { hashed_bytes, copied_bytes, records, told_oids, reads, read_bytes },
}

enums! {
    admin::advice::Advice {
        FreeSpaceToStart { at, why }, Start { at }, Restart { at }, AskIt { at }, AskHowFar { at }, Watch { at },
        PutDirectoryBack { at }, ReplaceDisk { at }, SetAddress { at, peer }, AddMember { name, peer },
        VerifyFile { at, why }, KeepRunning { at, why }, LookAtDirectory { at, why }, LookAtDisk { at, why },
        LookAtKernelLog { at, why }, RenewCertificate { at, directory, why }, InviteAgain { at, why },
        CopyAuthority { at, to }, ReplaceAuthority { why }, RenewProxyCertificate { name, days_left },
        RenewAuthority { at, why }, CheckConfiguration { at, why }, FreeSpaceToPack { at, why },
        GoOnWithMajority { away }, AcceptLoss { name }, Rescue { peer }, ReadLog { name, why },
        CheckClock { at, ahead_s }, MeasureDisk { at, ms }, FindConflicts { percent }, RepairFromBackup { at },
        PackPastDamage { at }, Salvage { at }, PackAgain { why }, ReadHistory, Resume, ResumeNode { name },
        UndoDrain { name }, CancelPack { name, phase }, FollowPack, ListGenerations, PromoteBetter { name, priority }
    };
    admin::dispatch::AdminHandlerKind {
        Session, Salvage, RestorePlan, Enrolment, Telemetry, Recorder, Scrub, WayBack, Archive, Top { for_ms }, Copies,
        AnyNode, Leader
    };
    admin::events::EventKind { Role, Promote, Pack, Quarantine, Member, Verdict, Problem };
    admin::history::NoDecision { NotKept { number, first, last }, NoneYet(_) };
    admin::model::Content { Repairing, Examining, Garbage, Needed, Unknown };
    admin::model::Phase { None, Fencing, Elected, Open };
    admin::model::Verdict { Healthy, Degraded, Unavailable };
    admin::readiness::Isolation { FromMaster, NoMajority, Superseded };
    admin::readiness::Unavailable {
        Witness, NotMember(_), NoMaster, OtherMaster(_), Isolated(_), Drained, IsMaster, NotInStep(_), Behind(_),
        Unsound(_)
    };
    admin::words::NodeRole { Master, Slave, Learner, Witness, Joining, Dropped, BecomingLearner, Leaving };
    config::ConfigError {
        Read { path, source }, Syntax { origin, message }, Override { given, why }, Invalid { key, why }
    };
    config::DurusAddress { Tcp(_), Path(_), Abstract(_) };
    config::Finding { Wrong(_), Odd(_) };
    config::HookAction { Run { program, arguments }, Post(_) };
    config::LogFormat { Text, Json };
    config::Output { Table, Json };
    config::Tls { Absent, Unprotected, Both(_), Required(_) };
    control::Phase { None, Fencing { epoch }, Elected { opened } };
    control::Role { Voter, Learner, Witness };
    control::StateError { Decode(_), Format(_), Level(_), Invalid(_) };
    ctl::Failure { Refused(_), Unreachable(_), Unknown(_) };
    ctl::Output { Table, Json };
    ctl::client::Failure { Refused(_), Unreachable(_), Unknown(_) };
    durus::CloseReason {
        Goodbye, Finished, Drained, DiskFull, ProxyStops, ProxyForgotten, ProxyInOtherCluster, UnknownCommand(_),
        Version(_), QuitNotAllowed, ReadOnly, Limit { name, limit, what }, Malformed(_), Unanswered { what, waited_ms },
        Damaged { waited_ms }, Stalled(_), Refused(_), Lost { after }, Restored, Revoked, Read(_), Answer(_)
    };
    durus::Unit { Count, Bytes, Time };
    durus::wire::Command { Version(_), NewOids(_), Load(_), Bulk(_), Sync, Commit, Pack, Quit, Goodbye };
    enrolment::EnrolmentError { Refused(_), NotNow(_), File { path, source }, Security(_), Config(_) };
    milestones::Command { Load(_), Sync, Commit(_, _) };
    milestones::Conflict { Write, Read, Packed, TooOld, Aborted, StaleLoad };
    milestones::Milestone {
        Answered(_, _), Arrived(_), Appended(_, _), Durable(_), Acknowledged(_), Conflict(_, _), Decided(_), Proxied(_)
    };
    milestones::Pass { Copy, Verify, WriteAgain };
    mutants::Mutant {
        PositionBeforePromise, PromiseForgotten, PromiseWithoutBarrier, PromiseNotRechecked, AckBeforePromise,
        AppendBelowPromise, FencedMasterGoesOn, MasterBootIgnored, UnsettledReported, AckBeforeSync, OwnUnsyncedCounts,
        AckBySeqOnly, CommitBelowMajority, CommitByCounting, ServeBeforeEpochStart, AllIsMajority, ShownIsTold,
        LocalAnnounced, LocalNeverCut, LocalToldElsewhere, LostStillServed, ChainNotCompared, CommitBeforeMatch,
        CutToCommitted, LateCutTaken, CutLeftOut, ForkMatches, OrphanNotKept, TimeGoesBack, FenceWithoutMajority,
        OldReportsCounted, GreatestSeqOnly, FloorNotFetched, BaseNotCompared, FirstEpochBelowFile, SuspectCounted,
        ProvedByTimeAlone, AmnesiacTakesPart, WipedBelieved, StaleClaimBelieved, ClaimLapsesByIndex, NewerDiskRefused,
        UnprovedConfirms, UnprovedVotes, ProvedWithoutLog, LostAcknowledged, RecoveringCounts, OpenTimeoutByClock,
        DiskStuckByClock, TransferForgotten, MendUnjudged, HiddenVersionSkipped, LevelNotAwaited, LateBeatBelieved,
        ElectionsCostNothing, SilenceNeverWidens, CutOffStaysReady, QuietLaneIgnored, DeafPeerIgnored, LinksNotProbed,
        SlowLineIsStalled, StalledStaysInStep, CutOffElectedAgain, StallElectsInVain, LocalMasterReplaced,
        PackWithoutPatience, RaftUnsynced, RaftSendsEarly, CampaignWithoutBackoff, UnknownBoundCounts, FloorNotHeld,
        ElectedBootIgnored, RaftLogMadeAnew, FarTermBelieved, FarIndexBelieved, FarEpochBelieved, ViewBelieved,
        FarSeqBelieved, ToldWhatItNeverHad, ToldAllAtOnce, AnswersPileUp, VisibleBeforeCommit, OldRoundConfirms,
        ConfirmSkipped, SenderIsMajority, LearnerConfirms, ProxyTakesOldRound, ProxyTakesMinority,
        SnapshotBeforeOwnCommit, EarlierVersionNotTold, TurnsHoldNothing, TurnNamesOnlyUncommitted, LocalReadsForEver,
        LocalReadWhenStrict, SyncNotAwaited, InvalidationLost, ChangedIsLoaded, LoadedAsOfLater, CommitIdNotChecked,
        ConflictForgotten, UnknownSaidAsDone, ChangesNotChecked, AheadBelieved, BaseMoved, StarvingNotReserved,
        ReservationNeverGrows, OidsBeforeRaft, HolesTooEarly, SaidBeforeDone, HeardTwice, LatePromoteTaken,
        LateSettingTaken, GivenTwice, ForwardedOnce, AnsweredOnce, MarkNotRechecked, DeadNotRefused, RemovedNotRefused,
        PackNotTold, PackSurvivesElection, PackIdentityNotChecked, LateSealBuilt, LateStartTaken, LateCancelTaken,
        FirstBaseForGood, TailLeftOut, BaseUnsynced, FlipNotDurable, FlipInTwoSteps, NeedlessCopy, CopyUnconfirmed,
        CopyNotAwaited, CopyLacksAlone, CopyUncommitted, StaleOnlyCommitted, IndexAheadOfReaders, IndexOfOtherFile,
        IndexedPrefixUnchecked, BadBaseServed, ReplacedRecordKept, CutRecordKept, ReadUnchecked, SuspectTakes,
        AppendWhileCutting, UnprovedTakes, CommitBeyondProved, PieceProvesWhole, LateMismatchTaken, OldEpochReply,
        ConfirmOfNewerEpoch, SuspectConfirms, AnnouncedBelieved, HeldGoOnEarly, ServedTooEarly, HeldStillAsks,
        ToldWhenInFlight, AgainIsTold, ReadsNotChecked, StatelessNotChecked, ReferencedNotTold, DeadReferredTo,
        OwnedOidGiven, UsedOidGiven, StoredOidGiven, HolesBeforeTold, UncommittedPacked, BuiltBeforeCut,
        RecoveringAccused, LogNotAwaited, ProvedUnheard, AccusedTakesPart, ReadJoinsRound, CutStillDurable, CutIdsKept,
        AmnesiaForgotten, LeavesUnknown, OpenedNotAwaited, SettledAtElection, HalfNeverEnough, DroppedStillCounts,
        SessionsOutliveLoss, ProxyOutlivesLoss, ProxyNotAwaited, ProxyFedUncommitted, ProxyNotToldOfPack,
        CacheKeepsChanged, CacheTakesReplaced, CacheOutlivesGap, PositionNotProved, BlockNotRegistered,
        ClaimedOidReturns, SavedWithoutChanges, CommitIdsBeginAgain, LossForgotten, GoneStillReported, CarriedSentAgain,
        SentInEachEpoch, SentForEachAnswer, FailedSyncIgnored, BelievedFromCache, RaftBelievedFromCache,
        PromiseFromCache, DamagedWaitForSound, NoteOutlivesCut, RestoreRechainsCommits, RestoreBuiltOnce,
        RestoreNotTold, RestoreNotToldToProxy, CommitOverRestore, ReusedOidsStayConnected, RevivedOidOverwritten,
        ArchiverNotReplaced, OwnClockBelieved, WayBackRemoved, RefusedBeforeLookup, FullSlaveTakes, UnarchivedRemoved,
        NoPackOnLowSpace, OldFileNotReleased, UselessPackRepeated, CorruptionCutAsTorn, HeartbeatAwaitsDisk,
        LimitsAssumeFastDisks, CandidatesCompete, ProposalsPileUp, PromiseAwaitsRaft
    };
    node::activation::ActivationError { Kind { number, source }, NotListening { number } };
    node::activation::Passed { Tcp(_), Unix(_) };
    node::bind::Accepted { Tcp(_), Unix(_) };
    node::bind::BindError { Socket { key, name, source }, Unix { key, name, source } };
    node::core::Action {
        Send { to, message }, Connect { members, origin, last_node }, ClientSend { conn, bytes },
        ClientRead { conn, on }, ClientDrain { conn }, ClientClose { conn, reason, limit }, Prefetch { conn, read },
        LinkSend { link, message }, LinkClose { link, reason }, AdminReply { request, reply }, Disk { task, work },
        RaftPersist { number, record }, RaftLook, Job { job, work }, CancelJob { job }, JobRates(_), Free(_),
        Exit { reason, failed }, StartAgain { reason }
    };
    node::core::Input {
        Tick, Peer { from, from_disk, message }, PeerUp { peer }, PeerDown { peer, refused }, PeerUnusable { peer },
        PeerOdd { peer, kind, what }, Certificate(_), Newcomer { member, last_node },
        Moved { node, disk, peer, certified }, MembersTold { members, last_node }, ClientOpened { conn, access },
        ClientData { conn, bytes }, ClientDrained { conn }, ClientFinished { conn }, ClientClosed { conn },
        Prefetched { conn, read }, Admin { request, message }, DiskDone { task, result }, RaftDone { number, result },
        RaftLooked { result }, JobProgress { job, permille, moved }, JobDone { job, result }, Stop,
        LinkOpened { link, peer, is_local }, Link { link, message }, Hold(_), LinkClosed { link }, Enrolment(_)
    };
    node::core::Poll { Now, Later };
    node::core::StartError {
        Disk(_), RaftLog(_), Raft(_), Promise(_), Shelf { name, error }, DataLost(_), Copied(_), Setup(_)
    };
    node::core::io::Action {
        Send { to, message }, Connect { members, origin, last_node }, ClientSend { conn, bytes },
        ClientRead { conn, on }, ClientDrain { conn }, ClientClose { conn, reason, limit }, Prefetch { conn, read },
        LinkSend { link, message }, LinkClose { link, reason }, AdminReply { request, reply }, Disk { task, work },
        RaftPersist { number, record }, RaftLook, Job { job, work }, CancelJob { job }, JobRates(_), Free(_),
        Exit { reason, failed }, StartAgain { reason }
    };
    node::core::io::Input {
        Tick, Peer { from, from_disk, message }, PeerUp { peer }, PeerDown { peer, refused }, PeerUnusable { peer },
        PeerOdd { peer, kind, what }, Certificate(_), Newcomer { member, last_node },
        Moved { node, disk, peer, certified }, MembersTold { members, last_node }, ClientOpened { conn, access },
        ClientData { conn, bytes }, ClientDrained { conn }, ClientFinished { conn }, ClientClosed { conn },
        Prefetched { conn, read }, Admin { request, message }, DiskDone { task, result }, RaftDone { number, result },
        RaftLooked { result }, JobProgress { job, permille, moved }, JobDone { job, result }, Stop,
        LinkOpened { link, peer, is_local }, Link { link, message }, Hold(_), LinkClosed { link }, Enrolment(_)
    };
    node::core::io::Poll { Now, Later };
    node::frame::FrameError { Io(_), Truncated { got }, TooLong { len, max }, Malformed { what, source } };
    node::frame::Taken { Frame(_), Missing(_) };
    node::hello::HelloError {
        Version(_), OtherCluster { theirs, ours }, OtherOrigin, OwnId(_), NotMember(_), UnknownLane(_), NoBootId,
        DiskUuid, OtherNode { found, name, expected }, NotThatNode { shown, name, cluster },
        NotAdministrator { shown, cluster }, NotProxy(_)
    };
    node::hello::Visitor { Admin, Proxy, Peer { node, lane, disk_uuid }, Newcomer(_) };
    node::identity::IdentityError { Disk(_), Random(_), Lost, Mixed, Damaged(_), Newer(_), Other { cluster, node } };
    node::init::Verb { Init { config, overrides } };
    node::prepare::PrepareError {
        Make { path, source }, Disk(_), Identity(_), Rescue(_), Import { path, source }, ImportShelf(_),
        ImportInUse { path }, ImportedBefore { path, data, mark }
    };
    node::reactor::ReadStatus { More, Enough, Ended };
    node::rescue::RescueError { Disk(_), Identity(_), RaftLog(_), Shelf(_), State(_), Refused(_) };
    node::server::ServeError { Bind(_), Security(_), Start { what, source } };
    node::systemd::StatusKind { Running, CannotStart, CannotJoin, Other };
    node::threads::RaftWork { Append(_, _), CheckFiles };
    pack::Job {
        Mark(_), Build(_), Open(_), Opening(_), List(_), Check(_), Read(_), Verify { verify, paced }, Judge(_),
        Restore(_), Index(_)
    };
    pack::JobError {
        NoRoot { p }, NoSuchSeq { name, wanted }, Changed { name, oid, offset }, Lost { name, oid },
        TooDamaged { name, blocks }, MapTooLarge { name, oid }, Shelf(_), Disk(_), BuildsDiffer
    };
    pack::JobOutcome {
        Marked(_), Built(_), Opened(_), Listed(_), Checked(_), Read(_), Verified(_), Judged(_), Restore(_), Indexed(_)
    };
    pack::Step { More { permille }, Done(_) };
    proxy::core::HandoverError { NotServing, Busy, Invalid };
    raft::RaftLogError { Disk(_), Corrupt { offset, why }, Failed };
    raft::convert::MessageError {
        Type(_), NoTerm(_), Order { index, term }, Members(_), Snapshot { index, term }, OtherMembers(_), Absurd(_)
    };
    recorder::Outcome { Same, Panicked(_), Survived, Diverged };
    recorder::ReplayError { Foreign, Damaged, Undecodable };
    replica::ReplicaError { Source(_), Diverged(_), Refused(_), Shelf(_), Disk(_), Job(_) };
    replica::SourceError { Lost(_), Refused(_) };
    replica::Way { InStep, Ahead, Begun, Appended, Rebased, Replaced { kept } };
    replication::quorum::Durability { Majority, All, Local };
    security::Callers { Clients, Administrators };
    security::Guard { Plain, Tls { keys, also_plain } };
    security::HandshakeError { Unexpected, Missing, Refused(_), Io(_) };
    security::Principal { Certificate(_, _), User(_, _), Address(_) };
    security::Role { Client, Proxy, Viewer, Operator, Admin, Node };
    security::SecurityError {
        NoCertificateShown, Read { path, why }, Write { path, source }, Exposed { path, mode }, Invalid { path, why },
        Name(_), Make(_)
    };
    security::Shown { Certificate(_, _), User(_, _), Address(_) };
    security::Socket { Plain(_), Tls(_) };
    security::Stream { Plain(_), Tls(_), Unix(_) };
    shelf::Found {
        Base { oid, offset }, Plain { offset, bytes, records }, Seal { offset, meta, tip },
        Chained { offset, bytes, records, meta, tip }
    };
    shelf::Kind { Seal(_), Commit, EpochStart };
    shelf::Moment { Seq(_), Time(_) };
    shelf::Progress { More, Stopped, End(_) };
    shelf::ShelfError {
        NotShelf { name, what }, Plain { name }, ForeignTail { name, offset }, Torn { name, offset, len },
        Corrupt { name, offset, seq, why }, AlreadyChained { name }, Exists { name }, NotBoundary { name, offset },
        Io(_)
    };
    shelf::restore::Damaged { Kept(_), InUse { name, generation, tip } };
    shelf::restore::Done { Sums(_), Compared(_), Merged(_), Saved(_) };
    shelf::restore::Merged { Whole(_), Lacks(_) };
    shelf::restore::Work {
        Sums(_, _), Compare { layers, range, sums }, Merge(_, _), Merging(_), Save { kept, restored, continues }
    };
    storage::DiskError {
        Io { verb, name, source }, Missing { verb, name }, Short { name, offset, wanted }, Changed { name, offset },
        Rot { name, offset }, NotCached { name, offset }, NoSpace { what, needed, free }
    };
    storage::layer::Call { Read, Create(_), Rename(_, _), Remove(_), SetLink(_, _), SyncDir };
    storage::mend::Mended { Done, Grown, NotKept { offset } };
    storage::promise::PromiseError { Disk(_), Damaged };
    storage::task::DiskTask {
        Append { file, offset, bytes }, Promise { epoch }, CutBack { file, offset, keep_as, header }, Mend(_),
        NoteLoss(_), NoteSynced { generation, offset }, LookAtNames(_), Flip { target }, Create { name },
        Rename { from, to }, Remove { names }
    };
    storage::task::TaskDone { Nothing, Created(_), Mended(_), Looked(_) };
    telemetry::TelemetryError { File { path, source }, Twice, Otlp(_) };
    telemetry::http::NoStatus { NoAnswer, Refused(_), Unreadable(_) };
    telemetry::log::rooms::Unknown { Room(_), Level(_) };
    tools::archive::Verb { List(_), Verify(_) };
    tools::shelf::Next { Mend(_), Import };
    tools::shelf::Output { Table, Json };
}
