//! The options that all commands of `ctl` have: which nodes to ask, and how.

use std::path::PathBuf;
use std::time::Duration;

use packmaster_core::parse;
use packmaster_server::config::{
    HTTP_PORT, OutputFormat, PEER_PORT, addresses_in, host_and_port, peer_addresses, with_port,
};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::records::Records;
use packmaster_server::enrolment::renewal::renewing_credentials;
use packmaster_server::own_command::partition_arguments;
use packmaster_server::security::TlsOption;

use crate::client::{Client, host, is_unix_socket};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The arguments that name a database.
pub(super) const NAMING_OPTIONS: [&str; 4] = ["--node", "--nodes", "--config", "--data"];

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Peer addresses of nodes, which are tried one after the other, or the path of a node's socket on this host
    /// [default: the node of this directory or on this host, or else a playground]
    #[arg(long, visible_alias = "nodes", global = true, env = "PACKMASTER_NODES", value_name = "HOST:PORT",
        value_delimiter = ',',
          value_parser = validate_address_list)]
    node: Vec<String>,
    /// Take the addresses from this configuration of a node, instead of --node
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data directory of a node on this host, instead of --node
    #[arg(long, global = true, value_name = "DIR", conflicts_with = "config")]
    pub data: Option<PathBuf>,
    /// Format of standard output
    #[arg(long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// How long to wait for an answer, such as 10s or 1m. While disks are slow, changes of the master or of
    /// certificates get 1m more [default: 10s]
    #[arg(long, global = true, value_parser = parse::duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub tls: TlsOption,
}

impl Options {
    pub fn build_client(&self) -> anyhow::Result<Client> {
        self.build_client_for(self.resolve_node_addresses()?)
    }

    /// For a command that discards data, and so must not guess its database.
    pub fn build_client_without_guess(&self, cluster_id: Option<&str>) -> anyhow::Result<Client> {
        if self.data.is_none() && self.has_no_node_address() {
            return self.build_client_for(host::addresses_without_guess(cluster_id)?);
        }
        self.build_client()
    }

    /// Whether nothing says that the database of this `client` is the one that is meant.
    pub fn has_guessed(&self, client: &Client) -> bool {
        self.data.is_none()
            && self.has_no_node_address()
            && client.nodes().first().is_none_or(|it| host::is_guessed(it))
    }

    pub fn is_named_only_by_variable(&self) -> bool {
        !self.has_no_node_address() && partition_arguments(&NAMING_OPTIONS).0.is_empty()
    }

    pub fn build_client_for(&self, node_addresses: Vec<String>) -> anyhow::Result<Client> {
        let client = Client::new(node_addresses, DEFAULT_TIMEOUT).with_chosen_timeout(self.timeout);
        Ok(client.with(renewing_credentials(&self.tls)?))
    }

    /// Whether the command looks for a node on this host.
    pub(super) fn has_no_node_address(&self) -> bool {
        self.data.is_some() || self.config.is_none() && peer_addresses(&self.node).is_empty()
    }

    pub(super) fn resolve_node_addresses(&self) -> anyhow::Result<Vec<String>> {
        if self.data.is_some() {
            let has_node_option = !partition_arguments(&["--node", "--nodes"]).0.is_empty();
            anyhow::ensure!(
                !has_node_option,
                "--data and --node both name a node: leave out one of them"
            );
            return host::cluster_addresses(self.data.as_slice());
        }
        let given = match &self.config {
            Some(file) => match EnrolmentDirectory::of_configuration(file) {
                // Without a certificate, nothing would show that another database has taken the node's port. The
                // addresses in a copy may be those of its original.
                Some(home)
                    if self.tls.directory().is_none()
                        || Records::read(&home).recorded_original().is_some() =>
                {
                    return host::cluster_addresses(&[home.path().to_owned()]);
                }
                _ => addresses_in(file)?,
            },
            None => peer_addresses(&self.node),
        };
        if given.is_empty() { host::cluster_addresses(&[]) } else { Ok(given) }
    }
}

/// Validates a list of addresses. It may be empty, since PACKMASTER_NODES may be set but empty.
fn validate_address_list(text: &str) -> anyhow::Result<String> {
    for address in peer_addresses(&[text.to_owned()]).iter().filter(|one| !is_unix_socket(one)) {
        parse_peer_address(address)?;
    }
    Ok(text.to_owned())
}

pub(super) fn parse_peer_address(text: &str) -> anyhow::Result<String> {
    let address = with_port(text, PEER_PORT);
    anyhow::ensure!(
        host_and_port(&address).is_some(),
        "not HOST:PORT, such as db1:3972 or [fd00::1]:3972 (`peer` in the node's configuration)"
    );
    Ok(address)
}

pub(super) fn parse_http_address(text: &str) -> anyhow::Result<String> {
    let address = with_port(text, HTTP_PORT);
    anyhow::ensure!(host_and_port(&address).is_some(), "not HOST:PORT, such as db1:4972");
    Ok(address)
}
