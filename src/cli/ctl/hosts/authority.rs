//! `ctl authority`: shows the cluster's own certificate authority (CA), copies its key, revokes, and replaces it.

use std::time::{Duration, Instant};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::authority::{AuthorityStatus, running_holders};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::entry::order::Kind;
use packmaster_proto::entry::{Order, Replace};
use packmaster_server::enrolment::ledger::{InvitationRow, RenewableProxies};
use packmaster_server::errln;

use super::invite::{fetch_invitations, send};
use crate::client::{Client, Failure, not_understood, refused, unknown_outcome};
use crate::ctl::{CtlOutput, POLL_INTERVAL};

/// Time limit for each step of replacing the CA. A step takes about 15 s while all members run.
const REPLACEMENT_STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("change"), after_help = "\
`packmaster serve` creates a certificate authority (CA), whose key issues and renews certificates. Keep that key on \
two members. If the key is lost, --replace gives all nodes and running proxies new certificates in about 40 s, while \
clients continue. Administrators and stopped proxies then need new invitations, and open invitations are withdrawn.
Examples: packmaster ctl authority --copy-to n2
          packmaster ctl authority --revoke ann
          packmaster ctl authority --replace")]
pub struct Args {
    /// Copy the CA key to this voter, over the cluster's TLS
    #[arg(long, group = "change", value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    copy_to: Option<String>,
    /// Revoke all certificates and open invitations with this name
    #[arg(long, group = "change", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    revoke: Option<String>,
    /// Create a new CA on the node that is asked
    #[arg(long, group = "change")]
    replace: bool,
    /// Declare that the former disk of this member is destroyed, or that you have deleted the CA key from it
    #[arg(long, group = "change", value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    destroyed: Option<String>,
    /// With --replace: continue even if members do not answer; they will need a new invitation. With --revoke: continue
    /// even if commits would stop
    #[arg(long, requires = "change", conflicts_with_all = ["copy_to", "destroyed"])]
    force: bool,
}

struct Replacement {
    authority: AuthorityStatus,
    /// The members that need a new invitation.
    members_to_reinvite: Vec<String>,
    /// The names in the open invitations, whose tokens name the old CA.
    withdrawn_invitations: Vec<String>,
}

/// Replaces the CA. Waits for completion, unless members need a new invitation.
fn replace_ca(client: &Client, force: bool) -> Result<Replacement, Failure> {
    let mut authority = fetch_authority_status(client)?;
    let mut open = fetch_invitations(client)?;
    open.retain(InvitationRow::is_open);
    let answer =
        send(client, Order { kind: Some(Kind::Replace(Replace {})), force, ..Order::default() })?;
    let left_behind: Vec<String> = serde_json::from_value(answer).map_err(not_understood)?;
    for InvitationRow { name, role, .. } in &open {
        errln!(
            "The open invitation for {0} is withdrawn, since its token names the old CA. Afterwards, run: packmaster \
             invite --name {0} --role {1}",
            quoted(name),
            quoted(role)
        );
    }
    if !left_behind.is_empty() {
        errln!(
            "The nodes that answer are changing to the new CA. That continues without this command."
        );
    }
    let old = authority.fingerprint.clone();
    let mut printed_step = String::new();
    let mut step_began = Instant::now();
    let is_done = |authority: &AuthorityStatus| {
        let is_certified = authority.not_certified.iter().all(|name| left_behind.contains(name));
        authority.fingerprint != old
            && if left_behind.is_empty() { !authority.changing } else { is_certified }
    };
    while !is_done(&authority) {
        if step_began.elapsed() > REPLACEMENT_STEP_TIMEOUT {
            return Err(Failure::Unknown(format!(
                "the change continues when all members are running: {printed_step}. See `packmaster ctl authority`"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
        match fetch_authority_status(client) {
            Ok(now) => authority = now,
            // This administrator's certificate becomes invalid with the old CA.
            Err(_) if authority.changing && authority.not_certified.is_empty() => {
                authority.changing = false;
                authority.former_holders.clear();
            }
            Err(_) => {}
        }
        if authority.changing && left_behind.is_empty() && describe_step(&authority) != printed_step
        {
            printed_step = describe_step(&authority);
            step_began = Instant::now();
            errln!("{printed_step}");
        }
    }
    let withdrawn_invitations = open.into_iter().map(|invitation| invitation.name).collect();
    Ok(Replacement { authority, members_to_reinvite: left_behind, withdrawn_invitations })
}

pub(super) fn copy_ca_key_to(client: &Client, name: &String) -> Result<(), Failure> {
    send(client, Order { copy_key_to: name.clone(), ..Order::default() })?;
    let began = Instant::now();
    while !fetch_authority_status(client)?.holders.contains(name) {
        if began.elapsed() > client.timeout() {
            return Err(unknown_outcome(&format!("{name} has not reported the key yet")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn declare_destroyed(client: &Client, name: &String) -> Result<(), Failure> {
    send(client, Order { destroyed: name.clone(), ..Order::default() })?;
    let began = Instant::now();
    while fetch_authority_status(client)?.former_holders.contains(name) {
        if began.elapsed() > client.timeout() {
            return Err(unknown_outcome(&format!("the status still lists the disk of {name}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn revoke_certificates(client: &Client, name: &str, force: bool) -> Result<CtlOutput, Failure> {
    let has_key = running_holders(&client.status()?).next().is_some();
    let answer = send(client, Order { revoke: name.to_owned(), force, ..Order::default() })?;
    let when =
        if has_key { "within a minute" } else { "only when a member with the CA key runs again" };
    let text =
        format!("All certificates of {} are revoked. The nodes refuse them {when}.", quoted(name));
    Ok(CtlOutput::from_message(text).changed(answer != false))
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let mut authority = fetch_authority_status(client)?;
    if let Some(name) = &args.revoke {
        return revoke_certificates(client, name, args.force);
    }
    let mut has_changed = args.replace;
    if let Some(name) = args.copy_to.as_ref().filter(|name| !authority.holders.contains(name)) {
        copy_ca_key_to(client, name)?;
        authority = fetch_authority_status(client)?;
        has_changed = true;
    }
    if let Some(name) = &args.destroyed {
        has_changed = authority.former_holders.contains(name);
        declare_destroyed(client, name)?;
        authority = fetch_authority_status(client)?;
    }
    let mut next = String::new();
    let mut withdrawn = None;
    if args.replace {
        let replacement = replace_ca(client, args.force)?;
        authority = replacement.authority;
        withdrawn = Some(replacement.withdrawn_invitations);
        for name in replacement.members_to_reinvite {
            let name = quoted(&name);
            next += &format!(
                "\n{name} needs a new invitation: packmaster invite --name {name}\n  If that node is gone for good, \
                 remove it once the others are back: packmaster ctl member remove {name}"
            );
        }
    }
    let mut holders = match &authority.holders[..] {
        [] => "no member has its key, as far as this node knows. Start the member that has it, or see \"The CA key \
               is lost\" in guides/security.md"
            .to_owned(),
        [one] if authority.former_holders.is_empty() => format!("only {one} has its key"),
        [one] => format!("{one} has its key"),
        several => format!("{} have its key", several.join(", ")),
    };
    for name in &authority.former_holders {
        holders +=
            &format!("\nthe former disk of {name} may still have a key: see `packmaster status`");
    }
    let change = if authority.changing && next.is_empty() {
        format!("\nit is replacing an older CA: {}", describe_step(&authority))
    } else {
        String::new()
    };
    let mut text = format!("authority {}\n{holders}{change}{next}", authority.fingerprint);
    let mut json = serde_json::to_value(authority).map_err(refused)?;
    if !args.replace && args.copy_to.is_none() {
        add_renewable_proxies(client, &mut text, &mut json);
    }
    if let Some(names) = withdrawn {
        json["withdrawn_invitations"] = names.into();
    }
    Ok(CtlOutput { text, json, exit_code: 0 }.changed(has_changed))
}

fn add_renewable_proxies(client: &Client, text: &mut String, json: &mut serde_json::Value) {
    let listed = client.read(Verb::Enrol(Order { list_proxies: true, ..Order::default() }));
    let RenewableProxies { proxies, possible_proxies } = match listed {
        Ok(listed) => listed,
        Err(why) => return errln!("note: cannot list the proxies: {why}"),
    };
    for (key, names, title) in [
        ("proxies", proxies, "proxies that can renew their certificates until you revoke them"),
        (
            "possible_proxies",
            possible_proxies,
            "proxies or people that an earlier release has invited",
        ),
    ] {
        let names = Vec::from_iter(names);
        text.extend((!names.is_empty()).then(|| format!("\n{title}: {}", names.join(", "))));
        json[key] = names.into();
    }
}

fn fetch_authority_status(client: &Client) -> Result<AuthorityStatus, Failure> {
    client.status()?.authority.ok_or_else(|| {
        refused(
            "this cluster was configured by hand, and has no certificate authority (CA) of its own: see `packmaster \
             cert show`",
        )
    })
}

fn describe_step(authority: &AuthorityStatus) -> String {
    match (&authority.not_trusting[..], &authority.not_certified[..]) {
        ([], []) => "step 3 of 3: all nodes drop the old CA".to_owned(),
        ([], names) => {
            format!("step 2 of 3: waiting for the new certificate of {}", names.join(", "))
        }
        (names, _) => format!("step 1 of 3: waiting for {} to trust the new CA", names.join(", ")),
    }
}
