//! The flight recorder, `ctl support`, and the forecasts of `ctl what-if` compared with what then happens.

use std::assert_matches;
use std::fs;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Builder, Cluster, STEADY_SILENCE};
use cluster_tests::damage;
use cluster_tests::ports::Ports;
use serde_json::Value;

use crate::support::common::typed;

const SECRET: &str = "4111-1111-1111-1111 ";

/// Each has 4,000 bytes.
fn commit(cluster: &Cluster, node: usize, times: usize) {
    let record = [&[0; 8][..], &4000u32.to_be_bytes(), SECRET.repeat(200).as_bytes()].concat();
    let mut client = Client::connect(cluster.nodes[node].durus).unwrap();
    for _ in 0..times {
        client.commit(&[(0, record.clone())]).unwrap();
        client.load(0).unwrap();
    }
}

#[test]
fn a_real_kill_replays_after_the_ring_has_wrapped_twice() {
    let mut cluster =
        Builder::default().set("limits.recording_bytes_max=2097152").prefer(0).start();
    let first_and_last = |cluster: &Cluster| {
        let trace =
            typed(cluster, "rm -f n2.rec; packmaster ctl record n2 && packmaster replay n2.rec");
        let numbers = trace.rsplit_once(" steps, ").unwrap().1.split([' ', ',']);
        let numbers: Vec<u64> = numbers.filter_map(|it| it.parse().ok()).collect();
        (numbers[0], numbers[1], trace)
    };
    for _ in 0..2 {
        let (_, last, _) = first_and_last(&cluster);
        cluster.wait_for("the ring to wrap", |cluster| {
            commit(cluster, 1, 50);
            (first_and_last(cluster).0 > last).then_some(())
        });
    }
    cluster.kill(0);
    commit(&cluster, 1, 1);
    let (.., trace) = first_and_last(&cluster);
    assert!(
        trace.contains("Elect at index") && trace.contains("All actions are the same"),
        "{trace}"
    );
    assert!(!typed(&cluster, "packmaster replay --all n2.rec").contains(SECRET));

    // The file ends with the checksum of the last step's actions, and its own.
    let file = cluster.dir().join("n2.rec");
    damage::flip(&file, fs::metadata(&file).unwrap().len() - 6);
    assert!(
        cluster
            .type_line(&format!("packmaster replay {}", file.display()))
            .stderr
            .contains("damaged")
    );
    let bytes = fs::read(&file).unwrap();
    fs::write(
        &file,
        packmaster_core::recorder::assemble_file(&[bytes[..bytes.len() - 4].to_vec().into()]),
    )
    .unwrap();
    let differs = cluster.type_line(&format!("packmaster replay {}", file.display()));
    assert!(differs.code == Some(1) && differs.stdout.contains("differs"), "{differs:?}");

    assert!(
        typed(&cluster, "packmaster ctl --timeout 3s support --to plain.tar")
            .contains("everything of n1")
    );
    typed(&cluster, "packmaster ctl --timeout 3s support --with-data --to data.tar");
    let has_secret = |name| {
        String::from_utf8_lossy(&fs::read(cluster.dir().join(name)).unwrap()).contains(SECRET)
    };
    assert_eq!((has_secret("plain.tar"), has_secret("data.tar")), (false, true));
    typed(
        &cluster,
        "tar xf data.tar && cd packmaster-support/n3 && grep n3 configuration.toml && packmaster replay recording.rec",
    );
    cluster.finish();
}

#[test]
fn forecasts_come_true() {
    let mut cluster = Builder::default().prefer(0).start();
    let forecast = |cluster: &Cluster, event: &str| -> Value {
        serde_json::from_str(&typed(
            cluster,
            &format!("packmaster ctl --output json what-if {event}"),
        ))
        .unwrap()
    };
    commit(&cluster, 0, 1);
    cluster.ctl(&["member", "set", "n3", "--priority", "9"]).done();
    let epoch = cluster.wait_level().epoch;
    assert!(forecast(&cluster, "pack")["decisions"].to_string().contains("generation"));
    let cut = forecast(&cluster, "cut n1 n2 n3");
    assert_eq!(cut["clients"][0]["still_waiting"], true, "{cut}");
    // The simulation has the timing of the nodes. The silence begins with the last heartbeat before the cut.
    let least_ms = (STEADY_SILENCE.as_millis() - 100) as f64;
    assert!(cut["clients"][1]["longest_wait_ms"].as_f64().unwrap() > least_ms, "{cut}");
    cluster.ctl(&["pause"]).done();
    assert_eq!(forecast(&cluster, "kill n1")["master"], Value::Null);
    cluster.ctl(&["resume"]).done();
    let killed = forecast(&cluster, "kill n1");
    assert_eq!(cluster.wait_level().epoch, epoch, "a forecast changes nothing");

    cluster.kill(0);
    commit(&cluster, 1, 1);
    let real = cluster.wait_for("the new master", |cluster| {
        let status = cluster.try_status().ok().filter(|it| it.epoch > epoch)?;
        status.master.filter(|_| status.nodes[1].state.contains("in step"))
    });
    assert_eq!((killed["master"].as_str(), &*real), (Some("n3"), "n3"));
    assert_eq!(forecast(&cluster, "kill n2")["clients"][2]["still_waiting"], true);
    cluster.finish();
}

/// The status says how to start a node that is down, with all its arguments.
#[test]
fn an_archive_has_no_secrets_of_hooks_and_collectors() {
    let closed = Ports::reserve();
    let mut cluster = Builder::default()
        .set("hook.http={on=['role'], command=['sh','-c','echo s3cret >&2; false'], retries=0}")
        .set(&format!("log.otlp_endpoint=http://127.0.0.1:{}/s3cret?key=s3cret", closed.port(0)))
        .set("log.otlp_commits_one_in=1")
        .start();
    commit(&cluster, 0, 1);
    cluster.wait_for("the hook and the export to fail", |cluster| {
        let log = typed(cluster, "packmaster ctl log n1 --lines 1000");
        log.find("s3cret").and(log.find("cannot export traces"))
    });
    cluster.kill(2);
    cluster.advice(0, "so it is not running");
    typed(&cluster, "packmaster ctl --timeout 3s support && tar xf packmaster-support.tar");
    typed(&cluster, "grep 'cannot export traces' packmaster-support/n1/log.txt");
    assert_eq!(typed(&cluster, "grep -r s3cret packmaster-support || true"), "");
    cluster.finish();
}

/// Fails while the core panics at the end of the recording, or does something else before.
#[test]
#[ignore = "needs a file: RECORDING=/path/panic.rec"]
fn one_recording() {
    use packmaster_core::recorder::Outcome;
    let file =
        std::fs::read(std::env::var("RECORDING").expect("RECORDING is set")).expect("read it");
    let outcome =
        packmaster_cli::tools::replay::replay_and_write_trace(file, false, &mut std::io::stdout())
            .expect("replay it");
    assert_matches!(outcome, Outcome::Same | Outcome::Survived);
}
