//! What `ctl undo` prints: its plan, or the conflicts.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::types::{CommitId, Seq};
use serde_json::{Value, json};

use super::plan::{Conflict, Plan};
use super::selection::seq_words;
use super::timeline::Timeline;
use crate::ctl::observe::authors::Authors;

/// Lists of objects and clients show at most this many lines, and only count the rest.
const SHOWN: usize = 20;

pub(super) struct Report<'a> {
    pub timeline: &'a Timeline<'a>,
    pub plan: &'a Plan,
    pub selected: &'a BTreeSet<Seq>,
    pub authors: Authors,
}

/// The commits whose authors a report names.
pub(super) fn named_commits(plan: &Plan, timeline: &Timeline<'_>) -> Vec<CommitId> {
    let seqs = plan
        .seqs
        .iter()
        .copied()
        .chain(plan.conflicts.iter().filter_map(|conflict| conflict.cause));
    seqs.filter_map(|seq| Some(timeline.commit(seq)?.id)).collect()
}

pub(super) fn truncated_list(lines: impl ExactSizeIterator<Item = String>) -> String {
    let more = lines.len().saturating_sub(SHOWN);
    let mut text =
        String::from_iter(lines.take(SHOWN).map(|line| format!("\n  {}", printable(&line))));
    text.extend((more > 0).then(|| format!("\n  and {more} more")));
    text
}

impl Report<'_> {
    fn author(&self, seq: Seq) -> Option<&str> {
        self.authors.get(&self.timeline.commit(seq)?.id).map(|name| &**name)
    }

    fn time(&self, seq: Seq) -> Option<String> {
        exact_rfc3339(self.timeline.commit(seq)?.time_us)
    }

    fn seq_and_time(&self, seq: Seq) -> String {
        format!("seq {seq} of {}", self.time(seq).as_deref().unwrap_or("an unknown time"))
    }

    fn counts_by_client(&self) -> Vec<(Option<&str>, usize)> {
        let mut counts = BTreeMap::new();
        self.plan.seqs.iter().for_each(|seq| *counts.entry(self.author(*seq)).or_default() += 1);
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        counts
    }

    /// The selected transactions in few words, such as "seq 7" or "12 transactions (seq 7 to 30)".
    pub fn subject(&self) -> String {
        let (count, words) = (self.selected.len(), seq_words(self.selected, self.timeline));
        match (self.selected.first(), self.selected.last()) {
            _ if count == 1 => format!("seq {}", words[0]),
            (Some(first), Some(last)) if words.len() > 5 => {
                format!("{count} transactions (seq {first} to {last})")
            }
            _ => format!("{count} transactions (seq {})", words.join(", ")),
        }
    }

    /// Every conflict, and the transaction that has caused it.
    pub fn conflicts(&self) -> String {
        let line = |Conflict { seq, why, cause }: &Conflict| {
            let which =
                if self.selected.len() > 1 { format!("seq {seq}: ") } else { String::new() };
            let cause = cause.map_or_default(|cause| match self.author(cause) {
                _ if self.selected.contains(&cause) => {
                    format!(" by seq {cause}, which has a conflict itself")
                }
                Some(author) => format!(" by seq {cause}, {author}"),
                None => format!(" by seq {cause}, whose client is unknown"),
            });
            format!("\n  {}", printable(&format!("{which}{why}{cause}")))
        };
        let lines = String::from_iter(self.plan.conflicts.iter().map(line));
        format!("{} cannot be taken back:{lines}", self.subject())
    }

    pub fn later_warning(&self) -> Option<String> {
        let later = Some(self.plan.later_count).filter(|count| *count > 0)?;
        let (noun, verb) = if later == 1 { ("transaction", "is") } else { ("transactions", "are") };
        let subject = if self.selected.len() == 1 { self.subject() } else { "these".to_owned() };
        Some(format!(
            "warning: {later} later {noun} may depend on {subject}, and {verb} not taken back"
        ))
    }

    /// For a plan without conflicts.
    pub fn text(&self, dry_run: bool) -> String {
        let [first, last] =
            [self.selected.first(), self.selected.last()].map(|seq| *seq.expect("one is selected"));
        let (mut text, verb) = match self.selected.len() {
            1 => (self.seq_and_time(first), "is"),
            count => {
                let [first, last] = [first, last].map(|seq| self.seq_and_time(seq));
                (format!("{count} transactions, from {first} to {last},"), "are")
            }
        };
        text += &format!(" {} taken back:", if dry_run { "would be" } else { verb });
        text += &truncated_list(self.counts_by_client().into_iter().map(|(author, count)| {
            let count = if first == last { "made".to_owned() } else { count.to_string() };
            format!("{count} by {}", author.unwrap_or("an unknown client"))
        }));
        text + &truncated_list(self.plan.objects.iter().map(|(oid, object)| {
            let effect = if object.was_new { "was new" } else { "back to its previous state" };
            format!("oid {oid}, {}: {effect}", object.class)
        }))
    }

    /// For a plan without conflicts. `seq` and `time` are those of the oldest transaction.
    pub fn json(&self) -> Value {
        let first = *self.selected.first().expect("one is selected");
        let objects = self.plan.objects.iter();
        let objects = objects
            .map(|(oid, it)| json!({"oid": oid.0, "class": it.class, "was_new": it.was_new}));
        let clients = self.counts_by_client().into_iter();
        let clients =
            clients.map(|(author, count)| json!({"client": author, "transactions": count}));
        json!({
            "outcome": "done", "seq": first.0, "time": self.time(first), "seqs": self.selected,
            "clients": Vec::from_iter(clients), "objects": Vec::from_iter(objects),
            "later_transactions": self.plan.later_count
        })
    }
}
