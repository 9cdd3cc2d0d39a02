//! Draws the live view. The verdict and the keys have fixed lines; only the text between them scrolls.

use std::time::SystemTime;

use packmaster_core::admin::listings::history::Decision;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::admin::render;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::render::{format_ms_whole, milliseconds, shorten};
use packmaster_core::admin::render::{glance, wrap};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, RenderDirection, Row, Sparkline, Table};

use super::{ScreenState, WatchLowerPane};
use crate::ctl::observe::history::{decision_summary, time_of};

/// A status older than this is no longer shown as the verdict.
const STATUS_STALE_AFTER_MS: u64 = 3000;
const NAME_WIDTH_MAX: usize = 16;

const KEY_HINTS_LINE: &str = "q quit   ? help   d decisions   ↑↓ scroll";
const HELP_TEXT: &str = "\
q       quit; also Ctrl-C. No key changes the cluster.
d       all decisions in full, the newest first
↑ ↓     scroll the text; also k and j
Esc     back to the overview

seq     the newest transaction on the node's disk
lag     how many committed transactions the node lacks
commit  how long its clients waited for a commit, in the last second
age     how old the figures of the row are

graph   a column for each second: the slowest node's mean latency
next    commands to run in another terminal, the most urgent first";

pub(super) fn draw_screen(state: &mut ScreenState, frame: &mut Frame<'_>) {
    let [verdict, facts, mut body, keys] =
        Layout::vertical([Length(1), Length(1), Fill(1), Length(1)]).areas(frame.area());
    let width = usize::from(body.width);
    frame.render_widget(verdict_line(state, width), verdict);
    frame.render_widget(Line::from(KEY_HINTS_LINE).reversed(), keys);
    if let Some(status) = &state.status {
        let Status { cluster, epoch, answered_by, .. } = status;
        let generation = status.generation_number();
        let age = state.status_age_ms as f64 / 1000.0;
        let line = format!(
            "{cluster} · epoch {epoch} · generation {generation} · from {answered_by}, {age:.1} s ago"
        );
        frame.render_widget(Line::from(printable(&line)), facts);
        if state.lower_pane == WatchLowerPane::Overview {
            body = draw_overview(state, status, frame, body);
        }
    }
    let (title, text) = match state.lower_pane {
        WatchLowerPane::Overview => ("details", details_text(state, width)),
        WatchLowerPane::Decisions => {
            let newest_first = state.decisions.iter().rev().map(decision_line_with_age);
            ("decisions", newest_first.map(|line| wrap::labelled(&line, width)).collect())
        }
        WatchLowerPane::Help => ("help", wrap::labelled(HELP_TEXT, width)),
    };
    // A word that is longer than a line continues in the next one.
    let mut lines = Vec::new();
    for line in text.lines() {
        let chars = Vec::from_iter(if line.is_empty() { " " } else { line }.chars());
        lines.extend(chars.chunks(width.max(1)).map(|part| Line::from(String::from_iter(part))));
    }
    let line_count = u16::try_from(lines.len()).unwrap_or(u16::MAX);
    let hidden = line_count.saturating_sub(body.height.saturating_sub(1));
    state.scroll = state.scroll.min(hidden);
    let title = match hidden - state.scroll {
        0 => title.to_owned(),
        below => format!("{title} (↓ {below} more)"),
    };
    let pane = Paragraph::new(lines).scroll((state.scroll, 0)).block(titled_block(&title));
    frame.render_widget(pane, body);
}

fn verdict_line(state: &ScreenState, width: usize) -> Line<'static> {
    let age = format_ms_whole(state.status_age_ms);
    let has_failed = state.last_request_error.is_some();
    let (text, colour) = match &state.status {
        None if !has_failed => ("Asking the cluster ...".to_owned(), Color::Yellow),
        None => (format!("NO ANSWER for {age}."), Color::Red),
        Some(_) if has_failed || state.status_age_ms > STATUS_STALE_AFTER_MS => {
            (format!("NO ANSWER for {age}. What follows is out of date."), Color::Red)
        }
        Some(report) => {
            let colour = match report.verdict {
                Verdict::Healthy => Color::Green,
                Verdict::Degraded => Color::Yellow,
                Verdict::Unavailable => Color::Red,
            };
            (glance::headline(report, width), colour)
        }
    };
    Line::from(text).fg(colour).bold().reversed()
}

/// Draws nodes, latency and decisions. Returns the space that is left for the details.
fn draw_overview(state: &ScreenState, status: &Status, frame: &mut Frame<'_>, area: Rect) -> Rect {
    let rows = 1 + status.nodes.len() as u16;
    let left = area.height.saturating_sub(rows);
    let heights = [Length(rows), Fill(1), Length((left / 4).min(6)), Length(left / 3)];
    let [table, details, graph, decisions] = Layout::vertical(heights).areas(area);
    frame.render_widget(node_table(status, state.status_age_ms, area.width.into()), table);
    frame.render_widget(latency_sparkline(state, area.width.into()), graph);
    let newest = state.decisions.iter().rev().take(decisions.height.into());
    let lines: Vec<Line<'_>> = newest
        .map(|entry| shorten(&decision_line_with_age(entry), usize::from(area.width).max(1)).into())
        .collect();
    let pane = Paragraph::new(lines).block(titled_block("last decisions, by age"));
    frame.render_widget(pane, decisions);
    details
}

fn node_table(status: &Status, age_ms: u64, width: usize) -> Table<'static> {
    let rows: Vec<_> = status.nodes.iter().map(|node| glance::row(node, age_ms)).collect();
    let widest = |column: usize| {
        let lengths = rows.iter().map(|row| row[column].chars().count());
        lengths.fold(glance::COLUMNS[column].len(), usize::max)
    };
    let mut widths: Vec<usize> =
        (0..glance::COLUMNS.len() - 1).map(|column| widest(column).min(NAME_WIDTH_MAX)).collect();
    widths.push(width.saturating_sub(widths.iter().map(|width| width + 2).sum()).max(1));
    let rows = rows.iter().zip(&status.nodes).map(|(cells, node)| {
        let colour = match (node.answering, node.in_step) {
            (false, _) => Color::Red,
            (true, false) => Color::Yellow,
            (true, true) => Color::Reset,
        };
        Row::new(cells.iter().zip(&widths).map(|(cell, width)| shorten(cell, *width))).style(colour)
    });
    let header = Row::new(glance::COLUMNS).style(Style::new().bold());
    let constraints = widths.iter().map(|width| Length(*width as u16));
    Table::new(rows, constraints).column_spacing(2).header(header)
}

fn latency_sparkline(state: &ScreenState, width: usize) -> Sparkline<'static> {
    let visible = || state.peak_us_per_second.iter().take(width).copied();
    let span = visible().count();
    let most = visible().flatten().max();
    let title = match most {
        Some(us) => {
            format!("commit latency, last {span} s, top {}", milliseconds(us as f64 / 1000.0))
        }
        None => format!("commit latency: no commits seen in the last {span} s"),
    };
    // Every second with commits has a bar, also beside a much slower one.
    let least = most.unwrap_or(0).div_ceil(8);
    let bars = visible().map(|us| us.map(|us| us.max(least)));
    let graph = Sparkline::default().data(bars).direction(RenderDirection::RightToLeft);
    graph.block(titled_block(&title))
}

fn details_text(state: &ScreenState, width: usize) -> String {
    let failure = state.last_request_error.iter().flat_map(|why| why.lines());
    let mut text: String = failure.map(|line| wrap::paragraph(line, width)).collect();
    if let Some(report) = &state.status {
        // On a small screen, the suggested command matters most.
        let summary = render::summary(report, width);
        let details = render::render_details(report, width);
        text += &if report.steps.is_empty() { summary + &details } else { details + &summary };
    }
    text
}

fn decision_line_with_age(decision: &Decision) -> String {
    let age =
        time_of(decision).map(|time| SystemTime::now().duration_since(time).unwrap_or_default());
    let age = age.map_or("?".to_owned(), |age| format_ms_whole(age.as_millis().max(1000) as u64));
    format!("{age:<7} {}", decision_summary(decision))
}

fn titled_block(title: &str) -> Block<'static> {
    let title = format!("{title} ").bold().not_dim();
    Block::new().borders(Borders::TOP).border_style(Style::new().dim()).title(title)
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::view::ClusterView;
    use packmaster_proto::control::Member;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;

    use super::*;

    /// Seven nodes, none of which answers: the longest status.
    fn troubled() -> ScreenState {
        let mut view = ClusterView::default();
        let member =
            |id| Member { id, name: format!("n{id}"), role: "voter".into(), ..Default::default() };
        view.sketch().members = (1..=7).map(member).collect();
        let status = Some(packmaster_core::admin::status::status(&view));
        ScreenState {
            status,
            peak_us_per_second: [Some(900), None, Some(80_000)].into(),
            ..ScreenState::default()
        }
    }

    fn lines(watched: &mut ScreenState, (width, height): (u16, u16)) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw_screen(watched, frame)).unwrap();
        let rows = terminal.backend().buffer().content.chunks(width.into());
        rows.map(|row| row.iter().map(|cell| cell.symbol()).collect()).collect()
    }

    #[test]
    fn the_verdict_never_scrolls_off() {
        for size in [(80, 24), (70, 20)] {
            let mut watched = troubled();
            let first = lines(&mut watched, size);
            for part in
                ["n7 ", "next    packmaster", "top 80.0 ms", "█", "last decisions", "q quit"]
            {
                assert!(first.iter().any(|line| line.contains(part)), "{part}: {first:#?}");
            }
            assert!(
                first[0].starts_with("UNAVAILABLE") && first[0].trim_end().ends_with("below."),
                "{first:#?}"
            );
            for key in "jjjdj?j".chars() {
                assert!(watched.on_key(KeyCode::Char(key).into()));
                let now = lines(&mut watched, size);
                assert!(now != first && now[0] == first[0], "{now:#?}");
            }
        }
        lines(&mut troubled(), (1, 1));
    }

    #[test]
    fn an_old_verdict_is_not_shown_as_the_present_one() {
        let mut watched = ScreenState { status_age_ms: 5000, ..troubled() };
        assert!(lines(&mut watched, (70, 20))[0].starts_with("NO ANSWER for 5 s."));
    }
}
