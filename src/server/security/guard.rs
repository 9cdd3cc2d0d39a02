//! TLS on the peer port of a node, which establishes who is at the other end of a connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::BytesMut;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::{Identity, ReloadableTlsCredentials, SecurityError, TlsRecordCodec, entry, words};

/// The first byte of every TLS connection. A frame begins with 0, the highest byte of its length.
const TLS_FIRST_BYTE: u8 = 0x16;
/// The reply to a TLS client that signals that this side does not use TLS.
const NO_TLS_REPLY: [u8; 8] = [0; 8];

#[derive(Clone, Default)]
pub(crate) enum TransportSecurity {
    /// Without TLS.
    #[default]
    Plain,
    Tls {
        keys: Arc<ReloadableTlsCredentials>,
        /// While a running cluster changes to TLS: connections without it are accepted, and opened to nodes that
        /// do not use it yet.
        also_plain: bool,
    },
}

/// Why a connection has no TLS that both sides accept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("it uses TLS, but this node has no [tls] in its configuration")]
    Unexpected,
    #[error("it does not use TLS, which this side requires")]
    Missing,
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl HandshakeError {
    /// Whether a handshake has failed because no trusted CA has issued the other side's certificate.
    pub(crate) fn is_untrusted_issuer(error: &io::Error) -> bool {
        use rustls::CertificateError::{BadSignature, UnknownIssuer};
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        matches!(cause, Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)))
    }

    pub(crate) fn from_io_error(error: io::Error) -> HandshakeError {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => HandshakeError::Missing,
            Some(tls) => HandshakeError::Refused(words::describe_tls_error(tls)),
            None => HandshakeError::Io(error),
        }
    }
}

impl TransportSecurity {
    /// Whether connections without TLS are refused.
    pub(crate) fn is_strict(&self) -> bool {
        matches!(self, TransportSecurity::Tls { also_plain: false, .. })
    }

    /// The same certificate, but connections without TLS are accepted as well.
    pub(crate) fn also_accepting_plain(&self) -> TransportSecurity {
        let Self::Tls { keys, .. } = self else { return Self::Plain };
        Self::Tls { keys: keys.clone(), also_plain: true }
    }

    pub(crate) fn uses_tls(&self) -> bool {
        matches!(self, TransportSecurity::Tls { .. })
    }

    /// Accepts a connection, with the TLS handshake if the other side starts one. The caller limits the time.
    pub async fn accept(&self, mut stream: TcpStream) -> Result<MaybeTlsStream, HandshakeError> {
        let mut first = [0];
        let is_tls = stream.peek(&mut first).await? == 1 && first[0] == TLS_FIRST_BYTE;
        match self {
            TransportSecurity::Plain if is_tls => {
                // Unread data would turn the end of the connection into an error, which hides the answer.
                let _ = stream.read(&mut [0; 4096]).await;
                stream.write_all(&NO_TLS_REPLY).await?;
                Err(HandshakeError::Unexpected)
            }
            TransportSecurity::Tls { keys, .. } if is_tls => {
                let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
                let begun = begun.map_err(HandshakeError::from_io_error)?;
                let asks_for_entry = begun
                    .client_hello()
                    .alpn()
                    .into_iter()
                    .flatten()
                    .any(|name| name == entry::PROTOCOL);
                let is_entry = asks_for_entry && keys.accepts_enrolment.load(Ordering::Relaxed);
                let keys = keys.get();
                let config = if is_entry { &keys.enrolment_server_config } else { &keys.server };
                let config = config.clone().expect("a node's keys are for both sides");
                let accepted =
                    begun.into_stream(config).await.map_err(HandshakeError::from_io_error)?;
                Ok(MaybeTlsStream::Tls(Box::new(accepted.into())))
            }
            _ => Ok(MaybeTlsStream::Plain(stream)),
        }
    }

    /// Protects a connection to another node. The caller limits the time.
    pub async fn connect(&self, stream: TcpStream) -> Result<MaybeTlsStream, HandshakeError> {
        self.connect_with_io_error(stream).await.map_err(HandshakeError::from_io_error)
    }

    /// Like `connect`, with an error that still has the cause that rustls gave.
    pub(crate) async fn connect_with_io_error(
        &self,
        stream: TcpStream,
    ) -> io::Result<MaybeTlsStream> {
        let TransportSecurity::Tls { keys, .. } = self else {
            return Ok(MaybeTlsStream::Plain(stream));
        };
        let connector = TlsConnector::from(keys.get().client.clone());
        Ok(MaybeTlsStream::Tls(Box::new(
            connector.connect(placeholder_server_name(), stream).await?.into(),
        )))
    }

    /// Returns the reason when an open connection must end because of the certificate of the other side (see `in_use`).
    pub(crate) async fn until_refused(&self, peer: &PeerCertificate, is_member: bool) -> String {
        match self {
            TransportSecurity::Tls { keys, .. } if !peer.0.is_empty() => {
                keys.until_refused(&peer.0, is_member).await
            }
            _ => std::future::pending().await,
        }
    }
}

/// The certificate of the other side, followed by intermediate ones; empty without TLS.
pub(crate) struct PeerCertificate(pub(super) Vec<CertificateDer<'static>>);

impl PeerCertificate {
    pub(crate) fn leaf_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.0.first()
    }
}

/// A placeholder server name: rustls requires one, but `verify` does not use it.
pub(crate) fn placeholder_server_name() -> ServerName<'static> {
    ServerName::try_from("node").expect("it is a valid name")
}

pub(crate) enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl MaybeTlsStream {
    pub(crate) fn tcp_stream(&self) -> &TcpStream {
        match self {
            MaybeTlsStream::Plain(stream) => stream,
            MaybeTlsStream::Tls(stream) => stream.get_ref().0,
        }
    }

    pub(crate) fn peer_certificate(&self) -> PeerCertificate {
        let MaybeTlsStream::Tls(stream) = self else { return PeerCertificate(Vec::new()) };
        let (_, connection) = stream.get_ref();
        PeerCertificate(connection.peer_certificates().unwrap_or_default().to_vec())
    }

    /// Whether the connection is for the enrolment endpoint, where the other side may have shown no certificate.
    pub(crate) fn is_enrolment_connection(&self) -> bool {
        matches!(self, MaybeTlsStream::Tls(stream) if stream.get_ref().1.alpn_protocol() == Some(entry::PROTOCOL))
    }

    /// Whom the certificate of the other side names; None without TLS.
    pub fn identity(&self) -> Result<Option<Identity>, SecurityError> {
        let MaybeTlsStream::Tls(stream) = self else { return Ok(None) };
        let (_, connection) = stream.get_ref();
        let leaf = connection.peer_certificates().and_then(|chain| chain.first());
        Identity::of(leaf.ok_or(SecurityError::NoCertificateShown)?).map(Some)
    }

    /// Splits into the TCP stream and TLS state for reading. Data that is already decrypted is appended to `begun`.
    pub(crate) fn into_reader(
        self,
        begun: &mut BytesMut,
    ) -> io::Result<(TcpStream, Option<TlsRecordCodec>)> {
        let (stream, mut records) = self.into_writer();
        records.as_mut().map_or(Ok(()), |tls| tls.drain_plaintext(begun))?;
        Ok((stream, records))
    }

    /// Splits into the TCP stream and TLS state, for a side that only writes from now on.
    pub(crate) fn into_writer(self) -> (TcpStream, Option<TlsRecordCodec>) {
        match self {
            MaybeTlsStream::Plain(stream) => (stream, None),
            MaybeTlsStream::Tls(stream) => match *stream {
                TlsStream::Client(stream) => {
                    let (stream, connection) = stream.into_inner();
                    (stream, Some(TlsRecordCodec::new(connection)))
                }
                TlsStream::Server(stream) => {
                    let (stream, connection) = stream.into_inner();
                    (stream, Some(TlsRecordCodec::new(connection)))
                }
            },
        }
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_read(task, into),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_read(task, into),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_write(task, bytes),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_write(task, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_flush(task),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_flush(task),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_shutdown(task),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_shutdown(task),
        }
    }
}
