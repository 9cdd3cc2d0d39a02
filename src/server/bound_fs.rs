//! Changes files by their paths, without ever changing another directory that has appeared at the path of a node's.
//!
//! A node is bound to the directory that it has locked (`disk::bound`). Each path below that directory is replaced by
//! a [`BoundPath`], which leads through a descriptor. All other paths stay as they are, and so do all paths in a
//! process that is no node. Code that a node runs must use this module, or `disk::durable`,
//! in place of `std::fs` to change a file.

use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::{fs, io};

use crate::system::{follow_links, lock, normalise_path};

/// The bindings of this process, the newest last. Only tests have more than one.
static BINDINGS: Mutex<Vec<Weak<dyn Binding>>> = Mutex::new(Vec::new());
/// See [`keep_until_exit`].
static KEPT_UNTIL_EXIT: Mutex<Option<Arc<dyn Binding>>> = Mutex::new(None);

/// A directory that this process is bound to.
pub(crate) trait Binding: Send + Sync {
    /// The rest of an absolute `path` that begins with the path of this directory.
    fn strip_from<'a>(&self, path: &'a Path) -> Option<&'a Path>;
    /// Leads to this directory, wherever it is. In a removed directory, no name exists or can be created.
    fn path(&self) -> io::Result<BoundPath>;
    /// Fails unless this directory is at its path.
    fn check(&self) -> io::Result<()>;
}

/// A path for system calls. It is valid as long as this value lives, and is not for messages.
pub(crate) struct BoundPath {
    path: PathBuf,
    /// Keeps the descriptor open, so that its number cannot come to mean another file.
    descriptor: Option<Arc<OwnedFd>>,
}

/// The path through which to create, write, rename or remove `path`. Fails below a bound directory that is not at its
/// path, since the change may be based on what the caller has read from another directory.
pub(crate) fn path_for_change(path: &Path) -> io::Result<BoundPath> {
    let Some((binding, below)) = find_above(path) else { return Ok(BoundPath::unbound(path)) };
    binding.check()?;
    Ok(binding.path()?.join(below))
}

/// The path through which to open or examine `path`.
pub(crate) fn path_for_use(path: &Path) -> io::Result<BoundPath> {
    let Some((binding, below)) = find_above(path) else { return Ok(BoundPath::unbound(path)) };
    Ok(binding.path()?.join(below))
}

/// Fails if `path` is in a bound directory that is not at its path. What is read there is then not the node's own.
pub(crate) fn check(path: &Path) -> io::Result<()> {
    find_above(path).map_or(Ok(()), |(binding, _)| binding.check())
}

pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path_for_change(path)?)
}

pub(crate) fn remove_dir_all(path: &Path) -> io::Result<()> {
    fs::remove_dir_all(path_for_change(path)?)
}

/// Binds the paths below this directory, until it is dropped.
pub(crate) fn register(binding: &Arc<impl Binding + 'static>) {
    let mut all = lock(&BINDINGS);
    all.retain(|binding| binding.strong_count() > 0);
    all.push(Arc::<_>::downgrade(&(binding.clone() as Arc<dyn Binding>)));
}

/// Keeps the directory at `path` bound after its disk was dropped, for what the process writes last.
pub(crate) fn keep_until_exit(path: &Path) {
    *lock(&KEPT_UNTIL_EXIT) = find_above(path).map(|(binding, _)| binding);
}

/// The bound directory that is or contains `path`, and the rest of that path.
fn find_above(path: &Path) -> Option<(Arc<dyn Binding>, PathBuf)> {
    let all = Vec::from_iter(lock(&BINDINGS).iter().rev().filter_map(Weak::upgrade));
    if all.is_empty() {
        return None;
    }
    let find = |path: PathBuf| {
        all.iter().find_map(|binding| Some((binding.clone(), binding.strip_from(&path)?.into())))
    };
    find(normalise_path(path).ok()?).or_else(|| find(follow_links(path)))
}

impl BoundPath {
    pub(crate) fn unbound(path: &Path) -> BoundPath {
        BoundPath { path: path.to_owned(), descriptor: None }
    }

    /// `link` leads to what `descriptor` has open.
    pub(crate) fn through(link: PathBuf, descriptor: Arc<OwnedFd>) -> BoundPath {
        BoundPath { path: link, descriptor: Some(descriptor) }
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> BoundPath {
        let name = name.as_ref();
        let is_empty = name.is_empty();
        let path = if is_empty { self.path.clone() } else { self.path.join(name) };
        BoundPath { path, descriptor: self.descriptor.clone() }
    }
}

impl Deref for BoundPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for BoundPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}
