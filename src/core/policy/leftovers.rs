//! What becomes of a data file that is not the current one. A node removes only what it can account for.
//!
//! Old files can be put beside newer ones: a link, a Raft log, or a whole copy of the directory. The newer generations
//! then look like those of a cancelled pack, but may have the only copy of acknowledged commits. So neither the name of
//! a file nor the replicated state shows that it can go. Its content must prove that (`shelf::compare`).
//!
//! A file of an unfinished generation stays only for an *owner*: a pack or a rebase of this process that works on it,
//! or that will continue with it. So no such file takes the space that its successor needs.

use crate::control::State;
use crate::storage::task::{
    base_file_name, generation_of, is_building, is_displaced, is_partial, partial_name,
};
use crate::types::{Generation, NodeId};

/// What the node does with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// A pack or a rebase works on it, or will continue with it.
    Owned,
    /// It is no data file, or it is too early to decide. The node cannot count on its space.
    Stays,
    /// It is an older generation of this node's history, which `policy::keep` keeps for a while.
    Older,
    /// It has nothing that this node lacks, and is removed.
    Leftover,
    /// It goes to `orphans/`, where nothing removes it, and is a problem in the status.
    SetAside,
}

/// What the content of a file shows. It is read only if the fate depends on it.
pub(crate) trait Evidence {
    /// Whether it is proved that this node's own file has all its transactions. False if that cannot be told.
    fn is_contained(&self, name: &str) -> bool;
    /// Whether a pack or a rebase can open its base, and do without the rest.
    fn is_reusable(&self, name: &str) -> bool;
    /// Whether it ends in a later epoch than that of the own file's seal. No generation before that file does.
    fn outlasts_own_base(&self, name: &str) -> bool;
}

/// What a node knows when it decides.
pub(crate) struct Circumstances<'a> {
    pub id: NodeId,
    pub state: &'a State,
    /// The state has all that the cluster had decided when the node started.
    pub is_state_current: bool,
    pub own_generation: Generation,
    /// The own file has caught up with the cluster.
    pub is_in_sync: bool,
    /// The own file is of the current generation.
    pub has_elected_file: bool,
    /// The files on which a pack or a rebase of this process works.
    pub names_in_work: &'a [String],
}

/// The fate of any file of the data directory but the current one.
pub(crate) fn fate_of(name: &str, node: &Circumstances<'_>, evidence: &dyn Evidence) -> Fate {
    let by_content = || {
        if !node.is_state_current {
            Fate::Stays
        } else if evidence.is_contained(name) || mutant!(UnaccountedRemoved) {
            Fate::Leftover
        } else {
            Fate::SetAside
        }
    };
    let is_in_work = node.names_in_work.iter().any(|other| other == name);
    if is_in_work || (mutant!(UnownedFileStays) && is_of_running_pack(name, node.state)) {
        return Fate::Owned;
    }
    if is_building(name) {
        return Fate::Leftover;
    }
    if is_partial(name) {
        return fate_of_partial(name, node);
    }
    if is_displaced(name) {
        // The file that has taken its name may still get its transactions.
        return if node.is_in_sync { by_content() } else { Fate::Stays };
    }
    let Some(generation) = generation_of(name) else { return Fate::Stays };
    let Some(newest) = node.state.generation() else { return Fate::Stays };
    let is_elected = match node.state.generation_record(generation) {
        // No pack makes the first generation, so its name need not have its base.
        _ if generation == Generation(1) => true,
        Some(record) => name == base_file_name(generation, record.base_hash),
        // The state has only the newest generations.
        None => generation < newest.number.max(node.own_generation),
    };
    let is_wanted = is_elected && generation >= node.own_generation;
    let is_reported = node.state.pack().is_some_and(|pack| {
        let base = pack.agreed_base_of(node.id);
        base.is_some_and(|base| name == base_file_name(pack.generation, base.base_hash))
    });
    if (is_wanted || is_reported) && evidence.is_reusable(name) {
        Fate::Owned
    } else if is_wanted {
        Fate::Stays
    } else if is_elected && !evidence.outlasts_own_base(name) {
        Fate::Older
    } else {
        by_content()
    }
}

/// A base that was fetched in part has nothing that no other node has. It stays if a fetch can continue with it.
fn fate_of_partial(name: &str, node: &Circumstances<'_>) -> Fate {
    let elected = node.state.generations().filter(|_| !node.has_elected_file);
    let current = node.state.generation().map(|record| record.number);
    let wanted = elected.filter(|it| it.number > node.own_generation || Some(it.number) == current);
    let agreed = node.state.pack().and_then(|pack| Some((pack.generation, pack.base_hash?)));
    let mut bases = wanted.map(|record| (record.number, record.base_hash)).chain(agreed);
    if bases.any(|(generation, base_hash)| name == partial_name(generation, base_hash)) {
        Fate::Owned
    } else if node.is_state_current {
        Fate::Leftover
    } else {
        Fate::Stays
    }
}

/// Whether the name looks like that of a file of the pack in progress.
fn is_of_running_pack(name: &str, state: &State) -> bool {
    state
        .pack()
        .is_some_and(|pack| is_building(name) || generation_of(name) == Some(pack.generation))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::fixture::ControllerFixture;
    use crate::storage::task::{FIRST, displaced_name};

    struct Content {
        is_contained: bool,
        outlasts: bool,
    }

    impl Evidence for Content {
        fn is_contained(&self, _: &str) -> bool {
            self.is_contained
        }

        fn is_reusable(&self, _: &str) -> bool {
            self.is_contained
        }

        fn outlasts_own_base(&self, _: &str) -> bool {
            self.outlasts
        }
    }

    const COPY: Content = Content { is_contained: true, outlasts: false };
    const UNKNOWN: Content = Content { is_contained: false, outlasts: false };
    const LATER: &str = "g00000003-33333333.durus";

    fn in_sync(state: &State, own_generation: u64) -> Circumstances<'_> {
        Circumstances {
            id: NodeId(2),
            state,
            is_state_current: true,
            own_generation: Generation(own_generation),
            is_in_sync: true,
            has_elected_file: true,
            names_in_work: &[],
        }
    }

    #[test]
    fn a_later_generation_goes_only_with_a_proof_and_a_current_state() {
        let state = ControllerFixture::new().state;
        let node = in_sync(&state, 1);
        assert_eq!(fate_of(LATER, &node, &COPY), Fate::Leftover);
        assert_eq!(fate_of(LATER, &node, &UNKNOWN), Fate::SetAside);
        let starting = Circumstances { is_state_current: false, ..node };
        for content in [COPY, UNKNOWN] {
            assert_eq!(fate_of(LATER, &starting, &content), Fate::Stays);
        }
    }

    #[test]
    fn an_older_file_that_was_used_after_the_pack_is_set_aside() {
        let state = ControllerFixture::new().state;
        let node = in_sync(&state, 2);
        assert_eq!(fate_of(FIRST, &node, &UNKNOWN), Fate::Older);
        assert_eq!(fate_of(FIRST, &node, &Content { outlasts: true, ..UNKNOWN }), Fate::SetAside);
    }

    #[test]
    fn a_displaced_file_waits_until_the_node_is_in_sync() {
        let state = ControllerFixture::new().state;
        let (name, node) = (displaced_name(LATER, 7), in_sync(&state, 3));
        assert_eq!(fate_of(&name, &node, &COPY), Fate::Leftover);
        assert_eq!(fate_of(&name, &node, &UNKNOWN), Fate::SetAside);
        let behind = Circumstances { is_in_sync: false, ..node };
        assert_eq!(fate_of(&name, &behind, &UNKNOWN), Fate::Stays);
    }

    #[test]
    fn an_unfinished_build_needs_no_proof_and_other_files_stay() {
        let state = ControllerFixture::new().state;
        let node = in_sync(&state, 1);
        assert_eq!(fate_of("building-1.durus", &node, &UNKNOWN), Fate::Leftover);
        for name in [FIRST, "promise", "disputed-2.durus", "orphans/g00000005-55555555.durus-x"] {
            assert_eq!(fate_of(name, &node, &UNKNOWN), Fate::Stays, "{name}");
        }
    }

    #[test]
    fn during_a_pack_only_files_with_an_owner_stay() {
        let mut fixture = ControllerFixture::new();
        fixture.start_pack();
        let (agreed, other) = ("g00000002-07070707.durus", "g00000002-08080808.durus");
        let names_in_work = &["building-2.durus".to_owned()];
        let fate = |fixture: &ControllerFixture, name| {
            fate_of(name, &Circumstances { names_in_work, ..in_sync(&fixture.state, 1) }, &COPY)
        };
        assert_eq!(fate(&fixture, "building-2.durus"), Fate::Owned);
        for name in ["building-1.durus", agreed, "fetching-g00000002-07070707.durus"] {
            assert_eq!(fate(&fixture, name), Fate::Leftover, "{name}");
        }
        fixture.seal();
        fixture.built(2, 7);
        assert_eq!(fate(&fixture, agreed), Fate::Owned);
        assert_eq!(fate(&fixture, "fetching-g00000002-07070707.durus"), Fate::Owned);
        assert_eq!(fate(&fixture, other), Fate::Leftover);
    }
}
