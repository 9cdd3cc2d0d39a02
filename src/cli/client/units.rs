//! The systemd units of this host that `packmaster service` has written.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::status::authority::CONFIG_FILE_NAME;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::DirectoryKind;
use packmaster_server::enrolment::records::Records;
use packmaster_server::sudo;
use packmaster_server::system::{Account, follow_links, quoted_path, user_name};
use rustix::process::geteuid;

use super::process;

pub(crate) const SYSTEM_UNITS: &str = "/etc/systemd/system";
/// The name of the file that adapts a unit of the packages. It sorts before that of `systemctl edit`.
pub(crate) const DROP_IN: &str = "10-packmaster.conf";
/// Since 0.3.0, each unit has this setting. Its first value is the path of the node's or proxy's configuration.
pub(crate) const CONDITION: &str = "ConditionPathExists=";

/// A systemd unit that runs a node or a proxy.
#[derive(Clone, Debug)]
pub(crate) struct SystemdUnit {
    /// The unit's name, with the suffix `.service`.
    pub name: String,
    /// The unit file, or the drop-in of a packaged unit.
    pub file: PathBuf,
    /// The user whose systemd instance has the unit. `None` for a system unit.
    pub user: Option<String>,
    pub node_dir: EnrolmentDirectory,
}

/// Where the units of the user who runs this command are.
pub(crate) fn user_unit_directory() -> Option<PathBuf> {
    let config_home = match std::env::var_os("XDG_CONFIG_HOME") {
        Some(given) if !given.is_empty() => PathBuf::from(given),
        _ => std::env::home_dir()?.join(".config"),
    };
    Some(config_home.join("systemd/user"))
}

fn read_units_in(directory: &Path, user: Option<String>) -> Vec<SystemdUnit> {
    let unit = |entry: std::fs::DirEntry| {
        let name =
            entry.file_name().into_string().ok().filter(|name| name.starts_with("packmaster"))?;
        let (name, file) = match name.strip_suffix(".d") {
            Some(name) => (name.to_owned(), entry.path().join(DROP_IN)),
            // A link is another name of a packaged unit.
            None => (name, Some(entry.path()).filter(|path| !path.is_symlink())?),
        };
        if !name.ends_with(".service") {
            return None;
        }
        let text = std::fs::read_to_string(&file).ok()?;
        let config = text.lines().find_map(|line| line.strip_prefix(CONDITION))?.replace("%%", "%");
        let node_dir =
            EnrolmentDirectory::new(Path::new(config.strip_suffix(CONFIG_FILE_NAME)?)).ok()?;
        Some(SystemdUnit { name, file, user: user.clone(), node_dir })
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().filter_map(unit).collect()
}

/// The system's units, and those of the user who runs this command.
pub(crate) fn installed() -> Vec<SystemdUnit> {
    let mut all = read_units_in(Path::new(SYSTEM_UNITS), None);
    if let Some(own) = user_unit_directory() {
        all.extend(read_units_in(&own, Some(user_name(geteuid().as_raw()))));
    }
    all
}

impl SystemdUnit {
    pub fn find_for_directory(home: &EnrolmentDirectory) -> Option<SystemdUnit> {
        SystemdUnit::candidates_for(home).find(|unit| unit.node_dir.is_same(home))
    }

    /// The unit that still names the place from which this directory has moved.
    pub fn left_by(home: &EnrolmentDirectory) -> Option<SystemdUnit> {
        let place = Records::read(home).moved_from().filter(|place| !place.is_same(home))?;
        let unit = SystemdUnit::candidates_for(home).find(|unit| unit.node_dir.is_same(&place))?;
        let description = format!(" {}\nRequiresMountsFor=", home.title());
        let is_of_node =
            if place.has_metadata() { place.is_copy_of(home) } else { unit.has_text(&description) };
        (is_of_node && process::find_pid_using(&place).is_none()).then_some(unit)
    }

    /// The installed units, and those of the user who owns this directory.
    fn candidates_for(home: &EnrolmentDirectory) -> impl Iterator<Item = SystemdUnit> {
        let owner = home
            .path()
            .metadata()
            .ok()
            .and_then(|directory| Account::lookup_by_uid(directory.uid()));
        let theirs = owner
            .map(|owner| read_units_in(&owner.home.join(".config/systemd/user"), Some(owner.name)));
        installed().into_iter().chain(theirs.into_iter().flatten())
    }

    fn has_text(&self, part: &str) -> bool {
        std::fs::read_to_string(&self.file).is_ok_and(|text| text.contains(part))
    }

    /// Whether the unit knows where the directory really is. It does not after a move, also one that has left a link.
    pub fn is_written_for(&self, home: &EnrolmentDirectory) -> bool {
        let place = follow_links(self.node_dir.path()).to_string_lossy().replace('%', "%%");
        self.node_dir.is_same(home) && self.has_text(&format!("\nRequiresMountsFor=\"{place}\"\n"))
    }

    /// Whether the unit's directory is known to have no node or proxy, not even one that has ended.
    pub fn is_directory_missing(&self) -> bool {
        match DirectoryKind::of(&self.node_dir) {
            DirectoryKind::Unmounted(_)
            | DirectoryKind::Vacant
            | DirectoryKind::ByHand
            | DirectoryKind::CertificateOnly => true,
            DirectoryKind::CannotTell(_) | DirectoryKind::Ended(_) | DirectoryKind::Enrolled(_) => {
                false
            }
        }
    }

    pub fn missing_directory_message(&self) -> String {
        format!(
            "the service {} has its files in {}, but that directory is missing or empty. Mount its disk, or put it \
             back.\nIf it has moved: {}\nIf it is gone for good: {}",
            self.name,
            self.node_dir.path().display(),
            self.service_command_line("NEW_DIRECTORY"),
            self.removal_command()
        )
    }

    pub fn removal_command(&self) -> String {
        let directory = quoted_path(self.node_dir.path());
        self.service_command_line(&format!("--remove {directory}"))
    }

    /// The command line of `packmaster service` with these arguments, as the user would have to run it.
    pub fn service_command_line(&self, arguments: &str) -> String {
        let needs_root = self.user.is_none() && !geteuid().is_root();
        let program = if needs_root {
            format!("sudo {}", sudo::program_path_for_sudo())
        } else {
            "packmaster".to_owned()
        };
        format!("{program} service {arguments}")
    }

    /// Whether this is the unit's name or its alias, without the suffix.
    pub fn answers_to(&self, name: &str) -> bool {
        self.name == format!("{name}.service")
            || self.has_text(&format!("\nAlias={name}.service\n"))
    }

    pub fn runs_proxy(&self) -> bool {
        self.has_text(" proxy --config ")
    }

    pub fn is_packaged(&self) -> bool {
        self.file.ends_with(DROP_IN)
    }

    pub fn belongs_to_other_user(&self) -> bool {
        self.user.as_ref().is_some_and(|user| *user != user_name(geteuid().as_raw()))
    }

    /// The user whose instance of systemd has this unit, unless that is the one who runs this command.
    fn other_owner_account(&self) -> Option<Account> {
        if self.belongs_to_other_user() {
            Account::lookup_by_name(self.user.as_ref()?)
        } else {
            None
        }
    }

    /// The `systemctl` command line for `verb`, as the user would have to run it.
    pub fn systemctl_command_line(&self, verb: &str) -> String {
        let prefix = match (&self.user, self.other_owner_account()) {
            (_, Some(Account { name, uid, .. })) => {
                format!("runuser -u {name} -- env XDG_RUNTIME_DIR=/run/user/{uid} systemctl --user")
            }
            (Some(_), None) => "systemctl --user".to_owned(),
            (None, _) if geteuid().is_root() || verb == "status" => "systemctl".to_owned(),
            (None, _) => "sudo systemctl".to_owned(),
        };
        format!("{prefix} {verb} {}", self.name)
    }

    /// Runs systemctl for the manager of this unit, and returns its output.
    pub fn run_systemctl(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new("systemctl");
        command.arg("--no-ask-password").args(self.user.as_ref().map(|_| "--user"));
        if let Some(user) = self.other_owner_account() {
            command.uid(user.uid).gid(user.gid).env_remove("DBUS_SESSION_BUS_ADDRESS");
            command.env("XDG_RUNTIME_DIR", format!("/run/user/{}", user.uid));
        }
        let output = command.args(arguments).output().context("cannot run systemctl")?;
        let error = String::from_utf8_lossy(&output.stderr);
        let line = arguments.join(" ");
        ensure!(output.status.success(), "`systemctl {line}` has failed: {}", error.trim());
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    pub fn state(&self) -> Result<UnitState> {
        let properties = "--property=SubState,MainPID,StatusText,NRestarts,InvocationID";
        let printed = self.run_systemctl(&["show", properties, &self.name])?;
        let values = BTreeMap::from_iter(printed.lines().filter_map(|line| line.split_once('=')));
        let value = |name| values.get(name).copied().unwrap_or_default();
        Ok(UnitState {
            is_running: matches!(value("SubState"), "start" | "running" | "reload"),
            has_reported_ready: value("SubState") == "running",
            pid: value("MainPID").parse().unwrap_or(0),
            restart_count: value("NRestarts").parse().unwrap_or(0),
            invocation_id: value("InvocationID").to_owned(),
            status_text: value("StatusText").to_owned(),
        })
    }
}

/// What systemd reports about a unit.
pub(crate) struct UnitState {
    pub is_running: bool,
    /// The process has told systemd that it is ready.
    pub has_reported_ready: bool,
    pub pid: u32,
    pub restart_count: u32,
    /// New at each start by systemd.
    pub invocation_id: String,
    /// The status text that the process has sent to systemd.
    pub status_text: String,
}
