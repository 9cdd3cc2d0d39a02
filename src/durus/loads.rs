//! Loads of one or many objects, in shares of work. The module `sessions` says how they are answered.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use super::close::{CloseReason, Limits};
use super::invalidations::ChangeLog;
use super::node::{SessionAction, Unread, View};
use super::session::{Bulk, OIDS_AT_ONCE, Reading, Session, Unanswered, Waiting};
use super::sessions::Sessions;
use super::wire;
use crate::milestones::{self, Conflict};
use crate::mutants::{self, Mutant};
use crate::types::{CommitId, ConnId, Now, Oid};
use crate::work;

/// Longer records are sent in a buffer of their own, not copied.
const COPY_BYTES_MAX: usize = 32 << 10;

impl Sessions {
    /// Loads one or more objects: as many as the share of work allows and as are in memory. The others follow in later
    /// shares.
    pub(super) fn load(
        &mut self,
        conn: ConnId,
        oids: Cow<'_, [Oid]>,
        now: Now,
        view: &dyn View,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if let Some(activity) = &mut self.activity {
            let Session { invalid, touched, .. } = session;
            activity.on_load(conn, &oids, |oid| invalid.contains(conn, *oid, touched, &self.log));
        }
        let loaded = load(session, &self.log, conn, &oids, &self.limits, view)?;
        let (done, waits_for_disk) = match loaded {
            Loaded::Answers(answers, done) => {
                self.outcomes.at(now).conflicts += u64::from(answers.has_conflict);
                answers.send(conn, out);
                (done, false)
            }
            Loaded::NotCached => (0, true),
            Loaded::Damaged => {
                self.wait_mended(conn, Unanswered::All(Reading::Bulk(oids.into_owned())), now);
                return Ok(());
            }
        };
        if done < oids.len() {
            let rest = oids[done..].iter().copied();
            let Session { invalid, touched, .. } = session;
            let changed = |oid: &Oid| invalid.contains(conn, *oid, touched, &self.log);
            let invalid = rest.filter(changed).map(|oid| oid.0).collect();
            let (as_of, generation) = (view.applied(), self.log.generation());
            let bulk = Bulk { oids: oids.into_owned(), done, as_of, generation, invalid };
            match waits_for_disk {
                true => self.wait_prefetch(conn, bulk, now, out),
                false => self.wait(conn, Waiting::Bulk(bulk), now),
            }
        }
        Ok(())
    }

    /// The next object is not in memory: asks for all objects that the next share may answer.
    fn wait_prefetch(&mut self, conn: ConnId, bulk: Bulk, now: Now, out: &mut Vec<SessionAction>) {
        let next = bulk.oids[bulk.done..].iter().take(OIDS_AT_ONCE);
        let oids = next.copied().filter(|oid| !bulk.invalid.contains(oid.0)).collect();
        out.push(SessionAction::Prefetch { conn, oids, as_of: bulk.as_of });
        self.wait(conn, Waiting::Prefetch(bulk), now);
    }

    /// Continues a load. Objects that have changed since it began are answered in their earlier state, and the client
    /// is told of the change at its next sync.
    pub(super) fn bulk_on(
        &mut self,
        conn: ConnId,
        mut bulk: Bulk,
        now: Now,
        view: &dyn View,
        out: &mut Vec<SessionAction>,
    ) -> Result<(), CloseReason> {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let log = &self.log;
        // After a switch to the next generation, earlier states are not available: objects that the pack removed are in
        // no file.
        let same_file = bulk.generation == log.generation();
        let (as_of, invalid) = (bulk.as_of, &bulk.invalid);
        let mut find = |session: &mut Session, oid: Oid| {
            if invalid.contains(oid.0) {
                return Ok(Err(wire::INVALID));
            }
            let Session { invalid, touched, .. } = session;
            let is_changed = invalid.contains(conn, oid, touched, log);
            if !is_changed || mutants::broken(Mutant::LoadedAsOfLater) {
                return Ok(view.load(oid)?.ok_or(wire::KEY_ERROR));
            }
            let before = if same_file { view.load_before(oid, as_of)? } else { None };
            Ok(before.map_or(Err(wire::INVALID), |found| found.ok_or(wire::KEY_ERROR)))
        };
        let rest = &bulk.oids[bulk.done..];
        self.in_bulk.remove(&(as_of, conn));
        match load_with(session, rest, &self.limits, &mut find)? {
            Loaded::Answers(answers, done) => {
                answers.send(conn, out);
                bulk.done += done;
                if bulk.done < bulk.oids.len() {
                    self.wait(conn, Waiting::Bulk(bulk), now);
                }
            }
            Loaded::NotCached => self.wait_prefetch(conn, bulk, now, out),
            Loaded::Damaged => self.wait_mended(conn, Unanswered::Rest(bulk), now),
        }
        Ok(())
    }
}

/// Answers to loads, in order.
#[derive(Default)]
struct Answers {
    pieces: Vec<Bytes>,
    /// The last piece, still being written.
    last: BytesMut,
    has_conflict: bool,
}

impl Answers {
    fn record(&mut self, record: Bytes) {
        wire::put_record_header(&mut self.last, &record);
        if record.len() <= COPY_BYTES_MAX {
            work::copied(record.len());
            self.last.extend_from_slice(&record);
        } else {
            self.end_piece();
            self.pieces.push(record);
        }
    }

    fn miss(&mut self, status: u8) {
        if status == wire::INVALID {
            milestones::conflict(CommitId::NONE, Conflict::StaleLoad);
            self.has_conflict = true;
        }
        self.last.extend_from_slice(&[status]);
    }

    fn end_piece(&mut self) {
        if !self.last.is_empty() {
            self.pieces.push(self.last.split().freeze());
        }
    }

    fn send(mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        self.end_piece();
        out.extend(self.pieces.into_iter().map(|bytes| SessionAction::Send { conn, bytes }));
    }
}

/// The result of one share of a load.
enum Loaded {
    /// The answers, and how many objects are done.
    Answers(Answers, usize),
    /// The first object is damaged on the disk.
    Damaged,
    /// The first object is not in memory.
    NotCached,
}

/// Loads objects up to the limits of a share. Objects that are not sent do not count as read.
fn load(
    session: &mut Session,
    log: &ChangeLog,
    conn: ConnId,
    oids: &[Oid],
    limits: &Limits,
    view: &dyn View,
) -> Result<Loaded, CloseReason> {
    let mut find = |session: &mut Session, oid: Oid| {
        let Session { invalid, touched, .. } = session;
        if invalid.contains(conn, oid, touched, log) && !mutants::broken(Mutant::ChangedIsLoaded) {
            return Ok(Err(wire::INVALID));
        }
        Ok(view.load(oid)?.ok_or(wire::KEY_ERROR))
    };
    load_with(session, oids, limits, &mut find)
}

/// A record, or the status to answer instead.
type Found = Result<Result<Bytes, u8>, Unread>;

fn load_with(
    session: &mut Session,
    oids: &[Oid],
    limits: &Limits,
    find: &mut dyn FnMut(&mut Session, Oid) -> Found,
) -> Result<Loaded, CloseReason> {
    let mut answers = Answers::default();
    for (done, oid) in oids.iter().enumerate() {
        let over = session.spent.is_all() || session.must_drain(limits);
        if done > 0 && over {
            return Ok(Loaded::Answers(answers, done));
        }
        session.spent.oids += 1;
        let found = match find(session, *oid) {
            Ok(found) => found,
            // The objects before this one are answered. This one is loaded again in the next share.
            Err(Unread::Damaged | Unread::NotCached) if done > 0 => {
                return Ok(Loaded::Answers(answers, done));
            }
            Err(Unread::Damaged) => return Ok(Loaded::Damaged),
            Err(Unread::NotCached) => return Ok(Loaded::NotCached),
            Err(Unread::Failed(why)) => return Err(CloseReason::Read(why)),
        };
        if found != Err(wire::INVALID) {
            session.touch(*oid);
        }
        let record = match found {
            Ok(record) => record,
            Err(status) => {
                session.answered(1);
                answers.miss(status);
                if session.stops_reading() {
                    break;
                }
                continue;
            }
        };
        session.answered(wire::RECORD_HEADER_BYTES + record.len());
        session.check_held(session.unsent, limits)?;
        answers.record(record);
    }
    Ok(Loaded::Answers(answers, oids.len()))
}
