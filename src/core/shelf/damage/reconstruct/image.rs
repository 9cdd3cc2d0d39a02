//! Read-only views that are assembled from other files. Their reads are not checked, since damage is expected.

use std::sync::Arc;

use super::{Patches, ReconstructTarget};
use crate::storage::block_repair::{apply_patches, read_unchecked};
use crate::storage::set_aside::SetAsidePiece;
use crate::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile};

pub(super) fn open_damaged_file(
    disk: &dyn Disk,
    damaged: &ReconstructTarget,
) -> Result<Arc<dyn DiskFile>, DiskError> {
    let layers = match damaged {
        ReconstructTarget::InUse { name, .. } => {
            vec![SetAsidePiece { offset: 0, name: name.clone() }]
        }
        ReconstructTarget::Kept(kept) => {
            // Only the first piece shows how the file ended, so no other layer may stand in for it.
            let SetAsidePiece { offset, name } = kept.pieces[0].clone();
            let wanted = kept.end.saturating_sub(offset);
            if disk.open(&name)?.len()? != wanted {
                return Err(DiskError::Short { name, offset: 0, wanted });
            }
            kept.layers()
        }
    };
    join_layers(disk, &layers, Some(damaged.end()))
}

/// Joins layers: each byte comes from the first layer that has it, or else is zero. `end` defaults to the layers' end.
pub(super) fn join_layers(
    disk: &dyn Disk,
    layers: &[SetAsidePiece],
    end: Option<u64>,
) -> Result<Arc<dyn DiskFile>, DiskError> {
    let mut opened = Vec::new();
    for SetAsidePiece { offset, name } in layers {
        let file = match disk.open(name) {
            Err(DiskError::Missing { .. }) => continue,
            file => file?,
        };
        let end_offset = offset.saturating_add(file.len()?);
        opened.push(FileRangeLayer { start_offset: *offset, end_offset, file });
    }
    let end = end.or(opened.iter().map(|layer| layer.end_offset).max()).unwrap_or(0);
    Ok(Arc::new(ReadOnlyFileAdapter(LayeredFile { layers: opened, file_len: end })))
}

/// `file` with those bytes of `patches` that are at or after `patched_from_offset`.
pub(super) fn patched_view(
    file: Arc<dyn DiskFile>,
    patches: Arc<Patches>,
    patched_from_offset: u64,
) -> Arc<dyn DiskFile> {
    Arc::new(ReadOnlyFileAdapter(PatchedFile { file, patches, patched_from_offset }))
}

/// The block at `offset`; the last one of a file is shorter.
pub(super) fn read_block(file: &dyn DiskFile, offset: u64) -> Result<Vec<u8>, DiskError> {
    read_unchecked(file, offset, file.len()?.saturating_sub(offset).min(CHECK_BLOCK) as usize)
}

/// A file that provides the bytes `start_offset..end_offset` of a `LayeredFile`.
struct FileRangeLayer {
    start_offset: u64,
    end_offset: u64,
    file: Arc<dyn DiskFile>,
}

/// A view of several files as one. Earlier layers hide later ones, and bytes in no layer are zero.
struct LayeredFile {
    layers: Vec<FileRangeLayer>,
    file_len: u64,
}

impl ReadableFile for LayeredFile {
    fn name(&self) -> &str {
        "the damaged file"
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.file_len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let wanted = buf.len() as u64;
        let Some(end) = offset.checked_add(wanted).filter(|end| *end <= self.file_len) else {
            return Err(DiskError::Short { name: self.name().to_owned(), offset, wanted });
        };
        buf.fill(0);
        for layer in self.layers.iter().rev() {
            let from = offset.max(layer.start_offset);
            let to = end.min(layer.end_offset);
            if from < to {
                let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
                layer.file.read_unchecked(from - layer.start_offset, part)?;
            }
        }
        Ok(())
    }
}

/// A view of a file in which the patches replace its bytes, from `patched_from_offset` on.
struct PatchedFile {
    file: Arc<dyn DiskFile>,
    patches: Arc<Patches>,
    patched_from_offset: u64,
}

impl ReadableFile for PatchedFile {
    fn name(&self) -> &str {
        self.file.name()
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_at(offset, buf)?;
        let skipped = self.patched_from_offset.saturating_sub(offset).min(buf.len() as u64);
        apply_patches(&self.patches, offset + skipped, &mut buf[skipped as usize..]);
        Ok(())
    }
}
