//! Checks the choice of every command on random hosts. The checker states what users rely on, and calls nothing of the
//! chooser or of `Entry`.

use std::assert_matches;
use std::collections::BTreeSet;

use packmaster_server::security::Role;
use rustix::process::Pid;

use super::inventory::{SYSTEM_SOCKET, State};
use super::*;

const SEED_COUNT: u64 = 20_000;
const FOR_ONE: [Purpose; 4] =
    [Purpose::Node, Purpose::Start, Purpose::InstallService, Purpose::RemoveService];

type Chooser = fn(&[Entry], Purpose) -> Choice;

/// Up to six entries of up to three clusters. Each has a `pid`, by which the checker tells them apart.
fn random_host(seed: u64) -> Vec<Entry> {
    let mut random = fastrand::Rng::with_seed(seed);
    let cluster_count = random.usize(1..=3);
    let packaged = random.i32(1..12);
    let mut host = Vec::new();
    for number in 1..=random.i32(0..=6) {
        let (role, state) = match random.u8(..12) {
            0..5 => (Some(Role::Node), State::Complete),
            5..7 => (Some(Role::Proxy), State::Complete),
            7 => (Some(Role::Node), State::Ended),
            8 => (Some(Role::Admin), State::Ended),
            9 => (None, State::ByHand),
            10 => (None, State::Unreadable),
            _ => (None, State::Missing),
        };
        let distance = random
            .choice([Distance::Here, Distance::Host, Distance::Host, Distance::Unused])
            .unwrap();
        let is_used = distance != Distance::Unused && role != Some(Role::Admin);
        let listens =
            is_used && role != Some(Role::Proxy) && state != State::Ended && random.bool();
        let socket = if number == packaged { SYSTEM_SOCKET.into() } else { format!("@{number}") };
        host.push(Entry {
            home: EnrolmentDirectory::new(format!("/{number}").as_ref()).ok(),
            role,
            state,
            distance: if role == Some(Role::Admin) { Distance::Here } else { distance },
            cluster: random.usize(..cluster_count),
            socket: listens.then_some(socket),
            pid: Pid::from_raw(number),
            has_service: is_used && random.bool(),
            ..Entry::default()
        });
    }
    host
}

fn ids<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> BTreeSet<i32> {
    entries.into_iter().map(|entry| entry.pid.unwrap().as_raw_pid()).collect()
}

fn clusters<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> BTreeSet<usize> {
    entries.into_iter().map(|entry| entry.cluster).collect()
}

fn may_be_node(entry: &Entry) -> bool {
    entry.role.is_none_or(|role| role == Role::Node)
}

fn at(host: &[Entry], distance: Distance) -> Vec<Entry> {
    host.iter().filter(|entry| entry.distance == distance).cloned().collect()
}

/// What the command would act on.
fn targets(choice: Choice) -> Vec<Entry> {
    if let Found(targets) = choice { targets } else { Vec::new() }
}

fn check_no_command_goes_astray(host: &[Entry], chooser: Chooser) -> Result<()> {
    let hinted = clusters(&at(host, Distance::Here));
    let mut related = Vec::from_iter(host.iter().rev().cloned());
    related.retain(|entry| hinted.is_empty() || hinted.contains(&entry.cluster));
    for purpose in FOR_ONE.into_iter().chain([Purpose::Cluster, Purpose::Proxies]) {
        let found = targets(chooser(host, purpose));
        ensure!(
            hinted.is_empty() || clusters(&found).is_subset(&hinted),
            "another cluster: {purpose:?}"
        );
        let found_alone = targets(chooser(&related, purpose));
        ensure!(ids(&found) == ids(&found_alone), "order or strangers decide: {purpose:?}");
    }
    let mut nodes = Vec::new();
    for purpose in FOR_ONE {
        let found = targets(chooser(host, purpose));
        ensure!(found.len() <= 1, "more than one: {purpose:?}");
        nodes.extend(found.into_iter().filter(may_be_node));
    }
    ensure!(ids(&nodes).len() <= 1, "different nodes");
    let asked = targets(chooser(host, Purpose::Cluster));
    ensure!(asked.iter().all(|node| node.socket.is_some()), "a stopped node is asked");
    ensure!(clusters(asked.iter().chain(&nodes)).len() <= 1, "different clusters");
    let is_obstacle = |entry: &Entry| {
        let is_service = entry.has_service && may_be_node(entry) && entry.state != State::Ended;
        entry.socket.is_some()
            || entry.state != State::ByHand && (is_service || entry.distance == Distance::Here)
    };
    match chooser(host, Purpose::Cluster) {
        DefaultPorts(_) => ensure!(!host.iter().any(is_obstacle), "a playground answers instead"),
        // `ctl` tries their addresses.
        Nothing(reasons) => {
            ensure!(
                reasons.iter().all(|entry| entry.socket.is_none()),
                "a running node is passed over"
            );
            ensure!(at(host, Distance::Unused).len() < host.len(), "no playground is found");
        }
        _ => {}
    }
    Ok(())
}

fn check_reach_and_refusals(host: &[Entry], chooser: Chooser) -> Result<()> {
    let here = at(host, Distance::Here);
    let proxies = here.iter().filter(|entry| entry.role == Some(Role::Proxy));
    ensure!(ids(proxies) == ids(&targets(chooser(host, Purpose::Proxies))), "other proxies");
    let mut nodes = if here.is_empty() { at(host, Distance::Host) } else { here.clone() };
    let is_alone = nodes.len() == 1;
    nodes.retain(|entry| may_be_node(entry) && entry.state != State::Ended);
    for purpose in FOR_ONE {
        let has_work =
            purpose != Purpose::RemoveService || nodes.iter().any(|node| node.has_service);
        let choice = chooser(host, purpose);
        if has_work && nodes.len() > 1 {
            let is_listed =
                matches!(choice, Several(listed) if ids(&nodes).is_subset(&ids(&listed)));
            ensure!(is_listed, "candidates are not listed: {purpose:?}");
        } else if has_work && nodes.len() == 1 && (is_alone || FOR_ONE[..2].contains(&purpose)) {
            ensure!(ids(&targets(choice)) == ids(&nodes), "the only node is missed: {purpose:?}");
        }
    }
    let asked = clusters(&targets(chooser(host, Purpose::Cluster)));
    let running = clusters(host.iter().filter(|entry| entry.socket.is_some()));
    let running_here = clusters(here.iter().filter(|entry| entry.socket.is_some()));
    let packaged = nodes.iter().find(|node| node.socket.as_deref() == Some(SYSTEM_SOCKET));
    let pointed_to = clusters(if here.is_empty() { &nodes } else { &here });
    if pointed_to.len() == 1 {
        ensure!(asked == &pointed_to & &running, "the only cluster is missed");
    } else if here.is_empty() {
        ensure!(asked == clusters(packaged), "a guess among the host's clusters");
    } else if running_here.len() == 1 {
        ensure!(asked == running_here, "the cluster that runs here is missed");
    } else if running_here.len() > 1 {
        ensure!(asked.is_empty(), "a guess among the clusters here");
    }
    Ok(())
}

fn violations(chooser: Chooser) -> impl Iterator<Item = String> {
    (0..SEED_COUNT).filter_map(move |seed| {
        let host = random_host(seed);
        let result = check_no_command_goes_astray(&host, chooser)
            .and(check_reach_and_refusals(&host, chooser));
        result.err().map(|why| format!("{why}, with seed {seed}: {host:#?}"))
    })
}

#[test]
fn every_command_keeps_the_rules_on_random_hosts() {
    if let Some(violation) = violations(choose).next() {
        panic!("{violation}");
    }
}

#[test]
fn the_checker_notices_planted_faults() {
    fn without(host: &[Entry], purpose: Purpose, is_missed: fn(&Entry) -> bool) -> Choice {
        choose(&Vec::from_iter(host.iter().filter(|entry| !is_missed(entry)).cloned()), purpose)
    }
    let faults: [(&str, Chooser); 6] = [
        ("another cluster: Node", |host, purpose| {
            without(host, purpose, |entry| entry.socket.is_none())
        }),
        ("another cluster: Cluster", |host, purpose| match purpose {
            Purpose::Cluster => without(host, purpose, |entry| entry.state == State::Ended),
            _ => choose(host, purpose),
        }),
        ("different nodes", |host, purpose| match purpose {
            Purpose::RemoveService => without(host, purpose, |entry| !entry.has_service),
            _ => choose(host, purpose),
        }),
        ("candidates are not listed", |host, purpose| {
            without(host, purpose, |entry| entry.state == State::Unreadable)
        }),
        ("the only node is missed", |host, purpose| match purpose {
            Purpose::Start => without(host, purpose, |entry| entry.distance != Distance::Here),
            _ => choose(host, purpose),
        }),
        ("a playground answers instead", |host, purpose| match choose(host, purpose) {
            Nothing(reasons) => DefaultPorts(reasons),
            other => other,
        }),
    ];
    for (rule, chooser) in faults {
        assert!(violations(chooser).any(|violation| violation.starts_with(rule)), "{rule}");
    }
}

/// Adds a twin of the first entry, and the process of another container.
fn with_twin_and_foreigner(mut host: Vec<Entry>) -> Vec<Entry> {
    host[0].node_id = Some(1);
    let running = |number: i32, distance| Entry {
        distance,
        cluster: number as usize,
        socket: Some(format!("@{number}")),
        pid: Pid::from_raw(number),
        ..host[0].clone()
    };
    let added = [running(10, host[0].distance), running(11, Distance::Foreign)];
    host.extend(added);
    host
}

/// `enrolment/random_hosts.rs` in the tests with processes checks the inventory of such hosts too.
#[test]
fn neither_a_twin_nor_another_container_stands_in_for_a_node() {
    let is_node = |entry: &Entry| entry.role == Some(Role::Node) && entry.state == State::Complete;
    for host in (0..SEED_COUNT).map(random_host).filter(|host| host.first().is_some_and(is_node)) {
        let host = with_twin_and_foreigner(host);
        for purpose in FOR_ONE.into_iter().chain([Purpose::Cluster]) {
            let found = ids(&targets(choose(&host, purpose)));
            assert!(!found.contains(&10) && !found.contains(&11), "{purpose:?}: {host:#?}");
            let alone = choose(&host[host.len() - 1..], purpose);
            assert_matches!(&alone, Nothing(reasons) if reasons.is_empty());
        }
    }
}
