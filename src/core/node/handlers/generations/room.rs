//! What the current generation's base costs a node that does not have it: space on its disk, and bytes to fetch.

use packmaster_proto::control::Beat;

use crate::node::state::{Context, peers};
use crate::policy::disk_space::needed_to_write_file;
use crate::policy::eligible;

/// The master's heartbeat, if it is about the current generation.
pub fn master_heartbeat(cx: &Context) -> Option<&Beat> {
    let beat = cx.peers.health().heartbeat(cx.control.mastership()?.master)?;
    has_current_file(beat, cx).then_some(beat)
}

pub fn has_current_file(beat: &Beat, cx: &Context) -> bool {
    eligible::counts(beat, cx.control.generation().map(|it| (it.number, Some(it.base_hash))))
}

pub fn base_bytes(master: &Beat) -> u64 {
    master.file_bytes.saturating_sub(master.tail_bytes)
}

/// Whether `more_bytes` fit on the disk together with the current generation's base. True if that is not known.
pub fn has_room_beside_base(more_bytes: u64, cx: &Context) -> bool {
    let wanted = more_bytes.saturating_add(master_heartbeat(cx).map_or(0, base_bytes));
    let room = cx.file.capacity().map(|it| it.bytes.saturating_sub(cx.file.tip().offset));
    room.is_none_or(|room| room >= needed_to_write_file(wanted))
}

/// Whether fetching the current base transfers less than the way over all missed generations, which begins with
/// `own_tail_bytes` of this node's generation. False if that is not known, or if one request could get the tails.
pub fn is_base_cheaper(own_tail_bytes: u64, cx: &Context) -> bool {
    // A damaged file may be unable to give its base.
    let master = master_heartbeat(cx).filter(|beat| eligible::damage(beat).is_none());
    let Some((master, current)) = master.zip(cx.control.generation()) else { return false };
    let base_bytes = base_bytes(master);
    let beats = || cx.control.data_members().filter_map(|it| peers::live_heartbeat(it.id, cx));
    // The bases in between are taken to be as long as the current one.
    let tail_bytes = |generation: u64| {
        let files = beats().flat_map(|beat| &beat.report().old_files);
        let lengths = files.filter(|file| file.generation == generation).map(|file| file.bytes);
        lengths.max().unwrap_or(0).saturating_sub(base_bytes)
    };
    let between = cx.control.generations().map(|record| record.number);
    let between =
        between.filter(|number| *number > cx.file.generation() && *number < current.number);
    let tails_bytes =
        own_tail_bytes.saturating_add(between.map(|number| tail_bytes(number.0)).sum());
    tails_bytes > base_bytes.max(u64::from(cx.setup.fetch_bytes)) && !mutant!(GarbageReplayed)
}
