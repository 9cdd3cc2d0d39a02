//! `ctl copy`: says what a copy of a data directory is, or takes the archive back from one.

mod mount_on;
mod replace;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::problems::DIRECTORY_COPIED_CODE;
use packmaster_core::control::ARCHIVE_URL;
use packmaster_core::next_step::quoted;
use packmaster_core::storage::task::RECOVERING;
use packmaster_proto::admin::{TakeBackArchive, admin_request};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::DirectoryKind;
use packmaster_server::enrolment::records::{Answer, Records};
use packmaster_server::system::quoted_path;

use crate::client::host::{self, Purpose};
use crate::client::{Client, Failure, refused};
use crate::ctl::{CtlOutput, POLL_INTERVAL};
use crate::tools::{command_line_with_flag, error_text};

/// Added to `--timeout`, since a node reads or uploads its whole file.
const WHOLE_FILE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Make the copy a database of its own, such as a staging site
    #[command(after_help = "\
The copy gets a new cluster id and a new CA. So it drops the archive, and no proxy can use it. It keeps \
its data and its other settings, but not the files from before its last pack. A running node restarts, so its \
clients must connect again.
Example: packmaster ctl copy new-database --data staging/site.packmaster")]
    NewDatabase {
        /// Do it although the directory is at its recorded path, as for a copy from another host
        #[arg(long)]
        from_another_host: bool,
    },
    /// Say that a directory has moved: it takes the place of its original, which then no longer starts
    #[command(after_help = "\
This is refused while the original runs, or unless the copy is known to have all its commits. Only the path at \
which the directory has last run is examined. The original's files stay, and its service moves to the copy.
Examples: packmaster ctl copy replace-original --data /mnt/new/site.packmaster
          packmaster ctl copy replace-original --data /mnt/new --mount-on /var/lib/packmaster")]
    ReplaceOriginal {
        /// The copy will be mounted on this path of the original: rename the original, and leave an empty mount point
        #[arg(long, value_name = "DIR")]
        mount_on: Option<PathBuf>,
        /// Do it although the original has, or may have, commits that the copy lacks
        #[arg(long)]
        accept_loss: bool,
    },
    /// Continue the archive after a copy has written to it, if the database cannot tell that it is the original
    #[command(after_help = "\
This database begins a new timeline, with a full upload. What the copy has written stays in the former timeline.
Example: packmaster ctl copy take-back-archive")]
    TakeBackArchive,
}

impl Verb {
    pub(in crate::ctl) fn is_for_directory(&self) -> bool {
        !matches!(self, Verb::TakeBackArchive)
    }
}

pub(in crate::ctl) fn run(
    client: &Client,
    verb: &Verb,
    data: Option<&Path>,
) -> Result<CtlOutput, Failure> {
    let deadline = Instant::now() + client.timeout() + WHOLE_FILE_TIMEOUT;
    let home = || {
        ensure!(
            client.nodes().is_empty(),
            "this command works in a directory of this host: name that with --data"
        );
        let home = host::find_directory(data, Purpose::Start)?;
        DirectoryKind::of(&home).refuse_if_unusable(&home)?;
        Ok(home)
    };
    let done = match verb {
        Verb::NewDatabase { from_another_host } => {
            home().and_then(|home| make_new_database(&home, *from_another_host, deadline))
        }
        Verb::ReplaceOriginal { mount_on: Some(path), accept_loss } => data
            .context("name the copy with --data")
            .and_then(|data| mount_on::run(&EnrolmentDirectory::new(data)?, path, *accept_loss)),
        Verb::ReplaceOriginal { mount_on: None, accept_loss } => {
            home().and_then(|home| replace::run(&home, *accept_loss, deadline))
        }
        Verb::TakeBackArchive => take_back_archive(client, deadline),
    };
    let failure =
        |error: anyhow::Error| error.downcast().unwrap_or_else(|other| refused(error_text(&other)));
    done.map_err(failure)
}

fn shown(home: &EnrolmentDirectory) -> String {
    quoted_path(home.path())
}

/// The node goes on with the work after the deadline.
fn wait_until(deadline: Instant, what: &str, is_done: impl Fn() -> bool) -> Result<(), Failure> {
    while !is_done() {
        if Instant::now() >= deadline {
            return Err(Failure::Unknown(format!(
                "{what} yet: see `packmaster status`, and repeat this command"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn make_new_database(
    home: &EnrolmentDirectory,
    is_from_another_host: bool,
    deadline: Instant,
) -> Result<CtlOutput> {
    let path = shown(home);
    let records = Records::read(home);
    let original = records.recorded_original();
    if !records.is_new_database_ordered {
        let anyway = command_line_with_flag("--from-another-host");
        if records.answer() == Some(Answer::NewDatabase) && !is_from_another_host {
            let text = format!(
                "{path} is a database of its own already. Only if it was copied from another host since: {anyway}"
            );
            return Ok(CtlOutput::from_message(text).changed(false));
        }
        ensure!(home.is_node(), "a second proxy needs an invitation: packmaster invite --proxy");
        ensure!(
            !copy::has_other_members(home),
            "{path} has one of several members, and only a single node can become a new database. {}",
            copy::staging_advice(original.as_ref().unwrap_or(home).path())
        );
        ensure!(
            is_from_another_host || original.is_some(),
            "{path} has last run at this path, so it may be the original. As a new database, it would lose its \
             proxies and its archive. Only if it was copied from another host: {anyway}"
        );
        original.iter().try_for_each(|original| copy::refuse_shared_data_file(home, original))?;
    }
    let lock = copy::lock(home);
    // A node that was moved while it runs, or runs in a container, is no copy.
    ensure!(lock.is_ok() || records.former_place.is_none(), "a node runs in {path}: stop it first");
    let mut text =
        format!("{path} is now a database of its own, with a new CA. {}", what_is_dropped(home));
    if home.path().join(RECOVERING).exists() {
        text += "\nIts node had found damage, so it may lack the last commits of the original.";
    }
    copy::order_new_database(home)?;
    match lock {
        Ok(lock) => {
            if let Some(original) = &original
                && let Some(options) = copy::leave_addresses_of(original, home, &lock)?
            {
                text += &format!("\nIt had the address of its original. It now has {options}");
            }
            copy::become_new_database(home, &lock)?;
        }
        Err(_) => {
            let has_settings = || home.metadata().is_ok_and(|note| note.settings.is_empty());
            let serves = || host::running_in(home).is_some_and(|node| node.status.master.is_some());
            let is_done =
                || !Records::read(home).is_new_database_ordered && has_settings() && serves();
            wait_until(deadline, "the node has not restarted", is_done)?;
        }
    }
    Ok(CtlOutput::from_message(text).changed(true))
}

fn what_is_dropped(home: &EnrolmentDirectory) -> String {
    let state = copy::stored_state(home);
    let archive = match state.as_ref().and_then(|state| state.setting(ARCHIVE_URL)) {
        Some(url) => {
            format!("It no longer writes to the archive {}, and has no other one.", quoted(url))
        }
        None => "It has no archive.".to_owned(),
    };
    archive
        + " The proxies of the original cannot use it: `packmaster invite --proxy` adds a new one."
}

fn take_back_archive(client: &Client, deadline: Instant) -> Result<CtlOutput> {
    let status = client.status()?;
    if let Some(copy) = status.problems.iter().find(|problem| problem.code == DIRECTORY_COPIED_CODE)
    {
        bail!("{} See `packmaster status`", copy.text);
    }
    let url = status.backups.archive.context("this database has no archive")?.url;
    let began = Instant::now();
    let reply = client.change(admin_request::Verb::TakeBackArchive(TakeBackArchive {}))?;
    let is_written = || {
        let Ok(status) = client.status() else { return false };
        let is_failing = status.problems.iter().any(|problem| problem.code == "archive_failing");
        let Some(archive) = status.backups.archive.filter(|_| !is_failing) else { return false };
        archive
            .behind_seconds
            .is_some_and(|behind| behind <= archive.every_seconds + began.elapsed().as_secs_f64())
    };
    wait_until(deadline, "the archive is not up to date", is_written)?;
    let text = format!("The archive {} has the newest state of this database.", quoted(&url));
    Ok(CtlOutput::from_message(text).changed(!reply.is_unchanged))
}
