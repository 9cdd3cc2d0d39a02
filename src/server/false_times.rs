//! Finds out whether a wrong clock has made the state at some time unknowable.
//!
//! Times in a file never decrease. So after a commit under a fast clock, all commits get that future time until it has
//! come, and under a slow clock they get the time of the last commit before. `--at-time` would then silently take
//! another state than the one of that time. Two signs show it:
//!
//! * a transaction is dated in the future;
//! * a transaction was *held back*: it has the time of the one before, since the clock was behind that. Since 0.4.0 the
//!   master marks this (`clock::is_time_marked_wrong`). In older files, two transactions with the same time store the
//!   same object, which commits that arrive together cannot do.

use std::collections::BTreeSet;
use std::sync::Arc;

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::clock::{CLOCK_SKEW_US_MAX, is_time_marked_wrong};
use packmaster_core::shelf::{Moment, Scan, ScanItem, ScanStepResult, TxMeta};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::Oid;

use crate::disk::last::LastTransaction;
use crate::system::wall_us;

/// A time is in the future if it is later than this host's clock by more than this.
pub const FUTURE_US: u64 = 30_000_000;
/// A transaction that was held back is blamed on a jump of the clock at most this long before it.
const CLOCK_JUMP_WINDOW_US: u64 = 3_600_000_000;
const SCAN_STEP_BYTES: u64 = 1 << 20;

/// The state at the wanted time is unknown: it is the state after one of the transactions from `first_seq` to
/// `last`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the state at that time is unknown: either the commits from then on have timestamps from a wrong clock ({time}), \
     or this host's clock is wrong. Choose the state with --at-seq {first_seq} (the last commit with a trusted time) \
     up to --at-seq {last_suspect_seq}, or a later seq if a pack or a restore has followed. `packmaster ctl history \
     --commits` and `packmaster shelf log` list the commits",
    time = exact_rfc3339(*wrong_time_us).unwrap_or_default()
)]
pub struct UntrustedTimesError {
    /// The last transaction with a trusted time.
    pub first_seq: u64,
    last_suspect_seq: u64,
    wrong_time_us: u64,
}

impl UntrustedTimesError {
    fn for_suspect_range(first_seq: u64, last: TxTime) -> UntrustedTimesError {
        UntrustedTimesError { first_seq, last_suspect_seq: last.seq, wrong_time_us: last.time_us }
    }
}

#[derive(Clone, Copy, Default)]
struct TxTime {
    seq: u64,
    time_us: u64,
}

/// Looks for false times in the transactions of a file, which it is given in order.
#[derive(Default)]
struct TimeChecker {
    requested_time_us: u64,
    /// By how much the end of the file is in the future, if it is.
    end_in_future_by_us: Option<u64>,
    previous_transaction: TxTime,
    /// The objects that were stored at the time of `previous_transaction`.
    oids_with_same_time: BTreeSet<Oid>,
    /// The seq of the transaction whose time `previous_transaction` has inherited; None unless `previous_transaction`
    /// was held back.
    time_frozen_since_seq: Option<u64>,
    /// The last transaction before the most recent pause that is as long as `end_in_future_by_us`.
    last_before_clock_jump: Option<TxTime>,
    txs_around_request: Option<(TxTime, TxTime)>,
    found_error: Option<UntrustedTimesError>,
    is_done: bool,
}

impl TimeChecker {
    fn add_transaction(&mut self, this: TxTime, oids: impl Iterator<Item = Oid>) {
        let previous = std::mem::replace(&mut self.previous_transaction, this);
        let pause_us = this.time_us.saturating_sub(previous.time_us);
        if pause_us > 0 {
            self.oids_with_same_time.clear();
        }
        let mut is_repeated = false;
        for oid in oids {
            is_repeated |= !self.oids_with_same_time.insert(oid);
        }
        let is_held = is_repeated || is_time_marked_wrong(previous.time_us, this.time_us);
        if self.end_in_future_by_us.is_some_and(|ahead_us| pause_us >= ahead_us) {
            self.last_before_clock_jump = Some(previous);
        }
        if self.txs_around_request.is_none() && this.time_us > self.requested_time_us {
            self.txs_around_request = Some((previous, this));
            self.found_error = self.frozen_time_error(previous, this.time_us);
        }
        let still_held = if pause_us <= 1 { self.time_frozen_since_seq } else { None };
        self.time_frozen_since_seq = still_held.or(is_held.then_some(previous.seq));
        let Some((before, after)) = self.txs_around_request else { return };
        let gap_us = after.time_us - before.time_us;
        let is_near = gap_us > CLOCK_SKEW_US_MAX
            && this.time_us - after.time_us < gap_us.min(CLOCK_JUMP_WINDOW_US);
        if is_near && self.time_frozen_since_seq.is_some() {
            let first_seq = self.found_error.as_ref().map_or(before.seq, |found| found.first_seq);
            let wrong_time_us = after.time_us;
            self.found_error =
                Some(UntrustedTimesError { first_seq, last_suspect_seq: this.seq, wrong_time_us });
        }
        self.is_done = !is_near && self.end_in_future_by_us.is_none();
    }

    /// Commits that were held back may have been made at any time until the next one, which is at `next_us`.
    fn frozen_time_error(&self, last: TxTime, next_us: u64) -> Option<UntrustedTimesError> {
        let error = UntrustedTimesError::for_suspect_range(self.time_frozen_since_seq?, last);
        (next_us.saturating_sub(last.time_us) > CLOCK_SKEW_US_MAX).then_some(error)
    }

    fn into_error(self, now_us: u64) -> Option<UntrustedTimesError> {
        let last = self.previous_transaction;
        if self.end_in_future_by_us.is_some() {
            // If no clock jump was found in this file, all its timestamps count as too far ahead.
            let trusted = self.last_before_clock_jump.unwrap_or_default();
            if trusted.time_us <= self.requested_time_us {
                return Some(UntrustedTimesError::for_suspect_range(trusted.seq, last));
            }
        }
        match self.txs_around_request {
            Some(_) => self.found_error,
            None => self.frozen_time_error(last, now_us),
        }
    }
}

/// Checks the first `len` bytes of a file, if `moment` is a time. Damage is left to the reader that follows.
pub fn check_times_trusted(
    file: &Arc<dyn DiskFile>,
    len: u64,
    moment: Option<Moment>,
) -> Result<(), UntrustedTimesError> {
    let Some(Moment::Time(wanted_us)) = moment else { return Ok(()) };
    find_untrusted_times(file, len, wanted_us, wall_us()).map_or(Ok(()), Err)
}

/// Like `check_times_trusted`, by another clock than this host's.
pub fn find_untrusted_times(
    file: &Arc<dyn DiskFile>,
    len: u64,
    requested_time_us: u64,
    now_us: u64,
) -> Option<UntrustedTimesError> {
    let last = LastTransaction::read(len, |offset, buf| file.read_at(offset, buf)).ok().flatten();
    let ahead_us = last.map(|last| last.time_us.saturating_sub(now_us));
    let ahead_us = ahead_us.filter(|ahead_us| *ahead_us > FUTURE_US);
    let mut judge =
        TimeChecker { requested_time_us, end_in_future_by_us: ahead_us, ..TimeChecker::default() };
    // Before a pause that ends by the requested time, only a jump into the future matters.
    let mut next_us = u64::MAX;
    let is_before_pause = |meta: &TxMeta| {
        let next_us = std::mem::replace(&mut next_us, meta.time_us);
        ahead_us.is_none()
            && next_us <= requested_time_us
            && next_us.saturating_sub(meta.time_us) > 1
    };
    let mut scan = Scan::of_recent(file, len, is_before_pause).believing();
    if let Some((_, tip)) = scan.sealed() {
        judge.previous_transaction = TxTime { seq: tip.seq.0, time_us: scan.time_us() };
    }
    while !judge.is_done {
        let step = scan.step(SCAN_STEP_BYTES, &mut |found| match found {
            ScanItem::Seal { meta, .. } => {
                judge.previous_transaction = TxTime { seq: meta.seq.0, time_us: meta.time_us }
            }
            ScanItem::Chained { meta, records, .. } if !judge.is_done => {
                let this = TxTime { seq: meta.seq.0, time_us: meta.time_us };
                judge.add_transaction(this, records.iter().map(|record| record.oid));
            }
            _ => {}
        });
        if !matches!(step, Ok(ScanStepResult::More)) {
            break;
        }
    }
    judge.into_error(now_us)
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::testing::{get, put, record};
    use packmaster_core::shelf::{Shelf, TransactionKind, build};
    use packmaster_core::storage::Disk;
    use packmaster_core::storage::mem::MemDisk;
    use packmaster_core::types::{CommitId, Epoch, Seq};

    use super::*;

    const S: u64 = 1_000_000;
    const DAY: u64 = 86_400 * S;

    /// Each commit is a time and the oid that it stores. Returns the choices, if the wanted time is refused.
    fn choices(commits: &[(u64, u64)], wanted_us: u64, now_us: u64) -> Option<(u64, u64)> {
        let disk = MemDisk::new();
        let mut chain = Shelf::create(&disk, "empty").unwrap().tip().chain;
        let mut bytes = get(&disk, "empty");
        for (seq, &(time_us, oid)) in (1..).map(Seq).zip(commits) {
            let meta = TxMeta {
                kind: TransactionKind::Commit,
                epoch: Epoch(1),
                seq,
                time_us,
                commit_id: CommitId::NONE,
            };
            let built = build(&chain, &meta, &[(Oid(oid), record(oid, b"state", &[]))]);
            bytes.extend_from_slice(&built.bytes);
            chain = built.chain;
        }
        put(&disk, "file", &bytes);
        let found = find_untrusted_times(
            &disk.open("file").unwrap(),
            bytes.len() as u64,
            wanted_us,
            now_us,
        );
        found.map(|found| (found.first_seq, found.last_suspect_seq))
    }

    #[test]
    fn pauses_batches_and_small_differences_between_clocks_are_no_sign() {
        let commits = [(S, 0), (DAY, 0), (DAY, 1), (DAY + 2, 1), (DAY + 4, 1), (2 * DAY, 0)];
        for wanted_us in [2 * S, DAY + S, 2 * DAY + S] {
            assert_eq!(choices(&commits, wanted_us, 3 * DAY), None);
        }
    }

    #[test]
    fn the_span_after_a_commit_in_the_future_is_refused_and_the_time_before_is_not() {
        let commits = [(S, 0), (100 * S, 0), (DAY, 0)];
        assert_eq!(choices(&commits, 200 * S, 300 * S), Some((2, 3)));
        assert_eq!(choices(&commits, 50 * S, 300 * S), None);
    }

    #[test]
    fn that_span_is_still_refused_when_the_future_has_come() {
        let (marked, of_0_3) = ((DAY + 9 * S + 1, 7), (DAY + 9 * S, 0));
        for held in [marked, of_0_3] {
            let commits = [(S, 0), (100 * S, 0), (DAY, 0), (DAY + 9 * S, 0), held, (2 * DAY, 0)];
            assert_eq!(choices(&commits, 200 * S, 3 * DAY), Some((2, 5)));
            assert_eq!(choices(&commits, 50 * S, 3 * DAY), None);
            assert_eq!(choices(&commits, 2 * DAY + S, 3 * DAY), None);
        }
    }

    #[test]
    fn commits_under_a_slow_clock_may_have_been_made_until_the_next_one() {
        let commits = [(S, 0), (2 * S, 0), (2 * S + 1, 1), (2 * S + 2, 2), (DAY, 0)];
        assert_eq!(choices(&commits, 100 * S, 2 * DAY), Some((2, 4)));
        assert_eq!(choices(&commits[..4], 100 * S, 2 * DAY), Some((2, 4)));
        assert_eq!(choices(&commits, DAY + S, 2 * DAY), None);
    }

    #[test]
    fn a_file_whose_times_are_all_ahead_is_refused() {
        let commits = Vec::from_iter((0..5).map(|nth| (DAY + nth * 100 * S, 0)));
        assert_eq!(choices(&commits, DAY + 50 * S, DAY + 200 * S), Some((0, 5)));
    }
}
