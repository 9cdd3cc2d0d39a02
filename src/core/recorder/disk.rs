//! A disk whose answers to the core are recorded. In a replay there is no disk behind it, and a file is only its name.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::replay_log;
use crate::storage::table_file::{BadBlocks, DataFileIdentity};
use crate::storage::{BlockSums, Disk, DiskError, DiskFile};
use crate::types::Chain;

/// Wraps the data directory of a recorded core. Jobs and disk tasks must use it too, since they open files for the
/// core.
pub fn recorded(disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
    Arc::new(RecordedHandle { name: String::new(), real_handle: Some(disk) })
}

/// A disk or a file whose answers are recorded. In a replay, `real_handle` is None.
struct RecordedHandle<T: ?Sized> {
    name: String,
    real_handle: Option<Arc<T>>,
}

impl<T: ?Sized> RecordedHandle<T> {
    fn real_handle(&self) -> &T {
        self.real_handle.as_deref().expect("a replay reads only from the recording")
    }
}

fn wrap_recorded_file(real: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
    Arc::new(RecordedHandle { name: real.name().to_owned(), real_handle: Some(real) })
}

macro_rules! recorded {
    ($($method:ident($($arg:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $method(&self, $($arg: $kind),*) $(-> $result)? {
            replay_log::record_or_replay(|| self.real_handle().$method($($arg),*))
        }
    )*};
}

impl Disk for RecordedHandle<dyn Disk> {
    recorded! {
        exists(name: &str) -> Result<bool, DiskError>;
        rename(from: &str, to: &str) -> Result<(), DiskError>;
        remove(name: &str) -> Result<(), DiskError>;
        list() -> Result<Vec<String>, DiskError>;
        sync_dir() -> Result<(), DiskError>;
        set_link(name: &str, target: &str) -> Result<(), DiskError>;
        read_link(name: &str) -> Result<Option<String>, DiskError>;
        free_bytes() -> Result<u64, DiskError>;
        has_other_link(name: &str) -> bool;
        refill_spare_files();
        take_spare_file(name: &str, bytes: u64) -> bool;
    }

    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        replay_log::record_or_replay(|| self.real_handle().open(name).map(wrap_recorded_file))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        replay_log::record_or_replay(|| self.real_handle().create(name).map(wrap_recorded_file))
    }

    fn under(&self) -> Option<&dyn Disk> {
        self.real_handle().under()
    }
}

impl DiskFile for RecordedHandle<dyn DiskFile> {
    recorded! {
        is_named(name: &str) -> Result<bool, DiskError>;
        lead_to(name: &str) -> Result<(), DiskError>;
        len() -> Result<u64, DiskError>;
        will_read(offset: u64, len: u64);
        start_writing(offset: u64, len: u64);
        vouch(offset: u64, bytes: &[u8]);
        vouch_sums(sums: &BlockSums);
        forget_sums();
        identify(of: DataFileIdentity, base_end: u64);
        believe_saved(of: DataFileIdentity, end: u64, needed: &[Range<u64>]) -> Result<Option<Vec<u64>>, DiskError>;
        is_checked() -> bool;
        take_truncated_range(end: u64) -> Option<Range<u64>>;
        checked_base() -> Option<(Chain, u64)>;
        mend(offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
        write_at(offset: u64, data: &[u8]) -> Result<(), DiskError>;
        allocate(offset: u64, len: u64) -> Result<(), DiskError>;
        hold_blocks(end: u64) -> Result<(), DiskError>;
        truncate(len: u64) -> Result<(), DiskError>;
        sync() -> Result<(), DiskError>;
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        replay_log::record_or_replay(|| self.real_handle().read_at(offset, buf))
            .map(|()| replay_log::record_or_replay_buffer(buf))
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        replay_log::record_or_replay(|| self.real_handle().read_cached(offset, buf))
            .map(|()| replay_log::record_or_replay_buffer(buf))
    }

    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        replay_log::record_or_replay(|| self.real_handle().read_unchecked(offset, buf))
            .map(|()| replay_log::record_or_replay_buffer(buf))
    }

    /// Not recorded: this reads the whole file, so no step calls it.
    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        self.real_handle().bad_blocks()
    }
}

impl Serialize for dyn DiskFile {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.name().serialize(to)
    }
}

impl<'de> Deserialize<'de> for Box<dyn DiskFile> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let name = String::deserialize(from)?;
        Ok(Box::new(RecordedHandle::<dyn DiskFile> { name, real_handle: None }))
    }
}

impl Serialize for dyn Disk {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for Box<dyn Disk> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        <()>::deserialize(from)?;
        Ok(Box::new(RecordedHandle::<dyn Disk> { name: String::new(), real_handle: None }))
    }
}
