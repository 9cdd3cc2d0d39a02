//! Disks for single nodes that a test can fill or slow down.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate};

use crate::child::Limited;
use crate::fixture::print;
use crate::stock;

/// With the id of the test process, this names a tmpfs, or the image of another file system.
const SOURCE: &str = "pmtest-";
/// The user and group `nobody`, which stand for those of a service.
pub const SERVICE_USER: u32 = 65534;
/// The first words of a command that runs as `SERVICE_USER`.
pub const AS_SERVICE_USER: [&str; 4] =
    ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
/// XFS refuses to be smaller than 300 MiB.
const IMAGE_MIB_MIN: u64 = 320;

/// The kind of a small disk. All but tmpfs are on loop devices, with the options that a large disk gets by default.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSystem {
    Tmpfs,
    /// Root can still write at least 16 MiB when nothing is free for other users.
    Ext4,
    Xfs,
    /// It reports used and freed space late.
    Btrfs,
}

impl FileSystem {
    /// Whether this machine can mount it. If not, prints that `test` is skipped, and why.
    pub fn is_available(self, test: &str) -> bool {
        let dir = tempfile::tempdir().expect("create a directory");
        let tried = SmallDisk::mount_as(self, &dir.path().join("disk"), 1);
        tried.inspect_err(|why| print(&format!("SKIPPED: {test}: no {self:?}: {why:#}"))).is_ok()
    }
}

/// A small file system that every user can write to. It stays mounted on a directory until it is dropped.
pub struct SmallDisk {
    at: PathBuf,
    /// The free bytes of an empty image. The file `padding` takes what is more than the disk's size.
    image_free_bytes: Option<u64>,
}

impl SmallDisk {
    /// Creates the directory `at` and mounts a tmpfs there. The error says why this machine does not allow it.
    pub fn mount(at: &Path, mib: u32) -> Result<SmallDisk> {
        SmallDisk::mount_as(FileSystem::Tmpfs, at, mib)
    }

    /// Like `mount`, for any file system. `mib` is what a user other than root can store.
    pub fn mount_as(file_system: FileSystem, at: &Path, mib: u32) -> Result<SmallDisk> {
        unmount_stale();
        fs::create_dir_all(at).with_context(|| format!("make {}", at.display()))?;
        let source = format!("{SOURCE}{}", std::process::id());
        let image = at.with_extension(&source);
        match file_system {
            FileSystem::Tmpfs => {
                stock::run(Command::new("mount").args(["-t", "tmpfs", &source]).arg(at))?;
            }
            FileSystem::Ext4 => mount_image(&["mkfs.ext4", "-q", "-b", "4096"], &image, at, mib)?,
            FileSystem::Xfs => mount_image(&["mkfs.xfs", "-q"], &image, at, mib)?,
            FileSystem::Btrfs => mount_image(&["mkfs.btrfs", "-q"], &image, at, mib)?,
        }
        let mut disk = SmallDisk { at: at.to_path_buf(), image_free_bytes: None };
        fs::set_permissions(at, PermissionsExt::from_mode(0o1777))?;
        disk.image_free_bytes = (file_system != FileSystem::Tmpfs).then(|| disk.free_bytes());
        disk.resize(mib);
        Ok(disk)
    }

    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Changes the size, and keeps the files. An image can grow to three times their first size.
    pub fn resize(&self, mib: u32) {
        let Some(image_free_bytes) = self.image_free_bytes else {
            let mut mount = Command::new("mount");
            mount.args(["-o", &format!("remount,size={mib}m")]).arg(&self.at);
            return stock::run(&mut mount).expect("resize a small disk");
        };
        let wanted = image_free_bytes.checked_sub(u64::from(mib) << 20).expect("a larger image");
        let padding = self.open("padding");
        let len = padding.metadata().expect("measure the padding").len();
        if wanted > len {
            fallocate(&padding, FallocateFlags::empty(), len, wanted - len).expect("shrink a disk");
        } else {
            padding.set_len(wanted).expect("enlarge a disk");
        }
        self.update_reported_space();
    }

    /// Fills the disk until about `free` bytes are left. Unless `free` is 0, space that the node releases meanwhile
    /// stays free. With 0, this also takes the blocks that ext4 keeps for root.
    pub fn fill(&self, free: u64) {
        let ballast = self.open("ballast");
        let mut wanted = if free == 0 { u64::MAX } else { self.free_bytes().saturating_sub(free) };
        for piece in [1 << 20, 4096] {
            while wanted >= piece && (free == 0 || self.free_bytes() >= free + piece) {
                let len = ballast.metadata().expect("measure the ballast").len();
                // The node may take the last block first.
                if fallocate(&ballast, FallocateFlags::empty(), len, piece).is_err() {
                    break;
                }
                wanted -= piece;
            }
        }
        self.update_reported_space();
    }

    pub fn empty(&self) {
        // XFS would free the blocks of a removed file only some time later.
        self.open("ballast").set_len(0).expect("empty the ballast");
        self.update_reported_space();
    }

    /// Btrfs would take up to 30 s.
    fn update_reported_space(&self) {
        rustix::fs::syncfs(File::open(&self.at).expect("open a small disk"))
            .expect("sync a small disk");
    }

    /// What a user other than root can still write.
    pub fn free_bytes(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.at).expect("read the free space of a small disk");
        stat.f_bavail * stat.f_frsize
    }

    fn open(&self, name: &str) -> File {
        let file = File::options().create(true).append(true).open(self.at.join(name));
        file.unwrap_or_else(|error| panic!("open the {name} of a small disk: {error}"))
    }
}

/// Makes a file system in a sparse file, and mounts it. The file has no name afterwards, and ends with the mount.
fn mount_image(mkfs: &[&str], image: &Path, at: &Path, mib: u32) -> Result<()> {
    let image_mib = IMAGE_MIB_MIN.max(4 * u64::from(mib) + 128);
    File::create(image)?.set_len(image_mib << 20)?;
    let mounted = stock::run(Command::new(mkfs[0]).args(&mkfs[1..]).arg(image))
        .and_then(|()| stock::run(Command::new("mount").args(["-o", "loop"]).arg(image).arg(at)));
    fs::remove_file(image)?;
    mounted
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            unmount(&self.at);
        }
    }
}

fn unmount(at: &Path) {
    // A lazy unmount also works while a process has a file open there.
    let done = Command::new("umount").arg("-l").arg(at).status_in_time();
    if !done.is_ok_and(|status| status.success()) {
        eprintln!("{} could not be unmounted", at.display());
    }
}

/// Unmounts the file systems of test processes that no longer exist.
fn unmount_stale() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(source), Some(at)) = (words.next(), words.next()) else { continue };
        let image = source.strip_prefix("/dev/").and_then(|device| {
            fs::read_to_string(format!("/sys/block/{device}/loop/backing_file")).ok()
        });
        if let Some((_, rest)) = image.as_deref().unwrap_or(source).rsplit_once(SOURCE)
            && let Some(pid) = rest.split_whitespace().next()
            && !Path::new("/proc").join(pid).exists()
        {
            // The kernel writes a space in a path like this.
            unmount(Path::new(&at.replace("\\040", " ")));
        }
    }
}

/// Delays the syncs and reads of one process; see `slow_disk.c`.
pub struct SlowDisk {
    library: PathBuf,
    control: PathBuf,
}

impl SlowDisk {
    /// Creates the file `control`, through which the delay is set.
    pub fn make(control: PathBuf) -> Result<SlowDisk> {
        let disk = SlowDisk { library: library()?, control };
        disk.set_ms(0);
        Ok(disk)
    }

    /// Adds `ms` milliseconds to every sync from now on, also to those in progress.
    pub fn set_ms(&self, ms: u64) {
        self.say(&ms.to_string());
    }

    /// Adds `ms` milliseconds to every read that is allowed to wait for the disk, even if its data is in the page
    /// cache.
    pub fn set_read_ms(&self, ms: u64) {
        self.say(&format!("0 {ms}"));
    }

    /// Lets every sync take the time that its bytes need at this rate. `set_ms` ends that.
    pub fn set_kib_per_s(&self, rate: u64) {
        self.say(&format!("0 0 {rate}"));
    }

    fn say(&self, how_slow: &str) {
        // The rename replaces the file at once. An empty file would mean no delay.
        let fresh = self.control.with_extension("new");
        fs::write(&fresh, how_slow).expect("write the delay of a disk");
        fs::rename(&fresh, &self.control).expect("rename the file with the delay of a disk");
    }

    pub fn environment(&self) -> [(&'static str, PathBuf); 3] {
        [
            ("LD_PRELOAD", self.library.clone()),
            ("SLOW_DISK", self.control.clone()),
            ("SLOW_DISK_READS", self.reads()),
        ]
    }

    /// How many reads have been delayed.
    pub fn delayed_reads(&self) -> u64 {
        fs::metadata(self.reads()).map_or(0, |meta| meta.len())
    }

    fn reads(&self) -> PathBuf {
        self.control.with_extension("reads")
    }
}

/// The library, which is compiled below the target directory when its source has changed.
fn library() -> Result<PathBuf> {
    let place = stock::target_dir().join("cluster-tests/slow_disk.so");
    let source = stock::workspace().join("cluster-tests/src/slow_disk.c");
    let _lock = stock::lock("slow-disk.lock")?;
    let changed = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    if changed(&place) >= changed(&source) {
        return Ok(place);
    }
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]).arg(&place).arg(&source);
    let output = cc.arg("-ldl").output_in_time().context("run cc")?;
    ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
    Ok(place)
}
