//! The ways of administrators into a node. `admin_gateway` passes their requests to the core, `http_port` accepts
//! readers of pages, and `hooks` runs their programs.

pub mod admin_gateway;
pub(crate) mod hooks;
pub mod http_port;
