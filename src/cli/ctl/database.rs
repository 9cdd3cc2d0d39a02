//! Says which database a command has reached. Its name is not enough: a staging copy has the name of production.

use std::path::Path;

use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_server::errln;
use packmaster_server::own_command::partition_arguments;
use serde_json::{Value, json};

use super::options::{NAMING_OPTIONS, Options};
use crate::client::{Client, Failure, host, refused};

/// The option of the commands that discard data.
#[derive(Debug, clap::Args)]
pub(super) struct ClusterIdArg {
    /// Use only the cluster whose id (`cluster_id` in `status --json`) begins with these digits
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
}

impl ClusterIdArg {
    pub fn digits(&self) -> Option<&str> {
        self.cluster_id.as_deref().filter(|digits| !digits.is_empty())
    }
}

/// The database that a command is about to change.
pub(super) struct Database {
    name: String,
    pub cluster_id: String,
    /// The data directory of the node that was asked, and that node's name.
    directory: Option<(String, String)>,
    peer_addresses: Vec<String>,
    /// `--data` or `--node`, with the value by which another command reaches this database.
    place_option: String,
}

impl Database {
    /// Refuses unless the database that `client` reaches is surely the one that the user means.
    pub fn reach(
        client: &Client,
        options: &Options,
        id: &ClusterIdArg,
    ) -> Result<Database, Failure> {
        let status = client.status()?;
        let database = Database::of(client, &status, options.data.as_deref());
        match id.digits() {
            Some(meant) if !database.cluster_id.starts_with(meant) => Err(refused(format!(
                "nothing was changed: this command is for the cluster with the id {meant}, and has reached {} with the \
                 id {:.8}. Run it on a host of the right cluster, in the directory of its node",
                status.cluster, database.cluster_id
            ))),
            None if options.is_named_only_by_variable() => {
                host::refuse_other_database_here(&status, &database.place_option)
                    .map_err(refused)?;
                Ok(database)
            }
            _ => Ok(database),
        }
    }

    fn of(client: &Client, status: &Status, data: Option<&Path>) -> Database {
        let named = Vec::from_iter(data.map(Path::to_owned));
        // A node in a container knows its directory by another path.
        let local = host::directory_at(client.nodes(), &named);
        let local = local.map(|home| home.path().to_string_lossy().into_owned());
        let place_option = match &local {
            Some(directory) => format!("--data {}", quoted(directory)),
            None => format!("--node {}", quoted(&client.nodes().join(","))),
        };
        let directory = local.or_else(|| status.own_node()?.data_dir.clone());
        Database {
            name: status.cluster.clone(),
            cluster_id: status.cluster_id.clone().unwrap_or_default(),
            directory: directory.map(|directory| (directory, status.answered_by.clone())),
            peer_addresses: status.nodes.iter().map(|node| node.addresses.peer.clone()).collect(),
            place_option,
        }
    }

    /// The first line of a plan.
    pub fn heading(&self) -> String {
        let directory = self.directory.iter().map(|(path, node)| format!(", in {path} of {node}"));
        let addresses = self.peer_addresses.join(", ");
        printable(&format!(
            "Database: {}{}, at {addresses}",
            self.name,
            String::from_iter(directory)
        ))
    }

    pub fn to_json(&self) -> Value {
        let directory = self.directory.as_ref().map(|(path, _)| path);
        json!({
            "name": self.name, "cluster_id": self.cluster_id, "directory": directory, "addresses": self.peer_addresses
        })
    }

    /// What a repetition of this very command must add to name the database. It ends in a space unless it is empty.
    pub fn options_to_add(&self) -> String {
        let is_named = !partition_arguments(&NAMING_OPTIONS).0.is_empty();
        if is_named { String::new() } else { format!("{} ", self.place_option) }
    }

    /// The options by which another command reaches this database, in whichever directory it runs.
    pub fn naming_options(&self) -> String {
        [vec![self.place_option.clone()], partition_arguments(&["--tls"]).0].concat().join(" ")
    }
}

/// Prints the first line of a plan, for a command that chooses its database as usual.
pub(super) fn print_heading(client: &Client) -> Result<(), Failure> {
    errln!("{}", Database::of(client, &client.status()?, None).heading());
    Ok(())
}
