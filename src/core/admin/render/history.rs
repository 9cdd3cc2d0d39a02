//! The output of `ctl history`.

use super::{WIDTH, milliseconds, shorten};
use crate::admin::history::{Decision, History};
use crate::admin::shell::printable;
use crate::admin::wrap;
use crate::control::AUTOMATIC;

/// Longest reason in the history on a terminal, in characters: about two lines. `--explain` shows it in full.
const WHY_CHARS_MAX: usize = 125;

/// The output of `ctl history`, newest last; ends in a newline. With `cut`, long reasons are shortened.
pub fn history(history: &History, cut: bool) -> String {
    if history.decisions.is_empty() {
        return "nothing was decided yet\n".to_owned();
    }
    let row = |number: &str, time: &str, epoch: &str, what: &str| {
        format!("{number:>5}  {time:19}  {epoch:>5}  {what}")
    };
    let mut out = format!(
        "{}\n{}\n",
        row("no", "time (UTC)", "epoch", "decision and reason"),
        "─".repeat(WIDTH)
    );
    for decision in &history.decisions {
        let Decision { number, epoch, why, asked_by, .. } = decision;
        let time = decision
            .time
            .as_deref()
            .and_then(|time| time.get(..19))
            .unwrap_or("?")
            .replace('T', " ");
        out += &wrap::labelled(
            &row(&number.to_string(), &time, &epoch.to_string(), &printable(&heading(decision))),
            WIDTH,
        );
        let by = (asked_by != AUTOMATIC).then(|| format!("asked by {asked_by}"));
        let why =
            Vec::from_iter(by.into_iter().chain((!why.is_empty()).then(|| why.clone()))).join(": ");
        if !why.is_empty() {
            let why = printable(&if cut { shorten(&why, WHY_CHARS_MAX) } else { why });
            out += &wrap::labelled(&format!("        {why}"), WIDTH);
        }
    }
    out
}

/// The heading of a decision, such as "opened n2, clients waited 81.5 ms".
fn heading(decision: &Decision) -> String {
    let mut text = decision.what.clone();
    text.extend(decision.node.as_ref().map(|node| format!(" {node}")));
    text.extend(
        decision.clients_waited_ms.map(|ms| format!(", clients waited {}", milliseconds(ms))),
    );
    text
}

/// One decision in full, and a line for each other decision of its epoch.
pub fn explain(history: &History, number: u64) -> String {
    let Some(decision) = history.decisions.iter().find(|told| told.number == number) else {
        return format!("decision {number} is not in the history\n");
    };
    let mut out = format!("decision {number}: {}\n", decision.what);
    let mut row = |name: &str, value: &str| {
        if !value.is_empty() {
            out.push_str(&wrap::indented(&format!("  {name:<10}{value}"), 12, WIDTH));
        }
    };
    row("time", decision.time.as_deref().unwrap_or("unknown"));
    row("epoch", &decision.epoch.to_string());
    row("node", decision.node.as_deref().unwrap_or(""));
    row("asked by", &decision.asked_by);
    row("why", &decision.why);
    row("waited", &decision.clients_waited_ms.map(waited).unwrap_or_default());
    out.push_str(&format!("all of epoch {}:\n", decision.epoch));
    for told in &history.decisions {
        out.push_str(&story_line(told, told.number == number));
    }
    out
}

fn story_line(told: &Decision, this: bool) -> String {
    let mark = if this { '>' } else { ' ' };
    let node = told.node.as_deref().map_or(String::new(), |node| format!(" {node}"));
    let waited = told.clients_waited_ms.map(|ms| format!(" after {}", milliseconds(ms)));
    let time = told.time.as_deref().unwrap_or("?");
    format!(
        "{mark} {:>5}  {time}  {}{node}{}\n",
        told.number,
        told.what,
        waited.unwrap_or_default()
    )
}

fn waited(ms: f64) -> String {
    format!(
        "clients waited {}, from the old master's last heartbeat until the new master was serving",
        milliseconds(ms)
    )
}
