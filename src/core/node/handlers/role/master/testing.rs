//! Lets the tests of other machines set up a mastership.

use super::*;

impl Master {
    /// Node 1 of three, just elected.
    pub(crate) fn elected_of_three(epoch: Epoch, cx: &Context) -> Master {
        let voters = DataVoters::new([1, 2, 3].map(NodeId).to_vec(), true);
        Master::new(epoch, voters, cx.file.durable_position(), NodeId(1))
    }

    /// Opens the epoch without slaves or oids, as if the last transaction were its start.
    pub(crate) fn set_open(&mut self, cx: &Context) {
        let replicator = Replicator::new(self.epoch, self.voters.ids(), cx.file.tip().seq);
        let open = OpenMaster::new(replicator, self.voters.ids(), OidPool::default(), cx);
        self.phase = Phase::Open(Box::new(open));
    }
}
