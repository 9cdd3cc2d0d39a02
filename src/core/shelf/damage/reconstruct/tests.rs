use super::*;
use crate::shelf::testing::{commit, get, plain_file, put};
use crate::shelf::{Shelf, adopt};
use crate::storage::mem::MemDisk;
use crate::types::Epoch;

const NAME: &str = "g00000001.durus";
const PIECE: &str = "orphans/piece";

/// An adopted file with a base of two blocks and a transaction of stock Durus, and then a commit of each of these
/// bytes. Also returns the tips from the seal on.
fn file(commits: &[u8]) -> (Vec<u8>, Vec<Tip>) {
    let disk = MemDisk::new();
    let base = [(0, &[1; 3000][..], &[][..]), (1, &[2; 1500], &[])];
    put(&disk, NAME, &plain_file(&base, &[&[(1, b"stock", &[])]]));
    adopt(&disk, NAME).unwrap();
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    let mut tips = vec![shelf.tip()];
    for byte in commits {
        commit(&mut shelf, &[(0, &[*byte; 200], &[])]);
        tips.push(shelf.tip());
    }
    (get(&disk, NAME), tips)
}

fn spoilt(bytes: &[u8], places: impl IntoIterator<Item = usize>) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    places.into_iter().for_each(|at| bytes[at] ^= 0x55);
    bytes
}

fn zeroed(bytes: &[u8], range: std::ops::Range<usize>) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[range].fill(0);
    bytes
}

/// A file that was all synced, under the promise of a later epoch than it has.
fn kept(ours: &[u8]) -> SetAsideFile {
    SetAsideFile {
        generation: Generation(1),
        epoch: Epoch(99),
        end: ours.len() as u64,
        synced: ours.len() as u64,
        is_all: true,
        file: NAME.into(),
        pieces: vec![SetAsidePiece { offset: 0, name: PIECE.into() }],
    }
}

/// The restored file as a start gets it, or where the merge has stopped.
fn restore_as(kept: &SetAsideFile, ours: &[u8], copies: &[&[u8]]) -> Result<Vec<u8>, u64> {
    let disk = MemDisk::new();
    put(&disk, PIECE, ours);
    let open = |(nth, bytes): (usize, &&[u8])| {
        put(&disk, &nth.to_string(), bytes);
        disk.open(&nth.to_string()).unwrap()
    };
    let copies: Vec<_> = copies.iter().enumerate().map(open).collect();
    let merged = save_merge_of_copies(&disk, kept, &copies).unwrap();
    assert!(get(&disk, PIECE) == ours, "the damaged file is never changed");
    let saved = FilePatches::read(&disk, kept).unwrap();
    if let MergeOutcome::Lacks(offset) = merged {
        assert_eq!(saved, None);
        return Err(offset);
    }
    saved.unwrap().copy(&disk, kept, 0, &*disk.create(NAME).unwrap()).unwrap();
    Ok(get(&disk, NAME))
}

fn restore(ours: &[u8], copies: &[&[u8]]) -> Result<Vec<u8>, u64> {
    restore_as(&kept(ours), ours, copies)
}

#[test]
fn any_byte_is_restored_from_a_copy_that_is_damaged_beside_it() {
    let (right, _) = file(&[3, 4]);
    let is_in_data = |at: &usize| (60..3000).contains(at) || (3100..4500).contains(at);
    for at in (0..right.len()).filter(|at| !is_in_data(at) || at % 500 == 0) {
        for distance in [1, 100] {
            let copy = spoilt(&right, [(at + distance) % right.len()]);
            let restored = restore(&spoilt(&right, [at]), &[&copy]);
            assert!(restored.as_ref() == Ok(&right), "byte {at}, {distance}: {:?}", restored.err());
        }
    }
}

#[test]
fn many_places_in_all_copies_are_decided_by_the_majority() {
    let (right, _) = file(&[3, 4]);
    let [ours, one, other] = [0, 1, 2].map(|from| spoilt(&right, (from..right.len()).step_by(50)));
    assert!(restore(&ours, &[&one, &other]) == Ok(right));
}

#[test]
fn a_majority_with_the_same_damage_does_not_decide() {
    let (right, _) = file(&[3]);
    let [ours, one, other] = [[100, 900], [900, 2000], [100, 2000]].map(|at| spoilt(&right, at));
    assert!(restore(&ours, &[&one, &other]) == Ok(right));
}

#[test]
fn destroyed_transactions_are_proved_by_a_later_chain() {
    let (right, tips) = file(&[3, 4, 5, 6, 7]);
    let ours = zeroed(&right, tips[0].offset as usize - 30..tips[3].offset as usize + 30);
    let shorter = &right[..tips[4].offset as usize];
    assert!(restore(&ours, &[shorter]) == Ok(right));
}

#[test]
fn damage_that_all_copies_have_is_named() {
    let (right, tips) = file(&[3, 4, 5]);
    let ours = spoilt(&right, [tips[1].offset as usize + 50]);
    assert_eq!(restore(&ours, &[&ours, &ours]).err(), Some(tips[1].offset));
    assert_eq!(restore(&spoilt(&right, [100]), &[]).err(), Some(0));
}

#[test]
fn a_single_flipped_bit_of_a_transaction_needs_no_copy() {
    let (right, tips) = file(&[3]);
    for at in tips[0].offset as usize..right.len() {
        let mut ours = right.clone();
        ours[at] ^= 1 << (at % 8);
        assert!(restore(&ours, &[]).as_ref() == Ok(&right), "byte {at}");
    }
}

/// The node may have acknowledged its own last transaction, so a valid one of an older master must not replace it.
#[test]
fn another_history_is_not_taken_for_the_own_one() {
    let ((right, tips), (fork, _)) = (file(&[3, 4]), file(&[3, 9]));
    let last = tips[1].offset as usize;
    for ours in [spoilt(&right, [last + 50]), zeroed(&right, last..right.len())] {
        assert_eq!(restore(&ours, &[&fork]).err(), Some(tips[1].offset));
    }
    assert!(restore(&spoilt(&right, [last + 50]), &[&fork, &right]) == Ok(right));
}

#[test]
fn a_destroyed_end_is_restored_only_with_transactions_of_the_promised_epoch() {
    let (right, tips) = file(&[3, 4]);
    let ours = zeroed(&right, right.len() - 400..right.len());
    assert_eq!(restore(&ours, &[&right]).err(), Some(tips[0].offset));
    let promised = SetAsideFile { epoch: tips[2].epoch, ..kept(&ours) };
    assert!(restore_as(&promised, &ours, &[&right]) == Ok(right));
}

#[test]
fn an_incomplete_last_transaction_is_left_out_only_if_it_was_never_synced() {
    let (right, tips) = file(&[3, 4]);
    let whole = &right[..tips[1].offset as usize];
    let ours = spoilt(&right[..right.len() - 100], [100]);
    assert_eq!(restore(&ours, &[&right]).err(), Some(tips[1].offset));
    let torn = SetAsideFile { synced: tips[1].offset, ..kept(&ours) };
    assert!(restore_as(&torn, &ours, &[&right]).as_deref() == Ok(whole));
}

#[test]
fn a_result_is_not_taken_for_that_of_another_loss() {
    let (disk, (right, tips)) = (MemDisk::new(), file(&[3]));
    let mut kept = kept(&right);
    FilePatches { tip: tips[1], blocks: Patches::new() }.save(&disk, &kept).unwrap();
    assert!(FilePatches::read(&disk, &kept).unwrap().is_some());
    kept.pieces[0].name += "-later";
    assert_eq!(FilePatches::read(&disk, &kept).unwrap(), None);
}
