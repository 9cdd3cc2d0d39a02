//! Keeps a pack that starts again from taking longer than its first attempt would have.
//!
//! `pack.rate` applies to the data that the file has when a pack begins. If that were measured anew after each
//! election, an attempt would be slow for all that clients have added during the earlier ones, and so the attempts
//! would get longer each time. Instead the rate rises by the factor by which the file has grown. A low priority
//! on busy processors would have the same effect, so it ends when the file has doubled.

use serde::{Deserialize, Serialize};

use crate::node::state::Context;
use crate::types::{Generation, PackId};

/// None while no pack runs or waits to start again.
#[derive(Default, Serialize, Deserialize)]
pub struct RestartedRate(Option<Attempts>);

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Attempts {
    generation: Generation,
    newest: PackId,
    /// The length of the master's file when the first and the newest attempt began.
    first_bytes: u64,
    newest_bytes: u64,
}

impl RestartedRate {
    pub fn poll(&mut self, cx: &Context) {
        let Some(pack) = cx.control.pack() else {
            self.0.take_if(|_| cx.control.pack_again().is_none());
            return;
        };
        self.0.take_if(|known| known.generation != pack.generation);
        if self.0.is_none_or(|known| known.newest != pack.id)
            && let Some(newest_bytes) = masters_file_bytes(cx)
        {
            let first_bytes = self.0.map_or(newest_bytes, |known| known.first_bytes);
            let (generation, newest) = (pack.generation, pack.id);
            self.0 = Some(Attempts { generation, newest, first_bytes, newest_bytes });
        }
        // This process may have started after the first attempt.
        let Some(known) = &mut self.0 else { return };
        let beats =
            cx.control.members().filter_map(|member| cx.peers.health().heartbeat(member.id));
        for progress in beats.flat_map(|beat| &beat.pack) {
            if progress.pack == pack.id.0 && progress.first_file_bytes > 0 {
                known.first_bytes = known.first_bytes.min(progress.first_file_bytes);
            }
        }
    }

    /// For the heartbeats. 0 if it is not known.
    pub fn first_file_bytes(&self) -> u64 {
        self.0.map_or(0, |known| known.first_bytes)
    }

    pub fn has_file_doubled(&self) -> bool {
        self.0.is_some_and(|known| known.newest_bytes / 2 >= known.first_bytes)
            && !mutant!(RestartsMultiply)
    }

    pub fn raise(&self, rate: u64) -> u64 {
        let Some(known) = self.0.filter(|_| !mutant!(RestartsMultiply)) else { return rate };
        let raised = u128::from(rate) * u128::from(known.newest_bytes)
            / u128::from(known.first_bytes.max(1));
        u64::try_from(raised).unwrap_or(u64::MAX).max(rate)
    }
}

fn masters_file_bytes(cx: &Context) -> Option<u64> {
    let (master, _) = cx.control.master()?;
    if master == cx.setup.id {
        return Some(cx.file.tip().offset);
    }
    Some(cx.peers.health().heartbeat(master)?.file_bytes)
}
