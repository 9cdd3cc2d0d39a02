//! Loads of one or many objects, in shares of work. The module `sessions` says how they are answered.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use roaring::RoaringTreemap;

use super::close::CloseReason;
use super::limits::Limits;
use super::node::{CommittedStateView, ReadError, SessionAction};
use super::session::{
    BulkLoadProgress, CommandAwaitingSeq, CommandToRepeat, OIDS_AT_ONCE, Session, WaitState,
};
use super::sessions::Sessions;
use super::{read_ahead, wire};
use crate::milestones::{self, ConflictCause};
use crate::types::{CommitId, ConnId, Now, Oid};
use crate::work;

/// Longer records are sent in a buffer of their own, not copied.
const COPY_BYTES_MAX: usize = 32 << 10;
/// Greatest number of bytes that are preallocated for the buffer of an answer.
const RESERVED_BYTES_MAX: usize = 256 << 10;

impl Sessions {
    /// Loads one or more objects: as many as the share of work allows and as are in memory. The others follow in later
    /// shares.
    pub(super) fn load(
        &mut self,
        conn: ConnId,
        oids: Cow<'_, [Oid]>,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let snapshot = self.readable_snapshot(&self.sessions[&conn], now);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if let Some(activity) = &mut self.activity {
            let Session { invalid, touched, .. } = session;
            activity.on_load(conn, &oids, |oid| {
                snapshot.is_none() && invalid.contains(conn, *oid, touched, &self.log)
            });
        }
        let mut optional_bytes = read_ahead::limit_of(&oids);
        let log = &self.log;
        let mut find = |session: &mut Session, oid: Oid, answers: &mut LoadReplyBuffer| {
            let Session { invalid, touched, .. } = session;
            if invalid.contains(conn, oid, touched, log) && !mutant!(ChangedIsLoaded) {
                // The version of a snapshot is fetched for `continue_bulk`.
                return snapshot.map_or(Ok(Err(wire::INVALID)), |_| Err(ReadError::NotCached));
            }
            answers.load(session, oid, view)
        };
        let loaded = load_share(session, &oids, 0, &mut optional_bytes, &self.limits, &mut find)?;
        let (done, waits_for_disk) = match loaded {
            LoadBatchOutcome::Answers(answers, done) => {
                self.outcomes.at(now).conflicts += u64::from(answers.has_conflict);
                answers.send(conn, out);
                (done, false)
            }
            LoadBatchOutcome::NotCached => (0, true),
            LoadBatchOutcome::Damaged => {
                let command = CommandAwaitingSeq::Bulk(oids.into_owned());
                self.wait_for_repair(conn, CommandToRepeat::All(command), now);
                return Ok(());
            }
        };
        if done < oids.len() {
            let rest = oids[done..].iter().copied();
            let Session { invalid, touched, .. } = session;
            let changed = |oid: &Oid| invalid.contains(conn, *oid, touched, &self.log);
            let invalid = match snapshot {
                Some(_) => RoaringTreemap::new(),
                None => rest.filter(changed).map(|oid| oid.0).collect(),
            };
            let as_of = snapshot.unwrap_or(view.applied());
            let generation = self.log.generation();
            let oids = oids.into_owned();
            let bulk = BulkLoadProgress { oids, done, as_of, generation, invalid, optional_bytes };
            if waits_for_disk {
                self.wait_prefetch(conn, bulk, now, out)
            } else {
                self.wait(conn, WaitState::Bulk(bulk), now)
            }
        }
        Ok(())
    }

    /// Suspends a load whose next object is not in memory, and prefetches all objects that the next share may answer.
    fn wait_prefetch(
        &mut self,
        conn: ConnId,
        bulk: BulkLoadProgress,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let has_marker = bulk.optional_bytes.is_some();
        let end = bulk.oids.len() - usize::from(has_marker);
        let next = bulk.oids[bulk.done..end].iter().take(OIDS_AT_ONCE);
        let oids = next.copied().filter(|oid| !bulk.invalid.contains(oid.0)).collect();
        let are_optional = has_marker && bulk.done > 0;
        out.push(SessionAction::Prefetch { conn, oids, as_of: bulk.as_of, are_optional });
        self.wait(conn, WaitState::Prefetch(bulk), now);
    }

    /// Continues a load. Objects that have changed since it began are answered in their earlier state, and the client
    /// is told of the change at its next sync.
    pub(super) fn continue_bulk(
        &mut self,
        conn: ConnId,
        mut bulk: BulkLoadProgress,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let log = &self.log;
        // After a switch to the next generation, earlier states are not available: objects that the pack removed are in
        // no file.
        let same_file = bulk.generation == log.generation();
        let as_of = bulk.as_of;
        let invalid = &bulk.invalid;
        let mut find = |session: &mut Session, oid: Oid, answers: &mut LoadReplyBuffer| {
            if invalid.contains(oid.0) {
                return Ok(Err(wire::INVALID));
            }
            let Session { invalid, touched, .. } = session;
            let is_changed = invalid.contains(conn, oid, touched, log);
            if !is_changed || mutant!(LoadedAsOfLater) {
                return answers.load(session, oid, view);
            }
            let before = if same_file { view.load_before(oid, as_of)? } else { None };
            let Some(version) = before else { return Ok(Err(wire::INVALID)) };
            // After an idle time, the session keeps only the changes of objects that its client had then.
            session.invalid.add(&[oid]);
            if mutant!(EarlierVersionNotTold) {
                session.invalid.remove(conn, &RoaringTreemap::from([oid.0]), log);
            }
            Ok(answers.found(session, oid, version))
        };
        self.in_bulk.remove(&(as_of, conn));
        let optional_bytes = &mut bulk.optional_bytes;
        match load_share(session, &bulk.oids, bulk.done, optional_bytes, &self.limits, &mut find)? {
            LoadBatchOutcome::Answers(answers, done) => {
                answers.send(conn, out);
                bulk.done = done;
                if bulk.done < bulk.oids.len() {
                    self.wait(conn, WaitState::Bulk(bulk), now);
                }
            }
            LoadBatchOutcome::NotCached => self.wait_prefetch(conn, bulk, now, out),
            LoadBatchOutcome::Damaged => {
                self.wait_for_repair(conn, CommandToRepeat::Rest(bulk), now)
            }
        }
        Ok(())
    }
}

/// Answers to loads, in order.
#[derive(Default)]
struct LoadReplyBuffer {
    pieces: Vec<Bytes>,
    /// The last piece, still being written.
    last: BytesMut,
    has_conflict: bool,
    /// How many answers this share may still have, including the next one.
    left: usize,
    /// The next record is optional, and is skipped if it is longer than this.
    record_bytes_max: Option<usize>,
}

impl LoadReplyBuffer {
    /// Adds the visible record of an object.
    fn load(
        &mut self,
        session: &mut Session,
        oid: Oid,
        view: &dyn CommittedStateView,
    ) -> LoadResult {
        let mut kept = None;
        view.with_kept(oid, &mut |record| {
            kept = Some(self.admit(session, oid, record).map(|()| self.copy(record)));
        });
        match kept {
            Some(found) => Ok(found),
            None => Ok(self.found(session, oid, view.load(oid)?)),
        }
    }

    /// Refuses an optional record that is too long. For any other record, notes the references that the client gets.
    fn admit(&self, session: &mut Session, oid: Oid, record: &[u8]) -> Result<(), u8> {
        if self.record_bytes_max.is_some_and(|max| record.len() > max) {
            return Err(wire::SKIPPED);
        }
        session.note_references(oid, record);
        Ok(())
    }

    /// Adds the record if there is one, and returns its length.
    fn found(
        &mut self,
        session: &mut Session,
        oid: Oid,
        record: Option<Bytes>,
    ) -> Result<usize, u8> {
        let record = record.ok_or(wire::KEY_ERROR)?;
        self.admit(session, oid, &record)?;
        let len = record.len();
        if len <= COPY_BYTES_MAX {
            return Ok(self.copy(&record));
        }
        wire::put_record_header(&mut self.last, &record);
        self.end_piece();
        self.pieces.push(record);
        Ok(len)
    }

    fn copy(&mut self, record: &[u8]) -> usize {
        if self.last.capacity() == 0 {
            // Objects that are loaded together are often alike. A buffer that grows is copied several times.
            let each = wire::RECORD_HEADER_BYTES + record.len();
            self.last.reserve((each * self.left).min(RESERVED_BYTES_MAX));
        }
        wire::put_record_header(&mut self.last, record);
        work::copied(record.len());
        self.last.extend_from_slice(record);
        record.len()
    }

    fn miss(&mut self, session: &mut Session, status: u8) {
        session.answered(1);
        if status == wire::INVALID {
            milestones::conflict(CommitId::NONE, ConflictCause::StaleLoad);
            self.has_conflict = true;
        }
        self.last.extend_from_slice(&[status]);
    }

    fn end_piece(&mut self) {
        if !self.last.is_empty() {
            let piece = std::mem::take(&mut self.last);
            // Limits count the length of an answer, so it must not hold much more memory than that.
            let is_oversized = piece.capacity() > 2 * piece.len() + 64;
            let piece = if is_oversized { Bytes::copy_from_slice(&piece) } else { piece.freeze() };
            self.pieces.push(piece);
        }
    }

    fn send(mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        self.end_piece();
        out.extend(self.pieces.into_iter().map(|bytes| SessionAction::Send { conn, bytes }));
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
            answers.miss(session, wire::KEY_ERROR);
            break;
        }
        let over = session.spent.is_all() || session.must_drain(limits);
        if done > first && over {
            return Ok(LoadBatchOutcome::Answers(answers, done));
        }
        session.spent.oids += 1;
        answers.left = (oids.len() - done).min(OIDS_AT_ONCE);
        answers.record_bytes_max = if is_optional { *optional_bytes } else { None };
        let found = match find(session, *oid, &mut answers) {
            Ok(found) => found,
            Err(ReadError::Damaged | ReadError::Failed(_)) if is_optional => Err(wire::SKIPPED),
            // The objects before this one are answered. This one is loaded again in the next share.
            Err(ReadError::Damaged | ReadError::NotCached) if done > first => {
                return Ok(LoadBatchOutcome::Answers(answers, done));
            }
            Err(ReadError::Damaged) => return Ok(LoadBatchOutcome::Damaged),
            Err(ReadError::NotCached) => return Ok(LoadBatchOutcome::NotCached),
            Err(ReadError::Failed(why)) => return Err(CloseReason::Read(why)),
        };
        match found {
            Err(wire::SKIPPED) => {}
            Err(wire::INVALID) => {
                session.on_conflict(session.last_input);
                session.attempts.on_invalid_load(*oid, limits, session.last_input);
            }
            _ => session.touch(*oid),
        }
        match found {
            Ok(len) => {
                if is_optional && let Some(left) = optional_bytes {
                    *left -= len;
                }
                session.answered(wire::RECORD_HEADER_BYTES + len);
                session.check_held(session.unsent, limits)?;
            }
            Err(status) => {
                answers.miss(session, status);
                if status == wire::SKIPPED || session.is_stock_client() {
                    break;
                }
            }
        }
    }
    Ok(LoadBatchOutcome::Answers(answers, oids.len()))
}
