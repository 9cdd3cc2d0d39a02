//! Computes SHA-1 in a separate thread, so that the caller can continue to read or write.

use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;

use packmaster_core::shelf::IncrementalSha1;
use packmaster_core::types::Chain;
use sha1::{Digest, Sha1};

/// Bytes are passed on in pieces of this length, and at most this many pieces wait.
const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS_MAX: usize = 16;

enum Command {
    Update(Vec<u8>),
    Hash(Sender<Chain>),
}

/// A SHA-1 hasher that works on its own thread. The thread ends when this is dropped.
pub struct HashBehind {
    pending_bytes: Vec<u8>,
    commands: SyncSender<Command>,
    reusable_buffers: Receiver<Vec<u8>>,
}

impl HashBehind {
    /// Starts the hashing thread. If no thread can be started, the hash is computed on the caller's thread.
    pub fn start() -> Box<dyn IncrementalSha1> {
        let (commands, to_do) = sync_channel(QUEUED_CHUNKS_MAX);
        let (done, reusable_buffers) = channel();
        let thread = thread::Builder::new().name("hash".to_owned());
        match thread.spawn(move || run_hash_thread(&to_do, &done)) {
            Ok(_) => Box::new(HashBehind { pending_bytes: Vec::new(), commands, reusable_buffers }),
            Err(_) => Box::new(Sha1::new()),
        }
    }

    fn send_pending_bytes(&mut self) {
        let mut next =
            self.reusable_buffers.try_recv().unwrap_or_else(|_| Vec::with_capacity(CHUNK_BYTES));
        next.clear();
        let full = std::mem::replace(&mut self.pending_bytes, next);
        self.commands.send(Command::Update(full)).expect("its thread ends after this");
    }
}

fn run_hash_thread(to_do: &Receiver<Command>, done: &Sender<Vec<u8>>) {
    let mut sha = Sha1::new();
    for task in to_do {
        match task {
            Command::Update(bytes) => {
                Digest::update(&mut sha, &bytes);
                // It is no error if the buffer is no longer needed.
                let _ = done.send(bytes);
            }
            Command::Hash(answer) => _ = answer.send(Chain(sha.clone().finalize().into())),
        }
    }
}

impl IncrementalSha1 for HashBehind {
    fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let len = bytes.len().min(CHUNK_BYTES - self.pending_bytes.len());
            let (now, later) = bytes.split_at(len);
            self.pending_bytes.extend_from_slice(now);
            bytes = later;
            if self.pending_bytes.len() == CHUNK_BYTES {
                self.send_pending_bytes();
            }
        }
    }

    fn hash(&mut self) -> Chain {
        self.send_pending_bytes();
        let (answer, answered) = channel();
        self.commands.send(Command::Hash(answer)).expect("its thread ends after this");
        answered.recv().expect("it answers")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_covers_all_bytes() {
        let bytes: Vec<u8> = (0..3 * CHUNK_BYTES + 12345).map(|at| (at * 7 % 251) as u8).collect();
        let mut behind = HashBehind::start();
        let mut at = 0;
        for len in [0, 1, 5000, CHUNK_BYTES, CHUNK_BYTES + 1, 100_000].into_iter().cycle() {
            let end = bytes.len().min(at + len);
            behind.update(&bytes[at..end]);
            at = end;
            if at == bytes.len() {
                break;
            }
            if len == 5000 {
                assert_eq!(behind.hash().0, Sha1::digest(&bytes[..at])[..]);
            }
        }
        assert_eq!(behind.hash().0, Sha1::digest(&bytes)[..]);
    }
}
