//! The files that are to follow the current ones, which `ctl generations` lists too.

use serde::{Deserialize, Serialize};

use crate::admin::view::ClusterView;
use crate::types::bytes_text;

/// A base that a node builds, fetches or has finished, and that is not current yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewFileRow {
    /// The member's name.
    pub node: String,
    /// Its generation.
    pub number: u64,
    /// Length of the file.
    pub bytes: u64,
    /// Whether a pack or a rebase works on it, or will continue with it.
    pub in_use: bool,
}

pub(super) fn new_file_rows(view: &ClusterView) -> Vec<NewFileRow> {
    let mut new_files = Vec::new();
    for (member, beat) in view.fresh_beats() {
        let current = beat.position.as_ref().map_or(0, |position| position.generation);
        let files = beat.report().new_files.iter().filter(|file| file.generation > current);
        new_files.extend(files.map(|file| NewFileRow {
            node: member.name.clone(),
            number: file.generation,
            bytes: file.bytes,
            in_use: file.is_in_use,
        }));
    }
    new_files
}

impl NewFileRow {
    /// A sentence for people.
    pub fn text(&self) -> String {
        let why = if self.in_use {
            "for a pack or a rebase"
        } else {
            "until it can tell whether it has all commits in that file"
        };
        format!(
            "{} also keeps {} of generation {}, {why}.",
            self.node,
            bytes_text(self.bytes),
            self.number
        )
    }
}
