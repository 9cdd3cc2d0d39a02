//! Formats the times and transactions of an archive for people.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::object::TransactionRef;

/// Formats a time with microseconds, so that the first and last time of a range are inside it when a user enters them.
pub fn format_time(time_us: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_us) * 1000).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| format!("{time_us} us"))
}

/// Formats a transaction as "seq 12 of 2026-12-19T14:00:00.123456Z". The seal of the first generation has no time.
pub fn point(point: TransactionRef) -> String {
    if point.time_us == 0 {
        format!("seq {}", point.seq)
    } else {
        format!("seq {} of {}", point.seq, format_time(point.time_us))
    }
}
