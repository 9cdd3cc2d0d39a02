//! One round: compares the replica with its source, and brings it up to date.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::explain;
use super::lineage::{self, Ancestry};
use super::note::tail_hash;
use super::pull::CopyRange;
use super::rebase::{
    RebasedFile, SameDatabaseEvidence, evidence_from_seal, source_base_cut_moment,
};
use super::state::{ReplicaFile, ReplicaState};
use super::watch::ReplicaChangeDetector;
use super::{FileOffer, ReplicaError, SharedSource, SourceError, TAIL_BYTES, locked};
use crate::delays::KEPT_FOR_READER_MS;
use crate::shelf::{IncrementalSha1, Moment, Shelf, TornTail, hash_file_prefix, trailing_zeros};
use crate::storage::{Disk, DiskFile};
use crate::types::Chain;

const COMPARE_CHUNK_BYTES: u64 = 1 << 20;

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
    pub(super) file_name: String,
    pub(super) options: Options,
    pub(super) open_state: Option<ReplicaState>,
    pub(super) on_progress: Box<dyn FnMut(u64, u64) + Send>,
    pub(super) hasher_factory: fn() -> Box<dyn IncrementalSha1>,
    pub(super) change_detector: ReplicaChangeDetector,
    /// How often the replica has been created or replaced by this object.
    pub(super) replacement_count: u64,
    before_file_replaced: Box<dyn FnMut(ReplicaFile) + Send>,
    /// Something unusual that a round has found and dealt with.
    pub(super) pending_remark: Option<String>,
    /// The result of `lend_partial_copy`, until the end of the next round.
    pub(super) lent_partial_copy: Option<Arc<dyn DiskFile>>,
}

/// The name of a copy until it is complete. It is overwritten, so it is a name that no other program gives a file.
pub fn partial_file_name(replica: &str) -> String {
    format!("{replica}.packmaster.part")
}

impl Replica {
    /// Creates the handle of the replica `name`. `on_progress` is called with the bytes finished and the total.
    pub fn new(
        disk: Arc<dyn Disk>,
        name: &str,
        options: Options,
        on_progress: Box<dyn FnMut(u64, u64) + Send>,
    ) -> Replica {
        let hasher_factory = || Box::new(Sha1::new()) as Box<dyn IncrementalSha1>;
        Replica {
            disk,
            file_name: name.to_owned(),
            options,
            open_state: None,
            on_progress,
            hasher_factory,
            change_detector: ReplicaChangeDetector::default(),
            replacement_count: 0,
            before_file_replaced: Box::new(|_| {}),
            pending_remark: None,
            lent_partial_copy: None,
        }
    }

    /// Calls `before_file_replaced` with each file of the replica just before another one takes its name.
    pub fn retiring_to(self, before_file_replaced: Box<dyn FnMut(ReplicaFile) + Send>) -> Replica {
        Replica { before_file_replaced, ..self }
    }

    /// A sentence for people, if rounds have found damage, a rollback or a missing file since the last call.
    pub fn take_remark(&mut self) -> Option<String> {
        self.pending_remark.take()
    }

    /// Uses `hasher_factory` to compute the hashes of copied bytes, for example on another thread.
    pub fn hashed_by(self, hasher_factory: fn() -> Box<dyn IncrementalSha1>) -> Replica {
        Replica { hasher_factory, ..self }
    }

    /// Brings the replica up to date with the present files of the source.
    pub fn round(&mut self, source: &SharedSource) -> Result<Report, ReplicaError> {
        let offers = locked(source).files()?;
        if offers.is_empty() {
            return Err(SourceError::Lost("the source has no file".to_owned()).into());
        }
        self.load()?;
        let report = match self.open_state.take() {
            Some(state) => self.update_existing_replica(source, &offers, state),
            None => self.make_first_copy(source, &offers),
        };
        self.lent_partial_copy = None;
        self.change_detector.record_stamp_after_own_change();
        report
    }

    fn update_existing_replica(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        mut state: ReplicaState,
    ) -> Result<Report, ReplicaError> {
        for (nth, offer) in offers.iter().enumerate() {
            if state.verified_end.end > 0 && self.is_prefix_of_source_file(source, &state, offer)? {
                return self.catch_up_through_packs(source, offers, state, nth, Report::default());
            }
        }
        if let Some(why) = state.damage_if_same_database(source, offers)? {
            self.pending_remark = Some(format!("{} was damaged or changed: {why}", self.file_name));
            return self.replace_with_fresh_copy(source, &offers[0], &state);
        }
        if state.verified_end.end == 0 {
            if self.options.rebase {
                return self.replace_with_fresh_copy(source, &offers[0], &state);
            }
            return Err(ReplicaError::Refused(format!(
                "{}\n{} is unchanged. With --rebase the source is copied again, and the current file is kept under \
                 another name",
                state.damage_reason.unwrap_or_default(),
                self.file_name
            )));
        }
        let is_shorter = offers[0].len < state.verified_end.end;
        if is_shorter
            && explain::find_common_prefix(source, &offers[0], &state)?.replica_has_all_of_source
        {
            if self.options.rebase || self.detect_and_report_rollback(source, &state) {
                return self.replace_with_fresh_copy(source, &offers[0], &state);
            }
            if state.was_extended_externally(&offers[0]) {
                return Err(ReplicaError::Diverged(format!(
                    "something else has added transactions to {} since the last run",
                    self.file_name
                )));
            }
            if state.file.len()? == state.verified_end.end {
                state.make_durable()?;
            }
            state.matching_source_file = None;
            let report = Report { way: UpdateMethod::Ahead, ..Report::default() };
            return Ok(self.finish_round(state, report));
        }
        let mut report = Report::default();
        match self.follow_pack(source, offers, &state, &mut report) {
            Ok((moved, nth)) => {
                if report.way == UpdateMethod::Rebased && locked(source).provenance().is_some() {
                    self.report_skipped_commits(&state, &moved);
                }
                self.catch_up_through_packs(source, offers, moved, nth, report)
            }
            Err(ReplicaError::Diverged(_)) if self.detect_and_report_rollback(source, &state) => {
                self.replace_with_fresh_copy(source, &offers[0], &state)
            }
            Err(ReplicaError::Diverged(why)) => {
                let parting = explain::find_common_prefix(source, &offers[0], &state)?;
                Err(ReplicaError::Diverged(format!("{why}. {parting}")))
            }
            Err(error) => Err(error),
        }
    }

    /// Leaves a remark if the replica has moved to a later file of a node without the commits that lead to it.
    fn report_skipped_commits(&mut self, before: &ReplicaState, after: &ReplicaState) {
        let Some(((old, tip), (new, _))) =
            before.verified_end.sealed.zip(after.verified_end.sealed)
        else {
            return;
        };
        if new.cut > tip.seq {
            self.pending_remark.get_or_insert(format!(
                "the node no longer has the commits after seq {} of generation {}, so the packed file was copied. \
                 A node keeps a replica's generation for {} minutes after a read, if keep.bytes and its disk space \
                 allow that. To allow longer pauses, raise the setting keep.age",
                tip.seq,
                old.generation,
                KEPT_FOR_READER_MS / 60_000
            ));
        }
    }

    /// Whether the cluster has recorded that it discarded commits after the replica's last one. Leaves a remark if so.
    fn detect_and_report_rollback(&mut self, source: &SharedSource, state: &ReplicaState) -> bool {
        let provenance = locked(source).provenance();
        let is_rolled_back =
            provenance.is_some_and(|reported| lineage::has_cluster_rolled_back(state, &reported));
        if is_rolled_back {
            let name = &self.file_name;
            self.pending_remark = Some(format!(
                "the cluster has discarded commits in a rescue or an accepted loss, and {name} may have had some of \
                 them"
            ));
        }
        is_rolled_back
    }

    /// Moves the replica onto one of these files, which come from later packs. Returns its state and the file's index.
    fn follow_pack(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        state: &ReplicaState,
        report: &mut Report,
    ) -> Result<(ReplicaState, usize), ReplicaError> {
        let tips = explain::chained_tips(&state.file, &state.verified_end)?;
        for (nth, offer) in offers.iter().enumerate() {
            if let Some(proof) = evidence_from_seal(source, offer, &tips)? {
                let new = self.switch_to_packed_file(source, state, offer, &proof, report)?;
                return Ok((new, nth));
            }
        }
        // The oldest file first, so that an archive gets as many transactions as are left.
        for (nth, offer) in offers.iter().enumerate().rev() {
            let ancestry = lineage::determine_ancestry(source, state, &tips, offer)?;
            if ancestry != Ancestry::Unknown {
                let until = copy_stop_moment(source, offers, nth)?;
                let (new, pulled) = self.copy_to_partial_file(source, offer, until)?;
                report.moved += pulled.fetched_bytes;
                return Ok((self.install_new_file(state, new, ancestry, report)?, nth));
            }
        }
        let proof = SameDatabaseEvidence::Objects;
        Ok((self.switch_to_packed_file(source, state, &offers[0], &proof, report)?, 0))
    }

    /// Updates a replica that is a prefix of `offers[nth]`. The files before that one in the list were created by later
    /// packs, which are followed one by one.
    fn catch_up_through_packs(
        &mut self,
        source: &SharedSource,
        offers: &[FileOffer],
        mut state: ReplicaState,
        mut nth: usize,
        mut report: Report,
    ) -> Result<Report, ReplicaError> {
        loop {
            let until = copy_stop_moment(source, offers, nth)?;
            self.append_from_source(source, &offers[nth], &mut state, until, &mut report)?;
            if nth == 0 {
                state.record_matching_source(source, &offers[0]);
                return Ok(self.finish_round(state, report));
            }
            // One pack at a time: the next file may be verifiable only by transactions of the file that was just
            // copied.
            (state, _) = self.follow_pack(source, &offers[nth - 1..nth], &state, &mut report)?;
            nth -= 1;
        }
    }

    fn append_from_source(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &mut ReplicaState,
        stop_at_moment: Option<Moment>,
        report: &mut Report,
    ) -> Result<(), ReplicaError> {
        let cut = self.cut_incomplete_tail(source, offer, state)?;
        if let Some(why) = state.damage_reason.take() {
            self.pending_remark = Some(format!("{} was damaged or changed: {why}", self.file_name));
        }
        report.cut = cut.or(report.cut.take());
        state.make_durable()?;
        state.source_identity = Some(offer.identity.clone());
        let before = state.verified_end;
        if offer.len > before.end {
            let wanted = CopyRange {
                already_copied_bytes: before.end,
                resume_point: Some(before),
                stop_at_moment,
                checkpoint_name: None,
            };
            let pulled = self.copy_transactions(source, offer, &state.file, wanted)?;
            state.verified_end = pulled.resume_point;
            state.synced_offset = pulled.resume_point.end;
            report.transactions += pulled.copied_tx_count;
            report.moved += pulled.fetched_bytes;
            report.unfinished = pulled.incomplete_tail_bytes;
        }
        if report.way == UpdateMethod::InStep && state.verified_end.end > before.end {
            report.way = UpdateMethod::Appended;
        }
        Ok(())
    }

    /// Follows a pack of the source: a new file gets the replica's name.
    fn switch_to_packed_file(
        &mut self,
        source: &SharedSource,
        state: &ReplicaState,
        onto: &FileOffer,
        proof: &SameDatabaseEvidence,
        report: &mut Report,
    ) -> Result<ReplicaState, ReplicaError> {
        let RebasedFile { new_state: new, fetched_bytes, incomplete_tail_bytes, unverified_reason } =
            self.rebase_onto_packed_file(source, state, onto, proof)?;
        report.moved += fetched_bytes;
        report.unfinished = incomplete_tail_bytes;
        let ancestry =
            if unverified_reason.is_none() { Ancestry::Proved } else { Ancestry::Unknown };
        self.install_new_file(state, new, ancestry, report)
    }

    /// Copies a file of the source, and keeps the present replica under another name.
    fn replace_with_fresh_copy(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &ReplicaState,
    ) -> Result<Report, ReplicaError> {
        let (new, pulled) = self.copy_to_partial_file(source, offer, None)?;
        let mut report = pulled.to_report();
        let mut new = self.install_new_file(state, new, Ancestry::Unknown, &mut report)?;
        new.record_matching_source(source, offer);
        Ok(self.finish_round(new, report))
    }

    /// Gives a new, verified file the replica's name. The old one is kept unless the new one is verified to follow it.
    fn install_new_file(
        &mut self,
        old: &ReplicaState,
        mut new: ReplicaState,
        ancestry: Ancestry,
        report: &mut Report,
    ) -> Result<ReplicaState, ReplicaError> {
        if old.damage_reason.is_none() {
            (self.before_file_replaced)(old.to_replica_file(self.replacement_count));
        }
        if ancestry == Ancestry::Unknown {
            self.replacement_count += 1;
        } else {
            new.cluster_id = old.cluster_id;
            new.archived_object_name = old.archived_object_name.clone();
        }
        if ancestry != Ancestry::Proved {
            report.way = UpdateMethod::Replaced { kept: self.rename_replica_aside()? };
        } else if !matches!(report.way, UpdateMethod::Replaced { .. }) {
            report.way = UpdateMethod::Rebased;
        }
        self.rename_copy_to_replica(&new, ancestry == Ancestry::Proved)?;
        Ok(new)
    }

    pub(super) fn finish_round(&mut self, mut state: ReplicaState, mut report: Report) -> Report {
        report.len = state.verified_end.end;
        report.newest = state.newest_seq_and_time_us();
        // Once is enough; the next rounds compare only the last bytes.
        self.options.verify_all = false;
        if state.maybe_changed {
            self.change_detector.mark_verified();
        }
        state.maybe_changed = false;
        state.note_found_at_open = None;
        self.open_state = Some(state);
        report
    }

    // ---- comparing ----

    fn is_prefix_of_source_file(
        &self,
        source: &SharedSource,
        state: &ReplicaState,
        offer: &FileOffer,
    ) -> Result<bool, ReplicaError> {
        let end = state.verified_end.end;
        let chain = state.verified_end.chain();
        if offer.len < end {
            return Ok(false);
        }
        let reads_all = self.options.verify_all;
        let is_same_file = state.source_identity.as_ref() == Some(&offer.identity);
        let is_known = is_same_file && !reads_all && !state.maybe_changed;
        let from = if is_known { end.saturating_sub(TAIL_BYTES) } else { 0 };
        let mut source = locked(source);
        let needs_hashes = chain.is_none() || reads_all;
        let theirs = if needs_hashes { source.hashes(offer.id, from..end, end)? } else { None };
        match (theirs, chain) {
            (Some(theirs), _) if is_known => Ok(theirs == [tail_hash(&*state.file, end)?]),
            (Some(theirs), _) => Ok(theirs == [hash_file_prefix(&state.file, end)?]),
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
    fn cut_incomplete_tail(
        &mut self,
        source: &SharedSource,
        offer: &FileOffer,
        state: &ReplicaState,
    ) -> Result<Option<String>, ReplicaError> {
        let from = state.verified_end.end;
        let to = state.file.len()?;
        if from == to {
            return Ok(None);
        }
        let mut at = from;
        let both = to.min(offer.len);
        while at < both {
            let len = (both - at).min(COMPARE_CHUNK_BYTES) as usize;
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
        let name = format!("{}.cut-{from}", self.file_name);
        let torn = TornTail { offset: from, len: to - from };
        Shelf::cut_torn(&*self.disk, &self.file_name, &torn, &name)?;
        Ok(Some(name))
    }
}

/// How far to copy `offers[nth]`: up to the cut of the next generation. Later transactions, if they were committed, are
/// in the next generation's file.
fn copy_stop_moment(
    source: &SharedSource,
    offers: &[FileOffer],
    nth: usize,
) -> Result<Option<Moment>, ReplicaError> {
    let Some(next) = nth.checked_sub(1) else { return Ok(None) };
    match lineage::reported_next_cut_seq(source, &offers[nth])? {
        Some(cut) => Ok(Some(Moment::Seq(cut))),
        None => source_base_cut_moment(source, &offers[next]),
    }
}
