//! The master keeps at most `limits.commits_waiting_bytes_max` of the commits that wait, however many nodes and proxies
//! send them.
//!
//! A further commit that would have to wait is dropped without an answer, as if it were lost on its way. Its sender
//! keeps it, and repeats it or asks for its outcome. It keeps its place in a line, so that later commits cannot take
//! the memory from it again and again.

use serde::{Deserialize, Serialize};

use super::OpenMaster;
use super::asker::RequestKey;
use crate::delays::ANNOUNCEMENT_LASTS_MS;
use crate::durus::waits::{ClientName, Wait, WaitCause};
use crate::node::state::Context;
use crate::types::Now;

/// The commits that were dropped, in the order of their first arrival.
#[derive(Default, Serialize, Deserialize)]
pub struct DroppedCommits {
    line: Vec<DroppedCommit>,
}

#[derive(Serialize, Deserialize)]
struct DroppedCommit {
    asker: RequestKey,
    bytes: u64,
    client_name: ClientName,
    /// When its sender has last repeated it, or asked for it.
    asked_at: Now,
}

impl DroppedCommits {
    /// Whether the commit of `asker` fits, after those that are ahead of it. None if it is not in the line.
    fn renew(
        &mut self,
        asker: RequestKey,
        kept_bytes: u64,
        bytes_max: u64,
        now: Now,
    ) -> Option<bool> {
        let place = self.line.iter().position(|commit| commit.asker == asker)?;
        self.line[place].asked_at = now;
        let ahead = self.line[..place].iter().map(|commit| commit.bytes);
        let taken_bytes = kept_bytes + ahead.sum::<u64>();
        Some(taken_bytes == 0 || taken_bytes + self.line[place].bytes <= bytes_max)
    }

    fn remove(&mut self, asker: RequestKey) {
        self.line.retain(|commit| commit.asker != asker);
    }

    /// Forgets the commits whose senders no longer ask.
    pub fn forget_abandoned(&mut self, now: Now) {
        self.line.retain(|commit| now.since_ms(commit.asked_at) < ANNOUNCEMENT_LASTS_MS);
    }

    /// `holder` is a client whose commit is kept.
    pub fn waits(&self, holder: &ClientName) -> impl Iterator<Item = Wait> {
        self.line
            .iter()
            .map(|commit| Wait::for_client(&commit.client_name, WaitCause::Memory, holder))
    }
}

impl OpenMaster {
    /// Drops the commit that has just arrived, if it waits and does not fit.
    pub(super) fn drop_commit_if_too_many_wait(&mut self, asker: RequestKey, cx: &mut Context) {
        let waiting =
            self.held.newest_from(&asker).or_else(|| self.commit_space.newest_from(&asker));
        // An announced commit has its room.
        let Some(commit) = waiting.filter(|_| !self.announced.holds_room(asker)) else {
            return self.dropped.remove(asker);
        };
        let bytes = commit.bytes();
        if self.dropped.line.iter().all(|commit| commit.asker != asker) {
            let client_name = commit.client_name.clone();
            self.dropped.line.push(DroppedCommit { asker, bytes, client_name, asked_at: cx.now });
        }
        let others_bytes = self.waiting_commit_bytes() - bytes;
        let bytes_max = cx.setup.limits.commits_waiting_bytes_max;
        let fits = self.dropped.renew(asker, others_bytes, bytes_max, cx.now) == Some(true);
        if fits || mutant!(HeldCommitsUnbounded) {
            return self.dropped.remove(asker);
        }
        self.held.drop_commit(&asker);
        self.commit_space.drop_commit(&asker);
        self.on_held_commit_repeated(asker, cx);
    }

    /// Takes a question about a commit that the master does not have. Returns whether it was dropped, and would be
    /// dropped again.
    pub(super) fn keeps_dropped_commit_waiting(&mut self, asker: RequestKey, cx: &Context) -> bool {
        let bytes_max = cx.setup.limits.commits_waiting_bytes_max;
        self.dropped.renew(asker, self.waiting_commit_bytes(), bytes_max, cx.now) == Some(false)
    }

    fn waiting_commit_bytes(&self) -> u64 {
        self.held.bytes() + self.commit_space.waiting_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{BootId, NodeId};

    #[test]
    fn a_dropped_commit_keeps_its_place_while_its_sender_asks() {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: 0 };
        let [long, short] = [1, 2].map(|request_id| RequestKey {
            reply_node: NodeId(1),
            boot: BootId(1),
            proxy_incarnation: 0,
            request_id,
        });
        let commit = |(asker, bytes)| DroppedCommit {
            asker,
            bytes,
            client_name: "".into(),
            asked_at: at(0),
        };
        let mut dropped = DroppedCommits { line: [(long, 200), (short, 10)].map(commit).into() };
        assert_eq!(dropped.renew(long, 50, 100, at(1)), Some(false));
        assert_eq!(dropped.renew(long, 0, 100, at(1)), Some(true), "one commit of any length fits");
        assert_eq!(dropped.renew(short, 50, 100, at(2)), Some(false));
        let later = at(1 + ANNOUNCEMENT_LASTS_MS);
        dropped.forget_abandoned(later);
        assert_eq!(dropped.renew(long, 50, 100, later), None);
        assert_eq!(dropped.renew(short, 50, 100, later), Some(true));
    }
}
