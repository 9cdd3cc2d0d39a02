//! What the simulator lacks: hosts, addresses and the words of a waiting removal.

use packmaster_proto::control::MemberWait;
use packmaster_proto::control::member_wait::Cause;

use super::*;
use crate::admin::model::Certainty::{Disproved, Proved, Unknown};

fn problem_text(view: &ClusterView, code: &str) -> Option<String> {
    status(view)
        .problems
        .into_iter()
        .find(|problem| problem.code == code)
        .map(|problem| problem.text)
}

fn on_hosts(hosts: &[&str]) -> ClusterView {
    let mut view = cluster(hosts.len() as u64);
    for (member, host) in view.sketch().members.iter_mut().zip(hosts) {
        member.peer = format!("{host}:{}", 3970 + member.id);
    }
    view
}

#[test]
fn no_survival_is_promised_if_one_of_several_hosts_is_needed() {
    for (hosts, expected) in [
        (&["a", "b", "c"][..], Proved),
        (&["a", "A", "c"], Disproved),
        (&["a", "a", "a"], Proved),
        (&["127.0.0.1", "127.0.0.1", "127.0.0.2"], Proved),
        (&["a", "a", "b", "b", "c"], Proved),
        (&["a", "a", "a", "b", "c"], Disproved),
        (&["a", "a", "b", "c"], Disproved),
    ] {
        let view = on_hosts(hosts);
        let status @ Status { claims, .. } = &status(&view);
        assert_eq!(claims.survives_failure, expected, "{hosts:?}");
        assert_eq!(
            problem_text(&view, "host_shared").is_some(),
            expected == Disproved,
            "{hosts:?}"
        );
        assert_eq!(
            status.summary.contains("more failure"),
            expected == Proved,
            "{}",
            status.summary
        );
        assert_eq!(status.survives_failures as usize, (hosts.len() - 1) / 2);
    }
}

#[test]
fn containers_with_different_addresses_share_the_host_of_their_kernel() {
    for (kernels, expected) in [([1, 1, 2], Disproved), ([1, 2, 3], Proved), ([1, 1, 1], Proved)] {
        let mut view = cluster(3);
        for (id, kernel) in (1..).zip(kernels) {
            let process = Process { kernel, network: id, ..Process::default() };
            edit(&mut view, id).report.as_mut().unwrap().process = Some(process);
        }
        assert_eq!(status(&view).claims.survives_failure, expected, "{kernels:?}");
    }
}

#[test]
fn silence_proves_nothing_and_closed_ports_prove_only_that_commits_wait() {
    let mut view = cluster(3);
    silence(&mut view, 1);
    silence(&mut view, 3);
    assert_eq!(status(&view).claims.by_name().map(|(_, certainty)| certainty), [Unknown; 5]);
    view.refused.extend([NodeId(1), NodeId(3)]);
    let claims = status(&view).claims;
    assert_eq!((claims.takes_commits, claims.commits_are_safe), (Disproved, Unknown));
}

#[test]
fn of_two_members_with_one_address_the_older_is_to_be_removed() {
    let mut view = cluster(4);
    let peer = view.sketch().members[2].peer.clone();
    view.sketch().members[3].peer = peer;
    silence(&mut view, 3);
    view.accepting.insert(NodeId(3));
    assert!(problem_text(&view, "address_shared").unwrap().starts_with("n3 and n4"));
    let commands = Vec::from_iter(status(&view).steps.into_iter().map(|step| step.command));
    assert_eq!(commands[0], "packmaster ctl member remove n3");
    assert!(commands.iter().all(|command| !command.contains("stop")), "{commands:?}");
}

#[test]
fn a_waiting_removal_names_its_cause() {
    let mut view = cluster(3);
    view.sketch().leaving = vec![2];
    assert_eq!(problem_text(&view, "removal_waiting"), None);
    let leader = view.raft_leader.unwrap().0;
    for (cause, words) in
        [(Cause::VoterBehind, "wait until n3 is in sync"), (Cause::VoterAbsent, "bring n3 back")]
    {
        let wait = MemberWait { node: 2, cause: cause.into(), other: 3 };
        edit(&mut view, leader).report_mut().member_waits = vec![wait];
        let text = problem_text(&view, "removal_waiting").unwrap();
        assert!(text.starts_with("n2 waits to leave") && text.contains(words), "{text}");
    }
    view.raft_leader = None;
    assert!(problem_text(&view, "removal_waiting").unwrap().contains("until Raft has a leader"));
}

#[test]
fn no_successor_is_promised_that_needs_a_voter_which_takes_no_part() {
    let mut view = cluster(3);
    assert_eq!(status(&view).claims.has_successor, Proved);
    edit(&mut view, 3).takes_part = false;
    assert_eq!(status(&view).claims.has_successor, Disproved);
}

#[test]
fn a_node_without_a_raft_log_lists_only_the_members_that_it_has_heard_of() {
    use packmaster_proto::control::PeerView;

    use crate::admin::status::status_with_configured_members;

    let mut view = cluster(5);
    view.own = NodeId(1);
    view.state = crate::control::State::new(view.state.members().cloned());
    view.raft_leader = None;
    view.heard.retain(|id, _| id.0 <= 2);
    *edit(&mut view, 1) = Beat { rejoins: true, ..Beat::default() };
    edit(&mut view, 2).views = vec![PeerView { node: 4, ..PeerView::default() }];
    let told = status(&view);
    let names = Vec::from_iter(told.nodes.iter().map(|node| node.name.as_str()));
    assert_eq!(names, ["n1", "n2", "n4"]);
    let text = crate::admin::render::render_full_status(&told);
    assert!(text.contains("master unknown") && !text.contains("n3"), "{text}");

    let all = status_with_configured_members(&view);
    let known =
        crate::datadir::survivor::survivor_from_status("db1", &all).cluster_knowledge.unwrap();
    assert_eq!(
        (known.members.len(), known.data_voters.len()),
        (5, 0),
        "all are asked, and none counts"
    );
}
