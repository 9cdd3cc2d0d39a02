//! One round: compares the replica with its source, and brings it up to date.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::copying::Copying;
use super::explain::{self, Parting};
use super::note::{Note, note_name, tail_hash};
use super::rebase::{Proof, Rebased, cut_of, file_at, seal_proof};
use super::{Offered, ReplicaError, Shared, SourceError, TAIL_BYTES, locked};
use crate::shelf::{
    Found, Hashing, Moment, Progress, Reached, Scan, Shelf, ShelfError, Torn, hash_before,
    trailing_zeros,
};
use crate::storage::again::write_again;
use crate::storage::{Disk, DiskError, DiskFile};
use crate::types::Chain;

/// Bytes that are verified before they are written.
const STEP_BYTES: u64 = 4 << 20;
/// An unfinished first copy is synced and recorded after this many bytes. After a power failure, at most these are read
/// again.
const NOTE_BYTES: u64 = 32 << 20;
/// Bytes compared at a time.
const PIECE: u64 = 1 << 20;

/// What the user of `packmaster replicate` has chosen for a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Take the source even if it cannot be verified to be the same database. The old replica is kept under another
    /// name.
    pub rebase: bool,
    /// Read and compare the whole file, and not only its last bytes.
    pub verify_all: bool,
    /// A first copy ends at this state.
    pub until: Option<Moment>,
}

/// How a round has brought the replica up to date.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Way {
    /// The replica already had everything.
    #[default]
    InStep,
    /// The source ends before the replica, and is equal up to there.
    Ahead,
    /// There was no replica, and it was created.
    Begun,
    /// New transactions were added at its end.
    Appended,
    /// The source was packed since the last round.
    Rebased,
    /// Replaced on request. The old replica has this name now.
    Replaced {
        /// A name in the replica's directory.
        kept: String,
    },
}

/// The result of a round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// What had to be done.
    pub way: Way,
    /// Number of appended transactions.
    pub transactions: u64,
    /// Number of bytes that were read from the source.
    pub moved: u64,
    /// Present length of the replica in bytes.
    pub len: u64,
    /// The newest chained transaction: its seq, and its time in microseconds since 1970-01-01 UTC. None if the file has
    /// no chain.
    pub newest: Option<(u64, u64)>,
    /// Number of bytes at the end of the source that are not a complete transaction. They were not copied: a program is
    /// writing them, or was interrupted.
    pub unfinished: u64,
    /// The file with bytes that were cut off the end of the replica because the source has others there. An interrupted
    /// write can leave such bytes.
    pub cut: Option<String>,
}

/// The state of a replica.
pub(super) struct Have {
    pub file: Arc<dyn DiskFile>,
    pub reached: Reached,
    /// The identity of the source's file with which it was last compared.
    pub of: Option<String>,
    /// It is certainly durable up to this offset.
    synced: u64,
    /// The note covers it up to this offset.
    noted: u64,
}

/// A replica and its disk.
pub struct Replica {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) name: String,
    pub(super) options: Options,
    have: Option<Have>,
    progress: Box<dyn FnMut(u64, u64) + Send>,
    hashing: fn() -> Box<dyn Hashing>,
}

/// The name of a new replica until it is complete.
pub fn part_name(replica: &str) -> String {
    format!("{replica}.part")
}

/// The part of a source's file to copy.
#[derive(Default)]
pub(super) struct Wanted<'a> {
    /// The copy contains this many bytes of it.
    pub written: u64,
    /// The state of the scan that has verified these bytes; None: they are not verified yet.
    pub from: Option<Reached>,
    /// Copy nothing after this state.
    pub until: Option<Moment>,
    /// While copying, record under this name how much is durable.
    pub notes: Option<&'a str>,
}

/// The result of copying from a file.
pub(super) struct Pulled {
    pub reached: Reached,
    pub transactions: u64,
    pub moved: u64,
    pub unfinished: u64,
}

impl Replica {
    /// `progress` is called with the number of finished bytes and of all bytes.
    pub fn new(
        disk: Arc<dyn Disk>,
        name: &str,
        options: Options,
        progress: Box<dyn FnMut(u64, u64) + Send>,
    ) -> Replica {
        let hashing = || Box::new(Sha1::new()) as Box<dyn Hashing>;
        Replica { disk, name: name.to_owned(), options, have: None, progress, hashing }
    }

    /// Computes hashes of copied bytes with this, for example on another thread.
    pub fn hashed_by(self, hashing: fn() -> Box<dyn Hashing>) -> Replica {
        Replica { hashing, ..self }
    }

    /// Brings the replica up to date with the present files of the source.
    pub fn round(&mut self, source: &Shared) -> Result<Report, ReplicaError> {
        let offers = locked(source).files()?;
        if offers.is_empty() {
            return Err(SourceError::Lost("the source has no file".to_owned()).into());
        }
        let have = match self.have.take() {
            Some(have) if have.file.is_named(&self.name)? => Some(have),
            _ => self.open()?,
        };
        match have {
            Some(have) => self.follow(source, &offers, have),
            None => {
                let offer = match self.options.until {
                    Some(moment) => file_at(source, &offers, moment)?,
                    None => &offers[0],
                };
                self.begin(source, offer, Way::Begun)
            }
        }
    }

    /// The file after the last round, and the end of its last complete transaction.
    pub fn file(&self) -> Option<(Arc<dyn DiskFile>, u64)> {
        self.have.as_ref().map(|have| (have.file.clone(), have.reached.end))
    }

    /// Writes the note, unless it is up to date.
    pub fn keep_note(&mut self) -> Result<(), DiskError> {
        let Some(have) = &mut self.have else { return Ok(()) };
        if have.noted != have.reached.end {
            let source = have.of.as_deref().unwrap_or_default();
            let end = have.reached.end;
            Note::of(&*have.file, source, end, Some(&have.reached))?
                .write(&*self.disk, &self.name)?;
            have.noted = end;
        }
        Ok(())
    }

    /// Opens the existing replica; None if there is none.
    fn open(&mut self) -> Result<Option<Have>, ReplicaError> {
        if !self.disk.exists(&self.name)? {
            return Ok(None);
        }
        let file = self.disk.open(&self.name)?;
        let len = file.len()?;
        if len == 0 {
            return Ok(None);
        }
        let note = Note::read(&*self.disk, &self.name, &file)?;
        let known = note.as_ref().and_then(Note::reached).filter(|_| !self.options.verify_all);
        let mut scan = match &known {
            Some(reached) => Scan::going_on(file.clone(), len, reached),
            None => Scan::up_to(file.clone(), len),
        };
        let scanned = loop {
            match scan.step(STEP_BYTES, &mut |_: Found<'_>| {}) {
                Ok(Progress::More) => (self.progress)(scan.position().0, len),
                Ok(_) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let reached = match (scanned, scan.reached()) {
            (Ok(()), Some(reached)) => reached,
            // After a power failure, some bytes may be missing, or the disk has damaged them. The source has the right
            // ones. The present ones are saved (`clear_rest`).
            (Err(ShelfError::Corrupt { .. }), Some(reached)) => reached,
            (Err(_), _) if self.options.rebase => return Ok(Some(Have::unreadable(file))),
            (Err(error), _) => return Err(self.damaged(&error)),
            (Ok(()), None) => unreachable!("a scan ends after the offset map"),
        };
        let noted = known.map_or(0, |known| known.end);
        let of = note.map(|note| note.source);
        Ok(Some(Have { file, reached, of, synced: noted, noted }))
    }

    fn damaged(&self, error: &ShelfError) -> ReplicaError {
        ReplicaError::Refused(format!(
            "{error}\n{} is unchanged. With --rebase it is copied again, and the present file is kept under another name",
            self.name
        ))
    }

    fn follow(
        &mut self,
        source: &Shared,
        offers: &[Offered],
        mut have: Have,
    ) -> Result<Report, ReplicaError> {
        if have.reached.end == 0 {
            let kept = self.keep_aside()?;
            return self.begin(source, &offers[0], Way::Replaced { kept });
        }
        for (nth, offer) in offers.iter().enumerate() {
            if self.is_beginning_of(source, &have, offer)? {
                return self.advance(source, offers, have, nth, Report::default());
            }
        }
        let is_shorter = offers[0].len < have.reached.end;
        if is_shorter && self.parting(source, &offers[0], &have)?.is_source_whole {
            if have.file.len()? == have.reached.end {
                have.make_durable()?;
            }
            return Ok(self.in_step(have, Report { way: Way::Ahead, ..Report::default() }));
        }
        // Finds the newest file whose seal names a transaction of the replica. From there on, the packs are followed
        // one by one.
        let tips = explain::tips(&have.file, &have.reached)?;
        let mut from = (0, Proof::Objects);
        for (nth, offer) in offers.iter().enumerate() {
            if let Some(proof) = seal_proof(source, offer, &tips)? {
                from = (nth, proof);
                break;
            }
        }
        let mut report = Report::default();
        match self.move_onto(source, &have, &offers[from.0], &from.1, &mut report) {
            Ok(moved) => self.advance(source, offers, moved, from.0, report),
            Err(ReplicaError::Diverged(why)) => {
                let parting = self.parting(source, &offers[0], &have)?;
                Err(ReplicaError::Diverged(format!("{why}. {parting}")))
            }
            Err(error) => Err(error),
        }
    }

    fn parting(
        &self,
        source: &Shared,
        offer: &Offered,
        have: &Have,
    ) -> Result<Parting, ReplicaError> {
        explain::parting(source, offer, &have.file, &have.reached)
    }

    /// The replica is the beginning of `offers[nth]`. The files before it in the list were created by later packs,
    /// which are followed one by one.
    fn advance(
        &mut self,
        source: &Shared,
        offers: &[Offered],
        mut have: Have,
        mut nth: usize,
        mut report: Report,
    ) -> Result<Report, ReplicaError> {
        loop {
            // Later transactions are in the next generation, if they were committed.
            let next = nth.checked_sub(1).map(|next| cut_of(source, &offers[next])).transpose()?;
            self.append(source, &offers[nth], &mut have, next.flatten(), &mut report)?;
            if nth == 0 {
                return Ok(self.in_step(have, report));
            }
            nth -= 1;
            let tips = explain::tips(&have.file, &have.reached)?;
            let proof = seal_proof(source, &offers[nth], &tips)?.unwrap_or(Proof::Objects);
            have = self.move_onto(source, &have, &offers[nth], &proof, &mut report)?;
        }
    }

    fn append(
        &mut self,
        source: &Shared,
        offer: &Offered,
        have: &mut Have,
        until: Option<Moment>,
        report: &mut Report,
    ) -> Result<(), ReplicaError> {
        let cut = self.clear_rest(source, offer, have)?;
        report.cut = cut.or(report.cut.take());
        have.make_durable()?;
        have.of = Some(offer.identity.clone());
        let before = have.reached;
        if offer.len > before.end {
            let wanted =
                Wanted { written: before.end, from: Some(before), until, ..Wanted::default() };
            let pulled = self.pull(source, offer, &have.file, wanted)?;
            have.reached = pulled.reached;
            have.synced = pulled.reached.end;
            report.transactions += pulled.transactions;
            report.moved += pulled.moved;
            report.unfinished = pulled.unfinished;
        }
        if report.way == Way::InStep && have.reached.end > before.end {
            report.way = Way::Appended;
        }
        Ok(())
    }

    /// Follows a pack of the source: a new file gets the replica's name.
    fn move_onto(
        &mut self,
        source: &Shared,
        have: &Have,
        onto: &Offered,
        proof: &Proof,
        report: &mut Report,
    ) -> Result<Have, ReplicaError> {
        let Rebased { have, moved, unfinished, doubt } = self.rebase(source, have, onto, proof)?;
        report.moved += moved;
        report.unfinished = unfinished;
        report.way = match doubt {
            None => Way::Rebased,
            Some(_) => Way::Replaced { kept: self.keep_aside()? },
        };
        self.take_name(&have)?;
        Ok(have)
    }

    fn in_step(&mut self, have: Have, report: Report) -> Report {
        let report = Report { len: have.reached.end, newest: have.newest(), ..report };
        self.have = Some(have);
        // Once is enough; the next rounds compare only the last bytes.
        self.options.verify_all = false;
        report
    }

    // ---- comparing ----

    fn is_beginning_of(
        &self,
        source: &Shared,
        have: &Have,
        offer: &Offered,
    ) -> Result<bool, ReplicaError> {
        let (end, chain) = (have.reached.end, have.reached.chain());
        if offer.len < end {
            return Ok(false);
        }
        let reads_all = self.options.verify_all;
        let is_known = have.of.as_ref() == Some(&offer.identity) && !reads_all;
        let from = if is_known { end.saturating_sub(TAIL_BYTES) } else { 0 };
        let mut source = locked(source);
        let there = match chain.is_some() && !reads_all {
            true => None,
            false => source.hashes(offer.id, from..end, end)?,
        };
        match (there, chain) {
            (Some(there), _) => {
                let here = match is_known {
                    true => tail_hash(&*have.file, end)?,
                    false => hash_before(&have.file, end)?,
                };
                Ok(there == [here])
            }
            // The replica was verified by its chain, so these 20 bytes stand for everything before them.
            (None, Some(chain)) => {
                let mut there = Chain::ZERO;
                source.read(offer.id, end - Chain::LEN as u64, &mut there.0, end)?;
                Ok(there == chain)
            }
            (None, None) => Ok(false),
        }
    }

    /// Cuts off the bytes after the replica's last complete transaction. Saves them if the source has others there, and
    /// returns the name of the new file.
    fn clear_rest(
        &mut self,
        source: &Shared,
        offer: &Offered,
        have: &Have,
    ) -> Result<Option<String>, ReplicaError> {
        let (from, to) = (have.reached.end, have.file.len()?);
        if from == to {
            return Ok(None);
        }
        let mut at = from;
        let both = to.min(offer.len);
        while at < both {
            let len = (both - at).min(PIECE) as usize;
            let (mut ours, mut theirs) = (vec![0; len], vec![0; len]);
            have.file.read_at(at, &mut ours)?;
            locked(source).read(offer.id, at, &mut theirs, both)?;
            if ours != theirs {
                break;
            }
            at += len as u64;
        }
        // A file system returns zeros for bytes that never reached the disk.
        if at == to || trailing_zeros(&have.file, at, to)? == at {
            have.file.truncate(from)?;
            return Ok(None);
        }
        let name = format!("{}.cut-{from}", self.name);
        Shelf::cut_torn(&*self.disk, &self.name, &Torn { offset: from, len: to - from }, &name)?;
        Ok(Some(name))
    }

    // ---- copying ----

    /// The name of a new file until it gets the replica's name.
    pub(super) fn part(&self) -> String {
        part_name(&self.name)
    }

    /// Makes the first copy, or a new one. Continues an interrupted one.
    fn begin(
        &mut self,
        source: &Shared,
        offer: &Offered,
        way: Way,
    ) -> Result<Report, ReplicaError> {
        let part = self.part();
        let begun = self.begun(&part, source, offer)?;
        let (file, written) = match begun {
            Some(written) => (self.disk.open(&part)?, written),
            None => (self.disk.create(&part)?, 0),
        };
        let until = self.options.until;
        let wanted = Wanted { written, from: None, until, notes: Some(&part) };
        let pulled = self.pull(source, offer, &file, wanted)?;
        if until.is_some() && pulled.reached.sealed.is_none() {
            let why = "the source is a plain Durus file, which contains neither seqs nor times";
            return Err(ReplicaError::Refused(why.to_owned()));
        }
        let have = Have::fresh(file, pulled.reached, offer);
        self.take_name(&have)?;
        let report = Report {
            way,
            transactions: pulled.transactions,
            moved: pulled.moved,
            unfinished: pulled.unfinished,
            ..Report::default()
        };
        Ok(self.in_step(have, report))
    }

    /// The length of the usable part of an unfinished copy of this file; None if there is none.
    fn begun(
        &self,
        part: &str,
        source: &Shared,
        offer: &Offered,
    ) -> Result<Option<u64>, ReplicaError> {
        if !self.disk.exists(part)? {
            return Ok(None);
        }
        let file = self.disk.open(part)?;
        let note = Note::read(&*self.disk, part, &file)?;
        let note = note.filter(|note| note.source == offer.identity && note.synced <= offer.len);
        let Some(Note { synced, .. }) = note else { return Ok(None) };
        let range = synced.saturating_sub(TAIL_BYTES)..synced;
        let there = locked(source).hashes(offer.id, range, TAIL_BYTES)?;
        let same =
            there.is_none_or(|there| there == [tail_hash(&*file, synced).unwrap_or_default()]);
        Ok(same.then_some(synced))
    }

    /// Copies all complete transactions of `offer` after `written`. They are durable when this returns.
    pub(super) fn pull(
        &mut self,
        source: &Shared,
        offer: &Offered,
        copy: &Arc<dyn DiskFile>,
        wanted: Wanted<'_>,
    ) -> Result<Pulled, ReplicaError> {
        let Wanted { written, from, until, notes } = wanted;
        let copying = Arc::new(Copying::new(source, offer, copy.clone(), written));
        let mut scan = match &from {
            Some(reached) => Scan::going_on(copying.as_file(), offer.len, reached),
            None => Scan::up_to(copying.as_file(), offer.len)
                .expecting_chain()?
                .hashed_by((self.hashing)()),
        }
        .at_moment(until);
        let (mut transactions, mut noted) = (0, written);
        let (reached, unfinished) = loop {
            let progress = scan.step(STEP_BYTES, &mut |found| {
                transactions +=
                    u64::from(matches!(found, Found::Plain { .. } | Found::Chained { .. }));
            });
            let reached = scan.reached();
            let settled = reached.map_or(scan.position().0, |reached| reached.end);
            copying.settle(settled)?;
            (self.progress)(settled, offer.len);
            match (progress?, reached) {
                (Progress::More, _) => {}
                (Progress::Stopped, Some(reached)) => break (reached, 0),
                (Progress::End(_), Some(reached)) => break (reached, offer.len - reached.end),
                (_, None) => unreachable!("a scan ends after the offset map"),
            }
            if let Some(name) = notes
                && settled >= noted + NOTE_BYTES
            {
                copy.sync()?;
                Note::of(&**copy, &offer.identity, settled, None)?.write(&*self.disk, name)?;
                noted = settled;
            }
        };
        // An earlier run may have copied more, if it had a later limit.
        if copy.len()? > reached.end {
            copy.truncate(reached.end)?;
        }
        copy.sync()?;
        Ok(Pulled { reached, transactions, moved: copying.moved(), unfinished })
    }

    // ---- names ----

    /// Gives the new file the replica's name. After a crash before that, the next run finds and uses it.
    fn take_name(&mut self, have: &Have) -> Result<(), ReplicaError> {
        let part = self.part();
        let source = have.of.as_deref().unwrap_or_default();
        let end = have.reached.end;
        let note = Note::of(&*have.file, source, end, Some(&have.reached))?;
        note.write(&*self.disk, &part)?;
        self.disk.rename(&part, &self.name)?;
        self.disk.sync_dir()?;
        self.disk.rename(&note_name(&part), &note_name(&self.name))?;
        self.disk.sync_dir()?;
        Ok(())
    }

    /// Renames the replica to the first free name beside its own.
    fn keep_aside(&self) -> Result<String, ReplicaError> {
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

impl Have {
    /// For a file that is durable up to the end of `reached`.
    pub fn fresh(file: Arc<dyn DiskFile>, reached: Reached, offer: &Offered) -> Have {
        let (of, end) = (Some(offer.identity.clone()), reached.end);
        Have { file, reached, of, synced: end, noted: end }
    }

    /// For a file that cannot be used, but must be kept.
    fn unreadable(file: Arc<dyn DiskFile>) -> Have {
        Have { file, reached: Reached::default(), of: None, synced: 0, noted: 0 }
    }

    /// Bytes that an earlier run has written but not synced may be only in the page cache, even if they can be read
    /// (see `storage::again`).
    fn make_durable(&mut self) -> Result<(), DiskError> {
        if self.synced < self.reached.end {
            write_again(&*self.file, self.synced, self.reached.end)?;
            self.synced = self.reached.end;
        }
        Ok(())
    }

    /// Seq and time of the newest chained transaction.
    fn newest(&self) -> Option<(u64, u64)> {
        self.reached.sealed.map(|(_, tip)| (tip.seq.0, self.reached.time_us))
    }
}
