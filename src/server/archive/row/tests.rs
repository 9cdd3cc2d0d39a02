//! One pass with little memory must find the row that a search of all pieces finds.

use std::collections::BTreeSet;

use bytes::Bytes;
use fastrand::Rng;

use super::*;
use crate::archive::listing::start_of_last_pieces;
use crate::archive::testing::MemStore;

const FOLDER: &str = "v2-t0001-n000001-plain-0123456789abcdef-0123456789abcdef";

/// Three writers that mostly continue the furthest piece. One of them may keep to its own branch for long.
fn random_pieces(rng: &mut Rng) -> BTreeSet<Piece> {
    let mut ends = [None::<Piece>; 3];
    let mut pieces = BTreeSet::new();
    let has_loner = rng.bool();
    for _ in 0..rng.usize(1..6000) {
        let writer = rng.usize(..3);
        if rng.usize(..20) > 0 && !(has_loner && writer == 0) {
            ends[writer] = ends.into_iter().max_by_key(|end| end.map(|piece| piece.to)).flatten();
        }
        let piece = Piece::new_after(ends[writer].as_ref(), &vec![rng.u8(..); rng.usize(1..9)]);
        ends[writer] = Some(piece);
        if rng.usize(..8000) > 0 {
            pieces.insert(piece);
        }
    }
    pieces
}

/// The row, and the furthest piece beside it.
fn search_all(pieces: &BTreeSet<Piece>) -> (Vec<Piece>, Option<Piece>) {
    let mut reached = BTreeMap::new();
    for piece in pieces {
        if piece.from == 0 || reached.contains_key(&piece.start()) {
            reached.insert(piece.end(), *piece);
        }
    }
    let last = reached.pop_last().map(|(_, piece)| piece);
    let mut row = Vec::from_iter(successors(last, |piece| reached.remove(&piece.start())));
    row.reverse();
    (row, reached.pop_last().map(|(_, piece)| piece))
}

fn store_with(pieces: &BTreeSet<Piece>) -> (Arc<dyn Store>, FolderName) {
    let store = MemStore::default();
    let objects = pieces.iter().map(|piece| ((FOLDER.to_owned(), piece.to_string()), Bytes::new()));
    store.objects().extend(objects);
    (Arc::new(store), FolderName::parse(FOLDER).unwrap())
}

#[test]
fn the_kept_pieces_lead_to_the_whole_row() {
    let mut thinned = 0;
    for seed in 0..12 {
        let mut rng = Rng::with_seed(seed);
        let pieces = random_pieces(&mut rng);
        let (whole, beside) = search_all(&pieces);
        let mut linker = Linker::new(Joint::default(), None);
        pieces.iter().all(|piece| linker.add(*piece));
        let linked = linker.finish();
        assert_eq!(linked.beside, beside, "seed {seed}");
        let row = Row::from_iter(linked.pieces).thin();
        assert!(row.kept_pieces().len() <= 4 + 2 * pieces.len() / 1000, "seed {seed}");
        thinned += usize::from(whole.len() > LAST_PIECES_KEPT);

        let (store, folder) = store_with(&pieces);
        let mut listed = RowPieces::new(&store, &folder, &row, 0);
        let all = Vec::from_iter(std::iter::from_fn(|| listed.next_piece().unwrap()));
        assert!(all == whole, "seed {seed}");
        for piece in rng.choose_multiple(whole, 5) {
            listed.seek(rng.u64(piece.from..piece.to));
            assert_eq!(listed.next_piece().unwrap(), Some(piece), "seed {seed}");
        }
    }
    assert!(thinned > 2);
}

#[test]
fn the_last_page_of_a_folder_is_found_without_the_others() {
    let next = |before: &Piece| Some(Piece::new_after(Some(before), b"bytes"));
    let pieces =
        BTreeSet::from_iter(successors(Some(Piece::new_after(None, b"x")), next).take(9000));
    let (store, folder) = store_with(&pieces);
    for before in [None, Some(2), Some(777), Some(30_000), Some(1 << 40)] {
        let start = start_of_last_pieces(&store, &folder, before).unwrap();
        let is_last =
            |piece: &&Piece| (start.offset..before.unwrap_or(u64::MAX)).contains(&piece.from);
        let last = Vec::from_iter(pieces.iter().filter(is_last));
        assert!((1..=1000).contains(&last.len()), "{before:?}: {}", last.len());
        assert_eq!(last[0].start(), start);
    }
}
