//! The objects that a turn concerns.

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::caches::stateless::has_none_as_state;
use crate::durus::oids::ExistsFn;
use crate::types::Oid;

/// The objects that one turn concerns. The default is all objects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TurnScope {
    /// The objects that others must not change during the turn. None: all objects.
    pub protected_oids: Option<RoaringTreemap>,
    /// Those of them over which the client has had conflicts. None: all objects.
    pub contested_oids: Option<RoaringTreemap>,
}

impl TurnScope {
    pub fn protects_all_of(&self, oids: &RoaringTreemap) -> bool {
        self.protected_oids.as_ref().is_none_or(|protected| oids.is_subset(protected))
    }

    pub fn protects_any_of(&self, oids: &RoaringTreemap) -> bool {
        self.protected_oids.as_ref().is_none_or(|protected| !oids.is_disjoint(protected))
    }

    /// Every turn protects the stateless objects, since any client may have used them.
    pub fn protects_any_record(&self, records: &[(Oid, Bytes)], exists: ExistsFn<'_>) -> bool {
        let Some(protected) = &self.protected_oids else { return true };
        let is_protected = |oid: Oid, record| {
            protected.contains(oid.0) || has_none_as_state(record) && exists(oid)
        };
        records.iter().any(|(oid, record)| is_protected(*oid, record))
    }

    /// Whether one of the two clients is likely to change an object that the other one uses.
    pub fn competes_with(&self, other: &TurnScope) -> bool {
        let threatens = |writer: &TurnScope, reader: &TurnScope| {
            writer.contested_oids.as_ref().is_none_or(|oids| reader.protects_any_of(oids))
        };
        threatens(self, other) || threatens(other, self) || mutant!(AttemptTurnsExclusive)
    }
}
