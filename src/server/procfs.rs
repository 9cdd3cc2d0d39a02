//! Reads `/proc` (proc(5)) and the mount table. No other module names a path in `/proc`.
//!
//! Every file may be missing: the systemd units hide all that is not about processes, and `hidepid` hides the processes
//! of other users. So a failed read gives `None`, or nothing, and is no error. Apart from the mount table, a file is
//! parsed by the module that needs it.

use std::ffi::OsString;
use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

/// Leads to the program that this process runs, even if that file has been replaced.
pub fn own_program() -> &'static Path {
    Path::new("/proc/self/exe")
}

/// The path of a file that this process has open.
pub fn path_of_open_file(file: BorrowedFd<'_>) -> Option<PathBuf> {
    fs::read_link(link_to_open_file(file)).ok()
}

/// Leads to a file or directory that this process has open, even if no other path does.
pub(crate) fn link_to_open_file(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

pub(crate) fn own_open_file_count() -> Option<usize> {
    fs::read_dir("/proc/self/fd").ok().map(Iterator::count)
}

/// The text of proc_pid_status(5).
pub(crate) fn own_status() -> Option<String> {
    read_text("/proc/self/status")
}

/// The text of proc_pid_stat(5).
pub(crate) fn own_stat() -> Option<String> {
    read_text("/proc/self/stat")
}

/// The cgroups of this process, a line for each hierarchy (cgroups(7)).
pub(crate) fn own_cgroups() -> Option<String> {
    read_text("/proc/self/cgroup")
}

/// The inode that identifies the network namespace of this process.
pub(crate) fn own_network_namespace() -> Option<u64> {
    fs::metadata("/proc/self/ns/net").ok().map(|namespace| namespace.ino())
}

/// The tables of TCP sockets in this network namespace: IPv4, then IPv6. Each is read only when it is reached.
pub(crate) fn tcp_socket_tables() -> impl Iterator<Item = String> {
    ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().filter_map(read_text)
}

/// The table of Unix sockets in this network namespace. Their names need not be UTF-8.
pub(crate) fn unix_socket_table() -> Option<Vec<u8>> {
    fs::read("/proc/self/net/unix").ok()
}

/// The UUID that the kernel has drawn at its boot.
pub(crate) fn boot_id() -> Option<String> {
    read_text("/proc/sys/kernel/random/boot_id").map(|uuid| uuid.trim().to_owned())
}

/// The name of process 1 in this pid namespace.
pub(crate) fn init_name() -> Option<String> {
    read_text("/proc/1/comm").map(|name| name.trim().to_owned())
}

/// The processes that this user can see.
pub fn pids() -> impl Iterator<Item = Pid> {
    let pid_of = |entry: PathBuf| Pid::from_raw(entry.file_name()?.to_str()?.parse().ok()?);
    entries("/proc".into()).filter_map(pid_of)
}

/// The arguments of a process, each followed by a zero byte.
pub fn command_line(pid: Pid) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{pid}/cmdline")).ok()
}

pub fn working_directory(pid: Pid) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/cwd")).ok()
}

/// Leads to the root directory of a process, with the mounts that it sees.
pub fn root_link(pid: Pid) -> PathBuf {
    format!("/proc/{pid}/root").into()
}

/// A link for each file that a process has open. It leads to that file even in another mount namespace.
pub fn open_file_links(pid: Pid) -> impl Iterator<Item = PathBuf> {
    entries(format!("/proc/{pid}/fd").into())
}

/// The inodes of a process's sockets, from its highest descriptor down.
pub(crate) fn socket_inodes(pid: Pid) -> impl Iterator<Item = u32> {
    Vec::from_iter(open_file_links(pid)).into_iter().rev().filter_map(|link| {
        let target = fs::read_link(link).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// The text of proc_pid_status(5).
pub fn status(pid: Pid) -> Option<String> {
    read_text(&format!("/proc/{pid}/status"))
}

fn read_text(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// A line of the mount table.
#[derive(Debug, PartialEq)]
pub(crate) struct Mount {
    pub id: u32,
    /// The id of the mount in which the mount point lies.
    pub parent_id: u32,
    /// The major and minor number of the file system. On Btrfs, `stat` gives each subvolume other numbers.
    pub device: (u32, u32),
    /// What is mounted, as a path within its file system. A bind mount shows only a part of that.
    pub root: PathBuf,
    pub mount_point: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub file_system: String,
    /// The options of the file system, separated by commas. Those of the mount are not among them.
    pub options: String,
}

/// The mounts that this process sees.
pub(crate) fn mounts() -> Vec<Mount> {
    parse_mounts(&read_table("/proc/self/mountinfo"))
}

/// Parses the text of proc_pid_mountinfo(5), and skips lines of another form.
pub(crate) fn parse_mounts(table: &str) -> Vec<Mount> {
    table.lines().filter_map(parse_mount).collect()
}

fn parse_mount(line: &str) -> Option<Mount> {
    // The number of fields before the dash varies. The source, which follows the type, may be empty.
    let (of_mount, of_file_system) = line.split_once(" - ")?;
    let mut fields = of_mount.split(' ');
    let (id, parent_id) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    let (major, minor) = fields.next()?.split_once(':')?;
    let mut paths = fields.map(decode_path);
    let mut words = of_file_system.split(' ');
    Some(Mount {
        id,
        parent_id,
        device: (major.parse().ok()?, minor.parse().ok()?),
        root: paths.next()?,
        mount_point: paths.next()?,
        file_system: words.next()?.to_owned(),
        options: words.nth(1).unwrap_or_default().to_owned(),
    })
}

/// Reads a table of the system, which need not be UTF-8. Other bytes get the escapes of `decode_path`. An unreadable
/// file counts as empty.
pub(crate) fn read_table(path: impl AsRef<Path>) -> String {
    let mut text = String::new();
    for chunk in fs::read(path).unwrap_or_default().utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().map(|byte| format!("\\{byte:03o}")));
    }
    text
}

/// The mount table and fstab(5) write a space, a tab, a newline or a backslash in a path as a backslash and three
/// octal digits.
pub(crate) fn decode_path(field: &str) -> PathBuf {
    let mut path = Vec::new();
    let mut rest = field.as_bytes();
    loop {
        let (byte, after) = match rest {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', after @ ..] => {
                ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), after)
            }
            [byte, after @ ..] => (*byte, after),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(root: &str, mount_point: &str, file_system: &str, options: &str) -> Mount {
        Mount {
            id: 21,
            parent_id: 1,
            device: (8, 1),
            root: root.into(),
            mount_point: mount_point.into(),
            file_system: file_system.into(),
            options: options.into(),
        }
    }

    #[test]
    fn a_mount_may_have_optional_fields_and_no_source() {
        let table = "21 1 8:1 / / rw,relatime - ext4 /dev/a rw,discard\n\
            22 21 8:1 /a\\040b /c\\040-\\040d ro shared:1 master:2 - ext4 /dev/a rw\n\
            23 21 8:1 / /cg rw - cgroup  rw,memory\n";
        let wanted = [
            mount("/", "/", "ext4", "rw,discard"),
            Mount { id: 22, parent_id: 21, ..mount("/a b", "/c - d", "ext4", "rw") },
            Mount { id: 23, parent_id: 21, ..mount("/", "/cg", "cgroup", "rw,memory") },
        ];
        assert_eq!(parse_mounts(table), wanted);
    }

    #[test]
    fn lines_of_another_form_are_skipped() {
        let table =
            "\n21 1 8:1 / / rw\n22 1 8:1 / - ext4 /dev/a rw\n21 1 8:1 / /tmp rw - tmpfs tmpfs rw\n";
        assert_eq!(parse_mounts(table), [mount("/", "/tmp", "tmpfs", "rw")]);
    }

    #[test]
    fn escapes_are_decoded_once() {
        assert_eq!(decode_path(r"/a\040b\011c\012d\134e"), Path::new("/a b\tc\nd\\e"));
        assert_eq!(decode_path(r"/a\134040"), Path::new(r"/a\040"));
        assert_eq!(decode_path(r"/ä\303\244"), Path::new("/ää"));
        for no_escape in [r"/a\", r"/a\04", r"/a\048", r"/a\400"] {
            assert_eq!(decode_path(no_escape), Path::new(no_escape));
        }
    }

    #[test]
    fn a_table_may_have_bytes_that_are_not_utf_8() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"/gr\xfc\xc3\xa4n").unwrap();
        assert_eq!(
            decode_path(&read_table(&file)).into_os_string().into_vec(),
            b"/gr\xfc\xc3\xa4n"
        );
    }

    #[test]
    fn the_table_of_this_host_has_proc() {
        let found = mounts();
        assert!(found.iter().any(|mount| mount.mount_point == Path::new("/proc")), "{found:?}");
    }
}
