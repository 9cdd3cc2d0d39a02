//! The pre-restore states that this node keeps (`policy::way_back`), and their release by an administrator.
//!
//! A release travels with the heartbeats. If all nodes restart before a file is removed, it is only kept longer.

use packmaster_proto::admin::AdminReply;
use serde::{Deserialize, Serialize};

use crate::admin::{done_reply, unchanged_reply};
use crate::node::state::Context;
use crate::policy::way_back::{self, PreRestoreFiles};

/// Which pre-restore states an administrator has asked this node to release.
#[derive(Default, Serialize, Deserialize)]
pub struct PreRestoreReleaseRequest {
    /// The generation of the newest restore when this node was asked for a release.
    released_restore_generation: u64,
}

/// The generation of the newest restore that is released, and so no longer has to be reversible.
pub fn released(cx: &Context) -> u64 {
    let beats = cx.control.members().filter_map(|member| cx.peers.health().heartbeat(member.id));
    let reported = beats.map(|beat| beat.report().released_restore);
    let own = cx.pre_restore_release.released_restore_generation;
    way_back::newest_released_restore(cx.control.finished_restores(), reported.chain([own]))
}

pub fn kept_pre_restore_files(cx: &Context) -> Vec<PreRestoreFiles> {
    if mutant!(WayBackRemoved) {
        return Vec::new();
    }
    way_back::pre_restore_files_to_keep(&cx.control, released(cx), cx.clock.wall_us_for_ages())
}

/// Releases the pre-restore states that this node keeps, and answers the request.
pub fn release_pre_restore_files(id: u64, cx: &mut Context) -> AdminReply {
    let Some(newest) = kept_pre_restore_files(cx).pop() else {
        return unchanged_reply(id, "nothing to release: no state from before a restore is kept");
    };
    cx.pre_restore_release.released_restore_generation = newest.restore_generation;
    cx.request_heartbeat();
    let text = "released: the states from before restores are now kept only as the keep.* settings require. \
        `packmaster ctl generations` shows which files stay";
    done_reply(id, text.to_owned(), Vec::new())
}
