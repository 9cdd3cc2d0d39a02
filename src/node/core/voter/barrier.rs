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

use crate::delays::PROPOSE_AGAIN_MS;
use crate::node::core::context::Context;
use crate::node::core::events::Event;
use crate::node::core::local_file::tasks::Purpose;
use crate::node::core::role::Role;
use crate::node::core::voter::LostPromise;
use crate::proto::control::Barrier;
use crate::proto::control::command::Kind as CommandKind;
use crate::storage::loss::LossBound;
use crate::storage::task::DiskTask;
use crate::types::{Epoch, Generation};

impl Context {
    /// Proposes a barrier if this node has lost its promise.
    pub fn poll_barrier(&mut self) {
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

impl Role {
    /// A barrier was applied.
    pub fn on_barrier(&mut self, barrier: &Barrier, cx: &mut Context) {
        let ours = (barrier.node, barrier.boot) == (cx.setup.id.0, cx.setup.boot.0);
        if !ours || !matches!(cx.voter.lost_promise, Some(LostPromise::Unknown { .. })) {
            return;
        }
        let epoch = cx.control.epoch();
        if epoch == Epoch(0) {
            // There was no election yet, so nothing was ever promised or acknowledged.
            cx.voter.lost_promise = None;
            cx.disk(Purpose::Housekeeping, DiskTask::Promise { epoch });
            cx.tell(Event::TakesPart);
            return;
        }
        let me = cx.setup.id;
        cx.voter.lost_promise = Some(LostPromise::Written);
        if !cx.control.voters().contains(&me) && cx.control.promise_of(me) == Epoch(0) {
            slog::info!(cx.log, "this node is a new member, and begins to follow the master"; "epoch" => epoch.0);
            return self.promise(epoch, cx);
        }
        slog::warn!(cx.log, "this disk had lost its promise, and Raft shows which epoch it can have been for; until the next one \
            this node neither votes nor acknowledges"; "epoch" => epoch.0);
        // Only an epoch after this one shows that the file has everything that this node has acknowledged.
        let unknown =
            LossBound { epoch, generation: Generation(u64::MAX), end: u64::MAX, bound: None };
        let loss = cx.voter.recovering.map_or(unknown, |loss| LossBound { epoch, ..loss });
        cx.voter.recovering = Some(loss);
        cx.disk(Purpose::Housekeeping, DiskTask::NoteLoss(loss));
        self.promise(epoch, cx);
    }
}
