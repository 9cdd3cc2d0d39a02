//! Waits until damage is gone, since a backup needs every byte of a file. If no node has them all, the backup waits for
//! the repair, or for the pack that removes damaged garbage.

use std::thread;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::DamageExaminationStatus::{
    self, Examining, Garbage, Needed, Repairing, Unknown,
};
use packmaster_core::admin::model::Status;
use packmaster_server::errln;

use crate::client::Client;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait while no node examines the damage and no pack runs, and the longest wait overall.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const REPAIR_WAIT_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) enum RepairWaitOutcome {
    /// The status shows no damage, or there is no status.
    NoDamage,
    Gone,
    /// The damage remains. The text tells the user what to do.
    Stays(&'static str),
}

pub(super) fn wait_for_repair(client: &Client) -> RepairWaitOutcome {
    let begun = Instant::now();
    let mut last_activity = Instant::now();
    let mut last_content = None;
    loop {
        match client.status() {
            Ok(status) => {
                let content = match master_damage_verdict(&status) {
                    None if last_content.is_some() => return RepairWaitOutcome::Gone,
                    None => return RepairWaitOutcome::NoDamage,
                    Some(content @ (Needed | Unknown)) => {
                        return RepairWaitOutcome::Stays(advice_for_damage(content));
                    }
                    Some(content) => content,
                };
                if last_content.is_none() {
                    errln!(
                        "the file is damaged: waiting for its repair, or for a pack that removes the damage"
                    );
                }
                last_content = Some(content);
                if content == Examining || status.pack.is_some() {
                    last_activity = Instant::now();
                }
            }
            Err(_) if last_content.is_none() => return RepairWaitOutcome::NoDamage,
            Err(_) => {}
        }
        if last_activity.elapsed() >= IDLE_WAIT_TIMEOUT || begun.elapsed() >= REPAIR_WAIT_TIMEOUT {
            return RepairWaitOutcome::Stays(advice_for_damage(last_content.unwrap_or_default()));
        }
        thread::sleep(STATUS_POLL_INTERVAL);
    }
}

/// What the user should do, if the status shows damage now.
pub(super) fn advice_if_damaged(client: &Client) -> Option<&'static str> {
    master_damage_verdict(&client.status().ok()?).map(advice_for_damage)
}

/// What the damaged blocks of the master's current file hold. No other node has more of that file.
fn master_damage_verdict(status: &Status) -> Option<DamageExaminationStatus> {
    let generation = status.generation.as_ref()?.number;
    let master = status.master.as_deref();
    let nodes = status.nodes.iter().filter(|node| master.is_none_or(|name| name == node.name));
    let mut damage = nodes.filter(|node| node.answering).flat_map(|node| &node.rot.unrepaired);
    damage.find(|bad| bad.generation == generation).map(|bad| bad.content)
}

fn advice_for_damage(content: DamageExaminationStatus) -> &'static str {
    match content {
        Garbage => {
            "The damaged blocks hold only garbage. Pack, and then try again.\nnext: packmaster ctl pack --wait"
        }
        Needed => {
            "The damaged blocks may hold live objects. `packmaster ctl status` shows whether a node or a backup can \
             repair them. If none can:\nnext: packmaster ctl salvage"
        }
        Repairing | Examining | Unknown => {
            "The file is damaged. If the damage affects only garbage, a pack removes it: try again afterwards.\nnext: \
             packmaster ctl status"
        }
    }
}
