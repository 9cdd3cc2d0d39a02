//! A host that has joined stays that member or proxy, whatever name a new token has. With a second voter, the loss of
//! this one host would stop the cluster.

use anyhow::{Result, bail, ensure};
use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::entry::Token;
use packmaster_server::config::{RawConfig, host_and_port};
use packmaster_server::enrolment::address::PEER_PORT_OFFSET;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, Standing};
use packmaster_server::enrolment::options::ClientOptions;
use packmaster_server::enrolment::redeem::{has_redeemed, is_of_cluster, trusts_ca_of};
use packmaster_server::enrolment::token::certified_role;
use packmaster_server::outln;
use packmaster_server::proxy::local_proxies;

use super::{ports, quoted_path};
use crate::client::host::{self, Entry, Purpose};
use crate::client::process;

/// The directory with which this host has joined in the token's role, unless `clients` asks for a second one.
pub(super) fn find_directory(
    mut all: Vec<Entry>,
    token: &Token,
    clients: &ClientOptions,
) -> Result<Option<EnrolmentDirectory>> {
    let is_meant = |home: &EnrolmentDirectory| has_joined(home, token) && fits(home, clients);
    all.retain(|entry| entry.is_of_this_host() && entry.home.as_ref().is_some_and(is_meant));
    if all.iter().any(|entry| entry.standing == Standing::Settled) {
        all.retain(|entry| entry.standing == Standing::Settled);
    }
    if all.is_empty() {
        return Ok(None);
    }
    match host::choose_directory(&all, Purpose::Start) {
        Ok(home) => Ok(Some(home)),
        Err(why) => {
            bail!("this host has joined already, and {why}\nFor a further one, {FOR_A_SECOND}")
        }
    }
}

const FOR_A_SECOND: &str = "repeat the command with a new --data, or an unused --port";

fn has_joined(home: &EnrolmentDirectory, token: &Token) -> bool {
    home.role() == Some(certified_role(token.role()))
        && matches!(DirectoryKind::of(home), DirectoryKind::Enrolled(_))
        && is_of_cluster(home, token)
}

/// Any other address than its port moves a node. A host may have several proxies, each with its addresses.
fn fits(home: &EnrolmentDirectory, clients: &ClientOptions) -> bool {
    let beside_socket = || {
        let peer = home.read_node().ok()?.check().ok()?.listen.peer;
        host_and_port(&peer)?.1.checked_sub(PEER_PORT_OFFSET)
    };
    // The configuration may have been edited since.
    let is_repeated =
        home.metadata().is_ok_and(|note| note.options.clients.as_ref() == Some(clients));
    let own = ports::client_addresses(home);
    match clients.port {
        _ if is_repeated => true,
        Some(port) => ports::client_ports(home).contains(&port) || beside_socket() == Some(port),
        None if home.is_node() || clients.addresses.is_empty() => true,
        None => clients.addresses.iter().any(|address| own.contains(address)),
    }
}

/// Refuses to start a node that has missed the replacement of the CA. It cannot learn whether it is still a member.
pub(super) fn refuse_node_of_former_ca(home: &EnrolmentDirectory, token: &Token) -> Result<()> {
    if !home.is_node() || !has_joined(home, token) || trusts_ca_of(home, token) {
        return Ok(());
    }
    let name = home.identity()?.name;
    ensure!(
        name == token.name || has_redeemed(home, token),
        "this host has joined as {name}, in {}, but the cluster has another CA now. If `packmaster status` on a member \
         lists {name}, get its token there: packmaster invite --name {}\nOtherwise {FOR_A_SECOND}",
        quoted_path(home.path()),
        quoted(&name)
    );
    Ok(())
}

/// Whether the directory has all that the token could give it. Says so if the token stays unused.
pub(super) fn needs_no_token(home: &EnrolmentDirectory, token: &Token) -> bool {
    if !has_joined(home, token) || has_redeemed(home, token) {
        return has_joined(home, token);
    }
    // An invitation under its name replaces a certificate. So does any for a proxy that the cluster may be refusing.
    let is_named = home.identity().is_ok_and(|own| own.name == token.name);
    if is_named || !(home.is_node() || is_ready_proxy(home)) {
        return false;
    }
    outln!(
        "This host has joined already, as {}, so the invitation for {} stays unused. To add that one here too, \
         {FOR_A_SECOND}.",
        home.title(),
        token.name
    );
    true
}

fn is_ready_proxy(home: &EnrolmentDirectory) -> bool {
    let pid = process::find_pid_using(home).map(|pid| pid.as_raw_pid().cast_unsigned());
    local_proxies().iter().any(|proxy| proxy.is_ready && Some(proxy.pid) == pid)
}

/// Refuses a new node beside a member whose directory this command cannot see, as that of another user.
pub(super) fn refuse_second_member(home: &EnrolmentDirectory, raw: &RawConfig) -> Result<()> {
    // After a reinstallation the cluster still lists this host's former node, but nothing has that node's port.
    let runs_here = |peer: &&String| {
        host_and_port(peer).is_some_and(|(host, _)| Some(host) == raw.advertise.as_deref())
            && ports::is_in_use(peer)
    };
    match home.metadata()?.nodes.iter().find(runs_here) {
        Some(peer) => bail!(
            "this host has a member already, at {peer}: run this command as its user. For a second member, repeat \
             the command with an unused --port"
        ),
        None => Ok(()),
    }
}
