//! The trace of a run, for people and for comparing two runs.
//!
//! Every event changes the hash. The last events are also kept as lines of text, together with the log lines of the
//! nodes.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use slog::{Drain, KV, Level, Logger, OwnedKVList, Record, Serializer, o};

/// For [`Trace::said`]: a commit was refused because it stores or refers to an object that a pack has removed.
pub(crate) const REFUSED_FOR_PACK: &str = "refused for a removed object";
/// For [`Trace::said`]: a commit was refused after it had waited for another client's turn for a transaction.
pub(crate) const REFUSED_AFTER_WAIT: &str = "refused after a turn for a transaction";

/// Maximum number of lines that are kept.
const KEPT: usize = 20_000;
/// Maximum number of headlines that are kept.
const HEADLINES: usize = 500;

#[derive(Default)]
struct Inner {
    now_us: u64,
    hash: u64,
    events: u64,
    lines: VecDeque<String>,
    /// The lines that a person reads first: faults, deaths and elections.
    headlines: Vec<String>,
    /// How often the nodes have logged each message.
    said: std::collections::BTreeMap<String, u64>,
    /// The ids of the commits that have waited for a turn for a transaction.
    held_commits: std::collections::BTreeSet<String>,
    echo: bool,
}

/// Clones share the same trace.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Inner>>);

impl Trace {
    pub fn new(echo: bool) -> Trace {
        let trace = Trace::default();
        trace.lock().echo = echo;
        trace
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_now(&self, now_us: u64) {
        self.lock().now_us = now_us;
    }

    /// Mixes an event into the hash, without adding a line.
    pub fn note(&self, a: u64, b: u64) {
        let mut inner = self.lock();
        let now = inner.now_us;
        for word in [now, a, b] {
            inner.mix(word);
        }
    }

    pub fn line(&self, text: fmt::Arguments<'_>) {
        let mut inner = self.lock();
        let line = format!("{:>11.6} {text}", inner.now_us as f64 / 1e6);
        for chunk in line.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            inner.mix(u64::from_le_bytes(word));
        }
        if inner.echo {
            eprintln!("{line}");
        }
        let text = &line[12..];
        let head = text.starts_with("FAULT")
            || [" starts, ", " dies", ": damaged", " refuses to start", " goes on", "is repaired"]
                .iter()
                .any(|word| text.contains(word))
            || text.trim_start().starts_with("INFO open: ")
            || text.trim_start().starts_with("CRIT");
        if head && inner.headlines.len() < HEADLINES {
            inner.headlines.push(line.clone());
        }
        inner.lines.push_back(line);
        if inner.lines.len() > KEPT {
            inner.lines.pop_front();
        }
    }

    pub fn hash(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.hash, inner.events)
    }

    pub fn last(&self, lines: usize) -> Vec<String> {
        let inner = self.lock();
        inner.lines.iter().skip(inner.lines.len().saturating_sub(lines)).cloned().collect()
    }

    pub fn headlines(&self) -> Vec<String> {
        self.lock().headlines.clone()
    }

    /// How often the nodes have logged a message that begins with `start`.
    pub fn said(&self, start: &str) -> u64 {
        let inner = self.lock();
        inner.said.iter().filter(|(message, _)| message.starts_with(start)).map(|(_, n)| n).sum()
    }

    /// A logger that writes to this trace.
    pub fn logger(&self) -> Logger {
        Logger::root(TraceLogDrain(self.clone()).fuse(), o!())
    }
}

impl Inner {
    /// Counts the refusals that even the only node of a cluster may give.
    fn note_excused_refusal(&mut self, message: &str, pairs: &str) {
        let Some(id) = pairs.split(' ').find_map(|pair| pair.strip_prefix("trace=")) else {
            return;
        };
        let excuse = match message {
            "commit: waits for a turn" if pairs.contains(" turn=transaction") => {
                self.held_commits.insert(id.to_owned());
                return;
            }
            "conflict" if pairs.contains("that a pack removed") => REFUSED_FOR_PACK,
            "conflict" if self.held_commits.contains(id) => REFUSED_AFTER_WAIT,
            _ => return,
        };
        *self.said.entry(excuse.to_owned()).or_default() += 1;
    }

    /// FNV-1a with words instead of bytes.
    fn mix(&mut self, word: u64) {
        self.events += 1;
        self.hash = (self.hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }
}

struct TraceLogDrain(Trace);

#[derive(Default)]
struct LogKeyValueWriter(String);

impl Serializer for LogKeyValueWriter {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        // slog passes the newest pairs first, so the node's own pair is the last.
        write!(self.0, " {key}={value}").map_err(slog::Error::from)
    }
}

impl Drain for TraceLogDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), slog::Never> {
        // Raft logs too much.
        let wanted = match record.level() {
            Level::Debug => record.module().starts_with("packmaster_core::node"),
            level => level.is_at_least(Level::Info) && !record.module().starts_with("raft"),
        };
        if !wanted {
            return Ok(());
        }
        let message = record.msg().to_string();
        let mut pairs = LogKeyValueWriter::default();
        // Formatting into a string cannot fail.
        let _ = record.kv().serialize(record, &mut pairs);
        let _ = values.serialize(record, &mut pairs);
        let level = record.level().as_short_str();
        self.0.line(format_args!("    {level} {message}{}", pairs.0));
        self.0.lock().note_excused_refusal(&message, &pairs.0);
        if record.level().is_at_least(Level::Info) {
            *self.0.lock().said.entry(message).or_default() += 1;
        }
        Ok(())
    }
}
