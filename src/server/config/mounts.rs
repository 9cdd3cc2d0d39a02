//! Tells whether the disk of a directory is mounted. Whatever the host's tables do not show counts as mounted.

use std::path::{Path, PathBuf};

use super::HostSystemFiles;
use crate::procfs::{Mount, decode_path};
use crate::system::{follow_links, is_same_file};

/// How many bind mounts in a row are followed to their disk.
const BIND_MOUNTS_MAX: usize = 8;

/// A line in the format of fstab(5).
struct TableLine {
    mount_point: PathBuf,
    /// The directory that a bind mount shows.
    bind_source: Option<PathBuf>,
}

fn parse_line(line: &str) -> Option<TableLine> {
    let mut words = line.split_whitespace();
    let source = words.next().filter(|source| !source.starts_with('#'))?;
    let mount_point = Some(decode_path(words.next()?)).filter(|path| path.is_absolute())?;
    let mut options = words.nth(1).unwrap_or_default().split(',');
    let is_bind = options.any(|option| option == "bind" || option == "rbind");
    Some(TableLine { mount_point, bind_source: is_bind.then(|| decode_path(source)) })
}

/// The mount points, without the directories that are only mounted on themselves. The sandbox of a systemd unit makes
/// such a mount for each writable path, whether or not a disk is there.
pub(super) fn real_mount_points(mounts: &[Mount]) -> Vec<PathBuf> {
    let real = mounts.iter().filter(|mount| !is_mounted_on_itself(mount, mounts));
    real.map(|mount| mount.mount_point.clone()).collect()
}

fn is_mounted_on_itself(mount: &Mount, all: &[Mount]) -> bool {
    let parent = all.iter().find(|other| other.id == mount.parent_id && other.id != mount.id);
    let hides_same_directory = parent.is_some_and(|parent| {
        let below = mount.mount_point.strip_prefix(&parent.mount_point);
        parent.device == mount.device
            && below.is_ok_and(|below| parent.root.join(below) == mount.root)
    });
    // fstab may mount a Btrfs subvolume on the path that it has anyway.
    let mut subvolumes =
        mount.options.split(',').filter_map(|option| option.strip_prefix("subvol="));
    hides_same_directory && !subvolumes.any(|subvolume| decode_path(subvolume) == mount.root)
}

impl HostSystemFiles {
    /// The innermost mount point above `path` that has something mounted. Links are followed.
    pub(crate) fn mount_point_of(&self, path: &Path) -> Option<PathBuf> {
        let path = follow_links(path);
        let above = self.mount_points.iter().filter(|point| path.starts_with(point));
        above.max_by_key(|point| point.components().count()).cloned()
    }

    /// Whether `path` is below `point`, and nothing is mounted on `point` or between the two.
    pub(crate) fn is_unmounted(&self, point: &Path, path: &Path) -> bool {
        follow_links(path).starts_with(point)
            && self.mount_point_of(path).is_some_and(|mounted| !mounted.starts_with(point))
    }

    /// The mount point of /etc/fstab that `path` needs, if it has nothing mounted.
    pub(crate) fn unmounted_mount_point(&self, path: &Path) -> Option<PathBuf> {
        let mut path = follow_links(path);
        for _ in 0..BIND_MOUNTS_MAX {
            let TableLine { mount_point, bind_source } = self.fstab_line_of(&path)?;
            if self.is_unmounted(&mount_point, &path) {
                return Some(mount_point);
            }
            let is_innermost = self.mount_point_of(&path).as_ref() == Some(&mount_point);
            // A bind mount keeps its disk, also after that was unmounted from the source.
            let source =
                bind_source.filter(|source| is_innermost && is_same_file(source, &mount_point))?;
            path = source.join(path.strip_prefix(&mount_point).ok()?);
        }
        None
    }

    /// The innermost line above `path`, with its links followed.
    fn fstab_line_of(&self, path: &Path) -> Option<TableLine> {
        let lines = self.fstab.lines().filter_map(parse_line).map(|line| TableLine {
            mount_point: follow_links(&line.mount_point),
            bind_source: line.bind_source.as_deref().map(follow_links),
        });
        let changes_content =
            |line: &TableLine| line.bind_source.as_ref() != Some(&line.mount_point);
        let above =
            lines.filter(|line| path.starts_with(&line.mount_point) && changes_content(line));
        above.max_by_key(|line| line.mount_point.components().count())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const ROOT: &[&str] = &["/"];

    fn unmounted(
        fstab: &str,
        mounted: &[impl AsRef<Path>],
        path: impl AsRef<Path>,
    ) -> Option<PathBuf> {
        let mount_points = mounted.iter().map(|point| point.as_ref().to_owned()).collect();
        let host = HostSystemFiles { hosts: String::new(), fstab: fstab.into(), mount_points };
        host.unmounted_mount_point(path.as_ref())
    }

    #[test]
    fn fstab_has_comments_and_any_white_space() {
        let fstab =
            " # /dev/c /old\n\nUUID=1\t/  ext4 defaults 0 1\n/dev/b /big\\040disk ext4 rw 0 2\n";
        assert_eq!(unmounted(fstab, ROOT, "/old/shop"), None);
        assert_eq!(unmounted(fstab, ROOT, "/big disk/shop"), Some("/big disk".into()));
    }

    #[test]
    fn a_disk_may_be_mounted_below_one_that_is_absent() {
        let mounts = ["/", "/usb/large"];
        assert_eq!(unmounted("/dev/b /usb ext4 nofail 0 2", &mounts, "/usb/large/shop"), None);
        assert_eq!(
            unmounted("/dev/b /usb ext4 nofail 0 2", &mounts, "/usb/shop"),
            Some("/usb".into())
        );
    }

    #[test]
    fn the_mounts_of_a_sandbox_are_no_disks() {
        let seen = |more: &str| {
            let mounts = crate::procfs::parse_mounts(&format!(
                "1 0 8:1 /@ / ro - btrfs /dev/a subvol=/@\n{more}"
            ));
            unmounted("/dev/b /db ext4 nofail 0 2", &real_mount_points(&mounts), "/db").is_none()
        };
        assert!(!seen("2 1 8:1 /@/db /db rw - btrfs /dev/a subvol=/@"));
        assert!(seen("2 1 8:2 / /db rw - ext4 /dev/b rw\n3 2 8:2 / /db rw - ext4 /dev/b rw"));
        assert!(
            seen("2 1 8:1 /@/large /db rw - btrfs /dev/a subvol=/@"),
            "a bind mount of another directory"
        );
        assert!(seen("2 1 8:1 /@/db /db rw - btrfs /dev/a subvol=/@/db"), "a subvolume");
        assert_eq!(unmounted("/db /db none bind,ro 0 0", ROOT, "/db"), None);
    }

    #[test]
    fn the_innermost_mount_point_counts_after_links_are_followed() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("var/srv")).unwrap();
        for (link, target) in
            [("srv", "var/srv"), ("data", "mnt/large/../large/shop"), ("loop", "loop")]
        {
            std::os::unix::fs::symlink(target, top.join(link)).unwrap();
        }
        let line = |point| format!("x {}/{point} ext4 rw 0 0\n", top.display());
        let fstab = ["srv", "mnt", "mnt/large", "loop"].map(line).concat();
        let unmounted = |mounted: &[&str], path: &str| {
            let points = mounted.iter().chain(ROOT).map(|point| top.join(point));
            unmounted(&fstab, &Vec::from_iter(points), top.join(path))
        };
        for path in ["srv/shop", "var/srv/shop", "mnt/large/shop", "data"] {
            assert_eq!(unmounted(&["var/srv", "mnt/large"], path), None, "{path}");
        }
        assert_eq!(unmounted(&["mnt"], "srv/shop"), Some(top.join("var/srv")));
        assert_eq!(unmounted(&["mnt"], "data"), Some(top.join("mnt/large")));
    }
}
