//! What administrators see in a terminal.

use std::fs;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Busy, Client, record};
use cluster_tests::cluster::{Builder, Cluster};

#[test]
fn top_names_the_client_and_the_object_of_conflicts() {
    let cluster = Cluster::start();
    let [mut writer, mut loser] = [1, 2].map(|i| Client::connect(cluster.nodes[i].durus).unwrap());
    let from = loser.address().to_string();
    let root = [(0, record(0, b"\x80\x02cshop\nStock\n.", &[]))];
    writer.load(0).unwrap();
    writer.new_oids(1).unwrap();
    writer.commit(&root).unwrap();
    let busy = Busy::start([move || {
        loser.sync().unwrap();
        // After the second commit, the other node is likely to show the first one.
        (0..2).for_each(|_| _ = writer.commit(&root).unwrap());
        loser.load(0).unwrap();
    }]);
    let top = cluster.wait_for("a conflict", |cluster| {
        let top = cluster.ctl(&["top", "--for", "300ms"]).done().json();
        let counts = &top["objects"][0]["counts"];
        (counts["conflicts"].as_u64() > Some(0) && counts["commits"].as_u64() > Some(0))
            .then_some(top)
    });
    busy.finish();
    assert_eq!(top["objects"][0]["class"], "shop.Stock", "{top:#}");
    let named = format!("{from}, process {} of user ", std::process::id());
    assert!(top["nodes"][2]["clients"][0]["from"].as_str().unwrap().starts_with(&named), "{top:#}");
    assert_eq!(top["nodes"][1]["total"]["conflicts"], 0, "{top:#}");
    cluster.wait_for("the latency of n2 to be known on n1", |cluster| {
        let nodes = &cluster.ctl_on(0, &["status"]).json()["nodes"];
        assert!(nodes[2]["commit_latency_ms"].is_null());
        nodes[1]["commit_latency_ms"].as_f64()
    });
    cluster.finish();
}

#[test]
fn the_history_is_followed_through_a_failover() {
    let mut cluster = Builder::default().shipped_timing().start();
    let decisions = |since| {
        cluster.ctl(&["history", "--since", since]).json()["decisions"].as_array().unwrap().len()
    };
    assert!(decisions("1h") > 3 && decisions("2100-01-01") == 0);
    let file = cluster.dir().join("followed");
    let mut follower =
        cluster.shell("exec packmaster ctl history --since 1h --follow --output json");
    let mut follower = Running::start(follower.stdout(fs::File::create(&file).unwrap()));
    let opened = |times: usize| {
        fs::read_to_string(&file)
            .ok()
            .filter(|text| text.matches(r#""opened""#).count() >= times && text.ends_with('\n'))
    };
    cluster.wait_for("the first election", |_| opened(1));
    cluster.kill(cluster.master());
    let text = cluster.wait_for("the failover", |_| opened(2));
    cluster.type_line(&format!("kill {}", follower.id())).done();
    follower.status_in_time().unwrap();
    for (number, line) in (1..).zip(text.lines()) {
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(line).unwrap()["number"],
            number,
            "{text}"
        );
    }
    cluster.finish();
}

#[test]
fn completions_and_manual_pages_have_the_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let script =
            Command::new(packmaster()).args(["completions", shell]).output_in_time().unwrap();
        assert!(String::from_utf8_lossy(&script.stdout).contains("when-idle"), "{script:?}");
    }
    let dir = tempfile::tempdir().unwrap();
    assert!(
        Command::new(packmaster()).arg("man").arg(dir.path()).status_in_time().unwrap().success()
    );
    let page = fs::read_to_string(dir.path().join("packmaster-ctl-drain.1")).unwrap();
    assert!(page.contains("undo") && page.contains("timeout"), "{page}");
}
