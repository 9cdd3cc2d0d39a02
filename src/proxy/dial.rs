//! Keeps a link to a node for as long as the proxy runs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use slog::{Logger, info, warn};
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::admin::shell::printable;
use crate::node::frame::{self, ADMIN_BYTES_MAX, FrameError, FrameReader};
use crate::node::listener::HELLO_WITHIN;
use crate::node::proxy_link::ProxyLinks;
use crate::node::route::{Failure, Route};
use crate::node::sockets::tune;
use crate::node::versions;
use crate::proto::control::{Hello, Lane};
use crate::security::{Guard, Role, Socket, explain};

/// The pause between two attempts doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
const NO_NODE: &str = "no node answers here: check that this is a peer address, as for ctl, and that listen.allow.peer has this host";

pub struct Dialer {
    guard: Guard,
    cluster: String,
    /// Why there is no link, by address.
    errors: Mutex<HashMap<String, String>>,
    log: Logger,
}

impl Dialer {
    pub fn new(guard: Guard, cluster: String, log: Logger) -> Arc<Dialer> {
        Arc::new(Dialer { guard, cluster, errors: Mutex::default(), log })
    }

    pub fn errors(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.errors.lock().expect("a thread panicked while it held the errors")
    }

    /// None without TLS.
    pub fn certificate_days_left(&self) -> Option<i64> {
        let Guard::Tls { keys, .. } = &self.guard else { return None };
        Some(keys.get().days_left())
    }

    pub async fn keep_link(self: Arc<Self>, address: String, links: ProxyLinks) {
        let (route, mut pause) = (Route::new(&address), PAUSES.0);
        loop {
            let began = Instant::now();
            let why = match self.connect(&route).await {
                Ok((mut frames, _)) => {
                    route.is_right();
                    self.errors().remove(&address);
                    info!(self.log, "connected to a node"; "address" => &address);
                    let shown = frames.stream().peer_certificate();
                    tokio::select! {
                        why = links.converse(frames, &address) => why,
                        why = self.guard.until_refused(&shown, true) => why,
                    }
                }
                Err(why) => {
                    route.is_mute();
                    why
                }
            };
            if self.errors().insert(address.clone(), why.clone()).is_none_or(|before| before != why)
            {
                warn!(self.log, "no connection to a node"; "address" => &address, "why" => why);
            }
            pause = if began.elapsed() > PAUSES.1 { PAUSES.0 } else { (2 * pause).min(PAUSES.1) };
            sleep(pause).await;
        }
    }

    /// Fails unless one of these nodes accepts this proxy, and belongs to the cluster with this origin, in hexadecimal.
    pub async fn reach_any(
        self: Arc<Self>,
        addresses: &[String],
        origin: &str,
    ) -> Result<(), String> {
        let mut attempts = JoinSet::from_iter(addresses.iter().map(|address| {
            let (dialer, address) = (self.clone(), address.clone());
            async move { (dialer.connect(&Route::new(&address)).await, address) }
        }));
        let mut reasons = Vec::new();
        while let Some(Ok((outcome, address))) = attempts.join_next().await {
            reasons.push(match outcome {
                Ok((_, hello)) if origin.is_empty() || format!("{:x}", hello.origin) == origin => {
                    return Ok(());
                }
                Ok(_) => format!("{address} is in another cluster, which needs a restart"),
                Err(why) => format!("{address}: {why}"),
            });
        }
        Err(reasons.join("; "))
    }

    async fn connect(&self, route: &Route) -> Result<(FrameReader<Socket>, Hello), String> {
        timeout(HELLO_WITHIN, self.open(route)).await.unwrap_or_else(|_| Err("no answer".into()))
    }

    async fn open(&self, route: &Route) -> Result<(FrameReader<Socket>, Hello), String> {
        let stream = route.connect().await.map_err(|failure| match failure {
            Failure::Refused => "connection refused".to_owned(),
            Failure::Reset(why)
            | Failure::TurnedAway(why)
            | Failure::Unusable(why)
            | Failure::Other(why) => why,
        })?;
        tune(&stream).map_err(|error| error.to_string())?;
        let socket = self.guard.connect(stream).await.map_err(|error| error.to_string())?;
        let shown = socket.identity().map_err(|error| error.to_string())?;
        if let Some(it) = shown.filter(|it| it.role != Role::Node || it.cluster != self.cluster) {
            return Err(format!(
                "its certificate is that of {it}, not of a node of cluster {}",
                self.cluster
            ));
        }
        let mut frames = FrameReader::new(socket);
        match self.greet(&mut frames).await {
            Ok(Some(it)) if let Err(why) = versions::negotiate(&it) => Err(format!("it {why}")),
            Ok(Some(it)) if it.needs_tls => Err("it requires TLS: make a certificate with `packmaster cert proxy NAME`, and name its \
                directory with --tls".into()),
            Ok(Some(it)) if !it.refused.is_empty() => Err(format!("it refuses this proxy: {}", printable(&it.refused))),
            Ok(Some(it)) if !it.proxy => Err("its version knows no proxies: upgrade all nodes first".into()),
            Ok(Some(it)) => Ok((frames, it)),
            Err(FrameError::Io(error)) => Err(explain(&error).unwrap_or_else(|| NO_NODE.into())),
            Ok(None) | Err(_) => Err(NO_NODE.into()),
        }
    }

    async fn greet(&self, frames: &mut FrameReader<Socket>) -> Result<Option<Hello>, FrameError> {
        let (cluster, lane, mut out) =
            (self.cluster.clone(), Lane::Requests.into(), BytesMut::new());
        frame::encode(&Hello { cluster, lane, proxy: true, ..versions::hello() }, &mut out);
        frames.stream().write_all(&out).await?;
        frames.stream().flush().await?;
        frames.next(ADMIN_BYTES_MAX).await?.map(|frame| frame::decode("hello", frame)).transpose()
    }
}
