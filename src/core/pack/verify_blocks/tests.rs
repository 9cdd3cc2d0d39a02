use super::*;
use crate::pack::Job;
use crate::pack::blocks::BlockHasher;
use crate::shelf::Shelf;
use crate::shelf::testing::commit;
use crate::storage::mirror::ShadowCheckedDisk;

const NAME: &str = "a";

/// Forty transactions of about 1.1 KiB each, on the disk.
fn written() -> (ShadowCheckedDisk, Shelf) {
    let disk = ShadowCheckedDisk::default();
    let mut shelf = Shelf::create(&disk, NAME).unwrap();
    for nth in 0..40u64 {
        commit(&mut shelf, &[(nth, &[nth as u8; 1000], &[])]);
    }
    (disk, shelf)
}

fn proof(shelf: &Shelf, from: u64, to: u64) -> HashCheckPlan {
    let bad = blocks_covering(from, to).collect();
    let mut proof = HashCheckPlan::default();
    proof.span(&shelf.span(from, to, &bad).unwrap());
    proof
}

fn judged(disk: &ShadowCheckedDisk, judge: BlockVerifier) -> BlockVerdict {
    match Job::VerifyBlocks(Box::new(judge)).run(disk) {
        Ok(JobOutcome::BlocksVerified(judged)) => judged,
        Ok(_) => panic!("not the result of a check"),
        Err(error) => panic!("{error}"),
    }
}

fn of_ours(disk: &ShadowCheckedDisk, proof: HashCheckPlan, blocks: &[u64]) -> BlockVerdict {
    let doubtful = blocks.iter().map(|block| (*block, CHECK_BLOCK)).collect();
    judged(disk, BlockVerifier::of_ours(NAME.into(), proof, doubtful))
}

#[test]
fn a_wrong_checksum_is_corrected_and_a_damaged_block_is_not() {
    let (disk, shelf) = written();
    disk.flip_shadow_bit(NAME, 8192 + 77);
    let ours = of_ours(&disk, proof(&shelf, 8192, 12288), &[8192]);
    assert!(ours.right && ours.vouched == 1 && ours.unvouched.is_empty(), "{ours:?}");
    assert!(shelf.file().read_at(8192, &mut [0; 4096]).is_ok());

    disk.flip_file_bit(NAME, 8192 + 77);
    let ours = of_ours(&disk, proof(&shelf, 8192, 12288), &[8192]);
    assert!(!ours.right && ours.vouched == 0);
    assert!(shelf.file().read_at(8192, &mut [0; 4096]).is_err(), "the checksum is not corrected");
}

#[test]
fn other_damaged_blocks_are_reported() {
    let (disk, shelf) = written();
    let all = disk.read_file_unchecked(NAME);
    for at in [8192 + 5, 16384 + 9, 20480] {
        disk.flip_file_bit(NAME, at);
    }
    let proof = proof(&shelf, 8192, 24576);
    let ours = of_ours(&disk, proof.clone(), &[8192]);
    assert!(!ours.right);
    assert_eq!(ours.rot, BTreeSet::from([16384, 20480]));
    // The bytes are right only if all three blocks are replaced.
    let part = |at: u64| (at, Bytes::copy_from_slice(&all[at as usize..at as usize + 4096]));
    let theirs = |blocks: &[u64]| {
        let patches = blocks.iter().map(|at| part(*at)).collect();
        judged(&disk, BlockVerifier::of_theirs(NAME.into(), proof.clone(), patches))
    };
    let one = theirs(&[8192]);
    assert!(!one.right && one.rot == BTreeSet::from([16384, 20480]));
    assert!(theirs(&[8192, 16384, 20480]).right);
    assert_ne!(disk.read_file_unchecked(NAME), all, "a check writes nothing");
}

/// The chains of another history are correct in themselves, but not those of this file.
#[test]
fn bytes_of_another_history_are_refused() {
    let (disk, shelf) = written();
    let (other_disk, other) = {
        let disk = ShadowCheckedDisk::default();
        let mut other = Shelf::create(&disk, NAME).unwrap();
        for nth in 0..40u64 {
            commit(&mut other, &[(nth, &[nth as u8 + u8::from(nth >= 8); 1000], &[])]);
        }
        (disk, other)
    };
    assert_eq!(other.tip().offset, shelf.tip().offset);
    let theirs = other_disk.read_file_unchecked(NAME);
    let patches = blocks_covering(8192, 16384)
        .map(|at| (at, Bytes::copy_from_slice(&theirs[at as usize..at as usize + 4096])))
        .collect();
    assert!(
        !judged(&disk, BlockVerifier::of_theirs(NAME.into(), proof(&shelf, 8192, 16384), patches))
            .right
    );
}

#[test]
fn a_base_is_checked_by_its_blocks_or_as_a_whole() {
    let (disk, shelf) = written();
    let bytes = disk.read_file_unchecked(NAME);
    let (begin, end) = (shelf.seal_begin(), shelf.base_end());
    let mut lister = BlockHasher::new(64);
    lister.push(&bytes[..end as usize]);
    let blocks = Arc::new(lister.finish());
    let mut by_blocks = HashCheckPlan::default();
    by_blocks.blocks(&blocks, [0].into_iter());
    let mut whole = HashCheckPlan::default();
    whole.base(begin, end, shelf.base_hash());
    for (at, right) in [(None, true), (Some(2), false), (Some(begin + 30), false)] {
        if let Some(at) = at {
            disk.flip_file_bit(NAME, at);
        }
        for proof in [&by_blocks, &whole] {
            let ours = of_ours(&disk, proof.clone(), &[0]);
            assert_eq!(ours.right, right, "flipped at {at:?}");
        }
        let patch = BTreeMap::from([(0, Bytes::copy_from_slice(&bytes[..4096]))]);
        for proof in [&by_blocks, &whole] {
            assert!(
                judged(&disk, BlockVerifier::of_theirs(NAME.into(), proof.clone(), patch.clone()))
                    .right
            );
        }
        if let Some(at) = at {
            disk.flip_file_bit(NAME, at);
        }
    }
}
