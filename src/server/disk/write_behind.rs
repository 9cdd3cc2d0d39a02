//! Writes a file on a separate thread, so that the caller can continue.
//!
//! It is meant for long work on an otherwise idle machine. Written bytes are sent to the disk at once
//! (`start_writing`), so that the final `sync` has little to do. Reads wait for earlier writes, and so return the
//! written bytes. After the first failed write or sync, nothing more is written: the next call returns this error, and
//! all later calls fail, too.
//!
//! As with other files, nothing is durable before `sync` returns.

use std::io;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use packmaster_core::storage::{DiskError, DiskFile, DiskVerb};

use crate::system::disk_error;

/// Number of writes that may wait in addition to the one in progress.
const QUEUED_WRITES_MAX: usize = 1;
/// A file whose writes are executed by another thread.
pub(super) struct BackgroundWrittenFile {
    file: Arc<dyn DiskFile>,
    /// Locked so that tasks from several threads keep their order.
    writer: Mutex<WriterThreadHandle>,
}

struct WriterThreadHandle {
    file_name: String,
    /// The queue of the writing thread; None after an error, or when the file is dropped.
    command_sender: Option<SyncSender<Command>>,
    /// The writing thread; None after its error was returned.
    thread: Option<JoinHandle<Result<(), DiskError>>>,
    reusable_buffers: Receiver<Vec<u8>>,
    has_pending_writes: bool,
}

enum Command {
    Write(u64, Vec<u8>),
    /// Answer when all earlier tasks are done.
    Flush(Sender<()>),
    /// Answer when all earlier writes are durable.
    Sync(Sender<()>),
}

impl BackgroundWrittenFile {
    pub fn new(file: Arc<dyn DiskFile>) -> Result<BackgroundWrittenFile, DiskError> {
        let (tasks, received) = sync_channel(QUEUED_WRITES_MAX);
        let (freed, reusable_buffers) = channel();
        let written = file.clone();
        let thread = std::thread::Builder::new()
            .name("behind".to_owned())
            .spawn(move || run_writer_thread(&*written, received, freed))
            .map_err(|source| disk_error("write", file.name(), source))?;
        let file_name = file.name().to_owned();
        let writer = WriterThreadHandle {
            file_name,
            command_sender: Some(tasks),
            thread: Some(thread),
            reusable_buffers,
            has_pending_writes: false,
        };
        Ok(BackgroundWrittenFile { file, writer: Mutex::new(writer) })
    }

    fn lock_writer(&self) -> MutexGuard<'_, WriterThreadHandle> {
        self.writer.lock().expect("a thread panicked while it sent a task")
    }

    fn wait_for_pending_writes(&self, verb: impl Into<DiskVerb> + Copy) -> Result<(), DiskError> {
        let mut writer = self.lock_writer();
        if writer.has_pending_writes {
            writer.send_command_and_wait(verb, Command::Flush)?;
            writer.has_pending_writes = false;
        }
        Ok(())
    }
}

impl WriterThreadHandle {
    fn send_command(
        &mut self,
        verb: impl Into<DiskVerb> + Copy,
        task: Command,
    ) -> Result<(), DiskError> {
        match self.command_sender.as_ref().map(|tasks| tasks.send(task)) {
            Some(Ok(())) => Ok(()),
            _ => Err(self.join_and_take_error(verb)),
        }
    }

    fn send_command_and_wait(
        &mut self,
        verb: impl Into<DiskVerb> + Copy,
        task: impl FnOnce(Sender<()>) -> Command,
    ) -> Result<(), DiskError> {
        let (answer, answered) = channel();
        self.send_command(verb, task(answer))?;
        answered.recv().map_err(|_| self.join_and_take_error(verb))
    }

    /// The error that has ended the thread.
    fn join_and_take_error(&mut self, verb: impl Into<DiskVerb> + Copy) -> DiskError {
        self.command_sender = None;
        // Later reads must come here again, to get an error.
        self.has_pending_writes = true;
        if let Some(thread) = self.thread.take()
            && let Err(error) = thread.join().expect("a write panicked")
        {
            return error;
        }
        disk_error(verb, &self.file_name, io::Error::other("an earlier write of this file failed"))
    }
}

/// Executes tasks until there are no more, or until an error.
fn run_writer_thread(
    file: &dyn DiskFile,
    tasks: Receiver<Command>,
    freed: Sender<Vec<u8>>,
) -> Result<(), DiskError> {
    for task in tasks {
        // The receiver of an answer or a buffer may be gone; that does not matter.
        match task {
            Command::Write(offset, bytes) => {
                file.write_at(offset, &bytes)?;
                file.start_writing(offset, bytes.len() as u64);
                let _ = freed.send(bytes);
            }
            Command::Flush(answer) => _ = answer.send(()),
            Command::Sync(answer) => {
                file.sync()?;
                let _ = answer.send(());
            }
        }
    }
    Ok(())
}

impl DiskFile for BackgroundWrittenFile {
    fn name(&self) -> &str {
        self.file.name()
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.file.is_named(name)
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.file.lead_to(name)
    }

    fn len(&self) -> Result<u64, DiskError> {
        self.wait_for_pending_writes("measure")?;
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.wait_for_pending_writes("read")?;
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let mut writer = self.lock_writer();
        let mut bytes = writer.reusable_buffers.try_recv().unwrap_or_default();
        bytes.clear();
        bytes.extend_from_slice(data);
        writer.has_pending_writes = true;
        writer.send_command("write", Command::Write(offset, bytes))
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.wait_for_pending_writes("truncate")?;
        self.file.truncate(len)
    }

    fn sync(&self) -> Result<(), DiskError> {
        let mut writer = self.lock_writer();
        writer.send_command_and_wait(DiskVerb::SyncFile, Command::Sync)?;
        writer.has_pending_writes = false;
        Ok(())
    }
}

impl Drop for BackgroundWrittenFile {
    /// Waits for the thread to end. Errors are ignored: a caller that needs the data has called `sync`.
    fn drop(&mut self) {
        let writer = self.writer.get_mut().unwrap_or_else(|poisoned| poisoned.into_inner());
        writer.command_sender = None;
        let _ = writer.thread.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use packmaster_core::storage::Disk;
    use packmaster_core::storage::layer::FileLayer;
    use packmaster_core::storage::mem::MemDisk;

    use super::*;

    /// A slow file that records its calls. One of them fails.
    struct Slow {
        file: Arc<dyn DiskFile>,
        done: Mutex<Vec<&'static str>>,
        fails_at: usize,
    }

    impl Slow {
        fn note(&self, what: &'static str) -> Result<(), DiskError> {
            std::thread::sleep(Duration::from_millis(1));
            let mut done = self.done.lock().unwrap();
            done.push(what);
            if done.len() == self.fails_at {
                Err(disk_error(what, self.name(), io::Error::other("no room")))
            } else {
                Ok(())
            }
        }
    }

    impl FileLayer for Slow {
        fn file(&self) -> &dyn DiskFile {
            &*self.file
        }

        fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
            self.note("write")?;
            self.file.write_at(offset, data)
        }

        fn on_start_writing(&self, _: u64, _: u64) {
            self.done.lock().unwrap().push("start");
        }

        fn on_sync(&self) -> Result<(), DiskError> {
            self.note("sync")
        }
    }

    fn slow(fails_at: usize) -> (Arc<Slow>, BackgroundWrittenFile) {
        let file = MemDisk::new().create("slow").unwrap();
        let slow = Arc::new(Slow { file, done: Mutex::default(), fails_at });
        (slow.clone(), BackgroundWrittenFile::new(slow).unwrap())
    }

    #[test]
    fn reads_return_the_written_bytes() {
        let (_, file) = slow(0);
        let mut model = Vec::new();
        for n in 0..100_usize {
            // Mostly appends, and sometimes a write near the beginning.
            let (at, len) = if n % 7 == 6 { (n, 2) } else { (model.len(), 5 + n % 3) };
            let bytes = vec![n as u8; len];
            file.write_at(at as u64, &bytes).unwrap();
            model.resize(model.len().max(at + len), 0);
            model[at..at + len].copy_from_slice(&bytes);
            if n % 10 == 3 {
                let mut read = vec![0; model.len()];
                file.read_at(0, &mut read).unwrap();
                assert_eq!(read, model);
            }
            if n % 10 == 7 {
                assert_eq!(file.len().unwrap(), model.len() as u64);
            }
            if n % 10 == 9 {
                model.truncate(model.len() - 1);
                file.truncate(model.len() as u64).unwrap();
            }
        }
        assert_matches!(file.read_at(1 << 20, &mut [0]), Err(DiskError::Short { .. }));
    }

    #[test]
    fn writes_are_sent_to_the_disk_at_once_and_synced_on_request() {
        let (slow, file) = slow(0);
        file.write_at(0, b"one").unwrap();
        file.write_at(3, b"two").unwrap();
        file.read_at(0, &mut [0]).unwrap();
        file.sync().unwrap();
        assert_eq!(*slow.done.lock().unwrap(), ["write", "start", "write", "start", "sync"]);
        file.write_at(0, b"x").unwrap();
        drop(file);
        assert_eq!(slow.done.lock().unwrap().last(), Some(&"start"), "pending writes are done");
        assert_eq!(Arc::strong_count(&slow), 1, "its thread has ended");
    }

    #[test]
    fn after_an_error_all_later_calls_fail() {
        // The second write fails, or the sync after three writes.
        for (fails_at, verb) in [(3, "write"), (7, "sync")] {
            let (slow, file) = slow(fails_at);
            let mut results: Vec<_> = (0..3).map(|nth| file.write_at(nth, b"piece")).collect();
            results.push(file.sync());
            assert!(results.last().unwrap().is_err(), "failed at {fails_at}");
            let first = results.into_iter().find_map(Result::err).unwrap();
            assert_eq!(first.to_string(), format!("{verb} slow: no room"));
            for later in
                [file.sync(), file.write_at(0, b"x"), file.read_at(0, &mut [0]), file.truncate(0)]
            {
                assert!(later.unwrap_err().to_string().contains("earlier"));
            }
            assert_eq!(slow.done.lock().unwrap().len(), fails_at);
        }
    }
}
