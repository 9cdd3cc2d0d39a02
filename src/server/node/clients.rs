//! The ports of Durus clients, in nodes and proxies. `durus_listener` admits clients, `connections` carries their
//! bytes, and `limits` counts exceeded limits. `proxy_link` carries the messages between a proxy and its node.

pub mod client_names;
pub mod connections;
pub mod durus_listener;
pub mod limits;
pub mod proxy_link;
