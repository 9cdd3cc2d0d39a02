//! Copies transactions from a file of the source while a scan verifies them, and gives a new copy the replica's name.

use std::sync::Arc;

use super::copying::FileCopy;
use super::note::{ReplicaResumeNote, note_name, tail_hash};
use super::rebase::file_at;
use super::state::ReplicaState;
use super::{
    FileOffer, Replica, ReplicaError, Report, SharedSource, TAIL_BYTES, UpdateMethod, locked,
    partial_file_name,
};
use crate::admin::exact_rfc3339;
use crate::shelf::{Moment, Scan, ScanItem, ScanResumePoint, ScanStepResult, hash_file_prefix};
use crate::storage::{Disk, DiskError, DiskFile};

/// Bytes that are verified before they are written.
pub(super) const VERIFY_BYTES_PER_STEP: u64 = 4 << 20;
/// An unfinished first copy is synced and recorded after this many bytes. After a power failure, at most this many
/// are read again.
const CHECKPOINT_INTERVAL_BYTES: u64 = 32 << 20;

/// The part of a source's file to copy.
#[derive(Default)]
pub(super) struct CopyRange<'a> {
    pub already_copied_bytes: u64,
    /// The state of the scan that has verified these bytes; None: they are not verified yet.
    pub resume_point: Option<ScanResumePoint>,
    pub stop_at_moment: Option<Moment>,
    /// While copying, record under this name how much is durable.
    pub checkpoint_name: Option<&'a str>,
}

/// The result of copying from a file.
pub(super) struct PullOutcome {
    pub resume_point: ScanResumePoint,
    pub copied_tx_count: u64,
    pub fetched_bytes: u64,
    pub incomplete_tail_bytes: u64,
    /// The file has a transaction after the state that was asked for.
    stopped_at_moment: bool,
}

impl PullOutcome {
    pub fn to_report(&self) -> Report {
        Report {
            transactions: self.copied_tx_count,
            moved: self.fetched_bytes,
            unfinished: self.incomplete_tail_bytes,
            ..Report::default()
        }
    }

    /// Why the copy is not the state at this point in time; None if it is.
    fn why_moment_is_missing(&self, moment: Moment, is_newest_file: bool) -> Option<String> {
        let Some((_, tip)) = self.resume_point.sealed else {
            let why = "the source is a plain Durus file, which contains neither seqs nor times";
            return Some(why.to_owned());
        };
        let time = exact_rfc3339(self.resume_point.time_us).map(|time| format!(" of {time}"));
        let state = format!("seq {}{}", tip.seq, time.unwrap_or_default());
        match moment {
            Moment::Seq(seq) if seq != tip.seq && is_newest_file => {
                Some(format!("the source has no seq {seq}: its newest state is {state}"))
            }
            Moment::Seq(seq) if seq == tip.seq => None,
            Moment::Time(_) if self.resume_point.time_us == 0 => Some(format!(
                "that time is before the source's first transaction: take its first state with --at-seq {}",
                tip.seq
            )),
            Moment::Time(_) if self.stopped_at_moment || is_newest_file => None,
            _ => Some(format!(
                "the source lacks that point in time: the last state before it is {state}"
            )),
        }
    }
}

impl Replica {
    pub(super) fn partial_copy_name(&self) -> String {
        partial_file_name(&self.file_name)
    }

    pub(super) fn make_first_copy(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
    ) -> Result<Report, ReplicaError> {
        let until = self.options.until;
        let offer = match until {
            Some(moment) => file_at(source, offers, moment)?,
            None => &offers[0],
        };
        let (mut state, pulled) = self.copy_to_partial_file(source, offer, until)?;
        let is_newest = offer == &offers[0];
        if let Some(why) = until.and_then(|moment| pulled.why_moment_is_missing(moment, is_newest))
        {
            drop(state);
            self.discard_part()?;
            return Err(ReplicaError::Refused(why));
        }
        state.record_matching_source(source, offer);
        self.replacement_count += 1;
        // Another program may have taken these names during the copy. An empty file counts as none.
        let name = &self.file_name;
        ReplicaResumeNote::check_name_is_free(&*self.disk, name)?;
        let replaces = self.disk.exists(name)? && self.disk.open(name)?.len()? == 0;
        self.rename_copy_to_replica(&state, replaces)?;
        Ok(self.finish_round(state, Report { way: UpdateMethod::Begun, ..pulled.to_report() }))
    }

    /// Copies a file under the name of an unfinished replica. Continues an interrupted copy.
    pub(super) fn copy_to_partial_file(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        stop_at_moment: Option<Moment>,
    ) -> Result<(ReplicaState, PullOutcome), ReplicaError> {
        let part = self.partial_copy_name();
        let wanted = |written| CopyRange {
            already_copied_bytes: written,
            resume_point: None,
            stop_at_moment,
            checkpoint_name: Some(&part),
        };
        if let Some(written) = self.resumable_copy_len(&part, source, offer)? {
            let file = self.disk.open(&part)?;
            match self.copy_transactions(source, offer, &file, wanted(written)) {
                // The bytes of the earlier run may be damaged, or of another history.
                Err(ReplicaError::Shelf(_)) => {}
                Err(error) => return Err(error),
                Ok(pulled)
                    if pulled.resume_point.chain().is_none()
                        && !prefix_equals_source(source, offer, &file, written)? => {}
                Ok(pulled) => {
                    let state = ReplicaState::for_new_copy(file, pulled.resume_point, offer);
                    return Ok((state, pulled));
                }
            }
        }
        let file = match self.lent_partial_copy.take() {
            Some(file) => file,
            None => self.disk.create(&part)?,
        };
        let pulled = self.copy_transactions(source, offer, &file, wanted(0))?;
        Ok((ReplicaState::for_new_copy(file, pulled.resume_point, offer), pulled))
    }

    /// An unfinished first copy, for a source that can tell which of its bytes are right. The next round overwrites
    /// that file from its beginning, and does not empty it first.
    pub fn lend_partial_copy(&mut self) -> Result<Option<Arc<dyn DiskFile>>, DiskError> {
        let part = self.partial_copy_name();
        let is_there = self.disk.exists(&part)? && !self.disk.exists(&self.file_name)?;
        self.lent_partial_copy = is_there.then(|| self.disk.open(&part)).transpose()?;
        Ok(self.lent_partial_copy.clone())
    }

    /// Removes an unfinished copy, if there is one.
    pub fn discard_part(&self) -> Result<(), DiskError> {
        for name in [self.partial_copy_name(), note_name(&self.partial_copy_name())] {
            if self.disk.exists(&name)? {
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// The length of the usable part of an unfinished copy of this file; None if there is none.
    fn resumable_copy_len(
        &self,
        part: &str,
        source: &SharedSource,
        offer: &FileOffer,
    ) -> Result<Option<u64>, ReplicaError> {
        if !self.disk.exists(part)? {
            return Ok(None);
        }
        let file = self.disk.open(part)?;
        let Some(note) = ReplicaResumeNote::read(&*self.disk, part)? else { return Ok(None) };
        let synced = note.synced;
        if note.source != offer.identity || synced > offer.len || !note.matches_file(&*file)? {
            return Ok(None);
        }
        let range = synced.saturating_sub(TAIL_BYTES)..synced;
        let theirs = locked(source).hashes(offer.id, range, TAIL_BYTES)?;
        let same =
            theirs.is_none_or(|theirs| theirs == [tail_hash(&*file, synced).unwrap_or_default()]);
        Ok(same.then_some(synced))
    }

    /// Copies all complete transactions of `offer` that `copy` lacks. They are durable when this returns.
    pub(super) fn copy_transactions(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        copy: &Arc<dyn DiskFile>,
        wanted: CopyRange<'_>,
    ) -> Result<PullOutcome, ReplicaError> {
        let CopyRange { already_copied_bytes, resume_point, stop_at_moment, checkpoint_name } =
            wanted;
        let mut copying = FileCopy::new(source, offer, copy.clone(), already_copied_bytes);
        copying.is_unfinished_copy = checkpoint_name.is_some();
        let copying = Arc::new(copying);
        let mut scan = match &resume_point {
            Some(reached) => Scan::resume_from(copying.as_read_only_file(), offer.len, reached),
            None => Scan::up_to(copying.as_read_only_file(), offer.len)
                .expecting_chain()?
                .hashed_by((self.hasher_factory)()),
        }
        .at_moment(stop_at_moment);
        let mut copied_tx_count = 0;
        let mut noted = already_copied_bytes;
        let (reached, stopped_at_moment) = loop {
            let progress = scan.step(VERIFY_BYTES_PER_STEP, &mut |found| {
                copied_tx_count +=
                    u64::from(matches!(found, ScanItem::Plain { .. } | ScanItem::Chained { .. }));
            });
            let reached = scan.reached();
            let settled = reached.map_or(scan.position().0, |reached| reached.end);
            copying.write_copy_up_to(settled)?;
            (self.on_progress)(settled, offer.len);
            match (progress?, reached) {
                (ScanStepResult::More, _) => {}
                (ScanStepResult::Stopped, Some(reached)) => break (reached, true),
                (ScanStepResult::End(end), Some(reached)) => {
                    scan.check_only_last_is_torn(&end)?;
                    break (reached, false);
                }
                (_, None) => unreachable!("a scan ends after the offset map"),
            }
            if let Some(name) = checkpoint_name
                && settled >= noted + CHECKPOINT_INTERVAL_BYTES
            {
                copy.sync()?;
                ReplicaResumeNote::for_file(&**copy, &offer.identity, settled, None)?
                    .write(&*self.disk, name)?;
                noted = settled;
            }
        };
        // An earlier run may have copied more, if it had a later limit.
        if copy.len()? > reached.end {
            copy.truncate(reached.end)?;
        }
        copy.sync()?;
        let incomplete_tail_bytes = if stopped_at_moment { 0 } else { offer.len - reached.end };
        Ok(PullOutcome {
            resume_point: reached,
            copied_tx_count,
            fetched_bytes: copying.bytes_fetched(),
            incomplete_tail_bytes,
            stopped_at_moment,
        })
    }

    /// Gives the new file the replica's name. After a crash before the rename, the next run finds and uses the file.
    pub(super) fn rename_copy_to_replica(
        &mut self,
        state: &ReplicaState,
        replaces: bool,
    ) -> Result<(), ReplicaError> {
        let part = self.partial_copy_name();
        state.to_note()?.write(&*self.disk, &part)?;
        let rename = if replaces { Disk::rename } else { Disk::rename_new };
        rename(&*self.disk, &part, &self.file_name)?;
        self.disk.sync_dir()?;
        self.disk.rename(&note_name(&part), &note_name(&self.file_name))?;
        self.disk.sync_dir()?;
        self.change_detector.mark_verified();
        Ok(())
    }

    /// Renames the replica to the first free name of the form `NAME.aside-N`, and returns that name.
    pub(super) fn rename_replica_aside(&self) -> Result<String, ReplicaError> {
        for number in 1_u32.. {
            let name = format!("{}.aside-{number}", self.file_name);
            if !self.disk.exists(&name)? {
                self.disk.rename(&self.file_name, &name)?;
                self.disk.sync_dir()?;
                return Ok(name);
            }
        }
        let why = format!("there is no free name to keep the old {}", self.file_name);
        Err(ReplicaError::Refused(why))
    }
}

/// Whether the first `end` bytes of a copy are those of the source. True if the source cannot compute hashes.
fn prefix_equals_source(
    source: &SharedSource,
    offer: &FileOffer,
    copy: &Arc<dyn DiskFile>,
    end: u64,
) -> Result<bool, ReplicaError> {
    let Some(theirs) = locked(source).hashes(offer.id, 0..end, end)? else { return Ok(true) };
    Ok(theirs == [hash_file_prefix(copy, end)?])
}
