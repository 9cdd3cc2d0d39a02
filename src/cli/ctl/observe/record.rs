//! `ctl record`: fetches the flight recording of a node.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::admin::Record;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::disk::durable;
use packmaster_server::disk::private;

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::tools::destination::check_file_path;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Every node keeps its last steps in memory: minutes of them if it is idle, about a second under full load. The file \
contains the objects
that were loaded and stored in that time, so protect it like the database.
Example: packmaster ctl record n2 && packmaster replay n2.rec")]
pub struct Args {
    /// Name of a member [default: the node that answers]
    #[arg(id = "member", value_name = "NODE")]
    node: Option<String>,
    /// The file to create [default: NODE.rec]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let status = client.status()?;
    let node = require_member(&status, args.node.as_ref().unwrap_or(&status.answered_by))?;
    let recording = fetch_recording(&client_for_member(client, &status, node))?;
    let name = &node.name;
    let path = args.to.clone().unwrap_or_else(|| format!("{}.rec", name.replace('/', "_")).into());
    create_private_file(&path)?.write_all(&recording).map_err(refused)?;
    durable::sync_tree(&path).map_err(refused)?;
    let file = path.to_string_lossy();
    let bytes = recording.len();
    let replay = format!("packmaster replay {}", quoted(&file));
    let text = format!("Saved {bytes} bytes of {name}. To read them: {replay}");
    let json =
        serde_json::json!({"outcome": "done", "changed": true, "file": file, "bytes": bytes});
    Ok(CtlOutput { text, json, exit_code: 0 })
}

pub(super) fn require_member<'a>(
    status: &'a Status,
    name: &str,
) -> Result<&'a NodeStatus, Failure> {
    status.node(name).ok_or_else(|| {
        refused(format!("there is no member {name:?}: see `packmaster ctl member list`"))
    })
}

/// A client that asks only `node`. It prefers the given address, which may be a socket that needs no certificate.
pub(super) fn client_for_member(client: &Client, status: &Status, node: &NodeStatus) -> Client {
    match client.nodes() {
        [given] if node.name == status.answered_by => client.only(given),
        _ => client.only(&node.addresses.peer),
    }
}

pub(super) fn fetch_recording(node: &Client) -> Result<Vec<u8>, Failure> {
    let mut recording = String::new();
    let mut file = Vec::new();
    loop {
        let reply = node.look(Verb::Record(Record { recording, offset: file.len() as u64 }))?;
        if reply.data.is_empty() {
            return Ok(packmaster_core::recorder::assemble_file(&[file.into()]));
        }
        file.extend_from_slice(&reply.data);
        recording = reply.recording;
    }
}

/// Creates a new file with the same restricted permissions as a copy of the database.
pub(super) fn create_private_file(path: &Path) -> Result<File, Failure> {
    check_file_path(path).map_err(refused)?;
    private::create_file(path).map_err(|error| {
        refused(format!("cannot create {}: {error}. Name another file with --to", path.display()))
    })
}
