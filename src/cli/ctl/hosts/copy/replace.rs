//! `ctl copy replace-original`: completes the move of a directory. It examines only the recorded path.
//!
//! All checks come before the first change. The answer is recorded after the original is marked, so that an
//! interrupted command can be repeated.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::problems::DIRECTORY_COPIED_CODE;
use packmaster_core::control::ARCHIVE_URL;
use packmaster_core::datadir::identity;
use packmaster_core::datadir::orphans::ORPHANS_DIRECTORY;
use packmaster_core::storage::promise;
use packmaster_server::disk::durable;
use packmaster_server::disk::posix::DirLock;
use packmaster_server::enrolment::commits::{Evidence, has_all_commits};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::records::{Answer, Records, end_beside};
use packmaster_server::node::admin::archiver::TAKEOVER_MARKER_FILE;
use packmaster_server::node::datadir::last_commit;

use super::{shown, wait_until};
use crate::client::host;
use crate::client::process;
use crate::client::units::SystemdUnit;
use crate::ctl::CtlOutput;
use crate::tools::command_line_with_flag;
use crate::tools::setup::service;

/// A single node does not recover from the loss of these files. The Raft log and the data are read.
const NEEDED_FILES: [&str; 7] = [
    promise::NAME,
    identity::NAME,
    "packmaster.toml",
    "tls/ca.pem",
    "tls/cert.pem",
    "tls/key.pem",
    "tls/enrolment.json",
];
/// The original may have got these after the copy was made.
const AUTHORITY_FILES: [&str; 3] = ["authority/ca.key", "authority/ca.pem", "authority/issued.pem"];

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
) -> Result<CtlOutput> {
    let path = shown(home);
    refuse_unwritten_files(home)?;
    let records = Records::read(home);
    ensure!(!records.is_new_database_ordered, "{path} is becoming a new database");
    let has_changed = records.recorded_original().is_some();
    let mut lines = match records.recorded_original() {
        Some(original) => {
            let lock = records.former_place.map(|_| copy::lock(home)).transpose();
            let _lock = lock.with_context(|| format!("stop the node in {path} first"))?;
            replace(home, &original, accepts_loss)?
        }
        None if records.answer() == Some(Answer::ReplacesOriginal) => {
            vec![format!("{path} has replaced its original already.")]
        }
        None => bail!(
            "{path} is not a copy: it has last run at this path, so there is nothing to replace. Name the copy with \
             --data. A directory that a link or a mount keeps at its former path needs no such command"
        ),
    };
    let is_stopped = || process::find_pid_using(home).is_none();
    let start = || is_stopped().then(|| format!("To start it: {}", host::start_command(home)));
    lines.extend(service::move_left_unit(home)?.or_else(start));
    let is_copy = |status: Status| {
        status.problems.iter().any(|problem| problem.code == DIRECTORY_COPIED_CODE)
    };
    wait_until(deadline, "the node has not noticed", || {
        !host::running_in(home).is_some_and(|node| is_copy(node.status))
    })?;
    Ok(CtlOutput::from_message(lines.join("\n")).changed(has_changed))
}

/// A power failure soon after `cp` leaves files that are empty, or have only zeros.
pub(super) fn refuse_unwritten_files(home: &EnrolmentDirectory) -> Result<()> {
    for name in NEEDED_FILES.into_iter().chain(AUTHORITY_FILES) {
        let bytes = std::fs::read(home.path().join(name));
        ensure!(
            !bytes.is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0)),
            "{} is an incomplete copy: {name} is empty. Nothing is replaced. Copy the original again, into a new \
             directory",
            shown(home)
        );
    }
    Ok(())
}

/// Returns the lines to print.
fn replace(
    home: &EnrolmentDirectory,
    original: &EnrolmentDirectory,
    accepts_loss: bool,
) -> Result<Vec<String>> {
    let (path, from) = (shown(home), shown(original));
    let kind = DirectoryKind::of(original);
    let identity = |home: &EnrolmentDirectory| std::fs::read(home.path().join(identity::NAME)).ok();
    // The original may have got a new CA since the copy was made.
    let is_same_node = original.is_copy_of(home)
        || identity(home).is_some_and(|own| Some(own) == identity(original));
    let is_there = is_same_node && !matches!(kind, DirectoryKind::Unmounted(_));
    let ended = |end: End| match &end {
        End::Replaced(replacement) if replacement.copy.is_same(home) => None,
        _ => Some(end.notice(original)),
    };
    let doubt = match kind {
        DirectoryKind::Unmounted(disk) => Some(disk.notice(original.path())),
        DirectoryKind::CannotTell(why) => {
            Some(original.check_access().err().map_or(why, |why| why.to_string()))
        }
        DirectoryKind::Ended(end) if is_there => ended(end),
        _ if is_there => None,
        _ if last_commit::lacks_last_commit_of(home.path(), original.path()) => Some(format!(
            "the node has had later commits in {from}. Mount its disk, or find that directory"
        )),
        _ => end_beside(original, home).and_then(ended),
    };
    if let Some(doubt) = doubt.as_ref().filter(|_| !accepts_loss) {
        let anyway = command_line_with_flag("--accept-loss");
        bail!(
            "{path} may lack commits, so nothing is replaced: {doubt}\nOnly to give up any such commits: {anyway}"
        );
    }
    copy::refuse_shared_data_file(home, original)?;
    let stopped = is_there.then(|| check(home, original, accepts_loss)).transpose()?;
    durable::sync_tree(home.path())?;
    if is_there || accepts_loss {
        allow_new_timeline(home)?;
    }
    if accepts_loss && home.is_node() {
        last_commit::accept_loss(home.path())?;
    }
    let marked = copy::mark_as_replaced(original, is_there, home);
    copy::record_move(home, original)?;
    let keep = stopped.as_ref().and_then(|original| reason_to_keep(original, home));
    let fate = match marked {
        _ if !is_there => format!(
            "{from} is not there, so nothing was compared. If it comes back, do not start it."
        ),
        Ok(()) => {
            format!("{from} no longer starts. {}", keep.unwrap_or("It can be deleted.".into()))
        }
        Err(why) => format!(
            "{from} cannot be marked as replaced ({why}), so it could start again with old data. Unmount its disk, and \
             remove that from /etc/fstab. {}",
            keep.unwrap_or_default()
        ),
    };
    Ok(vec![format!("{path} has replaced its original."), fate.trim_end().to_owned()])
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
    let is_lacking =
        |name: &&str| original.path().join(name).exists() && !home.path().join(name).exists();
    if let Some(name) = NEEDED_FILES.into_iter().find(is_lacking) {
        bail!(
            "{path} is an incomplete copy: it lacks {name}. Nothing is replaced. Copy {from} again, into a new \
             directory"
        );
    }
    if !home.is_node() && home.has_metadata() {
        ensure!(
            process::find_pid_using(original).is_none(),
            "the proxy in {from} must be stopped first"
        );
        return Ok(StoppedOriginal { home: original, evidence: Evidence::Yes, _lock: lock });
    }
    ensure!(
        copy::stored_state(home).is_some() || copy::stored_state(original).is_none(),
        "{path} is an incomplete copy: its Raft log is missing or damaged. Nothing is replaced. Copy {from} again, \
         into a new directory"
    );
    let evidence = has_all_commits(home, original);
    let anyway = command_line_with_flag("--accept-loss");
    match &evidence {
        Evidence::No if !accepts_loss => bail!(
            "the original in {from} has commits that {path} lacks, so nothing is replaced. Copy the stopped \
             original into a new directory. Only to give those commits up: {anyway}"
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

fn has_own_orphans(original: &EnrolmentDirectory, copy: &EnrolmentDirectory) -> bool {
    let [theirs, ours] = [original, copy].map(|home| home.path().join(ORPHANS_DIRECTORY));
    let mut orphans = Path::read_dir(&theirs).into_iter().flatten().flatten();
    orphans.any(|orphan| !ours.join(orphan.file_name()).exists())
}

/// A restart or a pack of a single original has changed its archive, although there was no commit.
fn allow_new_timeline(home: &EnrolmentDirectory) -> Result<()> {
    let state = copy::stored_state(home).filter(|state| state.members().count() == 1);
    let Some(url) = state.as_ref().and_then(|state| state.setting(ARCHIVE_URL)) else {
        return Ok(());
    };
    let marker = home.path().join(TAKEOVER_MARKER_FILE);
    durable::write(&marker, url, 0o600)
        .with_context(|| format!("cannot write {}", marker.display()))?;
    Ok(())
}
