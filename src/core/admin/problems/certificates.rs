//! Certificates, and the key of the cluster's own certificate authority (CA).

use super::{Facts, Finding, advise_log};
use crate::admin::advice::Advice;
use crate::admin::model::NodeStatus;
use crate::admin::status::authority::{running_holders, skewed_clock_readings};
use crate::admin::status::certificate::expiry_text;
use crate::next_step::{NextStep, ctl, quoted};

fn show_holders() -> NextStep {
    let why =
        "shows which members have the CA key, which renews certificates. One of them must run";
    ctl("authority", why)
}

fn is_advice_to_replace_ca(advice: &Advice) -> bool {
    matches!(advice, Advice::ReplaceAuthority { .. })
}

/// Only a cluster that issues its own certificates needs the key.
pub(super) fn find_missing_ca_key(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(authority) = &facts.status.authority else { return Vec::new() };
    // A member that a wrong clock keeps away may have the key.
    if running_holders(facts.status).next().is_some()
        || skewed_clock_readings(facts.view).next().is_some()
    {
        return Vec::new();
    }
    let (place, advice) = match authority.holders.first() {
        Some(holder) => (
            format!(" (it is on {})", authority.holders.join(" and ")),
            facts.advice_about_or(holder, show_holders()),
        ),
        None if let Some(name) = authority.inaccessible.first() => {
            (String::new(), facts.advice_about(name))
        }
        None => (String::new(), facts.advice_or(is_advice_to_replace_ca, show_holders())),
    };
    let text = format!(
        "No running member has the CA key{place}, so no certificate is issued, renewed or revoked."
    );
    vec![Finding::new(text, advice)]
}

pub(super) fn find_unusable_ca_keys(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, beat) in facts.view.fresh_beats() {
        let error = beat.report().enrolment.as_ref().map_or("", |report| &report.key_error);
        if !error.is_empty() {
            let name = &member.name;
            let text = format!("{name} cannot use its copy of the CA key: {error}.");
            findings.push(Finding::new(text, facts.advice_about(name)).about(name));
        }
    }
    findings
}

pub(super) fn find_ca_keys_left_behind(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(authority) = &facts.status.authority else { return Vec::new() };
    let finding = |name: &String| {
        let text = format!(
            "The former disk of {name} may still have the CA key, with which anybody can enter the cluster."
        );
        let why = format!(
            "makes that key useless. A removed node also deletes its key when you start it once. If the disk is \
             destroyed, or you have deleted the key, run this instead: `packmaster ctl authority --destroyed {}`",
            quoted(name)
        );
        let advice = if authority.changing {
            ctl("authority", "shows how far the replacement of that CA has come")
        } else {
            ctl("authority --replace", why)
        };
        Finding::new(text, advice).about(name)
    };
    authority.former_holders.iter().map(finding).collect()
}

/// The advice for the certificate of a member.
fn renewal_advice(facts: &Facts<'_>, name: &str) -> NextStep {
    let otherwise = advise_log(name, "shows why its certificate is not renewed");
    facts.advice_about_or(name, facts.advice_or(is_advice_to_replace_ca, otherwise))
}

pub(super) fn find_invalid_certificates(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let name = &node.name;
        let text =
            format!("The certificate of {name} {}.", node.certificate.as_ref()?.wrong.as_ref()?);
        Some(Finding::new(text, renewal_advice(facts, name)).about(name).omit_from_summary())
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

pub(super) fn find_expiring_certificates(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let certificate = node.certificate.as_ref()?;
        if certificate.wrong.is_some() || !certificate.expires_soon() {
            return None;
        }
        let name = &node.name;
        let expiry = expiry_text(certificate.days_left, certificate.limited_by.as_deref());
        let text = format!("The certificate of {name} {expiry}.");
        Some(Finding::new(text, renewal_advice(facts, name)).about(name))
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

pub(super) fn find_expiring_proxy_certs(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(name, days_left): (&String, i64)| {
        let text = format!("The certificate of the proxy {name} {}.", expiry_text(days_left, None));
        let renewal = Advice::RenewProxyCertificate { name: name.clone(), days_left };
        let is_by_hand = facts.status.authority.is_none() || facts.advice.contains(&renewal);
        Finding::new(text, if is_by_hand { renewal.step() } else { show_holders() }).about(name)
    };
    facts.status.proxies.expiring_certificates().into_iter().map(finding).collect()
}
