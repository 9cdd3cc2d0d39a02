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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::close::MalformedCommitError;
use super::oids::{ExistsFn, OidOwnership, OidPool, SessionKey};
use super::stateless::is_stateless;
use crate::milestones::{self, ConflictCause};
use crate::shelf::{self, ParsedTx, RecordError, ShelfError};
use crate::types::{CommitId, Oid, Seq};
use crate::{replay_log, work};

/// Number of changed oids that are remembered. A commit with an older base conflicts.
const WINDOW_OIDS_MAX: usize = 1_000_000;
const IDS_MAX: usize = 262_144;
/// Greatest number of oids that a client is told of before they are visible.
const AHEAD_OIDS_MAX: usize = 20_000;
const CONFLICTS_MAX: usize = 65_536;

pub struct CommitRequest<'a> {
    pub commit_id: CommitId,
    pub session: SessionKey,
    /// The client was told of all changes up to this seq.
    pub base: Seq,
    /// The client was also told of uncommitted changes up to this seq. The caller has checked that this chain has it.
    pub ahead: Option<Seq>,
    pub records: &'a [(Oid, Bytes)],
    /// What the client may have read, if it was sent.
    pub touched: Option<&'a RoaringTreemap>,
}

pub type RecordReader<'a> = &'a dyn Fn(Oid) -> Result<Option<Bytes>, ShelfError>;

/// What the decision depends on, apart from recent transactions.
pub struct CommitContext<'a> {
    /// The newest transaction that may be acknowledged to the requesting node's clients.
    pub acknowledged: Seq,
    pub exists: ExistsFn<'a>,
    pub pool: &'a OidPool,
    /// Objects that the pack in progress will drop.
    pub dead: Option<&'a RoaringTreemap>,
    /// Reads the committed record of an object.
    pub stored: RecordReader<'a>,
    /// The transaction that a client must have been told of to know of the newest restore; 0 without a restore.
    pub restored: Seq,
    /// Unused oids that the restore in progress will give back to their objects.
    pub revived: Option<&'a RoaringTreemap>,
}

/// What to do with a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitVerdict {
    /// Append it now, then call [`CommitChecker::appended`] and [`OidPool::used`].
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
    /// Close the session.
    Refused(String),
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
    oids: usize,
    /// All changes after this seq are in `changed_oids_by_seq`.
    changes_after: Seq,
    /// The transactions in `changed_oids_by_seq` that change a stateless object, each with one such object.
    #[serde(skip)]
    stateless_changes: VecDeque<(Seq, Oid)>,
    /// Stateless objects that the chain has created. They are missing from the file's index until they are visible.
    #[serde(skip)]
    stateless_created: RoaringTreemap,
    #[serde(skip)]
    ids: BTreeMap<CommitId, Seq>,
    #[serde(skip)]
    ids_in_order: VecDeque<(Seq, CommitId)>,
    /// All commits after this seq are in `seq_by_commit_id`.
    ids_after: Seq,
    last: Seq,
    #[serde(skip)]
    conflicts: BTreeSet<CommitId>,
    #[serde(skip)]
    conflicts_in_order: VecDeque<CommitId>,
}

impl CommitChecker {
    /// A checker that knows no transaction up to `last`, and expects the following ones in [`CommitChecker::appended`].
    pub fn new(last: Seq) -> CommitChecker {
        CommitChecker { changes_after: last, ids_after: last, last, ..CommitChecker::default() }
    }

    /// Records the next transaction of the chain, committed or not. `exists` may ignore objects that were created by
    /// earlier transactions passed to this method.
    pub fn appended(&mut self, tx: &ParsedTx, bytes: &[u8], exists: ExistsFn<'_>) {
        let oids = Vec::from_iter(tx.records.iter().map(|record| record.oid));
        self.noted(tx.meta.seq, tx.meta.commit_id, &oids);
        for record in tx.records.iter().filter(|record| is_stateless(record.record(bytes))) {
            self.note_stateless(record.oid, exists(record.oid));
        }
    }

    /// Records that the newest transaction stores this stateless object.
    pub(super) fn note_stateless(&mut self, oid: Oid, exists: bool) {
        let is_new = !exists && self.stateless_created.insert(oid.0);
        if !is_new && self.stateless_changes.back().is_none_or(|(seq, _)| *seq < self.last) {
            self.stateless_changes.push_back((self.last, oid));
        }
    }

    pub(super) fn noted(&mut self, seq: Seq, commit_id: CommitId, oids: &[Oid]) {
        let last = self.last;
        assert!(seq == last.next(), "transaction {seq} appended after {last}");
        self.last = seq;
        (self.changes_after, self.ids_after) = replay_log::read(|| {
            self.remember(seq, commit_id, oids);
            (self.changes_after, self.ids_after)
        });
    }

    fn remember(&mut self, seq: Seq, commit_id: CommitId, oids: &[Oid]) {
        if !oids.is_empty() {
            self.oids += oids.len();
            self.changes.push_back((seq, oids.into()));
        }
        if commit_id != CommitId::NONE {
            self.ids.insert(commit_id, seq);
            self.ids_in_order.push_back((seq, commit_id));
        }
        while self.oids > WINDOW_OIDS_MAX
            && let Some((dropped, oids)) = self.changes.pop_front()
        {
            self.oids -= oids.len();
            self.changes_after = dropped;
            self.stateless_changes.pop_front_if(|(seq, _)| *seq == dropped);
        }
        while self.ids_in_order.len() > IDS_MAX
            && let Some((dropped, id)) = self.ids_in_order.pop_front()
        {
            self.ids.remove(&id);
            self.ids_after = dropped;
        }
    }

    /// Forgets the transactions after `seq`, because the chain was cut back to it.
    pub fn truncated(&mut self, seq: Seq) {
        while let Some((_, oids)) = self.changes.pop_back_if(|(above, _)| *above > seq) {
            self.oids -= oids.len();
        }
        while self.stateless_changes.pop_back_if(|(above, _)| *above > seq).is_some() {}
        while let Some((_, id)) = self.ids_in_order.pop_back_if(|(above, _)| *above > seq) {
            if !mutant!(CutIdsKept) {
                self.ids.remove(&id);
            }
        }
        self.last = self.last.min(seq);
        self.changes_after = self.changes_after.min(seq);
        self.ids_after = self.ids_after.min(seq);
    }

    /// Starts over, because the node has switched to another file, which ends at `last`.
    pub fn jumped(&mut self, last: Seq) {
        *self = CommitChecker::new(last);
    }

    /// The objects that the chain stores after `seq`. None if nothing follows, `seq` is too old, or there are too many.
    pub fn changed_after(&self, seq: Seq) -> Option<RoaringTreemap> {
        let is_too_much = self.last.0.saturating_sub(seq.0) > AHEAD_OIDS_MAX as u64;
        if seq >= self.last || seq < self.changes_after || is_too_much {
            return None;
        }
        replay_log::read(|| {
            let from = self.first_after(seq);
            let mut oids = RoaringTreemap::new();
            let mut left = AHEAD_OIDS_MAX;
            for (_, changed) in self.changes.range(from..) {
                left = left.checked_sub(changed.len())?;
                oids.extend(changed.iter().map(|oid| oid.0));
            }
            Some(oids)
        })
    }

    /// The index of the first change after `seq`. The search begins at the end, which is in the processor's cache, and
    /// takes no longer than reading these changes.
    fn first_after(&self, seq: Seq) -> usize {
        self.changes.iter().rposition(|(at, _)| *at <= seq).map_or(0, |nth| nth + 1)
    }

    /// The commit id and the objects of a transaction. None if it is not remembered.
    pub fn transaction(&self, seq: Seq) -> Option<(CommitId, Arc<[Oid]>)> {
        if seq <= self.changes_after.max(self.ids_after) || seq > self.last {
            return None;
        }
        Some(replay_log::read(|| {
            let id = self.ids_in_order.binary_search_by_key(&seq, |(at, _)| *at);
            let oids = self.changes.binary_search_by_key(&seq, |(at, _)| *at);
            let id = id.map_or(CommitId::NONE, |nth| self.ids_in_order[nth].1);
            (id, oids.map(|nth| self.changes[nth].1.clone()).unwrap_or_default())
        }))
    }

    /// The newest known transaction.
    #[cfg(test)]
    pub fn last(&self) -> Seq {
        self.last
    }

    /// The position of the commit with this id, if it is remembered.
    pub fn find(&self, commit_id: CommitId) -> Option<Seq> {
        replay_log::read(|| self.ids.get(&commit_id).copied())
    }

    pub fn check(
        &mut self,
        request: &CommitRequest<'_>,
        context: &CommitContext<'_>,
    ) -> Result<CommitVerdict, CommitUndecidedError> {
        let verdict = self.decide(request, context)?;
        if let CommitVerdict::Conflict { .. } = verdict
            && !mutant!(ConflictForgotten)
        {
            self.remember_conflict(request.commit_id);
        }
        Ok(verdict)
    }

    /// Makes all later requests for this commit conflict.
    pub fn remember_conflict(&mut self, id: CommitId) {
        if self.conflicts.insert(id) {
            self.conflicts_in_order.push_back(id);
        }
        while self.conflicts_in_order.len() > CONFLICTS_MAX
            && let Some(id) = self.conflicts_in_order.pop_front()
        {
            self.conflicts.remove(&id);
        }
    }

    fn decide(
        &self,
        request: &CommitRequest<'_>,
        context: &CommitContext<'_>,
    ) -> Result<CommitVerdict, CommitUndecidedError> {
        if let Some(seq) = self.find(request.commit_id)
            && !mutant!(CommitIdNotChecked)
        {
            if seq <= context.acknowledged || mutant!(ToldWhenInFlight) {
                return Ok(CommitVerdict::AlreadyCommitted(seq));
            }
            return Ok(CommitVerdict::InFlight(seq));
        }
        let base = request.base;
        let last = self.last;
        if replay_log::read(|| self.conflicts.contains(&request.commit_id)) {
            return Ok(conflict("an earlier copy of this request had a conflict", Seq(0)));
        }
        if base < self.ids_after {
            let after = self.ids_after;
            let why =
                format!("outcome unknown: based on {base}, commits are remembered after {after}");
            return Ok(CommitVerdict::Refused(why));
        }
        if base > last {
            let why = format!("based on {base}, the chain ends at {last}");
            return Ok(CommitVerdict::Refused(why));
        }
        let oids = match well_formed(request.records) {
            Ok(oids) => oids,
            Err(why) => return Ok(CommitVerdict::Refused(why.to_string())),
        };
        if base < context.restored && !mutant!(CommitOverRestore) {
            milestones::conflict(request.commit_id, ConflictCause::Read);
            return Ok(conflict("an earlier state was restored since its base", context.restored));
        }
        if context.revived.is_some_and(|revived| !revived.is_disjoint(&oids)) {
            let why = "it uses an oid that a restore gives back to its former object";
            return Ok(CommitVerdict::Refused(why.into()));
        }
        let gone = gone(request, &oids, context)?;
        if !gone.is_empty() {
            milestones::conflict(request.commit_id, ConflictCause::Packed);
            let why = format!("uses {} objects that a pack removed", gone.len());
            return Ok(CommitVerdict::Conflict { why, dead: gone, changed_by: Seq(0) });
        }
        if let Some(verdict) = replay_log::read(|| self.changed(request, &oids)) {
            return Ok(verdict);
        }
        for (oid, _) in request.records {
            let why = match context.pool.check(request.session, *oid, context.exists) {
                OidOwnership::Existing | OidOwnership::Own | OidOwnership::Free => continue,
                OidOwnership::Foreign => format!("oid {oid} is held by another session"),
                OidOwnership::Surprise => format!("oid {oid} was never given out"),
            };
            return Ok(CommitVerdict::Refused(why));
        }
        Ok(CommitVerdict::Accept)
    }

    /// Checks for a conflict with changes since the base, or with changes that are not remembered any more.
    fn changed(
        &self,
        request: &CommitRequest<'_>,
        writes: &RoaringTreemap,
    ) -> Option<CommitVerdict> {
        let base = request.ahead.map_or(request.base, |ahead| ahead.max(request.base));
        if base < self.changes_after {
            milestones::conflict(request.commit_id, ConflictCause::TooOld);
            let after = self.changes_after;
            let why = format!("based on {base}, changes are remembered after {after}");
            return Some(conflict(&why, Seq(0)));
        }
        if let Some((seq, oid)) = self.stateless_changes.back().filter(|(seq, _)| *seq > base)
            && !mutant!(StatelessNotChecked)
        {
            milestones::conflict(request.commit_id, ConflictCause::Read);
            let why = format!("may have used stateless oid {oid}, changed by {seq}, after {base}");
            return Some(conflict(&why, *seq));
        }
        let from =
            if !mutant!(ChangesNotChecked) { self.first_after(base) } else { self.changes.len() };
        let may_have_read = |oid: Oid| {
            request.touched.is_some_and(|read| read.contains(oid.0)) && !mutant!(ReadsNotChecked)
        };
        for (seq, oids) in self.changes.range(from..) {
            work::records(oids.len());
            for oid in oids.iter() {
                let hit = if writes.contains(oid.0) {
                    milestones::conflict(request.commit_id, ConflictCause::Write);
                    "writes"
                } else if may_have_read(*oid) {
                    milestones::conflict(request.commit_id, ConflictCause::Read);
                    "may have read"
                } else {
                    continue;
                };
                let why = format!("{hit} oid {oid}, changed by {seq}, after {base}");
                return Some(conflict(&why, *seq));
            }
        }
        let has_later_commits = from < self.changes.len();
        (has_later_commits && request.touched.is_none()).then_some(CommitVerdict::SendTouched)
    }
}

fn conflict(why: &str, changed_by: Seq) -> CommitVerdict {
    CommitVerdict::Conflict { why: why.to_string(), dead: Vec::new(), changed_by }
}

/// The oids of the records, if all records are valid. The session's node has checked them already, but the master
/// trusts other nodes no more than clients.
fn well_formed(records: &[(Oid, Bytes)]) -> Result<RoaringTreemap, MalformedCommitError> {
    let mut oids = RoaringTreemap::new();
    work::records(records.len());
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
fn gone(
    request: &CommitRequest<'_>,
    writes: &RoaringTreemap,
    context: &CommitContext<'_>,
) -> Result<Vec<Oid>, CommitUndecidedError> {
    let CommitContext { pool, exists, dead, .. } = *context;
    let is_dead =
        |oid: Oid| dead.is_some_and(|dead| dead.contains(oid.0)) && !mutant!(DeadNotRefused);
    let session = request.session;
    let mut gone = RoaringTreemap::new();
    for (oid, record) in request.records {
        let is_removed =
            || pool.was_issued(*oid) && pool.check(session, *oid, exists) == OidOwnership::Surprise;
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
                && pool.leads_nowhere(session, to, exists)
                && !mutant!(RemovedNotRefused)
            {
                nowhere.insert(to.0);
            }
        }
        if !nowhere.is_empty() {
            // A file from stock Durus may have had this reference before. Then the client did not create it.
            if let Some(before) = (context.stored)(*oid)? {
                let before = shelf::refs(&before)
                    .map_err(|why| CommitUndecidedError::Stored { oid: *oid, why })?;
                before.for_each(|to| _ = nowhere.remove(to.0));
            }
            gone |= nowhere;
        }
    }
    Ok(gone.iter().map(Oid).collect())
}
