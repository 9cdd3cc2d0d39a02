//! The ports of Durus clients, in nodes and proxies. `durus_listener` admits clients, `connections` carries their
//! bytes, and `limits` counts exceeded limits. `proxy_link` carries the messages between a proxy and its node.

mod client_names;
pub(crate) mod connections;
pub(crate) mod durus_listener;
pub(crate) mod limits;
pub(crate) mod proxy_link;
mod socket_paths;
