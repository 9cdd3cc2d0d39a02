//! Writes this node's files to the cluster's archive, while Raft names this node as the archiver, or while both this
//! node and the archiver have failed.
//!
//! One thread asks the core for its orders and reports to it. The uploads and the `upkeep` each have their own thread,
//! so that a store that hangs delays nothing else. Neither is joined when it ends: writers of one history need no lock.

mod backup_notes;
mod chase;
mod copies;
mod last_run;
mod listing;
mod mount;
mod pruning;
mod service_hint;
mod stored;
mod upkeep;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow, bail, ensure};
use packmaster_core::admin::listings::generations::GenerationListing;
use packmaster_core::control::{ARCHIVE_URL, Settings};
use packmaster_core::delays::ARCHIVE_FAILED_MS;
use packmaster_core::disk_space;
use packmaster_core::replica::{ReplicaError, ReplicaFile};
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::types::{Generation, Seq};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ArchiveOrders, ArchiveTurn, ClusterTime};
use packmaster_proto::control::{ArchiveReport, Outrun, TransactionEnd};
use prost::Message;
use slog::{Logger, info, warn};
use tokio::runtime::Handle;

use self::backup_notes::StoredBackupNotes;
use self::chase::ArchiveChase;
pub(in crate::node) use self::last_run::LastRun;
use self::listing::{Lister, Listing};
use self::mount::MountCheck;
use self::pruning::PruneState;
use self::stored::ArchiveReportFile;
use super::admin_gateway::AdminGateway;
use super::files::{CommittedDataFiles, CoreClient, DataFile};
use crate::archive::{
    self, ArchiveEncryptionKeys, ArchiveHealthTracker, ArchiveProof, ArchiveUpdateRequest, Audit,
    FolderName, OwnUploads, Patience, Store, UpToDateAt, WriteError, WriteOutcome, Writer,
    WriterPlace,
};
use crate::config::Config;
use crate::disk::last::LastTransaction;
use crate::enrolment::home::EnrolmentDirectory;
use crate::node::datadir::believed_time::TrustedTimeStore;
use crate::system::lock;

/// A file in the data directory with the URL of an archive that another cluster has written, and that this one may
/// continue.
pub const TAKEOVER_MARKER_FILE: &str = "archive-taken-over";
/// How often the core is asked, with and without an archive.
const CORE_POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_CORE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While nobody commits, the time at which the archive was last current is updated this often.
const IDLE_TIMESTAMP_INTERVAL_US: u64 = 60_000_000;
/// In S3, where requests cost money, an idle archive is checked only this often.
const IDLE_S3_CHECK_INTERVAL: Duration = Duration::from_secs(540);
const UPLOAD_RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long to wait for a node with an older file before accepting a gap. A failed archiver is named again by then.
const WAIT_FOR_OLD_FILE_HOLDER: Duration = Duration::from_millis(ARCHIVE_FAILED_MS + 60_000);
/// How long to look for a node with an older file. A busy node may be silent for a moment, and a gap is final.
const OLD_FILE_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// What the archiver needs of the configuration.
#[derive(Clone)]
pub(in crate::node) struct OwnNode {
    directory: PathBuf,
    place: WriterPlace,
    /// The directory of `serve` or `join`.
    home: Option<EnrolmentDirectory>,
    last_run: LastRun,
    /// By `archive.url`.
    uploads: Arc<Mutex<BTreeMap<String, SharedOwnUploads>>>,
}

type SharedOwnUploads = Arc<Mutex<Option<OwnUploads>>>;

impl OwnNode {
    pub fn new(config: &Config) -> OwnNode {
        OwnNode {
            directory: config.data.clone(),
            place: WriterPlace::on_this_host(&config.data, Some(&config.me().name)),
            home: EnrolmentDirectory::from_node_config(config),
            last_run: LastRun::read(&config.data),
            uploads: Arc::default(),
        }
    }

    fn check_may_use_archive(&self) -> anyhow::Result<()> {
        self.home.iter().try_for_each(copies::refuse_copy)
    }
}

/// One term of this node as the archiver, with unchanged settings.
struct ArchiverAssignment {
    orders: ArchiveOrders,
    settings: Settings,
    core: CoreClient,
    node: OwnNode,
    log: Logger,
    health: ArchiveHealthTracker,
    /// The cluster's time in the last orders, and when they came.
    last_cluster_time: Mutex<(ClusterTime, Instant)>,
    has_ended: AtomicBool,
    /// What the upkeep has last found, until the writer has it.
    audit: Mutex<Option<Audit>>,
    /// The updates that have asked the store since the upkeep last listed it.
    updates_since_listing: AtomicU64,
    /// The upkeep has found a fault of any kind, so the next update checks the store even if nobody has committed.
    needs_store_check: AtomicBool,
    /// An update has changed more than the end of the newest folder, or follows a failure.
    needs_relisting: AtomicBool,
    /// A pack has ended on a small disk. The nodes keep the older file until the next update, and may need its space.
    /// Or another directory is at the archive's path, and only an update can tell whose it is.
    needs_immediate_upload: AtomicBool,
    /// False until the first attempt of a standby has ended. Its last failure counts until then.
    has_report: AtomicBool,
    /// An update has succeeded in this term.
    has_uploaded: AtomicBool,
    /// `Writer::foreign_end`, until the core knows it.
    foreign_end: Mutex<Option<TransactionEnd>>,
    /// `Writer::proof` after the last update. The upkeep works only in that archive.
    proof: Mutex<Option<ArchiveProof>>,
    prune_state: PruneState,
    chase: ArchiveChase,
}

/// Starts the archiver. Its threads end when the core no longer answers.
pub(in crate::node) fn start(
    gateway: AdminGateway,
    node: OwnNode,
    disk: Arc<dyn Disk>,
    log: Logger,
) {
    let core = CoreClient { gateway, runtime: Handle::current(), disk };
    let failed = log.clone();
    let follow = move || follow_orders_from_core(&core, &node, &log);
    if let Err(error) = spawn("archive orders", follow) {
        warn!(failed, "this node can't write to an archive"; "why" => %error);
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
}

fn follow_orders_from_core(core: &CoreClient, node: &OwnNode, log: &Logger) {
    let directory = &node.directory;
    let mut backup_notes = StoredBackupNotes::read(directory);
    let mut term = None::<Arc<ArchiverAssignment>>;
    let mut reported = None;
    let mut former_term: Option<Arc<ArchiverAssignment>> = None;
    let (mut on_disk, mut stored) = ArchiveReportFile::read(directory);
    let mut mount = MountCheck::default();
    let mut believed_time = TrustedTimeStore::open(directory);
    let mut generation = 0;
    while !core.gateway.is_closed() {
        let reporting = term.as_ref().filter(|term| term.has_report.load(Ordering::Relaxed));
        let present = reporting.map(|term| term.health.current_report());
        let report = if present == reported { None } else { present.clone() };
        // This is read after the report: once a divergence is stored, it is not compared again.
        let foreign_end = term.as_ref().and_then(|term| *lock(&term.foreign_end));
        let found = mount.last_result();
        let turn = ArchiveTurn {
            report: report.map(Box::new),
            stored: stored.clone().map(Box::new),
            is_unseen: found.is_archive_invisible_here,
            directory: found.directory_access,
            is_pruning: term.as_ref().is_some_and(|term| term.prune_state.is_running()),
            foreign_end: foreign_end.map(Box::new),
            outrun: term.as_ref().and_then(|term| term.measure_chase(Generation(generation))),
            ..backup_notes.to_turn()
        };
        let answer = core.request_blocking(Verb::ArchiveTurn(turn)).ok();
        let orders = answer.and_then(|reply| ArchiveOrders::decode(reply.data).ok());
        let Some(mut orders) = orders else {
            sleep(IDLE_CORE_POLL_INTERVAL);
            continue;
        };
        if let Some(term) = &term {
            lock(&term.foreign_end).take_if(|end| Some(*end) == foreign_end);
        }
        reported = present;
        stored = None;
        backup_notes.take_from(&mut orders);
        let known = orders.known.take();
        let pause =
            if orders.url.is_empty() { IDLE_CORE_POLL_INTERVAL } else { CORE_POLL_INTERVAL };
        let time = orders.time.take().unwrap_or_default();
        let previous = std::mem::replace(&mut generation, std::mem::take(&mut orders.generation));
        if let Some(term) = &term
            && generation != previous
        {
            term.hurry_if_disk_low();
        }
        believed_time.update(time, Instant::now());
        if orders.url.is_empty() || node.check_may_use_archive().is_ok() {
            mount.start_check_if_due(&orders, known.as_ref());
        }
        if let Some(Err(error)) = known.as_ref().map(|known| on_disk.save_if_due(known)) {
            warn!(log, "cannot store the state of the archive: after a restart of all nodes, its loss may not be \
                noticed";
                "why" => %error);
        }
        if let Some(ended) = term.take_if(|term| term.orders != orders) {
            ended.has_ended.store(true, Ordering::Relaxed);
            former_term = Some(ended);
        }
        if term.is_none() && (orders.is_archiver || orders.is_standby) {
            let pruning = match former_term.take() {
                Some(former) if former.orders == orders => {
                    former.prune_state.fresh_with_last_attempt()
                }
                _ => PruneState::default(),
            };
            let new = ArchiverAssignment::start(orders, known, time, pruning, core, node, log);
            term = Some(new);
        }
        term.iter().for_each(|term| *lock(&term.last_cluster_time) = (time, Instant::now()));
        sleep(pause);
    }
    term.inspect(|term| term.has_ended.store(true, Ordering::Relaxed));
}

impl ArchiverAssignment {
    /// Begins a term, and starts the thread that uploads.
    fn start(
        orders: ArchiveOrders,
        known: Option<ArchiveReport>,
        time: ClusterTime,
        prune_state: PruneState,
        core: &CoreClient,
        node: &OwnNode,
        log: &Logger,
    ) -> Arc<ArchiverAssignment> {
        let known = ArchiveReport { url_changed: orders.url_changed, ..known.unwrap_or_default() };
        let settings = Settings::from_texts(&orders.settings);
        let term = Arc::new(ArchiverAssignment {
            health: ArchiveHealthTracker::new(known, &settings.archive_recipients),
            settings,
            has_report: AtomicBool::new(orders.is_archiver),
            orders,
            core: core.clone(),
            node: node.clone(),
            log: log.clone(),
            last_cluster_time: Mutex::new((time, Instant::now())),
            has_ended: AtomicBool::new(false),
            audit: Mutex::new(None),
            updates_since_listing: AtomicU64::new(0),
            needs_store_check: AtomicBool::new(false),
            needs_relisting: AtomicBool::new(true),
            needs_immediate_upload: AtomicBool::new(false),
            has_uploaded: AtomicBool::new(false),
            foreign_end: Mutex::new(None),
            proof: Mutex::new(None),
            prune_state,
            chase: ArchiveChase::default(),
        });
        let worker = term.clone();
        if let Err(error) = spawn("archive", move || worker.run_upload_loop()) {
            term.record_upload_error(&error.to_string());
        }
        term
    }

    /// Requests an update at once if less than twice the space for a pack is free, since the next pack may then need
    /// the space of older files.
    fn hurry_if_disk_low(&self) {
        let file = std::fs::metadata(self.node.directory.join(CURRENT));
        let pack_bytes = disk_space::needed_for_base(file.map_or(0, |file| file.len()));
        if self.core.disk.free_bytes().is_ok_and(|free_bytes| free_bytes / 2 < pack_bytes) {
            self.needs_immediate_upload.store(true, Ordering::Relaxed);
        }
    }

    /// None unless the uploads cannot gain on the current file, which has this generation.
    fn measure_chase(&self, generation: Generation) -> Option<Box<Outrun>> {
        let file = std::fs::metadata(self.node.directory.join(CURRENT)).ok()?;
        self.chase.observe(generation, file.len()).map(Box::new)
    }

    /// Sleeps until `due`. Returns false as soon as the term is over.
    fn sleep_unless_ended(&self, due: Instant) -> bool {
        while !self.has_ended.load(Ordering::Relaxed) && Instant::now() < due {
            sleep(CORE_POLL_INTERVAL.min(due.saturating_duration_since(Instant::now())));
        }
        !self.has_ended.load(Ordering::Relaxed)
    }

    /// Like `sleep_unless_ended`, but also ends with `needs_immediate_upload`.
    fn sleep_until_upload_due(&self, due: Instant) -> bool {
        while self.sleep_unless_ended(due.min(Instant::now() + CORE_POLL_INTERVAL)) {
            if self.needs_immediate_upload.swap(false, Ordering::Relaxed) || Instant::now() >= due {
                return true;
            }
        }
        false
    }

    /// The cluster's present time. It is used because this host's own clock may be wrong.
    fn cluster_time_now(&self) -> ClusterTime {
        let (time, at) = *lock(&self.last_cluster_time);
        ClusterTime { wall_us: time.wall_us + at.elapsed().as_micros() as u64, ..time }
    }

    /// The shorter of `longest` and `scrub.every`, or `longest` if that setting is 0.
    fn pause(&self, longest: Duration) -> Duration {
        let every = Duration::from_millis(self.settings.scrub_every_ms);
        if every.is_zero() { longest } else { longest.min(every) }
    }

    fn is_s3(&self) -> bool {
        self.orders.url.starts_with("s3://")
    }

    fn record_upload_error(&self, why: &str) {
        let hint = service_hint::archive_error_hint(&self.orders.url).unwrap_or_default();
        let why = &format!("{hint}{why}");
        if self.health.record_failed_update(why) {
            warn!(self.log, "the archive can't be updated"; "url" => &self.orders.url, "why" => why);
        }
        self.has_report.store(true, Ordering::Relaxed);
    }

    fn open_store(&self, patience: Patience) -> Result<Arc<dyn Store>> {
        ensure!(
            !service_hint::is_in_private_tmp(&self.orders.url),
            "this service has a private /tmp, which is deleted when it stops"
        );
        let keys = ArchiveEncryptionKeys::for_recipients(&self.settings.archive_recipients);
        let keys = keys.map_err(|why| anyhow!("archive.recipient: {why}"))?;
        Ok(archive::open(&self.orders.url, true, keys, patience)?)
    }

    fn run_upload_loop(self: Arc<ArchiverAssignment>) {
        let every = Duration::from_millis(self.settings.archive_every_ms);
        let mut uploads = None;
        let mut due = Instant::now();
        let mut has_upkeep = false;
        while self.sleep_until_upload_due(due) {
            let began = Instant::now();
            let opened = match &mut uploads {
                _ if let Err(why) = self.node.check_may_use_archive() => {
                    *lock(&self.proof) = None;
                    Err(why)
                }
                Some(uploads) => Ok(uploads),
                None => ArchiveUploader::open(&self).map(|opened| uploads.insert(opened)),
            };
            let updated = opened.and_then(|uploads| {
                let updated = uploads.upload_new_commits(&self);
                let may_prune = uploads.writer.may_prune();
                *lock(&self.proof) = uploads.writer.proof();
                if may_prune {
                    self.health.clear_directory_missing();
                }
                // The upkeep does not wait for an upload to succeed, since a full store must be pruned first.
                if may_prune && !has_upkeep && self.orders.is_archiver {
                    let term = self.clone();
                    let store = self.open_store(Patience::QUIET)?;
                    spawn("archive upkeep", move || upkeep::run_maintenance_loop(&term, store))?;
                    has_upkeep = true;
                }
                updated
            });
            if updated.is_err() || began.elapsed() < every {
                self.chase.end();
            }
            due = match updated {
                Ok(true) => began + every,
                Ok(false) => Instant::now() + CORE_POLL_INTERVAL,
                Err(error) => {
                    self.record_upload_error(&error.to_string());
                    // Reopen the store until an update has succeeded, since opening rereads files such as
                    // AWS_CA_BUNDLE.
                    uploads.take_if(|uploads| {
                        uploads.archived_end.is_none() && uploads.old_file_wait_since.is_none()
                    });
                    Instant::now() + every.min(UPLOAD_RETRY_PAUSE_MAX)
                }
            };
        }
    }
}

/// The state of the thread that uploads.
struct ArchiveUploader {
    writer: Writer,
    lister: Lister,
    /// The generation and the length of the newest data file as of the last successful update.
    archived_end: Option<(Generation, u64)>,
    /// The newest data file as of the last attempt. An older one must not stay open, or its removal frees no space.
    newest_open_file: Option<DataFile>,
    /// Since when this node has been waiting for a node with an older file to take over.
    old_file_wait_since: Option<Instant>,
    /// When the store was last found to have all of `archived_end`; None after a failure.
    store_confirmed_at: Option<Instant>,
    /// The generation of the newest file, if the last update was undecided.
    undecided_generation: Option<Generation>,
}

impl ArchiveUploader {
    fn open(term: &ArchiverAssignment) -> Result<ArchiveUploader> {
        let mut writer = Writer::new(term.open_store(Patience::NONE)?);
        // More parallel transfers would take memory and processor time from the node.
        writer.parallel_uploads = 2;
        writer.uploaded_offset = term.chase.uploaded_offset.clone();
        let mut settings = term.orders.settings.clone();
        settings.remove(ARCHIVE_URL);
        writer.cluster_settings = Some(settings);
        let marker = std::fs::read_to_string(term.node.directory.join(TAKEOVER_MARKER_FILE));
        writer.may_take_over_archive = marker.is_ok_and(|url| url == term.orders.url);
        writer.place = Some(term.node.place.clone());
        writer.own_uploads =
            lock(&term.node.uploads).entry(term.orders.url.clone()).or_default().clone();
        writer.diverged_folder = FolderName::parse(&term.health.current_report().diverged_folder);
        writer.is_on_hold = term.orders.is_on_hold;
        writer.given_up_wall_us = term.orders.given_up_wall_us;
        writer.taken_back_timeline =
            FolderName::parse(&term.orders.taken_back).map(|folder| folder.timeline);
        Ok(ArchiveUploader {
            writer,
            lister: Lister::default(),
            archived_end: None,
            newest_open_file: None,
            old_file_wait_since: None,
            store_confirmed_at: None,
            undecided_generation: None,
        })
    }

    /// Updates the archive. Returns false if the next attempt should follow at once.
    fn upload_new_commits(&mut self, term: &ArchiverAssignment) -> Result<bool> {
        let time = term.cluster_time_now();
        let now = UpToDateAt { instant: Instant::now(), wall_us: time.wall_us };
        let listed = self.lister.list(&term.core, self.newest_open_file.as_ref(), now);
        if listed.as_ref().is_none_or(|listing| listing.complete_at.is_none()) {
            // The uploads wait for this node, so they say nothing about the speed of the store.
            term.chase.end();
        }
        let Some(Listing { files, complete_at }) = listed else { return Ok(false) };
        let newest = &files.files_newest_first[0];
        let audit = lock(&term.audit).take();
        let needs_repair = audit.is_some_and(|audit| self.writer.accept_audit(audit));
        self.newest_open_file = Some(newest.clone());
        let is_unchanged = self.archived_end == Some((newest.generation, newest.len));
        let is_doubted = term.needs_store_check.swap(false, Ordering::Relaxed) || needs_repair;
        let may_rest = term.is_s3() && is_unchanged && !is_doubted;
        self.store_confirmed_at.take_if(|at| !may_rest || at.elapsed() >= IDLE_S3_CHECK_INTERVAL);
        let mut needs_review = false;
        if self.store_confirmed_at.is_none() {
            needs_review = is_doubted;
            // Until a majority of the clocks has agreed, the archive does not record the time at which it is current.
            let trusted_time = complete_at.filter(|_| time.ages_wall_us > 0);
            match self.upload_all_generations(term, &files, trusted_time) {
                Err(error) => {
                    // The writer may still have an older file open.
                    if !self.is_last_archived_file(newest) {
                        self.writer.close_file();
                    }
                    return self.handle_lost_archive(term, error);
                }
                // The archive may be ahead of a node that lags, and asking the store again at once would not help.
                Ok(false) => return Ok(complete_at.is_none()),
                Ok(true) => self.store_confirmed_at = Some(now.instant),
            }
            term.updates_since_listing.fetch_add(1, Ordering::Relaxed);
            let folder = self.writer.last_folder_and_length().unwrap_or_default().0;
            needs_review |= folder != term.health.current_report().folder;
        }
        let last =
            LastTransaction::read(newest.len, |offset, buf| newest.file.read_at(offset, buf))?;
        let seq = last.map_or(0, |last| last.seq.0);
        let current_us = match complete_at {
            Some(complete_at) => complete_at.wall_us,
            None => term.health.current_report().current_wall_us,
        };
        let had_error =
            term.health.note_written(&self.writer, newest.generation.0, seq, current_us);
        term.needs_relisting.fetch_or(needs_review || had_error, Ordering::Relaxed);
        if had_error || self.archived_end.is_none() {
            let message = match complete_at {
                Some(_) => "the archive is up to date",
                None => {
                    "the archive has all that this node has so far, but this node must catch up"
                }
            };
            info!(term.log, "{}", message; "url" => &term.orders.url, "seq" => seq);
        }
        self.archived_end = Some((newest.generation, newest.len));
        term.has_uploaded.store(true, Ordering::Relaxed);
        term.has_report.store(true, Ordering::Relaxed);
        Ok(true)
    }

    fn is_last_archived_file(&self, file: &DataFile) -> bool {
        self.archived_end.is_some_and(|(generation, _)| generation == file.generation)
    }

    fn upload_all_generations(
        &mut self,
        term: &ArchiverAssignment,
        files: &CommittedDataFiles,
        up_to_date: Option<UpToDateAt>,
    ) -> Result<bool> {
        let newest = &files.files_newest_first[0];
        self.writer.expected_end = term.health.expected_archive_end();
        // An older file would list the archive again, and so put off the decision for ever.
        let is_deciding = self.undecided_generation.take() == Some(newest.generation);
        if !self.is_last_archived_file(newest) && !is_deciding {
            term.chase.end();
            self.upload_older_generations(term, files)?;
        }
        term.chase.on_upload(newest.generation);
        // The archive is read after the files were listed, so a refusal is only certain with a second list.
        match self.upload_file_up_to(term, files, newest, newest.len, up_to_date) {
            Ok(WriteOutcome::Undecided) => {
                self.undecided_generation = Some(newest.generation);
                return Ok(false);
            }
            Ok(_) => {}
            Err(WriteError::NeedsRebase(why))
                if let Some(folder) = &self.writer.diverged_folder =>
            {
                // If the archive has had this process's history, a copy of the node has written the rest.
                let was_own =
                    self.archived_end.is_some() || lock(&self.writer.own_uploads).is_some();
                let end = self.writer.foreign_end.take().filter(|_| !was_own);
                if let Some(end) = end.filter(|end| !term.node.last_run.contains(end.time_us)) {
                    let (epoch, seq, time_us) = (end.epoch, end.seq, end.time_us);
                    *lock(&term.foreign_end) =
                        Some(TransactionEnd { epoch, seq, time_us, ..Default::default() });
                }
                term.health.record_divergence(folder);
                bail!(why)
            }
            Err(WriteError::NeedsRebase(why)) => bail!(
                "{why}: set archive.url to a new place. Only `serve --restore` with --take-over-archive can continue \
                 the existing archive"
            ),
            Err(error) => return Err(error.into()),
        }
        if std::mem::take(&mut self.writer.may_take_over_archive) {
            term.core.disk.remove(TAKEOVER_MARKER_FILE)?;
        }
        Ok(true)
    }

    /// Handles an archive that has lost data. For a directory this is an error, since it may merely be unmounted on
    /// this host. In S3, a new copy is started.
    fn handle_lost_archive(&mut self, term: &ArchiverAssignment, error: Error) -> Result<bool> {
        let Some(WriteError::Missing(why)) = error.downcast_ref() else { return Err(error) };
        ensure!(term.is_s3(), term.health.record_directory_missing(why));
        warn!(term.log, "the archive has lost its history, so a new copy begins";
            "url" => &term.orders.url, "why" => why);
        term.health.record_archive_lost(why);
        self.archived_end = None;
        Ok(false)
    }

    fn upload_older_generations(
        &mut self,
        term: &ArchiverAssignment,
        files: &CommittedDataFiles,
    ) -> Result<()> {
        // A store that has lost everything also gets the generations that the nodes have kept for it.
        let known = Some(term.health.current_report())
            .filter(|known| !known.lost.is_empty() && known.generation > 0);
        let end = self.writer.last_generation_and_seq(files.provenance.origin)?;
        let Some((first, seq)) = end.or(known.map(|known| (known.generation, known.seq))) else {
            return Ok(());
        };
        let mut search_ends = None;
        for generation in (first..files.files_newest_first[0].generation.0).map(Generation) {
            let needed = files.last_seq_only_in_generation(generation)?;
            if generation.0 == first && needed.0 <= seq {
                continue;
            }
            let old = files.files_newest_first.iter().find(|old| old.generation == generation);
            let uploaded = old.map(|old| self.upload_older_file(term, files, old)).transpose();
            let is_whole = match uploaded {
                Err(WriteError::Failed(ReplicaError::Shelf(error))) => {
                    warn!(term.log, "a file from before a pack can't be archived"; "why" => %error);
                    false
                }
                added => added?.flatten().is_some_and(|last| last >= needed),
            };
            // Failing makes the leader name another archiver. If no node has the file, the archive gets a gap.
            if !is_whole
                && other_node_has_generation(term, generation, old.is_some(), &mut search_ends)?
                && self.old_file_wait_since.get_or_insert_with(Instant::now).elapsed()
                    < WAIT_FOR_OLD_FILE_HOLDER
            {
                bail!("this node lacks states of generation {generation}, which another node has");
            }
        }
        self.old_file_wait_since = None;
        Ok(())
    }

    /// Archives the committed part of an older file. Returns its last transaction that is in the cluster's history.
    fn upload_older_file(
        &mut self,
        term: &ArchiverAssignment,
        files: &CommittedDataFiles,
        old: &DataFile,
    ) -> Result<Option<Seq>, WriteError> {
        let Some((end, last)) = files.committed_end_of(old)? else { return Ok(None) };
        self.upload_file_up_to(term, files, old, end, None).map(|_| Some(last))
    }

    fn upload_file_up_to(
        &mut self,
        term: &ArchiverAssignment,
        files: &CommittedDataFiles,
        file: &DataFile,
        end: u64,
        up_to_date_at: Option<UpToDateAt>,
    ) -> Result<WriteOutcome, WriteError> {
        let provenance = &files.provenance;
        let file = file.file.clone();
        let update = ArchiveUpdateRequest {
            replica: ReplicaFile { file, end, origin: provenance.origin, copy: 0, archived: None },
            cluster: Some(provenance.cluster.clone()),
            rollback_epoch: provenance.rollback,
            up_to_date_at,
            allows_new_timeline: false,
            is_file_replaced: false,
        };
        let written = self.writer.upload_missing(&update, IDLE_TIMESTAMP_INTERVAL_US);
        if let Some(other) = self.writer.displaced_writer.take() {
            warn!(term.log, "a copy of this database has started and written to the archive, which was taken back";
                "copy" => %other);
            term.health.record_taken_back(&other, term.cluster_time_now().wall_us);
        }
        for remark in self.writer.take_user_messages() {
            warn!(term.log, "about the archive"; "url" => &term.orders.url, "what" => remark);
        }
        written
    }
}

/// Whether another node has a file of that generation. All searches of one update share the deadline `ends`.
fn other_node_has_generation(
    term: &ArchiverAssignment,
    generation: Generation,
    is_here: bool,
    ends: &mut Option<Instant>,
) -> Result<bool> {
    while count_generation_holders(term, generation)? <= usize::from(is_here) {
        let ends = *ends.get_or_insert_with(|| {
            info!(term.log, "the archive lacks states of an older generation: looking for a node that has them";
                "generation" => generation.0);
            Instant::now() + OLD_FILE_SEARCH_TIMEOUT
        });
        if Instant::now() >= ends {
            return Ok(false);
        }
        ensure!(
            term.sleep_unless_ended(Instant::now() + CORE_POLL_INTERVAL),
            "the archiver or its settings have changed"
        );
    }
    Ok(true)
}

/// How many nodes answer and have a file of that generation.
fn count_generation_holders(term: &ArchiverAssignment, generation: Generation) -> Result<usize> {
    let reply = term.core.request_blocking(Verb::Generations(Default::default()))?;
    let all: GenerationListing = serde_json::from_slice(&reply.json)?;
    let nodes = all.nodes.iter().filter(|node| node.answering);
    Ok(nodes.filter(|node| node.generations.iter().any(|kept| kept.number == generation.0)).count())
}
