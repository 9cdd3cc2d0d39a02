//! Remembers that this node has built a base which differed from its source, or from the elected base.
//!
//! Either is a sign of faulty hardware, which the status shows until a later build is right. A restart repairs no
//! hardware, so the sign is the name of an empty file.

use packmaster_proto::control::DiscardedBase;
use serde::{Deserialize, Serialize};

use crate::node::state::{Context, DiskTaskPurpose, local_file};
use crate::storage::task::DiskTask;
use crate::storage::{Disk, DiskError};
use crate::types::Generation;

#[derive(Default, Serialize, Deserialize)]
pub struct DiscardedBases {
    /// The oldest first.
    signs: Vec<DiscardedBase>,
}

fn file_name(sign: DiscardedBase) -> String {
    let kind = if sign.matches_source { "other" } else { "wrong" };
    format!("sign-{kind}-base-{}", sign.generation)
}

fn from_file_name(name: &str) -> Option<DiscardedBase> {
    match Vec::from_iter(name.split('-'))[..] {
        ["sign", kind @ ("other" | "wrong"), "base", number] => Some(DiscardedBase {
            generation: number.parse().ok()?,
            matches_source: kind == "other",
        }),
        _ => None,
    }
}

impl DiscardedBases {
    pub fn read(disk: &dyn Disk) -> Result<DiscardedBases, DiskError> {
        if mutant!(WrongBaseForgotten) {
            return Ok(DiscardedBases::default());
        }
        let mut signs = Vec::from_iter(disk.list()?.iter().filter_map(|name| from_file_name(name)));
        signs.sort_by_key(|sign| (sign.generation, sign.matches_source));
        Ok(DiscardedBases { signs })
    }

    pub fn newest(&self) -> Option<DiscardedBase> {
        self.signs.last().copied()
    }

    pub fn on_differs_from_source(&mut self, generation: Generation, cx: &mut Context) {
        slog::crit!(cx.log, "this node has built a wrong base, and discards it. Check its memory and its disk";
            "generation" => generation.0);
        self.store(DiscardedBase { generation: generation.0, matches_source: false }, cx);
    }

    pub fn on_differs_from_elected(&mut self, generation: Generation, cx: &mut Context) {
        self.store(DiscardedBase { generation: generation.0, matches_source: true }, cx);
    }

    /// A rebase onto the generation of a sign belongs to the same pack, so nobody has had the time to see that sign.
    pub fn on_right_rebase(&mut self, generation: Generation, cx: &mut Context) {
        if self.newest().is_some_and(|sign| sign.generation != generation.0) {
            self.clear(cx);
        }
    }

    pub fn clear(&mut self, cx: &mut Context) {
        if !self.signs.is_empty() {
            local_file::remove_files(self.signs.drain(..).map(file_name).collect(), cx);
        }
    }

    fn store(&mut self, sign: DiscardedBase, cx: &mut Context) {
        cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Create { name: file_name(sign) });
        self.signs.retain(|other| *other != sign);
        self.clear(cx);
        self.signs.push(sign);
        cx.request_heartbeat();
    }
}
