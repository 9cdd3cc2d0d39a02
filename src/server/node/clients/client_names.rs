//! Where each Durus client comes from. The shell adds this to the rows of `ctl top`, and tells the core, which
//! names the clients whose turns make others wait.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use packmaster_core::admin::data_reply;
use packmaster_core::admin::listings::top::NodeActivityReport;
use packmaster_core::node::Input;
use packmaster_core::types::ConnId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, NameClient};

use crate::system::lock;

/// Where each connected Durus client comes from, by its connection number.
#[derive(Clone, Default)]
pub(crate) struct ClientNames(Arc<Mutex<HashMap<ConnId, String>>>);

/// Keeps a client's name registered until it is dropped.
pub(crate) struct ClientNameGuard<'a>(&'a ClientNames, ConnId);

impl Drop for ClientNameGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

/// The input that tells the core where a client comes from.
pub(super) fn naming_input(conn: ConnId, from: &str) -> Input {
    let verb = Some(Verb::NameClient(NameClient { connection: conn.0, from: from.to_owned() }));
    Input::Admin { request: u64::MAX, message: AdminRequest { verb, ..AdminRequest::default() } }
}

impl ClientNames {
    pub fn enter(&self, conn: ConnId, from: &str) -> ClientNameGuard<'_> {
        lock(&self.0).insert(conn, from.to_owned());
        ClientNameGuard(self, conn)
    }

    pub fn of(&self, conn: ConnId) -> Option<String> {
        lock(&self.0).get(&conn).cloned()
    }

    /// Adds the clients' names to a reply for `ctl top`. A refusal is returned unchanged.
    pub(crate) fn add_to_top_reply(&self, reply: AdminReply) -> AdminReply {
        let Ok(mut top) = serde_json::from_slice::<NodeActivityReport>(&reply.json) else {
            return reply;
        };
        for client in top.clients.iter_mut().filter(|client| client.from.is_none()) {
            client.from = self.of(ConnId(client.connection));
        }
        data_reply(reply.id, &top)
    }
}
