//! Lets a directory run only at its recorded path.
//!
//! A configuration has absolute paths, so it records where its node or proxy has last run. Nothing in a directory shows
//! whether it has moved from there or is a copy, perhaps an old one. So at another path nothing starts until an
//! administrator has answered that. Host names and inodes prove nothing: they change with each new container, and stay
//! in a cloned machine.

mod new_database;
mod paths;
mod replaced;

use std::path::Path;

use packmaster_core::control::State;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::storage::task::CURRENT;

pub use self::new_database::{become_new_database, leave_addresses_of, order_new_database};
pub use self::replaced::{
    lock_without_writing, mark_as_mounted_over, mark_as_replaced, record_move,
};
use super::home::EnrolmentDirectory;
use super::kind::{DirectoryKind, Standing};
use super::records::Records;
use super::{Result, refuse};
use crate::disk::posix::{DirLock, PosixDisk};
use crate::system::{is_same_file, quoted_path};

/// Prepares a start: refuses at another path than the recorded one, and records the path without its links.
pub fn settle(home: &EnrolmentDirectory) -> Result<()> {
    let records = Records::read(home);
    if records.is_new_database_ordered {
        return become_new_database(home, &lock(home)?);
    }
    if let Some(former) = &records.former_place {
        return refuse(displaced_notice(home, former));
    }
    // A running node keeps its record.
    if let Some(recorded) = records.place.filter(|place| place.path() != home.real_path())
        && let Ok(_lock) = lock(home)
    {
        paths::rewrite(home, &recorded, false)?;
    }
    Ok(())
}

pub fn displaced_notice(home: &EnrolmentDirectory, former: &EnrolmentDirectory) -> String {
    format!(
        "{} was moved or copied from {}, and may lack commits or lead clients to another database. It starts after \
         one of these commands.\n{}",
        quoted_path(home.path()),
        quoted_path(former.path()),
        answer_commands(home, former)
    )
}

/// The commands of which a displaced directory needs one, each on a line of its own.
pub fn answer_commands(home: &EnrolmentDirectory, original: &EnrolmentDirectory) -> String {
    let data = quoted_path(home.path());
    let for_copy = if !home.is_node() {
        "A second proxy needs a directory of its own, and an invitation: packmaster invite --proxy"
            .to_owned()
    } else if has_other_members(home) {
        format!(
            "One of several members cannot become a database of its own. {}",
            staging_advice(original.path())
        )
    } else {
        format!(
            "If it is a copy, such as a staging site, without the archive and the proxies: packmaster ctl copy \
             new-database --data {data}"
        )
    };
    format!("If it has moved: packmaster ctl copy replace-original --data {data}\n{for_copy}")
}

/// The original of a copy that has begun to run without an answer, as releases before 0.10.0 allowed. Such a copy has
/// no archive and no proxies while that original exists.
pub fn original_of_running(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    Records::read(home).originals().into_iter().filter(|place| !place.is_same(home)).rfind(
        |place| match DirectoryKind::of(place) {
            DirectoryKind::Unmounted(_) | DirectoryKind::CannotTell(_) => true,
            DirectoryKind::Enrolled(standing) => {
                standing != Standing::Displaced && place.is_copy_of(home)
            }
            DirectoryKind::Vacant
            | DirectoryKind::ByHand
            | DirectoryKind::CertificateOnly
            | DirectoryKind::Ended(_) => false,
        },
    )
}

/// Refuses a copy that was made with `cp -l`.
pub fn refuse_shared_data_file(
    home: &EnrolmentDirectory,
    original: &EnrolmentDirectory,
) -> Result<()> {
    if is_same_file(&home.path().join(CURRENT), &original.path().join(CURRENT)) {
        let notice = notice(home, original);
        return refuse(format!(
            "{notice}, but its data file is a link to that of the original: copy it with cp -a"
        ));
    }
    Ok(())
}

/// Whether the clients of one node would reach the other.
pub fn have_same_address(one: &EnrolmentDirectory, other: &EnrolmentDirectory) -> bool {
    let address =
        |home: &EnrolmentDirectory| Some(home.read_node().ok()?.check().ok()?.me().durus.clone());
    address(one).is_some_and(|own| Some(own) == address(other))
}

/// The last replicated state on the disk.
pub fn stored_state(home: &EnrolmentDirectory) -> Option<State> {
    known_state(&PosixDisk::read_only(home.path())).ok()?
}

pub fn has_other_members(home: &EnrolmentDirectory) -> bool {
    let has_joined = || home.read_node().is_ok_and(|raw| raw.join.is_some());
    stored_state(home).map_or_else(has_joined, |state| state.members().count() > 1)
}

/// Fails while a node runs in the directory.
pub fn lock(home: &EnrolmentDirectory) -> Result<DirLock> {
    PosixDisk::new(home.path()).private().lock().or_else(|error| refuse(error.to_string()))
}

pub fn notice(copy: &EnrolmentDirectory, original: &EnrolmentDirectory) -> String {
    format!("{} is a copy of {}", quoted_path(copy.path()), quoted_path(original.path()))
}

pub fn copied_marker_notice(original: &Path) -> String {
    format!(
        "this place was copied from a site whose database is in {}, and that directory was not copied. {}",
        quoted_path(original),
        staging_advice(original)
    )
}

/// The commands that make a second database from the running node in `original`.
pub fn staging_advice(original: &Path) -> String {
    format!(
        "To make a staging database:\n  packmaster ctl backup staging.durus --data {}\n  packmaster serve --file \
         staging.durus --port 2980",
        quoted_path(original)
    )
}
