//! The ways of administrators into a node. `admin_gateway` passes their requests to the core, `http_port` accepts
//! readers of pages, `hooks` runs their programs, and `enrolment` lets in those whom they invite. `archiver`
//! writes to their archive and `restore` plans their way back, both from this node's `files`.

pub mod admin_gateway;
pub mod archiver;
pub(crate) mod enrolment;
mod files;
pub(crate) mod hooks;
pub mod http_port;
pub mod restore;
