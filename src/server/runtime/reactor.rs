//! The input of the core: events from threads and tasks, and the sockets that the core's own thread reads.
//!
//! Each thread that a message passes through must be woken, and on a mostly idle machine this takes most of the time of
//! an answer. So the core's thread waits for its queue and its sockets at the same time, and reads what has arrived. It
//! also writes short answers itself (`clients`, `links`). Tasks accept and open connections, and write what a socket
//! does not accept at once.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use packmaster_core::node::io::Input;

const INPUTS_PER_ROUND_MAX: usize = 256;
/// Bytes that are read from one socket before the next socket gets its turn.
const READ_BUFFER_BYTES: usize = 128 << 10;
const POLL_EVENTS_MAX: usize = 256;
const WAKER_TOKEN: Token = Token(usize::MAX);

/// A socket that the core's thread reads.
pub(crate) trait SocketInputSource: Send {
    fn fd(&self) -> BorrowedFd<'_>;

    /// Reads once, into `buf`. `ending` means that the other side seems to have closed; only reading to the end
    /// confirms that.
    fn read_inputs(&mut self, buf: &mut [u8], ending: bool, out: &mut Vec<Input>) -> ReadStatus;
}

/// What to do next with a source.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadStatus {
    /// There may be more data.
    More,
    /// Everything has been read for now, or the source must wait for `InputSender::resume`.
    Enough,
    /// The source is finished, and its owner has been notified.
    Ended,
}

/// Identifies a `SocketInputSource` within its reactor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SourceId(u64);

/// What other threads send to the reactor: inputs for the core, or a change of a source.
enum QueueEntry {
    Input(Input),
    Inputs(Vec<Input>),
    Attach(SourceId, Box<dyn SocketInputSource>),
    Detach(SourceId),
    Resume(SourceId),
}

/// Sends inputs to the core, from any thread or task. Never waits. After the core has ended, inputs are dropped.
#[derive(Clone)]
pub(crate) struct InputSender {
    queue: Sender<QueueEntry>,
    is_asleep: Arc<AtomicBool>,
    waker: Arc<Waker>,
    next_source_id: Arc<AtomicU64>,
}

impl InputSender {
    pub fn channel() -> io::Result<(InputSender, Reactor)> {
        let (queue, queue_receiver) = mpsc::channel();
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER_TOKEN)?);
        let is_asleep = Arc::new(AtomicBool::new(false));
        let next_source_id = Arc::default();
        let to_core = InputSender { queue, is_asleep: is_asleep.clone(), waker, next_source_id };
        let reactor = Reactor {
            poll,
            events: Events::with_capacity(POLL_EVENTS_MAX),
            queue_receiver,
            is_asleep,
            sources: HashMap::new(),
            readable_sources: VecDeque::new(),
            read_buffer: vec![0; READ_BUFFER_BYTES],
            busy_poll_duration: Duration::ZERO,
            idle_average: IdleAverage::default(),
        };
        Ok((to_core, reactor))
    }

    pub fn put(&self, input: Input) {
        self.enqueue_and_wake(QueueEntry::Input(input));
    }

    /// The core gets these inputs in the same round.
    pub(crate) fn put_all(&self, inputs: impl Iterator<Item = Input>) {
        self.enqueue_and_wake(QueueEntry::Inputs(inputs.collect()));
    }

    /// Starts to read a source, after all inputs that were sent before.
    pub(crate) fn attach(&self, source: Box<dyn SocketInputSource>) -> AttachedSourceGuard {
        self.attach_as(self.allocate_source_id(), source)
    }

    /// Allocates the id of a source, for callers that need it before the source is attached.
    pub(crate) fn allocate_source_id(&self) -> SourceId {
        SourceId(self.next_source_id.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn attach_as(
        &self,
        id: SourceId,
        source: Box<dyn SocketInputSource>,
    ) -> AttachedSourceGuard {
        self.enqueue_and_wake(QueueEntry::Attach(id, source));
        AttachedSourceGuard { id, to_core: self.clone() }
    }

    /// Reads a source again that has returned `ReadStatus::Enough`, since it may have more data.
    pub fn resume(&self, id: SourceId) {
        self.enqueue_and_wake(QueueEntry::Resume(id));
    }

    /// Whether the core's thread waits for an input.
    pub(crate) fn is_core_asleep(&self) -> bool {
        self.is_asleep.load(Ordering::Relaxed)
    }

    fn enqueue_and_wake(&self, queued: QueueEntry) {
        // Fails only if the core has ended, when it no longer matters.
        let _ = self.queue.send(queued);
        // Pairs with the fence in `Reactor::block_for_events`: either this thread sees that the core sleeps, or the
        // core sees this input.
        fence(Ordering::SeqCst);
        if self.is_asleep.load(Ordering::Relaxed) && self.is_asleep.swap(false, Ordering::Relaxed) {
            // Fails only if the core has ended.
            let _ = self.waker.wake();
        }
    }
}

/// The owner's side of a source. Dropping it stops the reading, before any input that is sent later.
pub(crate) struct AttachedSourceGuard {
    id: SourceId,
    to_core: InputSender,
}

impl Drop for AttachedSourceGuard {
    fn drop(&mut self) {
        self.to_core.enqueue_and_wake(QueueEntry::Detach(self.id));
    }
}

/// Collects the core's inputs from its queue and from the attached sockets.
pub(crate) struct Reactor {
    poll: Poll,
    events: Events,
    queue_receiver: Receiver<QueueEntry>,
    is_asleep: Arc<AtomicBool>,
    sources: HashMap<SourceId, Registration>,
    /// The sources that may have data, each at most once, in the order in which they are read.
    readable_sources: VecDeque<SourceId>,
    read_buffer: Vec<u8>,
    /// How long to poll before sleeping; zero: never poll.
    busy_poll_duration: Duration,
    idle_average: IdleAverage,
}

/// How long the core had nothing to do recently.
#[derive(Default)]
struct IdleAverage {
    /// A moving average in microseconds, in which the last pause counts for an eighth.
    average_us: u64,
}

impl IdleAverage {
    /// The average covers about this many pauses.
    const WINDOW_SAMPLES: u64 = 8;
    /// Longer pauses are capped at this, so that a single long pause among short ones changes little.
    const SAMPLE_US_MAX: u64 = 1000;
    /// With a longer average, about half of the pauses are long, and polling would mostly waste processor time.
    const POLLED_US_MAX: u128 = 450;

    fn add_sample(&mut self, rest: Duration) {
        let rest_us = (rest.as_micros() as u64).min(IdleAverage::SAMPLE_US_MAX);
        self.average_us =
            ((Self::WINDOW_SAMPLES - 1) * self.average_us + rest_us) / Self::WINDOW_SAMPLES;
    }

    /// Whether polling for `busy_poll` will probably find an input. The length of a pause in which the thread slept
    /// includes the time to wake it, hence the factor.
    fn is_busy_poll_worthwhile(&self, busy_poll: Duration) -> bool {
        u128::from(self.average_us) < (2 * busy_poll.as_micros()).min(IdleAverage::POLLED_US_MAX)
    }
}

/// An attached source, and its readiness.
struct Registration {
    source: Box<dyn SocketInputSource>,
    /// The source is in the queue `Reactor::readable_sources`.
    is_in_ready_queue: bool,
    is_remote_closing: bool,
}

impl Registration {
    fn mark_ready(&mut self, id: SourceId, queue: &mut VecDeque<SourceId>) {
        if !self.is_in_ready_queue {
            self.is_in_ready_queue = true;
            queue.push_back(id);
        }
    }
}

impl Reactor {
    /// Sets how long to poll before sleeping, while pauses are short.
    pub(crate) fn set_busy_poll(&mut self, longest: Duration) {
        self.busy_poll_duration = longest;
    }

    /// Waits for inputs, but not longer than `wait`, and appends them to `out`. Returns false if no input is pending
    /// and no sender is left.
    pub(crate) fn poll_inputs(&mut self, wait: Duration, out: &mut Vec<Input>) -> bool {
        let took_some = self.drain_queue(out);
        let idle = out.is_empty() && self.readable_sources.is_empty();
        if idle && !took_some {
            return false;
        }
        if idle {
            self.wait_while_idle(wait, out)
        } else {
            self.block_for_events(Duration::ZERO, out)
        }
        for event in &self.events {
            let id = SourceId(event.token().0 as u64);
            if let Some(registration) = self.sources.get_mut(&id) {
                registration.is_remote_closing |= event.is_read_closed() || event.is_error();
                registration.mark_ready(id, &mut self.readable_sources);
            }
        }
        self.read_ready_sources(out);
        true
    }

    /// Waits while the core is idle: polls first if input will probably arrive soon, and then sleeps.
    fn wait_while_idle(&mut self, wait: Duration, out: &mut Vec<Input>) {
        let began = Instant::now();
        let looks = wait > self.busy_poll_duration
            && self.idle_average.is_busy_poll_worthwhile(self.busy_poll_duration);
        if !(looks && self.busy_poll_for_input(began, out)) {
            self.block_for_events(wait, out);
        }
        self.idle_average.add_sample(began.elapsed());
    }

    /// Polls without sleeping until `busy_poll_duration` has passed since `began`. Returns whether an input or an event
    /// has arrived.
    fn busy_poll_for_input(&mut self, began: Instant, out: &mut Vec<Input>) -> bool {
        while began.elapsed() < self.busy_poll_duration {
            self.poll_socket_events(Duration::ZERO);
            self.drain_queue(out);
            if !self.events.is_empty() || !out.is_empty() || !self.readable_sources.is_empty() {
                return true;
            }
            // On a machine with few processors, the thread that sends the next input may need this processor.
            std::thread::yield_now();
        }
        false
    }

    fn poll_socket_events(&mut self, wait: Duration) {
        if let Err(error) = self.poll.poll(&mut self.events, Some(wait))
            && error.kind() != io::ErrorKind::Interrupted
        {
            panic!("epoll of the core's own sockets: {error}");
        }
    }

    /// Waits for events, then checks the queue, which may hold the cause. Queued inputs precede those of sockets.
    fn block_for_events(&mut self, mut wait: Duration, out: &mut Vec<Input>) {
        if !wait.is_zero() {
            self.is_asleep.store(true, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            self.drain_queue(out);
            if !out.is_empty() || !self.readable_sources.is_empty() {
                wait = Duration::ZERO;
            }
        }
        self.poll_socket_events(wait);
        if self.is_asleep.swap(false, Ordering::Relaxed) || !self.events.is_empty() {
            self.drain_queue(out);
        }
    }

    /// Moves queued inputs to `out` until it holds a round's worth, and applies queued changes of sources. Returns
    /// false if the queue is empty and no sender is left.
    fn drain_queue(&mut self, out: &mut Vec<Input>) -> bool {
        while out.len() < INPUTS_PER_ROUND_MAX {
            match self.queue_receiver.try_recv() {
                Ok(QueueEntry::Input(input)) => out.push(input),
                Ok(QueueEntry::Inputs(inputs)) => out.extend(inputs),
                Ok(QueueEntry::Attach(id, source)) => self.attach(id, source),
                Ok(QueueEntry::Detach(id)) => self.detach(id),
                Ok(QueueEntry::Resume(id)) => {
                    if let Some(registration) = self.sources.get_mut(&id) {
                        registration.mark_ready(id, &mut self.readable_sources);
                    }
                }
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
        true
    }

    fn attach(&mut self, id: SourceId, source: Box<dyn SocketInputSource>) {
        let fd = source.fd().as_raw_fd();
        let token = Token(id.0 as usize);
        let registered =
            self.poll.registry().register(&mut SourceFd(&fd), token, Interest::READABLE);
        // The system is out of memory or watches. Without this watch a client would wait forever.
        registered.unwrap_or_else(|error| panic!("watch a socket: {error}"));
        self.sources
            .insert(id, Registration { source, is_in_ready_queue: true, is_remote_closing: false });
        // Data may have arrived before the socket was watched.
        self.readable_sources.push_back(id);
    }

    fn detach(&mut self, id: SourceId) {
        if let Some(registration) = self.sources.remove(&id) {
            // Deregistering fails only if the socket is no longer watched, which is the goal anyway.
            let fd = registration.source.fd().as_raw_fd();
            let _ = self.poll.registry().deregister(&mut SourceFd(&fd));
        }
    }

    /// Reads each ready source once.
    fn read_ready_sources(&mut self, out: &mut Vec<Input>) {
        for _ in 0..self.readable_sources.len() {
            if out.len() >= INPUTS_PER_ROUND_MAX {
                return;
            }
            let id = self.readable_sources.pop_front().expect("counted");
            let Some(registration) = self.sources.get_mut(&id) else { continue };
            let is_ending = registration.is_remote_closing;
            match registration.source.read_inputs(&mut self.read_buffer, is_ending, out) {
                ReadStatus::More => self.readable_sources.push_back(id),
                ReadStatus::Enough => registration.is_in_ready_queue = false,
                ReadStatus::Ended => self.detach(id),
            }
        }
    }
}

/// Reads once from a socket. `Some(0)` is the end; None means that there is no data now.
pub fn read(fd: BorrowedFd<'_>, buf: &mut [u8]) -> io::Result<Option<usize>> {
    match rustix::io::retry_on_intr(|| rustix::io::read(fd, &mut *buf)) {
        Ok(len) => Ok(Some(len)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use bytes::Bytes;
    use packmaster_core::types::ConnId;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(20);

    struct Lines(UnixStream);

    impl SocketInputSource for Lines {
        fn fd(&self) -> BorrowedFd<'_> {
            self.0.as_fd()
        }

        fn read_inputs(
            &mut self,
            buf: &mut [u8],
            ending: bool,
            out: &mut Vec<Input>,
        ) -> ReadStatus {
            match read(self.0.as_fd(), &mut buf[..4]).unwrap() {
                None => ReadStatus::Enough,
                Some(0) => ReadStatus::Ended,
                Some(len) => {
                    let bytes = Bytes::copy_from_slice(&buf[..len]);
                    out.push(Input::ClientData { conn: ConnId(1), bytes });
                    if len == 4 || ending { ReadStatus::More } else { ReadStatus::Enough }
                }
            }
        }
    }

    fn pair(to_core: &InputSender) -> (UnixStream, AttachedSourceGuard) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        (theirs, to_core.attach(Box::new(Lines(ours))))
    }

    fn received_bytes(inputs: &[Input]) -> Vec<u8> {
        let bytes = inputs.iter().filter_map(|input| match input {
            Input::ClientData { bytes, .. } => Some(bytes.to_vec()),
            _ => None,
        });
        bytes.flatten().collect()
    }

    /// Reads until this many bytes have arrived.
    fn receive(reactor: &mut Reactor, wanted: usize) -> Vec<u8> {
        let mut out = Vec::new();
        let until = Instant::now() + LONG;
        while received_bytes(&out).len() < wanted {
            assert!(Instant::now() < until, "heard {:?}", received_bytes(&out));
            assert!(reactor.poll_inputs(LONG, &mut out));
        }
        received_bytes(&out)
    }

    #[test]
    fn sockets_and_the_queue_are_waited_for_at_once() {
        let (to_core, mut reactor) = InputSender::channel().unwrap();
        let (mut client, attached) = pair(&to_core);
        client.write_all(b"early").unwrap();
        assert_eq!(receive(&mut reactor, 5), b"early");
        // First the socket wakes the thread, then the queue.
        let (report_received, received) = mpsc::channel();
        let late = std::thread::spawn(move || {
            std::thread::sleep(SHORT);
            client.write_all(b"0123456789").unwrap();
            received.recv().unwrap();
            std::thread::sleep(SHORT);
            to_core.put(Input::Stop);
            (client, to_core)
        });
        assert_eq!(receive(&mut reactor, 10), b"0123456789");
        report_received.send(()).unwrap();
        let mut out = Vec::new();
        while out.is_empty() {
            assert!(reactor.poll_inputs(LONG, &mut out));
        }
        assert!(matches!(out[..], [Input::Stop]));
        let (mut client, to_core) = late.join().unwrap();
        // After it is detached, the source is not read any more, but later inputs arrive.
        drop(attached);
        client.write_all(b"lost").unwrap();
        to_core.put(Input::Stop);
        let mut out = Vec::new();
        reactor.poll_inputs(SHORT, &mut out);
        reactor.poll_inputs(SHORT, &mut out);
        assert!(matches!(out[..], [Input::Stop]));
        drop(to_core);
        assert!(!reactor.poll_inputs(SHORT, &mut Vec::new()) && reactor.sources.is_empty());
    }

    /// While the thread polls, nothing needs to wake it.
    #[test]
    fn polling_finds_inputs_that_come_soon() {
        let (to_core, mut reactor) = InputSender::channel().unwrap();
        let (mut client, _attached) = pair(&to_core);
        reactor.set_busy_poll(LONG);
        let late = std::thread::spawn(move || {
            for _ in 0..3 {
                std::thread::sleep(SHORT);
                client.write_all(b"0123456789").unwrap();
                std::thread::sleep(SHORT);
                to_core.put(Input::Stop);
            }
            assert!(!to_core.is_asleep.load(Ordering::Relaxed));
            client
        });
        let (mut heard, mut stops) = (Vec::new(), 0);
        // The queue may overtake a socket that is read a few bytes at a time.
        while stops < 3 || heard.len() < 30 {
            let mut out = Vec::new();
            assert!(reactor.poll_inputs(2 * LONG, &mut out));
            heard.extend(received_bytes(&out));
            stops += out.iter().filter(|input| matches!(input, Input::Stop)).count();
        }
        assert_eq!(heard, b"0123456789".repeat(3));
        late.join().unwrap();
    }

    #[test]
    fn after_long_pauses_the_thread_sleeps_at_once() {
        let mut rests = IdleAverage::default();
        let busy_poll = Duration::from_micros(100);
        let many = |rests: &mut IdleAverage, us| {
            for _ in 0..20 {
                rests.add_sample(Duration::from_micros(us));
            }
        };
        assert!(
            rests.is_busy_poll_worthwhile(busy_poll)
                && !rests.is_busy_poll_worthwhile(Duration::ZERO)
        );
        many(&mut rests, 400);
        assert!(!rests.is_busy_poll_worthwhile(busy_poll));
        assert!(rests.is_busy_poll_worthwhile(5 * busy_poll));
        many(&mut rests, 600);
        assert!(!rests.is_busy_poll_worthwhile(5 * busy_poll));
        many(&mut rests, 150);
        assert!(rests.is_busy_poll_worthwhile(busy_poll));
        // A single long pause does not end the polling.
        rests.add_sample(LONG);
        rests.add_sample(Duration::from_micros(20));
        many(&mut rests, 20);
        assert!(rests.is_busy_poll_worthwhile(busy_poll));
    }

    /// The last bytes arrive together with the end, and both are noticed.
    #[test]
    fn the_end_is_noticed_after_the_last_bytes() {
        let (to_core, mut reactor) = InputSender::channel().unwrap();
        let (mut client, _attached) = pair(&to_core);
        client.write_all(b"by").unwrap();
        drop(client);
        assert_eq!(receive(&mut reactor, 2), b"by");
        let mut out = Vec::new();
        reactor.poll_inputs(SHORT, &mut out);
        assert!(reactor.sources.is_empty());
    }

    #[test]
    fn a_busy_source_does_not_block_others() {
        let (to_core, mut reactor) = InputSender::channel().unwrap();
        let (mut loud, _loud) = pair(&to_core);
        let (mut quiet, _quiet) = pair(&to_core);
        loud.write_all(&[b'x'; 4000]).unwrap();
        quiet.write_all(b"hi").unwrap();
        let mut out = Vec::new();
        reactor.poll_inputs(LONG, &mut out);
        assert!(received_bytes(&out).ends_with(b"hi"), "{:?}", received_bytes(&out).len());
    }
}
