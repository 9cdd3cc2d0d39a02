//! Threads for blocking work: the data disk, the Raft log, and one for each job. (`readers` has those that read for
//! clients.)
//!
//! Each thread takes its work from a channel, does it in order, and sends the results to the core. It ends when its
//! channel is closed and all queued work is done. After a failure it tries nothing more: what the disk contains is
//! unknown until the process restarts and reads it.

use std::collections::HashMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, RwLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use packmaster_core::node::io::Input;
use packmaster_core::pack::{
    Job, JobError, JobOutcome, JobRateLimiter, JobRateLimits, JobStepResult,
};
use packmaster_core::replication::transfer::TransferSettings;
use packmaster_core::storage::batch::BatchLimit;
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::file_check::Displaced;
use packmaster_core::storage::task::{DiskTask, DiskTaskExecutor};
use packmaster_core::storage::{Disk, DiskError};
use packmaster_proto::control::RaftRecord;
use slog::{Logger, info, warn};

use super::quantum::JobTimeSlice;
use super::reactor::InputSender;
use super::readers::DiskSyncActivity;
use super::second_thread::{SecondThread, run_both};
use super::share::{Priority, ThreadCpuSample};
use crate::disk::bound;

/// The Raft log as its thread uses it.
pub(crate) trait RaftStore: Send {
    /// Makes a record durable.
    fn append(&mut self, record: &RaftRecord) -> Result<(), DiskError>;
    /// Rewrites the log's files if one was removed, renamed or is found damaged. Returns true if they were rewritten.
    fn keep_names(&mut self) -> Result<bool, DiskError>;
}

const JOB_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How many times the disk's thread yields before a batch. If a processor is idle, this costs no time. If none is idle,
/// a separate sync for each commit would use most of a processor.
const YIELDS_BEFORE_DISK_BATCH: usize = 4;
const CHECKSUM_SAVE_INTERVAL: Duration = Duration::from_secs(5);
const JOB_NICE: i32 = 15;

/// A thread with its queue of work.
pub(crate) struct Worker<T> {
    queue: Sender<T>,
    /// Receives whether all work succeeded, when the thread has ended.
    result_receiver: Receiver<bool>,
}

impl<T> Worker<T> {
    pub(crate) fn give(&self, work: T) {
        self.queue.send(work).expect("a worker ends only when its queue is closed");
    }

    /// Waits until all queued work is done. Returns whether all work ever given has succeeded; None if this takes
    /// longer than `within`.
    pub fn finish(self, within: Duration) -> Option<bool> {
        drop(self.queue);
        self.result_receiver.recv_timeout(within).ok()
    }

    /// `work` gets the receiving end of the queue, and returns whether everything succeeded.
    fn start(
        name: &str,
        work: impl FnOnce(Receiver<T>) -> bool + Send + 'static,
    ) -> io::Result<Worker<T>>
    where
        T: Send + 'static,
    {
        let (queue, queued) = mpsc::channel();
        let (ending, result_receiver) = mpsc::channel();
        Builder::new().name(name.into()).spawn(move || {
            let has_succeeded = work(queued);
            // Fails if nothing waits for the result.
            let _ = ending.send(has_succeeded);
        })?;
        Ok(Worker { queue, result_receiver })
    }
}

/// Performs disk tasks. The tasks that wait share their syncs, up to a `BatchLimit`. If several came together
/// recently, the thread first yields to others, since their tasks may share the sync as well.
pub(crate) fn start_disk_worker(
    disk: Arc<dyn Disk>,
    to_core: InputSender,
    syncs: Arc<DiskSyncActivity>,
) -> io::Result<Worker<Vec<(u64, DiskTask)>>> {
    let mut performer = DiskTaskExecutor::waiting_for_space();
    let work = move |tasks: Receiver<Vec<(u64, DiskTask)>>| {
        wait_for_removed_directory(&to_core);
        let mut several = false;
        let mut limit = BatchLimit::new(TransferSettings::default().piece_max);
        let mut waiting = Vec::new();
        loop {
            if waiting.is_empty() {
                let Ok(first) = tasks.recv() else { break };
                waiting = first;
            }
            waiting.extend(tasks.try_iter().flatten());
            several |= waiting.len() > 1;
            let yields = if several { YIELDS_BEFORE_DISK_BATCH } else { 0 };
            for _ in 0..yields {
                std::thread::yield_now();
                waiting.extend(tasks.try_iter().flatten());
            }
            let later = waiting.split_off(limit.begin_batch(&waiting));
            let batch = std::mem::replace(&mut waiting, later);
            let began = Instant::now();
            several = batch.len() > 1;
            syncs.on_sync_started();
            let done = performer.perform(&*disk, batch);
            syncs.on_sync_ended();
            limit.end_batch(began.elapsed().as_micros() as u64, waiting.is_empty());
            to_core
                .put_all(done.into_iter().map(|(task, result)| Input::DiskDone { task, result }));
        }
        !performer.is_broken()
    };
    Worker::start("disk", work)
}

/// Lets this thread wait while it has no directory to create a file in. The core learns why, as from a check of files.
fn wait_for_removed_directory(to_core: &InputSender) {
    let to_core = to_core.clone();
    bound::let_this_thread_wait(move |why| to_core.put(Input::RaftLooked { result: Err(why) }));
}

pub(crate) enum RaftWork {
    /// Append a record with this number.
    Append(u64, RaftRecord),
    /// Check that the log's files still exist under their names.
    CheckFiles,
}

/// Appends records to the log durably. After a failure the log refuses further records.
///
/// While the node is displaced, records wait, since the next process would not find them. So the node casts no vote.
pub(crate) fn start_raft_log(
    mut log: Box<dyn RaftStore>,
    to_core: InputSender,
) -> io::Result<Worker<RaftWork>> {
    let work = move |queued: Receiver<RaftWork>| {
        wait_for_removed_directory(&to_core);
        let mut has_succeeded = true;
        let mut is_displaced = false;
        let mut waiting = Vec::new();
        while let Ok(work) = queued.recv() {
            match work {
                RaftWork::Append(number, record) => waiting.push((number, record)),
                RaftWork::CheckFiles => {
                    let result = log.keep_names();
                    is_displaced = result.as_ref().err().and_then(Displaced::from_error).is_some();
                    has_succeeded &= result.is_ok() || is_displaced;
                    to_core.put(Input::RaftLooked { result });
                }
            }
            if is_displaced {
                continue;
            }
            for (number, record) in waiting.drain(..) {
                let result = log.append(&record);
                has_succeeded &= result.is_ok();
                to_core.put(Input::RaftDone { number, result });
            }
        }
        has_succeeded && !is_displaced
    };
    Worker::start("raft-log", work)
}

/// Saves the tables of block checksums: regularly those with enough changes, and all on request. A table that cannot
/// be saved affects only a later start that looks for damaged blocks.
pub(crate) fn start_checksum_saver(disk: Arc<CheckedDisk>, log: Logger) -> io::Result<Worker<()>> {
    let work = move |wanted: Receiver<()>| {
        let mut has_succeeded = true;
        loop {
            let all = match wanted.recv_timeout(CHECKSUM_SAVE_INTERVAL) {
                Ok(()) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => return has_succeeded,
            };
            if let Err(error) = disk.save_tables(all) {
                has_succeeded = false;
                warn!(log, "cannot save the block checksums of a data file: if the file is damaged at the next start, \
                            this node cannot tell which blocks are affected"; "why" => %error);
            }
        }
    };
    Worker::start("tables", work)
}

pub(crate) struct JobThreads {
    disk: Arc<dyn Disk>,
    to_core: InputSender,
    rate_limits: Arc<RwLock<JobRateLimits>>,
    running_jobs: HashMap<u64, (Arc<JobOrders>, JoinHandle<()>)>,
    urgent_jobs: Vec<u64>,
    nice_log: Arc<NiceFailureLogger>,
}

/// What the core's thread tells a running job. It takes no lock, which a starving job might hold.
#[derive(Default)]
struct JobOrders {
    is_cancelled: AtomicBool,
    is_urgent: AtomicBool,
}

impl JobThreads {
    pub fn new(disk: Arc<dyn Disk>, to_core: InputSender, log: Logger) -> JobThreads {
        let nice_log = Arc::new(NiceFailureLogger { log, has_logged: AtomicBool::new(false) });
        let rate_limits = Arc::default();
        let running_jobs = HashMap::new();
        JobThreads { disk, to_core, rate_limits, running_jobs, urgent_jobs: Vec::new(), nice_log }
    }

    pub fn start(&mut self, number: u64, job: Job) -> io::Result<()> {
        self.running_jobs.retain(|_, (_, thread)| !thread.is_finished());
        let orders = Arc::new(JobOrders::default());
        orders.is_urgent.store(self.urgent_jobs.contains(&number), Ordering::Relaxed);
        let mut running = RunningJob {
            job_id: number,
            job,
            disk: self.disk.clone(),
            to_core: self.to_core.clone(),
            rate_limits: self.rate_limits.clone(),
            orders: orders.clone(),
            rate_limiter: JobRateLimiter::default(),
            start_time: Instant::now(),
            last_progress_report_time: Instant::now(),
            result: None,
        };
        let nice_log = self.nice_log.clone();
        let work = move || {
            while running.run_at_low_priority(&nice_log).is_continue()
                && running.run_at_priority(Priority::Normal).is_continue()
            {}
            running.clean_up_and_report();
        };
        let thread = Builder::new().name(format!("job-{number}")).spawn(work)?;
        self.running_jobs.insert(number, (orders, thread));
        Ok(())
    }

    pub(crate) fn set_rates(&self, rates: JobRateLimits) {
        *self.rate_limits.write().expect("nobody panics while it holds this") = rates;
    }

    /// These jobs run at normal priority from their next step on, and all others at a low one.
    pub(crate) fn set_urgent(&mut self, jobs: Vec<u64>) {
        if jobs != self.urgent_jobs {
            for (number, (orders, _)) in &self.running_jobs {
                orders.is_urgent.store(jobs.contains(number), Ordering::Relaxed);
            }
            self.urgent_jobs = jobs;
        }
    }

    /// The job stops after its present step and reports nothing more.
    pub fn cancel(&mut self, number: u64) {
        if let Some((orders, _)) = self.running_jobs.get(&number) {
            orders.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Cancels all jobs without waiting for them. They leave the same partial files as a crash would.
    pub(crate) fn cancel_all(&self) {
        for (orders, _) in self.running_jobs.values() {
            orders.is_cancelled.store(true, Ordering::Relaxed);
        }
    }
}

/// Gives this thread a nice value that is `nice` above the main thread's. On Linux each thread has its own value, and
/// the kernel limits it to 19.
pub(crate) fn lower_thread_priority(nice: i32) -> rustix::io::Result<()> {
    let of_main_thread = rustix::process::getpriority_process(Some(rustix::process::getpid()))?;
    rustix::process::setpriority_process(None, of_main_thread + nice)
}

struct NiceFailureLogger {
    log: Logger,
    has_logged: AtomicBool,
}

impl NiceFailureLogger {
    /// Logs once if lowering the priority has failed, as in some sandboxes. Jobs then run with normal priority.
    fn log_first_failure(&self, stood_back: rustix::io::Result<()>) {
        if let Err(error) = stood_back
            && !self.has_logged.swap(true, Ordering::Relaxed)
        {
            info!(self.log, "packs and other jobs run with the same priority as clients: this process may not lower \
                             it. Allow the system call setpriority"; "nice" => JOB_NICE, "why" => %error);
        }
    }
}

/// A job and its progress, as the job's thread holds them.
struct RunningJob {
    job_id: u64,
    job: Job,
    disk: Arc<dyn Disk>,
    to_core: InputSender,
    rate_limits: Arc<RwLock<JobRateLimits>>,
    orders: Arc<JobOrders>,
    rate_limiter: JobRateLimiter,
    start_time: Instant,
    last_progress_report_time: Instant,
    /// None until the job has ended. Stays None if the job was cancelled.
    result: Option<Result<JobOutcome, JobError>>,
}

impl RunningJob {
    /// Runs the job on a separate thread, since an unprivileged thread cannot raise its priority again.
    fn run_at_low_priority(&mut self, nice_log: &NiceFailureLogger) -> ControlFlow<()> {
        if self.orders.is_urgent.load(Ordering::Relaxed) {
            return ControlFlow::Continue(());
        }
        let builder = Builder::new().name(format!("job-{}", self.job_id));
        std::thread::scope(|scope| {
            let thread = builder.spawn_scoped(scope, || {
                nice_log.log_first_failure(lower_thread_priority(JOB_NICE));
                self.run_at_priority(Priority::Low)
            });
            // Without that thread, the job continues at normal priority.
            thread.map_or(ControlFlow::Continue(()), |thread| {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })
    }

    /// Works until the job has ended, or is to continue with the other priority.
    fn run_at_priority(&mut self, priority: Priority) -> ControlFlow<()> {
        let RunningJob { job_id, job, disk, to_core, .. } = self;
        let mut quantum = JobTimeSlice::after_waiting(Duration::ZERO, Instant::now());
        let mut usage = ThreadCpuSample::now();
        let mut second_thread = SecondThread::new();
        let result = loop {
            if self.orders.is_cancelled.load(Ordering::Relaxed) {
                return ControlFlow::Break(());
            }
            let now_us = self.start_time.elapsed().as_micros() as u64;
            let rate =
                job.rate(&self.rate_limits.read().expect("nobody panics while it holds this"));
            let wait_us = self.rate_limiter.wait_us(now_us, job.paced_bytes(), rate);
            let is_urgent = self.orders.is_urgent.load(Ordering::Relaxed);
            if is_urgent && priority == Priority::Low {
                return ControlFlow::Continue(());
            }
            if wait_us > 0 && (is_urgent || priority == Priority::Low) {
                // Sleeps in short intervals, since the job may be cancelled or its rate changed.
                std::thread::sleep(Duration::from_micros(wait_us).min(JOB_PROGRESS_INTERVAL));
                usage = ThreadCpuSample::now();
                continue;
            }
            if !is_urgent
                && (wait_us > 0 || usage.poll_priority_switch(priority, ThreadCpuSample::now))
            {
                return ControlFlow::Continue(());
            }
            let stepped = if second_thread.poll_is_allowed() {
                job.step_on_two_threads(&**disk, run_both)
            } else {
                job.step(&**disk)
            };
            match stepped {
                Ok(JobStepResult::More { permille }) => {
                    if priority == Priority::Low {
                        quantum.yield_if_over();
                    }
                    if self.last_progress_report_time.elapsed() >= JOB_PROGRESS_INTERVAL {
                        self.last_progress_report_time = Instant::now();
                        let moved = job.moved();
                        to_core.put(Input::JobProgress { job: *job_id, permille, moved });
                    }
                }
                Ok(JobStepResult::Done(outcome)) => break Ok(outcome),
                Err(error) => break Err(error),
            }
        };
        self.result = Some(result);
        ControlFlow::Break(())
    }

    fn clean_up_and_report(self) {
        if !matches!(self.result, Some(Ok(_))) {
            self.job.abandon(&*self.disk);
        }
        if let Some(result) = self.result {
            self.to_core.put(Input::JobDone { job: self.job_id, result });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::AtomicUsize;

    use bytes::Bytes;
    use packmaster_core::node::ExitCause;
    use packmaster_core::node::io::{Action, PollTiming};
    use packmaster_core::pack::MarkJob;
    use packmaster_core::storage::layer::FileLayer;
    use packmaster_core::storage::mem::MemDisk;
    use packmaster_core::storage::{DiskError, DiskFile};
    use packmaster_core::types::{Now, Seq};

    use super::*;
    use crate::disk::posix::PosixDisk;
    use crate::runtime::run_loop::{Clock, Machine, run};
    use crate::telemetry::testing::Lines;

    /// Collects results of the disk and the Raft log until there are `wanted`.
    struct Collect {
        done: Vec<(u64, bool)>,
        wanted: usize,
    }

    impl Machine for Collect {
        fn step(&mut self, _: Now, input: Input, _: PollTiming, out: &mut Vec<Action>) {
            match input {
                Input::DiskDone { task, result } => self.done.push((task, result.is_ok())),
                Input::RaftDone { number, result } => self.done.push((number, result.is_ok())),
                Input::JobDone { job, result } => self.done.push((job, result.is_ok())),
                _ => {}
            }
            if self.done.len() == self.wanted {
                out.push(Action::Exit { reason: String::new(), cause: ExitCause::Stopped });
            }
        }

        fn deadline(&self) -> u64 {
            u64::MAX
        }
    }

    fn collect(inputs: &mut crate::runtime::reactor::Reactor, wanted: usize) -> Vec<(u64, bool)> {
        let mut machine = Collect { done: Vec::new(), wanted };
        let log = Logger::root(slog::Discard, slog::o!());
        let observer = &mut Default::default();
        let watchdog = &mut Default::default();
        run(&mut machine, Clock::start(), inputs, observer, watchdog, &log, &mut |_| {
            ControlFlow::Break(())
        });
        machine.done
    }

    #[test]
    fn disk_tasks_are_done_in_order_and_none_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let posix: Arc<dyn Disk> = Arc::new(PosixDisk::new(dir.path()));
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let worker = start_disk_worker(posix.clone(), to_core, Default::default()).unwrap();
        let file = posix.create("g").unwrap();
        for n in 0..100u64 {
            let bytes = Bytes::copy_from_slice(&n.to_be_bytes());
            worker.give(vec![(
                n,
                DiskTask::Append { file: file.clone(), offset: 8 * n, bytes, note_for: None },
            )]);
        }
        let done = collect(&mut inputs, 100);
        assert!(done.iter().enumerate().all(|(n, done)| *done == (n as u64, true)), "{done:?}");
        let mut bytes = vec![0; 800];
        file.read_at(0, &mut bytes).unwrap();
        assert_eq!(bytes[792..], 99u64.to_be_bytes());

        worker.give(vec![(100, DiskTask::Create { name: "../x".into() })]);
        assert_eq!(collect(&mut inputs, 1), [(100, false)]);
        worker.give(vec![(101, DiskTask::Create { name: "fine".into() })]);
        assert_eq!(collect(&mut inputs, 1), [(101, false)]);
        assert_eq!(worker.finish(crate::TEST_WAIT_LIMIT), Some(false));
        assert!(!posix.exists("fine").unwrap());
    }

    /// A file that counts its syncs. None ends while the test holds `gate`.
    struct SlowFile {
        gate: Mutex<()>,
        syncs: AtomicUsize,
        file: Arc<dyn DiskFile>,
    }

    impl FileLayer for SlowFile {
        fn file(&self) -> &dyn DiskFile {
            &*self.file
        }

        fn on_sync(&self) -> Result<(), DiskError> {
            let _open = self.gate.lock().unwrap();
            self.syncs.fetch_add(1, Ordering::SeqCst);
            Ok(())
        }
    }

    #[test]
    fn appends_that_wait_for_a_sync_share_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let posix = Arc::new(PosixDisk::new(dir.path()));
        let worker = start_disk_worker(posix, to_core, Default::default()).unwrap();
        let file = Arc::new(SlowFile {
            gate: Mutex::default(),
            syncs: Default::default(),
            file: MemDisk::new().create("slow").unwrap(),
        });
        let closed = file.gate.lock().unwrap();
        for n in 0..50 {
            let bytes = Bytes::from_static(b"x");
            worker.give(vec![(
                n,
                DiskTask::Append { file: file.clone(), offset: n, bytes, note_for: None },
            )]);
        }
        drop(closed);
        assert!(collect(&mut inputs, 50).iter().all(|(_, fine)| *fine));
        assert_eq!(file.len().unwrap(), 50);
        let syncs = file.syncs.load(Ordering::SeqCst);
        assert!(syncs <= 3, "{syncs} syncs for 50 appends");
    }

    fn no_space() -> DiskError {
        let source = io::Error::from(io::ErrorKind::StorageFull);
        DiskError::Io { verb: "append to".into(), name: "the Raft log".into(), source }
    }

    /// A log without space for entries.
    struct Noted(Sender<usize>);

    impl RaftStore for Noted {
        fn append(&mut self, record: &RaftRecord) -> Result<(), DiskError> {
            self.0.send(record.entries.len()).unwrap();
            if record.entries.is_empty() { Ok(()) } else { Err(no_space()) }
        }

        fn keep_names(&mut self) -> Result<bool, DiskError> {
            Ok(false)
        }
    }

    #[test]
    fn raft_records_are_appended_in_order_and_each_is_answered() {
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let (wrote, written) = mpsc::channel();
        let worker = start_raft_log(Box::new(Noted(wrote)), to_core).unwrap();
        let bad = RaftRecord { entries: vec![Default::default()], ..Default::default() };
        worker.give(RaftWork::Append(1, RaftRecord::default()));
        worker.give(RaftWork::Append(2, bad));
        assert_eq!(worker.finish(crate::TEST_WAIT_LIMIT), Some(false));
        assert_eq!(collect(&mut inputs, 2), [(1, true), (2, false)]);
        assert_eq!(written.iter().collect::<Vec<_>>(), [0, 1]);
    }

    /// On Linux each thread has its own nice value, and the one of the calling thread is returned.
    #[test]
    fn only_the_threads_of_jobs_have_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let before = nice();
        let inside = std::thread::spawn(move || {
            lower_thread_priority(JOB_NICE).unwrap();
            nice()
        });
        assert_eq!(inside.join().unwrap(), (before + JOB_NICE).min(19));
        assert_eq!(nice(), before);
    }

    #[test]
    fn missing_permission_to_lower_the_priority_is_logged_once() {
        let lines = Lines::default();
        let nice_log =
            NiceFailureLogger { log: lines.logger(), has_logged: AtomicBool::new(false) };
        nice_log.log_first_failure(Ok(()));
        assert_eq!(lines.text(), "");
        nice_log.log_first_failure(Err(rustix::io::Errno::PERM));
        nice_log.log_first_failure(Err(rustix::io::Errno::PERM));
        let text = lines.text();
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(text.contains("setpriority") && text.contains("not permitted"), "{text}");
    }

    #[test]
    fn a_job_is_answered_unless_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let (to_core, mut inputs) = InputSender::channel().unwrap();
        let log = Logger::root(slog::Discard, slog::o!());
        let mut jobs = JobThreads::new(Arc::new(PosixDisk::new(dir.path())), to_core, log);
        let job = || Job::Mark(MarkJob::new("no such file".into(), Seq(1)));
        jobs.start(7, job()).unwrap();
        assert_eq!(collect(&mut inputs, 1), [(7, false)]);
        jobs.cancel(7);
        jobs.cancel_all();
    }
}
