//! `serve --restore` from a store that fails, and after a restore that was killed.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::Builder;
use cluster_tests::mock_s3::{Fault, Request, Site, URL, Verb, piece_range};
use cluster_tests::ports::Ports;
use cluster_tests::wait;

use crate::support::standby::flip;

const MIB: usize = 1 << 20;
const PIECE_BYTES: usize = 4 * MIB;
const BASE_BYTES: usize = 9 * MIB;
/// Each commit has one object of 1 MiB.
const COMMITS: u8 = 26;
/// The store fails at the piece that begins here. The pieces before it have the base and some commits.
const FAILS_AT: usize = 6 * PIECE_BYTES;

/// The archive of a node that has stopped, and the ports of a new one.
struct Disaster {
    site: Site,
    /// The data file of the old node.
    file: Vec<u8>,
    /// Oids and records of its commits.
    commits: Vec<(u64, Vec<u8>)>,
    ports: Ports,
}

impl Disaster {
    fn new() -> Disaster {
        let mut site = Site::prepare(Builder::default().nodes(1), BASE_BYTES);
        site.launch(0);
        site.cluster.wait_healthy();
        let mut client = Client::connect(site.cluster.nodes[0].durus).unwrap();
        let oids = client.new_oids(COMMITS).unwrap();
        let commits = Vec::from_iter(oids.into_iter().zip(1..).map(|(oid, byte)| {
            let data = vec![byte; MIB];
            client.store(oid, &data);
            (oid, record(oid, &data, &[]))
        }));
        drop(client);
        site.begin_archive(URL);
        site.cluster.terminate(0);
        site.s3.bucket().log.clear();
        let file = fs::read(site.cluster.nodes[0].file()).unwrap();
        fs::create_dir(site.cluster.dir().join("new")).unwrap();
        Disaster { site, file, commits, ports: Ports::reserve() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.site.cluster.dir().join("new").join(name)
    }

    fn start_restore(&self) -> Running {
        let port = |index| self.ports.port(index);
        let addresses =
            format!("--port {} --peer 127.0.0.1:{} --http 127.0.0.1:{}", port(0), port(1), port(2));
        let mut command = self.site.command(&format!("serve --restore {URL} {addresses}"));
        let log = File::create(self.path("log")).unwrap();
        command.current_dir(self.path("")).stdin(Stdio::null());
        Running::start(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    /// Waits for something that must happen before the restore exits.
    #[track_caller]
    fn wait_for(&self, restore: &mut Running, what: &str, has_happened: impl Fn() -> bool) {
        wait::until_ok(what, || {
            assert_eq!(restore.try_wait().unwrap(), None, "the restore has ended: {}", self.log());
            if has_happened() { Ok(()) } else { Err(self.log()) }
        });
    }

    #[track_caller]
    fn expect_all_commits(&self, mut restore: Running) {
        self.wait_for(&mut restore, "the new node", || self.log().contains("Ready"));
        let address = SocketAddr::from(([127, 0, 0, 1], self.ports.port(0)));
        let mut client = Client::connect(address).unwrap();
        for (oid, record) in &self.commits {
            assert!(client.load(*oid).unwrap() == Loaded::Record(record.clone()), "oid {oid}");
        }
        assert!(!self.path("shop.durus.packmaster.part").exists());
    }

    /// The whole pieces whose bytes are in the unfinished file.
    fn written_pieces(&self) -> Vec<Range<usize>> {
        let part = fs::read(self.path("shop.durus.packmaster.part")).unwrap_or_default();
        let pieces = (0..FAILS_AT).step_by(PIECE_BYTES).map(|from| from..from + PIECE_BYTES);
        pieces.filter(|piece| part.get(piece.clone()) == self.file.get(piece.clone())).collect()
    }

    /// Kills a restore whose store has stopped answering. Returns the pieces that it has written.
    fn kill_halfway(&self) -> Vec<Range<usize>> {
        self.site.s3.bucket().set_script(|request| is_fatal(request).then_some(Fault::Silence));
        let mut restore = self.start_restore();
        // The end of what it has fetched may be in a buffer, or in an incomplete transaction.
        let expected = FAILS_AT / PIECE_BYTES - 2;
        self.wait_for(&mut restore, "written pieces", || self.written_pieces().len() >= expected);
        restore.kill_and_wait();
        assert!(!self.path("shop.durus").exists(), "half a database has the name of the file");
        self.site.s3.bucket().clear_script();
        self.site.s3.bucket().log.clear();
        self.written_pieces()
    }

    fn fetched_pieces(&self) -> Vec<Range<usize>> {
        let bucket = self.site.s3.bucket();
        let reads = bucket.log.iter().filter(|request| request.verb == Verb::Get);
        reads.filter_map(|request| piece_range(&request.key)).collect()
    }
}

fn is_fatal(request: &Request) -> bool {
    piece_range(&request.key).is_some_and(|piece| piece.start == FAILS_AT)
}

/// The store refuses everything for this time, from the first request that `begins` it.
fn a_restore_outlasts(outage: Duration, begins: fn(&Request) -> bool) {
    let disaster = Disaster::new();
    let mut began = None;
    disaster.site.s3.bucket().set_script(move |request| {
        began = began.or_else(|| begins(request).then(Instant::now));
        (began?.elapsed() < outage).then_some(Fault::Error(503, "SlowDown"))
    });
    let mut restore = disaster.start_restore();
    disaster.wait_for(&mut restore, "an answer after the outage", || {
        let bucket = disaster.site.s3.bucket();
        let mut since = bucket.log.iter().skip_while(|request| request.fault.is_none());
        since.any(|request| request.fault.is_none())
    });
    disaster.expect_all_commits(restore);
}

#[test]
fn a_restore_outlasts_a_minute_of_503_in_its_middle() {
    a_restore_outlasts(Duration::from_secs(60), is_fatal);
}

#[test]
fn a_restore_outlasts_503_at_its_first_request() {
    a_restore_outlasts(Duration::from_secs(25), |_| true);
}

#[test]
fn a_restore_with_wrong_keys_is_not_retried() {
    let disaster = Disaster::new();
    let causes = [
        (403, "InvalidAccessKeyId", "does not know the key"),
        (403, "SignatureDoesNotMatch", "check AWS_SECRET_ACCESS_KEY"),
        (403, "AccessDenied", "access is denied"),
        (400, "ExpiredToken", "the keys have expired"),
    ];
    for (status, code, cause) in causes {
        disaster.site.s3.bucket().log.clear();
        disaster.site.s3.bucket().set_script(move |_| Some(Fault::Error(status, code)));
        let exit = disaster.start_restore().status_in_time().unwrap();
        assert!(exit.code() == Some(1) && disaster.log().contains(cause), "{}", disaster.log());
        let requests = disaster.site.s3.bucket().log.clone();
        assert!(requests.len() <= 3, "{code} was retried: {requests:#?}");
    }
}

#[test]
fn a_repeated_restore_fetches_no_piece_that_the_killed_one_has_written() {
    let disaster = Disaster::new();
    let written = disaster.kill_halfway();
    disaster.expect_all_commits(disaster.start_restore());
    let mut again = disaster.fetched_pieces();
    again.retain(|piece| written.contains(piece));
    assert!(again.is_empty(), "{again:?} were fetched again");
}

#[test]
fn a_repeated_restore_fetches_a_piece_again_in_which_a_bit_has_flipped() {
    let disaster = Disaster::new();
    let written = disaster.kill_halfway();
    // One is in the base, and one in a commit.
    let damaged = [&written[1], &written[3]];
    for piece in damaged {
        flip(&disaster.path("shop.durus.packmaster.part"), (piece.start + MIB / 2) as u64);
    }
    disaster.expect_all_commits(disaster.start_restore());
    let fetched = disaster.fetched_pieces();
    assert!(damaged.iter().all(|piece| fetched.contains(piece)), "{fetched:?}");
}
