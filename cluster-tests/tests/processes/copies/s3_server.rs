//! A cluster's archive in a whole S3 server. The stage `s3` of `.ci/full` runs these tests with real servers.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::Running;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::mock_s3::{Site, URL};
use cluster_tests::ports::Ports;
use cluster_tests::stock_client::StockClient;

use crate::copies::own_archive::{archived, set, wait_archive};
use crate::support::s3::S3;
use crate::support::standby::Standby;

fn launch(cluster: &mut Cluster, s3: &S3) {
    let mut command = Command::new(packmaster());
    s3.configure(&mut command);
    cluster.launch_by(0, command);
    cluster.wait_healthy();
}

/// root["n"] in the database of `serve --restore`.
fn restore_and_serve(standby: &Standby, s3: &S3) -> String {
    let ports = Ports::reserve();
    let [durus, peer, http] = [0, 1, 2].map(|index| format!("127.0.0.1:{}", ports.port(index)));
    let log = File::create(standby.path("log")).unwrap();
    let mut command = Command::new(packmaster());
    s3.configure(&mut command);
    command.args(["serve", "--restore", URL, "--port", &ports.port(0).to_string()]);
    command.args(["--peer", &peer, "--http", &http]).current_dir(standby.path(""));
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    let mut node = Running::start(&mut command);
    standby.wait_for("the new node", || {
        assert_eq!(node.try_wait().unwrap(), None, "{}", standby.log());
        standby.log().contains("Ready")
    });
    StockClient::connect(durus.parse().unwrap()).run("result = root['n']")
}

#[test]
#[ignore = "the long run"]
fn long_run_s3_passes_the_steps_of_the_backup_guide_beside_foreign_keys() {
    let standby = Standby::new(Some(S3::start()));
    let s3 = standby.s3.as_ref().unwrap();
    let mut cluster = Builder::default().nodes(1).prepare();
    launch(&mut cluster, s3);
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", URL);
    let first = archived(&cluster, 1).0;

    assert!(s3.put("shop/notes/readme.txt", b"foreign"));
    // Some servers refuse such keys, or change them.
    s3.put("shop/notes//other.txt", b"foreign");
    s3.put("shop/Icon\r", b"foreign");
    let foreign_keys = || Vec::from_iter(s3.keys().into_iter().filter(|key| !key.contains("/v2-")));
    let foreign = foreign_keys();
    println!("the server has stored {foreign:?}");

    cluster.ctl(&["pack", "--wait"]).done();
    archived(&cluster, 2);
    let listed = standby.run(&format!("packmaster archive list {URL}")).done();
    assert!(listed.contains("-n000001-") && listed.contains("-n000002-"), "{listed}");
    standby.run(&format!("packmaster archive verify {URL}")).done();
    assert_eq!(standby.restored(URL, &format!("--at-seq {first}")), 1);

    set(&cluster, "archive.keep", "1s");
    cluster.wait_for("the removal of the first folder", |_| {
        (!s3.keys().iter().any(|key| key.contains("-n000001-"))).then_some(())
    });
    archived(&cluster, 3);
    wait_archive(&cluster, "a verified archive", |archive| {
        archive["verified"].is_string() && archive["error"].is_null() && archive["fault"].is_null()
    });
    cluster.finish();
    // A server with real directories may still list the removed folder.
    let listed = standby.run(&format!("packmaster archive verify {URL}")).done();
    assert!(!listed.contains("-n000001-"), "{listed}");
    assert_eq!(restore_and_serve(&standby, s3), "3");
    assert_eq!(foreign_keys(), foreign);
}

#[test]
#[ignore = "the long run"]
fn long_run_s3_lists_a_folder_of_several_pages_whose_lost_end_is_mended() {
    const PIECES: usize = 2100;
    let standby = Standby::new(Some(S3::start()));
    let s3 = standby.s3.as_ref().unwrap();
    let mut site = Site::with_old_archive(1, PIECES, 0);
    let mut keys = site.s3.bucket().keys();
    keys.drain(PIECES - 10..PIECES);
    for key in keys {
        assert!(s3.put(&key, &site.s3.bucket().get(&key).unwrap()), "{key}");
    }
    standby.run(&format!("packmaster archive verify {URL}")).refused("missing");

    launch(&mut site.cluster, s3);
    site.wait_archived(site.commit(2));
    standby.run(&format!("packmaster archive verify {URL}")).done();
    standby.run(&format!("packmaster replicate -s archive:{URL} -d back.durus")).done();
    let files = [standby.path("back.durus"), site.cluster.nodes[0].file()];
    assert!(fs::read(&files[0]).unwrap() == fs::read(&files[1]).unwrap());
    site.cluster.finish();
}
