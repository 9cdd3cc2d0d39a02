//! Waits until damage is gone, since a backup needs every byte of a file. If no node has them all, the backup waits for
//! the repair, or for the pack that removes damaged garbage.

use std::thread;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::DamageExaminationStatus::{
    self, Examining, Garbage, Needed, Repairing, Unknown,
};
use packmaster_core::admin::model::{NodePackProgress, Status};
use packmaster_core::next_step::{NextStep, ctl};
use packmaster_server::errln;

use crate::client::Client;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time without progress while no node examines the damage and no pack runs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same during a pack. It shows no progress while a node syncs its new file.
const PACK_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The same during an examination, which reads the whole file and shows no progress at all.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(3600);
const STALLED_PACK: &str = "The pack that removes the damage has made no progress for 5 minutes. Try again after the \
    pack. To see what each node is doing";

pub(super) enum RepairWaitOutcome {
    NoStatus,
    /// The status shows no damage. A pack or a repair may also have removed it while the nodes were tried.
    Gone,
    /// The damage remains.
    Stays(NextStep),
}

/// How far the repair or the pack has come. Rates and forecasts are left out, since they change while nothing happens.
#[derive(PartialEq)]
struct Progress {
    content: DamageExaminationStatus,
    repaired_blocks: u64,
    /// The phase of each node and the bytes that it has processed; `None` if no pack runs.
    pack: Option<Vec<(String, u64)>>,
}

pub(super) fn wait_for_repair(client: &Client) -> RepairWaitOutcome {
    let Ok(status) = client.status() else { return RepairWaitOutcome::NoStatus };
    let Some(first) = Progress::of(&status) else { return RepairWaitOutcome::Gone };
    if !matches!(first.content, Needed | Unknown) {
        errln!(
            "the file is damaged: waiting for its repair, or for a pack that removes the damage"
        );
    }
    let mut watch = ProgressWatch { progress: first, since: Instant::now() };
    loop {
        if let Some(advice) = watch.reason_to_give_up(Instant::now()) {
            return RepairWaitOutcome::Stays(advice);
        }
        thread::sleep(STATUS_POLL_INTERVAL);
        if let Ok(status) = client.status() {
            let Some(progress) = Progress::of(&status) else { return RepairWaitOutcome::Gone };
            watch.observe(progress, Instant::now());
        }
    }
}

impl Progress {
    /// `None` if there is no damage.
    fn of(status: &Status) -> Option<Progress> {
        let of_node = |node: &NodePackProgress| (node.phase.clone(), node.done_bytes);
        Some(Progress {
            content: master_damage_verdict(status)?,
            repaired_blocks: status.nodes.iter().map(|node| node.rot.repaired_blocks).sum(),
            pack: status.pack.as_ref().map(|pack| pack.nodes.iter().map(of_node).collect()),
        })
    }
}

/// The newest progress, and since when it has been the same.
struct ProgressWatch {
    progress: Progress,
    since: Instant,
}

impl ProgressWatch {
    fn observe(&mut self, progress: Progress, now: Instant) {
        if progress != self.progress {
            *self = ProgressWatch { progress, since: now };
        }
    }

    fn reason_to_give_up(&self, now: Instant) -> Option<NextStep> {
        let content = self.progress.content;
        let (patience, advice) = match content {
            Needed | Unknown => (Duration::ZERO, advice_for_damage(content)),
            _ if self.progress.pack.is_some() => (PACK_STALL_TIMEOUT, ctl("status", STALLED_PACK)),
            Examining => (EXAMINATION_TIMEOUT, advice_for_damage(content)),
            Repairing | Garbage => (IDLE_TIMEOUT, advice_for_damage(content)),
        };
        (now - self.since >= patience).then_some(advice)
    }
}

/// What the user should do, if the status shows damage now.
pub(super) fn advice_if_damaged(client: &Client) -> Option<NextStep> {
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

fn advice_for_damage(content: DamageExaminationStatus) -> NextStep {
    match content {
        Garbage => {
            ctl("pack --wait", "The damaged blocks hold only garbage. Pack, and then try again")
        }
        Needed => ctl(
            "salvage",
            "The damaged blocks may hold live objects. `packmaster status` shows whether a node or a backup can \
             repair them. If none can",
        ),
        Repairing | Examining | Unknown => ctl(
            "status",
            "The file is damaged. If the damage affects only garbage, a pack removes it. Try again when it is gone",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packing(done_bytes: u64) -> Progress {
        let pack = Some(vec![("build".to_owned(), done_bytes), ("wait".to_owned(), 0)]);
        Progress { content: Garbage, repaired_blocks: 0, pack }
    }

    #[test]
    fn a_pack_is_awaited_for_as_long_as_it_progresses() {
        let mut now = Instant::now();
        let mut watch = ProgressWatch { progress: packing(0), since: now };
        for minute in 1..=600 {
            now += Duration::from_secs(60);
            assert_eq!(watch.reason_to_give_up(now), None);
            watch.observe(packing(minute), now);
        }
        now += PACK_STALL_TIMEOUT;
        watch.observe(packing(600), now);
        assert_eq!(watch.reason_to_give_up(now), Some(ctl("status", STALLED_PACK)));
    }

    #[test]
    fn a_pack_that_does_not_start_is_advised() {
        let since = Instant::now();
        let watch = ProgressWatch { progress: Progress { pack: None, ..packing(0) }, since };
        assert_eq!(watch.reason_to_give_up(since), None);
        assert_eq!(watch.reason_to_give_up(since + IDLE_TIMEOUT), Some(advice_for_damage(Garbage)));
    }
}
