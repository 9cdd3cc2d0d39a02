//! Who may connect to the peer port: TLS 1.3 with certificates on both sides.
//!
//! A certificate names a cluster, a role and a member or person (`identity`). One CA has signed all certificates
//! of a cluster, and everybody has the PEM files of [`PemFilePaths`]. `guard` does the handshakes of a node, `records`
//! then encrypts and decrypts between sockets and the core's thread, and `tool` is the side of `ctl`. `in_use` replaces
//! the certificate of a running node, and checks open connections again. `permissions` says which role a request needs.
//! `authority` issues and `revoke` revokes certificates, for `packmaster cert` and the playground. `port` is TLS for
//! Durus listeners and the HTTP port. `entry` is TLS for invited callers, and `issuing` certifies the keys that they
//! have generated themselves.
//!
//! Nothing here decides who is a member: the caller compares the names. No certificate is accepted for a name that it
//! does not have, and nothing falls back to plain TCP unless the configuration says so.

mod authority;
mod command;
pub mod entry;
mod files;
mod guard;
mod identity;
mod in_use;
pub(crate) mod issuing;
mod lists;
pub(crate) mod pem;
mod permissions;
mod playground;
mod port;
mod records;
mod revoke;
mod tool;
mod verify;
mod words;

use std::path::{Path, PathBuf};

pub(crate) use authority::NewCertificate;
pub use authority::{Authority, DAY, owner_pem_paths};
pub use command::{Args, run};
pub(crate) use files::LoadedTlsCredentials;
pub use files::PemFilePaths;
pub(crate) use guard::{HandshakeError, MaybeTlsStream, PeerCertificate, TransportSecurity};
pub use identity::{Identity, Role};
pub(crate) use in_use::{CertFilesStamp, ReloadableTlsCredentials};
pub(crate) use permissions::Principal;
pub use playground::AdminCertSymlinks;
pub(crate) use playground::playground_cert_directory;
pub(crate) use port::{AcceptedCallerKind, PortFiles, PortTls};
pub(crate) use records::TlsRecordCodec;
pub use revoke::{revoke_removed_member, revoke_replaced_disk_cert};
pub use tool::{Credentials, Stream, TlsOption};
pub use words::explain;
pub(crate) use words::{handshake_failure_kind, is_ca_mismatch, is_refused_as_revoked};

/// What is wrong with a certificate, a key or their files. The text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    #[error("it has shown no certificate")]
    NoCertificateShown,
    #[error("cannot read {}: {why}", path.display())]
    Read { path: PathBuf, why: String },
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error("{} can be read by other users: chmod {mode:o} {}", path.display(), path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{}: {why}", path.display())]
    Invalid { path: PathBuf, why: String },
    #[error("{0}")]
    Name(String),
    #[error("cannot issue a certificate: {0}")]
    Make(#[from] rcgen::Error),
}

type Result<T, E = SecurityError> = std::result::Result<T, E>;

impl SecurityError {
    /// The file at `path` is one that TLS refuses with `error`.
    fn from_tls_error(path: &Path, error: &rustls::Error) -> SecurityError {
        SecurityError::invalid(path, words::describe_own_cert_error(error))
    }

    fn invalid(path: &Path, why: impl Into<String>) -> SecurityError {
        SecurityError::Invalid { path: path.to_owned(), why: why.into() }
    }
}
