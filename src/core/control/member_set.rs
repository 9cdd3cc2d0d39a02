//! What is known of a member: its name, its role, its addresses, and whether it is preferred as master.
//!
//! These values first come from the member's configuration. Administrators can change them with `ctl member set`, and
//! the newest change wins. A node reports its configuration at every start, and the state remembers the report, so only
//! values edited since the previous report take effect. Thus a restart never undoes what an administrator has set.
//! The role in the configuration counts only before the first election.
//!
//! A new role takes effect in the small steps of `members`.

use packmaster_proto::control as pb;

use super::DecisionKind;
use super::apply::{AUTOMATIC, CommandResult, refuse_if, truncate_text};
use super::refusal::Refusal;
use super::state::{Member, MemberConfig, Role, State};
use crate::types::NodeId;

impl MemberConfig {
    fn from_member(member: &Member) -> MemberConfig {
        MemberConfig {
            name: member.name.clone(),
            durus: member.durus.clone(),
            peer: member.peer.clone(),
            http: member.http.clone(),
            priority: member.priority,
            may_be_master: member.may_be_master,
        }
    }
}

impl Member {
    /// Whether `name` is the member's name, or the former name that its configuration and certificate still have.
    pub fn answers_to(&self, name: &str) -> bool {
        self.name == name
            || self.configured.as_ref().is_some_and(|configured| configured.name == name)
    }

    /// Records the values of a new member as those of its configuration.
    pub(super) fn with_config_recorded(self) -> Member {
        let configured = Some(MemberConfig::from_member(&self));
        Member { configured, moved: false, ..self }
    }

    fn merge_reported_config(&self, reported: Member) -> Member {
        let reported = Member { role: self.role, ..reported.with_config_recorded() };
        let Some(before) = &self.configured else {
            return Member { moved: self.is_moved_given_peer(&reported.peer), ..reported };
        };
        let text = |reported: String, before: &String, present: &String| {
            if reported == *before { present.clone() } else { reported }
        };
        let peer = text(reported.peer, &before.peer, &self.peer);
        let is_same = reported.priority == before.priority;
        let priority = if is_same { self.priority } else { reported.priority };
        let is_same = reported.may_be_master == before.may_be_master;
        let may_be_master = if is_same { self.may_be_master } else { reported.may_be_master };
        Member {
            name: text(reported.name, &before.name, &self.name),
            durus: text(reported.durus, &before.durus, &self.durus),
            http: text(reported.http, &before.http, &self.http),
            moved: self.is_moved_given_peer(&peer),
            peer,
            priority,
            may_be_master,
            ..reported
        }
    }

    fn with_admin_change(&self, change: &pb::MemberChange) -> Result<Member, Refusal> {
        let text =
            |new: &Option<String>, present: &String| truncate_text(new.as_ref().unwrap_or(present));
        let role = match &change.role {
            None => self.role,
            Some(name) => Role::from_name(name)
                .ok_or_else(|| format!("{name:?} is not a role: use voter or learner"))?,
        };
        refuse_if((role == Role::Witness) != (self.role == Role::Witness), || {
            format!(
                "a witness has no data, so a role cannot change to or from witness: remove {}, and add it again with \
                 an empty data directory and --role {}",
                self.name,
                role.name()
            )
        })?;
        let peer = text(&change.peer, &self.peer);
        Ok(Member {
            role,
            name: text(&change.name, &self.name),
            durus: text(&change.durus, &self.durus),
            http: text(&change.http, &self.http),
            moved: self.is_moved_given_peer(&peer),
            peer,
            priority: change.priority.unwrap_or(self.priority),
            may_be_master: change.may_be_master.unwrap_or(self.may_be_master),
            ..self.clone()
        })
    }

    fn is_moved_given_peer(&self, peer: &str) -> bool {
        self.moved || (self.disk_uuid.is_some() && !self.peer.is_empty() && self.peer != peer)
    }

    /// Describes how `after` differs from this member, for people; empty if it does not.
    fn describe_differences(&self, after: &Member) -> String {
        let yes = |flag: bool| if flag { "yes" } else { "no" }.to_owned();
        let values = |member: &Member| {
            [
                ("name", member.name.clone()),
                ("role", member.role.name().to_owned()),
                ("priority", member.priority.to_string()),
                ("may_be_master", yes(member.may_be_master)),
                ("peer", member.peer.clone()),
                ("durus", member.durus.clone()),
                ("http", member.http.clone()),
            ]
        };
        let both = values(self).into_iter().zip(values(after));
        let changed = both.filter(|((_, old), (_, new))| old != new);
        let lines = changed.map(|((what, old), (_, new))| format!("{what} = {new}, was {old}"));
        lines.collect::<Vec<_>>().join("; ")
    }

    /// Describes the values in effect that differ from this member's configuration; empty if none do.
    pub(crate) fn differs_from_configuration(&self) -> String {
        let Some(reported) = self.configured.clone() else { return String::new() };
        let MemberConfig { name, durus, peer, http, priority, may_be_master } = reported;
        let configured =
            Member { name, durus, peer, http, priority, may_be_master, ..self.clone() };
        configured.describe_differences(self)
    }
}

impl State {
    /// Merges the configuration that a member has reported. Returns the updated member.
    pub(super) fn merge_member_report(&mut self, at: u64, reported: Member) -> Member {
        let present = &self.members[&reported.id];
        let role = if self.mastership.is_none() { reported.role } else { present.role };
        let mut member = Member { role, ..present.merge_reported_config(reported) };
        // Keep a member that may be master. Before the first election this is not checked, since the other members'
        // values are only those in the local configuration.
        if self.mastership.is_some() && !self.has_possible_master_with(&member) {
            member.may_be_master = present.may_be_master;
        }
        let changes = present.describe_differences(&member);
        let is_edited = present.configured.is_some() && !changes.is_empty();
        let configs = present.configured.as_ref().zip(member.configured.as_ref());
        let is_renamed = configs.is_some_and(|(old, new)| old.name != new.name);
        if self.mastership.is_some() && (present.peer != member.peer || is_renamed) {
            // All nodes connect to the new address, and accept only certificates with the new name.
            self.last_member_change_index = self.applied_index;
        }
        if self.mastership.is_some() && is_edited {
            let why = format!("{}'s configuration was edited: {changes}", member.name);
            self.add_history(at, DecisionKind::MemberSet, Some(member.id), AUTOMATIC, &why);
        }
        member
    }

    /// Describes what this change would alter in a member, for people; empty if nothing.
    pub(crate) fn changes_of(
        &self,
        node: NodeId,
        change: &pb::MemberChange,
    ) -> Result<String, Refusal> {
        self.check_is_member(node)?;
        let present = &self.members[&node];
        Ok(present.describe_differences(&present.with_admin_change(change)?))
    }

    pub(super) fn on_member_set(&mut self, at: u64, set: &pb::MemberSet) -> CommandResult {
        self.check_members_unchanged(set.after)?;
        let node = NodeId(set.node);
        self.check_is_member(node)?;
        // Until the first election, each node takes the other members' values from its own configuration.
        refuse_if(self.mastership.is_none(), || {
            "the cluster has not had its first election yet: edit the configurations instead".into()
        })?;
        let present = &self.members[&node];
        let name = &present.name;
        let member =
            present.with_admin_change(set.change.as_ref().ok_or("no change was specified")?)?;
        let changes = present.describe_differences(&member);
        let is_same = changes.is_empty();
        refuse_if(is_same, || format!("nothing to change: {name} already has these values"))?;
        let is_new_role = member.role != present.role;
        refuse_if(is_new_role && self.leaving_members.contains(&node), || {
            format!("{name} is leaving the cluster, so its role cannot change")
        })?;
        refuse_if(!self.has_possible_master_with(&member), || {
            format!("without {name} there would be no master: no other voter may be master")
        })?;
        for (new, old) in [(&member.peer, &present.peer), (&member.http, &present.http)] {
            let is_invalid = new != old && !is_host_and_port(new);
            refuse_if(is_invalid, || format!("{new:?} is not HOST:PORT, such as 10.0.0.1:3972"))?;
        }
        if member.peer != present.peer
            && let Some(owner) = self.members.values().find(|other| other.peer == member.peer)
        {
            return Err(format!("{} already has the address {}", owner.name, member.peer).into());
        }
        if member.name != present.name {
            check_name(&member.name)?;
            let is_taken =
                self.members().any(|other| other.id != node && other.answers_to(&member.name));
            refuse_if(is_taken, || format!("another member has the name {}", member.name))?;
        }
        let why = with_reason(&format!("{name}: {changes}"), &set.reason);
        if member.name != *name {
            self.record_former_name(name.clone(), node);
        }
        self.members.insert(node, member);
        self.last_member_change_index = self.applied_index;
        self.add_history(at, DecisionKind::MemberSet, Some(node), &set.asked_by, &why);
        Ok(())
    }

    /// Whether some data voter may still be master after one member is replaced by `changed`. A member that is still
    /// joining does not count: the election in which it joins needs a master.
    fn has_possible_master_with(&self, changed: &Member) -> bool {
        let others = self.members.values().filter(|other| other.id != changed.id);
        let voters = self.voters();
        others.chain([changed]).any(|member| {
            let stays = voters.contains(&member.id) && !self.leaving_members.contains(&member.id);
            stays && member.role == Role::Voter && member.may_be_master
        })
    }
}

/// Checks the name of a member or a cluster.
pub fn check_name(name: &str) -> Result<(), Refusal> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_invalid = name.chars().all(|c| c == '.') || name.len() > 64 || !name.chars().all(fits);
    refuse_if(is_invalid, || format!("{name:?} must be 1 to 64 letters, digits, '-', '_' or '.'"))
}

fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    !host.is_empty() && port.parse().is_ok_and(|port: u16| port > 0)
}

/// Appends the administrator's reason, if there is one, to the text of a decision.
pub(super) fn with_reason(why: &str, reason: &str) -> String {
    if reason.is_empty() { why.to_owned() } else { format!("{why}. Reason: {reason}") }
}
