//! `ctl member`: lists, adds, changes and removes members, and replaces their disks.

use std::path::Path;
use std::time::{Duration, Instant};

mod request;
mod revocation;

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::problems::{JOIN_WAITING_CODE, REMOVAL_WAITING_CODE};
use packmaster_core::admin::render;
use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::admin;
use packmaster_proto::admin::AdminReply;
use packmaster_proto::admin::admin_request::Verb as Request;
use packmaster_proto::control::MemberChange;
use packmaster_server::config::DurusAddress;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;

use self::request::request;
use crate::client::{Client, Failure, unknown_outcome};
use crate::ctl::options::{parse_http_address, parse_peer_address};
use crate::ctl::{CtlOutput, POLL_INTERVAL, success_output};
use crate::tools::cli_value_name;

const SHOW_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// List the members with their addresses and states
    #[command(after_help = "Example: packmaster ctl member list")]
    List,
    /// Add a node that is running and asks to join
    #[command(after_help = "\
On the new host, put the peer address of a member into `join` in the configuration, and start the node with an empty \
data
directory. It asks the others to join, and waits for this command. The other configurations need no change.
Example: packmaster ctl member add n4")]
    Add(AddArgs),
    /// Change the name, the role, the priority or the addresses of a member
    #[command(after_help = "\
Everything takes effect without a restart. A new role is taken step by step; a master hands over first.
The newest change counts: a restart of the node reverts nothing, but a value other than the role that you edit in \
its configuration afterwards takes effect when it starts. If a host moves, name its new peer address; the \
other configurations need no change.
Examples: packmaster ctl member set n2 --priority 5
          packmaster ctl member set n3 --role learner --wait
          packmaster ctl member set n3 --peer 10.0.0.9:3972 --reason 'new rack'")]
    Set(SetArgs),
    /// Remove a member; it stops when the others continue without it
    #[command(after_help = "\
A master hands over first. The id of a removed member is never used again.
The last member with the CA key first passes that key on to another voter.
Its certificate is revoked if the CA is in certs/, or above the directory of --tls; otherwise the command that \
revokes it is shown.
Examples: packmaster ctl member remove n2 --dry-run
          packmaster ctl member remove n2")]
    Remove(RemoveMemberArgs),
    /// Admit the new disk of a member whose old disk is gone for good
    #[command(after_help = "\
Start the node with an empty data directory first. It then waits for this command, and fetches all data from the others.
If the new disk cannot be admitted yet, for example during an election, the command keeps trying until --timeout.
With --wait and without --timeout, it waits up to 5 minutes for the node to start.
The certificate of the old disk is revoked as in `member remove`, unless the new disk uses it.
If the old disk returns, it cannot rejoin by itself: give it a valid certificate, and run the same command again.
A node on a copy from its time as the only voter is readmitted in the same way, and keeps its data file as an orphan.
Examples: packmaster ctl member replace n2 --dry-run
          packmaster ctl member replace n2 --peer 10.0.0.9:3972 --wait")]
    Replace(ReplaceArgs),
}

/// A member's role, as given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Role {
    /// Keeps all data, and counts for commits and elections
    Voter,
    /// Keeps all data and serves clients, but commits do not wait for it
    Learner,
    /// Keeps no data. Its vote lets one of two voters continue without the other
    Witness,
}

/// The arguments that all commands for changing a member have in common.
#[derive(Clone, Debug, clap::Args)]
struct MemberChangeArgs {
    /// Name of the node, as in `member list`; for a new node, as in its configuration
    // The argument has its own id, because every command also has a flag `--node`.
    #[arg(id = "member", value_name = "NODE")]
    node: String,
    /// Run the checks and show what would happen, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Show the progress, and return when the change is complete
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// A reason to record in the history
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

impl MemberChangeArgs {
    /// The node, whether this is a dry run, and the reason, as a request has them.
    fn node_dry_run_and_reason(&self) -> (String, bool, String) {
        (self.node.clone(), self.dry_run, self.reason.clone().unwrap_or_default())
    }
}

/// The arguments of `ctl member add`.
#[derive(Debug, clap::Args)]
pub struct AddArgs {
    #[command(flatten)]
    common: MemberChangeArgs,
    /// Refuse unless the node reports this peer address
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_peer_address)]
    peer: Option<String>,
    /// The new member's role [default: the role in the node's configuration, or voter]
    #[arg(long, value_enum)]
    role: Option<Role>,
}

/// The arguments of `ctl member set`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "packmaster ctl member set [OPTIONS] <NODE>")]
pub struct SetArgs {
    #[command(flatten)]
    common: MemberChangeArgs,
    #[command(flatten)]
    change: MemberAttributeArgs,
    /// Make the change even if the cluster then survives no failure, the node still runs at its old address, or another
    /// member does not answer during a rename
    #[arg(long, requires = "reason")]
    force: bool,
}

/// The attributes of a member that `ctl member set` can change.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct MemberAttributeArgs {
    /// The member's new name. The old name stays valid in its configuration and its certificate until the node starts
    /// with the new name
    #[arg(long)]
    name: Option<String>,
    /// A voter can become a learner, and a learner a voter. A role cannot change to or from witness
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Between nodes with equal data, the node with the higher priority becomes master at the next election
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i64>,
    /// Whether the member can be elected master. With `no`, it keeps its role and its data
    #[arg(long, value_enum, value_name = "yes|no")]
    may_be_master: Option<YesOrNo>,
    /// Address for the other nodes and for `packmaster ctl`
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_peer_address)]
    peer: Option<String>,
    /// Address for Durus clients, as the status shows it. This does not change where the node listens
    #[arg(long, value_name = "ADDRESS")]
    durus: Option<DurusAddress>,
    /// Address of the status pages, as the status shows it. This does not change where the node listens
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_http_address)]
    http: Option<String>,
}

/// The value of an option that takes `yes` or `no`.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum YesOrNo {
    Yes,
    No,
}

/// The arguments of `ctl member remove`.
#[derive(Debug, clap::Args)]
pub struct RemoveMemberArgs {
    #[command(flatten)]
    common: MemberChangeArgs,
    /// Remove the member even if the cluster then survives no failure, or if the member is down and has the only CA key
    #[arg(long, requires = "reason")]
    force: bool,
    /// Do not revoke its certificate, even if the CA is available
    #[arg(long)]
    keep_certificate: bool,
}

/// The arguments of `ctl member replace`.
#[derive(Debug, clap::Args)]
pub struct ReplaceArgs {
    #[command(flatten)]
    common: MemberChangeArgs,
    /// The new disk is in another host, with this peer address
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_peer_address)]
    peer: Option<String>,
    /// Replace the disk even if another node still lacks data that the old disk may have
    #[arg(long, requires = "reason")]
    force: bool,
}

/// `certificate` is the directory of `--tls`.
pub(in crate::ctl) fn run(
    client: &Client,
    verb: &Verb,
    certificate: Option<&Path>,
) -> Result<CtlOutput, Failure> {
    if let Verb::Add(AddArgs { common, .. })
    | Verb::Set(SetArgs { common, .. })
    | Verb::Remove(RemoveMemberArgs { common, .. })
    | Verb::Replace(ReplaceArgs { common, .. }) = verb
        && common.dry_run
    {
        crate::ctl::database::print_heading(client)?;
    }
    match verb {
        Verb::List => list_members(client),
        Verb::Add(AddArgs { common, peer, role }) => {
            let (node, dry_run, reason) = common.node_dry_run_and_reason();
            let peer = peer.clone().unwrap_or_default();
            let role = role.map_or_default(cli_value_name);
            let add = admin::AddMember { node, peer, dry_run, role, reason };
            let reply = request(client, Request::AddMember(add), common.wait)?;
            let goal = WaitGoal::new("is a member and in sync");
            wait_if_wanted(client, common, reply, goal, is_in_sync_in_role(&common.node))
        }
        Verb::Set(args) => change_member(client, args),
        Verb::Remove(args) => remove_member(client, args, certificate),
        Verb::Replace(args) => replace_member_disk(client, args, certificate),
    }
}

fn is_in_sync_in_role(node: &str) -> impl Fn(&Status) -> bool {
    move |status| {
        status.node(node).is_some_and(NodeStatus::has_its_role) && !status.is_unready_for_lag(node)
    }
}

fn remove_member(
    client: &Client,
    args: &RemoveMemberArgs,
    certificate: Option<&Path>,
) -> Result<CtlOutput, Failure> {
    let RemoveMemberArgs { common, force, keep_certificate } = args;
    let (node, dry_run, reason) = common.node_dry_run_and_reason();
    let before = client.status()?;
    let remove = admin::RemoveMember { node, dry_run, force: *force, reason };
    let reply = request(client, Request::RemoveMember(remove), false)?;
    // A removed node stops, so it cannot report the end of its removal. Its directory or the other members can.
    let own_dir = directory_of_asked_node(client, &before, &common.node);
    let peers = before.nodes.iter().map(|node| node.addresses.peer.clone());
    let asks_others = common.wait && own_dir.is_none();
    let client = &if asks_others { client.with_more_nodes(peers) } else { client.clone() };
    let goal = WaitGoal { text: "is no longer a member", or_removal_noted_in: own_dir.as_ref() };
    // A member that is behind may not know the node yet.
    let is_gone = |status: &Status| {
        let is_newer = status.cluster == before.cluster && status.decisions >= before.decisions;
        is_newer && status.node(&common.node).is_none()
    };
    let mut answer = wait_if_wanted(client, common, reply, goal, is_gone)?;
    // The cluster's own CA needs nothing of this command.
    let is_settled = before.node(&common.node).is_none() && before.authority.is_some();
    if !dry_run && !is_settled {
        let (outcome, has_revoked) =
            revocation::revoke(client, &common.node, &before, certificate, !keep_certificate)
                .unzip();
        if has_revoked == Some(true) {
            answer = answer.changed(true);
        }
        let key = revocation::ca_key_outcome(
            client,
            &common.node,
            &before,
            own_dir.as_ref(),
            common.wait,
        );
        add_revocation_outcome(
            &mut answer,
            outcome.into_iter().chain(key).reduce(|a, b| a + "\n" + &b),
        );
    }
    Ok(answer)
}

/// The directory that `serve` or `join` has created for `node`, if that node has answered on this host.
fn directory_of_asked_node(
    client: &Client,
    status: &Status,
    node: &str,
) -> Option<EnrolmentDirectory> {
    let own = status.own_node()?;
    let directory = EnrolmentDirectory::new(Path::new(own.data_dir.as_ref()?)).ok()?;
    (own.name == node && client.asks_only_this_host() && directory.has_metadata())
        .then_some(directory)
}

fn replace_member_disk(
    client: &Client,
    ReplaceArgs { common, peer, force }: &ReplaceArgs,
    certificate: Option<&Path>,
) -> Result<CtlOutput, Failure> {
    let before = client.status()?;
    let (node, dry_run, reason) = common.node_dry_run_and_reason();
    let replace = admin::ReplaceDisk { node, dry_run, force: *force, reason };
    let mut has_moved = false;
    if let Some(peer) = peer {
        let (node, dry_run, reason) = common.node_dry_run_and_reason();
        let change = Some(MemberChange { peer: Some(peer.clone()), ..MemberChange::default() });
        let set = admin::SetMember { node, dry_run, force: false, reason, change };
        let mut moved = request(client, Request::SetMember(set), false)?;
        if dry_run {
            moved.message +=
                ". Its disk can be checked only when the nodes connect to that address";
            return Ok(success_output(moved).changed(false));
        }
        has_moved = !moved.is_unchanged;
        errln!("{} has the address {peer}; waiting for its new disk", common.node);
    }
    let reply = request(client, Request::ReplaceDisk(replace), peer.is_some() || common.wait)?;
    // A readmitted copy keeps its disk and its certificate.
    let is_copy =
        before.node(&common.node).is_some_and(|row| row.answering && row.quarantined.is_some());
    let goal = WaitGoal::new(if is_copy { "is in sync" } else { "is in sync on its new disk" });
    let mut answer = wait_if_wanted(client, common, reply, goal, is_in_sync_in_role(&common.node))?;
    let is_replaced = answer.has_changed();
    if is_replaced && !is_copy {
        let outcome = revocation::revoke_old_disk_cert(client, &common.node, &before, certificate);
        add_revocation_outcome(&mut answer, outcome);
    }
    Ok(answer.changed(is_replaced || has_moved))
}

fn add_revocation_outcome(answer: &mut CtlOutput, outcome: Option<String>) {
    let Some(text) = outcome else { return };
    answer.text += &format!("\n{text}");
    answer.json["certificate"] = text.into();
}

fn change_member(client: &Client, args: &SetArgs) -> Result<CtlOutput, Failure> {
    let SetArgs { common, change: wanted, force } = args;
    let new = MemberChange {
        name: wanted.name.clone(),
        role: wanted.role.map(cli_value_name),
        priority: wanted.priority,
        may_be_master: wanted.may_be_master.map(|choice| choice == YesOrNo::Yes),
        peer: wanted.peer.clone(),
        durus: wanted.durus.as_ref().map(DurusAddress::to_string),
        http: wanted.http.clone(),
    };
    let (node, dry_run, reason) = common.node_dry_run_and_reason();
    let set = admin::SetMember { node, dry_run, force: *force, reason, change: Some(new) };
    let node = wanted.name.as_ref().unwrap_or(&common.node).clone();
    let common = &MemberChangeArgs { node, ..common.clone() };
    let reply = request(client, Request::SetMember(set), false)?;
    wait_if_wanted(client, common, reply, WaitGoal::new("is changed, and in sync"), |status| {
        status.node(&common.node).is_some_and(|row| {
            let has_role =
                wanted.role.is_none_or(|role| (role == Role::Learner) == row.is(NodeRole::Learner));
            let is_there = wanted.peer.as_ref().is_none_or(|peer| row.addresses.peer == *peer);
            has_role && is_there && row.has_its_role()
        })
    })
}

/// What `--wait` waits for.
struct WaitGoal<'a> {
    /// Follows the node's name in the answer.
    text: &'a str,
    /// The wait also ends when the node has noted its own removal in this directory.
    or_removal_noted_in: Option<&'a EnrolmentDirectory>,
}

impl WaitGoal<'_> {
    fn new(text: &str) -> WaitGoal<'_> {
        WaitGoal { text, or_removal_noted_in: None }
    }
}

/// Answers with the reply. With `--wait`, polls the status until `is_complete`.
fn wait_if_wanted(
    client: &Client,
    MemberChangeArgs { node, wait, dry_run, .. }: &MemberChangeArgs,
    reply: AdminReply,
    goal: WaitGoal<'_>,
    is_complete: impl Fn(&Status) -> bool,
) -> Result<CtlOutput, Failure> {
    let has_changed = !dry_run && !reply.is_unchanged;
    let answer = success_output(reply).changed(has_changed);
    if !wait {
        return Ok(answer);
    }
    errln!("{}", answer.text);
    let mut last_reply_time = Instant::now();
    let mut last_print_time = Instant::now();
    let mut last_line = String::new();
    let mut disk_checked = Instant::now();
    let complete = CtlOutput::from_message(format!("{node} {}", goal.text)).changed(has_changed);
    loop {
        if goal.or_removal_noted_in.is_some_and(|home| home.removal_notice().is_some()) {
            return Ok(complete);
        }
        if let Ok(status) = client.status() {
            if is_complete(&status) {
                return Ok(complete);
            }
            let row = status.node(node);
            let is_silent = row.is_some_and(|row| !row.answering && !row.is(NodeRole::Leaving));
            if is_silent && disk_checked.elapsed() >= SHOW_EVERY {
                fail_if_disk_not_admitted(client, node)?;
                disk_checked = Instant::now();
            }
            last_reply_time = Instant::now();
            let line = row.map(|row| progress_line(row, &status));
            if let Some(line) =
                line.filter(|line| *line != last_line && last_print_time.elapsed() >= SHOW_EVERY)
            {
                errln!("{line}");
                last_print_time = last_reply_time;
                last_line = line;
            }
        }
        if last_reply_time.elapsed() > client.timeout().max(Duration::from_secs(1)) {
            return Err(unknown_outcome("No node has answered for too long."));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if the node runs on another disk than the cluster knows, since it then never gets in sync by itself.
fn fail_if_disk_not_admitted(client: &Client, node: &str) -> Result<(), Failure> {
    let dry_run =
        admin::ReplaceDisk { node: node.into(), dry_run: true, force: true, reason: String::new() };
    if !client.change(Request::ReplaceDisk(dry_run)).is_ok_and(|reply| !reply.is_unchanged) {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "the change is made, but {node} runs on a disk that the cluster does not know. If its earlier data directory \
         is gone for good: packmaster ctl member replace {} --wait",
        quoted(node)
    )))
}

fn progress_line(row: &NodeStatus, status: &Status) -> String {
    let wait = status.problems.iter().find(|problem| {
        [JOIN_WAITING_CODE, REMOVAL_WAITING_CODE].contains(&problem.code.as_str())
            && problem.subject.as_ref() == Some(&row.name)
    });
    let waits = wait.map_or(String::new(), |problem| format!(". {}", problem.text));
    let NodeStatus { name, role, lag, .. } = row;
    let state = row.state_in_words();
    format!("{name} ({role}): {state}, {} transactions behind{waits}", lag.transactions)
}

fn list_members(client: &Client) -> Result<CtlOutput, Failure> {
    let status = crate::client::decode_status(&client.status_raw()?)?;
    if !status.knows_members() {
        errln!("warning: {} has no Raft log, so there may be more members", status.answered_by);
    }
    let json = status.nodes.iter().map(|node| {
        serde_json::json!({
            "name": node.name, "role": node.role, "addresses": node.addresses, "state": node.state,
            "id": node.id, "disk_id": node.disk_id, "priority": node.priority, "may_be_master": node.may_be_master
        })
    });
    Ok(CtlOutput { text: render::members(&status).to_string(), json: json.collect(), exit_code: 0 })
}
