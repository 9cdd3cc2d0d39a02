//! Exactly the paths that releases have exported. An item that has been renamed since is listed under both names.
//!
//! Add nothing here. `cluster-tests/released.txt` checks that nothing is lost.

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
