//! Reads one state of the database from the nodes in a single pass, while a scan verifies it.
//!
//! If the node fails, another node that has the same file continues. If none has it, or a node's file is damaged or
//! does not contain the point in time, the copy restarts with the next node, unless part of it has gone to a stream.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use packmaster_core::replica::{
    FileOffer, Provenance, ReplicaError, SharedSource, Source, SourceError, file_at,
};
use packmaster_core::shelf::{Moment, Scan, ScanResumePoint, ScanStepResult};
use packmaster_core::storage::DiskError;
use packmaster_core::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use packmaster_core::types::Seq;
use packmaster_server::disk::HashBehind;
use packmaster_server::system::{disk_error, lock};

use super::WantedStateArgs;
use super::damage::{self, RepairWaitOutcome};
use crate::client::{Client, Failure, refused};
use crate::tools::last::LastTransaction;
use crate::tools::replicate::nodes::{ClusterSource, NoSourceNodeError};
use crate::tools::shelf::past::check_reached;
use crate::tools::source_file::check_times;
use crate::tools::{command_with, progress};

/// Bytes that are scanned before they are written, few enough for the processor's cache.
const STEP_BYTES: u64 = 1 << 20;
/// Greatest number of bytes that are buffered in memory, apart from those of a single read. A scan reads further ahead
/// only to describe damage.
const PENDING_MAX: usize = 64 << 20;

/// Copies and verifies one state of the database, from whichever node can provide it.
pub(super) struct BackupTransfer<'a> {
    client: &'a Client,
    nodes: Arc<Mutex<ClusterSource>>,
    moment: Option<Moment>,
    allow_stale: bool,
}

/// What a node has offered, and which file of it is copied.
pub(super) struct TransferPlan {
    pub provenance: Provenance,
    pub moment: Option<Moment>,
    /// The offered files, newest first.
    pub files: Vec<FileOffer>,
    pub newest: LastTransaction,
    chosen: FileOffer,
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
        let source =
            ClusterSource::new(client.nodes().to_vec(), client.credentials().clone(), allow_stale);
        let nodes = Arc::new(Mutex::new(source));
        BackupTransfer { client, nodes, moment: at.moment(), allow_stale }
    }

    /// The node that has provided the end of the copy.
    pub fn source(&self) -> SharedSource {
        self.nodes.clone()
    }

    /// Copies into the writer that `open` returns. Each attempt opens a new writer, after the previous one was dropped.
    pub fn run<W: Write>(
        &self,
        mut open: impl FnMut(&TransferPlan) -> Result<W, Failure>,
    ) -> Result<(W, VerifiedCopy), Failure> {
        self.with_any_node(|plan| {
            let mut out = open(&plan).map_err(AttemptError::Final)?;
            let copied = self.copy(plan, &mut out)?;
            Ok((out, copied))
        })
    }

    /// Copies into a stream, from which nothing can be taken back.
    pub fn stream(&self, out: &mut dyn Write) -> Result<VerifiedCopy, Failure> {
        let mut out = StdoutSink { out, is_begun: false };
        self.with_any_node(|plan| match self.copy(plan, &mut out) {
            Err(AttemptError::OfNode(why)) if out.is_begun => {
                let next = damage::advice(self.client).map(|next| format!("\n{next}"));
                Err(AttemptError::Final(refused(format!(
                    "{why}\nWhat went to standard output is incomplete: discard it.{}",
                    next.unwrap_or_default()
                ))))
            }
            copied => copied,
        })
    }

    fn with_any_node<T>(
        &self,
        mut attempt: impl FnMut(TransferPlan) -> Result<T, AttemptError>,
    ) -> Result<T, Failure> {
        let mut causes = Vec::new();
        if let Some(done) = self.with_each_node(&mut attempt, &mut causes)? {
            return Ok(done);
        }
        let mut next = "See `packmaster ctl status`, and try again.";
        // The pack that removes damage also removes the earlier states.
        if self.moment.is_some() {
            next = "`packmaster ctl generations` shows which files the nodes keep.";
        } else {
            match damage::wait(self.client) {
                RepairWaitOutcome::NoDamage => {}
                RepairWaitOutcome::Stays(way_on) => next = way_on,
                RepairWaitOutcome::Gone => {
                    if let Some(done) = self.with_each_node(&mut attempt, &mut causes)? {
                        return Ok(done);
                    }
                }
            }
        }
        Err(refused(format!("no node provides that state ({})\n{next}", causes.join("; "))))
    }

    /// Calls `attempt` for the nodes in turn, and adds the reason of each failure to `causes`. Returns `None` if every
    /// attempt has failed, and an error if a failure is final or no node offers its files.
    fn with_each_node<T>(
        &self,
        mut attempt: impl FnMut(TransferPlan) -> Result<T, AttemptError>,
        causes: &mut Vec<String>,
    ) -> Result<Option<T>, Failure> {
        let mut attempts = 0;
        // A single node gets a second attempt, since a pack may have removed its file.
        while attempts < lock(&self.nodes).count().max(2) {
            attempts += 1;
            let listed = lock(&self.nodes).list();
            let files = listed.map_err(|no_node| self.explain(causes, &no_node))?;
            let provenance = lock(&self.nodes).provenance().unwrap_or_default();
            let node = provenance.node.clone();
            match self.plan(files, provenance).and_then(&mut attempt) {
                Ok(done) => return Ok(Some(done)),
                Err(AttemptError::Final(failure)) => return Err(failure),
                Err(AttemptError::OfNode(why)) => {
                    let cause = format!("{node}: {why}");
                    if !causes.contains(&cause) {
                        causes.push(cause);
                    }
                    lock(&self.nodes).pass_over();
                }
            }
        }
        Ok(None)
    }

    fn explain(&self, earlier: &[String], no_node: &NoSourceNodeError) -> Failure {
        let causes = [earlier, &[no_node.to_string()]].concat().join("; ");
        if no_node.was_reached && !self.allow_stale {
            return refused(format!(
                "no node has a file that a majority confirms as current ({causes})\nTry again when `packmaster ctl \
                 status` shows a master. To take what a node holds now, which may lack acknowledged commits:\n\
                 next: {}",
                command_with("--allow-stale")
            ));
        }
        let why = format!("no node provides its file ({causes})");
        if no_node.was_reached || no_node.was_turned_away {
            return refused(why);
        }
        Failure::Unreachable(format!(
            "{why}\nGive the nodes' peer addresses with --node HOST:PORT,... or in PACKMASTER_NODES."
        ))
    }

    fn plan(
        &self,
        files: Vec<FileOffer>,
        provenance: Provenance,
    ) -> Result<TransferPlan, AttemptError> {
        let newest = LastTransaction::offered(&mut *lock(&self.nodes), &files[0], files[0].len);
        let newest = newest.map_err(of_node)?;
        let newest = newest.ok_or_else(|| of_node("its file does not end with a transaction"))?;
        let chosen = match self.moment {
            Some(Moment::Seq(seq)) if seq > newest.seq => {
                return Err(AttemptError::Final(refused(format!(
                    "there is no seq {seq}: the newest that {} has is seq {}",
                    provenance.node, newest.seq
                ))));
            }
            Some(moment) => file_at(&self.source(), &files, moment).map_err(of_node)?,
            None => &files[0],
        };
        if let Some(moment) = self.moment {
            check_times(&self.source(), chosen, moment)
                .map_err(|why| AttemptError::Final(refused(why)))?;
        }
        Ok(TransferPlan { chosen: chosen.clone(), provenance, moment: self.moment, files, newest })
    }

    fn copy(&self, plan: TransferPlan, out: &mut dyn Write) -> Result<VerifiedCopy, AttemptError> {
        let reading = BufferedSource::of(&self.nodes, &plan.chosen).map_err(of_node)?;
        let file = Arc::new(ReadOnlyFileAdapter(reading));
        let mut scan = Scan::up_to(file.clone(), plan.chosen.len)
            .hashed_by(HashBehind::start())
            .at_moment(self.moment);
        let mut show = progress();
        let has_stopped = loop {
            let step = scan.step(STEP_BYTES, &mut |_| {});
            match step.map_err(|error| of_node(ReplicaError::from(error)))? {
                ScanStepResult::More => {}
                ScanStepResult::Stopped => break true,
                ScanStepResult::End(_) => break false,
            }
            // The last byte is written only after everything is verified, so a failed copy never looks complete.
            let scanned = scan.reached().map_or(scan.position().0, |reached| reached.end);
            file.0.write_up_to(scanned.saturating_sub(1), out)?;
            show(scanned, plan.chosen.len);
        };
        show(plan.chosen.len, plan.chosen.len);
        let reached = scan.reached().unwrap_or_default();
        let seq = plan
            .check(&reached, has_stopped)
            .map_err(|why| of_node(format!("{} {why}", plan.chosen.name)))?;
        file.0.write_up_to(reached.end, out)?;
        Ok(VerifiedCopy { plan, len: reached.end, seq, time_us: reached.time_us })
    }
}

impl TransferPlan {
    /// Whether a scan has reached exactly the wanted state. `has_stopped`: it has seen a later transaction.
    fn check(&self, reached: &ScanResumePoint, has_stopped: bool) -> anyhow::Result<Seq> {
        if let Some(moment) = self.moment {
            check_reached(moment, reached)?;
        }
        let seq = reached.sealed.map_or(Seq(0), |(_, tip)| tip.seq);
        let is_exact = has_stopped
            || self.moment == Some(Moment::Seq(seq))
            || reached.chain() == Some(self.newest.chain);
        anyhow::ensure!(is_exact, "ends with seq {seq}, before the requested state");
        Ok(seq)
    }
}

fn of_node(why: impl ToString) -> AttemptError {
    AttemptError::OfNode(why.to_string())
}

/// Standard output as the destination of a backup. Records whether writing has begun.
struct StdoutSink<'a> {
    out: &'a mut dyn Write,
    is_begun: bool,
}

impl Write for StdoutSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.is_begun = true;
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
    nodes: Arc<Mutex<ClusterSource>>,
    file: FileOffer,
    /// The number by which the present node knows the file.
    id: AtomicU32,
    /// Another node has the same bytes if its file has this transaction at the same place.
    last: Option<LastTransaction>,
    pending: Mutex<UnwrittenBytes>,
}

/// Bytes that were read from a node, and are not yet written to the backup.
#[derive(Default)]
struct UnwrittenBytes {
    /// The offset of `bytes` in the file. Everything before it is written.
    offset: u64,
    bytes: Vec<u8>,
}

impl BufferedSource {
    fn of(
        nodes: &Arc<Mutex<ClusterSource>>,
        file: &FileOffer,
    ) -> Result<BufferedSource, SourceError> {
        let last = LastTransaction::offered(&mut *lock(nodes), file, file.len)?;
        Ok(BufferedSource {
            nodes: nodes.clone(),
            file: file.clone(),
            id: file.id.into(),
            last,
            pending: Mutex::default(),
        })
    }

    fn write_up_to(&self, end: u64, out: &mut dyn Write) -> Result<(), AttemptError> {
        let mut pending = lock(&self.pending);
        let len = end.saturating_sub(pending.offset) as usize;
        let bytes = pending.bytes.get(..len).ok_or_else(|| of_node("its file is damaged"))?;
        out.write_all(bytes).map_err(|error| AttemptError::Final(refused(error)))?;
        pending.bytes.drain(..len);
        pending.offset += len as u64;
        Ok(())
    }

    fn fetch(&self, offset: u64, buf: &mut [u8]) -> Result<(), SourceError> {
        let mut nodes = lock(&self.nodes);
        let mut moves_left = nodes.count();
        loop {
            let id = self.id.load(Ordering::Relaxed);
            let Err(error) = nodes.read(id, offset, buf, self.file.len) else {
                return Ok(());
            };
            if moves_left == 0 || !self.move_to_next(&mut nodes) {
                return Err(error);
            }
            moves_left -= 1;
        }
    }

    /// Switches to the next node, and returns whether that node has the same file.
    fn move_to_next(&self, nodes: &mut ClusterSource) -> bool {
        let files = nodes.list().unwrap_or_default();
        let Some(same) = files.iter().find(|file| file.identity == self.file.identity) else {
            return false;
        };
        self.id.store(same.id, Ordering::Relaxed);
        let last = LastTransaction::offered(nodes, same, self.file.len).ok().flatten();
        last.is_some() && last == self.last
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
        let mut pending = lock(&self.pending);
        let known = pending.offset + pending.bytes.len() as u64;
        let is_in_order = (pending.offset..=known).contains(&offset);
        let mut new = &mut *buf;
        let mut at = offset;
        if is_in_order {
            let kept = &pending.bytes[(offset - pending.offset) as usize..];
            let (old, rest) = new.split_at_mut(kept.len().min(new.len()));
            old.copy_from_slice(&kept[..old.len()]);
            at = offset + old.len() as u64;
            new = rest;
        }
        if new.is_empty() {
            return Ok(());
        }
        self.fetch(at, new)
            .map_err(|error| disk_error("read", self.name(), io::Error::other(error)))?;
        if is_in_order && pending.bytes.len() < PENDING_MAX {
            pending.bytes.extend_from_slice(new);
        }
        Ok(())
    }
}
