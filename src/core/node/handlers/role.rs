//! The role of this node for the data: master, slave or neither.
//!
//! A committed transaction is never lost, because a majority has it, and every later election hears from one node of
//! that majority after the node has stopped acknowledging. To check that, read these files in this order:
//!
//! 1. **Disk.** `storage/task.rs`: writes become durable in the order of their queue, so a promise follows all earlier
//!    appends. `state/voter/participation.rs`: a node does nothing that counts while its disk may have lost something.
//!    The other files in `state/voter/` raise and settle such doubts.
//! 2. **Promise.** `promise.rs`: a node ends its role, stores its promise, and only then reports its position.
//! 3. **Election.** `failover/election.rs`: the Raft leader chooses a master, and the greatest reported position
//!    becomes its floor. `on_elect` in `control/apply.rs` accepts one election for each epoch. Each node then takes its
//!    role (`take_role_after_election`, below).
//! 4. **Append.** `master/replicator.rs`: the master appends, and decides which answers are acknowledgements.
//!    `slave.rs`: a slave verifies, writes and acknowledges. `slave/cut_back.rs`: it finds what the master lacks, and
//!    `state/local_file/cut_back.rs` removes that, unless it is committed.
//! 5. **Commit.** `master.rs`: the master reaches its floor, starts its epoch, commits what a majority has
//!    (`replication/quorum.rs`), and only then opens.
//!
//! `slave/recovery.rs` keeps the argument true for a node that has lost data, and `master/voters.rs` when the voters
//! change. `open.rs` and its folder serve clients, and `confirm.rs` keeps a replaced master from answering their syncs.
//! Neither moves the committed position.

pub mod confirm;
mod heartbeat;
pub mod master;
pub mod open;
mod promise;
pub mod slave;

use serde::{Deserialize, Serialize};

use self::master::Master;
use self::master::voters::DataVoters;
use self::open::OpenMaster;
use self::open::acknowledged::seq_visible_on_master;
use self::slave::Slave;
use crate::control::{Mastership, State};
use crate::node::state::{Act, Context, MastershipInfo, consensus, local_file, members, voter};
use crate::replication::wire;
use crate::types::Seq;

/// What this node does with the data in the epoch that it has promised.
#[derive(Serialize, Deserialize)]
pub enum Role {
    /// The node was fenced, or does not know the elected master yet.
    None,
    Slave(Slave),
    Master(Master),
}

impl Role {
    pub fn as_master_mut(&mut self) -> Option<&mut Master> {
        if let Role::Master(master) = self { Some(master) } else { None }
    }

    pub fn as_master(&self) -> Option<&Master> {
        if let Role::Master(master) = self { Some(master) } else { None }
    }

    pub fn as_open_master(&self) -> Option<&OpenMaster> {
        self.as_master()?.as_open()
    }

    pub fn as_open_master_mut(&mut self) -> Option<&mut OpenMaster> {
        self.as_master_mut()?.as_open_mut()
    }

    pub fn as_slave_mut(&mut self) -> Option<&mut Slave> {
        if let Role::Slave(slave) = self { Some(slave) } else { None }
    }

    pub fn mastership_info(&self) -> Option<MastershipInfo> {
        self.as_master()
            .map(|master| MastershipInfo { epoch: master.epoch(), is_open: master.is_open() })
    }

    /// The last transaction that loads on this node can see. It never decreases, except when the file is cut back.
    pub fn visible_seq(&self, cx: &Context) -> Seq {
        if self.as_master().is_some() { seq_visible_on_master(cx) } else { cx.file.committed() }
    }

    pub fn on_control_changed(&mut self, before: &State, cx: &mut Context) {
        match self {
            Role::Master(master) => master.on_control_changed(before, cx),
            Role::Slave(_) | Role::None => consensus::reload_cluster_settings(cx),
        }
    }

    pub fn on_own_file_durable(&mut self, cx: &mut Context) {
        match self {
            Role::Master(master) => master.on_own_file_durable(cx),
            Role::Slave(slave) => slave.acknowledge_durable_tip(cx),
            Role::None => {}
        }
    }

    /// If this node is a slave, tells the master that it can take appends now.
    pub fn send_hello_to_master(&mut self, cx: &mut Context) {
        if let Some(slave) = self.as_slave_mut() {
            slave.send_hello_to_master(cx);
        }
    }

    /// A master was elected in the epoch that this node has promised: this node takes its role.
    pub fn take_role_after_election(&mut self, elected: &Mastership, cx: &mut Context) {
        let me = cx.setup.id;
        let epoch = elected.epoch;
        let floor = match wire::decode_position("floor", Some(&elected.floor)) {
            Ok(floor) => floor,
            Err(error) => {
                slog::error!(cx.log, "can't read the floor of an election"; "error" => %error);
                return;
            }
        };
        let is_this_process = elected.boot == cx.setup.boot || mutant!(MasterBootIgnored);
        if elected.master == me && is_this_process {
            if voter::may(Act::Serve, cx) {
                let are_settled =
                    elected.voters == cx.control.voters() || mutant!(OpenedNotAwaited);
                let voters = DataVoters::new(elected.voters.clone(), are_settled);
                *self = Role::Master(Master::new(epoch, voters, floor, elected.floor_holder));
            }
        } else if elected.master != me && !members::is_witness(cx) {
            if !matches!(self, Role::Slave(slave) if slave.epoch() == epoch) {
                self.become_slave_of(epoch, elected.master, elected.boot, cx);
            }
            if mutant!(CutToCommitted)
                && !cx.file.is_cutting()
                && let Ok(Some(point)) = cx.file.shelf().tip_at(cx.file.committed())
            {
                local_file::cut_file_back(point, "what it knows to be committed", cx);
            }
            if local_file::has_elected_file(cx) {
                self.send_hello_to_master(cx);
            }
        }
    }
}
