use super::*;
use crate::types::{Chain, Epoch};

const LONG: u64 = 10 << 20;

fn pacing() -> TransferSettings {
    TransferSettings {
        window_start: 1000,
        window_min: 1000,
        window_max: 1000,
        ..TransferSettings::default()
    }
}

fn tip(seq: u64) -> Tip {
    Tip { epoch: Epoch(1), seq: Seq(seq), offset: seq * 100, chain: Chain([seq as u8; 20]) }
}

/// The position of `tip(seq)` after a long transaction.
fn long_tip(seq: u64) -> Tip {
    Tip { offset: (seq - 1) * 100 + LONG, ..tip(seq) }
}

fn at(ms: u64) -> Now {
    Now { mono_us: ms * 1000, wall_us: 0 }
}

fn follower() -> FollowerProgress {
    FollowerProgress::new(tip(5), pacing(), at(0))
}

fn plan(slave: &mut FollowerProgress, tip: Tip, committed: u64, ms: u64) -> Option<NextAppend> {
    let end_of = |seq: Seq| Some(if seq == tip.seq { tip.offset } else { seq.0 * 100 });
    slave.plan_next_append(tip, Seq(committed), Seq(committed), end_of, at(ms))
}

fn said(durable: u64, written: u64, last_append_number: u64) -> AppendAck {
    AppendAck {
        durable_tip: tip(durable),
        written_tip: tip(written),
        last_append_number,
        partial_bytes: 0,
    }
}

fn whole_bytes(plan: &NextAppend) -> u64 {
    match plan.payload {
        AppendPayload::Whole { bytes_max, .. } => bytes_max,
        _ => 0,
    }
}

/// A slave that has answered the first probe and has everything up to 5.
fn streamed_to() -> FollowerProgress {
    let mut slave = follower();
    plan(&mut slave, tip(5), 5, 0).unwrap();
    slave.on_append_sent(tip(5), 0, Seq(5), at(0));
    slave.on_ack(said(5, 5, 1), at(0));
    slave.announced_commit_seq = Seq(5);
    slave
}

#[test]
fn streaming_begins_after_a_probe_is_answered() {
    let mut slave = follower();
    let probe = plan(&mut slave, tip(9), 4, 0).unwrap();
    let bytes = FIRST_PROBE_BYTES_MAX.min(slave.window.unsplit_transaction_bytes_max());
    assert_eq!((probe.prev, probe.want_reply, whole_bytes(&probe)), (tip(5), true, bytes));
    slave.on_append_sent(tip(9), 400, Seq(4), at(0));
    assert_eq!(plan(&mut slave, tip(9), 4, 50), None, "one probe at a time");
    let again = plan(&mut slave, tip(9), 4, 100).expect("repeated after silence");
    assert_eq!(
        again.payload,
        AppendPayload::Piece { offset: 0, byte_count: 0 },
        "what comes next is named"
    );
    slave.on_append_sent(tip(5), 0, Seq(4), at(100));
    assert_eq!(plan(&mut slave, tip(9), 4, 250), None, "ever more seldom");
    slave.on_ack(said(6, 6, 1), at(251));
    let next = plan(&mut slave, tip(9), 4, 251).unwrap();
    assert_eq!((next.prev, next.want_reply), (tip(6), false));
}

#[test]
fn a_stream_goes_on_without_waiting_and_stops_at_the_window() {
    let mut slave = streamed_to();
    slave.on_append_sent(tip(6), 990, Seq(5), at(1));
    let next = plan(&mut slave, tip(8), 5, 1).unwrap();
    assert_eq!((next.prev, whole_bytes(&next)), (tip(6), 10));
    slave.on_append_sent(tip(7), 10, Seq(5), at(1));
    assert_eq!(plan(&mut slave, tip(8), 5, 1), None);
    let news = plan(&mut slave, tip(8), 6, 1).unwrap();
    assert_eq!(news.payload, AppendPayload::Nothing, "news of a commit passes a full window");
    slave.on_ack(said(6, 6, 2), at(2));
    assert_eq!(plan(&mut slave, tip(8), 5, 2).unwrap().prev, tip(7));
}

#[test]
fn written_transactions_are_not_sent_again_but_not_acknowledged_yet() {
    let mut slave = follower();
    slave.on_append_sent(tip(5), 0, Seq(0), at(0));
    slave.on_ack(said(5, 8, 1), at(0));
    assert_eq!(plan(&mut slave, tip(8), 0, 1), None);
    assert_eq!(plan(&mut slave, tip(9), 0, 1).unwrap().prev, tip(8));
    slave.on_append_sent(tip(9), 100, Seq(0), at(1));
    assert!(slave.next_send_due_us().unwrap() >= STALL_MS * 1000);
    slave.on_ack(said(9, 9, 2), at(2));
    assert_eq!((slave.next_send_due_us(), slave.in_flight_bytes), (None, 0));
}

#[test]
fn silence_and_mismatch_lead_back_to_the_newest_common_place() {
    let mut slave = streamed_to();
    slave.on_append_sent(tip(9), 100, Seq(5), at(0));
    let stalled = STALL_MS + 100;
    assert_eq!(plan(&mut slave, tip(9), 5, stalled).unwrap().prev, tip(5));
    slave.on_append_sent(tip(9), 100, Seq(5), at(stalled));
    assert!(slave.on_append_refused(tip(3), 3));
    assert_eq!(plan(&mut slave, tip(9), 5, stalled).unwrap().prev, tip(3));
    slave.on_append_sent(tip(9), 100, Seq(5), at(stalled));
    slave.on_append_refused(tip(3), 4);
    assert_eq!(plan(&mut slave, tip(9), 5, stalled + 1), None, "no storm of probes");
    assert!(
        !slave.on_append_refused(tip(2), 2),
        "a late refusal of what was sent before the probe"
    );
}

/// Sends everything that can be sent. Returns offsets and lengths of the pieces.
fn pieces(slave: &mut FollowerProgress, tip: Tip, ms: u64) -> Vec<(u64, u64)> {
    let mut sent = Vec::new();
    while let Some(NextAppend { payload: AppendPayload::Piece { offset, byte_count }, .. }) =
        plan(slave, tip, 5, ms)
    {
        slave.on_piece_sent(tip, offset, byte_count, Seq(5), at(ms));
        sent.push((offset, byte_count));
        assert!(sent.len() < 1000);
    }
    sent
}

fn has(partial_bytes: u64, number: u64) -> AppendAck {
    AppendAck { partial_bytes, ..said(5, 5, number) }
}

fn with_pieces() -> FollowerProgress {
    let pacing = TransferSettings { piece_min: 250, piece_max: 250, ..pacing() };
    let mut slave = FollowerProgress { window: SendWindow::new(pacing, at(0)), ..streamed_to() };
    assert_eq!(pieces(&mut slave, long_tip(6), 0), [(0, 250), (250, 250), (500, 250), (750, 250)]);
    slave
}

#[test]
fn a_long_transaction_goes_in_pieces_as_they_are_answered() {
    let mut slave = with_pieces();
    slave.on_ack(has(250, 2), at(10));
    assert_eq!(pieces(&mut slave, long_tip(6), 10), [(1000, 250)]);
    slave.on_ack(has(750, 4), at(20));
    assert_eq!(pieces(&mut slave, long_tip(6), 20), [(1250, 250), (1500, 250)]);
    assert_eq!(slave.transferred_bytes(), 750);
}

#[test]
fn pieces_after_a_gap_are_sent_again_once() {
    let mut slave = with_pieces();
    // The second piece was lost with its connection, and the third came through a new one.
    slave.on_ack(has(250, 2), at(10));
    slave.on_ack(has(250, 4), at(11));
    let again = pieces(&mut slave, long_tip(6), 11);
    assert_eq!(again, [(250, 250), (500, 250), (750, 250), (1000, 250)]);
    slave.on_ack(has(250, 5), at(12));
    assert_eq!(pieces(&mut slave, long_tip(6), 12), [], "of what was sent before");
    slave.on_ack(has(500, 6), at(13));
    assert_eq!(pieces(&mut slave, long_tip(6), 13), [(1250, 250)]);
}

/// Replies to pieces of a broken stream arrive while the probe is on its way behind them.
#[test]
fn pieces_that_were_sent_before_a_probe_are_not_sent_again() {
    let mut slave = with_pieces();
    let ms = STALL_MS_MAX;
    let probe = plan(&mut slave, long_tip(6), 5, ms).unwrap();
    assert_eq!(
        (probe.append_number, probe.payload),
        (6, AppendPayload::Piece { offset: 0, byte_count: 0 })
    );
    slave.on_piece_sent(long_tip(6), 0, 0, Seq(5), at(ms));
    slave.on_ack(has(250, 2), at(ms + 1));
    assert_eq!(plan(&mut slave, long_tip(6), 5, ms + 1), None);
    slave.on_ack(has(1000, 6), at(ms + 2));
    assert_eq!(pieces(&mut slave, long_tip(6), ms + 2)[0], (1000, 250));
}

#[test]
fn a_transfer_continues_where_an_earlier_epoch_stopped() {
    let mut slave = follower();
    let probe = plan(&mut slave, long_tip(6), 5, 0).unwrap();
    assert_eq!(probe.payload, AppendPayload::Piece { offset: 0, byte_count: 0 });
    slave.on_piece_sent(long_tip(6), 0, 0, Seq(5), at(0));
    slave.on_ack(has(LONG - 300, 1), at(1));
    assert_eq!(pieces(&mut slave, long_tip(6), 1), [(LONG - 300, 300)]);
    // The whole transaction had arrived but could not be verified, so it is sent from the beginning.
    slave.on_ack(has(0, 2), at(2));
    assert!(plan(&mut slave, long_tip(6), 5, 2).unwrap().want_reply);
    slave.on_piece_sent(long_tip(6), 0, 0, Seq(5), at(2));
    slave.on_ack(has(0, 3), at(3));
    assert_eq!(pieces(&mut slave, long_tip(6), 3)[0].0, 0);
}

#[test]
fn the_last_piece_is_followed_by_what_comes_next() {
    let mut slave = follower();
    slave.on_piece_sent(long_tip(6), 0, 0, Seq(5), at(0));
    slave.on_ack(has(LONG, 1), at(1));
    assert_eq!(pieces(&mut slave, long_tip(6), 1), [(LONG, 0)], "it is told to take it");
    let seventh = Tip { offset: long_tip(6).offset + 100, ..tip(7) };
    let end_of = |_| Some(seventh.offset);
    let next = slave.plan_next_append(seventh, Seq(5), Seq(5), end_of, at(1)).unwrap();
    assert_eq!((next.prev, whole_bytes(&next)), (long_tip(6), 999));
    slave.on_append_sent(seventh, 100, Seq(5), at(1));
    let written = AppendAck {
        durable_tip: tip(5),
        written_tip: long_tip(6),
        last_append_number: 2,
        partial_bytes: 0,
    };
    slave.on_ack(written, at(2));
    assert!(!slave.is_sending_pieces() && slave.is_streaming());
    let all = AppendAck {
        durable_tip: seventh,
        written_tip: seventh,
        last_append_number: 3,
        partial_bytes: 0,
    };
    slave.on_ack(all, at(3));
    assert_eq!((slave.durable_tip(), slave.in_flight_bytes), (seventh, 0));
}

/// A slave that has everything up to 6, and was told that 5 is committed.
fn not_told_of_six() -> FollowerProgress {
    let mut slave = streamed_to();
    slave.on_append_sent(tip(6), 100, Seq(5), at(0));
    slave.on_ack(said(6, 6, 2), at(0));
    slave
}

#[test]
fn a_commit_for_which_a_client_waits_is_announced_at_once() {
    let plan = not_told_of_six().plan_next_append(tip(6), Seq(6), Seq(6), |_| None, at(1));
    assert_eq!(plan.map(|it| it.payload), Some(AppendPayload::Nothing));
}

#[test]
fn other_commits_are_announced_with_the_next_append_or_after_a_delay() {
    let plan = |slave: &mut FollowerProgress, tip, now| {
        slave.plan_next_append(tip, Seq(6), Seq(5), |_| Some(700), now)
    };
    let mut slave = not_told_of_six();
    assert_eq!(plan(&mut slave, tip(6), at(1)), None);
    let due = at(1 + COMMIT_NOTICE_DELAY_US / 1000);
    assert_eq!(slave.next_send_due_us(), Some(due.mono_us));
    assert_eq!(plan(&mut slave, tip(6), due).map(|it| it.payload), Some(AppendPayload::Nothing));
    slave.on_append_sent(tip(6), 0, Seq(6), due);
    assert_eq!(slave.next_send_due_us(), None);

    let mut slave = not_told_of_six();
    assert_eq!(plan(&mut slave, tip(6), at(1)), None);
    assert!(whole_bytes(&plan(&mut slave, tip(7), at(2)).unwrap()) > 0);
}
