//! How a node that has lost its promise gets it back.
//!
//! A node accepts nothing from epochs below its promise. It promises an epoch only after the fence of that epoch, or of
//! the one just before it, was committed in Raft. That fence is in the Raft log before any command that this process
//! proposes. So it proposes a barrier, and when its own state has applied it, it promises the epoch of that state.
//! Until then it takes no part in elections of a master and acknowledges nothing. Its votes in Raft are in the Raft
//! log, which it still has. The lost promise may be one epoch greater, but the node counts only from that epoch on.
//!
//! A new member has never acknowledged anything, so the promise is all that it needs.
//!
//! A disk without a promise may also have an older data file, for example if only that file was put back from a backup.
//! So the end of the file does not count before the next epoch, as after a loss of data (`storage::loss`).

use packmaster_proto::control::Barrier;
use packmaster_proto::control::command::Kind as CommandKind;

use crate::delays::PROPOSE_AGAIN_MS;
use crate::node::state::{Context, PromiseRecoveryStage, consensus, local_file, members};
use crate::storage::task::RECOVERING;

pub fn propose_barrier_if_promise_lost(cx: &mut Context) {
    // A witness has acknowledged no data, so it has none to recover.
    let is_recovering = cx.voter.unrecovered_loss.is_some();
    if is_recovering && cx.control.mastership().is_some() && members::is_witness(cx) {
        cx.voter.unrecovered_loss = None;
        local_file::remove_files(vec![RECOVERING.into()], cx);
    }
    let is_checking = cx.voter.rollback_check.is_some();
    let stage = &mut cx.voter.promise_recovery;
    let Some(PromiseRecoveryStage::Unknown { barrier_proposed }) = stage else { return };
    if is_checking || !barrier_proposed.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
        return;
    }
    let barrier = Barrier { node: cx.setup.id.0, boot: cx.setup.boot.0 };
    consensus::propose(CommandKind::Barrier(barrier), cx);
}
