//! `packmaster join`: makes this host what a token invites it to be.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use packmaster_core::storage::task::CURRENT;
use packmaster_proto::entry::{Role, Token};
use packmaster_server::config::{OneOrMore, RawConfig, host_and_port};
use packmaster_server::enrolment::address::{self, HTTP_PLUS, LOOPBACK, PEER_PLUS, joined};
use packmaster_server::enrolment::home::Home;
use packmaster_server::enrolment::redeem::{has_redeemed, redeem};
use packmaster_server::enrolment::token::{self, certified_role, role_name};
use packmaster_server::{outln, proxy};

use super::{claim, exit, refuse_if_left, word, write_node};
use crate::client::here;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It makes its own key, gets a certificate, fetches the database, and then runs the node until Ctrl-C. The same command continues \
after an interruption, and starts the node again later. Clients on other hosts connect through `packmaster proxy`.
Examples: packmaster join TOKEN
          ssh db1 packmaster invite | packmaster join -")]
pub struct Args {
    /// What `packmaster invite` has printed, a file that has it, or - for standard input. A node that has joined needs none
    #[arg(env = token::VARIABLE, hide_env_values = true)]
    token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Directory for all its files [default: CLUSTER-NAME.packmaster]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The name or address at which the others reach this host [default: the one from which it connects to them]
    #[arg(long, value_name = "HOST", value_parser = address::advertised_host)]
    advertise: Option<String>,
    /// Host to listen on for Durus clients, which need no certificate [default: 127.0.0.1]
    #[arg(long)]
    host: Option<String>,
    /// Port for Durus clients; that for nodes is 1000 higher, and that for the status pages 2000 [default: 2972, or the next
    /// free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(u16::MAX - HTTP_PLUS)))]
    port: Option<u16>,
}

pub fn run(args: &Args) -> ExitCode {
    exit("join", join(args))
}

fn join(args: &Args) -> Result<()> {
    let given = args.token_file.as_ref().or(args.token.as_ref()).filter(|given| !given.is_empty());
    let Some(token) = given.map(|given| token::read(given)).transpose()? else {
        args.data.iter().try_for_each(|data| refuse_if_left(&Home::new(data)?))?;
        let home = here::home(args.data.as_deref(), Home::is_node, "--data ").map_err(|why| {
            anyhow::anyhow!(
                "a new node needs a token, which `packmaster invite` prints. Without one, {why}"
            )
        })?;
        return start_node(&home, None, args);
    };
    let home = |suffix: &str| {
        Home::new(
            &args
                .data
                .clone()
                .unwrap_or_else(|| format!("{}-{}.{suffix}", token.cluster, token.name).into()),
        )
    };
    match token.role() {
        Role::Proxy => {
            let listen =
                args.port.map(|port| joined(args.host.as_deref().unwrap_or(LOOPBACK), port));
            let Err(error) = proxy::join(&token, args.data.as_deref(), listen.as_slice(), &[]);
            Err(error.into())
        }
        role if certified_role(role).is_administrator() => certify(&home("certificate")?, &token),
        _ => start_node(&home("packmaster")?, Some(&token), args),
    }
}

fn certify(home: &Home, token: &Token) -> Result<()> {
    if !has_redeemed(home, token) {
        redeem(home, token)?;
    }
    packmaster_server::errln!(
        "{} is {} of {}. For `packmaster ctl`, type:",
        token.name,
        role_name(token.role()),
        token.cluster
    );
    let nodes = packmaster_core::admin::shell::quoted(&home.note()?.nodes.join(","));
    outln!("export PACKMASTER_TLS={} PACKMASTER_NODES={nodes}", word(&home.tls()));
    Ok(())
}

fn start_node(home: &Home, token: Option<&Token>, args: &Args) -> Result<()> {
    refuse_if_left(home)?;
    let has_data = home.path().join(CURRENT).symlink_metadata().is_ok();
    ensure!(
        !has_data || home.has_note(),
        "{} has the data of a node that was configured by hand: name a new directory with --data",
        home.path().display()
    );
    let lock = claim(home)?;
    if let Some(token) = token.filter(|token| !has_redeemed(home, token)) {
        redeem(home, token)?;
    }
    let raw = match token {
        Some(token) if !home.configuration().exists() => RawConfig {
            cluster: token.cluster.clone(),
            node: token.name.clone(),
            join: Some(home.note()?.nodes),
            role: Some(role_name(token.role())),
            advertise: home.note()?.own_address.map(|ip| ip.to_string()),
            ..RawConfig::default()
        },
        _ => home.read_node()?,
    };
    let raw = with_addresses(raw, args)?;
    outln!(
        "{} of {} has its files in {}.\nTo run it under systemd: packmaster service {}",
        raw.node,
        raw.cluster,
        home.path().display(),
        word(home.path())
    );
    write_node(home, raw)?;
    drop(lock);
    Err(home.exec("node", &[]).into())
}

/// Chooses the addresses of a new node. Those of an existing one change only with an option.
fn with_addresses(mut raw: RawConfig, args: &Args) -> Result<RawConfig> {
    let has_options = args.advertise.is_some() || args.host.is_some() || args.port.is_some();
    if raw.join.is_none() || (raw.listen.peer.is_some() && !has_options) {
        return Ok(raw);
    }
    let present = raw.listen.durus.as_ref().and_then(|all| host_and_port(all.0.first()?));
    let advertise = args
        .advertise
        .clone()
        .or(raw.advertise.clone())
        .context("name this host with --advertise")?;
    let host =
        args.host.as_deref().or(present.map(|(host, _)| host)).unwrap_or(LOOPBACK).to_owned();
    let addresses = |port: u16| {
        [
            joined(&host, port),
            address::listening(&advertise, port.saturating_add(PEER_PLUS)),
            joined(LOOPBACK, port.saturating_add(HTTP_PLUS)),
        ]
    };
    let port = args
        .port
        .or(present.map(|(_, port)| port))
        .unwrap_or_else(|| address::free_port(address::NODE_PORTS, |port| addresses(port).into()));
    let [durus, peer, http] = addresses(port);
    (raw.listen.durus, raw.listen.peer, raw.listen.http) =
        (Some(OneOrMore(vec![durus])), Some(peer), Some(http));
    Ok(RawConfig { advertise: Some(advertise), ..raw })
}
