//! TLS for a Durus listener or the HTTP port.
//!
//! The callers are Python and browsers, which compare host names. So the port may use any certificate, from any CA. A
//! caller's certificate must name this cluster and a role that fits the port: even with a shared CA, a viewer cannot
//! read the data, and an application cannot read the status.

use std::path::PathBuf;
use std::sync::{Arc, RwLock};

use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use super::files::{days_until, load_trust_store, read_private_key};
use super::identity::earliest_expiry_s;
use super::in_use::RECHECK_INTERVAL;
use super::lists::CRL_FILE_NAME;
use super::pem;
use super::verify::{self, TrustStore};
use super::{
    CertFilesStamp, HandshakeError, Identity, MaybeTlsStream, PeerCertificate, Result, Role,
    SecurityError, words,
};

use AcceptedCallerKind::{Administrators, Clients};

/// The PEM files of a port, as the configuration names them.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as tls = { cert = \"cert.pem\", key = \"key.pem\" }")]
pub struct PortFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The CAs of callers' certificates. If None, callers are not asked for a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
}

/// Whose certificates a port with CAs accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AcceptedCallerKind {
    /// Certificates of Durus clients. Every caller must show one.
    Clients,
    /// Certificates of administrators. Callers without a certificate are accepted as well.
    Administrators,
}

/// The TLS settings of a Durus listener or the HTTP port, whose files can be reloaded.
pub(crate) struct PortTls {
    files: PortFiles,
    accepted_callers: AcceptedCallerKind,
    cluster: String,
    /// The current configuration. A reload replaces it while connections are open.
    current_config: RwLock<Arc<LoadedConfig>>,
}

/// The TLS configuration from one reading of a port's files.
struct LoadedConfig {
    server: Arc<ServerConfig>,
    trust: Option<TrustStore>,
    /// When the port's certificate chain expires, in seconds since 1970.
    expiry_unix_s: i64,
    unused_crl_warnings: Vec<String>,
    files_stamp: CertFilesStamp,
}

impl PortFiles {
    pub(crate) fn stamp(&self) -> CertFilesStamp {
        let lists = self.ca.as_ref().map(|ca| ca.with_file_name(CRL_FILE_NAME));
        CertFilesStamp::of_paths([&self.cert, &self.key].into_iter().chain(&self.ca).chain(&lists))
    }

    fn load(&self, callers: AcceptedCallerKind) -> Result<Arc<LoadedConfig>> {
        // The stamp is taken first, so that a change while the files are read is noticed later.
        let files_stamp = self.stamp();
        let chain = pem::read_certificate_chain(&self.cert)?;
        let roots = self.ca.as_deref().map(pem::certificates).transpose()?;
        let expiry_unix_s = pem::chain_expiry(&chain, &roots.unwrap_or_default())?.unix_s;
        let (trust, unused_lists) =
            self.ca.as_deref().map(|ca| load_trust_store(ca, &chain)).transpose()?.unzip();
        let verifier = match (&trust, callers) {
            (None, _) => WebPkiClientVerifier::no_client_auth(),
            (Some(trust), Clients) => trust.clients.clone(),
            (Some(trust), Administrators) => trust.optional_client_verifier.clone(),
        };
        let server = verify::server(verifier, chain, read_private_key(&self.key)?)
            .map_err(|error| SecurityError::from_tls_error(&self.key, &error))?;
        let unused_crl_warnings = unused_lists.unwrap_or_default();
        let config =
            LoadedConfig { server, trust, expiry_unix_s, unused_crl_warnings, files_stamp };
        Ok(Arc::new(config))
    }
}

impl PortTls {
    pub fn open(files: &PortFiles, callers: AcceptedCallerKind, cluster: &str) -> Result<PortTls> {
        let current_config = RwLock::new(files.load(callers)?);
        let cluster = cluster.to_owned();
        Ok(PortTls { files: files.clone(), accepted_callers: callers, cluster, current_config })
    }

    pub fn files(&self) -> &PortFiles {
        &self.files
    }

    /// The file system metadata that the files had when they were last loaded.
    pub(crate) fn stamp(&self) -> CertFilesStamp {
        self.current_config().files_stamp.clone()
    }

    /// A sentence for each revocation list that has no effect.
    pub(crate) fn unused_lists(&self) -> Vec<String> {
        self.current_config().unused_crl_warnings.clone()
    }

    /// Full days until the port's certificate expires; negative afterwards.
    pub fn days_left(&self) -> i64 {
        days_until(self.current_config().expiry_unix_s)
    }

    /// Reads the files again. After an error the present ones stay in use.
    pub(crate) fn reload(&self) -> Result<()> {
        let new = self.files.load(self.accepted_callers)?;
        *self.current_config.write().expect("a thread panicked while it replaced the keys") = new;
        Ok(())
    }

    /// Performs the handshake, without a time limit. Also returns the identity in the caller's certificate, if any.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> Result<(MaybeTlsStream, Option<Identity>), HandshakeError> {
        let accepted = TlsAcceptor::from(self.current_config().server.clone()).accept(stream).await;
        let socket =
            MaybeTlsStream::Tls(Box::new(accepted.map_err(HandshakeError::from_io_error)?.into()));
        let peer = socket.peer_certificate().0.first().map(Identity::of).transpose();
        let peer = peer.map_err(|why| HandshakeError::Refused(why.to_string()))?;
        let Some(identity) = peer else { return Ok((socket, None)) };
        let (fits, wanted, verb) = match self.accepted_callers {
            Clients => (identity.role == Role::Client, "a client", "client NAME"),
            Administrators => {
                (identity.role.is_administrator(), "an administrator", "admin NAME --role viewer")
            }
        };
        if fits && identity.cluster == self.cluster {
            return Ok((socket, Some(identity)));
        }
        Err(HandshakeError::Refused(format!(
            "its certificate is that of {identity}, not of {wanted} of cluster {}. To issue one: packmaster cert \
             {verb}",
            self.cluster
        )))
    }

    /// Returns the reason when the certificate of an open connection would no longer be accepted.
    pub(crate) async fn until_refused(&self, peer: PeerCertificate) -> String {
        let Some(ends) = earliest_expiry_s(&peer.0) else { return std::future::pending().await };
        let mut checked_by = None;
        loop {
            sleep(RECHECK_INTERVAL).await;
            let loaded = self.current_config();
            let now = UnixTime::now();
            // There may be thousands of connections, so signatures are verified only if the result may have changed.
            let is_same = checked_by.is_some_and(|by| Arc::ptr_eq(&by, &loaded));
            if (!is_same || ends < now.as_secs())
                && let Some(trust) = &loaded.trust
                && let Err(error) = trust.check(&peer.0, now)
            {
                return words::describe_tls_error(&error);
            }
            checked_by = Some(loaded);
        }
    }

    fn current_config(&self) -> Arc<LoadedConfig> {
        self.current_config.read().expect("a thread panicked while it replaced the keys").clone()
    }
}
