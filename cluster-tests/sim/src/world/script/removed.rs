//! Scripts in which a client links an object again that a pack drops or has dropped.
//!
//! * `REMOVED_LINKED`: after the pack has ended.
//! * `LINKED_IN_MARK`: in a transaction that is not committed yet when the pack marks.
//! * `SEALED_LINKED`: while the pack is sealed.
//! * `REFUSED_AGAIN`: the same, and a copy of the refused commit arrives after the pack was cancelled.
//! * `ELECTION_IN_PACK`: under a new master, which does not know what the sealed pack drops.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;

use super::forks::ScenarioSpecificStep;
use super::held::HOLDER;
use super::{MessageKind, Script, ScriptTargetNode, Step};
use crate::world::World;

/// Counted when the commit with the link is refused.
const LINK_REFUSED: &str = "a link to an object that a pack drops was refused";

/// Expected outcome: the commit is refused.
pub const REMOVED_LINKED: Script = {
    use Step::*;
    Script {
        name: "a removed object is linked again",
        steps: &[
            Commits(6),
            Unlink,
            Pack,
            Switched,
            Fork(ScenarioSpecificStep::LinkUnloaded),
            Commits(2),
            Equal,
        ],
        reaches: &[LINK_REFUSED, "generation switch"],
    }
};

/// Expected outcome: the commit is refused.
pub const SEALED_LINKED: Script = {
    use Step::*;
    Script {
        name: "a dead object is linked again",
        steps: &[
            Commits(6),
            Unlink,
            Hold(MessageKind::Bases),
            Pack,
            SomeHeld,
            Fork(ScenarioSpecificStep::LinkUnloaded),
            Release,
            Switched,
            Commits(2),
            Equal,
        ],
        reaches: &[LINK_REFUSED, "generation switch"],
    }
};

/// Expected outcome: the copy of the commit is refused as well.
pub const REFUSED_AGAIN: Script = {
    use Step::*;
    Script {
        name: "a commit that a pack made fail arrives again after that pack",
        steps: &[
            Commits(6),
            Fork(ScenarioSpecificStep::MasterElsewhere),
            Unlink,
            Hold(MessageKind::Bases),
            Pack,
            SomeHeld,
            Fork(ScenarioSpecificStep::Copy(MessageKind::Commits)),
            Fork(ScenarioSpecificStep::LinkUnloaded),
            CancelPack,
            Drop,
            Fork(ScenarioSpecificStep::Again),
            Fork(ScenarioSpecificStep::Pass(1000)),
            Commits(2),
            Equal,
        ],
        reaches: &[LINK_REFUSED, "pack cancelled by request"],
    }
};

/// Expected outcome: the election cancels the pack, and the next pack keeps the object.
pub const ELECTION_IN_PACK: Script = {
    use Step::*;
    Script {
        name: "a dead object is linked again after an election",
        steps: &[
            Commits(6),
            Fork(ScenarioSpecificStep::MasterElsewhere),
            Unlink,
            Hold(MessageKind::Bases),
            Pack,
            SomeHeld,
            Down(ScriptTargetNode::Master),
            Fork(ScenarioSpecificStep::NewMaster),
            Fork(ScenarioSpecificStep::LinkUnloaded),
            Release,
            Back,
            Switched,
            Commits(2),
            Equal,
        ],
        reaches: &["pack cancelled by an election", "generation switch"],
    }
};

/// Expected outcome: the mark is extended, and keeps the object.
pub const LINKED_IN_MARK: Script = {
    use Step::*;
    Script {
        name: "garbage is linked again while a pack marks",
        steps: &[
            Commits(6),
            Unlink,
            Equal,
            Hold(MessageKind::Appends),
            Fork(ScenarioSpecificStep::LinkInFlight),
            Pack,
            Fork(ScenarioSpecificStep::Pass(100)),
            Release,
            Fork(ScenarioSpecificStep::Pass(3000)),
            Commits(2),
            Equal,
        ],
        reaches: &["pack started"],
    }
};

impl World {
    /// Links the object again, and waits until a disk has that commit.
    pub(super) fn link_in_flight(&mut self) {
        self.clients[HOLDER].link_unloaded();
        self.wait(|world| {
            let tag = world.clients[HOLDER].awaits_commit();
            tag.is_some_and(|tag| world.ledger.tags.contains_key(&tag))
        });
    }

    /// Moves the mastership away from the node of `HOLDER`, so that its commits travel as messages between nodes.
    pub(super) fn move_master_from_holder(&mut self) {
        if self.ledger.master() == Some(HOLDER) {
            let to = HOLDER + 1;
            let promote = Promote { node: format!("n{}", to + 1), ..Promote::default() };
            self.ask(HOLDER, Verb::Promote(promote));
            self.wait(|world| world.ledger.says(to).is_master);
        }
    }

    pub(super) fn link_unloaded(&mut self) {
        let refused = self.book.refused;
        self.clients[HOLDER].link_unloaded();
        self.wait(|world| world.clients[HOLDER].plans_are_done());
        if self.book.refused > refused {
            self.count(LINK_REFUSED);
        }
    }
}
