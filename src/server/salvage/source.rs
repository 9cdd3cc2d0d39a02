//! The bytes of a damaged file, and which of its blocks match their saved checksums.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use packmaster_core::shelf::{PREFIX, SEAL_RECORD_LEN};
use packmaster_core::storage::task::{CURRENT, RECOVERING, REJOINING, generation_of};
use packmaster_core::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use packmaster_core::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile, synced, table_file};

use crate::system::lock;

/// Length of a file without objects and transactions: an empty base, an empty offset map and the seal.
const EMPTY_FILE_BYTES: u64 = (PREFIX.len() + 8 + 24 + 8 + SEAL_RECORD_LEN) as u64;
/// After a failed read, pieces of this length are tried.
const SECTOR_BYTES: usize = 512;

/// A damaged file. Unreadable sectors read as zeros. A block must read the same each time, so that what was verified is
/// what is copied.
pub struct DamagedFileReader {
    name: String,
    /// The pieces in ascending order. Each piece is used from the end of the previous piece on.
    segments: Vec<FileSegment>,
    len: u64,
    /// By block: the checksum from the table beside the file. The next field has the checksum of the first read.
    saved_checksums: Vec<Option<u32>>,
    first_read_checksums: Mutex<Vec<Option<u32>>>,
    /// Bytes that a hash has verified, which are read in place of those in the file.
    repaired_bytes: Mutex<Vec<(u64, Vec<u8>)>>,
    /// Only for the file of a node: an incomplete transaction from this offset on was never acknowledged.
    pub(super) synced_len: Option<u64>,
    /// The node has set the whole file aside, and serves none of it to other nodes.
    pub(super) is_moved_to_orphans: bool,
}

/// A file that holds this range of the source's bytes.
struct FileSegment {
    file: Arc<dyn DiskFile>,
    range: Range<u64>,
}

impl DamagedFileReader {
    /// Opens any Durus file. If there is a table of checksums beside the file, it is used.
    pub fn open_file(disk: &dyn Disk, name: &str) -> Result<DamagedFileReader, DiskError> {
        let file = disk.open(name)?;
        let len = file.len()?;
        let target = disk.read_link(name)?.filter(|target| !target.contains('/'));
        Ok(DamagedFileReader {
            name: name.to_owned(),
            segments: vec![FileSegment { file, range: 0..len }],
            len,
            saved_checksums: table_file::sums(disk, target.as_deref().unwrap_or(name))?,
            first_read_checksums: Mutex::default(),
            repaired_bytes: Mutex::default(),
            synced_len: None,
            is_moved_to_orphans: false,
        })
    }

    /// Opens the data of a node. A start that has found damage may have moved the file, or its end, into `orphans/`,
    /// together with the earlier checksums.
    pub fn open_node_data(disk: &dyn Disk) -> Result<DamagedFileReader, DiskError> {
        let current = disk.read_link(CURRENT)?.unwrap_or_else(|| CURRENT.to_owned());
        let names = disk.list()?;
        let is_recovering = disk.exists(RECOVERING)?;
        let is_blank = DamagedFileReader::is_missing_or_empty(disk, &current)?;
        let aside = if is_blank && (is_recovering || disk.exists(REJOINING)?) {
            names.iter().filter_map(|name| parse_set_aside_name(name)).max()
        } else {
            None
        };
        let (name, own_name) = aside
            .map_or((current.as_str(), current.as_str()), |file| (file.name, file.former_name));
        let mut source = DamagedFileReader::open_file(disk, name)?;
        source.is_moved_to_orphans = aside.is_some();
        let mut synced = match generation_of(own_name) {
            Some(generation) => synced::recorded_offset(disk, generation)?,
            None => 0,
        };
        if is_recovering || source.is_moved_to_orphans {
            source.append_cut_off_tails(disk, &names, own_name, is_recovering)?;
            let before = table_file::sums(disk, &format!("orphans/{own_name}"))?;
            if before.len() > source.saved_checksums.len() {
                source.saved_checksums = before;
            }
            // The start has lowered the recorded synced length to where it truncated the file.
            synced = synced.max(source.len);
        }
        source.synced_len = Some(synced);
        Ok(source)
    }

    /// Whether the file is missing, or too short to contain any object.
    pub(crate) fn is_missing_or_empty(disk: &dyn Disk, name: &str) -> Result<bool, DiskError> {
        Ok(!disk.exists(name)? || disk.open(name)?.len()? <= EMPTY_FILE_BYTES)
    }

    /// Appends the tails that were cut off the file `name`, newest first. A node that `is_recovering` may have fetched
    /// a part of the newest tail again. Older tails that begin earlier are left from crashes, and were replaced.
    fn append_cut_off_tails(
        &mut self,
        disk: &dyn Disk,
        names: &[String],
        name: &str,
        is_recovering: bool,
    ) -> Result<(), DiskError> {
        let prefix = format!("orphans/{name}-");
        let parse = |kept: &String| {
            let rest = kept.strip_prefix(&prefix)?;
            let rest = rest.strip_prefix("damaged-at-").or(rest.strip_prefix("torn-at-"))?;
            let (start, time) = rest.split_once('-')?;
            Some((time.parse::<u64>().ok()?, start.parse::<u64>().ok()?, kept.clone()))
        };
        let mut ends: Vec<_> = names.iter().filter_map(parse).collect();
        ends.sort();
        for (nth, (_, start, kept)) in ends.into_iter().rev().enumerate() {
            let file = disk.open(&kept)?;
            let range = start..start.saturating_add(file.len()?);
            if start == self.len || (is_recovering && nth == 0 && range.contains(&self.len)) {
                self.len = range.end;
                self.segments.push(FileSegment { file, range });
            }
        }
        Ok(())
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Whether packmaster has written this file, as far as the files beside it show.
    pub(super) fn is_written_by_packmaster(&self) -> bool {
        self.synced_len.is_some() || !self.saved_checksums.is_empty()
    }

    /// The same bytes as a file, for the readers of `shelf`.
    pub(super) fn as_file(self: &Arc<DamagedFileReader>) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFileAdapter(DamagedFileView(self.clone())))
    }

    pub(super) fn overlay_repaired_bytes(&self, offset: u64, bytes: Vec<u8>) {
        lock(&self.repaired_bytes).push((offset, bytes));
    }

    pub(super) fn read(&self, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let Range { start, end } = range;
        if end > self.len {
            let name = self.name.clone();
            return Err(DiskError::Short { name, offset: start, wanted: end - start });
        }
        let first = start - start % CHECK_BLOCK;
        let mut bytes = self.read_blocks(first..end.next_multiple_of(CHECK_BLOCK).min(self.len))?;
        bytes.truncate((end - first) as usize);
        bytes.drain(..(start - first) as usize);
        for (offset, patch) in lock(&self.repaired_bytes).iter() {
            let from = start.max(*offset);
            let to = end.min(offset + patch.len() as u64);
            if from < to {
                bytes[(from - start) as usize..(to - start) as usize]
                    .copy_from_slice(&patch[(from - offset) as usize..(to - offset) as usize]);
            }
        }
        Ok(bytes)
    }

    fn read_blocks(&self, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let mut at = range.start;
        for piece in &self.segments {
            let to = piece.range.end.min(range.end);
            if at < to {
                let part = &mut bytes[(at - range.start) as usize..(to - range.start) as usize];
                piece.read_zeroing_bad_sectors(at - piece.range.start, part)?;
                at = to;
            }
        }
        let mut seen = lock(&self.first_read_checksums);
        let blocks = seen.len().max(range.end.div_ceil(CHECK_BLOCK) as usize);
        seen.resize(blocks, None);
        for (nth, block) in (range.start / CHECK_BLOCK..).zip(bytes.chunks(CHECK_BLOCK as usize)) {
            let sum = crc32c::crc32c(block);
            let first_sum = *seen[nth as usize].get_or_insert(sum);
            if first_sum != sum {
                let offset = nth * CHECK_BLOCK;
                return Err(DiskError::Changed { name: self.name.clone(), offset });
            }
        }
        Ok(bytes)
    }

    /// Whether the block matches its saved checksum; None if it has none.
    fn block_matches_checksum(&self, block: u64) -> Result<Option<bool>, DiskError> {
        let Some(saved) = self.saved_checksums.get(block as usize).copied().flatten() else {
            return Ok(None);
        };
        let seen = || lock(&self.first_read_checksums).get(block as usize).copied().flatten();
        let start = block * CHECK_BLOCK;
        if seen().is_none() && start < self.len {
            self.read_blocks(start..self.len.min(start + CHECK_BLOCK))?;
        }
        Ok(Some(seen() == Some(saved)))
    }

    pub(super) fn unproved_bytes(&self, range: Range<u64>) -> Result<u64, DiskError> {
        let mut bytes = 0;
        for block in range.start / CHECK_BLOCK..range.end.div_ceil(CHECK_BLOCK) {
            if self.block_matches_checksum(block)? != Some(true) {
                let start = block * CHECK_BLOCK;
                bytes += range.end.min(start + CHECK_BLOCK) - range.start.max(start);
            }
        }
        Ok(bytes)
    }

    /// Whether a whole block among these bytes contradicts its saved checksum.
    pub(super) fn has_bad_block(&self, range: Range<u64>) -> Result<bool, DiskError> {
        for block in range.start.div_ceil(CHECK_BLOCK)..range.end / CHECK_BLOCK {
            if self.block_matches_checksum(block)? == Some(false) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl FileSegment {
    fn read_zeroing_bad_sectors(&self, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        if self.file.read_unchecked(offset, bytes).is_ok() {
            return Ok(());
        }
        for (at, sector) in (offset..).step_by(SECTOR_BYTES).zip(bytes.chunks_mut(SECTOR_BYTES)) {
            match self.file.read_unchecked(at, sector) {
                Err(DiskError::Io { source, .. })
                    if source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) =>
                {
                    sector.fill(0);
                }
                read => read?,
            }
        }
        Ok(())
    }
}

/// The parsed name of a file that was set aside whole. The newest is the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SetAsideName<'a> {
    set_aside_at: u64,
    name: &'a str,
    former_name: &'a str,
}

fn parse_set_aside_name(name: &str) -> Option<SetAsideName<'_>> {
    let (former_name, time) = name.strip_prefix("orphans/")?.split_once("-damaged-")?;
    Some(SetAsideName { set_aside_at: time.parse().ok()?, name, former_name })
}

struct DamagedFileView(Arc<DamagedFileReader>);

impl ReadableFile for DamagedFileView {
    fn name(&self) -> &str {
        &self.0.name
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.0.len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        buf.copy_from_slice(&self.0.read(offset..offset.saturating_add(buf.len() as u64))?);
        Ok(())
    }
}
