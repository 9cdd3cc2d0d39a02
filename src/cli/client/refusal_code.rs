//! The code of a refusal. Nodes before 0.5.0 send none, and drop it from the replies that they pass on. Only this file
//! knows their sentences.

use packmaster_core::control::ELECTION_REFUSALS;
use packmaster_proto::admin::{AdminReply, Outcome, RefusalCode};

/// Why the request was refused. `RefusalCode::NoCode` if it was not refused.
pub(crate) fn refusal_code(reply: &AdminReply) -> RefusalCode {
    if reply.outcome() != Outcome::Refused {
        return RefusalCode::NoCode;
    }
    match RefusalCode::try_from(reply.refusal_code) {
        Ok(RefusalCode::NoCode) => code_of_older_sentence(&reply.message),
        code => code.unwrap_or(RefusalCode::NoCode),
    }
}

fn code_of_older_sentence(sentence: &str) -> RefusalCode {
    if ELECTION_REFUSALS.iter().any(|start| sentence.starts_with(start)) {
        RefusalCode::Election
    } else if sentence.contains(" has the role ") && sentence.contains(" needs the role ") {
        RefusalCode::RoleTooLow
    } else {
        RefusalCode::NoCode
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::refusal;

    use super::*;

    #[test]
    fn the_sentences_of_version_0_4_get_their_codes() {
        for (sentence, code) in [
            ("no master is serving; see `packmaster ctl status`", RefusalCode::Election),
            ("too few nodes are in sync: only 1 of 3", RefusalCode::Election),
            ("no node can take over from n1 now", RefusalCode::Election),
            (
                "vera has the role viewer, but backup needs the role operator",
                RefusalCode::RoleTooLow,
            ),
            ("a restore is in progress", RefusalCode::NoCode),
        ] {
            assert_eq!(refusal_code(&refusal(1, sentence)), code, "{sentence}");
        }
    }

    #[test]
    fn a_code_overrides_the_sentence_even_if_it_is_of_a_later_version() {
        let reply = AdminReply { refusal_code: 99, ..refusal(1, "no master is serving") };
        assert_eq!(refusal_code(&reply), RefusalCode::NoCode);
    }
}
