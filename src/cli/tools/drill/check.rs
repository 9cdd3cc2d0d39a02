//! Compares what the clients have recorded with what the database contains. Nothing here uses code of the server.
//!
//! Each commit of `client.py` appends its unique tag to two *books*, after it has read their lengths and last entries.
//! So the books show which commits are stored, and in which order, and every answer to a client must agree with that
//! order.
//!
//! The checker of `cluster-tests` takes the order from the files of all generations, but a drill destroys those files.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::{Deserialize, Serialize};

use self::RecordedCommitOutcome::{Acknowledged, Conflict, Unknown};

/// Nanoseconds of the machine's monotonic clock.
pub type Time = u64;
/// Identifies one commit. 0 is the last entry of an empty book.
pub type Tag = u64;
/// The entries of each book, the oldest first.
pub type Books = Vec<Vec<Tag>>;
/// The number of a book, its length, and its last entry.
type BookState = (usize, usize, Tag);

/// A line of a client's record.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientJournalLine {
    Connected {},
    /// The client was told to pause, and has no commit in progress.
    Paused {},
    /// A sync, and what the client has read after it.
    Read {
        asked: Time,
        answered: Time,
        seen: Vec<BookState>,
    },
    /// A commit that appends to the books of the last read. If no answer follows, its outcome is unknown.
    Send {
        at: Time,
        tag: Tag,
    },
    Acknowledged {
        at: Time,
    },
    Conflict {},
    Disconnected {
        at: Time,
        error: String,
    },
}

/// Everything that one client has recorded.
#[derive(Debug, Default)]
pub struct ClientHistory {
    pub is_paused: bool,
    connections: usize,
    reads: Vec<RecordedRead>,
    commits: Vec<RecordedCommit>,
    errors: Vec<(Time, String)>,
}

/// A read that a client has recorded, with the states of the books that it saw.
#[derive(Debug)]
struct RecordedRead {
    connection: usize,
    asked: Time,
    answered: Time,
    seen: Vec<BookState>,
}

#[derive(Debug)]
struct RecordedCommit {
    tag: Tag,
    sent: Time,
    after: Vec<BookState>,
    outcome: RecordedCommitOutcome,
}

/// The outcome of a commit, as far as its client knows.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RecordedCommitOutcome {
    Acknowledged(Time),
    Conflict,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub struct TimePeriod {
    pub from: Time,
    pub until: Time,
}

impl TimePeriod {
    fn has(self, time: Time) -> bool {
        self.from <= time && time < self.until
    }

    fn overlaps(self, from: Time, until: Time) -> bool {
        from < self.until && self.from <= until
    }
}

/// A restore of a running cluster.
#[derive(Clone, Copy, Debug)]
pub struct RecordedRestore {
    /// The time of the restored state. No commit was in progress then.
    pub state: Time,
    /// The time at which `ctl restore` was started.
    pub asked: Time,
    pub done: Time,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Violation {
    #[error("commit {0} was acknowledged, but the database does not have it")]
    Lost(Tag),
    #[error("commit {0} is newer than the restored state, but the database still has it")]
    NotGivenUp(Tag),
    #[error("commit {0} is stored twice")]
    Twice(Tag),
    #[error("commit {0} is stored, but no client has sent it")]
    NeverSent(Tag),
    #[error("commit {0} was refused as a conflict, but it is stored")]
    RefusedButStored(Tag),
    #[error("commit {0} is stored only in part, or not directly after what its client had read")]
    NotAsSent(Tag),
    #[error("a client has read commit {0} at a place where the database does not have it")]
    ReadNotStored(Tag),
    #[error("a client has read commit {0} before it was sent")]
    ReadBeforeSent(Tag),
    #[error("a client has read data without commit {0}, which was acknowledged before")]
    StaleRead(Tag),
    #[error("a client has read commit {0}, and later a state without it")]
    ReadBackwards(Tag),
    #[error("a client has read only a part of commit {0}")]
    ReadInPart(Tag),
}

/// What the clients have experienced in a period.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClientStatistics {
    pub acknowledged: u64,
    /// Acknowledged commits that the database has.
    pub found: u64,
    pub conflicts: u64,
    /// Commits whose connection broke before the answer.
    pub unanswered: u64,
    /// Unanswered commits that the database has.
    pub unanswered_found: u64,
    pub reads: u64,
    /// The longest time between two acknowledged commits of one client.
    pub longest_pause_seconds: f64,
    /// Exceptions that have ended a connection, by their names in Python.
    pub errors: BTreeMap<String, u64>,
}

impl ClientHistory {
    pub fn add(&mut self, line: ClientJournalLine) {
        match line {
            ClientJournalLine::Connected {} => {
                self.connections += 1;
                self.is_paused = false;
            }
            ClientJournalLine::Paused {} => self.is_paused = true,
            ClientJournalLine::Read { asked, answered, seen } => {
                let connection = self.connections;
                self.reads.push(RecordedRead { connection, asked, answered, seen });
            }
            ClientJournalLine::Send { at, tag } => {
                let after = self.reads.last().map(|read| read.seen.clone()).unwrap_or_default();
                self.commits.push(RecordedCommit { tag, sent: at, after, outcome: Unknown });
            }
            ClientJournalLine::Acknowledged { at } => self.answer(Acknowledged(at)),
            ClientJournalLine::Conflict {} => self.answer(Conflict),
            ClientJournalLine::Disconnected { at, error } => self.errors.push((at, error)),
        }
    }

    fn answer(&mut self, outcome: RecordedCommitOutcome) {
        if let Some(commit) = self.commits.last_mut() {
            commit.outcome = outcome;
        }
    }

    /// Whether any commit that the client sent after `time` was acknowledged.
    pub fn has_committed_since(&self, time: Time) -> bool {
        let mut newer = self.commits.iter().rev().take_while(|commit| commit.sent > time);
        newer.any(|commit| commit.acknowledged().is_some())
    }
}

impl RecordedCommit {
    fn acknowledged(&self) -> Option<Time> {
        match self.outcome {
            Acknowledged(at) => Some(at),
            Conflict | Unknown => None,
        }
    }

    fn is_at_its_place(&self, books: &Books) -> bool {
        self.after.iter().all(|&(book, length, last)| {
            last_of(books, book, length) == Some(last)
                && last_of(books, book, length + 1) == Some(self.tag)
        })
    }
}

/// The last entry that a book had when it was this long.
fn last_of(books: &Books, book: usize, length: usize) -> Option<Tag> {
    let entries = books.get(book)?.get(..length)?;
    Some(entries.last().copied().unwrap_or(0))
}

/// Counts the clients' events in a period, whether or not the records are consistent.
pub fn tally(records: &[ClientHistory], books: &Books, period: TimePeriod) -> ClientStatistics {
    let mut tally = ClientStatistics::default();
    for record in records {
        let mut previous = None;
        for (index, commit) in record.commits.iter().enumerate() {
            let found = || u64::from(commit.is_at_its_place(books));
            match commit.outcome {
                Acknowledged(at) if period.has(at) => {
                    tally.acknowledged += 1;
                    tally.found += found();
                    let pause = (at - previous.unwrap_or(at)) as f64 / 1e9;
                    tally.longest_pause_seconds = tally.longest_pause_seconds.max(pause);
                }
                Conflict if period.has(commit.sent) => tally.conflicts += 1,
                // A client's last commit may still get its answer, so it is not counted.
                Unknown if period.has(commit.sent) && index + 1 < record.commits.len() => {
                    tally.unanswered += 1;
                    tally.unanswered_found += found();
                }
                _ => {}
            }
            previous = commit.acknowledged().or(previous);
        }
        tally.reads += record.reads.iter().filter(|read| period.has(read.answered)).count() as u64;
        for (_, error) in record.errors.iter().filter(|(at, _)| period.has(*at)) {
            *tally.errors.entry(error.clone()).or_default() += 1;
        }
    }
    tally
}

/// Checks that no commit sent between the restored state and the restore command is still stored. Returns the discarded
/// period, in which commits may be missing.
///
/// A restore takes effect at one instant while its command runs. So the period ends as soon as a surviving commit is
/// acknowledged.
pub fn given_up_by(
    restore: RecordedRestore,
    records: &[ClientHistory],
    books: &Books,
) -> Result<TimePeriod, Violation> {
    let stored: HashSet<&Tag> = books.iter().flatten().collect();
    let mut until = restore.done;
    for commit in records.iter().flat_map(|record| &record.commits) {
        if commit.sent >= restore.state && stored.contains(&commit.tag) {
            if commit.sent < restore.asked {
                return Err(Violation::NotGivenUp(commit.tag));
            }
            until = until.min(commit.acknowledged().unwrap_or(Time::MAX));
        }
    }
    Ok(TimePeriod { from: restore.state, until })
}

/// Checks every answer that the clients got before `until`. The `books` were read after that time, and the `records`
/// after the books. Commits from the periods in `given_up`, which a rescue or a restore discarded, may be missing.
pub fn check(
    records: &[ClientHistory],
    books: &Books,
    until: Time,
    given_up: &[TimePeriod],
) -> Result<(), Violation> {
    let is_given_up = |from, to| given_up.iter().any(|period| period.overlaps(from, to));
    let commits = || records.iter().flat_map(|record| &record.commits);
    let mut times_stored: HashMap<Tag, usize> = HashMap::new();
    for tag in books.iter().flatten() {
        *times_stored.entry(*tag).or_default() += 1;
    }
    for commit in commits() {
        let times = times_stored.get(&commit.tag).copied().unwrap_or(0);
        match commit.outcome {
            _ if times > commit.after.len() => return Err(Violation::Twice(commit.tag)),
            Acknowledged(at) if times == 0 && at < until && !is_given_up(commit.sent, at) => {
                return Err(Violation::Lost(commit.tag));
            }
            // A rescue keeps the end of a file, whether or not it was committed.
            Conflict if times > 0 && !is_given_up(commit.sent, commit.sent) => {
                return Err(Violation::RefusedButStored(commit.tag));
            }
            _ => {}
        }
    }
    let order =
        ReadConstraints::of(books, &commits().map(|commit| (commit.tag, commit)).collect())?;
    for record in records {
        let reads = record.reads.iter();
        let reads =
            reads.filter(|read| read.answered < until && !is_given_up(read.asked, read.answered));
        let mut connection = 0;
        let mut lengths = Vec::new();
        for read in reads {
            if read.connection != connection || lengths.is_empty() {
                connection = read.connection;
                lengths = vec![0; books.len()];
            }
            order.check_read(read, &mut lengths)?;
        }
    }
    Ok(())
}

/// The constraints that every read must satisfy, for each book and each length that the book has had.
struct ReadConstraints<'a> {
    books: &'a Books,
    states: Vec<Vec<BookStateConstraints>>,
}

/// The constraints on a read that sees one book at one length.
#[derive(Clone)]
struct BookStateConstraints {
    sent: Time,
    /// The first time at which a later entry was acknowledged, and that entry.
    outdated: (Time, Tag),
    /// Whoever sees this state must see at least these lengths of all books, since a commit is seen as a whole.
    implies: Vec<usize>,
}

impl<'a> ReadConstraints<'a> {
    fn of(
        books: &'a Books,
        commits: &HashMap<Tag, &RecordedCommit>,
    ) -> Result<ReadConstraints<'a>, Violation> {
        let mut all = Vec::new();
        for entries in books {
            let mut state = BookStateConstraints {
                sent: 0,
                outdated: (Time::MAX, 0),
                implies: vec![0; books.len()],
            };
            let mut states = vec![state.clone()];
            for tag in entries {
                let commit = commits.get(tag).ok_or(Violation::NeverSent(*tag))?;
                if !commit.is_at_its_place(books) {
                    return Err(Violation::NotAsSent(*tag));
                }
                state.sent = commit.sent;
                for &(book, length, _) in &commit.after {
                    state.implies[book] = state.implies[book].max(length + 1);
                }
                states.push(state.clone());
            }
            for (length, tag) in entries.iter().enumerate().rev() {
                let acknowledged = commits[tag].acknowledged().unwrap_or(Time::MAX);
                states[length].outdated = states[length + 1].outdated.min((acknowledged, *tag));
            }
            all.push(states);
        }
        Ok(ReadConstraints { books, states: all })
    }

    /// Checks one read. `lengths` holds the book lengths that the same connection has seen before.
    fn check_read(&self, read: &RecordedRead, lengths: &mut [usize]) -> Result<(), Violation> {
        for &(book, length, last) in &read.seen {
            if last_of(self.books, book, length) != Some(last) {
                return Err(Violation::ReadNotStored(last));
            }
        }
        let entry = |book: usize, length: usize| self.books[book][length - 1];
        for &(book, length, last) in &read.seen {
            let BookStateConstraints { sent, outdated, implies } = &self.states[book][length];
            if *sent > read.answered {
                return Err(Violation::ReadBeforeSent(last));
            }
            if outdated.0 < read.asked {
                return Err(Violation::StaleRead(outdated.1));
            }
            if length < lengths[book] {
                return Err(Violation::ReadBackwards(entry(book, lengths[book])));
            }
            lengths[book] = length;
            if let Some(&(other, ..)) = read.seen.iter().find(|seen| seen.1 < implies[seen.0]) {
                return Err(Violation::ReadInPart(entry(other, implies[other])));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
