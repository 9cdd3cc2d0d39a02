//! The newest lines of the log, in memory, for `ctl log`.

use std::collections::VecDeque;

use packmaster_proto::admin::{ADMIN_BYTES_MAX, ReadLog};
use serde::{Deserialize, Serialize};
use slog::Level;

use super::Line;
use super::rooms::{RaisedLevel, parse_level};

/// Greatest size of each ring, measured as JSON. Both rings together fit into one answer.
const RING_BYTES_MAX: usize = ADMIN_BYTES_MAX as usize / 2 - (8 << 10);

/// The answer to `ReadLog`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Excerpt {
    /// Oldest first.
    pub lines: Vec<Line>,
    /// `process` and `next` are the position from which the next request continues.
    pub process: u64,
    pub next: u64,
    /// How many lines since the previous request are no longer kept, whether or not they were wanted.
    pub missed: u64,
    pub raised: Vec<RaisedLevel>,
}

struct BufferedLine {
    number: u64,
    bytes: usize,
    level: Level,
    line: Line,
}

/// The newest lines, oldest first, and their total size.
#[derive(Default)]
struct LineRingBuffer {
    lines: VecDeque<BufferedLine>,
    bytes: usize,
}

/// The newest lines of the log, from which `ctl log` is answered.
pub(super) struct Tail {
    process: u64,
    next_line_number: u64,
    /// Debug lines have their own ring, so that they do not displace the lines that made somebody ask for them.
    debug_and_normal_rings: [LineRingBuffer; 2],
}

impl Tail {
    pub fn new(process: u64) -> Tail {
        Tail { process, next_line_number: 0, debug_and_normal_rings: Default::default() }
    }

    pub fn push(&mut self, line: Line, bytes: usize) {
        let level = parse_level(&line.level).unwrap_or(Level::Info);
        let ring = &mut self.debug_and_normal_rings[usize::from(level.is_at_least(Level::Info))];
        ring.lines.push_back(BufferedLine { number: self.next_line_number, bytes, level, line });
        ring.bytes += bytes;
        self.next_line_number += 1;
        while ring.bytes > RING_BYTES_MAX
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.bytes;
        }
    }

    pub fn read_excerpt(&self, wanted: &ReadLog) -> Excerpt {
        let continues = wanted.process == self.process;
        let from = if continues { wanted.next.min(self.next_line_number) } else { 0 };
        let all = self.debug_and_normal_rings.iter().flat_map(|ring| &ring.lines);
        let mut found: Vec<&BufferedLine> = all.filter(|kept| kept.number >= from).collect();
        let missed = if continues { self.next_line_number - from - found.len() as u64 } else { 0 };
        let least = parse_level(&wanted.level).unwrap_or(Level::Trace);
        found.retain(|BufferedLine { level, line, .. }| {
            level.is_at_least(least)
                && (wanted.room.is_empty() || wanted.room == line.room)
                && (wanted.trace.is_empty() || Some(&wanted.trace) == line.trace.as_ref())
        });
        found.sort_by_key(|kept| kept.number);
        let newest = &found[found.len().saturating_sub(wanted.lines as usize)..];
        let lines = newest.iter().map(|kept| kept.line.clone()).collect();
        Excerpt {
            lines,
            process: self.process,
            next: self.next_line_number,
            missed,
            raised: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_displace_only_details_and_a_follower_learns_of_it() {
        let mut tail = Tail::new(7);
        for (level, msg) in
            [("debug", "a"), ("error", "b"), ("debug", "c"), ("debug", "d"), ("debug", "e")]
        {
            tail.push(
                Line { level: level.into(), msg: msg.into(), ..Line::default() },
                RING_BYTES_MAX / 2,
            );
        }
        let read = |process, next, lines| {
            let found = tail.read_excerpt(&ReadLog { process, next, lines, ..ReadLog::default() });
            (String::from_iter(found.lines.into_iter().map(|line| line.msg)), found.missed)
        };
        assert_eq!(read(0, 0, 9), ("bde".into(), 0));
        assert_eq!(read(0, 0, 1), ("e".into(), 0));
        assert_eq!(read(7, 2, 9), ("de".into(), 1));
        assert_eq!(read(7, 99, 9), ("".into(), 0));
        assert_eq!(read(6, 99, 9), ("bde".into(), 0), "the node was restarted");
    }
}
