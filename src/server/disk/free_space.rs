//! Turns what a file system reports into an estimate of its free space.
//!
//! * Some report no size at all: ramfs, tmpfs with `size=0`, and some FUSE file systems. They are not full.
//! * Btrfs counts written bytes as used only some time later, also after their sync. Until then, sysfs shows them.
//! * Btrfs counts the space of a removed file as free only after its next commit, which can take 30 s.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use packmaster_core::AMOUNT_MAX;
use rustix::fs::{Mode, OFlags, StatVfs, open, statfs, statvfs, syncfs};

/// The most that counts as free, as on a file system without a size. Sums with it do not overflow, also not in JSON.
const UNLIMITED_BYTES: u64 = AMOUNT_MAX / 4;
/// How often the figures of Btrfs are read while they keep changing.
const READINGS_MAX: usize = 4;

/// The bytes that the file system reports as free for this user.
pub fn available_bytes(stat: &StatVfs) -> u64 {
    if stat.f_blocks == 0 {
        return UNLIMITED_BYTES;
    }
    // Some network file systems report exabytes.
    stat.f_bavail.saturating_mul(stat.f_frsize).min(UNLIMITED_BYTES)
}

fn is_btrfs(dir: &Path) -> bool {
    statfs(dir).is_ok_and(|file_system| file_system.f_type as u32 == 0x9123_683e)
}

/// Makes Btrfs count a file of `bytes` that was removed from `dir` and closed. That may delay other syncs, so it is
/// left out if far more is free anyway.
pub(crate) fn count_removed_file(dir: &Path, bytes: u64) -> io::Result<()> {
    if is_btrfs(dir) && available_bytes(&statvfs(dir)?) / 4 < bytes {
        syncfs(open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)?;
    }
    Ok(())
}

/// Estimates the free space of one directory.
#[derive(Default)]
pub(super) struct FreeSpaceMeter {
    /// None on other file systems, and without sysfs.
    btrfs_counters: OnceLock<Option<PathBuf>>,
}

impl FreeSpaceMeter {
    pub(super) fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = statvfs(dir)?;
        let mut reported_bytes = available_bytes(&stat);
        let find = || is_btrfs(dir).then(|| find_btrfs_counters(stat.f_fsid)).flatten();
        let Some(counters) = self.btrfs_counters.get_or_init(find) else {
            return Ok(reported_bytes);
        };
        let mut uncounted_bytes = 0;
        // Bytes that move from one figure to the other would count twice, or not at all.
        for _ in 0..READINGS_MAX {
            uncounted_bytes = read_uncounted_bytes(counters).unwrap_or(0);
            let before_bytes =
                std::mem::replace(&mut reported_bytes, available_bytes(&statvfs(dir)?));
            if before_bytes == reported_bytes {
                break;
            }
        }
        Ok(reported_bytes.saturating_sub(uncounted_bytes))
    }
}

/// The directory in sysfs with the counters for the data of this Btrfs.
fn find_btrfs_counters(fsid: u64) -> Option<PathBuf> {
    let mut mounted = fs::read_dir("/sys/fs/btrfs").ok()?.flatten();
    let found = mounted.find(|entry| {
        entry.file_name().to_str().and_then(first_word_of_fsid) == Some(fsid as u32)
    })?;
    Some(found.path().join("allocation/data"))
}

/// Btrfs derives an id from the two halves of its UUID. The second word of that id also depends on the subvolume.
fn first_word_of_fsid(uuid: &str) -> Option<u32> {
    let uuid = u128::from_str_radix(&uuid.replace('-', ""), 16).ok()?;
    Some((uuid >> 96) as u32 ^ (uuid >> 32) as u32)
}

/// Bytes that have their blocks already, plus those that are only in the page cache.
fn read_uncounted_bytes(counters: &Path) -> Option<u64> {
    let read = |name| fs::read_to_string(counters.join(name)).ok()?.trim().parse::<u64>().ok();
    Some(read("bytes_reserved")?.saturating_add(read("bytes_may_use")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(
            FreeSpaceMeter::default().free_bytes(Path::new("/proc")).unwrap(),
            UNLIMITED_BYTES
        );
    }
}
