//! The commands that start, stop and check the process of a node.

use std::fmt;

use packmaster_proto::control::{Member, Process};

use super::At;
use crate::admin::authority::CONFIGURATION;
use crate::admin::secrets::public_override;
use crate::admin::shell::quoted;
use crate::admin::view::ClusterView;
use crate::storage::task::CURRENT;
use crate::types::NodeId;

/// "on host3: n3".
impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on {}: {}", self.host, self.name)
    }
}

impl At {
    pub(super) fn new(view: &ClusterView, member: &Member) -> At {
        let host = member.peer.rsplit_once(':').map_or("its host", |(host, _)| host);
        let beat = view.beat(NodeId(member.id));
        let process = beat.and_then(|beat| beat.report().process.as_ref()).filter(|it| it.pid != 0);
        At {
            name: member.name.clone(),
            host: host.to_owned(),
            peer: member.peer.clone(),
            process: process.cloned(),
        }
    }

    pub(super) fn data_dir(&self) -> Option<String> {
        let dir = self.process.as_ref().map(|process| quoted(&process.data_dir));
        dir.filter(|dir| dir != "''")
    }

    /// The command that checks its configuration and the files named there.
    pub(super) fn check(&self) -> String {
        let Some(process) = &self.process else {
            return "packmaster config check --help".to_owned();
        };

        format!("packmaster config check {}{}", quoted(&process.config), overrides(process))
    }

    fn unit(&self) -> Option<String> {
        let unit = self.process.as_ref().map(|process| process.unit.as_str());
        unit.filter(|unit| !unit.is_empty()).map(quoted)
    }

    pub(super) fn is_restarted_by_playground(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.playground_restarts)
    }

    pub(super) fn start(&self) -> String {
        match (self.unit(), &self.process) {
            (Some(unit), _) => format!("systemctl start {unit}"),
            _ if self.is_restarted_by_playground() => "packmaster ctl status --watch".to_owned(),
            (None, Some(process)) => node_command(process),
            (None, None) => "packmaster node --help".to_owned(),
        }
    }

    pub(super) fn restart(&self) -> String {
        match (self.unit(), &self.process) {
            (Some(unit), _) => format!("systemctl restart {unit}"),
            (None, Some(process)) => format!("kill -9 {}; {}", process.pid, self.start()),
            (None, None) => self.start(),
        }
    }

    pub(super) fn stop(&self) -> String {
        match (self.unit(), &self.process) {
            (Some(unit), _) => format!("systemctl stop {unit}"),
            (None, Some(process)) => format!("kill {}", process.pid),
            (None, None) => format!("packmaster ctl status --node {}", quoted(&self.peer)),
        }
    }
}

/// The command that starts the node in the foreground as it was started before.
fn node_command(process: &Process) -> String {
    format!("packmaster node --config {}{}", quoted(&process.config), overrides(process))
}

/// Viewers read the advice, and nodes of 0.2.0 report all values.
fn overrides(process: &Process) -> String {
    process
        .overrides
        .iter()
        .map(|given| format!(" --set {}", quoted(&public_override(given))))
        .collect()
}

/// For a stopped node: starts a new cluster with the node's present file, and keeps its old directory.
pub fn begin_anew(process: &Process) -> String {
    let old = format!("{}.old", process.data_dir);
    if let Some(name) = process.config.strip_prefix(&process.data_dir)
        && name == format!("/{CONFIGURATION}")
    {
        let (data, file) = (quoted(&process.data_dir), quoted(&format!("{old}/{CURRENT}")));
        return format!(
            "mv {data} {} && packmaster serve --file {file} --data {data}",
            quoted(&old)
        );
    }
    let import = quoted(&format!("import={old}/{CURRENT}"));
    let start = node_command(process);
    format!("mv {} {} && {start} --set {import}", quoted(&process.data_dir), quoted(&old))
}
