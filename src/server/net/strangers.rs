//! Limits connections that are not from known members or Durus clients: tools on the peer port, readers of HTTP
//! pages, and unfinished handshakes.
//!
//! The number of places is limited, but a new connection always gets one: the oldest is closed for it. So any number of
//! silent connections can block neither a member nor an administrator, and they never use up the file descriptors that
//! data and members need.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::oneshot;

pub const SLOTS_PER_PORT: usize = 128;

/// The share of `SLOTS_PER_PORT` (connections of tools, HTTP readers and unfinished handshakes) that each port may use,
/// in thousandths. It is process-wide, like the limit for open files.
static USABLE_SLOTS_PERMILLE: AtomicUsize = AtomicUsize::new(1000);

/// Gives all ports fewer places, because the process may not open enough files.
pub(crate) fn reduce_slots_per_port(permille: usize) {
    USABLE_SLOTS_PERMILLE.store(permille, Ordering::Relaxed);
}

/// Resolves when a newer connection needs the place. Dropping it frees the place.
pub type Place = oneshot::Receiver<()>;

/// The connection slots of one port that are in use, oldest first.
pub struct UnknownConnectionSlots {
    eviction_senders: VecDeque<oneshot::Sender<()>>,
    slots_max: usize,
}

impl Default for UnknownConnectionSlots {
    fn default() -> UnknownConnectionSlots {
        UnknownConnectionSlots::new(SLOTS_PER_PORT)
    }
}

impl UnknownConnectionSlots {
    pub fn new(slots_max: usize) -> UnknownConnectionSlots {
        UnknownConnectionSlots { eviction_senders: VecDeque::new(), slots_max }
    }

    /// A place for a new connection, and whether an old one must close for it.
    pub async fn acquire_evicting_oldest(&mut self) -> (Place, bool) {
        self.eviction_senders.retain(|held| !held.is_closed());
        let full = self.eviction_senders.len()
            >= (self.slots_max * USABLE_SLOTS_PERMILLE.load(Ordering::Relaxed) / 1000).max(1);
        if full && let Some(oldest) = self.eviction_senders.pop_front() {
            // Fails only if that connection has just closed.
            let _ = oldest.send(());
            // Let that connection's task close it. Otherwise a port with a long queue would accept many more before
            // then.
            tokio::task::yield_now().await;
        }
        let (wanted, place) = oneshot::channel();
        self.eviction_senders.push_back(wanted);
        (place, full)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn the_oldest_connection_closes_when_all_places_are_taken() {
        let mut places = UnknownConnectionSlots::default();
        let mut held: Vec<Place> = Vec::new();
        for _ in 0..SLOTS_PER_PORT {
            held.push(places.acquire_evicting_oldest().await.0);
        }
        assert!(held.iter_mut().all(|place| place.try_recv().is_err()));
        // A closed connection frees its place.
        drop(held.remove(5));
        let (new, full) = places.acquire_evicting_oldest().await;
        assert!(!full);
        held.push(new);
        assert_eq!(held[0].try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert!(places.acquire_evicting_oldest().await.1);
        assert_eq!(held[0].try_recv(), Ok(()));
        assert_eq!(held[1].try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[tokio::test]
    async fn a_burst_of_connections_does_not_outrun_the_closing_of_old_ones() {
        let (mut places, open) = (UnknownConnectionSlots::default(), Arc::new(()));
        let accepting = tokio::spawn(async move {
            for _ in 0..4 * SLOTS_PER_PORT {
                let (connection, (place, _)) =
                    (open.clone(), places.acquire_evicting_oldest().await);
                tokio::spawn(async move {
                    _ = place.await;
                    drop(connection);
                });
                let count = Arc::strong_count(&open) - 1;
                assert!(count <= SLOTS_PER_PORT + 1, "{count} connections are open");
            }
        });
        accepting.await.expect("the limit holds");
    }
}
