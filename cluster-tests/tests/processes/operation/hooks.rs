//! Hooks: commands and webhooks for events, and their outcomes in the history.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::{fs, thread};

use cluster_tests::client::{Client, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::ports::Ports;
use serde_json::Value;

fn in_history(cluster: &Cluster, text: &str) -> String {
    cluster.wait_for(text, |cluster| {
        Some(cluster.ctl(&["history"]).stdout).filter(|it| it.contains(text))
    })
}

#[test]
fn a_command_learns_of_events_while_another_one_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let script = format!("cat >> {}/$PACKMASTER_HOOK_SEEN_BY", dir.path().display());
    let on = "on=['role','promote','pack','member','verdict']";
    let mut cluster = Builder::default()
        .set(&format!("hook.hangs={{{on}, command=['sleep','600'], timeout='1h'}}"))
        .set(&format!("hook.writes={{{on}, command=['sh','-c','{script}']}}"))
        .start();
    let next = (cluster.master() + 1) % 3;
    let name = cluster.nodes[next].name.clone();
    let told = |cluster: &Cluster, event: &str, state: &str, node: Option<&str>| {
        cluster.wait_for(&format!("{event} {state}"), |_| {
            let text = fs::read_to_string(dir.path().join(&name)).ok()?;
            let mut events =
                text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            events.find(|it| {
                it["event"] == event
                    && it["state"] == state
                    && (node.is_none() || it["node"].as_str() == node)
            })
        })
    };
    told(&cluster, "role", "slave", Some(&name));
    cluster.ctl(&["promote", &name]).done();
    told(&cluster, "role", "master", Some(&name));
    told(&cluster, "promote", "master", Some(&name));
    cluster.wait_healthy();
    let mut client = Client::connect(cluster.nodes[next].durus).unwrap();
    client.load(0).unwrap();
    client.new_oids(1).unwrap();
    client.commit(&[(0, record(0, b"a pack needs a root", &[]))]).unwrap();
    cluster.ctl(&["pack", "--wait"]).done();
    told(&cluster, "pack", "started", None);
    told(&cluster, "pack", "done", None);
    let other = &cluster.nodes[(next + 1) % 3].name;
    cluster.ctl(&["drain", other]).done();
    told(&cluster, "member", "drained", Some(other));
    cluster.terminate((next + 1) % 3);
    told(&cluster, "verdict", "degraded", None);
    in_history(&cluster, "writes for verdict degraded: done in attempt 1");
    cluster.finish();
}

#[test]
fn failures_are_retried_and_recorded() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/s3cret", listener.local_addr().unwrap());
    let server = thread::spawn(move || {
        ["503 Later", "204 Fine"].map(|status| {
            let (mut stream, mut request) = (listener.accept().unwrap().0, Vec::new());
            BufReader::new(&stream).read_until(b'}', &mut request).unwrap();
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").unwrap();
            String::from_utf8(request).unwrap()
        })
    });
    let ports = Ports::reserve();
    let closed = format!("127.0.0.1:{}", ports.port(0));
    let pid = tempfile::NamedTempFile::new().unwrap();
    let script = format!("sleep 600 & echo $! > {}; echo stuck >&2; wait", pid.path().display());
    let cluster = Builder::default()
        .nodes(1)
        .set(&format!("hook.web={{on=['promote'], url='{url}'}}"))
        .set(&format!("hook.closed={{on=['promote'], url='http://{closed}/s3cret', retries=0}}"))
        .set(&format!(
            "hook.slow={{on=['promote'], command=['sh','-c','{script}'], timeout='2s', retries=0}}"
        ))
        .start();
    in_history(&cluster, "web for promote master: done in attempt 2");
    let [first, second] = server.join().unwrap();
    assert!(
        first == second && first.starts_with("POST /s3cret") && first.contains(r#""node":"n1""#),
        "{first}\n{second}"
    );
    in_history(&cluster, "slow for promote master: not finished after 2s");
    let history = in_history(&cluster, "closed for promote master: cannot post");
    let log = cluster.wait_for("the command's output", |it| {
        Some(it.nodes[0].log_text()).filter(|log| log.contains("stuck"))
    });
    assert!(!(history + &log).contains("s3cret"));
    let child = format!("/proc/{}/cmdline", fs::read_to_string(pid.path()).unwrap().trim());
    cluster.wait_for("the command's child to be killed", |_| {
        fs::read(&child).unwrap_or_default().is_empty().then_some(())
    });
    cluster.finish();
}
