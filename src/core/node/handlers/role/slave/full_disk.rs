//! A slave that has no space for a transaction, or for all that it has missed, takes no more appends until it has.
//! It still votes, confirms syncs, and learns what is committed.

use super::messages::{Append, AppendError};
use super::{Comparison, Slave, file_has_readable_tip};
use crate::node::handlers::role::Role;
use crate::node::state::{Context, Event, local_file};

/// Whether this slave has the space to write `bytes`, and to catch up. If not, it takes no more appends until it has.
pub(super) fn check_space_or_pause_appends(bytes: u64, cx: &mut Context) -> bool {
    let needed_bytes = bytes.max(cx.file.missed_bytes());
    if local_file::has_space_to_replicate(needed_bytes, cx) {
        return true;
    }
    if !cx.file.is_waiting_for_space() {
        slog::warn!(cx.log, "the disk is full: this node takes no more transactions until space is freed";
            "needed_bytes" => needed_bytes);
        cx.request_heartbeat();
    }
    cx.file.begin_wait_for_space(bytes);
    false
}

impl Slave {
    /// Takes only the committed position from an append, while there is no space for transactions. The answer repeats
    /// the number of an earlier append, so the master does not resume its stream.
    pub(super) fn learn_commit_while_full(
        &mut self,
        append: &Append,
        cx: &mut Context,
    ) -> Result<(), AppendError> {
        let tip = cx.file.tip().seq;
        if append.prev.seq <= tip && file_has_readable_tip(&append.prev, cx)? {
            self.learn_positions(append, Comparison::equal_up_to(append.prev.seq), tip, cx);
            cx.emit(Event::Committed);
        }
        if append.commit.seq > cx.file.committed() && !cx.file.is_behind_for_lack_of_space() {
            let has_commit = append.commit.seq <= tip && file_has_readable_tip(&append.commit, cx)?;
            if !has_commit {
                cx.file.mark_behind_for_lack_of_space();
                cx.request_heartbeat();
            }
        }
        if append.want_reply {
            self.acknowledge_durable_tip(cx);
        }
        Ok(())
    }
}

impl Role {
    pub fn resume_appends_if_space(&mut self, cx: &mut Context) {
        if cx.file.is_awaited_space_free() {
            slog::info!(cx.log, "there is disk space again: this node catches up");
            cx.file.end_wait_for_space();
            cx.request_heartbeat();
            self.send_hello_to_master(cx);
        }
    }
}
