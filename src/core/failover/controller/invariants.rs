//! What the controller relies on, of its own memory and the replicated state.

use packmaster_proto::control::command::Kind;

use super::Controller;
use crate::control::State;
use crate::types::{Epoch, Now};

impl Controller {
    pub(crate) fn check_invariants(&self, state: &State, now: Now) {
        let epoch = state.epoch();
        for (of, since) in [self.epoch_open_since, self.epoch_abandoned_since].into_iter().flatten()
        {
            invariant!(
                of <= epoch && since.mono_us <= now.mono_us,
                "the leader times only epochs that Raft has decided: {of} in {epoch}"
            );
        }
        let opening = self.master_opening_progress.as_ref();
        invariant!(
            opening.is_none_or(|opening| opening.epoch <= epoch),
            "the leader waits only for a master that was elected"
        );
        match self.current_fence_since {
            Some((of, _)) => invariant!(
                of.0 <= epoch.0 + 1,
                "voters are asked at most for the epoch after the decided one: {of} in {epoch}"
            ),
            None => invariant!(
                self.fence_request_timers.is_empty(),
                "voters are asked only for a fence"
            ),
        }
        if let Some((proposal, _)) = &self.last_proposal {
            check_proposal(proposal, state);
        }
        self.pack_scheduler.check_invariants(state);
    }
}

/// Every change of the state clears the last proposal, so it was made for this very state.
fn check_proposal(proposal: &Kind, state: &State) {
    let pack = state.pack().map(|pack| pack.id.0);
    match proposal {
        Kind::Fence(fence) => {
            invariant!(Epoch(fence.epoch) > state.epoch(), "a fence begins a new epoch");
            invariant!(
                fence.pack == 0 || Some(fence.pack) == pack,
                "a switch names the pack in progress"
            );
        }
        Kind::Elect(elect) => {
            let fenced = state.pending_election().map(|fence| fence.epoch.0);
            invariant!(
                fenced == Some(elect.epoch),
                "a master is elected for the epoch that is fenced"
            );
            invariant!(elect.voters.contains(&elect.master), "the master is a voter of its epoch");
        }
        Kind::Opened(opened) => {
            invariant!(opened.epoch == state.epoch().0, "only the newest epoch opens")
        }
        Kind::PackStart(_) => invariant!(
            pack.is_none() && state.is_open(),
            "a pack starts only under a master that serves, and beside no other pack"
        ),
        Kind::PackCancel(cancel) => {
            invariant!(Some(cancel.pack) == pack, "only the pack in progress is cancelled")
        }
        _ => {}
    }
}
