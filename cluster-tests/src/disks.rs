//! Disks for single nodes that a test can fill or slow down.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::stock;

const SOURCE: &str = "pmtest-";

/// A small file system in memory, which stays mounted on a directory until it is dropped.
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Creates the directory `at` and mounts the file system there. The error says why this machine does not allow it.
    pub fn mount(at: &Path, mib: u32) -> Result<SmallDisk> {
        unmount_stale();
        fs::create_dir_all(at).with_context(|| format!("make {}", at.display()))?;
        let options = format!("size={mib}m,mode=755");
        let source = format!("{SOURCE}{}", std::process::id());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &options, &source]).arg(at);
        let output = mount.output().context("run mount")?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", said.trim());
        Ok(SmallDisk { at: at.to_path_buf() })
    }

    /// Changes the size, and keeps the files.
    pub fn resize(&self, mib: u32) {
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,size={mib}m")]).arg(&self.at);
        stock::run(&mut mount).expect("resize a small disk");
    }

    /// Fills the disk until about `free` bytes are left. Unless `free` is 0, space that the node releases meanwhile
    /// stays free.
    pub fn fill(&self, free: u64) {
        let mut ballast = File::options()
            .create(true)
            .append(true)
            .open(self.ballast())
            .expect("open the ballast");
        let chunk = [0x5a; 4096];
        let mut wanted = if free == 0 { u64::MAX } else { self.free_bytes().saturating_sub(free) };
        while wanted > 0 && self.free_bytes() > free {
            wanted = wanted.saturating_sub(chunk.len() as u64);
            // The node may take the last block first.
            if ballast.write_all(&chunk).is_err() {
                return;
            }
        }
    }

    pub fn empty(&self) {
        fs::remove_file(self.ballast()).expect("remove the ballast");
    }

    pub fn free_bytes(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.at).expect("read the free space of a small disk");
        stat.f_bavail * stat.f_frsize
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }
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
    let done = Command::new("umount").arg("-l").arg(at).status();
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
        if let Some(pid) = source.strip_prefix(SOURCE)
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
    let output = cc.arg("-ldl").output().context("run cc")?;
    ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
    Ok(place)
}
