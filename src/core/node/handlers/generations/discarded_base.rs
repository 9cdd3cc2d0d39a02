//! Remembers that this node has built a base which differed from its source, or from the elected base.
//!
//! Either is a sign of faulty hardware. A restart repairs no hardware, so the signs are files:
//!
//! * A base that is known to be *wrong* leaves an empty file, until a later build is right.
//! * A learner's base that differs is *disputed*: beside a single voter, it may be the right one. Later packs would
//!   agree on the wrong data, and remove the older files. So it stays until an administrator takes it away.

use packmaster_proto::control::DiscardedBase;
use serde::{Deserialize, Serialize};

use crate::node::state::{Context, DiskTaskPurpose, local_file};
use crate::storage::task::{DiskTask, disputed_base_name};
use crate::storage::{Disk, DiskError};
use crate::types::Generation;

#[derive(Default, Serialize, Deserialize)]
pub struct DiscardedBases {
    /// A crash can leave more than one.
    wrong: Vec<Generation>,
    disputed: Option<Generation>,
}

fn wrong_base_sign(generation: Generation) -> String {
    format!("sign-wrong-base-{generation}")
}

/// The generations that have a file in `names`, which `name_of` has named.
fn generations_in(names: &[String], name_of: fn(Generation) -> String) -> Vec<Generation> {
    let generation_of = |name: &String| {
        let generation =
            Generation(name.trim_matches(|letter: char| !letter.is_ascii_digit()).parse().ok()?);
        (name_of(generation) == *name).then_some(generation)
    };
    names.iter().filter_map(generation_of).collect()
}

impl DiscardedBases {
    pub fn read(disk: &dyn Disk) -> Result<DiscardedBases, DiskError> {
        let names = if !mutant!(WrongBaseForgotten) { disk.list()? } else { Vec::new() };
        Ok(DiscardedBases {
            wrong: generations_in(&names, wrong_base_sign),
            disputed: generations_in(&names, disputed_base_name).pop(),
        })
    }

    pub fn report(&self, cx: &Context) -> Option<DiscardedBase> {
        let disputed = self.still_disputed(cx);
        let generation = disputed.or(self.wrong.iter().copied().max())?;
        Some(DiscardedBase { generation: generation.0, is_disputed: disputed.is_some() })
    }

    pub fn on_wrong_base(&mut self, generation: Generation, cx: &mut Context) {
        slog::crit!(cx.log, "this node has built a wrong base, and discards it. Check its memory and its disk";
            "generation" => generation.0);
        cx.queue_task(
            DiskTaskPurpose::Housekeeping,
            DiskTask::Create { name: wrong_base_sign(generation) },
        );
        self.wrong.retain(|other| *other != generation);
        self.forget_wrong_bases(cx);
        self.wrong.push(generation);
        cx.request_heartbeat();
    }

    /// Removes or keeps `file`. Only the first disputed base is kept, so that they cannot fill the disk.
    pub fn on_differs_from_elected(
        &mut self,
        file: String,
        generation: Generation,
        cx: &mut Context,
    ) {
        // A voter of three has missed the pack of a majority. A learner cannot know how many voters there were then.
        let voters = cx.control.voters();
        let is_outvoted = voters.len() > 2 && voters.contains(&cx.setup.id);
        if is_outvoted {
            self.on_wrong_base(generation, cx);
        }
        if is_outvoted || self.still_disputed(cx).is_some() {
            return local_file::remove_files(vec![file], cx);
        }
        self.disputed = Some(generation);
        cx.queue_task(
            DiskTaskPurpose::Housekeeping,
            DiskTask::Rename { from: file, to: disputed_base_name(generation) },
        );
    }

    /// A rebase onto the generation of a sign belongs to the same pack, so nobody has had the time to see that sign.
    pub fn on_right_rebase(&mut self, generation: Generation, cx: &mut Context) {
        if !self.wrong.contains(&generation) {
            self.forget_wrong_bases(cx);
        }
    }

    pub fn forget_wrong_bases(&mut self, cx: &mut Context) {
        if !self.wrong.is_empty() {
            local_file::remove_files(self.wrong.drain(..).map(wrong_base_sign).collect(), cx);
        }
    }

    pub fn still_disputed(&self, cx: &Context) -> Option<Generation> {
        self.disputed.filter(|generation| {
            cx.setup.disk.exists(&disputed_base_name(*generation)).unwrap_or(true)
        })
    }
}
