//! Folders with millions of valid pieces, which are computed when they are listed or read.
//!
//! An old folder has the file that a real writer has stored, cut anew: each of the first bytes is a piece, and one
//! stored piece has the rest. So the number of objects is that of years, although the file is small. The short pieces
//! lie in the base, where a header has no state. Everything here follows from the archive's FORMAT.md.

use std::collections::BTreeSet;
use std::ops::Range;

use packmaster_core::types::Chain;
use serde_json::{Value, json};
use sha1::block_api::compress;
use sha1::{Digest, Sha1};

use super::bucket::{Bucket, folder_of};
use super::listing::Entry;

const MAGIC_LINE: &str = "packmaster archive 2\n";
const HASH_BYTES: usize = 20;
/// The parent of every such piece is kept, and the others are computed from it.
const CHECKPOINT_PIECES: usize = 32;

pub(super) struct OldFolder {
    /// The key of the folder, with its last slash.
    key: String,
    /// The payloads of the computed pieces, one byte each.
    bytes: Vec<u8>,
    checkpoints: Vec<Chain>,
    header: Value,
    /// All computed pieces have this size.
    object_bytes: usize,
    /// The offsets of the pieces that were removed or replaced.
    removed: BTreeSet<usize>,
}

impl Bucket {
    /// Stores the file of a folder in this many pieces. Its base must have at least as many bytes, and it must not be
    /// encrypted.
    pub fn make_old(&mut self, folder: &str, pieces: usize) {
        let (mut file, mut header) = (Vec::new(), Value::Null);
        let is_piece = |key: &&String| folder_of(key) == folder && piece_range(key).is_some();
        for key in Vec::from_iter(self.objects.keys().filter(is_piece).cloned()) {
            let payload;
            (header, payload) = decode_object(&self.get(&key).expect("a listed piece"));
            file.truncate(piece_range(&key).expect("a piece").start);
            file.extend(payload);
            self.remove(&key);
        }
        let head_key = format!("{folder}head");
        let mut head = self.get(&head_key).map_or(header.clone(), |head| decode_object(&head).0);
        let rest = file.split_off(pieces - 1);
        let (old, parent) = OldFolder::new(folder, file, header.clone());
        let hash = Chain(Sha1::digest([&parent.0, &rest[..]].concat()).into());
        let name = format!("{:015}-{:015}-{parent}-{hash}", pieces - 1, pieces - 1 + rest.len());
        let last_key = format!("{folder}{name}");
        head["piece"] = name.into();
        self.put(&last_key, encode_object(&last_key, header, &rest));
        self.put(&head_key, encode_object(&head_key, head, &[]));
        self.old_folders.insert(folder.to_owned(), old);
    }
}

impl OldFolder {
    /// Also returns the hash of the last piece.
    fn new(key: &str, bytes: Vec<u8>, mut header: Value) -> (OldFolder, Chain) {
        for field in ["state", "first", "current_us"] {
            header[field] = Value::Null;
        }
        let (mut checkpoints, mut hash) = (Vec::new(), Chain::ZERO);
        for chunk in bytes.chunks(CHECKPOINT_PIECES) {
            checkpoints.push(hash);
            hash = chunk.iter().fold(hash, hash_of_byte);
        }
        let sample = format!("{key}{0:015}-{0:015}-{hash}-{hash}", 0);
        let object_bytes = encode_object(&sample, header.clone(), &[0]).len();
        let (key, removed) = (key.to_owned(), BTreeSet::new());
        (OldFolder { key, bytes, checkpoints, header, object_bytes, removed }, hash)
    }

    /// The offsets and keys of the pieces from this offset on, with those that were removed.
    fn keys_from(&self, first: usize) -> impl Iterator<Item = (usize, String)> {
        let checkpoint = first / CHECKPOINT_PIECES;
        let skipped = self.bytes.get(checkpoint * CHECKPOINT_PIECES..first).unwrap_or_default();
        let parent = self.checkpoints.get(checkpoint).copied().unwrap_or(Chain::ZERO);
        let mut hash = skipped.iter().fold(parent, hash_of_byte);
        let mut digits = hash.to_string();
        (first..self.bytes.len()).map(move |from| {
            hash = hash_of_byte(hash, &self.bytes[from]);
            let parent = std::mem::replace(&mut digits, hash.to_string());
            (from, format!("{}{from:015}-{:015}-{parent}-{digits}", self.key, from + 1))
        })
    }

    /// The pieces whose keys are at least `first`.
    pub fn entries_from(&self, first: &str) -> impl Iterator<Item = Entry> + use<'_> {
        let is_before = |from| self.keys_from(from).next().is_some_and(|(_, key)| *key < *first);
        let (mut low, mut high) = (0, self.bytes.len());
        if !first.starts_with(&self.key) {
            (low, high) = if *first < *self.key { (low, low) } else { (high, high) };
        }
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_before(middle) { (middle + 1, high) } else { (low, middle) };
        }
        let kept = self.keys_from(low).filter(|(from, _)| !self.removed.contains(from));
        kept.map(|(_, key)| Entry { key, size: Some(self.object_bytes), is_computed: true })
    }

    fn offset_of(&self, key: &str) -> Option<usize> {
        let (from, own) = self.keys_from(piece_range(key)?.start).next()?;
        (own == key && !self.removed.contains(&from)).then_some(from)
    }

    pub fn object(&self, key: &str) -> Option<Vec<u8>> {
        Some(encode_object(key, self.header.clone(), &[self.bytes[self.offset_of(key)?]]))
    }

    pub fn remove(&mut self, key: &str) {
        let from = self.offset_of(key);
        self.removed.extend(from);
    }
}

/// SHA-1 of the parent and one byte. The generic hasher is compiled without optimization here, and is much slower.
fn hash_of_byte(parent: Chain, byte: &u8) -> Chain {
    let mut block = [0; 64];
    block[..HASH_BYTES].copy_from_slice(&parent.0);
    block[HASH_BYTES] = *byte;
    // The padding, and the length in bits.
    block[HASH_BYTES + 1] = 0x80;
    block[63] = (HASH_BYTES as u8 + 1) * 8;
    let mut state = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476, 0xc3d2_e1f0];
    compress(&mut state, &[block]);
    let [a, b, c, d, e] = state;
    let words =
        [a.to_be_bytes(), b.to_be_bytes(), c.to_be_bytes(), d.to_be_bytes(), e.to_be_bytes()];
    Chain(words.as_flattened().try_into().expect("20 bytes"))
}

/// The bytes of the file that the piece with this key has. None if the key is not that of a piece.
pub fn piece_range(key: &str) -> Option<Range<usize>> {
    let mut parts = key.rsplit('/').next()?.split('-');
    Some(parts.next()?.parse().ok()?..parts.next()?.parse().ok()?)
}

/// An object of an archive, without compression. The header gets its name from the last two parts of the key.
pub fn encode_object(key: &str, mut header: Value, payload: &[u8]) -> Vec<u8> {
    let name = &key[key.rmatch_indices('/').nth(1).map_or(0, |(at, _)| at + 1)..];
    (header["name"], header["encoding"]) = (json!(name), json!("identity"));
    let body = [format!("{MAGIC_LINE}{header}\n").as_bytes(), payload].concat();
    [&body[..], &Sha1::digest(&body)].concat()
}

/// The header and the decoded payload.
fn decode_object(object: &[u8]) -> (Value, Vec<u8>) {
    let body = &object[MAGIC_LINE.len()..object.len() - HASH_BYTES];
    let end = body.iter().position(|byte| *byte == b'\n').expect("a header");
    let header: Value = serde_json::from_slice(&body[..end]).expect("JSON");
    let payload = match header["encoding"].as_str() {
        Some("identity") => body[end + 1..].to_vec(),
        Some("zstd") => zstd::decode_all(&body[end + 1..]).expect("a frame of Zstandard"),
        other => panic!("cannot decode {other:?}"),
    };
    (header, payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_folder_has_the_same_file_in_chained_pieces() {
        let (mut bucket, file) = (Bucket::default(), Vec::from_iter(0..200));
        let key = format!("a/f/{:015}-{:015}-0-0", 0, file.len());
        bucket.put(&key, encode_object(&key, json!({}), &file));
        bucket.make_old("a/f/", 100);
        let keys = bucket.keys();
        assert_eq!(keys.len(), 101);
        let (mut read, mut parent) = (Vec::new(), Chain::ZERO);
        for key in &keys[..100] {
            let payload = decode_object(&bucket.get(key).unwrap()).1;
            let hash = Chain(Sha1::digest([&parent.0, &payload[..]].concat()).into());
            assert!(key.ends_with(&format!("-{parent}-{hash}")), "{key}");
            assert_eq!(bucket.entries_from(key).next().unwrap().key, *key);
            read.extend(payload);
            parent = hash;
        }
        assert_eq!(read, file);
        bucket.remove(&keys[40]);
        assert_eq!(bucket.get(&keys[40]), None);
        assert_eq!(bucket.entries_from(&keys[40]).next().unwrap().key, keys[41]);
    }
}
