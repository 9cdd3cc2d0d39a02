use super::*;
use crate::pack::{BuildBaseJob, Job};
use crate::shelf::testing::commit;
use crate::storage::Disk;
use crate::storage::mem::MemDisk;

/// A stopped node that has the first `commits` of one history, and has packed after the commit `packed_at`.
fn survivor(name: &str, commits: u64, packed_at: Option<u64>) -> Survivor {
    let disk = MemDisk::new();
    let mut file = "g00000001.durus";
    let mut shelf = Shelf::create(&disk, file).unwrap();
    for seq in 1..=commits {
        commit(&mut shelf, &[(0, b"root", &[])]);
        if packed_at == Some(seq) {
            let old = std::mem::replace(&mut file, "g00000002.durus");
            Job::Build(BuildBaseJob::whole(old.into(), file.into())).run(&disk).unwrap();
            shelf = Shelf::open(&disk, file).unwrap().shelf;
        }
    }
    disk.set_link(CURRENT, file).unwrap();
    Survivor::read_from_disk(name, &disk).unwrap()
}

#[test]
fn each_lost_commit_counts_once_wherever_the_others_have_packed() {
    for (packs, listed) in [
        ([None, None], 7),
        ([Some(2), Some(2)], 7),
        ([Some(8), None], 4),
        ([Some(8), Some(5)], 2),
        ([Some(10), Some(5)], 0),
    ] {
        let all = Survivors::new(vec![
            survivor("chosen", 3, None),
            survivor("newest", 10, packs[0]),
            survivor("between", 5, packs[1]),
        ]);
        let chosen = &all.survivors[0];
        let loss = all.loss_if_chosen(chosen, chosen.tip.unwrap()).unwrap();
        assert_eq!(loss.accept_loss_text(), "7-or-more", "{packs:?}");
        assert_eq!(loss.txs_on_other_survivors.len(), listed, "{packs:?}");
    }
}
