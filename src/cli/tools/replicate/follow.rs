//! `replicate --follow`: updates the replica in rounds until a signal arrives.
//!
//! The rounds and the archive's writer each have a thread. The main thread only waits for a signal, so that the archive
//! gets its last update even while a round hangs on a dead source.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::shell::printable;
use packmaster_core::replica::{
    Provenance, Replica, ReplicaError, Report, SharedSource, SourceError, UpdateMethod, locked,
};
use packmaster_server::errln;
use packmaster_server::runtime::backoff::Backoff;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

use super::archiving::{Archiver, ArchiverHandle};
use super::lag::SharedLagMetrics;
use super::tell::tell;
use super::waiting::ArchiverWakeReason;
use super::{Args, Failure, node, reach};
use crate::tools::archive::UpToDateAt;

/// Shortest time between two updates. Changes in between are copied together.
const ROUNDS_APART: Duration = Duration::from_millis(50);
/// The source is checked at least this often, even without a notification about changes.
const POLL_AT_LEAST: Duration = Duration::from_secs(1);
/// Pauses between attempts to reach a lost source.
const RETRY: Backoff = Backoff::from_millis(200, 3000);
/// How often the durable position of the replica is recorded.
const NOTE_EVERY: Duration = Duration::from_secs(5);
const REREAD_RATE: f64 = (8 << 20) as f64;
/// The pause after a scrub pass: a multiple of the duration of the pass, and a minimum.
const REREAD_REST: (u32, Duration) = (10, Duration::from_secs(20));
/// How long the round under way may take after a signal.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// The state of the loop that keeps a replica up to date.
struct ReplicaUpdateLoop {
    args: Args,
    replica: Replica,
    archive: Option<ArchiverHandle>,
    lag: SharedLagMetrics,
    stops: Arc<AtomicBool>,
    source: Option<SharedSource>,
    provenance: Option<Provenance>,
    current: Option<UpToDateAt>,
    /// The next pause between attempts. It is set only while the source is lost.
    pause: Option<Backoff>,
    /// In the last round, the replica was ahead of the source.
    is_ahead: bool,
    noted: Instant,
    rereading: ScrubState,
}

/// Whether the replica is being scrubbed, or waits for its next scrub.
enum ScrubState {
    Resting { until: Instant },
    Reading { began: Instant, last_step: Instant },
}

pub(super) fn run(args: Args, replica: Replica, archiver: Option<Archiver>) -> Result<(), Failure> {
    let refused = |why: &dyn std::fmt::Display| ReplicaError::Refused(why.to_string());
    let lag = SharedLagMetrics::default();
    if let Some(address) = &args.http {
        lag.serve(address).map_err(|why| refused(&why))?;
    }
    let (stops, signal) = catch_signals().map_err(|why| refused(&why))?;
    let archive = archiver.as_ref().map(Archiver::handover);
    let writer = archiver.map(|archiver| archiver.spawn(args.archive_every, lag.clone()));
    let mut follower = ReplicaUpdateLoop {
        args,
        replica,
        archive: archive.clone(),
        lag,
        stops: stops.clone(),
        source: None,
        provenance: None,
        current: None,
        pause: None,
        is_ahead: false,
        noted: Instant::now(),
        rereading: ScrubState::Resting { until: Instant::now() + REREAD_REST.1 },
    };
    let (end, ended) = channel();
    std::thread::spawn(move || end.send((follower.follow(), follower.replica)).is_ok());
    let ended = loop {
        let is_stopping = stops.load(Ordering::SeqCst);
        match ended.recv_timeout(if is_stopping { STOP_WITHIN } else { ROUNDS_APART }) {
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
        archive.waiting.call(ArchiverWakeReason::Last);
    }
    let archived =
        writer.map_or(Ok(()), |writer| writer.join().expect("the writer does not panic"));
    if let Some((followed, mut replica)) = ended {
        archive.iter().for_each(|archive| archive.inform(&mut replica));
        followed.and(replica.keep_note().map_err(ReplicaError::from))?;
    }
    archived?;
    // The exit status says that the command was stopped, not that the replica is current.
    let signal = signal.load(Ordering::SeqCst) as i32;
    Ok(low_level::emulate_default_handler(signal).map_err(|why| refused(&why))?)
}

/// Catches SIGINT and SIGTERM. Returns cells for whether one has arrived, and which. A second signal kills the process.
fn catch_signals() -> std::io::Result<(Arc<AtomicBool>, Arc<AtomicUsize>)> {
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
    fn is_stopped(&self) -> bool {
        self.stops.load(Ordering::SeqCst)
    }

    fn follow(&mut self) -> Result<(), ReplicaError> {
        // The replica's data is archived even if the source never answers. If loading fails, the first round says so.
        if self.archive.is_some() && self.replica.load().is_ok() {
            self.offer();
        }
        while !self.is_stopped() {
            match self.round() {
                Err(ReplicaError::Source(SourceError::Lost(why))) => self.on_lost(&why),
                ended => ended?,
            }
            if self.noted.elapsed() >= NOTE_EVERY {
                self.archive.iter().for_each(|archive| archive.inform(&mut self.replica));
                self.replica.keep_note()?;
                self.noted = Instant::now();
            }
        }
        Ok(())
    }

    fn offer(&self) {
        if let Some(archive) = &self.archive {
            archive.offer(&self.replica, self.provenance.as_ref(), self.current);
        }
    }

    fn round(&mut self) -> Result<(), ReplicaError> {
        let current = UpToDateAt::now();
        let source = match &self.source {
            Some(source) => source.clone(),
            None => self.source.insert(reach(&self.args)?).clone(),
        };
        let round = self.replica.round(&source);
        if let Some(remark) = self.replica.take_remark() {
            errln!("packmaster replicate: {remark}");
        }
        let provenance = locked(&source).provenance();
        self.on_in_step(&round?, provenance, current);
        self.reread(&source)?;
        sleep(ROUNDS_APART.saturating_sub(current.at.elapsed()));
        if !self.is_stopped() && locked(&source).wait(POLL_AT_LEAST).is_err() {
            // The next attempt reports the reason.
            self.drop_source();
        }
        Ok(())
    }

    fn on_in_step(&mut self, report: &Report, provenance: Option<Provenance>, current: UpToDateAt) {
        // A source that was rolled back is behind the replica, so the replica is not known to be current.
        let was_ahead = std::mem::replace(&mut self.is_ahead, report.way == UpdateMethod::Ahead);
        if self.is_ahead {
            self.lag.lost();
            if !was_ahead {
                tell(&self.args, report, provenance.as_ref(), current.at.elapsed());
            }
            return;
        }
        self.lag.in_step(report, current.at);
        if let (Some(before), Some(now)) = (&self.provenance, &provenance)
            && before.node != now.node
        {
            let [before, now] = [&before.node, &now.node].map(|name| printable(name));
            errln!(
                "packmaster replicate: {before} provides no current copy; following {now} instead"
            );
        }
        // After the first round, appended transactions are not reported one by one.
        let is_news =
            !matches!(report.way, UpdateMethod::InStep | UpdateMethod::Appended) || was_ahead;
        if is_news || report.cut.is_some() || self.pause.is_some() || self.current.is_none() {
            tell(&self.args, report, provenance.as_ref(), current.at.elapsed());
        }
        let is_first = self.current.is_none();
        self.provenance = provenance;
        self.current = Some(current);
        self.pause = None;
        self.offer();
        if is_first && let Some(archive) = &self.archive {
            archive.waiting.call(ArchiverWakeReason::Soon);
        }
    }

    fn on_lost(&mut self, why: &str) {
        self.lag.lost();
        if self.pause.is_none() {
            errln!("packmaster replicate: {why}; retrying until the source answers");
        }
        // The round may have made some progress. If loading fails, the next round reports the error.
        if self.archive.is_some() && self.replica.load().is_ok() {
            self.offer();
        }
        if self.pause.is_none()
            && let Some(archive) = &self.archive
        {
            archive.waiting.call(ArchiverWakeReason::SourceLost);
        }
        self.drop_source();
        let retry = self.pause.unwrap_or(RETRY);
        self.pause = Some(retry.doubled());
        let until = Instant::now() + retry.pause;
        while !self.is_stopped() && Instant::now() < until {
            sleep(ROUNDS_APART);
        }
    }

    /// Drops the source, unless it is a cluster: that source reconnects by itself, and remembers the members.
    fn drop_source(&mut self) {
        if node(&self.args).is_none() {
            self.source = None;
        }
    }

    /// Continues the scrub: rereads as much of the replica as is due.
    fn reread(&mut self, source: &SharedSource) -> Result<(), ReplicaError> {
        let now = Instant::now();
        self.rereading = match self.rereading {
            ScrubState::Resting { until } if now < until && !self.replica.is_doubtful() => {
                return Ok(());
            }
            ScrubState::Resting { .. } => ScrubState::Reading { began: now, last_step: now },
            ScrubState::Reading { began, last_step } => {
                let budget = (now - last_step).min(POLL_AT_LEAST).as_secs_f64() * REREAD_RATE;
                if self.replica.reread(source, budget as u64 + 1)? {
                    let rest = (began.elapsed() * REREAD_REST.0).max(REREAD_REST.1);
                    ScrubState::Resting { until: now + rest }
                } else {
                    ScrubState::Reading { began, last_step: now }
                }
            }
        };
        Ok(())
    }
}
