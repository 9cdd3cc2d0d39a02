//! Loads of one or many objects, in shares of work. The module `sessions` says how they are answered.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use roaring::RoaringTreemap;

use super::read_ahead;
use crate::durus::caches::positions::ClientPosition;
use crate::durus::limits::Limits;
use crate::durus::sessions::Sessions;
use crate::durus::sessions::close::CloseReason;
use crate::durus::sessions::node::{CommittedStateView, ReadError, SessionAction};
use crate::durus::sessions::session::{OIDS_PER_WORK_SHARE, Session};
use crate::durus::sessions::wait_state::{
    BulkLoadProgress, CommandAwaitingSeq, CommandToRepeat, WaitState,
};
use crate::durus::wire;
use crate::milestones::{self, ConflictCause};
use crate::types::{CommitId, ConnId, Now, Oid, Seq};
use crate::work;

/// Longer records are sent in a buffer of their own, not copied.
const COPIED_RECORD_BYTES_MAX: usize = 32 << 10;
/// Greatest number of bytes that are preallocated for the buffer of an answer.
const PREALLOCATED_REPLY_BYTES_MAX: usize = 256 << 10;

impl Sessions {
    /// Loads one or more objects: as many as the share of work allows and as are in memory. The others follow in later
    /// shares.
    pub(in crate::durus) fn load(
        &mut self,
        conn: ConnId,
        oids: Cow<'_, [Oid]>,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        if ClientPosition::asked_about(&oids).is_some() {
            // Its numbers are no oids, so none of them is invalid.
            let as_of = Some(view.visible_seq());
            let question = self.begin_bulk_load(conn, oids.into_owned(), 0, as_of, view);
            return self.continue_bulk_load(conn, question, now, view, out);
        }
        let snapshot = self.readable_snapshot_seq(&self.sessions[&conn], now);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.starvation.on_load(&oids, now);
        if let Some(activity) = &mut self.activity_counters {
            let Session { invalid, read_set, .. } = session;
            activity.on_load(conn, &oids, |oid| {
                snapshot.is_none()
                    && invalid.check_load_is_invalid(conn, *oid, read_set, &self.change_log)
            });
        }
        let mut read_ahead_bytes_left = read_ahead::read_ahead_byte_limit(&oids);
        let log = &self.change_log;
        let mut find = |session: &mut Session, oid: Oid, answers: &mut LoadReplyBuffer| {
            let Session { invalid, read_set, .. } = session;
            if invalid.check_load_is_invalid(conn, oid, read_set, log) && !mutant!(ChangedIsLoaded)
            {
                // The version of a snapshot is fetched for `continue_bulk_load`.
                return snapshot.map_or(Ok(Err(wire::INVALID)), |_| Err(ReadError::NotCached));
            }
            answers.append_visible_record(session, oid, view)
        };
        let loaded =
            load_share(session, &oids, 0, &mut read_ahead_bytes_left, &self.limits, &mut find)?;
        let done = match &loaded {
            LoadBatchOutcome::Answers(_, done) => *done,
            LoadBatchOutcome::NotCached | LoadBatchOutcome::Unconfirmed => 0,
            LoadBatchOutcome::Damaged => {
                let command = CommandAwaitingSeq::Bulk(oids.into_owned());
                self.set_wait_state(conn, WaitState::Repair(CommandToRepeat::All(command)), now);
                return Ok(());
            }
        };
        match loaded {
            LoadBatchOutcome::Answers(answers, _) if done == oids.len() => {
                self.send_load_answers(conn, answers, now, out)
            }
            loaded => {
                let bulk = self.begin_bulk_load(conn, oids.into_owned(), done, snapshot, view);
                let bulk = BulkLoadProgress { read_ahead_bytes_left, ..bulk };
                self.end_load_share(conn, bulk, loaded, now, out);
            }
        }
        Ok(())
    }

    /// Fixes the state as of which the objects after the first `done` are answered.
    fn begin_bulk_load(
        &mut self,
        conn: ConnId,
        oids: Vec<Oid>,
        done: usize,
        snapshot: Option<Seq>,
        view: &dyn CommittedStateView,
    ) -> BulkLoadProgress {
        let Session { invalid, read_set, .. } =
            self.sessions.get_mut(&conn).expect("an open session");
        let changed =
            |oid: &&Oid| invalid.check_load_is_invalid(conn, **oid, read_set, &self.change_log);
        let invalid_oids = match snapshot {
            Some(_) => RoaringTreemap::new(),
            None => oids[done..].iter().filter(changed).map(|oid| oid.0).collect(),
        };
        BulkLoadProgress {
            oids,
            answered_count: done,
            as_of_seq: snapshot.unwrap_or(view.visible_seq()),
            generation: self.change_log.generation(),
            invalid_oids,
            read_ahead_bytes_left: None,
        }
    }

    /// Sends the answers of a share, and lets the rest of the load wait for what it needs.
    fn end_load_share(
        &mut self,
        conn: ConnId,
        mut bulk: BulkLoadProgress,
        loaded: LoadBatchOutcome,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        match loaded {
            LoadBatchOutcome::Answers(answers, done) => {
                self.send_load_answers(conn, answers, now, out);
                bulk.answered_count = done;
                if bulk.answered_count < bulk.oids.len() {
                    self.set_wait_state(conn, WaitState::Bulk(bulk), now);
                }
            }
            LoadBatchOutcome::NotCached => self.prefetch_and_suspend_load(conn, bulk, now, out),
            LoadBatchOutcome::Damaged => {
                self.set_wait_state(conn, WaitState::Repair(CommandToRepeat::Rest(bulk)), now)
            }
            LoadBatchOutcome::Unconfirmed => {
                self.begin_sync(conn, CommandAwaitingSeq::RestOfLoad(Box::new(bulk)), now, out)
            }
        }
    }

    fn send_load_answers(
        &mut self,
        conn: ConnId,
        answers: LoadReplyBuffer,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        self.outcomes.current_period_mut(now).conflicts += u64::from(answers.has_conflict);
        if answers.has_failed {
            self.count_lost_snapshot(conn, now);
        }
        answers.send(conn, out);
    }

    /// Suspends a load whose next object is not in memory, and prefetches all objects that the next share may answer.
    fn prefetch_and_suspend_load(
        &mut self,
        conn: ConnId,
        bulk: BulkLoadProgress,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let has_marker = bulk.read_ahead_bytes_left.is_some();
        let end = bulk.oids.len() - usize::from(has_marker);
        let next = bulk.oids[bulk.answered_count..end].iter().take(OIDS_PER_WORK_SHARE);
        let oids = next.copied().filter(|oid| !bulk.invalid_oids.contains(oid.0)).collect();
        let are_optional = has_marker && bulk.answered_count > 0;
        out.push(SessionAction::Prefetch { conn, oids, as_of_seq: bulk.as_of_seq, are_optional });
        self.set_wait_state(conn, WaitState::Prefetch(bulk), now);
    }

    /// Continues a load. Objects that have changed since it began are answered in their earlier state, and the client
    /// is told of the change at its next sync.
    pub(in crate::durus) fn continue_bulk_load(
        &mut self,
        conn: ConnId,
        mut bulk: BulkLoadProgress,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if let Some(position) = ClientPosition::asked_about(&bulk.oids) {
            let loaded = answer_about_position(session, position, bulk.oids.len(), view)?;
            self.end_load_share(conn, bulk, loaded, now, out);
            return Ok(());
        }
        let log = &self.change_log;
        // After a switch to the next generation, earlier states are not available: objects that the pack removed are in
        // no file.
        let same_file = bulk.generation == log.generation();
        let as_of = bulk.as_of_seq;
        let invalid = &bulk.invalid_oids;
        let mut find = |session: &mut Session, oid: Oid, answers: &mut LoadReplyBuffer| {
            if invalid.contains(oid.0) {
                return Ok(Err(wire::INVALID));
            }
            let Session { invalid, read_set, .. } = session;
            let is_changed = invalid.check_load_is_invalid(conn, oid, read_set, log);
            if !is_changed || mutant!(LoadedAsOfLater) {
                return answers.append_visible_record(session, oid, view);
            }
            let before = if same_file { view.load_as_of_seq(oid, as_of)? } else { None };
            let Some(Some(version)) = before else {
                // An object that is newer than the snapshot is not missing, and the snapshot is not lost.
                session.is_snapshot_loss_counted |= before.is_some();
                return Ok(Err(wire::INVALID));
            };
            // After an idle time, the session keeps only the changes of objects that its client had then.
            session.invalid.mark_invalid(&[oid]);
            if mutant!(EarlierVersionNotTold) {
                session.invalid.mark_valid(conn, &RoaringTreemap::from([oid.0]), log);
            }
            Ok(answers.append_record_if_found(session, oid, Some(version)))
        };
        let first = bulk.answered_count;
        let optional_bytes = &mut bulk.read_ahead_bytes_left;
        let loaded =
            load_share(session, &bulk.oids, first, optional_bytes, &self.limits, &mut find)?;
        self.end_load_share(conn, bulk, loaded, now, out);
        Ok(())
    }
}

/// Gives the only answer to a question about a position, which consists of `oid_count` oids.
fn answer_about_position(
    session: &mut Session,
    position: ClientPosition,
    oid_count: usize,
    view: &dyn CommittedStateView,
) -> Result<LoadBatchOutcome, CloseReason> {
    let mut answers = LoadReplyBuffer::default();
    match view.load_removals_since(position) {
        Ok(Some(record)) => {
            session.count_sent_bytes(wire::RECORD_HEADER_BYTES + record.len());
            answers.append_record_uncopied(record);
        }
        Ok(None) => answers.append_error_status(session, wire::KEY_ERROR),
        Err(ReadError::Failed(why)) => return Err(CloseReason::Read(why)),
        Err(ReadError::NotCached | ReadError::Damaged) => return Ok(LoadBatchOutcome::NotCached),
    }
    Ok(LoadBatchOutcome::Answers(answers, oid_count))
}

/// Answers to loads, in order.
#[derive(Default)]
struct LoadReplyBuffer {
    finished_pieces: Vec<Bytes>,
    /// The last piece, still being written.
    open_piece: BytesMut,
    has_conflict: bool,
    /// The conflict is over an object that the client needs, and does not only read ahead.
    has_failed: bool,
    /// How many answers this share may still have, including the next one.
    remaining_answer_count: usize,
    /// The next record is optional, and is skipped if it is longer than this.
    optional_record_bytes_max: Option<usize>,
}

impl LoadReplyBuffer {
    /// Adds the visible record of an object.
    fn append_visible_record(
        &mut self,
        session: &mut Session,
        oid: Oid,
        view: &dyn CommittedStateView,
    ) -> LoadResult {
        let mut kept = None;
        view.with_cached_record(oid, &mut |record| {
            kept = Some(self.admit(session, oid, record).map(|()| self.append_record_copy(record)));
        });
        match kept {
            Some(found) => Ok(found),
            None => Ok(self.append_record_if_found(session, oid, view.load(oid)?)),
        }
    }

    /// Refuses an optional record that is too long. For any other record, notes the references that the client gets.
    fn admit(&self, session: &mut Session, oid: Oid, record: &[u8]) -> Result<(), u8> {
        if self.optional_record_bytes_max.is_some_and(|max| record.len() > max) {
            return Err(wire::READ_AHEAD_SKIPPED_STATUS);
        }
        session.record_referenced_oids(oid, record);
        Ok(())
    }

    /// Adds the record if there is one, and returns its length.
    fn append_record_if_found(
        &mut self,
        session: &mut Session,
        oid: Oid,
        record: Option<Bytes>,
    ) -> Result<usize, u8> {
        let record = record.ok_or(wire::KEY_ERROR)?;
        self.admit(session, oid, &record)?;
        let len = record.len();
        if len <= COPIED_RECORD_BYTES_MAX {
            return Ok(self.append_record_copy(&record));
        }
        self.append_record_uncopied(record);
        Ok(len)
    }

    fn append_record_uncopied(&mut self, record: Bytes) {
        wire::put_record_header(&mut self.open_piece, &record);
        self.end_piece();
        self.finished_pieces.push(record);
    }

    fn append_record_copy(&mut self, record: &[u8]) -> usize {
        if self.open_piece.capacity() == 0 {
            // Objects that are loaded together are often alike. A buffer that grows is copied several times.
            let each = wire::RECORD_HEADER_BYTES + record.len();
            self.open_piece
                .reserve((each * self.remaining_answer_count).min(PREALLOCATED_REPLY_BYTES_MAX));
        }
        wire::put_record_header(&mut self.open_piece, record);
        work::count_copied_bytes(record.len());
        self.open_piece.extend_from_slice(record);
        record.len()
    }

    fn append_error_status(&mut self, session: &mut Session, status: u8) {
        session.count_sent_bytes(1);
        if status == wire::INVALID {
            milestones::record_conflict(CommitId::NONE, ConflictCause::StaleLoad);
            self.has_conflict = true;
        }
        self.open_piece.extend_from_slice(&[status]);
    }

    fn end_piece(&mut self) {
        if !self.open_piece.is_empty() {
            let piece = std::mem::take(&mut self.open_piece);
            // Limits count the length of an answer, so it must not hold much more memory than that.
            let is_oversized = piece.capacity() > 2 * piece.len() + 64;
            let piece = if is_oversized { Bytes::copy_from_slice(&piece) } else { piece.freeze() };
            self.finished_pieces.push(piece);
        }
    }

    fn send(mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        self.end_piece();
        let pieces = self.finished_pieces.into_iter();
        out.extend(pieces.map(|bytes| SessionAction::Send { conn, bytes }));
    }
}

/// The result of one share of a load.
enum LoadBatchOutcome {
    /// The answers, and how many objects of the whole load are done.
    Answers(LoadReplyBuffer, usize),
    /// The first object is damaged on the disk.
    Damaged,
    /// The first object is not in memory.
    NotCached,
    /// The first object is missing here, but this node may not have its commit yet.
    Unconfirmed,
}

/// The length of the record that was added to the answers, or the status to answer instead.
type LoadResult = Result<Result<usize, u8>, ReadError>;

/// Loads the objects from the index `first` on, up to the limits of a share. Objects that are not sent do not count as
/// read. `optional_bytes` is as in `BulkLoadProgress`.
fn load_share(
    session: &mut Session,
    oids: &[Oid],
    first: usize,
    optional_bytes: &mut Option<usize>,
    limits: &Limits,
    find: &mut impl FnMut(&mut Session, Oid, &mut LoadReplyBuffer) -> LoadResult,
) -> Result<LoadBatchOutcome, CloseReason> {
    let mut answers = LoadReplyBuffer::default();
    for (done, oid) in oids.iter().enumerate().skip(first) {
        let is_optional = optional_bytes.is_some() && done > 0;
        if is_optional && done + 1 == oids.len() {
            // This is the limit marker.
            answers.append_error_status(session, wire::KEY_ERROR);
            break;
        }
        let over = session.work_budget_used.is_exhausted() || session.must_pause_for_output(limits);
        if done > first && over {
            return Ok(LoadBatchOutcome::Answers(answers, done));
        }
        session.work_budget_used.oids += 1;
        answers.remaining_answer_count = (oids.len() - done).min(OIDS_PER_WORK_SHARE);
        answers.optional_record_bytes_max = if is_optional { *optional_bytes } else { None };
        let may_be_missing =
            is_optional || session.is_command_confirmed || mutant!(MissingUnconfirmed);
        let found = match find(session, *oid, &mut answers) {
            Ok(Err(wire::KEY_ERROR)) if !may_be_missing && done > first => {
                return Ok(LoadBatchOutcome::Answers(answers, done));
            }
            Ok(Err(wire::KEY_ERROR)) if !may_be_missing => {
                return Ok(LoadBatchOutcome::Unconfirmed);
            }
            Ok(found) => found,
            Err(ReadError::Damaged | ReadError::Failed(_)) if is_optional => {
                Err(wire::READ_AHEAD_SKIPPED_STATUS)
            }
            // The objects before this one are answered. This one is loaded again in the next share.
            Err(ReadError::Damaged | ReadError::NotCached) if done > first => {
                return Ok(LoadBatchOutcome::Answers(answers, done));
            }
            Err(ReadError::Damaged) => return Ok(LoadBatchOutcome::Damaged),
            Err(ReadError::NotCached) => return Ok(LoadBatchOutcome::NotCached),
            Err(ReadError::Failed(why)) => return Err(CloseReason::Read(why)),
        };
        match found {
            Err(wire::READ_AHEAD_SKIPPED_STATUS) => {}
            Err(wire::INVALID) => {
                session.on_conflict(session.last_activity_time);
                // A client that needs an object which it has only read ahead loads it again.
                if !is_optional {
                    answers.has_failed = true;
                    session.starvation.on_invalid_load(*oid, limits, session.last_activity_time);
                }
            }
            _ => session.add_to_read_set(*oid),
        }
        match found {
            Ok(len) => {
                if is_optional && let Some(left) = optional_bytes {
                    *left -= len;
                }
                session.count_sent_bytes(wire::RECORD_HEADER_BYTES + len);
                session.check_memory_limit(session.undelivered_bytes, limits)?;
            }
            Err(status) => {
                answers.append_error_status(session, status);
                if status == wire::READ_AHEAD_SKIPPED_STATUS || session.is_stock_client() {
                    break;
                }
            }
        }
    }
    Ok(LoadBatchOutcome::Answers(answers, oids.len()))
}
