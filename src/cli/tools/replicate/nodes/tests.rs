use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use packmaster_core::shelf::Shelf;
use packmaster_core::shelf::testing::commit;
use packmaster_core::storage::mem::MemDisk;
use packmaster_proto::admin as pb;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, OfferedFile, Outcome};

use super::*;
use crate::client::fake_node::{FakeNode, closed_port};

struct Member {
    address: String,
    has_majority: Arc<AtomicBool>,
}

/// A node with a file of this many commits.
fn member(name: &'static str, origin: u8, commits: usize, peers: &[&Member]) -> Member {
    let mut shelf = Shelf::create(&MemDisk::new(), "f").unwrap();
    (0..commits).for_each(|_| _ = commit(&mut shelf, &[(0, b"root", &[])]));
    let (file, len) = (shelf.file(), shelf.tip().offset);
    let peers: Vec<String> = peers.iter().map(|peer| peer.address.clone()).collect();
    let has_majority = Arc::new(AtomicBool::new(true));
    let confirms = has_majority.clone();
    let node = FakeNode::start(move |request| {
        let mut reply = FakeNode::success_reply(request.id, "");
        match request.verb? {
            Verb::ListFiles(list) if !list.allow_stale && !confirms.load(Ordering::SeqCst) => {
                let outcome = Outcome::Elsewhere.into();
                reply =
                    AdminReply { outcome, ..FakeNode::success_reply(request.id, "has no master") };
            }
            Verb::ListFiles(list) => {
                reply.files = vec![OfferedFile { len, ..OfferedFile::default() }];
                reply.provenance = Some(pb::Provenance {
                    origin: vec![origin; 16].into(),
                    node: name.to_owned(),
                    confirmed: !list.allow_stale,
                    peers: peers.clone(),
                    ..pb::Provenance::default()
                });
            }
            Verb::ReadFile(read) => {
                let mut bytes = vec![0; read.len as usize];
                file.read_at(read.offset, &mut bytes).unwrap();
                reply.data = bytes.into();
            }
            _ => return None,
        }
        Some(reply)
    });
    Member { address: node.address, has_majority }
}

impl Member {
    fn cut_off(&self) {
        self.has_majority.store(false, Ordering::SeqCst);
    }
}

fn nodes(addresses: &[&str], allow_stale: bool) -> ClusterSource {
    let addresses = addresses.iter().map(|&address| address.to_owned()).collect();
    ClusterSource::new(Client::new(addresses, Duration::ZERO), allow_stale)
}

/// The node that offers its files, and whether they are confirmed.
fn source(nodes: &mut ClusterSource) -> (String, bool) {
    nodes.files().unwrap();
    let provenance = nodes.provenance().unwrap();
    (provenance.node, provenance.confirmed)
}

#[test]
fn a_failure_names_each_node_with_its_cause() {
    let (n1, dead) = (member("n1", 1, 1, &[]), closed_port());
    n1.cut_off();
    let no_node = nodes(&[&dead, &n1.address], false).list_files_of_usable_node().unwrap_err();
    let text = no_node.to_string();
    assert!(no_node.was_any_node_reached && text.starts_with(&format!("{dead}: ")), "{text}");
    assert!(text.ends_with(&format!("{}: has no master", n1.address)), "{text}");
}

#[test]
fn a_learned_address_counts_only_with_the_same_origin() {
    let (stranger, n2) = (member("stranger", 2, 1, &[]), member("n2", 1, 1, &[]));
    let n1 = member("n1", 1, 1, &[&stranger, &n2]);
    let mut nodes = nodes(&[&n1.address], false);
    assert_eq!(source(&mut nodes), ("n1".to_owned(), true));
    n1.cut_off();
    assert_eq!(source(&mut nodes), ("n2".to_owned(), true));
    n2.cut_off();
    assert!(nodes.files().unwrap_err().to_string().contains("belongs to another cluster"));
}

#[test]
fn a_patient_follower_moves_at_once_only_among_the_given_nodes() {
    let (n2, n3) = (member("n2", 1, 1, &[]), member("n3", 1, 1, &[]));
    let n1 = member("n1", 1, 1, &[&n3]);
    let mut nodes =
        nodes(&[&n1.address, &n2.address], false).with_wait_for_given_nodes(Duration::MAX);
    assert_eq!(source(&mut nodes).0, "n1");
    n1.cut_off();
    assert_eq!(source(&mut nodes).0, "n2");
    n2.cut_off();
    assert!(nodes.files().is_err());
    assert_eq!(source(&mut nodes.with_wait_for_given_nodes(Duration::ZERO)).0, "n3");
}

#[test]
fn stale_files_are_the_last_choice_and_those_of_the_fullest_node() {
    let members = [member("n1", 1, 2, &[]), member("n2", 1, 5, &[]), member("n3", 1, 3, &[])];
    let addresses = members.each_ref().map(|member| member.address.as_str());
    members[..2].iter().for_each(Member::cut_off);
    assert_eq!(source(&mut nodes(&addresses, true)), ("n3".to_owned(), true));
    members[2].cut_off();
    assert_eq!(source(&mut nodes(&addresses, true)), ("n2".to_owned(), false));
}

#[test]
fn loopback_addresses_are_learned_only_from_this_host() {
    let peers =
        ["127.0.0.1:1", "[::1]:1", "localhost:1", "/run/ctl.sock", "db2:1"].map(String::from);
    assert_eq!(peers_valid_from_here("db1:3972", peers.iter()), ["db2:1"]);
    for teacher in ["127.0.0.1:3972", "/run/packmaster/ctl.sock"] {
        assert_eq!(peers_valid_from_here(teacher, peers.iter()).len(), 4);
    }
}
