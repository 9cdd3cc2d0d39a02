//! The ways of administrators into a node. `admin_gateway` passes their requests to the core, `http_port` accepts
//! readers of pages, `hooks` runs their programs, and `enrolment` lets in those whom they invite.

pub mod admin_gateway;
pub(crate) mod enrolment;
pub(crate) mod hooks;
pub mod http_port;
