//! Decides on the master whether a commit may be stored.
//!
//! In stock Durus, nothing is committed between telling a client of changes and the arrival of its data. Here, other
//! commits may come in between. So a commit names the seq up to which its client was told (its base). It is stored
//! only if no later transaction changed an object that it writes or that its client may have read. Transactions count
//! as soon as they are appended, committed or not, because they precede this commit in the file.
//!
//! No node knows which stateless objects a client has used (`stateless`), so a change of any of them is a conflict.
//! Creating a stateless object is no conflict, because no client can have used it before.
//!
//! A commit may be requested more than once, and from different masters. Its id is in the file, so a node knows whether
//! its chain contains a commit, if the commit's base is recent enough. Otherwise the answer is that the outcome is
//! unknown. Every node records the recent transactions of its own chain, master or slave, so that it can decide when it
//! is elected.
//!
//! The decision "conflict" is final for this process, and repeated requests get it, too. So a client that was told of a
//! conflict never has its data stored after all.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::caches::stateless::has_none_as_state;
use super::oids::{ExistsFn, OidOwnership, OidPool, SessionKey};
use super::sessions::close::MalformedCommitError;
use crate::milestones::{self, ConflictCause};
use crate::shelf::{self, ParsedTx, RecordError, ShelfError};
use crate::types::{CommitId, Oid, Seq};
use crate::{replay_log, work};

/// Number of changed oids that are remembered. A commit with an older base conflicts.
const REMEMBERED_CHANGED_OIDS_MAX: usize = 1_000_000;
const REMEMBERED_COMMIT_IDS_MAX: usize = 262_144;
/// Greatest number of oids that a client is told of before they are visible.
const UNCOMMITTED_TAIL_OIDS_MAX: usize = 20_000;
const REMEMBERED_REFUSALS_MAX: usize = 65_536;

pub struct CommitRequest<'a> {
    pub commit_id: CommitId,
    pub session: SessionKey,
    /// The client was told of all changes up to this seq.
    pub client_synced_seq: Seq,
    /// The client was also told of uncommitted changes up to this seq. The caller has checked that this chain has it.
    pub known_uncommitted_seq: Option<Seq>,
    pub records: &'a [(Oid, Bytes)],
    /// What the client may have read, if it was sent.
    pub read_set: Option<&'a RoaringTreemap>,
}

pub type RecordReader<'a> = &'a dyn Fn(Oid) -> Result<Option<Bytes>, ShelfError>;

/// What the decision depends on, apart from recent transactions.
pub struct CommitContext<'a> {
    /// The newest transaction that may be acknowledged to the requesting node's clients.
    pub acknowledgeable_seq: Seq,
    pub object_exists: ExistsFn<'a>,
    pub oid_pool: &'a OidPool,
    /// Objects that the pack in progress will drop.
    pub oids_pack_will_drop: Option<&'a RoaringTreemap>,
    /// Reads the committed record of an object.
    pub read_committed_record: RecordReader<'a>,
    /// The transaction that a client must have been told of to know of the newest restore; 0 without a restore.
    pub last_restore_seq: Seq,
    /// Unused oids that the restore in progress will give back to their objects.
    pub oids_restore_revives: Option<&'a RoaringTreemap>,
}

/// What to do with a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitVerdict {
    /// Append it now, then call [`CommitChecker::on_transaction_appended`] and [`OidPool::mark_stored`].
    Accept,
    /// The commit is stored as this transaction, and may be acknowledged to its client.
    AlreadyCommitted(Seq),
    /// The commit is appended as this transaction. Answer once it may be acknowledged to its client.
    InFlight(Seq),
    /// Others have committed since the commit's base: ask for all that its client may have read.
    SendTouched,
    /// The commit is not stored and never will be. `dead`: the objects it uses that a pack drops. `changed_by`: a
    /// transaction that it conflicts with, visible or not; 0 if there is none.
    Conflict { why: String, dead: Vec<Oid>, changed_by: Seq },
    /// An earlier copy of the commit was refused for lack of disk space.
    NoSpace,
    /// Close the session.
    Refused(String),
}

/// Why a commit is not stored and never will be.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum FinalRefusal {
    Conflict,
    NoSpace,
}

/// Why nothing was decided about a commit.
#[derive(Debug, thiserror::Error)]
pub enum CommitUndecidedError {
    #[error(transparent)]
    Read(#[from] ShelfError),
    #[error("record of oid {oid}: {why}")]
    Record { oid: Oid, why: RecordError },
    #[error("oid {oid}: {why}")]
    Stored { oid: Oid, why: RecordError },
}

/// The recent transactions of one node's chain.
#[derive(Default, Serialize, Deserialize)]
pub struct CommitChecker {
    #[serde(skip)]
    changes: VecDeque<(Seq, Arc<[Oid]>)>,
    #[serde(skip)]
    remembered_oid_count: usize,
    /// All changes after this seq are in `changes`.
    changes_known_after: Seq,
    /// The transactions in `changes` that change a stateless object, each with one such object.
    #[serde(skip)]
    stateless_changes: VecDeque<(Seq, Oid)>,
    /// Stateless objects that the chain has created. They are missing from the file's index until they are visible.
    #[serde(skip)]
    created_stateless_oids: RoaringTreemap,
    #[serde(skip)]
    seq_by_commit_id: BTreeMap<CommitId, Seq>,
    #[serde(skip)]
    commit_ids_in_order: VecDeque<(Seq, CommitId)>,
    /// All commits after this seq are in `seq_by_commit_id`.
    ids_known_after: Seq,
    last_seq: Seq,
    #[serde(skip)]
    refusal_by_commit_id: BTreeMap<CommitId, FinalRefusal>,
    #[serde(skip)]
    refused_ids_in_order: VecDeque<CommitId>,
}

impl CommitChecker {
    /// A checker that knows no transaction up to `last_seq`, and must be given all later ones.
    pub fn new(last_seq: Seq) -> CommitChecker {
        CommitChecker {
            changes_known_after: last_seq,
            ids_known_after: last_seq,
            last_seq,
            ..Self::default()
        }
    }

    /// Records the next transaction of the chain, committed or not. `exists` may ignore objects that were created by
    /// earlier transactions passed to this method.
    pub fn on_transaction_appended(&mut self, tx: &ParsedTx, bytes: &[u8], exists: ExistsFn<'_>) {
        let oids = Vec::from_iter(tx.records.iter().map(|record| record.oid));
        self.record_transaction(tx.meta.seq, tx.meta.commit_id, &oids);
        for record in tx.records.iter().filter(|record| has_none_as_state(record.record(bytes))) {
            self.record_stateless_write(record.oid, exists(record.oid));
        }
    }

    /// Records that the newest transaction stores this stateless object.
    pub(super) fn record_stateless_write(&mut self, oid: Oid, exists: bool) {
        let is_new = !exists && self.created_stateless_oids.insert(oid.0);
        if !is_new && self.stateless_changes.back().is_none_or(|(seq, _)| *seq < self.last_seq) {
            self.stateless_changes.push_back((self.last_seq, oid));
        }
    }

    pub(super) fn record_transaction(&mut self, seq: Seq, commit_id: CommitId, oids: &[Oid]) {
        let last = self.last_seq;
        assert!(seq == last.next(), "transaction {seq} appended after {last}");
        self.last_seq = seq;
        (self.changes_known_after, self.ids_known_after) = replay_log::record_or_replay(|| {
            self.add_to_window_and_evict(seq, commit_id, oids);
            (self.changes_known_after, self.ids_known_after)
        });
    }

    fn add_to_window_and_evict(&mut self, seq: Seq, commit_id: CommitId, oids: &[Oid]) {
        if !oids.is_empty() {
            self.remembered_oid_count += oids.len();
            self.changes.push_back((seq, oids.into()));
        }
        if commit_id != CommitId::NONE {
            self.seq_by_commit_id.insert(commit_id, seq);
            self.commit_ids_in_order.push_back((seq, commit_id));
        }
        while self.remembered_oid_count > REMEMBERED_CHANGED_OIDS_MAX
            && let Some((dropped, oids)) = self.changes.pop_front()
        {
            self.remembered_oid_count -= oids.len();
            self.changes_known_after = dropped;
            self.stateless_changes.pop_front_if(|(seq, _)| *seq == dropped);
        }
        while self.commit_ids_in_order.len() > REMEMBERED_COMMIT_IDS_MAX
            && let Some((dropped, id)) = self.commit_ids_in_order.pop_front()
        {
            self.seq_by_commit_id.remove(&id);
            self.ids_known_after = dropped;
        }
    }

    /// Forgets the transactions after `seq`, because the chain was cut back to it.
    pub fn forget_transactions_after(&mut self, seq: Seq) {
        while let Some((_, oids)) = self.changes.pop_back_if(|(above, _)| *above > seq) {
            self.remembered_oid_count -= oids.len();
        }
        while self.stateless_changes.pop_back_if(|(above, _)| *above > seq).is_some() {}
        while let Some((_, id)) = self.commit_ids_in_order.pop_back_if(|(above, _)| *above > seq) {
            if !mutant!(CutIdsKept) {
                self.seq_by_commit_id.remove(&id);
            }
        }
        self.last_seq = self.last_seq.min(seq);
        self.changes_known_after = self.changes_known_after.min(seq);
        self.ids_known_after = self.ids_known_after.min(seq);
    }

    /// Starts over, because the node has switched to another file, which ends at `last`.
    pub fn reset_to_seq(&mut self, last: Seq) {
        *self = CommitChecker::new(last);
    }

    /// The objects that the chain stores after `seq`. None if nothing follows, `seq` is too old, or there are too many.
    pub fn oids_changed_after(&self, seq: Seq) -> Option<RoaringTreemap> {
        let is_too_much = self.last_seq.0.saturating_sub(seq.0) > UNCOMMITTED_TAIL_OIDS_MAX as u64;
        if seq >= self.last_seq || seq < self.changes_known_after || is_too_much {
            return None;
        }
        replay_log::record_or_replay(|| {
            let from = self.first_change_index_after(seq);
            let mut oids = RoaringTreemap::new();
            let mut left = UNCOMMITTED_TAIL_OIDS_MAX;
            for (_, changed) in self.changes.range(from..) {
                left = left.checked_sub(changed.len())?;
                oids.extend(changed.iter().map(|oid| oid.0));
            }
            Some(oids)
        })
    }

    /// The index of the first change after `seq`. The search begins at the end, which is in the processor's cache, and
    /// takes no longer than reading these changes.
    fn first_change_index_after(&self, seq: Seq) -> usize {
        self.changes.iter().rposition(|(at, _)| *at <= seq).map_or(0, |nth| nth + 1)
    }

    /// The commit id and the objects of a transaction. None if it is not remembered.
    pub fn commit_id_and_oids_at(&self, seq: Seq) -> Option<(CommitId, Arc<[Oid]>)> {
        if seq <= self.changes_known_after.max(self.ids_known_after) || seq > self.last_seq {
            return None;
        }
        Some(replay_log::record_or_replay(|| {
            let id = self.commit_ids_in_order.binary_search_by_key(&seq, |(at, _)| *at);
            let oids = self.changes.binary_search_by_key(&seq, |(at, _)| *at);
            let id = id.map_or(CommitId::NONE, |nth| self.commit_ids_in_order[nth].1);
            (id, oids.map_or_default(|nth| self.changes[nth].1.clone()))
        }))
    }

    /// The newest known transaction.
    #[cfg(test)]
    pub fn last(&self) -> Seq {
        self.last_seq
    }

    /// The position of the commit with this id, if it is remembered.
    pub fn seq_of_commit(&self, commit_id: CommitId) -> Option<Seq> {
        replay_log::record_or_replay(|| self.seq_by_commit_id.get(&commit_id).copied())
    }

    pub fn check_commit(
        &mut self,
        request: &CommitRequest<'_>,
        context: &CommitContext<'_>,
    ) -> Result<CommitVerdict, CommitUndecidedError> {
        let verdict = self.compute_verdict(request, context)?;
        if let CommitVerdict::Conflict { .. } = verdict
            && !mutant!(ConflictForgotten)
        {
            self.remember_refusal(request.commit_id, FinalRefusal::Conflict);
        }
        Ok(verdict)
    }

    /// Makes all later requests for this commit get the same refusal.
    pub fn remember_refusal(&mut self, id: CommitId, refusal: FinalRefusal) {
        if self.refusal_by_commit_id.insert(id, refusal).is_none() {
            self.refused_ids_in_order.push_back(id);
        }
        while self.refused_ids_in_order.len() > REMEMBERED_REFUSALS_MAX
            && let Some(id) = self.refused_ids_in_order.pop_front()
        {
            self.refusal_by_commit_id.remove(&id);
        }
    }

    fn compute_verdict(
        &self,
        request: &CommitRequest<'_>,
        context: &CommitContext<'_>,
    ) -> Result<CommitVerdict, CommitUndecidedError> {
        if let Some(seq) = self.seq_of_commit(request.commit_id)
            && !mutant!(CommitIdNotChecked)
        {
            if seq <= context.acknowledgeable_seq || mutant!(ToldWhenInFlight) {
                return Ok(CommitVerdict::AlreadyCommitted(seq));
            }
            return Ok(CommitVerdict::InFlight(seq));
        }
        let base = request.client_synced_seq;
        let last = self.last_seq;
        let id = request.commit_id;
        match replay_log::record_or_replay(|| self.refusal_by_commit_id.get(&id).copied()) {
            Some(FinalRefusal::Conflict) => {
                let why = "an earlier copy of this request had a conflict";
                return Ok(conflict_verdict(why, Seq(0)));
            }
            Some(FinalRefusal::NoSpace) => return Ok(CommitVerdict::NoSpace),
            None => {}
        }
        if base < self.ids_known_after {
            let after = self.ids_known_after;
            let why =
                format!("outcome unknown: based on {base}, commits are remembered after {after}");
            return Ok(CommitVerdict::Refused(why));
        }
        if base > last {
            let why = format!("based on {base}, the chain ends at {last}");
            return Ok(CommitVerdict::Refused(why));
        }
        let oids = match validate_records(request.records) {
            Ok(oids) => oids,
            Err(why) => return Ok(CommitVerdict::Refused(why.to_string())),
        };
        if base < context.last_restore_seq && !mutant!(CommitOverRestore) {
            milestones::record_conflict(id, ConflictCause::Read);
            let why = "an earlier state was restored since its base";
            return Ok(conflict_verdict(why, context.last_restore_seq));
        }
        if context.oids_restore_revives.is_some_and(|revived| !revived.is_disjoint(&oids)) {
            let why = "it uses an oid that a restore gives back to its former object";
            return Ok(CommitVerdict::Refused(why.into()));
        }
        let gone = find_packed_away_oids(request, &oids, context)?;
        if !gone.is_empty() {
            milestones::record_conflict(id, ConflictCause::Packed);
            let why = format!("uses {} objects that a pack removed", gone.len());
            return Ok(CommitVerdict::Conflict { why, dead: gone, changed_by: Seq(0) });
        }
        let verdict =
            replay_log::record_or_replay(|| self.check_changes_since_base(request, &oids));
        if let Some(verdict) = verdict {
            return Ok(verdict);
        }
        let CommitContext { oid_pool, object_exists, .. } = *context;
        for (oid, _) in request.records {
            let why = match oid_pool.ownership_of(request.session, *oid, object_exists) {
                OidOwnership::Existing | OidOwnership::Own | OidOwnership::Free => continue,
                OidOwnership::Foreign => format!("oid {oid} is held by another session"),
                OidOwnership::Surprise => format!("oid {oid} was never given out"),
            };
            return Ok(CommitVerdict::Refused(why));
        }
        Ok(CommitVerdict::Accept)
    }

    /// Checks for a conflict with changes since the base, or with changes that are not remembered any more.
    fn check_changes_since_base(
        &self,
        request: &CommitRequest<'_>,
        writes: &RoaringTreemap,
    ) -> Option<CommitVerdict> {
        let base = request.client_synced_seq.max(request.known_uncommitted_seq.unwrap_or(Seq(0)));
        if base < self.changes_known_after {
            milestones::record_conflict(request.commit_id, ConflictCause::TooOld);
            let after = self.changes_known_after;
            let why = format!("based on {base}, changes are remembered after {after}");
            return Some(conflict_verdict(&why, Seq(0)));
        }
        if let Some((seq, oid)) = self.stateless_changes.back().filter(|(seq, _)| *seq > base)
            && !mutant!(StatelessNotChecked)
        {
            milestones::record_conflict(request.commit_id, ConflictCause::Read);
            let why = format!("may have used stateless oid {oid}, changed by {seq}, after {base}");
            return Some(conflict_verdict(&why, *seq));
        }
        let from = self.first_change_index_after(base);
        let from = if !mutant!(ChangesNotChecked) { from } else { self.changes.len() };
        let may_have_read = |oid: Oid| {
            request.read_set.is_some_and(|read| read.contains(oid.0)) && !mutant!(ReadsNotChecked)
        };
        for (seq, oids) in self.changes.range(from..) {
            work::count_records(oids.len());
            for oid in oids.iter() {
                let hit = if writes.contains(oid.0) {
                    milestones::record_conflict(request.commit_id, ConflictCause::Write);
                    "writes"
                } else if may_have_read(*oid) {
                    milestones::record_conflict(request.commit_id, ConflictCause::Read);
                    "may have read"
                } else {
                    continue;
                };
                let why = format!("{hit} oid {oid}, changed by {seq}, after {base}");
                return Some(conflict_verdict(&why, *seq));
            }
        }
        let has_later_commits = from < self.changes.len();
        (has_later_commits && request.read_set.is_none()).then_some(CommitVerdict::SendTouched)
    }
}

fn conflict_verdict(why: &str, changed_by: Seq) -> CommitVerdict {
    CommitVerdict::Conflict { why: why.to_string(), dead: Vec::new(), changed_by }
}

/// The oids of the records, if all records are valid. The session's node has checked them already, but the master
/// trusts other nodes no more than clients.
fn validate_records(records: &[(Oid, Bytes)]) -> Result<RoaringTreemap, MalformedCommitError> {
    let mut oids = RoaringTreemap::new();
    work::count_records(records.len());
    for (oid, record) in records {
        shelf::check_record(*oid, record)
            .map_err(|why| MalformedCommitError::Record { oid: *oid, why })?;
        if !oids.insert(oid.0) {
            return Err(MalformedCommitError::Twice(*oid));
        }
    }
    if oids.is_empty() {
        return Err(MalformedCommitError::Empty);
    }
    Ok(oids)
}

/// The objects that this commit stores or refers to and that a pack drops or has dropped, be it the last pack or an
/// earlier one. A client may still have such an object after it was told of the removal, and link it again. Stock Durus
/// then stores a reference to a missing object.
fn find_packed_away_oids(
    request: &CommitRequest<'_>,
    writes: &RoaringTreemap,
    context: &CommitContext<'_>,
) -> Result<Vec<Oid>, CommitUndecidedError> {
    let CommitContext { oid_pool: pool, object_exists, oids_pack_will_drop: dead, .. } = *context;
    let is_dead =
        |oid: Oid| dead.is_some_and(|dead| dead.contains(oid.0)) && !mutant!(DeadNotRefused);
    let session = request.session;
    let mut gone = RoaringTreemap::new();
    for (oid, record) in request.records {
        let is_removed = || {
            pool.was_issued(*oid)
                && pool.ownership_of(session, *oid, object_exists) == OidOwnership::Surprise
        };
        if is_dead(*oid) || is_removed() && !mutant!(RemovedNotRefused) {
            gone.insert(oid.0);
        }
        let mut nowhere = RoaringTreemap::new();
        let refs =
            shelf::refs(record).map_err(|why| CommitUndecidedError::Record { oid: *oid, why })?;
        for to in refs {
            if is_dead(to) && !mutant!(DeadReferredTo) {
                gone.insert(to.0);
            } else if !writes.contains(to.0)
                && pool.is_dangling_reference(session, to, object_exists)
                && !mutant!(RemovedNotRefused)
            {
                nowhere.insert(to.0);
            }
        }
        if !nowhere.is_empty() {
            // A file from stock Durus may have had this reference before. Then the client did not create it.
            if let Some(before) = (context.read_committed_record)(*oid)? {
                let before = shelf::refs(&before)
                    .map_err(|why| CommitUndecidedError::Stored { oid: *oid, why })?;
                before.for_each(|to| _ = nowhere.remove(to.0));
            }
            gone |= nowhere;
        }
    }
    Ok(gone.iter().map(Oid).collect())
}
