//! Records what a damaged file may have contained, until all of it is recovered.
//!
//! If the disk has lost the end of the data file, this node may have acknowledged the missing transactions. The
//! acknowledgement may still be on its way, or count at a master that waits for its own disk. So it is not enough to
//! recover what the master calls committed: in the epoch and generation of the loss, the file must be as long as
//! before. Masters of later epochs and generations do not count the old acknowledgements.
//!
//! If the last transaction of the damaged file is complete, its end is the *bound*: the greatest position that this
//! node can have acknowledged. With a bound, the node counts in elections with that position, although it has less
//! (`failover::election`). There is no bound if the file is missing or shorter than it once was.
//!
//! A loss is *torn* if an unfinished write explains it, and nothing that was cut is noted as synced. Probably nothing
//! was lost then, and an election that hears every voter can confirm that (`failover::election::torn`).
//!
//! The file `recovering` holds big-endian numbers: epoch (8 bytes), generation (8) and length (8). From version 2 on,
//! flags follow (8; 1: the bound is known, 2: torn), and the bound: epoch (8), seq (8), offset (8), chain (20). The
//! last 4 bytes are the CRC32C of all these. Release 0.9.0 reads a torn loss as damage without a bound. The file is
//! durable before the damaged bytes are cut off. What follows these bytes says where those are kept (`set_aside`).

use serde::{Deserialize, Serialize};

use super::block_repair::read_unchecked;
use super::set_aside::SetAsideFile;
use super::task::RECOVERING;
use super::{Disk, DiskError, crc, whole};
use crate::types::{Chain, Epoch, Generation, Seq, Tip};

const CHECKSUM_BYTES: usize = 4;
const VERSION_1_RECORD_BYTES: usize = 24 + CHECKSUM_BYTES;
const RECORD_BYTES: usize = 56 + Chain::LEN + CHECKSUM_BYTES;
const BOUND_FLAG: u64 = 1;
const TORN_FLAG: u64 = 2;

/// What a damaged data file may have contained at most. This node may have acknowledged all of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LossBound {
    /// The promised epoch when the loss was found. Nothing was acknowledged in later ones.
    pub epoch: Epoch,
    /// The generation of the damaged file.
    pub generation: Generation,
    /// Length of the file, with the damaged part.
    pub end: u64,
    /// The end of the file before the damage. Nothing after it was ever acknowledged. None: not known.
    pub bound: Option<Tip>,
    /// Only a torn end was cut off. If that was never synced, the file has all that was acknowledged.
    pub is_torn: bool,
}

impl LossBound {
    /// A loss of anything up to `epoch`. Not even a later generation of that epoch makes up for it.
    pub(crate) fn unknown(epoch: Epoch) -> LossBound {
        let generation = Generation(u64::MAX);
        LossBound { epoch, generation, end: u64::MAX, bound: None, is_torn: false }
    }

    /// Whether everything that may have been acknowledged is recovered. `epoch` and `generation` are those of the
    /// present master, and `durable` is the durable tip of the file. `announced`: the file has all that the master
    /// calls committed. `has`: whether the durable file contains a position, compared by its chain.
    pub(crate) fn is_recovered(
        &self,
        epoch: Epoch,
        generation: Generation,
        durable: Tip,
        announced: bool,
        has: impl Fn(&Tip) -> bool,
    ) -> bool {
        // A later epoch begins with everything that was committed before, so its epoch start is enough, committed or
        // not. Requiring a commit would deadlock: if most nodes are recovering, no majority can acknowledge one.
        let began = epoch > self.epoch && durable.epoch == epoch;
        let grown = generation > self.generation || durable.offset >= self.end;
        began || (announced && grown) || self.bound.is_some_and(|bound| has(&bound))
    }
}

/// Reads the loss that is not recovered yet. If its record cannot be decoded, anything up to now counts as lost.
pub fn read(disk: &dyn Disk, promised: Epoch) -> Result<Option<LossBound>, DiskError> {
    let bytes = whole::read_if_exists(disk, RECOVERING, RECORD_BYTES as u64)?;
    Ok(bytes.map(|bytes| decode(&bytes).unwrap_or(LossBound::unknown(promised))))
}

/// Makes `loss` durable, and combines it with an earlier one. While an earlier loss is not recovered, nothing is
/// acknowledged. So new damage does not increase what this node may have acknowledged: the earlier bound stays, even if
/// it is unknown. The result is torn only if both losses are.
pub fn write(disk: &dyn Disk, loss: LossBound) -> Result<(), DiskError> {
    merge_and_write_record(disk, loss, &read_set_aside_bytes(disk)?)
}

/// Like `write`, and also records where the damaged file is kept.
pub(crate) fn write_with(
    disk: &dyn Disk,
    loss: LossBound,
    kept: &SetAsideFile,
) -> Result<(), DiskError> {
    merge_and_write_record(disk, loss, &kept.encode())
}

pub(super) fn read_set_aside_bytes(disk: &dyn Disk) -> Result<Vec<u8>, DiskError> {
    if !disk.exists(RECOVERING)? {
        return Ok(Vec::new());
    }
    let file = disk.open(RECOVERING)?;
    read_unchecked(&*file, RECORD_BYTES as u64, (file.len()? as usize).saturating_sub(RECORD_BYTES))
}

fn merge_and_write_record(
    disk: &dyn Disk,
    loss: LossBound,
    appendix: &[u8],
) -> Result<(), DiskError> {
    let earlier = read(disk, loss.epoch)?;
    let same = earlier.filter(|old| (old.epoch, old.generation) == (loss.epoch, loss.generation));
    let end = same.map_or(loss.end, |old| old.end.max(loss.end));
    let bound = earlier.map_or(loss.bound, |old| old.bound);
    let is_torn = loss.is_torn && earlier.is_none_or(|old| old.is_torn);
    let record = encode(LossBound { end, bound, is_torn, ..loss });
    whole::write(disk, RECOVERING, &[&record, appendix].concat())
}

fn encode(loss: LossBound) -> Vec<u8> {
    let LossBound { epoch, generation, end, bound, is_torn } = loss;
    let flags = bound.map_or(0, |_| BOUND_FLAG) | if is_torn { TORN_FLAG } else { 0 };
    let bound = bound.unwrap_or_default();
    let numbers = [epoch.0, generation.0, end, flags, bound.epoch.0, bound.seq.0, bound.offset];
    crc::with_checksum([numbers.map(u64::to_be_bytes).as_flattened(), &bound.chain.0].concat())
}

fn decode(bytes: &[u8]) -> Option<LossBound> {
    if ![VERSION_1_RECORD_BYTES, RECORD_BYTES].contains(&bytes.len()) {
        return None;
    }
    let fields = crc::strip_checksum(bytes)?;
    let number = |at: usize| Some(u64::from_be_bytes(*fields.get(at..)?.first_chunk()?));
    let has_flag = |flag: u64| number(24).is_some_and(|flags| flags & flag != 0);
    let bound = has_flag(BOUND_FLAG).then(|| {
        let epoch = Epoch(number(32)?);
        let seq = Seq(number(40)?);
        Some(Tip { epoch, seq, offset: number(48)?, chain: Chain::from_slice(&fields[56..])? })
    });
    let epoch = Epoch(number(0)?);
    let generation = Generation(number(8)?);
    Some(LossBound {
        epoch,
        generation,
        end: number(16)?,
        bound: bound.flatten(),
        is_torn: has_flag(TORN_FLAG),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;

    const LOSS: LossBound = LossBound {
        epoch: Epoch(3),
        generation: Generation(1),
        end: 900,
        bound: None,
        is_torn: false,
    };
    const BOUND: Tip = Tip { epoch: Epoch(2), seq: Seq(70), offset: 900, chain: Chain([7; 20]) };

    fn nothing(_: &Tip) -> bool {
        false
    }

    fn at(offset: u64) -> Tip {
        Tip { offset, epoch: Epoch(3), ..Tip::default() }
    }

    #[test]
    fn a_recorded_loss_does_not_shrink() {
        let disk = MemDisk::default();
        assert_eq!(read(&disk, Epoch(3)).unwrap(), None);
        write(&disk, LOSS).unwrap();
        write(&disk, LossBound { end: 500, ..LOSS }).unwrap();
        assert_eq!(read(&disk, Epoch(9)).unwrap(), Some(LOSS), "damaged again while it recovered");
        let later = LossBound { epoch: Epoch(4), end: 500, ..LOSS };
        write(&disk, later).unwrap();
        assert_eq!(read(&disk, Epoch(9)).unwrap(), Some(later));
        assert_eq!(disk.list().unwrap(), [RECOVERING]);
    }

    #[test]
    fn the_first_bound_is_kept() {
        for bound in [Some(BOUND), None] {
            let disk = MemDisk::default();
            write(&disk, LossBound { bound, ..LOSS }).unwrap();
            assert_eq!(read(&disk, Epoch(3)).unwrap(), Some(LossBound { bound, ..LOSS }));
            let again = Tip { seq: Seq(10), ..BOUND };
            write(&disk, LossBound { epoch: Epoch(4), bound: Some(again), ..LOSS }).unwrap();
            assert_eq!(read(&disk, Epoch(9)).unwrap().unwrap().bound, bound, "it was recovering");
        }
    }

    #[test]
    fn a_loss_is_torn_only_if_each_of_its_causes_is() {
        for causes in [[true, true], [true, false], [false, true]] {
            let disk = MemDisk::default();
            let loss = |is_torn| LossBound { is_torn, bound: Some(BOUND), ..LOSS };
            causes.iter().for_each(|is_torn| write(&disk, loss(*is_torn)).unwrap());
            assert_eq!(read(&disk, Epoch(3)).unwrap(), Some(loss(causes == [true, true])));
        }
    }

    #[test]
    fn a_file_of_version_1_has_no_bound() {
        let disk = MemDisk::default();
        let mut bytes = [3u64, 1, 900].map(u64::to_be_bytes).concat();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_be_bytes());
        disk.create(RECOVERING).unwrap().write_at(0, &bytes).unwrap();
        assert_eq!(read(&disk, Epoch(9)).unwrap(), Some(LOSS));
    }

    #[test]
    fn a_restored_bound_makes_the_loss_good() {
        let loss = LossBound { end: u64::MAX, bound: Some(BOUND), ..LOSS };
        assert!(!loss.is_recovered(Epoch(3), Generation(1), at(2000), true, nothing));
        assert!(loss.is_recovered(Epoch(3), Generation(1), at(2000), false, |tip| *tip == BOUND));
    }

    #[test]
    fn an_unreadable_record_means_any_loss() {
        let disk = MemDisk::default();
        for bytes in [vec![], vec![7; RECORD_BYTES], vec![7; 3]] {
            disk.create(RECOVERING).unwrap().write_at(0, &bytes).unwrap();
            let loss = read(&disk, Epoch(5)).unwrap().expect("the name is there");
            assert!(
                !loss.is_recovered(Epoch(5), Generation(1), at(1 << 40), true, nothing),
                "{bytes:?}"
            );
            let start = Tip { epoch: Epoch(6), ..at(0) };
            assert!(loss.is_recovered(Epoch(6), Generation(1), start, true, nothing));
        }
    }

    /// Regression: a slave acknowledged a transaction, lost the end of its file, and
    /// restored what was committed by then. The master was still waiting for its own disk. Then the old acknowledgement
    /// committed the transaction that the slave did not have any more, and the next election could miss it.
    #[test]
    fn acknowledged_transactions_must_be_restored_before_they_are_committed() {
        assert!(!LOSS.is_recovered(Epoch(3), Generation(1), at(899), true, nothing));
        assert!(LOSS.is_recovered(Epoch(3), Generation(1), at(900), true, nothing));
        assert!(!LOSS.is_recovered(Epoch(4), Generation(1), at(10), true, nothing));
        let start = Tip { epoch: Epoch(4), ..at(10) };
        assert!(LOSS.is_recovered(Epoch(4), Generation(1), start, false, nothing));
        assert!(!LOSS.is_recovered(Epoch(3), Generation(1), at(900), false, nothing));
        assert!(LOSS.is_recovered(Epoch(3), Generation(2), at(10), true, nothing));
    }
}
