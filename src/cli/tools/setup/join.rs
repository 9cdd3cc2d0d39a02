//! `packmaster join`: sets this host up as a node, a proxy or an administrator's host, according to a token.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, ensure};
use packmaster_proto::entry::Token;
use packmaster_server::config::single::parse_listen_host;
use packmaster_server::config::{
    DURUS_PORT, DurusAddress, OneOrMore, RawConfig, advertised_address, host_and_port, split_list,
};
use packmaster_server::enrolment::EnrolmentError;
use packmaster_server::enrolment::address::{
    self, HTTP_PLUS, LOOPBACK, PEER_PORT_OFFSET, format_host_port,
};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::Standing;
use packmaster_server::enrolment::options::{ClientOptions, GivenOptions};
use packmaster_server::enrolment::privacy;
use packmaster_server::enrolment::redeem::{
    has_redeemed, is_invitees_directory, redeem, redeem_for_address,
};
use packmaster_server::enrolment::token::{self, certified_role, role_name};
use packmaster_server::report::ReportOption;
use packmaster_server::runtime::systemd::own_unit_name;
use packmaster_server::security::Role as Certified;
use packmaster_server::{errln, outln, proxy};

use super::addresses::AddressOptions;
use super::remembered::{Options, note_edit};
use super::{
    check_addresses, check_service_conflicts, claim_to_start, directories_to_be_created, has_data,
    imported, joined, ports, quoted_path, refuse_unusable_directory, remove_unused_new_dirs,
    run_and_report, service, write_node_config,
};
use crate::client::host::{self, Purpose};
use crate::client::process;
use crate::client::units::SystemdUnit;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The token says whether this host becomes a node, a proxy or an administrator's host. A node gets a certificate, \
fetches the database, and runs until Ctrl-C, or as a service. The same command continues after an interruption, and \
starts the node again later. Repeat it with another address to move the node.
A host that has joined stays that member, also with a new token. It keeps its proxy too, which takes the token's name \
unless it is running and ready. For a second one, add --data or an unused --port.
Examples: packmaster join TOKEN --service
          packmaster join --advertise 10.0.0.7 --service
          ssh db1 packmaster invite | packmaster join -")]
pub struct Args {
    /// The token that `packmaster invite` printed, a file that contains it, or - for standard input. A node that has
    /// joined needs no token
    #[arg(env = token::VARIABLE, hide_env_values = true)]
    token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Directory for all files of the node, proxy or administrator [default: CLUSTER-NAME.packmaster]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The name or address at which the others reach this host [default: the one from which it connects to them]
    #[arg(long, value_name = "HOST", value_parser = address::parse_advertised_host)]
    advertise: Option<String>,
    /// Host to listen on for Durus clients, which need no certificate [default: 127.0.0.1]
    #[arg(long, value_parser = parse_listen_host)]
    host: Option<String>,
    /// Port for Durus clients; the port for nodes is 1000 higher, and the port for the status pages 2000 higher. A
    /// single node that `serve` has created keeps those two [default: 2972, or the next free one; for a proxy, the
    /// next from 2990]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(u16::MAX - HTTP_PLUS)))]
    port: Option<u16>,
    /// Address for other nodes, proxies and `packmaster ctl` [default: the advertised host, port + 1000]
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    /// Address for the status pages [default: 127.0.0.1, port + 2000]
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// Install and start a systemd service, and return when the node is in sync or the proxy is ready
    #[arg(long)]
    service: bool,
    /// Where Durus clients connect, /PATH, @NAME or HOST:PORT; can be repeated [default: --host and --port; if the
    /// database is served only on Unix sockets, a private socket in --data]
    #[arg(long, value_name = "ADDRESS", num_args = 1.., conflicts_with_all = ["host", "port"])]
    listen: Vec<String>,
    /// For a proxy: as in `packmaster proxy`
    #[arg(long = "set", value_name = "KEY=VALUE", hide = true, conflicts_with = "service")]
    overrides: Vec<String>,
    #[command(flatten)]
    report: ReportOption,
}

impl Args {
    fn given_options(&self) -> GivenOptions {
        let addresses = self.listen.iter().flat_map(|list| split_list(list)).collect();
        GivenOptions {
            clients: ClientOptions { host: self.host.clone(), port: self.port, addresses }.if_any(),
            advertise: self.advertise.clone(),
            peer: self.peer.clone(),
            http: self.http.clone(),
            ..GivenOptions::default()
        }
    }
}

pub fn run(args: &Args) -> ExitCode {
    run_and_report("join", args.report, args.service, || join_cluster(args))
}

/// Returns whether anything has changed, unless this process becomes the node or proxy.
fn join_cluster(args: &Args) -> Result<bool> {
    AddressOptions::of(&args.given_options()).validate()?;
    let given = args.token_file.as_ref().or(args.token.as_ref()).filter(|given| !given.is_empty());
    let token = given.map(|given| token::read(given)).transpose()?;
    let is_administrator =
        token.as_ref().is_some_and(|token| certified_role(token.role()).is_administrator());
    if args.service {
        ensure!(
            !is_administrator,
            "this token is for an administrator, who needs no service: leave out --service"
        );
        service::check_systemd_is_usable()?;
    }
    let home = match &token {
        Some(token) => directory_for_token(token, args)?,
        None => directory_without_token(args.data.as_deref())?,
    };
    token.iter().try_for_each(|token| joined::refuse_node_of_former_ca(&home, token))?;
    let is_set_up = token.as_ref().is_some_and(|token| joined::needs_no_token(&home, token));
    let token = token.filter(|_| !is_set_up);
    let options = Options::for_directory(&home, args.given_options())?;
    if is_set_up && !args.service && !options.has_new() && process::find_pid_using(&home).is_some()
    {
        outln!("{} runs already, in {}.", home.title(), home.path().display());
        return Ok(false);
    }
    if args.service && args.data.is_none() {
        service::refuse_temporary_place(&home)?;
    }
    let role = token.as_ref().map(|token| certified_role(token.role())).or(home.role());
    let created = directories_to_be_created(&home);
    let started = match &token {
        Some(token) if is_administrator => fetch_admin_certificate(&home, token),
        _ if role == Some(Certified::Proxy) => {
            set_up_and_start_proxy(&home, token.as_ref(), args, &options)
        }
        _ => set_up_and_start_node(&home, token.as_ref(), args, &options),
    };
    started.inspect_err(|_| remove_unused_new_dirs(&created))
}

fn directory_without_token(given: Option<&Path>) -> Result<EnrolmentDirectory> {
    if let Some(home) = given.map(EnrolmentDirectory::new).transpose()? {
        refuse_unusable_directory(&home)?;
    }
    host::find_directory(given, Purpose::Start).map_err(|why| {
        anyhow!("a new node needs a token, which `packmaster invite` prints. Without one, {why}")
    })
}

/// Chooses the directory: the given one, that of the invited name, that with which this host has joined, or a new one.
fn directory_for_token(token: &Token, args: &Args) -> Result<EnrolmentDirectory> {
    let role = certified_role(token.role());
    let suffix = match role {
        Certified::Node => "packmaster",
        Certified::Proxy => "proxy",
        _ => "certificate",
    };
    let usual = PathBuf::from(format!("{}-{}.{suffix}", token.cluster, token.name));
    if args.data.is_some() || usual.exists() || role.is_administrator() {
        return Ok(EnrolmentDirectory::new(args.data.as_ref().unwrap_or(&usual))?);
    }
    let is_of_token = |home: &EnrolmentDirectory| is_invitees_directory(home, token);
    let mut all = host::inventory(&[]);
    all.retain(|entry| entry.standing != Standing::Copy);
    let mut known = all.iter().filter_map(|entry| entry.home.clone());
    let earlier = known.find(|home| is_of_token(home) && home.removal_notice().is_none());
    let name = own_unit_name(&token.cluster, &token.name);
    if let Some(earlier) = earlier.or_else(|| service::unmounted_directory(&name)) {
        return Ok(earlier);
    }
    let clients = args.given_options().clients.unwrap_or_default();
    if let Some(joined) = joined::find_directory(all, token, &clients)? {
        return Ok(joined);
    }
    let packaged = service::packaged_directory(role, &name, is_of_token).filter(|_| args.service);
    Ok(EnrolmentDirectory::new(&packaged.unwrap_or(usual))?)
}

fn set_up_and_start_proxy(
    home: &EnrolmentDirectory,
    token: Option<&Token>,
    args: &Args,
    options: &Options,
) -> Result<bool> {
    ensure!(args.peer.is_none(), "a proxy has no peer port: leave out --peer");
    let mut listen = options.new.clients.as_ref().map_or_default(|new| proxy_addresses(home, new));
    if let Some(clients) = args.given_options().clients.filter(|_| listen.is_empty())
        && proxy_addresses(home, &clients) != ports::client_addresses(home)
    {
        note_edit(home);
    }
    refuse_unusable_directory(home)?;
    let is_private = token.is_some_and(|token| token.is_private);
    if listen.is_empty() && !is_private && !home.configuration().exists() {
        let taken = ports::taken_beside(home)?;
        let addresses = |port| vec![format_host_port(LOOPBACK, port)];
        let free = || {
            address::first_free_port(
                address::PROXY_PORTS.filter(|port| !taken.contains(port)),
                addresses,
            )
        };
        listen.extend(taken.contains(&DURUS_PORT).then(|| format_host_port(LOOPBACK, free())));
    }
    if args.service || SystemdUnit::find_for_directory(home).is_some() {
        claim_to_start(home, args.service)?;
    } else {
        check_service_conflicts(home, false)?;
        ensure!(
            !options.has_new() || process::find_pid_using(home).is_none(),
            "{} runs with other options: stop it, and repeat this command. For a second proxy, add a new --data",
            home.title()
        );
        super::settle(home)?;
    }
    if let (Some(token), Ok(own)) = (token, home.identity())
        && own.name != token.name
    {
        outln!("This host has joined already, as {}. That proxy takes the new name.", own.name);
    }
    proxy::set_up(home, token, &listen, options.new.http.as_deref())?;
    options.remember(home)?;
    if options.new.clients.is_some() {
        privacy::record_asked_address(home)?;
    }
    if args.service {
        return service::install_start_and_wait(home);
    }
    outln!(
        "The same command starts this proxy again. To run it under systemd: packmaster service {}",
        quoted_path(home.path())
    );
    let options = Vec::from_iter(args.overrides.iter().map(|given| format!("--set={given}")));
    Err(home.exec("proxy", &options).into())
}

/// A host or a port that is not given stays as it is.
fn proxy_addresses(home: &EnrolmentDirectory, clients: &ClientOptions) -> Vec<String> {
    if !clients.addresses.is_empty() {
        return clients.addresses.clone();
    }
    let present = ports::client_addresses(home);
    let (host, port) =
        present.iter().find_map(|it| host_and_port(it)).unwrap_or((LOOPBACK, DURUS_PORT));
    vec![format_host_port(clients.host.as_deref().unwrap_or(host), clients.port.unwrap_or(port))]
}

fn fetch_admin_certificate(home: &EnrolmentDirectory, token: &Token) -> Result<bool> {
    let is_new = !has_redeemed(home, token);
    if is_new {
        redeem(home, token)?;
    }
    let role = role_name(token.role());
    errln!("{} is {role} of {}. To use `packmaster ctl`, run:", token.name, token.cluster);
    let nodes = packmaster_core::admin::render::shell::quoted(&home.metadata()?.nodes.join(","));
    outln!("export PACKMASTER_TLS={} PACKMASTER_NODES={nodes}", quoted_path(&home.tls()));
    Ok(is_new)
}

fn set_up_and_start_node(
    home: &EnrolmentDirectory,
    token: Option<&Token>,
    args: &Args,
    options: &Options,
) -> Result<bool> {
    ensure!(
        args.overrides.is_empty(),
        "--set is for a proxy: edit a node's packmaster.toml instead"
    );
    for address in options.new.clients.iter().flat_map(|clients| &clients.addresses) {
        address.parse::<DurusAddress>().map_err(|why| anyhow!("--listen: {why}"))?;
    }
    refuse_unusable_directory(home)?;
    let is_new = !home.configuration().exists();
    ensure!(
        !has_data(home.path()) || home.has_metadata(),
        "{} has the data of a node that was configured by hand, or that has lost its tls directory: name a new \
         directory with --data",
        home.path().display()
    );
    let needs_socket =
        is_new && options.new.clients.is_none() && token.is_some_and(|token| token.is_private);
    let socket = needs_socket.then(|| privacy::private_socket(home)).transpose()?;
    let taken = if is_new && args.port.is_none() { ports::taken_beside(home)? } else { Vec::new() };
    let lock = claim_to_start(home, args.service)?;
    if let Some(original) = home.metadata()?.original
        && lock.is_some()
    {
        imported::refuse_stale_unserved_import(&original.path, home)?;
    }
    if let Some(token) = token.filter(|token| !has_redeemed(home, token)) {
        let peer = if is_new { planned_peer_address(token, &options.new, &taken) } else { None };
        redeem_for_address(home, token, peer.unwrap_or_default()).inspect_err(|error| {
            if is_new && args.data.is_none() && matches!(error, EnrolmentError::Refused(_)) {
                errln!("note: if this host has joined in another directory, add --data with that node's directory");
            }
        })?;
    }
    let raw = match token {
        Some(token) if is_new => RawConfig {
            cluster: token.cluster.clone(),
            node: token.name.clone(),
            join: Some(home.metadata()?.nodes),
            role: Some(role_name(token.role())),
            advertise: home.metadata()?.own_address.map(|ip| ip.to_string()),
            ..RawConfig::default()
        },
        _ => home.read_node()?,
    };
    ensure!(
        has_data(home.path()) || raw.join.is_some(),
        "{} has no database, and its node knows no other members to get one from. Put the files back, or restore a \
         backup as guides/backup.md describes",
        home.path().display()
    );
    let raw = options.apply_to_node(home, |options| {
        let mut raw = with_listen_addresses(raw.clone(), options, &taken)?;
        let listed = options.clients.iter().flat_map(|clients| clients.addresses.clone());
        set_client_addresses(&mut raw, listed.chain(socket.clone()).collect(), home);
        Ok(raw)
    })?;
    if is_new {
        ensure_peer_port_is_free(&raw)?;
    }
    if is_new && args.data.is_none() && args.port.is_none() {
        joined::refuse_second_member(home, &raw)?;
    }
    check_addresses(home, &raw, args.service)?;
    write_node_config(home, raw)?;
    options.remember(home)?;
    if options.new.clients.is_some() {
        privacy::record_asked_address(home)?;
    }
    if args.advertise.is_some() {
        home.change_note(|note| note.is_private = false)?;
    }
    outln!("{} has its files in {}.", home.title(), home.path().display());
    socket.iter().for_each(|socket| outln!("{}", privacy::private_socket_notice(socket)));
    drop(lock);
    if args.service {
        return service::install_start_and_wait(home);
    }
    outln!("To run it under systemd: packmaster service {}", quoted_path(home.path()));
    Err(home.exec("node", &[]).into())
}

/// The address at which the members will reach a new node. None if a later check refuses the options anyway.
fn planned_peer_address(token: &Token, options: &GivenOptions, taken: &[u16]) -> Option<String> {
    let own_ip = token.addresses.iter().find_map(|inviter| address::own_ip_towards(inviter));
    let advertise = own_ip.map(|ip| ip.to_string());
    let raw = RawConfig { join: Some(Vec::new()), advertise, ..RawConfig::default() };
    let raw = with_listen_addresses(raw, options, taken).ok()?;
    ensure_peer_port_is_free(&raw).ok()?;
    advertised_address(raw.listen.peer.as_ref()?, raw.advertise.as_deref())
}

/// Refuses a peer port that is in use. The cluster would reach the other program there, and never admit this node.
fn ensure_peer_port_is_free(raw: &RawConfig) -> Result<()> {
    let Some(peer) = &raw.listen.peer else { return Ok(()) };
    ensure!(
        !ports::is_in_use(peer),
        "the address {peer} for other nodes is in use: repeat the command with another --port or --peer"
    );
    Ok(())
}

/// Chooses the addresses of a new node. Those of an existing one change only with an option.
fn with_listen_addresses(
    mut raw: RawConfig,
    options: &GivenOptions,
    taken: &[u16],
) -> Result<RawConfig> {
    let clients = options.clients.clone().unwrap_or_default();
    let names_tcp_address = clients.host.is_some() || clients.port.is_some();
    if raw.join.is_none() && names_tcp_address {
        change_client_address_of_first_node(&mut raw, &clients);
    }
    let is_new = raw.join.is_some() && raw.listen.peer.is_none();
    if raw.join.is_some() && (is_new || names_tcp_address) {
        let present = raw.listen.durus.as_ref().and_then(|all| host_and_port(all.0.first()?));
        let advertise = options.advertise.clone().or(raw.advertise.clone());
        let advertise =
            advertise.context("give the name or address of this host with --advertise")?;
        let host = clients
            .host
            .as_deref()
            .or(present.map(|(host, _)| host))
            .unwrap_or(LOOPBACK)
            .to_owned();
        let addresses = |port: u16| {
            [
                format_host_port(&host, port),
                address::listen_address_for(&advertise, port.saturating_add(PEER_PORT_OFFSET)),
                format_host_port(LOOPBACK, port.saturating_add(HTTP_PLUS)),
            ]
        };
        let beside_socket =
            || host_and_port(raw.listen.peer.as_ref()?)?.1.checked_sub(PEER_PORT_OFFSET);
        let present_port = present.map(|(_, port)| port).or_else(beside_socket);
        let port = clients.port.or(present_port);
        let port = port.unwrap_or_else(|| {
            address::first_free_port(
                address::NODE_PORTS.filter(|port| !taken.contains(port)),
                |port| addresses(port).into(),
            )
        });
        let [durus, peer, http] = addresses(port);
        raw.listen.durus = Some(OneOrMore(vec![durus]));
        if is_new || Some(port) != present_port {
            raw.listen.peer = Some(peer);
            raw.listen.http = Some(http);
        }
        raw.advertise = Some(advertise);
    }
    AddressOptions::of(options).apply_to_config(&mut raw)?;
    Ok(raw)
}

/// Replaces the node's addresses for clients, unless the list is empty. Its other ports stay.
fn set_client_addresses(raw: &mut RawConfig, addresses: Vec<String>, home: &EnrolmentDirectory) {
    let Some(first) = addresses.first() else { return };
    raw.member.iter_mut().for_each(|member| member.durus.clone_from(first));
    if privacy::needs_private_permissions(home, &addresses) {
        raw.listen.unix.get_or_insert_with(privacy::private_permissions);
    }
    raw.listen.durus = Some(OneOrMore(addresses));
}

/// Applies `--host` and `--port` to a node that `serve` has created. Its other ports stay.
fn change_client_address_of_first_node(raw: &mut RawConfig, clients: &ClientOptions) {
    let Some(member) = raw.member.first_mut() else { return };
    let listener = raw.listen.durus.as_ref().and_then(|all| all.0.first());
    let present = host_and_port(listener.unwrap_or(&member.durus));
    let (host, port) = present.unwrap_or((LOOPBACK, DURUS_PORT));
    let address =
        format_host_port(clients.host.as_deref().unwrap_or(host), clients.port.unwrap_or(port));
    if address != format_host_port(host, port) || present.is_none() {
        member.durus.clone_from(&address);
        raw.listen.durus = Some(OneOrMore(vec![address]));
    }
}
