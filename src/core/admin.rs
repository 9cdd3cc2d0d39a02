//! Everything that administrators and scripts see of the cluster.
//!
//! A node collects what it knows (the replicated state, the last heartbeat of each member and its age) in a
//! [`view::ClusterView`]. [`status::status`] and [`listings`] turn it into JSON, which scripts rely on, and
//! [`render`] turns that JSON into tables. `ctl`, the HTTP pages and the playground all do it this way, so they always
//! agree.
//!
//! Only `policy::eligible` decides who may become master. The failover controller, `promote --dry-run` and status all
//! ask it, so status never calls a node in sync that promote would refuse.
//!
//! Nothing here reads a clock, a file or a socket.

pub mod advice;
pub mod dispatch;
pub mod events;
pub mod listings;
pub mod model;
pub mod problems;
pub mod render;
pub mod status;
pub mod testing;
pub mod view;

use packmaster_proto::admin::{AdminReply, Outcome};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The answer to `status`, with its JSON.
pub fn status_reply(id: u64, view: &view::ClusterView) -> AdminReply {
    reply_with_status(id, status::status(view))
}

pub(crate) fn reply_with_status(id: u64, status: model::Status) -> AdminReply {
    let json = serde_json::to_vec(&status).expect("a status is always representable");
    done_reply(id, status.summary, json)
}

/// The answer to `history`, with its JSON; a refusal if decision `number` is no longer kept.
pub fn history_reply(
    id: u64,
    cluster: &str,
    state: &crate::control::State,
    number: u64,
) -> AdminReply {
    match listings::history::history(cluster, state, number) {
        Ok(history) => {
            let json = serde_json::to_vec(&history).expect("a history is always representable");
            let message = format!("{} decisions", history.decisions.len());
            done_reply(id, message, json)
        }
        Err(why) => refusal(id, why.to_string()),
    }
}

/// The answer to a request for data, with its JSON.
pub fn data_reply(id: u64, data: &impl serde::Serialize) -> AdminReply {
    let json = serde_json::to_vec(data).expect("data is always representable");
    done_reply(id, String::new(), json)
}

/// The answer to a request that succeeded. `json` is its data, or empty.
pub fn done_reply(id: u64, message: String, json: Vec<u8>) -> AdminReply {
    let outcome = Outcome::Done.into();
    AdminReply { id, outcome, message, json: json.into(), ..AdminReply::default() }
}

/// The answer to a request for a state that holds already.
pub fn unchanged_reply(id: u64, message: impl Into<String>) -> AdminReply {
    AdminReply { is_unchanged: true, ..done_reply(id, message.into(), Vec::new()) }
}

/// The answer to a request that failed, with the reason and the remedy.
pub fn refusal(id: u64, message: impl Into<String>) -> AdminReply {
    let outcome = Outcome::Refused.into();
    AdminReply { id, outcome, message: message.into(), ..AdminReply::default() }
}

/// RFC 3339 in UTC with milliseconds; `None` for 0, which means "never".
pub fn rfc3339(wall_us: u64) -> Option<String> {
    exact_rfc3339(wall_us - wall_us % 1000)
}

/// Like [`rfc3339`], with microseconds, for the time of a transaction. `--at-time` with this text includes it.
pub fn exact_rfc3339(wall_us: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_us) * 1000).ok();
    time.filter(|_| wall_us > 0)?.format(&Rfc3339).ok()
}

/// An empty string in a message means that there is none.
fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Hex digits: 40 for a chain.
fn to_hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rfc3339_in_utc() {
        assert_eq!(rfc3339(1_700_000_000_123_456).as_deref(), Some("2023-11-14T22:13:20.123Z"));
        assert_eq!(rfc3339(0), None);
        assert_eq!(rfc3339(u64::MAX), None, "a wild clock is no panic");
    }

    #[test]
    fn hex_is_lower_case_and_padded() {
        assert_eq!(to_hex(&[0, 10, 255]), "000aff");
    }
}
