//! The identity of a data directory: its cluster, node and disk.
//!
//! It is written durably before anything else is in the directory. The disk's uuid distinguishes this disk from an
//! empty one that replaces it: a node that has lost its data must not vote as if it had it. So a directory that holds
//! votes or promises but no identity, or another node's, is refused. A directory that holds only data counts as a new
//! disk, whose data file is used once an administrator has admitted it.
//!
//! The identity is in two files, and either can repair the other. If they differ, the directory mixes files of two
//! disks, and is refused.
//!
//! When everything else that a node keeps exists durably (the Raft log, the data file and its link, the promise), the
//! identity is written again with `born = true`. From then on, missing files were lost and are never taken for new.
//! Without `born`, a first start was interrupted and continues. Directories of older versions have no `born`. There,
//! the files that a first start creates later show which earlier ones must have existed (`node::start`).
//!
//! A single flipped bit in the uuid would make this another disk, which the cluster refuses. So the readable lines are
//! followed by a comment line that repeats them with a checksum. If that line is valid, it takes precedence.

use serde::{Deserialize, Serialize};

use crate::control::INSTALL_NEWER;
use crate::raft::RaftLog;
use crate::storage::file_check::ConstantFile;
use crate::storage::{Disk, DiskError, whole};
use crate::types::NodeId;
use crate::versions::{DIRECTORY_FORMAT, OLDEST_DIRECTORY_FORMAT, PROGRAM_VERSION};

/// The name of the first file.
pub const NAME: &str = "identity.toml";
pub(super) const COPY_NAME: &str = "identity-copy.toml";
/// Marks the copy at the end of the file. After it follow the checksum and the text, with tabs instead of newlines.
const CHECKSUMMED_LINE_PREFIX: &str = "# not to be edited: ";
const FILE_BYTES_MAX: u64 = 4096;

/// Advice for a lost identity, which is the only proof that the votes and promises in the directory are this node's.
const LOST_ADVICE: &str = "copy that file back from any copy of this directory. Without a copy, move the directory \
    away, start the node, and admit it with `packmaster ctl member replace`. If no other node has the data: \
    packmaster ctl rescue show DIRECTORY";

/// Why a directory has no usable identity.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum IdentityError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the system provides no random numbers: {0}")]
    Random(getrandom::Error),
    #[error(
        "the data directory contains votes or promises, but neither {NAME} nor {COPY_NAME}: {LOST_ADVICE}"
    )]
    Lost,
    #[error(
        "{NAME} and {COPY_NAME} in the data directory are from different disks, so its other files may be, too: move \
         the directory away, start the node, and admit it with `packmaster ctl member replace`"
    )]
    Mixed,
    #[error("{NAME} in the data directory is damaged ({0}): {LOST_ADVICE}")]
    Damaged(String),
    #[error(
        "a newer version has changed the data directory to format {0}, and packmaster {PROGRAM_VERSION} knows format \
         {DIRECTORY_FORMAT}. {INSTALL_NEWER}"
    )]
    Newer(u32),
    #[error(
        "the data directory belongs to node {node} of cluster {cluster:?}, but the configuration is for another node: \
         correct `data`, `node` or `cluster`"
    )]
    Other { cluster: String, node: u64 },
}

/// The contents of the identity file: the cluster, node and disk that a data directory belongs to.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct IdentityFile {
    /// The format version of the whole directory (see `versions`).
    format: u32,
    cluster: String,
    node: u64,
    /// 32 hex digits.
    disk_uuid: String,
    /// Whether the first start was completed, so that all other files have existed.
    #[serde(default)]
    born: bool,
}

/// The part of an identity that every later format keeps.
#[derive(Deserialize)]
struct IdentityFormatField {
    format: u32,
}

/// The identity of this disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskIdentity {
    /// Random, and chosen at the first start.
    pub disk_uuid: [u8; 16],
    /// Whether the first start was completed, so that everything that a node keeps has existed durably.
    pub born: bool,
    /// Whether `identity.toml` was damaged or missing, and has been repaired.
    pub mended: bool,
}

/// Reads the identity, or creates it in a new directory with `new_uuid`. Refuses the identity of another node.
pub fn rewrite_or_create(
    disk: &dyn Disk,
    cluster: &str,
    node: NodeId,
    new_uuid: impl FnOnce() -> Result<[u8; 16], IdentityError>,
) -> Result<DiskIdentity, IdentityError> {
    if any_identity_file_exists(disk)? {
        return read_check_and_rewrite(disk, cluster, node);
    }
    if disk.exists("promise")? || RaftLog::exists(disk)? {
        return Err(IdentityError::Lost);
    }
    let known = DiskIdentity { disk_uuid: new_uuid()?, born: false, mended: false };
    write_both_files(disk, cluster, node, known)?;
    Ok(known)
}

/// Records that everything else exists durably. From now on, missing files were lost.
pub fn mark_first_start_complete(
    disk: &dyn Disk,
    cluster: &str,
    node: NodeId,
    known: DiskIdentity,
) -> Result<(), IdentityError> {
    if known.born {
        return Ok(());
    }
    write_both_files(disk, cluster, node, DiskIdentity { born: true, ..known })
}

/// Names and content of the files after the first start, for the check that they still exist.
pub fn kept(cluster: &str, node: NodeId, known: DiskIdentity) -> [ConstantFile; 2] {
    let text = format_identity_file(cluster, node, DiskIdentity { born: true, ..known });
    [NAME, COPY_NAME].map(|name| (name.to_owned(), text.clone().into_bytes()))
}

fn write_both_files(
    disk: &dyn Disk,
    cluster: &str,
    node: NodeId,
    known: DiskIdentity,
) -> Result<(), IdentityError> {
    let text = format_identity_file(cluster, node, known);
    // A first start needs these names to be durable before it creates others.
    let write = if known.born { whole::write_again } else { whole::write };
    Ok([NAME, COPY_NAME].iter().try_for_each(|name| write(disk, name, text.as_bytes()))?)
}

fn any_identity_file_exists(disk: &dyn Disk) -> Result<bool, DiskError> {
    Ok(disk.exists(NAME)? || disk.exists(COPY_NAME)?)
}

fn format_identity_file(cluster: &str, node: NodeId, known: DiskIdentity) -> String {
    let identity = IdentityFile {
        format: DIRECTORY_FORMAT,
        cluster: cluster.to_string(),
        node: node.0,
        disk_uuid: format!("{:032x}", u128::from_be_bytes(known.disk_uuid)),
        born: known.born,
    };
    let text = toml::to_string(&identity).expect("strings and numbers can always be written");
    let sum = crc32c::crc32c(text.as_bytes());
    format!("{text}\n{CHECKSUMMED_LINE_PREFIX}{sum:08x}\t{}\n", text.replace('\n', "\t"))
}

/// The text in the copy; None if there is no copy or it is damaged.
fn parse_checksummed_line(bytes: &[u8]) -> Option<String> {
    let prefix = CHECKSUMMED_LINE_PREFIX.as_bytes();
    let at = bytes.windows(prefix.len()).rposition(|window| window == prefix)?;
    let copy = str::from_utf8(&bytes[at + prefix.len()..]).ok()?;
    let (sum, text) = copy.strip_suffix('\n')?.split_once('\t')?;
    let text = text.replace('\t', "\n");
    (u32::from_str_radix(sum, 16).ok()? == crc32c::crc32c(text.as_bytes())).then_some(text)
}

/// Reads which cluster and node a directory belongs to, without changing anything; None without a readable identity.
/// It fails only if this user may not read the identity, or if a newer version has written the directory: then its
/// other files must not be checked either.
pub fn read_cluster_and_node(disk: &dyn Disk) -> Result<Option<(String, NodeId)>, IdentityError> {
    match parse_both_files(disk) {
        Ok((identity, _)) => Ok(Some((identity.cluster, NodeId(identity.node)))),
        Err(newer @ IdentityError::Newer(_)) => Err(newer),
        Err(IdentityError::Disk(error)) if error.is_permission_denied() => Err(error.into()),
        Err(_) => Ok(None),
    }
}

/// The id of the disk, which its copies share. None if it cannot be read.
pub fn read_disk_uuid(disk: &dyn Disk) -> Option<u128> {
    u128::from_str_radix(&parse_both_files(disk).ok()?.0.disk_uuid, 16).ok()
}

/// Whether a first start has been completed in this directory.
pub fn is_first_start_complete(disk: &dyn Disk) -> Result<bool, IdentityError> {
    Ok(any_identity_file_exists(disk)? && parse_both_files(disk)?.0.born)
}

/// Reads the identity from the two files. Also returns whether the first file needs a repair.
fn parse_both_files(disk: &dyn Disk) -> Result<(IdentityFile, bool), IdentityError> {
    match (parse_one_file(disk, NAME), parse_one_file(disk, COPY_NAME)) {
        (Ok((first, _)), Ok((second, _))) if first.disk_uuid != second.disk_uuid => {
            Err(IdentityError::Mixed)
        }
        // The newer version may have stopped between the two files.
        (_, Err(newer @ IdentityError::Newer(_))) => Err(newer),
        (Err(IdentityError::Damaged(_)), Ok((second, _))) => Ok((second, true)),
        (_, Err(failed @ IdentityError::Disk(_))) => Err(failed),
        (first, _) => first,
    }
}

/// Reads the identity from one file. Also returns whether its human-readable lines are damaged.
fn parse_one_file(disk: &dyn Disk, name: &str) -> Result<(IdentityFile, bool), IdentityError> {
    let damaged = |why: &str| IdentityError::Damaged(why.to_string());
    let bytes = whole::read_if_exists(disk, name, FILE_BYTES_MAX)?
        .ok_or_else(|| damaged("it is missing"))?;
    let copy = parse_checksummed_line(&bytes);
    let mended = copy.as_ref().is_some_and(|copy| !bytes.starts_with(copy.as_bytes()));
    // Trust a newer format only with a valid checksum: a changed digit is damage, which the other file repairs.
    if let Some(Ok(IdentityFormatField { format })) = copy.as_deref().map(toml::from_str)
        && format > DIRECTORY_FORMAT
    {
        return Err(IdentityError::Newer(format));
    }
    // If the checksummed copy is damaged, use the readable lines. The copy's line is the only one with tabs.
    let text = copy.unwrap_or_else(|| {
        let text = String::from_utf8_lossy_owned(bytes);
        text.split_inclusive('\n').filter(|line| !line.contains('\t')).collect()
    });
    let identity: IdentityFile = toml::from_str(&text).map_err(|error| damaged(error.message()))?;
    if !(OLDEST_DIRECTORY_FORMAT..=DIRECTORY_FORMAT).contains(&identity.format) {
        return Err(damaged(&format!("no version has written format {}", identity.format)));
    }
    Ok((identity, mended))
}

fn read_check_and_rewrite(
    disk: &dyn Disk,
    cluster: &str,
    node: NodeId,
) -> Result<DiskIdentity, IdentityError> {
    let (identity, mended) = parse_both_files(disk)?;
    if identity.cluster != cluster || identity.node != node.0 {
        return Err(IdentityError::Other { cluster: identity.cluster, node: identity.node });
    }
    let digits = Some(identity.disk_uuid).filter(|digits| digits.len() == 32);
    let uuid = digits.and_then(|digits| u128::from_str_radix(&digits, 16).ok());
    let uuid = uuid.ok_or_else(|| {
        IdentityError::Damaged("disk_uuid is not 32 hexadecimal digits".to_owned())
    })?;
    let known = DiskIdentity { disk_uuid: uuid.to_be_bytes(), born: identity.born, mended };
    // The file may be in the page cache only, if a process was killed before its sync or the sync failed. From now on
    // other nodes learn this uuid, so it must survive a power failure. Therefore it is written again.
    write_both_files(disk, cluster, node, known)?;
    Ok(known)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::shelf::testing::{get, put};
    use crate::storage::mem::MemDisk;

    /// Each call gives another one.
    fn new_uuid() -> Result<[u8; 16], IdentityError> {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        Ok([NEXT.fetch_add(1, Ordering::Relaxed); 16])
    }

    fn make(disk: &MemDisk, cluster: &str, node: u64) -> Result<DiskIdentity, IdentityError> {
        rewrite_or_create(disk, cluster, NodeId(node), new_uuid)
    }

    #[test]
    fn an_identity_is_created_once_and_only_for_this_node() {
        let disk = MemDisk::new();
        let known = make(&disk, "shop", 1).unwrap();
        assert!(known.disk_uuid != [0; 16] && !known.born);
        assert_eq!(make(&disk, "shop", 1).unwrap(), known);
        mark_first_start_complete(&disk, "shop", NodeId(1), known).unwrap();
        assert_eq!(make(&disk, "shop", 1).unwrap(), DiskIdentity { born: true, ..known });
        for (cluster, node) in [("shop", 2), ("mall", 1)] {
            let error = make(&disk, cluster, node).unwrap_err().to_string();
            assert!(error.contains("belongs to node 1 of cluster \"shop\""), "{error}");
        }
    }

    #[test]
    fn either_file_restores_the_other_and_a_mixture_is_refused() {
        let (disk, other) = (MemDisk::new(), MemDisk::new());
        let make = |disk| rewrite_or_create(disk, "shop", NodeId(1), new_uuid);
        let known = make(&disk).unwrap();
        for name in [NAME, COPY_NAME, NAME] {
            disk.remove(name).unwrap();
            assert_eq!(make(&disk).unwrap().disk_uuid, known.disk_uuid);
            put(&disk, name, b"garbage");
            assert_eq!(make(&disk).unwrap().disk_uuid, known.disk_uuid);
        }
        make(&other).unwrap();
        put(&disk, NAME, &get(&other, NAME));
        assert_matches!(make(&disk), Err(IdentityError::Mixed));
    }

    #[test]
    fn votes_without_identity_are_refused() {
        let disk = MemDisk::new();
        put(&disk, "raft-b.log", b"");
        assert_matches!(make(&disk, "shop", 1), Err(IdentityError::Lost));
    }

    #[test]
    fn an_identity_of_an_older_program_is_read() {
        let disk = MemDisk::new();
        let text = "format = 1\ncluster = \"shop\"\nnode = 1\ndisk_uuid = \"00000000000000000000000000000001\"\n";
        put(&disk, NAME, text.as_ref());
        let known = make(&disk, "shop", 1).unwrap();
        assert_eq!((known.disk_uuid[15], known.born), (1, false));
    }

    /// One wrong hex digit would make this an unknown disk.
    #[test]
    fn one_wrong_bit_anywhere_does_no_harm() {
        let disk = MemDisk::new();
        let make = || rewrite_or_create(&disk, "shop", NodeId(1), new_uuid);
        let known = make().unwrap();
        mark_first_start_complete(&disk, "shop", NodeId(1), known).unwrap();
        let whole = get(&disk, NAME);
        let copy_at = whole
            .windows(CHECKSUMMED_LINE_PREFIX.len())
            .position(|it| it == CHECKSUMMED_LINE_PREFIX.as_bytes())
            .unwrap();
        for at in 0..8 * whole.len() {
            let mut bytes = whole.clone();
            bytes[at / 8] ^= 1 << (at % 8);
            put(&disk, NAME, &bytes);
            let found = make().unwrap_or_else(|why| panic!("bit {at}: {why}"));
            assert_eq!((found.disk_uuid, found.born), (known.disk_uuid, true), "bit {at}");
            assert!(found.mended || at / 8 + 1 >= copy_at, "bit {at} is not told");
            assert_eq!(get(&disk, NAME), whole, "bit {at}");
        }
    }

    #[test]
    fn a_damaged_identity_is_not_replaced() {
        let texts: [&[u8]; 5] = [
            b"",
            b"\xff\xfe",
            b"format = 1",
            b"format = 2\ncluster = \"shop\"\nnode = 1\ndisk_uuid = \"00000000000000000000000000000001\"\n",
            b"format = 1\ncluster = \"shop\"\nnode = 1\ndisk_uuid = \"1\"\n",
        ];
        for text in texts {
            let disk = MemDisk::new();
            put(&disk, NAME, text);
            let error = make(&disk, "shop", 1).unwrap_err();
            assert_matches!(error, IdentityError::Damaged(_), "{error}");
        }
    }
}
