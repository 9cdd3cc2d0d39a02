//! TLS for the enrolment endpoint (`proto/entry.proto`): the caller need not have a certificate, and may know only the
//! fingerprint of the CA.

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme,
};

pub(crate) use super::guard::placeholder_server_name;
use super::verify::{self, ClusterNodeVerifier, TrustStore, crypto_provider, wrong_name};
use super::{Identity, LoadedTlsCredentials};

type ClientResult = Result<Arc<ClientConfig>, Error>;

/// The ALPN protocol name with which a caller on the peer port chooses the enrolment endpoint.
pub(crate) const PROTOCOL: &[u8] = b"packmaster-entry/1";

pub(crate) fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

/// The server configuration. It also sends the `authorities`, so that the caller can find the CA by its fingerprint.
pub(super) fn enrolment_server_config(
    trust: &TrustStore,
    chain: &[CertificateDer<'static>],
    authorities: &[CertificateDer<'static>],
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, Error> {
    let config =
        verify::server(trust.optional_client_verifier.clone(), [chain, authorities].concat(), key)?;
    let mut config = Arc::unwrap_or_clone(config);
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

/// The client configuration for a caller with a certificate.
pub(crate) fn certified_client_config(keys: &LoadedTlsCredentials) -> Arc<ClientConfig> {
    let mut config = ClientConfig::clone(&keys.client);
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Arc::new(config)
}

/// The client configuration for a caller whose certificate the nodes refuse. It shows none, but still checks theirs.
pub(crate) fn anonymous_client_config(keys: &LoadedTlsCredentials) -> ClientResult {
    certless_client_config(Arc::new(ClusterNodeVerifier::new(&keys.identity.cluster, &keys.trust)))
}

/// Like `anonymous_client_config`, but whatever this host's clock says. It is only for reading the clock of another
/// node.
pub(crate) fn clock_ignoring_client_config(keys: &LoadedTlsCredentials) -> ClientResult {
    let nodes = ClusterNodeVerifier::new(&keys.identity.cluster, &keys.trust);
    certless_client_config(Arc::new(ClusterNodeVerifier { ignores_clock: true, ..nodes }))
}

/// The client configuration for an invited caller. Accepts only `node`, certified by the CA with this fingerprint.
pub(crate) fn invited_client_config(authority: &[u8], cluster: &str, node: &str) -> ClientResult {
    let pinned = PinnedVerifier {
        ca_fingerprint: authority.to_vec(),
        cluster: cluster.to_owned(),
        accepted_node_name: node.to_owned(),
    };
    certless_client_config(Arc::new(pinned))
}

fn certless_client_config(verifier: Arc<dyn ServerCertVerifier>) -> ClientResult {
    let mut config = verify::client_config_with(verifier, None)?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

/// Accepts only one node's certificate, from the CA with the fingerprint `ca_fingerprint`.
#[derive(Debug)]
struct PinnedVerifier {
    ca_fingerprint: Vec<u8>,
    cluster: String,
    /// The only accepted node. The caller has no revocation list, so it would otherwise trust a removed member.
    accepted_node_name: String,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = others.iter().find(|other| sha256(other) == self.ca_fingerprint);
        let authority = authority
            .ok_or_else(|| wrong_name("it does not have the CA that the token names".to_owned()))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        let nodes = ClusterNodeVerifier::new(&self.cluster, &TrustStore::new(roots, Vec::new())?);
        let verified = nodes.verify_server_cert(certificate, &[], name, ocsp, now)?;
        let node = &self.accepted_node_name;
        match Identity::of(certificate) {
            Ok(identity) if identity.name == *node => Ok(verified),
            _ => Err(wrong_name(format!("it is not {node}, which issued the invitation"))),
        }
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
        let algorithms = crypto_provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
