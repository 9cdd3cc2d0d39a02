//! The names of an archive's folders and objects (FORMAT.md).

use std::fmt;

use packmaster_core::types::Chain;
use sha1::{Digest, Sha1};

/// The version that this program writes, and the newest that it reads.
pub const VERSION: u32 = 2;
/// The name of the object that says how far a folder's file reaches.
pub const HEAD_OBJECT: &str = "head";
/// The name of the object that names the next folder.
pub const NEXT: &str = "next";

/// How the names of folders begin: those of version 2 and later, and those of version 1, which begin with the year.
pub const FOLDER_PREFIX: &str = "v";
pub const VERSION_1_FOLDER_PREFIX: &str = "20";
/// How the name of a piece begins, in a file of less than 100 TB.
pub const PIECE_PREFIX: &str = "0";
const OFFSET_DIGITS: usize = 15;

/// The name of a folder, which holds one file of the database. Names sort from the oldest folder to the newest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FolderName {
    /// The number of the timeline. Each rollback begins a new timeline.
    pub timeline: u32,
    /// Counts the folders of the archive; 0 in version 1, whose names begin with the time.
    pub number: u32,
    text: String,
    pub base: BaseIdentity,
    /// Identifies the database, in 16 hexadecimal digits; None in version 1.
    pub database_id: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BaseIdentity {
    /// The generation in the seal; None if no seal follows the base directly.
    pub generation: Option<u64>,
    /// The first 16 hexadecimal digits of its hash.
    pub hash: String,
}

fn parse_short_hash(text: &str) -> Option<String> {
    (text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit())).then(|| text.into())
}

impl BaseIdentity {
    fn parse(generation: &str, hash: &str) -> Option<BaseIdentity> {
        let generation = match generation {
            "plain" => None,
            number => Some(number.strip_prefix('g')?.parse().ok()?),
        };
        Some(BaseIdentity { generation, hash: parse_short_hash(hash)? })
    }
}

impl FolderName {
    pub fn new(timeline: u32, number: u32, base: BaseIdentity, database: String) -> FolderName {
        let generation =
            base.generation.map_or("plain".to_owned(), |number| format!("g{number:08}"));
        let text =
            format!("v{VERSION}-t{timeline:04}-n{number:06}-{generation}-{}-{database}", base.hash);
        FolderName { timeline, number, text, base, database_id: Some(database) }
    }

    /// Parses a folder's name. None for unrelated folders, and for those of later versions.
    pub fn parse(text: &str) -> Option<FolderName> {
        match text.split('-').collect::<Vec<_>>()[..] {
            [stamp, generation, hash] if stamp.len() == 16 && stamp.ends_with('Z') => {
                let base = BaseIdentity::parse(generation, hash)?;
                let text = text.to_owned();
                Some(FolderName { timeline: 1, number: 0, text, base, database_id: None })
            }
            [_, timeline, number, generation, hash, database] => {
                let name = FolderName::new(
                    timeline.strip_prefix('t')?.parse().ok()?,
                    number.strip_prefix('n')?.parse().ok()?,
                    BaseIdentity::parse(generation, hash)?,
                    parse_short_hash(database)?,
                );
                (name.text == text).then_some(name)
            }
            _ => None,
        }
    }

    /// The version of a folder that only a later program can read.
    pub(crate) fn parse_unsupported_version(text: &str) -> Option<u32> {
        let (version, rest) = text.strip_prefix('v')?.split_once("-t")?;
        let is_folder = rest.starts_with(|digit: char| digit.is_ascii_digit());
        version.parse().ok().filter(|version| is_folder && *version > VERSION)
    }

    /// Whether this is a folder name of any version of packmaster.
    pub(crate) fn is_archive_folder(text: &str) -> bool {
        FolderName::parse(text).is_some() || FolderName::parse_unsupported_version(text).is_some()
    }

    /// A text that sorts just before the names of all folders with this timeline and number.
    pub(crate) fn position(&self) -> String {
        format!("v{VERSION}-t{:04}-n{:06}", self.timeline, self.number)
    }

    /// Whether two writers have begun this folder and `other` without knowing of each other.
    pub(crate) fn is_rival_of(&self, other: &FolderName) -> bool {
        let place = |name: &FolderName| (name.number, name.base.generation);
        self != other
            && self.timeline == other.timeline
            && !self.is_version_1()
            && (place(self) == place(other) || self.database_id != other.database_id)
    }

    pub(crate) fn is_version_1(&self) -> bool {
        self.database_id.is_none()
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for FolderName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// An object with the bytes `from..to` of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Piece {
    pub from: u64,
    pub to: u64,
    /// The hash of the piece before it, or zeros for the first. None in version 1.
    pub previous_hash: Option<Chain>,
    /// SHA-1 of the parent's hash and the bytes.
    pub hash: Chain,
}

/// The place at which one piece ends and its children begin. The default is the beginning of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Joint {
    pub offset: u64,
    pub hash: Chain,
}

impl Piece {
    /// The piece with these bytes that follows `before`.
    pub(crate) fn new_after(before: Option<&Piece>, bytes: &[u8]) -> Piece {
        let (from, parent) = before.map_or((0, Chain::ZERO), |before| (before.to, before.hash));
        let to = from + bytes.len() as u64;
        Piece { from, to, previous_hash: Some(parent), hash: piece_hash(Some(parent), bytes) }
    }

    /// Parses a piece's name. None for the names of other objects.
    pub fn parse(name: &str) -> Option<Piece> {
        let (from, to, parent, hash) = match name.split('-').collect::<Vec<_>>()[..] {
            [from, to, hash] => (from, to, None, hash),
            [from, to, parent, hash] => (from, to, Some(Chain::from_hex(parent)?), hash),
            _ => return None,
        };
        let offset = |text: &str| text.parse().ok().filter(|_| text.len() == OFFSET_DIGITS);
        let (from, to) = (offset(from)?, offset(to)?);
        let piece = Piece { from, to, previous_hash: parent, hash: Chain::from_hex(hash)? };
        (from < to && piece.len() <= PIECE_BYTES_MAX).then_some(piece)
    }

    /// A text that sorts just before the names of all pieces that begin at `offset`.
    pub(crate) fn position(offset: u64) -> String {
        format!("{offset:0OFFSET_DIGITS$}")
    }

    pub(crate) fn start(&self) -> Joint {
        let hash = self.previous_hash.filter(|_| self.from > 0).unwrap_or_default();
        Joint { offset: self.from, hash }
    }

    pub(crate) fn end(&self) -> Joint {
        Joint { offset: self.to, hash: self.hash }
    }

    /// The piece that would lead from one joint to the other.
    pub(crate) fn between(start: Joint, end: Joint) -> Piece {
        Piece {
            from: start.offset,
            to: end.offset,
            previous_hash: Some(start.hash),
            hash: end.hash,
        }
    }

    #[expect(clippy::len_without_is_empty, reason = "a length in bytes")]
    pub fn len(&self) -> u64 {
        self.to - self.from
    }

    /// Whether `bytes` have the length and the hash of this piece.
    pub(crate) fn matches_bytes(&self, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.len() && piece_hash(self.previous_hash, bytes) == self.hash
    }
}

/// No version writes longer pieces.
const PIECE_BYTES_MAX: u64 = 64 << 20;

fn piece_hash(parent: Option<Chain>, bytes: &[u8]) -> Chain {
    let mut sha = Sha1::new();
    parent.iter().for_each(|parent| sha.update(parent.0));
    Chain(sha.chain_update(bytes).finalize().into())
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:015}-{:015}-", self.from, self.to)?;
        self.previous_hash.iter().try_for_each(|parent| write!(f, "{parent}-"))?;
        write!(f, "{}", self.hash)
    }
}
