//! What the master knows about one slave, and what it sends to it next.
//!
//! The master *probes* a slave until the slave has shown that it takes appends from a known position. Then it
//! *streams*: appends follow each other without waiting for answers, up to a window. Everything that breaks the stream
//! (a mismatch, a lost connection, silence) leads back to probing from the newest common position. Data that is sent
//! twice does no harm, since the slave recognises by the chains what it already has.
//!
//! A long transaction is sent in pieces (`transfer`). Appends are numbered, and every reply names the newest append
//! that the slave had processed. Messages on a connection keep their order. So a reply to number n covers everything up
//! to n and nothing after it: what was sent after n is still on its way and is not sent again.
//!
//! Every append announces the committed position. An append without transactions is sent for that at once if the
//! slave's clients wait for it, and otherwise only if no other append follows within `COMMIT_NOTICE_DELAY_US`.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::transfer::{TransferSettings, TransferredBytesCounter};
use super::window::SendWindow;
use crate::delays::{
    COMMIT_NOTICE_DELAY_US, PROBE_PAUSE_MS, PROBE_RETRY_MS, STALL_MS, STALL_MS_MAX,
};
use crate::types::{Now, Seq, Tip};

/// Limit for the transactions in the first probe, in bytes. Each new connection causes another first probe, so it never
/// contains more than this connection carries in one piece. A repeated probe contains none, since the answer may only
/// be late because something long is still being sent.
const FIRST_PROBE_BYTES_MAX: u64 = 64 << 10;
const BATCH_BYTES: u64 = 1 << 20;
const PROBE_RETRY_DOUBLINGS_MAX: u32 = 4;

/// Whether the master still searches for the position where the slave's file matches, or streams from there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Mode {
    Probing {
        /// When the last probe was sent, and how many were sent before it.
        last_probe: Option<(Now, u32)>,
        /// Number of the first probe. Replies to earlier appends do not show where to begin.
        first: u64,
    },
    Streaming,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NextAppend {
    pub prev: Tip,
    pub append_number: u64,
    pub payload: AppendPayload,
    pub want_reply: bool,
}

/// What an append contains besides its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendPayload {
    /// No transactions: only a new commit position, or a request for a reply.
    Nothing,
    /// As many whole transactions as fit into `bytes_max`. With `one_at_least`, the first one is sent whatever its
    /// length.
    Whole { bytes_max: u64, one_at_least: bool },
    /// `bytes` of the transaction after `prev`, from `offset` on. With 0 bytes the append only names the transaction.
    Piece { offset: u64, bytes: u64 },
}

/// A slave's reply to an append that it took. All positions in it are in the master's file as well.
#[derive(Clone, Copy, Debug)]
pub struct AppendAck {
    pub durable_tip: Tip,
    pub written_tip: Tip,
    pub last_append_number: u64,
    /// The number of bytes that the slave has of the transaction after `written_tip`.
    pub partial_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct InFlightAppend {
    number: u64,
    /// The last transaction in this append, or the one that it has a piece of.
    seq: Seq,
    bytes: u64,
    /// The append is a piece other than the last. It counts as arrived once a reply covers its number.
    is_piece: bool,
    sent: Now,
}

/// A transaction that is being sent in pieces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct PiecewiseSendProgress {
    /// This many bytes of it have arrived or are on their way.
    upto: u64,
    /// Pieces with lower numbers were sent before the transfer last restarted.
    since: u64,
}

/// What the master knows about one slave in its epoch.
#[derive(Debug, Serialize, Deserialize)]
pub struct FollowerProgress {
    state: Mode,
    /// Everything up to here is in the slave's file or on its way.
    sent: Tip,
    /// Progress of the transaction after `sent`.
    partial: Option<PiecewiseSendProgress>,
    /// The number of the append with the last piece, and its transaction. When that number is answered, the slave must
    /// have written the transaction.
    finished: Option<(u64, Seq)>,
    acked: Tip,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: u64,
    window: SendWindow,
    number: u64,
    commit_sent: Seq,
    /// When a greater committed position that nobody waits for is announced, in microseconds of the monotonic clock.
    announce_us: Option<u64>,
    /// When the slave last acknowledged something, or sending resumed.
    progress: Now,
    moved: TransferredBytesCounter,
}

impl FollowerProgress {
    /// A slave that probably has everything up to `guess`.
    pub fn new(guess: Tip, pacing: TransferSettings, now: Now) -> FollowerProgress {
        FollowerProgress {
            state: Mode::Probing { last_probe: None, first: 1 },
            sent: guess,
            partial: None,
            finished: None,
            acked: Tip::default(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            window: SendWindow::new(pacing, now),
            number: 0,
            commit_sent: Seq(0),
            announce_us: None,
            progress: now,
            moved: TransferredBytesCounter::default(),
        }
    }

    pub fn durable_tip(&self) -> Tip {
        self.acked
    }

    /// Whether the slave has confirmed that it takes appends.
    pub fn is_streaming(&self) -> bool {
        self.state == Mode::Streaming
    }

    /// Whether the slave is being sent pieces. Then its replies must include what it has written.
    pub fn is_sending_pieces(&self) -> bool {
        self.partial.is_some() || self.finished.is_some()
    }

    pub fn transferred_bytes(&self) -> u64 {
        self.moved.total_bytes()
    }

    /// What to send now, if anything. The master's file ends at `tip`, and `end_of` returns the end of a transaction.
    /// The slave's clients may be waiting for the transactions up to `awaited` to be committed.
    pub fn plan_next_append(
        &mut self,
        tip: Tip,
        committed: Seq,
        awaited: Seq,
        end_of: impl FnOnce(Seq) -> Option<u64>,
        now: Now,
    ) -> Option<NextAppend> {
        let awaits_ack = self.is_streaming() && !self.in_flight.is_empty();
        if awaits_ack && now.since_ms(self.progress) >= self.ack_timeout_ms() {
            self.restart_probing();
        }
        let prev = self.sent;
        let append_number = self.number + 1;
        match self.state {
            Mode::Probing { last_probe, .. } => {
                if last_probe.is_some_and(|(at, tries)| now.since_ms(at) < PROBE_RETRY_MS << tries)
                {
                    return None;
                }
                let next = (prev.seq < tip.seq).then(|| end_of(prev.seq.next())).flatten();
                let bytes_max =
                    FIRST_PROBE_BYTES_MAX.min(self.window.unsplit_transaction_bytes_max());
                let payload = match next.map(|end| end.saturating_sub(prev.offset)) {
                    None => AppendPayload::Nothing,
                    Some(len) if last_probe.is_none() && len <= bytes_max => {
                        AppendPayload::Whole { bytes_max, one_at_least: false }
                    }
                    // Only names the next transaction, so that a slave with another history notices the difference.
                    Some(_) => AppendPayload::Piece { offset: 0, bytes: 0 },
                };
                Some(NextAppend { prev, append_number, payload, want_reply: true })
            }
            Mode::Streaming => {
                let room = self.window.size_bytes().saturating_sub(self.in_flight_bytes);
                let behind = self.sent.seq < tip.seq && room > 0;
                let payload = if behind {
                    self.next_payload(room, end_of(self.sent.seq.next())?)
                } else {
                    AppendPayload::Nothing
                };
                let is_due = behind || self.poll_commit_announcement(committed, awaited, now);
                is_due.then_some(NextAppend { prev, append_number, payload, want_reply: false })
            }
        }
    }

    /// Whether the committed position needs an append of its own now.
    fn poll_commit_announcement(&mut self, committed: Seq, awaited: Seq, now: Now) -> bool {
        if !self.is_commit_unannounced(committed) {
            return false;
        }
        let due_us = *self.announce_us.get_or_insert(now.mono_us + COMMIT_NOTICE_DELAY_US);
        self.commit_sent < awaited || now.mono_us >= due_us
    }

    pub fn is_commit_unannounced(&self, committed: Seq) -> bool {
        committed > self.commit_sent
    }

    fn next_payload(&self, room: u64, end: u64) -> AppendPayload {
        let len = end.saturating_sub(self.sent.offset);
        match self.partial {
            None if len <= self.window.unsplit_transaction_bytes_max() => {
                AppendPayload::Whole { bytes_max: room.min(BATCH_BYTES), one_at_least: true }
            }
            partial => {
                let offset = partial.map_or(0, |partial| partial.upto).min(len);
                AppendPayload::Piece { offset, bytes: self.window.piece_bytes().min(len - offset) }
            }
        }
    }

    /// The caller has sent an append without a piece that ends at `upto`.
    pub fn on_append_sent(&mut self, upto: Tip, bytes: u64, committed: Seq, now: Now) {
        self.count_append(committed);
        match &mut self.state {
            Mode::Probing { last_probe, .. } => {
                let tries = last_probe.map_or(0, |(_, tries)| tries + 1);
                *last_probe = Some((now, tries.min(PROBE_RETRY_DOUBLINGS_MAX)));
            }
            Mode::Streaming if bytes > 0 => {
                self.add_in_flight_append(upto.seq, bytes, false, now);
                self.sent = upto;
            }
            Mode::Streaming => {}
        }
    }

    /// The caller has sent `bytes` from `offset` on, of the transaction that ends at `end`.
    pub fn on_piece_sent(&mut self, end: Tip, offset: u64, bytes: u64, committed: Seq, now: Now) {
        if !self.is_streaming() {
            return self.on_append_sent(self.sent, 0, committed, now);
        }
        self.count_append(committed);
        let upto = offset + bytes;
        let is_last = self.sent.offset + upto == end.offset;
        self.add_in_flight_append(end.seq, bytes.max(1), !is_last, now);
        if is_last {
            self.finished = Some((self.number, end.seq));
            self.sent = end;
            self.partial = None;
        } else {
            let since = self.partial.map_or(self.number, |partial| partial.since);
            self.partial = Some(PiecewiseSendProgress { upto, since });
        }
    }

    fn count_append(&mut self, committed: Seq) {
        self.number += 1;
        self.commit_sent = self.commit_sent.max(committed);
        self.announce_us = None;
    }

    fn add_in_flight_append(&mut self, seq: Seq, bytes: u64, is_piece: bool, now: Now) {
        if self.in_flight.is_empty() {
            self.progress = now;
            self.window.on_sending_resumed(now);
        }
        let number = self.number;
        self.in_flight.push_back(InFlightAppend { number, seq, bytes, is_piece, sent: now });
        self.in_flight_bytes += bytes;
    }

    pub fn on_ack(&mut self, ack: AppendAck, now: Now) {
        let position = ack.durable_tip.offset + ack.written_tip.offset + ack.partial_bytes;
        self.moved.record_position(position);
        // Ignores a number that was never used.
        let number = if ack.last_append_number > self.number { 0 } else { ack.last_append_number };
        if ack.durable_tip.seq > self.acked.seq {
            self.acked = ack.durable_tip;
            self.progress = now;
        }
        match self.state {
            // What was sent before the probe is still on its way, and the answer to the probe comes after it.
            Mode::Probing { first, .. } if number < first => return,
            Mode::Probing { .. } => self.begin_streaming(&ack, now),
            Mode::Streaming => {}
        }
        if ack.durable_tip.seq > self.sent.seq {
            self.sent = ack.durable_tip;
            self.partial = None;
        }
        self.remove_acknowledged_appends(ack.durable_tip.seq, number, now);
        self.check_for_lost_pieces(&ack, number);
    }

    fn begin_streaming(&mut self, ack: &AppendAck, now: Now) {
        self.state = Mode::Streaming;
        self.sent = ack.written_tip;
        self.commit_sent = Seq(0);
        if ack.written_tip.seq > ack.durable_tip.seq {
            // The slave has written this, so it is not sent again, but it is not acknowledged yet.
            let bytes = ack.written_tip.offset - ack.durable_tip.offset;
            self.add_in_flight_append(ack.written_tip.seq, bytes, false, now);
        }
        let since = self.number + 1;
        self.partial = (ack.partial_bytes > 0)
            .then_some(PiecewiseSendProgress { upto: ack.partial_bytes, since });
    }

    fn remove_acknowledged_appends(&mut self, durable: Seq, number: u64, now: Now) {
        while let Some(first) = self.in_flight.front()
            && (first.seq <= durable || (first.is_piece && first.number <= number))
        {
            let InFlightAppend { bytes, sent, .. } = *first;
            self.window.resize_on_ack(bytes, self.in_flight_bytes, sent, now);
            self.in_flight_bytes -= bytes;
            self.in_flight.pop_front();
            self.progress = now;
        }
    }

    /// Checks the slave's progress on a transaction that is sent in pieces, and arranges to resend what was lost.
    fn check_for_lost_pieces(&mut self, ack: &AppendAck, number: u64) {
        if let Some((last, seq)) = self.finished
            && number >= last
        {
            self.finished = None;
            if ack.written_tip.seq < seq {
                // The slave could not verify the transaction, or a piece was lost.
                return self.restart_probing();
            }
        }
        let Some(partial) = self.partial else { return };
        if ack.written_tip.seq != self.sent.seq {
            return;
        }
        let on_its_way =
            self.in_flight.iter().filter(|append| append.is_piece && append.number > number);
        let on_its_way: u64 = on_its_way.map(|append| append.bytes).sum();
        let should_have = partial.upto.saturating_sub(on_its_way);
        if ack.partial_bytes > partial.upto {
            self.partial = Some(PiecewiseSendProgress { upto: ack.partial_bytes, ..partial });
        } else if ack.partial_bytes < should_have && number >= partial.since {
            // Pieces after a gap are useless to the slave.
            self.in_flight.retain(|append| !append.is_piece);
            self.in_flight_bytes = self.in_flight.iter().map(|append| append.bytes).sum();
            let since = self.number + 1;
            self.partial = Some(PiecewiseSendProgress { upto: ack.partial_bytes, since });
        }
    }

    /// Handles the slave's refusal of append `number` (0: unknown) by probing from `common`, which is in both files.
    /// Returns false, and changes nothing, if that probe is about to be sent or the refused append is older than the
    /// present probing.
    pub fn on_append_refused(&mut self, common: Tip, number: u64) -> bool {
        let last_probe = match self.state {
            Mode::Probing { last_probe: None, .. } if self.sent == common => return false,
            // A late refusal of something that was sent before the stream broke.
            Mode::Probing { first, .. } if number > 0 && number < first => return false,
            // One probe is enough for all refusals.
            Mode::Probing { last_probe, .. } if self.sent == common => last_probe,
            _ => None,
        };
        self.moved.reset_position();
        self.probe_from(common, last_probe);
        true
    }

    /// The slave itself reports that it takes appends from here, so the next probe is not delayed.
    pub fn probe_at_once_from(&mut self, common: Tip) {
        self.probe_from(common, None);
    }

    /// Handles a new connection to the slave. A probe that was sent a moment ago is not repeated; otherwise a lossy
    /// network would get ever more messages.
    pub fn on_reconnected(&mut self, now: Now) {
        match self.state {
            Mode::Probing { last_probe: Some((at, _)), .. }
                if now.since_ms(at) < PROBE_PAUSE_MS => {}
            _ => self.restart_probing(),
        }
    }

    /// Returns to probing, since it is unknown which of the appends in flight have arrived.
    fn restart_probing(&mut self) {
        let from = if self.acked.seq > Seq(0) { self.acked } else { self.sent };
        self.probe_from(from, None);
    }

    fn probe_from(&mut self, from: Tip, last_probe: Option<(Now, u32)>) {
        let first = match (self.state, last_probe) {
            (Mode::Probing { first, .. }, Some(_)) => first,
            _ => self.number + 1,
        };
        self.state = Mode::Probing { last_probe, first };
        self.sent = from;
        self.partial = None;
        self.finished = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// How long to wait for an acknowledgement. The data on its way needs time as well.
    fn ack_timeout_ms(&self) -> u64 {
        let on_its_way_ms = self.in_flight_bytes * 1000 / self.window.settings().rate_min.max(1);
        (STALL_MS + 2 * self.window.last_ack_delay_ms() + on_its_way_ms).min(STALL_MS_MAX)
    }

    /// The latest time to call `plan_next_append` again, in microseconds of the monotonic clock. None while streaming
    /// with nothing in flight and nothing to announce.
    pub fn deadline_us(&self) -> Option<u64> {
        match self.state {
            Mode::Probing { last_probe, .. } => Some(
                last_probe.map_or(0, |(at, tries)| at.mono_us + (PROBE_RETRY_MS << tries) * 1000),
            ),
            Mode::Streaming => {
                let stalls_us = self.progress.mono_us + self.ack_timeout_ms() * 1000;
                let stalls_us = (!self.in_flight.is_empty()).then_some(stalls_us);
                stalls_us.into_iter().chain(self.announce_us).min()
            }
        }
    }
}

#[cfg(test)]
mod tests;
