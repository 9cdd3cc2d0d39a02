//! The status, by HTTP. A process of `ctl` for each look would delay commits about as much as a pack does.

use std::io::{self, Write};
use std::net::TcpStream;

use cluster_tests::cluster::Cluster;
use serde::de::DeserializeOwned;

/// Asks the first node that runs.
pub fn look<T: DeserializeOwned>(cluster: &Cluster) -> Option<T> {
    let node = cluster.nodes.iter().find(|node| node.pid().is_some())?;
    let mut page = TcpStream::connect(node.http).ok()?;
    page.write_all(b"GET /status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").ok()?;
    let text = io::read_to_string(page).ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200").then(|| serde_json::from_str(body).expect("a status"))
}
