//! `ctl status --watch` on a terminal, drawn by `screen`. A separate thread asks the cluster, so that keys work and
//! ages grow while no node answers.

mod screen;

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};
use std::{io, thread};

use packmaster_core::admin::listings::history::Decision;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::glance::recent_latency_ms;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(500);
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Seconds of latency that are kept: more than a terminal has columns.
const LATENCY_SAMPLES_MAX: usize = 600;

/// An event that the loop of the screen handles, other than a key press.
enum WatchEvent {
    Status(Box<Status>, Instant),
    Decisions(Vec<Decision>),
    Failed(String),
    Terminated,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum WatchLowerPane {
    #[default]
    Overview,
    Decisions,
    Help,
}

#[derive(Default)]
struct ScreenState {
    status: Option<Status>,
    status_age_ms: u64,
    last_request_error: Option<String>,
    decisions: Vec<Decision>,
    /// For each second, the newest first: the greatest latency of a node in microseconds; None without commits.
    peak_us_per_second: VecDeque<Option<u64>>,
    lower_pane: WatchLowerPane,
    scroll: u16,
}

pub(in crate::ctl) fn run(client: &Client) -> Result<CtlOutput, Failure> {
    let (sender, news) = mpsc::sync_channel(8);
    let result = forward_sigterm_as_event(sender.clone()).and_then(|()| {
        let client = client.clone();
        thread::spawn(move || poll_cluster(&client, &sender));
        let result = ratatui::try_init().and_then(|terminal| run_screen_loop(terminal, &news));
        ratatui::restore();
        result
    });
    result.map(|()| CtlOutput::empty()).map_err(|error| {
        refused(format!(
            "cannot use this terminal ({error}): try `packmaster status --watch | cat`"
        ))
    })
}

/// Turns SIGTERM into an event, so that the signal does not leave the terminal unusable.
fn forward_sigterm_as_event(sender: SyncSender<WatchEvent>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    thread::spawn(move || {
        runtime.block_on(terminate.recv()).map(|()| sender.send(WatchEvent::Terminated))
    });
    Ok(())
}

/// Polls the cluster and sends the results to the screen, until the screen is gone.
fn poll_cluster(client: &Client, sender: &SyncSender<WatchEvent>) -> Option<()> {
    let mut known = 0;
    loop {
        let (news, decisions) = match super::status::fetch_status(client) {
            Ok((status @ Status { decisions, .. }, _)) => {
                (WatchEvent::Status(Box::new(status), Instant::now()), decisions)
            }
            Err(failure) => (WatchEvent::Failed(failure.to_string()), known),
        };
        sender.send(news).ok()?;
        if decisions != known
            && let Ok(history) = client.history(0)
        {
            known = history.decisions.last().map_or(0, |newest| newest.number);
            sender.send(WatchEvent::Decisions(history.decisions)).ok()?;
        }
        thread::sleep(STATUS_POLL_INTERVAL);
    }
}

fn run_screen_loop(mut terminal: DefaultTerminal, news: &Receiver<WatchEvent>) -> io::Result<()> {
    let mut state = ScreenState::default();
    let mut answered = Instant::now();
    let mut sampled = Instant::now();
    loop {
        while sampled.elapsed() >= Duration::from_secs(1) {
            sampled += Duration::from_secs(1);
            state.peak_us_per_second.push_front(None);
            state.peak_us_per_second.truncate(LATENCY_SAMPLES_MAX);
        }
        for news in news.try_iter() {
            match news {
                WatchEvent::Status(status, at) => {
                    state.on_status(*status);
                    answered = at;
                }
                WatchEvent::Decisions(decisions) => state.decisions = decisions,
                WatchEvent::Failed(why) => state.last_request_error = Some(why),
                WatchEvent::Terminated => return Ok(()),
            }
        }
        state.status_age_ms = answered.elapsed().as_millis() as u64;
        terminal.draw(|frame| screen::draw_screen(&mut state, frame))?;
        if event::poll(REDRAW_INTERVAL)?
            && let Event::Key(key) = event::read()?
            && !state.on_key(key)
        {
            return Ok(());
        }
    }
}

impl ScreenState {
    fn on_status(&mut self, status: Status) {
        let slowest =
            status.nodes.iter().filter_map(recent_latency_ms).map(|ms| (ms * 1000.0) as u64).max();
        if let Some(newest) = self.peak_us_per_second.front_mut() {
            *newest = slowest.max(*newest);
        }
        self.status = Some(status);
        self.last_request_error = None;
    }

    fn toggle_pane(&mut self, pane: WatchLowerPane) {
        self.lower_pane = if self.lower_pane == pane { WatchLowerPane::Overview } else { pane };
        self.scroll = 0;
    }

    /// Returns false to quit. No key changes the cluster.
    fn on_key(&mut self, key: KeyEvent) -> bool {
        match key.code {
            KeyCode::Char('q') => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Char('?' | 'h') => self.toggle_pane(WatchLowerPane::Help),
            KeyCode::Char('d') => self.toggle_pane(WatchLowerPane::Decisions),
            KeyCode::Esc => self.toggle_pane(WatchLowerPane::Overview),
            KeyCode::Down | KeyCode::Char('j') => self.scroll = self.scroll.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            _ => {}
        }
        true
    }
}
