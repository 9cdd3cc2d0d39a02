//! A reader of data files that was written from `src/core/shelf/FORMAT.md` alone. It decides whether a file is valid,
//! and what it contains.
//!
//! It checks every rule of the format, and must agree with the production code on every possible file. `chaincheck`
//! adds the rules of the replication protocol.

use std::collections::BTreeMap;

use crate::parse::{Hash, sha};

pub(crate) const PREAMBLE: &[u8; 40] =
    b"\x80\x02cdurus.persistent\nPersistent\nq\x00.\x80\x02}q\x00.";
const RESERVED: u64 = u64::MAX;
const SEAL: u8 = 1;
const COMMIT: u8 = 2;
const EPOCH_START: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Seal { generation: u64, cut: u64, previous_chain: Hash },
    Commit,
    EpochStart,
}

/// A transaction with a chain record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParsedChainedTransaction {
    /// Offsets of its length field and of its end, in bytes.
    pub start: usize,
    pub end: usize,
    pub kind: Kind,
    pub epoch: u64,
    pub seq: u64,
    pub time_us: u64,
    pub commit_id: [u8; 16],
    pub chain: Hash,
    /// Hash of everything between the length and the chain. A transaction has the same one in every generation.
    pub data_hash: Hash,
    /// The objects that it stores, in order.
    pub oids: Vec<u64>,
    /// Their records. Each begins with the oid again.
    pub records: Vec<Vec<u8>>,
}

/// The content of a valid file.
#[derive(Clone, Default, Debug)]
pub struct ValidFile {
    /// Offset of the offset map.
    pub map: u64,
    /// Whether the map has the right place of every object in the base, and has no other objects.
    pub map_is_right: bool,
    /// The newest record of each object.
    pub objects: BTreeMap<u64, Vec<u8>>,
    /// The last seal, and what follows it.
    pub links: Vec<ParsedChainedTransaction>,
    /// The chained transactions before that seal.
    pub earlier: Vec<ParsedChainedTransaction>,
    /// Offset of the last transaction after a seal that has no chain, as stock Durus appends them.
    pub unchained: Option<usize>,
}

impl ValidFile {
    pub fn seal(&self) -> &ParsedChainedTransaction {
        &self.links[0]
    }

    pub fn tip(&self) -> &ParsedChainedTransaction {
        self.links.last().expect("a valid file has a seal")
    }

    pub fn generation(&self) -> u64 {
        match self.seal().kind {
            Kind::Seal { generation, .. } => generation,
            _ => unreachable!("the first link is the seal"),
        }
    }

    /// Number of transactions that clients have committed since the seal.
    pub fn commits(&self) -> usize {
        self.links.iter().filter(|link| link.kind == Kind::Commit).count()
    }
}

type CheckResult<T> = Result<T, String>;

/// Reads fields from a slice, each of which may be missing.
struct Fields<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    fn take(&mut self, len: u64, what: &str) -> CheckResult<&'a [u8]> {
        let len = usize::try_from(len).map_err(|_| format!("{what}: {len} bytes"))?;
        let rest = &self.bytes[self.at..];
        let taken = rest.get(..len).ok_or(format!("{what} at {}: {len} bytes", self.at))?;
        self.at += len;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, what: &str) -> CheckResult<[u8; N]> {
        Ok(self.take(N as u64, what)?.try_into().expect("N bytes"))
    }

    fn number(&mut self, what: &str) -> CheckResult<u64> {
        Ok(u64::from_be_bytes(self.array(what)?))
    }

    fn is_over(&self) -> bool {
        self.at == self.bytes.len()
    }
}

fn must(holds: bool, why: &str) -> CheckResult<()> {
    if holds { Ok(()) } else { Err(why.to_string()) }
}

/// Reads a file that must be valid and chained up to its last byte. The error is the first problem found.
pub fn whole(bytes: &[u8]) -> CheckResult<ValidFile> {
    let mut file = Fields { bytes, at: 0 };
    must(file.take(8, "prefix")? == b"SHELF-1\n", "wrong prefix")?;
    let len = file.number("length of the base")?;
    let base_at = file.at as u64;
    let base = file.take(len, "base")?;
    let mut whole = ValidFile { map: file.at as u64, ..ValidFile::default() };
    let mut offsets = BTreeMap::new();
    for (at, oid, record) in records(base)? {
        check_object(oid, record)?;
        offsets.insert(oid, base_at + at);
        whole.objects.insert(oid, record.to_vec());
    }
    whole.map_is_right = offset_map(&mut file, whole.map, &offsets)?;
    while !file.is_over() {
        let start = file.at;
        let len = file.number("length of a transaction")?;
        let body = file.take(len, "transaction")?;
        transaction(&mut whole, bytes, start, body)
            .map_err(|why| format!("the transaction at {start}: {why}"))?;
    }
    let last = whole.links.last().ok_or("no seal")?;
    must(last.end == bytes.len(), "stock Durus has appended a transaction")?;
    Ok(whole)
}

fn offset_map(
    file: &mut Fields<'_>,
    start: u64,
    offsets: &BTreeMap<u64, u64>,
) -> CheckResult<bool> {
    let (len, width, slots) = (file.number("map")?, file.number("width")?, file.number("slots")?);
    must((1..=8).contains(&width), "wrong width of the map")?;
    let bytes = width.checked_mul(slots).ok_or("the size of the map overflows")?;
    must(bytes.checked_add(16) == Some(len), "wrong length of the map")?;
    let values = file.take(bytes, "slots of the map")?;
    let mut right = offsets.last_key_value().is_none_or(|(last, _)| *last < slots);
    for (slot, value) in (0..).zip(values.chunks_exact(width as usize)) {
        let value = value.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
        right &= match offsets.get(&slot) {
            Some(offset) => *offset == value,
            None => value >= start,
        };
    }
    Ok(right)
}

/// The records of a body: the offset of each length field, the oid, and the record as clients store it. They must fill
/// the body exactly.
fn records(body: &[u8]) -> CheckResult<Vec<(u64, u64, &[u8])>> {
    let mut fields = Fields { bytes: body, at: 0 };
    let mut found = Vec::new();
    while !fields.is_over() {
        let at = fields.at as u64;
        let len = fields.number("length of a record")?;
        let oid = fields.number("oid of a record")?;
        let rest = len.checked_sub(8).ok_or("a record too short for its oid")?;
        found.push((at, oid, fields.take(rest, "record")?));
    }
    Ok(found)
}

/// Whether a file may contain this record under `oid`.
pub fn check_object(oid: u64, record: &[u8]) -> CheckResult<()> {
    let mut fields = Fields { bytes: record, at: 0 };
    must(oid != RESERVED, "the reserved oid")?;
    must(fields.number("inner oid")? == oid, "another inner oid")?;
    let len = u32::from_be_bytes(fields.array("length of data")?);
    fields.take(len.into(), "data")?;
    let rest = &record[fields.at..];
    must(rest.len().is_multiple_of(8), "an incomplete reference")?;
    let reserved = rest.as_chunks().0.contains(&[0xff; 8]);
    must(!reserved, "a reference to the reserved oid")
}

fn transaction(whole: &mut ValidFile, bytes: &[u8], start: usize, body: &[u8]) -> CheckResult<()> {
    let mut objects = records(body)?;
    let chained = objects.pop_if(|(_, oid, _)| *oid == RESERVED);
    for (_, oid, record) in &objects {
        check_object(*oid, record)?;
        must(
            chained.is_some() || !record[12..].starts_with(PREAMBLE),
            "an object with the preamble of a chain record",
        )?;
        whole.objects.insert(*oid, record.to_vec());
    }
    let Some((_, _, record)) = chained else {
        // Transactions without a chain are valid if a later seal covers them.
        whole.unchained = whole.links.last().map(|_| start);
        return Ok(());
    };
    let mut link = chain_record(record)?;
    (link.start, link.end) = (start, start + 8 + body.len());
    (link.oids, link.records) =
        objects.iter().map(|(_, oid, record)| (*oid, record.to_vec())).unzip();
    let data = &body[..body.len() - 20];
    link.data_hash = sha(&[data]);
    let before = match (link.kind, whole.links.last()) {
        (Kind::Seal { .. }, _) => sha(&[&bytes[..start]]),
        (_, Some(last)) if last.end == start => last.chain,
        _ => return Err("a chained transaction that follows none".into()),
    };
    must(sha(&[&before, data]) == link.chain, "the chain does not match")?;
    must(
        link.kind == Kind::Commit || link.oids.is_empty(),
        "objects in a transaction that is not a commit",
    )?;
    if !whole.links.is_empty() {
        follows(whole, &link)?;
    }
    if let Kind::Seal { .. } = link.kind {
        whole.earlier.append(&mut whole.links);
    }
    whole.links.push(link);
    Ok(())
}

fn follows(whole: &ValidFile, link: &ParsedChainedTransaction) -> CheckResult<()> {
    let last = whole.tip();
    if let Kind::Seal { generation, previous_chain, .. } = link.kind {
        let next = whole.generation().saturating_add(1) == generation;
        must(next && previous_chain == last.chain, "a seal of another generation")?;
        let same = (link.seq, link.epoch, link.time_us) == (last.seq, last.epoch, last.time_us);
        return must(same, "a seal that does not continue the last transaction");
    }
    must(last.seq.checked_add(1) == Some(link.seq), "a gap in the seqs")?;
    must(link.epoch >= last.epoch && link.time_us >= last.time_us, "epoch or time goes back")
}

/// Parses a chain record. Fills in only the fields of the `ParsedChainedTransaction` that the record contains.
fn chain_record(record: &[u8]) -> CheckResult<ParsedChainedTransaction> {
    let mut fields = Fields { bytes: record, at: 0 };
    must(fields.number("inner oid")? == RESERVED, "another oid in a chain record")?;
    let len = u32::from_be_bytes(fields.array("length of data")?);
    must(len as usize == record.len() - 12, "a chain record with references")?;
    must(fields.array("preamble")? == *PREAMBLE, "another preamble")?;
    must(fields.array("version")? == [0, 1], "another version")?;
    let [kind] = fields.array("kind")?;
    let (epoch, seq) = (fields.number("epoch")?, fields.number("seq")?);
    let (time_us, commit_id) = (fields.number("time")?, fields.array("commit id")?);
    let kind = match kind {
        SEAL => {
            let (generation, cut) = (fields.number("generation")?, fields.number("cut")?);
            must(cut == seq, "a seal whose seq is not its cut")?;
            Kind::Seal { generation, cut, previous_chain: fields.array("previous chain")? }
        }
        COMMIT => Kind::Commit,
        EPOCH_START => Kind::EpochStart,
        _ => return Err("another kind".into()),
    };
    let chain = fields.array("chain")?;
    must(fields.is_over(), "extra bytes in a chain record")?;
    Ok(ParsedChainedTransaction {
        start: 0,
        end: 0,
        kind,
        epoch,
        seq,
        time_us,
        commit_id,
        chain,
        data_hash: [0; 20],
        oids: Vec::new(),
        records: Vec::new(),
    })
}
