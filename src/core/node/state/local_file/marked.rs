//! What the last mark has found in the current file, and how much the disk can hold: the facts for `policy::pack_room`.

use packmaster_proto::control::GarbageMark;
use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::durus::HELD_BACK_OIDS_MAX;
use crate::node::state::Context;
use crate::policy::pack_room::FileSizes;

/// The last mark, by this node or by another.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct KnownMark {
    pub found: GarbageMark,
    /// The garbage that this node's index had counted by then.
    pub indexed_garbage_bytes: u64,
    pub origin: MarkOrigin,
}

/// Where the sizes of a mark come from, the least exact first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MarkOrigin {
    /// The file could not be marked, and the index stands in.
    Index,
    /// A pack, which also keeps all that was stored while it marked.
    Pack,
    /// A node has marked the file to measure its garbage. Only this is shared with the others.
    Measurement,
}

/// The last measurement of the disk of a node that watches its space.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct DiskCapacity {
    pub bytes: u64,
    /// The part of it that older files take.
    pub releasable_bytes: u64,
}

impl LocalFile {
    /// Keeps the mark if it is about a part of this file, and newer than the last one. Returns whether it was.
    pub fn adopt_mark(&mut self, mark: KnownMark) -> bool {
        let GarbageMark { file_bytes, live_bytes } = mark.found;
        let rank = |mark: KnownMark| (mark.found.file_bytes, mark.origin);
        let is_new = live_bytes <= file_bytes
            && self.shelf.end_of(self.committed).is_some_and(|end| file_bytes <= end)
            && self.last_mark.is_none_or(|last| rank(last) < rank(mark));
        if is_new {
            self.last_mark = Some(mark);
        }
        is_new
    }

    pub fn set_capacity(&mut self, capacity: DiskCapacity) {
        self.capacity = Some(capacity);
    }
}

/// In a file below 4 GiB. Beside a larger one, held-back oids do not matter.
const HELD_BACK_SLOT_BYTES: u64 = 4;

/// None if nodes do not watch their space.
pub fn file_sizes(cx: &Context) -> Option<FileSizes> {
    let gain_bytes_min = cx.setup.timing.pack_gain_bytes_min?;
    let file_bytes = cx.file.tip().offset;
    let mark = cx.file.last_mark();
    let indexed_bytes = cx.file.shelf.garbage_bytes();
    let garbage_bytes =
        mark.map_or(indexed_bytes, |mark| mark.found.file_bytes - mark.found.live_bytes);
    Some(FileSizes {
        file_bytes,
        live_bytes: file_bytes.saturating_sub(garbage_bytes),
        mark: mark.map(|mark| mark.found),
        is_mark_overrated: mark.is_some_and(|mark| mark.origin == MarkOrigin::Pack),
        replaced_bytes: mark
            .map_or(0, |mark| indexed_bytes.saturating_sub(mark.indexed_garbage_bytes)),
        held_back_bytes: cx.file.shelf.map_end().0.min(HELD_BACK_OIDS_MAX) * HELD_BACK_SLOT_BYTES,
        gain_bytes_min,
    })
}
