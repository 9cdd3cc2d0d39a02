//! `ctl drain`: takes a node out of service before maintenance, and waits until it has neither the mastership nor
//! clients.

use std::time::Instant;

use packmaster_core::admin::model::Status;
use packmaster_proto::admin::Drain;
use packmaster_proto::admin::admin_request::Verb;

use super::interruption;
use crate::client::{Client, Failure};
use crate::ctl::{CtlOutput, POLL_INTERVAL, success_output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A drained node still replicates and votes. It becomes master only if no other node can. The drain lasts through \
restarts.
Its clients are disconnected between two commands, and have to connect to another node.
Examples: packmaster ctl drain n1 --reason 'kernel update'
          packmaster ctl drain n1 --undo")]
pub struct Args {
    /// Name of the member
    #[arg(value_name = "NODE")]
    member: String,
    /// Let the node serve clients and be elected again
    #[arg(long)]
    undo: bool,
    /// A reason to record in the history
    #[arg(long, default_value = "", value_name = "TEXT")]
    reason: String,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let name = &args.member;
    let drain = Drain { node: name.clone(), undo: args.undo, reason: args.reason.clone() };
    let before = client.status().ok().filter(|status| status.master.as_ref() == Some(name));
    let reply = client.change(Verb::Drain(drain))?;
    if args.undo {
        return Ok(success_output(reply));
    }
    let started = Instant::now();
    let mut answer = None;
    let mut patience = client.timeout();
    while started.elapsed() < patience {
        if let Ok(status) = client.status() {
            patience = client.with_slow_disk_timeout(&status).timeout();
            answer = output_if_drained(&status, name);
            // After the election, the slaves need a moment to follow the new master.
            if answer.is_some() && status.nodes.iter().all(|node| node.in_step || !node.answering) {
                break;
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    if let Some(before) = &before {
        answer = answer.map(|answer| interruption::add_outcome(answer, client, before));
    }
    answer.map(|answer| answer.changed(!reply.is_unchanged)).ok_or_else(|| {
        Failure::Unknown(format!(
            "{name} is marked as drained, but has not handed over yet, or still has clients. The drain continues: see \
             `packmaster status --watch`."
        ))
    })
}

/// The command's answer once the node is drained. `None` while it has clients, or no other node is master.
fn output_if_drained(status: &Status, name: &String) -> Option<CtlOutput> {
    let master = status.master.as_ref().filter(|master| *master != name)?;
    let is_marked = status.maintenance.drained.contains(name);
    let node = status.node(name).filter(|node| is_marked && node.clients == 0)?;
    let can_stop = status.survives_failures > 0 || !node.raft_voter;
    let stopping = match can_stop {
        _ if !node.answering => "It is not answering at present.",
        true => "Commits continue if you stop it.",
        false => "Commits may WAIT if you stop it now: see `packmaster status` first.",
    };
    let text = format!(
        "{name} is drained: it has no clients, and {master} is master.\n{stopping}\nAfterwards: packmaster ctl drain \
         {name} --undo"
    );
    let json = serde_json::json!({"outcome": "done", "message": text, "master": master, "can_stop": can_stop});
    Some(CtlOutput { text, json, exit_code: 0 })
}
