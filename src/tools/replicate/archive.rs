//! The archive of a replica: objects that are written once and never changed, in a directory or in S3-compatible
//! storage.
//!
//! There is a folder for each file that the source has had between two packs, named `TIME-GENERATION-BASE`. The newest
//! has the greatest name. Each object in it is a part of the file, named by its place and its SHA-1: `FROM-TO-SHA1`. So
//! an archive needs no index, and an interrupted run can be continued. A reader checks each object by its name, and the
//! whole file by its own hash chain.
//!
//! The first object of a folder is written after all others of that run. Without it the folder does not count as a
//! file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use sha1::{Digest, Sha1};
use tokio::runtime::{Builder, Runtime};

use crate::replica::{Offered, ReplicaError, Source, SourceError, base_of};
use crate::storage::DiskFile;
use crate::tools::stamp;
use crate::types::Chain;

/// Greatest length of an object in bytes.
const OBJECT_BYTES: u64 = 64 << 20;
/// For reads shorter than this, only the requested part of an object is fetched.
const PEEK_BYTES: u64 = 64 << 10;
/// How often an archive is checked for new objects.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// See the module.
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    /// Beginning of all names.
    root: Path,
    runtime: Runtime,
    /// The name as the user gave it.
    name: String,
    /// Where the next object belongs.
    at: Option<End>,
    /// Its files as they were last listed, the newest first.
    files: Vec<Folder>,
    /// The object that was read last, with the index of its file in `files`.
    fetched: Option<(u32, Piece, Bytes)>,
}

/// How much of a file is archived.
struct End {
    folder: String,
    upto: u64,
}

struct Folder {
    name: String,
    /// Without gaps, from the first byte on.
    pieces: Vec<Piece>,
}

/// One object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Piece {
    from: u64,
    to: u64,
    hash: Chain,
}

impl Piece {
    fn name(&self) -> String {
        format!("{:015}-{:015}-{}", self.from, self.to, self.hash)
    }

    /// None for names of other objects.
    fn parse(name: &str) -> Option<Piece> {
        let mut parts = name.split('-');
        let (from, to) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let hash = Chain::from_hex(parts.next()?)?;
        Some(Piece { from, to, hash }).filter(|_| from < to && parts.next().is_none())
    }
}

/// The objects that form a file from its first byte on. If several begin at the same place, the longest is used.
fn in_a_row(pieces: &BTreeSet<Piece>) -> Vec<Piece> {
    let mut longest: BTreeMap<u64, &Piece> = BTreeMap::new();
    // Ascending by `to`, so the last one stays.
    pieces.iter().for_each(|piece| _ = longest.insert(piece.from, piece));
    let (mut row, mut at) = (Vec::new(), 0);
    while let Some(piece) = longest.get(&at) {
        at = piece.to;
        row.push((*piece).clone());
    }
    row
}

impl Archive {
    /// Opens a directory, which is created if it is missing and `makes` is set; or a URL such as `s3://BUCKET/PREFIX`.
    /// Endpoint and keys come from the environment, as for other S3 clients: AWS_ENDPOINT, AWS_ACCESS_KEY_ID and so on.
    pub fn open(name: &str, makes: bool) -> Result<Archive, SourceError> {
        let refused = |why: &dyn std::fmt::Display| SourceError::Refused(format!("{name}: {why}"));
        let (store, root): (Arc<dyn ObjectStore>, _) = if name.contains("://") {
            // Fails if it was installed before, which is fine.
            #[expect(
                deprecated,
                reason = "the other library takes minutes to build, and a compiler for C++"
            )]
            let _ = rustls::crypto::ring::default_provider().install_default();
            let url = reqwest::Url::parse(name).map_err(|why| refused(&why))?;
            let options = std::env::vars().map(|(key, value)| (key.to_ascii_lowercase(), value));
            let parsed = object_store::parse_url_opts(&url, options);
            let (store, root) = parsed.map_err(|why| refused(&why))?;
            (store.into(), root)
        } else {
            if makes {
                fs::create_dir_all(name).map_err(|why| refused(&why))?;
            }
            let store = LocalFileSystem::new_with_prefix(name).map_err(|why| refused(&why))?;
            (Arc::new(store.with_fsync(true)), Path::default())
        };
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|why| refused(&why))?;
        let name = name.to_owned();
        Ok(Archive { store, root, runtime, name, at: None, files: Vec::new(), fetched: None })
    }

    fn lost(&self, error: &object_store::Error) -> SourceError {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let why = format!("{}: {error}", self.name);
        match error {
            NotFound { .. } | PermissionDenied { .. } | Unauthenticated { .. } => {
                SourceError::Refused(why)
            }
            _ => SourceError::Lost(why),
        }
    }

    /// All objects by folder.
    fn list(&self) -> Result<BTreeMap<String, BTreeSet<Piece>>, SourceError> {
        let root = (!self.root.as_ref().is_empty()).then_some(&self.root);
        let objects = self.store.list(root).try_collect::<Vec<_>>();
        let objects = self.runtime.block_on(objects).map_err(|error| self.lost(&error))?;
        let mut folders: BTreeMap<String, BTreeSet<Piece>> = BTreeMap::new();
        for object in objects {
            let parts: Vec<_> = object.location.parts().collect();
            if let [.., folder, name] = &parts[..]
                && let Some(piece) = Piece::parse(name.as_ref())
            {
                folders.entry(folder.as_ref().to_owned()).or_default().insert(piece);
            }
        }
        Ok(folders)
    }

    fn path(&self, folder: &str, piece: &Piece) -> Path {
        self.root.clone().join(folder).join(piece.name())
    }

    // ---- writing ----

    /// Adds what the archive lacks of the first `end` bytes of a replica. `is_other` says that it may be another file
    /// than the last time. Returns the number of added bytes.
    pub fn add(
        &mut self,
        file: &Arc<dyn DiskFile>,
        end: u64,
        is_other: bool,
    ) -> Result<u64, ReplicaError> {
        let mut there = BTreeSet::new();
        let at = match self.at.take().filter(|at| !is_other && at.upto <= end) {
            Some(at) => at,
            None => {
                let (at, pieces) = self.find(file, end)?;
                there = pieces;
                at
            }
        };
        let End { folder, upto } = at;
        let mut places: Vec<Range<u64>> = (upto..end)
            .step_by(OBJECT_BYTES as usize)
            .map(|from| from..end.min(from + OBJECT_BYTES))
            .collect();
        if upto == 0 && !places.is_empty() {
            places.rotate_left(1);
        }
        let mut added = 0;
        for Range { start: from, end: to } in places {
            let mut bytes = vec![0; (to - from) as usize];
            file.read_at(from, &mut bytes)?;
            let piece = Piece { from, to, hash: Chain(Sha1::digest(&bytes).into()) };
            if there.contains(&piece) {
                continue;
            }
            let path = self.path(&folder, &piece);
            let put = self.store.put(&path, Bytes::from(bytes).into());
            self.runtime.block_on(put).map_err(|error| self.lost(&error))?;
            added += to - from;
        }
        self.at = Some(End { folder, upto: end });
        Ok(added)
    }

    /// The folder in which this file continues, and its objects.
    fn find(
        &self,
        file: &Arc<dyn DiskFile>,
        end: u64,
    ) -> Result<(End, BTreeSet<Piece>), ReplicaError> {
        let (generation, base) = base_of(file)?;
        let generation = generation.map_or("plain".to_owned(), |it| format!("g{:08}", it.0));
        let id = format!("{generation}-{}", &base.to_string()[..16]);
        let folders = self.list()?;
        let names: BTreeSet<String> = folders.keys().cloned().collect();
        for (folder, pieces) in folders.into_iter().rev() {
            if !folder.ends_with(&id) {
                continue;
            }
            let row = in_a_row(&pieces);
            let upto = row.last().map_or(0, |piece| piece.to);
            // If the file has a hash chain, comparing its last object is enough.
            let checked = if generation == "plain" { 0 } else { row.len().saturating_sub(1) };
            if upto <= end && is_in(file, &row[checked..])? {
                return Ok((End { folder, upto }, pieces));
            }
        }
        let new = || format!("{}-{id}", stamp());
        let mut folder = new();
        while names.contains(&folder) {
            // Names have a resolution of one second.
            sleep(Duration::from_millis(100));
            folder = new();
        }
        Ok((End { folder, upto: 0 }, BTreeSet::new()))
    }

    // ---- reading ----

    /// Reads at most `len` bytes from `offset`. Fetches and checks the whole object if more of it will be needed.
    fn fetch(&mut self, file: u32, offset: u64, len: u64, upto: u64) -> Result<Bytes, SourceError> {
        let nothing =
            || SourceError::Refused(format!("the archive has no data at offset {offset}"));
        let folder = self.files.get(file as usize).ok_or_else(nothing)?;
        let nth = folder.pieces.partition_point(|piece| piece.to <= offset);
        let piece = folder.pieces.get(nth).ok_or_else(nothing)?.clone();
        let within = offset - piece.from..(offset + len).min(piece.to) - piece.from;
        let of = |object: &Bytes| object.slice(within.start as usize..within.end as usize);
        if let Some((its, fetched, object)) = &self.fetched
            && (*its, fetched) == (file, &piece)
        {
            return Ok(of(object));
        }
        let path = self.path(&folder.name, &piece);
        if upto.saturating_sub(offset) <= PEEK_BYTES {
            let range = self.store.get_range(&path, within);
            return self.runtime.block_on(range).map_err(|error| self.lost(&error));
        }
        let get = async { self.store.get(&path).await?.bytes().await };
        let object = self.runtime.block_on(get).map_err(|error| self.lost(&error))?;
        if Sha1::digest(&object)[..] != piece.hash.0 || object.len() as u64 != piece.to - piece.from
        {
            return Err(SourceError::Refused(format!(
                "{path} in {} is damaged: its content does not match the hash in its name",
                self.name
            )));
        }
        let bytes = of(&object);
        self.fetched = Some((file, piece, object));
        Ok(bytes)
    }
}

/// Whether the file contains these bytes.
fn is_in(file: &Arc<dyn DiskFile>, pieces: &[Piece]) -> Result<bool, ReplicaError> {
    for piece in pieces {
        let mut bytes = vec![0; (piece.to - piece.from) as usize];
        file.read_at(piece.from, &mut bytes)?;
        if Sha1::digest(&bytes)[..] != piece.hash.0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reading an archive, to restore from it.
impl Source for Archive {
    fn files(&mut self) -> Result<Vec<Offered>, SourceError> {
        let folders = self.list()?.into_iter().rev();
        let files = folders.map(|(name, pieces)| Folder { name, pieces: in_a_row(&pieces) });
        self.files = files.filter(|folder| !folder.pieces.is_empty()).collect();
        self.fetched = None;
        if self.files.is_empty() {
            let why = format!("{} is not an archive: replicate --archive creates one", self.name);
            return Err(SourceError::Refused(why));
        }
        let offered = |(id, folder): (usize, &Folder)| Offered {
            id: id as u32,
            name: format!("{}/{}", self.name, folder.name),
            identity: folder.name.clone(),
            len: folder.pieces.last().map_or(0, |piece| piece.to),
        };
        Ok(self.files.iter().enumerate().map(offered).collect())
    }

    fn read(
        &mut self,
        file: u32,
        mut offset: u64,
        mut buf: &mut [u8],
        upto: u64,
    ) -> Result<(), SourceError> {
        let upto = upto.max(offset + buf.len() as u64);
        while !buf.is_empty() {
            let mut bytes = self.fetch(file, offset, buf.len() as u64, upto)?;
            let (now, later) = buf.split_at_mut(bytes.len());
            offset += now.len() as u64;
            bytes.copy_to_slice(now);
            buf = later;
        }
        Ok(())
    }

    fn hashes(
        &mut self,
        file: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError> {
        let mut hashes = Vec::new();
        for from in range.clone().step_by(piece.max(1) as usize) {
            let (mut sha, end) = (Sha1::new(), range.end.min(from + piece));
            let mut at = from;
            while at < end {
                let bytes = self.fetch(file, at, end - at, range.end)?;
                sha.update(&bytes);
                at += bytes.len() as u64;
            }
            hashes.push(Chain(sha.finalize().into()));
        }
        Ok(Some(hashes))
    }

    fn wait(&mut self, within: Duration) -> Result<(), SourceError> {
        sleep(POLL_EVERY.min(within));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::{Options, Replica, Way};
    use crate::shelf::testing::{commit, get, plain_file, plain_transaction, put};
    use crate::shelf::{Moment, Shelf};
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;
    use crate::types::Seq;
    use std::sync::Mutex;

    fn restored(dir: &str, until: Option<Moment>) -> Result<Vec<u8>, ReplicaError> {
        let disk = MemDisk::new();
        let options = Options { until, ..Options::default() };
        let mut replica =
            Replica::new(Arc::new(disk.clone()), "back", options, Box::new(|_, _| {}));
        let archive: crate::replica::Shared = Arc::new(Mutex::new(Archive::open(dir, false)?));
        assert_eq!(replica.round(&archive)?.way, Way::Begun);
        Ok(get(&disk, "back"))
    }

    #[test]
    fn an_archive_can_be_restored_as_of_any_transaction() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().join("archive").display().to_string();
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        let file = disk.open("f").unwrap();
        let mut states = Vec::new();
        let mut archive = Archive::open(&place, true).unwrap();
        for nth in 0..4 {
            commit(&mut shelf, &[(nth, &[nth as u8; 100], &[])]);
            let bytes = get(&disk, "f");
            if nth == 2 {
                // Another process continues.
                archive = Archive::open(&place, true).unwrap();
            }
            let new = bytes.len() as u64 - states.last().map_or(0, Vec::len) as u64;
            assert_eq!(archive.add(&file, bytes.len() as u64, false).unwrap(), new);
            assert_eq!(archive.add(&file, bytes.len() as u64, true).unwrap(), 0, "all is there");
            states.push(bytes);
        }
        assert!(restored(&place, None).unwrap() == states[3]);
        for (seq, state) in (1..).zip(&states) {
            assert!(restored(&place, Some(Moment::Seq(Seq(seq)))).unwrap() == *state, "seq {seq}");
        }
        // Changes one byte of one object.
        let folder = fs::read_dir(&place).unwrap().next().unwrap().unwrap().path();
        let mut names: Vec<_> =
            fs::read_dir(folder).unwrap().map(|it| it.unwrap().path()).collect();
        names.sort();
        let mut bytes = fs::read(&names[1]).unwrap();
        bytes[50] ^= 1;
        fs::write(&names[1], bytes).unwrap();
        assert!(restored(&place, None).is_err());
    }

    #[test]
    fn a_file_with_another_history_gets_its_own_folder() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().display().to_string();
        let disk = MemDisk::new();
        let base = plain_file(&[(0, b"root", &[])], &[]);
        let one = [&base[..], &plain_transaction(&[(0, b"one", &[])])].concat();
        let other = [&base[..], &plain_transaction(&[(0, b"two, longer", &[])])].concat();
        let mut archive = Archive::open(&place, true).unwrap();
        for bytes in [&one, &other] {
            put(&disk, "f", bytes);
            let file = disk.open("f").unwrap();
            let added = archive.add(&file, bytes.len() as u64, true).unwrap();
            assert_eq!(added, bytes.len() as u64);
        }
        assert!(restored(&place, None).unwrap() == other);
        assert!(Archive::open(&format!("{place}/none"), false).is_err());
    }

    #[test]
    fn a_file_exists_only_with_its_first_object() {
        let piece = |from, to| Piece { from, to, hash: Chain::ZERO };
        let row = |pieces: &[Piece]| in_a_row(&pieces.iter().cloned().collect());
        assert_eq!(row(&[piece(5, 9), piece(9, 12)]), []);
        let all = [piece(0, 5), piece(5, 9), piece(9, 12), piece(5, 7), piece(20, 30)];
        assert_eq!(row(&all), [piece(0, 5), piece(5, 9), piece(9, 12)]);
        let named = piece(5, 9);
        assert_eq!(Piece::parse(&named.name()), Some(named));
        assert_eq!(Piece::parse("notes.txt"), None);
    }
}
