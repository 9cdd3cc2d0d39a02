//! One round: compares the replica with its source, and brings it up to date.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::explain;
use super::lineage::{self, Ancestry};
use super::note::tail_hash;
use super::pull::CopyRange;
use super::rebase::{RebasedFile, SameDatabaseEvidence, cut_of, seal_proof};
use super::state::{ReplicaFile, ReplicaState};
use super::watch::ReplicaChangeDetector;
use super::{FileOffer, ReplicaError, SharedSource, SourceError, TAIL_BYTES, locked};
use crate::shelf::{IncrementalSha1, Moment, Shelf, TornTail, hash_before, trailing_zeros};
use crate::storage::Disk;
use crate::types::Chain;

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
pub enum UpdateMethod {
    /// The replica already had everything.
    #[default]
    InStep,
    /// The source ends before the replica, and is equal up to there.
    Ahead,
    /// There was no replica, and it was created.
    Begun,
    /// New transactions were appended to the replica.
    Appended,
    /// The source was packed since the last round.
    Rebased,
    /// The replica was replaced: on request, after damage, or because the cluster has discarded commits.
    Replaced {
        /// The new name of the old replica, in the same directory.
        kept: String,
    },
}

/// What one update of a replica has done.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// What had to be done.
    pub way: UpdateMethod,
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

/// A replica and its disk.
pub struct Replica {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) name: String,
    pub(super) options: Options,
    pub(super) state: Option<ReplicaState>,
    pub(super) progress: Box<dyn FnMut(u64, u64) + Send>,
    pub(super) hashing: fn() -> Box<dyn IncrementalSha1>,
    pub(super) watch: ReplicaChangeDetector,
    /// How often the replica has been created or replaced by this object.
    pub(super) copies: u64,
    retire: Box<dyn FnMut(ReplicaFile) + Send>,
    /// Something unusual that a round has found and dealt with.
    pub(super) remark: Option<String>,
}

/// The name of a new replica until it is complete.
pub fn part_name(replica: &str) -> String {
    format!("{replica}.part")
}

impl Replica {
    /// Creates the handle of the replica `name`. `progress` is called with the bytes finished and the total.
    pub fn new(
        disk: Arc<dyn Disk>,
        name: &str,
        options: Options,
        progress: Box<dyn FnMut(u64, u64) + Send>,
    ) -> Replica {
        let hashing = || Box::new(Sha1::new()) as Box<dyn IncrementalSha1>;
        Replica {
            disk,
            name: name.to_owned(),
            options,
            state: None,
            progress,
            hashing,
            watch: ReplicaChangeDetector::default(),
            copies: 0,
            retire: Box::new(|_| {}),
            remark: None,
        }
    }

    /// Calls `retire` with each file of the replica just before another one takes its name.
    pub fn retiring_to(self, retire: Box<dyn FnMut(ReplicaFile) + Send>) -> Replica {
        Replica { retire, ..self }
    }

    /// A sentence for people, if rounds have found damage or a rollback since the last call.
    pub fn take_remark(&mut self) -> Option<String> {
        self.remark.take()
    }

    /// Uses `hashing` to compute the hashes of copied bytes, for example on another thread.
    pub fn hashed_by(self, hashing: fn() -> Box<dyn IncrementalSha1>) -> Replica {
        Replica { hashing, ..self }
    }

    /// Brings the replica up to date with the present files of the source.
    pub fn round(&mut self, source: &SharedSource) -> Result<Report, ReplicaError> {
        let offers = locked(source).files()?;
        if offers.is_empty() {
            return Err(SourceError::Lost("the source has no file".to_owned()).into());
        }
        self.load()?;
        let report = match self.state.take() {
            Some(state) => self.follow(source, &offers, state),
            None => self.begin(source, &offers),
        };
        self.watch.after_own_changes();
        report
    }

    fn follow(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        mut state: ReplicaState,
    ) -> Result<Report, ReplicaError> {
        for (nth, offer) in offers.iter().enumerate() {
            if state.reached.end > 0 && self.is_beginning_of(source, &state, offer)? {
                return self.advance(source, offers, state, nth, Report::default());
            }
        }
        if let Some(why) = state.damage_beside(source, offers)? {
            self.remark = Some(format!("{} was damaged or changed: {why}", self.name));
            return self.replace(source, &offers[0], &state);
        }
        if state.reached.end == 0 {
            if self.options.rebase {
                return self.replace(source, &offers[0], &state);
            }
            return Err(ReplicaError::Refused(format!(
                "{}\n{} is unchanged. With --rebase the source is copied again, and the current file is kept under \
                 another name",
                state.damage.unwrap_or_default(),
                self.name
            )));
        }
        let is_shorter = offers[0].len < state.reached.end;
        if is_shorter && explain::parting(source, &offers[0], &state)?.is_source_whole {
            if self.options.rebase || self.is_rolled_back(source, &state) {
                return self.replace(source, &offers[0], &state);
            }
            if state.was_extended(&offers[0]) {
                return Err(ReplicaError::Diverged(format!(
                    "something else has added transactions to {} since the last run",
                    self.name
                )));
            }
            if state.file.len()? == state.reached.end {
                state.make_durable()?;
            }
            state.offer = None;
            return Ok(
                self.in_step(state, Report { way: UpdateMethod::Ahead, ..Report::default() })
            );
        }
        let mut report = Report::default();
        match self.cross_pack(source, offers, &state, &mut report) {
            Ok((moved, nth)) => self.advance(source, offers, moved, nth, report),
            Err(ReplicaError::Diverged(_)) if self.is_rolled_back(source, &state) => {
                self.replace(source, &offers[0], &state)
            }
            Err(ReplicaError::Diverged(why)) => {
                let parting = explain::parting(source, &offers[0], &state)?;
                Err(ReplicaError::Diverged(format!("{why}. {parting}")))
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the cluster has recorded that it discarded commits after the replica's last one. Leaves a remark if so.
    fn is_rolled_back(&mut self, source: &SharedSource, state: &ReplicaState) -> bool {
        let provenance = locked(source).provenance();
        let is_rolled_back =
            provenance.is_some_and(|reported| lineage::is_rolled_back(state, &reported));
        if is_rolled_back {
            let name = &self.name;
            self.remark = Some(format!(
                "the cluster has discarded commits in a rescue or an accepted loss, and {name} may have had some of \
                 them"
            ));
        }
        is_rolled_back
    }

    /// Moves the replica onto one of these files, which come from later packs. Returns its state and the file's index.
    fn cross_pack(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        state: &ReplicaState,
        report: &mut Report,
    ) -> Result<(ReplicaState, usize), ReplicaError> {
        let tips = explain::tips(&state.file, &state.reached)?;
        for (nth, offer) in offers.iter().enumerate() {
            if let Some(proof) = seal_proof(source, offer, &tips)? {
                return Ok((self.move_onto(source, state, offer, &proof, report)?, nth));
            }
        }
        // The oldest file first, so that an archive gets as many transactions as are left.
        for (nth, offer) in offers.iter().enumerate().rev() {
            let ancestry = lineage::ancestry(source, state, &tips, offer)?;
            if ancestry != Ancestry::Unknown {
                let until = next_cut(source, offers, nth)?;
                let (new, pulled) = self.copy(source, offer, until)?;
                report.moved += pulled.moved;
                return Ok((self.succeed(state, new, ancestry, report)?, nth));
            }
        }
        Ok((self.move_onto(source, state, &offers[0], &SameDatabaseEvidence::Objects, report)?, 0))
    }

    /// Updates a replica that is a prefix of `offers[nth]`. The files before that one in the list were created by later
    /// packs, which are followed one by one.
    fn advance(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        mut state: ReplicaState,
        mut nth: usize,
        mut report: Report,
    ) -> Result<Report, ReplicaError> {
        loop {
            let until = next_cut(source, offers, nth)?;
            self.append(source, &offers[nth], &mut state, until, &mut report)?;
            if nth == 0 {
                state.compared_with(source, &offers[0]);
                return Ok(self.in_step(state, report));
            }
            // One pack at a time: the next file may be verifiable only by transactions of the file that was just
            // copied.
            (state, _) = self.cross_pack(source, &offers[nth - 1..nth], &state, &mut report)?;
            nth -= 1;
        }
    }

    fn append(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &mut ReplicaState,
        until: Option<Moment>,
        report: &mut Report,
    ) -> Result<(), ReplicaError> {
        let cut = self.clear_rest(source, offer, state)?;
        if let Some(why) = state.damage.take() {
            self.remark = Some(format!("{} was damaged or changed: {why}", self.name));
        }
        report.cut = cut.or(report.cut.take());
        state.make_durable()?;
        state.of = Some(offer.identity.clone());
        let before = state.reached;
        if offer.len > before.end {
            let wanted = CopyRange { written: before.end, from: Some(before), until, notes: None };
            let pulled = self.pull(source, offer, &state.file, wanted)?;
            state.reached = pulled.reached;
            state.synced = pulled.reached.end;
            report.transactions += pulled.transactions;
            report.moved += pulled.moved;
            report.unfinished = pulled.unfinished;
        }
        if report.way == UpdateMethod::InStep && state.reached.end > before.end {
            report.way = UpdateMethod::Appended;
        }
        Ok(())
    }

    /// Follows a pack of the source: a new file gets the replica's name.
    fn move_onto(
        &mut self,
        source: &SharedSource,
        state: &ReplicaState,
        onto: &FileOffer,
        proof: &SameDatabaseEvidence,
        report: &mut Report,
    ) -> Result<ReplicaState, ReplicaError> {
        let RebasedFile { state: new, moved, unfinished, doubt } =
            self.rebase(source, state, onto, proof)?;
        report.moved += moved;
        report.unfinished = unfinished;
        let ancestry = if doubt.is_none() { Ancestry::Proved } else { Ancestry::Unknown };
        self.succeed(state, new, ancestry, report)
    }

    /// Copies a file of the source, and keeps the present replica under another name.
    fn replace(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &ReplicaState,
    ) -> Result<Report, ReplicaError> {
        let (new, pulled) = self.copy(source, offer, None)?;
        let mut report = pulled.report();
        let mut new = self.succeed(state, new, Ancestry::Unknown, &mut report)?;
        new.compared_with(source, offer);
        Ok(self.in_step(new, report))
    }

    /// Gives a new, verified file the replica's name. The old one is kept unless the new one is verified to follow it.
    fn succeed(
        &mut self,
        old: &ReplicaState,
        mut new: ReplicaState,
        ancestry: Ancestry,
        report: &mut Report,
    ) -> Result<ReplicaState, ReplicaError> {
        if old.damage.is_none() {
            (self.retire)(old.held(self.copies));
        }
        if ancestry == Ancestry::Unknown {
            self.copies += 1;
        } else {
            new.origin = old.origin;
            new.archived = old.archived.clone();
        }
        if ancestry != Ancestry::Proved {
            report.way = UpdateMethod::Replaced { kept: self.keep_aside()? };
        } else if !matches!(report.way, UpdateMethod::Replaced { .. }) {
            report.way = UpdateMethod::Rebased;
        }
        self.take_name(&new)?;
        Ok(new)
    }

    pub(super) fn in_step(&mut self, mut state: ReplicaState, report: Report) -> Report {
        let report = Report { len: state.reached.end, newest: state.newest(), ..report };
        // Once is enough; the next rounds compare only the last bytes.
        self.options.verify_all = false;
        if state.is_changed {
            self.watch.trust();
        }
        state.is_changed = false;
        state.note = None;
        self.state = Some(state);
        report
    }

    // ---- comparing ----

    fn is_beginning_of(
        &self,
        source: &SharedSource,
        state: &ReplicaState,
        offer: &FileOffer,
    ) -> Result<bool, ReplicaError> {
        let end = state.reached.end;
        let chain = state.reached.chain();
        if offer.len < end {
            return Ok(false);
        }
        let reads_all = self.options.verify_all;
        let is_known =
            state.of.as_ref() == Some(&offer.identity) && !reads_all && !state.is_changed;
        let from = if is_known { end.saturating_sub(TAIL_BYTES) } else { 0 };
        let mut source = locked(source);
        let theirs = if chain.is_some() && !reads_all {
            None
        } else {
            source.hashes(offer.id, from..end, end)?
        };
        match (theirs, chain) {
            (Some(theirs), _) => {
                let ours = if is_known {
                    tail_hash(&*state.file, end)?
                } else {
                    hash_before(&state.file, end)?
                };
                Ok(theirs == [ours])
            }
            // The replica was verified by its chain, so these 20 bytes stand for everything before them.
            (None, Some(chain)) => {
                let mut theirs = Chain::ZERO;
                source.read(offer.id, end - Chain::LEN as u64, &mut theirs.0, end)?;
                Ok(theirs == chain)
            }
            (None, None) => Ok(false),
        }
    }

    /// Cuts off the bytes after the replica's last complete transaction. Saves them if the source has others there, and
    /// returns the name of the new file.
    fn clear_rest(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &ReplicaState,
    ) -> Result<Option<String>, ReplicaError> {
        let from = state.reached.end;
        let to = state.file.len()?;
        if from == to {
            return Ok(None);
        }
        let mut at = from;
        let both = to.min(offer.len);
        while at < both {
            let len = (both - at).min(PIECE) as usize;
            let mut ours = vec![0; len];
            let mut theirs = vec![0; len];
            state.file.read_at(at, &mut ours)?;
            locked(source).read(offer.id, at, &mut theirs, both)?;
            if ours != theirs {
                break;
            }
            at += len as u64;
        }
        // A file system returns zeros for bytes that never reached the disk.
        if at == to || trailing_zeros(&state.file, at, to)? == at {
            state.file.truncate(from)?;
            return Ok(None);
        }
        let name = format!("{}.cut-{from}", self.name);
        let torn = TornTail { offset: from, len: to - from };
        Shelf::cut_torn(&*self.disk, &self.name, &torn, &name)?;
        Ok(Some(name))
    }
}

/// How far to copy `offers[nth]`: up to the cut of the next generation. Later transactions, if they were committed, are
/// in the next generation's file.
fn next_cut(
    source: &SharedSource,
    offers: &[FileOffer],
    nth: usize,
) -> Result<Option<Moment>, ReplicaError> {
    let Some(next) = nth.checked_sub(1) else { return Ok(None) };
    match lineage::known_cut(source, &offers[nth])? {
        Some(cut) => Ok(Some(Moment::Seq(cut))),
        None => cut_of(source, &offers[next]),
    }
}
