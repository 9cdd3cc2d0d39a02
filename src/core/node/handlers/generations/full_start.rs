//! The files that a node can do without, if its start finds no space. `space` does the same for a running node.

use super::names::{is_building, is_partial};
use crate::control::State;
use crate::datadir::rescue;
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
    let current = current.as_deref().and_then(generation_of);
    // On a disk that has lost data, an older file may be the only copy of it.
    let has_lost_data =
        names.iter().any(|name| [RECOVERING, AMNESIAC, REJOINING].contains(&name.as_str()));
    let is_sound = !has_lost_data && matches!(rescue::read_decision(disk), Ok(None));
    let state = rescue::known_state(disk).ok().flatten().filter(|_| is_sound);
    let loss = |name: &str| {
        if name.ends_with(".durus") && (is_building(name) || is_partial(name)) {
            return Some(Loss::UnreportedBase);
        }
        loss_of_generation(generation_of(name)?, current?, state.as_ref()?, id)
    };
    let candidates = names.iter().filter_map(|name| Some((loss(name)?, name)));
    Ok(candidates
        .filter(|(_, name)| !disk.has_other_link(name))
        .min()
        .map(|(_, name)| name.clone()))
}

/// None if the file must stay.
fn loss_of_generation(
    generation: Generation,
    current: Generation,
    state: &State,
    id: NodeId,
) -> Option<Loss> {
    if generation >= current {
        let is_unelected = generation > current && generation > state.generation()?.number;
        let is_reported =
            state.pack().is_some_and(|pack| pack.ready.contains(&id) || !state.is_open());
        return (is_unelected && !is_reported).then_some(Loss::UnreportedBase);
    }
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
    use crate::storage::mem::MemDisk;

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
    fn the_current_file_stays_even_if_the_raft_log_does_not_know_it() {
        let state = ControllerFixture::new().state;
        let losses = [1, 2, 3]
            .map(|number| loss_of_generation(Generation(number), Generation(2), &state, NodeId(1)));
        assert_eq!(losses, [Some(Loss::OlderGeneration), None, Some(Loss::UnreportedBase)]);
    }
}
