//! What to do if the archive fails because of the unit that `packmaster service` has written.

use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::archive::AwsVariables;
use crate::enrolment::{ENVIRONMENT_FILE, SERVICE_MOUNTS};
use crate::procfs;

/// A hint to put before the error. None if this process is not such a service, or its unit is not the cause.
pub(super) fn archive_error_hint(url: &str) -> Option<String> {
    let environment = std::env::var(ENVIRONMENT_FILE).ok()?;
    if url.starts_with("s3://") {
        let lacks_keys = AwsVariables::from_environment().is_ok_and(|set| !set.has_keys());
        return lacks_keys.then(|| {
            format!(
                "the service has no keys for S3. On each node's host, put AWS_ACCESS_KEY_ID=... and \
                 AWS_SECRET_ACCESS_KEY=... into its environment file (here {environment}), and run \
                 `packmaster service`. The error is: "
            )
        });
    }
    is_outside_sandbox(url).then(|| {
        "the service's sandbox does not include this directory. To add it, run this on each node's host: \
         `sudo packmaster service`. The error is: "
            .to_owned()
    })
}

pub(super) fn runs_as_packmaster_service() -> bool {
    std::env::var_os(ENVIRONMENT_FILE).is_some()
}

/// Whether this process is such a service, and its unit hides the directory at `url`, or makes it read-only.
pub(super) fn is_outside_sandbox(url: &str) -> bool {
    // A unit of a user has its file elsewhere, and no sandbox for files.
    if !std::env::var(ENVIRONMENT_FILE).is_ok_and(|file| file.starts_with("/etc/")) {
        return false;
    }
    let path = Path::new(url.trim_start_matches("file://"));
    let Some(nearest) = path.ancestors().find(|directory| directory.exists()) else { return false };
    let is_hidden = ["/home", "/root"].iter().any(|top| path.starts_with(top) && !path.exists());
    // The unit has these directories for writing, so it is their own mount that is read-only.
    let is_mount = SERVICE_MOUNTS.iter().any(|top| path.starts_with(top));
    let is_read_only = !is_mount && access(nearest, Access::WRITE_OK) == Err(Errno::ROFS);
    is_hidden || is_in_private_tmp(url) || is_read_only
}

/// Whether the archive would be written to the service's own /tmp, which systemd deletes when the service stops.
pub(super) fn is_in_private_tmp(url: &str) -> bool {
    let path = Path::new(url.trim_start_matches("file://"));
    let mut mounts = procfs::mounts();
    mounts.retain(|mount| mount.root.to_string_lossy().contains("/systemd-private-"));
    let is_private = |top: &&str| mounts.iter().any(|mount| mount.mount_point == Path::new(top));
    ["/tmp", "/var/tmp"].iter().filter(|top| path.starts_with(top)).any(is_private)
}
