//! Recognises a source that never changes again: a file that `serve` has imported, or that of a node that has ended.
//! A scheduled job would otherwise report success while its replica gets older.

use std::path::Path;

use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::storage::task::{CURRENT, FIRST};
use packmaster_server::enrolment::commits::FileEnds;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::markers::Marked;
use packmaster_server::node::datadir::import_mark::{EarlierImport, earlier_imports};
use packmaster_server::system::{is_same_file, parent};

const AFTER_LEAVE: &str = "Replicate the file that `packmaster leave` has written";

/// Says that `file` is no longer the database, and where that is.
pub(super) fn obsolete_notice(file: &Path) -> Option<String> {
    let notice = of_ended_node(file).or_else(|| of_imported_file(file))?;
    Some(printable(&format!("{} {notice}", quoted(&file.to_string_lossy()))))
}

fn of_ended_node(file: &Path) -> Option<String> {
    let home = EnrolmentDirectory::new(parent(file)).ok().filter(|_| file.ends_with(CURRENT))?;
    let why = match DirectoryKind::of(&home) {
        DirectoryKind::Ended(End::Left) => format!("its node has left. {AFTER_LEAVE}"),
        DirectoryKind::Ended(end) => end.notice(&home),
        DirectoryKind::Unmounted(disk) => disk.notice(home.path()),
        DirectoryKind::CannotTell(_)
        | DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Enrolled(_) => return None,
    };
    let real = file.canonicalize().ok()?;
    Some(format!(
        "is no longer the database: {why}. To copy the old file on purpose, use -s {}",
        quoted(&real.to_string_lossy())
    ))
}

fn of_imported_file(file: &Path) -> Option<String> {
    let imports = earlier_imports(file, file).into_iter();
    let mut imports = imports.filter(|it| is_same_file(&it.imported_file, file));
    imports.find_map(|import| {
        let marker = quoted(&import.marker.path.to_string_lossy());
        let why = what_became_of(&import)?;
        // A forgotten job such as `durus -p --file` changes the file, and so does a stock server after a trial.
        Some(if import.is_unchanged {
            format!("is no longer the database: {why}. To copy the old file on purpose: rm {marker}")
        } else {
            format!(
                "may no longer be the database: {why}. The file has changed too. Only if your applications use the \
                 file: rm {marker}"
            )
        })
    })
}

/// None if the node has not committed, or if its directory is gone.
fn what_became_of(import: &EarlierImport) -> Option<String> {
    let Marked::Own(data) = import.marker.meaning() else {
        return None;
    };
    let home = EnrolmentDirectory::new(&data).ok()?;
    let imported_len = import.imported_file.metadata().ok()?.len();
    let known_len = if import.is_unchanged { imported_len } else { 0 };
    let [directory, live] =
        [&data, &data.join(CURRENT)].map(|path| quoted(&path.to_string_lossy()));
    if matches!(DirectoryKind::of(&home), DirectoryKind::Ended(End::Left)) {
        // The file that `leave` has written may have got the old name.
        let why =
            format!("it was imported into {directory}, and that node has left. {AFTER_LEAVE}");
        return import.is_unchanged.then_some(why);
    }
    let commits = match data.join(CURRENT).read_link() {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            "which this user cannot read, and which has all later commits"
        }
        Ok(current) if current != Path::new(FIRST) => "which has all later commits",
        Ok(_) if FileEnds::read(&home).has_change_after(known_len) => "which has later commits",
        _ => return None,
    };
    Some(format!(
        "it was imported into {directory}, {commits}. As that directory's owner, replicate it with -s {live}"
    ))
}
