//! Which pack has removed which oids, and which of them the master holds back.
//!
//! An application may keep an object after a pack has removed it, and a stock client cannot be told to drop it. So its
//! oid is not given out while a connection lives that began before that pack. The file's offset map has a slot for each
//! oid up to the greatest, so only the last `HELD_BACK_OIDS_MAX` removed oids are held back.

use std::collections::VecDeque;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::types::{Generation, Oid};

/// Their slots take 6 MB of a small file, which the least disk that the guide recommends can still pack.
pub const HELD_BACK_OIDS_MAX: u64 = 2_000_000;
/// The oids of earlier packs count as removed by the oldest of these.
const PACKS_MAX: usize = 64;

/// Removed oids, by the generation that their last removal has begun, oldest first. An oid may be in use again. It may
/// be listed under a later generation than the true one, which only protects it for longer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Removals(pub VecDeque<(Generation, RoaringTreemap)>);

impl Removals {
    pub fn add(&mut self, generation: Generation, mut oids: RoaringTreemap) {
        self.0.iter_mut().for_each(|(_, earlier)| *earlier -= &oids);
        oids.optimize();
        self.0.push_back((generation, oids));
        // Behind that many oids, none is held back, and their order matters little.
        while self.0.len() > PACKS_MAX
            || self.0.iter().skip(2).map(|(_, oids)| oids.len()).sum::<u64>() >= HELD_BACK_OIDS_MAX
        {
            let (_, oldest) = self.0.pop_front().expect("there are more than two");
            self.0[0].1 |= oldest;
        }
    }

    /// The oids that packs have removed since this generation began.
    pub fn after(&self, generation: Generation) -> RoaringTreemap {
        let later = self.0.iter().filter(|(removed_in, _)| *removed_in > generation);
        later.fold(RoaringTreemap::new(), |all, (_, oids)| all | oids)
    }

    fn take_up_to(&mut self, generation: Generation) -> RoaringTreemap {
        let mut taken = RoaringTreemap::new();
        while let Some((_, oids)) = self.0.pop_front_if(|(removed_in, _)| *removed_in <= generation)
        {
            taken |= oids;
        }
        taken
    }
}

/// The unused oids that a connection may still take for removed objects.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct HeldBackOids {
    recent: Removals,
    /// Those that were removed before the last `HELD_BACK_OIDS_MAX`.
    surplus: Removals,
}

impl HeldBackOids {
    pub fn new(unused: Removals) -> HeldBackOids {
        let mut held = HeldBackOids::default();
        let mut room = HELD_BACK_OIDS_MAX;
        for (generation, mut oids) in unused.0.into_iter().rev() {
            // Of one pack's oids, the lowest go first, so that the offset map can shrink.
            let mut recent = oids.clone();
            let first_recent = oids.select(oids.len().saturating_sub(room));
            recent.remove_range(..first_recent.unwrap_or(u64::MAX));
            oids -= &recent;
            room -= recent.len();
            held.recent.0.push_front((generation, recent));
            held.surplus.0.push_front((generation, oids));
        }
        held
    }

    /// Takes the oids that no connection can know, if all began in this generation or later.
    pub fn release_up_to(&mut self, generation: Generation) -> RoaringTreemap {
        self.recent.take_up_to(generation) | self.surplus.take_up_to(generation)
    }

    pub fn sets(&self) -> impl Iterator<Item = &RoaringTreemap> {
        self.recent.0.iter().chain(&self.surplus.0).map(|(_, oids)| oids)
    }

    /// Takes an oid beyond the bound, of those that were removed first.
    pub fn take_surplus(&mut self) -> Option<Oid> {
        while self.surplus.0.pop_front_if(|(_, oids)| oids.is_empty()).is_some() {}
        take_lowest(&mut self.surplus.0.front_mut()?.1)
    }
}

pub(super) fn take_lowest(oids: &mut RoaringTreemap) -> Option<Oid> {
    oids.min().inspect(|oid| _ = oids.remove(*oid)).map(Oid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(oids: std::ops::Range<u64>) -> RoaringTreemap {
        let mut set = RoaringTreemap::new();
        set.insert_range(oids);
        set
    }

    #[test]
    fn an_oid_counts_under_its_last_removal() {
        let mut removals = Removals::default();
        removals.add(Generation(2), [4, 5].into());
        removals.add(Generation(3), [5, 6].into());
        assert_eq!(removals.after(Generation(1)), [4, 5, 6].into());
        assert_eq!(removals.after(Generation(2)), [5, 6].into());
        assert_eq!(HeldBackOids::new(removals).release_up_to(Generation(2)), [4].into());
    }

    #[test]
    fn the_oids_of_many_packs_are_never_released_early() {
        let mut removals = Removals::default();
        (2..200).for_each(|generation| removals.add(Generation(generation), [generation].into()));
        assert_eq!(removals.0.len(), PACKS_MAX);
        assert_eq!(removals.after(Generation(1)), range(2..200));
        assert_eq!(removals.after(Generation(190)), range(191..200));
        let mut held = HeldBackOids::new(removals);
        assert!(held.release_up_to(Generation(50)).is_subset(&range(2..51)));
        assert_eq!(held.take_surplus(), None);
    }

    #[test]
    fn beyond_the_bound_the_oids_that_were_removed_first_are_given_out() {
        const HIGH: u64 = 10 * HELD_BACK_OIDS_MAX;
        let mut removals = Removals::default();
        removals.add(Generation(2), range(HIGH..HIGH + 2));
        removals.add(Generation(3), range(100..103));
        removals.add(Generation(4), range(1000..1000 + HELD_BACK_OIDS_MAX - 1));
        let mut held = HeldBackOids::new(removals);
        let surplus = Vec::from_iter(std::iter::from_fn(|| held.take_surplus()));
        assert_eq!(surplus, [HIGH, HIGH + 1, 100, 101].map(Oid));
        assert_eq!(held.release_up_to(Generation(3)), [102].into());
    }
}
