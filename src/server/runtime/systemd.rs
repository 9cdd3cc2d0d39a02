//! What a node or proxy reports to systemd (sd_notify(3)). Without systemd nothing here has an effect.
//!
//! *Ready* means that the process has done all that it can do alone: its file is verified and its ports are open, or it
//! waits for something that only others can provide. It does not mean that the cluster works. If it did,
//! `systemctl start` would not return on the first host before the others had started, nor on a new host before
//! `ctl member add`.
//!
//! Whether the node serves clients is in the status text, which `keep_status_text_current` keeps current.
//!
//! The watchdog runs only while the run loop does, and only that loop feeds it. So reading a large file may take any
//! time.

use std::io;
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use packmaster_core::admin::status::readiness::{ReadinessFailure, is_ready};
use packmaster_core::delays::CUT_OFF_MS;
use sd_notify::NotifyState::{self, Custom, Ready, Status, Stopping};
use tokio::sync::oneshot;

use crate::system::lock;
use crate::telemetry::http;

const WATCHDOG_PINGS_PER_TIMEOUT: u32 = 4;
/// The watchdog's time limit while the process waits. A limit of 0 would mean none, but systemd 239 then lets the
/// running timer expire.
const SUSPENDED_WATCHDOG_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);
/// How often a node's readiness is read. Together with `CUT_OFF_MS`, the delay stays below two seconds.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(400);
const _: () = assert!(READINESS_POLL_INTERVAL.as_millis() + (CUT_OFF_MS as u128) < 2000);

/// The status text while the run loop runs. None before and after, when readiness must not replace it.
static RUNNING_STATUS_TEXT: Mutex<Option<String>> = Mutex::new(None);

/// Shows the answer of the page `/ready` in the status text, until the sender of `ends` is dropped. `ask` sends a
/// request to the core.
pub(crate) async fn keep_status_text_current(
    ask: impl http::RequestFn,
    mut ends: oneshot::Receiver<()>,
) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    while tokio::time::timeout(READINESS_POLL_INTERVAL, &mut ends).await.is_err() {
        let state = match http::judge_with_retries(&ask, is_ready).await {
            Ok(Ok(_)) => format!("{RUNNING_STATUS_PREFIX}, serves clients"),
            Ok(Err(ReadinessFailure::Witness)) => format!("{RUNNING_STATUS_PREFIX} as a witness"),
            Ok(Err(why)) => format!("not ready: {why}"),
            Err(why) => format!("not ready: {why}"),
        };
        let text = format!("{state}; `packmaster status` shows the cluster").replace('\n', " ");
        // This blocks while systemd does not read. It fails only when the runtime ends.
        let _ = tokio::task::spawn_blocking(move || {
            let mut running = lock(&RUNNING_STATUS_TEXT);
            if let Some(current) = running.as_mut().filter(|current| **current != text) {
                notify_systemd(&[Status(&text)]);
                *current = text;
            }
        })
        .await;
    }
}

/// The kind of a unit's status text. systemd stores only text, so the kind is encoded in the text's first words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusKind {
    Running,
    CannotStart,
    CannotJoin,
    /// Starting, not ready, or stopping.
    Other,
}

const RUNNING_STATUS_PREFIX: &str = "running";
const CANNOT_START_PREFIX: &str = "cannot start";
/// How the status text of a node begins while the members do not admit it.
pub(crate) const CANNOT_JOIN: &str = "cannot join yet";

impl StatusKind {
    pub fn of(text: &str) -> StatusKind {
        match text {
            _ if text.starts_with(RUNNING_STATUS_PREFIX) => StatusKind::Running,
            _ if text.starts_with(CANNOT_START_PREFIX) => StatusKind::CannotStart,
            _ if text.starts_with(CANNOT_JOIN) => StatusKind::CannotJoin,
            _ => StatusKind::Other,
        }
    }
}

/// The name, without its suffix, that the unit of this node or proxy has on no other host of its cluster.
pub fn own_unit_name(cluster: &str, name: &str) -> String {
    format!("packmaster-{cluster}-{name}").replace('@', "_")
}

pub(crate) fn report_start_failure(why: &dyn std::fmt::Display) {
    set_status_text(&format!("{CANNOT_START_PREFIX}: {why}"));
}

/// Sets the line that `systemctl status` shows while the run loop does not run.
pub(crate) fn set_status_text(text: &str) {
    *lock(&RUNNING_STATUS_TEXT) = None;
    // Each line would be a message of its own.
    notify_systemd(&[Status(&text.replace('\n', " "))]);
}

/// Reports that the process is ready but waits indefinitely outside its run loop. Suspends the watchdog.
pub(crate) fn report_ready_waiting(text: &str) {
    set_status_text(text);
    notify_systemd(&[Ready]);
    if sd_notify::watchdog_enabled().is_some() {
        set_watchdog_timeout(SUSPENDED_WATCHDOG_TIMEOUT);
    }
}

fn set_watchdog_timeout(limit: Duration) {
    // `WatchdogUsec` cannot hold more than 71 minutes.
    notify_systemd(&[Custom(&format!("WATCHDOG_USEC={}", limit.as_micros()))]);
}

/// Reports that the process is stopping. From now on the unit's `TimeoutStopSec` applies instead of the watchdog.
pub(crate) fn report_stopping(why: &str) {
    notify_systemd(&[Stopping]);
    set_status_text(&format!("stopping: {why}"));
}

fn notify_systemd(states: &[NotifyState<'_>]) {
    // A node continues even if its supervisor cannot be reached.
    let _ = sd_notify::notify(states);
}

/// The run loop's end of systemd's watchdog. The default is never due.
#[derive(Default)]
pub(crate) struct Watchdog(Option<WatchdogPinger>);

/// The schedule and the channel for keepalives to systemd's watchdog.
struct WatchdogPinger {
    /// The channel to a thread that notifies systemd, since notifying blocks while systemd does not read.
    ping_sender: SyncSender<()>,
    ping_interval_us: u64,
    next_ping_at_us: u64,
}

impl Watchdog {
    /// Reports that the process is ready and its run loop begins. Starts the watchdog if the unit has one.
    pub fn start(text: &str) -> io::Result<Watchdog> {
        let mut watchdog = Watchdog::default();
        if let Some(limit) = sd_notify::watchdog_enabled() {
            let feed = || notify_systemd(&[NotifyState::Watchdog]);
            watchdog = Watchdog::with_ping_callback(limit / WATCHDOG_PINGS_PER_TIMEOUT, feed)?;
            set_watchdog_timeout(limit);
        }
        notify_systemd(&[Ready, Status(text)]);
        *lock(&RUNNING_STATUS_TEXT) = Some(text.to_owned());
        Ok(watchdog)
    }

    pub(crate) fn with_ping_callback(
        every: Duration,
        feed: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (ping_sender, feeds) = sync_channel(1);
        let pass_on = move || feeds.iter().for_each(|()| feed());
        std::thread::Builder::new().name("watchdog".into()).spawn(pass_on)?;
        let ping_interval_us = every.as_micros() as u64;
        Ok(Watchdog(Some(WatchdogPinger { ping_sender, ping_interval_us, next_ping_at_us: 0 })))
    }

    /// The time at which an idle loop must wake to feed the watchdog, in the time of `Now::mono_us`.
    pub(crate) fn next_ping_at_us(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |feeder| feeder.next_ping_at_us)
    }

    /// Feeds the watchdog if that is due. Called after each round of the loop.
    pub(crate) fn ping_if_due(&mut self, mono_us: u64) {
        if let Some(feeder) = self.0.as_mut().filter(|feeder| mono_us >= feeder.next_ping_at_us) {
            feeder.next_ping_at_us = mono_us.saturating_add(feeder.ping_interval_us);
            let _ = feeder.ping_sender.try_send(());
        }
    }
}
