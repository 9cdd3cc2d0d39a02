//! Lets a single node notice that an older copy of its directory has come to its path, as by a mount or by `cp`.
//!
//! Such a copy is consistent in itself, and no other member knows better. So at its exit the node leaves a marker
//! beside the directory, which names its last commit. The next start gives that to the core as evidence.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use packmaster_core::datadir::identity::{self, read_disk_uuid};
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::shelf::{Shelf, missing};
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{Disk, lost_end};
use packmaster_proto::control::loss_evidence::{Kind, Source};
use packmaster_proto::control::{LossEvidence, TransactionEnd};

use super::prepare::PreparedDataDirectory;
use crate::config::Config;
use crate::disk::durable;
use crate::disk::posix::PosixDisk;
use crate::enrolment::commits::newest_known;
use crate::enrolment::findable::directory_mark;
use crate::enrolment::markers::{self, Marker, MarkerKind};
use crate::runtime::process_info::IN_PLAYGROUND;
use crate::system::{is_same_file, normalise_path, parent, with_suffix};

const MARKER_TEXT: &str =
    "A node takes no commits if it starts in this directory without this one.\n";
/// Followed by the disk's id, the seq and the time.
const COMMIT_KEY: &str = "last commit: ";

/// The marker of one data directory. It need not exist.
pub(in crate::node) struct LastCommitMark {
    data: PathBuf,
    path: PathBuf,
    /// Identifies the directory that had the marker's place at the start.
    place: Option<String>,
}

impl LastCommitMark {
    /// A link that names the directory has a marker too, since it may lead to an older copy at the next start.
    pub fn all_of(config: &Config) -> Vec<LastCommitMark> {
        let mut marks =
            vec![LastCommitMark::new(&config.data), LastCommitMark::new(&config.named_data)];
        marks.dedup_by(|one, other| one.data == other.data);
        marks
    }

    fn new(data: &Path) -> LastCommitMark {
        let data = normalise_path(data).unwrap_or_else(|_| data.to_owned());
        // Every single node has this marker, so it is hidden from `ls` and from the patterns of scripts.
        let name = OsString::from_iter([".".as_ref(), data.file_name().unwrap_or_default()]);
        let path = MarkerKind::Exited.path_beside(&data.with_file_name(name), &data);
        LastCommitMark { place: directory_mark(parent(&path)), data, path }
    }

    /// Call this at the exit. A sandbox may forbid it.
    pub fn write(&self, directory: &PreparedDataDirectory) {
        let id = u128::from_be_bytes(directory.known.disk_uuid);
        if !self.is_in_own_place(id) || std::env::var_os(IN_PLAYGROUND).is_some() {
            return;
        }
        // The checked disk reads only what was verified.
        let disk = directory.disk.under().unwrap_or(&*directory.disk);
        // While commits are missing, the marker may be what shows that to the next copy.
        let is_complete =
            lost_end::read(disk).is_ok_and(|lost| lost.is_none_or(|it| it.evidence.is_empty()));
        if shows_other_members(disk) {
            let _ = fs::remove_file(&self.path);
        } else if let Some(end) = newest_known(disk).filter(|_| is_complete) {
            let line = format!("{MARKER_TEXT}{COMMIT_KEY}{id:032x} {} {}\n", end.seq, end.time_us);
            let _ = durable::write(
                &self.path,
                [line.into(), markers::data_line(&self.data)].concat(),
                markers::MODE,
            );
        }
    }

    /// Whether the marker would lie where it did at the start, or beside a copy of the node's directory. Any other
    /// place is not the node's, such as an empty mount point.
    fn is_in_own_place(&self, disk_id: u128) -> bool {
        // A `PosixDisk` would read the directory to which the node is bound.
        let identity = fs::read_to_string(self.data.join(identity::NAME));
        directory_mark(parent(&self.path)) == self.place
            || identity.is_ok_and(|text| text.contains(&format!("{disk_id:032x}")))
    }

    /// What the markers and the stand-ins of the directory say about the history of its disk.
    pub fn former_commits(&self, directory: &PreparedDataDirectory) -> Vec<LossEvidence> {
        let (data, id) = (&self.data, u128::from_be_bytes(directory.known.disk_uuid));
        let records = [data.join("tls/stand-in.json"), with_suffix(data, ".stand-in.json")];
        let stand_ins = records.iter().filter_map(|record| read_stand_in(record, id));
        read_markers(parent(data), data, id).chain(stand_ins).collect()
    }
}

/// The markers in `place` of the directory that had the path `data`. Those of another disk do not count, as after a
/// new import or a rescue.
fn read_markers(place: &Path, data: &Path, disk_id: u128) -> impl Iterator<Item = LossEvidence> {
    fs::read_dir(place).into_iter().flatten().flatten().filter_map(move |entry| {
        let marker = Marker::read(entry.path())?;
        let marked = &marker.data;
        let line =
            marker.field(COMMIT_KEY).filter(|_| marked == data || is_same_file(marked, data))?;
        let numbers = line.to_str()?.strip_prefix(&format!("{disk_id:032x} "))?.split(' ');
        let mut numbers = numbers.map_while(|number| number.parse().ok());
        let (seq, time_us) = (numbers.next()?, numbers.next()?);
        let end = TransactionEnd { seq, time_us, ..TransactionEnd::default() };
        Some(evidence(Source::Marker, &entry.path(), end))
    })
}

/// Release 0.9.0 has recorded the copy that ran in a directory's place. One that was replaced since is given up.
fn read_stand_in(record: &Path, disk_id: u128) -> Option<LossEvidence> {
    let path: PathBuf = serde_json::from_slice(&fs::read(record).ok()?).ok()?;
    let disk = PosixDisk::read_only(&path);
    let counts = read_disk_uuid(&disk) == Some(disk_id) && !path.join("removed").exists();
    Some(evidence(Source::StandIn, &path, newest_known(&disk).filter(|_| counts)?))
}

fn evidence(source: Source, path: &Path, end: TransactionEnd) -> LossEvidence {
    let (kind, name) = (Kind::Commit.into(), path.display().to_string());
    LossEvidence { source: source.into(), name, kind, end: Some(end), ..LossEvidence::default() }
}

/// Whether a marker of the directory that was at `former`, beside that path or beside `copy`, names a commit that
/// `copy` lacks. A file that cannot be read lacks it. A loss that was accepted in `copy` does not count.
pub fn lacks_last_commit_of(copy: &Path, former: &Path) -> bool {
    let disk = PosixDisk::read_only(copy);
    let Some(id) = read_disk_uuid(&disk) else { return false };
    let given_up_us =
        lost_end::read(&disk).ok().flatten().map_or(0, |it| lost_end::given_up_wall_us(&it));
    let markers =
        [former, copy].into_iter().flat_map(|path| read_markers(parent(path), former, id));
    let file = std::cell::LazyCell::new(|| Shelf::open_proved(&disk, CURRENT).ok());
    markers.filter(|it| it.end.is_some_and(|end| end.time_us > given_up_us)).any(|evidence| {
        file.as_ref()
            .is_none_or(|(it, _)| missing::lacks_commits(&it.shelf, &evidence).unwrap_or(true))
    })
}

/// Makes the next start of a stopped node accept the loss of all earlier commits. The caller holds the node's lock.
pub fn accept_loss(directory: &Path) -> anyhow::Result<()> {
    let path = directory.join(lost_end::ACCEPT_AT_START);
    durable::write(&path, "", 0o600).with_context(|| format!("create {}", path.display()))
}

/// False if the members cannot be read, as in a directory that a running node has created again.
fn shows_other_members(disk: &dyn Disk) -> bool {
    known_state(disk).ok().flatten().is_some_and(|state| state.members().count() > 1)
}
