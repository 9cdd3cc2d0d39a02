//! A load balancer polls all nodes, first during a pack and then while some are cut off. The run has no other faults.

use packmaster_core::admin::model::Status;
use packmaster_core::admin::status::readiness::{Judgement, check_own_health, is_master, is_ready};
use packmaster_core::delays::SWITCH_PATIENCE_MS;
use packmaster_proto::admin;
use packmaster_proto::admin::AdminReply;
use packmaster_proto::admin::admin_request::Verb;

use super::World;
use crate::faults::Fault;

/// A node reports within this time that it is cut off, which leaves half a second for the balancer. In microseconds.
const SAYS_NO_US: u64 = 1_500_000;
const CUT_US: u64 = 4_000_000;
const ASK_EVERY_US: u64 = 20_000;
const ASK_FOR_PACK_EVERY_US: u64 = 500_000;
const PACK_WITHIN_US: u64 = 60_000_000;

impl World {
    pub(super) fn ask_as_balancer(&mut self) {
        if !self.options.cuts {
            return;
        }
        if let Some(durability) = self.options.durability {
            let settings = vec![("durability", durability.to_owned())];
            self.inject(&Fault::Setting { by: 0, settings });
        }
        self.until(self.now + SAYS_NO_US, |_| false);
        self.ask_during_a_pack();
        self.until(self.now + SAYS_NO_US, |_| false);
        self.cut_and_ask();
    }

    fn ask_during_a_pack(&mut self) {
        let generation = |world: &World| world.ledger.current(0).map(|(generation, _)| generation);
        let (before, deadline) = (generation(self), self.now + PACK_WITHIN_US);
        let (mut rounds_after, mut ask_at) = (10, self.now);
        while rounds_after > 0 {
            assert!(self.now < deadline, "violated PackSucceeds: no pack has completed");
            // The request is refused while another pack ends.
            if self.now >= ask_at && generation(self) == before {
                ask_at = self.now + ASK_FOR_PACK_EVERY_US;
                self.inject(&Fault::Pack { by: 0 });
            }
            (0..self.options.data_nodes()).for_each(|node| self.check_ready(node));
            self.until(self.now + ASK_EVERY_US, |_| false);
            rounds_after -= u32::from(generation(self) > before);
        }
    }

    fn cut_and_ask(&mut self) {
        let (nodes, data_nodes) = (self.hosts.len(), self.options.data_nodes());
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let slave = (master + 1) % data_nodes;
        let cut_off = match self.rng.below(3) {
            0 => vec![slave],
            1 if nodes == 5 => vec![master, slave],
            _ => vec![master],
        };
        let (sends, receives) = [(false, false), (true, false), (false, true)][self.rng.index(3)];
        let mut ways = Vec::new();
        for &node in &cut_off {
            for other in (0..nodes).filter(|other| !cut_off.contains(other)) {
                ways.extend((!sends).then_some((node, other)));
                ways.extend((!receives).then_some((other, node)));
            }
        }
        self.inject(&Fault::Cut { ways, us: 2 * CUT_US });
        let end = self.now + CUT_US;
        self.until(self.now + SAYS_NO_US, |_| false);
        while self.now < end {
            for &node in &cut_off {
                let status = self.status_of(node);
                let answers = [is_ready(&status), is_master(&status)];
                assert!(
                    answers.iter().all(Result::is_err) && check_own_health(&status).is_ok(),
                    "violated CutOffSaysNo: n{} is cut off, and answers {answers:?} and {:?}",
                    node + 1,
                    check_own_health(&status)
                );
            }
            self.until(self.now + 5 * ASK_EVERY_US, |_| false);
        }
        self.count(if cut_off == [slave] { "a slave said no" } else { "a master said no" });
        self.count(if sends || receives {
            "cut in one direction"
        } else {
            "cut in both directions"
        });
        if cut_off == [slave] && self.options.witness && self.ledger.is_alone(master) {
            let ways = vec![(master, nodes - 1), (nodes - 1, master)];
            self.inject(&Fault::Cut { ways, us: CUT_US });
            self.until(self.now + 2 * SAYS_NO_US, |_| false);
            self.check_ready(master);
            self.count("a sole voter stayed ready");
        }
    }

    fn check_ready(&mut self, node: usize) {
        if let Err(why) = self.ready_page(node) {
            panic!("violated StaysReady: n{} answers: {why}", node + 1);
        }
    }

    /// The result of the readiness page. Like the real page, this waits for a switch of generations to finish.
    fn ready_page(&mut self, node: usize) -> Judgement {
        let patience = self.now + SWITCH_PATIENCE_MS * 1000;
        loop {
            let status = self.status_of(node);
            match is_ready(&status) {
                Err(why) if self.now < patience && why.is_passing(&status) => {
                    self.count("a balancer waited for a switch");
                    self.until(self.now + ASK_EVERY_US, |_| false);
                }
                judgement => return judgement,
            }
        }
    }

    pub(super) fn status_of(&mut self, node: usize) -> Status {
        // The node may answer before `ask` returns.
        self.balancer = Some(Vec::new());
        let request = self.ask(node, Verb::Status(admin::Status::default()));
        let reply = |world: &World| {
            world.balancer.iter().flatten().find(|reply| reply.id == request).cloned()
        };
        self.until(self.now + SAYS_NO_US, |world| reply(world).is_some());
        let reply = reply(self).expect("violated RequestsAnswered: no status");
        self.balancer = None;
        serde_json::from_slice(&reply.json).expect("a status")
    }

    pub(super) fn on_balancer_reply(&mut self, reply: &AdminReply) {
        if let Some(replies) = &mut self.balancer {
            replies.push(reply.clone());
        }
    }
}
