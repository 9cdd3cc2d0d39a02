//! Says what a directory is. `classify` is the only function that decides that, and each command matches its result
//! without a wildcard. `copy` relates two directories to each other.

use crate::system::quoted_path;
use std::path::Path;

use super::home::EnrolmentDirectory;
use super::mount_mark::{self, MissingDisk};
use super::records::{Records, removal_path};

#[derive(Clone, Debug)]
pub enum DirectoryKind {
    /// A record may exist, but cannot be read. Has the reason.
    CannotTell(String),
    /// Its disk is not mounted. Whatever files the path has are not those of the node.
    Unmounted(MissingDisk),
    /// It is missing, or no node has begun in it.
    Vacant,
    /// The data of a node that neither `serve` nor `join` has set up.
    ByHand,
    /// An administrator's directory, or that of a `serve` or `join` which has not written its configuration.
    CertificateOnly,
    /// Nothing starts here any more.
    Ended(End),
    /// A node or proxy of `serve` or `join`.
    Enrolled(Standing),
}

#[derive(Clone, Debug)]
pub enum End {
    /// `packmaster leave` has written the data into a file for stock Durus.
    Left,
    /// The node is no longer a member.
    Removed,
    Replaced(Replacement),
}

/// The copy that has taken the place of a directory.
#[derive(Clone, Debug)]
pub struct Replacement {
    pub copy: EnrolmentDirectory,
    /// The copy's disk is mounted on the path that the directory had.
    pub is_mounted_on_path: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Standing {
    #[default]
    Settled,
    /// The directory was moved or copied, and does not start without an answer.
    Displaced,
    /// An earlier release has started it as a copy, and no administrator has said what it is.
    Copy,
}

fn classify(records: Records, missing_disk: Option<MissingDisk>) -> DirectoryKind {
    let standing = match &records.former_place {
        Some(_) => Standing::Displaced,
        None if records.awaits_answer() => Standing::Copy,
        None => Standing::Settled,
    };
    match records {
        _ if let Some(disk) = missing_disk => DirectoryKind::Unmounted(disk),
        Records { has_left: true, .. } => DirectoryKind::Ended(End::Left),
        Records { removal: Some(end), .. } => DirectoryKind::Ended(end),
        Records { unreadable: Some(why), .. } => DirectoryKind::CannotTell(why),
        Records { has_configuration: true, .. } => DirectoryKind::Enrolled(standing),
        Records { has_metadata: true, .. } => DirectoryKind::CertificateOnly,
        Records { has_identity: true, .. } => DirectoryKind::ByHand,
        _ => DirectoryKind::Vacant,
    }
}

impl DirectoryKind {
    pub fn of(home: &EnrolmentDirectory) -> DirectoryKind {
        DirectoryKind::with_configuration(home, None)
    }

    /// For a node that is configured by hand, which may have a marker beside its `configuration`.
    pub(crate) fn with_configuration(
        home: &EnrolmentDirectory,
        configuration: Option<&Path>,
    ) -> DirectoryKind {
        classify(Records::read(home), mount_mark::missing_disk(home.path(), configuration))
    }

    /// Fails unless a node or proxy may work in `home`, now or after it is set up.
    pub fn refuse_if_unusable(&self, home: &EnrolmentDirectory) -> super::Result<()> {
        home.check_access()?;
        match self {
            DirectoryKind::CannotTell(why) => super::refuse(why),
            DirectoryKind::Unmounted(disk) => super::refuse(disk.notice(home.path())),
            DirectoryKind::Ended(end) => super::refuse(end.notice(home)),
            DirectoryKind::Vacant
            | DirectoryKind::ByHand
            | DirectoryKind::CertificateOnly
            | DirectoryKind::Enrolled(_) => Ok(()),
        }
    }
}

impl End {
    /// Why nothing starts in `home`, and what to do.
    pub fn notice(&self, home: &EnrolmentDirectory) -> String {
        let directory = quoted_path(home.path());
        match self {
            End::Left => format!(
                "`packmaster leave` has written the data of {directory} into a file for stock Durus, which may have \
                 newer commits"
            ),
            End::Removed => format!(
                "the node in {directory} was removed from its cluster, so it does not start. Its data is out of date. \
                 To use this host again, move that directory away, and join with a new invitation. If the node runs as \
                 a service, delete its unit: packmaster service --remove {directory}"
            ),
            End::Replaced(Replacement { copy, is_mounted_on_path: false }) => format!(
                "{directory} was replaced by its copy, so it does not start. Its data is out of date. The database is \
                 in {}",
                quoted_path(copy.path())
            ),
            End::Replaced(Replacement { copy, is_mounted_on_path: true }) => format!(
                "{directory} was replaced by its copy on another disk, so it does not start. Mount that disk on {}. \
                 Only if the node has never run on that disk, or if you give up its commits there: rm {}",
                quoted_path(copy.path()),
                quoted_path(&removal_path(home))
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn enrolled() -> Records {
        Records {
            has_identity: true,
            has_metadata: true,
            has_configuration: true,
            ..Records::default()
        }
    }

    #[test]
    fn an_unreadable_record_is_neither_a_node_nor_a_vacant_place() {
        for records in [Records::default(), enrolled()] {
            let kind = classify(Records { unreadable: Some("why".into()), ..records }, None);
            assert_matches!(kind, DirectoryKind::CannotTell(_));
        }
    }

    #[test]
    fn files_below_an_empty_mount_point_do_not_count() {
        let disk = MissingDisk { mount_point: "/db".into(), marker: None };
        let kind = classify(enrolled(), Some(disk));
        assert_matches!(kind, DirectoryKind::Unmounted(_));
    }

    #[test]
    fn a_node_that_is_configured_by_hand_can_be_replaced() {
        let by_hand = || Records { has_identity: true, ..Records::default() };
        assert_matches!(classify(by_hand(), None), DirectoryKind::ByHand);
        let kind = classify(Records { removal: Some(End::Removed), ..by_hand() }, None);
        assert_matches!(kind, DirectoryKind::Ended(_));
    }
}
