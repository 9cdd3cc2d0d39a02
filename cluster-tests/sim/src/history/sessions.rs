//! Rules about what one session saw: only committed states, never an older one, one state between two syncs, and a
//! notice of every change.
//!
//! A client keeps what it has loaded, computed or stored until it is told of a change. At every sync, all that it keeps
//! counts as if it were loaded again. So at any time the session must see a single state of the order. That state
//! includes the newest transaction of which the client has something. It precedes the first change to anything that the
//! client has. And it is not before the session's **floor**, which is raised by what the session has already seen, and
//! by what had been acknowledged to any client before the last sync.

use std::collections::BTreeMap;

use super::order::{CommitOrder, SentCommits};
use super::{
    Commit, Event, HistoryStats, LocalReads, Oid, Outcome, Rule, Session, SessionEventKind, Tag,
    Time, Violation, broken, tag_text,
};

/// After a conflict in a load, a stock client syncs once by itself. Its application then aborts, and may do so again
/// before the next transaction.
const STRICT_SYNCS_AFTER_CONFLICT: u32 = 3;

/// For each point in time, the newest seq that had been acknowledged to a client.
pub(super) struct Acknowledgements {
    anywhere: Timeline,
    /// For each proxy with local reads.
    by_proxy: BTreeMap<usize, Timeline>,
}

/// Pairs of an answer's time and the newest seq that was acknowledged by then, sorted.
struct Timeline(Vec<(Time, u64)>);

impl Timeline {
    fn new<'a>(sessions: impl Iterator<Item = &'a Session>, past: &CommitOrder) -> Timeline {
        let acknowledged = |event: &Event| match &event.what {
            SessionEventKind::Commit(commit) if commit.outcome == Outcome::Acknowledged => {
                Some((event.answered, *past.seqs.get(&commit.tag)?))
            }
            _ => None,
        };
        let mut by_time =
            Vec::from_iter(sessions.flat_map(|session| &session.events).filter_map(acknowledged));
        by_time.sort_unstable();
        let mut newest = 0;
        for (_, seq) in &mut by_time {
            newest = newest.max(*seq);
            *seq = newest;
        }
        Timeline(by_time)
    }

    fn before(&self, time: Time) -> u64 {
        let upto = self.0.partition_point(|(answered, _)| *answered < time);
        upto.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}

impl Acknowledgements {
    pub fn new(sessions: &[Session], past: &CommitOrder) -> Acknowledgements {
        let proxy_of = |session: &Session| session.local_reads.map(|reads| reads.proxy);
        let mut by_proxy = BTreeMap::new();
        for proxy in sessions.iter().filter_map(proxy_of) {
            let own = sessions.iter().filter(|session| proxy_of(session) == Some(proxy));
            by_proxy.entry(proxy).or_insert_with(|| Timeline::new(own, past));
        }
        Acknowledgements { anywhere: Timeline::new(sessions.iter(), past), by_proxy }
    }

    /// The seq that a sync must see if it was sent at this time.
    fn before(&self, time: Time, local_reads: Option<LocalReads>) -> u64 {
        let Some(LocalReads { proxy, max_staleness }) = local_reads else {
            return self.anywhere.before(time);
        };
        self.anywhere
            .before(time.saturating_sub(max_staleness))
            .max(self.by_proxy[&proxy].before(time))
    }
}

struct SessionChecker<'a> {
    session: &'a Session,
    past: &'a CommitOrder,
    /// The objects that the client may have in its cache, and the seq of each.
    held: BTreeMap<Oid, u64>,
    /// The lowest seq that the session may see.
    floor: u64,
    /// The newest seq in the client's cache.
    newest: u64,
    /// The first seq that changed an object in the client's cache, and that object's oid.
    below: (u64, Oid),
}

pub(super) fn check(
    session: &Session,
    sent: &SentCommits<'_>,
    past: &CommitOrder,
    acknowledged: &Acknowledgements,
    judged: &mut HistoryStats,
) -> Result<(), Violation> {
    let mut view = SessionChecker {
        session,
        past,
        held: BTreeMap::new(),
        // A new session sees everything that was acknowledged before.
        floor: session.events.first().map_or(0, |first| acknowledged.before(first.asked, None)),
        newest: 0,
        below: (u64::MAX, 0),
    };
    let mut strict_syncs: u32 = 1;
    for event in &session.events {
        let is_conflict = match &event.what {
            SessionEventKind::Invalid { .. } => true,
            SessionEventKind::Commit(commit) => {
                matches!(commit.outcome, Outcome::Conflict | Outcome::GivenUp)
            }
            _ => false,
        };
        if is_conflict {
            strict_syncs = STRICT_SYNCS_AFTER_CONFLICT;
        }
        match &event.what {
            SessionEventKind::Synced { invalid } => {
                judged.syncs += 1;
                view.told(invalid);
                let local_reads = session.local_reads.filter(|_| strict_syncs == 0);
                view.floor = view.floor.max(acknowledged.before(event.asked, local_reads));
                strict_syncs = strict_syncs.saturating_sub(1);
                view.looks_again("after a sync")?;
                view.holds_nothing_taken()?;
            }
            SessionEventKind::Begun { invalid } => {
                view.told(invalid);
                view.looks_again("after C")?;
            }
            SessionEventKind::Loaded { oid, tag } => {
                judged.loads += 1;
                view.loaded(*oid, *tag, event, sent)?;
            }
            SessionEventKind::Computed { oid, tag } => {
                view.loaded(*oid, Some(*tag), event, sent)?
            }
            SessionEventKind::Invalid { .. } => judged.invalid_loads += 1,
            SessionEventKind::Missing { oid } => {
                judged.missing_loads += 1;
                view.missing(*oid, acknowledged.before(event.asked, None))?;
            }
            SessionEventKind::Commit(commit)
                if matches!(commit.outcome, Outcome::Acknowledged | Outcome::Alone) =>
            {
                // Nothing in the client's cache may have changed unnoticed before its own transaction.
                let Some(&seq) = past.seqs.get(&commit.tag) else {
                    let (name, tag) = (&session.name, tag_text(&commit.tag));
                    let what = format!(
                        "{name} continued after its acknowledged transaction {tag} was lost"
                    );
                    return broken(Rule::SessionMonotone, what);
                };
                view.held.extend(commit.writes.iter().map(|oid| (*oid, seq)));
                view.floor = view.floor.max(seq);
                view.looks_again("after its commit")?;
            }
            SessionEventKind::Commit(commit) if commit.outcome == Outcome::Conflict => {
                judged.needless_conflicts += u64::from(is_needless(commit, event, sent, past));
            }
            SessionEventKind::Commit(_) => {}
        }
    }
    Ok(())
}

/// Whether a conflict was needless: no transaction sent before the answer changed what the refused commit had read.
fn is_needless(commit: &Commit, event: &Event, sent: &SentCommits<'_>, past: &CommitOrder) -> bool {
    commit.reads.iter().all(|(oid, tag)| {
        let next = past.stored(*oid, Some(*tag)).and_then(|seq| past.next_writer(*oid, seq));
        next.is_none_or(|tag| sent.by_tag.get(&tag).is_none_or(|one| one.asked > event.answered))
    })
}

impl SessionChecker<'_> {
    fn told(&mut self, invalid: &[Oid]) {
        for oid in invalid {
            self.held.remove(oid);
        }
    }

    /// Finds the earliest state that fits the cache, if there is one. After a restore, the same version of an object
    /// can have been stored at several seqs.
    fn find_state(&mut self) {
        loop {
            (self.newest, self.below) = (0, (u64::MAX, 0));
            for (oid, seq) in &self.held {
                self.newest = self.newest.max(*seq);
                self.below = self.below.min((self.past.changed_after(*oid, *seq), *oid));
            }
            let (below, oid) = self.below;
            if below > self.newest.max(self.floor) {
                return;
            }
            let Some(again) = self.past.stored_again(oid, self.held[&oid]) else { return };
            self.held.insert(oid, again);
        }
    }

    /// Checks the cache as if the client loaded all of it again.
    fn looks_again(&mut self, when: &str) -> Result<(), Violation> {
        self.find_state();
        let (below, oid) = self.below;
        if below <= self.floor || below <= self.newest {
            let (name, newest) = (&self.session.name, self.newest.max(self.floor));
            let what = format!(
                "{name}, {when}, sees seq {newest} but was not told that oid {oid} changed at seq {below}"
            );
            return broken(Rule::ToldOfChanges, what);
        }
        Ok(())
    }

    /// Checks that the client was told of every object that a pack has removed, as stock Durus tells it.
    fn holds_nothing_taken(&self) -> Result<(), Violation> {
        let sees = self.newest.max(self.floor);
        for (oid, seq) in &self.held {
            if let Some(switch) = self.past.taken_after(*oid, *seq)
                && switch <= sees
                && self.past.stored_again(*oid, *seq).is_none()
            {
                let name = &self.session.name;
                let what = format!(
                    "{name}, after a sync, sees seq {sees} but was not told that a pack removed oid {oid} at seq \
                     {switch}"
                );
                return broken(Rule::ToldOfTaken, what);
            }
        }
        Ok(())
    }

    fn loaded(
        &mut self,
        oid: Oid,
        tag: Option<Tag>,
        event: &Event,
        sent: &SentCommits<'_>,
    ) -> Result<(), Violation> {
        let name = &self.session.name;
        let text = tag.map_or("no client".into(), |tag| tag_text(&tag));
        let Some(mut seq) = self.past.stored(oid, tag) else {
            let what =
                format!("{name} saw oid {oid} as stored by {text}, which is not in the history");
            return broken(Rule::ReadIsCommittedPrefix, what);
        };
        if let Some(one) = tag.and_then(|tag| sent.by_tag.get(&tag))
            && one.asked > event.answered
        {
            let what = format!("{name} saw oid {oid} as stored by {text} before that was sent");
            return broken(Rule::ReadFromFuture, what);
        }
        let is_over = |seq| {
            let taken = self.past.taken_after(oid, seq).unwrap_or(u64::MAX);
            self.past.changed_after(oid, seq).min(taken) <= self.floor
        };
        while is_over(seq)
            && let Some(again) = self.past.stored_again(oid, seq)
        {
            seq = again;
        }
        let changed = self.past.changed_after(oid, seq);
        if changed <= self.floor {
            let what = format!(
                "{name} saw oid {oid} as of seq {seq}, which changed at seq {changed}, but must see at least seq {}",
                self.floor
            );
            return broken(Rule::SessionMonotone, what);
        }
        self.held.insert(oid, seq);
        self.newest = self.newest.max(seq);
        self.below = self.below.min((changed, oid));
        if self.newest >= self.below.0 {
            self.find_state();
        }
        let (below, other) = self.below;
        if self.newest >= below {
            let what = format!(
                "{name} has seen seq {} and, without a sync in between, oid {other} as it was before seq {below}",
                self.newest
            );
            return broken(Rule::Snapshot, what);
        }
        // From now on the session must not see an older state.
        self.floor = self.floor.max(seq);
        Ok(())
    }

    /// `acknowledged`: the newest seq that any client was told of before the load.
    fn missing(&mut self, oid: Oid, acknowledged: u64) -> Result<(), Violation> {
        let floor = self.floor.max(acknowledged);
        if self.past.always_there(oid, floor) {
            let name = &self.session.name;
            let what =
                format!("{name} found no oid {oid}, which exists since seq {floor} or earlier");
            return broken(Rule::NotMissing, what);
        }
        Ok(())
    }
}
