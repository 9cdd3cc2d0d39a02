//! Checks a peer's message before raft-rs sees it: its numbers must be plausible, and it must not make raft-rs panic.

use packmaster_proto::control::RaftMessage;
use raft::eraftpb::{Message, MessageType};

use super::{Driver, DriverError};
use crate::plausible::{
    INDEX_AHEAD_MAX, ImplausibleNumber, PeerClaimKind, TERM_AHEAD_MAX, not_far_ahead,
};

impl Driver {
    /// Refuses numbers that are further ahead than this node can explain (see the table in `plausible`). An accepted
    /// term or index cannot be taken back, and raft-rs counts up from it.
    pub(super) fn check_numbers_plausible(
        &self,
        message: &RaftMessage,
        claimed: bool,
    ) -> Result<(), DriverError> {
        let from = message.from;
        let term = self.term();
        let last = self.raw_node.raft.raft_log.last_index();
        let is = |kind: MessageType| message.msg_type == kind as u32;
        let disbelieved = |number| DriverError::Disbelieved { from, implausible_number: number };
        if !mutant!(FarTermBelieved) {
            not_far_ahead("term", message.term, term, TERM_AHEAD_MAX).map_err(disbelieved)?;
        }
        let asks_for_vote = super::asks_for_vote(message);
        if asks_for_vote && message.log_term >= message.term.max(1) {
            let field = "term of its last entry";
            let number =
                ImplausibleNumber { field, peer_value: message.log_term, own_value: message.term };
            return Err(disbelieved(number));
        }
        if mutant!(FarIndexBelieved) {
            return Ok(());
        }
        if is(MessageType::MsgAppend) {
            let payload = message.index.saturating_add(message.entries.len() as u64);
            not_far_ahead("commit index", message.commit, payload, INDEX_AHEAD_MAX)
                .map_err(disbelieved)?;
        }
        let unproved = |what, theirs, ahead, claim| match not_far_ahead(what, theirs, last, ahead) {
            Err(number) if !claimed => Err(DriverError::Claimed { from, number, claim }),
            _ => Ok(()),
        };
        if is(MessageType::MsgHeartbeat) && message.term >= term {
            // A leader sends only a commit index that this node has acknowledged.
            unproved("commit index", message.commit, 0, PeerClaimKind::RaftLogForgotten)?;
        }
        if asks_for_vote {
            unproved("last index", message.index, INDEX_AHEAD_MAX, PeerClaimKind::FarAhead)?;
        }
        Ok(())
    }

    /// Refuses messages on which raft-rs would panic.
    pub(super) fn check_wont_panic_raft(&self, message: &Message) -> Result<(), DriverError> {
        let log = &self.raw_node.raft.raft_log;
        let from = message.from;
        let last = log.last_index();
        let committed = log.committed;
        let current = message.term == self.term();
        match message.msg_type {
            MessageType::MsgHeartbeat if message.term >= self.term() && message.commit > last => {
                let why = format!(
                    "it says that entry {} is committed here, but {last} is the last one",
                    message.commit
                );
                Err(DriverError::Refused { from, why })
            }
            MessageType::MsgAppend if message.term >= self.term() => {
                let conflicts =
                    |index: u64, term| index <= committed && !log.match_term(index, term);
                let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
                let mut known = entries.filter(|(index, _)| *index >= log.first_index());
                let joins = log.match_term(message.index, message.log_term);
                let conflict = known.find(|&(index, term)| joins && conflicts(index, term));
                let Some((index, term)) = conflict else { return Ok(()) };
                let why =
                    format!("its entry {index} of term {term} differs from the committed one");
                Err(DriverError::Contradicts { from, why })
            }
            MessageType::MsgAppendResponse
                if current && self.is_leader() && !message.reject && message.index > last =>
            {
                let field = "acknowledged index";
                let implausible_number =
                    ImplausibleNumber { field, peer_value: message.index, own_value: last };
                Err(DriverError::Disbelieved { from, implausible_number })
            }
            _ => Ok(()),
        }
    }
}
