//! Identities: founding a cluster, granting and relinquishing identities, and rescues.
//!
//! Three members, each with a host and a disk in it, and one spare disk. File contents are left to the other models:
//! here a disk is blank or belongs to a cluster, and may or may not remember all that its node has said. The rules:
//!
//! * The first host founds a cluster when every listed member has said that it is blank. The answer is binding: a
//!   node that has given it refuses any earlier founding, which may still be under way.
//! * Foundings and grants name the disk that they are for. They do not apply to a disk that was wiped since.
//! * A node that has forgotten something gives up its identity durably before it says so. It would detect a lost Raft
//!   log again after a crash, but only other nodes can detect a disk rollback, and they may be unreachable.
//! * An incarnation gets an unused node number, because messages of the previous one may still arrive.
//! * A rescue makes another cluster, with an id of its own.
//!
//! What is reduced, and why nothing is lost by it:
//!
//! * Messages are steps that happen any time later, or never. A node that takes no part in a step may be down or cut
//!   off, so the state records neither. Only the founder's process remembers something: which nodes it has asked.
//! * Raft is a list of members that changes while a majority of its voters can speak. That a new voter waits for its
//!   data, and the order of changes, are in `data_voters` and `raft_voters`.
//! * A node number stands for the disk it was given to. A disk that loses its identity counts as another, and what
//!   nobody can refer to any more is forgotten.
//! * An earlier image of a disk is trusted unless another node remembers more. It is assumed to be undetectable then.
//!
//! `nothing_is_for_ever` also shows that from every state, steps without further faults lead to one cluster with all
//! members. That needs a command besides disk replacement and rescue: after two rescues there may be two clusters,
//! each with a majority, and only a person can end one.
//!
//! The search has one fault. Two can be too many: if the only disk of a rescued cluster is the spare while another
//! cluster is founded on blank disks, and returns later, two clusters exist that no rescue divides. No node could know.

mod state;

use std::collections::HashMap;

pub use state::{
    CLUSTERS_MAX, Cluster, Disk, GONE, HOSTS, Member, Step, ViolatedProperty, VoterStateIntegrity,
    World,
};
use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A cluster is founded when every listed member has said that it is blank, not a majority of them.
    AllAreBlank,
    /// A node that has reported being blank refuses any founding that began before that report.
    AnswerBinds,
    /// A founding or a grant is for the disk that asked, not for whichever disk is there now.
    GrantNamesDisk,
    /// A node that has lost state reports the loss only after its marker file is durable.
    MarkerFirst,
    /// A new incarnation of a member gets a node number that was never used before.
    NumbersNeverReused,
    /// A rescued cluster has an id of its own.
    RescueNewId,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The number of faults, including replaced disks and needless rescues.
    pub faults: u8,
}

pub type Identity = ProtocolModel<Scope, Rule>;

impl Identity {
    fn add_cluster(&self, w: &mut World, cluster: Cluster) -> u8 {
        let place = w.clusters.iter().position(|cluster| cluster.id == 0).expect("enabled");
        w.clusters[place] = cluster;
        place as u8 + 1
    }

    fn found(&self, w: &mut World) {
        let members = w.asked.map(|uuid| Member { uuid, votes: true, ..Member::default() });
        let cluster = Cluster { id: w.new_id(), members, founded: true, ..Cluster::default() };
        let number = self.add_cluster(w, cluster);
        self.take(w, 0, number);
    }

    fn take(&self, w: &mut World, host: usize, cluster: u8) {
        let uuid = w.disks[host].uuid;
        let member = &mut w.clusters[usize::from(cluster) - 1].members[host];
        if member.taken {
            w.broken |= ViolatedProperty::OneIncarnation as u8;
        }
        *member = Member { uuid, votes: true, taken: true, ..*member };
        w.disks[host] = Disk { uuid, cluster, ..Disk::default() };
    }

    fn grant(&self, w: &mut World, host: usize, cluster: u8) {
        let disk = &mut w.disks[host];
        let mut uuid = disk.uuid;
        if !disk.marker && disk.cluster != 0 {
            // The request was sent before the marker was durable, and the process has died.
            (disk.told, uuid) = (true, GONE);
        }
        let member = &mut w.clusters[usize::from(cluster) - 1].members[host];
        let reused = !self.on(Rule::NumbersNeverReused) && member.taken;
        *member = Member { uuid, reused, ..Member::default() };
    }

    /// A new cluster of one node, from the disk of `host`.
    fn rescue(&self, w: &mut World, host: usize) {
        let old = usize::from(w.disks[host].cluster) - 1;
        let id = if self.on(Rule::RescueNewId) { w.new_id() } else { w.clusters[old].id };
        w.clusters[old].superseded = true;
        w.renew(host);
        let number = self.add_cluster(w, Cluster { id, ..Cluster::default() });
        self.take(w, host, number);
    }

    fn perform(&self, w: &mut World, step: Step) {
        w.faults += u8::from(step.is_fault());
        match step {
            Step::Ask(host) => {
                w.asked[0] = w.disks[0].uuid;
                let uuid = w.disks[usize::from(host)].uuid;
                w.asked[usize::from(host)] = uuid;
                if self.on(Rule::AnswerBinds) {
                    let members = w
                        .clusters
                        .iter_mut()
                        .map(|cluster| &mut cluster.members[usize::from(host)]);
                    members
                        .filter(|member| member.uuid == uuid)
                        .for_each(|member| member.uuid = GONE);
                }
            }
            Step::Found => self.found(w),
            Step::Take { host, cluster } => self.take(w, usize::from(host), cluster),
            Step::Relinquish(host) => {
                w.renew(usize::from(host));
                w.disks[usize::from(host)].marker = true;
            }
            Step::Grant { host, cluster } => self.grant(w, usize::from(host), cluster),
            Step::Rescue(host) | Step::Misjudge(host) => self.rescue(w, usize::from(host)),
            Step::End(cluster) => w.clusters[usize::from(cluster) - 1].superseded = true,
            Step::Wipe(host) => {
                w.renew(usize::from(host));
                let uuid = w.disks[usize::from(host)].uuid;
                w.disks[usize::from(host)] = Disk { uuid, ..Disk::default() };
            }
            Step::LoseLog(host) => w.disks[usize::from(host)].memory = VoterStateIntegrity::Lost,
            Step::RollBack(host) => w.disks[usize::from(host)].memory = VoterStateIntegrity::Old,
            Step::Swap(host) => w.disks.swap(usize::from(host), HOSTS),
        }
        self.tidy(w);
    }

    fn tidy(&self, w: &mut World) {
        // The founder forgets whom it has asked when its process exits or it gets an identity.
        if w.disks[0].uuid != w.asked[0] || w.disks[0].cluster != 0 {
            w.asked = [0; HOSTS];
        }
        for number in 1..=CLUSTERS_MAX as u8 {
            let cluster = w.clusters[usize::from(number) - 1];
            if cluster.served || !w.has_majority(number) {
                continue;
            }
            w.clusters[usize::from(number) - 1].served = true;
            let hosts = &w.disks[..HOSTS];
            let lives = |other: u8| {
                let cluster = &w.clusters[usize::from(other) - 1];
                let is_there = hosts.iter().any(|disk| disk.cluster == other);
                other != number && cluster.served && !cluster.superseded && is_there
            };
            if cluster.founded && !cluster.superseded && (1..=CLUSTERS_MAX as u8).any(lives) {
                w.broken |= ViolatedProperty::OneCluster as u8;
            }
        }
    }

    /// Removes the clusters of which nothing is left, since they make no difference.
    fn forget(&self, w: &mut World) {
        for place in (0..CLUSTERS_MAX).rev() {
            let number = place as u8 + 1;
            let is_there = |member: &Member| member.uuid != 0 && member.uuid != GONE;
            let is_known = w.disks.iter().any(|disk| disk.cluster == number);
            if is_known || w.clusters[place].members.iter().any(is_there) {
                continue;
            }
            w.clusters[place..].rotate_left(1);
            w.clusters[CLUSTERS_MAX - 1] = Cluster::default();
            let later = w.disks.iter_mut().filter(|disk| disk.cluster > number);
            later.for_each(|disk| disk.cluster -= 1);
        }
        let ids = w.clusters.map(|cluster| cluster.id);
        for cluster in w.clusters.iter_mut().filter(|cluster| cluster.id != 0) {
            let first = ids.iter().position(|id| *id == cluster.id).expect("its own");
            cluster.id = first as u8 + 1;
        }
    }

    /// Checks that every reachable state can lead to a whole cluster without further faults. Returns the state count.
    pub fn nothing_is_for_ever(&self) -> usize {
        let mut numbers: HashMap<World, usize> = HashMap::new();
        let mut states = self.init_states();
        numbers.insert(states[0], 0);
        let mut before: Vec<Vec<usize>> = vec![Vec::new()];
        let mut place = 0;
        let mut steps = Vec::new();
        while place < states.len() {
            let world = states[place];
            self.actions(&world, &mut steps);
            for step in steps.drain(..) {
                let next = self.next_state(&world, step).expect("possible");
                let number = *numbers.entry(next).or_insert_with(|| {
                    states.push(next);
                    before.push(Vec::new());
                    states.len() - 1
                });
                if !step.is_fault() {
                    before[number].push(place);
                }
            }
            place += 1;
        }
        let mut ends_well: Vec<bool> = states.iter().map(World::is_whole).collect();
        let mut open: Vec<usize> = (0..states.len()).filter(|place| ends_well[*place]).collect();
        while let Some(place) = open.pop() {
            for earlier in &before[place] {
                if !ends_well[*earlier] {
                    ends_well[*earlier] = true;
                    open.push(*earlier);
                }
            }
        }
        if let Some(stuck) = ends_well.iter().position(|ends_well| !ends_well) {
            panic!("NothingForever: no way out of {:?}", states[stuck]);
        }
        states.len()
    }
}

impl World {
    /// Gives the disk of `host` a new uuid, so that references to the old uuid match nothing.
    fn renew(&mut self, host: usize) {
        let uuid = self.disks[host].uuid;
        let members = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.members);
        let known = members.map(|member| &mut member.uuid).chain(&mut self.asked);
        known.filter(|known| **known == uuid).for_each(|known| *known = GONE);
    }

    fn new_id(&self) -> u8 {
        self.clusters.iter().map(|cluster| cluster.id).max().expect("not empty") + 1
    }

    fn member(&self, host: usize, cluster: u8) -> Member {
        match cluster {
            0 => Member::default(),
            _ => self.clusters[usize::from(cluster) - 1].members[host],
        }
    }

    /// Whether the node of this host takes part, as far as it can know.
    fn speaks(&self, host: usize) -> bool {
        let disk = &self.disks[host];
        disk.cluster != 0 && !disk.marker && disk.memory != VoterStateIntegrity::Lost
    }

    fn is_current(&self, host: usize, cluster: u8) -> bool {
        let disk = &self.disks[host];
        disk.cluster == cluster && disk.uuid == self.member(host, cluster).uuid
    }

    fn has_majority(&self, cluster: u8) -> bool {
        let voters = (0..HOSTS).filter(|host| self.member(*host, cluster).votes);
        let there =
            voters.clone().filter(|host| self.speaks(*host) && self.is_current(*host, cluster));
        there.count() > voters.count() / 2
    }

    fn any_majority(&self) -> bool {
        let clusters = (1..).zip(&self.clusters).filter(|(_, cluster)| !cluster.superseded);
        clusters.into_iter().any(|(number, _)| self.has_majority(number))
    }

    /// Whether one cluster has all members.
    fn is_whole(&self) -> bool {
        let cluster = self.disks[0].cluster;
        cluster != 0 && (0..HOSTS).all(|host| self.speaks(host) && self.is_current(host, cluster))
    }
}

impl Model for Identity {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::default();
        for (uuid, disk) in (1..).zip(&mut world.disks) {
            disk.uuid = uuid;
        }
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 {
            return;
        }
        let has_room = w.clusters[CLUSTERS_MAX - 1].id == 0;
        let is_blank = |host: usize| w.disks[host].cluster == 0;
        let hosts = 0..HOSTS;
        if is_blank(0) {
            let news = hosts.clone().skip(1).filter(|host| is_blank(*host));
            let news = news.filter(|host| w.asked[*host] != w.disks[*host].uuid);
            out.extend(news.map(|host| Step::Ask(host as u8)));
            let answers = w.asked.iter().filter(|uuid| **uuid != 0).count();
            if has_room
                && (answers == HOSTS || (answers > HOSTS / 2 && !self.on(Rule::AllAreBlank)))
            {
                out.push(Step::Found);
            }
        }
        let clusters = (1..).zip(&w.clusters).filter(|(_, cluster)| !cluster.superseded);
        let living: Vec<u8> =
            clusters.map(|(number, _)| number).filter(|number| w.has_majority(*number)).collect();
        if living.len() > 1 {
            out.extend(living.into_iter().map(Step::End));
        }
        for host in hosts {
            self.of_a_host(w, host, out);
            let disk = &w.disks[host];
            if !w.any_majority() && disk.cluster != 0 && has_room {
                out.push(Step::Rescue(host as u8));
            }
            if w.faults < self.scope.faults {
                self.faults_of(w, host, has_room, out);
            }
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        if self.on(Rule::GrantNamesDisk) {
            self.forget(&mut next);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Identity>> {
        vec![
            Property::always("OneCluster", |_, w: &World| {
                w.broken & ViolatedProperty::OneCluster as u8 == 0
            }),
            Property::always("RescueFences", |_, w: &World| {
                let speaking = (0..HOSTS).filter(|host| w.speaks(*host));
                let known = speaking.map(|host| w.disks[host].cluster);
                let known: Vec<(u8, u8)> =
                    known.map(|number| (w.clusters[usize::from(number) - 1].id, number)).collect();
                known.iter().all(|(id, number)| {
                    known.iter().all(|other| other.0 != *id || other.1 == *number)
                })
            }),
            Property::always("OneIncarnation", |_, w: &World| {
                let members = w.clusters.iter().flat_map(|cluster| &cluster.members);
                let once = members.into_iter().all(|member| !member.reused);
                once && w.broken & ViolatedProperty::OneIncarnation as u8 == 0
            }),
            Property::always("SilentBeforeTold", |_, w: &World| {
                (0..HOSTS).all(|host| !w.speaks(host) || !w.disks[host].told)
            }),
            Property::sometimes("a whole cluster", |_, w: &World| w.is_whole()),
            Property::sometimes(
                "a whole cluster after every fault",
                |model: &Identity, w: &World| w.is_whole() && w.faults == model.scope.faults,
            ),
            Property::sometimes("two clusters, one of them by a rescue", |_, w: &World| {
                w.clusters.iter().filter(|cluster| cluster.served).count() > 1
            }),
        ]
    }
}

impl Identity {
    fn of_a_host(&self, w: &World, host: usize, out: &mut Vec<Step>) {
        let disk = &w.disks[host];
        let number = host as u8;
        let is_free = disk.cluster == 0 || disk.marker;
        for cluster in 1..=CLUSTERS_MAX as u8 {
            let member = w.member(host, cluster);
            let is_meant = member.uuid == disk.uuid || !self.on(Rule::GrantNamesDisk);
            if is_free && member.uuid != 0 && is_meant {
                out.push(Step::Take { host: number, cluster });
            }
            let may_ask = is_free
                || (!self.on(Rule::MarkerFirst)
                    && disk.memory != VoterStateIntegrity::Whole
                    && !disk.told);
            let grants =
                w.has_majority(cluster) && !w.clusters[usize::from(cluster) - 1].superseded;
            if may_ask && member.uuid != disk.uuid && grants {
                out.push(Step::Grant { host: number, cluster });
            }
        }
        // A node relinquishes its identity if it has forgotten something, is retired, or its cluster is gone.
        if is_free {
            return;
        }
        let is_over = w.clusters[usize::from(disk.cluster) - 1].superseded;
        let is_elsewhere = (is_over || !w.has_majority(disk.cluster)) && w.any_majority();
        if disk.memory != VoterStateIntegrity::Whole
            || !w.is_current(host, disk.cluster)
            || is_elsewhere
        {
            out.push(Step::Relinquish(number));
        }
    }

    fn faults_of(&self, w: &World, host: usize, has_room: bool, out: &mut Vec<Step>) {
        let disk = &w.disks[host];
        let host = host as u8;
        if disk.cluster != 0 {
            out.push(Step::Wipe(host));
            if disk.memory == VoterStateIntegrity::Whole && !disk.marker {
                out.extend([Step::LoseLog(host), Step::RollBack(host)]);
            }
            if has_room && w.any_majority() {
                out.push(Step::Misjudge(host));
            }
        }
        out.push(Step::Swap(host));
    }
}

impl TraceableModel for Identity {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| format!("{step:?}"));
        format!("{step:<32} in {world:?}")
    }
}
