use super::*;
use crate::shelf::missing::tests::file;
use crate::storage::mem::MemDisk;

fn position(shelf: &Shelf, seq: u64) -> ClientPosition {
    let newest = TxStamp::from(&shelf.meta_at(Seq(seq)).unwrap().unwrap());
    ClientPosition { generation: shelf.generation(), newest }
}

#[test]
fn a_position_in_lost_commits_proves_nothing() {
    let (lost, own) = (file("scccc"), file("scc...scc"));
    let history = PackHistory::beginning_with(own.generation());
    let knows = |seq| history.removed_since(position(&lost, seq), Seq(6), &own).is_some();
    assert_eq!([1, 3, 4, 5].map(knows), [true, true, false, false]);
    let later = ClientPosition { generation: Generation(2), ..position(&own, 3) };
    assert_eq!(history.removed_since(later, Seq(6), &own), None);
    assert_eq!(history.removed_since(position(&own, 6), Seq(5), &own), None, "it is not committed");
}

#[test]
fn lost_commits_are_recognised_after_their_file_is_gone() {
    // Both histories have an epoch 2 from seq 4 on.
    let (lost, own) = (file("sccscc"), file("scc....scccscc"));
    let first = PackHistory::beginning_with(own.generation());
    let history = first.continued(&own, own.tip().seq, &[7].into(), Oid(10)).unwrap();
    let starts = history.epoch_starts.iter().map(|start| (start.epoch.0, start.seq.0));
    assert_eq!(Vec::from_iter(starts), [(0, 0), (1, 1), (2, 4), (3, 8)]);
    assert!((1..10).all(|seq| history.had_before_cut(position(&own, seq).newest)));
    let had = |seq| history.had_before_cut(position(&lost, seq).newest);
    assert_eq!([3, 4, 6].map(had), [true, false, false]);
}

#[test]
fn the_stored_history_counts_only_undamaged_and_for_its_own_file() {
    let (disk, shelf) = (MemDisk::default(), file("scc"));
    let first = PackHistory::beginning_with(shelf.generation());
    let history = first.continued(&shelf, Seq(3), &[7].into(), Oid(10)).unwrap();
    let stored = history.encode(&shelf);
    removed_oids::write(&disk, &stored);
    assert_eq!(PackHistory::read(&disk, &shelf).encode(&shelf), stored);

    disk.open(removed_oids::FILE_NAME).unwrap().write_at(30, b"?").unwrap();
    assert_eq!(PackHistory::read(&disk, &shelf).encode(&shelf), first.encode(&shelf));

    removed_oids::write(&disk, &StoredPackHistory { base_hash: vec![1; 20].into(), ..stored });
    assert_eq!(PackHistory::read(&disk, &shelf).encode(&shelf), first.encode(&shelf));
}
