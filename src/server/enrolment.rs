//! Clusters that `packmaster serve`, `invite` and `join` set up, with a CA of their own.
//!
//! Each node, proxy and administrator has a directory (`home`). A node with the CA key (`issuer`) issues invitations,
//! and all members keep them in their `ledger`; `names` says when a name is safe to give out. A `token` lets its holder
//! `call` that node and `redeem` it. From then on its `renewal` fetches revocation lists and new certificates.
//! `address` chooses addresses, `findable` lets commands find the nodes of their host, and `original` retires an
//! imported file. `privacy` keeps a database on Unix sockets when hosts join. The ledger's `key_disks` know who has had
//! the CA key, which a removed node must `surrender`.
//!
//! `kind` says what a directory is, from its `records` and from the `markers` outside of it. `copy` keeps a
//! directory at its recorded path, and `commits` compares it with its original.
//!
//! No token is stored, and nothing of this is in Raft, so it all works without a majority. The only private key that
//! travels is the CA's, when an administrator has it copied or removes its last holder.

pub mod address;
pub(crate) mod call;
pub mod commits;
pub mod copy;
pub mod database_mark;
pub mod findable;
pub mod home;
pub mod issuer;
pub(crate) mod key_disks;
pub mod kind;
pub mod ledger;
pub mod markers;
pub mod mount_mark;
pub(crate) mod names;
pub mod options;
pub mod original;
pub mod privacy;
pub mod records;
pub mod redeem;
pub mod renewal;
pub mod stock_file;
pub mod surrender;
#[cfg(test)]
mod tests;
pub mod token;

use std::io;
use std::path::PathBuf;

use crate::config::ConfigError;
use crate::security::SecurityError;

/// A unit of `packmaster service` sets this variable to the path of its environment file.
pub const ENVIRONMENT_FILE: &str = "PACKMASTER_ENVIRONMENT_FILE";
/// Such a unit lets a node write below these directories. An archive is usually a mount there, and is usually chosen
/// after the services run.
pub const SERVICE_MOUNTS: [&str; 2] = ["/mnt", "/media"];

/// Why an invitation or a certificate cannot be obtained. The text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum EnrolmentError {
    #[error("{0}")]
    Refused(String),
    /// A temporary failure: the same request may work later.
    #[error("{0}")]
    NotNow(String),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Config(#[from] ConfigError),
}

pub(crate) type Result<T> = std::result::Result<T, EnrolmentError>;

pub(crate) fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(EnrolmentError::Refused(why.into()))
}
