//! Tells a copy of a node's directory from a directory that has moved.
//!
//! A configuration has absolute paths, so it shows where its node has last run. At the first start in another place,
//! [`settle`] records the former place. The directory is a copy while the same node is still at home there. Inodes and
//! devices prove nothing, since a move or a restored file system changes them too.

mod new_database;
mod paths;
mod replaced;
mod stand_in;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::control::State;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::storage::task::CURRENT;
use serde::{Deserialize, Serialize};

pub use self::new_database::{
    become_new_database, is_new_database_ordered, leave_addresses_of, order_new_database,
};
pub(super) use self::replaced::has_moved_back;
pub use self::replaced::{
    has_come_from_elsewhere, has_left, lock_without_writing, mark_as_replaced, originals_to_replace,
};
pub use self::stand_in::{record_as_stand_in, stand_in_of};
use super::home::{EnrolmentDirectory, is_read_denied, read_json, write_json};
use super::{Result, refuse};
use crate::config::{HostSystemFiles, file};
use crate::disk::posix::{DirLock, PosixDisk};
use crate::security::Role;
use crate::system::is_same_file;

/// What an administrator has said that a copy is.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    NewDatabase,
    ReplacesOriginal,
}

/// The contents of `tls/copy.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// Where this directory was copied from, the earliest place first. An answer empties the list.
    originals: Vec<PathBuf>,
    answer: Option<Answer>,
    /// The host's name and the directory's inode at the time of the answer.
    answered_at: Option<(String, u64)>,
    /// The places from which this node has moved away, or whose directories it has replaced.
    left_places: Vec<PathBuf>,
}

pub fn record_path(home: &EnrolmentDirectory) -> PathBuf {
    home.tls().join("copy.json")
}

fn read_record(home: &EnrolmentDirectory) -> Result<Record> {
    read_json(&record_path(home))
}

fn recorded_originals(home: &EnrolmentDirectory) -> Vec<EnrolmentDirectory> {
    let paths = read_record(home).unwrap_or_default().originals;
    paths.iter().flat_map(|path| EnrolmentDirectory::new(path)).collect()
}

/// Whether the directory has started as a copy and has no answer yet, even if its original is gone.
pub fn awaits_answer(home: &EnrolmentDirectory) -> bool {
    !recorded_originals(home).is_empty()
}

/// The answer that was given for this very directory, and not for one at the same path of another host.
pub fn answer_of(home: &EnrolmentDirectory) -> Option<Answer> {
    let record = read_record(home).ok()?;
    record
        .answer
        .filter(|_| former_place(home).is_none() && record.answered_at == host_and_inode(home))
}

fn host_and_inode(home: &EnrolmentDirectory) -> Option<(String, u64)> {
    Some((HostSystemFiles::name(), home.path().metadata().ok()?.ino()))
}

pub fn record_answer(home: &EnrolmentDirectory, answer: Answer) -> Result<()> {
    let left_places = match answer {
        Answer::NewDatabase => Vec::new(),
        Answer::ReplacesOriginal => {
            let Record { originals, left_places, .. } = read_record(home)?;
            [left_places, originals].concat()
        }
    };
    let answered_at = host_and_inode(home);
    write_json(
        &record_path(home),
        &Record { originals: Vec::new(), answer: Some(answer), answered_at, left_places },
    )
}

/// Where the node or proxy has last run, if that was another directory.
pub fn former_place(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    let config: toml::Table = file::read(&home.configuration()).ok()?.parse().ok()?;
    let certificate = Some(Path::new(config.get("tls")?.get("cert")?.as_str()?))
        .filter(|path| path.is_absolute())?;
    let tls = certificate.parent().filter(|tls| tls.file_name() == home.tls().file_name())?;
    EnrolmentDirectory::new(tls.parent()?).ok().filter(|former| !former.is_same(home))
}

/// The directory of which a running node's own is a copy. Unless it has started as a copy, this costs one system call.
pub(crate) fn original_of_running(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    awaits_answer(home).then(|| originals_of(home, &[]).into_iter().next())?
}

/// The place that a running node's directory was copied from, if that has no original now.
pub(crate) fn missing_original_of_running(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    recorded_originals(home).pop().filter(|_| original_of_running(home).is_none())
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
    let mut places = earlier_places(home);
    if places.is_empty() {
        return places;
    }
    places.extend(Vec::from_iter(places.iter().filter_map(EnrolmentDirectory::replacement)));
    let renamed = missing_originals(home)
        .into_iter()
        .flat_map(|original| paths::after_rename(original.path()));
    let elsewhere = in_use.iter().cloned().chain(renamed);
    places.extend(elsewhere.filter(|other| other.is_copy_of(home) && !awaits_answer(other)));
    let mut originals: Vec<EnrolmentDirectory> = Vec::new();
    for place in places {
        if (is_original(&place, home) || is_unreadable_original(&place, home, in_use))
            && !originals.iter().any(|known| known.is_same(&place))
        {
            originals.push(place);
        }
    }
    originals
}

/// The recorded places in which there is no node now.
pub fn missing_originals(home: &EnrolmentDirectory) -> Vec<EnrolmentDirectory> {
    let is_missing = |place: &EnrolmentDirectory| {
        !place.has_metadata() && !is_read_denied(&place.configuration())
    };
    recorded_originals(home).into_iter().filter(is_missing).collect()
}

fn is_original(place: &EnrolmentDirectory, copy: &EnrolmentDirectory) -> bool {
    if !place.has_metadata()
        && awaits_answer(copy)
        && HostSystemFiles::this().unmounted_mount_point(place.path()).is_some()
    {
        return true;
    }
    if !place.path().is_dir() || place.is_same(copy) {
        return false;
    }
    // The copy was given to another user.
    if is_read_denied(&place.configuration()) {
        return true;
    }
    let may_start = place.configuration().exists() && place.removal_notice().is_none();
    // If each names the other, a copy was put at the path of a deleted original. The later copy has the longer list.
    let sources = earlier_places(place);
    let stems_from_copy = sources.iter().any(|source| source.is_same(copy))
        && sources.len() >= earlier_places(copy).len();
    may_start && place.is_copy_of(copy) && !stems_from_copy
}

/// The copy was given to a user who cannot even see whether the place exists. After a move, nothing uses that place.
fn is_unreadable_original(
    place: &EnrolmentDirectory,
    copy: &EnrolmentDirectory,
    in_use: &[EnrolmentDirectory],
) -> bool {
    let recorded = recorded_originals(copy);
    is_read_denied(&place.configuration())
        && in_use.iter().chain(&recorded).any(|other| other.path() == place.path())
}

fn earlier_places(home: &EnrolmentDirectory) -> Vec<EnrolmentDirectory> {
    recorded_originals(home).into_iter().chain(former_place(home)).collect()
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
pub fn refuse_copied_proxy(home: &EnrolmentDirectory) -> Result<()> {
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
    if is_new_database_ordered(home) {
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
    let former = former_place(home);
    let _lock = former.as_ref().map(|_| lock(home)).transpose()?;
    record_former_place(home, originals)?;
    home.remove_outdated_marker()?;
    let Some(former) = former else { return Ok(()) };
    if !originals.is_empty() {
        stand_in::remove_carried_record(home);
    }
    paths::rewrite(home, &former)
}

/// Records the `originals`. Without any, the directory has moved from its former place.
fn record_former_place(home: &EnrolmentDirectory, originals: &[EnrolmentDirectory]) -> Result<()> {
    let former = former_place(home).map(|former| former.path().to_owned());
    let mut record = read_record(home)?;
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
    write_json(&record_path(home), &Record { answer: None, answered_at: None, ..record })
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
