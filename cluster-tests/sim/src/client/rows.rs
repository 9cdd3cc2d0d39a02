//! *Rows* are the objects below the first holder, for runs that need many objects or much live data. Clients that do
//! random work would replace them.

use super::plans::{FIRST_HOLDER, Plan, PlanPrerequisite};
use super::{Client, value_of};
use crate::parse::Object;

/// What a transaction does with the rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowTask {
    Add { bytes: usize },
    Read(usize),
    Change(usize),
    DropAll,
}

impl Client {
    /// For stories: does this in a transaction of its own.
    pub fn work_on_rows(&mut self, task: RowTask) {
        self.directed.get_or_insert_default().push_back(Plan::Rows(task));
    }

    pub(super) fn work_out_rows(
        &mut self,
        root: &Object,
        task: RowTask,
    ) -> Result<(), PlanPrerequisite> {
        let holder = root.refs[FIRST_HOLDER];
        let mut rows = self.get(holder)?.refs;
        match task {
            RowTask::Add { bytes } => {
                let row = self.new_oid(0)?;
                self.writes.push((row, Object { data: vec![0; 8 + bytes], refs: Vec::new() }));
                rows.push(row);
                self.put(holder, 0, rows);
            }
            RowTask::Read(nth) => _ = self.get(rows[nth])?,
            RowTask::Change(nth) => {
                let before = self.get(rows[nth])?;
                self.put(rows[nth], value_of(&before) + 1, Vec::new());
            }
            RowTask::DropAll => self.put(holder, 0, Vec::new()),
        }
        Ok(())
    }
}
