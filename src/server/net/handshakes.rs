//! Keeps a storm of TLS handshakes on the peer port from taking the processor that the core's thread needs.
//!
//! Handshakes beyond an ordinary number per second run on a thread of low priority. A member cannot be told from a
//! stranger before its handshake, so two rules keep members from starving on a busy machine: without a storm nothing
//! runs on that thread, and when it falls behind, further handshakes run at normal priority.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::runtime::threads::lower_thread_priority;
use crate::security::{HandshakeError, MaybeTlsStream, TransportSecurity};
use crate::system::lock;

/// Handshakes per second that run at normal priority: enough for all lanes of all members, twice.
const NORMAL_PRIORITY_PER_S_MAX: u32 = 64;
/// Handshakes that may wait for the thread. Far fewer than `strangers::SLOTS_PER_PORT`, so that they do not lose their
/// places meanwhile.
const LOW_PRIORITY_QUEUE_MAX: usize = 16;
/// Nice value: the thread gets a tenth of the processor time of one with normal priority.
const HANDSHAKE_THREAD_NICE: i32 = 10;

/// Decides whether a TLS handshake of one port runs at normal priority, or on the thread of low priority.
pub(crate) struct TlsHandshakeScheduler {
    /// When the present second began, and the number of handshakes since then, over all connections.
    count_in_current_second: Mutex<(Instant, u32)>,
    low_priority_queue_slots: Arc<Semaphore>,
}

impl Default for TlsHandshakeScheduler {
    fn default() -> TlsHandshakeScheduler {
        TlsHandshakeScheduler {
            count_in_current_second: Mutex::new((Instant::now(), 0)),
            low_priority_queue_slots: Arc::new(Semaphore::new(LOW_PRIORITY_QUEUE_MAX)),
        }
    }
}

impl TlsHandshakeScheduler {
    /// Calls [`TransportSecurity::accept`]. Dropping the future ends the handshake.
    pub async fn accept(
        &self,
        guard: TransportSecurity,
        stream: TcpStream,
    ) -> Result<MaybeTlsStream, HandshakeError> {
        if matches!(guard, TransportSecurity::Plain) {
            return guard.accept(stream).await;
        }
        // Silent connections cost nothing, and do not count.
        stream.readable().await?;
        self.run_at_due_priority(Instant::now(), async move { guard.accept(stream).await }).await?
    }

    async fn run_at_due_priority<T: Send + 'static>(
        &self,
        now: Instant,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        if self.count_handshake(now) > NORMAL_PRIORITY_PER_S_MAX
            && let Some(runtime) = low_priority_runtime()
            && let Ok(waiting) = self.low_priority_queue_slots.clone().try_acquire_owned()
        {
            let mut task = JoinSet::new();
            let work = async move {
                drop(waiting);
                work.await
            };
            task.spawn_on(work, runtime.handle());
            return Ok(task.join_next().await.expect("a task was spawned")?);
        }
        Ok(work.await)
    }

    fn count_handshake(&self, now: Instant) -> u32 {
        let mut second = lock(&self.count_in_current_second);
        if now.duration_since(second.0) >= Duration::from_secs(1) {
            *second = (now, 0);
        }
        second.1 += 1;
        second.1
    }
}

/// The low-priority runtime, started by the first storm. Sockets stay registered with the runtime that accepted them.
fn low_priority_runtime() -> Option<&'static Runtime> {
    static RUNTIME: OnceLock<Option<Runtime>> = OnceLock::new();
    let start = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("handshakes");
        builder.on_thread_start(|| _ = lower_thread_priority(HANDSHAKE_THREAD_NICE));
        builder.build().ok()
    };
    RUNTIME.get_or_init(start).as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_storm_has_low_priority_and_only_while_the_thread_keeps_up() {
        let (now, handshakes) = (Instant::now(), TlsHandshakeScheduler::default());
        let is_aside = async |now| {
            let work = async { std::thread::current().name() == Some("handshakes") };
            handshakes.run_at_due_priority(now, work).await.unwrap()
        };
        for _ in 0..NORMAL_PRIORITY_PER_S_MAX {
            assert!(!is_aside(now).await);
        }
        assert!(is_aside(now).await);
        let nice = handshakes
            .run_at_due_priority(now, async { rustix::process::getpriority_process(None) });
        assert!(nice.await.unwrap().unwrap() >= HANDSHAKE_THREAD_NICE);
        let backlog = handshakes
            .low_priority_queue_slots
            .try_acquire_many(LOW_PRIORITY_QUEUE_MAX as u32)
            .unwrap();
        assert!(!is_aside(now).await);
        drop(backlog);
        assert!(!is_aside(Instant::now() + Duration::from_secs(1)).await);
    }
}
