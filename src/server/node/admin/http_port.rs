//! The connections of the HTTP port: who may connect, TLS, and who is an administrator. `telemetry::access` decides
//! what each reader gets.
//!
//! Load balancers may keep their connections open, but a connection is closed after two minutes without an answer.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use futures_util::future::BoxFuture;
use slog::{Logger, debug, warn};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep};

use crate::config::HttpAccessRules;
use crate::net::admission::{IpAllowlistFilter, PortKind};
use crate::net::strangers::{SLOTS_PER_PORT, UnknownConnectionSlots};
use crate::net::{ACCEPT_PAUSE, ServeError, bind, tls_port};
use crate::security::{AcceptedCallerKind, MaybeTlsStream, PortTls};
use crate::telemetry::access::{self, HttpClientPrivilege};

/// Time limit for an HTTP connection without an answer. Longer than the interval of any monitoring.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The HTTP port, which accepts connections according to `UnknownConnectionSlots`.
pub(crate) struct HttpPort {
    listener: TcpListener,
    connection_slots: UnknownConnectionSlots,
    access_rules: HttpAccessRules,
    tls: Option<Arc<PortTls>>,
    pending_tls_handshakes: JoinSet<Option<(HttpStream, SocketAddr)>>,
    ip_allowlist: Arc<IpAllowlistFilter>,
    log: Logger,
}

impl HttpPort {
    pub async fn bind(
        address: &str,
        rules: &HttpAccessRules,
        cluster: &str,
        ip_allowlist: Arc<IpAllowlistFilter>,
        log: &Logger,
    ) -> Result<HttpPort, ServeError> {
        let callers = AcceptedCallerKind::Administrators;
        Ok(HttpPort {
            listener: bind::bind_tcp("listen.http", address).await?,
            connection_slots: UnknownConnectionSlots::default(),
            tls: tls_port::load_and_watch_tls_files(rules.tls.as_ref(), callers, cluster, log)?,
            access_rules: rules.clone(),
            pending_tls_handshakes: JoinSet::new(),
            ip_allowlist,
            log: log.clone(),
        })
    }

    /// Serves until `stop`, and then completes the requests that have begun.
    pub async fn serve(
        self,
        pages: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let pages = access::with_access_check(pages, &self.access_rules.open);
        axum::serve(self, pages.into_make_service_with_connect_info::<HttpClientPrivilege>())
            .with_graceful_shutdown(stop)
            .await
    }

    /// Sets up an accepted connection. None if a TLS handshake must complete first.
    async fn set_up_connection(
        &mut self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<HttpStream> {
        let (mut place, full) = self.connection_slots.acquire_evicting_oldest().await;
        if full {
            debug!(self.log, "closing the oldest HTTP connection for a new one"; "new" => from,
                "places" => SLOTS_PER_PORT);
        }
        let by_address = match from.ip().to_canonical() {
            ip if !self.access_rules.administrators.contains(ip) => HttpClientPrivilege::Stranger,
            ip if ip.is_loopback() => HttpClientPrivilege::Local,
            _ => HttpClientPrivilege::Administrator,
        };
        let Some(tls) = self.tls.clone() else {
            let ends = Box::pin(async { _ = place.await });
            return Some(HttpStream::new(MaybeTlsStream::Plain(stream), by_address, ends));
        };
        let admission = self.ip_allowlist.clone();
        self.pending_tls_handshakes.spawn(async move {
            let caller = from.to_string();
            let port = (&*admission, PortKind::Http);
            let accepted = tls_port::handshake(&tls, stream, &mut place, port, &caller);
            let (socket, identity) = accepted.await?;
            let certificate = socket.peer_certificate();
            let ends = Box::pin(async move {
                tokio::select! {
                    _ = place => {}
                    why = tls.until_refused(certificate) => admission.record_tls_denial(PortKind::Http, &caller, &why),
                }
            });
            let privilege = identity.map_or(by_address, |_| HttpClientPrivilege::Administrator);
            Some((HttpStream::new(socket, privilege, ends), from))
        });
        None
    }
}

impl axum::serve::Listener for HttpPort {
    type Io = HttpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (HttpStream, SocketAddr) {
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                Some(done) = self.pending_tls_handshakes.join_next() => match done {
                    Ok(Some(ready)) => return ready,
                    _ => continue,
                },
            };
            match accepted {
                Ok((_, from)) if !self.ip_allowlist.admits(PortKind::Http, from.ip()) => {}
                Ok((stream, from)) => {
                    if let Some(stream) = self.set_up_connection(stream, from).await {
                        return (stream, from);
                    }
                }
                Err(error) => {
                    warn!(self.log, "cannot accept HTTP connections"; "why" => %error);
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Connected<IncomingStream<'_, HttpPort>> for HttpClientPrivilege {
    fn connect_info(stream: IncomingStream<'_, HttpPort>) -> HttpClientPrivilege {
        stream.io().privilege
    }
}

type CloseSignal = BoxFuture<'static, ()>;

pub(crate) struct HttpStream {
    stream: MaybeTlsStream,
    privilege: HttpClientPrivilege,
    /// Resolves when the connection's slot is needed, or its certificate is no longer valid. None once it must close.
    close_signal: Option<CloseSignal>,
    idle_timer: Pin<Box<Sleep>>,
}

impl HttpStream {
    fn new(
        stream: MaybeTlsStream,
        privilege: HttpClientPrivilege,
        ends: CloseSignal,
    ) -> HttpStream {
        let idle_timer = Box::pin(sleep(IDLE_TIMEOUT));
        HttpStream { stream, privilege, close_signal: Some(ends), idle_timer }
    }

    fn fail_if_evicted_or_idle(&mut self, task: &mut Context<'_>) -> io::Result<()> {
        let ends =
            self.close_signal.as_mut().is_none_or(|ends| ends.as_mut().poll(task).is_ready());
        if ends || self.idle_timer.as_mut().poll(task).is_ready() {
            self.close_signal = None;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.fail_if_evicted_or_idle(task)?;
        Pin::new(&mut self.stream).poll_read(task, into)
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // The connection of a client that does not read its page must be closed as well.
        self.fail_if_evicted_or_idle(task)?;
        let written = Pin::new(&mut self.stream).poll_write(task, bytes);
        if written.is_ready() {
            // Reads do not restart the timer, or an endless request would keep its connection.
            self.idle_timer.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With TLS, this and the shutdown wait for the reader.
        self.fail_if_evicted_or_idle(task)?;
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.fail_if_evicted_or_idle(task)?;
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}
