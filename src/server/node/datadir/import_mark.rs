//! Keeps a single node from importing its file again when its data directory is only missing, as with a disk that is
//! not mounted.
//!
//! A node of a cluster learns from the others that its disk is new. A single node has only the imported file outside
//! its directory. So it leaves a marker file beside that file: "this version of the file was imported into that
//! directory". Each directory has its own marker, so several nodes can start from one file. A file that was written
//! since, such as the next backup to restore, is imported again, with a warning. The imported file itself is never
//! changed. If its directory cannot be written, the marker goes beside the data directory.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::rescue;
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{Disk, DiskError};
use packmaster_proto::control::Imported;
use slog::{Logger, warn};

use super::identity;
use super::prepare::{FIRST, PrepareError};
use crate::config::Config;
use crate::disk::posix::PosixDisk;
use crate::enrolment::markers::{self, Marker, MarkerKind, markers_in};
use crate::runtime::process_info::IN_PLAYGROUND;
use crate::system::wall_us;

/// The marker file for one imported file and one data directory. The marker need not exist.
pub(in crate::node) struct ImportMarkerFile {
    file: PathBuf,
    data_directory: PathBuf,
    /// Beside the file, and beside the data directory.
    marker_paths: [PathBuf; 2],
}

/// Whether an import's marker file exists, and whether it matches the imported file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MarkMatch {
    /// The imported file has not changed since the marker was written, or is gone.
    Same,
    /// The marker is for another version of the file, or cannot be read.
    Other,
    Nothing,
}

impl ImportMarkerFile {
    /// The marker of a single node with `import`; otherwise None. With `join`, only `cluster init` imports. A
    /// playground is temporary, so it leaves no marker beside the backup that it opens.
    pub fn for_single_node(config: &Config) -> Option<ImportMarkerFile> {
        let is_single = config.members.len() == 1 && config.join.is_none();
        let is_lasting = std::env::var_os(IN_PLAYGROUND).is_none();
        if !is_single || !is_lasting {
            return None;
        }
        let file = absolute(config.import.as_ref()?);
        let data_directory = absolute(&config.data);
        let marker_paths = [&file, &data_directory]
            .map(|path| MarkerKind::Imported.path_beside(path, &data_directory));
        Some(ImportMarkerFile { file, data_directory, marker_paths })
    }

    /// Refuses to import the same file into the same directory again. Creates nothing, so that the disk can still be
    /// mounted there.
    pub fn refuse_repeated_import(&self) -> Result<(), PrepareError> {
        let (found, marker_path) = self.best_match();
        if found != MarkMatch::Same || has_data(&PosixDisk::read_only(&self.data_directory))? {
            return Ok(());
        }
        Err(PrepareError::ImportedBefore {
            path: self.file.clone(),
            data: self.data_directory.clone(),
            mark: quoted(&marker_path.to_string_lossy()),
        })
    }

    /// Writes the marker. Call at every start, once the directory has data. Returns this start's import, if any.
    pub fn write_and_report_import(&self, has_imported: bool, log: &Logger) -> Option<Imported> {
        let (found, _) = self.best_match();
        let [usual, spare] = &self.marker_paths;
        let write = || self.write(usual).or_else(|error| self.write(spare).or(Err(error)));
        let written = if found == MarkMatch::Same { Ok(()) } else { write() };
        let unmarked = written
            .err()
            .map(|error| format!("no marker file can be created next to it ({error})"));
        if !has_imported {
            if let Some(why) = unmarked {
                warn!(log, "a start without the data directory would import the old file again: rename that file to \
                    prevent it";
                    "import" => self.file.display(), "why" => why);
            }
            return None;
        }
        let changed = "it was imported into this directory before, and has changed since";
        let doubt = unmarked.or_else(|| (found == MarkMatch::Other).then(|| changed.to_owned()));
        if let Some(why) = &doubt {
            warn!(log, "the data directory was empty, and the file was imported. If this node had data before, it \
                        serves OLD data now: stop it, and mount its disk or put its directory back";
                "import" => self.file.display(), "data" => self.data_directory.display(), "why" => why);
        }
        Some(Imported {
            file: self.file.to_string_lossy().into_owned(),
            wall_us: wall_us(),
            doubt: doubt.unwrap_or_default(),
        })
    }

    fn best_match(&self) -> (MarkMatch, &PathBuf) {
        let [usual, spare] =
            self.marker_paths.each_ref().map(|path| (self.compare_with_file(path), path));
        usual.min(spare)
    }

    fn compare_with_file(&self, marker_path: &Path) -> MarkMatch {
        match (Marker::read(marker_path.to_owned()), file_size_and_mtime_line(&self.file)) {
            (None, _) if matches!(marker_path.try_exists(), Ok(false)) => MarkMatch::Nothing,
            (Some(_), None) => MarkMatch::Same,
            (Some(marker), Some(version)) if marker.has_line(&version) => MarkMatch::Same,
            _ => MarkMatch::Other,
        }
    }

    fn write(&self, marker_path: &Path) -> Result<(), DiskError> {
        // Without the file, no start can import it.
        let Some(version) = file_size_and_mtime_line(&self.file) else { return Ok(()) };
        let text = format!(
            "packmaster has imported a file into a data directory, and does not do so again while this mark exists.\n\
             import: {}\ndata: {}\n{version}\n",
            self.file.display(),
            self.data_directory.display()
        );
        markers::write(marker_path, text.as_bytes())
    }
}

/// The line of the marker that identifies the version of the imported file; None if that file is gone.
fn file_size_and_mtime_line(file: &Path) -> Option<String> {
    let file = fs::metadata(file).ok()?;
    let modified = format!("{}.{:09}", file.mtime(), file.mtime_nsec());
    Some(format!("file: {} bytes, modified at {modified} s", file.len()))
}

/// An import that a marker file records.
pub struct EarlierImport {
    pub marker: Marker,
    /// The path of the imported file at the time of the import.
    pub imported_file: PathBuf,
    /// The file has not been written since, or is gone.
    pub is_unchanged: bool,
}

/// The imports of this file into any directory, also through a link, or before the file was renamed. Their markers
/// are beside the file, or beside the directory `data`.
pub fn earlier_imports(file: &Path, data: &Path) -> Vec<EarlierImport> {
    let version = file_size_and_mtime_line(file);
    let mut names = vec![absolute(file)];
    // The target of a link may be gone.
    let target = fs::read_link(file).map(|target| names[0].with_file_name("").join(target));
    names.extend(file.canonicalize().or(target));
    let places = names.iter().map(PathBuf::as_path).chain([data]).filter_map(Path::parent);
    let mut found = Vec::new();
    let all = BTreeSet::from_iter(places).into_iter().flat_map(markers_in);
    for marker in all.filter(|marker| marker.kind == MarkerKind::Imported) {
        let is_spare = marker.data.file_name() == marker.neighbour.file_name();
        let recorded = marker.imported_file().filter(|_| is_spare);
        let imported_file = recorded.unwrap_or_else(|| marker.neighbour.clone());
        let is_same_version = version.as_ref().is_some_and(|version| marker.has_line(version));
        if names.contains(&imported_file) || is_same_version {
            let is_unchanged = is_same_version || version.is_none();
            found.push(EarlierImport { marker, imported_file, is_unchanged });
        }
    }
    found
}

/// The absolute path, without following links: they dangle while the disk is missing.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components().collect()
}

/// Whether a start would import nothing into this directory.
fn has_data(disk: &dyn Disk) -> Result<bool, PrepareError> {
    Ok(disk.read_link(CURRENT)?.is_some()
        || disk.exists(FIRST)?
        || RaftLog::exists(disk)?
        || rescue::read_decision(disk)?.is_some()
        || identity::is_first_start_complete(disk)?)
}
