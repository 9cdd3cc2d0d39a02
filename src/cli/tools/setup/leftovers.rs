//! What `packmaster leave` lists for cleaning up on other hosts. The list is saved before the first member is removed,
//! because the cluster forgets removed members, and the command may be interrupted and repeated.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_server::disk::durable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use serde::{Deserialize, Serialize};

use crate::client::host::RunningNode;

/// The commands that remove the services of other hosts, each with a comment.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Leftovers {
    /// By the member's name.
    #[serde(rename = "members")]
    commands_by_member: BTreeMap<String, String>,
    #[serde(rename = "proxies")]
    proxy_cleanup_commands: Vec<String>,
}

impl Leftovers {
    /// What an interrupted command has saved; otherwise nothing.
    pub fn load_saved(home: &EnrolmentDirectory) -> Leftovers {
        let json = std::fs::read(saved_list_path(home)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    pub fn save(&self, home: &EnrolmentDirectory) -> Result<()> {
        let path = saved_list_path(home);
        durable::write(&path, serde_json::to_vec(self)?, 0o600)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn delete_saved_file(home: &EnrolmentDirectory) {
        let _ = std::fs::remove_file(saved_list_path(home));
    }

    /// Adds the present members, and replaces the proxies by the present ones.
    pub fn update_from_node_status(&mut self, node: &RunningNode) {
        let status = &node.status;
        for other in status.nodes.iter().filter(|other| other.name != status.answered_by) {
            let directory = other.data_dir.as_deref().map(|path| format!(" {}", quoted(path)));
            if directory.is_none() && self.commands_by_member.contains_key(&other.name) {
                continue;
            }
            let doubt = ", which did not answer and may not know that it was removed";
            let line = format!(
                "packmaster service --remove{}  # on {}: {}{}",
                directory.unwrap_or_default(),
                printable(other.addresses.host()),
                other.name,
                if other.answering { "" } else { doubt }
            );
            self.commands_by_member.insert(other.name.clone(), line);
        }
        self.proxy_cleanup_commands =
            Vec::from_iter(status.proxies.connected.iter().map(|proxy| {
                let name = printable(&proxy.name);
                format!("packmaster service --remove  # on the host of {name}: a proxy, which still runs")
            }));
        // A proxy that is just changing its node has no name in the status.
        if status.proxies.silent > 0 {
            self.proxy_cleanup_commands
                .push("packmaster service --remove  # on other hosts with a proxy".to_owned());
        }
    }

    pub fn has_proxies(&self) -> bool {
        !self.proxy_cleanup_commands.is_empty()
    }

    pub fn into_cleanup_commands(self) -> Vec<String> {
        self.commands_by_member.into_values().chain(self.proxy_cleanup_commands).collect()
    }
}

fn saved_list_path(home: &EnrolmentDirectory) -> PathBuf {
    home.tls().join("leaving.json")
}
