use packmaster_proto::replication::client_request::Ask as SentAsk;

use super::*;
use crate::durus::RequestToMaster;
use crate::node::handlers::role::master::Master;
use crate::node::testing::open_master;
use crate::node::{Action, Core};
use crate::replication::requests::RequestEnvelope;
use crate::types::{BootId, Now};

const EPOCH: u64 = 3;
const PROXY: u64 = 40;
const INCARNATION: u64 = 2;

fn master_with_proxy() -> Core {
    let mut core = open_master(EPOCH, Now { mono_us: 1, wall_us: 1 });
    let proxy = Some(pb::Enrollment { incarnation: INCARNATION, ..Default::default() });
    let register = pb::Register { epoch: EPOCH, boot: PROXY, proxy, ..Default::default() };
    let master = core.role.as_open_master_mut().unwrap();
    master.accept_registration(NodeId(2), register, 1, &mut core.cx);
    core
}

/// Whether the node confirms the epoch, and whether it names a position.
fn ask(core: &mut Core, epoch: u64, proxy: u64, incarnation: u64) -> (bool, bool) {
    let question = proxy::Confirm { epoch, round: 1, proxy };
    let reply = core.role.confirm_to_proxy(&question, incarnation, &mut core.cx);
    (reply.voter.is_some(), reply.master.is_some())
}

#[test]
fn only_the_registered_incarnation_of_a_proxy_gets_the_position_of_an_open_master() {
    let mut core = master_with_proxy();
    assert_eq!(ask(&mut core, EPOCH, PROXY, INCARNATION), (true, true));
    assert_eq!(ask(&mut core, EPOCH, PROXY, INCARNATION - 1), (true, false));
    assert_eq!(ask(&mut core, EPOCH, PROXY + 2, INCARNATION), (true, false));
    assert_eq!(ask(&mut core, EPOCH - 1, PROXY, INCARNATION), (false, false));
    core.role = Role::Master(Master::elected_of_three(Epoch(EPOCH), &core.cx));
    assert_eq!(ask(&mut core, EPOCH, PROXY, INCARNATION), (true, false));
}

#[test]
fn a_sync_carries_the_confirmation_of_the_node_and_not_the_claim_of_a_proxy() {
    let mut core = master_with_proxy();
    for (epoch, ask, sender_confirms) in
        [(EPOCH, RequestToMaster::Sync, true), (EPOCH - 1, RequestToMaster::ConfirmedSync, false)]
    {
        let request = RequestEnvelope {
            epoch: Epoch(epoch),
            boot: BootId(PROXY),
            incarnation: 1,
            id: 1,
            ask,
        };
        voter::ask_master(NodeId(2), request, &mut core.cx);
        let Some(Action::Send { message, .. }) = core.cx.actions.pop() else {
            panic!("nothing was sent")
        };
        let Some(Kind::ClientRequest(sent)) = message.kind else {
            panic!("{message:?} is no request")
        };
        assert_eq!(sent.ask, Some(SentAsk::Sync(pb::Sync { sender_confirms })));
    }
}
