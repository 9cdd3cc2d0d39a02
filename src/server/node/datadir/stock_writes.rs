//! The advice for a node's data file to which stock Durus has appended.
//!
//! Adopting that file in place would give it a generation that the cluster has never agreed on. So the commits of stock
//! Durus go into a copy, and the node continues with its own.

use std::path::{Path, PathBuf};

use crate::system::{parent, quoted_path, with_suffix};

/// `offset` is where the transactions of stock Durus begin.
pub fn advice(file: &Path, offset: u64) -> String {
    let directory = parent(file);
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let len = file.metadata().map_or(0, |file| file.len());
    let copy = unused_name_of_copy(&directory, len);
    let [file, copy] = [file, &copy].map(quoted_path);
    // If the line is repeated after the node has committed again, `cmp` keeps it from cutting those commits off.
    format!(
        "stock Durus has appended to {file}, which is the data file of a node. The cluster does not have these \
         commits: see \"Stock Durus has written to a node's file\" in guides/install.md. Run this command once. It \
         moves them into a copy, so that the node can start: cp -n {file} {copy} && cmp {file} {copy} && \
         truncate -s {offset} {file}"
    )
}

/// An earlier copy may have other commits of the same length.
fn unused_name_of_copy(directory: &Path, len: u64) -> PathBuf {
    let mut copy = with_suffix(directory, &format!(".stock-{len}.durus"));
    let mut number = 1;
    while copy.symlink_metadata().is_ok() {
        number += 1;
        copy = with_suffix(directory, &format!(".stock-{len}-{number}.durus"));
    }
    copy
}
