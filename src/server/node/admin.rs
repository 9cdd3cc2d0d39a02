//! The administrative interfaces of a node. `admin_gateway` passes administrators' requests to the core, `http_port`
//! accepts HTTP connections, `hooks` runs configured programs, and `enrolment` admits invited hosts and operators.
//! `archiver` writes to the archive and `restore` plans a restore, both from this node's `files`.

pub(crate) mod admin_gateway;
pub mod archiver;
pub(crate) mod enrolment;
mod files;
pub(crate) mod hooks;
pub(crate) mod http_port;
pub mod restore;
