//! Whether the current generation's base fits on the disk of a node that does not have it.

use packmaster_proto::control::Beat;

use crate::node::state::Context;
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
