//! The epochs in which durability `local` may have lost commits that nobody has counted.
//!
//! A master that acknowledges alone may have more in its file than any other node. That *tail* is *unseen* until an
//! election counts the master's report, until the master follows a later one and so has reported what it has cut off
//! (`losses`), or until it has another durability and a majority has everything. If its disk is replaced, its member is
//! removed or its file is lost first, the tail is *gone*: nothing can tell any more whether it had commits. Model:
//! `unseen_tail`.
//!
//! No command depends on this record, and it adds no entry to the history, so it needs no level (`levels`). What the
//! leader learns from heartbeats comes as a `TailLost` without transactions, which 0.9.0 refuses.

use packmaster_proto::control::{TailLost, UnseenTail};

use super::apply::{CommandResult, refuse_if};
use super::losses::LOSSES_MAX;
use super::settings::DURABILITY;
use super::state::State;
use crate::types::{Epoch, NodeId};

/// What is said of a tail that is gone, or about to go.
pub(crate) fn possible_loss_sentence(name: &str) -> String {
    format!(
        "Commits that {name} has acknowledged alone as master (durability local) may be lost: no other node has seen \
         the end of its file"
    )
}

impl State {
    /// Oldest first. They include the tail of a master that is still serving.
    pub(crate) fn unseen_tails(&self) -> &[UnseenTail] {
        &self.unseen_tails
    }

    /// Completes a sentence about giving up this member's disk, if that may lose commits. This also works just after
    /// the command that has given the disk up.
    pub(crate) fn with_possible_loss(&self, text: String, node: NodeId) -> String {
        let times = [Some(0), self.history.back().map(|entry| entry.wall_us)];
        let is_at_stake =
            |tail: &UnseenTail| tail.is_over && times.contains(&Some(tail.gone_wall_us));
        if self.unseen_tails.iter().any(|tail| tail.node == node.0 && is_at_stake(tail)) {
            format!("{text}. {}", possible_loss_sentence(&self.member_name(node)))
        } else {
            text
        }
    }

    pub(super) fn add_unseen_tail(&mut self, epoch: Epoch, master: NodeId) {
        if self.unseen_tails.last().is_some_and(|last| last.epoch >= epoch.0) {
            return;
        }
        let is_over = self.epoch_ends.range(epoch..).next().is_some();
        let name = self.member_name(master);
        self.unseen_tails.push(UnseenTail {
            epoch: epoch.0,
            node: master.0,
            name,
            is_over,
            gone_wall_us: 0,
        });
        if self.unseen_tails.len() > LOSSES_MAX {
            self.unseen_tails.remove(0);
        }
    }

    /// The elected master has begun serving, so all earlier epochs are over.
    pub(super) fn end_earlier_unseen_tails(&mut self) {
        let Some(elected) = &self.mastership else { return };
        let floor_epoch = elected.floor.tip.as_ref().map_or(0, |tip| tip.epoch);
        self.unseen_tails.retain_mut(|tail| {
            tail.is_over = tail.epoch < elected.epoch.0;
            // A master acknowledges nothing before a majority has its epoch start, which every later election finds.
            let has_served = tail.epoch <= floor_epoch;
            let is_in_floor = tail.epoch == floor_epoch
                && elected.reported.contains(&NodeId(tail.node))
                && !mutant!(ReportedTailInDoubt);
            !tail.is_over || (has_served && !is_in_floor && !mutant!(UnseenTailForgotten))
        });
    }

    /// The member's file will not show its tails any more.
    pub(super) fn give_up_unseen_tails(&mut self, at: u64, node: NodeId) {
        let is_awaited = |tail: &&mut UnseenTail| tail.node == node.0 && tail.gone_wall_us == 0;
        for tail in
            self.unseen_tails.iter_mut().filter(is_awaited).filter(|_| !mutant!(NewDiskShowsTail))
        {
            tail.gone_wall_us = at.max(1);
        }
    }

    /// Returns whether that tail was still awaited.
    pub(super) fn remove_unseen_tail(&mut self, epoch: u64, node: u64) -> bool {
        let is_meant =
            |tail: &mut UnseenTail| (tail.epoch, tail.node, tail.gone_wall_us) == (epoch, node, 0);
        self.unseen_tails.extract_if(.., is_meant).count() > 0
    }

    /// Applies what the leader has learned of an unseen tail.
    pub(super) fn on_tail_shown(&mut self, at: u64, shown: &TailLost) -> CommandResult {
        let TailLost { node, epoch, is_file_gone, after, .. } = *shown;
        refuse_if(after != self.setting_changed(DURABILITY), || {
            "the durability has changed since".into()
        })?;
        let is_awaited =
            |tail: &&mut UnseenTail| (tail.epoch, tail.node, tail.gone_wall_us) == (epoch, node, 0);
        let tail = self.unseen_tails.iter_mut().find(is_awaited);
        let tail =
            tail.ok_or_else(|| format!("nothing is awaited from node {node} about epoch {epoch}"))?;
        if is_file_gone {
            tail.gone_wall_us = at.max(1);
        } else {
            self.remove_unseen_tail(epoch, node);
        }
        Ok(())
    }

    /// Derives the record for a state that 0.9.0 has written. A master that a later election has counted has returned.
    pub(super) fn derive_unseen_tails(&mut self) {
        for (epoch, master) in self.alone_masters.clone() {
            if self.member(master).is_some() && self.promise_of(master) <= epoch {
                self.add_unseen_tail(epoch, master);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::command::Kind;

    use super::*;
    use crate::control::{ApplyOutcome, command};
    use crate::failover::fixture::ControllerFixture;

    fn local_cluster() -> ControllerFixture {
        let mut fixture = ControllerFixture::new();
        fixture.apply_setting(DURABILITY, "local");
        fixture
    }

    #[test]
    fn a_state_of_the_previous_release_gets_the_tail_of_its_master() {
        let state = local_cluster().state;
        assert_eq!(state.unseen_tails().len(), 1);
        let mut message = state.to_protobuf();
        message.unseen_tails = None;
        assert_eq!(State::from_protobuf(message), Ok(state));
    }

    #[test]
    fn a_tail_is_not_shown_by_what_was_learned_before_the_durability_became_local() {
        let mut state = local_cluster().state;
        let mut show = |after| {
            let kind = Kind::TailLost(TailLost { node: 1, epoch: 1, after, ..TailLost::default() });
            state.apply(state.applied() + 1, &command(state.epoch(), 5, NodeId(2), kind))
                == ApplyOutcome::Changed
        };
        let changed = local_cluster().state.setting_changed(DURABILITY);
        assert_eq!([show(0), show(changed), show(changed)], [false, true, false]);
        assert_eq!(State::decode(&state.encode()), Ok(state));
    }
}
