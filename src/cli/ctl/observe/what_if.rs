//! `ctl what-if`: what a failure or a pack would do, by a simulation with the real core.
//!
//! The simulated cluster gets the members, time limits and settings of the live one, and is brought to the same master,
//! Raft leader, pauses and absent nodes. Its database is tiny, so nothing is predicted that depends on the size of the
//! file. The time that a node needs to catch up is only named.

mod client;
mod world;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use packmaster_core::admin::listings::config::{ConfigListing, Setting};
use packmaster_core::admin::listings::history::{Decision, History};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::milliseconds;
use packmaster_core::admin::status::catch_up::CatchUpStatus;
use packmaster_core::control::DecisionKind;
use packmaster_core::replication::quorum::Durability;
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use serde::Serialize;
use world::{SimulatedCluster, SimulatedDelays};

use super::history::time_of;
use super::record::require_member;
use super::status::fetch_status;
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;

const SECOND_US: u64 = 1_000_000;
const FORECAST_DURATION_US: u64 = 10 * SECOND_US;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Runs the code of the nodes in this process for ten simulated seconds, with one committing client at each node.
Examples: packmaster ctl what-if kill n2
          packmaster ctl what-if cut n1 n3 --round-trip 20ms")]
pub struct Args {
    #[command(subcommand)]
    event: WhatIfScenario,
    /// Assumed time for a write to become durable
    #[arg(long, global = true, default_value = "1ms", value_parser = packmaster_core::parse::duration)]
    sync: Duration,
    /// Assumed time for a message to another node and back
    #[arg(long, global = true, default_value = "400us", value_parser = packmaster_core::parse::duration)]
    round_trip: Duration,
}

#[derive(Debug, clap::Subcommand)]
enum WhatIfScenario {
    /// The processes of these nodes are killed
    #[command(after_help = "Example: packmaster ctl what-if kill n1")]
    Kill {
        #[arg(value_name = "NODE", required = true)]
        names: Vec<String>,
    },
    /// The network between two nodes fails. With more than two, the first node is cut off from each of the others
    #[command(after_help = "Example: packmaster ctl what-if cut n1 n3")]
    Cut {
        /// At least two nodes. For a host that loses its network, name its node first, and then all other nodes
        #[arg(value_name = "NODE", required = true, num_args = 2..)]
        names: Vec<String>,
    },
    /// A pack is started
    #[command(after_help = "Example: packmaster ctl what-if pack")]
    Pack,
}

/// The result of the simulation. The JSON output has these fields.
#[derive(Serialize)]
struct Forecast {
    #[serde(rename = "simulation")]
    is_simulation: bool,
    #[serde(rename = "master")]
    final_master: Option<String>,
    summary: String,
    #[serde(rename = "survives_failures")]
    tolerable_failures: u32,
    decisions: Vec<String>,
    #[serde(rename = "clients")]
    client_observations: Vec<client::ClientObservations>,
    further_waits: Vec<String>,
    #[serde(rename = "at_risk")]
    risk_messages: Vec<String>,
    assumed: Vec<String>,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let (live, _) = fetch_status(client)?;
    let catch_up = &live.catch_up;
    let names = match &args.event {
        WhatIfScenario::Kill { names } | WhatIfScenario::Cut { names } => &names[..],
        WhatIfScenario::Pack => &[],
    };
    names.iter().try_for_each(|name| require_member(&live, name).map(|_| ()))?;
    let settings = client.read(Verb::ConfigShow(admin::ConfigShow {}))?;
    let timing = client.read(Verb::NodeConfig(admin::NodeConfig {}))?;
    let us = |time: Duration| time.as_micros().clamp(1, FORECAST_DURATION_US.into()) as u64;
    let delays =
        SimulatedDelays { disk_sync_us: us(args.sync), one_way_us: us(args.round_trip / 2) };
    let mut world = SimulatedCluster::new(&live, &timing, delays);
    let absent = mirror_live_cluster(&mut world, &live, &settings).map_err(|why| {
        refused(format!("the present state cannot be simulated: {why:#}. See `packmaster status`"))
    })?;
    let mut forecast = simulate_scenario(&mut world, &live, &args.event).map_err(refused)?;
    let Args { sync, round_trip, .. } = args;
    forecast.assumed.push(format!("a sync takes {sync:?}, and a round trip {round_trip:?}"));
    forecast.assumed.push("a tiny database, and no time for computing".into());
    forecast.assumed.extend(absent);
    forecast.further_waits = catch_up.iter().filter_map(further_wait).collect();
    let json = serde_json::to_value(&forecast).expect("a forecast is always representable");
    Ok(CtlOutput { text: render_forecast(&forecast, &live), json, exit_code: 0 })
}

/// What the simulation leaves out about a node that is not current.
fn further_wait(row: &CatchUpStatus) -> Option<String> {
    let time =
        row.seconds.map_or("for an unknown time".into(), |seconds| format!("about {seconds:.0} s"));
    let text =
        format!("BUT {0} has to catch up: commits that need {0} wait {time} longer", row.name);
    row.slow_part.map(|_| text)
}

/// Brings the simulated cluster to the state of the live one. Returns what it assumes for that.
fn mirror_live_cluster(
    world: &mut SimulatedCluster,
    live: &Status,
    settings: &ConfigListing,
) -> anyhow::Result<Vec<String>> {
    let leaders = live.master.clone().zip(live.raft_leader.as_ref());
    let (master, leader) = leaders.context("the cluster has no master or no Raft leader")?;
    let at = world.node_index(&master);
    world.run_until_healthy(world.node_index(leader))?;
    if world.node_status(at)?.master != live.master {
        world.request(at, Verb::Promote(admin::Promote { node: master, ..Default::default() }))?;
        world.run_for_us(SECOND_US);
    }
    // Automatic packs and scrubs depend on the real file.
    let is_copied = |name: &str| !name.starts_with("pack.") && !name.starts_with("scrub.");
    for Setting { name, value, is_default, .. } in settings.settings.iter().cloned() {
        if !is_default && is_copied(&name) {
            let value = packmaster_core::control::setting_with_unit(&name, &value);
            world.request(at, Verb::ConfigSet(admin::ConfigSet { name, value }))?;
        }
    }
    world.start_clients(at)?;
    for node in live.maintenance.drained.iter().cloned() {
        world.request(at, Verb::Drain(admin::Drain { node, ..Default::default() }))?;
    }
    let mut assumed = Vec::new();
    // A node that is out of sync only because of a broken link keeps running, and that link is cut below.
    let is_cut = |name: &String| {
        live.broken_links.iter().any(|ends| {
            ends.contains(name) && live.master.as_ref().is_some_and(|master| ends.contains(master))
        })
    };
    for node in &live.nodes {
        if !node.answering || (!node.in_step && !is_cut(&node.name)) {
            world.kill_node(world.node_index(&node.name));
            assumed.push(format!("{} stays away ({})", node.name, node.state_in_words()));
        }
    }
    for [one, other] in &live.broken_links {
        world.cut_link(world.node_index(one), world.node_index(other));
    }
    world.run_for_us(2 * SECOND_US);
    let planned = &live.maintenance;
    let paused = planned.paused.iter().map(|pause| (pause.node.clone(), &pause.until));
    for (node, until) in paused.chain(live.paused.then(|| (String::new(), &planned.pause_until))) {
        let for_ms = until.as_ref().map_or(0, |end| end.seconds_left.saturating_mul(1000).max(1));
        world.request(at, Verb::SetPause(admin::SetPause { paused: true, node, for_ms }))?;
    }
    if let Some(promote) = &planned.promote {
        assumed.push(format!("the scheduled promote of {} is not due yet", promote.node));
    }
    let simulated = world.node_status(at)?;
    ensure!(
        simulated.master == live.master,
        "a simulated cluster in that state changes its master by itself"
    );
    Ok(assumed)
}

fn simulate_scenario(
    world: &mut SimulatedCluster,
    live: &Status,
    event: &WhatIfScenario,
) -> anyhow::Result<Forecast> {
    let (at, before) = world.newest_status()?;
    let began_us = world.reset_client_wait_times();
    let mut at_risk = Vec::new();
    match event {
        WhatIfScenario::Kill { names } => {
            names.iter().for_each(|name| world.kill_node(world.node_index(name)))
        }
        WhatIfScenario::Cut { names } => names[1..]
            .iter()
            .for_each(|other| world.cut_link(world.node_index(&names[0]), world.node_index(other))),
        WhatIfScenario::Pack => {
            ensure!(
                live.pack.is_none(),
                "a pack is in progress already: packmaster ctl pack --wait"
            );
            let short =
                live.nodes.iter().filter(|node| node.disk.free_bytes < node.disk.pack_needs_bytes);
            for node in short {
                at_risk.push(format!("{} has too little free space for a real pack", node.name));
            }
            let reply =
                world.request(at, Verb::Pack(admin::Pack { verb: admin::PackVerb::Start.into() }));
            at_risk.extend(reply.err().map(|why| format!("the pack is refused: {why}")));
        }
    }
    world.run_for_us(FORECAST_DURATION_US);
    let (at, after) = world.newest_status()?;
    let history: History =
        serde_json::from_slice(&world.request(at, Verb::History(admin::History::default()))?.json)?;
    let new = history.decisions.iter().filter(|decision| decision.number > before.decisions);
    let final_master = after.master.clone().filter(|name| world.is_running(world.node_index(name)));
    let lost = final_master.as_ref().map(|name| world.count_lost_commits(world.node_index(name)));
    let durability = &live.durability;
    at_risk.push(match lost.transpose()? {
        None => "without a master, no commit is discarded".into(),
        Some(0) if !live.has_durability(Durability::Local) => {
            "no acknowledged commit is lost".into()
        }
        Some(lost) => format!(
            "{lost} acknowledged commits of the simulated clients are lost; durability is {durability}"
        ),
    });
    let client_observations = world.client_observations();
    if client_observations.iter().all(|client| client.still_waiting || client.disconnected) {
        let risk = "no commit is accepted until nodes return or an administrator acts";
        at_risk.insert(0, risk.into());
    }
    Ok(Forecast {
        is_simulation: true,
        final_master,
        summary: after.summary,
        tolerable_failures: after.survives_failures,
        decisions: new.map(|decision| decision_line(decision, began_us)).collect(),
        client_observations,
        further_waits: Vec::new(),
        risk_messages: at_risk,
        assumed: Vec::new(),
    })
}

fn decision_line(decision: &Decision, began_us: u64) -> String {
    let time = time_of(decision).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let after_ms = (time.unwrap_or_default().as_millis() as u64).saturating_sub(began_us / 1000);
    // The reasons of other decisions name positions of the simulated file.
    let detail = match decision.kind() {
        DecisionKind::Fence => decision.why.as_str(),
        _ => decision.node.as_deref().unwrap_or_default(),
    };
    let line = format!("at {after_ms} ms, {}: {detail}", decision.what);
    line.trim_end_matches([':', ' ']).to_owned()
}

fn render_forecast(forecast: &Forecast, live: &Status) -> String {
    let master = match &forecast.final_master {
        None => "none".into(),
        Some(name) if forecast.final_master == live.master => format!("{name} stays"),
        Some(name) => format!("{name} is elected"),
    };
    let clients = forecast.client_observations.iter().map(|client| {
        let node = &client.node;
        if client.disconnected {
            format!("at {node}: disconnected")
        } else if client.still_waiting {
            format!("at {node}: still waiting at the end")
        } else {
            format!("at {node}: the slowest commit takes {}", milliseconds(client.longest_wait_ms))
        }
    });
    let sentences = forecast.summary.split_inclusive(". ");
    let rows = [
        ("master", vec![master]),
        ("clients", clients.chain(forecast.further_waits.clone()).collect()),
        ("at risk", forecast.risk_messages.clone()),
        ("decisions", forecast.decisions.clone()),
        ("status", sentences.map(|sentence| sentence.trim_end().to_owned()).collect()),
        ("assumed", forecast.assumed.clone()),
    ];
    let mut text =
        "SIMULATION of the next 10 seconds. Nothing was done to the cluster.\n".to_owned();
    for (title, lines) in rows {
        for (nth, line) in lines.iter().enumerate() {
            text += &format!("\n{:<10} {line}", if nth == 0 { title } else { "" });
        }
    }
    text
}
