//! `replicate --follow`: updates the replica in rounds until a signal arrives.
//!
//! The rounds and the archive's writer each have a thread. The main thread only waits for a signal, so that the archive
//! gets its last update even while a round hangs on a dead source.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::{
    Provenance, Replica, ReplicaError, Report, SharedSource, SourceError, UpdateMethod, locked,
};
use packmaster_server::errln;
use packmaster_server::runtime::backoff::Backoff;
use packmaster_server::system::parent;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

use super::archiving::{Archiver, ArchiverHandle};
use super::destination::Destination;
use super::lag::SharedLagMetrics;
use super::once::refuse_to_rebase_onto_obsolete;
use super::report::print_round;
use super::source_directory::SourceDirectory;
use super::waiting::ArchiverWakeReason;
use super::{Args, Failure, connect_to_source, source_cluster_addresses};
use crate::tools::archive::UpToDateAt;

/// Shortest time between two updates. Changes in between are copied together.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The source is checked at least this often, even without a notification about changes.
const SOURCE_POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Pauses between attempts to reach a lost source.
const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(200, 3000);
/// How often the durable position of the replica is recorded.
const SAVE_POSITION_INTERVAL: Duration = Duration::from_secs(5);
const SCRUB_BYTES_PER_SECOND: f64 = (8 << 20) as f64;
/// The pause after a scrub pass is this multiple of the duration of the pass.
const SCRUB_PAUSE_FACTOR: u32 = 10;
const SCRUB_PAUSE_MIN: Duration = Duration::from_secs(20);
/// How long the round under way may take after a signal.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// The state of the loop that keeps a replica up to date.
struct ReplicaUpdateLoop {
    args: Args,
    replica: Replica,
    destination: Destination,
    /// Why nothing is written, while the replica's directory is not at its path.
    suspension_reason: Option<String>,
    source_directory: SourceDirectory,
    archiver_handle: Option<ArchiverHandle>,
    lag_metrics: SharedLagMetrics,
    stop_requested: Arc<AtomicBool>,
    source: Option<SharedSource>,
    last_source_provenance: Option<Provenance>,
    last_up_to_date_at: Option<UpToDateAt>,
    /// The next pause between attempts. It is set only while the source is lost.
    reconnect_backoff: Option<Backoff>,
    /// In the last round, the replica was ahead of the source.
    is_ahead_of_source: bool,
    last_position_save_time: Instant,
    scrub_state: ScrubState,
}

/// Whether the replica is being scrubbed, or waits for its next scrub.
enum ScrubState {
    Resting { until: Instant },
    Reading { started_at: Instant, last_step_at: Instant },
}

pub(super) fn run(
    args: Args,
    replica: Replica,
    destination: Destination,
    archiver: Option<Archiver>,
) -> Result<(), Failure> {
    let refused = |why: &dyn std::fmt::Display| ReplicaError::Refused(why.to_string());
    let lag = SharedLagMetrics::default();
    if let Some(address) = &args.http {
        lag.start_http_server(address).map_err(|why| refused(&why))?;
    }
    let (stops, signal) = catch_stop_signals().map_err(|why| refused(&why))?;
    let archive = archiver.as_ref().map(Archiver::handle_for_replica);
    let writer = archiver.map(|archiver| archiver.spawn(args.archive_every, lag.clone()));
    let mut follower = ReplicaUpdateLoop {
        source_directory: SourceDirectory::new(&args),
        args,
        replica,
        destination,
        suspension_reason: None,
        archiver_handle: archive.clone(),
        lag_metrics: lag,
        stop_requested: stops.clone(),
        source: None,
        last_source_provenance: None,
        last_up_to_date_at: None,
        reconnect_backoff: None,
        is_ahead_of_source: false,
        last_position_save_time: Instant::now(),
        scrub_state: ScrubState::Resting { until: Instant::now() + SCRUB_PAUSE_MIN },
    };
    let (end, ended) = channel();
    std::thread::spawn(move || end.send((follower.follow(), follower)).is_ok());
    let ended = loop {
        let is_stopping = stops.load(Ordering::SeqCst);
        match ended.recv_timeout(if is_stopping { STOP_WITHIN } else { ROUND_INTERVAL_MIN }) {
            Ok(ended) => break Some(ended),
            Err(RecvTimeoutError::Timeout) if is_stopping => break None,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => panic!("the rounds have ended with a panic"),
        }
    };
    if let Some(archive) = &archive {
        errln!(
            "packmaster replicate: updating the archive one last time; send another signal to exit at once"
        );
        archive.upload_queue.wake_archiver(ArchiverWakeReason::Last);
    }
    let archived =
        writer.map_or(Ok(()), |writer| writer.join().expect("the writer does not panic"));
    if let Some((followed, mut follower)) = ended {
        followed.and(follower.save_position())?;
    }
    archived?;
    // The exit status says that the command was stopped, not that the replica is current.
    let signal = signal.load(Ordering::SeqCst) as i32;
    Ok(low_level::emulate_default_handler(signal).map_err(|why| refused(&why))?)
}

/// Catches SIGINT and SIGTERM. Returns cells for whether one has arrived, and which. A second signal kills the process.
fn catch_stop_signals() -> std::io::Result<(Arc<AtomicBool>, Arc<AtomicUsize>)> {
    let stops = Arc::new(AtomicBool::new(false));
    let which = Arc::new(AtomicUsize::new(0));
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_default(signal, stops.clone())?;
        flag::register_usize(signal, which.clone(), signal as usize)?;
        flag::register(signal, stops.clone())?;
    }
    Ok((stops, which))
}

impl ReplicaUpdateLoop {
    fn is_stop_requested(&self) -> bool {
        self.stop_requested.load(Ordering::SeqCst)
    }

    fn follow(&mut self) -> Result<(), ReplicaError> {
        // The replica's data is archived even if the source never answers. If loading fails, the first round says so.
        if self.archiver_handle.is_some() && self.replica.load().is_ok() {
            self.offer_replica_to_archiver();
        }
        while !self.is_stop_requested() {
            if !self.ensure_own_directory() {
                self.sleep_unless_stopped(SOURCE_POLL_INTERVAL_MAX);
                continue;
            }
            match self.update_scrub_and_wait() {
                Err(_) if self.destination.is_displaced() => {}
                Err(ReplicaError::Source(SourceError::Lost(why))) => {
                    self.note_loss_and_back_off(&why)
                }
                ended => ended?,
            }
            if self.last_position_save_time.elapsed() >= SAVE_POSITION_INTERVAL {
                self.save_position()?;
            }
        }
        Ok(())
    }

    fn save_position(&mut self) -> Result<(), ReplicaError> {
        if let Some(archive) = &self.archiver_handle {
            archive.note_progress_in_replica(&mut self.replica);
        }
        self.last_position_save_time = Instant::now();
        match self.replica.keep_note() {
            // An older note only makes the next run read more.
            Err(_) if self.destination.is_displaced() => Ok(()),
            kept => Ok(kept?),
        }
    }

    /// Returns whether the replica's directory is at its path, and reports each change of that.
    fn ensure_own_directory(&mut self) -> bool {
        let mut reason = None;
        if self.destination.is_displaced() {
            let rebound = self.destination.rebind(|| match &self.source {
                Some(source) => Ok(source.clone()),
                None => Ok(self.source.insert(connect_to_source(&self.args)?).clone()),
            });
            reason = rebound.err().map(|why| why.to_string());
            self.disconnect_unless_cluster();
        }
        self.lag_metrics.set_suspended(reason.is_some());
        if reason != self.suspension_reason {
            let dir = parent(&self.args.dest).display();
            match &reason {
                Some(why) => errln!(
                    "packmaster replicate: suspended until the replica's directory {dir} is back: {why}. Mount it, \
                     or restart this command to use what is there now"
                ),
                None => errln!("packmaster replicate: the replica is in {dir} again; continuing"),
            }
        }
        self.suspension_reason = reason;
        self.suspension_reason.is_none()
    }

    fn sleep_unless_stopped(&self, pause: Duration) {
        let until = Instant::now() + pause;
        while !self.is_stop_requested() && Instant::now() < until {
            sleep(ROUND_INTERVAL_MIN);
        }
    }

    fn offer_replica_to_archiver(&self) {
        if let Some(archive) = &self.archiver_handle {
            let provenance = self.last_source_provenance.as_ref();
            archive.queue_replica_file(&self.replica, provenance, self.last_up_to_date_at);
        }
    }

    fn update_scrub_and_wait(&mut self) -> Result<(), ReplicaError> {
        let current = UpToDateAt::now();
        let source = match &self.source {
            Some(source) => source.clone(),
            None => {
                let source = connect_to_source(&self.args)?;
                refuse_to_rebase_onto_obsolete(&self.args, &source)?;
                self.source.insert(source).clone()
            }
        };
        let round = self.source_directory.guard(|| self.replica.round(&source));
        self.destination.remember(&self.replica);
        if let Some(remark) = self.replica.take_remark() {
            errln!("packmaster replicate: {remark}");
        }
        let provenance = locked(&source).provenance();
        let report = round?;
        self.on_round_succeeded(&report, provenance, current);
        // A file that still grows is in use.
        if matches!(report.way, UpdateMethod::InStep | UpdateMethod::Ahead)
            && let Some(notice) = locked(&source).obsolete_notice()
        {
            return Err(ReplicaError::Refused(notice));
        }
        self.continue_scrub(&source)?;
        sleep(ROUND_INTERVAL_MIN.saturating_sub(current.instant.elapsed()));
        if !self.is_stop_requested() && locked(&source).wait(SOURCE_POLL_INTERVAL_MAX).is_err() {
            // The next attempt reports the reason.
            self.disconnect_unless_cluster();
        }
        Ok(())
    }

    fn on_round_succeeded(
        &mut self,
        report: &Report,
        provenance: Option<Provenance>,
        current: UpToDateAt,
    ) {
        // A source that was rolled back is behind the replica, so the replica is not known to be current.
        let was_ahead = self.is_ahead_of_source;
        self.is_ahead_of_source = report.way == UpdateMethod::Ahead;
        if self.is_ahead_of_source {
            self.lag_metrics.record_source_lost();
            if !was_ahead {
                print_round(&self.args, report, provenance.as_ref(), current.instant.elapsed());
            }
            return;
        }
        self.lag_metrics.record_replica_in_sync(report, current.instant);
        if let (Some(before), Some(now)) = (&self.last_source_provenance, &provenance)
            && before.node != now.node
        {
            let [before, now] = [&before.node, &now.node].map(|name| printable(name));
            errln!(
                "packmaster replicate: {before} provides no current copy; following {now} instead"
            );
        }
        // After the first round, appended transactions are not reported one by one.
        let is_routine = matches!(report.way, UpdateMethod::InStep | UpdateMethod::Appended);
        let is_first = self.last_up_to_date_at.is_none();
        let was_lost = self.reconnect_backoff.is_some();
        if is_first || !is_routine || was_ahead || was_lost || report.cut.is_some() {
            print_round(&self.args, report, provenance.as_ref(), current.instant.elapsed());
        }
        self.last_source_provenance = provenance;
        self.last_up_to_date_at = Some(current);
        self.reconnect_backoff = None;
        self.offer_replica_to_archiver();
        if is_first && let Some(archive) = &self.archiver_handle {
            archive.upload_queue.wake_archiver(ArchiverWakeReason::Soon);
        }
    }

    fn note_loss_and_back_off(&mut self, why: &str) {
        self.lag_metrics.record_source_lost();
        let is_new_loss = self.reconnect_backoff.is_none();
        if is_new_loss {
            errln!("packmaster replicate: {why}; retrying until the source answers");
        }
        // The round may have made some progress. If loading fails, the next round reports the error.
        if self.archiver_handle.is_some() && self.replica.load().is_ok() {
            self.offer_replica_to_archiver();
        }
        if is_new_loss && let Some(archive) = &self.archiver_handle {
            archive.upload_queue.wake_archiver(ArchiverWakeReason::SourceLost);
        }
        self.disconnect_unless_cluster();
        let retry = self.reconnect_backoff.unwrap_or(RECONNECT_BACKOFF);
        self.reconnect_backoff = Some(retry.doubled());
        self.sleep_unless_stopped(retry.pause);
    }

    /// Drops the source, unless it is a cluster: that source reconnects by itself, and remembers the members.
    fn disconnect_unless_cluster(&mut self) {
        if source_cluster_addresses(&self.args).is_none() {
            self.source = None;
        }
    }

    /// Continues the scrub: rereads as much of the replica as is due.
    fn continue_scrub(&mut self, source: &SharedSource) -> Result<(), ReplicaError> {
        let now = Instant::now();
        self.scrub_state = match self.scrub_state {
            ScrubState::Resting { until } if now < until && !self.replica.is_doubtful() => {
                return Ok(());
            }
            ScrubState::Resting { .. } => {
                ScrubState::Reading { started_at: now, last_step_at: now }
            }
            ScrubState::Reading { started_at, last_step_at } => {
                let budget = (now - last_step_at).min(SOURCE_POLL_INTERVAL_MAX).as_secs_f64()
                    * SCRUB_BYTES_PER_SECOND;
                if self.replica.reread(source, budget as u64 + 1)? {
                    let rest = (started_at.elapsed() * SCRUB_PAUSE_FACTOR).max(SCRUB_PAUSE_MIN);
                    ScrubState::Resting { until: now + rest }
                } else {
                    ScrubState::Reading { started_at, last_step_at: now }
                }
            }
        };
        Ok(())
    }
}
