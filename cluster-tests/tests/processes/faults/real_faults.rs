//! Real processes under real faults, while stock Durus clients work and packs run.
//!
//! Each test starts a cluster and clients for all of its nodes. Then it kills, freezes, disconnects, fills and slows
//! down nodes at random moments. At the end it checks everything that the clients saw. REAL_FAULTS_SEED changes the
//! moments. The soak applies all faults to one cluster for a given time:
//!
//! `REAL_FAULTS_MINUTES=60 cargo test -p cluster-tests --test processes real_faults::soak -- --ignored`

use std::time::{Duration, Instant};

use cluster_tests::cluster::Builder;
use cluster_tests::disks::SmallDisk;
use cluster_tests::fixture::{Fixture, Place, print};
use cluster_tests::net::Net;
use cluster_tests::proxy::Proxy;

/// The host of the network that runs no node.
const OUTSIDE: usize = 3;
const SMALL_DISK_MIB: u32 = 48;
/// Every generation is kept for the checks at the end, so the disk has room for minutes of packs.
const SOAK_DISK_MIB: u32 = 1024;
/// Bytes left on a disk that is nearly full: few enough for the node to notice, and more than one pack takes.
const NEARLY_FULL: u64 = 6 << 20;
/// With this delay for each sync, the node counts its disk as stuck.
const STUCK_MS: u64 = 600_000;

fn place(host: usize, nodes: &[usize], packs: bool) -> Place {
    Place { host, nodes: nodes.to_vec(), packs }
}

/// For each node, a client that knows only this node and one that prefers it but knows all: whichever node has a fault,
/// some clients work at the others. One client packs.
fn everywhere() -> [Place; 6] {
    [
        place(0, &[0], false),
        place(2, &[2], false),
        place(0, &[0, 1, 2], false),
        place(1, &[1, 2, 0], false),
        place(2, &[2, 0, 1], true),
        place(1, &[1], false),
    ]
}

/// In a network of hosts: a client on each node's host that knows only this node, and two on the outside that know all.
fn in_a_network() -> [Place; 5] {
    [
        place(0, &[0], false),
        place(1, &[1], false),
        place(2, &[2], false),
        place(OUTSIDE, &[0, 1, 2], false),
        place(OUTSIDE, &[2, 1, 0], true),
    ]
}

/// A network for three nodes. Prints why and returns None if this machine does not allow network namespaces.
fn network(name: &str, seed: u64) -> Option<Net> {
    let made = Net::make(OUTSIDE + 1, seed);
    made.map_err(|why| {
        print(&format!("SKIPPED: real faults: {name}: no network namespaces: {why}"))
    })
    .ok()
}

/// Whether this machine allows small disks. Prints why if not.
pub fn small_disks(name: &str) -> bool {
    let dir = tempfile::tempdir().expect("create a directory");
    let tried = SmallDisk::mount(&dir.path().join("disk"), 1);
    let why = tried.as_ref().err();
    why.inspect(|why| print(&format!("SKIPPED: real faults: {name}: no tmpfs: {why:#}")));
    tried.is_ok()
}

// ---- faults ----

#[derive(Clone, Copy, Debug)]
enum Whom {
    Master,
    Slave,
    Leader,
}

impl Whom {
    fn find(self, fixture: &mut Fixture) -> usize {
        let (master, slaves) = fixture.slaves();
        match self {
            Whom::Master => master,
            Whom::Slave => slaves[fixture.rng.index(2)],
            Whom::Leader => {
                let leader = fixture.cluster.wait_healthy().raft_leader;
                fixture.cluster.index(&leader.expect("a healthy cluster has a Raft leader"))
            }
        }
    }
}

fn kill(fixture: &mut Fixture, whom: Whom, down_ms_max: u64) {
    let i = whom.find(fixture);
    fixture.harm(i);
    fixture.cluster.kill(i);
    fixture.pause(0, down_ms_max);
    fixture.cluster.launch(i);
    fixture.cluster.wait_healthy_at(i);
    fixture.healed(i);
}

fn kill_all(fixture: &mut Fixture) {
    for i in 0..3 {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
    (0..3).for_each(|i| fixture.cluster.launch(i));
    fixture.cluster.wait_healthy();
    (0..3).for_each(|i| fixture.healed(i));
}

fn stop(fixture: &mut Fixture, whom: Whom, ms: u64) {
    let i = whom.find(fixture);
    fixture.harm(i);
    fixture.cluster.stop(i);
    fixture.pause(ms, ms + ms / 10);
    fixture.cluster.cont(i);
    fixture.cluster.wait_healthy();
    fixture.healed(i);
}

#[derive(Clone, Copy, Debug)]
enum Cut {
    /// The master, from all others.
    Master,
    /// The master, from the other nodes. Clients on the outside still reach it.
    MasterFromNodes,
    /// The master receives from the slaves, but they receive nothing from it.
    MasterIsNotHeard,
    /// The slaves receive from the master, but it receives nothing from them.
    MasterIsDeaf,
    Slave,
}

const CUTS: [Cut; 5] =
    [Cut::Master, Cut::MasterFromNodes, Cut::MasterIsNotHeard, Cut::MasterIsDeaf, Cut::Slave];

fn cut(fixture: &mut Fixture, kind: Cut) {
    let (master, slaves) = fixture.slaves();
    let [one, other] = slaves;
    let victim = if let Cut::Slave = kind { one } else { master };
    fixture.harm(victim);
    let net = fixture.cluster.net();
    match kind {
        Cut::Master => net.cut_off(master, &[one, other, OUTSIDE]),
        Cut::MasterFromNodes => net.cut_off(master, &slaves),
        Cut::MasterIsNotHeard => slaves.iter().for_each(|&slave| net.cut_way(master, slave)),
        Cut::MasterIsDeaf => slaves.iter().for_each(|&slave| net.cut_way(slave, master)),
        Cut::Slave => net.cut_off(one, &[master, other]),
    }
    fixture.pause(1500, 2500);
    fixture.cluster.net().heal();
    fixture.cluster.wait_healthy();
    fixture.healed(victim);
}

fn worsen(fixture: &mut Fixture, loss_permille: u32, delay_ms: (u32, u32)) {
    (0..3).for_each(|i| fixture.harm(i));
    fixture.cluster.net().worsen(loss_permille, delay_ms);
    fixture.pause(2500, 3500);
    fixture.cluster.net().heal();
    fixture.cluster.wait_healthy();
    (0..3).for_each(|i| fixture.healed(i));
}

/// Fills a node's disk in two steps. When it is nearly full, the node must report it and give up mastership. When it is
/// full, the node must say so and keep running, also after a restart.
fn fill(fixture: &mut Fixture, whom: Whom) {
    let i = whom.find(fixture);
    let name = fixture.cluster.nodes[i].name.clone();
    fixture.harm(i);
    fixture.cluster.nodes[i].small_disk().fill(NEARLY_FULL);
    fixture.cluster.wait_for("the nearly full disk to be reported", |cluster| {
        let status = cluster.try_status().ok()?;
        let mut hints = status.next.iter().filter(|line| line.contains("df -h"));
        let told = hints.find(|line| line.contains(&format!("{name} is failing")));
        let told = told.is_some_and(|line| cluster.type_line(line).done().stdout.contains('%'));
        let why_not = status.node(&name).why_not.as_deref();
        let barred = why_not.is_some_and(|why| why.contains("nearly full"));
        let relieved = status.master.is_some_and(|master| master != name);
        (told && barred && relieved).then_some(())
    });
    fixture.wait_for_commits("commits while a disk is nearly full", 20);
    // A node that misses a pack for lack of space appends nothing any more. It must catch up when there is space
    // again, and the fault starts anew.
    if has_missed_a_pack(fixture, &name) {
        fixture.cluster.nodes[i].small_disk().empty();
        fixture.cluster.wait_healthy();
        fixture.healed(i);
        return fill(fixture, whom);
    }
    fixture.cluster.nodes[i].small_disk().fill(0);
    wait_until_full(fixture, &name);
    fixture.wait_for_commits("commits while a disk is full", 20);
    assert!(fixture.cluster.has_ended(i).is_none(), "{name} has stopped on a full disk");
    fixture.cluster.kill(i);
    fixture.cluster.nodes[i].small_disk().fill(0);
    fixture.cluster.launch(i);
    fixture
        .cluster
        .wait_for("the node to start on its full disk", |cluster| cluster.try_status_of(i).ok());
    wait_until_full(fixture, &name);
    fixture.wait_for_commits("commits after a restart on a full disk", 20);
    assert!(
        fixture.cluster.has_ended(i).is_none(),
        "{name} has stopped after its restart on a full disk"
    );
    fixture.cluster.nodes[i].small_disk().empty();
    fixture.cluster.wait_healthy();
    fixture.healed(i);
}

/// Waits for the end of a pack that began before the node's disk was nearly full. No other one begins while it is.
fn has_missed_a_pack(fixture: &Fixture, name: &str) -> bool {
    fixture.cluster.wait_for("the end of a pack", |cluster| {
        let status =
            cluster.try_status().ok().filter(|it| it.pack.is_none() && it.master.is_some())?;
        Some(status.node(name).generation < status.generation.as_ref()?.number)
    })
}

fn wait_until_full(fixture: &Fixture, name: &str) {
    fixture.cluster.wait_for("the full disk to be reported", |cluster| {
        (cluster.try_status().ok()?.node(name).state == "failing: its disk is full").then_some(())
    });
}

fn slow_down(fixture: &mut Fixture, whom: Whom, ms: u64) {
    let i = whom.find(fixture);
    let name = fixture.cluster.nodes[i].name.clone();
    fixture.harm(i);
    fixture.cluster.nodes[i].slow_disk().set_ms(ms);
    if ms >= STUCK_MS {
        fixture.cluster.wait_for(
            "another master and Raft leader than the node with the stuck disk",
            |cluster| {
                let status = cluster.try_status().ok()?;
                (status.master? != name && status.raft_leader? != name).then_some(())
            },
        );
    }
    fixture.wait_for_commits("commits while a disk is slow", 20);
    fixture.pause(500, 1500);
    fixture.cluster.nodes[i].slow_disk().set_ms(0);
    fixture.cluster.wait_healthy();
    fixture.healed(i);
}

// ---- the tests ----

#[test]
fn killed_nodes_lose_no_acknowledged_commit() {
    let mut fixture =
        Fixture::start("killed", Builder::default().shipped_timing(), &everywhere(), 1);
    for (whom, down_ms_max) in
        [(Whom::Master, 600), (Whom::Slave, 600), (Whom::Leader, 1), (Whom::Master, 1)]
    {
        fixture.pause(200, 800);
        // Some kills hit the middle of a pack. Whether the pack starts does not matter.
        fixture.cluster.ctl(&["pack"]);
        fixture.pause(0, 100);
        kill(&mut fixture, whom, down_ms_max);
    }
    fixture.pause(200, 500);
    kill_all(&mut fixture);
    fixture.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_frozen_nodes_lose_no_acknowledged_commit() {
    let mut fixture =
        Fixture::start("frozen", Builder::default().shipped_timing(), &everywhere(), 2);
    // The third freeze is shorter than any timeout for a silent node.
    for (whom, ms) in
        [(Whom::Master, 3000), (Whom::Slave, 1500), (Whom::Master, 200), (Whom::Master, 800)]
    {
        fixture.pause(200, 800);
        fixture.cluster.ctl(&["pack"]);
        fixture.pause(0, 50);
        stop(&mut fixture, whom, ms);
    }
    fixture.finish();
}

#[test]
fn cut_off() {
    let Some(net) = network("cut off", 3) else { return };
    let builder = Builder::default().shipped_timing().network(net);
    let mut fixture = Fixture::start("cut off", builder, &in_a_network(), 3);
    for kind in CUTS {
        fixture.pause(200, 600);
        cut(&mut fixture, kind);
    }
    fixture.finish();
}

/// Two clients at each of two proxies, and none at a node: every commit that the test waits for went through a proxy.
/// The second proxy has local reads.
fn behind_proxies(name: &str, builder: Builder, seed: u64) -> (Fixture, [Proxy; 2]) {
    let mut fixture = Fixture::start(name, builder, &[], seed);
    let proxies = [&[][..], &["--set", "max_staleness=100ms"]]
        .map(|args| Proxy::start(&fixture.cluster, args));
    (0..4).for_each(|nth| fixture.add_client_of(&proxies[nth % 2], nth == 0));
    fixture.wait_for_commits("the first commits", 20);
    (fixture, proxies)
}

/// The node that the proxy follows, as the target of a fault. The proxy stays at a new master for a second.
fn target(fixture: &mut Fixture, proxy: &Proxy, as_master: bool) -> usize {
    fixture.cluster.wait_healthy();
    let node = proxy.followed(&fixture.cluster);
    if as_master {
        // A pack may move the mastership at the same time.
        fixture.cluster.ctl(&["promote", &fixture.cluster.nodes[node].name]);
    }
    fixture.harm(node);
    node
}

fn works_without(fixture: &mut Fixture, proxy: &Proxy, node: usize) {
    fixture.cluster.wait_for("the proxy to leave the node", |cluster| {
        (proxy.followed(cluster) != node).then_some(())
    });
    fixture.wait_for_commits("commits without the node", 30);
}

#[test]
#[ignore = "the long run"]
fn long_run_no_client_of_a_proxy_notices_that_its_node_is_killed_frozen_or_drained() {
    let (mut fixture, [proxy, _other]) =
        behind_proxies("proxy's node", Builder::default().shipped_timing(), 21);
    for as_master in [false, true] {
        let node = target(&mut fixture, &proxy, as_master);
        fixture.cluster.kill(node);
        works_without(&mut fixture, &proxy, node);
        fixture.cluster.launch(node);

        let node = target(&mut fixture, &proxy, as_master);
        fixture.cluster.stop(node);
        works_without(&mut fixture, &proxy, node);
        fixture.cluster.cont(node);

        let node = target(&mut fixture, &proxy, as_master);
        let name = fixture.cluster.nodes[node].name.clone();
        fixture.cluster.ctl(&["drain", &name]).done();
        works_without(&mut fixture, &proxy, node);
        fixture.cluster.ctl(&["drain", &name, "--undo"]).done();

        fixture.cluster.wait_healthy();
        fixture.cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
    }
    fixture.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_no_client_of_a_proxy_notices_that_its_node_is_cut_off() {
    let Some(net) = network("proxy's node cut off", 22) else { return };
    let (mut fixture, [proxy, _other]) = behind_proxies(
        "proxy's node cut off",
        Builder::default().shipped_timing().network(net),
        22,
    );
    for kind in 0..5 {
        let node = target(&mut fixture, &proxy, kind < 2);
        let (net, others) = (fixture.cluster.net(), [(node + 1) % 3, (node + 2) % 3, OUTSIDE]);
        match kind {
            0 => net.cut_off(node, &others),
            1 | 2 => net.cut_off(node, &others[..2]),
            3 => net.cut_way(OUTSIDE, node),
            _ => net.cut_way(node, OUTSIDE),
        }
        works_without(&mut fixture, &proxy, node);
        fixture.cluster.net().heal();
    }
    fixture.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_lossy_and_slow_network() {
    let Some(net) = network("lossy and slow network", 4) else { return };
    let builder = Builder::default().shipped_timing().network(net);
    let mut fixture = Fixture::start("lossy and slow network", builder, &in_a_network(), 4);
    for (loss_permille, delay_ms) in [(0, (40, 60)), (300, (0, 2)), (300, (30, 70))] {
        fixture.pause(200, 500);
        worsen(&mut fixture, loss_permille, delay_ms);
    }
    fixture.finish();
}

#[test]
fn full_disk() {
    if !small_disks("full disk") {
        return;
    }
    let builder = Builder::default().shipped_timing().small_disks_mib(SMALL_DISK_MIB);
    let mut fixture = Fixture::start("full disk", builder, &everywhere(), 5);
    for whom in [Whom::Slave, Whom::Master] {
        fixture.pause(200, 600);
        fill(&mut fixture, whom);
    }
    fixture.finish();
}

/// A slow disk slows its node down, a stuck one costs the node its roles. (Regression: a Raft leader with
/// a stuck disk still sent heartbeats, so no other node replaced it. It applied no decision, not even that another node
/// was to be master, and nothing was committed while the disk was stuck.)
#[test]
#[ignore = "the long run"]
fn long_run_slow_disk() {
    let builder = Builder::default().shipped_timing().slow_disks();
    let mut fixture = Fixture::start("slow disk", builder, &everywhere(), 6);
    for (whom, ms) in [
        (Whom::Slave, 300),
        (Whom::Master, 300),
        (Whom::Master, STUCK_MS),
        (Whom::Leader, STUCK_MS),
    ] {
        fixture.pause(200, 600);
        slow_down(&mut fixture, whom, ms);
    }
    fixture.finish();
}

/// All faults, on one cluster, for REAL_FAULTS_MINUTES (5 if not set).
#[test]
#[ignore = "runs for REAL_FAULTS_MINUTES"]
fn soak() {
    let minutes =
        std::env::var("REAL_FAULTS_MINUTES").map_or(5, |text| text.parse().expect("a number"));
    let Some(net) = network("soak", 7) else { return };
    if !small_disks("soak") {
        return;
    }
    let builder = Builder::default()
        .shipped_timing()
        .network(net)
        .small_disks_mib(SOAK_DISK_MIB)
        .slow_disks();
    let mut fixture = Fixture::start("soak", builder, &in_a_network(), 7);
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    while Instant::now() < end {
        fixture.pause(100, 1500);
        let whom = [Whom::Master, Whom::Slave, Whom::Leader][fixture.rng.index(3)];
        match fixture.rng.below(12) {
            0..=2 => kill(&mut fixture, whom, 800),
            3 => kill_all(&mut fixture),
            4..=5 => {
                let ms = fixture.rng.between(50, 3000);
                stop(&mut fixture, whom, ms);
            }
            6..=7 => {
                let kind = CUTS[fixture.rng.index(CUTS.len())];
                cut(&mut fixture, kind);
            }
            8 => worsen(&mut fixture, 300, (30, 70)),
            9 => fill(&mut fixture, whom),
            10 => {
                let ms = fixture.rng.between(50, 800);
                slow_down(&mut fixture, whom, ms);
            }
            _ => slow_down(&mut fixture, Whom::Master, STUCK_MS),
        }
    }
    fixture.finish();
}
