//! The names of clients, for people: in `ctl top`, the status, the log, and as the authors of commits.
//!
//! The shell says where a client comes from. The client may add a label, by a bulk load of the *label marker*, an oid
//! that names no object, and of the label's UTF-8 in the place of further oids, filled up with zeros. The answer is
//! `K`, as that of a server which does not know the marker.

use bytes::Bytes;
use packmaster_proto::admin::NameClient;
use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::sessions::node::SessionAction;
use super::waits::ClientName;
use crate::next_step::printable;
use crate::types::{ConnId, Oid};

const LABEL_MARKER_OID: Oid = Oid(0x7fff_fff9 << 32);
const LABEL_BYTES_MAX: usize = 64;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NamedClient {
    /// The label in quotes if there is one, where the client comes from, and its node or proxy.
    name: ClientName,
    /// The length of the last of these parts.
    place_bytes: usize,
    pub is_undo: bool,
}

pub(super) fn is_label(oids: &[Oid]) -> bool {
    oids.first() == Some(&LABEL_MARKER_OID)
}

impl Sessions {
    /// Keeps the names of the clients that have connected before these sessions began, and have no session yet.
    pub fn with_client_names_of(mut self, earlier: &Sessions) -> Sessions {
        self.clients = earlier.clients.clone();
        self.clients.retain(|conn, _| !earlier.sessions.contains_key(conn));
        self
    }

    /// `place` names this node or proxy, as in "on n1".
    pub fn name_client(&mut self, client: &NameClient, place: &str) {
        let name = format!("{} {place}", printable(&client.from)).into();
        let named = NamedClient { name, place_bytes: 1 + place.len(), is_undo: client.is_undo };
        self.clients.insert(ConnId(client.connection), named);
    }

    /// Drops the name of a client that has left, unless its session still waits for a commit.
    pub fn forget_client(&mut self, conn: ConnId) {
        if self.sessions.contains_key(&conn) {
            return;
        }
        let from = self.activity_counters.as_ref().and_then(|_| self.client_origin(conn));
        if let Some((activity, from)) = self.activity_counters.as_mut().zip(from) {
            activity.on_client_left(conn, from);
        }
        self.clients.remove(&conn);
    }

    pub(super) fn client_name(&self, conn: ConnId) -> ClientName {
        self.clients.get(&conn).map_or_default(|client| client.name.clone())
    }

    /// The client's name, without this node or proxy.
    pub fn client_origin(&self, conn: ConnId) -> Option<String> {
        let NamedClient { name, place_bytes, .. } = self.clients.get(&conn)?;
        Some(name[..name.len() - place_bytes].to_owned())
    }

    /// Only the first label counts, so that no client can push the rest of its name out of sight.
    pub(super) fn answer_label(
        &mut self,
        conn: ConnId,
        oids: &[Oid],
        out: &mut Vec<SessionAction>,
    ) {
        let bytes = oids[1..].iter().flat_map(|oid| oid.0.to_be_bytes()).take(LABEL_BYTES_MAX);
        let label = printable(&String::from_utf8_lossy(&Vec::from_iter(bytes))).replace('"', "'");
        if let Some(client) = self.clients.get_mut(&conn).filter(|it| !it.name.starts_with('"')) {
            client.name = format!("\"{label}\" {}", client.name).into();
        }
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.send(conn, Bytes::from_static(b"K"), out);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::*;
    use super::*;

    fn label(text: &str) -> Vec<u8> {
        let count = text.len().div_ceil(8);
        let mut bytes = [b"B", &(1 + count as u32).to_be_bytes()[..]].concat();
        bytes.extend(LABEL_MARKER_OID.0.to_be_bytes());
        bytes.extend(text.bytes().chain([0; 8]).take(8 * count));
        bytes
    }

    fn named(is_undo: bool) -> Node {
        let mut node = Node::with_two();
        let client = NameClient { connection: A.0, from: "process 7".into(), is_undo };
        node.sessions.name_client(&client, "on n1");
        node
    }

    #[test]
    fn a_label_is_short_text_and_counts_once() {
        let mut node = named(false);
        for text in [format!("a\"\n\x1b{}", "b".repeat(99)), "second".into()] {
            node.send(A, &label(&text));
            assert_eq!(node.sent(A), b"K");
        }
        let origin = format!("\"a'{}\" process 7", "b".repeat(60));
        assert_eq!(*node.sessions.client_name(A), format!("{origin} on n1"));
        assert_eq!(node.sessions.client_origin(A), Some(origin));
    }

    #[test]
    fn the_commit_of_an_undo_is_marked_also_after_its_client_has_left() {
        for is_undo in [false, true] {
            let mut node = named(is_undo);
            node.sessions.forget_client(A);
            let id = node.sessions.commit_id_of_request(A, 5);
            assert_eq!((id.is_undo(), id.count_of(node.sessions.boot)), (is_undo, Some(5)));
        }
    }
}
