//! Lets the tests of other machines set up a mastership.

use crate::durus::OidPool;
use crate::node::handlers::role::master::Master;
use crate::replication::follower::FollowerProgress;
use crate::types::{NodeId, Seq};

impl Master {
    pub fn set_open(&mut self) {
        self.is_open = true;
    }

    /// The epoch has begun at `start`, and has this slave.
    pub fn set_started(&mut self, start: Seq, slave: NodeId, follower: FollowerProgress) {
        self.start_seq = Some(start);
        self.followers.insert(slave, follower);
    }

    pub fn has_started(&self) -> bool {
        self.start_seq.is_some()
    }

    pub fn oids(&self) -> &OidPool {
        &self.oid_pool
    }
}
