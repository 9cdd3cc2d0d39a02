//! Gives the meter of `policy::catch_up` its goal.

use packmaster_proto::control::Beat;

use super::live_heartbeat;
use crate::node::state::Context;
use crate::policy::catch_up::Goal;
use crate::replication::quorum::majority;

/// What all nodes have to reach, by the file that has most of what is committed. None unless the master is
/// heard in its epoch. A master may have been replaced without knowing it, so it must hear a majority in that epoch.
///
/// A restarted node does not know what is committed until the master is open. So while the master is not open, the goal
/// is the longest history that any node has written.
pub fn catch_up_goal(own_beat: &Beat, cx: &Context) -> Option<Goal> {
    let master = cx.control.mastership()?.master;
    // A node of another epoch may have a history that has ended.
    let is_in_epoch = |beat: &&Beat| beat.promised == cx.control.epoch().0 && beat.takes_part;
    let is_master_open = if master == cx.setup.id {
        let voters = cx.control.voters();
        let beat_of = |id| if id == master { Some(own_beat) } else { live_heartbeat(id, cx) };
        let following = voters.iter().filter_map(|id| beat_of(*id)).filter(is_in_epoch).count();
        if following < majority(voters.len()) && !mutant!(LoneMasterIsCurrent) {
            return None;
        }
        cx.control.is_open() && cx.control.master() == Some((master, cx.setup.boot))
    } else {
        live_heartbeat(master, cx).filter(is_in_epoch)?.open
    };
    let is_committed_known = is_master_open || mutant!(RestartForgetsGoal);
    let goal_of = |beat: &Beat| {
        if is_committed_known { Goal::of(beat) } else { Goal::of_written(beat) }
    };
    let own = Goal {
        seq: if is_committed_known { cx.file.committed().0 } else { cx.file.tip().seq.0 },
        generation: cx.file.durable_position().generation.0,
        file_bytes: cx.file.tip().offset,
    };
    let beats = cx.control.data_members().filter_map(|member| live_heartbeat(member.id, cx));
    beats.filter(is_in_epoch).map(goal_of).chain([own]).max()
}
