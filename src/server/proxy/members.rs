//! The nodes that a proxy has learned from its cluster: it keeps links to them, and remembers them in a file for its
//! next start.
//!
//! The addresses are used only with the list of nodes that they were written with, since an edited list may mean
//! another cluster. The voters name their cluster, so they are used with any list.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use packmaster_core::proxy::KnownVoters;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use slog::{Logger, info, warn};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::dial::Dialer;
use crate::archive::DirectoryBinding;
use crate::config::{DurusAddress, ProxyConfig};
use crate::disk::durable;
use crate::node::clients::proxy_link::ProxyLinks;
use crate::system::{parent, with_suffix};

const MEMBERS_FILE_BYTES_MAX: u64 = 1 << 20;
const SUSPENDED_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The addresses of nodes that a proxy has learned from its cluster.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LearnedMembers {
    /// The origin of the members' cluster.
    pub origin: Bytes,
    /// The peer addresses that are missing from the configured list.
    pub addresses: Vec<String>,
    #[serde(default)]
    pub voters: Option<KnownVoters>,
}

/// The content of the file, as JSON.
#[derive(PartialEq, Serialize, Deserialize)]
struct MembersJson {
    listed: Vec<String>,
    learned: LearnedMembers,
}

/// The file in which a proxy remembers learned members.
#[derive(Clone)]
pub struct MembersFile {
    path: PathBuf,
    configured_nodes: Vec<String>,
}

/// Writes the file only in its own directory. In another one, it may be all that another proxy knows about its voters.
struct MembersWriter {
    file: MembersFile,
    binding: DirectoryBinding,
    /// What this process has found at its start, or has last written.
    own_content: Option<MembersJson>,
}

enum SaveError {
    OtherDirectory(io::Error),
    Failed(io::Error),
}

pub async fn sync_links_with_learned(
    mut news: watch::Receiver<LearnedMembers>,
    dialer: Arc<Dialer>,
    links: ProxyLinks,
) {
    let mut tasks: HashMap<String, JoinHandle<()>> = HashMap::new();
    while news.changed().await.is_ok() {
        let wanted = news.borrow_and_update().addresses.clone();
        let gone: Vec<_> = tasks.extract_if(|address, _| !wanted.contains(address)).collect();
        for (address, task) in gone {
            task.abort();
            // The task ends only by being aborted, so the error is expected.
            let _ = task.await;
            dialer.lock_link_errors().remove(&address);
        }
        for address in wanted {
            tasks.entry(address).or_insert_with_key(|address| {
                tokio::spawn(dialer.clone().keep_connected_to_node(address.clone(), links.clone()))
            });
        }
    }
}

impl MembersFile {
    /// Chooses the location of the file. None if the proxy has no place for it.
    pub fn for_config(config: &ProxyConfig) -> Option<MembersFile> {
        let of_systemd = || {
            let directory = std::env::split_paths(&std::env::var_os("STATE_DIRECTORY")?).next()?;
            Some(directory.join("proxy.members"))
        };
        let beside_socket = || {
            let ruled = config.listeners.iter().map(|listener| &listener.address);
            config.durus.iter().chain(ruled).find_map(|address| match address {
                DurusAddress::Path(socket) => Some(with_suffix(socket, ".members")),
                _ => None,
            })
        };
        let path = config.members_file.clone().or_else(of_systemd).or_else(beside_socket)?;
        let mut configured_nodes = config.nodes.clone();
        configured_nodes.sort();
        Some(MembersFile { path, configured_nodes })
    }

    /// What an earlier process has learned.
    pub fn read(&self, log: &Logger) -> Option<LearnedMembers> {
        match self.read_and_parse() {
            Ok(stored) if stored.listed == self.configured_nodes => Some(stored.learned),
            Ok(stored) => {
                Some(LearnedMembers { voters: stored.learned.voters, ..LearnedMembers::default() })
            }
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                warn!(log, "cannot read the remembered members: using only the list of nodes";
                    "file" => %self.path.display(), "why" => %error);
                None
            }
        }
    }

    fn read_and_parse(&self) -> io::Result<MembersJson> {
        // In a directory such as /tmp, another user could direct the proxy to other nodes, or block it with a pipe.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::open(&self.path, flags, rustix::fs::Mode::empty())?);
        if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("it belongs to another user"));
        }
        let mut json = Vec::new();
        file.take(MEMBERS_FILE_BYTES_MAX).read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }

    /// Writes the file after each change. A failure only means that the next process does not remember the members.
    /// While another directory is in the place of the file's own, the write waits.
    pub async fn save_on_each_change(self, mut news: watch::Receiver<LearnedMembers>, log: Logger) {
        let file = self.clone();
        let Ok(mut writer) = spawn_blocking(move || MembersWriter::new(file)).await else { return };
        let mut is_suspended = false;
        while is_suspended || news.changed().await.is_ok() {
            let learned = news.borrow_and_update().clone();
            let write = move || (writer.write(learned), writer);
            let Ok((written, returned)) = spawn_blocking(write).await else { return };
            writer = returned;
            let was_suspended = is_suspended;
            is_suspended = matches!(written, Err(SaveError::OtherDirectory(_)));
            match written {
                Ok(()) if was_suspended => {
                    info!(log, "the members are remembered again"; "file" => %self.path.display());
                }
                Ok(()) => {}
                Err(SaveError::OtherDirectory(why)) => {
                    if !was_suspended {
                        warn!(log, "cannot remember the members until the directory of their file is back: mount it, \
                            or restart this proxy"; "file" => %self.path.display(), "why" => %why);
                    }
                    tokio::time::sleep(SUSPENDED_RETRY_PAUSE).await;
                }
                Err(SaveError::Failed(error)) => {
                    warn!(log, "cannot remember the members for the next start: set members_file to a path that this \
                        user can write"; "file" => %self.path.display(), "why" => %error);
                }
            }
        }
    }

    fn write(&self, stored: &MembersJson) -> io::Result<()> {
        if self.read_and_parse().is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
            let why = "the file has other content: remove it if nobody needs it";
            return Err(io::Error::other(why));
        }
        let new = with_suffix(&self.path, &format!(".{}.new", std::process::id()));
        durable::write_via(&new, &self.path, &serde_json::to_vec(stored)?, 0o600)
    }
}

impl MembersWriter {
    fn new(file: MembersFile) -> MembersWriter {
        let binding = DirectoryBinding::new(parent(&file.path));
        MembersWriter { own_content: file.read_and_parse().ok(), file, binding }
    }

    fn write(&mut self, learned: LearnedMembers) -> Result<(), SaveError> {
        if let Err(why) = self.binding.check() {
            let present = self.binding.present();
            let is_own = match self.file.read_and_parse() {
                Ok(found) => self.own_content.as_ref() == Some(&found),
                Err(error) => error.kind() == ErrorKind::NotFound && self.own_content.is_none(),
            };
            if !is_own {
                return Err(SaveError::OtherDirectory(why));
            }
            self.binding.bind_to(present);
        }
        let stored = MembersJson { listed: self.file.configured_nodes.clone(), learned };
        self.file.write(&stored).map_err(SaveError::Failed)?;
        self.own_content = Some(stored);
        Ok(())
    }
}
