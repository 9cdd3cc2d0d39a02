//! The repair of damaged blocks: the old bytes are kept aside, then verified bytes are written over them.

use std::sync::Arc;

use anyhow::{bail, ensure};
use bytes::Bytes;
use packmaster_core::storage::block_repair::{BlockPatch, RepairOutcome};
use packmaster_core::storage::task::{CURRENT, DiskTask, DiskTaskResult, perform};
use packmaster_core::storage::{CHECK_BLOCK, Disk};

use super::Operation;
use super::content::{DataFileFixture, LARGE, put_current, read, started};

const KEPT: &str = "orphans/rot-g00000001-at-4096-1";
const HEADER: &str = "packmaster rot 1\n\n";
/// Offsets of damaged bytes in two blocks. The second block is the last of the file, and shorter than the first.
const DAMAGED: [usize; 3] = [4200, 8100, 9000];

pub fn operations() -> Vec<Operation> {
    vec![repair()]
}

fn blocks(bytes: &[u8]) -> Vec<(u64, Bytes)> {
    let block = |at: usize| {
        let end = bytes.len().min(at + CHECK_BLOCK as usize);
        (at as u64, Bytes::copy_from_slice(&bytes[at..end]))
    };
    vec![block(CHECK_BLOCK as usize), block(2 * CHECK_BLOCK as usize)]
}

/// At every point in time the file is either known to be damaged, or complete with the old bytes kept beside it.
fn repair() -> Operation {
    let history = DataFileFixture::of(7, LARGE);
    let mut damaged = history.bytes.clone();
    assert!(damaged.len() > 9000 && damaged.len() < 3 * CHECK_BLOCK as usize, "{}", damaged.len());
    DAMAGED.iter().for_each(|at| damaged[*at] ^= 4);
    let kept: Vec<u8> = blocks(&damaged).iter().flat_map(|(_, bytes)| bytes.to_vec()).collect();
    let kept = [HEADER.as_bytes(), &kept].concat();
    let whole = history.bytes.clone();
    let before = damaged.clone();
    Operation {
        name: "repair: kept aside, written over",
        before: Box::new(move |disk| put_current(disk, &before)),
        act: Box::new(move |disk, acked| {
            let work = BlockPatch {
                file: disk.open(CURRENT)?,
                blocks: blocks(&whole),
                keep_as: KEPT.into(),
                header: HEADER.into(),
            };
            let done = perform(&**disk, vec![(1, DiskTask::Mend(work))]).remove(0).1?;
            ensure!(
                matches!(done, DiskTaskResult::Mended(RepairOutcome::Done)),
                "the repair was not done"
            );
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk: &Arc<dyn Disk>, crash| {
            let found = started(disk, crash.start)?;
            if found.bytes == history.bytes {
                ensure!(
                    read(&**disk, KEPT)? == kept,
                    "the file was repaired, but its old bytes are not kept"
                );
                return Ok(1);
            }
            ensure!(crash.acked == 0, "the repair was undone");
            if !found.recovering || !history.bytes.starts_with(&found.bytes) {
                bail!("the file is neither complete nor known to be damaged");
            }
            Ok(0)
        }),
    }
}
