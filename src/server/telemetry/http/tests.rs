//! Tests the pages over a real socket, for a node with given answers.

use std::assert_matches;

use packmaster_core::admin::status_reply;
use packmaster_core::admin::view::ClusterView;
use packmaster_core::types::NodeId;
use packmaster_proto::control::GenerationRecord;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::telemetry::testing::{answer, monitor, view};

/// Sends a GET for `path`. Returns the status code, the head and the body.
async fn get(view: &ClusterView, path: &str) -> (u16, String, String) {
    let view = view.clone();
    request(move |request| std::future::ready(answer(&request, &view)), "GET", path).await
}

async fn request<A, F>(ask: A, method: &str, path: &str) -> (u16, String, String)
where
    A: Fn(AdminRequest) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = AdminReply> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(axum::serve(listener, router(ask, monitor())).into_future());
    let mut stream = TcpStream::connect(address).await.unwrap();
    let text = format!("{method} {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    server.abort();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, head.to_ascii_lowercase(), body.to_owned())
}

async fn code(view: &ClusterView, path: &str) -> u16 {
    get(view, path).await.0
}

#[tokio::test]
async fn load_balancers_find_the_master_and_the_slaves() {
    let (master, slave) = (view(1), view(2));
    assert_eq!((code(&master, "/master").await, code(&slave, "/master").await), (200, 503));
    assert_eq!((code(&master, "/slave").await, code(&slave, "/slave").await), (503, 200));
    assert_eq!((code(&master, "/ready").await, code(&slave, "/ready").await), (200, 200));
    assert_eq!(get(&slave, "/master").await.2, "n1 is master\n");
}

#[tokio::test]
async fn a_slave_that_is_too_far_behind_does_not_count() {
    let slave = view(2);
    assert_eq!(code(&slave, "/slave?lag_bytes=100").await, 200);
    let (code_, _, why) = get(&slave, "/slave?lag_bytes=99").await;
    assert!(code_ == 503 && why.starts_with("100 bytes behind;"), "{code_} {why}");
    assert_eq!(code(&slave, "/slave?lag_bytes=many").await, 400);
}

#[tokio::test]
async fn without_a_master_no_node_is_ready_but_all_are_healthy() {
    let mut view = view(2);
    view.refused.insert(NodeId(1));
    for path in ["/master", "/slave", "/ready"] {
        assert_eq!(code(&view, path).await, 503, "{path}");
    }
    assert_eq!(code(&view, "/health").await, 200);
}

#[tokio::test]
async fn a_master_that_is_cut_off_is_healthy_but_takes_no_clients() {
    let mut view = view(1);
    view.heard.get_mut(&NodeId(2)).unwrap().age_ms = CUT_OFF_MS;
    for path in ["/master", "/ready"] {
        let (code_, _, why) = get(&view, path).await;
        assert!(code_ == 503 && why.contains("cut off from a majority"), "{path}: {why}");
    }
    assert_eq!(code(&view, "/health").await, 200);
}

#[tokio::test]
async fn balancers_learn_of_a_stuck_core() {
    let stuck = |_: AdminRequest| std::future::pending::<AdminReply>();
    assert_matches!(judge_with_retries(stuck, is_ready).await, Err(NoStatus::NoAnswer));
}

#[tokio::test]
async fn balancers_wait_for_a_switch_of_generations_but_not_for_ever() {
    for (closed_answers, is_yes) in [(1, true), (u32::MAX, false)] {
        let asked = std::cell::Cell::new(0);
        let ask = |request: AdminRequest| {
            let mut view = view(1);
            view.sketch().generations.push(GenerationRecord { cut_seq: 9, ..Default::default() });
            view.sketch().opened = asked.replace(asked.get() + 1) >= closed_answers;
            std::future::ready(status_reply(request.id, &view))
        };
        assert_eq!(judge_with_retries(ask, is_master).await.unwrap().is_ok(), is_yes);
    }
}

#[tokio::test]
async fn a_quarantined_node_is_not_healthy() {
    let mut view = view(2);
    view.heard.get_mut(&NodeId(2)).unwrap().beat.quarantined = Some("bad chain".into());
    let (code_, _, why) = get(&view, "/health").await;
    assert_eq!((code_, why.as_str()), (503, "quarantined: bad chain\n"));
    assert_eq!(code(&view, "/slave").await, 503);
}

#[tokio::test]
async fn status_is_the_json_of_ctl() {
    let (code_, head, body) = get(&view(2), "/status").await;
    assert_eq!(code_, 200);
    assert!(head.contains("content-type: application/json"), "{head}");
    let status: Status = serde_json::from_str(&body).unwrap();
    assert_eq!((status.answered_by.as_str(), status.master.as_deref()), ("n2", Some("n1")));
}

#[tokio::test]
async fn metrics_are_prometheus_text() {
    let (code_, head, body) = get(&view(2), "/metrics").await;
    assert_eq!(code_, 200);
    assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
    for line in [
        "packmaster_is_master 0",
        "packmaster_in_step 1",
        "packmaster_lag_transactions 5",
        "packmaster_lag_bytes 100",
        "packmaster_verdict 0",
        "packmaster_node_info{cluster=\"\",node=\"n2\",version=\"\"} 1",
        "packmaster_peer_seen_seconds{node=\"n2\"} 0.02",
        "packmaster_limit{limit=\"clients_max\"} 4096",
        "packmaster_limit_hits_total{limit=\"clients_max\"} 3",
    ] {
        assert!(body.lines().any(|told| told == line), "{line} is missing in\n{body}");
    }
}

#[tokio::test]
async fn the_page_needs_no_other_server() {
    let (code_, head, body) = get(&view(2), "/").await;
    assert_eq!(code_, 200);
    assert!(head.contains("content-type: text/html"), "{head}");
    let body = body + &get(&view(2), "/page.js").await.2 + &get(&view(2), "/page.css").await.2;
    assert!(
        body.contains("n1 is master") && body.contains("color-scheme") && body.contains("fetch(")
    );
    assert!(!body.contains("http://") && !body.contains("https://"));
}

#[tokio::test]
async fn all_pages_report_a_core_that_does_not_answer() {
    let stuck = |_: AdminRequest| std::future::pending::<AdminReply>();
    let (code_, _, why) = request(stuck, "GET", "/health").await;
    assert_eq!((code_, why.as_str()), (503, "the main loop of this node does not answer\n"));
    let stopping = |_: AdminRequest| {
        let message = "the node is stopping".to_owned();
        std::future::ready(AdminReply { message, ..Default::default() })
    };
    for path in ["/status", "/metrics", "/ready"] {
        let (code_, _, why) = request(stopping, "GET", path).await;
        assert_eq!((code_, why.as_str()), (503, "the node is stopping\n"), "{path}");
    }
}

#[tokio::test]
async fn head_and_options_are_answered_and_nothing_can_be_changed() {
    let view = view(1);
    let ask = move |request: AdminRequest| std::future::ready(status_reply(request.id, &view));
    assert_eq!(request(ask.clone(), "HEAD", "/master").await.0, 200);
    assert_eq!(request(ask.clone(), "OPTIONS", "/master").await.0, 200);
    assert_eq!(request(ask.clone(), "POST", "/master").await.0, 405);
    assert_eq!(request(ask, "GET", "/elsewhere").await.0, 404);
}
