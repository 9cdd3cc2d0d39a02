//! `packmaster serve --restore`: takes a state from an archive as the file that a new cluster begins with. The archive
//! is only read, unless the new cluster is told to take it over.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use packmaster_core::control::{ARCHIVE, ARCHIVE_URL, PACK_ON_LOW_SPACE, Settings, check_setting};
use packmaster_core::replica::partial_file_name;
use packmaster_server::disk::durable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::outln;
use packmaster_server::system::with_suffix;

use crate::tools::archive::{self, FolderUpToPiece, Patience, RestorePoint, SecretKeyFileArg};
use crate::tools::destination::check_file_path;
use crate::tools::from_archive::restore_archive_to_file;
use crate::tools::last::LastTransaction;
use crate::tools::shelf::past::PointInTime;
use crate::tools::{file_name_timestamp, open_read_only, own_command_replacing};

const MARKER_SUFFIX: &str = ".restoring";

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("of_archive").args(["at_seq", "at_time", "identity", "up_to",
    "take_over_archive"]).multiple(true).requires("restore"))]
pub(super) struct ServeRestoreArgs {
    /// Create a new cluster from the newest state of this archive, or the state at --at-time. The state is written to
    /// --file, which is named after the archive by default
    #[arg(long, value_name = "DIR-OR-URL", conflicts_with_all = ["readonly", "stop"])]
    restore: Option<String>,
    #[command(flatten)]
    at: PointInTime,
    /// Restore the file in this folder of the archive, up to and including this object
    #[arg(long, value_name = "FOLDER[/OBJECT]")]
    up_to: Option<FolderUpToPiece>,
    #[command(flatten)]
    identity: SecretKeyFileArg,
    /// Let the new cluster write to that archive, as a new timeline. The old cluster must be gone for good
    #[arg(long)]
    take_over_archive: bool,
}

impl ServeRestoreArgs {
    pub fn archive_location(&self) -> Option<&str> {
        self.restore.as_deref().map(|place| place.trim_prefix("archive:"))
    }

    /// The default for `--file`, named after the archive. `None` without `--restore`.
    pub fn default_restore_file(&self) -> Option<PathBuf> {
        let name = self.archive_location()?.trim_end_matches('/').rsplit('/').next();
        let name = name.filter(|name| !name.is_empty() && !name.starts_with('.'));
        Some(format!("{}.durus", name.unwrap_or("restored")).into())
    }

    /// Refuses `--restore` for an existing node, which may have newer commits, or come from another point in time.
    pub fn refuse_for_existing_node(&self, data: &Path, file: &Path) -> Result<()> {
        let again = own_command_replacing(
            &["--restore", "--at-seq", "--at-time", "--up-to", "--identity", "--file"],
            &format!("--file {}", super::quoted_path(file)),
        )
        .replace(" --take-over-archive", "");
        ensure!(
            self.restore.is_none(),
            "nothing is restored, since {} already has a node. To restore into a new node, name another --file. To \
             start the existing node: {again}",
            data.display()
        );
        Ok(())
    }

    /// Restores into `file`, and returns the settings of the new cluster. Does nothing without `--restore`.
    pub fn restore_into_file(&self, file: &Path) -> Result<Vec<(String, String)>> {
        let Some(archive) = self.archive_location() else { return Ok(Vec::new()) };
        let url = self.take_over_archive.then(|| to_archive_url_value(archive)).transpose()?;
        let restore_point = RestorePoint {
            moment: self.at.requested_moment(),
            up_to: self.up_to.clone(),
            has_older: false,
        };
        let summary =
            restore_archive_to_file("serve", archive, restore_point, &self.identity, file)?.1;
        let mut settings = summary.settings;
        // An archive says when this setting was on. It is on by default in the new cluster.
        let was_off = settings.remove(PACK_ON_LOW_SPACE).is_none_or(|value| value != "on");
        let stays_off = was_off && summary.cluster.is_some();
        if stays_off {
            settings.insert(PACK_ON_LOW_SPACE.to_owned(), "off".to_owned());
        }
        settings.retain(|name, _| !name.starts_with(ARCHIVE));
        if self.take_over_archive {
            // The archive settings of an earlier state could remove what is kept now, or encrypt to a replaced key.
            let store = archive::open(archive, false, self.identity.keys()?, Patience::OF_COMMAND)?;
            let newest = archive::newest_settings(&store)?;
            settings.extend(newest.into_iter().filter(|(name, _)| name.starts_with(ARCHIVE)));
        }
        // A later version may have written settings that this one does not know.
        settings.retain(|name, value| check_setting(name, value).is_ok());
        let in_use = Settings::from_texts(&settings);
        let mut settings = Vec::from_iter(settings);
        // The URL is set last, so that nothing is archived before it is known how to encrypt it.
        settings.extend(url.map(|url| (ARCHIVE_URL.to_owned(), url)));
        let restored = open_read_only(file)?;
        let last =
            LastTransaction::read(restored.len()?, |offset, buf| restored.read_at(offset, buf))?;
        let state = last.map(|last| {
            let time = packmaster_core::admin::exact_rfc3339(last.time_us).unwrap_or_default();
            format!(", up to seq {} of {time}", last.seq)
        });
        outln!(
            "Restored {}{}, with the old settings ({} changed). The new cluster {}.",
            file.display(),
            state.unwrap_or_default(),
            settings.len(),
            if self.take_over_archive { "takes over the archive" } else { "has no archive" }
        );
        if stays_off {
            outln!(
                "It does not pack by itself when disk space is low, since the archive does not show that the old \
                 cluster did. To change that: packmaster ctl config set {PACK_ON_LOW_SPACE} on"
            );
        }
        if self.take_over_archive {
            let duration = |us| humantime::format_duration(Duration::from_micros(us));
            let recipients = Some(&*in_use.archive_recipients).filter(|keys| !keys.is_empty());
            outln!(
                "It uses the newest settings of the archive:\n  archive.every {}\n  archive.keep {}{}\n  \
                 archive.recipient {}",
                duration(in_use.archive_every_ms * 1000),
                duration(in_use.archive_keep_us),
                if in_use.archive_keep_us == 0 { " (nothing is removed)" } else { "" },
                recipients.unwrap_or("(none: it is not encrypted)")
            );
        }
        Ok(settings)
    }
}

/// Refuses to create an empty database in the place of one whose restore has not finished.
pub(super) fn refuse_if_unfinished(file: &Path) -> Result<()> {
    let leftovers = [MARKER_SUFFIX, &partial_file_name("")].map(|suffix| with_suffix(file, suffix));
    let found = leftovers.iter().filter(|path| path.exists()).map(|path| super::quoted_path(path));
    let found = Vec::from_iter(found);
    ensure!(
        file.exists() || found.is_empty(),
        "a restore of {} has not finished. Repeat that command, which continues where it has stopped. To begin with an \
         empty database instead: rm {}",
        file.display(),
        found.join(" ")
    );
    Ok(())
}

/// Keeps a restored file from being in the way of the same command, until that file has its node.
pub(super) struct UnfinishedRestore<'a> {
    file: &'a Path,
    home: &'a EnrolmentDirectory,
    /// Exists and is locked during the restore. Only a command that is killed leaves it behind.
    marker: (PathBuf, File),
}

impl<'a> UnfinishedRestore<'a> {
    pub fn begin(file: &'a Path, home: &'a EnrolmentDirectory) -> Result<UnfinishedRestore<'a>> {
        check_file_path(file)?;
        let path = with_suffix(file, MARKER_SUFFIX);
        let has_file = file.symlink_metadata().is_ok();
        ensure!(
            !has_file || path.exists(),
            "{} exists: name a new file with --file, or leave out --restore to serve the existing file",
            file.display()
        );
        let marker = File::create(&path)
            .with_context(|| format!("cannot write in the directory of {}", file.display()))?;
        let is_taken = matches!(marker.try_lock(), Err(TryLockError::WouldBlock));
        ensure!(!is_taken, "another command is restoring {}", file.display());
        if has_file {
            // Somebody may have used the file since.
            let aside = with_suffix(file, &format!(".interrupted-{}", file_name_timestamp()));
            durable::rename(file, &aside)?;
            outln!("An interrupted restore has left a file, which is now {}.", aside.display());
        }
        Ok(UnfinishedRestore { file, home, marker: (path, marker) })
    }
}

impl Drop for UnfinishedRestore<'_> {
    fn drop(&mut self) {
        if !self.home.configuration().exists() {
            // The same command then fetches nothing again.
            if self.file.symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.nlink() == 1) {
                let _ = fs::rename(self.file, with_suffix(self.file, &partial_file_name("")));
            }
            let _ = fs::remove_file(self.file);
        }
        let _ = fs::remove_file(&self.marker.0);
    }
}

/// The archive's location as a value of the setting `archive.url`.
fn to_archive_url_value(archive: &str) -> Result<String> {
    let absolute =
        if archive.contains("://") { archive.into() } else { std::path::absolute(archive)? };
    Ok(check_setting(ARCHIVE_URL, &absolute.to_string_lossy())?.unwrap_or_default())
}
