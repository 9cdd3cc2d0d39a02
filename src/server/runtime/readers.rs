//! Threads that read objects for clients from the disk, with lower priority than commits.
//!
//! A commit waits for one sync of the data disk, but a load of many cold objects for hundreds of reads. If both use the
//! same disk and processors, unlimited reads leave only a quarter of the commits (the bench `cold`). So while commits
//! are being synced, a read waits for the end of the present sync, and only one read runs at a time. Without commits
//! the reads are almost unlimited.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::Builder;
use std::time::{Duration, Instant};

use packmaster_core::node::io::Input;
use packmaster_core::shelf::UncachedReadRequest;
use packmaster_core::types::ConnId;

use super::reactor::InputSender;
use super::threads::lower_thread_priority;
use crate::system::lock;

const READER_THREADS: usize = 2;
/// Nice value: such a thread gets a tenth of the processor time of one with normal priority.
const READER_THREAD_NICE: i32 = 10;
/// Number of concurrent reads for all readers together: during commits, and without commits.
const PARALLEL_READS_DURING_SYNCS: usize = 1;
const PARALLEL_READS_WHEN_QUIET: usize = 32;
/// The disk counts as quiet once the last sync ended this long ago.
const QUIET_AFTER_LAST_SYNC: Duration = Duration::from_millis(20);
/// How long a read waits for a sync at most, so that a slow disk does not block readers forever.
const WAIT_FOR_SYNC_MAX: Duration = Duration::from_millis(5);
/// How often a reader checks whether the sync has ended. So the disk's thread need not wake anyone, and a reader
/// without a processor cannot delay it.
const SYNC_POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The state of the data disk's syncs, which its thread shares with the readers.
pub(crate) struct DiskSyncActivity {
    created_at: Instant,
    is_syncing: AtomicBool,
    /// When the last sync ended, in microseconds since `created_at`; 0: there was none.
    ended_us: AtomicU64,
    /// Held by the one reader that may work during commits.
    single_reader_lock: Mutex<()>,
}

impl Default for DiskSyncActivity {
    fn default() -> DiskSyncActivity {
        DiskSyncActivity {
            created_at: Instant::now(),
            is_syncing: AtomicBool::new(false),
            ended_us: AtomicU64::new(0),
            single_reader_lock: Mutex::default(),
        }
    }
}

impl DiskSyncActivity {
    pub(crate) fn on_sync_started(&self) {
        self.is_syncing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn on_sync_ended(&self) {
        self.ended_us.store(self.created_at.elapsed().as_micros() as u64, Ordering::Relaxed);
        self.is_syncing.store(false, Ordering::Relaxed);
    }

    fn is_quiet(&self) -> bool {
        let ended_us = self.ended_us.load(Ordering::Relaxed);
        let since_us = (self.created_at.elapsed().as_micros() as u64).saturating_sub(ended_us);
        let is_over = ended_us == 0 || u128::from(since_us) > QUIET_AFTER_LAST_SYNC.as_micros();
        is_over && !self.is_syncing.load(Ordering::Relaxed)
    }

    /// During commits, takes the lock that lets only one reader work. None if the disk is quiet.
    fn lock_reader_unless_quiet(&self) -> Option<MutexGuard<'_, ()>> {
        (!self.is_quiet()).then(|| lock(&self.single_reader_lock))
    }

    /// Waits until a read may begin. Returns how many reads may run at the same time.
    fn wait_for_read_slots(&self) -> usize {
        let began = Instant::now();
        while self.is_syncing.load(Ordering::Relaxed) && began.elapsed() < WAIT_FOR_SYNC_MAX {
            std::thread::sleep(SYNC_POLL_INTERVAL);
        }
        if self.is_quiet() { PARALLEL_READS_WHEN_QUIET } else { PARALLEL_READS_DURING_SYNCS }
    }
}

/// The queue of the reading threads. They end when it is dropped.
pub type Readers = Sender<(ConnId, UncachedReadRequest)>;

pub fn start_reader_threads(
    to_core: &InputSender,
    syncs: &Arc<DiskSyncActivity>,
) -> io::Result<Readers> {
    let (queue, queued) = mpsc::channel::<(ConnId, UncachedReadRequest)>();
    let queued = Arc::new(Mutex::new(queued));
    let busy = Arc::new(AtomicUsize::new(0));
    for number in 1..=READER_THREADS {
        let queued = queued.clone();
        let to_core = to_core.clone();
        let busy = busy.clone();
        let syncs = syncs.clone();
        let next = move || queued.lock().expect("nobody panics while it holds this").recv().ok();
        Builder::new().name(format!("reader-{number}")).spawn(move || {
            // If lowering the priority is not allowed, the first job logs that.
            let _ = lower_thread_priority(READER_THREAD_NICE);
            while let Some((conn, read)) = next() {
                let _turn = syncs.lock_reader_unless_quiet();
                busy.fetch_add(1, Ordering::Relaxed);
                let share = || syncs.wait_for_read_slots() / busy.load(Ordering::Relaxed).max(1);
                to_core.put(Input::Prefetched { conn, read: read.run(share) });
                busy.fetch_sub(1, Ordering::Relaxed);
            }
        })?;
    }
    Ok(queue)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_for_the_end_of_a_sync_but_not_forever() {
        let syncs = Arc::new(DiskSyncActivity::default());
        assert_eq!(syncs.wait_for_read_slots(), PARALLEL_READS_WHEN_QUIET);
        syncs.on_sync_started();
        let began = Instant::now();
        assert_eq!(syncs.wait_for_read_slots(), PARALLEL_READS_DURING_SYNCS);
        assert!(began.elapsed() >= WAIT_FOR_SYNC_MAX, "it has waited for {:?}", began.elapsed());
        let ending = Instant::now();
        syncs.on_sync_ended();
        // If this thread stalls here, the disk is rightly taken for quiet.
        let is_limited = syncs.wait_for_read_slots() == PARALLEL_READS_DURING_SYNCS;
        assert!(
            is_limited || ending.elapsed() >= QUIET_AFTER_LAST_SYNC,
            "the next commit comes in a moment"
        );
        std::thread::sleep(2 * QUIET_AFTER_LAST_SYNC);
        assert_eq!(syncs.wait_for_read_slots(), PARALLEL_READS_WHEN_QUIET);
    }

    #[test]
    fn readers_take_turns_only_beside_commits() {
        let syncs = DiskSyncActivity::default();
        assert!(syncs.lock_reader_unless_quiet().is_none());
        syncs.on_sync_started();
        let turn = syncs.lock_reader_unless_quiet();
        assert!(syncs.single_reader_lock.try_lock().is_err());
        drop(turn);
        assert!(syncs.single_reader_lock.try_lock().is_ok());
    }
}
