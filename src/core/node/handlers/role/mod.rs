//! The role of this node for the data: master, slave or neither.

pub mod acknowledged;
pub mod confirm;
pub mod damaged;
mod full_disks;
pub mod handover;
pub mod heartbeat;
pub mod held;
pub mod large_commits;
pub mod master;
pub mod opening;
pub mod promise;
mod register;
pub mod serve;
pub mod slave;
#[cfg(test)]
mod testing;
mod voters;

use serde::{Deserialize, Serialize};

use crate::control::{Mastership, State};
use crate::mutants::{self, Mutant};
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::slave::Slave;
use crate::node::state::{Context, consensus, local_file, members};
use crate::replication::wire;
use crate::types::NodeId;

/// What this node does with the data in the epoch that it has promised.
#[derive(Serialize, Deserialize)]
pub enum Role {
    /// The node was fenced, or does not know the elected master yet.
    None,
    Slave(Slave),
    Master(Box<Master>),
}

impl Role {
    /// The replicated state has changed.
    pub fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        if let Some(master) = self.master() {
            master.pack_asked.reset();
            let is_new = before.members_changed() != cx.control.members_changed();
            if is_new && master.start.is_some() {
                master.lead_all(cx.file.tip(), cx);
            }
        }
        if cx.control.oid_limit() > before.oid_limit() {
            self.on_oid_block(cx.control.epoch(), before.oid_limit(), cx);
        }
        let all = before.proxies().chain(cx.control.proxies()).map(|(id, _)| id);
        let changed: Vec<_> =
            all.filter(|id| before.enrolled(*id) != cx.control.enrolled(*id)).collect();
        changed.into_iter().for_each(|proxy| self.on_enrollment(proxy, cx));
        let durability = cx.settings.durability;
        consensus::adopt_settings(cx);
        if cx.settings.durability != durability {
            self.advance_acknowledged(cx);
        }
        self.open_if_settled(cx);
    }

    /// A master was elected in the epoch that this node has promised: this node takes its role.
    pub fn on_elected(&mut self, elected: &Mastership, cx: &mut Context) {
        let (me, epoch) = (cx.setup.id, elected.epoch);
        let floor = match wire::position("floor", Some(&elected.floor)) {
            Ok(floor) => floor,
            Err(error) => {
                slog::error!(cx.log, "can't read the floor of an election"; "error" => %error);
                return;
            }
        };
        let my_boot = elected.boot == cx.setup.boot || mutants::broken(Mutant::MasterBootIgnored);
        if elected.master == me && my_boot {
            if cx.voter.quarantined().is_none() {
                let (voters, holder) = (elected.voters.clone(), elected.floor_holder);
                let mut master = Master::new(me, epoch, voters, floor, holder, cx.now);
                master.has_new_voters = elected.voters != cx.control.voters()
                    && !mutants::broken(Mutant::OpenedNotAwaited);
                *self = Role::Master(Box::new(master));
            }
        } else if elected.master != me && !members::is_witness(cx) {
            let same = matches!(self, Role::Slave(slave) if slave.epoch == epoch);
            if !same {
                self.follow(epoch, elected.master, elected.boot, cx);
            }
            if mutants::broken(Mutant::CutToCommitted)
                && !cx.file.cutting()
                && let Ok(Some(point)) = cx.file.shelf().tip_at(cx.file.committed())
            {
                local_file::cut_back(point, "what it knows to be committed", cx);
            }
            if local_file::is_current_file(cx) {
                self.hello_master(cx);
            }
        }
    }

    /// A new connection to a slave is open.
    pub fn on_peer_up(&mut self, peer: NodeId, cx: &Context) {
        if let Role::Master(master) = self
            && let Some(follower) = master.followers.get_mut(&peer)
        {
            follower.on_connection(cx.now);
        }
    }

    /// When the master must next send something to a slave, in microseconds of the monotonic clock.
    pub fn followers_due_us(&self, cx: &Context) -> Option<u64> {
        let Role::Master(master) = self else { return None };
        let due = master.followers.values().filter_map(|follower| follower.deadline_us()).min()?;
        // Data that must be repaired or fetched before it can be sent is tried again after 20 ms, not at once.
        let waits = local_file::bad_from(cx).is_some() || master.missed.is_reading();
        let soonest = if waits { cx.now.mono_us + 20_000 } else { 0 };
        Some(due.max(soonest))
    }
}
