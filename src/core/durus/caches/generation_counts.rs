//! Counts open sessions by a generation, to find the oldest one without a search.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::Generation;

#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct GenerationCounts(BTreeMap<Generation, usize>);

impl GenerationCounts {
    pub fn add(&mut self, generation: Generation) {
        *self.0.entry(generation).or_default() += 1;
    }

    pub fn remove(&mut self, generation: Generation) {
        let count = self.0.get_mut(&generation).expect("every open session is counted");
        *count -= 1;
        if *count == 0 {
            self.0.remove(&generation);
        }
    }

    pub fn oldest(&self) -> Option<Generation> {
        self.0.keys().next().copied()
    }
}
