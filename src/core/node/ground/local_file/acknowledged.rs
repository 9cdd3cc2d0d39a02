//! What the cluster setting `durability` means for a node: what its clients may be told, and what it shows.
//!
//! `replication::quorum` defines the committed and the acknowledged position. They have these effects on a node:
//!
//! * A node shows what is committed. The master also shows what it has acknowledged, if that is more, because its own
//!   clients must see their own commits.
//! * A client of another node is told of its commit when that node shows it, so when it is committed, also with
//!   `local`. If it were told earlier, its next command would have to wait for the same moment. So `local` can only
//!   lose what clients of the master were told.
//! * An acknowledgement is never taken back: the acknowledged position only increases, even if the setting changes.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::mutants;
use crate::mutants::Mutant;
use crate::node::ground::context::Context;
use crate::replication::quorum::Durability;
use crate::types::{Now, Seq};

/// The times of acknowledged and uncommitted transactions are kept separately if they are at least this far apart.
const TIMES_APART_MS: u64 = 20;

/// Up to where clients may be told of transactions, and since when.
#[derive(Default, Serialize, Deserialize)]
pub struct Acknowledged {
    /// Clients may be told of transactions up to here. It can only be above `committed` with durability `local`, on a
    /// node that is or was master.
    pub upto: Seq,
    /// Acknowledged transactions above the committed position: the last one of each moment, and when it was
    /// acknowledged.
    pub alone: VecDeque<(Seq, Now)>,
    /// When `upto` last increased, or when the first commit began to wait for that.
    pub moved: Now,
}

impl Context {
    pub fn durability(&self) -> Durability {
        self.settings.durability
    }

    /// On a slave: the master has announced up to where clients may be told of committed transactions.
    pub fn learn_acknowledged(&mut self, announced: Seq) {
        let committed = match mutants::broken(Mutant::AnnouncedBelieved) {
            true => announced,
            false => self.file.committed,
        };
        self.acknowledged.upto = self.acknowledged.upto.max(announced.min(committed));
    }

    /// The position that the master announces to its slaves.
    pub fn acknowledged(&self) -> Seq {
        self.acknowledged.upto
    }

    /// Notes since when the newest transactions have been acknowledged without being committed (durability `local`).
    pub fn note_alone(&mut self) {
        let (committed, acknowledged, now) =
            (self.file.committed, self.acknowledged.upto, self.now);
        let alone = &mut self.acknowledged.alone;
        while alone.front().is_some_and(|(seq, _)| *seq <= committed) {
            alone.pop_front();
        }
        if acknowledged <= committed {
            return;
        }
        match alone.back_mut() {
            Some((seq, at)) if now.since_ms(*at) < TIMES_APART_MS => *seq = acknowledged,
            Some((seq, _)) if *seq >= acknowledged => {}
            _ => alone.push_back((acknowledged, now)),
        }
    }
}
