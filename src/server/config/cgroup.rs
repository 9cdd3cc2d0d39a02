//! Reads the memory limit of this process from its cgroup, version 1 or 2 (cgroups(7)).

use std::path::Path;

use crate::procfs::{self, Mount};

/// Without a limit, version 1 shows a number near the greatest one.
const NO_LIMIT_FROM: u64 = 1 << 62;

/// The lowest limit of the cgroup and of its parents, in bytes.
pub(super) fn memory_limit() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    lowest_limit(&procfs::own_cgroups()?, &procfs::mounts(), read)
}

/// `read` returns the text of a file.
fn lowest_limit(
    groups: &str,
    mounts: &[Mount],
    read: impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    mounts
        .iter()
        .filter_map(|mount| limit_in_mount(mount, groups, &read))
        .filter(|bytes| *bytes < NO_LIMIT_FROM)
        .min()
}

fn limit_in_mount(
    mount: &Mount,
    groups: &str,
    read: &impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    let lists = |list: &str, name| list.split(',').any(|word| word == name);
    let (controller, file) = match mount.file_system.as_str() {
        "cgroup2" => ("", "memory.max"),
        "cgroup" if lists(&mount.options, "memory") => ("memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    let mut own = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, group) = own.find(|(controllers, _)| lists(controllers, controller))?;
    // In a container, the mount may show only a part of the hierarchy.
    let below = Path::new(group).strip_prefix(&mount.root).ok()?;
    let text_of = |group: &Path, file| read(&mount.mount_point.join(group).join(file));
    let of_parents = text_of(below, "memory.stat").and_then(|text| {
        text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
    });
    below
        .ancestors()
        .filter_map(|group| text_of(group, file)?.trim().parse().ok())
        .chain(of_parents)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, mount: &str, files: &[(&str, &str)]) -> Option<u64> {
        lowest_limit(groups, &procfs::parse_mounts(mount), |path| {
            Some(files.iter().find(|(name, _)| path == Path::new(name))?.1.to_owned())
        })
    }

    #[test]
    fn version_2_has_the_limit_in_a_unit_its_slice_or_a_container() {
        let mount = "30 23 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let unit = |own, of_slice| {
            let files =
                [("/cg/a.slice/b.service/memory.max", own), ("/cg/a.slice/memory.max", of_slice)];
            limit("0::/a.slice/b.service\n", mount, &files)
        };
        assert_eq!(unit("max\n", "max\n"), None);
        assert_eq!(unit("500\n", "max\n"), Some(500));
        assert_eq!(unit("500\n", "300\n"), Some(300));
        assert_eq!(limit("0::/\n", mount, &[("/cg/memory.max", "700\n")]), Some(700));
    }

    #[test]
    fn version_1_may_be_mounted_in_part() {
        let mounts = "40 36 0:36 /docker/1 /cg/memory ro - cgroup cgroup rw,memory\n\
            46 36 0:42 / /cg/unified rw - cgroup2 cgroup2 rw";
        let container = |own, statistics| {
            let files =
                [("/cg/memory/memory.limit_in_bytes", own), ("/cg/memory/memory.stat", statistics)];
            limit("5:cpu,cpuacct:/other\n4:memory:/docker/1\n0::/\n", mounts, &files)
        };
        assert_eq!(container("9223372036854771712\n", ""), None);
        assert_eq!(container("500\n", ""), Some(500));
        assert_eq!(container("500\n", "cache 0\nhierarchical_memory_limit 300\n"), Some(300));
    }
}
