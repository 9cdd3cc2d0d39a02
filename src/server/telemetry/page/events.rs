//! Elections, packs and restores, each put together from its decisions in the history.

use maud::{Markup, html};
use packmaster_core::admin::listings::history::{Decision, History};
use packmaster_core::admin::render::milliseconds;
use packmaster_core::control::{AUTOMATIC, DecisionKind, Requester};

use super::{clock, format_duration, parse_rfc3339_us};

/// Number of events that are shown. Older ones are folded away.
const UNFOLDED_EVENTS_MAX: usize = 4;

/// An election or a pack, as the status page shows it.
#[derive(Debug)]
pub struct Event {
    /// The number of the decision that began the event.
    pub decision_number: u64,
    /// "election" or "pack". A restore runs as a pack.
    pub kind: &'static str,
    pub began_us: u64,
    /// None while the event is in progress.
    pub ended_us: Option<u64>,
    pub title: String,
    pub cause: String,
}

impl Event {
    /// The time that belongs to the title, which names the result of an event that has ended.
    pub(super) fn title_time_us(&self) -> u64 {
        self.ended_us.unwrap_or(self.began_us)
    }
}

/// The events in the history, oldest first.
pub fn events_in_history(history: &History) -> Vec<Event> {
    let all = &history.decisions;
    all.iter()
        .enumerate()
        .filter_map(|(at, first)| event_started_by(first, &all[at + 1..]))
        .collect()
}

fn event_started_by(first: &Decision, later: &[Decision]) -> Option<Event> {
    let next =
        |kinds: &[DecisionKind]| later.iter().find(|decision| kinds.contains(&decision.kind()));
    let mut cause = first.why.clone();
    if first.asked_by != AUTOMATIC && !cause.contains(&first.asked_by) {
        cause += &format!("; by {}", first.asked_by);
    }
    let (kind, end, title) = match first.kind() {
        DecisionKind::Fence => {
            let end = next(&[DecisionKind::Opened, DecisionKind::Fence]);
            // The election that makes a restore take effect is a part of that event.
            let ends = [DecisionKind::Restore, DecisionKind::Opened, DecisionKind::Fence];
            if next(&ends).is_some_and(|decision| decision.kind() == DecisionKind::Restore) {
                return None;
            }
            let title = match end {
                None => "Election in progress".to_owned(),
                Some(end) if end.is_opened() => {
                    cause.extend(end.clients_waited_ms.map(|ms| {
                        format!("; clients waited {}", milliseconds(ms).replace(' ', "\u{a0}"))
                    }));
                    format!("{} elected", end.node.as_deref().unwrap_or("A master"))
                }
                Some(_) => "Election without result".to_owned(),
            };
            ("election", end, title)
        }
        DecisionKind::PackStart => {
            // An automatic pack has its cause in `asked_by`.
            cause = match Requester::of(&first.asked_by) {
                Requester::Cluster(_) => first.asked_by.clone(),
                Requester::Named(name) => format!("asked for by {name}"),
            };
            use DecisionKind::{Generation, PackCancel, PackInterrupted};
            let end = next(&[Generation, PackCancel, PackInterrupted]);
            let title = match end {
                None => "Pack in progress",
                Some(end) if end.kind() == DecisionKind::Generation => "Pack done",
                Some(end) => {
                    cause += &format!("; {}", end.why);
                    "Pack not completed"
                }
            };
            ("pack", end, title.to_owned())
        }
        DecisionKind::RestoreStart => {
            let end = next(&[DecisionKind::Restore, DecisionKind::RestoreCancelled]);
            let title = match end {
                None => "Restore in progress",
                Some(end) if end.kind() == DecisionKind::Restore => "Earlier state restored",
                Some(end) => {
                    cause += &format!("; {}", end.why);
                    "Restore not completed"
                }
            };
            ("pack", end, title.to_owned())
        }
        _ => return None,
    };
    let began_us = parse_rfc3339_us(first.time.as_deref())?;
    let ended_us = end.and_then(|end| parse_rfc3339_us(end.time.as_deref()));
    Some(Event { decision_number: first.number, kind, began_us, ended_us, title, cause })
}

pub fn render_events(events: &[Event], wall_us: u64) -> Markup {
    let (older, newest) = events.split_at(events.len().saturating_sub(UNFOLDED_EVENTS_MAX));
    html! {
        section.card.events aria-labelledby="events" {
            h2 #events { "Elections and packs" }
            (render_event_list(newest, wall_us))
            @if !older.is_empty() {
                details { summary { (older.len()) " earlier" } (render_event_list(older, wall_us)) }
            }
            @match events.last() {
                Some(last) => {
                    p.note { "More: " code { "packmaster ctl history --explain " (last.decision_number) } }
                }
                None => { p.note { "None in the history." } }
            }
        }
    }
}

fn render_event_list(events: &[Event], wall_us: u64) -> Markup {
    html! {
        ol {
            @for event in events.iter().rev() {
                @let time_us = event.title_time_us();
                @let age = wall_us.saturating_sub(time_us) / 1_000_000;
                li.(event.kind) {
                    span.number { span.unseen { "decision " } (event.decision_number) }
                    div {
                        p.title {
                            b { (event.title) }
                            span.note {
                                @if age < 7200 { (clock(time_us)) } @else { (format_duration(age)) " ago" }
                            }
                        }
                        p.note { (event.cause) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::listings::history::history;
    use packmaster_proto::control::{self, ControlState};

    use super::*;

    #[test]
    fn an_event_shows_the_time_of_its_result() {
        let shown = |ended_us| {
            let (title, cause) = Default::default();
            let pack = Event {
                decision_number: 1,
                kind: "pack",
                began_us: 1_000_000,
                ended_us,
                title,
                cause,
            };
            render_event_list(&[pack], 100_000_000).into_string()
        };
        assert!(shown(Some(90_000_000)).contains("00:01:30"));
        assert!(shown(None).contains("00:00:01"));
    }

    #[test]
    fn a_restore_is_not_shown_as_an_election() {
        use DecisionKind::{Elect, Fence, Generation, Opened, Restore, RestoreStart};
        let entry = |kind: DecisionKind| control::Decision {
            what: kind.name().into(),
            wall_us: 1000,
            ..control::Decision::default()
        };
        let kinds = [RestoreStart, Fence, Elect, Generation, Restore, Opened, Fence, Elect, Opened];
        let state = packmaster_core::admin::testing::sketched(ControlState {
            history: kinds.map(entry).into(),
            ..ControlState::default()
        });
        let events = events_in_history(&history("shop", &state, 0).unwrap());
        let titles = Vec::from_iter(events.iter().map(|event| event.title.as_str()));
        assert_eq!(titles, ["Earlier state restored", "A master elected"]);
    }
}
