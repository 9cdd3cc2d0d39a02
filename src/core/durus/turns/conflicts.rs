//! The objects over which a client's attempts fail, and the scope of its next turn.
//!
//! The protocol does not say which of the changed objects in a client's cache its transaction has used. But the client
//! loads those again in its next attempt. So a changed object is *contested* once the client loads or stores it.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::scope::TurnScope;
use crate::types::Oid;

/// Greatest size of a set of objects that a turn protects: at least 400,000 oids. A turn may miss further ones.
const PROTECTED_SET_BYTES_MAX: usize = 1 << 20;

/// What a turn protects, the narrowest first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Width {
    #[default]
    Contested,
    /// The client's cache, and what the failed attempts have lost of it.
    Cache,
    All,
}

/// The objects of one streak of failures.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Conflicts {
    /// What others have changed of the client's cache, and all contested objects.
    changed: RoaringTreemap,
    contested: RoaringTreemap,
}

impl Conflicts {
    /// Returns false if the objects are too many.
    pub fn add_changed(&mut self, oids: &RoaringTreemap) -> bool {
        let fits =
            self.changed.serialized_size() + oids.serialized_size() <= PROTECTED_SET_BYTES_MAX;
        if fits {
            self.changed |= oids;
        }
        fits
    }

    pub fn add_contested(&mut self, oids: &RoaringTreemap) {
        if self.add_changed(oids) {
            self.contested |= oids;
        }
    }

    /// Returns whether one of the objects is contested.
    pub fn on_load(&mut self, oids: &[Oid]) -> bool {
        let mut is_any_contested = false;
        for oid in oids.iter().filter(|oid| self.changed.contains(oid.0)) {
            self.contested.insert(oid.0);
            is_any_contested = true;
        }
        is_any_contested
    }

    /// The narrowest of the wide turns that would have protected an object which the client wants to load.
    pub fn width_for(&self, oid: Oid) -> Width {
        if self.changed.contains(oid.0) { Width::Cache } else { Width::All }
    }

    /// While no object is known to be contested, any changed one may be.
    pub fn likely_contested(&self) -> &RoaringTreemap {
        if self.contested.is_empty() { &self.changed } else { &self.contested }
    }

    /// `read_set`: what the client may have in its cache.
    pub fn scope(&self, width: Width, read_set: &RoaringTreemap) -> TurnScope {
        let contested = self.likely_contested();
        let protected_oids = match width {
            Width::Contested => Some(contested.clone()),
            Width::Cache if read_set.serialized_size() <= PROTECTED_SET_BYTES_MAX => {
                Some(&self.changed | read_set)
            }
            Width::Cache => Some(self.changed.clone()),
            Width::All => None,
        };
        TurnScope { protected_oids, contested_oids: Some(contested.clone()) }
    }
}
