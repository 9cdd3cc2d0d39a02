//! A store in memory, a database that commits, packs and is rolled back, and standbys that archive it.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::system::lock;
use bytes::Bytes;
use packmaster_core::pack::{BuildBaseJob, Job};
use packmaster_core::replica::{
    FileOffer, Options, Origin, Provenance, Replica, ReplicaFile, SharedSource, Source, SourceError,
};
use packmaster_core::shelf::testing::{get, plain_file, plain_transaction, put, record};
use packmaster_core::shelf::{Shelf, TransactionKind, TxMeta, build, rechain};
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::types::{Chain, CommitId, Epoch, Generation, Oid, Seq};
use sha1::{Digest, Sha1};

use super::audit::Audit;
use super::encoding::ArchiveEncryptionKeys;
use super::names::Piece;
use super::reader::{Reader, RestoreError, RestorePoint, restore};
use super::store::{Cursor, PAGE_PIECES, Page, Store};
use super::writer::{ArchiveUpdateRequest, UpToDateAt, WriteError, WriteOutcome, Writer};

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// Precedes the number that each commit stores in the root.
const MARK: &[u8] = b"value:";

/// Objects by folder and name.
pub type Objects = BTreeMap<(String, String), Bytes>;

#[derive(Default)]
pub(crate) struct MemStore {
    objects: Mutex<Objects>,
    /// What happens after this many more writes.
    event: Mutex<Option<(usize, Event)>>,
    pub listed_page_count: Mutex<usize>,
    pub fetched_names: Mutex<Vec<String>>,
    /// None: as many as in S3.
    pub folders_per_page: Option<usize>,
    pub pieces_per_page: Option<usize>,
    keys: ArchiveEncryptionKeys,
}

pub(crate) enum Event {
    /// All further writes fail.
    Outage,
    /// The next write stores other bytes.
    Garble,
    Run(Box<dyn FnOnce() + Send>),
}

impl MemStore {
    pub fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap()
    }

    pub fn copy(&self) -> Arc<MemStore> {
        Arc::new(MemStore { objects: Mutex::new(self.objects().clone()), ..MemStore::default() })
    }

    /// A copy for somebody with these keys.
    pub(crate) fn with_keys(&self, keys: ArchiveEncryptionKeys) -> Arc<MemStore> {
        Arc::new(MemStore {
            objects: Mutex::new(self.objects().clone()),
            keys,
            ..MemStore::default()
        })
    }

    fn page<T>(
        &self,
        mut names: impl Iterator<Item = String>,
        size: Option<usize>,
        parse: impl Fn(String) -> Option<T>,
    ) -> Page<T> {
        *self.listed_page_count.lock().unwrap() += 1;
        let listed = Vec::from_iter(names.by_ref().take(size.unwrap_or(PAGE_PIECES as usize)));
        let next = names.next().and(listed.last().cloned()).map(Cursor::after);
        Page { items: listed.into_iter().filter_map(parse).collect(), next }
    }

    /// An empty store whose listings have this many folders or pieces in a page.
    pub fn with_pages_of(size: Option<usize>) -> MemStore {
        MemStore { folders_per_page: size, pieces_per_page: size, ..MemStore::default() }
    }

    pub fn plan(&self, event: Option<(usize, Event)>) {
        *self.event.lock().unwrap() = event;
    }

    pub fn flip(&self, key: &(String, String), bit: usize) {
        let mut objects = self.objects();
        let mut bytes = objects[key].to_vec();
        let at = bit / 8 % bytes.len();
        bytes[at] ^= 1 << (bit % 8);
        objects.insert(key.clone(), bytes.into());
    }

    /// The restored file, and the remark about it.
    pub fn restore(
        self: &Arc<Self>,
        restore_point: RestorePoint,
    ) -> Result<(Vec<u8>, Option<String>), RestoreError> {
        self.restore_to(&MemDisk::new(), restore_point)
    }

    pub fn restore_to(
        self: &Arc<Self>,
        disk: &MemDisk,
        restore_point: RestorePoint,
    ) -> Result<(Vec<u8>, Option<String>), RestoreError> {
        let options = Options { until: restore_point.moment, ..Options::default() };
        let mut replica =
            Replica::new(Arc::new(disk.clone()), "back", options, Box::new(|_, _| {}));
        let reader = Reader::new(self.clone(), "archive", restore_point);
        restore(&reader, &mut replica, &mut |_| {})?;
        Ok((get(disk, "back"), lock(&reader).stale_state_warning()))
    }
}

impl Store for MemStore {
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>> {
        let mut folders = Vec::from_iter(self.objects().keys().map(|(folder, _)| folder.clone()));
        folders.dedup();
        let folders = folders.into_iter().filter(|name| name.starts_with(prefix));
        Ok(self.page(folders.filter(|name| *name > cursor.after), self.folders_per_page, Some))
    }

    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>> {
        let objects = self.objects();
        let after = Bound::Excluded((folder.to_owned(), cursor.after.clone()));
        let keys = objects.range((after, Bound::Unbounded)).map(|(key, _)| key);
        let names = keys.take_while(|key| key.0 == folder && key.1.starts_with('0'));
        Ok(self.page(names.map(|key| key.1.clone()), self.pieces_per_page, |it| Piece::parse(&it)))
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>> {
        self.fetched_names.lock().unwrap().push(name.to_owned());
        Ok(self.objects().get(&(folder.to_owned(), name.to_owned())).cloned())
    }

    fn remove(&self, folder: &str, name: &str) -> Result<()> {
        self.objects().remove(&(folder.to_owned(), name.to_owned()));
        Ok(())
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        &self.keys
    }

    fn put(&self, folder: &str, name: &str, mut bytes: Bytes) -> Result<()> {
        let event = self.event.lock().unwrap().take();
        match event {
            Some((0, Event::Outage)) => {
                self.plan(event);
                return Err(SourceError::Lost("outage".to_owned()));
            }
            Some((0, Event::Garble)) => bytes.truncate(bytes.len() - 1),
            Some((0, Event::Run(run))) => run(),
            Some((left, event)) => self.plan(Some((left - 1, event))),
            None => {}
        }
        self.objects().insert((folder.to_owned(), name.to_owned()), bytes);
        Ok(())
    }
}

/// The number that the newest commit in a file has stored.
pub(crate) fn value_in(file: &[u8]) -> Option<u64> {
    let at = file.windows(MARK.len()).rposition(|bytes| bytes == MARK)? + MARK.len();
    std::str::from_utf8(&file[at..at + 8]).ok()?.parse().ok()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flavor {
    /// A stock server's file.
    Plain,
    /// A file with a chain.
    File,
    Cluster,
}

/// A commit stores the time at which it is made, so its value is unique.
#[derive(Clone)]
pub(crate) struct Database {
    pub flavor: Flavor,
    /// The files since the first, each with its identity.
    pub files: Vec<(String, Vec<u8>)>,
    /// The values of all commits, from seq 1 on.
    pub values: Vec<u64>,
    /// The chained transactions of the newest file.
    tail: Vec<Bytes>,
    generation: u64,
    epoch: u64,
    pub said: Provenance,
}

impl Database {
    pub fn new(flavor: Flavor, origin: u8) -> Database {
        let disk = MemDisk::new();
        Shelf::create(&disk, "f").unwrap();
        let bytes = if flavor == Flavor::Plain { plain_file(&[], &[]) } else { get(&disk, "f") };
        let (cluster, origin) = (format!("cluster{origin}"), Some(Origin([origin; 16])));
        let said = Provenance { cluster, origin, confirmed: true, ..Provenance::default() };
        let files = vec![("first".to_owned(), bytes)];
        Database {
            flavor,
            files,
            values: Vec::new(),
            tail: Vec::new(),
            generation: 1,
            epoch: 1,
            said,
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.files.last().unwrap().1
    }

    fn push(&mut self, transaction: &[u8]) {
        self.files.last_mut().unwrap().1.extend_from_slice(transaction);
    }

    fn chain(&self) -> Chain {
        Chain::from_slice(&self.bytes()[self.bytes().len() - Chain::LEN..]).unwrap()
    }

    fn root(value: u64, padding: usize) -> Vec<u8> {
        [MARK, format!("{value:08}").as_bytes(), &vec![b'.'; padding]].concat()
    }

    pub fn commit(&mut self, time_us: u64, padding: usize) {
        let root = Database::root(time_us, padding);
        self.values.push(time_us);
        if self.flavor == Flavor::Plain {
            return self.push(&plain_transaction(&[(0, &root, &[])]));
        }
        let (epoch, seq) = (Epoch(self.epoch), Seq(self.values.len() as u64));
        let meta = TxMeta {
            kind: TransactionKind::Commit,
            epoch,
            seq,
            time_us,
            commit_id: CommitId::NONE,
        };
        let built = build(&self.chain(), &meta, &[(Oid(0), record(0, &root, &[]))]);
        self.push(&built.bytes);
        self.tail.push(built.bytes);
    }

    /// The cut is up to `back` transactions before the end.
    pub fn pack(&mut self, back: usize) {
        let value = *self.values.last().unwrap();
        self.generation += 1;
        let identity = format!("{}-{value}", self.generation);
        if self.flavor == Flavor::Plain {
            let at = self.bytes().windows(MARK.len()).rposition(|bytes| bytes == MARK).unwrap();
            let padding =
                self.bytes()[at + MARK.len() + 8..].iter().take_while(|byte| **byte == b'.');
            let packed = plain_file(&[(0, &Database::root(value, padding.count()), &[])], &[]);
            return self.files.push((identity, packed));
        }
        let back = back.min(self.tail.len()).min(self.values.len() - 1);
        let (disk, cut) = (MemDisk::new(), Seq((self.values.len() - back) as u64));
        put(&disk, "old", self.bytes());
        let build =
            BuildBaseJob::new("old".into(), Generation(self.generation), cut, cut, "new".into());
        assert!(Job::Build(build).run(&disk).is_ok());
        self.files.push((identity, get(&disk, "new")));
        self.tail.drain(..self.tail.len() - back);
        for transaction in self.tail.clone() {
            self.push(&rechain(&self.chain(), &transaction).bytes);
        }
    }

    /// Goes back to an earlier state. A cluster either records that, as in a rescue, or is a new one.
    pub fn roll_back(&mut self, to: &Database, is_recorded: bool, time_us: u64) {
        let (epoch, mut said) = (self.epoch + 1, self.said.clone());
        if is_recorded {
            said.rollback = Some(Epoch(epoch));
        } else {
            (said.origin, said.rollback) = (Some(Origin(u128::from(time_us).to_le_bytes())), None);
        }
        *self = Database { epoch, said, ..to.clone() };
        self.files.iter_mut().for_each(|(identity, _)| *identity += "'");
        self.commit(time_us, 0);
    }

    /// As a source that still has this many files.
    pub fn source(&self, kept: usize) -> SharedSource {
        let files = self.files.iter().rev().take(kept).cloned().collect();
        let said = (self.flavor == Flavor::Cluster).then(|| self.said.clone());
        Arc::new(Mutex::new(Files { files, said }))
    }
}

struct Files {
    files: Vec<(String, Vec<u8>)>,
    said: Option<Provenance>,
}

impl Source for Files {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        let offered = |(id, (identity, bytes)): (u32, &(String, Vec<u8>))| FileOffer {
            id,
            name: identity.clone(),
            identity: identity.clone(),
            len: bytes.len() as u64,
        };
        Ok((0..).zip(&self.files).map(offered).collect())
    }

    fn provenance(&self) -> Option<Provenance> {
        self.said.clone()
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], _: u64) -> Result<()> {
        buf.copy_from_slice(&self.files[file as usize].1[offset as usize..][..buf.len()]);
        Ok(())
    }

    fn hashes(&mut self, file: u32, range: Range<u64>, piece: u64) -> Result<Option<Vec<Chain>>> {
        let bytes = &self.files[file as usize].1[range.start as usize..range.end as usize];
        let hashes =
            bytes.chunks(piece.max(1) as usize).map(|piece| Chain(Sha1::digest(piece).into()));
        Ok(self.said.is_none().then(|| hashes.collect()))
    }

    fn wait(&mut self, _: Duration) -> Result<()> {
        Ok(())
    }
}

/// A replica with its writer.
pub struct Standby {
    pub disk: MemDisk,
    store: Arc<MemStore>,
    replica: Replica,
    writer: Writer,
    retired: Arc<Mutex<Vec<ReplicaFile>>>,
    rebase: bool,
    update: Option<ArchiveUpdateRequest>,
}

impl Standby {
    pub fn new(store: &Arc<MemStore>, piece_bytes: u64) -> Standby {
        Standby::start(MemDisk::new(), store.clone(), Arc::default(), piece_bytes, false)
    }

    fn start(
        disk: MemDisk,
        store: Arc<MemStore>,
        retired: Arc<Mutex<Vec<ReplicaFile>>>,
        piece_bytes: u64,
        rebase: bool,
    ) -> Standby {
        let (options, queue) = (Options { rebase, ..Options::default() }, retired.clone());
        let replica = Replica::new(Arc::new(disk.clone()), "replica", options, Box::new(|_, _| {}))
            .retiring_to(Box::new(move |held| queue.lock().unwrap().push(held)));
        let mut writer = Writer::new(store.clone());
        (writer.piece_bytes, writer.parallel_uploads) = (piece_bytes, 1);
        Standby { disk, store, replica, writer, retired, rebase, update: None }
    }

    /// A new process, which finds the old files that `Waiting` has linked.
    pub fn restart(&mut self, rebase: bool) {
        let copy = self.replica.undamaged_file().map(|held| held.copy);
        let mut retired = self.retired.lock().unwrap();
        retired.retain(|held| Some(held.copy) == copy);
        retired
            .iter_mut()
            .for_each(|held| (held.copy, held.origin, held.archived) = (0, None, None));
        drop(retired);
        let (disk, store, retired) = (self.disk.clone(), self.store.clone(), self.retired.clone());
        *self = Standby::start(disk, store, retired, self.writer.piece_bytes, rebase);
    }

    pub fn set_piece_bytes(&mut self, bytes: u64) {
        self.writer.piece_bytes = bytes;
    }

    /// Updates the replica from `source`, and prepares the next `archive`. Returns false if the replica has diverged.
    pub fn follow(&mut self, source: &SharedSource, now_us: u64) -> bool {
        let up_to_date_at = Some(UpToDateAt { instant: Instant::now(), wall_us: now_us });
        match self.replica.round(source) {
            Err(packmaster_core::replica::ReplicaError::Diverged(_)) => return false,
            round => _ = round.unwrap(),
        }
        self.replica.keep_note().unwrap();
        let said = packmaster_core::replica::locked(source).provenance();
        let (cluster, rollback_epoch) =
            (said.clone().map(|said| said.cluster), said.and_then(|said| said.rollback));
        let (replica, allows_new_timeline) = (self.replica.undamaged_file().unwrap(), self.rebase);
        self.update = Some(ArchiveUpdateRequest {
            replica,
            cluster,
            rollback_epoch,
            up_to_date_at,
            allows_new_timeline,
            is_file_replaced: false,
        });
        true
    }

    /// Lists the newest folder, as the background does. Returns whether the next update has something to act on.
    pub fn audit(&mut self) -> bool {
        let store: Arc<dyn Store> = self.store.clone();
        self.writer.accept_audit(Audit::of_newest_folder(&store).unwrap())
    }

    pub fn may_prune(&self) -> bool {
        self.writer.may_prune()
    }

    /// Archives what the last `follow` has copied.
    pub fn archive(&mut self) -> Result<WriteOutcome, WriteError> {
        let Some(update) = self.update.clone() else { return Ok(WriteOutcome::Undecided) };
        loop {
            let Some(replica) = self.retired.lock().unwrap().first().cloned() else { break };
            let is_file_replaced = replica.copy != update.replica.copy;
            let old = ArchiveUpdateRequest {
                replica,
                cluster: None,
                rollback_epoch: None,
                up_to_date_at: None,
                allows_new_timeline: false,
                is_file_replaced,
            };
            self.writer.upload_missing(&old, u64::MAX)?;
            self.retired.lock().unwrap().remove(0);
        }
        let written = self.writer.upload_missing(&update, 0);
        if let Some((copy, object)) = self.writer.last_archived_object() {
            self.replica.note_archived(copy, object);
        }
        self.replica.keep_note().unwrap();
        self.rebase &= !matches!(written, Ok(WriteOutcome::Added(_)));
        written
    }

    /// As `replicate --archive` does it. Returns the number of added bytes.
    pub fn run(&mut self, source: &SharedSource, now_us: u64) -> Result<u64, WriteError> {
        for _ in 0..2 {
            assert!(self.follow(source, now_us), "the replica has diverged");
            if let WriteOutcome::Added(bytes) = self.archive()? {
                return Ok(bytes);
            }
        }
        panic!("the second round has decided nothing");
    }
}
