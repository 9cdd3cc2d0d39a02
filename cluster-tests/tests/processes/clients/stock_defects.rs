//! The known defects of stock Durus 4.3, D1 to D11: requests, files and crashes that end a stock server or mislead its
//! clients.
//!
//! Each test first shows that stock Durus fails. Then it does the same to a cluster, whose other clients must continue,
//! and whose files must stay valid and equal.

use std::assert_matches;
use std::fs::Permissions;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use cluster_tests::child::Limited;
use cluster_tests::client::{Busy, Client, Committed, Loaded, commit_data, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::disks::SlowDisk;
use cluster_tests::permit;
use cluster_tests::ports::{Ports, allow_connections};
use cluster_tests::wait::{self, LIMIT};
use cluster_tests::{python, stock};
use packmaster_sim::chaincheck::check_file;

use tempfile::TempDir;

/// How long a test watches a stock server that must not pack.
const WATCHED: Duration = Duration::from_secs(4);
/// An oid that was given to no client.
const NOBODYS: u64 = 1 << 40;
/// The same, but close to the oids in use.
const NEXT_TO_NONE: u64 = 100;

/// A stock server on a new file.
struct Stock {
    server: stock::Server,
    ports: Ports,
    _dir: TempDir,
}

impl Stock {
    fn new() -> Stock {
        let (dir, ports) = (tempfile::tempdir().expect("create a directory"), Ports::reserve());
        let server = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
        Stock { server, ports, _dir: dir }
    }

    fn client(&self) -> Client {
        Client::connect(self.server.address).expect("connect to stock Durus")
    }
}

fn one_node() -> Cluster {
    Builder::default().nodes(1).start()
}

fn client(cluster: &Cluster) -> Client {
    Client::connect(cluster.nodes[cluster.master()].durus).expect("connect to the master")
}

/// Stores the root and the objects 1 to `last`, to which the root refers.
fn fill(client: &mut Client, last: u64) {
    let oids = client.new_oids(last as u8 + 1).expect("new oids");
    assert_eq!(oids, (0..=last).collect::<Vec<_>>(), "oids in a new database");
    let mut records = vec![root(1..=last)];
    records.extend((1..=last).map(|oid| (oid, record(oid, b"object", &[]))));
    assert_eq!(client.commit(&records).expect("the first commit"), Committed::Yes);
}

fn root(refs: impl IntoIterator<Item = u64>) -> (u64, Vec<u8>) {
    (0, record(0, b"root", &refs.into_iter().collect::<Vec<_>>()))
}

/// Checks that the client can read, and store the root again.
fn goes_on(client: &mut Client) {
    assert_matches!(client.load(0).expect("load the root"), Loaded::Record(_));
    client.sync().expect("sync");
    let Loaded::Record(bytes) = client.load(0).expect("load the root") else { panic!("no root") };
    assert_eq!(client.commit(&[(0, bytes)]).expect("store the root again"), Committed::Yes);
}

/// Checks that all nodes have the same valid file.
fn unharmed(cluster: Cluster) {
    cluster.check_files();
    cluster.finish();
}

fn is_gone(client: &mut Client, oid: u64) -> bool {
    client.sync().expect("sync");
    client.load(oid).expect("load") == Loaded::NoSuchObject
}

/// Waits until a new client finds that the object is gone.
fn wait_until_gone(to: SocketAddr, oid: u64, patience: Duration) -> bool {
    let look = || is_gone(&mut Client::connect(to).expect("connect"), oid).then_some(());
    wait::within(patience, look).is_some()
}

fn pack(client: &mut Client) {
    client.send(b"P").expect("request a pack");
    assert_eq!(client.receive::<1>().expect("read the answer"), *b"O");
}

#[test]
fn d1_an_invalid_request_ends_its_connection_only() {
    let short = [&b"C\0\0\0\x14\0\0\0\x40"[..], &[0; 16]].concat();
    let unknown = [b"C", &commit_data(&[(NOBODYS, record(NOBODYS, b"x", &[]))])[..]].concat();
    let offences = [("a record longer than its commit", short), ("an unknown oid", unknown)];
    let cluster = Cluster::start();
    let mut bystander = client(&cluster);
    fill(&mut bystander, 3);
    for (what, bytes) in offences {
        let mut theirs = Stock::new();
        fill(&mut theirs.client(), 3);
        theirs.client().send(&bytes).expect("send");
        assert!(theirs.server.ends_within(LIMIT), "stock Durus survives {what}");

        let mut offender = client(&cluster);
        offender.send(&bytes).expect("send");
        assert!(offender.is_closed_soon(), "{what}");
        goes_on(&mut bystander);
    }
    unharmed(cluster);
}

#[test]
fn d1_a_pack_of_a_broken_database_ends_no_node() {
    // A database without a root.
    let mut theirs = Stock::new();
    theirs.client().send(b"P").expect("request a pack");
    assert!(theirs.server.ends_within(LIMIT), "stock Durus survives a pack without a root");
    let cluster = one_node();
    let mut ours = client(&cluster);
    pack(&mut ours);
    // The answer comes before the pack begins. One that began after the next commit would find a root.
    cluster.wait_logged(0, "decision: pack cancel", 1);
    fill(&mut ours, 3);
    goes_on(&mut ours);
    // A reference to an object that never existed.
    let dangling = [root([1, 2, NEXT_TO_NONE])];
    let mut theirs = Stock::new();
    let mut their_client = theirs.client();
    fill(&mut their_client, 3);
    assert_eq!(their_client.commit(&dangling).expect("store"), Committed::Yes);
    their_client.send(b"P").expect("request a pack");
    assert!(theirs.server.ends_within(LIMIT), "stock Durus survives a dangling reference");

    assert_eq!(ours.commit(&dangling).expect("store"), Committed::Yes);
    pack(&mut ours);
    let address = cluster.nodes[0].durus;
    assert!(wait_until_gone(address, 3, LIMIT), "the pack did not happen");
    assert!(!is_gone(&mut ours, 2));
    goes_on(&mut ours);
    unharmed(cluster);
}

/// An imported file may be read-only: the node works on a copy.
#[test]
fn d1_a_commit_to_a_read_only_file_is_stored_in_the_copy() {
    let (dir, ports) = (tempfile::tempdir().expect("create a directory"), Ports::reserve());
    let file = dir.path().join("precious.durus");
    let server = stock::Server::start(&file, ports.port(0));
    fill(&mut Client::connect(server.address).expect("connect to stock Durus"), 3);
    drop(server);
    std::fs::set_permissions(&file, Permissions::from_mode(0o444)).expect("protect the file");
    let before = std::fs::read(&file).expect("read the file");
    let mut server =
        stock::Server::start_with(&file, ports.port(0), |command| _ = command.arg("--readonly"));
    let mut theirs = Client::connect(server.address).expect("connect to stock Durus");
    assert!(theirs.commit(&[root([1])]).is_err());
    assert!(server.ends_within(LIMIT), "stock Durus survives a commit to a read-only file");

    let cluster = Builder::default().import(&file).start();
    let mut ours = client(&cluster);
    goes_on(&mut ours);
    ours.store(3, b"changed");
    assert_eq!(std::fs::read(&file).expect("read the file"), before, "it was changed");
    let mode = |path: &Path| std::fs::metadata(path).expect("mode").permissions().mode() & 0o777;
    assert_eq!(mode(&file), 0o444);
    assert!(mode(&cluster.nodes[0].file()) & 0o200 != 0, "the copy must be writable");
    unharmed(cluster);
}

#[test]
#[ignore = "the long run"]
fn long_run_d2_more_connections_than_select_can_handle() {
    const MANY: usize = 1100;
    allow_connections(MANY);
    let connect = |to: SocketAddr| -> Vec<TcpStream> {
        let all = (0..MANY).map(|_| TcpStream::connect_timeout(&to, LIMIT));
        all.map_while(Result::ok).collect()
    };
    let mut theirs = Stock::new();
    let held = connect(theirs.server.address);
    assert!(theirs.server.ends_within(LIMIT), "stock Durus survives {} connections", held.len());
    drop(held);

    let cluster = one_node();
    let mut bystander = client(&cluster);
    fill(&mut bystander, 3);
    let held = connect(cluster.nodes[0].durus);
    assert_eq!(held.len(), MANY);
    cluster.wait_for("every connection", |cluster| {
        (cluster.try_status().ok()?.nodes[0].clients > MANY as u64).then_some(())
    });
    goes_on(&mut bystander);
    goes_on(&mut client(&cluster));
    unharmed(cluster);
}

#[test]
#[ignore = "the long run"]
fn long_run_d3_a_stalled_client_blocks_no_other() {
    const NOW: Duration = Duration::from_millis(100);
    let cluster = Cluster::start();
    fill(&mut client(&cluster), 3);
    let theirs = Stock::new();
    fill(&mut theirs.client(), 3);
    for (what, bytes) in [("half a load", &b"L\0\0"[..]), ("a commit without its data", b"C")] {
        let mut theirs_stalled = theirs.client();
        let mut theirs_waits = theirs.client();
        theirs_stalled.send(bytes).expect("send");
        goes_on(&mut theirs_waits);
        // The stock server serves again only after it has given up on the stalled client.
        assert!(theirs_stalled.is_closed_within(NOW), "stock Durus is not blocked by {what}");

        let mut stalled = client(&cluster);
        let mut bystander = client(&cluster);
        stalled.send(bytes).expect("send");
        (0..10).for_each(|_| goes_on(&mut bystander));
        assert!(!stalled.is_closed_within(NOW), "{what} has blocked a client");
        assert!(stalled.is_closed_soon(), "{what}: still connected");
    }
    unharmed(cluster);
}

/// A client stores object 1 and disconnects before the answer. Other clients must still be told of the change.
#[test]
fn d4_a_commit_of_a_lost_client_is_announced_to_others() {
    let data = commit_data(&[(1, record(1, b"changed", &[]))]);
    let theirs = Stock::new();
    let mut witness = theirs.client();
    fill(&mut witness, 3);
    let (mut holding, mut offender) = (theirs.client(), theirs.client());
    // While a stock server waits for the rest of this request, it notices nothing else.
    holding.send(b"L\0").expect("send");
    offender.send(&[b"C", &data[..]].concat()).expect("send");
    offender.close();
    holding.send(&[0; 7]).expect("send");
    let Loaded::Record(stored) = theirs.client().load(1).expect("load") else { panic!("lost") };
    assert!(stored.ends_with(b"changed"), "stock Durus has not stored it");
    assert_eq!(witness.sync().expect("sync"), [0_u64; 0], "stock Durus has announced the change");

    let cluster = Cluster::start();
    let mut witness = client(&cluster);
    fill(&mut witness, 3);
    let (mut stored, mut known) = (0, witness.load(1).expect("load"));
    for attempt in 0..20 {
        let text = format!("changed {attempt}");
        let mut offender = client(&cluster);
        offender.send(b"C").expect("send");
        // The answer begins with the number of changed objects, and their oids follow.
        let count = u32::from_be_bytes(offender.receive().expect("read the answer"));
        assert_eq!(count, 0, "a client that has read nothing is told nothing");
        let data = commit_data(&[(1, record(1, text.as_bytes(), &[]))]);
        offender.send(&data).expect("send");
        if attempt % 2 == 0 {
            sleep(Duration::from_millis(2));
        }
        offender.reset();
        let mut told = Vec::new();
        let deadline = Instant::now() + Duration::from_millis(300);
        while told.is_empty() && Instant::now() < deadline {
            told = witness.sync().expect("sync");
        }
        // A slow commit may be stored after the last sync. Then this load conflicts, or a later attempt sees it.
        let mut now = witness.load(1).expect("load");
        if now == Loaded::Invalid {
            told = witness.sync().expect("sync");
            now = witness.load(1).expect("load");
        }
        let is_stored = std::mem::replace(&mut known, now) != known;
        assert_eq!(told, if is_stored { vec![1] } else { vec![] }, "the object is {known:?}");
        let was_sent = |n| matches!(&known, Loaded::Record(it) if it.ends_with(format!("changed {n}").as_bytes()));
        assert!(!is_stored || (0..=attempt).any(was_sent), "nobody has stored {known:?}");
        stored += u32::from(is_stored);
    }
    assert!(stored > 0, "no commit was stored, so the test shows nothing");
    unharmed(cluster);
}

#[test]
#[ignore = "the long run"]
fn long_run_d5_a_stock_client_works_on_after_a_failed_bulk_load() {
    let cluster = Cluster::start();
    for (spoiled, raised) in [("missing", "DurusKeyError"), ("changed", "ReadConflictError")] {
        let theirs = Stock::new();
        let said = python::run("defects.py", &[spoiled, &theirs.ports.port(0).to_string()]);
        assert_eq!(said["raised"], raised);
        assert_eq!(said["in_step"], false, "with stock Durus: {said}");
        for i in 0..cluster.nodes.len() {
            let said = python::run("defects.py", &[spoiled, &cluster.durus_ports(&[i])]);
            assert_eq!((&said["raised"], &said["in_step"]), (&raised.into(), &true.into()));
        }
    }
    unharmed(cluster);
}

/// A client has the objects 3 to 5 in its cache. The root drops them, and a pack removes them.
#[test]
fn d6_every_removed_object_is_announced() {
    let told_of = |to: SocketAddr| {
        let mut witness = Client::connect(to).expect("connect");
        fill(&mut witness, 5);
        assert_matches!(witness.load(5).expect("load"), Loaded::Record(_));
        let mut other = Client::connect(to).expect("connect");
        assert_eq!(other.commit(&[root([1, 2])]).expect("store"), Committed::Yes);
        assert_eq!(witness.sync().expect("sync"), [0]);
        pack(&mut other);
        assert!(wait_until_gone(to, 5, LIMIT), "the pack did not happen");
        let mut told = witness.sync().expect("sync");
        told.sort_unstable();
        told
    };
    let theirs = Stock::new();
    assert!(!told_of(theirs.server.address).contains(&5), "stock Durus has announced it");
    let cluster = one_node();
    assert_eq!(told_of(cluster.nodes[0].durus), [3, 4, 5]);
    unharmed(cluster);
}

/// A client stores an object under another client's oid and is refused. A pack must still work.
#[test]
fn d7_a_refused_commit_does_not_prevent_a_pack() {
    let packs = |to: SocketAddr, patience| {
        let mut bystander = Client::connect(to).expect("connect");
        fill(&mut bystander, 3);
        let foreign = bystander.new_oids(1).expect("new oids")[0];
        let mut offender = Client::connect(to).expect("connect");
        let refused = offender.commit(&[(foreign, record(foreign, b"mine", &[]))]);
        assert!(refused.is_err(), "{refused:?}");
        assert_eq!(bystander.commit(&[root([1, 2])]).expect("store"), Committed::Yes);
        // The same again, just before the pack.
        let mut offender = Client::connect(to).expect("connect");
        let refused = offender.commit(&[(foreign, record(foreign, b"mine", &[]))]);
        assert!(refused.is_err(), "{refused:?}");
        pack(&mut bystander);
        wait_until_gone(to, 3, patience)
    };
    let theirs = Stock::new();
    assert!(!packs(theirs.server.address, WATCHED), "stock Durus has packed");
    let cluster = one_node();
    assert!(packs(cluster.nodes[0].durus, LIMIT));
    unharmed(cluster);
}

#[test]
fn d8_a_truncated_or_flipped_file_is_noticed_and_repaired() {
    let dir = tempfile::tempdir().expect("create a directory");
    let run = |verb: &str| {
        let file = dir.path().join(verb);
        python::run("defects.py", &[verb, file.to_str().expect("a path in UTF-8")])
    };
    let torn = run("torn");
    assert_eq!(torn["first"], "fine", "stock Durus has noticed: {torn}");
    assert_ne!(torn["then"], "fine", "stock Durus opens the file again: {torn}");
    assert_eq!(run("flipped")["greeting"], "hellp", "stock Durus has noticed a flipped bit");

    // A node without peers logs the truncation, keeps the piece of the last transaction, and continues once the loss
    // is accepted. This works more than once.
    let mut cluster = one_node();
    fill(&mut client(&cluster), 50);
    goes_on(&mut client(&cluster));
    for _ in 0..2 {
        damage(&mut cluster, 0, |bytes| bytes.truncate(bytes.len() - 3));
        said(&cluster, 0, "takes NO commits");
        cluster.wait_for("the acceptance", |it| {
            (it.ctl(&["accept-loss"]).code == Some(0)).then_some(())
        });
        cluster.wait_healthy();
        said(&cluster, 0, "ends inside its last transaction: cut there, the piece is kept");
        goes_on(&mut client(&cluster));
    }
    unharmed(cluster);

    // In a cluster, the other nodes repair a damaged file, also if its end is missing.
    let mut cluster = Cluster::start();
    let mut bystander = client(&cluster);
    fill(&mut bystander, 50);
    cluster.wait_level();
    let hurt = (cluster.master() + 1) % 3;
    damage(&mut cluster, hurt, |bytes| {
        let at = bytes.windows(6).rposition(|piece| piece == b"object").expect("find an object");
        bytes[at] ^= 0x20;
    });
    goes_on(&mut bystander);
    cluster.wait_level();
    said(&cluster, hurt, "the file is damaged");
    damage(&mut cluster, hurt, |bytes| bytes.truncate(bytes.len() - 3));
    goes_on(&mut bystander);
    said(&cluster, hurt, "and not all of them are there");
    goes_on(&mut bystander);
    unharmed(cluster);
}

/// Stops a node, changes its file, and starts it again.
fn damage(cluster: &mut Cluster, i: usize, change: impl FnOnce(&mut Vec<u8>)) {
    cluster.terminate(i);
    let path = cluster.nodes[i].file();
    let mut bytes = std::fs::read(&path).expect("read a node's file");
    change(&mut bytes);
    std::fs::write(&path, &bytes).expect("damage a node's file");
    cluster.launch(i);
}

fn said(cluster: &Cluster, i: usize, what: &str) {
    cluster.wait_for(what, |cluster| cluster.nodes[i].log_text().contains(what).then_some(()));
}

#[test]
fn d9_an_acknowledged_commit_is_synced() {
    const SLOW: Duration = Duration::from_millis(400);
    let takes = |client: &mut Client| {
        let since = Instant::now();
        assert_eq!(client.commit(&[root([1])]).expect("store"), Committed::Yes);
        since.elapsed()
    };
    {
        let (dir, ports) = (tempfile::tempdir().expect("create a directory"), Ports::reserve());
        let disk = SlowDisk::make(dir.path().join("slow")).expect("make a slow disk");
        let file = dir.path().join("stock.durus");
        let server = stock::Server::start_with(&file, ports.port(0), |command| {
            command.envs(disk.environment());
        });
        let mut client = Client::connect(server.address).expect("connect");
        fill(&mut client, 3);
        // Stock Durus acknowledges the commit although no sync ends.
        disk.set_ms(3_600_000);
        takes(&mut client);
    }
    let cluster = Builder::default().nodes(1).slow_disks().start();
    let mut ours = client(&cluster);
    fill(&mut ours, 3);
    cluster.nodes[0].slow_disk().set_ms(SLOW.as_millis() as u64);
    let took = takes(&mut ours);
    assert!(took >= SLOW, "acknowledged after {took:?}, before the sync ended");
    cluster.nodes[0].slow_disk().set_ms(0);
    unharmed(cluster);
}

#[test]
#[ignore = "the long run"]
fn long_run_d10_a_crash_during_a_pack_leaves_a_valid_file() {
    let dir = tempfile::tempdir().expect("create a directory");
    let file = dir.path().join("stock.durus");
    let said = python::run("defects.py", &["between", file.to_str().expect("a path in UTF-8")]);
    assert_eq!(said["ended"], 9, "the pack must end between its renames: {said}");
    assert_eq!(said["there"], false, "stock Durus has left a file");
    assert_eq!(said["greeting"], serde_json::Value::Null, "stock Durus still has the data");

    let mut cluster = one_node();
    let to = cluster.nodes[0].durus.to_string();
    python::run("address.py", &[&to]);
    let (mut packs, mut generation) = (0, 1);
    for round in 0..8 {
        let mut ours = client(&cluster);
        pack(&mut ours);
        sleep(Duration::from_millis(12 * round));
        cluster.kill(0);
        let file = cluster.nodes[0].file();
        let seen =
            python::run("defects.py", &["greeting", file.to_str().expect("a path in UTF-8")]);
        assert_eq!(seen["greeting"], serde_json::Value::Null, "round {round}: {seen}");
        check_file(&file);
        cluster.launch(0);
        let now = cluster.wait_healthy().generation.expect("a generation").number;
        packs += u32::from(now > generation);
        generation = now;
        let said = python::run("address.py", &[&to]);
        assert_eq!(said["n"], round + 2, "a commit is lost");
    }
    println!("{packs} of 8 packs ended before the kill");
    unharmed(cluster);
}

#[test]
fn d11_a_node_listens_on_an_abstract_socket() {
    let dir = tempfile::tempdir().expect("create a directory");
    let name = format!("@packmaster-test-{}", std::process::id());
    let mut theirs = stock::command(&dir.path().join("stock.durus"));
    theirs.args(["--address", &name]).status_in_time().expect("stock Durus does not serve it");

    let cluster = Builder::default().nodes(1).set(&format!("listen.durus={name}")).start();
    for n in 1..=2 {
        assert_eq!(python::run("address.py", &[&name])["n"], n);
    }
    unharmed(cluster);
}

/// A stock server packs step by step, only while no request waits. Left alone, it takes 0.6 s for these objects. Each
/// busy client has 32 requests in progress at once, so that there is no idle moment, however the machine shares its
/// processors.
#[test]
#[ignore = "the long run"]
fn long_run_d11_a_pack_completes_while_clients_are_busy() {
    permit::take();
    const OBJECTS: u64 = 20_000;
    const BUSY: u64 = 16;
    const UNDER_WAY: usize = 32;
    let fill = |client: &mut Client| {
        let mut oids = Vec::new();
        while (oids.len() as u64) < OBJECTS {
            oids.extend(client.new_oids(255).expect("new oids"));
        }
        let last = oids.pop().expect("the last oid");
        for some in oids[1..].chunks(10_000) {
            let records: Vec<_> = some.iter().map(|oid| (*oid, record(*oid, b"x", &[]))).collect();
            assert_eq!(client.commit(&records).expect("store"), Committed::Yes);
        }
        let records = [root(oids[1..].iter().copied()), (last, record(last, b"garbage", &[]))];
        assert_eq!(client.commit(&records).expect("store"), Committed::Yes);
        last
    };
    // Whether a pack removes an unreferenced object within `patience`, while 16 clients load objects without a pause.
    let packs = |to: SocketAddr, patience: Duration| {
        let mut client = Client::connect(to).expect("connect");
        let garbage = fill(&mut client);
        let busy = Busy::start((1..=BUSY).map(|nth| {
            let mut busy = Client::connect(to).expect("connect");
            let load = [b"L", &nth.to_be_bytes()[..]].concat();
            busy.send(&load.repeat(UNDER_WAY)).expect("send");
            move || assert_matches!(busy.load(nth).expect("load"), Loaded::Record(_))
        }));
        pack(&mut client);
        let gone = wait_until_gone(to, garbage, patience);
        busy.finish();
        (garbage, gone)
    };
    let theirs = Stock::new();
    let to = theirs.server.address;
    let (garbage, gone) = packs(to, WATCHED);
    assert!(!gone, "stock Durus has packed under {BUSY} busy clients");
    assert!(wait_until_gone(to, garbage, LIMIT), "stock Durus never packs");

    let cluster = one_node();
    let (_, gone) = packs(cluster.nodes[0].durus, LIMIT);
    assert!(gone, "the pack did not complete");
    unharmed(cluster);
}

/// Several processes find an empty database at once, and each creates the root. With stock Durus, all but one fail with
/// an AssertionError.
#[test]
#[ignore = "the long run"]
fn long_run_all_first_clients_of_a_new_database_succeed() {
    for _ in 0..5 {
        let cluster = Cluster::start();
        let ports = cluster.durus_ports(&[0, 1, 2, 0]);
        let ports: Vec<&str> = ports.split(',').collect();
        let said = python::run("first.py", &ports);
        assert_eq!(said["failed"], 0, "{said}");
        for read in said["read"].as_array().expect("a list") {
            assert_eq!(read.as_array().map(Vec::len), Some(ports.len()), "{said}");
        }
        cluster.finish();
    }
}
