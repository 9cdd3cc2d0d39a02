//! Who has written a piece. That tells a database from its copy, which has the same origin, and from the clone of its
//! host, which also has the same host name and path.

use std::fmt;
use std::path::Path;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::control::Settings;
use serde::{Deserialize, Serialize};

use super::object::PieceSummary;
use crate::config::HostSystemFiles;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WriterPlace {
    pub host: String,
    /// The node's data directory, or the directory of the replica.
    pub directory: String,
    /// None for `replicate`.
    pub node: Option<String>,
    /// A random id of the node's process. None for `replicate`, and before 0.10.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
}

/// What a node's process knows once it has written a piece to an archive. It outlasts the process's writers.
#[derive(Clone)]
pub struct OwnUploads {
    /// Who had written the piece before its first one. That process is the earlier start, whatever the clocks say.
    pub(super) predecessor: Option<WriterPlace>,
    /// Where its last update has ended.
    pub(super) timeline: u32,
    /// The last time at which the archive was found to have its history; 0 if that is not known.
    pub(super) current_us: u64,
}

impl WriterPlace {
    /// A node calls this once.
    pub fn on_this_host(directory: &Path, node: Option<&str>) -> WriterPlace {
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let directory = directory.to_string_lossy().into_owned();
        let process = node.map(|_| format!("{:016x}", getrandom::u64().expect("a random number")));
        let node = node.map(str::to_owned);
        WriterPlace { host: HostSystemFiles::name(), directory, node, process }
    }

    /// Whether both are the same member in different places. It has moved, or one is a copy.
    pub(super) fn is_same_node_elsewhere(&self, other: &WriterPlace) -> bool {
        self.is_same_node(other) && (&self.host, &self.directory) != (&other.host, &other.directory)
    }

    pub(super) fn is_same_node(&self, other: &WriterPlace) -> bool {
        self.node.is_some() && self.node == other.node
    }
}

impl fmt::Display for WriterPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.node.as_deref().unwrap_or("replicate");
        f.write_str(&printable(&format!("{name} on the host {}, in {}", self.host, self.directory)))
    }
}

/// The retention of the previous writer, after the same node has begun to write from another place.
///
/// That may be a staging copy with a shorter `archive.keep`. Production needs time to notice it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FormerRetention {
    /// 0: nothing is removed.
    pub keep_us: u64,
    pub until_us: u64,
}

impl FormerRetention {
    const LASTS_US: u64 = 3 * 86_400_000_000;

    /// The value for the pieces that `writer` adds after `last`.
    pub(super) fn after(
        last: &PieceSummary,
        writer: Option<&WriterPlace>,
    ) -> Option<FormerRetention> {
        let last_us =
            last.current_us.max(last.last_transaction().map(|last| last.time_us)).unwrap_or(0);
        let has_moved = writer
            .zip(last.writer.as_ref())
            .is_some_and(|(new, old)| new.is_same_node_elsewhere(old));
        let new = || FormerRetention {
            keep_us: Settings::from_texts(&last.settings).archive_keep_us,
            until_us: last_us.saturating_add(Self::LASTS_US),
        };
        last.former_retention
            .filter(|former| former.until_us > last_us)
            .or_else(|| has_moved.then(new))
    }

    /// The longer one of this retention and `own_keep_us`, while this one lasts.
    pub(crate) fn keep_us_at(self, now_us: u64, own_keep_us: u64) -> u64 {
        match self.keep_us {
            _ if now_us >= self.until_us || own_keep_us == 0 => own_keep_us,
            0 => 0,
            keep_us => keep_us.max(own_keep_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shorter_retention_waits_only_after_the_same_node_has_changed_its_place() {
        let place =
            |directory: &str, node| WriterPlace::on_this_host(directory.as_ref(), Some(node));
        let last = PieceSummary {
            writer: Some(Box::new(place("/site", "n1"))),
            settings: [("archive.keep".into(), "9s".into())].into(),
            current_us: Some(5),
            ..PieceSummary::default()
        };
        assert_eq!(FormerRetention::after(&last, Some(&place("/site", "n1"))), None);
        assert_eq!(FormerRetention::after(&last, Some(&place("/other", "n2"))), None);
        let former = FormerRetention::after(&last, Some(&place("/staging", "n1"))).unwrap();
        assert_eq!(
            [0, 1, 10_000_000].map(|own| former.keep_us_at(6, own)),
            [0, 9_000_000, 10_000_000]
        );
        assert_eq!(former.keep_us_at(5 + FormerRetention::LASTS_US, 1), 1);
    }
}
