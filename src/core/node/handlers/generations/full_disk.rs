//! What a running node does when a write finds no space, whatever the file system has reported.
//!
//! The disk keeps a failed append and all later tasks (`storage::task`). The node removes what it can do without, one
//! thing at a time: first a base that no other node relies on, then the older files that may go. The disk repeats the
//! append after each removal. When nothing is left, the node starts again.

use super::GenerationHandler;
use super::base_fetch::is_partial;
use super::rebase::RebaseStage;
use crate::delays::WRITE_AGAIN_MS;
use crate::node::state::{Context, JobDone, local_file, stop};
use crate::pack::JobError;
use crate::shelf::ShelfError;
use crate::storage::DiskError;

const DISK_FILLED_UP: &str = "its disk has filled up while it wrote the new file";

pub(super) fn has_job_lacked_space(done: &JobDone) -> bool {
    matches!(&done.result, Err(JobError::Disk(error) | JobError::Shelf(ShelfError::Io(error))) if error.is_no_space())
}

impl GenerationHandler {
    pub fn on_append_lacks_space(&mut self, error: &DiskError, cx: &mut Context) {
        let is_space_coming = self.give_up_unreported_base(cx)
            || self.old_files.is_removal_recent(cx.now)
            || (!mutant!(OlderFileKeptOnFullDisk) && self.old_files.remove_next_file(cx));
        if is_space_coming {
            self.append_failed_at = Some(cx.now);
        } else {
            stop::on_append_failed(error, cx);
        }
    }

    /// The space of a file is free only some time after its removal. An empty removal makes the disk try again.
    pub(super) fn repeat_failed_append_if_due(&mut self, cx: &mut Context) {
        if self.append_failed_at.take_if(|at| cx.now.since_ms(*at) >= WRITE_AGAIN_MS).is_some() {
            local_file::remove_files(Vec::new(), cx);
        }
    }

    /// Returns whether there was such a base.
    fn give_up_unreported_base(&mut self, cx: &mut Context) -> bool {
        let has_given_up = !mutant!(BaseKeptOnFullDisk)
            && (self.give_up_base_of_pack(DISK_FILLED_UP, cx) || self.give_up_base_of_rebase(cx));
        if has_given_up {
            self.old_files.record_removal(self.space.new_file_bytes, cx.now);
        }
        has_given_up
    }

    fn give_up_base_of_rebase(&mut self, cx: &mut Context) -> bool {
        let is_writing = |stage: &mut RebaseStage| {
            matches!(stage, RebaseStage::Making { .. } | RebaseStage::Fetching)
        };
        let Some(stage) = self.rebase.take_if(is_writing) else { return false };
        if let RebaseStage::Making { base_stage, .. } = stage {
            base_stage.cancel(cx);
        }
        self.base_fetch = None;
        let mut partial_names = cx.setup.disk.list().unwrap_or_default();
        partial_names.retain(|name| is_partial(name));
        local_file::remove_files(partial_names, cx);
        self.on_rebase_output_failed();
        self.fail_rebase_attempt(DISK_FILLED_UP.to_owned(), cx);
        true
    }
}
