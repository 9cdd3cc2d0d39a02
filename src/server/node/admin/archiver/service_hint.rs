//! What to do if the archive fails because of the unit that `packmaster service` has written.

use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::enrolment::ENVIRONMENT_FILE;

/// A hint to put before the error. None if this process is not such a service, or its unit is not the cause.
pub(super) fn for_archive(url: &str) -> Option<String> {
    let environment = std::env::var(ENVIRONMENT_FILE).ok()?;
    if url.starts_with("s3://") {
        let is_set = |name: std::ffi::OsString| name.to_string_lossy().starts_with("AWS_");
        return (!std::env::vars_os().any(|(name, _)| is_set(name))).then(|| {
            format!(
                "the service has no AWS_* variables. On each node's host, put them into its environment file (here \
                 {environment}), and run `packmaster service`. The error is: "
            )
        });
    }
    // A unit of a user has its file elsewhere, and no sandbox for files.
    let path = Some(Path::new(url.trim_start_matches("file://")))
        .filter(|_| environment.starts_with("/etc/"))?;
    let nearest = path.ancestors().find(|directory| directory.exists())?;
    let is_hidden = ["/home", "/root"].iter().any(|top| path.starts_with(top) && !path.exists());
    (is_hidden || is_in_private_tmp(url) || access(nearest, Access::WRITE_OK) == Err(Errno::ROFS)).then(|| {
        "the service's sandbox does not include this directory. To add it, run this on each node's host: \
         `sudo packmaster service`. The error is: "
            .to_owned()
    })
}

/// Whether the archive would be written to the service's own /tmp, which systemd deletes when the service stops.
pub(super) fn is_in_private_tmp(url: &str) -> bool {
    let path = Path::new(url.trim_start_matches("file://"));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let is_private = |top: &&str| {
        mounts
            .lines()
            .any(|line| line.contains("/systemd-private-") && line.split(' ').nth(4) == Some(*top))
    };
    ["/tmp", "/var/tmp"].iter().filter(|top| path.starts_with(top)).any(is_private)
}
