//! Writes large files like those of a busy stock server, in seconds and always with the same content.
//!
//! Each is a plain SHELF-1 file: an empty base, then transactions. The root reaches about half of the objects, through
//! a tree with sixteen children per object. Nearby objects are in random order in the file. The writer has its own code
//! for the format and uses none of packmaster's.

mod shape;

use std::io::{self, BufWriter, Write};
use std::path::Path;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};
pub use shape::Shape;

/// Objects in each transaction.
const TRANSACTION: u64 = 500;
/// The order of the objects in the file is random within groups of this size.
const NEIGHBOURS: u64 = 4096;
const CHILDREN: usize = 16;

/// The two pickles of an empty `durus.persistent_dict.PersistentDict`: its class, and its state.
const DICT: &[u8] =
    b"\x80\x02cdurus.persistent_dict\nPersistentDict\nq\x00.\x80\x02}q\x01X\x04\x00\x00\x00dataq\x02}q\x03s.";
/// The two pickles of a `durus.persistent.Persistent`, up to the length of the one text in its state. `END` follows the
/// text.
const OBJECT: &[u8] =
    b"\x80\x02cdurus.persistent\nPersistent\nq\x00.\x80\x02}q\x01X\x04\x00\x00\x00textq\x02X";
const END: &[u8] = b"q\x03s.";

/// Describes the written file.
#[derive(Debug)]
pub struct BigFile {
    pub objects: u64,
    /// Oids of the objects that the root reaches, in ascending order.
    pub live: Vec<u64>,
    pub bytes: u64,
}

/// The objects that the root reaches in a file of `objects` objects, in ascending order.
pub fn live(objects: u64) -> Vec<u64> {
    draw_live(objects, &mut ChaCha8Rng::seed_from_u64(objects))
}

fn draw_live(objects: u64, rng: &mut ChaCha8Rng) -> Vec<u64> {
    (0..objects).filter(|oid| *oid == 0 || rng.next_u32().is_multiple_of(2)).collect()
}

/// Writes a file of `objects` objects with about `size` bytes of text each.
pub fn write(path: &Path, objects: u64, size: usize) -> io::Result<BigFile> {
    let mut rng = ChaCha8Rng::seed_from_u64(objects);
    let live = draw_live(objects, &mut rng);
    let mut children = vec![Vec::new(); objects as usize];
    for (place, oid) in live.iter().enumerate() {
        let first = (place * CHILDREN + 1).min(live.len());
        children[*oid as usize] = live[first..live.len().min(first + CHILDREN)].to_vec();
    }
    let mut out = BufWriter::with_capacity(1 << 20, std::fs::File::create(path)?);
    let mut bytes = 0;
    let mut put = |data: &[u8]| {
        bytes += data.len() as u64;
        out.write_all(data)
    };
    // An empty base. Its offset map has no slots, and says that a slot takes one byte.
    put(b"SHELF-1\n")?;
    for number in [0_u64, 16, 1, 0] {
        put(&number.to_be_bytes())?;
    }
    let mut transaction = Vec::new();
    let mut count = 0;
    for from in (0..objects).step_by(NEIGHBOURS as usize) {
        let mut near: Vec<u64> = (from..objects.min(from + NEIGHBOURS)).collect();
        for last in (1..near.len()).rev() {
            near.swap(last, rng.next_u64() as usize % (last + 1));
        }
        for oid in near {
            let text = size / 2 + rng.next_u64() as usize % size.max(1);
            record(oid, text, &children[oid as usize], &mut rng, &mut transaction);
            count += 1;
            if count == TRANSACTION {
                put(&(transaction.len() as u64).to_be_bytes())?;
                put(&transaction)?;
                transaction.clear();
                count = 0;
            }
        }
    }
    put(&(transaction.len() as u64).to_be_bytes())?;
    put(&transaction)?;
    out.flush()?;
    out.get_ref().sync_all()?;
    Ok(BigFile { objects, live, bytes })
}

fn record(oid: u64, text: usize, refs: &[u64], rng: &mut ChaCha8Rng, out: &mut Vec<u8>) {
    let mut data = Vec::with_capacity(text + 100);
    if oid == 0 {
        data.extend_from_slice(DICT);
    } else {
        data.extend_from_slice(OBJECT);
        data.extend_from_slice(&(text as u32).to_le_bytes());
        data.extend((0..text).map(|_| b'a' + (rng.next_u32() % 26) as u8));
        data.extend_from_slice(END);
    }
    let length = 8 + 8 + 4 + data.len() + 8 * refs.len();
    out.extend_from_slice(&(length as u64).to_be_bytes());
    out.extend_from_slice(&oid.to_be_bytes());
    out.extend_from_slice(&oid.to_be_bytes());
    out.extend_from_slice(&(data.len() as u32).to_be_bytes());
    out.extend_from_slice(&data);
    for to in refs {
        out.extend_from_slice(&to.to_be_bytes());
    }
}
