//! The peer port. `links` connects to the other nodes, and `listener` accepts their connections and those of
//! administrators; `host_socket` is the same for `ctl` on this host. `hello` and `tokens` check who connects, `agreed`
//! compares configurations, `address_book` has the members' addresses, and `join` asks a cluster for them. `entry`
//! serves enrolment connections, such as those of invited hosts. `former_members` listens before a new database is
//! created.

pub mod address_book;
pub(crate) mod agreed;
mod entry;
pub mod former_members;
pub mod hello;
pub(crate) mod host_socket;
pub(crate) mod join;
pub(crate) mod links;
pub(crate) mod listener;
mod relay;
pub(crate) mod tokens;
