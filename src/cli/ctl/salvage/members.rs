//! Talks to each member of a cluster that is to be salvaged.

use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::words::NodeRole;
use packmaster_core::control::disk_of;
use packmaster_core::replication::quorum::majority;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Salvage, SalvageDecision};
use packmaster_server::node::datadir::identity;
use packmaster_server::node::datadir::salvage::SalvageReport;
use packmaster_server::salvage::Report;

use crate::client::{Client, Failure, StatusRequestError, refused, unknown};
use crate::ctl::POLL;

/// Time beyond `--timeout` that nodes get to restart and to fetch the new file.
const PATIENCE: Duration = Duration::from_secs(60);
/// Nodes also get this many times as long as they took to read their files.
const PATIENCE_READS: u32 = 10;

pub struct MembersByReachability {
    pub answering: Vec<ReachableMember>,
    /// The names of the members that do not answer, each with the reason.
    pub missing: Vec<(String, String)>,
    /// The status of the node that knows the newest epoch.
    status: Status,
    patience: Duration,
}

#[derive(Clone)]
pub struct ReachableMember {
    pub id: u64,
    pub name: String,
    /// Whether the member reports itself as the serving master, in the newest known epoch.
    pub is_master: bool,
    is_witness: bool,
    /// What the examination of its file has found. `None` before the examination.
    pub finding: Option<SalvageReport>,
    client: Client,
}

impl MembersByReachability {
    pub fn find(client: &Client) -> Result<MembersByReachability, Failure> {
        let first = client.status().map_err(|failure| match failure {
            Failure::Unreachable(why) => Failure::Unreachable(format!(
                "{why}\nIf a node does not start because of the damage, give its data directory: packmaster ctl \
                 salvage DIR"
            )),
            other => other,
        })?;
        let mut members = MembersByReachability::listed_by(client, first)?;
        let statuses = members.answering.iter().filter_map(|member| member.client.status().ok());
        if let Some(newer) = statuses
            .max_by_key(|status| status.epoch)
            .filter(|status| status.epoch > members.status.epoch)
        {
            members = MembersByReachability::listed_by(client, newer)?;
        }
        Ok(members)
    }

    fn listed_by(client: &Client, status: Status) -> Result<MembersByReachability, Failure> {
        let mut answering = Vec::new();
        let mut missing = Vec::new();
        for row in &status.nodes {
            // The given address may be the socket of this host, which needs no certificate.
            let is_given = client.has_one_node() && client.status()?.answered_by == row.name;
            let client = if is_given { client.clone() } else { client.only(&row.addresses.peer) };
            match client.status_of(&client.nodes()[0]) {
                Ok(own) if own.answered_by == row.name && own.cluster == status.cluster => {
                    let is_master =
                        own.master.as_ref() == Some(&row.name) && own.epoch >= status.epoch;
                    answering.push(ReachableMember {
                        id: row.id,
                        name: row.name.clone(),
                        is_master,
                        is_witness: row.is(NodeRole::Witness),
                        finding: None,
                        client,
                    });
                }
                Ok(_) => {
                    missing.push((row.name.clone(), "another node has its address".to_owned()))
                }
                Err(StatusRequestError::Absent(why)) => missing.push((row.name.clone(), why)),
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
        let patience = PATIENCE + client.timeout();
        Ok(MembersByReachability { answering, missing, status, patience })
    }

    pub fn missing_names(&self) -> Vec<&str> {
        self.missing.iter().map(|(name, _)| name.as_str()).collect()
    }

    pub fn with_data(&self) -> impl Iterator<Item = &ReachableMember> {
        self.answering.iter().filter(|member| !member.is_witness)
    }

    /// A reason to refuse, if the missing members alone may have acknowledged commits or could run the old cluster.
    pub fn why_too_few(&self) -> Option<String> {
        let missing = self.missing_names();
        let are_majority = |counts: fn(&NodeStatus) -> bool| {
            let all: Vec<_> = self.status.nodes.iter().filter(|row| counts(row)).collect();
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
    pub fn examine(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        let random = identity::new_uuid().map_err(refused)?;
        let examination = u128::from_be_bytes(random) as u64 | 1;
        self.answering.iter_mut().for_each(|member| member.finding = None);
        while self.answering.iter().any(|member| member.finding.is_none()) {
            for member in self.answering.iter_mut().filter(|member| member.finding.is_none()) {
                let reply = member.ask(Salvage { examination, decision: None })?;
                if !reply.json.is_empty() {
                    member.finding = Some(serde_json::from_slice(&reply.json).map_err(refused)?);
                }
            }
            sleep(POLL);
        }
        self.patience += began.elapsed() * PATIENCE_READS;
        Ok(())
    }

    /// Sends the decision, to `chosen` last, and waits until all members that answer are in sync in the new cluster.
    pub fn carry_out(
        &mut self,
        chosen: &ReachableMember,
        decision: &SalvageDecision,
    ) -> Result<(), Failure> {
        let rescue = decision.rescue.clone().unwrap_or_default();
        let id = rescue.id[..].try_into().map_err(refused)?;
        let decide = Salvage { examination: 0, decision: Some(decision.clone()) };
        let others: Vec<ReachableMember> =
            self.answering.iter().filter(|member| member.id != chosen.id).cloned().collect();
        for other in &others {
            other.ask(decide.clone()).map_err(interrupted)?;
        }
        for other in &others {
            let disk = disk_of(id, NodeId(other.id), NodeId(chosen.id));
            let has_left =
                || other.ask(Salvage::default()).is_ok_and(|reply| reply.data[..] == disk);
            self.wait(&format!("{} has not restarted", other.name), has_left)
                .map_err(interrupted)?;
        }
        if !others.is_empty() {
            self.check_has_most(chosen).map_err(interrupted)?;
        }
        chosen.ask(decide).map_err(interrupted)?;
        let is_whole = |status: Status| {
            let counts = |member: &ReachableMember| {
                status.node(&member.name).is_some_and(|node| node.has_its_role())
            };
            status.epoch > rescue.epoch
                && status.master.is_some()
                && self.answering.iter().all(counts)
        };
        let what = format!(
            "{} has accepted the salvage, but not all nodes are in sync with it yet",
            chosen.name
        );
        self.wait(&what, || chosen.client.status().is_ok_and(is_whole))
    }

    /// Checks that no member is ahead of `chosen`. The master may have changed before the others had stopped.
    fn check_has_most(&mut self, chosen: &ReachableMember) -> Result<(), Failure> {
        self.examine()?;
        let end = |member: &ReachableMember| (member.report().epoch, member.report().seq);
        let own = self.with_data().find(|member| member.id == chosen.id).map(end);
        match self.with_data().find(|member| Some(end(member)) > own) {
            Some(other) => {
                Err(refused(format!("{} has more data than {} by now", other.name, chosen.name)))
            }
            None => Ok(()),
        }
    }

    fn wait(&self, failure: &str, mut is_done: impl FnMut() -> bool) -> Result<(), Failure> {
        let began = Instant::now();
        while !is_done() {
            if began.elapsed() > self.patience {
                return Err(unknown(&format!(
                    "{failure}. If a node is down, its log has the reason."
                )));
            }
            sleep(POLL);
        }
        Ok(())
    }
}

impl ReachableMember {
    pub fn report(&self) -> &Report {
        &self.finding.as_ref().expect("the members were examined").report
    }

    pub fn knows_cluster(&self) -> bool {
        self.finding.as_ref().is_some_and(|finding| finding.knows_cluster)
    }

    fn ask(&self, salvage: Salvage) -> Result<AdminReply, Failure> {
        let changes = salvage.decision.is_some();
        let verb = Verb::Salvage(salvage);
        let reply = if changes { self.client.change(verb) } else { self.client.look(verb) };
        reply.map_err(|failure| match failure {
            Failure::Refused(why) => Failure::Refused(format!("{}: {why}", self.name)),
            other => other,
        })
    }
}

fn interrupted(failure: Failure) -> Failure {
    Failure::Unknown(format!(
        "{failure}\nThe salvage is not complete, and commits may wait. No data is removed. When all nodes run, repeat: \
         packmaster ctl salvage"
    ))
}
