//! What a running node does when a write finds no space, whatever the file system has reported.
//!
//! The disk keeps a failed append and all later tasks (`storage::task`). The node removes what it can do without, one
//! thing at a time: first a base that no other node relies on, then the older files that may go. The disk repeats the
//! append after each removal. When nothing is left, the node starts again.

use super::DiskSpace;
use crate::delays::WRITE_AGAIN_MS;
use crate::node::handlers::generations::old_files::OldFiles;
use crate::node::state::{Context, JobDone, local_file, stop};
use crate::pack::JobError;
use crate::shelf::ShelfError;
use crate::storage::DiskError;

pub fn has_job_lacked_space(done: &JobDone) -> bool {
    matches!(&done.result, Err(JobError::Disk(error) | JobError::Shelf(ShelfError::Io(error))) if error.is_no_space())
}

impl DiskSpace {
    /// `has_given_up_base`: a pack or a rebase has just removed its new file for this append.
    pub fn on_append_lacks_space(
        &mut self,
        error: &DiskError,
        has_given_up_base: bool,
        old_files: &mut OldFiles,
        cx: &mut Context,
    ) {
        if has_given_up_base {
            old_files.record_removal(self.new_file_bytes, cx.now);
        }
        let is_space_coming = has_given_up_base
            || old_files.is_removal_recent(cx.now)
            || (!mutant!(OlderFileKeptOnFullDisk) && old_files.remove_next_file(cx));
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
}
