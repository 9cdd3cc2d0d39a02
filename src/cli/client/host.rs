//! Finds the node or proxy that a command means. `inventory` lists what the host has, `kinship` groups that into
//! clusters, and `choice` has the rules, which `certain` narrows. This
//! file turns a choice into addresses, a directory, or an error.

mod certain;
mod choice;
mod inventory;
mod kinship;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End, Replacement};
use packmaster_server::enrolment::markers::original_behind_link;
use packmaster_server::enrolment::records::{Records, end_beside};
use packmaster_server::runtime::systemd::StatusKind::{self, CannotStart, Running};
use packmaster_server::system::{is_same_file, quoted_path};

pub(crate) use self::certain::{addresses_without_guess, is_guessed, refuse_other_database_here};
use self::choice::Choice::{DefaultPorts, Found, Nothing, Several};
pub(crate) use self::choice::{Choice, Purpose, choose};
pub(crate) use self::inventory::{Distance, Entry, inventory, processes_and_services};
use super::units::SystemdUnit;
use super::{Client, process};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_PORTS: [&str; 3] = ["127.0.0.1:3972", "127.0.0.1:3973", "127.0.0.1:3974"];

/// A node that runs, and answers this user.
pub(crate) struct RunningNode {
    pub client: Client,
    pub status: Status,
    pub directory: EnrolmentDirectory,
}

fn ask(socket: &str, timeout: Duration) -> Option<RunningNode> {
    let client = Client::new(vec![socket.to_owned()], timeout);
    let status = client.status_of_node(socket).ok()?;
    let directory = EnrolmentDirectory::new(status.own_node()?.data_dir.as_ref()?.as_ref()).ok()?;
    Some(RunningNode { client, status, directory })
}

pub(crate) fn running(entry: &Entry) -> Option<RunningNode> {
    let node = ask(entry.socket.as_ref()?, STATUS_TIMEOUT)?;
    Some(RunningNode { directory: entry.home.clone()?, ..node })
}

pub(crate) fn running_in(home: &EnrolmentDirectory) -> Option<RunningNode> {
    running(inventory::entry_of(&mut processes_and_services(), home.clone(), Distance::Here))
}

/// The addresses for `ctl`. A stopped node has one too, at which `status --watch` sees it return.
pub(crate) fn cluster_addresses(named: &[PathBuf]) -> Result<Vec<String>> {
    named.iter().try_for_each(|path| refuse_copied_link(path))?;
    match choose(&inventory(named), Purpose::Cluster) {
        Found(nodes) | Nothing(nodes) => Ok(nodes.iter().filter_map(Entry::address).collect()),
        DefaultPorts(near) => Ok(DEFAULT_PORTS
            .into_iter()
            .filter(|port| !is_of_other_directory(port, &near))
            .map(String::from)
            .collect()),
        Several(nodes) => bail!(
            "this host has nodes of several clusters. Run the command in the directory of one node, or add:{}",
            list(&nodes, data_or_node_option)
        ),
    }
}

fn data_or_node_option(node: &Entry) -> Option<String> {
    match &node.home {
        Some(home) => Some(format!("--data {}", quoted_path(home.path()))),
        None => Some(format!("--node {}", quoted(node.socket.as_ref()?))),
    }
}

/// The directory of the node of this host that listens at one of these addresses.
pub(crate) fn directory_at(addresses: &[String], named: &[PathBuf]) -> Option<EnrolmentDirectory> {
    let is_there = |entry: &Entry| entry.address().is_some_and(|own| addresses.contains(&own));
    inventory(named).into_iter().find(is_there)?.home
}

/// Whether the command is beside nodes that are configured by hand, and the cluster at `port` has none of them.
fn is_of_other_directory(port: &str, near: &[Entry]) -> bool {
    let here = Vec::from_iter(
        near.iter().filter(|entry| entry.distance == Distance::Here).flat_map(|entry| &entry.home),
    );
    let is_here = |path: &String| here.iter().any(|home| is_same_file(home.path(), path.as_ref()));
    let has_none = |node: RunningNode| {
        !node.status.nodes.iter().flat_map(|member| &member.data_dir).any(is_here)
    };
    !here.is_empty() && ask(port, STATUS_TIMEOUT).is_some_and(has_none)
}

/// The directory that was `given`, or else the one that is meant here. Its node may have left, or been removed.
pub(crate) fn find_directory(given: Option<&Path>, purpose: Purpose) -> Result<EnrolmentDirectory> {
    given.map_or(Ok(()), refuse_copied_link)?;
    let given = given.map(EnrolmentDirectory::new).transpose()?;
    choose_directory(&given.map_or_else(|| inventory(&[]), |home| vec![Entry::read(home)]), purpose)
}

pub(crate) fn choose_directory(all: &[Entry], purpose: Purpose) -> Result<EnrolmentDirectory> {
    let option = if matches!(purpose, Purpose::Node | Purpose::Start) { "--data " } else { "" };
    let name =
        |entry: &Entry| Some(option.to_owned() + &quoted(entry.home.as_ref()?.path().to_str()?));
    let entry = match choose(all, purpose) {
        Found(mut found) => found.remove(0),
        Several(all) => bail!("several directories match; name one of these:{}", list(&all, name)),
        Nothing(all) | DefaultPorts(all) => bail!(
            "found no node or service for this command: name its directory, as in {option}site.packmaster{}",
            list(&all, |_| None)
        ),
    };
    let home = entry.home.clone().with_context(|| describe(&entry))?;
    home.check_access()?;
    let is_set_up = match DirectoryKind::of(&home) {
        DirectoryKind::Enrolled(_) | DirectoryKind::Ended(_) => true,
        // A node that runs there must still be found.
        DirectoryKind::CannotTell(_) | DirectoryKind::Unmounted(_) => home.has_metadata(),
        DirectoryKind::Vacant | DirectoryKind::ByHand | DirectoryKind::CertificateOnly => false,
    };
    ensure!(is_set_up || purpose == Purpose::RemoveService, describe(&entry));
    Ok(home)
}

/// A line for each entry, which begins with the arguments that `name` it.
pub(crate) fn list(entries: &[Entry], name: impl Fn(&Entry) -> Option<String>) -> String {
    let summary = |entry| describe(entry).lines().next().unwrap_or_default().to_owned();
    let line =
        |entry| name(entry).map_or_else(|| describe(entry), |name| name + "  # " + &summary(entry));
    entries.iter().map(|entry| format!("\n  {}", printable(&line(entry)))).collect()
}

/// A sentence about the state of an entry, with the command that helps.
pub(crate) fn describe(entry: &Entry) -> String {
    if let Some(original) = &entry.marked_original {
        return copy::copied_marker_notice(original);
    }
    let Some(home) = &entry.home else { return "a process runs in an unknown directory".into() };
    let (title, path) = (printable(&home.title()), quoted_path(home.path()));
    let unit = SystemdUnit::find_for_directory(home);
    let is_running = entry.socket.is_some() || process::find_pid_using(home).is_some();
    if let Some(warning) = last_copy_warning(home) {
        return warning;
    }
    match DirectoryKind::of(home) {
        DirectoryKind::Enrolled(_) => {}
        // Only root can look into the directory of a service.
        DirectoryKind::CannotTell(_) if unit.is_some() && home.check_access().is_err() => {}
        DirectoryKind::CannotTell(why) => {
            return home.check_access().err().map_or(why, |why| why.to_string());
        }
        DirectoryKind::Unmounted(disk) => return disk.notice(home.path()),
        DirectoryKind::Ended(End::Left) => {
            return format!(
                "`packmaster leave` has ended {title}, in {path}. For another cluster, run this command in the \
                 directory of one of its nodes"
            );
        }
        DirectoryKind::Ended(end) => return end.notice(home),
        DirectoryKind::Vacant | DirectoryKind::ByHand | DirectoryKind::CertificateOnly
            if let Some(unit) = &unit =>
        {
            return unit.missing_directory_message();
        }
        DirectoryKind::Vacant => {
            return format!(
                "{path} is missing, or has no node: mount its disk, or put it back. If it is lost, see \"A missing \
                 data directory\" in guides/install.md"
            );
        }
        DirectoryKind::ByHand => {
            return format!("{path} is configured by hand: use `packmaster ctl --config`");
        }
        DirectoryKind::CertificateOnly => {
            return format!(
                "{path} has only the certificate of {title}: repeat its `join` or `serve`"
            );
        }
    }
    if let Some(former) = Records::read(home).former_place.filter(|_| !is_running) {
        // The files of a move are still visible at the place to which they were copied.
        return match DirectoryKind::of(&former) {
            DirectoryKind::Unmounted(disk) => disk.notice(former.path()),
            DirectoryKind::Ended(
                end @ End::Replaced(Replacement { is_mounted_on_path: true, .. }),
            ) => end.notice(&former),
            _ => match end_beside(&former, home) {
                Some(ref end @ End::Replaced(ref by)) if !by.copy.is_same(home) => {
                    format!("{path} is an older copy: {}", end.notice(&former))
                }
                _ => copy::displaced_notice(home, &former),
            },
        };
    }
    if let Some(original) = copy::original_of_running(home) {
        let state = if is_running { "runs" } else { "does not run" };
        return format!("{}, and {state}", copy::notice(home, &original));
    }
    let reason = unit.as_ref().and_then(|unit| Some(printable(&unit.state().ok()?.status_text)));
    let reason = reason.filter(|text| StatusKind::of(text) != Running).unwrap_or_default();
    if is_running && entry.is_node() && entry.socket.is_none() && reason.is_empty() {
        format!(
            "{title} runs in {path}, but does not answer yet. If it is starting, repeat this command"
        )
    } else if is_running {
        format!("{title} runs in {path}. {reason}")
    } else if StatusKind::of(&reason) == CannotStart {
        format!("The service of {title} {reason}")
    } else {
        format!("{title} does not run. To start it: {}", start_command(home))
    }
}

/// For a node whose directory was removed, and that cannot create it again because another one has its path.
fn last_copy_warning(home: &EnrolmentDirectory) -> Option<String> {
    process::started_at_path_of(home).find_map(|listener| {
        let status = ask(&listener.address, STATUS_TIMEOUT)?.status;
        let why = status.own_node()?.files.nameless.as_ref()?;
        Some(printable(&format!(
            "{} still runs, and has its data file only in its process. Do not stop it: {why}",
            status.answered_by
        )))
    })
}

pub(crate) fn start_command(home: &EnrolmentDirectory) -> String {
    let path = quoted_path(home.path());
    match SystemdUnit::find_for_directory(home).or_else(|| SystemdUnit::left_by(home)) {
        Some(unit) if unit.is_written_for(home) => unit.systemctl_command_line("start"),
        Some(unit) => unit.service_command_line(&path),
        None => format!("packmaster join --data {path}"),
    }
}

pub(crate) fn refuse_copied_link(path: &Path) -> Result<()> {
    let Some(original) = original_behind_link(path) else { return Ok(()) };
    bail!("{} is only a link: {}", path.display(), copy::copied_marker_notice(&original))
}
