use std::assert_matches;

use super::*;
use crate::shelf::testing::record;

fn meta(kind: TransactionKind) -> TxMeta {
    TxMeta { kind, epoch: Epoch(3), seq: Seq(9), time_us: 77, commit_id: CommitId([5; 16]) }
}

fn sample() -> (Chain, BuiltTx) {
    let prev = Chain([7; 20]);
    let records = [(Oid(1), record(1, b"one", &[2, 3])), (Oid(2), record(2, b"", &[]))];
    (prev, build(&prev, &meta(TransactionKind::Commit), &records))
}

#[test]
fn a_built_transaction_is_parsed_and_verified() {
    let (prev, built) = sample();
    let tx = verify(&prev, &built.bytes).unwrap();
    assert_eq!(tx.meta, meta(TransactionKind::Commit));
    assert_eq!((tx.chain, tx.len), (built.chain, built.bytes.len() as u64));
    let oids: Vec<_> = tx.records.iter().map(|at| at.oid).collect();
    assert_eq!(oids, [Oid(1), Oid(2)]);
    assert_eq!(tx.records[0].record(&built.bytes), &record(1, b"one", &[2, 3])[..]);
    let found: Vec<_> = refs(tx.records[0].record(&built.bytes)).unwrap().collect();
    assert_eq!(found, [Oid(2), Oid(3)]);
    assert_matches!(verify(&Chain::ZERO, &built.bytes), Err(TxError::WrongChain { .. }));
}

#[test]
fn seals_and_epoch_starts_keep_their_fields() {
    let info = SealInfo { generation: Generation(4), cut: Seq(9), previous_chain: Chain([1; 20]) };
    for kind in [TransactionKind::Seal(info), TransactionKind::EpochStart] {
        let built = build(&Chain::ZERO, &meta(kind), &[]);
        assert_eq!(verify(&Chain::ZERO, &built.bytes).unwrap().meta, meta(kind));
    }
    assert_eq!(CHAIN_RECORD_LEN, 131);
    assert_eq!(SEAL_RECORD_LEN, 167);
}

#[test]
fn rechaining_changes_only_the_chain() {
    let (_, built) = sample();
    let again = rechain(&Chain([8; 20]), &built.bytes);
    let end = built.bytes.len() - 20;
    assert_eq!(again.bytes[..end], built.bytes[..end]);
    assert_eq!(verify(&Chain([8; 20]), &again.bytes).unwrap().chain, again.chain);
    assert_eq!(rechain(&Chain([7; 20]), &again.bytes), built);
}

#[test]
fn every_bit_flip_and_every_truncation_is_detected() {
    let (prev, built) = sample();
    for bit in 0..built.bytes.len() * 8 {
        let mut bytes = built.bytes.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(verify(&prev, &bytes).is_err(), "bit {bit}");
    }
    for len in 0..built.bytes.len() {
        assert_matches!(parse(&built.bytes[..len]), Err(TxError::Short { .. }), "{len} bytes");
    }
}

#[test]
fn transactions_are_split_by_their_lengths() {
    let (_, built) = sample();
    let two = [&built.bytes[..], &[0; 8], &built.bytes[..]].concat();
    let cut: Vec<_> = split_transactions(&two).map(|tx| tx.unwrap().len()).collect();
    assert_eq!(cut, [built.bytes.len(), 8, built.bytes.len()]);
    let last = split_transactions(&two[..two.len() - 1]).last().unwrap();
    assert_matches!(last, Err(TxError::Short { .. }));
    assert_eq!(split_transactions(&[1, 2]).count(), 1);
}

#[test]
fn invalid_records_are_refused() {
    let good = record(5, b"data", &[1, 2]);
    assert_eq!(check_record(Oid(5), &good), Ok(()));
    assert_eq!(check_record(Oid(6), &good), Err(RecordError::OtherOid(Oid(5))));
    assert_eq!(check_record(Oid(5), &good[..good.len() - 1]), Err(RecordError::References));
    assert_eq!(check_record(Oid(5), &good[..14]), Err(RecordError::DataLength));
    assert_eq!(check_record(Oid(5), &good[..11]), Err(RecordError::Short));
    assert_eq!(check_record(Oid(5), &[]), Err(RecordError::Short));
    let mut huge = good.to_vec();
    huge[8..12].fill(0xff);
    assert_eq!(check_record(Oid(5), &huge), Err(RecordError::DataLength));
    let chain = record(u64::MAX, b"", &[]);
    assert_eq!(check_record(Oid::CHAIN, &chain), Err(RecordError::Reserved));
    let refers = record(5, b"", &[u64::MAX]);
    assert_eq!(check_record(Oid(5), &refers), Err(RecordError::RefersToReserved));
}

#[test]
fn a_plain_transaction_must_not_contain_a_chain_preamble() {
    let mut records = Vec::new();
    let plain = crate::shelf::testing::plain_transaction(&[(1, b"x", &[])]);
    assert_eq!(parse(&plain), Err(TxError::NotChained));
    assert_eq!(parse_plain_into(&plain, &mut records), Ok(plain.len() as u64));
    assert_eq!(parse_plain_into(&[0; 8], &mut records), Ok(8));
    let (_, built) = sample();
    assert!(parse_plain_into(&built.bytes, &mut records).is_err());
    let disguised = crate::shelf::testing::plain_transaction(&[(1, &PREAMBLE, &[])]);
    assert_matches!(parse_plain_into(&disguised, &mut records), Err(TxError::ChainRecord(_)));
}

#[test]
fn a_transaction_built_in_steps_is_the_same() {
    let records: Vec<_> = [(1, 0), (2, 50), (3, 1), (4, 300)]
        .map(|(oid, len)| (Oid(oid), crate::shelf::testing::record(oid, &vec![b'x'; len], &[oid])))
        .into();
    let meta = TxMeta {
        kind: TransactionKind::Commit,
        epoch: Epoch(3),
        seq: Seq(9),
        time_us: 5,
        commit_id: CommitId([7; 16]),
    };
    let prev = Chain([1; 20]);
    let whole = build(&prev, &meta, &records);
    assert!(verify(&prev, &whole.bytes).is_ok());
    for bytes_max in (1..600).chain([usize::MAX]) {
        let mut building = TxBuilder::new(&prev, &records);
        let mut steps = 1;
        while !building.add_records(&records, bytes_max) {
            steps += 1;
        }
        // The header of a record is not split.
        assert!(steps >= 420 / bytes_max, "{steps} steps of {bytes_max} bytes");
        assert_eq!(building.finish(&meta), whole);
    }
}
