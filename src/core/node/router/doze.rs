//! Lets an idle node *doze*: it does its periodic work when pulses wake it anyway, and not by timers of its own.
//!
//! Most of what an idle node costs is waking up. A dozing node therefore counts Raft's ticks several at a time, and
//! polls its handlers only with its own heartbeats. That must delay neither a client nor the detection of a failure. So
//! a node stops dozing at the first input that brings work or news, and long before a silent peer could be overdue.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::proxy::link_message;

use super::Core;
use crate::delays::{IDLE_AFTER_MS, RetryTimer};
use crate::node::state::{Context, Input, peers};
use crate::raft::is_heartbeat_or_its_answer;

/// How much polling an input needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InputWeight {
    /// A pulse or keepalive for an idle node that does not doze. That node's own timers poll the handlers.
    SignOfLife,
    /// A periodic message without news. A dozing node polls its handlers only if its own heartbeat is due.
    Repetition,
    /// A periodic check or question, which one poll completes.
    Chore,
    /// Anything else. It may start a timer that needs frequent polls.
    Work,
}

impl InputWeight {
    pub(super) fn of(input: &Input, cx: &Context) -> InputWeight {
        use InputWeight::{Chore, Repetition, SignOfLife, Work};
        match input {
            Input::Peer { from, message, .. } => match &message.kind {
                Some(Kind::Pulse(_) | Kind::Keepalive(_)) => {
                    if peers::is_idle(cx) && !cx.peers.is_dozing() {
                        SignOfLife
                    } else {
                        Repetition
                    }
                }
                Some(Kind::Raft(raft)) if is_heartbeat_or_its_answer(raft) => Repetition,
                Some(Kind::Beat(beat)) if peers::is_repeated(*from, beat, cx) => Repetition,
                _ => Work,
            },
            Input::Link { message, .. } => match message.kind {
                Some(link_message::Kind::Ping(_)) => Repetition,
                _ => Work,
            },
            Input::Admin { message, .. } => match message.verb {
                Some(Verb::Status(_) | Verb::ArchiveTurn(_)) => Chore,
                _ => Work,
            },
            Input::Tick | Input::DiskDone { .. } | Input::RaftLooked { .. } => Chore,
            _ => Work,
        }
    }
}

impl Core {
    /// Does the periodic work that is due after an input, and decides whether the node dozes until the next one.
    pub(super) fn poll_or_doze(&mut self, weight: InputWeight) {
        if weight == InputWeight::SignOfLife {
            return peers::probe_silent_master(&mut self.cx);
        }
        let is_undisturbed = weight == InputWeight::Repetition && self.cx.peers.is_dozing();
        if is_undisturbed {
            self.poll_raft();
            self.deliver_events();
            if self.may_doze() && !self.heartbeat_sender.is_due(&self.cx) {
                return self.poll_proxies();
            }
        }
        self.poll_all_handlers();
        let may_doze = self.may_doze();
        self.cx.peers.set_dozing(may_doze);
    }

    pub(super) fn note_input(&mut self, weight: InputWeight) {
        if weight == InputWeight::Work {
            self.last_work = RetryTimer::since(self.cx.now);
        }
    }

    fn may_doze(&self) -> bool {
        let cx = &self.cx;
        (self.last_work.is_due(IDLE_AFTER_MS, cx.now) || mutant!(DozesBesideWork))
            && peers::is_idle(cx)
            && !self.has_more_work
            && !self.admin.has_pending_requests()
            && !cx.tasks.has_purpose(|_| true)
            && cx.raft.pending_write_since().is_none()
            && peers::can_pulses_replace_timers(cx)
            && !mutant!(IdleNodeNeverDozes)
    }
}
