//! Commits that the master must delay before it checks them: until another session's reservation ends
//! (`durus::ReservationQueue`), until it is known which node answers them (`handover`), or until a large commit before
//! them is built (`large_commits`). Each of these delays is bounded. Also here: clients that wait for the first root of
//! an empty database.

use std::sync::Arc;

use roaring::RoaringTreemap;

use crate::delays::RESERVATION_MS;
use crate::durus::{ForwardedCommit, MasterAnswer, ReservationRequest, ReservationStatus};
use crate::node::handlers::role::Role;
use crate::node::handlers::role::serve::{RequestKey, send_answer, send_sign_of_life};
use crate::node::state::Context;
use crate::types::{Oid, Seq};

impl Role {
    /// A session asks for a reservation. `poll_held` grants it.
    pub(super) fn on_reserve(
        &mut self,
        asker: RequestKey,
        session: u64,
        touched: Option<RoaringTreemap>,
        hold_ms: u64,
        cx: &mut Context,
    ) {
        let Some(master) = self.master() else { return };
        let hold_ms = hold_ms.min(cx.setup.limits.reservation_ms_max()).max(RESERVATION_MS);
        let (request, session) = (asker.id, asker.session(session));
        let reservation = ReservationRequest { asker, request, session, hold_ms, touched };
        match master.reservations.ask(reservation, cx.now) {
            ReservationStatus::New => {}
            ReservationStatus::Waiting => send_sign_of_life(asker, cx),
            ReservationStatus::Granted => {
                send_answer(asker, MasterAnswer::Reserved(cx.file.tip().seq), cx)
            }
        }
    }

    /// Ends the reservation that the session requested before this request, since the session no longer needs it.
    pub fn release(&mut self, asker: &RequestKey, session: u64) {
        if let Some(master) = self.master() {
            master.reservations.end(asker.session(session), asker.id);
        }
    }

    /// Keeps the commit if it must be delayed. Otherwise returns it.
    pub fn unless_held(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) -> Option<Arc<ForwardedCommit>> {
        let (now, handing_over) = (cx.now, self.holds_for(cx).is_some());
        let Some(master) = self.master() else { return Some(commit) };
        let session = asker.session(commit.session);
        let exists = |oid| cx.file.shelf().contains(oid);
        let is_free = !handing_over && master.preparing.is_none();
        if is_free && !master.reservations.holds_back(session, &commit.records, &exists, now) {
            return Some(commit);
        }
        master.held_for_other_reason |= !is_free;
        master.held.push((asker, commit));
        None
    }

    /// Whether the commit of this request is delayed, or is being built.
    pub fn is_held(&self, asker: &RequestKey) -> bool {
        let Role::Master(master) = self else { return false };
        master.held.iter().any(|(held, _)| held == asker)
            || master.without_space.has(asker)
            || master.preparing.as_ref().is_some_and(|large| large.asker == *asker)
    }

    /// Answers clients that wait for the first root: with the committed seq if the root exists, or with 0 if the client
    /// may create the root.
    pub fn poll_first_root(&mut self, cx: &mut Context) {
        let (now, committed) = (cx.now, cx.file.committed());
        let has_root = cx.file.shelf().contains(Oid::ROOT);
        let Some(master) = self.master().filter(|master| master.open) else { return };
        let mut told = Vec::new();
        if has_root {
            told.extend(master.first_root.all().map(|asker| (asker, committed)));
        }
        master.first_root.set_holder(master.oids.owner(Oid::ROOT));
        while let Some(asker) = master.first_root.next(now) {
            told.push((asker, Seq(0)));
        }
        for (asker, seq) in told {
            send_answer(asker, MasterAnswer::Root(seq), cx);
        }
    }

    /// When the next client may be allowed to create the root, in microseconds of the monotonic clock.
    pub fn first_root_due_us(&self) -> Option<u64> {
        match self {
            Role::Master(master) => master.first_root.due_us(),
            _ => None,
        }
    }

    /// When the present reservation expires, in microseconds of the monotonic clock. None if there is no reservation,
    /// or if no commit or session waits for its end.
    pub fn reservation_due_us(&self) -> Option<u64> {
        let Role::Master(master) = self else { return None };
        let lapses = master.reservations.lapses_us();
        lapses.filter(|_| !master.held.is_empty() || master.reservations.anybody_waits())
    }
}

impl Role {
    /// Checks the delayed commits. Then grants the next session its reservation, and notifies its client of all these
    /// commits.
    pub fn poll_held(&mut self, cx: &mut Context) {
        if !self.poll_handover(cx) {
            return;
        }
        let now = cx.now;
        let Some(master) = self.master().filter(|master| master.preparing.is_none()) else {
            return;
        };
        let may_continue = std::mem::take(&mut master.held_for_other_reason);
        if master.reservations.is_taken(now) && !may_continue {
            return;
        }
        let mut held = std::mem::take(&mut master.held);
        // The next process of the node may have given the same oids to other sessions.
        held.retain(|(asker, _)| master.has_registered(asker));
        // The commit for which the others have waited goes first.
        let reserved = master.reservations.last_session();
        held.sort_by_key(|(asker, commit)| Some(asker.session(commit.session)) != reserved);
        for (asker, commit) in held {
            if let Err(why) = self.on_commit(asker, commit, cx) {
                slog::warn!(cx.log, "can't check a delayed commit"; "why" => why.why());
            }
        }
        let tip = cx.file.tip().seq;
        // One of the delayed commits may be large, and is being built now. If a reservation began now, that commit
        // would be delayed again, and built again after that.
        let Some(master) = self.master().filter(|master| master.preparing.is_none()) else {
            return;
        };
        if let Some(asker) = master.reservations.begin(now) {
            send_answer(asker, MasterAnswer::Reserved(tip), cx);
        }
    }
}
