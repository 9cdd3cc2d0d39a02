//! `packmaster invite`: creates, lists and withdraws invitations.

use std::time::Duration;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::parse;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::entry::order::Kind;
use packmaster_proto::entry::{self, Invite, List, Order};
use packmaster_server::enrolment::issuer::NewInvitation;
use packmaster_server::enrolment::ledger::InvitationRow;
use packmaster_server::enrolment::token::certified_role;
use packmaster_server::{errln, terminal};
use serde_json::Value;

use crate::client::{Client, Failure, not_understood, refused};
use crate::ctl::CtlOutput;
use crate::tools::borderless_table;

/// The status only shows whether disks are slow, so an order does not wait long for it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("what"), after_help = "\
Prints the command to run on the new host. A token works for one host, so invite once for each. Anyone who has the \
token can join the cluster: treat it like a password.
The first invitation moves the peer port of a single node from loopback to an address that other hosts can reach. That \
port accepts only TLS. The node's clients are not interrupted.
Examples: packmaster invite
          packmaster invite --proxy
          packmaster invite --operator --name ann")]
pub struct Args {
    /// Invite a proxy, instead of a voter
    #[arg(long, group = "what")]
    proxy: bool,
    /// Invite a node that has all data, but does not vote
    #[arg(long, group = "what")]
    learner: bool,
    /// Invite a node that votes, but has no data
    #[arg(long, group = "what")]
    witness: bool,
    /// Invite somebody who runs ctl or makes backups from another host
    #[arg(long, group = "what")]
    operator: bool,
    /// The role to invite, by its name
    #[arg(long, group = "what", value_enum)]
    role: Option<Role>,
    /// The name of the invited node, proxy or operator [default: n2, n3, proxy1 and so on]
    #[arg(long, conflicts_with_all = ["list", "withdraw"])]
    name: Option<String>,
    /// How long the token can be used; at most 7 days
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse::duration)]
    expires_in: Duration,
    /// The name or address at which other hosts reach a single node [default: the address of its default route]
    #[arg(long, value_name = "HOST", conflicts_with_all = ["list", "withdraw"])]
    advertise: Option<String>,
    /// List the invitations of the last week
    #[arg(long, group = "what")]
    list: bool,
    /// Cancel the unused invitation with this name
    #[arg(long, group = "what", value_name = "NAME")]
    withdraw: Option<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Role {
    Voter,
    Learner,
    Witness,
    Proxy,
    Viewer,
    Operator,
    Admin,
}

impl Args {
    fn invited_role(&self) -> entry::Role {
        match self.role {
            _ if self.proxy => entry::Role::Proxy,
            _ if self.learner => entry::Role::Learner,
            _ if self.witness => entry::Role::Witness,
            _ if self.operator => entry::Role::Operator,
            None | Some(Role::Voter) => entry::Role::Voter,
            Some(Role::Learner) => entry::Role::Learner,
            Some(Role::Witness) => entry::Role::Witness,
            Some(Role::Proxy) => entry::Role::Proxy,
            Some(Role::Viewer) => entry::Role::Viewer,
            Some(Role::Operator) => entry::Role::Operator,
            Some(Role::Admin) => entry::Role::Admin,
        }
    }
}

pub(super) fn send_order_of_kind(client: &Client, kind: Kind) -> Result<Value, Failure> {
    send(client, Order { kind: Some(kind), ..Order::default() })
}

pub(in crate::ctl) fn send(client: &Client, order: Order) -> Result<Value, Failure> {
    let status = client.within(STATUS_TIMEOUT).status();
    let client =
        status.map_or_else(|_| client.clone(), |status| client.with_slow_disk_timeout(&status));
    let reply = client.change(Verb::Enrol(order))?;
    serde_json::from_slice(&reply.json).map_err(refused)
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    if args.list {
        return list_invitations(client);
    }
    if let Some(name) = &args.withdraw {
        let is_open = |row: &InvitationRow| row.name == *name && row.is_open();
        let was_open = fetch_invitations(client)?.iter().any(is_open);
        send_order_of_kind(client, Kind::Withdraw(name.clone()))?;
        let state = if was_open { "is withdrawn" } else { "has expired, or was withdrawn already" };
        let text = format!("the invitation for {} {state}", quoted(name));
        return Ok(CtlOutput::from_message(text).changed(was_open));
    }
    let invite = Invite {
        role: args.invited_role().into(),
        name: args.name.clone().unwrap_or_default(),
        valid_s: args.expires_in.as_secs(),
        advertise: args.advertise.clone().unwrap_or_default(),
    };
    let mut json = send_order_of_kind(client, Kind::Invite(invite))?;
    let NewInvitation { token, name, role, address, .. } =
        serde_json::from_value(json.clone()).map_err(refused)?;
    let within = humantime::format_duration(args.expires_in);
    let is_administrator = certified_role(args.invited_role()).is_administrator();
    let hint = if is_administrator { "" } else { " Add --service to run it under systemd." };
    errln!(
        "This invites {name} ({role}). Run the command below within {within}, on one host\nthat can reach {address}.\
         {hint}"
    );
    let text = format!("packmaster join {token}");
    json["command"] = text.clone().into();
    Ok(CtlOutput { text, json, exit_code: 0 }.changed(true))
}

/// A token is not stored, so its invitation would only block the name.
pub(in crate::ctl) fn withdraw_if_not_printed(
    client: &Client,
    answer: &CtlOutput,
) -> Result<(), Failure> {
    let Some((why, name)) = terminal::output_error().zip(answer.json["name"].as_str()) else {
        return Ok(());
    };
    send_order_of_kind(client, Kind::Withdraw(name.to_owned()))?;
    Err(refused(format!("the invitation is withdrawn, since the output cannot be written: {why}")))
}

pub(super) fn fetch_invitations(client: &Client) -> Result<Vec<InvitationRow>, Failure> {
    serde_json::from_value(send_order_of_kind(client, Kind::List(List {}))?).map_err(not_understood)
}

fn list_invitations(client: &Client) -> Result<CtlOutput, Failure> {
    let json = send_order_of_kind(client, Kind::List(List {}))?;
    let all: Vec<InvitationRow> = serde_json::from_value(json.clone()).map_err(refused)?;
    let mut table = borderless_table(["name", "role", "state", "expires", "invited by"]);
    for InvitationRow { name, role, state, expires, asked_by } in all {
        table.add_row([name, role, state, expires.unwrap_or_default(), asked_by]);
    }
    let text =
        if table.is_empty() { "there are no invitations".to_owned() } else { table.trim_fmt() };
    Ok(CtlOutput { text, json, exit_code: 0 })
}
