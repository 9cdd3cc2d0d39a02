//! Chooses the user as whom a service runs, creates that user if needed, and gives it the service's files.

use std::fs::DirEntry;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::next_step;
use packmaster_server::archive::FolderName;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::security::Role;
use packmaster_server::system::{Account, user_name};
use packmaster_server::{errln, sudo};
use rustix::process::geteuid;

use super::place::{is_packaged_program, is_packaged_unit_installed, packaged_service_name};
use super::text::SystemdUnitSpec;
use crate::client::units::SystemdUnit;
use crate::tools::setup::quoted_path;

/// The id of the user `packmaster` on all hosts, as in deploy/packages/sysusers.conf.
const SHARED_UID: u32 = 60972;
/// Where the user `packmaster` of a package may have files.
const PACKAGED_DIRECTORIES: [&str; 4] =
    ["/var/lib/packmaster", "/var/log/packmaster", "/var/backups/packmaster", "/etc/packmaster"];

/// The user and group as which a service runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ServiceUser {
    pub uid: u32,
    pub gid: u32,
}

impl From<&Account> for ServiceUser {
    fn from(account: &Account) -> ServiceUser {
        ServiceUser { uid: account.uid, gid: account.gid }
    }
}

pub(super) fn owner_of(path: &Path) -> std::io::Result<ServiceUser> {
    path.metadata().map(|file| ServiceUser { uid: file.uid(), gid: file.gid() })
}

fn run_program(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} has failed: {}", stderr.trim());
    Ok(())
}

/// Creates the users and directories of the packaged units. The tarball has no script that would have done that.
pub(super) fn create_packaged_users() -> Result<()> {
    let has_user = |role| Account::lookup_by_name(packaged_service_name(role)).is_some();
    if has_user(Role::Node) && has_user(Role::Proxy) {
        return Ok(());
    }
    run_program("systemd-sysusers", &["packmaster.conf"])?;
    run_program("systemd-tmpfiles", &["--create", "packmaster.conf"])
}

/// Whether the shell script succeeds for this user. The script gets `path` as `$0`.
fn script_succeeds_as_user(account: &Account, script: &str, path: &Path) -> bool {
    let mut trial = Command::new("/bin/sh");
    trial.args(["-c", script]).arg(path).uid(account.uid).gid(account.gid).current_dir("/");
    trial.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn can_run_service_binary(account: &Account, plan: &SystemdUnitSpec) -> bool {
    script_succeeds_as_user(account, r#""$0" --version"#, &plan.binary_path)
}

fn can_reach_directory(account: &Account, plan: &SystemdUnitSpec) -> bool {
    script_succeeds_as_user(account, r#"[ -e "$0" ]"#, plan.unit.node_dir.path())
}

/// A missing directory in /run is created for the user.
fn can_write_sockets_and_log(account: &Account, plan: &SystemdUnitSpec) -> bool {
    plan.socket_and_log_dirs
        .iter()
        .all(|place| script_succeeds_as_user(account, r#"[ ! -e "$0" ] || [ -w "$0" ]"#, place))
}

/// Chooses the user for a directory that root owns: the package's user, or else the owner of the imported file, who ran
/// the stock server, or else the caller of sudo. Keeps root if none of them can use the program, sockets and log.
pub(super) fn choose_non_root_user(plan: &SystemdUnitSpec) -> Result<ServiceUser> {
    let home = &plan.unit.node_dir;
    if plan.user.uid != 0 || !geteuid().is_root() {
        return Ok(plan.user);
    }
    let role = home.identity()?.role;
    let packaged =
        Account::lookup_by_name(packaged_service_name(role)).filter(|_| is_packaged_program(role));
    let original = home.metadata()?.original;
    let of_file = original.and_then(|file| Account::lookup_by_uid(file.metadata()?.uid()));
    let of_sudo =
        std::env::var("SUDO_UID").ok().and_then(|uid| Account::lookup_by_uid(uid.parse().ok()?));
    let accounts = Vec::from_iter(
        [packaged, of_file, of_sudo].into_iter().flatten().filter(|account| account.uid != 0),
    );
    let chosen = accounts.iter().find(|account| {
        can_run_service_binary(account, plan)
            && can_reach_directory(account, plan)
            && can_write_sockets_and_log(account, plan)
    });
    if let (None, Some(account)) = (chosen, accounts.first()) {
        errln!(
            "warning: the service runs as root, because {} cannot reach the program or {}, or cannot write its \
             sockets or its log",
            account.name,
            home.path().display()
        );
    }
    Ok(chosen.map_or(plan.user, ServiceUser::from))
}

/// The user `packmaster`, which is created if it is missing. Fails unless it has the id that it has on all hosts, and
/// can run this service.
pub(super) fn ensure_packmaster_user(plan: &SystemdUnitSpec) -> Result<ServiceUser> {
    let name = packaged_service_name(Role::Node);
    if let Some(other) = Account::lookup_by_uid(SHARED_UID).filter(|account| account.name != name) {
        bail!(
            "the user id {SHARED_UID} belongs to {} on this host. Give the nodes' users another id that is free on all \
             hosts, with usermod, or use an archive in S3",
            other.name
        );
    }
    if Account::lookup_by_name(name).is_none() {
        let line = format!(r#"u {name} {SHARED_UID} "packmaster node" /var/lib/packmaster"#);
        run_program("systemd-sysusers", &["--inline", &line])?;
    }
    let account = Account::lookup_by_name(name)
        .with_context(|| format!("the user {name} could not be created"))?;
    ensure!(
        account.uid == SHARED_UID,
        "the user {name} has the id {} on this host, not {SHARED_UID}. To change that, run:\n  {}",
        account.uid,
        change_uid_advice(&plan.unit, &account)
    );
    ensure!(
        can_run_service_binary(&account, plan),
        "the user {name} cannot run {}. Install the package or the tarball, and repeat the command with that program",
        plan.binary_path.display()
    );
    let home = &plan.unit.node_dir;
    ensure!(
        can_reach_directory(&account, plan),
        "the user {name} cannot reach {}. To move that directory, run:\n  {}",
        home.path().display(),
        move_directory_advice(home)
    );
    ensure!(
        can_write_sockets_and_log(&account, plan),
        "the user {name} cannot write to the directories of this node's sockets and log. Allow that, and repeat the \
         command. They are: {}",
        Vec::from_iter(plan.socket_and_log_dirs.iter().map(|path| quoted_path(path))).join(" ")
    );
    Ok(ServiceUser::from(&account))
}

fn common_user_advice(directory: &Path) -> String {
    format!(
        "sudo {} service --common-user {}",
        sudo::program_path_for_sudo(),
        quoted_path(directory)
    )
}

fn change_uid_advice(unit: &SystemdUnit, account: &Account) -> String {
    let directories = PACKAGED_DIRECTORIES.map(Path::new).into_iter().chain([unit.node_dir.path()]);
    let directories =
        Vec::from_iter(directories.filter(|path| path.exists()).map(quoted_path)).join(" ");
    format!(
        "sudo systemctl stop {}; sudo usermod --uid {SHARED_UID} {name} && sudo find {directories} -uid {} \
         -exec chown -h {name} {{}} + && {}",
        unit.name,
        account.uid,
        common_user_advice(unit.node_dir.path()),
        name = account.name
    )
}

fn move_directory_advice(home: &EnrolmentDirectory) -> String {
    let new = Path::new("/var/lib").join(home.path().file_name().unwrap_or_default());
    format!(
        "sudo test ! -e {1} && sudo {2} service --remove {0} && sudo mv -T {0} {1} && sudo {2} ctl copy \
         replace-original --data {1} && {3}",
        quoted_path(home.path()),
        quoted_path(&new),
        sudo::program_path_for_sudo(),
        common_user_advice(&new)
    )
}

/// Gives `user` the folders of an archive, whichever nodes have written them, and its directory unless that has other
/// files too.
pub(super) fn give_archive_to_user(directory: &Path, user: ServiceUser) -> std::io::Result<()> {
    let is_folder = |entry: &DirEntry| {
        entry.file_type().is_ok_and(|kind| kind.is_dir())
            && entry.file_name().to_str().and_then(FolderName::parse).is_some()
    };
    let entries =
        std::fs::read_dir(directory)?.flatten().filter(|entry| entry.file_name() != "lost+found");
    let (folders, others): (Vec<_>, Vec<_>) = entries.partition(is_folder);
    for folder in &folders {
        let former_uid = folder.metadata()?.uid();
        // With the folder, another node loses the right to add files.
        lchown(folder.path(), Some(user.uid), Some(user.gid))?;
        chown_tree_from_uid(&folder.path(), former_uid, user)?;
    }
    if others.is_empty() && !folders.is_empty() {
        std::os::unix::fs::chown(directory, Some(user.uid), Some(user.gid))?;
    }
    Ok(())
}

/// Says so if the nightly backup of the packages is installed, and cannot copy this node.
pub(super) fn warn_if_backup_cannot_reach(plan: &SystemdUnitSpec) {
    let home = &plan.unit.node_dir;
    if !home.is_node() || !is_packaged_unit_installed("packmaster-backup.timer") {
        return;
    }
    if !plan.unit.is_packaged() {
        errln!(
            "note: packmaster-backup.timer is for the node of packmaster.service. For this node, schedule \
             `packmaster ctl backup DIR` in {}",
            home.path().display()
        );
    } else if user_name(plan.user.uid) != packaged_service_name(Role::Node) {
        let why = "packmaster-backup.timer runs as the user packmaster, which has no access to a node of another user. \
                   If you want that nightly backup";
        errln!("note: {}", next_step::run(common_user_advice(home.path()), why));
    }
}

/// Gives the service's user what root has written below `path`.
pub(super) fn give_root_files_to_user(path: &Path, user: ServiceUser) -> std::io::Result<()> {
    if user.uid == 0 || !geteuid().is_root() {
        return Ok(());
    }
    chown_tree_from_uid(path, 0, user)
}

/// Gives `user` what `former_uid` owns below `path`. Links are not followed. A directory changes after its contents, so
/// that an interrupted change can be repeated.
pub(super) fn chown_tree_from_uid(
    path: &Path,
    former_uid: u32,
    user: ServiceUser,
) -> std::io::Result<()> {
    // A running node may have removed the file.
    let Ok(file) = path.symlink_metadata() else { return Ok(()) };
    if file.is_dir() {
        for entry in std::fs::read_dir(path)?.flatten() {
            chown_tree_from_uid(&entry.path(), former_uid, user)?;
        }
    }
    // The directory's owner may have linked a file of root into it.
    let may_be_foreign = former_uid == 0 && !file.is_dir() && file.nlink() > 1;
    if file.uid() == former_uid && !may_be_foreign {
        lchown(path, Some(user.uid), Some(user.gid))?;
    }
    Ok(())
}
