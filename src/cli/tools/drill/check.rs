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
        #[serde(rename = "asked")]
        request_time: Time,
        #[serde(rename = "answered")]
        answer_time: Time,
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
    connection_count: usize,
    reads: Vec<RecordedRead>,
    commits: Vec<RecordedCommit>,
    disconnects: Vec<(Time, String)>,
}

/// A read that a client has recorded, with the states of the books that it saw.
#[derive(Debug)]
struct RecordedRead {
    /// The number of the client's connection, counted from 1.
    connection_number: usize,
    request_time: Time,
    answer_time: Time,
    seen: Vec<BookState>,
}

#[derive(Debug)]
struct RecordedCommit {
    tag: Tag,
    sent_at: Time,
    book_states_read: Vec<BookState>,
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
    fn contains(self, time: Time) -> bool {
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
    pub restored_state_time: Time,
    /// The time at which `ctl restore` was started.
    pub command_start_time: Time,
    pub command_end_time: Time,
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
    #[serde(rename = "acknowledged")]
    pub acked_commit_count: u64,
    /// Acknowledged commits that the database has.
    #[serde(rename = "found")]
    pub acked_found_count: u64,
    pub conflicts: u64,
    /// Commits whose connection broke before the answer.
    #[serde(rename = "unanswered")]
    pub unanswered_commits: u64,
    /// Unanswered commits that the database has.
    pub unanswered_found: u64,
    #[serde(rename = "reads")]
    pub read_count: u64,
    /// The longest time between two acknowledged commits of one client.
    pub longest_pause_seconds: f64,
    /// Exceptions that have ended a connection, by their names in Python.
    #[serde(rename = "errors")]
    pub disconnects_by_error: BTreeMap<String, u64>,
}

impl ClientHistory {
    pub fn add_journal_line(&mut self, line: ClientJournalLine) {
        match line {
            ClientJournalLine::Connected {} => {
                self.connection_count += 1;
                self.is_paused = false;
            }
            ClientJournalLine::Paused {} => self.is_paused = true,
            ClientJournalLine::Read { request_time, answer_time, seen } => {
                let connection_number = self.connection_count;
                self.reads.push(RecordedRead {
                    connection_number,
                    request_time,
                    answer_time,
                    seen,
                });
            }
            ClientJournalLine::Send { at, tag } => {
                let book_states_read = self.reads.last().map_or_default(|read| read.seen.clone());
                self.commits.push(RecordedCommit {
                    tag,
                    sent_at: at,
                    book_states_read,
                    outcome: Unknown,
                });
            }
            ClientJournalLine::Acknowledged { at } => {
                self.set_last_commit_outcome(Acknowledged(at))
            }
            ClientJournalLine::Conflict {} => self.set_last_commit_outcome(Conflict),
            ClientJournalLine::Disconnected { at, error } => self.disconnects.push((at, error)),
        }
    }

    fn set_last_commit_outcome(&mut self, outcome: RecordedCommitOutcome) {
        if let Some(commit) = self.commits.last_mut() {
            commit.outcome = outcome;
        }
    }

    /// Whether any commit that the client sent after `time` was acknowledged.
    pub fn has_committed_since(&self, time: Time) -> bool {
        let mut newer = self.commits.iter().rev().take_while(|commit| commit.sent_at > time);
        newer.any(|commit| commit.acknowledgement_time().is_some())
    }
}

impl RecordedCommit {
    fn acknowledgement_time(&self) -> Option<Time> {
        match self.outcome {
            Acknowledged(at) => Some(at),
            Conflict | Unknown => None,
        }
    }

    fn directly_follows_its_read(&self, books: &Books) -> bool {
        self.book_states_read.iter().all(|&(book, length, last)| {
            book_tag_at_length(books, book, length) == Some(last)
                && book_tag_at_length(books, book, length + 1) == Some(self.tag)
        })
    }
}

/// The last entry that a book had when it was this long.
fn book_tag_at_length(books: &Books, book: usize, length: usize) -> Option<Tag> {
    let entries = books.get(book)?.get(..length)?;
    Some(entries.last().copied().unwrap_or(0))
}

/// Counts the clients' events in a period, whether or not the records are consistent.
pub fn count_client_events(
    records: &[ClientHistory],
    books: &Books,
    period: TimePeriod,
) -> ClientStatistics {
    let mut tally = ClientStatistics::default();
    for record in records {
        let mut previous = None;
        for (index, commit) in record.commits.iter().enumerate() {
            let found = || u64::from(commit.directly_follows_its_read(books));
            match commit.outcome {
                Acknowledged(at) if period.contains(at) => {
                    tally.acked_commit_count += 1;
                    tally.acked_found_count += found();
                    let pause = (at - previous.unwrap_or(at)) as f64 / 1e9;
                    tally.longest_pause_seconds = tally.longest_pause_seconds.max(pause);
                }
                Conflict if period.contains(commit.sent_at) => tally.conflicts += 1,
                // A client's last commit may still get its answer, so it is not counted.
                Unknown if period.contains(commit.sent_at) && index + 1 < record.commits.len() => {
                    tally.unanswered_commits += 1;
                    tally.unanswered_found += found();
                }
                _ => {}
            }
            previous = commit.acknowledgement_time().or(previous);
        }
        tally.read_count +=
            record.reads.iter().filter(|read| period.contains(read.answer_time)).count() as u64;
        for (_, error) in record.disconnects.iter().filter(|(at, _)| period.contains(*at)) {
            *tally.disconnects_by_error.entry(error.clone()).or_default() += 1;
        }
    }
    tally
}

/// Checks that no commit sent between the restored state and the restore command is still stored. Returns the discarded
/// period, in which commits may be missing.
///
/// A restore takes effect at one instant while its command runs. So the period ends as soon as a surviving commit is
/// acknowledged.
pub fn period_discarded_by_restore(
    restore: RecordedRestore,
    records: &[ClientHistory],
    books: &Books,
) -> Result<TimePeriod, Violation> {
    let stored: HashSet<&Tag> = books.iter().flatten().collect();
    let mut until = restore.command_end_time;
    for commit in records.iter().flat_map(|record| &record.commits) {
        if commit.sent_at >= restore.restored_state_time && stored.contains(&commit.tag) {
            if commit.sent_at < restore.command_start_time {
                return Err(Violation::NotGivenUp(commit.tag));
            }
            until = until.min(commit.acknowledgement_time().unwrap_or(Time::MAX));
        }
    }
    Ok(TimePeriod { from: restore.restored_state_time, until })
}

/// Checks every answer that the clients got before `until`. The `books` were read after that time, and the `records`
/// after the books. Commits from the periods in `given_up`, which a rescue or a restore discarded, may be missing.
pub fn check_client_histories(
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
            _ if times > commit.book_states_read.len() => {
                return Err(Violation::Twice(commit.tag));
            }
            Acknowledged(at) if times == 0 && at < until && !is_given_up(commit.sent_at, at) => {
                return Err(Violation::Lost(commit.tag));
            }
            // A rescue keeps the end of a file, whether or not it was committed.
            Conflict if times > 0 && !is_given_up(commit.sent_at, commit.sent_at) => {
                return Err(Violation::RefusedButStored(commit.tag));
            }
            _ => {}
        }
    }
    let by_tag = commits().map(|commit| (commit.tag, commit)).collect();
    let order = ReadConstraints::from_stored_commits(books, &by_tag)?;
    let is_checked = |read: &&RecordedRead| {
        read.answer_time < until && !is_given_up(read.request_time, read.answer_time)
    };
    for record in records {
        let mut connection = 0;
        let mut lengths = Vec::new();
        for read in record.reads.iter().filter(is_checked) {
            if read.connection_number != connection || lengths.is_empty() {
                connection = read.connection_number;
                lengths = vec![0; books.len()];
            }
            order.check_read(read, &mut lengths)?;
        }
    }
    Ok(())
}

/// The constraints that every read must satisfy, for each book and each length that the book has had.
struct ReadConstraints<'a> {
    stored_books: &'a Books,
    by_book_and_length: Vec<Vec<BookStateConstraints>>,
}

/// The constraints on a read that sees one book at one length.
#[derive(Clone)]
struct BookStateConstraints {
    last_entry_send_time: Time,
    /// The first time at which a later entry was acknowledged, and that entry.
    first_later_ack: (Time, Tag),
    /// Whoever sees this state must see at least these lengths of all books, since a commit is seen as a whole.
    implied_book_lengths: Vec<usize>,
}

impl<'a> ReadConstraints<'a> {
    fn from_stored_commits(
        books: &'a Books,
        commits: &HashMap<Tag, &RecordedCommit>,
    ) -> Result<ReadConstraints<'a>, Violation> {
        let mut all = Vec::new();
        for entries in books {
            let mut state = BookStateConstraints {
                last_entry_send_time: 0,
                first_later_ack: (Time::MAX, 0),
                implied_book_lengths: vec![0; books.len()],
            };
            let mut states = vec![state.clone()];
            for tag in entries {
                let commit = commits.get(tag).ok_or(Violation::NeverSent(*tag))?;
                if !commit.directly_follows_its_read(books) {
                    return Err(Violation::NotAsSent(*tag));
                }
                state.last_entry_send_time = commit.sent_at;
                for &(book, length, _) in &commit.book_states_read {
                    state.implied_book_lengths[book] =
                        state.implied_book_lengths[book].max(length + 1);
                }
                states.push(state.clone());
            }
            for (length, tag) in entries.iter().enumerate().rev() {
                let acknowledged = commits[tag].acknowledgement_time().unwrap_or(Time::MAX);
                states[length].first_later_ack =
                    states[length + 1].first_later_ack.min((acknowledged, *tag));
            }
            all.push(states);
        }
        Ok(ReadConstraints { stored_books: books, by_book_and_length: all })
    }

    /// Checks one read. `lengths` holds the book lengths that the same connection has seen before.
    fn check_read(&self, read: &RecordedRead, lengths: &mut [usize]) -> Result<(), Violation> {
        for &(book, length, last) in &read.seen {
            if book_tag_at_length(self.stored_books, book, length) != Some(last) {
                return Err(Violation::ReadNotStored(last));
            }
        }
        let entry = |book: usize, length: usize| self.stored_books[book][length - 1];
        for &(book, length, last) in &read.seen {
            let constraints = &self.by_book_and_length[book][length];
            if constraints.last_entry_send_time > read.answer_time {
                return Err(Violation::ReadBeforeSent(last));
            }
            let (ack_time, acknowledged) = constraints.first_later_ack;
            if ack_time < read.request_time {
                return Err(Violation::StaleRead(acknowledged));
            }
            if length < lengths[book] {
                return Err(Violation::ReadBackwards(entry(book, lengths[book])));
            }
            lengths[book] = length;
            let implied = &constraints.implied_book_lengths;
            if let Some(&(other, ..)) = read.seen.iter().find(|seen| seen.1 < implied[seen.0]) {
                return Err(Violation::ReadInPart(entry(other, implied[other])));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
