//! Where each Durus client comes from. The core knows only connection numbers, so the shell adds this for `ctl top`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use packmaster_core::admin::data_reply;
use packmaster_core::admin::top::NodeActivityReport;
use packmaster_core::types::ConnId;
use packmaster_proto::admin::AdminReply;

use crate::system::lock;

/// Where each connected Durus client comes from, by its connection number.
#[derive(Clone, Default)]
pub struct ClientNames(Arc<Mutex<HashMap<ConnId, String>>>);

/// Keeps a client's name registered until it is dropped.
pub struct ClientNameGuard<'a>(&'a ClientNames, ConnId);

impl Drop for ClientNameGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl ClientNames {
    pub fn enter(&self, conn: ConnId, from: &str) -> ClientNameGuard<'_> {
        lock(&self.0).insert(conn, from.to_owned());
        ClientNameGuard(self, conn)
    }

    pub fn of(&self, conn: ConnId) -> Option<String> {
        lock(&self.0).get(&conn).cloned()
    }

    /// The released name of `add_to_top_reply`.
    #[doc(hidden)]
    pub fn complete(&self, reply: AdminReply) -> AdminReply {
        self.add_to_top_reply(reply)
    }

    /// Adds the clients' names to a reply for `ctl top`. A refusal is returned unchanged.
    pub fn add_to_top_reply(&self, reply: AdminReply) -> AdminReply {
        let Ok(mut top) = serde_json::from_slice::<NodeActivityReport>(&reply.json) else {
            return reply;
        };
        for client in top.clients.iter_mut().filter(|client| client.from.is_none()) {
            client.from = self.of(ConnId(client.connection));
        }
        data_reply(reply.id, &top)
    }
}
