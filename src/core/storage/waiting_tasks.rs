//! The order of disk tasks while an append waits for space.
//!
//! Only the removal of data files may pass waiting tasks. It passes none that changes a name or an existing file, so
//! the result is that of the original order. In particular, the old file stays until a flip has replaced it.

use super::task::DiskTask;

type NumberedTask = (u64, DiskTask);

pub(super) fn removes_only_data_files(task: &DiskTask) -> bool {
    matches!(task, DiskTask::Remove { names } if names.iter().all(|name| name.ends_with(".durus")))
}

fn may_be_passed(task: &DiskTask) -> bool {
    match task {
        DiskTask::Append { .. }
        | DiskTask::Promise { .. }
        | DiskTask::NoteLoss(_)
        | DiskTask::NoteMissingCommits(_)
        | DiskTask::NotePackHistory(_)
        | DiskTask::ResetSynced { .. }
        | DiskTask::RaiseSynced { .. }
        | DiskTask::LookAtNames(_)
        | DiskTask::Remove { .. } => true,
        DiskTask::CutBack { .. }
        | DiskTask::Mend(_)
        | DiskTask::Flip { .. }
        | DiskTask::Create { .. }
        | DiskTask::Rename { .. } => false,
    }
}

/// Moves the removals to the front. Takes out the appends to their files, which would keep these open, and returns the
/// numbers of those appends.
pub(super) fn put_removals_first(tasks: &mut Vec<NumberedTask>) -> Vec<u64> {
    let passable = tasks.iter().take_while(|(_, task)| may_be_passed(task)).count();
    let removals =
        Vec::from_iter(tasks.extract_if(..passable, |(_, task)| removes_only_data_files(task)));
    let is_moot = |(_, task): &mut NumberedTask| {
        let DiskTask::Append { file, .. } = task else { return false };
        removals.iter().any(|(_, removal)| {
            let DiskTask::Remove { names } = removal else { return false };
            names.iter().any(|name| file.is_named(name).unwrap_or(false))
        })
    };
    let moot =
        tasks.extract_if(..passable - removals.len(), is_moot).map(|(number, _)| number).collect();
    tasks.splice(..0, removals);
    moot
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn only_data_files_are_removed_early_and_never_before_a_flip() {
        let disk = MemDisk::new();
        let append = |name| DiskTask::Append {
            file: disk.create(name).unwrap(),
            offset: 0,
            bytes: "x".into(),
            note_for: None,
        };
        let remove = |name: &str| DiskTask::Remove { names: vec![name.to_owned()] };
        let mut tasks = Vec::from_iter((1..).zip([
            append("g1.durus"),
            append("g2.durus"),
            remove("recovering"),
            remove("g2.durus"),
            DiskTask::Flip { target: "g3.durus".to_owned() },
            remove("g1.durus"),
        ]));
        assert_eq!(put_removals_first(&mut tasks), [2]);
        assert_eq!(Vec::from_iter(tasks.iter().map(|(number, _)| *number)), [4, 1, 3, 5, 6]);
    }
}
