//! The rules for certificates, as rustls applies them: TLS 1.3 only, and a valid certificate of a trusted CA on
//! both sides.
//!
//! Nodes are reached by many addresses, so a certificate does not name any. A client accepts the certificate of every
//! node of its own cluster, and compares the name of the node afterwards.
//!
//! Certificates in the revocation lists of trusted CAs are refused. A CA without a list has revoked nothing. A list
//! stays valid after the date of its next update: nobody publishes lists regularly for a few nodes.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore,
    ServerConfig, SignatureScheme, version,
};

use super::identity::{Identity, Role, expiry_unix_s};

/// The fastest algorithms come first, because the nodes of a starting cluster connect to each other many times.
///
/// rustls marks its provider for ring as deprecated, since ring has no key exchange that resists quantum computers. The
/// library that has one, aws-lc, would be a second library of ciphers in this program.
#[expect(deprecated)]
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite as suite;
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            suite::TLS13_AES_128_GCM_SHA256,
            suite::TLS13_AES_256_GCM_SHA384,
            suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![ring::kx_group::X25519, ring::kx_group::SECP256R1],
        ..ring::default_provider()
    })
}

/// The CAs whose certificates are accepted, and what they have revoked.
#[derive(Clone, Debug)]
pub struct TrustStore {
    roots: Arc<RootCertStore>,
    /// Refuses a connection without a certificate.
    pub clients: Arc<dyn ClientCertVerifier>,
    /// Accepts a connection without a certificate, but none with an invalid one.
    pub optional_client_verifier: Arc<dyn ClientCertVerifier>,
    has_revocation_lists: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    pub fn new(
        roots: RootCertStore,
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<TrustStore, Error> {
        let roots = Arc::new(roots);
        let has_revocation_lists = !lists.is_empty();
        let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider())
            .with_crls(lists)
            .allow_unknown_revocation_status();
        let invalid = |error| match error {
            VerifierBuilderError::InvalidCrl(why) => Error::InvalidCertRevocationList(why),
            other => Error::General(other.to_string()),
        };
        let clients = builder.clone().build().map_err(invalid)?;
        let optional_client_verifier = builder.allow_unauthenticated().build().map_err(invalid)?;
        let algorithms = crypto_provider().signature_verification_algorithms;
        Ok(Self { roots, clients, optional_client_verifier, has_revocation_lists, algorithms })
    }

    /// Checks a certificate, followed by intermediate ones, as that of a connecting side.
    pub fn check(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.clients.verify_client_cert(own, intermediates, now).map(|_| ())
    }

    /// Checks a certificate chain as that of a node that accepts connections.
    fn check_server_chain(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let parsed = ParsedCertificate::try_from(own)?;
        let TrustStore { roots, algorithms, .. } = self;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            algorithms.all,
        )
    }

    /// Checks this side's own certificate in the same way as its peers will.
    pub(crate) fn check_own_chain(
        &self,
        chain: &[CertificateDer<'_>],
        is_node: bool,
    ) -> Result<(), Error> {
        let now = UnixTime::now();
        self.check(chain, now)?;
        if is_node { self.check_server_chain(chain, now) } else { Ok(()) }
    }
}

pub fn server(
    clients: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)?;
    // No session tickets: a connection between nodes carries data in one direction only, so nobody would read them.
    // Besides, a resumed session would skip the check of its certificate.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub fn client_config(
    trust: &TrustStore,
    cluster: &str,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ClientConfig>, Error> {
    let verifier = Arc::new(ClusterNodeVerifier::new(cluster, trust));
    client_config_with(verifier, Some((chain, key))).map(Arc::new)
}

/// What all clients have in common. `credentials` are the client's own chain and key, if it shows a certificate.
pub(super) fn client_config_with(
    verifier: Arc<dyn ServerCertVerifier>,
    credentials: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match credentials {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

/// Accepts the nodes of one cluster.
#[derive(Debug)]
pub(super) struct ClusterNodeVerifier {
    pub cluster: String,
    pub trust: TrustStore,
    /// Checks a certificate as of its last valid second. Nothing but the time may be taken from such a connection.
    pub ignores_clock: bool,
}

impl ClusterNodeVerifier {
    pub fn new(cluster: &str, trust: &TrustStore) -> Self {
        Self { cluster: cluster.to_owned(), trust: trust.clone(), ignores_clock: false }
    }
}

/// A valid certificate with a wrong name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WrongName(pub String);

pub(super) fn wrong_name(why: String) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(WrongName(why)))))
}

impl ServerCertVerifier for ClusterNodeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let now = match expiry_unix_s(certificate) {
            Ok(end_s) if self.ignores_clock => {
                UnixTime::since_unix_epoch(Duration::from_secs(end_s.unsigned_abs()))
            }
            _ => now,
        };
        let chain = [std::slice::from_ref(certificate), intermediates].concat();
        self.trust.check_server_chain(&chain, now)?;
        // rustls checks revocation lists for a server only together with its host's name. A node also connects to
        // others, so its certificate passes the check of a client.
        if self.trust.has_revocation_lists {
            self.trust.check(&chain, now)?;
        }
        let identity = Identity::of(certificate).map_err(|error| wrong_name(error.to_string()))?;
        if (identity.role, &identity.cluster) != (Role::Node, &self.cluster) {
            let cluster = &self.cluster;
            return Err(wrong_name(format!(
                "its certificate is that of {identity}, not of a node of cluster {cluster}"
            )));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not used".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.trust.algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.algorithms.supported_schemes()
    }
}
