//! Publishes the administrator's certificate of a playground with TLS, so that `ctl` finds it without options. A
//! directory that belongs to the same user has a link to it for each node, named after the node's address.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::process::getuid;

/// The directory of the links. Another user can create a directory of this name first, so its owner is checked.
fn links_directory() -> PathBuf {
    std::env::temp_dir().join(format!("packmaster-{}", getuid().as_raw()))
}

fn is_private_to_user(place: &Path) -> bool {
    fs::symlink_metadata(place).is_ok_and(|metadata| {
        metadata.is_dir() && metadata.uid() == getuid().as_raw() && metadata.mode() & 0o022 == 0
    })
}

/// The directory with the certificate for the node at this address, if a playground with TLS runs there.
pub(crate) fn playground_cert_directory(address: &str) -> Option<PathBuf> {
    let place = links_directory();
    let link = place.join(address);
    // An address with a slash would leave the directory.
    (!address.contains('/') && is_private_to_user(&place) && link.exists()).then_some(link)
}

/// Links that are removed when this is dropped.
pub struct AdminCertSymlinks(Vec<PathBuf>);

impl AdminCertSymlinks {
    /// Replaces what earlier playgrounds have left for these addresses. Without a `directory`, there is no TLS.
    pub fn new(addresses: &[&str], directory: Option<&Path>) -> io::Result<AdminCertSymlinks> {
        let place = links_directory();
        let links: Vec<PathBuf> = addresses.iter().map(|address| place.join(address)).collect();
        if place.exists() && !is_private_to_user(&place) {
            return match directory {
                Some(_) => Err(io::Error::other(format!(
                    "{} belongs to another user, or others may write into it: remove it",
                    place.display()
                ))),
                None => Ok(AdminCertSymlinks(Vec::new())),
            };
        }
        links.iter().for_each(|link| _ = fs::remove_file(link));
        let Some(directory) = directory else { return Ok(AdminCertSymlinks(Vec::new())) };
        DirBuilder::new().recursive(true).mode(0o700).create(&place)?;
        let published = AdminCertSymlinks(links);
        for link in &published.0 {
            symlink(directory, link)?;
        }
        Ok(published)
    }
}

impl Drop for AdminCertSymlinks {
    fn drop(&mut self) {
        self.0.iter().for_each(|link| _ = fs::remove_file(link));
        // Fails while another playground uses the directory.
        let _ = fs::remove_dir(links_directory());
    }
}
