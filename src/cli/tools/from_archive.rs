//! Writes one state of an archive into a new file, for `serve --restore` and `ctl restore --from`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use packmaster_core::admin::shell::quoted;
use packmaster_core::replica::{Options, Replica, note_name};
use packmaster_server::archive::PieceSummary;
use packmaster_server::disk::HashBehind;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::system::lock;

use super::archive::{self, Reader, RestoreError, RestorePoint, SecretKeyFileArg};
use super::{own_command_replacing, progress_bar_callback, split_dir_and_name};

/// Writes the state to `file`, and returns what the archive says about its cluster. `command` prefixes the messages.
pub(crate) fn restore_archive_to_file(
    command: &str,
    archive: &str,
    restore_point: RestorePoint,
    identity: &SecretKeyFileArg,
    file: &Path,
) -> Result<PieceSummary> {
    let until = restore_point.moment;
    let (directory, name) = split_dir_and_name(file)?;
    let store = archive::open(archive, false, identity.keys()?)?;
    let reader = Reader::new(store, archive, restore_point);
    let disk = Arc::new(PosixDisk::new(directory).for_copies().writing_behind());
    let options = Options { until, ..Options::default() };
    let mut replica =
        Replica::new(disk, name, options, progress_bar_callback()).hashed_by(HashBehind::start);
    match archive::restore(&reader, &mut replica, &mut |why| errln!("packmaster {command}: {why}"))
    {
        Ok(_) => drop(replica),
        Err(RestoreError::Other(error)) => return Err(anyhow!("{error}")),
        Err(RestoreError::Lacks { fallback_state: None, .. }) => bail!(
            "nothing was restored. To see what can be restored:\nnext: packmaster archive list {}",
            quoted(archive)
        ),
        Err(RestoreError::Lacks { fallback_state: Some(whole), .. }) => {
            let again = own_command_replacing(
                &["--at-seq", "--at-time", "--up-to"],
                &whole.restore_options_text(),
            );
            bail!(
                "nothing was restored. The newest complete state before that is {whole}. To restore it:\nnext: {again}"
            )
        }
    }
    // Nobody keeps this file up to date.
    let _ = std::fs::remove_file(directory.join(note_name(name)));
    if let Some(remark) = lock(&reader).stale_state_warning() {
        errln!("packmaster {command}: {remark}");
    }
    Ok(lock(&reader).chosen_folder_summary())
}
