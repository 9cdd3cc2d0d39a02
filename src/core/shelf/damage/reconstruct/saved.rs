//! Saves the result of a merge for the node's next start.
//!
//! The file `restored` has big-endian numbers: the length of a name (8 bytes) and that name, which is that of the
//! damaged file's first piece and identifies the file; the tip as epoch (8), seq (8), offset (8) and chain (20); for
//! each block its offset (8), its length (8) and its bytes; and the CRC32C of all these (4).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Patches, ReconstructTarget, image};
use crate::storage::block_repair::read_unchecked;
use crate::storage::set_aside::SetAsideFile;
use crate::storage::{Disk, DiskError, DiskFile, crc, disk_space, whole};
use crate::types::{Chain, Epoch, Seq, Tip};

/// The name of the saved result.
pub(crate) const RESTORED: &str = "restored";
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// The patches that return a damaged file to its state before the damage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FilePatches {
    /// The end of the file's last complete transaction.
    pub tip: Tip,
    /// The right bytes of the blocks that were damaged.
    pub blocks: Patches,
}

impl FilePatches {
    /// The saved result for this file, if there is a readable one.
    pub fn read(disk: &dyn Disk, kept: &SetAsideFile) -> Result<Option<FilePatches>, DiskError> {
        if !disk.exists(RESTORED)? {
            return Ok(None);
        }
        let file = disk.open(RESTORED)?;
        Ok(decode(&read_unchecked(&*file, 0, file.len()? as usize)?, &kept.pieces[0].name))
    }

    pub(super) fn save(&self, disk: &dyn Disk, kept: &SetAsideFile) -> Result<(), DiskError> {
        let name = kept.pieces[0].name.as_bytes();
        let tip = self.tip;
        let mut bytes = [&(name.len() as u64).to_be_bytes(), name].concat();
        bytes.extend([tip.epoch.0, tip.seq.0, tip.offset].map(u64::to_be_bytes).concat());
        bytes.extend(tip.chain.0);
        for (offset, block) in &self.blocks {
            bytes.extend([*offset, block.len() as u64].map(u64::to_be_bytes).concat());
            bytes.extend_from_slice(block);
        }
        whole::write(disk, RESTORED, &crc::with_checksum(bytes))
    }

    /// Whether the reconstructed file has this position, and so everything before it.
    pub fn has(&self, disk: &dyn Disk, kept: &SetAsideFile, tip: &Tip) -> Result<bool, DiskError> {
        let at = tip.offset.saturating_sub(Chain::LEN as u64);
        let chain = read_unchecked(&*self.reconstructed_view(disk, kept)?, at, Chain::LEN)?;
        Ok(tip.offset <= self.tip.offset && chain == tip.chain.0)
    }

    /// Writes the reconstructed file from the offset `from` on to the same offsets of `to`, and syncs `to`.
    pub fn copy(
        &self,
        disk: &dyn Disk,
        kept: &SetAsideFile,
        from: u64,
        to: &dyn DiskFile,
    ) -> Result<(), DiskError> {
        let file = self.reconstructed_view(disk, kept)?;
        let end = self.tip.offset;
        for at in (from..end).step_by(COPY_CHUNK_BYTES as usize) {
            let bytes = read_unchecked(&*file, at, COPY_CHUNK_BYTES.min(end - at) as usize)?;
            to.write_at(at, &bytes)
                .map_err(|error| disk_space::note_if_full(disk, error, end - at))?;
        }
        to.sync()
    }

    fn reconstructed_view(
        &self,
        disk: &dyn Disk,
        kept: &SetAsideFile,
    ) -> Result<Arc<dyn DiskFile>, DiskError> {
        let damaged = image::open_damaged_file(disk, &ReconstructTarget::Kept(kept.clone()))?;
        Ok(image::patched_view(damaged, Arc::new(self.blocks.clone()), 0))
    }
}

fn decode(bytes: &[u8], piece: &str) -> Option<FilePatches> {
    fn take_u64(rest: &mut &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(rest.split_off(..8)?.try_into().ok()?))
    }
    fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let len = take_u64(rest)?;
        rest.split_off(..usize::try_from(len).ok()?)
    }
    let rest = &mut crc::strip_checksum(bytes)?;
    if take_length_prefixed(rest)? != piece.as_bytes() {
        return None;
    }
    let epoch = Epoch(take_u64(rest)?);
    let seq = Seq(take_u64(rest)?);
    let offset = take_u64(rest)?;
    let tip = Tip { epoch, seq, offset, chain: Chain::from_slice(rest.split_off(..Chain::LEN)?)? };
    let mut blocks = Patches::new();
    while !rest.is_empty() {
        blocks.insert(take_u64(rest)?, Bytes::copy_from_slice(take_length_prefixed(rest)?));
    }
    Some(FilePatches { tip, blocks })
}
