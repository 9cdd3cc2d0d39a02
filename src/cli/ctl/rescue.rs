//! `ctl rescue`: creates a new cluster when a majority of the disks is lost for good.
//!
//! `show` compares what is left, and says what may be lost with each choice. `apply` must be given that figure. It only
//! writes the decision into the chosen directory; the node's next start carries it out (`datadir::rescue`).
//!
//! `search` finds the survivors, and the core's `datadir::survivors` decides.

mod search;

use packmaster_core::admin::shell::quoted;
use packmaster_core::datadir::rescue;
use packmaster_core::datadir::survivor::{StoppedNodeFiles, Survivor, SurvivorRunState};
use packmaster_core::datadir::survivors::{MissingData, OIDS_AHEAD, RescueConsent, Survivors};
use packmaster_core::types::Seq;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::node::datadir::identity;
use search::{SearchResult, SilentNode};
use serde_json::json;

use super::CtlOutput;
use crate::client::{Client, Failure, refused};

/// What to do instead of a rescue from a removed node.
const INSTEAD_OF_REMOVED: &str = "Use the directory of a remaining member, the archive or a backup. If this is the \
    last copy, create a new cluster from a copy of its current.durus: see guides/trouble.md#begin-again-from-a-copy";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Verb {
    /// Show what each remaining node has, which node has the most data, and what may be lost
    #[command(after_help = "\
It changes nothing. Other members are asked too, if a given node knows their addresses. Whatever accepts a
connection counts as running: with TLS, this command needs an administrator's certificate (--tls), also on a node's \
host.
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

pub(super) fn run(client: &Client, verb: &Verb) -> Result<CtlOutput, Failure> {
    match verb {
        Verb::Show { places } => show(&SearchResult::read(client, places)?),
        Verb::Apply { dir, others, accept_loss } => {
            let places: Vec<String> = [dir].into_iter().chain(others).cloned().collect();
            apply(client, &SearchResult::read(client, &places)?.remains, accept_loss.as_deref())
        }
    }
}

fn show(found: &SearchResult) -> Result<CtlOutput, Failure> {
    let remains = &found.remains;
    let mut text = table(remains);
    if !found.missing.is_empty() {
        text += &format!("\nno answer from {}", found.missing.join(", "));
    }
    for SilentNode { name, why, .. } in &found.unread {
        text += &format!("\n{name} is running, but cannot be asked: {why}");
    }
    let mut loss = serde_json::Value::Null;
    let mut next = None;
    let best = remains.best_member();
    let tip = best.and_then(|best| best.tip).unwrap_or_default();
    text += &orphans_after(remains, tip.seq);
    match best {
        _ if remains.works().is_some() => {
            text += "\nThe cluster has a master: no rescue is needed.";
        }
        _ if remains.is_majority() => {
            text += "\nThese nodes are a majority: the cluster continues when they are running. No rescue is needed.";
        }
        None if remains.best().is_some() => {
            text += "\nOnly a node that was removed from the cluster has data. ";
            text += INSTEAD_OF_REMOVED;
        }
        None => {
            text += "\n\
                 No survivor has a usable data file. Stop a node, put a backup in place of current.durus in its data \
                 directory (cp --remove-destination), and repeat this command with that directory.";
        }
        Some(best) => {
            let lost = remains.loss(best, tip)?;
            let name = &best.name;
            text += &format!("\n{name} has the most data. If a new cluster is created from it, ");
            text += &lost.text();
            if !found.missing.is_empty() {
                text += "\nMake sure that the missing nodes are gone: a node of version 0.2.0 also refuses connections \
                    while it verifies its file at the start.";
            }
            let command = command(remains, best, &lost);
            if let SurvivorRunState::Running { .. } = best.is {
                text += &format!("\nStop {} first, and run this command on its host.", best.name);
            }
            text += &format!("\nnext: {command}");
            loss = lost.json();
            next = Some(command);
        }
    }
    let survivors: Vec<_> = remains.survivors.iter().map(row).collect();
    let json = json!({
        "survivors": survivors, "missing": found.missing, "best": best.map(|survivor| &survivor.name), "loss": loss,
        "next": next
    });
    Ok(CtlOutput { text, json, code: 0 })
}

/// A line for each orphan file with transactions after `seq`.
fn orphans_after(remains: &Survivors, seq: Seq) -> String {
    let mut text = String::new();
    for survivor in &remains.survivors {
        for (name, to) in survivor.orphans.iter().filter(|(_, to)| *to > seq) {
            text += &format!(
                "\n{} has transactions up to seq {to} in {name}, which were cut off",
                survivor.name
            );
        }
    }
    text
}

fn command(remains: &Survivors, chosen: &Survivor, loss: &MissingData) -> String {
    let dir = match &chosen.is {
        SurvivorRunState::Stopped(_) => chosen.place.clone(),
        SurvivorRunState::Running { data_dir, .. } => {
            data_dir.clone().unwrap_or_else(|| "/var/lib/packmaster".to_owned())
        }
    };
    // Running nodes are found automatically, so the command need not list them.
    let stopped = remains.survivors.iter().filter(|survivor| survivor.directory().is_some());
    let others = stopped.map(|survivor| &survivor.place).filter(|place| **place != chosen.place);
    let places: Vec<String> = [&dir].into_iter().chain(others).map(|place| quoted(place)).collect();
    format!("packmaster ctl rescue apply {} --accept-loss {}", places.join(" "), loss.figure())
}

fn table(remains: &Survivors) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table.set_header(["NODE", "GENERATION", "EPOCH", "SEQ", "TIME", "STATE"]);
    for survivor in &remains.survivors {
        let tip = survivor.tip.unwrap_or_default();
        let state = match (&survivor.is, survivor.troubles.is_empty()) {
            _ if survivor.is_removed() => "removed from the cluster".to_owned(),
            (_, false) => survivor.troubles.join("; "),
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
            survivor.time.clone().unwrap_or_default(),
            state,
        ]);
    }
    table.trim_fmt()
}

fn row(survivor: &Survivor) -> serde_json::Value {
    let orphan = |(name, to): &(String, Seq)| json!({"name": name, "to_seq": to.0});
    let orphans: Vec<_> = survivor.orphans.iter().map(orphan).collect();
    json!({
        "name": survivor.name, "place": survivor.place, "running": survivor.directory().is_none(),
        "generation": survivor.generation.0,
        "epoch": survivor.tip.map(|tip| tip.epoch.0), "seq": survivor.tip.map(|tip| tip.seq.0), "time": survivor.time,
        "verified_bytes": survivor.tip.map(|tip| tip.offset), "troubles": survivor.troubles, "orphans": orphans
    })
}

fn apply(
    client: &Client,
    remains: &Survivors,
    accepted: Option<&str>,
) -> Result<CtlOutput, Failure> {
    let chosen = &remains.survivors[0];
    let Some(StoppedNodeFiles { shelf, state, is_decided, .. }) = chosen.directory() else {
        return Err(Failure::Refused(format!(
            "{} is a running node: stop it, and give its data directory, on its own host",
            chosen.place
        )));
    };
    if *is_decided {
        return Err(Failure::Refused(format!(
            "{} was chosen before: start its node, which creates the new cluster",
            chosen.place
        )));
    }
    remains.check_given_up()?;
    if chosen.is_removed() {
        return Err(Failure::Refused(format!(
            "the node in {} was removed from its cluster, so it lacks all later commits. {INSTEAD_OF_REMOVED}",
            chosen.place
        )));
    }
    let Some(shelf) = shelf else {
        return Err(Failure::Refused(format!(
            "{} has no usable data file: {}",
            chosen.place,
            chosen.troubles.join("; ")
        )));
    };
    let loss = remains.loss(chosen, shelf.tip())?;
    let figure = loss.figure();
    if accepted != Some(&figure) {
        return Err(Failure::Refused(format!(
            "if a new cluster is created from {}, {}\nTo accept that, run: {}",
            chosen.name,
            loss.text(),
            command(remains, chosen, &loss)
        )));
    }
    let id = identity::new_uuid().map_err(refused)?;
    let consent = RescueConsent { id, figure, asked_by: client.asked_by().to_owned() };
    let decision = remains.decision(chosen, consent, OIDS_AHEAD)?;
    rescue::decide(&PosixDisk::new(&chosen.place), &decision).map_err(refused)?;
    // Without a Raft log, the new cluster may not know the old members, and cannot tell them that it has replaced
    // theirs.
    let disks = match state {
        Some(_) => "with whatever disks they have",
        None => "with EMPTY data directories, since their old ones could continue the old cluster",
    };
    let text = format!(
        "Start {}: it creates the new cluster. Then start the other nodes, {disks}. `packmaster ctl status` shows the \
         command that admits each of them.",
        chosen.name
    );
    Ok(CtlOutput::from_message(text))
}
