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
use crate::net::strangers::{PLACES, UnknownConnectionSlots};
use crate::net::{ACCEPT_PAUSE, ServeError, bind, tls_port};
use crate::security::{AcceptedCallerKind, MaybeTlsStream, PortTls};
use crate::telemetry::access::{self, HttpClientPrivilege};

/// Time limit for an HTTP connection without an answer. Longer than the interval of any monitoring.
const IDLE: Duration = Duration::from_secs(120);

/// The HTTP port, which accepts connections according to `UnknownConnectionSlots`.
pub struct HttpPort {
    listener: TcpListener,
    places: UnknownConnectionSlots,
    rules: HttpAccessRules,
    tls: Option<Arc<PortTls>>,
    handshakes: JoinSet<Option<(HttpStream, SocketAddr)>>,
    admission: Arc<IpAllowlistFilter>,
    log: Logger,
}

impl HttpPort {
    pub async fn bind(
        address: &str,
        rules: &HttpAccessRules,
        cluster: &str,
        admission: Arc<IpAllowlistFilter>,
        log: &Logger,
    ) -> Result<HttpPort, ServeError> {
        let callers = AcceptedCallerKind::Administrators;
        Ok(HttpPort {
            listener: bind::tcp("listen.http", address).await?,
            places: UnknownConnectionSlots::default(),
            tls: tls_port::open(rules.tls.as_ref(), callers, cluster, log)?,
            rules: rules.clone(),
            handshakes: JoinSet::new(),
            admission,
            log: log.clone(),
        })
    }

    /// Serves until `stop`, and then completes the requests that have begun.
    pub async fn serve(
        self,
        pages: Router,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let pages = access::protect(pages, &self.rules.open);
        axum::serve(self, pages.into_make_service_with_connect_info::<HttpClientPrivilege>())
            .with_graceful_shutdown(stop)
            .await
    }

    /// Sets up an accepted connection. None if a TLS handshake must complete first.
    async fn begin(&mut self, stream: TcpStream, from: SocketAddr) -> Option<HttpStream> {
        let (mut place, full) = self.places.take().await;
        if full {
            debug!(self.log, "closing the oldest HTTP connection for a new one"; "new" => from, "places" => PLACES);
        }
        let is_listed = self.rules.administrators.contains(from.ip());
        let Some(tls) = self.tls.clone() else {
            let ends = Box::pin(async { _ = place.await });
            return Some(HttpStream::new(MaybeTlsStream::Plain(stream), is_listed, ends));
        };
        let admission = self.admission.clone();
        self.handshakes.spawn(async move {
            let caller = from.to_string();
            let (socket, identity) =
                tls_port::handshake(&tls, stream, &mut place, (&admission, PortKind::Http), &caller)
                    .await?;
            let certificate = socket.peer_certificate();
            let ends = Box::pin(async move {
                tokio::select! {
                    _ = place => {}
                    why = tls.until_refused(certificate) => admission.deny(PortKind::Http, &caller, &why),
                }
            });
            Some((HttpStream::new(socket, is_listed || identity.is_some(), ends), from))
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
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(ready)) => return ready,
                    _ => continue,
                },
            };
            match accepted {
                Ok((_, from)) if !self.admission.admits(PortKind::Http, from.ip()) => {}
                Ok((stream, from)) => {
                    if let Some(stream) = self.begin(stream, from).await {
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
        HttpClientPrivilege { is_administrator: stream.io().is_administrator }
    }
}

pub struct HttpStream {
    stream: MaybeTlsStream,
    is_administrator: bool,
    /// Resolves when the connection's slot is needed, or its certificate is no longer valid. None once it must close.
    ends: Option<BoxFuture<'static, ()>>,
    idle: Pin<Box<Sleep>>,
}

impl HttpStream {
    fn new(
        stream: MaybeTlsStream,
        is_administrator: bool,
        ends: BoxFuture<'static, ()>,
    ) -> HttpStream {
        HttpStream { stream, is_administrator, ends: Some(ends), idle: Box::pin(sleep(IDLE)) }
    }

    fn may_stay(&mut self, task: &mut Context<'_>) -> io::Result<()> {
        let ends = self.ends.as_mut().is_none_or(|ends| ends.as_mut().poll(task).is_ready());
        if ends || self.idle.as_mut().poll(task).is_ready() {
            self.ends = None;
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.may_stay(task)?;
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
        self.may_stay(task)?;
        let written = Pin::new(&mut self.stream).poll_write(task, bytes);
        if written.is_ready() {
            // Reads do not restart the timer, or an endless request would keep its connection.
            self.idle.as_mut().reset(Instant::now() + IDLE);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With TLS, this and the shutdown wait for the reader.
        self.may_stay(task)?;
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.may_stay(task)?;
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}
