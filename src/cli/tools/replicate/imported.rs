//! Recognises a source that `serve` has imported. The node works on a copy, so that file never changes again, and a
//! scheduled job would report success while its replica gets older.

use std::path::Path;

use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::storage::task::{CURRENT, FIRST};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::node::datadir::import_mark::{EarlierImport, earlier_imports};
use packmaster_server::node::datadir::markers::{self, Marked};
use packmaster_server::system::is_same_file;

use crate::client::host::FileEnds;

/// Says that `file` lacks the commits of a node that has imported it, and where they are.
pub(super) fn obsolete_notice(file: &Path) -> Option<String> {
    let imports = earlier_imports(file, file).into_iter();
    let mut imports = imports.filter(|it| it.is_unchanged && is_same_file(&it.imported_file, file));
    imports.find_map(|import| {
        let what = what_became_of(&import)?;
        let [file, marker] = [file, &import.marker_path].map(|path| quoted(&path.to_string_lossy()));
        Some(printable(&format!(
            "the replica has all of {file}, but that file is no longer the database: {what}. To copy the old file on \
             purpose: rm {marker}"
        )))
    })
}

/// None if the node has not committed, or if its directory is gone.
fn what_became_of(import: &EarlierImport) -> Option<String> {
    let Marked::Own(data) = markers::meaning(&import.marker_path, &import.data_directory) else {
        return None;
    };
    let home = EnrolmentDirectory::new(&data).ok()?;
    let [directory, live] =
        [&data, &data.join(CURRENT)].map(|path| quoted(&path.to_string_lossy()));
    if home.left().exists() {
        return Some(format!(
            "it was imported into {directory}, and that node has left. Replicate the file that `packmaster leave` has \
             written"
        ));
    }
    let commits = match data.join(CURRENT).read_link() {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            "which this user cannot read, and which has all later commits"
        }
        Ok(current) if current != Path::new(FIRST) => "which has all later commits",
        Ok(_)
            if FileEnds::read(&home)
                .has_change_after(import.imported_file.metadata().ok()?.len()) =>
        {
            "which has later commits"
        }
        _ => return None,
    };
    Some(format!(
        "it was imported into {directory}, {commits}. As that directory's owner, replicate it with -s {live}"
    ))
}
