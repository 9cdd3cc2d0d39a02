//! Runs the configured hooks (`deploy/guides/monitor.md`).
//!
//! A separate thread polls the core for the status, as `ctl` does, and `admin::events` derives the events. So the core
//! never waits for a hook, and without hooks nothing runs. Each hook handles its events in order, and delays no other
//! hook. When the node stops, commands are killed and waiting events are dropped.

mod attempt;

use std::time::Duration;

use packmaster_core::admin::events::{Event, EventDetector};
use packmaster_core::admin::listings::history::History;
use packmaster_core::admin::model::Status;
use packmaster_core::control::AUTOMATIC;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, NoteHook, Outcome};
use serde::de::DeserializeOwned;
use slog::{Logger, error, info, o, warn};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::attempt::AttemptError;
use super::admin_gateway::AdminGateway;
use crate::config::Hook;
use crate::net::sockets::ShutdownReceiver;
use crate::runtime::backoff::Backoff;
use crate::runtime::run_loop::Clock;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Greatest number of events that wait for one hook. The oldest are dropped, so that the hook learns the present state.
const QUEUED_EVENTS_MAX: usize = 64;
/// Greatest number of hook outcomes that wait for a Raft leader to record them. Further outcomes are only logged.
const QUEUED_OUTCOMES_MAX: usize = 64;
const RETRY_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);

pub(in crate::node) fn start(
    hooks: &[Hook],
    gateway: &AdminGateway,
    stop: &ShutdownReceiver,
    log: &Logger,
    tasks: &mut JoinSet<()>,
) {
    if hooks.is_empty() {
        return;
    }
    let stop = stop.clone();
    let log = log.clone();
    // Decisions from before this time cause no events. The time is read here, because the thread may start late.
    let clock = Clock::start();
    let events = EventDetector::new(clock.now());
    let watching =
        detect_and_queue_events(hooks.to_vec(), events, clock, gateway.clone(), log.clone());
    // Starting a program blocks, so this must not share the sockets' threads.
    tasks.spawn_blocking(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                runtime.spawn(watching);
                runtime.block_on(stop.wait_for_shutdown());
                runtime.shutdown_background();
            }
            Err(why) => error!(log, "hooks cannot run: restart this node"; "why" => %why),
        }
    });
}

async fn detect_and_queue_events(
    hooks: Vec<Hook>,
    mut events: EventDetector,
    clock: Clock,
    gateway: AdminGateway,
    log: Logger,
) {
    let (note, notes) = mpsc::channel(QUEUED_OUTCOMES_MAX);
    tokio::spawn(record_outcomes_in_history(notes, gateway.clone()));
    let mut queues = Vec::new();
    for hook in hooks {
        let (queue, queued) = broadcast::channel(QUEUED_EVENTS_MAX);
        queues.push((hook.on.clone(), queue));
        let log = log.new(o!("hook" => hook.name.clone()));
        tokio::spawn(run_hook_for_each_event(hook, queued, note.clone(), log));
    }
    loop {
        sleep(STATUS_POLL_INTERVAL).await;
        let status = query_core_json::<Status>(&gateway, Verb::Status(Default::default())).await;
        let Some(status) = status else { continue };
        let history = if events.needs_history(&status) {
            query_core_json::<History>(&gateway, Verb::History(Default::default())).await
        } else {
            None
        };
        let decisions = history.map_or_default(|history| history.decisions);
        for event in events.detect_events(&status, &decisions, clock.now()) {
            for (_, queue) in queues.iter().filter(|(on, _)| on.contains(&event.event)) {
                // Fails only while the node stops.
                let _ = queue.send(event.clone());
            }
        }
    }
}

async fn run_hook_for_each_event(
    hook: Hook,
    mut queued: broadcast::Receiver<Event>,
    notes: mpsc::Sender<NoteHook>,
    log: Logger,
) {
    loop {
        let note = match queued.recv().await {
            Ok(event) => run_hook_with_retries(&hook, &event, &log).await,
            Err(RecvError::Lagged(count)) => NoteHook {
                failed: true,
                text: format!("{} is too slow: {count} events were dropped", hook.name),
            },
            Err(RecvError::Closed) => return,
        };
        if note.failed {
            error!(log, "hook failed: check its command or url"; "what" => &note.text)
        } else {
            info!(log, "hook done"; "what" => &note.text)
        }
        // If the queue is full, the outcome is only in the log.
        let _ = notes.try_send(note);
    }
}

async fn run_hook_with_retries(hook: &Hook, event: &Event, log: &Logger) -> NoteHook {
    let code = event.problem.as_ref().map_or(String::new(), |problem| format!(" {}", problem.code));
    let about = format!("{} for {}{code} {}", hook.name, event.event.name(), event.state);
    let mut attempt = 1;
    let mut retry = RETRY_BACKOFF;
    loop {
        let mut output = Vec::new();
        let Err(why) = attempt::run(hook, event, &mut output).await else {
            return NoteHook { failed: false, text: format!("{about}: done in attempt {attempt}") };
        };
        let output = String::from_utf8_lossy(&output).trim().escape_debug().to_string();
        warn!(log, "an attempt of a hook has failed"; "why" => %why, "output" => output);
        if attempt > u32::from(hook.retries) {
            let text = format!("{about}: {why}; not repeated after attempt {attempt}");
            return NoteHook { failed: true, text };
        }
        let pause = if let AttemptError::Status(_, pause) = why { pause } else { Duration::ZERO };
        sleep(retry.pause.max(pause)).await;
        attempt += 1;
        retry = retry.doubled();
    }
}

/// Records hook outcomes in the history. A request with an unknown result is not repeated, to avoid duplicates.
async fn record_outcomes_in_history(mut notes: mpsc::Receiver<NoteHook>, gateway: AdminGateway) {
    while let Some(note) = notes.recv().await {
        let record = || send_admin_request(&gateway, Verb::NoteHook(note.clone()));
        while matches!(record().await.outcome(), Outcome::Refused | Outcome::Elsewhere) {
            sleep(RETRY_BACKOFF.pause).await;
        }
    }
}

async fn query_core_json<T: DeserializeOwned>(gateway: &AdminGateway, verb: Verb) -> Option<T> {
    serde_json::from_slice(&send_admin_request(gateway, verb).await.json).ok()
}

async fn send_admin_request(gateway: &AdminGateway, verb: Verb) -> AdminReply {
    gateway.ask(AdminRequest { id: 0, asked_by: AUTOMATIC.into(), verb: Some(verb) }).await
}
