//! Which transactions an undo means, and the command that means the same ones later.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::shelf::Moment;
use packmaster_core::types::{CommitId, Seq};
use packmaster_server::system::wall_us;

use super::timeline::{Commit, Span, Timeline};
use crate::client::Client;
use crate::ctl::observe::authors::Authors;
use crate::tools::moments::{GivenTime, parse_time_refusing_future};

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
    since: Option<GivenTime>,
    /// Select none after this time
    #[arg(long, value_name = "T", value_parser = parse_time_refusing_future, conflicts_with = "seqs")]
    until: Option<GivenTime>,
    /// Only those of clients with these whole words in their names: a label, a program, "process 4711"; repeatable
    #[arg(long, value_name = "WORDS", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    client: Vec<String>,
    /// Only those that have stored an object of this class, with or without its module; repeatable
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    class: Vec<String>,
    /// Leave these transactions or ranges out
    #[arg(long, value_name = "SEQ", value_parser = Seqs::parse, value_delimiter = ',', num_args = 1..)]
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

fn is_class_named(class: &str, name: &str) -> bool {
    class.strip_suffix(name).is_some_and(|module| module.is_empty() || module.ends_with('.'))
}

/// The program in a client's name, with its parentheses.
fn program_in(name: &str) -> Option<&str> {
    let after_label =
        name.strip_prefix('"').and_then(|rest| rest.split_once('"')).map_or(name, |(_, rest)| rest);
    after_label.get(after_label.find('(')?..=after_label.rfind(')')?)
}

fn suggest(names: &BTreeSet<&str>) -> String {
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
        let time_us = |time: GivenTime| time.to_cluster_time_us(client);
        match self.since {
            Some(since) => Span {
                after: Moment::Time(time_us(since).saturating_sub(1)),
                until: self.until.map(time_us).map(Moment::Time),
                now_us: client.cluster_time_us().unwrap_or_else(wall_us),
            },
            None => self.span_of_seqs(),
        }
    }

    pub fn span_of_seqs(&self) -> Span {
        let first = self.seqs.iter().map(|seqs| *seqs.range().start()).min().unwrap_or(Seq(1));
        let last = self.seqs.iter().map(|seqs| *seqs.range().end()).max();
        Span { after: Moment::Seq(Seq(first.0 - 1)), until: last.map(Moment::Seq), now_us: 0 }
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
            let names = BTreeSet::from_iter(authors.values().map(|name| &**name));
            let meant = self.matching(&self.client, &names, has_words, "client")?;
            self.require_programs(&(&names - &meant), &meant)?;
            commits.retain(|commit| meant.contains(&*authors[&commit.id]));
        }
        if !self.class.is_empty() {
            let class_of = |place: &usize| &*timeline.classes[*place].name;
            let classes = BTreeSet::from_iter(
                commits.iter().flat_map(|it| it.objects.values().map(class_of)),
            );
            let meant = self.matching(&self.class, &classes, is_class_named, "class")?;
            commits.retain(|commit| {
                commit.objects.values().any(|place| meant.contains(class_of(place)))
            });
        }
        Ok(commits.iter().map(|commit| commit.seq).collect())
    }

    /// The names that fit one of the `wanted` values. A value that fits none is a mistake, unless `--except` may have
    /// left its transactions out.
    fn matching<'a>(
        &self,
        wanted: &[String],
        names: &BTreeSet<&'a str>,
        fits: fn(&str, &str) -> bool,
        what: &str,
    ) -> Result<BTreeSet<&'a str>> {
        let is_meant = |name: &&str| wanted.iter().any(|value| fits(name, value));
        let meant = BTreeSet::from_iter(names.iter().copied().filter(is_meant));
        let unused = wanted.iter().find(|value| !meant.iter().any(|name| fits(name, value)));
        if let Some(value) = unused.filter(|_| meant.is_empty() || self.except.is_empty()) {
            bail!("no {what} of these transactions fits {value:?}. They have:{}", suggest(names));
        }
        Ok(meant)
    }

    /// A client whose program is unknown may be the one that is meant.
    fn require_programs(&self, others: &BTreeSet<&str>, meant: &BTreeSet<&str>) -> Result<()> {
        let is_program = |words: &&String| {
            meant.iter().any(|name| program_in(name).is_some_and(|it| has_words(it, words)))
        };
        let unknown =
            BTreeSet::from_iter(others.iter().copied().filter(|name| program_in(name).is_none()));
        if let Some(program) = self.client.iter().find(is_program).filter(|_| !unknown.is_empty()) {
            bail!(
                "these clients may be {program:?} too, since their hosts do not tell their programs:{}\n\
                 Give --client a label, user, address or \"process N\" instead. The program is known for:{}",
                suggest(&unknown),
                suggest(meant)
            );
        }
        Ok(())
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
                ensure!(!timeline.is_discarded(*seq), "seq {seq} was discarded by a restore");
                named.insert(*seq);
            }
        }
        for range in self.except.iter().map(Seqs::range) {
            let from = timeline.commits.partition_point(|commit| commit.seq < *range.start());
            let is_in_span = timeline
                .commits
                .get(from)
                .is_some_and(|it| range.contains(&it.seq) && !it.objects.is_empty());
            ensure!(is_in_span, "--except {} is not among these transactions", range.start());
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
        let (Some(first), Some(last)) = (selected.first(), selected.last()) else {
            return String::new();
        };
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
    fn a_program_selects_only_if_every_other_client_has_one() {
        let meant = BTreeSet::from(["process 7 of user www@app (bad.py) on n1"]);
        for (words, other, is_refused) in [
            ("bad.py", "process 8 of user www@app (good.py) on n1", false),
            ("bad.py", "10.0.0.9:5555 on n1", true),
            ("bad.py", "\"v2 (new)\" 10.0.0.9:5555 on n1", true),
            ("process 7", "10.0.0.9:5555 on n1", false),
        ] {
            let selection = Selection { client: vec![words.into()], ..Selection::default() };
            assert_eq!(
                selection.require_programs(&[other].into(), &meant).is_err(),
                is_refused,
                "{other}"
            );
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
