//! Waits until damage is gone, since a backup needs every byte of a file. If no node has them all, the backup waits for
//! the repair, or for the pack that removes damaged garbage.

use std::thread;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::{DamageExaminationStatus, Status};
use packmaster_server::errln;

use crate::client::Client;

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The longest wait while no node examines the damage and no pack runs, and the longest wait overall.
const IDLE_PATIENCE: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_secs(3600);

/// The outcome of waiting for the cluster to repair its damage.
pub(super) enum RepairWaitOutcome {
    /// The status shows no damage, or there is no status.
    NoDamage,
    Gone,
    /// The damage remains. The text tells the user what to do.
    Stays(&'static str),
}

pub(super) fn wait(client: &Client) -> RepairWaitOutcome {
    let begun = Instant::now();
    let mut busy = Instant::now();
    let mut last = None;
    loop {
        match client.status() {
            Ok(status) => {
                let Some(content) = content(&status) else {
                    return if last.is_some() {
                        RepairWaitOutcome::Gone
                    } else {
                        RepairWaitOutcome::NoDamage
                    };
                };
                if matches!(
                    content,
                    DamageExaminationStatus::Needed | DamageExaminationStatus::Unknown
                ) {
                    return RepairWaitOutcome::Stays(way_on(content));
                }
                if last.replace(content).is_none() {
                    errln!(
                        "the file is damaged: waiting for its repair, or for a pack that removes the damage"
                    );
                }
                if content == DamageExaminationStatus::Examining || status.pack.is_some() {
                    busy = Instant::now();
                }
            }
            Err(_) if last.is_none() => return RepairWaitOutcome::NoDamage,
            Err(_) => {}
        }
        if busy.elapsed() >= IDLE_PATIENCE || begun.elapsed() >= PATIENCE {
            return RepairWaitOutcome::Stays(way_on(last.unwrap_or_default()));
        }
        thread::sleep(LOOK_EVERY);
    }
}

/// What the user should do, if the status shows damage now.
pub(super) fn advice(client: &Client) -> Option<&'static str> {
    content(&client.status().ok()?).map(way_on)
}

/// What the damaged blocks of the master's current file hold. No other node has more of that file.
fn content(status: &Status) -> Option<DamageExaminationStatus> {
    let generation = status.generation.as_ref()?.number;
    let master = status.master.as_deref();
    let nodes = status.nodes.iter().filter(|node| master.is_none_or(|name| name == node.name));
    let mut damage = nodes.filter(|node| node.answering).flat_map(|node| &node.rot.unrepaired);
    damage.find(|bad| bad.generation == generation).map(|bad| bad.content)
}

fn way_on(content: DamageExaminationStatus) -> &'static str {
    match content {
        DamageExaminationStatus::Garbage => {
            "The damaged blocks hold only garbage. Pack, and then try again.\nnext: packmaster ctl pack --wait"
        }
        DamageExaminationStatus::Needed => {
            "The damaged blocks may hold live objects. `packmaster ctl status` shows whether a node or a backup can \
             repair them. If none can:\nnext: packmaster ctl salvage"
        }
        DamageExaminationStatus::Repairing
        | DamageExaminationStatus::Examining
        | DamageExaminationStatus::Unknown => {
            "The file is damaged. If the damage affects only garbage, a pack removes it: try again afterwards.\nnext: \
             packmaster ctl status"
        }
    }
}
