use super::*;

fn set(trace: &Trace, node: u64, change: pb::MemberChange) -> Kind {
    let (after, asked_by, reason) = (trace.state.members_changed(), "ann".into(), "a test".into());
    Kind::MemberSet(pb::MemberSet { node, asked_by, after, reason, change: Some(change) })
}

fn change() -> pb::MemberChange {
    pb::MemberChange::default()
}

/// All members have started, and node 1 is master.
fn running() -> Trace {
    let mut trace = Trace::new();
    (1..=3).for_each(|id| trace.ok(up(id, id as u8)));
    trace.mastership(1, first());
    trace
}

fn edited(id: u64, edit: impl Fn(&mut pb::Member)) -> Kind {
    let Kind::MemberUp(mut up) = up(id, id as u8) else { unreachable!() };
    edit(up.member.as_mut().unwrap());
    Kind::MemberUp(up)
}

#[test]
fn the_newest_change_counts() {
    let mut trace = running();
    let two = |trace: &Trace| trace.state.member(NodeId(2)).unwrap().clone();
    let new = pb::MemberChange { priority: Some(5), peer: Some("new:2".into()), ..change() };
    trace.ok(set(&trace, 2, new.clone()));
    let told = trace.state.history().next_back().unwrap().clone();
    assert_eq!((told.kind_name.as_str(), told.asked_by.as_str()), ("member set", "ann"));
    assert_eq!(told.why, "n2: priority = 5, was 0; peer = new:2, was elsewhere:1. Reason: a test");
    trace.no(set(&trace, 2, new), "already has these values");
    assert_eq!(two(&trace).differs_from_configuration(), told.why[4..told.why.len() - 16]);

    // A restart takes nothing back, and a value that was edited since counts.
    trace.ok(up(2, 2));
    assert_eq!((two(&trace).priority, two(&trace).peer.as_str()), (5, "new:2"));
    trace.ok(edited(2, |member| member.priority = 7));
    assert_eq!((two(&trace).priority, two(&trace).peer.as_str()), (7, "new:2"));
    assert!(two(&trace).moved && !trace.state.member(NodeId(1)).unwrap().moved);
    let told = trace.state.history().next_back().unwrap();
    assert_eq!(told.why, "n2's configuration was edited: priority = 7, was 5");

    let before = trace.state.members_changed();
    trace.ok(edited(3, |member| member.peer = "new:3".into()));
    assert!(trace.state.member(NodeId(3)).unwrap().moved);
    assert!(trace.state.members_changed() > before, "all nodes connect to the new address");
}

#[test]
fn changes_that_would_do_harm_are_refused() {
    let mut trace = Trace::new();
    let never = || pb::MemberChange { may_be_master: Some(false), ..change() };
    let role = |name: &str| pb::MemberChange { role: Some(name.into()), ..change() };
    trace.no(set(&trace, 1, never()), "first election");
    let mut trace = running();
    trace.no(set(&trace, 4, never()), "not a member");
    trace.no(set(&trace, 1, role("witness")), "add it again");
    trace.no(set(&trace, 1, role("king")), "use voter or learner");
    trace.no(
        set(&trace, 1, pb::MemberChange { peer: Some("here".into()), ..change() }),
        "HOST:PORT",
    );
    let taken = pb::MemberChange { peer: Some("elsewhere:1".into()), ..change() };
    trace.ok(set(&trace, 1, pb::MemberChange { peer: Some("new:1".into()), ..change() }));
    trace.no(set(&trace, 1, taken), "n2 already has the address");
    let late = set(&trace, 1, never());
    trace.ok(set(&trace, 2, never()));
    trace.late(&late, "changed by another request");
    trace.ok(set(&trace, 3, role("learner")));
    trace.no(set(&trace, 1, never()), "there would be no master");
    trace.no(set(&trace, 1, role("learner")), "there would be no master");
    trace.ok(edited(1, |member| member.may_be_master = false));
    assert!(trace.state.member(NodeId(1)).unwrap().may_be_master, "the last one keeps it");
}

/// Otherwise no master could be elected while a voter becomes a learner.
#[test]
fn a_voter_that_becomes_a_learner_counts_until_an_election_without_it() {
    use pb::MemberRole::{NoMember, RaftLearner, RaftVoter};
    let mut trace = running();
    let role = |name: &str| pb::MemberChange { role: Some(name.into()), ..change() };
    trace.ok(set(&trace, 3, role("learner")));
    trace.no(step(3, RaftLearner, trace.state.members_changed()), "not the time");
    trace.ok(fence(2, Reason::MasterDead));
    trace.ok(elect(2, 2, first()));
    trace.ok(opened(2, 300));
    assert_eq!(trace.state.voters().len(), 3);
    let (epoch, voters) = (3, vec![1, 2]);
    let why = pb::FenceCommand {
        epoch,
        reason: Reason::Members.into(),
        voters: voters.clone(),
        ..Default::default()
    };
    trace.ok(Kind::Fence(why));
    trace.ok(Kind::Elect(pb::Elect { voters, ..elect_message(epoch, 2, first()) }));
    trace.ok(opened(3, 400));
    trace.ok(step(3, RaftLearner, trace.state.members_changed()));
    trace.no(step(3, NoMember, trace.state.members_changed()), "not the time");
    trace.ok(fence(4, Reason::MasterDead));
    trace.no(elect(4, 2, first()), "cannot be a data voter");
    trace.ok(Kind::Elect(pb::Elect { voters: vec![1, 2], ..elect_message(4, 2, first()) }));
    trace.ok(opened(4, 500));
    trace.ok(up(3, 3));
    assert_eq!(trace.state.member(NodeId(3)).unwrap().role, Role::Learner, "after a restart");
    trace.ok(set(&trace, 3, role("voter")));
    trace.ok(step(3, RaftVoter, trace.state.members_changed()));
}
