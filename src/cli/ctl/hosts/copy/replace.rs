//! `ctl copy replace-original`: completes the move of a node's directory.
//!
//! All checks come before the first change. The answer is recorded after the originals are marked, so that an
//! interrupted command can be repeated.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::problems::{DIRECTORY_COPIED_CODE, ORIGINAL_MISSING_CODE};
use packmaster_core::control::ARCHIVE_URL;
use packmaster_core::datadir::identity;
use packmaster_core::datadir::orphans::ORPHANS_DIRECTORY;
use packmaster_core::next_step::quoted;
use packmaster_core::storage::promise;
use packmaster_server::disk::posix::DirLock;
use packmaster_server::enrolment::commits::{Evidence, has_all_commits};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::records::{Answer, Records};
use packmaster_server::enrolment::{copy, twin};
use packmaster_server::node::admin::archiver::TAKEOVER_MARKER_FILE;
use packmaster_server::root::give_to_owner;
use rustix::fs::{Access, access};

use super::{shown, wait_until};
use crate::client::host;
use crate::client::process;
use crate::client::units::SystemdUnit;
use crate::tools::command_line_with_flag;
use crate::tools::setup::service;

/// A single node does not recover from the loss of these files. The Raft log and the data are read.
const NEEDED_FILES: [&str; 5] =
    [promise::NAME, identity::NAME, "packmaster.toml", "tls/ca.pem", "tls/key.pem"];

/// An original that cannot start while this exists.
pub(super) struct StoppedOriginal<'a> {
    home: &'a EnrolmentDirectory,
    /// Whether the copy has its commits.
    evidence: Evidence,
    _lock: Option<DirLock>,
}

pub(super) fn run(
    home: &EnrolmentDirectory,
    accepts_loss: bool,
    deadline: Instant,
) -> Result<String> {
    let path = shown(home);
    let records = Records::read(home);
    ensure!(!records.is_new_database_ordered, "{path} is becoming a new database");
    ensure!(
        records.has_come_from_elsewhere(),
        "{path} is not a copy of a directory of this host, so there is nothing to replace. Name the copy with --data. \
         A directory that a link or a mount keeps at its former path needs no such command"
    );
    let originals = copy::originals_to_replace(home, &host::directories_in_use());
    // An original on a read-only disk was not marked, and may have become writable since.
    let can_be_marked =
        |original: &EnrolmentDirectory| access(original.path(), Access::WRITE_OK).is_ok();
    let mut lines = if records.answer == Some(Answer::ReplacesOriginal)
        && !originals.iter().any(can_be_marked)
    {
        vec![format!("{path} has replaced its original already.")]
    } else {
        replace(home, &originals, accepts_loss)?
    };
    let is_stopped = || process::find_pid_using(home).is_none();
    let start = || is_stopped().then(|| format!("To start it: {}", host::start_command(home)));
    lines.extend(service::move_left_unit(home)?.or_else(start));
    let is_copy = |status: Status| {
        let mut codes = status.problems.iter().map(|problem| problem.code.as_str());
        codes.any(|code| [DIRECTORY_COPIED_CODE, ORIGINAL_MISSING_CODE].contains(&code))
    };
    wait_until(deadline, "the node has not noticed", || {
        !host::running_in(home).is_some_and(|node| is_copy(node.status))
    })?;
    Ok(lines.join("\n"))
}

/// Returns the lines to print.
fn replace(
    home: &EnrolmentDirectory,
    originals: &[EnrolmentDirectory],
    accepts_loss: bool,
) -> Result<Vec<String>> {
    let path = shown(home);
    let stopped = originals.iter().map(|original| check(home, original, accepts_loss));
    let stopped = stopped.collect::<Result<Vec<_>>>()?;
    let mut places =
        copy::missing_originals(home).into_iter().chain(Records::read(home).former_place);
    let missing = places.rfind(|place| !place.has_metadata());
    copy::record_place(home, originals)?;
    twin::record_as_stand_in(home, originals);
    let mut lines = vec![format!("{path} has replaced its original.")];
    for original in &stopped {
        allow_new_timeline(home)?;
        lines.push(retire(original, home)?);
        lines.extend(advise_peer_address(home, original.home));
    }
    if let Some(missing) = missing.filter(|_| stopped.is_empty()) {
        lines.push(format!(
            "{} is not there, so its commits were not compared. If it comes back, such as with its disk, do not \
             start it.",
            shown(&missing)
        ));
    }
    copy::record_answer(home, Answer::ReplacesOriginal)?;
    Ok(lines)
}

pub(super) fn check<'a>(
    home: &EnrolmentDirectory,
    original: &'a EnrolmentDirectory,
    accepts_loss: bool,
) -> Result<StoppedOriginal<'a>> {
    original.check_access()?;
    let (path, from) = (shown(home), shown(original));
    let lock = copy::lock_without_writing(original).with_context(|| {
        let unit = SystemdUnit::find_for_directory(original);
        let stop = unit.map(|unit| format!(" ({})", unit.systemctl_command_line("stop")));
        format!("the original in {from} must be stopped first{}", stop.unwrap_or_default())
    })?;
    ensure!(
        copy::stored_state(home).is_some() || copy::stored_state(original).is_none(),
        "{path} is an incomplete copy: its Raft log is missing or damaged. Nothing is replaced. Copy {from} again, \
         into a new directory"
    );
    let is_lacking =
        |name: &&str| original.path().join(name).exists() && !home.path().join(name).exists();
    if let Some(name) = NEEDED_FILES.into_iter().find(is_lacking) {
        bail!(
            "{path} is an incomplete copy: it lacks {name}. Nothing is replaced. Copy {from} again, into a new \
             directory"
        );
    }
    let evidence = has_all_commits(home, original);
    let anyway = command_line_with_flag("--accept-loss");
    let may_have_own_commits = || {
        let has_run = home.has_metadata() && Records::read(home).former_place.is_none();
        has_run && !matches!(has_all_commits(original, home), Evidence::Yes)
    };
    match &evidence {
        Evidence::No if !accepts_loss && may_have_own_commits() => bail!(
            "the original in {from} has commits that {path} lacks, so nothing is replaced. The copy has run too, and \
             may have commits that the original lacks: do not copy one over the other. To keep the original's commits, \
             copy it into a new directory. Only to give them up, and keep those of the copy: {anyway}"
        ),
        Evidence::No if !accepts_loss => bail!(
            "the original in {from} has commits that {path} lacks, so nothing is replaced. Make a new copy while the \
             original is stopped. Only to give those commits up: {anyway}"
        ),
        Evidence::Unknown(why) if !accepts_loss => bail!(
            "the original in {from} may have commits that {path} lacks, so nothing is replaced: {why}. Only to give up \
             any such commits: {anyway}"
        ),
        _ => Ok(StoppedOriginal { home: original, evidence, _lock: lock }),
    }
}

/// A sentence, unless the original can be deleted.
pub(super) fn reason_to_keep(
    original: &StoppedOriginal<'_>,
    home: &EnrolmentDirectory,
) -> Option<String> {
    let keep = match original.evidence {
        Evidence::Yes if !has_own_orphans(original.home, home) => None,
        Evidence::Yes => Some("its directory `orphans` has data that the copy lacks"),
        Evidence::No => Some("it has commits that the copy lacks"),
        Evidence::Unknown(_) => Some("it may have commits that the copy lacks"),
    };
    keep.map(|why| format!("Keep it: {why}."))
}

/// Marks the original, and says what may become of it.
fn retire(original: &StoppedOriginal<'_>, home: &EnrolmentDirectory) -> Result<String> {
    let from = shown(original.home);
    let keep = reason_to_keep(original, home).map(|sentence| format!(" {sentence}"));
    Ok(match copy::mark_as_replaced(original.home, home)? {
        None => format!("{from} no longer starts.{}", keep.unwrap_or(" It can be deleted.".into())),
        Some(why) => format!(
            "{from} cannot be marked as replaced ({why}), so it could start again with old data. Unmount its disk, and \
             remove that from /etc/fstab.{}",
            keep.unwrap_or_default()
        ),
    })
}

fn has_own_orphans(original: &EnrolmentDirectory, copy: &EnrolmentDirectory) -> bool {
    let [theirs, ours] = [original, copy].map(|home| home.path().join(ORPHANS_DIRECTORY));
    let mut orphans = Path::read_dir(&theirs).into_iter().flatten().flatten();
    orphans.any(|orphan| !ours.join(orphan.file_name()).exists())
}

/// A copy that has run beside its original has other ports than the proxies know.
fn advise_peer_address(home: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Option<String> {
    let peer = |home: &EnrolmentDirectory| Some(home.read_node().ok()?.check().ok()?.listen.peer);
    let known = peer(original).filter(|known| Some(known) != peer(home).as_ref())?;
    let has_invited = !original.metadata().ok()?.is_private;
    has_invited.then(|| {
        format!("So that its proxies find this node, start it with --peer {}", quoted(&known))
    })
}

/// A restart or a pack of a single original has changed its archive, although there was no commit.
fn allow_new_timeline(home: &EnrolmentDirectory) -> Result<()> {
    let state = copy::stored_state(home).filter(|state| state.members().count() == 1);
    let Some(url) = state.as_ref().and_then(|state| state.setting(ARCHIVE_URL)) else {
        return Ok(());
    };
    let marker = home.path().join(TAKEOVER_MARKER_FILE);
    std::fs::write(&marker, url).with_context(|| format!("cannot write {}", marker.display()))?;
    give_to_owner(&marker);
    Ok(())
}
