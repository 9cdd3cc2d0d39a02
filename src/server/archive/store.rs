//! The place where an archive's objects are: a directory, or a prefix in an S3 bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use packmaster_core::replica::SourceError;
use reqwest::Url;

use super::directory::DirectoryStore;
use super::encoding::ArchiveEncryptionKeys;
use super::names::Piece;
use super::s3::{Patience, S3Store};
use crate::disk::destination::check_local_path;

/// The pieces in a page of S3. It is the unit in which the cost of a listing is counted.
pub const PAGE_PIECES: u64 = 1000;

/// Where a listing continues.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    /// Only greater names are listed.
    pub after: String,
    /// From the page before, if the store gives such tokens.
    pub token: Option<String>,
}

impl Cursor {
    pub fn after(name: String) -> Cursor {
        Cursor { after: name, token: None }
    }
}

/// A part of a listing, in the order of the names. A page that is not the last may be empty.
pub struct Page<T> {
    pub items: Vec<T>,
    pub next: Option<Cursor>,
}

/// Stores objects by folder and name. Calls block, and several threads may make them at once.
pub trait Store: Send + Sync {
    /// Lists the folders directly below the root whose names begin with `prefix`. A folder may have no objects.
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>, SourceError>;
    /// Lists the objects of a folder that are named like pieces.
    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>, SourceError>;
    /// Reads an object. None if there is no such object.
    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError>;
    /// Whether an object exists and can be read.
    fn is_readable(&self, folder: &str, name: &str) -> Result<bool, SourceError> {
        Ok(self.get(folder, name)?.is_some())
    }
    /// Creates or replaces an object, durably and in one step.
    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError>;

    /// Removes an object. It is not an error if the object is missing.
    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError>;

    /// Removes the unfinished objects of dead writers, if a listing has seen some. Only for an archive that is proved
    /// to be the caller's own.
    fn remove_abandoned_parts(&self) {}

    /// The path of an archive in a directory.
    fn directory(&self) -> Option<&Path> {
        None
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys;

    /// Whether a reader should fetch objects before it needs them, which takes threads and memory.
    fn should_prefetch(&self) -> bool {
        true
    }
}

/// The directory of an archive that `open` accepts. None for S3.
pub fn local_path(place: &str) -> Option<PathBuf> {
    match parse_url(place) {
        Some(url) if url.scheme() == "file" => url.to_file_path().ok(),
        Some(_) => None,
        None => Some(PathBuf::from(place)),
    }
}

/// Opens the place that a user has named. This checks the name and the settings, and sends no request.
pub fn open(
    place: &str,
    writes: bool,
    keys: ArchiveEncryptionKeys,
    patience: Patience,
) -> Result<Arc<dyn Store>, SourceError> {
    let refused = |why: &dyn std::fmt::Display| SourceError::Refused(format!("{place}: {why}"));
    let path = match &parse_url(place) {
        Some(url) if url.scheme() == "file" => {
            url.to_file_path().map_err(|()| refused(&"write a local directory as file:///PATH"))?
        }
        Some(url) if matches!(url.scheme(), "s3" | "s3a" | "https") => {
            return Ok(Arc::new(S3Store::open(url, keys, patience).map_err(|why| refused(&why))?));
        }
        None if place.to_ascii_lowercase().starts_with("s3:") => {
            return Err(refused(&"write a place in S3 as s3://BUCKET/PREFIX, with two slashes"));
        }
        None if place.is_empty() => {
            return Err(SourceError::Refused("the name of the archive is empty".to_owned()));
        }
        None if place != "-" => PathBuf::from(place),
        _ => return Err(refused(&"an archive is a directory or s3://BUCKET/PREFIX")),
    };
    check_archive_path(&path, writes).map_err(|why| SourceError::Refused(why.to_string()))?;
    Ok(Arc::new(DirectoryStore::new(path, keys)))
}

fn parse_url(place: &str) -> Option<Url> {
    if place.contains("://") { Url::parse(place).ok() } else { None }
}

fn check_archive_path(path: &Path, writes: bool) -> anyhow::Result<()> {
    // An archive that exists can be read, whatever its name looks like.
    if writes || !path.is_dir() {
        check_local_path(path)?;
    }
    if !path.is_dir() && (path.exists() || !writes) {
        anyhow::bail!("{} is not a directory", path.display());
    }
    Ok(())
}
