//! The way without a configuration: `serve` begins a cluster, `join` adds a host, `service` hands either to systemd, and
//! `leave` goes back to stock Durus. `serve` and `join` write a configuration, and then become `packmaster node`.

mod imported;
pub mod join;
pub mod leave;
mod restore;
pub mod serve;
pub mod service;

use std::process::ExitCode;

use anyhow::{Context, Result};
use packmaster_core::admin::shell::quoted;
use packmaster_server::config::RawConfig;
use packmaster_server::disk::posix::{DirLock, PosixDisk};
use packmaster_server::enrolment::home::Home;
use packmaster_server::system::fail;

use super::error_text;

fn exit(command: &str, result: Result<()>) -> ExitCode {
    result.map_or_else(
        |error| fail(&format!("packmaster {command}"), error_text(&error)),
        |()| ExitCode::SUCCESS,
    )
}

/// The path as a word of a command.
fn word(path: &std::path::Path) -> String {
    quoted(&path.to_string_lossy())
}

/// Makes the directory, and keeps nodes and other commands out of it. The lock ends with `exec`.
fn claim(home: &Home) -> Result<DirLock> {
    packmaster_server::node::datadir::prepare::make_private(home.path()).with_context(|| {
        format!("cannot create {}: name another directory with --data", home.path().display())
    })?;
    Ok(PosixDisk::new(home.path()).private().lock()?)
}

fn refuse_if_left(home: &Home) -> Result<()> {
    anyhow::ensure!(
        !home.left().exists(),
        "`packmaster leave` has written the data of {} into a file for stock Durus, which may have newer commits. To come back, \
         give that file to `packmaster serve --file`. If it has the old file's name, first: {}\n\
         To start this node as it was: mv {} {}",
        home.path().display(),
        imported::move_away(home),
        word(&home.left()),
        word(&home.configuration())
    );
    Ok(())
}

/// The directory may have been moved.
fn write_node(home: &Home, raw: RawConfig) -> Result<()> {
    Ok(home.write_node(&RawConfig { data: home.path().to_owned(), tls: home.raw_tls(), ..raw })?)
}
