//! Keeps two members with the CA key from giving out the same name.
//!
//! A member first writes its invitation into its own ledger, and then merges that with the ledgers of the members that
//! it reaches. Of two members that do so with the same name, at least one finds the other's invitation, provided that
//! they have a ledger in common. They do if each has reached a majority of the voters, or all members that may have the
//! key. A member that reaches neither appends its own name to the invited name, which makes that name unique.

use std::collections::BTreeSet;

use packmaster_core::admin::model::{NodeStatus, Status};

use super::ledger::{EnrolmentLedger, Invitation};

/// Whether any other invitation for a name would have been found. `reached` has the names of the other members whose
/// invitations were read after the new one was written.
pub(crate) fn has_reached_enough_ledgers(status: &Status, reached: &BTreeSet<String>) -> bool {
    let is_reached =
        |node: &&NodeStatus| node.name == status.answered_by || reached.contains(&node.name);
    let may_have_key = |node: &&NodeStatus| {
        status.authority.as_ref().is_none_or(|authority| {
            authority.holders.contains(&node.name) || authority.not_trusting.contains(&node.name)
        })
    };
    let voters = || status.nodes.iter().filter(|node| node.raft_voter);
    let keeping = voters().filter(is_reached).count();
    2 * keeping > voters().count()
        || status.nodes.iter().filter(may_have_key).all(|node| is_reached(&node))
}

impl EnrolmentLedger {
    /// Whether another open invitation has the name of the one with this secret. If the name `must_be_new`, it also
    /// counts if somebody has had the name.
    pub fn is_invited_name_contested(&self, secret: &str, must_be_new: bool, now_s: u64) -> bool {
        let Some(own) = self.invitations.iter().find(|own| own.secret_hash == secret) else {
            return true;
        };
        let is_rival = |other: &Invitation| {
            other.secret_hash != secret && other.name == own.name && other.is_open(now_s)
        };
        self.invitations.iter().any(is_rival)
            || (must_be_new && self.used_names.contains(&own.name))
    }

    pub fn cancel_unsent_invitation(&mut self, secret: &str) {
        for own in self.invitations.iter_mut().filter(|own| own.secret_hash == secret) {
            own.is_withdrawn = true;
            own.is_unsent = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use packmaster_core::admin::status::authority::AuthorityStatus;
    use packmaster_core::admin::{status, testing};

    use super::*;

    const VOTERS: usize = 3;
    type Rule = fn(&Status, &BTreeSet<String>) -> bool;

    /// The members 0 and 1 invite under one name. An exchange has two steps: the other member merges, and the reply
    /// arrives.
    #[derive(Clone, Debug, Default)]
    struct Model {
        ledgers: [EnrolmentLedger; VOTERS],
        has_written: [bool; 2],
        replies: [Vec<(usize, EnrolmentLedger)>; 2],
        asked: [BTreeSet<usize>; 2],
        reached: [BTreeSet<String>; 2],
        has_decided: [bool; 2],
        given: usize,
    }

    /// Member 2 has the key or not.
    fn status_at(member: usize, has_key: bool) -> Status {
        let mut status = status::status(&testing::view(1));
        let template = NodeStatus { raft_voter: true, ..status.nodes[0].clone() };
        let node = |index: usize| NodeStatus { name: index.to_string(), ..template.clone() };
        status.nodes = Vec::from_iter((0..VOTERS).map(node));
        status.answered_by = member.to_string();
        let holders = Vec::from_iter((0..2 + usize::from(has_key)).map(|index| index.to_string()));
        Status { authority: Some(AuthorityStatus { holders, ..Default::default() }), ..status }
    }

    impl Model {
        fn steps_of(&self, me: usize, status: &Status, rule: Rule) -> Vec<Model> {
            let (mut next, secret) = (self.clone(), me.to_string());
            if self.has_decided[me] {
                return Vec::new();
            }
            if !self.has_written[me] {
                let invitation = Invitation {
                    name: "n4".into(),
                    secret_hash: secret,
                    expires_at_s: 9,
                    ..Default::default()
                };
                next.has_decided[me] = next.ledgers[me].add_invitation(invitation, 0).is_err();
                next.has_written[me] = true;
                return vec![next];
            }
            let mut steps = Vec::new();
            for other in (0..VOTERS).filter(|other| *other != me && !self.asked[me].contains(other))
            {
                let mut asked = self.clone();
                asked.ledgers[other].merge(self.ledgers[me].clone(), 0);
                asked.asked[me].insert(other);
                asked.replies[me].push((other, asked.ledgers[other].clone()));
                steps.push(asked);
            }
            let mut answered = self.clone();
            if let Some((other, reply)) = answered.replies[me].pop() {
                answered.ledgers[me].merge(reply, 0);
                answered.reached[me].insert(other.to_string());
                steps.push(answered);
            }
            // It may stop waiting at any time.
            if rule(status, &self.reached[me])
                && !self.ledgers[me].is_invited_name_contested(&secret, true, 0)
            {
                next.given += 1;
            } else {
                next.ledgers[me].cancel_unsent_invitation(&secret);
            }
            (next.asked[me], next.reached[me], next.replies[me]) = Default::default();
            next.has_decided[me] = true;
            steps.push(next);
            steps
        }

        /// How often the name is given out at most, in any order of the steps.
        fn most_given(
            &self,
            statuses: &[Status; 2],
            rule: Rule,
            seen: &mut HashSet<String>,
        ) -> usize {
            if !seen.insert(format!("{self:?}")) {
                return 0;
            }
            let steps = (0..2).flat_map(|me| self.steps_of(me, &statuses[me], rule));
            steps.map(|next| next.most_given(statuses, rule, seen)).max().unwrap_or(self.given)
        }
    }

    fn most_given(has_key: bool, rule: Rule) -> usize {
        let statuses = [0, 1].map(|member| status_at(member, has_key));
        Model::default().most_given(&statuses, rule, &mut HashSet::new())
    }

    #[test]
    fn a_name_is_given_once_in_every_order_of_the_steps() {
        for has_key in [false, true] {
            assert_eq!(most_given(has_key, has_reached_enough_ledgers), 1, "{has_key}");
        }
    }

    #[test]
    fn the_model_notices_a_weaker_rule() {
        assert_eq!(most_given(false, |_, _| true), 2, "nobody is asked");
    }
}
