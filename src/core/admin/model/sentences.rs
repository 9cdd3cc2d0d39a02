//! Reads the sentences in replies, reports, the history and the status.
//!
//! Since 0.5.0, a message has a code beside each sentence on which a decision depends. Older nodes send only the
//! sentence, and older programs search for it, so the words in this file must not change. The history and the status
//! have released formats, in which some values are a part of a sentence.

use packmaster_proto::admin::{AdminReply, Outcome, RefusalCode};
use packmaster_proto::control::{Disbelief, OddityKind};
use packmaster_proto::entry;

use super::{STARTING_REFUSAL, Status};
use crate::control::ELECTION_REFUSALS;
use crate::raft::BUSY;

/// How a node's report begins if the other side has aborted the TLS handshake.
pub const CERTIFICATE_REFUSED: &str = "it refuses this side's certificate";
/// What follows `CERTIFICATE_REFUSED` if the certificate is not valid by the other side's clock.
pub const REFUSED_AS_EXPIRED: &str = ", which has expired";
/// How the refusal of a restore begins if the state is older than the node's files.
pub const STATE_TOO_OLD_PREFIX: &str = "the files go back only to";
/// Why the process of a removed node exits.
pub const REMOVED: &str = "this node was removed from the cluster, or has an id that was used before. Its data \
    directory still has its data. To join, it needs an empty directory, and an id that no node has ever had";

/// Why the request was refused. `RefusalCode::NoCode` if it was not refused.
pub fn refusal_code(reply: &AdminReply) -> RefusalCode {
    if reply.outcome() != Outcome::Refused {
        return RefusalCode::NoCode;
    }
    // An older node also drops the code from a reply that it passes on.
    if reply.refusal_code != 0 {
        return reply.refusal_code();
    }
    let sentence = &reply.message;
    if ELECTION_REFUSALS.iter().any(|start| sentence.starts_with(start)) {
        RefusalCode::Election
    } else if sentence.contains(" has the role ") && sentence.contains(" needs the role ") {
        RefusalCode::RoleTooLow
    } else if sentence.starts_with(STATE_TOO_OLD_PREFIX) {
        RefusalCode::StateTooOld
    } else {
        RefusalCode::NoCode
    }
}

/// Whether a node of 0.2.0, which sends no `TryAgain`, has refused because another decision is in progress.
pub fn is_leader_busy(refusal: &str) -> bool {
    refusal.contains(BUSY)
}

/// Whether an enrolment request was refused because the node is starting.
pub fn is_node_starting(reply: &entry::Reply) -> bool {
    reply.is_starting || reply.refused == STARTING_REFUSAL
}

/// The id of the flight recording of which this reply has a part.
pub fn recording_id(reply: AdminReply) -> String {
    if reply.recording.is_empty() { reply.message } else { reply.recording }
}

/// Why a peer refuses connections, for a report of the kind `TurnsAway`.
pub(in crate::admin) fn connection_refusal_cause(report: &Disbelief) -> OddityKind {
    match report.cause {
        Some(_) => report.cause(),
        None => parse_connection_refusal(&report.what),
    }
}

/// Why a peer refuses connections, if only the sentence of the report is known.
pub(in crate::admin) fn parse_connection_refusal(sentence: &str) -> OddityKind {
    match sentence.split_once(CERTIFICATE_REFUSED) {
        Some((_, reason)) if reason.starts_with(REFUSED_AS_EXPIRED) => OddityKind::RefusesAsExpired,
        Some(_) => OddityKind::RefusesCertificate,
        None if sentence == STARTING_REFUSAL => OddityKind::IsStarting,
        None if sentence.ends_with("its certificate was revoked") => OddityKind::IsRevoked,
        None => OddityKind::TurnsAway,
    }
}

/// The reason of a decision `pack cancel`, without the id that only means something in the history.
pub fn without_pack_id(why: &str) -> &str {
    why.rsplit_once(" (pack ").map_or(why, |(why, _)| why)
}

/// The durations in the reason of a decision `generation`, such as "mark 1.2 s, build 8.0 s".
pub fn parse_pack_step_durations(why: &str) -> Option<&str> {
    Some(why.split_once(": ")?.1)
}

/// Those durations without the sizes that follow them, which leave out the commits made during the pack.
pub fn without_pack_sizes(durations: &str) -> &str {
    durations.split_once("; ").map_or(durations, |(durations, _)| durations)
}

/// Whether the reason of an exit, or the end of a log, says that the node was removed. Neither `Action::Exit` nor the
/// exit status tells that from a requested stop, and both are released.
pub fn reports_removal(text: &str) -> bool {
    text.contains(REMOVED)
}

/// Whether an archiver's report calls this folder lost. Version 0.4.0 names the folder only in the sentence.
pub fn reports_lost_folder(lost: &str, folder: &str) -> bool {
    lost.starts_with(&lost_folder_sentence(folder))
}

/// How an archiver's report of a lost folder begins.
pub fn lost_folder_sentence(folder: &str) -> String {
    format!("its oldest folder, {folder}, is gone")
}

/// The member's name in the reason of a `MemberLeaves` decision. The state forgets the names of removed members, so
/// this text is the only place that still has it, and must begin with the name.
pub(in crate::admin) fn parse_leaving_member_name(why: &str) -> &str {
    why.split_once(' ').map_or(why, |(name, _)| name)
}

impl Status {
    /// The summary without the sentences of the problems, for a place that lists those.
    pub fn summary_without_problems(&self) -> &str {
        self.problems.iter().rev().fold(&self.summary, |summary, problem| {
            summary.strip_suffix(&problem.text).map_or(summary, str::trim_end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::refusal;

    #[test]
    fn the_refusals_of_version_0_4_get_their_codes() {
        for (sentence, code) in [
            ("no master is serving; see `packmaster ctl status`", RefusalCode::Election),
            ("too few nodes are in sync: only 1 of 3", RefusalCode::Election),
            ("no node can take over from n1 now", RefusalCode::Election),
            (
                "vera has the role viewer, but backup needs the role operator",
                RefusalCode::RoleTooLow,
            ),
            ("the files go back only to seq 7", RefusalCode::StateTooOld),
            ("a restore is in progress", RefusalCode::NoCode),
        ] {
            assert_eq!(refusal_code(&refusal(1, sentence)), code, "{sentence}");
        }
    }

    #[test]
    fn the_reports_of_version_0_4_get_their_causes() {
        for (sentence, cause) in [
            ("it is starting", OddityKind::IsStarting),
            (
                "it refuses this side's certificate, which was revoked",
                OddityKind::RefusesCertificate,
            ),
            ("it refuses this side's certificate, which has expired", OddityKind::RefusesAsExpired),
            ("its certificate was revoked", OddityKind::IsRevoked),
            ("it has another cluster name", OddityKind::TurnsAway),
        ] {
            let report = Disbelief { what: sentence.into(), ..Disbelief::default() };
            assert_eq!(connection_refusal_cause(&report), cause, "{sentence}");
        }
    }

    #[test]
    fn a_code_overrides_the_sentence_even_if_it_is_of_a_later_version() {
        let reply = AdminReply { refusal_code: 99, ..refusal(1, "no master is serving") };
        assert_eq!(refusal_code(&reply), RefusalCode::NoCode);

        let cause = Some(OddityKind::TurnsAway.into());
        let report = Disbelief { what: STARTING_REFUSAL.into(), cause, ..Disbelief::default() };
        assert_eq!(connection_refusal_cause(&report), OddityKind::TurnsAway);
    }
}
