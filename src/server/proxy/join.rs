//! `packmaster proxy --join`: gets a certificate, writes a configuration, and executes `packmaster proxy --config`.

use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::entry::{Role, Token};
use toml::{Table, Value};

use crate::config::{DURUS_PORT, DurusAddress, PEER_PORT, RawProxy, file, split_list};
use crate::disk::durable;
use crate::enrolment::address::{LOOPBACK, PROXY_PORTS, first_free_port, format_host_port};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::kind::DirectoryKind;
use crate::enrolment::options::ClientOptions;
use crate::enrolment::redeem::{has_redeemed, redeem};
use crate::enrolment::token::role_name;
use crate::enrolment::{EnrolmentError, copy, privacy, refuse};
use crate::outln;
use crate::root;

/// Sets the proxy up and executes it with the further arguments `more`. Returns only after a failure.
pub fn join(
    token: &Token,
    data: Option<&Path>,
    listen: &[String],
    more: &[String],
) -> Result<!, EnrolmentError> {
    if token.role() != Role::Proxy {
        return refuse(format!(
            "this token is for a {}: use it with `packmaster join`, or get a token for a proxy with `packmaster invite \
             --proxy`",
            role_name(token.role())
        ));
    }
    let usual = PathBuf::from(format!("{}-{}.proxy", token.cluster, token.name));
    let home = EnrolmentDirectory::new(data.unwrap_or(&usual))?;
    check_may_start(&home)?;
    let addresses = listen.iter().flat_map(|list| split_list(list)).collect();
    let clients = ClientOptions { addresses, ..ClientOptions::default() }.if_any();
    let is_repeated = home.configuration().exists() && home.metadata()?.options.clients == clients;
    set_up(&home, Some(token), if is_repeated { &[] } else { listen }, None)?;
    if clients.is_some() {
        home.change_note(|note| note.options.clients = clients)?;
        privacy::record_asked_address(&home)?;
    }
    outln!(
        "The same command starts this proxy again. To run it under systemd: packmaster service {}",
        quoted(&home.path().to_string_lossy())
    );
    Err(home.exec("proxy", more))
}

pub(super) fn check_may_start(home: &EnrolmentDirectory) -> Result<(), EnrolmentError> {
    root::refuse_in_directory_of_user(home.path()).or_else(|why| refuse(why.to_string()))?;
    DirectoryKind::of(home).refuse_if_unusable(home)?;
    // A directory that was moved to another disk may be only in memory.
    if home.has_metadata() {
        durable::sync_tree(home.path()).or_else(|why| refuse(why.to_string()))?;
    }
    copy::settle(home)
}

/// Gets the certificate if the token is new, writes the configuration, and prints where clients connect.
pub fn set_up(
    home: &EnrolmentDirectory,
    token: Option<&Token>,
    listen: &[String],
    http: Option<&str>,
) -> Result<(), EnrolmentError> {
    let mut listen = Vec::from_iter(listen.iter().flat_map(|list| split_list(list)));
    for address in &listen {
        address.parse::<DurusAddress>().or_else(|why| refuse(format!("--listen: {why}")))?;
    }
    let is_new_and_private =
        token.is_some_and(|token| token.is_private) && !home.configuration().exists();
    let socket = (is_new_and_private && listen.is_empty()).then(|| privacy::private_socket(home));
    let socket = socket.transpose()?;
    listen.extend(socket.clone());
    let new_token = token.filter(|token| !has_redeemed(home, token));
    new_token.map(|token| redeem(home, token)).transpose()?;
    write_configuration(home, listen, http, new_token.is_some())?;
    let config = RawProxy::load(Some(&home.configuration()), &[])?.check()?;
    let addresses = Vec::from_iter(config.durus.iter().map(ToString::to_string)).join(" and ");
    outln!("This is {}. Clients connect to {addresses}.", home.title());
    socket.iter().for_each(|socket| outln!("{}", privacy::private_socket_notice(socket)));
    Ok(())
}

/// Writes the proxy's configuration if it changes, keeping any keys that the user has added.
fn write_configuration(
    home: &EnrolmentDirectory,
    listen: Vec<String>,
    http: Option<&str>,
    is_newly_invited: bool,
) -> Result<(), EnrolmentError> {
    let path = home.configuration();
    let text = if path.exists() { file::read(&path)? } else { String::new() };
    let mut table: Table =
        text.parse().or_else(|why| refuse(format!("{}: {why}", path.display())))?;
    let saved = table.clone();
    let note = home.metadata()?;
    let members_file = home.real_path().join("members");
    table.insert("members_file".into(), members_file.to_string_lossy().as_ref().into());
    let tls = Value::try_from(home.raw_tls()).or_else(|why| refuse(why.to_string()))?;
    table.insert("tls".into(), tls);
    if let Value::Table(ports) = table.entry("listen").or_insert_with(|| Table::new().into()) {
        ports.extend(http.map(|http| ("http".to_owned(), http.into())));
        if privacy::needs_private_permissions(home, &listen) {
            let private = Value::try_from(privacy::private_permissions());
            ports.entry("unix").or_insert(private.or_else(|why| refuse(why.to_string()))?);
        }
        let usual = |port| vec![format_host_port(LOOPBACK, port)];
        if !listen.is_empty() {
            ports.insert("durus".into(), listen.into());
        } else if text.is_empty() {
            // The usual port belongs to a member on this host, even while that member is stopped.
            let member = note.own_address.map(|own| format_host_port(&own.to_string(), PEER_PORT));
            let has_member = member.is_some_and(|member| note.nodes.contains(&member));
            let candidates = (!has_member).then_some(DURUS_PORT).into_iter().chain(PROXY_PORTS);
            ports.insert("durus".into(), usual(first_free_port(candidates, usual)).into());
        }
    }
    if is_newly_invited || !saved.contains_key("nodes") {
        table.insert("nodes".into(), note.nodes.into());
    }
    if table == saved { Ok(()) } else { home.write_configuration(&table.to_string()) }
}
