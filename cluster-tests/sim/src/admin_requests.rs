//! Checks what administrators are told. A request that was reported as done must be in the history, a refused one must
//! not, and none may be done twice. A request must act on the object (pack, setting, pause or epoch) that the asked
//! node knew at that time.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Outcome};
use packmaster_proto::control::Seen;
use serde_json::Value;

/// The prefix of a simulated administrator's name. The number of the request follows it.
const NAME: &str = "asker ";
/// Only this many requests of a run are checked, since a story may make hundreds to fill the Raft log.
const LOOKED_INTO_MAX: u64 = 100;
/// The kinds of decision about planned work. Each such decision must refer to the latest earlier one.
const PLANNED: [&str; 6] =
    ["pause", "resume", "drain", "drain undone", "promote scheduled", "promote cancelled"];

/// The changes in `done` that a history does not show. Empty if the history no longer goes back to its beginning.
fn lacks_of(done: &BTreeSet<u64>, json: &[u8]) -> BTreeSet<u64> {
    let history: Value = serde_json::from_slice(json).expect("parse the history");
    let decisions = history["decisions"].as_array().expect("the history has decisions");
    if decisions.first().is_none_or(|oldest| oldest["number"] != 1) && !decisions.is_empty() {
        return BTreeSet::new();
    }
    let asker = |decision: &Value| {
        let by =
            decision["asked_by"].as_str().expect("a decision says who asked").strip_prefix(NAME)?;
        by.parse::<u64>().ok()
    };
    let shown: BTreeSet<u64> = decisions.iter().filter_map(asker).collect();
    done.difference(&shown).copied().collect()
}

#[derive(Default)]
pub struct AdminRequests {
    asked: u64,
    answered: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    /// Changes that were reported as done.
    done: BTreeSet<u64>,
    /// Reads of the history at the end of the run, with the changes missing from each. `None`: not answered yet.
    last_reads: BTreeMap<u64, Option<BTreeSet<u64>>>,
    /// Reads of the history, each with the change that it must show.
    reads: BTreeMap<u64, u64>,
    /// Requests that must each lead to a decision.
    changes: BTreeSet<u64>,
    /// What the asked node knew when it took each request.
    seen: BTreeMap<u64, Seen>,
}

/// The latest decisions while a history is read from its beginning.
#[derive(Default)]
struct LatestDecisions {
    epoch: u64,
    /// These are Raft indexes: of the last decision that began or ended a pack, of the start of the last pack, of the
    /// last pause or resume, and of the last change of each setting.
    packs: u64,
    started: u64,
    pause: u64,
    settings: BTreeMap<String, u64>,
    /// Requests for which a pack has begun. Later packs for the same request are restarts.
    begun: BTreeSet<u64>,
}

impl AdminRequests {
    /// Numbers a new request, and returns the name under which it is made.
    pub fn ask(&mut self, verb: &Verb) -> (u64, String) {
        self.asked += 1;
        let change = matches!(
            verb,
            Verb::Pack(_)
                | Verb::Restore(_)
                | Verb::SetPause(_)
                | Verb::ConfigSet(_)
                | Verb::ConfigApply(_)
                | Verb::NoteHook(_)
                | Verb::Drain(_)
                | Verb::SchedulePromote(_)
        );
        if change && self.asked <= LOOKED_INTO_MAX {
            self.changes.insert(self.asked);
        }
        (self.asked, format!("{NAME}{}", self.asked))
    }

    /// Notes that `read` is a read of the history that must show `change`.
    pub fn reads(&mut self, read: u64, change: u64) {
        self.reads.insert(read, change);
    }

    /// Notes what the node knew when it took the request.
    pub fn taken(&mut self, request: u64, seen: Seen) {
        self.seen.insert(request, seen);
    }

    /// Forgets the expected changes: a rescued disk may miss the last decisions, or have uncommitted ones.
    pub fn on_rescue(&mut self) {
        self.done.clear();
        self.changes.clear();
    }

    pub fn is_answered(&self, request: u64) -> bool {
        self.answered.contains(&request)
    }

    /// Takes a reply. Returns true if the history of the node that replied must be read now.
    pub fn on_reply(&mut self, reply: &AdminReply) -> bool {
        self.answered.insert(reply.id);
        if let Some(lacks) = self.last_reads.get_mut(&reply.id) {
            *lacks = (reply.outcome() == Outcome::Done).then(|| lacks_of(&self.done, &reply.json));
            return false;
        }
        if let Some(change) = self.reads.remove(&reply.id) {
            self.check(change, reply);
            return false;
        }
        if !self.changes.contains(&reply.id) {
            return false;
        }
        if matches!(reply.outcome(), Outcome::Refused | Outcome::Elsewhere) {
            self.refused.insert(reply.id);
        }
        // Nothing is decided if the requested state existed already.
        let done = reply.outcome() == Outcome::Done && !reply.is_unchanged;
        if done {
            self.done.insert(reply.id);
        }
        done
    }

    /// Notes that `read` must show every change that was ever reported as done.
    pub fn reads_all(&mut self, read: u64) {
        self.last_reads.insert(read, None);
    }

    /// The changes that are missing from the history which `read` returned. `None`: not answered yet.
    pub fn lacks(&self, read: u64) -> Option<&BTreeSet<u64>> {
        self.last_reads.get(&read).and_then(|lacks| lacks.as_ref())
    }

    fn check(&self, change: u64, reply: &AdminReply) {
        let history: Value = serde_json::from_slice(&reply.json).expect("parse the history");
        let decisions = history["decisions"].as_array().expect("the history has decisions");
        // Only a history that is complete from its beginning can be checked for this.
        if decisions.first().is_some_and(|oldest| oldest["number"] == 1) {
            let mut last = LatestDecisions::default();
            decisions.iter().for_each(|decision| self.check_seen(&mut last, decision));
        }
        let mut done = BTreeMap::new();
        for decision in decisions {
            let what = decision["what"].as_str().expect("a decision says what was done");
            let by = decision["asked_by"]
                .as_str()
                .expect("a decision says who asked")
                .strip_prefix(NAME);
            let Some(by) = by.and_then(|number| number.parse::<u64>().ok()) else { continue };
            assert!(
                !self.refused.contains(&by) || !self.changes.contains(&by),
                "violated ToldTheTruth: request {by} was refused but done: {decision}"
            );
            // A pack that an election has cancelled begins again for the same request.
            let told = done.entry(by).or_insert_with(Vec::new);
            // One command may change several settings.
            let index = &decision["raft_index"];
            assert!(
                !(matches!(what, "setting" | "pack cancel" | "hook") || PLANNED.contains(&what))
                    || told.iter().all(|(_, earlier)| what == "setting" && *earlier == index),
                "violated ToldTheTruth: request {by} was done twice: {told:?}, {decision}"
            );
            told.push((what, index));
        }
        assert!(
            done.contains_key(&change),
            "violated ToldTheTruth: request {change} was reported as done, but no decision shows it: {done:?}"
        );
    }

    /// Checks that the decision acted on what the asked node had seen, which must be the latest decision of that kind.
    fn check_seen(&self, last: &mut LatestDecisions, decision: &Value) {
        let text =
            |field: &str| decision[field].as_str().expect("a decision has this text").to_string();
        let (what, why, index) =
            (text("what"), text("why"), decision["raft_index"].as_u64().unwrap_or(0));
        let by = text("asked_by").strip_prefix(NAME).and_then(|number| number.parse::<u64>().ok());
        let setting = why.split(" = ").next().unwrap_or_default().to_string();
        if let Some((by, seen)) = by.and_then(|by| Some((by, self.seen.get(&by)?))) {
            let (acts_on, saw) = match what.as_str() {
                "pack start" | "restore start" if last.begun.insert(by) => {
                    (last.packs, seen.packs_changed)
                }
                "pack cancel" => (last.started, seen.pack),
                what if PLANNED.contains(&what) => (last.pause, seen.pause_changed),
                // The node names the last change of any setting of the request.
                "setting" => {
                    let changed = last.settings.get(&setting).copied().unwrap_or(0);
                    (changed, seen.setting_changed.min(changed))
                }
                "fence" => (last.epoch, seen.epoch),
                _ => (0, 0),
            };
            assert!(
                acts_on == saw,
                "violated ActsOnWhatWasSeen: request {by} acted on {acts_on}, but its node knew {saw}: {decision}"
            );
        }
        match what.as_str() {
            "pack start" | "restore start" => (last.packs, last.started) = (index, index),
            "pack cancel" | "pack cancelled by election" | "restore cancelled" => {
                last.packs = index
            }
            // The first generation is not the result of a pack.
            "generation" if last.started != 0 => last.packs = index,
            what if PLANNED.contains(&what) => last.pause = index,
            "setting" => _ = last.settings.insert(setting, index),
            "fence" => last.epoch = decision["epoch"].as_u64().expect("a fence has an epoch"),
            _ => {}
        }
    }
}
