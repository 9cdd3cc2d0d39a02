//! The certificates of the nodes: until when they are valid, and what is wrong with them.

use crate::admin::model::CertificateStatus;
use crate::admin::render::shell::printable;
use crate::admin::view::ClusterView;
use crate::admin::{non_empty, rfc3339, to_hex};
use crate::types::NodeId;

/// From this many days before a certificate expires, the log and the status say so.
pub const EXPIRES_SOON_DAYS: i64 = 30;

const SECONDS_PER_DAY: i64 = 86_400;

/// Full days until a certificate expires; negative afterwards. Both times are in seconds since 1970.
pub fn days_left(expires_s: i64, now_s: i64) -> i64 {
    expires_s.saturating_sub(now_s).div_euclid(SECONDS_PER_DAY)
}

/// A text such as "expires in 3 days", to follow a certificate's name. `authority`: a CA in its chain that ends first.
pub fn expiry_text(days_left: i64, authority: Option<&str>) -> String {
    let when = match days_left {
        ..0 => "has expired".to_owned(),
        0 => "expires within a day".to_owned(),
        1 => "expires in 1 day".to_owned(),
        days => format!("expires in {days} days"),
    };
    authority
        .map_or(when.clone(), |authority| format!("depends on the CA {authority}, which {when}"))
}

/// The node's certificate, as the node last reported it; `None` without TLS.
pub(in crate::admin) fn certificate(view: &ClusterView, id: NodeId) -> Option<CertificateStatus> {
    let report = match view.beat(id) {
        Some(beat) => beat.report().certificate.as_ref()?,
        None => view.certs_before_restart.get(&id)?,
    };
    let seconds = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let days_left = days_left(seconds(report.expires_s), seconds(view.now_wall_us / 1_000_000));
    let optional_text = |text: &str| non_empty(&printable(text));
    let unused = optional_text(&report.unused);
    let limited_by = optional_text(&report.limited_by);
    let mut wrong = Vec::new();
    if report.revoked {
        wrong.push("was revoked, so the other nodes refuse new connections".to_owned());
    }
    if days_left < 0 && super::authority::skewed_clock_readings(view).next().is_some() {
        wrong.push(format!(
            "is not valid by the clock of {}, which differs from that of another member",
            view.name(view.own)
        ));
    } else if days_left < 0 {
        // Nodes do not check the dates of the CAs that they trust.
        let effect = if limited_by.is_some() { "may refuse" } else { "refuse" };
        let expiry = expiry_text(days_left, limited_by.as_deref());
        wrong.push(format!("{expiry}, so the other nodes {effect} new connections"));
    }
    if let Some(why) = &unused {
        wrong.push(format!("cannot be replaced by the changed files ({why})"));
    }
    Some(CertificateStatus {
        expires: rfc3339(report.expires_s.saturating_mul(1_000_000)),
        expires_seconds: report.expires_s,
        days_left,
        file: printable(&report.file),
        wrong: non_empty(&wrong.join(" and ")),
        unused,
        limited_by,
        name: optional_text(&report.name),
        serial: optional_text(&report.serial),
        disk_id: optional_text(&to_hex(&report.disk_uuid)),
    })
}

impl CertificateStatus {
    /// Whether fewer than [`EXPIRES_SOON_DAYS`] days are left.
    pub(crate) fn expires_soon(&self) -> bool {
        self.days_left < EXPIRES_SOON_DAYS
    }

    /// The directory of the certificate's file.
    pub fn directory(&self) -> &str {
        self.file.rsplit_once('/').map_or(".", |(directory, _)| directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_has_expired_when_no_second_is_left() {
        assert_eq!(days_left(30 * SECONDS_PER_DAY + 7, 7), 30);
        assert_eq!(days_left(30 * SECONDS_PER_DAY + 6, 7), 29);
        assert_eq!(days_left(7, 7), 0);
        assert_eq!(days_left(6, 7), -1);
        assert_eq!(days_left(i64::MIN, 7), i64::MIN / SECONDS_PER_DAY - 1);
    }
}
