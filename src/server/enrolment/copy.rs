//! Tells a copy of a node's directory from a directory that has moved.
//!
//! A configuration has absolute paths, so it shows where its node has last run. At the first start in another place,
//! [`settle`] records the former place. The directory is a copy while the same node is still at home there. Inodes and
//! devices prove nothing, since a move or a restored file system changes them too.

mod new_database;
mod paths;
mod replaced;

use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::control::State;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::storage::task::CURRENT;

pub use self::new_database::{become_new_database, leave_addresses_of, order_new_database};
pub use self::replaced::{
    has_left, lock_without_writing, mark_as_mounted_over, mark_as_replaced, originals_to_replace,
};
use super::home::{EnrolmentDirectory, file_error, is_read_denied, write_json};
use super::kind::DirectoryKind;
use super::records::{self, Answer, CopyRecord, Records};
use super::{Result, refuse, twin};
use crate::disk::posix::{DirLock, PosixDisk};
use crate::security::Role;
use crate::system::is_same_file;

/// For a change of the records, which must not replace one that cannot be read.
fn read_whole(home: &EnrolmentDirectory) -> Result<Records> {
    let records = Records::read(home);
    records.unreadable.clone().map_or(Ok(records), refuse)
}

pub fn record_answer(home: &EnrolmentDirectory, answer: Answer) -> Result<()> {
    let left_places = match answer {
        Answer::NewDatabase => Vec::new(),
        Answer::ReplacesOriginal => {
            let CopyRecord { originals, left_places, .. } = read_whole(home)?.copy;
            [left_places, originals].concat()
        }
    };
    let answered_at = records::host_and_inode(home);
    write_json(
        &records::copy_record_path(home),
        &CopyRecord { originals: Vec::new(), answer: Some(answer), answered_at, left_places },
    )
}

/// The directory of which a running node's own is a copy.
pub(crate) fn original_of_running(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    Records::read(home).awaits_answer().then(|| originals_of(home, &[]).into_iter().next())?
}

/// The place that a running node's directory was copied from, if that has no original now.
pub(crate) fn missing_original_of_running(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    Records::read(home).originals().pop().filter(|_| original_of_running(home).is_none())
}

/// Whether the clients of one node would reach the other.
pub fn have_same_address(one: &EnrolmentDirectory, other: &EnrolmentDirectory) -> bool {
    let address =
        |home: &EnrolmentDirectory| Some(home.read_node().ok()?.check().ok()?.me().durus.clone());
    address(one).is_some_and(|own| Some(own) == address(other))
}

/// The directories of which this one is a copy. An original that has moved is found if it is `in_use`, or
/// was only renamed.
pub fn originals_of(
    home: &EnrolmentDirectory,
    in_use: &[EnrolmentDirectory],
) -> Vec<EnrolmentDirectory> {
    let mut places = Records::read(home).earlier_places();
    if places.is_empty() {
        return places;
    }
    places.extend(Vec::from_iter(places.iter().filter_map(EnrolmentDirectory::replacement)));
    let renamed = missing_originals(home)
        .into_iter()
        .flat_map(|original| paths::after_rename(original.path()));
    let elsewhere = in_use.iter().cloned().chain(renamed);
    places.extend(
        elsewhere.filter(|other| other.is_copy_of(home) && !Records::read(other).awaits_answer()),
    );
    let mut originals: Vec<EnrolmentDirectory> = Vec::new();
    for place in places {
        if is_original(&place, home, in_use) && !originals.iter().any(|known| known.is_same(&place))
        {
            originals.push(place);
        }
    }
    originals
}

/// The recorded places in which there is no node now.
pub fn missing_originals(home: &EnrolmentDirectory) -> Vec<EnrolmentDirectory> {
    let is_missing = |place: &EnrolmentDirectory| {
        let records = Records::read(place);
        !records.has_metadata && records.unreadable.is_none()
    };
    Records::read(home).originals().into_iter().filter(is_missing).collect()
}

fn is_original(
    place: &EnrolmentDirectory,
    copy: &EnrolmentDirectory,
    in_use: &[EnrolmentDirectory],
) -> bool {
    if place.is_same(copy) {
        return false;
    }
    let own = Records::read(copy);
    match DirectoryKind::of(place) {
        DirectoryKind::Unmounted(_) => own.awaits_answer() || place.is_copy_of(copy),
        // The copy was given to another user, who may not even see whether the place exists. After a move, nothing
        // uses that place.
        DirectoryKind::CannotTell(_) if is_read_denied(&place.configuration()) => {
            let recorded = own.originals();
            place.path().is_dir()
                || in_use.iter().chain(&recorded).any(|other| other.path() == place.path())
        }
        DirectoryKind::CannotTell(_) | DirectoryKind::Enrolled(_) => {
            // If each names the other, a copy was put at the path of a deleted original. The later copy has the longer
            // list.
            let sources = Records::read(place).earlier_places();
            let stems_from_copy = sources.iter().any(|source| source.is_same(copy))
                && sources.len() >= own.earlier_places().len();
            place.is_copy_of(copy) && !stems_from_copy
        }
        DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Ended(_) => false,
    }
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

/// A proxy's certificate and addresses are those of its cluster, also in a copy of a whole site.
pub(crate) fn refuse_copied_proxy(home: &EnrolmentDirectory) -> Result<()> {
    let Some(original) = originals_of(home, &[]).into_iter().next() else { return Ok(()) };
    refuse(format!(
        "{}. It does not start, since its clients would change the database of that proxy. Delete the copy, and run \
         `packmaster invite --proxy` for the database that you mean. If the proxy has moved, delete the original",
        notice(home, &original)
    ))
}

/// Prepares a start in a directory that may have been moved or copied. Refuses the copy of one of several members.
pub fn settle(home: &EnrolmentDirectory, in_use: &[EnrolmentDirectory]) -> Result<()> {
    if home.role() == Some(Role::Proxy) {
        refuse_copied_proxy(home)?;
        return record_former_place(home, &[]);
    }
    if Records::read(home).is_new_database_ordered {
        become_new_database(home, &lock(home)?)?;
    }
    let originals = originals_of(home, in_use);
    if let Some(original) = originals.first().filter(|_| has_other_members(home)) {
        return refuse(format!(
            "{}, which is one of several members. It does not start, since its clients would change that cluster. \
             {}\n{}",
            notice(home, original),
            staging_advice(original.path()),
            answer_commands(home)
        ));
    }
    record_place(home, &originals)
}

/// Adds the `originals` to the record, and then makes the directory's stored paths its own.
pub fn record_place(home: &EnrolmentDirectory, originals: &[EnrolmentDirectory]) -> Result<()> {
    let is_linked = |other: &&EnrolmentDirectory| {
        is_same_file(&home.path().join(CURRENT), &other.path().join(CURRENT))
    };
    if let Some(original) = originals.iter().find(is_linked) {
        let notice = notice(home, original);
        return refuse(format!(
            "{notice}, but its data file is a link to that of the original: copy it with cp -a"
        ));
    }
    let Records { former_place: former, has_outdated_removal, .. } = Records::read(home);
    let _lock = former.as_ref().map(|_| lock(home)).transpose()?;
    record_former_place(home, originals)?;
    // This comes before the stored paths change, since they show that the file is outdated.
    if has_outdated_removal {
        let marker = records::removal_path(home);
        std::fs::remove_file(&marker)
            .and_then(|()| crate::disk::private::sync_dir(home.path()))
            .map_err(|error| file_error(&marker, error))?;
    }
    let Some(former) = former else { return Ok(()) };
    if !originals.is_empty() {
        twin::remove_carried_record(home);
    }
    paths::rewrite(home, &former)
}

/// Records the `originals`. Without any, the directory has moved from its former place.
fn record_former_place(home: &EnrolmentDirectory, originals: &[EnrolmentDirectory]) -> Result<()> {
    let Records { former_place, copy: mut record, .. } = read_whole(home)?;
    let former = former_place.map(|former| former.path().to_owned());
    let found = originals.iter().map(|original| original.path().to_owned());
    let new =
        Vec::from_iter(found.filter(|path| former.is_some() || !record.originals.contains(path)));
    let has_moved = |path: &PathBuf| originals.iter().all(|it| it.path() != path);
    let left = former.filter(|path| has_moved(path) && !record.left_places.contains(path));
    if new.is_empty() && left.is_none() {
        return Ok(());
    }
    record.originals.extend(new);
    record.left_places.extend(left);
    write_json(
        &records::copy_record_path(home),
        &CopyRecord { answer: None, answered_at: None, ..record },
    )
}

pub fn notice(copy: &EnrolmentDirectory, original: &EnrolmentDirectory) -> String {
    let [copy, original] = [copy, original].map(|home| quoted(&home.path().to_string_lossy()));
    format!("{copy} is a copy of {original}")
}

/// The commands of which a copy needs one, each on a line of its own.
pub fn answer_commands(copy: &EnrolmentDirectory) -> String {
    let data = quoted(&copy.path().to_string_lossy());
    if !copy.is_node() {
        return "A second proxy needs its own invitation: packmaster invite --proxy".to_owned();
    }
    let replace = format!(
        "If this replaces the original: packmaster ctl copy replace-original --data {data}"
    );
    if has_other_members(copy) {
        return replace;
    }
    let separate = format!(
        "If this is a new database, such as a staging site, without the archive and the proxies: packmaster ctl copy \
         new-database --data {data}"
    );
    let is_in_place =
        originals_of(copy, &[]).iter().any(|original| have_same_address(original, copy));
    if is_in_place { format!("{replace}\n{separate}") } else { format!("{separate}\n{replace}") }
}

/// The commands that make a second database from the running node in `original`.
pub fn staging_advice(original: &Path) -> String {
    format!(
        "To make a staging database:\n  packmaster ctl backup staging.durus --data {}\n  packmaster serve --file \
         staging.durus --port 2980",
        quoted(&original.to_string_lossy())
    )
}
