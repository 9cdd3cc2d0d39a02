//! Generates the text of a unit: the sandbox of the packaged unit, relaxed for what this node or proxy uses.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use packmaster_core::admin::listings::config::ConfigListing;
use packmaster_core::control::ARCHIVE_URL;
use packmaster_core::datadir::rescue::known_state;
use packmaster_proto::admin::ConfigShow;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::config::{
    DurusAddress, Listener, RawProxy, UnixSocketPermissions, file, host_and_port,
};
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::{ENVIRONMENT_FILE, SERVICE_MOUNTS};
use packmaster_server::security::Role;
use packmaster_server::system::{follow_links, user_name};

use super::environment;
use super::place::{default_unit_name, packaged_service_name};
use super::user::ServiceUser;
use crate::client::host::running_in;
use crate::client::units::{CONDITION, DROP_IN, SYSTEM_UNITS, SystemdUnit};

/// The settings of deploy/systemd/packmaster.service that a user's instance of systemd can apply too.
const UNPRIVILEGED_SETTINGS: &str = "\
Type=notify
TimeoutStartSec=infinity
TimeoutStopSec=30
WatchdogSec=60
RestartSec=2
UMask=0077
LimitCORE=0
NoNewPrivileges=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
MemoryDenyWriteExecute=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
SystemCallFilter=setpriority
SystemCallErrorNumber=EPERM
";
/// The settings of the packaged unit that need privileges, except those that depend on the paths.
const PRIVILEGED_SETTINGS: &str = "\
LimitNOFILE=65536
OOMScoreAdjust=-500
CapabilityBoundingSet=
ProtectSystem=strict
PrivateDevices=yes
PrivateMounts=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
";

/// The values from which the text of a systemd unit is generated.
pub(super) struct SystemdUnitSpec {
    pub unit: SystemdUnit,
    pub user: ServiceUser,
    pub binary_path: PathBuf,
    /// The directories of the service's sockets and log.
    pub socket_and_log_dirs: BTreeSet<PathBuf>,
    role: Role,
    client_addresses: Vec<DurusAddress>,
    tcp_listen_addresses: Vec<String>,
    readable_paths: BTreeSet<PathBuf>,
    writable_paths: BTreeSet<PathBuf>,
    changes_socket_owner: bool,
}

impl SystemdUnitSpec {
    pub fn new(unit: SystemdUnit, user: ServiceUser) -> Result<SystemdUnitSpec> {
        let home = unit.node_dir.clone();
        let binary_path = std::env::current_exe()?;
        let mut plan = SystemdUnitSpec {
            readable_paths: BTreeSet::from_iter(environment::paths_named_by_variables(
                &environment::environment_file_path(&unit),
            )),
            writable_paths: BTreeSet::from([home.path().to_owned()]),
            role: home.identity()?.role,
            socket_and_log_dirs: BTreeSet::new(),
            client_addresses: Vec::new(),
            tcp_listen_addresses: Vec::new(),
            changes_socket_owner: false,
            unit,
            user,
            binary_path,
        };
        plan.readable_paths.insert(plan.binary_path.clone());
        let configuration = file::read(&home.configuration())?;
        let configuration = toml::Value::Table(configuration.parse().unwrap_or_default());
        collect_config_paths(&configuration, home.path(), &mut plan.readable_paths);
        match plan.role {
            Role::Proxy => plan.add_proxy_requirements(&home)?,
            _ => plan.add_node_requirements(&home)?,
        }
        Ok(plan)
    }

    fn add_proxy_requirements(&mut self, home: &EnrolmentDirectory) -> Result<()> {
        let config = RawProxy::load(Some(&home.configuration()), &[])?.check()?;
        self.add_client_listeners(&config.durus, &config.listeners, &config.unix);
        self.tcp_listen_addresses.extend(config.http.iter().map(|(address, _)| address.clone()));
        self.allow_writing_beside(config.log.file.as_deref());
        Ok(())
    }

    fn add_node_requirements(&mut self, home: &EnrolmentDirectory) -> Result<()> {
        let config = home.read_node()?.check()?;
        self.add_client_listeners(&config.listen.durus, &config.listeners, &config.listen.unix);
        self.tcp_listen_addresses.extend([config.listen.peer.clone(), config.listen.http.clone()]);
        self.allow_writing_beside(config.log.file.as_deref());
        self.allow_writing_beside(config.ctl.path.as_deref());
        let original = home.metadata()?.original.map(|original| original.path);
        self.readable_paths.extend(original);
        self.writable_paths.extend(
            SERVICE_MOUNTS.map(PathBuf::from).into_iter().chain(archive_dir_to_allow(home)),
        );
        Ok(())
    }

    fn allow_writing_beside(&mut self, file: Option<&Path>) {
        let parent = file.and_then(Path::parent).filter(|parent| parent.is_absolute());
        self.socket_and_log_dirs.extend(parent.map(Path::to_owned));
    }

    fn add_client_listeners(
        &mut self,
        plain: &[DurusAddress],
        listeners: &[Listener],
        unix: &UnixSocketPermissions,
    ) {
        self.client_addresses = plain.to_vec();
        self.changes_socket_owner = unix.owner.is_some() || unix.group.is_some();
        for address in plain.iter().chain(listeners.iter().map(|listener| &listener.address)) {
            match address {
                DurusAddress::Tcp(address) => self.tcp_listen_addresses.push(address.clone()),
                DurusAddress::Path(socket) => self.allow_writing_beside(Some(socket)),
                DurusAddress::Abstract(_) => {}
            }
        }
    }

    /// The whole unit, or the drop-in that adapts the packaged one.
    pub fn render_unit_file(&self) -> Result<String> {
        let unit = &self.unit;
        let role = self.role.name();
        let program = escape_path_for_unit(&self.binary_path)?;
        let config = escape_path_for_unit(&unit.node_dir.configuration())?;
        let directory = escape_path_for_unit(unit.node_dir.path())?;
        let variables = escape_path_for_unit(&environment::environment_file_path(unit))?;
        let mut text = format!(
            "# Written by `packmaster service`, which overwrites it. Change it with `systemctl edit`.\n\
             [Unit]\nDescription=packmaster {role} {}\nRequiresMountsFor=\"{directory}\"\n",
            unit.node_dir.title()
        );
        let behind_links = follow_links(unit.node_dir.path());
        if behind_links != unit.node_dir.path() {
            writeln!(text, "RequiresMountsFor=\"{}\"", escape_path_for_unit(&behind_links)?)?;
        }
        text += if unit.is_packaged() {
            "AssertPathExists=\n"
        } else {
            "After=network-online.target\nWants=network-online.target\nStartLimitIntervalSec=0\n"
        };
        writeln!(text, "{CONDITION}{config}")?;
        if self.role == Role::Node {
            let left = escape_path_for_unit(&unit.node_dir.left())?;
            writeln!(
                text,
                "# Commands find the directory by the line above. It is reset, so that a start without the disk fails \
                 with a message.\n{CONDITION}\n# After `packmaster leave`, the start is skipped.\n{CONDITION}!{left}"
            )?;
        }
        text += "\n[Service]\n";
        if unit.is_packaged() {
            text += "EnvironmentFile=\nExecStart=\n";
        } else if let (Role::Proxy, Some(address)) = (self.role, self.client_addresses.first()) {
            let address = escape_path_for_unit(Path::new(&address.to_string()))?;
            writeln!(
                text,
                "{UNPRIVILEGED_SETTINGS}ExecReload=\"{program}\" proxy reload \"{address}\""
            )?;
        } else {
            writeln!(text, "{UNPRIVILEGED_SETTINGS}ExecReload=/bin/sh -c 'kill -HUP $$MAINPID'")?;
        }
        write!(
            text,
            "ExecStart=\"{program}\" {role} --config \"{config}\"\n\
             EnvironmentFile=-{variables}\nEnvironment=\"{ENVIRONMENT_FILE}={variables}\"\n\
             # A removed node ends with status 0, and stays stopped.\nRestart=on-failure\n"
        )?;
        text += "# To list the addresses of this host, and to name its clients.\nRestrictAddressFamilies=AF_NETLINK\n";
        if self.changes_socket_owner {
            text += "SystemCallFilter=@chown\n";
        }
        if unit.user.is_none() {
            text += &self.render_sandbox_settings()?;
        }
        match &unit.user {
            _ if unit.is_packaged() => {
                write!(text, "\n[Install]\nAlias={}.service\n", default_unit_name(&unit.node_dir)?)?
            }
            None => text += "\n[Install]\nWantedBy=multi-user.target\n",
            Some(_) => text += "\n[Install]\nWantedBy=default.target\n",
        }
        Ok(text)
    }

    /// Whether the data is in the `StateDirectory` of the packaged unit. systemd fails if that is a link.
    fn has_state_directory(&self) -> bool {
        let usual = Path::new("/var/lib").join(packaged_service_name(self.role));
        self.unit.node_dir.path() == usual && !usual.is_symlink()
    }

    fn render_sandbox_settings(&self) -> Result<String> {
        let ServiceUser { uid, gid } = self.user;
        let is_packaged_user =
            self.unit.is_packaged() && user_name(uid) == packaged_service_name(self.role);
        let mut text = String::from(if self.unit.is_packaged() { "" } else { PRIVILEGED_SETTINGS });
        if !is_packaged_user {
            // This user may have other processes, and must not become the owner of the package's directories.
            write!(
                text,
                "User={uid}\nGroup={gid}\nRemoveIPC=no\nStateDirectory=\nLogsDirectory=\n"
            )?;
        } else if !self.has_state_directory() {
            text += "StateDirectory=\n";
        }
        // A path may be a link into one of these directories.
        let paths =
            self.readable_paths.iter().chain(&self.writable_paths).chain(&self.socket_and_log_dirs);
        let paths = Vec::from_iter(
            paths.flat_map(|path| [Some(path.clone()), path.canonicalize().ok()]).flatten(),
        );
        let uses =
            |tops: &[&str]| paths.iter().any(|path| tops.iter().any(|top| path.starts_with(top)));
        let home = if uses(&["/home", "/root", "/run/user"]) { "read-only" } else { "yes" };
        writeln!(text, "ProtectHome={home}")?;
        writeln!(text, "PrivateTmp={}", if uses(&["/tmp", "/var/tmp"]) { "no" } else { "yes" })?;
        // A node reads the kernel's boot id, and /proc/locks.
        writeln!(text, "ProcSubset={}", if self.role == Role::Node { "all" } else { "pid" })?;
        let is_volatile =
            |path: &&PathBuf| path.starts_with("/run") || path.starts_with("/var/run");
        for path in self.socket_and_log_dirs.iter().filter(is_volatile) {
            // A reboot removes the directory. RuntimeDirectory= would take over one that belongs to another service.
            let path = escape_path_for_unit(path)?;
            writeln!(
                text,
                "ExecStartPre=+/bin/sh -c 'test -d \"{path}\" || install -d -o {uid} -g {gid} \"{path}\"'"
            )?;
        }
        for path in self.writable_paths.union(&self.socket_and_log_dirs) {
            writeln!(text, "ReadWritePaths=\"-{}\"", escape_path_for_unit(path)?)?;
        }
        let mut ports =
            self.tcp_listen_addresses.iter().filter_map(|address| host_and_port(address));
        let has_low_port = ports.any(|(_, port)| port < 1024);
        let needs = [
            (self.changes_socket_owner, "CAP_CHOWN CAP_FOWNER"),
            (has_low_port, "CAP_NET_BIND_SERVICE"),
            (uid == 0, "CAP_DAC_OVERRIDE"),
        ];
        for (_, capability) in needs.iter().filter(|(is_needed, _)| *is_needed) {
            writeln!(text, "CapabilityBoundingSet={capability}\nAmbientCapabilities={capability}")?;
        }
        Ok(text)
    }

    /// The path and the text of the drop-in that adds a packaged proxy's addresses to its socket unit.
    pub fn render_socket_drop_in(&self) -> Result<Option<(PathBuf, String)>> {
        let mut text =
            "# Written by `packmaster service`, which overwrites it.\n[Socket]\nFreeBind=yes\n"
                .to_owned();
        for address in &self.client_addresses {
            let address = escape_path_for_unit(Path::new(
                &address.to_string().replace("localhost:", "127.0.0.1:"),
            ))?;
            writeln!(text, "ListenStream={address}")?;
        }
        Ok(socket_drop_in_path(&self.unit).map(|file| (file, text)))
    }
}

/// Adds each text in a configuration that may be a path, such as that of a certificate, or of a hook's program.
fn collect_config_paths(value: &toml::Value, directory: &Path, paths: &mut BTreeSet<PathBuf>) {
    match value {
        toml::Value::String(text) => {
            paths.insert(directory.join(text));
        }
        toml::Value::Array(values) => {
            values.iter().for_each(|value| collect_config_paths(value, directory, paths))
        }
        toml::Value::Table(table) => {
            table.values().for_each(|value| collect_config_paths(value, directory, paths))
        }
        _ => {}
    }
}

/// The socket unit that a packaged proxy needs.
pub(super) fn proxy_socket_unit_name(unit: &SystemdUnit) -> Option<String> {
    let name = packaged_service_name(Role::Proxy);
    (unit.name == format!("{name}.service")).then(|| format!("{name}.socket"))
}

pub(super) fn socket_drop_in_path(unit: &SystemdUnit) -> Option<PathBuf> {
    Some(Path::new(SYSTEM_UNITS).join(proxy_socket_unit_name(unit)? + ".d").join(DROP_IN))
}

/// The setting `archive.url`, as far as this node knows it.
pub(super) fn archive_url(home: &EnrolmentDirectory) -> Option<String> {
    let request = Verb::ConfigShow(ConfigShow {});
    let url = match running_in(home).map(|node| node.client.read::<ConfigListing>(request)) {
        Some(Ok(listing)) => {
            listing.settings.into_iter().find(|row| row.name == ARCHIVE_URL)?.value
        }
        _ => {
            known_state(&PosixDisk::read_only(home.path())).ok()??.setting(ARCHIVE_URL)?.to_owned()
        }
    };
    Some(url)
}

/// The directory in `archive.url`; `None` without an archive, and for one in S3.
pub(super) fn archive_directory(home: &EnrolmentDirectory) -> Option<PathBuf> {
    let url = archive_url(home)?;
    Some(PathBuf::from(url.trim_start_matches("file://"))).filter(|path| path.is_absolute())
}

/// The directory that must be writable for `archive.url`, if any: the archive's own, or its nearest existing ancestor.
fn archive_dir_to_allow(home: &EnrolmentDirectory) -> Option<PathBuf> {
    let path = &archive_directory(home)?;
    let is_open = SERVICE_MOUNTS.iter().any(|top| path.starts_with(top));
    let existing =
        path.ancestors().find(|directory| directory.exists() && directory.parent().is_some());
    (!is_open).then(|| existing.unwrap_or(path).to_owned())
}

/// A path with its specifiers escaped (systemd.unit(5)).
fn escape_path_for_unit(path: &Path) -> Result<String> {
    let is_special = |c: char| c.is_control() || "\"'`\\$".contains(c);
    let text = path.to_str().filter(|text| !text.contains(is_special));
    let why = || {
        format!(
            "a systemd unit cannot use the path {path:?}: choose a path without quotes, $ and backslashes"
        )
    };
    Ok(text.with_context(why)?.replace('%', "%%"))
}
