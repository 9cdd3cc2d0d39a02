//! Creates a running core from a data directory.
//!
//! Everything is read back and verified before this node sends any message: the Raft log, the promise, and the current
//! file with its whole chain. Only the prefix of a large file that a saved index covers is verified later (`by_index`).
//! An incomplete transaction at the end of the file is cut off and kept aside. Damage that
//! cannot be repaired stops the start with advice for the administrator. If a sync of the previous process has failed,
//! verified bytes may exist in the page cache only. So they are written again and synced before they count; in the data
//! file, from where it was last noted as synced (`storage::synced`, `storage::again`). A flip or a build that a crash
//! has interrupted needs nothing here: the link points to a complete file, the old or the new one, and the rebase does
//! the rest.
//!
//! The first start creates these, each one durably before the next: the Raft log, the data file and the link to it, and
//! the promise (of epoch 0). Then the shell notes in the node's identity that the disk is *born*. So if one of them is
//! missing although something later in this order exists, it was lost. A crash during the first start never looks like
//! a loss:
//!
//! | missing | although there is | meaning |
//! | --- | --- | --- |
//! | Raft log | a born disk, the link or the promise | The Raft log is lost (1). |
//! | promise | a born disk | The promise is lost. Raft shows which epoch it can have been for (`voter::barrier`). |
//! | link, or its file | a born disk, a promised epoch, or entries in the Raft log | The data is lost (2). |
//! | anything | nothing | This is the first start, or one that was interrupted (3). |
//!
//! 1. The node could vote or acknowledge against what it has forgotten. It creates an empty log and takes no part until
//!    the Raft leader has sent it everything that it can have helped to commit (`voter::rejoin`).
//! 2. The node fetches the data from the others. Until it has everything, nothing that it acknowledges counts
//!    (`storage::loss`).
//! 3. The node takes no part until it knows whether the whole cluster is new (`voter::new_disk`). Only then it creates
//!    the promise.
//!
//! If only blocks of the base are damaged, and the table of checksums shows which, the running node fetches just these
//! (`shelf::damage::bad_base`, `repair`). If other parts of the file are damaged, it is put aside from there on
//! (`storage::set_aside`). A master sends that again. Without one, the nodes restore their files from each other
//! (`reconstruct`, `put_back`). A file that lacks something before the offset that was noted as synced counts as
//! damaged, too, even if it looks complete or as if a crash has interrupted an append. Only a single node
//! starts with a file that is too short, and then takes no commits (`state::missing_commits`). A hole behind the noted
//! offset is put aside as well, but needs no repair if no voter has more (`failover::election::torn`).
//!
//! A file that is damaged in both copies is lost. If only the link is missing, nothing is lost, provided that it is
//! certain which file it pointed to (`links`). A link that is out of date is corrected (`stale_link`).
//!
//! Older programs did not mark disks as born, and made no promise before the first election. On their disks a missing
//! promise counts as none, as it did for them, and the other nodes know if there was one (`rollback_check`).

use std::path::Path;

use sha1::{Digest, Sha1};
use slog::o;

use self::votes::RecoveredVotingState;
use crate::control::{Member, Role as MemberRole, Settings, State};
use crate::durus::CommitChecker;
use crate::node::handlers::clients::DurusClientHandler;
use crate::node::handlers::generations::GenerationHandler;
use crate::node::handlers::leader::ControllerRunner;
use crate::node::handlers::role::Role;
use crate::node::handlers::{admin, copies, heartbeats};
use crate::node::handlers::{file_check, generations, indexer, reconstruct, repair, scrub};
use crate::node::router::Core;
use crate::node::state::loss_signs::LossSigns;
use crate::node::state::missing_commits::{self, MissingCommits};
use crate::node::state::pack_history::PackHistory;
use crate::node::state::{
    Consensus, Context, LocalFile, Peers, Setup, UnreportedCutTails, Voter, read_earlier_losses,
};
use crate::raft::{Driver, DriverError, RaftLog, RaftLogError};
use crate::shelf::{self, IncrementalSha1, Shelf, ShelfError};
use crate::storage::promise::PromiseError;
use crate::storage::synced::{self, SyncedPosition};
use crate::storage::task::CURRENT;
use crate::storage::{Disk, DiskError, again, disk_space, reserve, set_aside};
use crate::types::{Epoch, NodeId, Now, Seq, Tip};
use crate::work::StepCostCounters;

/// How many of the newest transactions the start reads again, to recognise repeated commits.
const REREAD_TRANSACTIONS_MAX: u64 = 50_000;
const REREAD_BYTES_MAX: u64 = 256 << 20;

mod by_index;
mod data_file;
mod forked;
mod links;
mod put_back;
mod stale_link;
mod standing;
mod votes;

/// Why a node cannot start with its data directory or its configuration.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The Raft log cannot be opened.
    #[error("the Raft log: {0}")]
    RaftLog(#[from] RaftLogError),
    /// Raft cannot start with its log and members.
    #[error("Raft: {0}")]
    Raft(#[from] DriverError),
    /// The file with the promise cannot be read.
    #[error("the promise: {0}")]
    Promise(#[from] PromiseError),
    /// The data file cannot be used.
    #[error("{name}: {error}")]
    Shelf {
        /// The file's name in the data directory.
        name: String,
        /// What is wrong with the file.
        error: ShelfError,
    },
    /// This file is missing, although the directory has had data.
    #[error(
        "{0} is missing, but other files show that this directory held data. Put the data directory back as it was, or \
         copy {CURRENT} from a backup. With an empty directory, the node creates an empty database"
    )]
    DataLost(String),
    /// The link to the current file is a plain file. The text is the name that this file should have.
    #[error(
        "{CURRENT} in the data directory is not a symbolic link, as after a copy that followed links, and no other \
         file in the directory is equal to it. If it is the newest data file, run: mv {CURRENT} {0} && ln -s {0} \
         {CURRENT}"
    )]
    Copied(String),
    /// The [`Setup`] is inconsistent, or does not fit the data directory.
    #[error("the configuration: {0}")]
    Setup(String),
}

impl StartError {
    /// Adds the directory to the commands that the text suggests, so that they work from anywhere.
    pub fn in_directory(self, data: &Path) -> StartError {
        match self {
            StartError::Shelf { name, error } => {
                StartError::Shelf { name, error: error.in_directory(data) }
            }
            other => other,
        }
    }

    /// How many bytes must be free before another attempt is useful. None if lack of space is not the reason.
    pub fn space_needed(&self) -> Option<u64> {
        match self {
            StartError::Disk(error)
            | StartError::RaftLog(RaftLogError::Disk(error))
            | StartError::Promise(PromiseError::Disk(error))
            | StartError::Shelf { error: ShelfError::Io(error), .. } => error.space_needed(),
            _ => None,
        }
    }
}

/// Reads and verifies the data directory, and creates the core. Blocks on the disk. All repairs are durable on return.
pub fn start(setup: Setup, now: Now) -> Result<(Core, RaftLog), StartError> {
    start_with(setup, None, Box::new(Sha1::new()), now)
}

/// Like [`start`]. If `verified` is still the whole current file, that is not read again. It must come from
/// [`take_file_if_untouched`], and be open on the same `Setup::disk`, which checks every later read. Otherwise
/// `hashing` computes the hash of the file's base.
pub fn start_with(
    setup: Setup,
    verified: Option<Shelf>,
    hashing: Box<dyn IncrementalSha1>,
    now: Now,
) -> Result<(Core, RaftLog), StartError> {
    let log = setup.log.new(o!("node" => setup.id.0));
    let disk = setup.disk.clone();
    // This must be read before anything is written.
    let ended = synced::read(&*disk)?.filter(|note| note.clean);
    synced::clear_clean_exit(&*disk)?;
    let verified = if forked::set_aside_if_marked(&*disk, now, &log)? { None } else { verified };
    let (raft_log, mut votes) = votes::open_raft_log(&setup, &log)?;
    let promised = votes::read_promise(&*disk, &mut votes.missing_files)?;
    remove_unfinished_bases(&*disk)?;
    stale_link::link_newest_used_file(&*disk, &votes, &log)?;
    crate::storage::file_check::remove_unfinished_copies(&*disk, &now.wall_us.to_string())?;
    let OpenedDataFile { mut shelf, commit_checker: checker, reconstructed_tip } =
        open_data_file(&setup, &votes, promised, verified, hashing, now, &log)?;
    let may_be_single = !votes.has_other_members || !setup.former_commits.is_empty();
    let state = if may_be_single { votes.last_state() } else { None };
    let opened = missing_commits::Start { setup: &setup, state, shelf: &shelf, promised, now };
    let missing_commits = MissingCommits::at_start(&opened, &log)?;
    rewrite_unsynced_data(&*disk, &shelf, ended, &log)?;
    if setup.timing.pack_gain_bytes_min.is_some() {
        generations::prepare_at_start(&*disk, &shelf, promised)?;
    }
    disk_space::create_or_clear_record(&*disk)?;
    reserve::hold_blocks_of_current(&*disk, &*shelf.file());
    let unreported_cut_tails = UnreportedCutTails::new(read_earlier_losses(&*disk, setup.id)?);
    let voter =
        standing::create_voter(&*disk, &votes, promised, &shelf, reconstructed_tip, now, &log)?;
    let founders: Vec<NodeId> = votes.founding_members.iter().map(|member| member.id).collect();
    let rank = founders.iter().position(|id| *id == setup.id).expect("checked by members()");
    // The election timeout is different on every node, so that two nodes rarely campaign at the same time.
    let election_ticks = setup.timing.raft_election_ticks as usize + 3 * rank;
    let raft = Driver::new(setup.id, &founders, votes.raft_log_content, election_ticks, &log)?;
    let checker =
        in_file(shelf.name(), checker.map_or_else(|| rebuild_commit_checker(&shelf), Ok))?;
    shelf.cache_records(setup.record_cache_bytes);
    slog::info!(log, "started"; "generation" => shelf.generation().0, "tip" => %shelf.tip(), "promised" => promised.0);
    let control = State::new(votes.founding_members);
    let parts = StateFromDisk {
        shelf,
        checker,
        raft,
        control,
        voter,
        unreported_cut_tails,
        missing_commits,
    };
    Ok((assemble_core(setup, parts, now, log)?, raft_log))
}

struct OpenedDataFile {
    shelf: Shelf,
    /// Known if the file was opened by its saved index.
    commit_checker: Option<CommitChecker>,
    /// The end of the file, if it was reconstructed from damaged copies.
    reconstructed_tip: Option<Tip>,
}

/// Opens the current data file: `verified` if that is still it, or else by its saved index, or else by reading it all.
fn open_data_file(
    setup: &Setup,
    votes: &RecoveredVotingState,
    promised: Epoch,
    verified: Option<Shelf>,
    hashing: Box<dyn IncrementalSha1>,
    now: Now,
    log: &slog::Logger,
) -> Result<OpenedDataFile, StartError> {
    let disk = &setup.disk;
    let others = votes.has_other_members;
    let was_used = setup.born
        || (votes.must_rejoin && !votes.is_new_disk)
        || promised > Epoch(0)
        || !votes.raft_log_content.is_blank();
    if !was_used {
        data_file::link_imported_file(&**disk)?;
    }
    let (shelf, commit_checker) = match verified {
        Some(shelf) if data_file::is_linked_and_unchanged(&**disk, &shelf)? => (Some(shelf), None),
        _ => by_index::open_by_saved_index(setup, now, log)?.unzip(),
    };
    let shelf = match shelf {
        Some(shelf) => shelf,
        None => data_file::open_current_file(disk, promised, log, now, others, was_used, hashing)?,
    };
    let reopen = || {
        // The names of orphan files contain the time, and must differ from those that the first open has used.
        let now = Now { wall_us: now.wall_us + 1, ..now };
        data_file::open_current_file(disk, promised, log, now, others, true, Box::new(Sha1::new()))
    };
    let (shelf, reconstructed_tip) =
        put_back::install_reconstructed_file(&**disk, shelf, log, reopen)?;
    Ok(OpenedDataFile { shelf, commit_checker, reconstructed_tip })
}

struct StateFromDisk {
    shelf: Shelf,
    checker: CommitChecker,
    raft: Driver,
    control: State,
    voter: Voter,
    unreported_cut_tails: UnreportedCutTails,
    missing_commits: MissingCommits,
}

fn assemble_core(
    setup: Setup,
    parts: StateFromDisk,
    now: Now,
    log: slog::Logger,
) -> Result<Core, StartError> {
    let StateFromDisk {
        shelf,
        checker,
        raft,
        control,
        voter,
        unreported_cut_tails,
        missing_commits,
    } = parts;
    let peers =
        Peers::new(control.members().map(|member| member.id).filter(|id| *id != setup.id), now);
    let is_verified = !shelf.has_doubts() && shelf.opened_by().is_none();
    let scrub = match shelf.opened_by() {
        Some(index) => scrub::ScrubScheduler::new_after_unverified_start(index.tip.seq),
        None if is_verified => scrub::ScrubScheduler::new_after_verified_start(now),
        None => scrub::ScrubScheduler::new_after_damaged_start(),
    };
    let mut file = LocalFile::new(shelf, checker, is_verified.then_some(now.wall_us));
    if setup.disk.exists(reserve::FILE_NAME)? {
        file.enable_space_checks();
    }
    let loss_signs = LossSigns::read(&*setup.disk)?;
    let pack_history = PackHistory::read(&*setup.disk, file.shelf());
    Ok(Core {
        last_step_cost: StepCostCounters::default(),
        role: Role::None,
        clients: DurusClientHandler::new(&setup, file.shelf()),
        generations: GenerationHandler::new(&*setup.disk, file.shelf())?,
        repair: repair::BlockRepair::default(),
        reconstruction: reconstruct::FileReconstructor::new(set_aside::read(&*setup.disk)?),
        scrub,
        indexer: indexer::Indexer::new(file.shelf()),
        file_checker: file_check::FilePresenceChecker::new(now),
        has_more_work: false,
        last_work: Default::default(),
        controller_runner: ControllerRunner::default(),
        heartbeat_sender: heartbeats::HeartbeatSender::default(),
        admin: admin::AdminRequestHandler::default(),
        proxies: Default::default(),
        copy_server: copies::FileCopyServer::default(),
        cx: Context {
            log,
            now,
            settings: Settings::of(&control),
            control,
            raft: Consensus::new(raft, now),
            voter,
            peers,
            file,
            acknowledged_position: Default::default(),
            unreported_cut_tails,
            loss_signs,
            missing_commits,
            pack_history,
            memory: Default::default(),
            damage: Default::default(),
            members: Default::default(),
            tasks: Default::default(),
            archive: Default::default(),
            readers: Default::default(),
            pre_restore_release: Default::default(),
            clock: Default::default(),
            shutdown: Default::default(),
            actions: Vec::new(),
            jobs: Default::default(),
            pending_work: Default::default(),
            setup,
        },
    })
}

/// Takes the file of a core that has exited, if the file is exactly as the start verified it and no job can still be
/// using it. That is the case when a node finds at its start that its disk is an older copy.
pub fn take_file_if_untouched(core: Core) -> Option<Shelf> {
    let Context { jobs, file, .. } = core.cx;
    if jobs.has_never_started_a_job() { file.into_shelf_if_untouched() } else { None }
}

/// Rewrites and syncs what may not be on the disk, so that the whole file counts as durable. `ended`: the sync marker
/// of the previous process, if everything was durable when it exited.
fn rewrite_unsynced_data(
    disk: &dyn Disk,
    shelf: &Shelf,
    ended: Option<SyncedPosition>,
    log: &slog::Logger,
) -> Result<(), DiskError> {
    let generation = shelf.generation();
    let end = shelf.tip().offset;
    let file = shelf.file();
    if ended.is_some_and(|note| (note.generation, note.offset) == (generation, end)) {
        // This only matters if the file was replaced while the node was stopped.
        file.sync()?;
    } else {
        let from = synced::recorded_offset(disk, generation)?.min(end);
        if !shelf.is_blank() {
            // A file that was put here by hand has no sync marker, although nothing has crashed.
            if from == 0 {
                slog::info!(log, "the data file is not known to be synced, so all of it is written again";
                    "bytes" => end);
            } else if from < end {
                slog::info!(log, "the last stop was not clean: data that is not recorded as synced is written again";
                    "from_offset" => from, "bytes" => end - from);
            }
        }
        again::rewrite_and_sync_range(&*file, from, end)?;
    }
    again::rewrite_link_and_sync_dir(disk, CURRENT)?;
    synced::begin(disk, generation, end)?;
    disk.sync_dir()
}

/// Removes bases that the previous process was building. This is durable with the next sync of the directory.
fn remove_unfinished_bases(disk: &dyn Disk) -> Result<(), DiskError> {
    for name in disk.list()?.iter().filter(|name| generations::names::is_building(name)) {
        disk.remove(name)?;
    }
    Ok(())
}

fn parse_configured_members(setup: &Setup) -> Result<Vec<Member>, StartError> {
    if !setup.members.iter().any(|member| member.id == setup.id.0) {
        return Err(StartError::Setup(format!("node {} is not among the members", setup.id)));
    }
    let member = |member: &packmaster_proto::control::Member| {
        let role = MemberRole::from_name(&member.role).ok_or_else(|| {
            StartError::Setup(format!("{}: there is no role {:?}", member.name, member.role))
        })?;
        Ok(Member {
            id: NodeId(member.id),
            name: member.name.clone(),
            disk_uuid: None,
            durus: member.durus.clone(),
            peer: member.peer.clone(),
            http: member.http.clone(),
            role,
            priority: member.priority,
            may_be_master: member.may_be_master,
            moved: false,
            configured: None,
        })
    };
    let mut members = setup.members.iter().map(member).collect::<Result<Vec<_>, StartError>>()?;
    members.sort_by_key(|member| member.id);
    Ok(members)
}

fn in_file<T>(name: &str, result: Result<T, ShelfError>) -> Result<T, StartError> {
    result.map_err(|error| StartError::Shelf { name: name.into(), error })
}

/// Creates the commit checker, with the newest transactions of the file.
fn rebuild_commit_checker(shelf: &Shelf) -> Result<CommitChecker, ShelfError> {
    let tip = shelf.tip();
    let mut from = Seq(shelf.cut().0.max(tip.seq.0.saturating_sub(REREAD_TRANSACTIONS_MAX)));
    let begins = |seq| shelf.tip_at(seq).map(|found| found.expect("between the seal and the tip"));
    let mut at = begins(from)?;
    while tip.offset - at.offset > REREAD_BYTES_MAX {
        from = Seq(from.0 + (tip.seq.0 - from.0).div_ceil(2));
        at = begins(from)?;
    }
    let mut checker = CommitChecker::new(from);
    let mut offset = at.offset;
    while offset < tip.offset {
        let data = shelf.read_range(offset, 1 << 20)?;
        for tx in shelf::split_transactions(&data) {
            let seq = from.next();
            let corrupt = |why| ShelfError::Corrupt { name: shelf.name().into(), offset, seq, why };
            let tx = tx.map_err(|why| corrupt(why.to_string()))?;
            let parsed = shelf::parse(tx).map_err(|why| corrupt(why.to_string()))?;
            from = parsed.meta.seq;
            // The index does not say whether an object existed before this transaction.
            checker.on_transaction_appended(&parsed, tx, &|_| true);
            offset += tx.len() as u64;
        }
    }
    Ok(checker)
}

#[cfg(test)]
mod tests;
