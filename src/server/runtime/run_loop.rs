//! The core's thread: collects inputs, runs the steps of the core, and passes on the actions.
//!
//! All waiting inputs are one *round*, and are processed before any action is passed on. So things that belong together
//! travel together, for example appends that arrived during the last sync. The loop blocks only while it waits for the
//! next input.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use packmaster_core::node::io::{Action, Input, PollTiming};
use packmaster_core::types::Now;
use packmaster_core::work::StepCostCounters;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::peer_message::Kind;
use slog::{Logger, debug, warn};

use super::reactor::Reactor;
use super::systemd::Watchdog;
use crate::system::wall_us;
use crate::telemetry::observer::Observer;

/// If the thread wakes this long after its deadline, it was suspended (a stopped process or a sleeping machine). Then
/// it first reads what has arrived in the meantime, so that no peer counts as silent while its messages are unread.
const SUSPENSION_THRESHOLD: Duration = Duration::from_millis(200);
const PAUSE_AFTER_SUSPENSION: Duration = Duration::from_millis(10);
/// No step should take longer, whatever clients and peers send.
const LONG_STEP_DEBUG_THRESHOLD: Duration = Duration::from_millis(10);
/// Longer steps are logged, since nothing else happens on this node in the meantime.
const LONG_STEP_WARN_THRESHOLD: Duration = Duration::from_millis(100);

/// What the loop drives: the core, or a substitute in tests.
pub(crate) trait Machine {
    fn step(&mut self, now: Now, input: Input, poll: PollTiming, out: &mut Vec<Action>);
    /// The time at which the loop must run the step for `Tick`, in the time of `Now::mono_us`; `u64::MAX`: never.
    fn deadline(&self) -> u64;
    /// All actions have been passed on, so work that is done now delays none of them.
    fn on_flushed(&mut self) {}
    /// The work of the last step.
    fn work(&self) -> StepCostCounters {
        StepCostCounters::default()
    }
    /// The jobs that run at normal priority.
    fn urgent_jobs(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// Receives the actions.
pub(crate) trait ActionSink<E> {
    fn dispatch(&mut self, action: Action) -> ControlFlow<E>;

    /// No more actions come for now, so everything that was held back must be sent.
    fn flush(&mut self);

    /// Called before the actions of a round, which may start one of these jobs.
    fn set_urgent_jobs(&mut self, _jobs: Vec<u64>) {}
}

/// A closure is an outlet that buffers nothing.
impl<E, F: FnMut(Action) -> ControlFlow<E>> ActionSink<E> for F {
    fn dispatch(&mut self, action: Action) -> ControlFlow<E> {
        self(action)
    }

    fn flush(&mut self) {}
}

/// The clocks of this process.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    start_instant: Instant,
}

impl Clock {
    pub fn start() -> Clock {
        Clock { start_instant: Instant::now() }
    }

    pub fn now(&self) -> Now {
        Now { wall_us: wall_us(), mono_us: self.mono_us() }
    }

    /// The current time shortly after `before`. Reads one clock instead of two, and derives the wall time.
    fn now_derived_from(&self, before: Now) -> Now {
        let mono_us = self.mono_us();
        Now { mono_us, wall_us: before.wall_us + (mono_us - before.mono_us) }
    }

    /// The monotonic time. Never 0, which a `Machine` may use for "not yet".
    fn mono_us(&self) -> u64 {
        1 + self.start_instant.elapsed().as_micros() as u64
    }
}

/// Runs until `outlet` breaks, or until no sender of inputs is left.
pub fn run<M: Machine, E>(
    machine: &mut M,
    clock: Clock,
    reactor: &mut Reactor,
    observer: &mut Observer,
    watchdog: &mut Watchdog,
    log: &Logger,
    outlet: &mut impl ActionSink<E>,
) -> Option<E> {
    packmaster_core::milestones::start_collecting();
    let mut inputs = Vec::new();
    let mut out = Vec::new();
    loop {
        let deadline = machine.deadline();
        let wake = deadline.min(watchdog.next_ping_at_us());
        let wait = Duration::from_micros(wake.saturating_sub(clock.mono_us()));
        if !reactor.poll_inputs(wait, &mut inputs) {
            return None;
        }
        let mut now = clock.now();
        if Duration::from_micros(now.mono_us.saturating_sub(deadline)) > SUSPENSION_THRESHOLD {
            std::thread::sleep(PAUSE_AFTER_SUSPENSION);
            reactor.poll_inputs(Duration::ZERO, &mut inputs);
            now = clock.now();
        }
        // A status must reflect all inputs that arrived before the request. Otherwise a master that was suspended
        // reports itself as healthy, while the messages about its successor are unread.
        if inputs.iter().any(is_status_request) {
            reactor.poll_inputs(Duration::ZERO, &mut inputs);
            inputs.sort_by_key(is_status_request);
            now = clock.now();
        }
        // Each step begins when the one before has ended.
        let mut step = |machine: &mut M, now, input: Input, poll| {
            let kind = input_kind_name(&input);
            machine.step(now, input, poll, &mut out);
            let ended = clock.now_derived_from(now);
            observer.on_step(kind, now, ended);
            log_slow_step(machine, kind, Duration::from_micros(ended.mono_us - now.mono_us), log);
            ended
        };
        let mut round = inputs.drain(..);
        while let Some(input) = round.next() {
            let poll = input.poll_before(round.as_slice().first());
            now = step(machine, now, input, poll);
        }
        if now.mono_us >= machine.deadline() {
            step(machine, now, Input::Tick, PollTiming::Now);
        }
        outlet.set_urgent_jobs(machine.urgent_jobs());
        for action in out.drain(..) {
            if let ControlFlow::Break(end) = outlet.dispatch(action) {
                outlet.flush();
                return Some(end);
            }
        }
        outlet.flush();
        machine.on_flushed();
        watchdog.ping_if_due(now.mono_us);
    }
}

fn is_status_request(input: &Input) -> bool {
    matches!(input, Input::Admin { message, .. } if matches!(message.verb, Some(Verb::Status(_))))
}

fn log_slow_step(machine: &impl Machine, kind: &str, took: Duration, log: &Logger) {
    if took <= LONG_STEP_DEBUG_THRESHOLD {
        return;
    }
    let took_ms = took.as_millis() as u64;
    let work = machine.work();
    if took > LONG_STEP_WARN_THRESHOLD {
        warn!(log, "one input kept the node's main loop busy for a long time";
            "input" => kind, "took_ms" => took_ms, "work" => ?work);
    } else {
        debug!(log, "one input kept the node's main loop busy for a long time";
            "input" => kind, "took_ms" => took_ms, "work" => ?work);
    }
}

fn input_kind_name(input: &Input) -> &'static str {
    match input {
        Input::Tick => "tick",
        Input::Peer { message, .. } => match &message.kind {
            Some(Kind::Append(_)) => "append",
            Some(Kind::AppendReply(_)) => "append reply",
            Some(Kind::CommonPoint(_)) => "common point",
            Some(Kind::ClientRequest(_)) => "client request",
            Some(Kind::ClientReply(_)) => "client reply",
            _ => "peer message",
        },
        Input::PeerUp { .. } => "peer up",
        Input::PeerDown { .. } | Input::PeerUnusable { .. } => "peer down",
        Input::PeerOdd { .. } => "odd peer",
        Input::Certificate(_) | Input::Enrolment(_) => "certificate",
        Input::LostSocket(_) => "lost socket",
        Input::ProxyRefused { .. } => "proxy refused",
        Input::Newcomer { .. } => "newcomer",
        Input::Moved { .. } => "moved member",
        Input::MembersTold { .. } => "members told",
        Input::ClientOpened { .. } => "client opened",
        Input::ClientData { .. } => "client data",
        Input::ClientDrained { .. } => "client drained",
        Input::ClientFinished { .. } => "client finished",
        Input::ClientClosed { .. } => "client closed",
        Input::Prefetched { .. } => "prefetched",
        Input::Admin { .. } => "admin request",
        Input::DiskDone { .. } => "disk done",
        Input::RaftDone { .. } => "raft done",
        Input::RaftLooked { .. } => "raft looked",
        Input::JobProgress { .. } => "job progress",
        Input::JobDone { .. } => "job done",
        Input::LinkOpened { .. } | Input::Link { .. } | Input::LinkClosed { .. } => "link",
        Input::Stop | Input::Hold(_) => "stop",
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::node::ExitCause;
    use packmaster_core::types::{ConnId, NodeId};
    use packmaster_proto::admin::{AdminRequest, Status};

    use super::super::reactor::InputSender;
    use super::*;

    /// Records its inputs, and ends with `Stop`.
    #[derive(Default)]
    struct Notes {
        seen: Vec<&'static str>,
        tick_at: Option<u64>,
        tick_was_due: bool,
    }

    impl Machine for Notes {
        fn step(&mut self, now: Now, input: Input, _: PollTiming, out: &mut Vec<Action>) {
            self.seen.push(input_kind_name(&input));
            match input {
                Input::Tick => {
                    let due = self.tick_at.take().expect("no tick was wanted");
                    self.tick_was_due = now.mono_us >= due;
                    out.push(Action::Exit { reason: "tick".into(), cause: ExitCause::Stopped });
                }
                Input::Stop => {
                    out.push(Action::Exit { reason: "stop".into(), cause: ExitCause::Stopped })
                }
                Input::ClientOpened { conn, .. } => {
                    let reason = String::new();
                    out.push(Action::ClientClose { conn, reason, limit: None });
                }
                _ => {}
            }
        }

        fn deadline(&self) -> u64 {
            self.tick_at.unwrap_or(u64::MAX)
        }
    }

    fn log() -> Logger {
        Logger::root(slog::Discard, slog::o!())
    }

    fn until_exit(machine: &mut Notes, inputs: &mut Reactor) -> Option<String> {
        watched(machine, inputs, Watchdog::default())
    }

    fn watched(machine: &mut Notes, inputs: &mut Reactor, mut dog: Watchdog) -> Option<String> {
        let mut outlet = |action| match action {
            Action::Exit { reason, .. } => ControlFlow::Break(reason),
            _ => ControlFlow::Continue(()),
        };
        run(
            machine,
            Clock::start(),
            inputs,
            &mut Observer::default(),
            &mut dog,
            &log(),
            &mut outlet,
        )
    }

    #[test]
    fn a_tick_comes_at_the_deadline_and_not_before() {
        let (_feed, mut inputs) = InputSender::channel().unwrap();
        let mut machine = Notes { tick_at: Some(20_000), ..Notes::default() };
        assert_eq!(until_exit(&mut machine, &mut inputs).as_deref(), Some("tick"));
        assert!(machine.tick_was_due);
    }

    #[test]
    fn waiting_inputs_come_before_a_deadline() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        to_core.put(Input::PeerUp { peer: NodeId(2) });
        to_core.put(Input::PeerUp { peer: NodeId(3) });
        let mut machine = Notes { tick_at: Some(0), ..Notes::default() };
        until_exit(&mut machine, &mut inputs);
        assert_eq!(machine.seen, ["peer up", "peer up", "tick"]);
    }

    #[test]
    fn a_request_for_the_status_is_the_last_input_of_its_round() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let message =
            AdminRequest { verb: Some(Verb::Status(Status::default())), ..Default::default() };
        to_core.put(Input::Admin { request: 1, message });
        to_core.put(Input::PeerUp { peer: NodeId(2) });
        to_core.put(Input::ClientClosed { conn: ConnId(1) });
        let mut machine = Notes { tick_at: Some(0), ..Notes::default() };
        until_exit(&mut machine, &mut inputs);
        assert_eq!(machine.seen, ["peer up", "client closed", "admin request", "tick"]);
    }

    #[test]
    fn the_actions_of_a_batch_are_passed_on_together() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let conn = ConnId(1);
        to_core.put(Input::ClientOpened { conn, access: Default::default() });
        to_core.put(Input::ClientClosed { conn });
        to_core.put(Input::Stop);
        let mut machine = Notes::default();
        assert_eq!(until_exit(&mut machine, &mut inputs).as_deref(), Some("stop"));
        assert_eq!(machine.seen, ["client opened", "client closed", "stop"]);
    }

    #[test]
    fn an_idle_loop_feeds_the_watchdog_without_a_tick() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let feeds = std::cell::Cell::new(0);
        let feed = move || {
            if feeds.replace(feeds.get() + 1) == 3 {
                to_core.put(Input::Stop);
            }
        };
        let watchdog = Watchdog::with_ping_callback(Duration::from_millis(5), feed).unwrap();
        let mut machine = Notes { tick_at: Some(60_000_000), ..Notes::default() };
        watched(&mut machine, &mut inputs, watchdog);
        assert_eq!(machine.seen, ["stop"]);
    }

    #[test]
    fn the_loop_ends_when_no_sender_is_left() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        drop(to_core);
        assert_eq!(until_exit(&mut Notes::default(), &mut inputs), None);
    }
}
