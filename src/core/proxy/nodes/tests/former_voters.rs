//! Which voters a proxy accepts after it has served three.

use packmaster_proto::proxy::MemberDisk;

use super::*;

const LONG_MS: u64 = 3 * OLDER_EPOCH_MS;

fn voters(ids: &[u64], members_changed: u64, last_node: u64) -> RaftVoters {
    let disks = ids.iter().map(|&node| MemberDisk { node, digest: node }).collect();
    RaftVoters { ids: ids.to_vec(), disks, members_changed, last_node, ..RaftVoters::default() }
}

/// Whether the restarted proxy follows a node, if the first `running` nodes of the cluster `origin` report this.
fn is_followed(running: usize, origin: &'static str, reported: Option<RaftVoters>) -> bool {
    let states = [MASTER, SLAVE, SLAVE];
    let mut before = Setting::new(states.map(|state| (NodeState { epoch: 9, ..state }, 200)), None);
    before.voters = Some(voters(&[1, 2, 3], 50, 3));
    assert!(before.after(100).is_some());

    let mut after = Setting::new(states.map(|state| (state, 200)), None);
    after.nodes.set_known_voters(before.nodes.known_voters().cloned());
    let state = |at: usize| NodeState { majority: running as u32 / 2 + 1, ..states[at] };
    after.says = [0, 1, 2].map(|at| (at < running).then(|| (state(at), 200, origin)));
    after.voters = reported;
    after.after(LONG_MS).is_some_and(|at| at < running)
}

#[test]
fn a_former_single_node_is_refused_even_if_it_has_changed_its_members_since() {
    assert!(!is_followed(1, "ours", Some(voters(&[1], 1, 1))));
    assert!(!is_followed(1, "ours", Some(voters(&[1], 90, 2))));
}

#[test]
fn a_node_that_reports_no_voters_is_judged_by_its_majority() {
    assert!(!is_followed(1, "ours", None));
    assert!(is_followed(3, "ours", None));
}

#[test]
fn a_majority_of_the_known_voters_may_go_back() {
    assert!(is_followed(2, "ours", Some(voters(&[1, 2], 20, 2))));
}

#[test]
fn a_cluster_that_has_shrunk_or_was_rescued_or_replaced_is_followed() {
    assert!(is_followed(1, "ours", Some(voters(&[1], 90, 3))));
    let rescued = RaftVoters { rescues: vec!["rescue".into()], ..voters(&[1], 1, 1) };
    assert!(is_followed(1, "ours", Some(rescued)));
    assert!(is_followed(1, "new", Some(voters(&[1], 1, 1))));
}

#[test]
fn a_copy_that_grows_again_is_refused_but_replaced_disks_are_not() {
    for ids in [&[1, 2][..], &[1, 2, 3]] {
        let mut grown = voters(ids, 90, ids.len() as u64);
        grown.disks[1..].iter_mut().for_each(|disk| disk.digest += 100);
        assert!(!is_followed(ids.len(), "ours", Some(grown.clone())));
        grown.disks.extend(voters(ids, 0, 0).disks);
        assert!(is_followed(ids.len(), "ours", Some(grown)));
    }
}
