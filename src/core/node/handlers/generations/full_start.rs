//! The files that a node can do without, if its start finds no space. `space` does the same for a running node.

use super::names::{file_name, is_building, is_partial};
use crate::control::State;
use crate::datadir::rescue;
use crate::policy::leftovers::{Circumstances, Evidence, Fate, fate_of};
use crate::shelf::{Shelf, compare};
use crate::storage::task::{AMNESIAC, CURRENT, RECOVERING, REJOINING, generation_of};
use crate::storage::{Disk, DiskError};
use crate::types::{Generation, NodeId};

/// What the node loses with a file. The first variant goes first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    UnreportedBase,
    OlderGeneration,
    StateBeforeRestore,
}

/// The name of the file that the stopped node `id` misses least. None if it needs all, or gains nothing without them.
pub fn least_needed_file(disk: &dyn Disk, id: NodeId) -> Result<Option<String>, DiskError> {
    let names = disk.list()?;
    let current = disk.read_link(CURRENT)?.filter(|name| names.contains(name));
    let files = current.as_deref().map(|current| StoppedFiles { disk, current });
    // On a disk that has lost data, an older file may be the only copy of it.
    let has_lost_data =
        names.iter().any(|name| [RECOVERING, AMNESIAC, REJOINING].contains(&name.as_str()));
    let is_sound = !has_lost_data && matches!(rescue::read_decision(disk), Ok(None));
    let state = rescue::known_state(disk).ok().flatten().filter(|_| is_sound);
    let loss = |name: &str| {
        if name.ends_with(".durus") && (is_building(name) || is_partial(name)) {
            return Some(Loss::UnreportedBase);
        }
        loss_of_generation(name, current.as_deref()?, state.as_ref()?, id, files.as_ref()?)
    };
    let candidates = names.iter().filter_map(|name| Some((loss(name)?, name)));
    Ok(candidates
        .filter(|(_, name)| !disk.has_other_link(name))
        .min()
        .map(|(_, name)| name.clone()))
}

struct StoppedFiles<'a> {
    disk: &'a dyn Disk,
    current: &'a str,
}

impl Evidence for StoppedFiles<'_> {
    fn is_contained(&self, name: &str) -> bool {
        let Ok(file) = self.disk.open(name) else { return false };
        Shelf::open(self.disk, self.current)
            .is_ok_and(|own| compare::has_all_transactions(&own.shelf, &*file))
    }

    fn is_reusable(&self, _: &str) -> bool {
        false
    }

    fn outlasts_own_base(&self, name: &str) -> bool {
        let outlasts = || {
            let seal = compare::seal_in(&*self.disk.open(self.current).ok()?)?;
            Some(compare::last_epoch(&*self.disk.open(name).ok()?)? > seal.meta.epoch)
        };
        outlasts() == Some(true)
    }
}

/// None if the file must stay.
fn loss_of_generation(
    name: &str,
    current: &str,
    state: &State,
    id: NodeId,
    evidence: &dyn Evidence,
) -> Option<Loss> {
    let generation = generation_of(name).filter(|_| name != current)?;
    // The cluster may rely on a base that this node has reported as ready.
    let pack = state.pack().filter(|pack| pack.ready.contains(&id) || !state.is_open());
    let reported = pack.and_then(|pack| Some(file_name(pack.generation, pack.base_hash?)));
    let node = Circumstances {
        id,
        state,
        // The node cannot learn more before it has started.
        is_state_current: true,
        own_generation: generation_of(current)?,
        is_in_sync: false,
        has_elected_file: false,
        names_in_work: reported.as_slice(),
    };
    match fate_of(name, &node, evidence) {
        Fate::Leftover => Some(Loss::UnreportedBase),
        Fate::Older => loss_of_older(generation, state),
        Fate::Owned | Fate::Stays | Fate::SetAside => None,
    }
}

fn loss_of_older(generation: Generation, state: &State) -> Option<Loss> {
    let source = state.restoring().and_then(|restore| restore.source.as_ref());
    if source.is_some_and(|source| source.generation == generation.0) {
        None
    } else if state.restore_of(generation.next()).is_some() {
        Some(Loss::StateBeforeRestore)
    } else {
        Some(Loss::OlderGeneration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::fixture::ControllerFixture;
    use crate::pack::{BuildBaseJob, Job};
    use crate::shelf::testing::commit;
    use crate::storage::mem::MemDisk;
    use crate::storage::task::FIRST;

    #[test]
    fn without_a_raft_log_only_unfinished_bases_go() {
        let disk = MemDisk::new();
        for name in
            ["g00000001.durus", "g00000002-0.durus", "g00000003-0.durus", "building-7.durus"]
        {
            disk.create(name).unwrap();
        }
        disk.set_link(CURRENT, "g00000002-0.durus").unwrap();
        assert_eq!(least_needed_file(&disk, NodeId(1)).unwrap().unwrap(), "building-7.durus");
        disk.remove("building-7.durus").unwrap();
        assert_eq!(least_needed_file(&disk, NodeId(1)).unwrap(), None);
    }

    #[test]
    fn the_current_file_stays_and_so_does_a_later_one_without_a_proof() {
        let (disk, state) = (MemDisk::new(), ControllerFixture::new().state);
        let names = [FIRST, "g00000002-0.durus", "g00000003-0.durus", "g00000003-1.durus"];
        let current = names[1];
        let cut = commit(&mut Shelf::create(&disk, current).unwrap(), &[(0, b"root", &[])]);
        let build = BuildBaseJob::new(current.into(), Generation(3), cut, cut, names[2].into());
        Job::Build(build).run(&disk).unwrap();
        commit(&mut Shelf::create(&disk, names[3]).unwrap(), &[(0, b"other data", &[])]);
        let files = StoppedFiles { disk: &disk, current };
        let losses = names.map(|name| loss_of_generation(name, current, &state, NodeId(1), &files));
        assert_eq!(losses, [Some(Loss::OlderGeneration), None, Some(Loss::UnreportedBase), None]);
    }
}
