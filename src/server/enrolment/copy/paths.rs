//! Rewrites the absolute paths in a directory that was moved or copied, so that its node leaves the former place alone.

use std::path::{Path, PathBuf};

use packmaster_core::admin::status::authority::PRIVATE_SOCKET;
use toml::{Table, Value};

use crate::config::file;
use crate::enrolment::database_mark::DatabaseMark;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::markers::database_markers_in;
use crate::enrolment::original::ImportedFileStamp;
use crate::enrolment::{Result, refuse};
use crate::system::parent;

/// Where `path` is now if it has come along with the directory, as in `cp -a site staging`.
fn path_in_new_place(path: &Path, mut former: &Path, mut present: &Path) -> Option<PathBuf> {
    loop {
        if let Ok(below) = path.strip_prefix(former) {
            return Some(present.join(below));
        }
        if former.file_name() != present.file_name() {
            return None;
        }
        (former, present) = former.parent().zip(present.parent())?;
    }
}

/// The configuration is written last, since it is the record of the place. A copy gives up the files that have not come
/// along with it.
pub(super) fn rewrite(
    named: &EnrolmentDirectory,
    former: &EnrolmentDirectory,
    is_copy: bool,
) -> Result<()> {
    let home = &named.resolved();
    let carried = |path: &Path| {
        let may_have_moved = path.starts_with(former.path()) || !former.is_same(home);
        path_in_new_place(path, former.path(), home.path()).filter(|_| may_have_moved)
    };
    let has_entry = |path: &PathBuf| path.symlink_metadata().is_ok();
    if let Some(stamp) = home.metadata()?.original {
        let has_marker = |file: &PathBuf| {
            database_markers_in(parent(file)).any(|marker| marker.neighbour == *file)
        };
        let new = match carried(&stamp.path).filter(|file| has_entry(file) || has_marker(file)) {
            // Not every copy keeps the time of a file.
            Some(path) => {
                let copied = ImportedFileStamp::of(&path).filter(|now| now.len == stamp.len);
                copied.unwrap_or(ImportedFileStamp { path, ..stamp })
            }
            None if is_copy => ImportedFileStamp::missing(&home.path().with_extension("durus")),
            None => stamp,
        };
        home.change_note(|note| note.original = Some(new.clone()))?;
        if DatabaseMark::of_served(home).is_some_and(|mark| mark.write().is_ok()) {
            // The markers of another database at the former path have the same text as the outdated ones.
            let other = DatabaseMark::of_served(former).filter(|_| !former.is_copy_of(home));
            let outdated = DatabaseMark::new(former.path(), Some(&new.path), None);
            outdated.moved_to(home.path()).remove(|marker| {
                marker.data != home.path()
                    && (!is_copy || marker.neighbour == new.path)
                    && !other.as_ref().is_some_and(|other| other.is_beside(marker))
            });
        }
    }
    let mut config: Table =
        file::read(&home.configuration())?.parse().or_else(|why| refuse(format!("{why}")))?;
    let text = |path: PathBuf| Value::from(path.to_string_lossy().as_ref());
    for (section, key) in [(None, "import"), (Some("log"), "file"), (Some("ctl"), "socket")] {
        let table = match section {
            Some(section) => config.get_mut(section).and_then(Value::as_table_mut),
            None => Some(&mut config),
        };
        let Some(table) = table else { continue };
        let new = table.get(key).and_then(Value::as_str).and_then(|path| carried(path.as_ref()));
        match new.filter(|path| has_entry(path) || path.starts_with(home.path())) {
            Some(path) => _ = table.insert(key.into(), text(path)),
            None if is_copy => _ = table.remove(key),
            None => {}
        }
    }
    if let Some(addresses) = config.get_mut("listen").and_then(|listen| listen.get_mut("durus")) {
        let addresses = match addresses {
            Value::Array(all) => &mut all[..],
            one => std::slice::from_mut(one),
        };
        let private = text(former.path().join(PRIVATE_SOCKET));
        for address in addresses.iter_mut().filter(|address| **address == private) {
            *address = text(home.path().join(PRIVATE_SOCKET));
        }
    }
    let (key, path) = if home.is_node() {
        ("data", home.path().to_owned())
    } else {
        ("members_file", home.path().join("members"))
    };
    config.insert(key.into(), text(path));
    config.insert(
        "tls".into(),
        Value::try_from(home.raw_tls()).or_else(|why| refuse(why.to_string()))?,
    );
    home.write_configuration(&config.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_within_what_was_copied_comes_along() {
        let (former, present) = (Path::new("/srv/site/var/db"), Path::new("/home/staging/var/db"));
        let carried = |path: &str| path_in_new_place(path.as_ref(), former, present);
        assert_eq!(carried("/srv/site/var/db/log"), Some("/home/staging/var/db/log".into()));
        assert_eq!(carried("/srv/site/shop.durus"), Some("/home/staging/shop.durus".into()));
        assert_eq!(carried("/srv/shop.log"), None);
    }
}
