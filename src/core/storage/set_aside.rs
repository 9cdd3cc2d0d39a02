//! Records where the parts of a damaged data file are, after the node has moved them aside at startup.
//!
//! A start uses a damaged file up to the damage, and moves the rest into `orphans/`; if the base is damaged, the whole
//! file. Nearly all of these bytes are right, and no other node may have them. So the file can be put together again as
//! it was, to reconstruct it (`shelf::damage::reconstruct`) or to help other nodes with theirs.
//!
//! The record follows the loss in the file `recovering` (`loss`), so that it ends with that loss and is never taken for
//! the record of a later one. Version 0.2.0 does not read that far. It is text, followed by its CRC32C (4 bytes,
//! big-endian). The first line has the fields of [`SetAsideFile`] in their order, and each further line is a
//! [`SetAsidePiece`].

use serde::{Deserialize, Serialize};

use super::block_repair::read_unchecked;
use super::loss::{self, LossBound};
use super::task::generation_of;
use super::{Disk, DiskError, crc};
use crate::types::{Chain, Epoch, Generation};

/// A file that has the bytes of a data file from `offset` on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAsidePiece {
    /// The place of its first byte in the data file.
    pub offset: u64,
    /// Its name in the data directory.
    pub name: String,
}

/// A data file as it was when the node found it damaged at startup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAsideFile {
    /// The file's generation.
    pub generation: Generation,
    /// The promised epoch at that start.
    pub epoch: Epoch,
    /// The file's length in bytes.
    pub end: u64,
    /// The offset up to which the file was recorded as synced. An append can only have been interrupted after it.
    pub synced: u64,
    /// Whether the file has all that this node may have acknowledged: it was not too short, and nothing was lost
    /// before.
    pub is_all: bool,
    /// The file's name. The part before the pieces is still there.
    pub file: String,
    /// What was put aside, oldest first. The first piece reaches to `end`. Others follow if the rest was damaged again.
    pub pieces: Vec<SetAsidePiece>,
}

impl SetAsideFile {
    /// The files that make up the data file. Where they overlap, the earlier one in the list takes precedence.
    pub(crate) fn layers(&self) -> Vec<SetAsidePiece> {
        let rest = SetAsidePiece { offset: 0, name: self.file.clone() };
        self.pieces.iter().cloned().chain([rest]).collect()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let SetAsideFile { generation, epoch, end, synced, is_all, file, pieces } = self;
        let mut text = format!("{} {} {end} {synced} {is_all} {file}\n", generation.0, epoch.0);
        for SetAsidePiece { offset, name } in pieces {
            text += &format!("{offset} {name}\n");
        }
        crc::with_checksum(text.into_bytes())
    }

    fn decode(bytes: &[u8]) -> Option<SetAsideFile> {
        let mut lines = str::from_utf8(crc::strip_checksum(bytes)?).ok()?.lines();
        let mut words = lines.next()?.splitn(6, ' ');
        let mut number = || words.next()?.parse::<u64>().ok();
        let generation = Generation(number()?);
        let epoch = Epoch(number()?);
        let end = number()?;
        let synced = number()?;
        let is_all = words.next()?.parse().ok()?;
        let file = words.next()?.to_owned();
        let piece = |line: &str| {
            let (offset, name) = line.split_once(' ')?;
            Some(SetAsidePiece { offset: offset.parse().ok()?, name: name.to_owned() })
        };
        let pieces: Vec<SetAsidePiece> = lines.map(piece).collect::<Option<_>>()?;
        let set_aside = SetAsideFile { generation, epoch, end, synced, is_all, file, pieces };
        (!set_aside.pieces.is_empty()).then_some(set_aside)
    }
}

/// The damaged file of the present loss. None if there is no loss, or nothing was put aside for it.
pub fn read(disk: &dyn Disk) -> Result<Option<SetAsideFile>, DiskError> {
    let Some(loss) = loss::read(disk, Epoch(0))? else { return Ok(None) };
    match SetAsideFile::decode(&loss::read_set_aside_bytes(disk)?) {
        Some(kept) => Ok(Some(kept)),
        None => find_orphan_at_loss_bound(disk, &loss),
    }
}

/// Finds the orphan that ends at the bound of the loss. Needed if there is no record, as after a start of 0.2.0.
fn find_orphan_at_loss_bound(
    disk: &dyn Disk,
    loss: &LossBound,
) -> Result<Option<SetAsideFile>, DiskError> {
    let Some(bound) = loss.bound else { return Ok(None) };
    for name in disk.list()? {
        let Some((file, offset)) = parse_orphan_name(&name) else { continue };
        let orphan = disk.open(&name)?;
        let len = orphan.len()?;
        let chain = read_unchecked(&*orphan, len.saturating_sub(Chain::LEN as u64), Chain::LEN)?;
        let known = Some(loss.generation).filter(|generation| generation.0 != u64::MAX);
        if offset.checked_add(len) == Some(bound.offset)
            && chain == bound.chain.0
            && let Some(generation) = known.or(generation_of(file))
        {
            return Ok(Some(SetAsideFile {
                generation,
                epoch: loss.epoch,
                end: bound.offset,
                synced: bound.offset,
                is_all: true,
                file: file.to_owned(),
                pieces: vec![SetAsidePiece { offset, name }],
            }));
        }
    }
    Ok(None)
}

/// Parses an orphan's name into the data file that it was split from, and its offset in that file.
fn parse_orphan_name(orphan: &str) -> Option<(&str, u64)> {
    let (name, _time) = orphan.strip_prefix("orphans/")?.rsplit_once('-')?;
    if let Some(file) = name.strip_suffix("-damaged") {
        return Some((file, 0));
    }
    let (file, offset) = name.split_once("-damaged-at-").or(name.split_once("-torn-at-"))?;
    Some((file, offset.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;
    use crate::storage::task::RECOVERING;
    use crate::types::{Seq, Tip};

    const LOSS: LossBound = LossBound {
        epoch: Epoch(3),
        generation: Generation(1),
        end: 900,
        bound: None,
        is_torn: false,
    };

    fn kept(name: &str) -> SetAsideFile {
        SetAsideFile {
            generation: Generation(1),
            epoch: Epoch(3),
            end: 900,
            synced: 900,
            is_all: true,
            file: "g00000001.durus".into(),
            pieces: vec![SetAsidePiece { offset: 800, name: name.into() }],
        }
    }

    #[test]
    fn the_record_lasts_as_long_as_its_loss() {
        let (disk, kept) = (MemDisk::default(), kept("orphans/a piece"));
        loss::write_with(&disk, LOSS, &kept).unwrap();
        loss::write(&disk, LossBound { epoch: Epoch(4), ..LOSS }).unwrap();
        assert_eq!(read(&disk).unwrap(), Some(kept));
        disk.remove(RECOVERING).unwrap();
        loss::write(&disk, LOSS).unwrap();
        assert_eq!(read(&disk).unwrap(), None);
    }

    #[test]
    fn without_a_record_only_an_orphan_that_ends_with_the_bound_counts() {
        let disk = MemDisk::default();
        let bound = Tip { epoch: Epoch(3), seq: Seq(9), offset: 900, chain: Chain([7; 20]) };
        loss::write(&disk, LossBound { bound: Some(bound), ..LOSS }).unwrap();
        let names = [1, 2].map(|time| format!("orphans/g00000001.durus-torn-at-800-{time}"));
        disk.create(&names[0]).unwrap().write_at(0, &[8; 100]).unwrap();
        assert_eq!(read(&disk).unwrap(), None);
        disk.create(&names[1]).unwrap().write_at(0, &[7; 100]).unwrap();
        assert_eq!(read(&disk).unwrap(), Some(kept(&names[1])));
    }
}
