//! One pass of re-chaining as a job: appends transactions of the current file to the next generation's file.
//!
//! The job has the next file for the time of the pass, and returns it durable. The core decides how far a pass goes,
//! and re-chains short rests itself (`local_file::follow`).

use super::output::PackOutputWriter;
use super::pace::GapMeter;
use super::{JobError, STEP_BYTES, scale_progress};
use crate::shelf::{
    self, ChainSoFar, ParsedTx, Scan, ScanItem, ScanResumePoint, ScanStepResult, Shelf,
};
use crate::storage::DiskError;
use crate::types::{Chain, Seq, Tip};

/// Each byte is read and written.
pub(crate) const RECHAIN_IO_FACTOR: u64 = 2;

pub(crate) struct RechainPass {
    next: Shelf,
    /// Verifies each transaction by its old chain.
    source: Scan,
    source_start_offset: u64,
    source_end: Tip,
    /// The next file shows the transactions up to here.
    committed: Seq,
    output: PackOutputWriter,
    gap: GapMeter,
    stage: PassStage,
}

#[derive(PartialEq, Eq)]
enum PassStage {
    Copying,
    Syncing,
    Done,
}

impl RechainPass {
    /// A pass over the transactions of `current` from `from`, where `next` ends, to `to`. They must be durable.
    pub fn new(
        current: &Shelf,
        next: Shelf,
        (from, to): (Tip, Tip),
        committed: Seq,
        gap: GapMeter,
    ) -> RechainPass {
        let resume = ScanResumePoint::after(current.seal(), from, next.last_time_us());
        let mut output = PackOutputWriter::appending(next.file(), next.tip().offset);
        // Commits that arrive before the first sync of this pass must not wait for a long one.
        output.sync_beside_commits(current.file(), u64::MAX);
        RechainPass {
            source: Scan::resume_from(current.file(), to.offset, &resume),
            source_start_offset: from.offset,
            source_end: to,
            next,
            committed,
            output,
            gap,
            stage: PassStage::Copying,
        }
    }

    pub(super) fn bytes_read_and_written(&self) -> u64 {
        RECHAIN_IO_FACTOR * (self.source.position().0 - self.source_start_offset)
    }

    pub(super) fn paced_bytes(&self) -> u64 {
        RECHAIN_IO_FACTOR * self.gap.paced_bytes(self.source.position().0)
    }

    pub(super) fn is_done(&self) -> bool {
        self.stage == PassStage::Done
    }

    pub(super) fn into_shelf(self) -> Shelf {
        self.next
    }

    /// Returns the progress in permille.
    pub(super) fn step(&mut self) -> Result<u32, JobError> {
        if self.stage == PassStage::Syncing {
            self.output.flush()?;
            if !mutant!(PassUnsynced) {
                self.output.file.sync()?;
            }
            self.stage = PassStage::Done;
            return Ok(1000);
        }
        let RechainPass { next, source, output, .. } = self;
        let mut written = Ok(());
        let progress = source.step(STEP_BYTES, &mut |found| {
            if written.is_ok() {
                written = append_rechained(&found, next, output);
            }
        })?;
        written?;
        next.index_to(self.committed.min(next.tip().seq));
        let (offset, end) = source.position();
        if source.sealed().is_some_and(|(_, tip)| tip == self.source_end) {
            self.stage = PassStage::Syncing;
        } else if !matches!(progress, ScanStepResult::More) {
            return Err(source.corrupt("the transaction has changed since it was written").into());
        }
        Ok(scale_progress(
            0,
            1000,
            offset - self.source_start_offset,
            end - self.source_start_offset,
        ))
    }
}

/// The file of a restore, which discards these transactions, gets them without their objects.
fn append_rechained(
    found: &ScanItem<'_>,
    next: &mut Shelf,
    output: &mut PackOutputWriter,
) -> Result<(), DiskError> {
    let ScanItem::Chained { bytes, records, meta, .. } = *found else { return Ok(()) };
    let previous = next.tip().chain;
    if next.is_restored() && !mutant!(RestoreRechainsCommits) {
        let built = shelf::build(&previous, &meta, &[]);
        let len = built.bytes.len() as u64;
        next.append_written(ParsedTx { meta, chain: built.chain, len, records: Vec::new() });
        return output.push(&built.bytes);
    }
    let len = bytes.len() as u64;
    let mut hash = ChainSoFar::new(&previous, len);
    hash.hash_new_bytes(bytes);
    let chain = hash.finish();
    next.append_written(ParsedTx { meta, chain, len, records: records.to_vec() });
    output.push(&bytes[..bytes.len() - Chain::LEN])?;
    output.push(&chain.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::{BuildBaseJob, Chase, Job, JobOutcome, JobResult};
    use crate::shelf::DamageReportingError;
    use crate::shelf::testing::{commit, get};
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;
    use crate::types::{Generation, Now, Oid};

    /// A file with short and long transactions after its first one, and the base that was built at that one.
    fn current_and_base(disk: &MemDisk) -> (Shelf, Shelf) {
        let mut current = Shelf::create(disk, "current").unwrap();
        let cut = commit(&mut current, &[(0, b"root", &[]), (9, b"garbage", &[])]);
        for len in [10, 700_000, 10, 100_000, 100_000, 10] {
            commit(&mut current, &[(0, &vec![7; len], &[1]), (1, &len.to_be_bytes(), &[])]);
        }
        let build = BuildBaseJob::new("current".into(), Generation(2), cut, cut, "next".into());
        Job::Build(build).run(disk).unwrap();
        (current, Shelf::open(disk, "next").unwrap().shelf)
    }

    fn run_pass(
        disk: &MemDisk,
        current: &Shelf,
        next: Shelf,
        to: Seq,
        committed: Seq,
    ) -> JobResult {
        let tips = [next.tip().seq, to].map(|seq| current.tip_at(seq).unwrap().unwrap());
        let gap = Chase::new(Now::default()).begin_pass(current.file(), 0, 0, Now::default());
        let pass = RechainPass::new(current, next, tips.into(), committed, gap);
        Job::Build(BuildBaseJob::rechain(pass)).run(disk)
    }

    #[test]
    fn passes_write_what_a_start_would_read() {
        let disk = MemDisk::new();
        let (current, mut next) = current_and_base(&disk);
        for (to, committed) in [(Seq(4), Seq(3)), (current.tip().seq, current.tip().seq)] {
            let Ok(JobOutcome::Opened(opened)) = run_pass(&disk, &current, next, to, committed)
            else {
                panic!("no file")
            };
            next = opened.shelf;
            assert_eq!((next.tip().seq, next.indexed()), (to, committed));
            let read = Shelf::open(&disk, "next").unwrap();
            assert_eq!((read.shelf.tip(), read.torn), (next.tip(), None));
        }
        for oid in [Oid(0), Oid(1)] {
            assert_eq!(next.load(oid).unwrap(), current.load(oid).unwrap());
        }
    }

    /// The last transaction could pass for a torn one.
    #[test]
    fn a_changed_transaction_is_reported_as_damage_and_is_not_copied() {
        for seq in [Seq(3), Seq(7)] {
            let disk = MemDisk::new();
            let (current, next) = current_and_base(&disk);
            let end = current.end_of(seq).unwrap();
            disk.open("current").unwrap().write_at(end - 30, &[0; 30]).unwrap();
            let error = run_pass(&disk, &current, next, Seq(7), Seq(7)).err().expect("damage");
            assert!(!error.blocks().is_empty(), "{error}");
            assert!(Shelf::open(&disk, "next").unwrap().shelf.tip().seq < seq);
            assert!(!get(&disk, "next").is_empty(), "the core removes the file");
        }
    }
}
