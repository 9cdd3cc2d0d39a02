//! Copies transactions from a file of the source while a scan verifies them, and gives a new copy the replica's name.

use std::sync::Arc;

use super::copying::FileCopy;
use super::note::{ReplicaResumeNote, note_name, tail_hash};
use super::rebase::file_at;
use super::state::ReplicaState;
use super::{
    FileOffer, Replica, ReplicaError, Report, SharedSource, TAIL_BYTES, UpdateMethod, locked,
    part_name,
};
use crate::admin::rfc3339;
use crate::shelf::{Moment, Scan, ScanItem, ScanResumePoint, ScanStepResult, hash_before};
use crate::storage::{DiskError, DiskFile};

/// Bytes that are verified before they are written.
pub(super) const STEP_BYTES: u64 = 4 << 20;
/// An unfinished first copy is synced and recorded after this many bytes. After a power failure, at most this many
/// are read again.
const NOTE_BYTES: u64 = 32 << 20;

/// The part of a source's file to copy.
#[derive(Default)]
pub(super) struct CopyRange<'a> {
    pub written: u64,
    /// The state of the scan that has verified these bytes; None: they are not verified yet.
    pub from: Option<ScanResumePoint>,
    pub until: Option<Moment>,
    /// While copying, record under this name how much is durable.
    pub notes: Option<&'a str>,
}

/// The result of copying from a file.
pub(super) struct PullOutcome {
    pub reached: ScanResumePoint,
    pub transactions: u64,
    pub moved: u64,
    pub unfinished: u64,
    /// The file has a transaction after the state that was asked for.
    is_stopped: bool,
}

impl PullOutcome {
    pub fn report(&self) -> Report {
        let PullOutcome { transactions, moved, unfinished, .. } = *self;
        Report { transactions, moved, unfinished, ..Report::default() }
    }

    /// Why the copy is not the state at this point in time; None if it is.
    fn lacks(&self, moment: Moment, is_newest_file: bool) -> Option<String> {
        let Some((_, tip)) = self.reached.sealed else {
            let why = "the source is a plain Durus file, which contains neither seqs nor times";
            return Some(why.to_owned());
        };
        let time = rfc3339(self.reached.time_us).map(|time| format!(" of {time}"));
        let state = format!("seq {}{}", tip.seq, time.unwrap_or_default());
        match moment {
            Moment::Seq(seq) if seq != tip.seq && is_newest_file => {
                Some(format!("the source has no seq {seq}: its newest state is {state}"))
            }
            Moment::Seq(seq) if seq == tip.seq => None,
            Moment::Time(_) if self.reached.time_us == 0 => Some(format!(
                "that time is before the source's first transaction: take its first state with --at-seq {}",
                tip.seq
            )),
            Moment::Time(_) if self.is_stopped || is_newest_file => None,
            _ => Some(format!(
                "the source lacks that point in time: the last state before it is {state}"
            )),
        }
    }
}

impl Replica {
    pub(super) fn part(&self) -> String {
        part_name(&self.name)
    }

    pub(super) fn begin(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
    ) -> Result<Report, ReplicaError> {
        let until = self.options.until;
        let offer = match until {
            Some(moment) => file_at(source, offers, moment)?,
            None => &offers[0],
        };
        let (mut state, pulled) = self.copy(source, offer, until)?;
        if let Some(why) = until.and_then(|moment| pulled.lacks(moment, offer == &offers[0])) {
            drop(state);
            self.discard_part()?;
            return Err(ReplicaError::Refused(why));
        }
        state.compared_with(source, offer);
        self.copies += 1;
        self.take_name(&state)?;
        Ok(self.in_step(state, Report { way: UpdateMethod::Begun, ..pulled.report() }))
    }

    /// Copies a file under the name of an unfinished replica. Continues an interrupted copy.
    pub(super) fn copy(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        until: Option<Moment>,
    ) -> Result<(ReplicaState, PullOutcome), ReplicaError> {
        let part = self.part();
        let wanted = |written| CopyRange { written, from: None, until, notes: Some(&part) };
        if let Some(written) = self.begun(&part, source, offer)? {
            let file = self.disk.open(&part)?;
            match self.pull(source, offer, &file, wanted(written)) {
                // The bytes of the earlier run may be damaged, or of another history.
                Err(ReplicaError::Shelf(_)) => {}
                Err(error) => return Err(error),
                Ok(pulled)
                    if pulled.reached.chain().is_none()
                        && !is_equal(source, offer, &file, written)? => {}
                Ok(pulled) => {
                    return Ok((ReplicaState::fresh(file, pulled.reached, offer), pulled));
                }
            }
        }
        let file = self.disk.create(&part)?;
        let pulled = self.pull(source, offer, &file, wanted(0))?;
        Ok((ReplicaState::fresh(file, pulled.reached, offer), pulled))
    }

    /// Removes an unfinished copy, if there is one.
    pub fn discard_part(&self) -> Result<(), DiskError> {
        for name in [self.part(), note_name(&self.part())] {
            if self.disk.exists(&name)? {
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// The length of the usable part of an unfinished copy of this file; None if there is none.
    fn begun(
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
        if note.source != offer.identity || synced > offer.len || !note.fits(&*file)? {
            return Ok(None);
        }
        let range = synced.saturating_sub(TAIL_BYTES)..synced;
        let theirs = locked(source).hashes(offer.id, range, TAIL_BYTES)?;
        let same =
            theirs.is_none_or(|theirs| theirs == [tail_hash(&*file, synced).unwrap_or_default()]);
        Ok(same.then_some(synced))
    }

    /// Copies all complete transactions of `offer` after `written`. They are durable when this returns.
    pub(super) fn pull(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        copy: &Arc<dyn DiskFile>,
        wanted: CopyRange<'_>,
    ) -> Result<PullOutcome, ReplicaError> {
        let CopyRange { written, from, until, notes } = wanted;
        let copying = Arc::new(FileCopy::new(source, offer, copy.clone(), written));
        let mut scan = match &from {
            Some(reached) => Scan::going_on(copying.as_file(), offer.len, reached),
            None => Scan::up_to(copying.as_file(), offer.len)
                .expecting_chain()?
                .hashed_by((self.hashing)()),
        }
        .at_moment(until);
        let mut transactions = 0;
        let mut noted = written;
        let (reached, is_stopped) = loop {
            let progress = scan.step(STEP_BYTES, &mut |found| {
                transactions +=
                    u64::from(matches!(found, ScanItem::Plain { .. } | ScanItem::Chained { .. }));
            });
            let reached = scan.reached();
            let settled = reached.map_or(scan.position().0, |reached| reached.end);
            copying.settle(settled)?;
            (self.progress)(settled, offer.len);
            match (progress?, reached) {
                (ScanStepResult::More, _) => {}
                (ScanStepResult::Stopped, Some(reached)) => break (reached, true),
                (ScanStepResult::End(_), Some(reached)) => break (reached, false),
                (_, None) => unreachable!("a scan ends after the offset map"),
            }
            if let Some(name) = notes
                && settled >= noted + NOTE_BYTES
            {
                copy.sync()?;
                ReplicaResumeNote::of(&**copy, &offer.identity, settled, None)?
                    .write(&*self.disk, name)?;
                noted = settled;
            }
        };
        // An earlier run may have copied more, if it had a later limit.
        if copy.len()? > reached.end {
            copy.truncate(reached.end)?;
        }
        copy.sync()?;
        let unfinished = if is_stopped { 0 } else { offer.len - reached.end };
        Ok(PullOutcome { reached, transactions, moved: copying.moved(), unfinished, is_stopped })
    }

    /// Gives the new file the replica's name. After a crash before the rename, the next run finds and uses the file.
    pub(super) fn take_name(&mut self, state: &ReplicaState) -> Result<(), ReplicaError> {
        let part = self.part();
        state.to_note()?.write(&*self.disk, &part)?;
        self.disk.rename(&part, &self.name)?;
        self.disk.sync_dir()?;
        self.disk.rename(&note_name(&part), &note_name(&self.name))?;
        self.disk.sync_dir()?;
        self.watch.trust();
        Ok(())
    }

    /// Renames the replica to the first free name of the form `NAME.aside-N`, and returns that name.
    pub(super) fn keep_aside(&self) -> Result<String, ReplicaError> {
        for number in 1_u32.. {
            let name = format!("{}.aside-{number}", self.name);
            if !self.disk.exists(&name)? {
                self.disk.rename(&self.name, &name)?;
                self.disk.sync_dir()?;
                return Ok(name);
            }
        }
        Err(ReplicaError::Refused(format!("there is no free name to keep the old {}", self.name)))
    }
}

/// Whether the first `end` bytes of a copy are those of the source. True if the source cannot compute hashes.
fn is_equal(
    source: &SharedSource,
    offer: &FileOffer,
    copy: &Arc<dyn DiskFile>,
    end: u64,
) -> Result<bool, ReplicaError> {
    let Some(theirs) = locked(source).hashes(offer.id, 0..end, end)? else { return Ok(true) };
    Ok(theirs == [hash_before(copy, end)?])
}
