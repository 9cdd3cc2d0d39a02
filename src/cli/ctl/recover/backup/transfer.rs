//! Reads one state of the database from the nodes in a single pass, while a scan verifies it.
//!
//! If the node fails, another node that has the same file continues. If none has it, or a node's file is damaged or
//! does not contain the point in time, the copy restarts with the next node, unless part of it has gone to a stream.

use std::cell::OnceCell;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use packmaster_core::next_step::{ctl, printable, run};
use packmaster_core::replica::{
    FileOffer, Provenance, ReplicaError, SharedSource, Source, SourceError, file_at,
};
use packmaster_core::shelf::{Moment, Scan, ScanResumePoint, ScanStepResult};
use packmaster_core::storage::DiskError;
use packmaster_core::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use packmaster_core::types::Seq;
use packmaster_server::disk::HashBehind;
use packmaster_server::errln;
use packmaster_server::system::{disk_error, lock};

use super::WantedStateArgs;
use super::damage::{self, RepairWaitOutcome};
use super::space::SpaceGuard;
use crate::client::{Client, Failure, refused};
use crate::tools::last::LastTransaction;
use crate::tools::replicate::nodes::{ClusterSource, NoSourceNodeError};
use crate::tools::shelf::past::check_scan_reached_moment;
use crate::tools::source_file::check_commit_times_trusted;
use crate::tools::{command_line_with_flag, progress_bar_callback};

/// Bytes that are scanned before they are written, few enough for the processor's cache.
const SCAN_STEP_BYTES: u64 = 1 << 20;
/// After the base, a scan reads each transaction at once, and reads further ahead only to describe damage. So no
/// further read is buffered once this many bytes are. An object of the base arrives in many reads, and is buffered
/// whole.
const BUFFERED_BYTES_MAX: usize = 64 << 20;

/// Copies and verifies one state of the database, from whichever node can provide it.
pub(super) struct BackupTransfer<'a> {
    client: &'a Client,
    cluster_source: Arc<Mutex<ClusterSource>>,
    point_in_time: Option<Moment>,
    allow_stale: bool,
    lack_of_space: OnceCell<String>,
}

/// What a node has offered, and which file of it is copied.
pub(super) struct TransferPlan {
    pub provenance: Provenance,
    pub point_in_time: Option<Moment>,
    /// The offered files, newest first.
    pub files: Vec<FileOffer>,
    pub newest_transaction: LastTransaction,
    file_to_copy: FileOffer,
}

pub(super) struct VerifiedCopy {
    pub plan: TransferPlan,
    pub len: u64,
    /// The seq and the time of its last transaction.
    pub seq: Seq,
    pub time_us: u64,
}

enum AttemptError {
    /// The failure concerns this node, so another node may succeed.
    OfNode(String),
    Final(Failure),
}

impl<'a> BackupTransfer<'a> {
    pub fn new(client: &'a Client, wanted: WantedStateArgs) -> BackupTransfer<'a> {
        let WantedStateArgs { at, allow_stale } = wanted;
        let source = ClusterSource::new(client.clone(), allow_stale);
        let cluster_source = Arc::new(Mutex::new(source));
        let (point_in_time, lack_of_space) = (at.requested_moment(), OnceCell::new());
        BackupTransfer { client, cluster_source, point_in_time, allow_stale, lack_of_space }
    }

    /// The place and the sizes, if the copy has failed for lack of disk space.
    pub fn lack_of_space(&self) -> Option<&str> {
        self.lack_of_space.get().map(String::as_str)
    }

    /// The node that has provided the end of the copy.
    pub fn shared_source(&self) -> SharedSource {
        self.cluster_source.clone()
    }

    /// Copies into the writer that `open` returns. Each attempt opens a new writer, after the previous one was dropped.
    pub fn copy_to_new_writer<W: Write + AsFd>(
        &self,
        mut open: impl FnMut(&TransferPlan) -> Result<W, Failure>,
    ) -> Result<(W, VerifiedCopy), Failure> {
        self.try_nodes_or_await_repair(|plan| {
            let mut out = open(&plan).map_err(AttemptError::Final)?;
            let copied = self.copy(plan, &mut out)?;
            Ok((out, copied))
        })
    }

    /// Copies into a stream, from which nothing can be taken back.
    pub fn copy_to_stream(&self, out: &File) -> Result<VerifiedCopy, Failure> {
        let mut out = StdoutSink { out, has_written: false };
        self.try_nodes_or_await_repair(|plan| match self.copy(plan, &mut out) {
            Err(AttemptError::OfNode(why)) if out.has_written => {
                let next = damage::advice_if_damaged(self.client).map(|next| format!("\n{next}"));
                Err(AttemptError::Final(refused(format!(
                    "{why}\nWhat went to standard output is incomplete: discard it, and run the backup again.{}",
                    next.unwrap_or_default()
                ))))
            }
            copied => copied,
        })
    }

    fn try_nodes_or_await_repair<T>(
        &self,
        mut attempt: impl FnMut(TransferPlan) -> Result<T, AttemptError>,
    ) -> Result<T, Failure> {
        let mut causes = Vec::new();
        if let Some(done) = self.try_each_node(&mut attempt, &mut causes)? {
            return Ok(done);
        }
        let mut next = ctl("status", "Look at the cluster, and try again");
        // The pack that removes damage also removes the earlier states.
        if self.point_in_time.is_some() {
            next = ctl("generations", "To see which files the nodes keep");
        } else {
            match damage::wait_for_repair(self.client) {
                RepairWaitOutcome::NoStatus => {}
                RepairWaitOutcome::Stays(way_on) => next = way_on,
                RepairWaitOutcome::Gone => {
                    if let Some(done) = self.try_each_node(&mut attempt, &mut causes)? {
                        return Ok(done);
                    }
                }
            }
        }
        Err(refused(format!("no node provides that state ({})\n{next}", causes.join("; "))))
    }

    /// Calls `attempt` for the nodes in turn, and adds the reason of each failure to `causes`. Returns `None` if every
    /// attempt has failed, and an error if a failure is final or no node offers its files.
    fn try_each_node<T>(
        &self,
        mut attempt: impl FnMut(TransferPlan) -> Result<T, AttemptError>,
        causes: &mut Vec<String>,
    ) -> Result<Option<T>, Failure> {
        let mut attempts = 0;
        // A single node gets a second attempt, since a pack may have removed its file.
        while attempts < lock(&self.cluster_source).known_node_count().max(2) {
            attempts += 1;
            let listed = lock(&self.cluster_source).list_files_of_usable_node();
            let files = listed.map_err(|no_node| self.no_source_failure(causes, &no_node))?;
            let provenance = lock(&self.cluster_source).provenance().unwrap_or_default();
            let node = provenance.node.clone();
            match self.choose_file_to_copy(files, provenance).and_then(&mut attempt) {
                Ok(done) => {
                    for cause in causes {
                        errln!("the copy had to start again ({})", printable(cause));
                    }
                    return Ok(Some(done));
                }
                Err(AttemptError::Final(failure)) => return Err(failure),
                Err(AttemptError::OfNode(why)) => {
                    let cause = format!("{node}: {why}");
                    if !causes.contains(&cause) {
                        causes.push(cause);
                    }
                    lock(&self.cluster_source).drop_node_as_failed();
                }
            }
        }
        Ok(None)
    }

    fn no_source_failure(&self, earlier: &[String], no_node: &NoSourceNodeError) -> Failure {
        let causes = [earlier, &[no_node.to_string()]].concat().join("; ");
        if no_node.was_any_node_reached && !self.allow_stale {
            let why = "Fix what `packmaster status` reports, or ask a node that is in sync. To take what a node \
                holds now, which may lack acknowledged commits";
            let next = run(command_line_with_flag("--allow-stale"), why);
            let what = "no node has a file that a majority confirms as current";
            return refused(format!("{what} ({causes})\n{next}"));
        }
        let why = format!("no node provides its file ({causes})");
        if no_node.was_any_node_reached || no_node.was_access_refused {
            return refused(why);
        }
        Failure::Unreachable(format!(
            "{why}\nGive the nodes' peer addresses with --node HOST:PORT,... or in PACKMASTER_NODES."
        ))
    }

    fn choose_file_to_copy(
        &self,
        files: Vec<FileOffer>,
        provenance: Provenance,
    ) -> Result<TransferPlan, AttemptError> {
        let current = &files[0];
        let last = LastTransaction::read_from_source(
            &mut *lock(&self.cluster_source),
            current,
            current.len,
        );
        let no_transaction = || node_error("its file does not end with a transaction");
        let newest = last.map_err(node_error)?.ok_or_else(no_transaction)?;
        let chosen = match self.point_in_time {
            Some(Moment::Seq(seq)) if seq > newest.seq => {
                let node = &provenance.node;
                let end = newest.seq;
                let why = format!("there is no seq {seq}: the newest that {node} has is seq {end}");
                return Err(AttemptError::Final(refused(why)));
            }
            Some(moment) => file_at(&self.shared_source(), &files, moment).map_err(node_error)?,
            None => current,
        };
        if let Some(moment) = self.point_in_time {
            check_commit_times_trusted(&self.shared_source(), chosen, moment)
                .map_err(|why| AttemptError::Final(refused(why)))?;
        }
        Ok(TransferPlan {
            file_to_copy: chosen.clone(),
            provenance,
            point_in_time: self.point_in_time,
            files,
            newest_transaction: newest,
        })
    }

    fn copy(
        &self,
        plan: TransferPlan,
        out: &mut (impl Write + AsFd),
    ) -> Result<VerifiedCopy, AttemptError> {
        let offer = &plan.file_to_copy;
        // Only the scan finds the end of an earlier state.
        let known_len = if self.point_in_time.is_some() { 0 } else { offer.len };
        let mut guard = SpaceGuard::new(self.client, out, known_len);
        let mut write =
            |bytes: &[u8]| guard.write_all(bytes).map_err(|error| self.write_error(&error));
        let reading = BufferedSource::open(&self.cluster_source, offer).map_err(node_error)?;
        let file = Arc::new(ReadOnlyFileAdapter(reading));
        let scan = Scan::up_to(file.clone(), offer.len).hashed_by(HashBehind::start());
        let mut scan = scan.at_moment(self.point_in_time);
        let mut show = progress_bar_callback();
        let has_stopped = loop {
            let step = scan.step(SCAN_STEP_BYTES, &mut |_| {});
            match step.map_err(|error| node_error(ReplicaError::from(error)))? {
                ScanStepResult::More => {}
                ScanStepResult::Stopped => break true,
                ScanStepResult::End(_) => break false,
            }
            // The last byte is written only after everything is verified, so a failed copy never looks complete.
            let scanned = scan.reached().map_or(scan.position().0, |reached| reached.end);
            file.0.write_buffered_up_to(scanned.saturating_sub(1), &mut write)?;
            show(scanned, offer.len);
        };
        show(offer.len, offer.len);
        let reached = scan.reached().unwrap_or_default();
        let checked = plan.check_reached_wanted_state(&reached, has_stopped);
        let seq = checked.map_err(|why| node_error(format!("{} {why}", offer.name)))?;
        file.0.write_buffered_up_to(reached.end, &mut write)?;
        Ok(VerifiedCopy { plan, len: reached.end, seq, time_us: reached.time_us })
    }

    fn write_error(&self, error: &io::Error) -> AttemptError {
        if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return AttemptError::Final(refused(error));
        }
        let why = self.lack_of_space.get_or_init(|| error.to_string());
        AttemptError::Final(refused(format!(
            "{why}\nNo backup was made, and no older one was removed. Free space on that disk, or choose another disk."
        )))
    }
}

impl TransferPlan {
    /// Whether a scan has reached exactly the wanted state. `has_stopped`: it has seen a later transaction.
    fn check_reached_wanted_state(
        &self,
        reached: &ScanResumePoint,
        has_stopped: bool,
    ) -> anyhow::Result<Seq> {
        if let Some(moment) = self.point_in_time {
            check_scan_reached_moment(moment, reached)?;
        }
        let seq = reached.sealed.map_or(Seq(0), |(_, tip)| tip.seq);
        let is_exact = has_stopped
            || self.point_in_time == Some(Moment::Seq(seq))
            || reached.chain() == Some(self.newest_transaction.chain);
        anyhow::ensure!(is_exact, "ends with seq {seq}, before the requested state");
        Ok(seq)
    }
}

fn node_error(why: impl ToString) -> AttemptError {
    AttemptError::OfNode(why.to_string())
}

/// Standard output as the destination of a backup. Records whether writing has begun.
struct StdoutSink<'a> {
    out: &'a File,
    has_written: bool,
}

impl AsFd for StdoutSink<'_> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.out.as_fd()
    }
}

impl Write for StdoutSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.has_written = true;
        self.out.write(bytes).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write to standard output: {error}"))
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A node's file that buffers what is read until it is written out, so that exactly the verified bytes are written.
struct BufferedSource {
    cluster_source: Arc<Mutex<ClusterSource>>,
    file: FileOffer,
    /// The number by which the present node knows the file.
    file_id_on_node: AtomicU32,
    /// Another node has the same bytes if its file has this transaction at the same place.
    last_transaction: Option<LastTransaction>,
    base_end: u64,
    unwritten_bytes: Mutex<UnwrittenBytes>,
}

/// Bytes that were read from a node, and are not yet written to the backup.
#[derive(Default)]
struct UnwrittenBytes {
    /// The offset of `bytes` in the file. Everything before it is written.
    file_offset: u64,
    bytes: Vec<u8>,
}

impl BufferedSource {
    fn open(nodes: &Arc<Mutex<ClusterSource>>, file: &FileOffer) -> Result<Self, SourceError> {
        let last_transaction =
            LastTransaction::read_from_source(&mut *lock(nodes), file, file.len)?;
        // The base is a transaction after the file's 8 magic bytes.
        let mut base_len = [0; 8];
        lock(nodes).read(file.id, 8, &mut base_len, 16)?;
        Ok(BufferedSource {
            base_end: u64::from_be_bytes(base_len).saturating_add(16),
            cluster_source: nodes.clone(),
            file: file.clone(),
            file_id_on_node: file.id.into(),
            last_transaction,
            unwritten_bytes: Mutex::default(),
        })
    }

    fn write_buffered_up_to(
        &self,
        end: u64,
        write: impl FnOnce(&[u8]) -> Result<(), AttemptError>,
    ) -> Result<(), AttemptError> {
        let mut pending = lock(&self.unwritten_bytes);
        let len = end.saturating_sub(pending.file_offset) as usize;
        let bytes = pending.bytes.get(..len).ok_or_else(|| node_error("its file is damaged"))?;
        write(bytes)?;
        pending.bytes.drain(..len);
        pending.file_offset += len as u64;
        Ok(())
    }

    fn read_from_any_node(&self, offset: u64, buf: &mut [u8]) -> Result<(), SourceError> {
        let mut nodes = lock(&self.cluster_source);
        let mut moves_left = nodes.known_node_count();
        loop {
            let id = self.file_id_on_node.load(Ordering::Relaxed);
            let Err(error) = nodes.read(id, offset, buf, self.file.len) else { return Ok(()) };
            self.switch_to_node_with_file(&mut nodes, &mut moves_left, error)?;
        }
    }

    /// Finds a node with the same file after a read has failed with `error`. After a pack, that may be only the node
    /// that has failed.
    fn switch_to_node_with_file(
        &self,
        nodes: &mut ClusterSource,
        moves_left: &mut usize,
        mut error: SourceError,
    ) -> Result<(), SourceError> {
        let listing_node = |nodes: &ClusterSource| nodes.provenance().map(|listing| listing.node);
        let failed_node = listing_node(nodes);
        let id = self.file_id_on_node.load(Ordering::Relaxed);
        while *moves_left > 0 {
            *moves_left -= 1;
            let Ok(files) = nodes.list_files_of_usable_node() else { break };
            if self.adopt_same_file(&files, nodes) {
                return Ok(());
            }
            // A long pause may have ended the connection too. A new read gets the reason why the file is gone.
            if listing_node(nodes) == failed_node && files.iter().all(|file| file.id != id) {
                error = nodes.read(id, 0, &mut [0], 1).err().unwrap_or(error);
            }
            nodes.drop_node_as_failed();
        }
        Err(error)
    }

    /// Returns whether the connected node, which has listed `files`, has the same file.
    fn adopt_same_file(&self, files: &[FileOffer], nodes: &mut ClusterSource) -> bool {
        let Some(same) = files.iter().find(|file| file.identity == self.file.identity) else {
            return false;
        };
        self.file_id_on_node.store(same.id, Ordering::Relaxed);
        let last = LastTransaction::read_from_source(nodes, same, self.file.len).ok().flatten();
        last.is_some() && last == self.last_transaction
    }
}

impl ReadableFile for BufferedSource {
    fn name(&self) -> &str {
        &self.file.name
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.file.len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let mut pending = lock(&self.unwritten_bytes);
        let known = pending.file_offset + pending.bytes.len() as u64;
        let is_in_order = (pending.file_offset..=known).contains(&offset);
        let mut new = &mut *buf;
        let mut at = offset;
        if is_in_order {
            let kept = &pending.bytes[(offset - pending.file_offset) as usize..];
            let (old, rest) = new.split_at_mut(kept.len().min(new.len()));
            old.copy_from_slice(&kept[..old.len()]);
            at = offset + old.len() as u64;
            new = rest;
        }
        if new.is_empty() {
            return Ok(());
        }
        self.read_from_any_node(at, new)
            .map_err(|error| disk_error("read", self.name(), io::Error::other(error)))?;
        if is_in_order && (at < self.base_end || pending.bytes.len() < BUFFERED_BYTES_MAX) {
            pending.bytes.extend_from_slice(new);
        }
        Ok(())
    }
}
