//! Decides whether a node may start in its directory, and leaves the markers by which later starts decide that.

use std::path::{Path, PathBuf};

use slog::{Logger, info, warn};

use crate::config::Config;
use crate::enrolment::database_mark::{DatabaseMark, has_data};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::kind::{DirectoryKind, End, Replacement};
use crate::enrolment::markers::MarkerKind;
use crate::enrolment::original::{self, Original};
use crate::enrolment::{self, copy, mount_mark, refuse};
use crate::runtime::process_info::IN_PLAYGROUND;
use crate::system::{normalise_path, parent, quoted_path};

/// The directory of a node that is about to start.
#[derive(Clone)]
pub(in crate::node) struct StartPlace {
    /// With the links through which it was named.
    pub home: EnrolmentDirectory,
    /// The node's configuration, if that is not the one of `serve` or `join`.
    configuration_by_hand: Option<PathBuf>,
    /// None for a node that never creates a database by itself, and in a playground, which leaves nothing.
    database_mark: Option<DatabaseMark>,
}

impl StartPlace {
    pub fn new(config: &Config, file: &Path) -> enrolment::Result<StartPlace> {
        let enrolled = EnrolmentDirectory::from_node_config(config);
        let (home, configuration_by_hand, mark) = match enrolled {
            Some(home) => {
                let named =
                    EnrolmentDirectory::of_configuration(file).filter(|named| named.is_same(&home));
                (named.unwrap_or(home.clone()), None, DatabaseMark::of_served(&home))
            }
            None => {
                let mark = DatabaseMark::new(&config.data, config.import.as_deref(), Some(file));
                (EnrolmentDirectory::new(&config.data)?, normalise_path(file).ok(), Some(mark))
            }
        };
        let creates = config.members.len() == 1
            && config.join.is_none()
            && std::env::var_os(IN_PLAYGROUND).is_none();
        Ok(StartPlace { home, configuration_by_hand, database_mark: mark.filter(|_| creates) })
    }

    /// Like [`check_kind`], and also refuses a directory that has lost its database. `init_command` is the command that
    /// creates a database on purpose; None if this is that command.
    pub fn check(&self, init_command: Option<&str>) -> enrolment::Result<Option<String>> {
        let end = check_kind(&self.home, self.configuration_by_hand.as_deref())?;
        let data = self.home.path();
        let Some(mark) = self.database_mark.as_ref().filter(|_| !has_data(data)) else {
            return Ok(end);
        };
        // `serve` and `cluster init` have decided on a database beside those of other directories.
        let init_command = init_command.filter(|_| self.configuration_by_hand.is_some());
        let mut markers = mark.obstacles();
        markers.retain(|marker| init_command.is_some() || mark.is_own(marker));
        let way_to = |_: &_| {
            format!(
                "Set `data` to that directory. For a second database: {}",
                init_command.unwrap_or("")
            )
        };
        match (mark.refusal(&markers, way_to), init_command) {
            (Some(why), _) => refuse(why),
            (None, Some(command)) if !mark.has_lasting_place() => refuse(format!(
                "{} is missing or empty, and the node can leave no marker that would show whether it has had a \
                 database. If it has, mount its disk, or put it back. For a new database, run this once, as the user \
                 that runs the node: {command}",
                quoted_path(data)
            )),
            (None, _) => Ok(end),
        }
    }

    /// Call this once the directory has a database.
    pub fn leave_markers(&self, log: &Logger) {
        if std::env::var_os(IN_PLAYGROUND).is_some() {
            return;
        }
        mount_mark::mark_present_disk(self.home.path(), self.configuration_by_hand.as_deref());
        self.mark_database(|| copy::has_other_members(&self.home), log);
    }

    /// Corrects the markers when the node gets its first other member, or loses its last one.
    pub fn follow_members(&self, log: &Logger) -> Box<dyn FnMut(usize) + Send> {
        let (place, log, mut had_others) = (self.clone(), log.clone(), None);
        Box::new(move |members| {
            let has_others = members > 1;
            if had_others.replace(has_others) == Some(!has_others) {
                let (place, log) = (place.clone(), log.clone());
                let mark = move || place.mark_database(|| has_others, &log);
                // The next start does the same.
                let _ = std::thread::Builder::new().spawn(mark);
            }
        })
    }

    fn mark_database(&self, has_other_members: impl FnOnce() -> bool, log: &Logger) {
        let Some(mark) = &self.database_mark else { return };
        // The configuration of a first node may still list it alone. Its members keep it from starting empty.
        if self.configuration_by_hand.is_some() && has_other_members() {
            mark.remove(|marker| marker.kind == MarkerKind::Created);
        } else if let Err(error) = mark.write() {
            info!(log, "only this directory shows that the node has a database"; "why" => %error);
        }
    }
}

/// Call this when the node has its ports, and before it serves.
pub(in crate::node) fn retire_imported_file(home: &EnrolmentDirectory, log: &Logger) {
    if let Err(error) = original::retire(home)
        && Original::of(home).is_some_and(|original| original.awaits_retirement())
        && std::env::var_os(enrolment::ENVIRONMENT_FILE).is_none()
    {
        warn!(log, "the imported file cannot be renamed, so programs that open it get OLD data"; "why" => %error);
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
