//! Scripts in which a node repeats a request.
//!
//! * `ASKED_UNDER_ALL`: the node asks what became of a commit that a majority has, while durability `all` waits for
//!   another voter.
//! * `QUESTIONS_PILE_UP`: the node's commit was lost, and its repeated questions about the commit all arrive at once.
//! * `PACK_REQUEST_AGAIN`: a refused request for a pack arrives again when the reason has passed.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigSet, Pack, PackVerb};

use super::forks::ScenarioSpecificStep;
use super::{FOR_NOW_US, MessageKind, Script, ScriptTargetNode, Step};
use crate::disk::FreeSpace;
use crate::world::World;

/// Time in which a node repeats a request several times, or reports its free space. In microseconds.
const REPEATED_US: u64 = 3_000_000;
/// Extra bytes that make a commit so large that a node asks about it before sending it again.
const LARGE: usize = 3000;

/// Expected outcome: the client gets its answer when the voter is back.
pub const ASKED_UNDER_ALL: Script = {
    use Step::*;
    Script {
        name: "a node asks for a commit that one voter lacks",
        steps: &[Commits(6), Fork(ScenarioSpecificStep::CommitUnderAll), Back, Commits(2), Equal],
        reaches: &["commit waited for all"],
    }
};

/// Expected outcome: the commit is sent again only once.
pub const QUESTIONS_PILE_UP: Script = {
    use Step::*;
    Script {
        name: "several questions about a lost commit are answered at once",
        steps: &[Commits(6), Fork(ScenarioSpecificStep::PileUpQuestions), Commits(2), Equal],
        reaches: &[],
    }
};

/// Expected outcome: no pack begins.
pub const PACK_REQUEST_AGAIN: Script = {
    use Step::*;
    Script {
        name: "a refused request for a pack arrives again",
        steps: &[
            Commits(6),
            Fork(ScenarioSpecificStep::Copy(MessageKind::Forwarded)),
            Fork(ScenarioSpecificStep::PackWithoutSpace),
            Fork(ScenarioSpecificStep::Again),
            Fork(ScenarioSpecificStep::Pass(2000)),
            Commits(2),
            Equal,
        ],
        reaches: &["an administrator's request refused"],
    }
};

impl World {
    pub(super) fn commit_under_all(&mut self) {
        let (master, away) =
            (self.who(ScriptTargetNode::Master), self.who(ScriptTargetNode::Slave));
        let set = ConfigSet { name: "durability".into(), value: "all".into() };
        self.ask(master, Verb::ConfigSet(set));
        self.wait(|world| world.all_since.is_some());
        self.script().away = Some(away);
        self.dies(away, false, FOR_NOW_US);
        let third = (0..self.hosts.len()).find(|node| ![master, away].contains(node));
        self.begin_large_commit(third.expect("there are three nodes"));
        self.wait_for(REPEATED_US, |_| false);
    }

    pub(super) fn pile_up_questions(&mut self) {
        let client = self.who(ScriptTargetNode::Slave);
        self.hold_back(MessageKind::Commits);
        self.begin_large_commit(client);
        self.wait_for_held();
        self.drop_held();
        self.hold_back(MessageKind::Commits);
        self.wait_for(REPEATED_US, |_| false);
        self.release();
        self.wait(|world| world.clients[client].plans_are_done());
    }

    fn begin_large_commit(&mut self, client: usize) {
        self.clients[client].quiet = false;
        self.clients[client].large = LARGE;
        self.clients[client].change();
        self.turn(client, 1000);
    }

    pub(super) fn ask_for_pack_without_space(&mut self) {
        self.set_room_everywhere(FreeSpace::Little);
        let (_, follower) = self.leader_and_follower();
        let asked = self.ask(follower, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        self.wait(|world| world.askers.is_answered(asked));
        self.set_room_everywhere(FreeSpace::Enough);
    }

    fn set_room_everywhere(&mut self, room: FreeSpace) {
        self.hosts.iter().for_each(|host| host.medium.lock().set_room(room));
        self.wait_for(REPEATED_US, |_| false);
    }
}
