//! What becomes of a data file that is not the current one. A node removes only what it can account for.
//!
//! Old files can be put beside newer ones: a link, a Raft log, or a whole copy of the directory. The newer generations
//! then look like those of a cancelled pack, but may have the only copy of acknowledged commits. So neither the name of
//! a file nor the replicated state shows that it can go. Its content must prove that (`shelf::compare`).

use crate::control::State;
use crate::storage::task::{base_file_name, generation_of, is_building, is_displaced};
use crate::types::Generation;

/// What the node does with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It stays for now: it may be used, or it is too early to decide.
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
    /// Whether it ends in a later epoch than that of the own file's seal. No generation before that file does.
    fn outlasts_own_base(&self, name: &str) -> bool;
}

/// What a node knows when it decides.
pub(crate) struct Circumstances<'a> {
    pub state: &'a State,
    /// The state has all that the cluster had decided when the node started.
    pub is_state_current: bool,
    pub own_generation: Generation,
    /// The own file has caught up with the cluster.
    pub is_in_sync: bool,
    /// A pack or a rebase is in progress, and may rely on the file that this node writes for it.
    pub is_in_pack: bool,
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
    if is_building(name) {
        return if node.is_in_pack { Fate::Stays } else { Fate::Leftover };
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
    let may_be_elected = node.state.pack().is_some_and(|pack| {
        let is_agreed = pack.base_hash.is_none_or(|base| name == base_file_name(generation, base));
        node.is_in_pack && pack.generation == generation && is_agreed
    });
    if may_be_elected || (is_elected && generation >= node.own_generation) {
        Fate::Stays
    } else if is_elected && !evidence.outlasts_own_base(name) {
        Fate::Older
    } else {
        by_content()
    }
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

        fn outlasts_own_base(&self, _: &str) -> bool {
            self.outlasts
        }
    }

    const COPY: Content = Content { is_contained: true, outlasts: false };
    const UNKNOWN: Content = Content { is_contained: false, outlasts: false };
    const LATER: &str = "g00000003-33333333.durus";

    fn in_sync(state: &State, own_generation: u64) -> Circumstances<'_> {
        Circumstances {
            state,
            is_state_current: true,
            own_generation: Generation(own_generation),
            is_in_sync: true,
            is_in_pack: false,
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
            assert_eq!(fate_of(name, &node, &COPY), Fate::Stays, "{name}");
        }
    }
}
