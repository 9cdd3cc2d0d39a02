//! The files of a data directory, and what becomes of each when the directory starts a new cluster.
//!
//! That happens in two ways. A *copy* becomes a database of its own (`ctl copy new-database`), and its original keeps
//! everything. A *rescue* continues the same database, and may have its last files. A file without a row is not ours,
//! and stays.

use self::InCopy::{Dropped, Kept};
use self::InRescue::{SetAside, Stays, StaysWithItsDataFile};
use super::{founders, identity};
use crate::admin::status::authority::{CHECKS_USERS, PRIVATE_SOCKET};
use crate::shelf::INDEX;
use crate::storage::task::{
    AMNESIAC, CONFIRMED, CURRENT, FIRST, FORKED, RECOVERING, REJOINING, generation_of,
};
use crate::storage::{lost_end, promise, removed_oids, reserve, synced};

/// What becomes of a file in a copy that is made a database of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InCopy {
    Kept,
    Dropped,
}

/// What becomes of a file in a rescue or a salvage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InRescue {
    Stays,
    /// It describes the current data file, and is set aside if another file becomes current.
    StaysWithItsDataFile,
    /// It is moved to `orphans/`.
    SetAside,
}

/// A name may have one `*`. The first row that fits counts.
const FILES: &[(&str, InCopy, InRescue)] = &[
    // The data. A copy first renames its current file to `FIRST`, and a rescue chooses among the data files itself.
    (FIRST, Kept, Stays),
    (CURRENT, Dropped, Stays),
    (synced::SYNCED, Dropped, StaysWithItsDataFile),
    (INDEX, Dropped, Stays),
    (removed_oids::FILE_NAME, Dropped, Stays),
    ("disputed-*.durus", Kept, Stays),
    ("displaced-*.durus", Kept, Stays),
    ("orphans", Kept, Stays),
    // The node's part in its cluster.
    ("raft-a.log", Dropped, SetAside),
    ("raft-b.log", Dropped, SetAside),
    (promise::NAME, Dropped, SetAside),
    (identity::NAME, Dropped, SetAside),
    (identity::COPY_NAME, Dropped, SetAside),
    (founders::MEMBERS, Dropped, SetAside),
    (RECOVERING, Dropped, SetAside),
    (REJOINING, Dropped, SetAside),
    (AMNESIAC, Dropped, SetAside),
    (CONFIRMED, Dropped, SetAside),
    (FORKED, Dropped, SetAside),
    // Unfinished commands.
    ("joining", Dropped, Stays),
    ("rescue", Dropped, Stays),
    ("salvage", Dropped, Stays),
    ("restored", Dropped, Stays),
    ("upload-*", Dropped, Stays),
    ("new-database", Kept, Stays),
    // The history of the database.
    ("sign-*", Dropped, Stays),
    ("lost-end", Dropped, SetAside),
    (lost_end::ACCEPT_AT_START, Dropped, Stays),
    ("archive-state", Dropped, Stays),
    ("archive-taken-over", Dropped, Stays),
    ("authors", Kept, Stays),
    ("authors.old", Kept, Stays),
    ("last-run", Dropped, Stays),
    ("last-backup", Dropped, Stays),
    ("refused-backup", Dropped, Stays),
    ("backup-attempts", Dropped, Stays),
    // The configuration and the CA.
    ("packmaster.toml", Kept, Stays),
    ("removed", Kept, Stays),
    (CHECKS_USERS, Kept, Stays),
    (PRIVATE_SOCKET, Kept, Stays),
    ("authority", Dropped, Stays),
    ("authority.replaced-*", Dropped, Stays),
    ("tls/ca.pem", Dropped, Stays),
    ("tls/key.pem", Dropped, Stays),
    ("tls/crl.pem", Dropped, Stays),
    ("tls/ledger.json", Dropped, Stays),
    ("tls/service.sha1", Dropped, Stays),
    ("tls/stand-in.json", Dropped, Stays),
    ("tls", Kept, Stays),
    // What concerns only this host and its disk.
    ("believed-time", Kept, Stays),
    (reserve::FILE_NAME, Kept, Stays),
    ("spare", Kept, Stays),
    ("room", Kept, Stays),
    ("lock", Kept, Stays),
    ("recordings", Kept, Stays),
];

fn fate_in_copy(name: &str) -> Option<InCopy> {
    let fits = |pattern: &str| match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == name,
    };
    let listed = FILES.iter().find(|(pattern, ..)| fits(pattern)).map(|(_, fate, _)| *fate);
    let is_data_or_checksums = generation_of(name.trim_end_matches(".crc")).is_some();
    listed.or(is_data_or_checksums.then_some(Dropped))
}

/// Whether a copy drops this file or directory when it becomes a database of its own.
pub fn is_dropped_from_copy(name: &str) -> bool {
    fate_in_copy(name) == Some(Dropped)
}

/// Whether the table knows this name.
pub fn is_known(name: &str) -> bool {
    fate_in_copy(name).is_some()
}

/// The files that a rescue moves to `orphans/`.
pub(super) fn set_aside_in_rescue(keeps_current_file: bool) -> Vec<&'static str> {
    let is_set_aside = |fate: InRescue| match fate {
        Stays => false,
        StaysWithItsDataFile => !keeps_current_file,
        SetAside => true,
    };
    FILES.iter().filter(|(.., fate)| is_set_aside(*fate)).map(|(name, ..)| *name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_drops_all_that_a_rescue_sets_aside() {
        let names = set_aside_in_rescue(false);
        assert!(names.contains(&synced::SYNCED) && names.contains(&AMNESIAC), "{names:?}");
        for name in names {
            assert!(is_dropped_from_copy(name) && !name.contains('*'), "{name}");
        }
    }

    #[test]
    fn a_copy_keeps_its_first_file_and_the_files_of_other_programs() {
        for name in [FIRST, "disputed-2.durus", "lost+found", "shop.durus", "authority.txt"] {
            assert!(!is_dropped_from_copy(name), "{name}");
        }
        for name in ["g00000001.durus.crc", "g00000002-89abcdef.durus", "authority.replaced-17"] {
            assert!(is_dropped_from_copy(name), "{name}");
        }
    }
}
