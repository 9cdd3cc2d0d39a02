//! What Durus listeners and the HTTP port share if they use TLS: bounded handshakes, and files that are read again
//! after a change and after SIGHUP. Files that cannot be used change nothing.

use std::sync::Arc;
use std::time::Instant;

use packmaster_core::admin::status::certificate::EXPIRES_SOON_DAYS;
use slog::{Logger, error, info, o, warn};
use tokio::net::TcpStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::admission::{IpAllowlistFilter, PortKind};
use super::certificate::CERT_FILES_POLL_INTERVAL;
use super::strangers::Place;
use crate::net::{HELLO_TIMEOUT, ServeError};
use crate::security::{
    AcceptedCallerKind, DAY, HandshakeError, Identity, MaybeTlsStream, PortFiles, PortTls,
};

/// Reads the files, and watches them as long as the present runtime exists.
pub fn load_and_watch_tls_files(
    files: Option<&PortFiles>,
    callers: AcceptedCallerKind,
    cluster: &str,
    log: &Logger,
) -> Result<Option<Arc<PortTls>>, ServeError> {
    let Some(files) = files else { return Ok(None) };
    let tls = Arc::new(PortTls::open(files, callers, cluster)?);
    let hangup = signal(SignalKind::hangup())
        .map_err(|source| ServeError::Start { what: "to listen for signals", source })?;
    let log = log.new(o!("file" => files.cert.display().to_string()));
    tokio::spawn(reload_tls_files_on_change(tls.clone(), hangup, log));
    Ok(Some(tls))
}

/// Performs a TLS handshake. None if the connection is lost or denied. `from` names the caller in the log.
pub async fn handshake(
    tls: &PortTls,
    stream: TcpStream,
    place: &mut Place,
    (admission, port): (&IpAllowlistFilter, PortKind),
    from: &str,
) -> Option<(MaybeTlsStream, Option<Identity>)> {
    let why = tokio::select! {
        done = timeout(HELLO_TIMEOUT, tls.accept(stream)) => match done {
            Ok(Ok(accepted)) => return Some(accepted),
            // Not logged: load balancers connect only to check whether the port is open.
            Ok(Err(HandshakeError::Io(_))) => return None,
            Ok(Err(why)) => why.to_string(),
            Err(_) => format!("no TLS handshake within {} s", HELLO_TIMEOUT.as_secs()),
        },
        _ = place => "too many TLS handshakes are in progress, and newer connections have displaced this \
            connection".to_owned(),
    };
    admission.record_tls_denial(port, from, &why);
    None
}

async fn reload_tls_files_on_change(tls: Arc<PortTls>, mut hangup: Signal, log: Logger) {
    let mut read = tls.stamp();
    let mut seen = tls.stamp();
    // The configuration check has already warned about expiry at the start, so the next warning can wait a day.
    let mut warned = Instant::now();
    loop {
        let is_forced = timeout(CERT_FILES_POLL_INTERVAL, hangup.recv()).await.is_ok();
        // The files are read on a blocking thread, since a network file system may hang.
        let looking = tls.clone();
        let reading = tls.clone();
        let Ok(now) = spawn_blocking(move || looking.files().stamp()).await else { return };
        if is_forced || now == seen && now != read {
            read = now.clone();
            match spawn_blocking(move || reading.reload()).await {
                Ok(Ok(())) => info!(log, "a port has read its files for TLS again"),
                Ok(Err(why)) => {
                    error!(log, "a port cannot use its changed TLS files; the previous certificate stays in use";
                    "why" => %why)
                }
                Err(_) => return,
            }
        }
        seen = now;
        if warned.elapsed() >= DAY && tls.days_left() < EXPIRES_SOON_DAYS {
            warned = Instant::now();
            warn!(log, "the certificate of a port expires soon or has expired: renew it";
                "days_left" => tls.days_left());
        }
    }
}
