use super::*;
use crate::shelf::testing::record;
use crate::shelf::{TransactionKind, build, parse};
use crate::storage::mem::MemDisk;
use crate::storage::task::FIRST;
use crate::types::{CommitId, Epoch, Oid};

/// A file with an epoch start for each `s`, and a commit for each `c`. A `.` only lets time pass.
pub(crate) fn file(history: &str) -> Shelf {
    let mut shelf = Shelf::create(&MemDisk::default(), FIRST).unwrap();
    for (time_us, letter) in (1..).zip(history.chars()).filter(|(_, letter)| *letter != '.') {
        let tip = shelf.tip();
        let (kind, epoch) = match letter {
            's' => (TransactionKind::EpochStart, Epoch(tip.epoch.0 + 1)),
            _ => (TransactionKind::Commit, tip.epoch),
        };
        let meta = TxMeta { kind, epoch, seq: tip.seq.next(), time_us, commit_id: CommitId::NONE };
        let records = Vec::from_iter((letter == 'c').then(|| (Oid::ROOT, record(0, b"data", &[]))));
        let built = build(&tip.chain, &meta, &records);
        shelf.append(&parse(&built.bytes).unwrap(), built.bytes.clone());
    }
    shelf
}

/// Evidence of this kind for the end of a history.
fn evidence(kind: Kind, history: &str) -> LossEvidence {
    let shelf = file(history);
    let tip = shelf.tip();
    let mut end = last_transaction(&shelf, tip.seq, |_| true).unwrap();
    if kind == Kind::FileEnd {
        end.seq = history.rfind('s').unwrap() as u64 + 1;
    }
    let chain = tip.chain.0.to_vec().into();
    LossEvidence { kind: kind.into(), end: Some(end), chain, ..LossEvidence::default() }
}

fn lacks(own: &str, kind: Kind, former: &str) -> bool {
    lacks_commits(&file(own), &evidence(kind, former)).unwrap()
}

#[test]
fn a_commit_stays_missing_however_far_the_file_grows() {
    for kind in [Kind::FileEnd, Kind::Commit, Kind::Transaction, Kind::Chain] {
        for own in ["sc", "sc..s", "sc..ssssssss", "sc..scccccc"] {
            assert!(lacks(own, kind, "scc"), "{kind:?} {own}");
        }
        for own in ["scc", "sccs", "sccccsc"] {
            assert!(!lacks(own, kind, "scc"), "{kind:?} {own}");
        }
    }
}

#[test]
fn epoch_starts_are_no_loss_and_hide_none() {
    for kind in [Kind::FileEnd, Kind::Transaction] {
        assert!(!lacks("sc", kind, "scsss"), "{kind:?}");
        assert!(lacks("sc", kind, "scscss"), "{kind:?}");
    }
    assert!(!lacks("sc....sc", Kind::Transaction, "scsss"));
    // The right directory is back, after an older one has started four times.
    assert!(!lacks("scc", Kind::Transaction, "sc.ssss"));
}

#[test]
fn a_master_has_run_between_the_commits_of_its_epoch() {
    let shelf = file("sc.c.sc");
    assert_eq!(
        [3, 5, 9].map(|time_us| has_epoch_around(&shelf, time_us).unwrap()),
        [true, false, false]
    );
}
