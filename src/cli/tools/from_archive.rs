//! Writes one state of an archive into a new file, for `serve --restore` and `ctl restore --from`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail};
use indicatif::HumanBytes;
use packmaster_core::next_step::{NextStep, quoted, run};
use packmaster_core::replica::{Options, Replica, note_name, partial_file_name};
use packmaster_server::archive::{FolderName, PieceSummary, VerifiedState};
use packmaster_server::disk::HashBehind;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::system::lock;

use super::archive::{self, Patience, Reader, RestoreError, RestorePoint, SecretKeyFileArg};
use super::{own_command_replacing, progress_bar_callback, split_dir_and_name};

pub(crate) const STATE_OPTIONS: [&str; 3] = ["--at-seq", "--at-time", "--up-to"];

/// Writes the state to `file`. Returns its folder, and what that says about its cluster. `command` prefixes messages.
pub(crate) fn restore_archive_to_file(
    command: &str,
    archive: &str,
    restore_point: RestorePoint,
    identity: &SecretKeyFileArg,
    file: &Path,
) -> Result<(Option<FolderName>, PieceSummary)> {
    let until = restore_point.moment;
    let (directory, name) = split_dir_and_name(file)?;
    let store = archive::open(archive, false, identity.keys()?, Patience::OF_COMMAND)?;
    let reader = Reader::new(store, archive, restore_point);
    let disk = Arc::new(PosixDisk::new(directory).for_copies().writing_behind());
    let options = Options { until, ..Options::default() };
    let mut replica =
        Replica::new(disk, name, options, progress_bar_callback()).hashed_by(HashBehind::start);
    match archive::restore(&reader, &mut replica, &mut |why| errln!("packmaster {command}: {why}"))
    {
        Ok(_) => drop(replica),
        Err(RestoreError::Other(error)) => {
            let part = directory.join(partial_file_name(name));
            let Some(len) = part.metadata().ok().map(|meta| meta.len()).filter(|len| *len > 0)
            else {
                replica.discard_part()?;
                bail!("{error}");
            };
            bail!(
                "{error}\n{} stay in {}, and the same command does not fetch them again. If you give up, delete that \
                 file",
                HumanBytes(len),
                part.display()
            );
        }
        Err(RestoreError::Lacks { fallback_state, .. }) => {
            let next = advise_other_state(archive, fallback_state.as_deref(), &[], "");
            bail!("nothing was restored. {next}")
        }
    }
    // Nobody keeps this file up to date.
    let _ = std::fs::remove_file(directory.join(note_name(name)));
    let reader = lock(&reader);
    for remark in reader.writer_remark().into_iter().chain(reader.stale_state_warning()) {
        errln!("packmaster {command}: {remark}");
    }
    Ok((reader.chosen_folder_name(), reader.chosen_folder_summary()))
}

/// What to do if the archive lacks the requested state. The command gets `added` in place of the `dropped` options.
pub(crate) fn advise_other_state(
    archive: &str,
    whole: Option<&VerifiedState>,
    dropped: &[&str],
    added: &str,
) -> NextStep {
    let Some(whole) = whole else {
        let list = format!("packmaster archive list {}", quoted(archive));
        return run(list, "To see what can be restored");
    };
    let options = whole.restore_options_text() + added;
    let again = own_command_replacing(&[&STATE_OPTIONS, dropped].concat(), &options);
    run(again, format!("The newest complete state before that is {whole}. To restore it"))
}
