//! Each test damages a file whose history it knows, and compares the salvaged file with that history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use packmaster_core::pack::{BuildBaseJob, Job, JobStepResult};
use packmaster_core::shelf::testing::{commit, get, plain_file, put};
use packmaster_core::shelf::{Scan, ScanItem, Shelf, adopt, refs, testing};
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{CURRENT, RECOVERING};
use packmaster_core::storage::{Disk, synced, table_file};
use packmaster_core::types::Generation;

use super::report::SalvagedVersionKind;
use super::{DamagedFileReader, Loss, Report, SalvagedFileContent, record};

const NAME: &str = "g00000001.durus";

/// An oid, its pickles and its references.
type Object = (u64, Vec<u8>, Vec<u64>);

/// An object of the class app.Page whose state has this content and these references.
fn page(oid: u64, content: &[u8], refs: &[u64]) -> Object {
    let mut data = b"\x80\x02capp\nPage\nq\0.\x80\x02(T".to_vec();
    data.extend((content.len() as u32).to_le_bytes());
    data.extend(content);
    for to in refs {
        data.extend([&b"U\x08"[..], &to.to_be_bytes(), b"h\0\x86Q"].concat());
    }
    data.extend(b"l.");
    (oid, data, refs.to_vec())
}

fn borrowed(objects: &[Object]) -> Vec<(u64, &[u8], &[u64])> {
    objects.iter().map(|(oid, data, refs)| (*oid, &data[..], &refs[..])).collect()
}

/// An undamaged file, and all that was stored in it.
struct History {
    bytes: Vec<u8>,
    table: Option<Vec<u8>>,
    versions: BTreeMap<u64, Vec<Vec<u8>>>,
    /// The place of each commit.
    commits: Vec<Range<usize>>,
}

impl History {
    /// The first `plain` commits are those of stock Durus. If that is not all, a seal follows them.
    fn of(base: &[Object], commits: &[Vec<Object>], plain: usize) -> History {
        let memory = Arc::new(MemDisk::new());
        let unchained: Vec<_> = commits[..plain].iter().map(|objects| borrowed(objects)).collect();
        let unchained: Vec<_> = unchained.iter().map(Vec::as_slice).collect();
        put(&memory, NAME, &plain_file(&borrowed(base), &unchained));
        let (mut places, mut table) = (Vec::new(), None);
        if plain < commits.len() {
            adopt(&*memory, NAME).unwrap();
            let disk = CheckedDisk::new(memory.clone());
            let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
            for objects in &commits[plain..] {
                let start = shelf.tip().offset as usize;
                commit(&mut shelf, &borrowed(objects));
                places.push(start..shelf.tip().offset as usize);
            }
            shelf.file().sync().unwrap();
            let is_saved = disk.save_tables(true).unwrap() == 1;
            table = is_saved.then(|| get(&memory, &table_file::table_name_for(NAME)));
        }
        let mut versions: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
        for (oid, data, refs) in base.iter().chain(commits.iter().flatten()) {
            versions.entry(*oid).or_default().push(testing::record(*oid, data, refs).to_vec());
        }
        History { bytes: get(&memory, NAME), table, versions, commits: places }
    }

    fn without_table(self) -> History {
        History { table: None, ..self }
    }

    /// The end of the last place that has these bytes.
    fn after(&self, text: &[u8]) -> usize {
        self.bytes.windows(text.len()).rposition(|bytes| bytes == text).unwrap() + text.len()
    }

    fn inverted(&self, range: Range<usize>) -> Report {
        self.salvage(&format!("{range:?} inverted"), |bytes| {
            bytes[range.clone()].iter_mut().for_each(|byte| *byte ^= 255);
        })
    }

    fn salvage(&self, case: &str, damage: impl Fn(&mut Vec<u8>)) -> Report {
        let (disk, mut bytes) = (MemDisk::new(), self.bytes.clone());
        damage(&mut bytes);
        put(&disk, NAME, &bytes);
        if let Some(table) = &self.table {
            put(&disk, &table_file::table_name_for(NAME), table);
        }
        let report = self.check(&disk, DamagedFileReader::open_file(&disk, NAME).unwrap(), case);
        assert!(get(&disk, NAME) == bytes, "{case}: the original is changed");
        report
    }

    /// What must hold after any damage.
    fn check(&self, disk: &MemDisk, source: DamagedFileReader, case: &str) -> Report {
        let plan = SalvagedFileContent::from_damaged_file(source)
            .unwrap_or_else(|error| panic!("{case}: {error}"));
        let report = plan.report(usize::MAX).unwrap();
        plan.write(disk, "new", Generation(2)).unwrap();
        let new = objects(disk, "new");
        let fates: BTreeMap<u64, SalvagedVersionKind> = report
            .affected_objects
            .iter()
            .map(|object| (object.oid, object.kept_version))
            .collect();
        assert_eq!(report.has_loss(), !fates.is_empty(), "{case}: {report:#?}");
        for (oid, record) in &new {
            let versions = self.versions.get(oid).map_or(&[][..], Vec::as_slice);
            match fates.get(oid) {
                None => {
                    assert!(Some(record) == versions.last(), "{case}: {oid} differs: {report:#?}")
                }
                Some(SalvagedVersionKind::Older | SalvagedVersionKind::MayBeOlder) => {
                    assert!(versions.contains(record), "{case}: {oid} never was like that");
                }
                Some(SalvagedVersionKind::Unverified | SalvagedVersionKind::Emptied) => {
                    assert!(record::has_consistent_pickles(record), "{case}")
                }
            }
            assert!(
                refs(record).unwrap().all(|to| new.contains_key(&to.0)),
                "{case}: {oid} dangles"
            );
        }
        // With the above, only objects behind a listed one can be missing.
        assert!(new.contains_key(&0), "{case}: no root");
        let mut pack = Job::Build(BuildBaseJob::whole("new".into(), "packed".into()));
        while let JobStepResult::More { .. } = pack.step(disk).unwrap() {}
        report
    }
}

/// The objects of a file that verifies.
fn objects(disk: &MemDisk, name: &str) -> BTreeMap<u64, Vec<u8>> {
    let (bytes, mut objects) = (get(disk, name), BTreeMap::new());
    let end = Scan::new(disk.open(name).unwrap(), None).unwrap().finish(&mut |found| {
        if let ScanItem::Base { oid, offset } = found {
            let (at, len) =
                (offset as usize, record::read_u64_at(&bytes, offset as usize).unwrap());
            objects.insert(oid.0, bytes[at + 16..at + 8 + len as usize].to_vec());
        }
    });
    assert_eq!(end.unwrap().torn, None);
    objects
}

/// The objects that are certainly affected.
fn affected(report: &Report) -> Vec<(u64, SalvagedVersionKind)> {
    let certain = report
        .affected_objects
        .iter()
        .filter(|object| object.kept_version != SalvagedVersionKind::MayBeOlder);
    certain.map(|object| (object.oid, object.kept_version)).collect()
}

/// The root refers to the pages 1 to 3, and later to 4. Commit 0 is garbage, 1 has the newest version of page 1, and 2
/// the only one of page 4. `fill` bytes follow each text.
fn site(fill: usize) -> History {
    let filled = |oid, text: &str| page(oid, &[text.as_bytes(), &vec![b'-'; fill]].concat(), &[]);
    let base =
        [page(0, b"root", &[1, 2, 3]), filled(1, "one"), filled(2, "two"), filled(3, "three")];
    let commits = [
        vec![filled(2, "replaced")],
        vec![filled(1, "newest")],
        vec![page(0, b"root", &[1, 2, 3, 4]), filled(4, "only")],
        vec![filled(2, "later")],
        vec![page(0, b"last", &[1, 2, 3, 4])],
    ];
    History::of(&base, &commits, 0)
}

#[test]
fn nothing_unlisted_differs_wherever_the_damage_is() {
    let mut random = fastrand::Rng::with_seed(8);
    let mut text = |oid: u64| page(oid, &vec![random.u8(b'a'..=b'z'); random.usize(..400)], &[]);
    let mut base = vec![page(0, b"root", &[1, 2, 3, 4, 5, 6])];
    base.extend((1..=6).map(&mut text));
    let mut commits: Vec<Vec<Object>> =
        (0..20).map(|nth| vec![text(1 + nth % 3), text(4 + nth % 7 / 3)]).collect();
    commits[8].extend([page(0, b"root", &[1, 2, 3, 4, 5, 6, 7]), page(7, b"seven", &[8]), text(8)]);
    let with_table = History::of(&base, &commits, 2);
    assert!(with_table.table.is_some());
    let mut losses = BTreeSet::new();
    for history in [with_table, History::of(&base, &commits, 2).without_table()] {
        let len = history.bytes.len();
        for at in (0..len).step_by(47) {
            let (kind, end) = (at % 5, |more: usize| len.min(at + more));
            let report = history.salvage(&format!("kind {kind} at {at}"), |bytes| match kind {
                0 => bytes[at] ^= 1 << (at % 8),
                1 => bytes[at] ^= 0x81,
                2 => bytes[at..end(64)].iter_mut().for_each(|byte| *byte ^= 255),
                3 => bytes[at - at % 512..end(512 - at % 512)].fill(0),
                // A write that went to the wrong place.
                _ => bytes.copy_within(
                    (at * 7) % (len - 900)..(at * 7) % (len - 900) + end(900) - at,
                    at,
                ),
            });
            losses.insert(report.loss_to_confirm);
        }
    }
    assert!(losses.contains("0") && losses.len() > 4, "{losses:?}");
}

#[test]
fn saved_checksums_name_exactly_the_object_whose_data_is_damaged() {
    let history = site(13_000);
    let middle = |text: &[u8]| history.after(text) + 6000..history.after(text) + 6064;
    assert_eq!(history.inverted(middle(b"replaced")).loss_to_confirm, "0");
    assert_eq!(history.inverted(middle(b"one")).loss_to_confirm, "0", "garbage in the base");
    let report = history.inverted(middle(b"newest"));
    assert_eq!((&*report.loss_to_confirm, report.affected_objects.len()), ("1", 1));
    let object = &report.affected_objects[0];
    assert_eq!(
        (object.oid, object.kept_version, &object.referrers[..]),
        (1, SalvagedVersionKind::Older, &[0][..])
    );
    assert_eq!(object.class.as_deref(), Some("app.Page"));
    for (text, oid) in [(&b"only"[..], 4), (b"three", 3)] {
        let report = history.inverted(middle(text));
        assert_eq!(
            (affected(&report), &*report.loss_to_confirm),
            (vec![(oid, SalvagedVersionKind::Emptied)], "1")
        );
        assert_eq!(
            report.affected_objects[0].class.as_deref(),
            Some("app.Page"),
            "as the root names it"
        );
    }
}

#[test]
fn an_older_version_does_not_pass_for_one_whose_oid_is_damaged() {
    for history in [site(5000), site(5000).without_table()] {
        // The record of page 1 then looks like one of page 2, which is stored again later.
        let record = history.commits[1].start + 8;
        let report = history.salvage("both oids", |bytes| {
            [15, 23].iter().for_each(|at| bytes[record + at] = 2);
        });
        assert_eq!(report.loss_to_confirm, "unknown");
        assert!(report.affected_objects.iter().any(
            |object| (object.oid, object.kept_version) == (1, SalvagedVersionKind::MayBeOlder)
        ));
        assert_eq!(
            affected(&history.inverted(record + 8..record + 16)),
            [(1, SalvagedVersionKind::Older)]
        );
        assert_eq!(
            affected(&history.inverted(record..record + 8)),
            [(1, SalvagedVersionKind::Older)],
            "its length"
        );
    }
}

#[test]
fn lengths_chains_the_map_and_the_seal_lose_nothing() {
    let history = site(100).without_table();
    let (newest, last) = (history.commits[1].clone(), history.commits[4].clone());
    let seal = history.commits[0].start - 175..history.commits[0].start;
    for range in [
        0..16,
        newest.start..newest.start + 8,
        newest.end - 20..newest.end,
        newest.end - 5..newest.end + 8,
        last.end - 6..last.end,
        seal.start - 6..seal.start,
        seal.start - 30..seal.start + 40,
        seal,
    ] {
        let report = history.inverted(range.clone());
        assert!(!report.has_loss() && !report.damage.is_empty(), "{range:?}: {report:#?}");
    }
    let flipped = history.salvage("one bit", |bytes| bytes[history.after(b"newest")] ^= 4);
    assert!(!flipped.has_loss(), "{flipped:#?}");
}

#[test]
fn transactions_after_the_damage_are_kept() {
    let history = site(100).without_table();
    let report = history.inverted(history.commits[0].start + 60..history.commits[2].start + 60);
    let listed: Vec<u64> = report.affected_objects.iter().map(|object| object.oid).collect();
    assert_eq!(listed, [4, 1, 3], "pages 0 and 2 are stored later");
    let last = history.inverted(history.after(b"last") - 4..history.after(b"last"));
    assert_eq!(affected(&last), [(0, SalvagedVersionKind::Older)]);
    assert_eq!(
        (last.affected_objects[0].last_intact_record.as_ref().unwrap().seq, last.seq),
        (Some(3), 5)
    );
    let cut = history.salvage("cut short", |bytes| bytes.truncate(history.commits[4].end - 131));
    assert_eq!(affected(&cut), [(0, SalvagedVersionKind::Older)]);
}

#[test]
fn a_damaged_base_without_checksums_is_kept_as_unverified() {
    let history = site(100).without_table();
    let report = history.inverted(history.after(b"one")..history.after(b"one") + 9);
    assert_eq!(
        (affected(&report), &*report.loss_to_confirm),
        (vec![(3, SalvagedVersionKind::Unverified)], "1")
    );
}

#[test]
fn a_durus_file_inside_an_object_is_not_taken_for_the_file() {
    let inner = site(10).bytes;
    let content = [&[b'-'; 5000][..], &inner, &[b'-'; 5000]].concat();
    let base = [page(0, b"outer root", &[1, 2]), page(1, b"outer", &[]), page(2, b"", &[])];
    let mut commits = vec![vec![page(1, b"outer", &[])]; 9];
    commits.extend([vec![page(2, &content, &[])], vec![page(0, &[b'r'; 5000], &[1, 2])]]);
    let history = History::of(&base, &commits, 0);
    let record = history.commits[9].start + 8;
    assert!(history.inverted(record..record + 28).has_loss());
}

#[test]
fn a_plain_file_keeps_what_agrees_with_itself() {
    let base = [page(0, b"root", &[1, 2]), page(1, b"one", &[]), page(2, b"two", &[])];
    let commits =
        [vec![page(1, b"newest", &[])], vec![page(2, b"later", &[]), page(0, b"last", &[1, 2])]];
    let history = History::of(&base, &commits, 2);
    let whole = history.salvage("none", |_| {});
    assert!(whole.is_stock_durus_file && whole.damage.is_empty(), "{whole:#?}");
    let end = history.after(b"newest");
    let report = history.inverted(end..end + 2);
    assert_eq!(
        (affected(&report), &*report.loss_to_confirm),
        (vec![(1, SalvagedVersionKind::Older)], "1")
    );
    let tx = history.after(b"newest") - 6 - 23 - 28 - 8;
    for range in [tx..tx + 8, tx - 4..tx - 1, 8..16] {
        let report = history.inverted(range.clone());
        assert!(!report.has_loss() && !report.damage.is_empty(), "{range:?}: {report:#?}");
    }
    let half = history.salvage("half a base", |bytes| bytes.truncate(history.after(b"one") + 9));
    assert_eq!(
        (affected(&half), &*half.loss_to_confirm),
        (vec![(2, SalvagedVersionKind::Emptied)], "1-or-more")
    );
    let torn = history.salvage("torn", |bytes| bytes.truncate(history.after(b"last")));
    assert_eq!(affected(&torn), [(0, SalvagedVersionKind::Older), (2, SalvagedVersionKind::Older)]);
}

#[test]
fn damage_in_a_plain_file_hides_neither_later_commits_nor_an_unfinished_one() {
    let base = [page(0, b"root", &[1, 2]), page(1, b"one", &[]), page(2, b"two", &[])];
    let commits = [b"early", b"later", b"final"].map(|text| vec![page(1, text, &[])]);
    let history = History::of(&base, &commits, 3);
    let start_of = |text: &[u8]| history.after(text) - 5 - 23 - 28 - 8;
    let flip = |bytes: &mut Vec<u8>| bytes[start_of(b"early") + 3] ^= 1;
    assert!(!history.salvage("a flipped length", flip).has_loss());
    let killed = history.salvage("and a kill", |bytes| {
        flip(bytes);
        bytes[start_of(b"final")..][..8].fill(0);
    });
    assert!(killed.has_loss(), "{killed:#?}");
}

#[test]
fn damage_in_what_stock_durus_has_appended_is_a_loss() {
    let mut history = History::of(&[page(0, b"root", &[])], &[vec![page(0, b"chained", &[])]], 0);
    let (oid, data, refs) = page(0, b"appended", &[]);
    history.bytes.extend(testing::plain_transaction(&[(oid, &data, &refs)]));
    history.versions.entry(oid).or_default().push(testing::record(oid, &data, &refs).to_vec());
    assert!(history.salvage("none", |_| {}).damage.is_empty());
    let end = history.after(b"appended");
    assert_eq!(affected(&history.inverted(end..end + 2)), [(0, SalvagedVersionKind::Older)]);
}

#[test]
fn the_pieces_of_a_node_are_read_as_one_file() {
    let history = site(100);
    let mut bytes = history.bytes.clone();
    bytes[history.after(b"newest")..][..9].fill(0);
    let cut = history.commits[1].start;
    for (current, kept, piece) in [
        (&bytes[..cut], format!("orphans/{NAME}-torn-at-{cut}-17"), &bytes[cut..]),
        (&bytes[..cut], format!("orphans/{NAME}-damaged-at-{cut}-17"), &bytes[cut..]),
        (&bytes[..0], format!("orphans/{NAME}-damaged-17"), &bytes[..]),
    ] {
        let disk = MemDisk::new();
        put(&disk, NAME, current);
        put(&disk, &kept, piece);
        put(&disk, &format!("orphans/{NAME}-torn-at-{cut}-9"), b"of an earlier crash");
        put(&disk, RECOVERING, b"");
        disk.set_link(CURRENT, NAME).unwrap();
        let report = history.check(&disk, DamagedFileReader::open_node_data(&disk).unwrap(), &kept);
        assert_eq!((affected(&report), report.seq), (vec![(1, SalvagedVersionKind::Older)], 5));
    }
}

#[test]
fn a_node_may_end_inside_a_transaction_that_is_not_synced() {
    let history = site(100);
    let (disk, end) = (MemDisk::new(), history.bytes.len() as u64);
    put(
        &disk,
        NAME,
        &[&history.bytes[..], &history.bytes[history.commits[1].clone()][..90]].concat(),
    );
    disk.set_link(CURRENT, NAME).unwrap();
    for (synced, has_loss) in [(end, false), (end + 1, true), (end + 1000, true)] {
        synced::begin(&disk, Generation(1), synced).unwrap();
        let report =
            history.check(&disk, DamagedFileReader::open_node_data(&disk).unwrap(), "torn");
        assert_eq!(report.has_loss(), has_loss, "{report:#?}");
    }
}

#[test]
fn a_loss_is_read_as_it_is_printed() {
    let loss = |figure| Loss::parse(figure).unwrap();
    for figure in ["0", "3", "unknown", "2-or-more"] {
        assert_eq!(loss(figure).to_string(), figure);
    }
    assert!(loss("2").is_within(loss("2-or-more")) && !loss("unknown").is_within(loss("9")));
    assert!(!loss("3").is_within(loss("2-or-more")) && Loss::parse("all").is_none());
}
