//! A small cluster for tests of what shows a status.

use packmaster_proto::control::{Beat, Elect, Member, NodeReport};

use super::view::{ClusterView, LastBeat};
use crate::types::NodeId;

/// Two nodes, of which n1 is the open master. The answering node is `own`.
pub fn view(own: u64) -> ClusterView {
    let mut view = ClusterView { own: NodeId(own), silence_ms: 500, ..Default::default() };
    let member =
        |id| Member { id, name: format!("n{id}"), role: "voter".into(), ..Default::default() };
    view.state.members = vec![member(1), member(2)];
    view.state.mastership = Some(Elect { master: 1, voters: vec![1, 2], ..Default::default() });
    view.state.opened = true;
    view.raft_leader = Some(NodeId(1));
    let report = NodeReport { lag_bytes: 100, ..Default::default() };
    let report = Some(Box::new(report));
    let beat = |id| Beat {
        open: id == 1,
        in_step: true,
        takes_part: true,
        report: report.clone(),
        ..Default::default()
    };
    let master = Beat { committed_seq: 5, ..beat(1) };
    view.heard.insert(NodeId(1), LastBeat { beat: master, age_ms: 1 });
    view.heard.insert(NodeId(2), LastBeat { beat: beat(2), age_ms: 20 });
    view
}
