//! Frees large files and large values on threads of their own, so that commits do not wait for that.
//!
//! When the last name and the last handle of a file are gone, the kernel frees all its cached pages in one go. That
//! takes about 0.2 s for each GiB, and some kernels let no other thread have the processor meanwhile. So the pages are
//! dropped piece by piece before the file is closed. The file is not shortened, because a backup may still be reading
//! it.

use std::fs::File;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise};

use crate::bound_fs::BoundPath;

const EVICTION_CHUNK_BYTES: u64 = 4 << 20;
/// After each piece, the thread sleeps this many times as long as the piece took.
const SLEEP_TO_WORK_RATIO: u32 = 3;
/// The longest sleep. A piece that took long has waited for a processor, and the space should be free soon.
const SLEEP_MAX: Duration = Duration::from_millis(3);

/// Drops a value on another thread. The thread has normal priority, since others wait for its allocator locks.
pub(crate) fn drop_in_background(large: Box<dyn Send>) {
    spawn_release_thread(move || drop(large));
}

/// Closes a file that was removed from `dir`.
pub(super) fn close_in_background(file: Arc<File>, dir: Option<BoundPath>) {
    spawn_release_thread(move || {
        let len = file.metadata().map_or(0, |meta| meta.len());
        evict_from_page_cache(&file);
        drop(file);
        // If this fails, the space shows later.
        let _ = dir.map(|dir| super::free_space::count_removed_file(&dir, len));
    });
}

fn spawn_release_thread(work: impl FnOnce() + Send + 'static) {
    // If no thread can be started, `work` is dropped here, with all that it owns.
    let _ = Builder::new().name("release".into()).spawn(work);
}

fn evict_from_page_cache(file: &File) {
    let len = file.metadata().map_or(0, |meta| meta.len());
    for at in (0..len).step_by(EVICTION_CHUNK_BYTES as usize) {
        let began = Instant::now();
        // Only a hint: the pages that stay are freed when the file is closed.
        let _ = fadvise(file, at, NonZeroU64::new(EVICTION_CHUNK_BYTES), Advice::DontNeed);
        sleep((began.elapsed() * SLEEP_TO_WORK_RATIO).min(SLEEP_MAX));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;
    use std::sync::mpsc::{Sender, channel};
    use std::thread::{self, ThreadId};

    use super::*;

    #[test]
    fn a_value_is_dropped_on_another_thread() {
        struct Tells(Sender<ThreadId>);
        impl Drop for Tells {
            fn drop(&mut self) {
                self.0.send(thread::current().id()).unwrap();
            }
        }
        let (tell, told) = channel();
        drop_in_background(Box::new(Tells(tell)));
        assert_ne!(told.recv().unwrap(), thread::current().id());
    }

    #[test]
    fn another_reader_of_a_removed_file_keeps_all_bytes() {
        let content: Vec<u8> = (0..EVICTION_CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();
        evict_from_page_cache(&file);
        let mut read = vec![0; content.len()];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read == content);
    }
}
