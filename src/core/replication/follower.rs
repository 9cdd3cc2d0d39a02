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
    Piece { offset: u64, byte_count: u64 },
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
    last_seq: Seq,
    byte_count: u64,
    /// The append is a piece other than the last. It counts as arrived once a reply covers its number.
    is_non_final_piece: bool,
    sent_at: Now,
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
    mode: Mode,
    /// Everything up to here is in the slave's file or on its way.
    sent_tip: Tip,
    /// Progress of the transaction after `sent`.
    piecewise_send: Option<PiecewiseSendProgress>,
    /// The number of the append with the last piece, and its transaction. When that number is answered, the slave must
    /// have written the transaction.
    unacked_final_piece: Option<(u64, Seq)>,
    acked_durable_tip: Tip,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: u64,
    window: SendWindow,
    number: u64,
    announced_commit_seq: Seq,
    /// When a greater committed position that nobody waits for is announced, in microseconds of the monotonic clock.
    commit_notice_due_us: Option<u64>,
    /// When the slave last acknowledged something, or sending resumed.
    last_progress_at: Now,
    transfer_counter: TransferredBytesCounter,
    /// When `transfer_counter` has last grown.
    last_received_at: Option<Now>,
    /// The parts of long transactions that the slave's disk has stored before the slave could acknowledge them.
    stored_parts_counter: TransferredBytesCounter,
}

impl FollowerProgress {
    /// A slave that probably has everything up to `guess`.
    pub fn new(guess: Tip, pacing: TransferSettings, now: Now) -> FollowerProgress {
        FollowerProgress {
            mode: Mode::Probing { last_probe: None, first: 1 },
            sent_tip: guess,
            piecewise_send: None,
            unacked_final_piece: None,
            acked_durable_tip: Tip::default(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            window: SendWindow::new(pacing, now),
            number: 0,
            announced_commit_seq: Seq(0),
            commit_notice_due_us: None,
            last_progress_at: now,
            transfer_counter: TransferredBytesCounter::default(),
            last_received_at: None,
            stored_parts_counter: TransferredBytesCounter::default(),
        }
    }

    /// `tip` and `committed` are those of the master's file.
    pub(super) fn check_invariants(&self, tip: Tip, committed: Seq) {
        let (sent, acked) = (self.sent_tip, self.acked_durable_tip);
        invariant!(
            sent.seq <= tip.seq && acked.seq <= tip.seq,
            "a slave is known to have only what the master has: {sent} and {acked} of {tip}"
        );
        invariant!(self.announced_commit_seq <= committed, "only what is committed is announced");
        let bytes: u64 = self.in_flight.iter().map(|append| append.byte_count).sum();
        invariant!(self.in_flight_bytes == bytes, "the bytes in flight are those of the appends");
        let numbers = self.in_flight.iter().map(|append| append.number);
        invariant!(
            numbers.chain([self.number]).is_sorted(),
            "appends are numbered in the order in which they were sent"
        );
        invariant!(
            self.is_streaming() || (self.in_flight.is_empty() && !self.is_sending_pieces()),
            "nothing counts as in flight while the master probes"
        );
        let limits = self.window.settings();
        invariant!(
            (limits.window_min..=limits.window_max).contains(&self.window.size_bytes()),
            "the window keeps its limits"
        );
    }

    pub fn durable_tip(&self) -> Tip {
        self.acked_durable_tip
    }

    pub fn set_window_limit(&mut self, bytes: u64) {
        self.window.set_limit(bytes);
    }

    /// Whether the slave has confirmed that it takes appends.
    pub fn is_streaming(&self) -> bool {
        self.mode == Mode::Streaming
    }

    /// Whether the slave is being sent pieces. Then its replies must include what it has written.
    pub fn is_sending_pieces(&self) -> bool {
        self.piecewise_send.is_some() || self.unacked_final_piece.is_some()
    }

    /// Grows whenever data reaches the slave, or its disk.
    pub fn transferred_bytes(&self) -> u64 {
        self.transfer_counter.total_bytes() + self.stored_parts_counter.total_bytes()
    }

    /// The slave's disk has so many bytes after the end of its last durable transaction.
    pub fn on_parts_stored(&mut self, durable_offset: u64, bytes: u64) {
        self.stored_parts_counter.record_position(durable_offset);
        self.stored_parts_counter.record_position(durable_offset + bytes);
    }

    /// Whether the slave has acknowledged new data so recently that the next acknowledgement is not late yet.
    pub(crate) fn is_receiving(&self, now: Now) -> bool {
        let limit_ms = STALL_MS + 2 * self.window.last_ack_delay_ms();
        self.last_received_at.is_some_and(|at| now.since_ms(at) < limit_ms.min(STALL_MS_MAX))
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
        if awaits_ack && now.since_ms(self.last_progress_at) >= self.ack_timeout_ms() {
            self.restart_probing();
        }
        let prev = self.sent_tip;
        let append_number = self.number + 1;
        match self.mode {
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
                    Some(_) => AppendPayload::Piece { offset: 0, byte_count: 0 },
                };
                Some(NextAppend { prev, append_number, payload, want_reply: true })
            }
            Mode::Streaming => {
                let room = self.window.size_bytes().saturating_sub(self.in_flight_bytes);
                let behind = self.sent_tip.seq < tip.seq && room > 0;
                let payload = if behind {
                    self.next_payload(room, end_of(self.sent_tip.seq.next())?)
                } else {
                    AppendPayload::Nothing
                };
                let is_due = behind || self.check_commit_notice_due(committed, awaited, now);
                is_due.then_some(NextAppend { prev, append_number, payload, want_reply: false })
            }
        }
    }

    /// Whether the committed position needs an append of its own now.
    fn check_commit_notice_due(&mut self, committed: Seq, awaited: Seq, now: Now) -> bool {
        if !self.is_commit_unannounced(committed) {
            return false;
        }
        let due_us = *self.commit_notice_due_us.get_or_insert(now.mono_us + COMMIT_NOTICE_DELAY_US);
        self.announced_commit_seq < awaited || now.mono_us >= due_us
    }

    pub fn is_commit_unannounced(&self, committed: Seq) -> bool {
        committed > self.announced_commit_seq
    }

    fn next_payload(&self, room: u64, end: u64) -> AppendPayload {
        let len = end.saturating_sub(self.sent_tip.offset);
        match self.piecewise_send {
            None if len <= self.window.unsplit_transaction_bytes_max() => {
                AppendPayload::Whole { bytes_max: room.min(BATCH_BYTES), one_at_least: true }
            }
            partial => {
                let offset = partial.map_or(0, |partial| partial.upto).min(len);
                AppendPayload::Piece {
                    offset,
                    byte_count: self.window.piece_bytes().min(len - offset),
                }
            }
        }
    }

    /// The caller has sent an append without a piece that ends at `upto`.
    pub fn on_append_sent(&mut self, upto: Tip, bytes: u64, committed: Seq, now: Now) {
        self.advance_append_number(committed);
        match &mut self.mode {
            Mode::Probing { last_probe, .. } => {
                let tries = last_probe.map_or(0, |(_, tries)| tries + 1);
                *last_probe = Some((now, tries.min(PROBE_RETRY_DOUBLINGS_MAX)));
            }
            Mode::Streaming if bytes > 0 => {
                self.add_in_flight_append(upto.seq, bytes, false, now);
                self.sent_tip = upto;
            }
            Mode::Streaming => {}
        }
    }

    /// The caller has sent `bytes` from `offset` on, of the transaction that ends at `end`.
    pub fn on_piece_sent(&mut self, end: Tip, offset: u64, bytes: u64, committed: Seq, now: Now) {
        if !self.is_streaming() {
            return self.on_append_sent(self.sent_tip, 0, committed, now);
        }
        self.advance_append_number(committed);
        let upto = offset + bytes;
        let is_last = self.sent_tip.offset + upto == end.offset;
        self.add_in_flight_append(end.seq, bytes.max(1), !is_last, now);
        if is_last {
            self.unacked_final_piece = Some((self.number, end.seq));
            self.sent_tip = end;
            self.piecewise_send = None;
        } else {
            let since = self.piecewise_send.map_or(self.number, |partial| partial.since);
            self.piecewise_send = Some(PiecewiseSendProgress { upto, since });
        }
    }

    fn advance_append_number(&mut self, committed: Seq) {
        self.number += 1;
        self.announced_commit_seq = self.announced_commit_seq.max(committed);
        self.commit_notice_due_us = None;
    }

    fn add_in_flight_append(
        &mut self,
        last_seq: Seq,
        byte_count: u64,
        is_non_final_piece: bool,
        now: Now,
    ) {
        if self.in_flight.is_empty() {
            self.last_progress_at = now;
            self.window.on_sending_resumed(now);
        }
        let number = self.number;
        self.in_flight.push_back(InFlightAppend {
            number,
            last_seq,
            byte_count,
            is_non_final_piece,
            sent_at: now,
        });
        self.in_flight_bytes += byte_count;
    }

    pub fn on_ack(&mut self, ack: AppendAck, now: Now) {
        let position = ack.durable_tip.offset + ack.written_tip.offset + ack.partial_bytes;
        let before = self.transferred_bytes();
        self.transfer_counter.record_position(position);
        if self.transferred_bytes() > before {
            self.last_received_at = Some(now);
        }
        // Ignores a number that was never used.
        let number = if ack.last_append_number > self.number { 0 } else { ack.last_append_number };
        if ack.durable_tip.seq > self.acked_durable_tip.seq {
            self.acked_durable_tip = ack.durable_tip;
            self.last_progress_at = now;
        }
        match self.mode {
            // What was sent before the probe is still on its way, and the answer to the probe comes after it.
            Mode::Probing { first, .. } if number < first => return,
            Mode::Probing { .. } => self.begin_streaming(&ack, now),
            Mode::Streaming => {}
        }
        if ack.durable_tip.seq > self.sent_tip.seq {
            self.sent_tip = ack.durable_tip;
            self.piecewise_send = None;
        }
        self.remove_acknowledged_appends(ack.durable_tip.seq, number, now);
        self.check_for_lost_pieces(&ack, number);
    }

    fn begin_streaming(&mut self, ack: &AppendAck, now: Now) {
        self.mode = Mode::Streaming;
        self.sent_tip = ack.written_tip;
        self.announced_commit_seq = Seq(0);
        if ack.written_tip.seq > ack.durable_tip.seq {
            // The slave has written this, so it is not sent again, but it is not acknowledged yet.
            let bytes = ack.written_tip.offset - ack.durable_tip.offset;
            self.add_in_flight_append(ack.written_tip.seq, bytes, false, now);
        }
        let since = self.number + 1;
        self.piecewise_send = (ack.partial_bytes > 0)
            .then_some(PiecewiseSendProgress { upto: ack.partial_bytes, since });
    }

    fn remove_acknowledged_appends(&mut self, durable: Seq, number: u64, now: Now) {
        while let Some(first) = self.in_flight.front()
            && (first.last_seq <= durable || (first.is_non_final_piece && first.number <= number))
        {
            let InFlightAppend { byte_count, sent_at, .. } = *first;
            self.window.resize_on_ack(byte_count, self.in_flight_bytes, sent_at, now);
            self.in_flight_bytes -= byte_count;
            self.in_flight.pop_front();
            self.last_progress_at = now;
        }
    }

    /// Checks the slave's progress on a transaction that is sent in pieces, and arranges to resend what was lost.
    fn check_for_lost_pieces(&mut self, ack: &AppendAck, number: u64) {
        if let Some((last, seq)) = self.unacked_final_piece
            && number >= last
        {
            self.unacked_final_piece = None;
            if ack.written_tip.seq < seq {
                // The slave could not verify the transaction, or a piece was lost.
                return self.restart_probing();
            }
        }
        let Some(partial) = self.piecewise_send else { return };
        if ack.written_tip.seq != self.sent_tip.seq {
            return;
        }
        let on_its_way = self
            .in_flight
            .iter()
            .filter(|append| append.is_non_final_piece && append.number > number);
        let on_its_way: u64 = on_its_way.map(|append| append.byte_count).sum();
        let should_have = partial.upto.saturating_sub(on_its_way);
        if ack.partial_bytes > partial.upto {
            self.piecewise_send =
                Some(PiecewiseSendProgress { upto: ack.partial_bytes, ..partial });
        } else if ack.partial_bytes < should_have && number >= partial.since {
            // Pieces after a gap are useless to the slave.
            self.in_flight.retain(|append| !append.is_non_final_piece);
            self.in_flight_bytes = self.in_flight.iter().map(|append| append.byte_count).sum();
            let since = self.number + 1;
            self.piecewise_send = Some(PiecewiseSendProgress { upto: ack.partial_bytes, since });
        }
    }

    /// Handles the slave's refusal of append `number` (0: unknown) by probing from `common`, which is in both files.
    /// Returns false, and changes nothing, if that probe is about to be sent or the refused append is older than the
    /// present probing.
    pub fn on_append_refused(&mut self, common: Tip, number: u64) -> bool {
        let last_probe = match self.mode {
            Mode::Probing { last_probe: None, .. } if self.sent_tip == common => return false,
            // A late refusal of something that was sent before the stream broke.
            Mode::Probing { first, .. } if number > 0 && number < first => return false,
            // One probe is enough for all refusals.
            Mode::Probing { last_probe, .. } if self.sent_tip == common => last_probe,
            _ => None,
        };
        self.transfer_counter.reset_position();
        self.stored_parts_counter.reset_position();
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
        match self.mode {
            Mode::Probing { last_probe: Some((at, _)), .. }
                if now.since_ms(at) < PROBE_PAUSE_MS => {}
            _ => self.restart_probing(),
        }
    }

    /// Returns to probing, since it is unknown which of the appends in flight have arrived.
    fn restart_probing(&mut self) {
        let from = if self.acked_durable_tip.seq > Seq(0) {
            self.acked_durable_tip
        } else {
            self.sent_tip
        };
        self.probe_from(from, None);
    }

    fn probe_from(&mut self, from: Tip, last_probe: Option<(Now, u32)>) {
        let first = match (self.mode, last_probe) {
            (Mode::Probing { first, .. }, Some(_)) => first,
            _ => self.number + 1,
        };
        self.mode = Mode::Probing { last_probe, first };
        self.sent_tip = from;
        self.piecewise_send = None;
        self.unacked_final_piece = None;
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
    pub fn next_send_due_us(&self) -> Option<u64> {
        match self.mode {
            Mode::Probing { last_probe, .. } => Some(
                last_probe.map_or(0, |(at, tries)| at.mono_us + (PROBE_RETRY_MS << tries) * 1000),
            ),
            Mode::Streaming => {
                let stalls_us = self.last_progress_at.mono_us + self.ack_timeout_ms() * 1000;
                let stalls_us = (!self.in_flight.is_empty()).then_some(stalls_us);
                stalls_us.into_iter().chain(self.commit_notice_due_us).min()
            }
        }
    }
}

#[cfg(test)]
mod tests;
