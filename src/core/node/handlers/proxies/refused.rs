//! The proxies that this node refuses for their version. They never get a link, but their clients have no service.

use std::collections::BTreeMap;

use packmaster_proto::control::ProxyTrouble;
use packmaster_proto::control::proxy_trouble::Cause;
use serde::{Deserialize, Serialize};

use super::TROUBLES_MAX;
use crate::types::Now;

/// A proxy calls again within this time, unless it has ended or was upgraded.
const REMEMBERED_MS: u64 = 5000;

/// By name: the proxy's version, and its last call.
#[derive(Default, Serialize, Deserialize)]
pub struct RefusedProxies(BTreeMap<String, (String, Now)>);

impl RefusedProxies {
    pub fn on_refused(&mut self, name: String, version: String, now: Now) {
        self.0.retain(|_, (_, called)| now.since_ms(*called) < REMEMBERED_MS);
        if self.0.len() < TROUBLES_MAX || self.0.contains_key(&name) {
            self.0.insert(name, (version, now));
        }
    }

    /// The proxy of this name has been upgraded.
    pub fn on_accepted(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub fn troubles(&self, now: Now) -> impl Iterator<Item = ProxyTrouble> {
        let recent =
            self.0.iter().filter(move |(_, (_, called))| now.since_ms(*called) < REMEMBERED_MS);
        recent.map(|(name, (version, _))| ProxyTrouble {
            name: name.clone(),
            cause: Cause::OtherVersion.into(),
            version: version.clone(),
        })
    }
}
