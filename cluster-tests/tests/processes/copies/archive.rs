//! `replicate --archive`, restores and `packmaster archive`, in a directory and with a real S3 server.

use std::fs;
use std::io::BufRead;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use cluster_tests::binary::{RELEASE_0_2, release};
use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::stock;
use packmaster_sim::chaincheck::check_file;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::s3::S3;
use crate::support::standby::{Standby, flip, put, signal};

const BUCKET: &str = "s3://bucket/sites/one";

fn archive_line(cluster: &Cluster, archive: &str) -> String {
    format!(
        "packmaster replicate -s node:{} -d replica.durus --archive {archive}",
        cluster.nodes[0].peer
    )
}

fn seq(cluster: &Cluster) -> u64 {
    check_file(&cluster.nodes[0].file()).tip().seq
}

#[test]
#[ignore = "the long run"]
fn long_run_s3_archive_restores_a_cluster_as_of_each_transaction() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(Some(S3::start())));
    let mut seqs = Vec::new();
    for n in 0..6 {
        // The run after the pack has to fetch the end of the generation before.
        if n == 4 {
            cluster.ctl(&["pack", "--wait"]).done();
        }
        put(cluster.nodes[0].durus, n);
        seqs.push(seq(&cluster));
        if [0, 1, 5].contains(&n) {
            standby.run(&archive_line(&cluster, BUCKET)).done();
        }
    }
    // Another archive below the same prefix is no part of this one.
    standby.put("other.durus", 77);
    standby
        .run(&format!("packmaster replicate -s other.durus -d o.durus --archive {BUCKET}/other"))
        .done();
    assert_eq!(standby.restored(BUCKET, ""), 5);
    assert!(fs::read(standby.path("back.durus")).ok() == fs::read(cluster.nodes[0].file()).ok());
    for (n, seq) in (0..).zip(&seqs) {
        assert_eq!(standby.restored(BUCKET, &format!("--at-seq {seq}")), n);
    }
    let told = standby.run(&format!("packmaster archive verify {BUCKET} --output json")).done();
    let ranges = serde_json::from_str::<Value>(&told).expect("JSON")["ranges"].clone();
    let time =
        |nth: usize, key: &str| format!("--at-time {}", ranges[nth][key].as_str().expect("a time"));
    assert_eq!(standby.restored(BUCKET, &time(0, "last_time")), 3, "{told}");
    assert_eq!(standby.restored(BUCKET, &time(1, "last_time")), 5);
    let restore = |words: &str| {
        standby.run(&format!("packmaster replicate -s archive:{BUCKET} -d x {words}"))
    };
    restore("--at-seq 999").refused("lacks seq 999");
    restore("--at-time 2020-01-01Z").refused("the oldest available state");
    standby.run(restore("--at-time 0s").refused("lacks the state at").advice()).done();
    assert_eq!(standby.n("x"), 5);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_s3_errors_name_their_cause() {
    let standby = Standby::new(Some(S3::start()));
    standby.put("site.durus", 1);
    let run = |variables: &str, place: &str| {
        standby.run(&format!(
            "{variables} packmaster replicate -s site.durus -d replica.durus --archive {place}"
        ))
    };
    let no_keys = "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=";
    run(no_keys, BUCKET).refused("no keys");
    run("AWS_SECRET_ACCESS_KEY=wrong", BUCKET).refused("check AWS_SECRET_ACCESS_KEY");
    run("AWS_ACCESS_KEY_ID=wrong", BUCKET).refused("does not know the key");
    run("AWS_ALLOW_HTTP=", BUCKET).refused("plain HTTP is not allowed");
    run("", "s3://none/site").refused("the bucket does not exist");
    run("TOKEN=foreign TIMEOUT=30 ENDPOINT=x SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/none", BUCKET)
        .done();
    standby.run("packmaster archive list s3://bucket/none").refused("--archive creates one");

    let (_front, port) = with_tls(&standby);
    let https = format!("AWS_ALLOW_HTTP= AWS_ENDPOINT=https://127.0.0.1:{port}");
    run(&format!("{https} SSL_CERT_FILE=other.pem"), BUCKET).refused("unknown CA");
    run(&format!("{https} SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/none"), BUCKET)
        .refused("no root certificates");
    run(&format!("{https} AWS_CA_BUNDLE=site.durus"), BUCKET)
        .refused("there is no certificate in it");
    standby.put("site.durus", 2);
    run(&format!("{https} AWS_CA_BUNDLE=ca.pem"), BUCKET).done();
    assert_eq!(standby.restored(BUCKET, ""), 2);
}

/// Puts TLS in front of the S3 server, with the authority ca.pem. Returns the process and its port.
fn with_tls(standby: &Standby) -> (Running, String) {
    let new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    standby
        .run(&format!(
            "{new} -subj /CN=ca -keyout ca.key -out ca.pem && {new} -subj /CN=other -keyout other.key -out other.pem \
             && {new} -subj /CN=s3 -CA ca.pem -CAkey ca.key -keyout s3.key -out s3.pem -addext \
             subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"
        ))
        .done();
    let script = r"
import asyncio, ssl, sys
async def pump(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()
async def relay(reader, writer):
    answers, requests = await asyncio.open_connection('127.0.0.1', int(sys.argv[1]))
    await asyncio.gather(pump(reader, requests), pump(answers, writer))
async def main():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain('s3.pem', 's3.key')
    server = await asyncio.start_server(relay, '127.0.0.1', 0, ssl=context)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()
asyncio.run(main())";
    let port = standby.s3.as_ref().expect("a server").address.port().to_string();
    let mut command = Command::new(stock::python());
    command.args(["-c", script, &port]).current_dir(standby.path(""));
    let mut front = Running::start(command.stdout(Stdio::piped()).stderr(Stdio::null()));
    let port = front.take_stdout().lines().next();
    (front, port.expect("the relay has ended").expect("read its port"))
}

#[test]
fn each_lost_or_damaged_object_is_refused_with_a_command_that_works() {
    let standby = Standby::new(None);
    let update = "packmaster replicate -s site.durus -d replica.durus --archive archive";
    for n in 0..3 {
        standby.put("site.durus", n);
        standby.run(update).done();
    }
    let objects = standby.objects("archive");
    // The head comes last, and nothing is lost with it.
    for (whole, object) in [None, Some(0), Some(1), Some(2)].into_iter().zip(&objects) {
        let (name, bytes) = (
            object.file_name().expect("a name").to_string_lossy(),
            fs::read(object).expect("read"),
        );
        for is_lost in [true, false] {
            flip(object, bytes.len() as u64 - 30);
            if is_lost {
                fs::remove_file(object).expect("remove");
            }
            standby.run("packmaster archive verify archive").refused(&name);
            let refusal =
                standby.run("packmaster replicate -s archive:archive -d back.durus").refused(&name);
            assert!(
                !standby.path("back.durus").exists()
                    && !standby.path("back.durus.packmaster.part").exists()
            );
            if let Some(n) = whole {
                standby.run(refusal.advice()).done();
                assert_eq!(standby.n("back.durus"), n);
                fs::remove_file(standby.path("back.durus")).expect("remove");
            }
            fs::write(object, &bytes).expect("put it back");
        }
    }
    fs::remove_file(&objects[1]).expect("remove");
    assert!(standby.run(update).done().contains("written again"));
    flip(&objects[0], 30);
    assert!(standby.run(&format!("{update} --verify-all")).done().contains("written again"));
    standby.run("packmaster archive verify archive").done();
    assert_eq!(standby.restored("archive", ""), 2);

    // The advice must not end in a replica that has more than the state that it names.
    fs::remove_file(standby.objects("archive").pop().expect("the head")).expect("remove");
    let refusal =
        standby.run("packmaster replicate -s archive:archive -d back.durus").refused("head");
    standby.run(refusal.advice()).done();
    assert_eq!(standby.n("back.durus.whole"), 2);
}

#[test]
fn a_restored_cluster_takes_the_archive_only_with_rebase() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    put(cluster.nodes[0].durus, 1);
    standby.run(&archive_line(&cluster, "archive")).done();
    let backup = standby.path("backup.durus");
    cluster.ctl(&["backup", backup.to_str().expect("UTF-8")]).done();
    cluster.ctl(&["pack", "--wait"]).done();
    put(cluster.nodes[0].durus, 2);
    standby.run(&archive_line(&cluster, "archive")).done();
    cluster.finish();

    let cluster = Builder::default().nodes(1).import(&backup).start();
    put(cluster.nodes[0].durus, 3);
    let line = archive_line(&cluster, "archive");
    assert_eq!(standby.run(&line).code, Some(5));
    let refusal =
        standby.run(&line.replace("replica.durus", "new.durus")).refused("another cluster");
    assert_eq!(standby.restored("archive", ""), 2);
    standby.run(refusal.advice()).done();
    standby.run(&format!("{line} --rebase")).done();
    assert_eq!(standby.restored("archive", ""), 3);
    let told = standby.run("packmaster archive list archive --output json").done();
    let ranges = serde_json::from_str::<Value>(&told).expect("JSON")["ranges"].clone();
    assert_eq!((ranges[2]["timeline"].as_u64(), &ranges[3]), (Some(2), &Value::Null), "{told}");
    let given_up = ranges[1]["last_time"].as_str().expect("a time");
    assert_eq!(standby.restored("archive", &format!("--at-time {given_up}")), 2);
    cluster.finish();
}

#[test]
fn replica_and_archive_follow_a_rescue() {
    let (mut cluster, standby) = (Cluster::start(), Standby::new(None));
    put(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    cluster.kill(2);
    put(cluster.nodes[0].durus, 2);
    let line = archive_line(&cluster, "archive");
    standby.run(&line).done();
    fs::create_dir(standby.path("backups")).expect("create a directory");
    let backups = standby.path("backups").display().to_string();
    cluster.ctl(&["backup", &backups]).done();
    cluster.kill(0);
    cluster.kill(1);
    let data = cluster.nodes[2].data.to_str().expect("UTF-8").to_owned();
    let told = cluster.ctl(&["rescue", "show", &data]).done().json();
    cluster.type_line(told["next"].as_str().expect("a command")).done();
    cluster.launch(2);
    cluster
        .wait_for("the rescued node to be master", |cluster| cluster.try_status_of(2).ok()?.master);
    put(cluster.nodes[2].durus, 3);
    let line = line.replace(&cluster.nodes[0].peer.to_string(), &cluster.nodes[2].peer.to_string());
    assert!(standby.run(&line).done().contains("timeline 2 begins"));
    assert_eq!((standby.restored("archive", ""), standby.n("replica.durus.aside-1")), (3, 2));
    let rotation = cluster.ctl_on(2, &["backup", &backups, "--keep", "1"]).done().json();
    assert_eq!(
        rotation["unproved"].as_array().map(Vec::len),
        Some(1),
        "the lost commit is kept: {rotation}"
    );
    cluster.finish();
}

#[test]
fn the_archive_gets_the_last_commits_when_source_or_follower_end() {
    let (mut cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let words = format!("-s node:{} --archive archive --archive-every 1h", cluster.nodes[0].peer);
    let has_archived = || standby.metric("archive_bytes_total").is_some_and(|bytes| bytes > 0.0);
    put(cluster.nodes[0].durus, 1);
    let mut follower = standby.follow(&words, &[]);
    standby.wait_for("the first update", has_archived);
    put(cluster.nodes[0].durus, 2);
    standby.wait_same(&cluster.nodes[0].file());
    assert_eq!(standby.restored("archive", ""), 1, "the interval is ignored");
    signal(&follower, Signal::TERM);
    follower.status_in_time().expect("wait for the follower");
    assert_eq!(standby.restored("archive", ""), 2);

    let _follower = standby.follow(&words, &[]);
    standby.wait_for("the first update", || standby.metric("archive_up") == Some(1.0));
    put(cluster.nodes[0].durus, 3);
    standby.wait_same(&cluster.nodes[0].file());
    cluster.kill(0);
    standby.wait_for("the last commit in the archive", || standby.restored("archive", "") == 3);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_silent_store_holds_up_no_replica_and_loses_no_commit() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(Some(S3::start())));
    let node = &cluster.nodes[0];
    put(node.durus, 1);
    standby.run(&archive_line(&cluster, BUCKET)).done();
    let silent = TcpListener::bind("127.0.0.1:0").expect("listen");
    let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
    let words = format!("-s node:{} --archive {BUCKET} --archive-every 1s", node.peer);
    let follower = standby.follow(&words, &[("AWS_ENDPOINT", &endpoint)]);
    silent.set_nonblocking(true).expect("accept without waiting");
    let mut requests = Vec::new();
    standby.wait_for("the first request", || {
        requests.extend(silent.accept());
        !requests.is_empty()
    });
    put(node.durus, 2);
    let before_pack = seq(&cluster);
    put(node.durus, 3);
    standby.wait_same(&node.file());
    cluster.ctl(&["pack", "--wait"]).done();
    put(node.durus, 4);
    standby.wait_same(&node.file());
    standby.wait_for("a failure", || standby.metric("archive_failures_total") > Some(0.0));
    assert!(
        standby.metric("archive_up") == Some(0.0)
            && standby.metric("archive_lag_seconds") >= Some(20.0)
    );
    drop(follower);

    let _follower = standby.follow(&words, &[]);
    standby.wait_for("the archive to catch up", || standby.metric("archive_up") == Some(1.0));
    assert_eq!(standby.restored(BUCKET, &format!("--at-seq {before_pack}")), 2);
    assert!(!standby.path("replica.durus.unarchived-1").exists());
    standby.s3.as_ref().expect("a server").empty();
    standby.wait_for("a new history", || {
        standby.run(&format!("packmaster archive list {BUCKET}")).code == Some(0)
    });
    assert_eq!(standby.restored(BUCKET, ""), 4);
    cluster.finish();
}

#[test]
fn a_stock_file_is_archived_through_its_packs_and_stays_private() {
    let standby = Standby::new(None);
    fs::create_dir(standby.path("shared")).expect("create a directory");
    fs::set_permissions(standby.path("shared"), fs::Permissions::from_mode(0o2770))
        .expect("set the mode");
    for (dir, file_mode, dir_mode) in [(".", 0o600, 0o700), ("shared", 0o640, 0o750)] {
        let archive = format!("{dir}/archive");
        for n in 0..3 {
            standby.put("site.durus", n);
            standby.pack("site.durus");
            standby
                .run(&format!(
                    "umask 0; packmaster replicate -s site.durus -d {dir}/r --archive {archive}"
                ))
                .done();
        }
        assert_eq!(standby.restored(&archive, ""), 2);
        let mode = |path: &std::path::Path| {
            fs::metadata(path).expect("measure").permissions().mode() & 0o777
        };
        for object in standby.objects(&archive) {
            assert_eq!(
                (mode(&object), mode(object.parent().expect("a folder"))),
                (file_mode, dir_mode)
            );
        }
        assert_eq!(
            (mode(&standby.path(&format!("{dir}/r"))), mode(&standby.path(&archive))),
            (file_mode, dir_mode)
        );
    }
}

#[test]
fn places_that_were_not_meant_are_refused() {
    let standby = Standby::new(None);
    standby.put("site.durus", 1);
    let run = |words: &str| standby.run(&format!("packmaster replicate -s site.durus {words}"));
    for (words, cause) in [
        ("-d r --archive nas:/backup", "another host"),
        ("-d r --archive s3:/typo", "two slashes"),
        ("-d r --archive memory:///", "a directory or s3://"),
        ("-d r --archive mnt/nas/site", "mnt/nas is not a directory"),
        ("-d r --archive site.durus", "is not a directory"),
        ("-d r --archive ''", "is empty"),
        ("-d replicas/", "names a directory"),
        ("-d nas:/r", "another host"),
    ] {
        run(words).refused(cause);
    }
    assert_eq!(fs::read_dir(standby.path("")).expect("list").count(), 1);
    run("-d r --archive \"file://$PWD/archive/\"").done();
    assert_eq!(standby.restored("archive", ""), 1);
}

#[test]
#[ignore = "the long run"]
fn long_run_replica_and_archive_of_release_0_2_are_continued() {
    let Some(old) = release(RELEASE_0_2) else {
        return print("SKIPPED: upgrade: this checkout lacks the commit of the previous release");
    };
    let mut cluster = Builder::default().nodes(1).old_release(&old).start();
    let standby = Standby::new(None);
    let line = archive_line(&cluster, "archive");
    let mut seqs = Vec::new();
    for n in 0..5 {
        if n == 3 {
            cluster.upgrade_all_at_once();
        }
        put(cluster.nodes[0].durus, n);
        seqs.push(seq(&cluster));
        if n % 2 == 1 {
            cluster.ctl(&["pack", "--wait"]).done();
        }
        let by_old = line.replacen("packmaster", &format!("'{}'", old.display()), 1);
        standby.run(if n < 3 { &by_old } else { &line }).done();
        assert_eq!(standby.restored("archive", ""), n);
    }
    for (n, seq) in (0..).zip(seqs) {
        assert_eq!(standby.restored("archive", &format!("--at-seq {seq}")), n);
    }
    standby.run("packmaster archive verify archive").done();
    cluster.finish();
}

#[test]
fn the_file_that_a_restored_cluster_began_with_is_archived_to_its_end() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    put(cluster.nodes[0].durus, 1);
    cluster.ctl(&["pack", "--wait"]).done();
    let backup = standby.path("backup.durus");
    cluster.ctl(&["backup", backup.to_str().expect("UTF-8")]).done();
    cluster.finish();
    let cluster = Builder::default().nodes(1).import(&backup).start();
    put(cluster.nodes[0].durus, 2);
    standby.run(&archive_line(&cluster, "archive")).done();
    put(cluster.nodes[0].durus, 3);
    let wanted = seq(&cluster);
    put(cluster.nodes[0].durus, 4);
    cluster.ctl(&["pack", "--wait"]).done();
    standby.run(&archive_line(&cluster, "archive")).done();
    assert_eq!(standby.restored("archive", &format!("--at-seq {wanted}")), 3);
    cluster.finish();
}

#[test]
fn a_stock_file_that_was_put_back_takes_the_archive_only_with_rebase() {
    let standby = Standby::new(None);
    let line = "packmaster replicate -s site.durus -d replica.durus --archive archive";
    standby.put("site.durus", 1);
    standby.run("cp site.durus backup.durus").done();
    standby.put("site.durus", 2);
    standby.run(line).done();
    let refusal = standby.run(&format!("cp backup.durus site.durus; {line}"));
    assert!(
        refusal.code == Some(5) && refusal.text.contains("older than the replica"),
        "{refusal:?}"
    );
    standby.run(refusal.advice()).done();
    assert_eq!((standby.restored("archive", ""), standby.n("replica.durus.aside-1")), (1, 2));
}
