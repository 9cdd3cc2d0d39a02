//! Commits of a stock client, and the check that they stay in some file. The check uses no code of packmaster.
//!
//! Each order has a unique marker, and the root refers to it for ever. So no pack may give one up.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cluster_tests::wait;

use crate::enrolment::hosts::Hosts;

/// A search can miss a file that a node just renames. An order is lost if all searches within this time miss it.
const SEARCH_LIMIT: Duration = Duration::from_secs(10);

/// The markers of the orders that were acknowledged.
#[derive(Default)]
pub struct Orders {
    attempt_count: usize,
    acknowledged: Vec<String>,
    /// The number of the last order that the running process has acknowledged.
    last_of_process: Option<usize>,
    /// The orders that every later start knows of: the first one, and the last one before a clean exit.
    proved: Vec<usize>,
}

impl Orders {
    /// Returns whether the node has acknowledged a new order. It may refuse, or not answer.
    pub fn commit(&mut self, hosts: &Hosts) -> bool {
        self.attempt_count += 1;
        let marker = format!("order-{:04}-is-here", self.attempt_count);
        let code = format!(
            "import durus.serialize
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict
durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False
storage = ClientStorage(port=2972); storage.s.settimeout(3); c = Connection(storage)
c.root[{}] = PersistentDict(marker='{marker}'); c.commit(); print(*c.root)",
            self.attempt_count
        );
        let present = hosts.attempt(0, &format!("python -c \"{code}\""));
        let is_acknowledged = present.is_ok();
        present.iter().for_each(|present| self.check_none_is_ignored(present));
        println!("  {marker}: {}", if is_acknowledged { "acknowledged" } else { "no answer" });
        self.acknowledged.extend(is_acknowledged.then_some(marker));
        is_acknowledged
    }

    /// The property: no node takes a commit while it can know that an acknowledged one is missing.
    fn check_none_is_ignored(&mut self, present: &str) {
        let is_missing = |order: &&usize| !present.split(' ').any(|key| key == order.to_string());
        let missing = Vec::from_iter(self.proved.iter().filter(is_missing));
        assert!(missing.is_empty(), "a node has taken a commit without the orders {missing:?}");
        self.proved.extend(self.acknowledged.is_empty().then_some(self.attempt_count));
        self.last_of_process = Some(self.attempt_count);
    }

    pub fn note_exit(&mut self, is_clean: bool) {
        if let Some(last) = self.last_of_process.take().filter(|_| is_clean) {
            self.proved.truncate(1);
            self.proved.push(last);
        }
    }

    pub fn note_accepted_loss(&mut self) {
        self.proved.truncate(1);
    }

    /// The property: each acknowledged order is in some file below `top`.
    #[track_caller]
    pub fn check_in_some_file(&self, top: &Path) {
        let mut missing = self.acknowledged.clone();
        wait::within(SEARCH_LIMIT, || {
            strike_found(top, &mut missing);
            missing.is_empty().then_some(())
        });
        assert!(missing.is_empty(), "acknowledged commits are in no file any more: {missing:?}");
    }
}

/// Takes the markers out of `missing` that are in the bytes of a file below `dir`.
fn strike_found(dir: &Path, missing: &mut Vec<String>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            _ if missing.is_empty() => return,
            Ok(kind) if kind.is_dir() => strike_found(&entry.path(), missing),
            Ok(kind) if kind.is_file() => {
                let bytes = fs::read(entry.path()).unwrap_or_default();
                let text = String::from_utf8_lossy(&bytes);
                missing.retain(|marker| !text.contains(marker));
            }
            _ => {}
        }
    }
}
