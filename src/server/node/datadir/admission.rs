//! Decides whether a node may start in its directory, and leaves the markers by which later starts decide that.

use std::path::{Path, PathBuf};

use slog::{Logger, info};

use crate::config::Config;
use crate::enrolment::creation_mark::CreationMark;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::kind::{DirectoryKind, End, Replacement};
use crate::enrolment::{self, copy, mount_mark, refuse, twin};
use crate::runtime::process_info::IN_PLAYGROUND;
use crate::system::{normalise_path, parent};

/// The directory of a node that is about to start.
pub(in crate::node) struct StartPlace {
    home: EnrolmentDirectory,
    /// The node's configuration, if that is not the one of `serve` or `join`.
    configuration_by_hand: Option<PathBuf>,
    /// None for a node that never creates a database by itself.
    creation_mark: Option<CreationMark>,
    /// An import leaves a marker of its own.
    imports_by_hand: bool,
}

impl StartPlace {
    pub fn new(config: &Config, file: &Path) -> enrolment::Result<StartPlace> {
        if let Some(home) = EnrolmentDirectory::from_node_config(config) {
            let creation_mark = CreationMark::of_served(&home).filter(|_| config.join.is_none());
            return Ok(StartPlace {
                home,
                configuration_by_hand: None,
                creation_mark,
                imports_by_hand: false,
            });
        }
        let home = EnrolmentDirectory::new(&config.data)?;
        let file = normalise_path(file).unwrap_or_else(|_| file.to_owned());
        let creates = config.members.len() == 1 && config.join.is_none();
        let creation_mark = creates.then(|| CreationMark::by_hand(home.path(), Some(&file)));
        Ok(StartPlace {
            home,
            configuration_by_hand: Some(file),
            creation_mark,
            imports_by_hand: config.import.is_some(),
        })
    }

    /// Like [`check_kind`], and also refuses a directory that has lost its database.
    pub fn check(&self) -> enrolment::Result<Option<String>> {
        let end = check_kind(&self.home, self.configuration_by_hand.as_deref())?;
        // A mount point stays when its disk is gone, and so does a link. Scripts remove the directory to start over.
        let data = self.home.path();
        let is_removed = data.symlink_metadata().is_err() && parent(data).is_dir();
        match &self.creation_mark {
            Some(mark) if is_removed && self.configuration_by_hand.is_some() => mark.remove(),
            Some(mark) => mark.refuse_if_database_lost()?,
            None => {}
        }
        Ok(end)
    }

    /// Whether the path leads elsewhere than to the directory that this process has locked.
    pub fn is_displaced(&self) -> bool {
        crate::bound_fs::check(self.home.path()).is_err()
    }

    /// Call this once the directory has a database. A playground is temporary, and leaves nothing.
    pub fn leave_markers(&self, log: &Logger) {
        if std::env::var_os(IN_PLAYGROUND).is_some() {
            return;
        }
        mount_mark::mark_present_disk(self.home.path(), self.configuration_by_hand.as_deref());
        let mark = self.creation_mark.as_ref().filter(|_| !self.imports_by_hand);
        // The configuration of a first node may still list it alone. Its members keep it from starting over.
        if self.configuration_by_hand.is_some() && copy::has_other_members(&self.home) {
            self.creation_mark.iter().for_each(CreationMark::remove);
        } else if let Some(Err(error)) = mark.map(CreationMark::write) {
            info!(log, "if the data directory is lost, the next start may create an empty database"; "why" => %error);
        }
        if self.configuration_by_hand.is_none() {
            twin::record_start(&self.home);
        }
    }
}

/// Fails if no node must start in `home` now. Returns a notice if none must ever start again.
pub(in crate::node) fn check_kind(
    home: &EnrolmentDirectory,
    configuration_by_hand: Option<&Path>,
) -> enrolment::Result<Option<String>> {
    match DirectoryKind::with_configuration(home, configuration_by_hand) {
        DirectoryKind::Unmounted(disk) => return refuse(disk.notice(home.path())),
        DirectoryKind::Ended(end @ End::Replaced(Replacement { is_mounted_on_path: true, .. })) => {
            return refuse(end.notice(home));
        }
        DirectoryKind::Ended(end @ (End::Removed | End::Replaced(_))) => {
            return Ok(Some(end.notice(home)));
        }
        // `leave` has renamed the directory's configuration, so another one is used on purpose.
        DirectoryKind::Ended(End::Left) => {}
        // The node's own reads fail with a better message.
        DirectoryKind::CannotTell(_) => {}
        DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Enrolled(_) => {}
    }
    Ok(None)
}

/// Explains why a configuration of `serve` or `join` is missing, as it is on an empty mount point.
pub(in crate::node) fn refuse_if_directory_is_missing(
    configuration: &Path,
) -> enrolment::Result<()> {
    let home = EnrolmentDirectory::new(parent(configuration))?;
    if configuration.exists() || configuration.file_name() != home.configuration().file_name() {
        return Ok(());
    }
    let is_service = std::env::var_os(enrolment::ENVIRONMENT_FILE).is_some();
    match DirectoryKind::of(&home) {
        DirectoryKind::Unmounted(disk) => refuse(disk.notice(home.path())),
        DirectoryKind::Ended(end) => refuse(end.notice(&home)),
        DirectoryKind::Vacant if is_service => refuse(format!(
            "{} is missing or empty: mount its disk, or put it back. `packmaster status` shows the other ways",
            home.path().display()
        )),
        DirectoryKind::Vacant
        | DirectoryKind::CannotTell(_)
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Enrolled(_) => Ok(()),
    }
}
