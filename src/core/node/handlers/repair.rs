//! Repairs damaged blocks while the node runs.
//!
//! If a read of a data file returns other bytes than were written, a block of 4 KiB becomes suspect. The core's own
//! reads note that in the shelf, and jobs report it in their error. `local_file::damage` collects all suspect blocks.
//! Whatever needs the block waits: a session keeps its command, a job starts again after the repair, and another node
//! is refused and asks elsewhere.
//!
//! Blocks are repaired one after the other. A block and all other suspect blocks that the same hashes cover form one
//! *repair task* (`task`):
//!
//! 1. A job checks this node's own bytes. If they are right, the table of checksums was wrong, and is corrected.
//! 2. Otherwise a peer that has the same transactions is asked for the bytes at this place. This is only done up to a
//!    position that is known to be committed, because files differ between nodes after it.
//! 3. The peer's bytes are checked in the same way, in their place between the own ones. If they are wrong, another
//!    peer is asked.
//! 4. If they are right, the old bytes are kept aside, and the new ones are written, synced and read back.
//!
//! So checksums find the damage, but SHA-1 decides. A block that no peer can send stays damaged. It is tried again
//! after increasing pauses, and at once when a peer connects. Damage above the committed position waits until more is
//! committed, or until an election cuts it off. In its report to an election, the node says where its file is damaged.
//! It is not elected, and is no source for that part (`failover::election`).
//!
//! If no peer can send any of the blocks, the node finds out whether they hold only garbage (`examine`). Then it takes
//! part in elections like an undamaged node, and a pack removes the damage.
//!
//! Nothing here trusts a checksum to say which bytes are right, and no byte is written that a hash has not verified.

mod block_server;
mod examine;
mod task;

use std::collections::BTreeSet;

use block_server::BlockServer;
#[cfg(test)]
use block_server::REPAIR_REPLY_BYTES_MAX;
use examine::DamageExaminationProgress;
use serde::{Deserialize, Serialize};
use task::{RepairTask, plan_repair_task};

use crate::node::state::{Context, local_file};
use crate::types::NodeId;

/// The handler that repairs this node's damaged blocks, and reads blocks for the repairs of other nodes.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct BlockRepair {
    current_task: Option<RepairTask>,
    garbage_check: DamageExaminationProgress,
    block_server: BlockServer,
}

impl BlockRepair {
    /// When the next step of a repair is due, in microseconds of the monotonic clock.
    pub(in crate::node) fn repair_due_us(&self, cx: &Context) -> Option<u64> {
        match &self.current_task {
            Some(case) => case.request_deadline_us(),
            None => cx.damage.next_block_to_repair(cx.file.committed()).map(|(_, due_us)| due_us),
        }
    }

    /// A connection to a peer was opened or lost. A new peer may have blocks that no other peer had.
    pub(in crate::node) fn repair_connection(&mut self, peer: NodeId, up: bool, cx: &mut Context) {
        if up {
            cx.damage.make_all_repairs_due(cx.now);
        } else if let Some(case) = &mut self.current_task {
            case.on_peer_disconnected(peer);
        }
    }

    fn start_due_task(&mut self, cx: &mut Context) {
        let next = cx.damage.next_block_to_repair(cx.file.committed());
        let Some(((generation, block), due_us)) = next else { return };
        if due_us > cx.now.mono_us {
            return;
        }
        let blocks = BTreeSet::from([block]);
        match plan_repair_task(generation, blocks.clone(), cx) {
            Ok(case) => {
                self.current_task = Some(case);
                self.verify_own_blocks(cx);
            }
            Err(why) => why.postpone(generation, &blocks, cx),
        }
    }

    pub(in crate::node) fn poll_repair(&mut self, cx: &mut Context) {
        local_file::collect_suspects_from_reads(cx);
        local_file::forget_obsolete_suspects(cx);
        self.poll_examination(cx);
        if self.current_task.is_none() {
            self.start_due_task(cx);
        }
        self.poll_task(cx);
    }
}

#[cfg(test)]
mod tests;
