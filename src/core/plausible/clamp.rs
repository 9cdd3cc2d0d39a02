//! Limits the numbers of a heartbeat where it arrives, so that the arithmetic behind that needs no guards.
//!
//! The end of a field's name gives its unit, and so its limit. A number may be added to those of the other nodes,
//! multiplied by 1,000, or converted to microseconds. No real value is limited: the simulator checks that for every
//! heartbeat that is sent.

use packmaster_proto::control::Beat;
use packmaster_proto::numbers::{Number, Numbers};

/// For sizes, counts, rates, generations and seqs. As a size it is 4 PiB.
pub const AMOUNT_MAX: u64 = 1 << 52;
/// The amounts in one heartbeat that exceed `SMALL_MAX` have at most this sum, however long its lists are.
const LARGE_AMOUNTS_SUM_MAX: u64 = 1 << 58;
/// No list is so long that a sum of such numbers overflows.
const SMALL_MAX: u64 = 1 << 32;
/// Beyond the year 9999, in which a certificate may end.
const SECONDS_MAX: u64 = 1 << 38;

/// These are only compared, and may have any value.
const IDENTITIES: [&str; 8] =
    ["boot", "drained_for", "id", "incarnation", "node", "pid", "raft_leader", "target"];

/// Reduces each number that exceeds its limit to that limit.
pub fn clamp_heartbeat(beat: &mut Beat) {
    let mut sum_left = LARGE_AMOUNTS_SUM_MAX;
    beat.visit_numbers("", &mut |name, number| match number {
        Number::Unsigned(value) if *value <= SMALL_MAX || IDENTITIES.contains(&name) => {}
        Number::Unsigned(value) => match time_max(name) {
            Some(max) => *value = max.min(*value),
            None => {
                *value = sum_left.clamp(SMALL_MAX, AMOUNT_MAX).min(*value);
                sum_left = sum_left.saturating_sub(*value);
            }
        },
        Number::Short(value) if name == "permille" => *value = 1000.min(*value),
        // Versions, levels, users and priorities are only compared.
        Number::Short(_) => {}
        Number::Signed(value) => {
            if let Some(max) = time_max(name).map(u64::cast_signed) {
                *value = (*value).clamp(-max, max);
            }
        }
    });
}

/// The limit of the field, if it is a time or a duration.
fn time_max(name: &str) -> Option<u64> {
    match name.rsplit('_').next()? {
        "us" => Some(SECONDS_MAX * 1_000_000),
        "ms" => Some(SECONDS_MAX * 1000),
        "s" if !name.ends_with("_per_s") => Some(SECONDS_MAX),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::{
        CertificateReport, ClockReading, OldFile, PackProgress, PeerView,
    };

    use super::*;

    #[test]
    fn each_kind_of_number_has_its_limit() {
        let mut beat = Beat { boot: u64::MAX, file_bytes: u64::MAX, ..Beat::default() };
        beat.views = vec![PeerView { node: u64::MAX, silent_ms: u64::MAX, ..PeerView::default() }];
        beat.pack = Some(PackProgress {
            generation: u64::MAX,
            bytes_per_s: u64::MAX,
            permille: u32::MAX,
            ..PackProgress::default()
        });
        beat.report_mut().wall_us = u64::MAX;
        let clock = ClockReading { node: 2, ahead_s: i64::MIN };
        beat.report_mut().enrolment.get_or_insert_default().clocks.push(clock);
        clamp_heartbeat(&mut beat);
        let pack = beat.pack.as_ref().unwrap();
        assert_eq!([beat.boot, beat.views[0].node], [u64::MAX; 2]);
        assert_eq!([beat.file_bytes, pack.generation, pack.bytes_per_s], [AMOUNT_MAX; 3]);
        assert_eq!(pack.permille, 1000);
        assert_eq!(beat.views[0].silent_ms * 1000, beat.report().wall_us);
        assert!(beat.report().wall_us.checked_mul(64).is_some());
        assert_eq!(beat.report().enrolment.as_ref().unwrap().clocks[0].ahead_s, -(1 << 38));
    }

    #[test]
    fn the_sum_of_a_long_list_does_not_overflow() {
        let mut beat = Beat::default();
        let file = OldFile { generation: 1, bytes: u64::MAX, is_read: false };
        beat.report_mut().old_files = vec![file; 100_000];
        clamp_heartbeat(&mut beat);
        let sum: u64 = beat.report().old_files.iter().map(|file| file.bytes).sum();
        assert!(sum < 2 * LARGE_AMOUNTS_SUM_MAX);
    }

    #[test]
    fn the_greatest_real_values_stay() {
        let mut beat = Beat { free_bytes: 1 << 50, ..Beat::default() };
        let end_of_9999 = 253_402_300_799;
        let certificate = CertificateReport { expires_s: end_of_9999, ..Default::default() };
        beat.report_mut().certificate = Some(certificate);
        beat.report_mut().wall_us = end_of_9999 * 1_000_000;
        let sent = beat.clone();
        clamp_heartbeat(&mut beat);
        assert_eq!(beat, sent);
    }
}
