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

use crate::runtime::threads::stand_back;
use crate::security::{HandshakeError, MaybeTlsStream, TransportSecurity};
use crate::system::lock;

/// Handshakes per second that run at normal priority: enough for all lanes of all members, twice.
const ORDINARY_PER_S: u32 = 64;
/// Handshakes that may wait for the thread. Far fewer than `strangers::SLOTS_PER_PORT`, so that they do not lose their
/// places meanwhile.
const WAITING_MAX: usize = 16;
/// Nice value: the thread gets a tenth of the processor time of one with normal priority.
const NICE: i32 = 10;

/// Decides whether a TLS handshake of one port runs at normal priority, or on the thread of low priority.
pub struct TlsHandshakeScheduler {
    /// When the present second began, and the number of handshakes since then, over all connections.
    second: Mutex<(Instant, u32)>,
    waiting: Arc<Semaphore>,
}

impl Default for TlsHandshakeScheduler {
    fn default() -> TlsHandshakeScheduler {
        TlsHandshakeScheduler {
            second: Mutex::new((Instant::now(), 0)),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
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
        self.run(Instant::now(), async move { guard.accept(stream).await }).await?
    }

    async fn run<T: Send + 'static>(
        &self,
        now: Instant,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        if self.count(now) > ORDINARY_PER_S
            && let Some(runtime) = low_priority()
            && let Ok(waiting) = self.waiting.clone().try_acquire_owned()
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

    fn count(&self, now: Instant) -> u32 {
        let mut second = lock(&self.second);
        if now.duration_since(second.0) >= Duration::from_secs(1) {
            *second = (now, 0);
        }
        second.1 += 1;
        second.1
    }
}

/// The low-priority runtime, started by the first storm. Sockets stay registered with the runtime that accepted them.
fn low_priority() -> Option<&'static Runtime> {
    static RUNTIME: OnceLock<Option<Runtime>> = OnceLock::new();
    let start = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("handshakes");
        builder.on_thread_start(|| _ = stand_back(NICE));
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
            handshakes.run(now, work).await.unwrap()
        };
        for _ in 0..ORDINARY_PER_S {
            assert!(!is_aside(now).await);
        }
        assert!(is_aside(now).await);
        let nice = handshakes.run(now, async { rustix::process::getpriority_process(None) });
        assert!(nice.await.unwrap().unwrap() >= NICE);
        let backlog = handshakes.waiting.try_acquire_many(WAITING_MAX as u32).unwrap();
        assert!(!is_aside(now).await);
        drop(backlog);
        assert!(!is_aside(Instant::now() + Duration::from_secs(1)).await);
    }
}
