//! Data files: any bytes, and valid files that were damaged or contain strange values.
//!
//! The first byte says how the file is made: from the bytes that follow, or by a recipe. A recipe lets the production
//! encoder chain whatever the script says, so that strange values have valid checksums.
//!
//! For every file: nothing panics. `Shelf::open` accepts it exactly if `format` finds it valid, and `verify` agrees.
//! Loaded objects are those that `format` has read. After a torn or damaged tail is cut off, the file opens. Adopting
//! makes a readable file valid, and does not change any other.

use packmaster_cli::tools::shelf::{SuggestedRemedy, verify_named_file};
use packmaster_core::shelf::{
    OffsetMap, OffsetMapLayout, OpenedShelf, PREAMBLE, SealInfo, Shelf, ShelfError,
    SlotValueGenerator, TornTail, TransactionKind, TxMeta, adopt, build, parse, refs,
    split_transactions,
};
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::types::{Chain, CommitId, Epoch, Generation, Oid, Seq};
use packmaster_sim::format::{self, ValidFile};
use packmaster_sim::parse::sha;

use super::machine::{disk_with, read};
use super::script::{Script, damage};

const NAME: &str = "file.durus";
const KEPT: &str = "kept";

/// First byte of an input that contains the file itself.
pub const AS_IS: u8 = 0;

pub fn run(bytes: &[u8]) {
    let mut script = Script::new(bytes);
    match script.byte() {
        AS_IS => check(script.rest()),
        _ => check(&cook(&mut script)),
    }
}

/// Checks everything that must hold for a file with any content.
pub fn check(bytes: &[u8]) {
    let judged = format::whole(bytes);
    check_open(bytes, &judged);
    check_verify(bytes, &judged);
    check_repair(bytes);
    check_adopt(bytes, &judged);
}

fn check_open(bytes: &[u8], judged: &Result<ValidFile, String>) {
    let disk = disk_with(NAME, bytes);
    match (Shelf::open(&disk, NAME), judged) {
        (Ok(OpenedShelf { shelf, torn: None }), Ok(whole)) => check_contents(&disk, &shelf, whole),
        (Ok(OpenedShelf { torn: None, shelf }), Err(why)) => {
            panic!("the file was opened up to {}, but is not valid: {why}", shelf.tip())
        }
        (Ok(OpenedShelf { torn: Some(torn), .. }), Ok(_)) => panic!("it is valid, not {torn:?}"),
        (Err(error), Ok(_)) => panic!("the file is valid, but was refused: {error}"),
        (Ok(OpenedShelf { torn: Some(_), .. }) | Err(_), Err(_)) => {}
    }
    assert_eq!(read(&disk, NAME), bytes, "opening must not write");
}

fn check_contents(disk: &MemDisk, shelf: &Shelf, whole: &ValidFile) {
    let tip = whole.links.last().expect("a valid file has a seal");
    let found = shelf.tip();
    assert_eq!((found.epoch.0, found.seq.0), (tip.epoch, tip.seq));
    assert_eq!((found.offset, found.chain.0), (tip.end as u64, tip.chain));
    assert_eq!(shelf.generation().0, whole.generation());
    for link in &whole.links {
        let tip = shelf.tip_at(Seq(link.seq)).expect("read the file").expect("the seq exists");
        assert_eq!(
            (tip.offset, tip.chain.0, tip.epoch.0),
            (link.end as u64, link.chain, link.epoch)
        );
        assert!(shelf.has_tip(&tip).expect("read the file"));
        let meta = shelf.meta_at(Seq(link.seq)).expect("read the file").expect("the seq exists");
        assert_eq!((meta.time_us, meta.commit_id.0), (link.time_us, link.commit_id));
        if link.end as u64 != found.offset {
            let next = shelf.read_range(link.end as u64, 1).expect("read a transaction");
            parse(&next).expect("parse a transaction");
        }
    }
    let map = OffsetMap::open(&shelf.file(), whole.map)
        .expect("read the file")
        .expect("the map is valid");
    let holes = shelf.holes().expect("read the file");
    assert_eq!(shelf.is_blank(), whole.objects.is_empty());
    for (oid, record) in &whole.objects {
        let loaded = shelf.load(Oid(*oid));
        if whole.map_is_right {
            let loaded = loaded.expect("read the file").expect("the object exists");
            assert_eq!(loaded, record, "oid {oid}");
            assert!(!holes.contains(&Oid(*oid)) && shelf.next_free() > Oid(*oid));
        }
        assert!(refs(record).is_ok());
    }
    for oid in [0, 1, 2, map.len(), map.len().wrapping_sub(1), u64::MAX, u64::MAX - 1] {
        let there = shelf.load(Oid(oid));
        if whole.map_is_right {
            assert_eq!(there.expect("read the file").is_some(), whole.objects.contains_key(&oid));
        }
    }
    // Cut back to its seal, the shelf has the tip that it had then.
    let seal = &whole.links[0];
    let OpenedShelf { mut shelf, .. } = Shelf::open(disk, NAME).expect("open the file again");
    shelf.cut_to(Seq(seal.seq)).expect("read the file");
    assert_eq!((shelf.tip().offset, shelf.tip().chain.0), (seal.end as u64, seal.chain));
}

fn check_verify(bytes: &[u8], judged: &Result<ValidFile, String>) {
    let disk = disk_with(NAME, bytes);
    let opened = Shelf::open(&disk, NAME);
    let said = verify_named_file(&disk, NAME);
    // Only a node may take the zeros in several transactions for a torn end.
    if let Ok(OpenedShelf { torn: Some(torn), .. }) = &opened
        && let Some(length) = bytes[torn.offset as usize..].first_chunk()
        && (1..torn.len - 8).contains(&u64::from_be_bytes(*length))
        && torn.offset % 512 <= 504
    {
        return assert!(said.is_err(), "{said:?}");
    }
    let wanted = match &opened {
        Ok(OpenedShelf { torn: None, .. }) => Ok(None),
        Ok(OpenedShelf { torn: Some(_), .. }) => Ok(Some("adopt --cut-torn")),
        Err(ShelfError::ForeignTail { .. }) => Ok(Some("adopt")),
        // A torn plain file must be cut first, so any advice is accepted.
        Err(ShelfError::Plain { .. }) => Ok(Some("")),
        Err(error) => Err(error.to_string()),
    };
    match (said, wanted) {
        (Ok(said), Ok(None)) => assert!(said.next.is_none(), "{said:?}"),
        // A file can need both.
        (Ok(said), Ok(Some(next))) => {
            let verb = match said.next.expect("there is advice for a file that does not open") {
                SuggestedRemedy::Import => "",
                SuggestedRemedy::Mend(verb) => verb,
            };
            assert!(verb.starts_with(next), "{said:?}: {next}");
            assert!(judged.is_err());
        }
        (Err(said), Err(error)) => assert_eq!(said.to_string(), error),
        (said, wanted) => panic!("verify says {said:?}, but open says {wanted:?}"),
    }
}

/// Cuts off what is torn or damaged, as the start of a node does. The rest must open.
fn check_repair(bytes: &[u8]) {
    let disk = disk_with(NAME, bytes);
    let Ok((OpenedShelf { shelf, torn }, damage)) = Shelf::open_proved(&disk, NAME) else { return };
    let tip = shelf.tip();
    assert!(damage.is_none() || torn.is_some() || tip.offset == bytes.len() as u64, "{damage:?}");
    let Some(torn) = torn else { return };
    check_tear(bytes, &torn);
    Shelf::cut_torn(&disk, NAME, &torn, KEPT).expect("cut off the tail");
    let at = torn.offset as usize;
    assert_eq!(read(&disk, NAME), bytes[..at]);
    assert_eq!(read(&disk, KEPT), bytes[at..]);
    let OpenedShelf { shelf, torn } = Shelf::open(&disk, NAME).expect("open the rest of the file");
    assert_eq!((shelf.tip(), torn), (tip, None));
    format::whole(&bytes[..at]).expect("the rest of the file is valid");
}

fn check_tear(bytes: &[u8], torn: &TornTail) {
    assert_eq!(torn.offset + torn.len, bytes.len() as u64);
    assert!(torn.len > 0);
}

fn check_adopt(bytes: &[u8], judged: &Result<ValidFile, String>) {
    let disk = disk_with(NAME, bytes);
    let adopted = adopt(&disk, NAME);
    let after = read(&disk, NAME);
    match adopted {
        Ok(adopted) => {
            assert!(judged.is_err(), "the file was valid already");
            assert_eq!(after[..bytes.len()], *bytes);
            let whole = format::whole(&after).expect("an adopted file is valid");
            assert!(whole.map_is_right, "stock Durus would not find the objects of the base");
            assert_eq!(adopted.tip.chain.0, whole.links[0].chain);
            check_open(&after, &Ok(whole));
        }
        Err(error) => {
            let chained = matches!(error, ShelfError::AlreadyChained { .. });
            assert_eq!(chained, judged.is_ok(), "{error}");
            assert_eq!(after, bytes, "a file that is not adopted must not be changed");
        }
    }
}

// ---- recipes ----

/// Makes a file as the script says.
fn cook(script: &mut Script<'_>) -> Vec<u8> {
    let mut file = base(script);
    let mut tip = State::default();
    for _ in 0..script.below(12) {
        match script.below(8) {
            0 => file.extend(plain(script)),
            1 => tip.adopt(&mut file),
            2..=5 => tip.chain(script, &mut file, false),
            6 => tip.chain(script, &mut file, true),
            _ => file.extend(script.piece()),
        }
    }
    damage(&mut file, script.piece());
    file
}

fn object(script: &mut Script<'_>) -> (u64, Vec<u8>) {
    let oid = script.number();
    let data = match script.below(8) {
        0 => PREAMBLE.to_vec(),
        _ => script.piece().to_vec(),
    };
    let mut record = oid.to_be_bytes().to_vec();
    record.extend((data.len() as u32).to_be_bytes());
    record.extend(data);
    for _ in 0..script.below(4) {
        record.extend(script.number().to_be_bytes());
    }
    (oid, record)
}

fn push(out: &mut Vec<u8>, oid: u64, record: &[u8]) {
    out.extend((8 + record.len() as u64).to_be_bytes());
    out.extend(oid.to_be_bytes());
    out.extend(record);
}

/// The base and its offset map. The map is right if these oids allow it, and otherwise has no slots.
fn base(script: &mut Script<'_>) -> Vec<u8> {
    let mut records = Vec::new();
    let mut offsets = std::collections::BTreeMap::new();
    for _ in 0..script.below(6) {
        let (oid, record) = object(script);
        offsets.insert(Oid(oid), 16 + records.len() as u64);
        push(&mut records, oid, &record);
    }
    let mut file = b"SHELF-1\n".to_vec();
    file.extend((records.len() as u64).to_be_bytes());
    file.extend(records);
    let start = file.len() as u64;
    let greatest = offsets.last_key_value().map(|(oid, _)| *oid).filter(|oid| oid.0 < 5000);
    let shape = OffsetMapLayout::new(start, greatest).expect("the map is small");
    file.extend(shape.head());
    let mut stitch = SlotValueGenerator::new(shape);
    (0..shape.slots)
        .for_each(|slot| stitch.push(slot, offsets.get(&Oid(slot)).copied(), &mut file));
    file
}

fn plain(script: &mut Script<'_>) -> Vec<u8> {
    let mut records = Vec::new();
    for _ in 0..script.below(3) {
        let (oid, record) = object(script);
        push(&mut records, oid, &record);
    }
    let mut bytes = (records.len() as u64).to_be_bytes().to_vec();
    bytes.extend(records);
    bytes
}

#[derive(Default)]
struct State {
    generation: u64,
    epoch: u64,
    seq: u64,
    time_us: u64,
    chain: Chain,
}

impl State {
    /// Adopts the file with the production code, if that accepts it.
    fn adopt(&mut self, file: &mut Vec<u8>) {
        let disk = disk_with(NAME, file);
        if let Ok(adopted) = adopt(&disk, NAME) {
            *file = read(&disk, NAME);
            self.generation = adopted.generation.0;
            (self.epoch, self.seq) = (adopted.tip.epoch.0, adopted.tip.seq.0);
            self.chain = adopted.tip.chain;
        }
    }

    /// Appends a transaction with a valid chain. If `odd`, the script chooses all numbers.
    fn chain(&mut self, script: &mut Script<'_>, file: &mut Vec<u8>, odd: bool) {
        if odd {
            self.generation = script.number();
            self.epoch = script.number();
            self.seq = script.number();
            self.time_us = script.number();
        } else {
            self.seq = self.seq.wrapping_add(1);
            self.time_us = self.time_us.saturating_add(5);
        }
        let kind = match script.below(6) {
            0 if odd => TransactionKind::Seal(SealInfo {
                generation: Generation(self.generation),
                cut: Seq(self.seq),
                previous_chain: self.chain,
            }),
            0 | 1 => {
                self.epoch = self.epoch.saturating_add(u64::from(!odd));
                TransactionKind::EpochStart
            }
            _ => TransactionKind::Commit,
        };
        let mut records = Vec::new();
        if kind == TransactionKind::Commit {
            for _ in 0..script.below(4) {
                let (oid, record) = object(script);
                if packmaster_core::shelf::check_record(Oid(oid), &record).is_ok() {
                    records.push((Oid(oid), record.into()));
                }
            }
        }
        let meta = TxMeta {
            kind,
            epoch: Epoch(self.epoch),
            seq: Seq(self.seq),
            time_us: self.time_us,
            commit_id: CommitId([self.seq as u8; 16]),
        };
        let before = match kind {
            TransactionKind::Seal(_) => Chain(sha(&[file])),
            _ => self.chain,
        };
        let built = build(&before, &meta, &records);
        assert_eq!(split_transactions(&built.bytes).count(), 1);
        self.chain = built.chain;
        file.extend(&built.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_separate_reader_refuses_any_flipped_bit() {
        let good = crate::fuzzing::seeds::sample_file();
        let found = format::whole(&good).unwrap();
        let kinds: Vec<_> = found.links[1..].iter().map(|link| link.kind).collect();
        assert_eq!(kinds, [format::Kind::EpochStart, format::Kind::Commit, format::Kind::Commit]);
        assert!(found.map_is_right && found.generation() == 1);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            assert!(format::whole(&bad).is_err(), "a bit flipped at {at} passed");
        }
    }
}
