//! Talks to each member of a cluster that is to be salvaged.

use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::control::disk_uuid_after_rescue;
use packmaster_core::replication::quorum::majority;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Salvage, SalvageDecision};
use packmaster_server::node::datadir::identity;
use packmaster_server::node::datadir::salvage::SalvageReport;
use packmaster_server::salvage::Report;

use crate::client::{Client, Failure, StatusRequestError, refused, unknown_outcome};
use crate::ctl::POLL_INTERVAL;

/// Time beyond `--timeout` that nodes get to restart, and again after each progress in fetching the new file.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// Nodes also get this many times as long as they took to read their files.
const READ_TIME_TIMEOUT_FACTOR: u32 = 10;

pub struct MembersByReachability {
    pub reachable: Vec<ReachableMember>,
    /// The names of the members that do not answer, each with the reason.
    pub unreachable: Vec<(String, String)>,
    /// The status of the node that knows the newest epoch.
    newest_status: Status,
    restart_timeout: Duration,
}

#[derive(Clone)]
pub struct ReachableMember {
    pub id: u64,
    pub name: String,
    /// Whether the member reports itself as the serving master, in the newest known epoch.
    pub is_master: bool,
    is_witness: bool,
    /// What the examination of its file has found. `None` before the examination.
    pub report: Option<SalvageReport>,
    client: Client,
}

impl MembersByReachability {
    pub fn discover_members(client: &Client) -> Result<MembersByReachability, Failure> {
        let first = client.status().map_err(|failure| match failure {
            Failure::Unreachable(why) => Failure::Unreachable(format!(
                "{why}\nIf a node does not start because of the damage, give its data directory: packmaster ctl \
                 salvage DIR"
            )),
            other => other,
        })?;
        let members = Self::listed_by(client, first)?;
        let statuses = members.reachable.iter().filter_map(|member| member.client.status().ok());
        match statuses.max_by_key(|status| status.epoch) {
            Some(newer) if newer.epoch > members.newest_status.epoch => {
                Self::listed_by(client, newer)
            }
            _ => Ok(members),
        }
    }

    fn listed_by(client: &Client, status: Status) -> Result<MembersByReachability, Failure> {
        let mut reachable = Vec::new();
        let mut unreachable = Vec::new();
        for row in &status.nodes {
            // The given address may be the socket of this host, which needs no certificate.
            let is_given = client.has_one_address() && client.status()?.answered_by == row.name;
            let client = if is_given { client.clone() } else { client.only(&row.addresses.peer) };
            match client.status_of_node(&client.nodes()[0]) {
                Ok(own) if own.answered_by == row.name && own.cluster == status.cluster => {
                    let is_master =
                        own.master.as_ref() == Some(&row.name) && own.epoch >= status.epoch;
                    reachable.push(ReachableMember {
                        id: row.id,
                        name: row.name.clone(),
                        is_master,
                        is_witness: row.is(NodeRole::Witness),
                        report: None,
                        client,
                    });
                }
                Ok(_) => {
                    unreachable.push((row.name.clone(), "another node has its address".into()))
                }
                Err(StatusRequestError::Absent(why)) => unreachable.push((row.name.clone(), why)),
                Err(StatusRequestError::Running(why)) => {
                    return Err(refused(format!(
                        "{} is running, but cannot be asked: {why}. This command must reach the peer port of each \
                         running member; with TLS, it needs an administrator's certificate (--tls). If a node hangs, \
                         stop it",
                        row.name
                    )));
                }
            }
        }
        let restart_timeout = RESTART_TIMEOUT + client.timeout();
        Ok(MembersByReachability { reachable, unreachable, newest_status: status, restart_timeout })
    }

    /// False if no node that answers has a Raft log.
    pub fn are_all_known(&self) -> bool {
        self.newest_status.knows_members()
    }

    pub fn unreachable_names(&self) -> Vec<&str> {
        self.unreachable.iter().map(|(name, _)| name.as_str()).collect()
    }

    pub fn reachable_data_members(&self) -> impl Iterator<Item = &ReachableMember> {
        self.reachable.iter().filter(|member| !member.is_witness)
    }

    /// A reason to refuse, if the missing members alone may have acknowledged commits or could run the old cluster.
    pub fn too_few_members_message(&self) -> Option<String> {
        let missing = self.unreachable_names();
        let are_majority = |counts: fn(&NodeStatus) -> bool| {
            let all: Vec<_> = self.newest_status.nodes.iter().filter(|row| counts(row)).collect();
            all.iter().filter(|row| missing.contains(&row.name.as_str())).count()
                >= majority(all.len())
        };
        let is_stuck =
            are_majority(|row| row.raft_voter) || are_majority(|row| row.is_data_voter());
        is_stuck.then(|| {
            format!(
                "Too few members answer: start {}. If their disks are gone for good, stop the other nodes, and give \
                 the data directory of the node with the most data: packmaster ctl salvage DIR",
                missing.join(" and ")
            )
        })
    }

    /// Lets all nodes read their files, at the same time.
    pub fn examine_all_files(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        let random = identity::new_uuid().map_err(refused)?;
        let examination = u128::from_be_bytes(random) as u64 | 1;
        self.reachable.iter_mut().for_each(|member| member.report = None);
        while self.reachable.iter().any(|member| member.report.is_none()) {
            for member in self.reachable.iter_mut().filter(|member| member.report.is_none()) {
                let reply = member.send_salvage_request(Salvage { examination, decision: None })?;
                if !reply.json.is_empty() {
                    member.report = Some(serde_json::from_slice(&reply.json).map_err(refused)?);
                }
            }
            sleep(POLL_INTERVAL);
        }
        self.restart_timeout += began.elapsed() * READ_TIME_TIMEOUT_FACTOR;
        Ok(())
    }

    /// Sends the decision, to `chosen` last, and waits until all members that answer are in sync in the new cluster.
    pub fn send_decision_and_wait(
        &mut self,
        chosen: &ReachableMember,
        decision: &SalvageDecision,
    ) -> Result<(), Failure> {
        let rescue = decision.rescue.clone().unwrap_or_default();
        let id = rescue.id[..].try_into().map_err(refused)?;
        let decide = Salvage { examination: 0, decision: Some(decision.clone()) };
        let others: Vec<ReachableMember> =
            self.reachable.iter().filter(|member| member.id != chosen.id).cloned().collect();
        for other in &others {
            other.send_salvage_request(decide.clone()).map_err(incomplete_salvage_failure)?;
        }
        for other in &others {
            let disk = disk_uuid_after_rescue(id, NodeId(other.id), NodeId(chosen.id));
            let ask = || other.send_salvage_request(Salvage::default());
            let has_left = || ask().is_ok_and(|reply| reply.data[..] == disk);
            self.wait_until(&format!("{} has not restarted", other.name), has_left, || 0)
                .map_err(incomplete_salvage_failure)?;
        }
        if !others.is_empty() {
            self.check_chosen_has_most_data(chosen).map_err(incomplete_salvage_failure)?;
        }
        chosen.send_salvage_request(decide).map_err(incomplete_salvage_failure)?;
        let is_whole = |status: Status| {
            let counts = |member: &ReachableMember| {
                status.node(&member.name).is_some_and(|node| node.has_its_role())
            };
            status.epoch > rescue.epoch
                && status.master.is_some()
                && self.reachable.iter().all(counts)
        };
        let what = format!(
            "{} has accepted the salvage, but not all nodes are in sync with it yet",
            chosen.name
        );
        let moved_bytes = || {
            let nodes = chosen.client.status().into_iter().flat_map(|status| status.nodes);
            let behind = nodes.filter(|node| !node.has_its_role());
            behind.fold(0, |sum: u64, node| {
                sum.saturating_add(node.fetched_bytes).saturating_add(node.offset)
            })
        };
        self.wait_until(&what, || chosen.client.status().is_ok_and(is_whole), moved_bytes)
    }

    /// Checks that no member is ahead of `chosen`. The master may have changed before the others had stopped.
    fn check_chosen_has_most_data(&mut self, chosen: &ReachableMember) -> Result<(), Failure> {
        self.examine_all_files()?;
        let end =
            |member: &ReachableMember| (member.damage_report().epoch, member.damage_report().seq);
        let own = self.reachable_data_members().find(|member| member.id == chosen.id).map(end);
        match self.reachable_data_members().find(|member| Some(end(member)) > own) {
            Some(other) => {
                Err(refused(format!("{} has more data than {} by now", other.name, chosen.name)))
            }
            None => Ok(()),
        }
    }

    /// The time begins anew whenever `moved_bytes` reaches a new maximum.
    fn wait_until(
        &self,
        failure: &str,
        mut is_done: impl FnMut() -> bool,
        moved_bytes: impl Fn() -> u64,
    ) -> Result<(), Failure> {
        let (mut most_bytes, mut last_progress) = (0, Instant::now());
        while !is_done() {
            let bytes = moved_bytes();
            if bytes > most_bytes {
                (most_bytes, last_progress) = (bytes, Instant::now());
            }
            if last_progress.elapsed() > self.restart_timeout {
                let why = format!("{failure}. If a node is down, its log has the reason.");
                return Err(unknown_outcome(&why));
            }
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl ReachableMember {
    pub fn damage_report(&self) -> &Report {
        &self.report.as_ref().expect("the members were examined").damage_report
    }

    pub fn knows_cluster(&self) -> bool {
        self.report.as_ref().is_some_and(|finding| finding.has_raft_log)
    }

    fn send_salvage_request(&self, salvage: Salvage) -> Result<AdminReply, Failure> {
        let changes = salvage.decision.is_some();
        let verb = Verb::Salvage(salvage);
        let reply = if changes { self.client.change(verb) } else { self.client.look(verb) };
        reply.map_err(|failure| match failure {
            Failure::Refused(why) => Failure::Refused(format!("{}: {why}", self.name)),
            other => other,
        })
    }
}

fn incomplete_salvage_failure(failure: Failure) -> Failure {
    Failure::Unknown(format!(
        "{failure}\nThe salvage is not complete, and commits may wait. No data is removed. When all nodes run, repeat: \
         packmaster ctl salvage"
    ))
}
