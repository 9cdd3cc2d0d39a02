//! A cgroup with a memory limit, below or beside that of the tests.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Removed when it is dropped, which must be after its processes have ended.
pub struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    /// The error says why this machine does not allow it.
    pub fn new(mib: u64) -> Result<MemoryCgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |controller| groups.lines().find_map(|line| Some(line.split_once(controller)?.1));
        let (parent, file) = match own(":memory:") {
            Some(group) => {
                (format!("/sys/fs/cgroup/memory{group}").into(), "memory.limit_in_bytes")
            }
            None => (own("0::").and_then(nearest_with_limits).context("no cgroup")?, "memory.max"),
        };
        let group = MemoryCgroup(
            tempfile::Builder::new().prefix("packmaster-test-").tempdir_in(parent)?.keep(),
        );
        fs::write(group.0.join(file), (mib << 20).to_string()).context(file)?;
        Ok(group)
    }

    /// A line for a shell that runs `command` in this cgroup. It gets the mounts of the test, since `ip netns exec`
    /// hides the cgroups.
    pub fn line_for(&self, command: &str) -> String {
        let with_mounts =
            format!(r#"nsenter --mount --target {} env -C "$PWD""#, std::process::id());
        format!(
            r#"{with_mounts} sh -ec 'echo $$ >"$0"; exec "$@"' '{}/cgroup.procs' {command}"#,
            self.0.display()
        )
    }
}

/// With version 2, a cgroup that has processes cannot limit its children. So the new one goes below an ancestor.
fn nearest_with_limits(own: &str) -> Option<PathBuf> {
    let limits_children = |group: &&Path| {
        fs::read_to_string(group.join("cgroup.subtree_control"))
            .is_ok_and(|names| names.contains("memory"))
    };
    Path::new(&format!("/sys/fs/cgroup{own}")).ancestors().find(limits_children).map(Path::to_owned)
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
