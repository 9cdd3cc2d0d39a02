//! A tree of objects below the last holder, on which a mark has to work. Its client lets it grow, cuts branches off,
//! and links them again some commits later. So garbage becomes live again, also while a pack runs.

use super::plans::{LAST_HOLDER, PlanPrerequisite};
use super::{Client, value_of};
use crate::parse::Object;
use crate::rng::Rng;

const CHILDREN_MAX: usize = 3;
const DEPTH_MAX: u32 = 5;

/// One transaction on the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TreeTask {
    change: TreeChange,
    /// Its digits choose the way from the holder to the object that is changed.
    path: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TreeChange {
    Grow,
    /// The client keeps the branch in hand.
    Cut,
    Relink(u64),
}

impl Client {
    pub(super) fn choose_tree_task(&self, rng: &mut Rng) -> TreeTask {
        let change = match self.hand {
            Some(branch) if rng.chance(150) => TreeChange::Relink(branch),
            None if rng.chance(300) => TreeChange::Cut,
            _ => TreeChange::Grow,
        };
        TreeTask { change, path: rng.number() }
    }

    pub(super) fn work_out_tree(
        &mut self,
        root: &Object,
        TreeTask { change, mut path }: TreeTask,
    ) -> Result<(), PlanPrerequisite> {
        let mut oid = root.refs[LAST_HOLDER];
        let mut object = self.get(oid)?;
        let depth = if change == TreeChange::Cut { 2 } else { DEPTH_MAX };
        for _ in 0..depth {
            let Some(&child) = object.refs.get(path as usize % CHILDREN_MAX) else { break };
            (oid, object, path) = (child, self.get(child)?, path / CHILDREN_MAX as u64);
        }
        let (value, mut refs) = (value_of(&object) + 1, object.refs);
        match change {
            TreeChange::Grow => {
                let leaf = self.new_oid(0)?;
                self.put(leaf, 0, Vec::new());
                refs.insert(0, leaf);
            }
            TreeChange::Cut => self.hand = refs.pop(),
            TreeChange::Relink(branch) => {
                self.get(branch)?;
                refs.insert(0, branch);
                self.hand = None;
            }
        }
        refs.truncate(CHILDREN_MAX);
        self.put(oid, value, refs);
        Ok(())
    }
}
