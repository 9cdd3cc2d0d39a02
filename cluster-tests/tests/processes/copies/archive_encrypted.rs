//! Archives that are encrypted, and that keep only recent states.

use std::fs;

use cluster_tests::cluster::Builder;

use crate::support::s3::S3;
use crate::support::standby::{Standby, flip, put};

/// A pair of keys for tests only.
pub const PUBLIC: &str = "age1gea2px8tr5vqatz3mjlmysmfcuvh3l7xqwvyfkf74navatdd6gnqcxqcek";
pub const SECRET: &str =
    "AGE-SECRET-KEY-1D5ZNXC7CPNSYHY238VPCQC9Z50YDADDL2LD8U6SZDHP4UWFQ5USSYEWUTX";

#[test]
fn only_a_restore_needs_the_secret_key() {
    let standby = Standby::new(None);
    fs::write(standby.path("key"), format!("\u{feff}# public key: {PUBLIC}\r\n{SECRET}\r\n"))
        .unwrap();
    let update = |key: &str| {
        standby.run(&format!(
            "packmaster replicate -s site.durus -d replica.durus --archive archive --archive-recipient {key}"
        ))
    };
    for n in 0..2 {
        standby.put("site.durus", n);
        update(PUBLIC).done();
    }
    assert!(!update(SECRET).refused("this is a secret key").text.contains(SECRET));
    for object in standby.objects("archive") {
        assert!(!fs::read(object).unwrap().windows(5).any(|word| word == b"durus"));
    }
    standby.run("packmaster replicate -s archive:archive -d back.durus").refused("--identity FILE");
    assert_eq!(standby.restored("archive", "--identity key"), 1);

    standby.run("packmaster archive verify archive").done();
    let first = standby.objects("archive").remove(0);
    flip(&first, fs::metadata(&first).unwrap().len() - 30);
    standby.run("packmaster archive verify archive").refused("damaged");
}

fn old_states_are_removed(standby: &Standby, archive: &str) {
    let cluster = Builder::default().nodes(1).start();
    fs::write(standby.path("key"), SECRET).unwrap();
    let update = |keep: &str| {
        let line = format!(
            "packmaster replicate -s node:{} -d replica.durus --archive {archive} --archive-recipient {PUBLIC} \
             --archive-keep {keep}",
            cluster.nodes[0].peer
        );
        standby.run(&line).done()
    };
    put(cluster.nodes[0].durus, 1);
    let first = format!("--identity key --at-seq {}", cluster.committed_seq());
    update("0s");
    put(cluster.nodes[0].durus, 2);
    cluster.ctl(&["pack", "--wait"]).done();
    put(cluster.nodes[0].durus, 3);
    update("30days");
    assert_eq!(standby.restored(archive, &first), 1);

    update("0s");
    let restore = format!("packmaster replicate -s archive:{archive} -d old.durus {first}");
    standby.run(&restore).refused("the oldest available state");
    assert_eq!(standby.restored(archive, "--identity key"), 3);
    standby.run(&format!("packmaster archive verify {archive} --identity key")).done();
    cluster.finish();
}

#[test]
fn old_states_are_removed_from_a_directory() {
    let standby = Standby::new(None);
    old_states_are_removed(&standby, "archive");
    assert_eq!(fs::read_dir(standby.path("archive")).unwrap().count(), 1);
}

#[test]
#[ignore = "the long run"]
fn long_run_old_states_are_removed_from_s3() {
    old_states_are_removed(&Standby::new(Some(S3::start())), "s3://bucket/site");
}
