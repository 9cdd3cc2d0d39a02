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
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::slave::Slave;
use crate::node::state::{Context, MastershipInfo, consensus, local_file, members};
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
    pub fn master(&mut self) -> Option<&mut Master> {
        if let Role::Master(master) = self { Some(master) } else { None }
    }

    pub fn as_master(&self) -> Option<&Master> {
        if let Role::Master(master) = self { Some(master) } else { None }
    }

    pub fn slave(&mut self) -> Option<&mut Slave> {
        if let Role::Slave(slave) = self { Some(slave) } else { None }
    }

    /// The epoch of this node's mastership, if it is master.
    pub fn mastership(&self) -> Option<MastershipInfo> {
        self.as_master().map(|master| MastershipInfo { epoch: master.epoch, open: master.open })
    }

    /// The replicated state has changed.
    pub fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        if let Some(master) = self.master() {
            master.on_members_and_oids_changed(before, cx);
        }
        let durability = cx.settings.durability;
        consensus::adopt_settings(cx);
        if let Some(master) = self.master() {
            if cx.settings.durability != durability {
                master.advance_acknowledged(cx);
            }
            master.open_if_settled(cx);
        }
    }

    /// More of this node's own file is durable.
    pub fn on_durable(&mut self, cx: &mut Context) {
        match self {
            Role::Master(master) => master.on_own_durable(cx),
            Role::Slave(slave) => slave.acknowledge(cx),
            Role::None => {}
        }
    }

    /// If this node is a slave, tells the master that it can take appends now.
    pub fn hello_master(&mut self, cx: &mut Context) {
        if let Some(slave) = self.slave() {
            slave.hello_master(cx);
        }
    }

    /// A master was elected in the epoch that this node has promised: this node takes its role.
    pub fn on_elected(&mut self, elected: &Mastership, cx: &mut Context) {
        let me = cx.setup.id;
        let epoch = elected.epoch;
        let floor = match wire::position("floor", Some(&elected.floor)) {
            Ok(floor) => floor,
            Err(error) => {
                slog::error!(cx.log, "can't read the floor of an election"; "error" => %error);
                return;
            }
        };
        let my_boot = elected.boot == cx.setup.boot || mutant!(MasterBootIgnored);
        if elected.master == me && my_boot {
            if cx.voter.quarantined().is_none() {
                let voters = elected.voters.clone();
                let holder = elected.floor_holder;
                let mut master = Master::new(me, epoch, voters, floor, holder, cx.now);
                master.has_new_voters =
                    elected.voters != cx.control.voters() && !mutant!(OpenedNotAwaited);
                *self = Role::Master(Box::new(master));
            }
        } else if elected.master != me && !members::is_witness(cx) {
            let same = matches!(self, Role::Slave(slave) if slave.epoch == epoch);
            if !same {
                self.follow(epoch, elected.master, elected.boot, cx);
            }
            if mutant!(CutToCommitted)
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
}

impl Master {
    /// Follows the changes of members, oid blocks and proxies since the replicated state `before`.
    fn on_members_and_oids_changed(&mut self, before: &State, cx: &mut Context) {
        self.pack_asked.reset();
        if before.members_changed() != cx.control.members_changed() && self.start.is_some() {
            self.lead_all(cx.file.tip(), cx);
        }
        if cx.control.oid_limit() > before.oid_limit() {
            self.on_oid_block(cx.control.epoch(), before.oid_limit(), cx);
        }
        let all = before.proxies().chain(cx.control.proxies()).map(|(id, _)| id);
        let changed =
            Vec::from_iter(all.filter(|id| before.enrolled(*id) != cx.control.enrolled(*id)));
        for proxy in changed {
            self.on_enrollment(proxy, cx);
        }
    }

    /// A new connection to a slave is open.
    pub fn on_peer_up(&mut self, peer: NodeId, cx: &Context) {
        if let Some(follower) = self.followers.get_mut(&peer) {
            follower.on_connection(cx.now);
        }
    }

    /// When the master must next send something to a slave, in microseconds of the monotonic clock.
    pub fn followers_due_us(&self, cx: &Context) -> Option<u64> {
        let due = self.followers.values().filter_map(|follower| follower.deadline_us()).min()?;
        // Data that must be repaired or fetched before it can be sent is tried again after 20 ms, not at once.
        let waits = local_file::bad_from(cx).is_some() || self.missed.is_reading();
        let soonest = if waits { cx.now.mono_us + 20_000 } else { 0 };
        Some(due.max(soonest))
    }
}
