//! The steps of a drill, with the commands of the guides in `deploy/`. Each returns what has happened, for the report.
//!
//! A step begins with a healthy cluster whose data has just been checked. The caller checks it again afterwards.

mod ways_back;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::bytes;
use packmaster_core::admin::render::shell::quoted;

use self::AllowedClientImpact::{Commits, Connections, OnlyCommits, Pause};
use super::archive::{self, ArchiveLocations};
use super::clients::{CLIENT_COUNT, Clients};
use super::site::{BootstrapMode, CLUSTER_NAME, DrillDeployment};

/// One step of a drill, and the most that it may cost the clients.
pub struct Step {
    pub name: &'static str,
    pub run: fn(&mut Drill) -> Result<String>,
    pub allowed_impact: AllowedClientImpact,
}

/// The most that a step may cost the clients.
#[derive(Clone, Copy, PartialEq)]
pub enum AllowedClientImpact {
    Pause,
    Connections,
    /// The newest commits. The step tells the `Clients` from which time on they may be lost.
    Commits,
    /// The newest commits, but no connection. The step tells the `Clients` which state it has restored.
    OnlyCommits,
}

pub const STEPS: [Step; 16] = [
    Step { name: "deploy", run: deploy_three_nodes, allowed_impact: Pause },
    Step { name: "load", run: run_baseline_load, allowed_impact: Pause },
    Step { name: "rolling restart", run: rolling_restart, allowed_impact: Connections },
    Step { name: "replace a node", run: replace_node, allowed_impact: Connections },
    Step { name: "rotate certificates", run: rotate_certificates, allowed_impact: Pause },
    Step { name: "pack", run: pack_under_load, allowed_impact: Pause },
    Step { name: "promote", run: promote_another_node, allowed_impact: Pause },
    Step { name: "lose a disk", run: lose_master_disk, allowed_impact: Connections },
    Step { name: "grow to five", run: grow_to_five_nodes, allowed_impact: Pause },
    Step { name: "shrink to three", run: shrink_to_three_nodes, allowed_impact: Connections },
    Step { name: "upgrade", run: rolling_upgrade, allowed_impact: Connections },
    Step { name: "rescue", run: rescue_from_last_disk, allowed_impact: Commits },
    Step { name: "restore a backup", run: restore_from_backup, allowed_impact: Commits },
    Step { name: "undo", run: ways_back::delete_and_undo, allowed_impact: Pause },
    Step { name: "go back", run: ways_back::restore_running_cluster, allowed_impact: OnlyCommits },
    Step {
        name: "lose all hosts",
        run: ways_back::lose_hosts_and_restore,
        allowed_impact: Commits,
    },
];

/// What differs between the short drill and the long one.
#[derive(Clone, Copy)]
pub struct DrillScale {
    pub database_megabytes: u32,
    /// How long the clients work in the step `load`.
    pub load_step_duration: Duration,
    /// How long they work after each step, and in the middle of those that leave the cluster weakened.
    pub work_time_between_steps: Duration,
}

pub const SHORT_DRILL_SCALE: DrillScale = DrillScale {
    database_megabytes: 4,
    load_step_duration: Duration::from_secs(2),
    work_time_between_steps: Duration::from_millis(200),
};
pub const LONG_DRILL_SCALE: DrillScale = DrillScale {
    database_megabytes: 200,
    load_step_duration: Duration::from_secs(60),
    work_time_between_steps: Duration::from_secs(10),
};

/// The state of a drill. The clients are declared first, so that they are dropped before the nodes.
pub struct Drill {
    pub clients: Clients,
    pub site: DrillDeployment,
    pub archive_locations: ArchiveLocations,
    pub scale: DrillScale,
    pub own_binary_path: PathBuf,
    /// The binary to start with, if it differs from this program.
    pub pre_upgrade_binary_path: Option<PathBuf>,
}

impl Drill {
    fn run_line(&mut self, line: impl AsRef<str>) -> Result<String> {
        self.site.runner.run_and_record_line(line.as_ref())
    }

    pub fn let_clients_commit_for(&mut self, time: Duration) -> Result<()> {
        self.clients.let_commit_for(&self.site.runner, time)
    }

    pub fn spread_clients_over_nodes(&mut self) -> Result<()> {
        self.clients.spread(&self.site.runner, &self.site.workload_addresses())
    }

    pub fn verify_data_on_all_nodes(&mut self) -> Result<()> {
        self.clients.check(&self.site.runner, &self.site.addresses())
    }

    fn symlink_binary(&mut self, program: PathBuf) -> Result<()> {
        let program = quoted(&program.to_string_lossy());
        self.run_line(format!("mkdir -p bin && ln -sf {program} bin/packmaster")).map(drop)
    }

    /// Gives a new host its certificate and configuration, and starts its node.
    fn set_up_and_start_node(&mut self, host: usize, start: BootstrapMode<'_>) -> Result<()> {
        let name = self.site.node_name(host);
        let dir = self.site.host_dir(host);
        let line = format!("packmaster cert node {name} && cp -rp certs/node-{name} {dir}/tls");
        self.run_line(line)?;
        self.site.write_node_config(host, start)?;
        self.run_line(format!("packmaster config check {dir}/packmaster.toml"))?;
        self.site.start_node(host)
    }

    /// Waits until the node on `adviser` suggests this `ctl member` verb for the node on `host`, and runs that command.
    fn admit_member_as_advised(&mut self, verb: &str, host: usize, adviser: usize) -> Result<()> {
        let command = format!("packmaster ctl member {verb} {}", self.site.node_name(host));
        let suggests = |status: &Status| {
            status.next.iter().any(|line| line.starts_with(&command)).then_some(())
        };
        let what = format!("the status to suggest `{command}`");
        self.site.wait_for(&what, (adviser, ""), suggests)?;
        self.run_line(format!("{command} --wait")).map(drop)
    }

    /// Restarts the nodes one by one, the master last. After each, waits for a healthy cluster and runs `check`.
    fn restart_nodes_in_turn(&mut self, check: Option<&str>) -> Result<()> {
        let master = self.site.wait_for_master_host()?;
        for host in self.site.host_indexes().filter(|host| *host != master).chain([master]) {
            self.site.terminate_nodes("TERM", &[host])?;
            self.site.start_node(host)?;
            self.site.wait_until_healthy()?;
            check.map(|line| self.run_line(line)).transpose()?;
            self.let_clients_commit_for(self.scale.work_time_between_steps)?;
        }
        Ok(())
    }

    /// Copies files into the directory `tls` of each host, and makes the nodes read them. NODE stands for the node's
    /// name.
    fn distribute_tls_files(&mut self, files: &str) -> Result<()> {
        for host in self.site.host_indexes() {
            let files = files.replace("NODE", &self.site.node_name(host));
            self.run_line(format!("cp {files} {}/tls/", self.site.host_dir(host)))?;
        }
        self.site.send_signal_to_nodes("HUP", &Vec::from_iter(self.site.host_indexes()))
    }

    /// Waits until each node uses a certificate that was issued for this many days.
    fn wait_for_certificates(&mut self, days: i64, options: &str) -> Result<()> {
        let is_new = |status: &Status| {
            let left = status.own_node()?.certificate.as_ref()?.days_left;
            (days - 1..=days).contains(&left).then_some(())
        };
        let what = "the node to use its new certificate";
        let mut hosts = self.site.host_indexes();
        hosts.try_for_each(|host| self.site.wait_for(what, (host, options), is_new))
    }
}

fn deploy_three_nodes(drill: &mut Drill) -> Result<String> {
    let first_program = drill.pre_upgrade_binary_path.as_ref().unwrap_or(&drill.own_binary_path);
    drill.symlink_binary(first_program.clone())?;
    drill.run_line(format!("packmaster cert init {CLUSTER_NAME}"))?;
    drill.run_line("packmaster cert admin ann --role admin")?;
    drill.site.runner.set_environment_variable("PACKMASTER_TLS", "certs/admin-ann");
    for id in 1..=3 {
        drill.site.add_or_replace_host(id)?;
    }
    for host in drill.site.host_indexes() {
        drill.set_up_and_start_node(host, BootstrapMode::Listed)?;
    }
    drill.site.export_nodes_variable();
    let version = node_versions_text(&drill.site.wait_until_healthy()?);
    let megabytes = drill.scale.database_megabytes;
    let addresses = drill.site.addresses();
    drill.clients.fill_and_start_clients(&drill.site.runner, &addresses, megabytes)?;
    // An older program may not support archives. Then the cluster gets its archive after the upgrade.
    if drill.pre_upgrade_binary_path.is_none() {
        drill.archive_locations.enable_new_archive(&mut drill.site)?;
    }
    Ok(format!(
        "Three nodes of packmaster {version} were set up with TLS between them, and filled with {megabytes} MB of data."
    ))
}

fn run_baseline_load(drill: &mut Drill) -> Result<String> {
    drill.let_clients_commit_for(drill.scale.load_step_duration)?;
    Ok(format!(
        "{CLIENT_COUNT} clients worked undisturbed, as a basis for comparison. They continued through all further \
         steps."
    ))
}

fn rolling_restart(drill: &mut Drill) -> Result<String> {
    drill.restart_nodes_in_turn(None)?;
    Ok("The nodes were stopped and started one after the other, the master last.".to_owned())
}

fn replace_node(drill: &mut Drill) -> Result<String> {
    let lost = drill.site.wait_for_master_host()?;
    let name = drill.site.node_name(lost);
    drill.site.terminate_nodes("KILL", &[lost])?;
    drill.run_line(format!("rm -r {0}/data {0}/tls", drill.site.host_dir(lost)))?;
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    let host = drill.site.add_or_replace_host(lost + 1)?;
    drill.set_up_and_start_node(host, BootstrapMode::Listed)?;
    let peer = drill.site.hosts[host].node_plan.peer.clone();
    drill.run_line(format!("packmaster ctl member replace {name} --peer {peer} --wait"))?;
    // The others need the new address when they start on an empty disk.
    for other in drill.site.host_indexes().filter(|other| *other != host) {
        drill.site.write_node_config(other, BootstrapMode::Listed)?;
    }
    drill.site.export_nodes_variable();
    Ok(format!(
        "The master {name} was killed, and its host never came back. Another node took over by itself. A new host with \
         another address took the place of the lost one, and fetched all data."
    ))
}

/// The guide waits ten seconds between the steps. The drill sends SIGHUP, and waits for the effect.
fn rotate_certificates(drill: &mut Drill) -> Result<String> {
    for host in drill.site.host_indexes() {
        let name = drill.site.node_name(host);
        drill.run_line(format!("packmaster cert renew {name} --days 400"))?;
    }
    drill.distribute_tls_files("certs/node-NODE/*")?;
    drill.wait_for_certificates(400, "")?;

    drill.run_line(format!("packmaster cert --dir new init {CLUSTER_NAME}"))?;
    drill.run_line("packmaster cert --dir new admin ann --role admin")?;
    drill.run_line("cat certs/ca.pem new/ca.pem >ca.pem")?;
    drill.run_line("cp ca.pem certs/admin-ann/ && cp ca.pem new/admin-ann/")?;
    drill.distribute_tls_files("ca.pem")?;
    // A node that accepts the new administrator trusts the new CA.
    drill.wait_for_certificates(400, "--tls new/admin-ann")?;

    for host in drill.site.host_indexes() {
        let name = drill.site.node_name(host);
        drill.run_line(format!("packmaster cert --dir new node {name} --days 800"))?;
    }
    drill.distribute_tls_files("new/node-NODE/cert.pem new/node-NODE/key.pem")?;
    drill.wait_for_certificates(800, "")?;

    drill.distribute_tls_files("new/ca.pem")?;
    drill.run_line("mv certs old && mv new certs")?;
    for host in &drill.site.hosts {
        let line =
            format!("packmaster ctl --node {} --tls old/admin-ann status", host.node_plan.peer);
        let shell = &drill.site.runner;
        let mut wait =
            shell.new_poll_timer("the old certificate to be refused", Duration::from_millis(100));
        loop {
            let output = shell.run_unrecorded_line(&line)?;
            if !output.succeeded && output.stderr.contains("certificate") {
                break;
            }
            wait.sleep_or_time_out(&output.stderr)?;
        }
    }
    Ok("The certificates of all nodes were renewed. Then the certificate authority (CA) was replaced, as after the \
        theft of its key. No node was restarted, and every node refuses the administrator's old certificate."
        .to_owned())
}

fn pack_under_load(drill: &mut Drill) -> Result<String> {
    let before = drill.site.wait_until_healthy()?;
    drill.run_line("packmaster ctl pack --wait")?;
    let generation = |status: &Status| status.nodes.iter().map(|node| node.generation).min();
    let packed = |now: &Status| (generation(now) > generation(&before)).then(|| now.clone());
    let after = drill.site.wait_for("every node to use the packed file", (0, ""), packed)?;
    let size = |status: &Status| bytes(status.own_node().map_or(0, |node| node.disk.file_bytes));
    Ok(format!(
        "Data that is no longer used was removed while the clients worked. The file went from {} to {}.",
        size(&before),
        size(&after)
    ))
}

fn promote_another_node(drill: &mut Drill) -> Result<String> {
    let old = drill.site.wait_for_master_host()?;
    let new = (old + 1) % drill.site.hosts.len();
    let old_name = drill.site.node_name(old);
    let name = drill.site.node_name(new);
    drill.run_line(format!("packmaster ctl promote {name}"))?;
    let has_moved = |status: &Status| (status.master.as_ref() == Some(&name)).then_some(());
    drill.site.wait_for(&format!("{name} to be master"), (old, ""), has_moved)?;
    Ok(format!(
        "The role of the master was moved from {old_name} to {name}, as before planned work."
    ))
}

fn lose_master_disk(drill: &mut Drill) -> Result<String> {
    let lost = drill.site.wait_for_master_host()?;
    drill.site.terminate_nodes("KILL", &[lost])?;
    drill.run_line(format!("rm -r {}/data", drill.site.host_dir(lost)))?;
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    drill.site.start_node(lost)?;
    drill.admit_member_as_advised("replace", lost, (lost + 1) % drill.site.hosts.len())?;
    Ok(format!(
        "The master {} was killed, and all its files were deleted. Another node took over by itself. The node was \
         started on an empty disk, and fetched all data.",
        drill.site.node_name(lost)
    ))
}

fn grow_to_five_nodes(drill: &mut Drill) -> Result<String> {
    for id in [4, 5] {
        let host = drill.site.add_or_replace_host(id)?;
        drill.set_up_and_start_node(host, BootstrapMode::Join)?;
        drill.admit_member_as_advised("add", host, 0)?;
    }
    drill.site.export_nodes_variable();
    let survives_two = |status: &Status| (status.survives_failures == 2).then_some(());
    drill.site.wait_for("a cluster that survives two failures", (0, ""), survives_two)?;
    Ok("n4 and n5 joined and fetched all data. With five nodes, any two may fail.".to_owned())
}

fn shrink_to_three_nodes(drill: &mut Drill) -> Result<String> {
    drill.run_line("packmaster ctl promote n5")?;
    for host in [4, 3] {
        let name = drill.site.node_name(host);
        drill.run_line(format!("packmaster ctl member remove {name} --wait"))?;
        drill.site.wait_for_node_exit(host)?;
        drill.site.hosts.pop();
        drill.site.wait_until_healthy()?;
    }
    drill.site.export_nodes_variable();
    Ok("n5 was made master and then removed, and n4 after it. Both stopped by themselves."
        .to_owned())
}

fn rolling_upgrade(drill: &mut Drill) -> Result<String> {
    const NEW: &str = env!("CARGO_PKG_VERSION");
    let old = node_versions_text(&drill.site.wait_until_healthy()?);
    let new_program = quoted(&drill.own_binary_path.to_string_lossy());
    drill.run_line(format!("{new_program} ctl upgrade check"))?;
    drill.symlink_binary(drill.own_binary_path.clone())?;
    drill.restart_nodes_in_turn(Some("packmaster ctl upgrade check"))?;
    let is_new = |status: &Status| (node_versions_text(status) == NEW).then_some(());
    drill.site.wait_for(&format!("all nodes to report version {NEW}"), (0, ""), is_new)?;
    if drill.pre_upgrade_binary_path.is_some() {
        drill.archive_locations.enable_new_archive(&mut drill.site)?;
    }
    // The archive has followed the cluster through all steps so far.
    archive::wait_until_archived(&mut drill.site, drill.clients.checked_until_ns)?;
    Ok(match drill.pre_upgrade_binary_path {
        None => format!(
            "No upgrade was tested: its commands were run, but the nodes were restarted on the same version, {NEW}. \
             `--from OLD_BINARY` tests a real upgrade."
        ),
        Some(_) if old == NEW => format!(
            "The nodes were restarted one after the other with this program in place of the one from `--from`. Both \
             have the same version, {NEW}."
        ),
        Some(_) => format!("The nodes were upgraded from {old} to {NEW}, one after the other."),
    })
}

/// The worst case: the only disk that is left had fallen behind.
fn rescue_from_last_disk(drill: &mut Drill) -> Result<String> {
    let safe_until = drill.clients.checked_until_ns;
    let last = (drill.site.wait_for_master_host()? + 1) % drill.site.hosts.len();
    let others: Vec<usize> = drill.site.host_indexes().filter(|host| *host != last).collect();
    drill.site.terminate_nodes("KILL", &[last])?;
    let failed = Instant::now();
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    drill.verify_data_on_all_nodes()?;
    drill.site.terminate_nodes("KILL", &others)?;
    let behind = failed.elapsed().as_secs_f64();
    drill.clients.allow_lost_commits_since(safe_until);
    for host in &others {
        drill.run_line(format!("rm -r {}/data", drill.site.host_dir(*host)))?;
    }

    let dir = drill.site.host_dir(last);
    let output = drill.run_line(format!("packmaster ctl rescue show {dir}/data"))?;
    let advice = output.lines().find_map(|line| line.strip_prefix("next: "));
    let advice = advice.with_context(|| format!("`rescue show` suggests no command: {output}"))?;
    ensure!(advice.ends_with(" unknown"), "`rescue show` does not warn of the loss: {output}");
    drill.run_line(advice)?;
    drill.site.start_node(last)?;
    for host in others {
        drill.site.start_node(host)?;
        drill.admit_member_as_advised("replace", host, last)?;
    }
    let name = drill.site.node_name(last);
    Ok(format!(
        "{name} was killed, and {behind:.1} s later the other two nodes were destroyed with their disks. A new cluster \
         was created from the disk of {name}, which lacks the commits made in between. The command warned of a \
         possible loss, and had to be confirmed."
    ))
}

fn restore_from_backup(drill: &mut Drill) -> Result<String> {
    const BACKUP: &str = "backup.durus";
    let safe_until = drill.clients.checked_until_ns;
    let backed_up = Instant::now();
    drill.run_line(format!("packmaster ctl backup {BACKUP}"))?;
    drill.run_line(format!("packmaster shelf verify --restore-check {BACKUP}"))?;
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    drill.verify_data_on_all_nodes()?;
    drill.site.terminate_nodes("TERM", &Vec::from_iter(drill.site.host_indexes()))?;
    let age = backed_up.elapsed().as_secs_f64();
    drill.clients.allow_lost_commits_since(safe_until);
    for host in drill.site.host_indexes() {
        drill.run_line(format!("mv {0}/data {0}/data.old", drill.site.host_dir(host)))?;
        drill.site.write_node_config(host, BootstrapMode::Import(BACKUP))?;
    }
    drill.site.host_indexes().try_for_each(|host| drill.site.start_node(host))?;
    drill.site.wait_until_healthy()?;
    drill.archive_locations.enable_new_archive(&mut drill.site)?;
    Ok(format!(
        "A backup was made and verified while the clients worked. {age:.1} s later all nodes were stopped, and a new \
         cluster was created from the backup alone, which lacks the commits made in between. That cluster got a new \
         archive."
    ))
}

fn node_versions_text(status: &Status) -> String {
    let mut versions: Vec<&str> = status.nodes.iter().map(|node| node.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    versions.join(" and ")
}
