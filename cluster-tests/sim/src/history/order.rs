//! Rules about the committed order: every stored transaction was sent, is stored once, follows what its client had
//! read, and survives packs.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Commit, History, HistoryStats, NEVER, ObjectVersionStamp, Oid, Outcome, Rule, Session,
    SessionEventKind, Step, Tag, Time, Violation, broken, tag_text,
};
use crate::parse::Object;

/// Every transaction that a client has sent or aborted, by its tag.
pub(super) struct SentCommits<'a> {
    pub by_tag: BTreeMap<Tag, SentCommit<'a>>,
}

pub(super) struct SentCommit<'a> {
    pub commit: &'a Commit,
    pub asked: Time,
    pub answered: Time,
}

impl<'a> SentCommits<'a> {
    pub fn collect(sessions: &'a [Session]) -> Result<SentCommits<'a>, Violation> {
        let mut by_tag = BTreeMap::new();
        for event in sessions.iter().flat_map(|session| &session.events) {
            let SessionEventKind::Commit(commit) = &event.what else { continue };
            let answered = match commit.outcome {
                Outcome::Unknown | Outcome::Alone => NEVER,
                _ => event.answered,
            };
            let one = SentCommit { commit, asked: event.asked, answered };
            if by_tag.insert(commit.tag, one).is_some() {
                return broken(
                    Rule::ExactlyOnce,
                    format!("two transactions of clients have the tag {}", tag_text(&commit.tag)),
                );
            }
        }
        Ok(SentCommits { by_tag })
    }
}

/// The state of an object from some seq on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// Stored by the transaction with this tag. `None` if it existed before all clients, or has no mark.
    Stored(Option<Tag>),
    /// Removed by a pack.
    Dropped,
}

/// The committed order, indexed by transaction and by object.
#[derive(Default)]
pub(super) struct CommitOrder {
    pub seqs: BTreeMap<Tag, u64>,
    objects: BTreeMap<Oid, Vec<(u64, State)>>,
    /// For each object that packs removed: the cut of the pack, and the first seq that only the new generation has.
    taken: BTreeMap<Oid, Vec<(u64, u64)>>,
}

impl CommitOrder {
    /// The seq at which the object was stored with this tag.
    pub fn stored(&self, oid: Oid, tag: Option<Tag>) -> Option<u64> {
        let versions = self.objects.get(&oid)?;
        let wanted = State::Stored(tag);
        versions.iter().find(|(_, state)| *state == wanted).map(|(seq, _)| *seq)
    }

    /// The next seq at which a restore has brought back the version that was stored at `seq`.
    pub fn stored_again(&self, oid: Oid, seq: u64) -> Option<u64> {
        let mut versions = self.objects.get(&oid)?.iter();
        let (_, state) = versions.find(|(at, state)| *at == seq && *state != State::Dropped)?;
        versions.find(|(at, again)| *at > seq && again == state).map(|(at, _)| *at)
    }

    /// The next seq after `seq` at which the object was stored, or `u64::MAX`.
    pub fn changed_after(&self, oid: Oid, seq: u64) -> u64 {
        let Some(versions) = self.objects.get(&oid) else { return u64::MAX };
        let from = versions.partition_point(|(at, _)| *at <= seq);
        let stored = |(_, state): &&(u64, State)| matches!(state, State::Stored(_));
        versions[from..].iter().find(stored).map_or(u64::MAX, |(at, _)| *at)
    }

    /// The transaction that stored the object next after `seq`.
    pub fn next_writer(&self, oid: Oid, seq: u64) -> Option<Tag> {
        let versions = self.objects.get(&oid)?;
        let from = versions.partition_point(|(at, _)| *at <= seq);
        versions[from..].iter().find_map(|(_, state)| match state {
            State::Stored(tag) => *tag,
            State::Dropped => None,
        })
    }

    /// Whether the object existed at `seq` and was never removed by a pack.
    pub fn always_there(&self, oid: Oid, seq: u64) -> bool {
        self.objects.get(&oid).is_some_and(|versions| {
            versions[0].0 <= seq && versions.iter().all(|(_, state)| *state != State::Dropped)
        })
    }

    /// The first seq at which the object that existed at `seq` is gone because a pack removed it.
    pub fn taken_after(&self, oid: Oid, seq: u64) -> Option<u64> {
        let packs = self.taken.get(&oid)?;
        packs.iter().find(|(cut, _)| *cut >= seq).map(|(_, switch)| *switch)
    }

    fn note(&mut self, oid: Oid, seq: u64, state: State) {
        self.objects.entry(oid).or_default().push((seq, state));
    }
}

/// Goes through the order once, and checks each step against the state before it.
pub(super) fn walk(
    history: &History<'_>,
    sent: &SentCommits<'_>,
    judged: &mut HistoryStats,
) -> Result<CommitOrder, Violation> {
    let mut walk = CommitOrderChecker {
        history,
        sent,
        past: CommitOrder::default(),
        now: history.initial.iter().map(|(oid, object)| (*oid, object)).collect(),
        last_seq: 0,
        last_sent: None,
    };
    for (oid, object) in &history.initial {
        let tag = (history.mark)(&object.data).map(|mark| mark.tag);
        walk.past.note(*oid, 0, State::Stored(tag));
    }
    let wanted = history
        .order
        .iter()
        .filter_map(|step| if let Step::Restore { of, .. } = step { Some(*of) } else { None });
    let mut states: BTreeMap<u64, BTreeMap<Oid, &Object>> =
        wanted.map(|of| (of, BTreeMap::new())).collect();
    for step in &history.order {
        match *step {
            Step::Restore { base, of } => walk.restore(base, of, &states[&of])?,
            Step::Transaction { seq, objects } => {
                walk.transaction(seq, objects)?;
                judged.transactions += 1;
                if let Some(state) = states.get_mut(&seq) {
                    *state = walk
                        .reachable()
                        .into_iter()
                        .filter_map(|oid| Some((oid, *walk.now.get(&oid)?)))
                        .collect();
                }
            }
            Step::Pack { generation, base, switch } => {
                walk.pack(generation, base, switch)?;
                judged.packs += 1;
            }
        }
    }
    walk.is_closed()?;
    Ok(walk.past)
}

struct CommitOrderChecker<'a> {
    history: &'a History<'a>,
    sent: &'a SentCommits<'a>,
    past: CommitOrder,
    now: BTreeMap<Oid, &'a Object>,
    last_seq: u64,
    /// Of the transactions walked so far, the one that was sent last, and when.
    last_sent: Option<(Time, Tag)>,
}

impl<'a> CommitOrderChecker<'a> {
    fn transaction(&mut self, seq: u64, objects: &'a [(Oid, Object)]) -> Result<(), Violation> {
        if seq <= self.last_seq {
            return broken(Rule::OneOrder, format!("seq {seq} follows seq {}", self.last_seq));
        }
        self.last_seq = seq;
        if objects.is_empty() {
            return Ok(());
        }
        let marks: Vec<Option<ObjectVersionStamp>> =
            objects.iter().map(|(_, object)| (self.history.mark)(&object.data)).collect();
        let tags: BTreeSet<Tag> = marks.iter().flatten().map(|mark| mark.tag).collect();
        let Some(tag) = tags.first().copied().filter(|_| tags.len() == 1) else {
            let tags: Vec<String> = tags.iter().map(tag_text).collect();
            return broken(
                Rule::AsSent,
                format!("seq {seq} does not belong to exactly one transaction: {tags:?}"),
            );
        };
        self.is_as_sent(seq, &tag, objects)?;
        self.reads_hold(seq, &tag)?;
        self.counts_go_up(seq, &tag, objects, &marks)?;
        for ((oid, object), mark) in objects.iter().zip(marks) {
            self.now.insert(*oid, object);
            self.past.note(*oid, seq, State::Stored(mark.map(|mark| mark.tag)));
        }
        Ok(())
    }

    fn is_as_sent(
        &mut self,
        seq: u64,
        tag: &Tag,
        objects: &[(Oid, Object)],
    ) -> Result<(), Violation> {
        let text = tag_text(tag);
        if let Some(other) = self.past.seqs.insert(*tag, seq) {
            return broken(Rule::ExactlyOnce, format!("{text} at seq {other} and at seq {seq}"));
        }
        let Some(one) = self.sent.by_tag.get(tag) else {
            return broken(Rule::AsSent, format!("{text} at seq {seq} was never sent"));
        };
        let stored: BTreeSet<Oid> = objects.iter().map(|(oid, _)| *oid).collect();
        let wrote: BTreeSet<Oid> = one.commit.writes.iter().copied().collect();
        if stored != wrote {
            let what = format!("{text} wrote {wrote:?}, but seq {seq} stores {stored:?}");
            return broken(Rule::AsSent, what);
        }
        if let Some((asked, later)) = self.last_sent
            && one.answered < asked
        {
            let later = tag_text(&later);
            let what = format!(
                "{text} was acknowledged before {later} was sent, but comes after it at seq {seq}"
            );
            return broken(Rule::RealTime, what);
        }
        self.last_sent = self.last_sent.max(Some((one.asked, *tag)));
        Ok(())
    }

    /// Checks that everything which the transaction had read was unchanged when it was stored.
    fn reads_hold(&self, seq: u64, tag: &Tag) -> Result<(), Violation> {
        for (oid, read) in &self.sent.by_tag[tag].commit.reads {
            // Nobody has changed an object that a pack removed. Nothing that is kept refers to it, and transactions
            // that store it or refer to it are refused. So having read it does no harm.
            let Some(object) = self.now.get(oid) else { continue };
            let there = (self.history.mark)(&object.data).map(|mark| mark.tag);
            if there != Some(*read) {
                let there = there.map_or("no client".into(), |tag| tag_text(&tag));
                let (text, read) = (tag_text(tag), tag_text(read));
                let what = format!(
                    "{text} at seq {seq} had read oid {oid} as stored by {read}, but {there} has stored it since"
                );
                return broken(Rule::StaleRead, what);
            }
        }
        Ok(())
    }

    fn counts_go_up(
        &self,
        seq: u64,
        tag: &Tag,
        objects: &[(Oid, Object)],
        marks: &[Option<ObjectVersionStamp>],
    ) -> Result<(), Violation> {
        for ((oid, _), mark) in objects.iter().zip(marks) {
            let before = self.now.get(oid).and_then(|object| (self.history.mark)(&object.data));
            let (before, is) =
                (before.map_or(0, |mark| mark.count), mark.map_or(0, |mark| mark.count));
            if before > 0 && is > 0 && is != before + 1 {
                let text = tag_text(tag);
                let what = format!("oid {oid} goes from {before} to {is} at seq {seq} by {text}");
                return broken(Rule::LostUpdate, what);
            }
        }
        Ok(())
    }

    /// Checks that a base has everything that the root reaches, unchanged, and nothing else that differs. Notes what
    /// the pack removed.
    fn pack(
        &mut self,
        generation: u64,
        base: &'a BTreeMap<Oid, Object>,
        switch: Option<u64>,
    ) -> Result<(), Violation> {
        let seq = self.last_seq;
        for oid in self.reachable() {
            if let Some(object) = self.now.get(&oid)
                && base.get(&oid) != Some(*object)
            {
                let what = format!(
                    "generation {generation}, cut after seq {seq}, lacks or changes oid {oid}"
                );
                return broken(Rule::GenerationEquivalent, what);
            }
        }
        for (oid, object) in base {
            if self.now.get(oid) != Some(&object) {
                let what =
                    format!("generation {generation}, cut after seq {seq}, has another oid {oid}");
                return broken(Rule::GenerationEquivalent, what);
            }
        }
        let now = std::mem::take(&mut self.now);
        for oid in now.keys().filter(|oid| !base.contains_key(oid)) {
            self.past.note(*oid, seq, State::Dropped);
            if let Some(switch) = switch {
                self.past.taken.entry(*oid).or_default().push((seq, switch));
            }
        }
        self.now = base.iter().map(|(oid, object)| (*oid, object)).collect();
        Ok(())
    }

    /// Checks the base against the earlier state. The changes count as those of the next transaction, which has no
    /// objects.
    fn restore(
        &mut self,
        base: &'a BTreeMap<Oid, Object>,
        of: u64,
        then: &BTreeMap<Oid, &Object>,
    ) -> Result<(), Violation> {
        let (before, seq) = (self.last_seq, self.last_seq + 1);
        if !base.iter().eq(then.iter().map(|(oid, object)| (oid, *object))) {
            return broken(
                Rule::RestoredAsAsked,
                format!("the state after seq {before} is not that after seq {of}"),
            );
        }
        let now = std::mem::replace(
            &mut self.now,
            base.iter().map(|(oid, object)| (*oid, object)).collect(),
        );
        for oid in now.keys().filter(|oid| !base.contains_key(oid)) {
            self.past.note(*oid, seq, State::Dropped);
            self.past.taken.entry(*oid).or_default().push((before, seq));
        }
        for (oid, object) in base.iter().filter(|(oid, object)| now.get(oid) != Some(object)) {
            self.past.note(
                *oid,
                seq,
                State::Stored((self.history.mark)(&object.data).map(|mark| mark.tag)),
            );
        }
        Ok(())
    }

    fn reachable(&self) -> BTreeSet<Oid> {
        let mut seen = BTreeSet::new();
        let mut todo = vec![0];
        while let Some(oid) = todo.pop() {
            if seen.insert(oid)
                && let Some(object) = self.now.get(&oid)
            {
                todo.extend(&object.refs);
            }
        }
        seen
    }

    fn is_closed(&self) -> Result<(), Violation> {
        if !self.now.contains_key(&0) {
            return Ok(());
        }
        match self.reachable().into_iter().find(|oid| !self.now.contains_key(oid)) {
            Some(oid) => {
                broken(Rule::ReferencesClosed, format!("oid {oid} is reachable but missing"))
            }
            None => Ok(()),
        }
    }
}

/// Checks that each transaction is stored or not, as its client was told.
pub(super) fn outcomes(
    sent: &SentCommits<'_>,
    past: &CommitOrder,
    judged: &mut HistoryStats,
) -> Result<(), Violation> {
    for (tag, one) in &sent.by_tag {
        match (one.commit.outcome, past.seqs.get(tag)) {
            (Outcome::Acknowledged | Outcome::Alone, Some(_)) => judged.acknowledged += 1,
            (Outcome::Alone, None) => judged.lost += 1,
            (Outcome::Acknowledged, None) => {
                let what = format!("{} was acknowledged but is lost", tag_text(tag));
                return broken(Rule::AckedIsDurable, what);
            }
            (Outcome::Conflict | Outcome::GivenUp, Some(seq)) => {
                let what =
                    format!("{}: {:?}, but it is at seq {seq}", tag_text(tag), one.commit.outcome);
                return broken(Rule::RefusedIsAbsent, what);
            }
            (Outcome::Conflict, None) => judged.conflicts += 1,
            (Outcome::GivenUp, None) => judged.given_up += 1,
            (Outcome::Unknown, Some(_)) => judged.unknown_found += 1,
            (Outcome::Unknown, None) => judged.unknown_absent += 1,
        }
    }
    Ok(())
}
