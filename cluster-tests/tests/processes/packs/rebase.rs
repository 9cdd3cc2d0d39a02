//! Rebases with real processes: which method a late node uses, and how many bytes it fetches, according to its
//! `/metrics`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use cluster_tests::bigfile;
use cluster_tests::client::{self, Client, Committed};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::tail;
use cluster_tests::permit;
use cluster_tests::status::Status;

const FIRST: &str = "g00000001.durus";
const BLOCK: u64 = 1 << 20;
/// The most blocks that a node has requested and not yet received.
const UNDER_WAY: u64 = 6;
/// About 60 MB, of which a pack keeps half: thirty blocks.
const OBJECTS: u64 = 100_000;
const OBJECT_BYTES: usize = 560;
/// Fetching a base takes about four seconds, so a test can do something in the middle.
const SLOWLY: &str = "limits.fetch_bytes_per_s_max=8000000";

fn start(objects: u64) -> Cluster {
    permit::take();
    let dir = tempfile::tempdir().expect("create a directory for the import");
    let file = dir.path().join("site.durus");
    bigfile::write(&file, objects, OBJECT_BYTES).expect("write the import");
    Builder::default().import(&file).set(SLOWLY).start()
}

/// A few small commits of objects that nothing refers to, so the root of the import stays as it is.
fn commit_some(cluster: &Cluster, node: usize) {
    let mut client = Client::connect(cluster.nodes[node].durus).expect("connect");
    for oid in client.new_oids(5).expect("new oids") {
        let record = client::record(oid, &[b'x'; 300], &[]);
        assert_eq!(client.commit(&[(oid, record)]).expect("commit"), Committed::Yes);
    }
}

fn wire(cluster: &Cluster, node: usize, method: &str) -> u64 {
    let name = format!("packmaster_rebase_wire_bytes_total{{method=\"{method}\"}}");
    cluster.metric(node, &name).unwrap_or_else(|| panic!("no metric {name}"))
}

fn wires(cluster: &Cluster, node: usize) -> [u64; 3] {
    ["local", "tail", "base"].map(|method| wire(cluster, node, method))
}

fn pack(cluster: &Cluster, generation: u64) {
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_for("the new generation", |cluster| {
        let status = cluster.try_status().ok()?;
        status.generation.filter(|it| it.number == generation)
    });
}

#[track_caller]
fn wait_together(cluster: &Cluster, generation: u64) -> Status {
    cluster.wait_for("all nodes at one position", |cluster| {
        let status = cluster.try_status().ok()?;
        let flipped = status.nodes.iter().all(|node| node.generation == generation);
        (flipped && status.is_healthy() && status.is_level()).then_some(status)
    })
}

/// A slave that was down while the others packed. The others have lost their old generation, so it must fetch the new
/// base.
struct Late {
    cluster: Cluster,
    late: usize,
    /// Length of the new base.
    base_len: u64,
}

impl Late {
    fn prepare() -> Late {
        let mut cluster = start(OBJECTS);
        let late = (cluster.master() + 1) % 3;
        let others: Vec<usize> = (0..3).filter(|&i| i != late).collect();
        cluster.kill(late);
        // The slave misses a commit before the cut, so it cannot build the base from its own file.
        commit_some(&cluster, others[0]);
        pack(&cluster, 2);
        for &i in &others {
            cluster.terminate(i);
            fs::remove_file(cluster.nodes[i].data.join(FIRST)).expect("remove the old generation");
        }
        others.iter().for_each(|&i| cluster.launch(i));
        cluster.master();
        let base_len = tail(&cluster.nodes[others[0]].file());
        assert!(base_len > 20 * BLOCK, "the base has only {base_len} bytes");
        Late { cluster, late, base_len }
    }

    /// Waits until the late slave has fetched this share of the base. The fetch must still be running.
    fn fetch_to(&self, permille: u64) -> u64 {
        let wanted = self.base_len * permille / 1000;
        self.cluster.wait_for("a part of the base", |cluster| {
            let bytes = cluster
                .metric(self.late, "packmaster_rebase_wire_bytes_total{method=\"base\"}")
                .filter(|bytes| *bytes >= wanted)?;
            assert!(bytes < self.base_len, "the fetch ended too early for the test");
            Some(bytes)
        })
    }

    fn partials(&self) -> Vec<String> {
        let names = fs::read_dir(&self.cluster.nodes[self.late].data).expect("read its directory");
        let names = names.map(|entry| entry.expect("read an entry").file_name());
        let names = names.map(|name| name.to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("fetching")).collect()
    }

    /// Waits until the late slave is in step, and checks that it has fetched the base and left no partial file.
    fn arrives(&self) -> Status {
        let status = wait_together(&self.cluster, 2);
        let last = status.nodes[self.late].rebases.last.clone().expect("a rebase");
        assert_eq!((last.method.as_str(), last.generation), ("base", 2), "{last:?}");
        assert_eq!(
            self.cluster.metric(self.late, "packmaster_rebases_total{method=\"base\"}"),
            Some(1)
        );
        assert_eq!(self.partials(), [""; 0]);
        commit_some(&self.cluster, self.late);
        self.cluster.wait_level();
        status
    }
}

#[test]
fn a_node_that_missed_a_pack_fetches_only_missing_commits() {
    let mut cluster = start(20_000);
    let late = (cluster.master() + 1) % 3;
    let at_work = (late + 1) % 3;
    // The node misses nothing before the cut: it builds from its own file and fetches nothing.
    cluster.wait_level();
    cluster.kill(late);
    pack(&cluster, 2);
    commit_some(&cluster, at_work);
    cluster.launch(late);
    let status = wait_together(&cluster, 2);
    assert_eq!(wires(&cluster, late), [0, 0, 0]);
    let told = &status.nodes[late].rebases;
    assert_eq!((told.local.finished, told.tail.finished, told.base.finished), (1, 0, 0));
    assert!(told.last.as_ref().is_some_and(|last| last.method == "local" && last.wire_bytes == 0));
    // It misses something before the cut: it fetches only that.
    cluster.kill(late);
    commit_some(&cluster, at_work);
    pack(&cluster, 3);
    commit_some(&cluster, at_work);
    cluster.launch(late);
    let status = wait_together(&cluster, 3);
    let [local, tail, base] = wires(&cluster, late);
    assert_eq!((local, base), (0, 0));
    assert!(tail > 0 && tail < 500_000, "{tail} bytes for some small commits");
    assert_eq!(status.nodes[late].rebases.tail.finished, 1);
    assert_eq!(status.nodes[late].fetched_bytes, tail);
    // The same, but the others were restarted meanwhile: their older files are closed, and they open them for this
    // node.
    let others: Vec<usize> = (0..3).filter(|&i| i != late).collect();
    cluster.kill(late);
    commit_some(&cluster, at_work);
    pack(&cluster, 4);
    for &i in &others {
        cluster.terminate(i);
    }
    others.iter().for_each(|&i| cluster.launch(i));
    cluster.master();
    cluster.launch(late);
    let status = wait_together(&cluster, 4);
    let last = status.nodes[late].rebases.last.clone().expect("a rebase");
    assert_eq!((last.method.as_str(), last.generation), ("tail", 4), "{last:?}");
    cluster.check_files();
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_node_killed_during_a_fetch_then_fetches_only_the_rest() {
    let mut fixture = Late::prepare();
    let late = fixture.late;
    fixture.cluster.launch(late);
    let fetched = fixture.fetch_to(400);
    let now = fixture.cluster.status().nodes[late].rebases.now.clone();
    let now = now.expect("a rebase in progress");
    assert_eq!((now.method.as_str(), now.generation, now.doing.as_str()), ("base", 2, "fetch"));
    assert_eq!(now.total_bytes, Some(fixture.base_len));
    assert!(now.bytes_per_second.is_some_and(|rate| rate < 20_000_000), "{now:?}");
    assert!(now.seconds_left.is_some_and(|left| left > 0.0), "{now:?}");
    fixture.cluster.kill(late);
    assert_eq!(fixture.partials().len(), 1);

    fixture.cluster.launch(late);
    fixture.arrives();
    let rest = wire(&fixture.cluster, late, "base");
    let reused =
        fixture.cluster.metric(late, "packmaster_rebase_reused_bytes_total").expect("a metric");
    println!("{fetched} bytes fetched before the kill; {reused} reused, {rest} fetched afterwards");
    assert_eq!(reused + rest, fixture.base_len, "every byte once");
    assert!(reused + UNDER_WAY * BLOCK >= fetched, "only {reused} of {fetched} bytes were reused");
    assert!(reused > fixture.base_len / 4);
    assert_eq!(wires(&fixture.cluster, late), [0, 0, rest]);
    let log = fixture.cluster.nodes[late].log_text();
    assert!(log.contains("fetch: continues where an earlier process stopped"));
    fixture.cluster.check_files();
    fixture.cluster.finish();
}

/// Kills `dies` during the fetch. The late node must continue from the other one, and fetch only the blocks again that
/// it was waiting for.
fn a_source_dies(fixture: &mut Late, dies: usize) {
    fixture.cluster.launch(fixture.late);
    fixture.fetch_to(300);
    fixture.cluster.kill(dies);
    fixture.cluster.wait_for("the late node's rebase", |cluster| {
        let late = cluster.nodes[fixture.late].name.clone();
        let status = cluster.try_status().ok()?;
        (status.node(&late).generation == 2).then_some(())
    });
    // The late node and the surviving one are a majority.
    commit_some(&fixture.cluster, fixture.late);
    fixture.cluster.launch(dies);
    fixture.arrives();
    let fetched = wire(&fixture.cluster, fixture.late, "base");
    let most = fixture.base_len + UNDER_WAY * BLOCK;
    assert!(
        (fixture.base_len..=most).contains(&fetched),
        "{fetched} bytes of {}",
        fixture.base_len
    );
    fixture.cluster.check_files();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_fetch_continues_from_the_master_if_the_slave_is_killed() {
    let mut fixture = Late::prepare();
    let master = fixture.cluster.master();
    let slave = (0..3).find(|&i| i != master && i != fixture.late).expect("three nodes");
    let given = |fixture: &Late| {
        fixture.cluster.metric(master, "packmaster_rebase_given_bytes_total").expect("a metric")
    };
    assert_eq!(given(&fixture), 0);
    a_source_dies(&mut fixture, slave);
    let by_the_master = given(&fixture);
    println!("{by_the_master} of {} bytes came from the master", fixture.base_len);
    // The master serves a fetch only if no slave can.
    assert!(by_the_master > fixture.base_len / 4, "the master served too little");
    assert!(by_the_master < fixture.base_len * 8 / 10, "the slave served too little");
    fixture.cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_fetch_continues_if_the_master_is_killed() {
    let mut fixture = Late::prepare();
    let master = fixture.cluster.master();
    a_source_dies(&mut fixture, master);
    fixture.cluster.finish();
}

/// Damages the file of the node that serves a fetch. It checks every block when it reads it, so it sends no damaged
/// one. It repairs the block at that time, or at the latest when the whole file is verified.
#[test]
#[ignore = "the long run"]
fn long_run_a_source_with_a_damaged_block_repairs_and_never_sends_it() {
    let mut fixture = Late::prepare();
    let (master, late) = (fixture.cluster.master(), fixture.late);
    let slave = (0..3).find(|&i| i != master && i != late).expect("three nodes");
    fixture.cluster.launch(late);
    fixture.fetch_to(300);
    // Damage a block that the slave has not served yet.
    let file = File::options().write(true).open(fixture.cluster.nodes[slave].file());
    let at = fixture.base_len * 9 / 10;
    file.expect("open its file").write_all_at(b"rotten", at).expect("damage it");
    let status = fixture.arrives();
    let told = &status.nodes[late].rebases;
    assert_eq!(told.refused_bytes, 0, "a bad block was sent: {told:?}");
    let name = fixture.cluster.nodes[slave].name.clone();
    let proved = fixture.cluster.ctl_on(slave, &["verify", &name, "--wait"]);
    assert_eq!(proved.code, Some(0), "{}", proved.stdout);
    fixture.cluster.wait_logged(slave, "damaged blocks are repaired", 1);
    fixture.cluster.check_files();
}
