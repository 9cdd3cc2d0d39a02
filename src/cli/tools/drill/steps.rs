//! The steps of a drill, with the commands of the guides in `deploy/`. Each returns what has happened, for the report.
//!
//! A step begins with a healthy cluster whose data has just been checked. The caller checks it again afterwards.

mod ways_back;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::bytes;
use packmaster_core::admin::shell::quoted;
use packmaster_core::admin::wrap::split_advice;

use self::AllowedClientImpact::{Commits, Connections, OnlyCommits, Pause};
use super::archive::{self, ArchiveLocations};
use super::clients::{CLIENTS, Clients};
use super::site::{BootstrapMode, CLUSTER, DrillDeployment};

/// One step of a drill, and the most that it may cost the clients.
pub struct Step {
    pub name: &'static str,
    pub run: fn(&mut Drill) -> Result<String>,
    pub cost: AllowedClientImpact,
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
    Step { name: "deploy", run: deploy, cost: Pause },
    Step { name: "load", run: load, cost: Pause },
    Step { name: "rolling restart", run: rolling_restart, cost: Connections },
    Step { name: "replace a node", run: replace_node, cost: Connections },
    Step { name: "rotate certificates", run: rotate_certificates, cost: Pause },
    Step { name: "pack", run: pack, cost: Pause },
    Step { name: "promote", run: promote, cost: Pause },
    Step { name: "lose a disk", run: lose_disk, cost: Connections },
    Step { name: "grow to five", run: grow, cost: Pause },
    Step { name: "shrink to three", run: shrink, cost: Connections },
    Step { name: "upgrade", run: upgrade, cost: Connections },
    Step { name: "rescue", run: rescue, cost: Commits },
    Step { name: "restore a backup", run: restore, cost: Commits },
    Step { name: "undo", run: ways_back::undo, cost: Pause },
    Step { name: "go back", run: ways_back::go_back, cost: OnlyCommits },
    Step { name: "lose all hosts", run: ways_back::lose_all_hosts, cost: Commits },
];

/// What differs between the short drill and the long one.
#[derive(Clone, Copy)]
pub struct DrillScale {
    pub megabytes: u32,
    /// How long the clients work in the step `load`.
    pub load: Duration,
    /// How long they work after each step, and in the middle of those that leave the cluster weakened.
    pub dwell: Duration,
}

pub const SHORT: DrillScale =
    DrillScale { megabytes: 4, load: Duration::from_secs(2), dwell: Duration::from_millis(200) };
pub const LONG: DrillScale =
    DrillScale { megabytes: 200, load: Duration::from_secs(60), dwell: Duration::from_secs(10) };

/// The state of a drill. The clients are declared first, so that they are dropped before the nodes.
pub struct Drill {
    pub clients: Clients,
    pub site: DrillDeployment,
    pub archive: ArchiveLocations,
    pub size: DrillScale,
    pub this_program: PathBuf,
    /// The binary to start with, if it differs from this program.
    pub old_program: Option<PathBuf>,
}

impl Drill {
    fn type_line(&mut self, line: impl AsRef<str>) -> Result<String> {
        self.site.shell.type_line(line.as_ref())
    }

    pub fn work_for(&mut self, time: Duration) -> Result<()> {
        self.clients.work_for(&self.site.shell, time)
    }

    pub fn spread_clients(&mut self) -> Result<()> {
        self.clients.spread(&self.site.shell, &self.site.addresses_for_work())
    }

    pub fn check_data(&mut self) -> Result<()> {
        self.clients.check(&self.site.shell, &self.site.addresses())
    }

    fn install(&mut self, program: PathBuf) -> Result<()> {
        let program = quoted(&program.to_string_lossy());
        self.type_line(format!("mkdir -p bin && ln -sf {program} bin/packmaster")).map(drop)
    }

    /// Gives a new host its certificate and configuration, and starts its node.
    fn set_up(&mut self, host: usize, start: BootstrapMode<'_>) -> Result<()> {
        let name = self.site.name(host);
        let dir = self.site.dir(host);
        self.type_line(format!(
            "packmaster cert node {name} && cp -rp certs/node-{name} {dir}/tls"
        ))?;
        self.site.configure(host, start)?;
        self.type_line(format!("packmaster config check {dir}/packmaster.toml"))?;
        self.site.start(host)
    }

    /// Waits until the node on `adviser` suggests this `ctl member` verb for the node on `host`, and runs that command.
    fn let_in(&mut self, verb: &str, host: usize, adviser: usize) -> Result<()> {
        let command = format!("member {verb} {}", self.site.name(host));
        let suggests = |status: &Status| {
            status.next.iter().any(|line| split_advice(line).0.contains(&command)).then_some(())
        };
        let what = format!("the status to suggest `{command}`");
        self.site.wait_for(&what, (adviser, ""), suggests)?;
        self.type_line(format!("packmaster ctl {command} --wait")).map(drop)
    }

    /// Restarts the nodes one by one, the master last. After each, waits for a healthy cluster and runs `check`.
    fn restart_each(&mut self, check: Option<&str>) -> Result<()> {
        let master = self.site.master()?;
        for host in self.site.all().filter(|host| *host != master).chain([master]) {
            self.site.end("TERM", &[host])?;
            self.site.start(host)?;
            self.site.wait_until_healthy()?;
            check.map(|line| self.type_line(line)).transpose()?;
            self.work_for(self.size.dwell)?;
        }
        Ok(())
    }

    /// Copies files into the directory `tls` of each host, and makes the nodes read them. NODE stands for the node's
    /// name.
    fn hand_out(&mut self, files: &str) -> Result<()> {
        for host in self.site.all() {
            let files = files.replace("NODE", &self.site.name(host));
            self.type_line(format!("cp {files} {}/tls/", self.site.dir(host)))?;
        }
        self.site.signal("HUP", &Vec::from_iter(self.site.all()))
    }

    /// Waits until each node uses a certificate that was issued for this many days.
    fn wait_for_certificates(&mut self, days: i64, options: &str) -> Result<()> {
        let is_new = |status: &Status| {
            let left = status.own()?.certificate.as_ref()?.days_left;
            (days - 1..=days).contains(&left).then_some(())
        };
        let what = "the node to use its new certificate";
        self.site.all().try_for_each(|host| self.site.wait_for(what, (host, options), is_new))
    }
}

fn deploy(drill: &mut Drill) -> Result<String> {
    drill.install(drill.old_program.clone().unwrap_or_else(|| drill.this_program.clone()))?;
    drill.type_line(format!("packmaster cert init {CLUSTER}"))?;
    drill.type_line("packmaster cert admin ann --role admin")?;
    drill.site.shell.export("PACKMASTER_TLS", "certs/admin-ann");
    for id in 1..=3 {
        drill.site.add_host(id)?;
    }
    for host in drill.site.all() {
        drill.set_up(host, BootstrapMode::Listed)?;
    }
    drill.site.export_nodes();
    let version = versions(&drill.site.wait_until_healthy()?);
    let megabytes = drill.size.megabytes;
    drill.clients.start(&drill.site.shell, &drill.site.addresses(), megabytes)?;
    // An older program may not support archives. Then the cluster gets its archive after the upgrade.
    if drill.old_program.is_none() {
        drill.archive.begin(&mut drill.site)?;
    }
    Ok(format!(
        "Three nodes of packmaster {version} were set up with TLS between them, and filled with {megabytes} MB of data."
    ))
}

fn load(drill: &mut Drill) -> Result<String> {
    drill.work_for(drill.size.load)?;
    Ok(format!(
        "{CLIENTS} clients worked undisturbed, as a basis for comparison. They continued through all further steps."
    ))
}

fn rolling_restart(drill: &mut Drill) -> Result<String> {
    drill.restart_each(None)?;
    Ok("The nodes were stopped and started one after the other, the master last.".to_owned())
}

fn replace_node(drill: &mut Drill) -> Result<String> {
    let lost = drill.site.master()?;
    let name = drill.site.name(lost);
    drill.site.end("KILL", &[lost])?;
    drill.type_line(format!("rm -r {0}/data {0}/tls", drill.site.dir(lost)))?;
    drill.work_for(drill.size.dwell)?;
    let host = drill.site.add_host(lost + 1)?;
    drill.set_up(host, BootstrapMode::Listed)?;
    let peer = drill.site.hosts[host].plan.peer.clone();
    drill.type_line(format!("packmaster ctl member replace {name} --peer {peer} --wait"))?;
    // The others need the new address when they start on an empty disk.
    for other in drill.site.all().filter(|other| *other != host) {
        drill.site.configure(other, BootstrapMode::Listed)?;
    }
    drill.site.export_nodes();
    Ok(format!(
        "The master {name} was killed, and its host never came back. Another node took over by itself. A new host with \
         another address took the place of the lost one, and fetched all data."
    ))
}

/// The guide waits ten seconds between the steps. The drill sends SIGHUP, and waits for the effect.
fn rotate_certificates(drill: &mut Drill) -> Result<String> {
    for host in drill.site.all() {
        drill.type_line(format!("packmaster cert renew {} --days 400", drill.site.name(host)))?;
    }
    drill.hand_out("certs/node-NODE/*")?;
    drill.wait_for_certificates(400, "")?;

    drill.type_line(format!("packmaster cert --dir new init {CLUSTER}"))?;
    drill.type_line("packmaster cert --dir new admin ann --role admin")?;
    drill.type_line("cat certs/ca.pem new/ca.pem >ca.pem")?;
    drill.type_line("cp ca.pem certs/admin-ann/ && cp ca.pem new/admin-ann/")?;
    drill.hand_out("ca.pem")?;
    // A node that accepts the new administrator trusts the new CA.
    drill.wait_for_certificates(400, "--tls new/admin-ann")?;

    for host in drill.site.all() {
        let name = drill.site.name(host);
        drill.type_line(format!("packmaster cert --dir new node {name} --days 800"))?;
    }
    drill.hand_out("new/node-NODE/cert.pem new/node-NODE/key.pem")?;
    drill.wait_for_certificates(800, "")?;

    drill.hand_out("new/ca.pem")?;
    drill.type_line("mv certs old && mv new certs")?;
    for host in &drill.site.hosts {
        let line = format!("packmaster ctl --node {} --tls old/admin-ann status", host.plan.peer);
        let shell = &drill.site.shell;
        let mut wait = shell.wait("the old certificate to be refused", Duration::from_millis(100));
        loop {
            let output = shell.try_line(&line)?;
            if !output.succeeded && output.stderr.contains("certificate") {
                break;
            }
            wait.pause(&output.stderr)?;
        }
    }
    Ok("The certificates of all nodes were renewed. Then the certificate authority (CA) was replaced, as after the \
        theft of its key. No node was restarted, and every node refuses the administrator's old certificate."
        .to_owned())
}

fn pack(drill: &mut Drill) -> Result<String> {
    let before = drill.site.wait_until_healthy()?;
    drill.type_line("packmaster ctl pack --wait")?;
    let generation = |status: &Status| status.nodes.iter().map(|node| node.generation).min();
    let packed = |now: &Status| (generation(now) > generation(&before)).then(|| now.clone());
    let after = drill.site.wait_for("every node to use the packed file", (0, ""), packed)?;
    let size = |status: &Status| bytes(status.own().map_or(0, |node| node.disk.file_bytes));
    Ok(format!(
        "Data that is no longer used was removed while the clients worked. The file went from {} to {}.",
        size(&before),
        size(&after)
    ))
}

fn promote(drill: &mut Drill) -> Result<String> {
    let old = drill.site.master()?;
    let new = (old + 1) % drill.site.hosts.len();
    let old_name = drill.site.name(old);
    let name = drill.site.name(new);
    drill.type_line(format!("packmaster ctl promote {name}"))?;
    let has_moved = |status: &Status| (status.master.as_ref() == Some(&name)).then_some(());
    drill.site.wait_for(&format!("{name} to be master"), (old, ""), has_moved)?;
    Ok(format!(
        "The role of the master was moved from {old_name} to {name}, as before planned work."
    ))
}

fn lose_disk(drill: &mut Drill) -> Result<String> {
    let lost = drill.site.master()?;
    drill.site.end("KILL", &[lost])?;
    drill.type_line(format!("rm -r {}/data", drill.site.dir(lost)))?;
    drill.work_for(drill.size.dwell)?;
    drill.site.start(lost)?;
    drill.let_in("replace", lost, (lost + 1) % drill.site.hosts.len())?;
    Ok(format!(
        "The master {} was killed, and all its files were deleted. Another node took over by itself. The node was \
         started on an empty disk, and fetched all data.",
        drill.site.name(lost)
    ))
}

fn grow(drill: &mut Drill) -> Result<String> {
    for id in [4, 5] {
        let host = drill.site.add_host(id)?;
        drill.set_up(host, BootstrapMode::Join)?;
        drill.let_in("add", host, 0)?;
    }
    drill.site.export_nodes();
    let survives_two = |status: &Status| (status.survives_failures == 2).then_some(());
    drill.site.wait_for("a cluster that survives two failures", (0, ""), survives_two)?;
    Ok("n4 and n5 joined and fetched all data. With five nodes, any two may fail.".to_owned())
}

fn shrink(drill: &mut Drill) -> Result<String> {
    drill.type_line("packmaster ctl promote n5")?;
    for host in [4, 3] {
        let name = drill.site.name(host);
        drill.type_line(format!("packmaster ctl member remove {name} --wait"))?;
        drill.site.wait_for_end(host)?;
        drill.site.hosts.pop();
        drill.site.wait_until_healthy()?;
    }
    drill.site.export_nodes();
    Ok("n5 was made master and then removed, and n4 after it. Both stopped by themselves."
        .to_owned())
}

fn upgrade(drill: &mut Drill) -> Result<String> {
    const NEW: &str = env!("CARGO_PKG_VERSION");
    let old = versions(&drill.site.wait_until_healthy()?);
    let new_program = quoted(&drill.this_program.to_string_lossy());
    drill.type_line(format!("{new_program} ctl upgrade check"))?;
    drill.install(drill.this_program.clone())?;
    drill.restart_each(Some("packmaster ctl upgrade check"))?;
    let is_new = |status: &Status| (versions(status) == NEW).then_some(());
    drill.site.wait_for(&format!("all nodes to report version {NEW}"), (0, ""), is_new)?;
    if drill.old_program.is_some() {
        drill.archive.begin(&mut drill.site)?;
    }
    // The archive has followed the cluster through all steps so far.
    archive::wait_until_current(&mut drill.site, drill.clients.checked_until)?;
    Ok(match drill.old_program {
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
fn rescue(drill: &mut Drill) -> Result<String> {
    let safe_until = drill.clients.checked_until;
    let last = (drill.site.master()? + 1) % drill.site.hosts.len();
    let others: Vec<usize> = drill.site.all().filter(|host| *host != last).collect();
    drill.site.end("KILL", &[last])?;
    let failed = Instant::now();
    drill.work_for(drill.size.dwell)?;
    drill.check_data()?;
    drill.site.end("KILL", &others)?;
    let behind = failed.elapsed().as_secs_f64();
    drill.clients.give_up_since(safe_until);
    for host in &others {
        drill.type_line(format!("rm -r {}/data", drill.site.dir(*host)))?;
    }

    let output =
        drill.type_line(format!("packmaster ctl rescue show {}/data", drill.site.dir(last)))?;
    let advice = output.lines().find_map(|line| line.strip_prefix("next: "));
    let advice = advice.with_context(|| format!("`rescue show` suggests no command: {output}"))?;
    ensure!(advice.ends_with(" unknown"), "`rescue show` does not warn of the loss: {output}");
    drill.type_line(advice)?;
    drill.site.start(last)?;
    for host in others {
        drill.site.start(host)?;
        drill.let_in("replace", host, last)?;
    }
    let name = drill.site.name(last);
    Ok(format!(
        "{name} was killed, and {behind:.1} s later the other two nodes were destroyed with their disks. A new cluster \
         was created from the disk of {name}, which lacks the commits made in between. The command warned of a \
         possible loss, and had to be confirmed."
    ))
}

fn restore(drill: &mut Drill) -> Result<String> {
    const BACKUP: &str = "backup.durus";
    let safe_until = drill.clients.checked_until;
    let backed_up = Instant::now();
    drill.type_line(format!("packmaster ctl backup {BACKUP}"))?;
    drill.type_line(format!("packmaster shelf verify --restore-check {BACKUP}"))?;
    drill.work_for(drill.size.dwell)?;
    drill.check_data()?;
    drill.site.end("TERM", &Vec::from_iter(drill.site.all()))?;
    let age = backed_up.elapsed().as_secs_f64();
    drill.clients.give_up_since(safe_until);
    for host in drill.site.all() {
        drill.type_line(format!("mv {0}/data {0}/data.old", drill.site.dir(host)))?;
        drill.site.configure(host, BootstrapMode::Import(BACKUP))?;
    }
    drill.site.all().try_for_each(|host| drill.site.start(host))?;
    drill.site.wait_until_healthy()?;
    drill.archive.begin(&mut drill.site)?;
    Ok(format!(
        "A backup was made and verified while the clients worked. {age:.1} s later all nodes were stopped, and a new \
         cluster was created from the backup alone, which lacks the commits made in between. That cluster got a new \
         archive."
    ))
}

fn versions(status: &Status) -> String {
    let mut versions: Vec<&str> = status.nodes.iter().map(|node| node.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    versions.join(" and ")
}
