//! Exactly the paths that releases have exported. An item that has been renamed since is listed under both names.
//!
//! Add nothing here. A check fails if these paths differ from those in `cluster-tests/released.txt`.

mod cli;
mod cluster;
mod files;
mod processes;
mod server;
mod status_text;

pub use self::cli::*;
pub use self::cluster::*;
pub use self::files::*;
pub use self::processes::*;
pub use self::server::*;
