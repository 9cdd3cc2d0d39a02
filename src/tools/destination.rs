//! Checks the paths to which people send copies, so that none ends up in a place that was not meant.

use std::path::Path;

use anyhow::{Result, bail};

use crate::admin::shell::quoted;
use crate::disk::private::parent;

/// Refuses a path that looks like a place on another host, or whose directory does not exist. A missing directory is
/// often a share that is not mounted.
pub(crate) fn check_local(path: &Path) -> Result<()> {
    let text = path.to_string_lossy();
    let first = text.split('/').next().unwrap_or_default();
    if looks_remote(&text) {
        bail!(
            "{text} looks like a URL or a path on another host, and only a path on this host works here: mount that \
             place, or write ./{text} if you mean a local name"
        );
    }
    if first == "~" {
        bail!("{text} begins with a ~ that the shell has not expanded: write the whole path");
    }
    let dir = parent(path);
    if !dir.is_dir() {
        let dir = dir.to_string_lossy();
        bail!(
            "{dir} is not a directory: mount it, or create it first with mkdir -p {}",
            quoted(&dir)
        );
    }
    Ok(())
}

/// As for scp, a colon before the first slash ends a host or a scheme. A colon between digits is that of a time.
fn looks_remote(text: &str) -> bool {
    let first = text.split('/').next().unwrap_or_default();
    first.split_once(':').is_some_and(|(before, after)| {
        let is_time = before.ends_with(|c: char| c.is_ascii_digit())
            && after.chars().take(2).filter(char::is_ascii_digit).count() == 2;
        !is_time
    })
}
