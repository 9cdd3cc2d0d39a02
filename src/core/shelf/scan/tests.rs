use std::assert_matches;

use super::end::contains_chain_record;
use super::*;
use crate::shelf::damage::unwritten::SECTOR_BYTES;
use crate::shelf::testing::{append, commit, get, plain_file, plain_transaction, put};
use crate::shelf::{Shelf, adopt, build};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::types::{CommitId, Epoch, Generation};

/// A small file with all kinds of contents: base with a hole, unchained transactions, seal, commits, epoch start.
fn sample() -> (Vec<u8>, Vec<u64>) {
    let disk = MemDisk::new();
    let base = plain_file(
        &[(0, b"root", &[1, 3]), (1, b"one", &[]), (3, b"three", &[1])],
        &[&[(2, b"two", &[])], &[]],
    );
    put(&disk, "f", &base);
    adopt(&disk, "f").unwrap();
    let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
    let mut ends = vec![shelf.tip().offset];
    commit(&mut shelf, &[(0, b"root again", &[1, 2, 3]), (4, b"four", &[0])]);
    ends.push(shelf.tip().offset);
    let at = shelf.tip().offset;
    let bytes = append(&mut shelf, TransactionKind::EpochStart, &[]);
    shelf.file().write_at(at, &bytes).unwrap();
    ends.push(shelf.tip().offset);
    commit(&mut shelf, &[(5, &[0; 40], &[]), (1, b"changed", &[5])]);
    ends.push(shelf.tip().offset);
    (get(&disk, "f"), ends)
}

fn open(bytes: &[u8]) -> Result<(u64, Option<TornTail>), ShelfError> {
    let disk = MemDisk::new();
    put(&disk, "f", bytes);
    let opened = Shelf::open(&disk, "f")?;
    Ok((opened.shelf.tip().offset, opened.torn))
}

#[test]
fn a_tail_cut_at_any_byte_is_torn() {
    let (bytes, ends) = sample();
    assert_eq!(open(&bytes).unwrap(), (bytes.len() as u64, None));
    let [.., before, end] = ends[..] else { panic!() };
    assert_eq!(open(&bytes[..before as usize]).unwrap(), (before, None));
    for len in before + 1..end {
        let torn = TornTail { offset: before, len: len - before };
        assert_eq!(open(&bytes[..len as usize]).unwrap(), (before, Some(torn)), "cut at {len}");
    }
}

#[test]
fn every_bit_flip_in_a_file_is_corruption() {
    let (bytes, _) = sample();
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        match open(&bad) {
            Err(ShelfError::NotShelf { .. }) if bit < 64 => {}
            Err(ShelfError::Corrupt { .. }) => {}
            other => panic!("bit {bit} of byte {}: {:?}", bit / 8, other.map(|_| "opened")),
        }
    }
}

#[test]
fn bytes_missing_in_the_middle_are_corruption() {
    let (bytes, ends) = sample();
    for at in ends[0]..ends[2] {
        let mut bad = bytes.clone();
        bad.remove(at as usize);
        assert_matches!(open(&bad), Err(ShelfError::Corrupt { .. }), "byte {at} removed");
    }
}

#[test]
fn a_zeroed_length_is_corruption_if_the_chain_record_is_complete() {
    let (bytes, ends) = sample();
    let last = ends[2] as usize;
    let mut bad = bytes.clone();
    bad[last..last + 8].fill(0);
    assert_matches!(open(&bad), Err(ShelfError::Corrupt { .. }));
    bad.truncate(bytes.len() - 1);
    let torn = TornTail { offset: ends[2], len: bad.len() as u64 - ends[2] };
    assert_eq!(open(&bad).unwrap(), (ends[2], Some(torn)));
}

#[test]
fn zeros_at_the_end_are_a_torn_end() {
    let (mut bytes, ends) = sample();
    for zeros in 1..40 {
        bytes.push(0);
        let torn = TornTail { offset: ends[3], len: zeros };
        assert_eq!(open(&bytes).unwrap(), (ends[3], Some(torn)));
    }
}

/// After a power failure, a file can have the length of an append without its last sectors. (Simulator, seed 2001582: a
/// cluster of one node took that for damage, and waited for ever for other nodes, which did not exist.)
#[test]
fn missing_last_sectors_are_a_torn_end() {
    let disk = MemDisk::new();
    put(&disk, "f", &plain_file(&[(0, b"root", &[])], &[]));
    adopt(&disk, "f").unwrap();
    let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
    commit(&mut shelf, &[(1, b"kept", &[])]);
    let kept = shelf.tip().offset;
    // With all lengths, so that the file ends at any place in a sector, and inside the chain of the last transaction,
    // too.
    for size in 1000..1513 {
        shelf.cut_to(Seq(1)).unwrap();
        put(&disk, "f", &get(&disk, "f")[..kept as usize]);
        let data = vec![7; size];
        commit(&mut shelf, &[(2, &data, &[])]);
        commit(&mut shelf, &[(3, b"in the same write", &[])]);
        let bytes = get(&disk, "f");
        let first = kept.next_multiple_of(SECTOR_BYTES) as usize;
        for sector in (first..bytes.len()).step_by(SECTOR_BYTES as usize) {
            let mut hollow = bytes.clone();
            hollow[sector..].fill(0);
            let (tip, torn) = open(&hollow).unwrap();
            let torn = torn.expect("torn");
            assert!(tip <= sector as u64, "size {size}, sector at {sector}");
            assert_eq!((torn.offset, torn.offset + torn.len), (tip, bytes.len() as u64));
            // If other data follows the zeros, the file is not complete either.
            let mut hole = bytes.clone();
            let end = (sector + SECTOR_BYTES as usize).min(bytes.len());
            if end < bytes.len() {
                hole[sector..end].fill(0);
                let whole = open(&hole).is_ok_and(|(_, torn)| torn.is_none());
                assert!(!whole, "size {size}, hole at {sector}");
            }
        }
    }
}

#[test]
fn transactions_of_stock_durus_are_adopted_as_a_new_generation() {
    let (mut bytes, ends) = sample();
    let end = ends[3];
    bytes.extend_from_slice(&plain_transaction(&[(9, b"foreign", &[])]));
    bytes.extend_from_slice(&[0; 8]);
    assert_matches!(open(&bytes), Err(ShelfError::ForeignTail { offset, .. }) if offset == end);
    let disk = MemDisk::new();
    put(&disk, "f", &bytes);
    let adopted = adopt(&disk, "f").unwrap();
    assert_eq!((adopted.generation.0, adopted.plain_transactions), (2, 2));
    let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
    assert_eq!((shelf.generation().0, shelf.cut().0), (2, 3));
    assert_eq!(shelf.seal().previous_chain.0, bytes[end as usize - 20..end as usize]);
    assert_eq!(&shelf.load(Oid(9)).unwrap().unwrap()[12..], b"foreign");
    assert_eq!(&shelf.load(Oid(4)).unwrap().unwrap()[12..16], b"four");
    assert_eq!(commit(&mut shelf, &[(10, b"", &[])]), Seq(4));
    assert_eq!(Shelf::open(&disk, "f").unwrap().shelf.tip(), shelf.tip());
    assert_matches!(adopt(&disk, "f"), Err(ShelfError::AlreadyChained { .. }));
    // Each flipped bit in such a file is found, too.
    let bytes = get(&disk, "f");
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(open(&bad).is_err(), "bit {bit}");
    }
}

/// Regression: the number of the next generation overflowed, and adoption panicked.
#[test]
fn a_file_of_the_greatest_generation_cannot_be_adopted() {
    let mut bytes = plain_file(&[(0, b"root", &[])], &[]);
    let info =
        SealInfo { generation: Generation(u64::MAX), cut: Seq(0), previous_chain: Chain::ZERO };
    let meta = TxMeta {
        kind: TransactionKind::Seal(info),
        epoch: Epoch(0),
        seq: Seq(0),
        time_us: 0,
        commit_id: CommitId::NONE,
    };
    let before = Chain(Sha1::digest(&bytes).into());
    bytes.extend_from_slice(&build(&before, &meta, &[]).bytes);
    bytes.extend_from_slice(&plain_transaction(&[(9, b"foreign", &[])]));
    let disk = MemDisk::new();
    put(&disk, "f", &bytes);
    let refused = adopt(&disk, "f").unwrap_err();
    assert!(refused.to_string().contains("no generation can follow"), "{refused}");
    assert_eq!(get(&disk, "f"), bytes, "nothing is written");
}

#[test]
fn a_torn_transaction_of_stock_durus_is_reported_as_torn() {
    let (bytes, ends) = sample();
    let whole = plain_transaction(&[(9, b"foreign", &[])]);
    let disk = MemDisk::new();
    for cut in 1..whole.len() {
        // Stock Durus writes the length last.
        for head in [&whole[..8], &[0; 8]] {
            let partial = [head, &whole[8..]].concat();
            let file = [&bytes[..], &whole, &partial[..cut]].concat();
            put(&disk, "f", &file);
            let empty = cut == 8 && head == [0; 8];
            match adopt(&disk, "f") {
                Err(ShelfError::Torn { offset, len, .. }) => {
                    assert_eq!((offset, len), (ends[3] + whole.len() as u64, cut as u64));
                }
                Ok(_) if empty => {}
                other => panic!("cut at {cut}: {other:?}"),
            }
        }
    }
}

/// Twelve transactions of stock Durus after `before`, and their offsets. Each has the root and a new object.
fn with_orders(before: &[u8], size: usize) -> (Vec<u8>, Vec<usize>) {
    let (mut bytes, mut starts) = (before.to_vec(), Vec::new());
    for oid in 10..22 {
        starts.push(bytes.len());
        bytes.extend(plain_transaction(&[(0, b"root", &[oid]), (oid, &vec![7; size], &[0])]));
    }
    (bytes, starts)
}

fn adopted(bytes: &[u8]) -> Result<u64, ShelfError> {
    let disk = MemDisk::new();
    put(&disk, "f", bytes);
    Ok(adopt(&disk, "f")?.plain_transactions)
}

fn beginnings() -> [Vec<u8>; 2] {
    [plain_file(&[(0, b"root", &[])], &[]), sample().0]
}

#[test]
fn a_wrong_length_of_stock_durus_is_no_torn_end() {
    for before in beginnings() {
        let (whole, starts) = with_orders(&before, 50);
        let killed = [&whole[..], &[0; 8], &whole[starts[0] + 8..][..40]].concat();
        for (bytes, start) in starts.iter().flat_map(|start| [(&whole, *start), (&killed, *start)])
        {
            for bit in 0..64 {
                let mut bad = bytes.clone();
                bad[start + bit / 8] ^= 1 << (bit % 8);
                assert_matches!(adopted(&bad), Err(ShelfError::Corrupt { .. }), "{start}, {bit}");
            }
            let mut bad = bytes.clone();
            bad[start..start + 8].fill(0);
            if start + (starts[1] - starts[0]) < bad.len() {
                assert_matches!(adopted(&bad), Err(ShelfError::Corrupt { .. }), "0 at {start}");
            }
        }
    }
}

/// Stock Durus has no checksums, so damage within the data of a record stays unnoticed. But no transaction may go.
#[test]
fn an_overwritten_sector_of_stock_durus_is_no_torn_end() {
    for (before, size) in
        beginnings().iter().flat_map(|before| (60..700).step_by(13).map(move |size| (before, size)))
    {
        let (bytes, starts) = with_orders(before, size);
        for sector in (starts[1].next_multiple_of(512)..starts[11] - 16).step_by(512) {
            for (end, filling) in [(sector + 512, 0), (sector + 512, 0xa5), (bytes.len(), 0)] {
                let mut bad = bytes.clone();
                bad[sector..end.min(bytes.len())].fill(filling);
                // Zeros from the start of a transaction into the last one look like one unfinished write.
                let is_hidden = filling == 0
                    && end > starts[11]
                    && starts.iter().any(|start| (start - 15..start + 8).contains(&sector));
                match adopted(&bad) {
                    Ok(_) | Err(ShelfError::Torn { .. }) if is_hidden => {}
                    Err(ShelfError::Corrupt { .. }) => {}
                    Ok(_) if end < bytes.len() => {}
                    other => panic!("size {size}, {filling} in {sector}..{end}: {other:?}"),
                }
            }
        }
    }
}

/// Stock Durus keeps the zeros that a power failure has left, and earlier releases have sealed any zeros.
#[test]
fn zeros_in_place_of_whole_transactions_are_damage_if_they_begin_in_a_record() {
    let (mut bytes, starts) = with_orders(&plain_file(&[(0, b"root", &[])], &[]), 420);
    bytes[starts[3]..starts[5]].fill(0);
    assert_matches!(adopted(&bytes), Ok(_));
    bytes[starts[3] / 512 * 512..starts[3]].fill(0);
    assert_matches!(adopted(&bytes), Err(ShelfError::Corrupt { offset, .. }) if offset == starts[3] as u64);
    let meta = crate::shelf::adopt::seal_meta(Generation(1), Tip::default(), 0);
    bytes.extend(build(&Chain(Sha1::digest(&bytes).into()), &meta, &[]).bytes);
    assert_matches!(open(&bytes), Ok((_, None)));
}

#[test]
fn a_torn_transaction_of_stock_durus_may_contain_a_file_and_lack_sectors() {
    for before in beginnings() {
        let (whole, _) = with_orders(&before, 50);
        let (inner, _) = with_orders(&plain_file(&[], &[]), 20);
        let is_torn = |last: &[u8]| {
            let found = adopted(&[&whole[..], last].concat());
            matches!(found, Err(ShelfError::Torn { offset, .. }) if offset == whole.len() as u64)
        };
        let mut last = plain_transaction(&[(0, b"root", &[30]), (30, &inner, &[0])]);
        assert!((1..last.len()).all(|len| is_torn(&last[..len])));
        last[..8].fill(0);
        assert!((9..=last.len()).all(|len| is_torn(&last[..len])));

        let refs = Vec::from_iter((0..60).map(|nth| [nth * 8]));
        let objects =
            Vec::from_iter((30..).zip(&refs).map(|(oid, to)| (oid, &[7; 12][..], &to[..])));
        let mut last = plain_transaction(&objects);
        let first_sector_bytes = 512 - whole.len() % 512;
        last[..first_sector_bytes.max(8)].fill(0);
        assert!(is_torn(&last));
    }
}

/// A node syncs several transactions at once, and knows whether it has acknowledged them. Nobody else knows that.
#[test]
fn zeros_in_several_chained_transactions_are_torn_only_for_a_node() {
    let disk = MemDisk::new();
    let mut shelf = Shelf::create(&disk, "f").unwrap();
    for oid in 0..3 {
        commit(&mut shelf, &[(oid, &[7; 1000], &[])]);
    }
    let mut bytes = get(&disk, "f");
    bytes[3072..].fill(0);
    assert_matches!(adopted(&bytes), Err(ShelfError::Torn { .. }));
    bytes[2048..].fill(0);
    assert_matches!(adopted(&bytes), Err(ShelfError::Corrupt { .. }));
    assert_matches!(open(&bytes), Ok((_, Some(_))));
}

#[test]
fn plain_files_are_recognised_even_if_torn() {
    let plain = plain_file(&[(0, b"root", &[])], &[&[(1, b"", &[])]]);
    assert_matches!(open(&plain), Err(ShelfError::Plain { .. }));
    assert_matches!(open(&plain[..plain.len() - 1]), Err(ShelfError::Plain { .. }));
    assert_matches!(open(b"SHELF-1\n"), Err(ShelfError::NotShelf { .. }));
    assert_matches!(open(b""), Err(ShelfError::NotShelf { .. }));
    assert_matches!(open(b"DFS20\0\0\0\0\0\0\0\0\0\0\0\0"), Err(ShelfError::NotShelf { .. }));
}

#[test]
fn a_file_that_uses_the_reserved_oid_is_refused() {
    let plain = plain_file(&[(0, b"root", &[])], &[&[(u64::MAX, b"mine", &[])]]);
    assert_matches!(open(&plain), Err(ShelfError::Corrupt { .. }));
    // The same for a reference, also in the base. That was not checked once: such a file was adopted and could never be
    // packed.
    let refers = [(0, &b"root"[..], &[3, u64::MAX][..])];
    for plain in [plain_file(&[], &[&refers]), plain_file(&refers, &[])] {
        let Err(error) = open(&plain) else { panic!("it was opened") };
        assert!(error.to_string().contains("reserved"), "{error}");
    }
}

/// Records in the buffer are read together, and those across its end one by one.
#[test]
fn a_base_of_many_reads_is_listed_and_hashed_whole() {
    let data = vec![b'x'; 2 * READ_CHUNK_BYTES];
    let len = |oid: u64| if oid == 700 { data.len() } else { oid as usize * 37 % 900 };
    let mut records: Vec<_> = (0..2000).map(|oid| (oid, &data[..len(oid)], &[0][..])).collect();
    let bytes = plain_file(&records, &[]);
    let disk = MemDisk::new();
    put(&disk, "f", &bytes);
    for budget in [1, 5000, u64::MAX] {
        let mut scan = Scan::new(disk.open("f").unwrap(), None).unwrap();
        let mut found = Vec::new();
        let mut visit = |at: ScanItem<'_>| {
            if let ScanItem::Base { oid, offset } = at {
                found.push((offset, oid));
            }
        };
        while let ScanStepResult::More = scan.step(budget, &mut visit).unwrap() {}
        assert_eq!(found, scan.map().unwrap().places().unwrap());
        assert_eq!(scan.base_records_seen(), 2000);
        assert_eq!(scan.whole_hash().unwrap().0, Sha1::digest(&bytes)[..]);
    }
    let offset = FIRST_RECORD_OFFSET + (0..1500).map(|oid| 36 + len(oid) as u64).sum::<u64>();
    records[1500].2 = &[u64::MAX];
    let refused = open(&plain_file(&records, &[]));
    assert_matches!(refused, Err(ShelfError::Corrupt { offset: at, .. }) if at == offset);
}

#[test]
fn small_steps_and_one_step_give_the_same_result() {
    let (bytes, _) = sample();
    let disk = MemDisk::new();
    put(&disk, "f", &bytes);
    let file = disk.open("f").unwrap();
    let list = |budget| {
        let mut found = Vec::new();
        let mut scan = Scan::new(file.clone(), None).unwrap();
        let mut visit = |at: ScanItem<'_>| {
            found.push(match at {
                ScanItem::Base { oid, offset } => (0, oid.0, offset),
                ScanItem::Plain { offset, records, .. } => (1, records.len() as u64, offset),
                ScanItem::Seal { tip, .. } => (2, tip.seq.0, tip.offset),
                ScanItem::Chained { tip, .. } => (3, tip.seq.0, tip.offset),
            })
        };
        while let ScanStepResult::More = scan.step(budget, &mut visit).unwrap() {}
        assert_eq!(scan.position(), (bytes.len() as u64, bytes.len() as u64));
        found
    };
    assert_eq!(list(1), list(u64::MAX));
    assert_eq!(list(1).len(), 3 + 2 + 1 + 3);
}

#[test]
fn a_scan_stops_at_a_seq_and_continues() {
    let (bytes, ends) = sample();
    let disk = MemDisk::new();
    put(&disk, "f", &bytes);
    let mut scan = Scan::new(disk.open("f").unwrap(), Some(Seq(1))).unwrap();
    scan.finish(&mut |_| {}).unwrap();
    assert_eq!(scan.position().0, ends[1]);
    scan.go_on(Some(Seq(3))).unwrap();
    scan.finish(&mut |_| {}).unwrap();
    assert_eq!(scan.position().0, ends[3]);
}

/// A file that cannot have a seal is not hashed. A file with a seal is always verified.
#[test]
fn an_unused_file_is_hashed_if_it_ends_in_a_chain_record() {
    let (bytes, ends) = sample();
    let scan = |bytes: &[u8]| {
        let disk = MemDisk::new();
        put(&disk, "f", bytes);
        Scan::of_unchanging_file(disk.open("f").unwrap()).unwrap()
    };
    let sealed_at = |bytes: &[u8]| {
        let mut at = 0;
        let end = scan(bytes).finish(&mut |found| {
            if let ScanItem::Seal { offset, .. } = found {
                at = offset as usize;
            }
        });
        end.map(|end| (at, end))
    };
    for end in &ends {
        assert!(scan(&bytes[..*end as usize]).whole_hash().is_some(), "up to {end}");
    }
    let (seal, end) = sealed_at(&bytes).unwrap();
    assert_eq!(end, ScanResult { torn: None, foreign: None });
    for plain in [&bytes[..seal], &bytes[..seal - 8], &b"SHELF-1\n"[..], b""] {
        assert!(scan(plain).whole_hash().is_none());
    }
    // A file with transactions of stock Durus at its end, and a torn one.
    let foreign = [&bytes, &plain_transaction(&[(7, b"", &[])])[..]].concat();
    let torn = bytes[..bytes.len() - 1].to_vec();
    for mut unhashed in [foreign, torn] {
        assert!(scan(&unhashed).whole_hash().is_none());
        assert_eq!(sealed_at(&unhashed).unwrap().0, seal);
        unhashed[seal - 20] ^= 1;
        assert_matches!(sealed_at(&unhashed), Err(ShelfError::Corrupt { .. }));
    }
}

#[test]
fn a_chain_record_across_two_reads_is_found() {
    let (bytes, ends) = sample();
    let tx = &bytes[ends[2] as usize..];
    for shift in [0, 1, 130, 131, 166, 167, 168, 300] {
        let mut file = vec![1; READ_CHUNK_BYTES - shift];
        file.extend_from_slice(tx);
        file.extend_from_slice(&[1; 50]);
        let disk = MemDisk::new();
        put(&disk, "f", &file);
        let opened = disk.open("f").unwrap();
        assert!(contains_chain_record(&opened, 0, file.len() as u64).unwrap(), "shift {shift}");
        assert!(!contains_chain_record(&opened, 0, (READ_CHUNK_BYTES - shift) as u64).unwrap());
    }
}
