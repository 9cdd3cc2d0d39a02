//! Formats the times and transactions of an archive for people.

use packmaster_core::admin::exact_rfc3339;

use super::object::TransactionRef;

/// Formats a time with microseconds, so that the first and last time of a range are inside it when a user enters them.
pub fn format_time(time_us: u64) -> String {
    exact_rfc3339(time_us.max(1)).unwrap_or_else(|| format!("{time_us} us"))
}

/// Formats a transaction as "seq 12 of 2026-12-19T14:00:00.123456Z". The seal of the first generation has no time.
pub fn point(point: TransactionRef) -> String {
    if point.time_us == 0 {
        format!("seq {}", point.seq)
    } else {
        format!("seq {} of {}", point.seq, format_time(point.time_us))
    }
}
