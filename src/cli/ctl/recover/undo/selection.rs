//! Which transactions an undo means, and the command that means the same ones later.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::shelf::Moment;
use packmaster_core::types::{CommitId, Seq};

use super::timeline::{Commit, Span, Timeline};
use crate::client::Client;
use crate::ctl::observe::authors::Authors;
use crate::tools::moments::{PastTime, parse_time_refusing_future};

/// A command names at most this many seqs and ranges. A longer list becomes one range with the selectors.
const LISTED_MAX: usize = 20;
/// A refusal names at most this many clients or classes.
const SUGGESTED_MAX: usize = 10;

#[derive(Debug, Default, clap::Args)]
pub(super) struct Selection {
    /// The numbers of the transactions, or ranges such as 1200-1300
    #[arg(value_name = "SEQ", value_parser = Seqs::parse, value_delimiter = ',', required_unless_present = "since")]
    seqs: Vec<Seqs>,
    /// Select the transactions from this time on: 10min ago, or "2026-12-19 14:00 UTC"
    #[arg(long, value_name = "T", value_parser = parse_time_refusing_future, conflicts_with = "seqs")]
    since: Option<PastTime>,
    /// Select none after this time
    #[arg(long, value_name = "T", value_parser = parse_time_refusing_future, conflicts_with = "seqs")]
    until: Option<PastTime>,
    /// Only those of clients with these whole words in their names: a label, a program, "process 4711"; repeatable
    #[arg(long, value_name = "WORDS", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    client: Vec<String>,
    /// Only those that have stored an object of this class, with or without its module; repeatable
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    class: Vec<String>,
    /// Leave these transactions or ranges out
    #[arg(long, value_name = "SEQ,...", value_parser = Seqs::parse, value_delimiter = ',')]
    except: Vec<Seqs>,
}

/// A number names its transaction, whatever that is. A range selects.
#[derive(Clone, Debug, PartialEq)]
enum Seqs {
    One(Seq),
    Range(Seq, Seq),
}

impl Seqs {
    fn parse(text: &str) -> Result<Seqs> {
        let seq = |text: &str| {
            let number = text.parse().ok().filter(|number| *number > 0);
            number.map(Seq).context("expected a number from 1 on, or a range such as 1200-1300")
        };
        let Some((first, last)) = text.split_once('-').or_else(|| text.split_once("..")) else {
            return seq(text).map(Seqs::One);
        };
        let (first, last) = (seq(first)?, seq(last)?);
        ensure!(first <= last, "the range must begin with the lower number: {last}-{first}");
        Ok(Seqs::Range(first, last))
    }

    fn range(&self) -> RangeInclusive<Seq> {
        match *self {
            Seqs::One(seq) => seq..=seq,
            Seqs::Range(first, last) => first..=last,
        }
    }
}

/// Whether `words` are in `name`, and neither begin nor end within a longer word or number.
fn has_words(name: &str, words: &str) -> bool {
    let is_edge =
        |next: Option<char>| next.is_none_or(|it| !it.is_alphanumeric() && !"_-.".contains(it));
    let mut places = name.char_indices().map(|(at, _)| name.split_at(at));
    places.any(|(before, rest)| {
        let after = rest.strip_prefix(words);
        is_edge(before.chars().next_back())
            && after.is_some_and(|after| is_edge(after.chars().next()))
    })
}

fn suggest<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = BTreeSet::from_iter(names);
    let more = if names.len() > SUGGESTED_MAX { "\n  and more" } else { "" };
    String::from_iter(
        names.iter().take(SUGGESTED_MAX).map(|name| format!("\n  {}", printable(name))),
    ) + more
}

/// Seqs as the command line takes them. A run becomes a range, unless it has an undo.
pub(super) fn seq_words(seqs: &BTreeSet<Seq>, timeline: &Timeline<'_>) -> Vec<String> {
    let is_undo = |seq: &Seq| timeline.commit(*seq).is_some_and(|commit| commit.id.is_undo());
    let seqs = Vec::from_iter(seqs.iter().copied());
    let runs = seqs.chunk_by(|one, next| one.next() == *next && !is_undo(one) && !is_undo(next));
    let word = |run: &[Seq]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    runs.map(word).collect()
}

impl Selection {
    pub fn span(&self, client: &Client) -> Span {
        let time_us = |time: PastTime| time.to_cluster_time_us(client);
        match self.since {
            Some(since) => Span {
                after: Moment::Time(time_us(since).saturating_sub(1)),
                until: self.until.map(time_us).map(Moment::Time),
            },
            None => self.span_of_seqs(),
        }
    }

    pub fn span_of_seqs(&self) -> Span {
        let first = self.seqs.iter().map(|seqs| *seqs.range().start()).min().unwrap_or(Seq(1));
        let last = self.seqs.iter().map(|seqs| *seqs.range().end()).max();
        Span { after: Moment::Seq(Seq(first.0 - 1)), until: last.map(Moment::Seq) }
    }

    /// `authors_of` is called only to select by client.
    pub fn select(
        &self,
        timeline: &Timeline<'_>,
        authors_of: impl FnOnce(&[CommitId]) -> Result<Authors>,
    ) -> Result<BTreeSet<Seq>> {
        let mut commits = self.commits_in_ranges(timeline)?;
        ensure!(!commits.is_empty(), "there is no transaction to take back in that range");
        if !self.client.is_empty() {
            let authors = authors_of(&Vec::from_iter(commits.iter().map(|commit| commit.id)))?;
            self.require_authors(&commits, &authors)?;
            let is_meant = |name: &&str| self.client.iter().any(|words| has_words(name, words));
            let names = BTreeSet::from_iter(authors.values().map(|name| &**name));
            let meant = BTreeSet::from_iter(names.iter().copied().filter(is_meant));
            ensure!(
                !meant.is_empty(),
                "no client of these transactions has such a name. They are:{}",
                suggest(names.into_iter())
            );
            commits.retain(|commit| meant.contains(&*authors[&commit.id]));
        }
        if !self.class.is_empty() {
            let is_named = |class: &str, name: &str| {
                class
                    .strip_suffix(name)
                    .is_some_and(|module| module.is_empty() || module.ends_with('.'))
            };
            let class_of = |place: &usize| &*timeline.classes[*place].name;
            let classes = BTreeSet::from_iter(
                commits.iter().flat_map(|it| it.objects.values().map(class_of)),
            );
            let is_meant = |class: &str| self.class.iter().any(|name| is_named(class, name));
            commits.retain(|commit| commit.objects.values().map(class_of).any(is_meant));
            ensure!(
                !commits.is_empty(),
                "these transactions have stored only other classes:{}",
                suggest(classes.into_iter())
            );
        }
        if let Some(Commit { seq, .. }) =
            commits.iter().find(|commit| timeline.was_ever_discarded(commit))
        {
            bail!("seq {seq} was discarded by a restore");
        }
        Ok(commits.iter().map(|commit| commit.seq).collect())
    }

    fn commits_in_ranges<'a>(&self, timeline: &'a Timeline<'_>) -> Result<Vec<&'a Commit>> {
        let mut named = BTreeSet::new();
        for seqs in &self.seqs {
            let (last, newest) = (*seqs.range().end(), timeline.newest_seq);
            ensure!(last <= newest, "there is no seq {last} yet: the newest is {newest}");
            if let Seqs::One(seq) = seqs {
                ensure!(
                    timeline.commit(*seq).is_some(),
                    "seq {seq} has stored no object: it is the start of an epoch, or a restore has discarded it"
                );
                named.insert(*seq);
            }
        }
        let ranges =
            Vec::from_iter(self.seqs.iter().filter(|seqs| matches!(seqs, Seqs::Range(..))));
        let is_selected = |commit: &Commit| {
            let is_in_range =
                self.since.is_some() || ranges.iter().any(|it| it.range().contains(&commit.seq));
            is_in_range
                && !commit.objects.is_empty()
                && !commit.id.is_undo()
                && !timeline.is_discarded(commit.seq)
        };
        let has_filter = !self.client.is_empty() || !self.class.is_empty();
        let is_meant = |commit: &&Commit| {
            let is_named = named.contains(&commit.seq) && !(has_filter && commit.id.is_undo());
            (is_named || is_selected(commit))
                && !self.except.iter().any(|it| it.range().contains(&commit.seq))
        };
        Ok(timeline.commits.iter().filter(is_meant).collect())
    }

    fn require_authors(&self, commits: &[&Commit], authors: &Authors) -> Result<()> {
        let unknown =
            Vec::from_iter(commits.iter().filter(|commit| !authors.contains_key(&commit.id)));
        let (Some(first), Some(last)) = (unknown.first(), unknown.last()) else { return Ok(()) };
        let which = match unknown.len() {
            1 => format!("seq {}", first.seq),
            count => format!("{count} transactions, from seq {} to {}", first.seq, last.seq),
        };
        let later = commits.last().filter(|newest| newest.seq > last.seq);
        let later = later.map_or_default(|newest| {
            format!(" It is known for {}-{}.", last.seq.next(), newest.seq)
        });
        bail!(
            "no node that answers knows the client of {which}.{later} Name another range, leave those out with \
             --except, or select with --class. `packmaster ctl history --commits` lists the clients"
        )
    }

    /// The arguments that mean these of the `selected` transactions, also after more commits.
    pub fn fixed_arguments(
        &self,
        seqs: &BTreeSet<Seq>,
        selected: &BTreeSet<Seq>,
        timeline: &Timeline<'_>,
    ) -> String {
        let words = seq_words(seqs, timeline);
        let (Some(first), Some(last)) = (seqs.first(), seqs.last()) else { return String::new() };
        if words.len() <= LISTED_MAX || self.seqs.len() > 1 {
            return words.join(" ");
        }
        let mut arguments = vec![format!("{first}-{last}")];
        let options = self
            .client
            .iter()
            .map(|it| ("client", it))
            .chain(self.class.iter().map(|it| ("class", it)));
        arguments.extend(options.map(|(option, value)| format!("--{option}={}", quoted(value))));
        let is_left_out = |seq: &Seq| {
            (selected.contains(seq) && !seqs.contains(seq))
                || self.except.iter().any(|it| it.range().contains(seq))
        };
        let within = timeline
            .commits
            .iter()
            .map(|commit| commit.seq)
            .filter(|seq| (first..=last).contains(&seq));
        let left_out = seq_words(&within.filter(is_left_out).collect(), timeline);
        arguments
            .extend(left_out.chunks(1000).map(|words| format!("--except {}", words.join(","))));
        arguments.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_selected_only_by_whole_words() {
        let name = "\"deploy-42\" 127.0.0.1:5555, process 1234 of user www@app1 (bad_worker.py) at proxy web";
        for words in
            ["deploy-42", "process 1234", "127.0.0.1", "5555", "www", "app1", "bad_worker.py", name]
        {
            assert!(has_words(name, words), "{words}");
        }
        for words in
            ["deploy-4", "deploy", "process 123", "127.0.0", "worker.py", "bad_worker", "app", "ü"]
        {
            assert!(!has_words(name, words), "{words}");
        }
    }

    #[test]
    fn a_range_has_two_ends_in_order() {
        assert_eq!(Seqs::parse("7").unwrap(), Seqs::One(Seq(7)));
        for text in ["7-9", "7..9"] {
            assert_eq!(Seqs::parse(text).unwrap(), Seqs::Range(Seq(7), Seq(9)));
        }
        assert!(["0", "9-7", "7-", "-7", "x", ""].iter().all(|text| Seqs::parse(text).is_err()));
    }
}
