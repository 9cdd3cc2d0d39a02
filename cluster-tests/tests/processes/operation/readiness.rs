//! What a real node tells load balancers and systemd while it is cut off. The simulator checks how soon
//! (`simulation/readiness.rs`).

use std::io::{Read, Write};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::client::connect_tcp;
use cluster_tests::cluster::{Builder, Cluster};

fn is_yes(cluster: &Cluster, question: &str) -> [bool; 2] {
    let mut page = connect_tcp(cluster.nodes[0].http).unwrap();
    write!(page, "GET /{question} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut text = String::new();
    page.read_to_string(&mut text).unwrap();
    [text.starts_with("HTTP/1.1 200"), cluster.ctl_on(0, &["probe", question]).code == Some(0)]
}

fn wait_for_answers(cluster: &Cluster, serves: bool) {
    cluster.wait_for("the pages and probes", |cluster| {
        let answers = ["ready", "master", "health"].map(|question| is_yes(cluster, question));
        (answers == [[serves; 2], [serves; 2], [true; 2]]).then_some(())
    });
}

fn wait_for_text(cluster: &Cluster, systemd: &UnixDatagram, begins: &str) {
    cluster.wait_for(begins, |_| {
        let mut message = [0; 1024];
        let len = systemd.recv(&mut message).ok()?;
        let message = String::from_utf8_lossy(&message[..len]);
        let mut texts = message.lines().filter_map(|line| line.strip_prefix("STATUS="));
        texts.any(|text| text.starts_with(begins)).then_some(())
    });
}

#[test]
fn a_master_without_its_majority_says_no_until_that_is_back() {
    let mut cluster = Builder::default().shipped_timing().nodes(2).prefer(0).prepare();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let mut command = Command::new(packmaster());
    command.env("NOTIFY_SOCKET", &socket);
    cluster.launch_by(0, command);
    cluster.launch(1);
    wait_for_text(&cluster, &systemd, "running, serves clients");
    wait_for_answers(&cluster, true);

    cluster.stop(1);
    wait_for_text(&cluster, &systemd, "not ready: the master is cut off");
    wait_for_answers(&cluster, false);
    cluster.cont(1);
    wait_for_text(&cluster, &systemd, "running, serves clients");
    drop(systemd);
    cluster.finish();
}
