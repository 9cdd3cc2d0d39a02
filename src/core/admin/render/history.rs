//! The output of `ctl history`.

use super::{OUTPUT_COLUMNS, milliseconds, shorten};
use crate::admin::listings::history::{Decision, History};
use crate::admin::render::shell::printable;
use crate::admin::render::wrap;
use crate::control::AUTOMATIC;

/// Longest reason in the history on a terminal, in characters: about two lines. `--explain` shows it in full.
const REASON_CHARS_MAX: usize = 125;

/// The output of `ctl history`, newest last; ends in a newline. With `cut`, long reasons are shortened.
pub fn history(history: &History, cut: bool) -> String {
    if history.decisions.is_empty() {
        return "nothing was decided yet\n".to_owned();
    }
    let row = |number: &str, time: &str, epoch: &str, what: &str| {
        format!("{number:>5}  {time:20}  {epoch:>5}  {what}")
    };
    let header = row("no", "time", "epoch", "decision and reason");
    let mut out = format!("{header}\n{}\n", "─".repeat(OUTPUT_COLUMNS));
    for decision in &history.decisions {
        let Decision { number, epoch, why, asked_by, .. } = decision;
        let time = decision.time.as_deref().and_then(|time| time.get(..19));
        let time = time.map_or("?".to_owned(), |time| format!("{time}Z"));
        let heading = printable(&decision_heading(decision));
        let line = row(&number.to_string(), &time, &epoch.to_string(), &heading);
        out += &wrap::labelled(&line, OUTPUT_COLUMNS);
        let by = (asked_by != AUTOMATIC).then(|| format!("asked by {asked_by}"));
        let why =
            Vec::from_iter(by.into_iter().chain((!why.is_empty()).then(|| why.clone()))).join(": ");
        if !why.is_empty() {
            let why = printable(&if cut { shorten(&why, REASON_CHARS_MAX) } else { why });
            out += &wrap::labelled(&format!("        {why}"), OUTPUT_COLUMNS);
        }
    }
    out
}

/// The heading of a decision, such as "opened n2, clients waited 81.5 ms".
fn decision_heading(decision: &Decision) -> String {
    let mut text = decision.what.clone();
    text.extend(decision.node.as_ref().map(|node| format!(" {node}")));
    let waited = decision.clients_waited_ms.map(milliseconds);
    text.extend(waited.map(|waited| format!(", clients waited {waited}")));
    text
}

/// One decision in full, and a line for each other decision of its epoch.
pub fn explain_decision(history: &History, number: u64) -> String {
    let Some(decision) = history.decisions.iter().find(|decision| decision.number == number) else {
        return format!("decision {number} is not in the history\n");
    };
    let mut out = format!("decision {number}: {}\n", decision.what);
    let mut row = |name: &str, value: &str| {
        if !value.is_empty() {
            out.push_str(&wrap::indented(&format!("  {name:<10}{value}"), 12, OUTPUT_COLUMNS));
        }
    };
    row("time", decision.time.as_deref().unwrap_or("unknown"));
    row("epoch", &decision.epoch.to_string());
    row("node", decision.node.as_deref().unwrap_or(""));
    row("asked by", &decision.asked_by);
    row("why", &decision.why);
    row("waited", &decision.clients_waited_ms.map_or_default(client_wait_text));
    out.push_str(&format!("all of epoch {}:\n", decision.epoch));
    for other in &history.decisions {
        out += &epoch_decision_line(other, other.number == number);
    }
    out
}

fn epoch_decision_line(decision: &Decision, is_selected: bool) -> String {
    let Decision { number, what, node, time, clients_waited_ms, .. } = decision;
    let mark = if is_selected { '>' } else { ' ' };
    let mut line = format!("{mark} {number:>5}  {}  {what}", time.as_deref().unwrap_or("?"));
    line.extend(node.as_ref().map(|node| format!(" {node}")));
    line.extend(clients_waited_ms.map(|ms| format!(" after {}", milliseconds(ms))));
    line + "\n"
}

fn client_wait_text(ms: f64) -> String {
    format!(
        "clients waited {}, from the old master's last heartbeat until the new master was serving",
        milliseconds(ms)
    )
}
