//! The directory of a node, proxy or administrator that was not configured by hand. For a node it is the data
//! directory.
//!
//! ```text
//! packmaster.toml   the configuration; an administrator has none
//! tls/              ca.pem, cert.pem, key.pem, crl.pem, enrolment.json (`EnrolmentMetadata`), and a node's ledger.json
//! authority/        on nodes that have the CA key: the CA, as `packmaster cert` creates it
//! ```
//!
//! `records` lists the files that say what has become of the directory.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use packmaster_core::admin::status::authority::{CA_DIRECTORY_NAME, CONFIG_FILE_NAME};
use packmaster_core::storage::{reserve, whole};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::options::GivenOptions;
use super::original::ImportedFileStamp;
use super::records::{self, Records};
use super::stock_file::StockFile;
use super::{EnrolmentError, Result, refuse};
use crate::bound_fs;
use crate::config::{Config, RawConfig, RawTls, Tls, file};
use crate::disk::durable;
use crate::disk::posix::PosixDisk;
use crate::security::issuing::{CertificateFields, TrustBundle};
use crate::security::{Identity, PemFilePaths, Role};
use crate::sudo;
use crate::system::{follow_links, is_same_file, normalise_path, with_suffix};

const TLS_DIRECTORY_NAME: &str = "tls";
const METADATA_FILE_NAME: &str = "enrolment.json";
const CONFIG_HEADER_COMMENT: &str = "# Written by packmaster. It keeps the keys that you add or change, but no \
    comments.\n# `packmaster config example` explains all keys of a node.\n\n";

/// The path of the directory in which an enrolled node, proxy or administrator keeps its files.
#[derive(Clone, Debug)]
pub struct EnrolmentDirectory(PathBuf);

/// Enrolment metadata that is in neither the configuration nor the certificate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EnrolmentMetadata {
    /// SHA-256 of the secret of the redeemed invitation, in hexadecimal.
    pub invitation: String,
    /// The cluster id from that invitation, in hexadecimal. Empty in directories of 0.3.0.
    pub cluster_id: String,
    /// The last known peer addresses of the members.
    pub nodes: Vec<String>,
    /// This host's local address on its connection to the inviting node.
    pub own_address: Option<std::net::IpAddr>,
    /// True for an invited node until it has its role.
    pub is_joining: bool,
    /// True for a node that `serve` has created, until its first invitation.
    pub is_private: bool,
    pub original: Option<ImportedFileStamp>,
    /// The value of `--file`, if that leads through a link to a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linked_file: Option<PathBuf>,
    /// The path of `original` is known to have had no database since the import.
    pub is_file_retired: bool,
    /// The file that `leave` has written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stock_file: Option<StockFile>,
    /// The last value that each option of `serve` and `join` has had.
    pub options: GivenOptions,
    /// The database was private when this host joined it, or when this node later had only Unix sockets.
    pub has_joined_private: bool,
    /// An option of `join` has named the address for clients.
    pub has_asked_for_address: bool,
    /// The value of `serve --gcbytes`, kept until it is a setting of the cluster.
    pub pack_bytes: Option<u64>,
    /// The settings that `serve --restore` has taken from the archive, kept until they are settings of this cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<(String, String)>,
}

impl EnrolmentDirectory {
    pub fn new(directory: &Path) -> Result<EnrolmentDirectory> {
        let path = normalise_path(directory).map_err(|source| file_error(directory, source))?;
        Ok(EnrolmentDirectory(path))
    }

    /// The home that contains these certificate files; None if they are not in a home.
    pub(crate) fn containing_cert_files(files: &PemFilePaths) -> Option<EnrolmentDirectory> {
        let tls = files.cert.parent().filter(|tls| tls.ends_with(TLS_DIRECTORY_NAME))?;
        if !tls.join(METADATA_FILE_NAME).exists() {
            return None;
        }
        EnrolmentDirectory::new(&tls.parent()?.join(".")).ok()
    }

    /// The home whose own configuration this file is.
    pub fn of_configuration(file: &Path) -> Option<EnrolmentDirectory> {
        let file = if file.is_symlink() { file.canonicalize().ok()? } else { file.to_owned() };
        let home = EnrolmentDirectory::new(crate::system::parent(&file)).ok()?;
        (home.has_metadata() && file.ends_with(CONFIG_FILE_NAME)).then_some(home)
    }

    pub(crate) fn from_node_config(config: &Config) -> Option<EnrolmentDirectory> {
        match &config.tls {
            Tls::Required(files) => EnrolmentDirectory::containing_cert_files(files),
            _ => None,
        }
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The path without links, which a deployment may switch or delete. Records have this one.
    pub fn real_path(&self) -> PathBuf {
        follow_links(&self.0)
    }

    pub fn resolved(&self) -> EnrolmentDirectory {
        EnrolmentDirectory(self.real_path())
    }

    /// Whether both are the same directory, even if one of the paths leads through a link or a mount.
    pub fn is_same(&self, other: &EnrolmentDirectory) -> bool {
        self.real_path() == other.real_path() || is_same_file(&self.0, &other.0)
    }

    pub fn tls(&self) -> PathBuf {
        self.0.join(TLS_DIRECTORY_NAME)
    }

    pub fn files(&self) -> PemFilePaths {
        PemFilePaths::of_directory(&self.tls())
    }

    pub fn authority(&self) -> PathBuf {
        self.0.join(CA_DIRECTORY_NAME)
    }

    /// The path of the configuration file. It is written last, so a home that has it is complete.
    pub fn configuration(&self) -> PathBuf {
        self.0.join(CONFIG_FILE_NAME)
    }

    /// The file in which a service records what it has started with. It goes with the unit.
    pub fn service_record(&self) -> PathBuf {
        self.tls().join("service.sha1")
    }

    /// The path to which `packmaster leave` renames the configuration file.
    pub fn left(&self) -> PathBuf {
        with_suffix(&self.configuration(), ".left")
    }

    /// Fails if this user may not read the directory or its keys. Other checks would take such files for missing, and
    /// advise a new beginning.
    pub fn check_access(&self) -> Result<()> {
        let PemFilePaths { ca, cert, key } = self.files();
        let note = self.metadata_path();
        let paths = [self.0.clone(), self.configuration(), self.tls(), note, ca, cert, key];
        let Some(path) = paths.iter().find(|path| is_read_denied(path)) else { return Ok(()) };
        sudo::note_needs_owner_of(&self.0);
        let user = rustix::process::geteuid().as_raw();
        let advice = if self.0.metadata().is_ok_and(|directory| directory.uid() == user) {
            "Correct its owner and its mode with chown and chmod".to_owned()
        } else {
            format!("Run this command as the owner of {}", self.0.display())
        };
        refuse(format!("cannot read {}: permission denied. {advice}", path.display()))
    }

    pub(crate) fn mark_removed(&self) -> Result<()> {
        replace_file(&records::removal_path(self), records::REMOVED_TEXT, 0o644)
    }

    /// A message that this node was removed from its cluster, with what to do. None if there is no such marker file.
    pub fn removal_notice(&self) -> Option<String> {
        Some(Records::read(self).removal?.notice(self))
    }

    pub fn role(&self) -> Option<Role> {
        Some(self.identity().ok()?.role)
    }

    /// The identity in this home's certificate, whether or not the certificate is valid.
    pub fn identity(&self) -> Result<Identity> {
        Ok(CertificateFields::read(&self.files().cert)?.identity)
    }

    /// A name for messages, such as "n2 of shop".
    pub fn title(&self) -> String {
        match self.identity() {
            Ok(identity) => format!("{} of {}", identity.name, identity.cluster),
            Err(_) => format!("the node in {}", self.0.display()),
        }
    }

    pub fn is_node(&self) -> bool {
        self.role() == Some(Role::Node)
    }

    /// Whether both homes trust a common CA. Also false if this user cannot read one of them.
    pub fn shares_authority(&self, other: &EnrolmentDirectory) -> bool {
        let [own, theirs] = [self, other].map(|home| TrustBundle::read(&home.tls()).ok());
        own.zip(theirs).is_some_and(|(own, theirs)| own.shares_root(&theirs))
    }

    /// Whether both belong to the same node or proxy of the same cluster.
    pub fn is_copy_of(&self, other: &EnrolmentDirectory) -> bool {
        self.shares_authority(other) && self.identity().ok() == other.identity().ok()
    }

    pub(super) fn metadata_path(&self) -> PathBuf {
        self.tls().join(METADATA_FILE_NAME)
    }

    pub fn has_metadata(&self) -> bool {
        self.metadata_path().exists()
    }

    pub fn metadata(&self) -> Result<EnrolmentMetadata> {
        read_json(&self.metadata_path())
    }

    /// Applies `change` to the `EnrolmentMetadata`, and writes it if it has changed. Calls from several threads are
    /// serialised.
    pub fn change_note(&self, change: impl FnOnce(&mut EnrolmentMetadata)) -> Result<()> {
        static TURN: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _turn = crate::system::lock(&TURN);
        let before = self.metadata()?;
        let mut note = before.clone();
        change(&mut note);
        if note == before && self.has_metadata() {
            return Ok(());
        }
        write_json(&self.metadata_path(), &note)
    }

    pub fn raw_tls(&self) -> RawTls {
        let PemFilePaths { ca, cert, key } = self.resolved().files();
        RawTls { mode: None, ca: Some(ca), cert: Some(cert), key: Some(key) }
    }

    pub fn read_node(&self) -> Result<RawConfig> {
        let path = self.configuration();
        Ok(RawConfig::parse(&file::read(&path)?, &path.display().to_string(), &[])?)
    }

    /// Checks a node's configuration, and writes it if it differs from the present one.
    pub fn write_node(&self, raw: &RawConfig) -> Result<()> {
        raw.clone().check()?;
        let text = raw.to_toml();
        if self.read_node().is_ok_and(|present| present.to_toml() == text) {
            return Ok(());
        }
        self.write_configuration(&text)
    }

    /// Replaces this process by `packmaster COMMAND --config`, so that no token stays among its arguments.
    pub fn exec(&self, command: &str, more: &[String]) -> EnrolmentError {
        let program = own_program_as_named();
        let mut run = Command::new(&program);
        run.args([command, "--config"]).arg(self.configuration()).args(more);
        run.env_remove(super::token::VARIABLE);
        crate::report::end_before_exec();
        file_error(&program, run.exec())
    }

    pub(crate) fn write_configuration(&self, text: &str) -> Result<()> {
        replace_file(&self.configuration(), &format!("{CONFIG_HEADER_COMMENT}{text}"), 0o600)
    }
}

/// The absolute path of this program with its links, which a deployment may switch before a reload.
fn own_program_as_named() -> PathBuf {
    let name = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let search_path = std::env::var_os("PATH").filter(|_| name.components().count() == 1);
    let in_path = search_path.iter().flat_map(std::env::split_paths).map(|dir| dir.join(&name));
    let mut candidates = in_path.chain([name.clone()]).flat_map(std::path::absolute);
    let named = candidates.find(|path| is_same_file(path, crate::procfs::own_program()));
    named.or_else(|| std::env::current_exe().ok()).unwrap_or_else(|| "packmaster".into())
}

/// Whether this user lacks the permission to read the file or directory, or to look for it.
pub(super) fn is_read_denied(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::READ_OK) == Err(rustix::io::Errno::ACCESS)
}

pub(crate) fn file_error(path: &Path, source: io::Error) -> EnrolmentError {
    sudo::note_if_denied(&source);
    EnrolmentError::File { path: path.to_owned(), source }
}

/// Reads a JSON file. Returns the default value if the file is missing.
pub(super) fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    match std::fs::read(path) {
        Ok(json) => serde_json::from_slice(&json).map_err(|error| file_error(path, error.into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(file_error(path, error)),
    }
}

pub(super) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let json =
        serde_json::to_string_pretty(value).map_err(|error| file_error(path, error.into()))?;
    replace_file(path, &json, 0o600)
}

/// Replaces a file of a home atomically. On a full disk, a node's reserve provides the space.
pub(super) fn replace_file(path: &Path, text: &str, mode: u32) -> Result<()> {
    let Err(error) = durable::write(path, text, mode) else { return Ok(()) };
    let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    is_full
        .then(|| replace_using_reserve(path, text, mode))
        .flatten()
        .ok_or_else(|| file_error(path, error))
}

fn replace_using_reserve(path: &Path, text: &str, mode: u32) -> Option<()> {
    let home =
        path.ancestors().skip(1).take(2).find(|dir| dir.join(reserve::FILE_NAME).exists())?;
    // Root must not follow the links that another user can put into that user's directory.
    if home.metadata().ok()?.uid() != rustix::process::geteuid().as_raw() {
        return None;
    }
    let name = path.strip_prefix(home).ok()?.to_str()?;
    whole::write(&PosixDisk::new(home).private(), name, text.as_bytes()).ok()?;
    let place = bound_fs::path_for_change(path).ok()?;
    std::fs::set_permissions(&place, PermissionsExt::from_mode(mode)).ok()
}
