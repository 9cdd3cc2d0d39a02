//! `ctl rescue`: creates a new cluster when a majority of the disks is lost for good.
//!
//! `show` compares what is left, and says what may be lost with each choice. `apply` must be given that figure. It only
//! writes the decision into the chosen directory; the node's next start carries it out (`datadir::rescue`).
//!
//! `search` finds the survivors, and the core's `datadir::survivors` decides.

mod search;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::rescue;
use packmaster_core::datadir::survivor::{Survivor, SurvivorRunState};
use packmaster_core::datadir::survivors::{MissingData, RescueConsent, SKIPPED_OIDS, Survivors};
use packmaster_core::next_step;
use packmaster_core::types::Seq;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::node::datadir::identity;
use search::{SearchResult, SilentNode};
use serde_json::json;

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::tools::borderless_table;

/// What to do instead of a rescue from a removed node.
const REMOVED_NODE_ADVICE: &str = "Use the directory of a remaining member, the archive or a backup. If this is the \
    last copy, create a new cluster from a copy of its current.durus: see guides/trouble.md#begin-again-from-a-copy";

#[derive(Debug, clap::Subcommand)]
pub(in crate::ctl) enum Verb {
    /// Show what each remaining node has, which node has the most data, and what may be lost
    #[command(after_help = "\
It changes nothing. Other members are asked too, if a given node knows their addresses. Whatever accepts a
connection counts as running. With TLS, this command needs a user's certificate (--tls), except on the host of a \
running node of `serve` or `join`.
Example: packmaster ctl rescue show /var/lib/packmaster 10.0.0.2:3972")]
    Show {
        /// Data directories of stopped nodes on this host, and peer addresses of running ones
        #[arg(required = true, value_name = "DIR|HOST:PORT")]
        places: Vec<String>,
    },
    /// Create a new cluster from a stopped node's data, and abandon the old cluster
    #[command(after_help = "\
`show` prints the command. The next start of the node creates the new cluster. The other members can join it with \
whatever disks
they have: packmaster ctl member replace NODE
Example: packmaster ctl rescue apply /var/lib/packmaster --accept-loss unknown")]
    Apply {
        /// The data directory to continue with
        dir: String,
        /// Other remaining nodes to compare it with
        #[arg(value_name = "DIR|HOST:PORT")]
        others: Vec<String>,
        /// The loss that you accept, as `show` prints it
        #[arg(long, value_name = "LOSS")]
        accept_loss: Option<String>,
    },
}

pub(in crate::ctl) fn run(client: &Client, verb: &Verb) -> Result<CtlOutput, Failure> {
    match verb {
        Verb::Show { places } => show_survivors(&SearchResult::find_survivors(client, places)?),
        Verb::Apply { dir, others, accept_loss } => {
            let places: Vec<String> = [dir].into_iter().chain(others).cloned().collect();
            let found = SearchResult::find_survivors(client, &places)?;
            write_rescue_decision(client, &found.surviving_nodes, accept_loss.as_deref())
        }
    }
}

fn show_survivors(found: &SearchResult) -> Result<CtlOutput, Failure> {
    let remains = &found.surviving_nodes;
    let mut text = survivors_table(remains);
    if !found.unreachable_members.is_empty() {
        text += &format!("\nno answer from {}", found.unreachable_members.join(", "));
    }
    for SilentNode { name, status_error: why, .. } in &found.running_without_status {
        text += &format!("\n{name} is running, but cannot be asked: {why}");
    }
    let mut loss = serde_json::Value::Null;
    let mut next = None;
    let best = remains.member_with_newest_data();
    let tip = best.and_then(|best| best.tip).unwrap_or_default();
    text += &describe_orphans_past_seq(remains, tip.seq);
    match best {
        _ if remains.running_node_with_master().is_some() => {
            text += "\nThe cluster has a master: no rescue is needed.";
        }
        _ if remains.can_continue_old_cluster() => {
            text += "\nThese nodes are a majority: the cluster continues when they are running. No rescue is needed.";
        }
        None if remains.newest_data_survivor().is_some() => {
            text += "\nOnly a node that was removed from the cluster has data. ";
            text += REMOVED_NODE_ADVICE;
        }
        None => {
            text += "\n\
                 No survivor has a usable data file. Stop a node, put a backup in place of current.durus in its data \
                 directory (cp --remove-destination), and repeat this command with that directory.";
        }
        Some(best) => {
            let lost = remains.loss_if_chosen(best, tip)?;
            let name = &best.name;
            text += &format!("\n{name} has the most data. If a new cluster is created from it, ");
            text += &lost.describe();
            if !found.unreachable_members.is_empty() {
                text += "\nMake sure that the missing nodes are gone, and not only stopped, starting or cut off.";
            }
            let command = rescue_apply_command(remains, best, &lost);
            let step = match best.run_state {
                SurvivorRunState::Stopped(_) => next_step::run(&command, "To accept that"),
                _ => next_step::run(&command, format!("Stop {} first. Then", best.name))
                    .on("its host"),
            };
            text += &format!("\n{step}");
            loss = lost.to_json();
            next = Some(command);
        }
    }
    let survivors: Vec<_> = remains.survivors.iter().map(survivor_json).collect();
    let json = json!({
        "survivors": survivors, "missing": found.unreachable_members,
        "best": best.map(|survivor| &survivor.name), "loss": loss, "next": next
    });
    Ok(CtlOutput { text, json, exit_code: 0 })
}

/// A line for each orphan file with transactions after `seq`.
fn describe_orphans_past_seq(remains: &Survivors, seq: Seq) -> String {
    let mut text = String::new();
    for Survivor { name, orphan_files, .. } in &remains.survivors {
        for (file, to) in orphan_files.iter().filter(|(_, to)| *to > seq) {
            text +=
                &format!("\n{name} has transactions up to seq {to} in {file}, which were cut off");
        }
    }
    text
}

fn rescue_apply_command(remains: &Survivors, chosen: &Survivor, loss: &MissingData) -> String {
    let dir = match &chosen.run_state {
        SurvivorRunState::Stopped(_) => chosen.location.clone(),
        SurvivorRunState::Running { data_dir, .. } => {
            data_dir.clone().unwrap_or_else(|| "/var/lib/packmaster".to_owned())
        }
    };
    // Running nodes are found automatically, so the command need not list them.
    let stopped = remains.survivors.iter().filter(|survivor| survivor.files_if_stopped().is_some());
    let others =
        stopped.map(|survivor| &survivor.location).filter(|place| **place != chosen.location);
    let places: Vec<String> = [&dir].into_iter().chain(others).map(|place| quoted(place)).collect();
    let figure = loss.accept_loss_text();
    format!("packmaster ctl rescue apply {} --accept-loss {figure}", places.join(" "))
}

fn survivors_table(remains: &Survivors) -> String {
    let mut table = borderless_table(["NODE", "GENERATION", "EPOCH", "SEQ", "TIME", "STATE"]);
    for survivor in &remains.survivors {
        let tip = survivor.tip.unwrap_or_default();
        let state = match (&survivor.run_state, survivor.problems.is_empty()) {
            _ if survivor.is_removed() => "removed from the cluster".to_owned(),
            (_, false) => survivor.problems.join("; "),
            _ if survivor.is_witness() && survivor.tip.is_none() => {
                "witness, without data".to_owned()
            }
            (SurvivorRunState::Stopped(_), true) => "stopped, verified".to_owned(),
            (SurvivorRunState::Running { .. }, true) => "running".to_owned(),
        };
        table.add_row([
            survivor.name.clone(),
            survivor.generation.to_string(),
            tip.epoch.to_string(),
            tip.seq.to_string(),
            survivor.tip_time.clone().unwrap_or_default(),
            state,
        ]);
    }
    table.trim_fmt()
}

fn survivor_json(survivor: &Survivor) -> serde_json::Value {
    let orphan = |(name, to): &(String, Seq)| json!({"name": name, "to_seq": to.0});
    let orphans: Vec<_> = survivor.orphan_files.iter().map(orphan).collect();
    json!({
        "name": survivor.name, "place": survivor.location, "running": survivor.files_if_stopped().is_none(),
        "generation": survivor.generation.0, "epoch": survivor.tip.map(|tip| tip.epoch.0),
        "seq": survivor.tip.map(|tip| tip.seq.0), "time": survivor.tip_time,
        "verified_bytes": survivor.tip.map(|tip| tip.offset), "troubles": survivor.problems, "orphans": orphans
    })
}

fn write_rescue_decision(
    client: &Client,
    remains: &Survivors,
    accepted: Option<&str>,
) -> Result<CtlOutput, Failure> {
    let chosen = &remains.survivors[0];
    let place = &chosen.location;
    let Some(files) = chosen.files_if_stopped() else {
        return Err(refused(format!(
            "{place} is a running node: stop it, and give its data directory, on its own host"
        )));
    };
    if files.has_pending_rescue {
        let why =
            format!("{place} was chosen before: start its node, which creates the new cluster");
        return Err(refused(why));
    }
    remains.check_old_cluster_is_down()?;
    if chosen.is_removed() {
        return Err(refused(format!(
            "the node in {place} was removed from its cluster, so it lacks all later commits. {REMOVED_NODE_ADVICE}"
        )));
    }
    let Some(shelf) = &files.shelf else {
        let problems = chosen.problems.join("; ");
        return Err(refused(format!("{place} has no usable data file: {problems}")));
    };
    let loss = remains.loss_if_chosen(chosen, shelf.tip())?;
    let accepted_loss = loss.accept_loss_text();
    if accepted != Some(&accepted_loss) {
        return Err(Failure::Refused(format!(
            "if a new cluster is created from {}, {}\nTo accept that, run: {}",
            chosen.name,
            loss.describe(),
            rescue_apply_command(remains, chosen, &loss)
        )));
    }
    let new_cluster_id = identity::new_uuid().map_err(refused)?;
    let consent =
        RescueConsent { new_cluster_id, accepted_loss, asked_by: client.asked_by().to_owned() };
    let decision = remains.build_rescue_decision(chosen, consent, SKIPPED_OIDS)?;
    rescue::write_decision(&PosixDisk::new(&chosen.location), &decision).map_err(refused)?;
    // Without a Raft log, the new cluster may not know the old members, and cannot tell them that it has replaced
    // theirs.
    let disks = match files.last_cluster_state {
        Some(_) => "with whatever disks they have",
        None => "with EMPTY data directories, since their old ones could continue the old cluster",
    };
    let text = format!(
        "Start {}: it creates the new cluster. Then start the other nodes, {disks}. `packmaster status` shows the \
         command that admits each of them.",
        chosen.name
    );
    Ok(CtlOutput::from_message(text).changed(true))
}
