//! Which generations backups and replicas have read on this node, and why the files of those generations are gone.
//!
//! `policy::keep` keeps what was read recently. Nothing here is stored, so a restart forgets the readers. The archiver
//! reads the disk itself, and has its own rule.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::delays::KEPT_FOR_READER_MS;
use crate::types::{Generation, Now};

/// Of the generations that were not read recently, at most this many are remembered.
const REMEMBERED_GENERATIONS_MAX: usize = 64;

/// The generations that tools have read on this node.
#[derive(Default, Serialize, Deserialize)]
pub struct Readers {
    generations: BTreeMap<Generation, ReadGeneration>,
}

#[derive(Serialize, Deserialize)]
struct ReadGeneration {
    last_read_at: Now,
    removal_cause: Option<RemovalCause>,
}

/// Why this node has removed a file that a tool had read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalCause {
    /// The disk was short of space.
    Space,
    /// The file did not fit into `keep.bytes`.
    Limit,
    /// The last read was too long ago.
    Idle,
}

impl ReadGeneration {
    fn is_recent(&self, now: Now) -> bool {
        now.since_ms(self.last_read_at) < KEPT_FOR_READER_MS
    }
}

impl Readers {
    pub fn record_read(&mut self, generation: Generation, now: Now) {
        let read = ReadGeneration { last_read_at: now, removal_cause: None };
        self.generations.insert(generation, read);
        if self.generations.len() > REMEMBERED_GENERATIONS_MAX {
            let idle = self.generations.iter().find(|(_, read)| !read.is_recent(now));
            if let Some((&oldest, _)) = idle {
                self.generations.remove(&oldest);
            }
        }
    }

    pub fn was_read_recently(&self, generation: Generation, now: Now) -> bool {
        self.generations.get(&generation).is_some_and(|read| read.is_recent(now))
    }

    /// Does nothing for a generation that no tool has read.
    pub fn record_removal(&mut self, generation: Generation, cause: RemovalCause) {
        if let Some(read) = self.generations.get_mut(&generation) {
            read.removal_cause = Some(cause);
        }
    }

    pub fn removal_cause(&self, generation: Generation) -> Option<RemovalCause> {
        self.generations.get(&generation)?.removal_cause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    #[test]
    fn a_read_counts_for_ten_minutes_whatever_the_wall_clock_says() {
        let mut readers = Readers::default();
        readers.record_read(Generation(3), at(5));
        let is_recent = |now| readers.was_read_recently(Generation(3), now);
        assert!(is_recent(Now { wall_us: u64::MAX, ..at(600_004) }) && !is_recent(at(600_005)));
        assert!(!readers.was_read_recently(Generation(2), at(5)));
    }

    #[test]
    fn only_idle_generations_are_forgotten() {
        let mut readers = Readers::default();
        for number in 2..1000 {
            let now = at(number * 60_000);
            readers.record_read(Generation(1), now);
            readers.record_read(Generation(number), now);
            assert!(readers.was_read_recently(Generation(1), now));
        }
        assert_eq!(readers.generations.len(), REMEMBERED_GENERATIONS_MAX);
    }
}
