//! How a node that has lost its promise gets it back.
//!
//! The promise says below which epoch this node takes nothing. A node promises an epoch only after the epoch's fence was
//! committed in Raft. So everything that earlier processes of this node can have promised is in the Raft log before any command
//! that this process proposes. It proposes a barrier, and when its own state has applied it, it promises the epoch of that state.
//! Until then it takes no part in elections of a master and acknowledges nothing. Its votes in Raft are in the Raft log, which it
//! still has.
//!
//! A new member has never acknowledged anything, so the promise is all that it needs.
//!
//! A disk without a promise may also have an older data file, for example if an administrator has restored only that one from a
//! backup. So the end of the file does not count before the next epoch, as after a loss of data (`storage::loss`).

use packmaster_proto::control::Barrier;
use packmaster_proto::control::command::Kind as CommandKind;

use crate::delays::PROPOSE_AGAIN_MS;
use crate::node::ground::context::Context;
use crate::node::ground::local_file::tasks::Purpose;
use crate::node::ground::voter::LostPromise;
use crate::storage::task::{DiskTask, RECOVERING};

impl Context {
    /// Proposes a barrier if this node has lost its promise.
    pub fn poll_barrier(&mut self) {
        // A witness has acknowledged no data, so it has none to recover.
        if self.voter.recovering.is_some()
            && self.control.mastership().is_some()
            && self.is_witness()
        {
            self.voter.recovering = None;
            self.disk(Purpose::Housekeeping, DiskTask::Remove { names: vec![RECOVERING.into()] });
        }
        let Some(LostPromise::Unknown { barrier_proposed }) = &mut self.voter.lost_promise else {
            return;
        };
        if self.voter.amnesia_check.is_some() || !barrier_proposed.take(PROPOSE_AGAIN_MS, self.now)
        {
            return;
        }
        let (node, boot) = (self.setup.id.0, self.setup.boot.0);
        self.propose(CommandKind::Barrier(Barrier { node, boot }));
    }
}
