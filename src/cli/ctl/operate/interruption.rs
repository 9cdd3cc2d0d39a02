//! Tells an administrator that the election for a promote or a drain discards the work of a pack or a restore.

use packmaster_core::admin::model::Status;
use packmaster_core::control::DecisionKind;

use crate::client::Client;
use crate::ctl::CtlOutput;

/// Adds what an election would discard at present.
pub(super) fn add_forecast(output: CtlOutput, status: &Status) -> CtlOutput {
    let sentence = match (&status.restoring, &status.pack) {
        (Some(_), _) => {
            "A restore is running. An election before its end cancels it, and nothing is restored."
        }
        (None, Some(_)) => {
            "A pack is running. An election before its end discards its work, and it starts again."
        }
        (None, None) => return output,
    };
    with_sentence(output, sentence)
}

/// Adds what the elections since the status `before` have discarded.
pub(super) fn add_outcome(output: CtlOutput, client: &Client, before: &Status) -> CtlOutput {
    let decisions = client.history(0).map_or(Vec::new(), |history| history.decisions);
    let mut since = decisions.iter().filter(|decision| decision.number > before.decisions);
    let sentence = since.find_map(|decision| match decision.kind() {
        DecisionKind::PackInterrupted => {
            Some("The election has discarded the work of a pack, which starts again by itself.")
        }
        DecisionKind::RestoreCancelled => Some(
            "The election has cancelled a restore. Nothing was restored: run that command again.",
        ),
        _ => None,
    });
    match sentence {
        Some(sentence) => with_sentence(output, sentence),
        None => output,
    }
}

fn with_sentence(mut output: CtlOutput, sentence: &str) -> CtlOutput {
    output.text += &format!("\n{sentence}");
    output.json["message"] = output.text.as_str().into();
    output
}
