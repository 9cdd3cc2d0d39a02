//! Compares the messages that nodes send with the state of their disks at that time.

use std::collections::BTreeSet;

use packmaster_core::clamp_heartbeat;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::control::{Beat, Elect, FenceReport, PeerMessage, QuarantineCause, Rejoined};
use packmaster_proto::replication as pb;
use packmaster_proto::replication::client_reply::Answer;

use super::file::File;
use super::{DiskCondition, DiskView, Ledger, ReportedState};
use crate::parse::{Hash, Kind};

impl Ledger {
    /// Checks a message when a node sends it. `lived_us` is the time since the process started, by its own clock. The
    /// node may have decided on the message up to `round_us` earlier.
    pub fn on_send(
        &mut self,
        from: usize,
        (lived_us, round_us): (u64, u64),
        message: &PeerMessage,
    ) {
        self.is_proved(from, lived_us, message);
        self.is_fresh(from, message);
        if self.disks[from].fate == DiskCondition::Forgotten {
            assert!(
                !counts(message),
                "violated AmnesiacSilent: the disk of node {} has lost what it promised, but the node says {message:?}",
                from + 1
            );
        }
        assert!(
            !self.has_forgotten_votes(from) || !counts(message),
            "violated AmnesiacSilent: node {} has lost its Raft log and not all of it is restored, but the node says \
             {message:?}",
            from + 1
        );
        match &message.kind {
            Some(Message::Append(append)) => self.on_append(from, append),
            Some(Message::AppendReply(reply)) if reply.matched => self.on_ack(from, reply),
            Some(Message::FenceReport(report)) => self.on_report(from, report),
            Some(Message::Beat(beat)) => {
                // A node may pass on what it was told.
                if !self.disks[from].deceived {
                    check_is_not_clamped(from, beat);
                }
                self.is_unheard(from, (lived_us, round_us), beat);
                self.on_heartbeat(from, beat);
            }
            Some(
                Message::Raft(raft) | Message::Rejoined(Rejoined { snapshot: Some(raft), .. }),
            ) => self.check_term_is_stored(from, raft),
            Some(Message::Fetch(fetch)) => self.on_fetch(from, fetch),
            Some(Message::ClientReply(reply)) => self.on_client_reply(from, reply),
            _ => {}
        }
        self.note_sometimes(from, message);
    }

    /// Checks that a reported promise and position are on the disk, and that a position which counts is the end of the
    /// file.
    fn on_report(&mut self, from: usize, report: &FenceReport) {
        let view = &self.disks[from];
        assert!(
            view.promise >= report.epoch,
            "violated PromiseMonotone: node {} reports for epoch {}, but its disk has the promise {}",
            from + 1,
            report.epoch,
            view.promise
        );
        let position = report.position.as_ref().expect("a report has a position");
        let tip = position.tip.as_ref().expect("a position has a tip");
        assert!(
            self.disk_has(from, &position.base_hash, tip.seq, &tip.chain),
            "violated durable position: node {} reports seq {} which is not on its disk",
            from + 1,
            tip.seq
        );
        self.boots.entry((report.epoch, from as u64 + 1)).or_default().insert(report.boot);
        let view = &self.disks[from];
        if let Some(bound) = report.bound.as_ref().and_then(|bound| bound.tip.as_ref()) {
            assert!(
                view.ended.is_none_or(|ended| (bound.epoch, bound.seq) >= ended),
                "violated BoundHonest: node {} says that it may have acknowledged up to epoch {} seq {}, but \
                 its file went up to {:?}",
                from + 1,
                bound.epoch,
                bound.seq,
                view.ended
            );
        }
        if report.quarantined.is_some() {
            return;
        }
        let is_it = |file: &&File| file.seal.is_some_and(|seal| seal[..] == *position.base_hash);
        let last = view.files.values().find(is_it).and_then(|file| file.txs.last());
        let (whole, last) = (last.is_none_or(|tx| tx.0 <= tip.seq), last.map_or(0, |tx| tx.0));
        assert!(
            whole || view.hurt || view.fate != DiskCondition::Sound,
            "violated WholePosition: node {} reports seq {} to the election of epoch {}, but its file ends at seq \
             {last}",
            from + 1,
            tip.seq,
            report.epoch
        );
        let reporter = (report.epoch, from as u64 + 1);
        self.reported.entry(reporter).or_default().insert(position.base_hash.to_vec());
    }

    /// Checks that a node with a sound disk does not believe that the disk was reset, whether because of a true or
    /// forged message, or because of damage that it is repairing.
    fn is_not_accused(&self, from: usize, beat: &Beat) {
        let view = &self.disks[from];
        let Some(quarantine) = &beat.quarantined else { return };
        let is_sound = view.fate == DiskCondition::Sound || view.is_sound_replacement;
        assert!(
            quarantine.cause() != QuarantineCause::Forgotten || view.hurt || !is_sound,
            "violated SoundNotAccused: the disk of node {} is sound, but the node says: {}",
            from + 1,
            quarantine.why
        );
        assert!(
            quarantine.cause() != QuarantineCause::Forgotten
                || !view.says.recovers
                || view.given_up
                || view.fate != DiskCondition::Damaged,
            "violated SoundNotAccused: node {} is repairing its file and its disk was not reset, but the node says: {}",
            from + 1,
            quarantine.why
        );
    }

    /// Checks that an election calls for a person only if some node has had reason to distrust its disk.
    fn raises_no_false_alarm(&self, from: usize, beat: &Beat) {
        let is_suspect =
            |disk: &super::DiskView| disk.was_quarantined || disk.fate != DiskCondition::Sound;
        assert!(
            beat.no_election.is_empty() || self.disks.iter().any(is_suspect),
            "violated NoFalseAlarm: all disks are sound, but node {} says: {}",
            from + 1,
            beat.no_election
        );
    }

    /// Checks that no node is asked to cut off what it knows to be committed.
    fn is_not_asked_to_cut(&self, from: usize, beat: &Beat) {
        let view = &self.disks[from];
        let Some(quarantine) = &beat.quarantined else { return };
        assert!(
            quarantine.cause() != QuarantineCause::Contradicted
                || view.hurt
                || view.fate != DiskCondition::Sound,
            "violated CommittedNeverTruncated: the disk of node {} is sound, but the node says: {}",
            from + 1,
            quarantine.why
        );
    }

    /// Checks that base <= committed <= written and base <= durable <= written, and that the durable position is on the
    /// disk.
    fn on_heartbeat(&mut self, from: usize, beat: &Beat) {
        self.is_not_accused(from, beat);
        self.disks[from].was_quarantined |= beat.quarantined.is_some();
        self.raises_no_false_alarm(from, beat);
        self.is_not_asked_to_cut(from, beat);
        let phase = beat.pack.as_ref().and_then(|pack| pack.phase.split(':').next());
        self.disks[from].says = ReportedState {
            phase: phase.unwrap_or_default().to_owned(),
            is_master: beat.open,
            leads: beat.raft_leader == from as u64 + 1,
            votes: beat.takes_part,
            counts: beat.quarantined.is_none(),
            recovers: beat.quarantined.as_ref().is_some_and(|quarantine| {
                matches!(
                    quarantine.cause(),
                    QuarantineCause::Recovering | QuarantineCause::AwaitsEpoch
                )
            }),
            boot: beat.boot,
        };
        if beat.quarantined.is_none() {
            self.disks[from].ended = None;
        }
        let position = beat.position.as_ref().expect("a heartbeat has a position");
        let tip = position.tip.as_ref().expect("a position has a tip");
        let (base, committed) = (beat.seal_seq, beat.committed_seq);
        let (durable, written) = (tip.seq, beat.written_seq);
        assert!(
            base <= durable && durable <= written && base <= committed && committed <= written,
            "violated Frontiers: node {} has base {base} committed {committed} durable {durable} \
             written {written}",
            from + 1
        );
        assert!(
            self.disk_has(from, &position.base_hash, durable, &tip.chain),
            "violated Frontiers: node {} calls seq {durable} durable, which is not on its disk",
            from + 1
        );
        self.check_cut_is_committed(from, beat);
        if beat.in_step && !beat.open {
            self.is_in_step(from, beat);
        }
        assert!(
            beat.promise_durable <= self.disks[from].promise,
            "violated PromiseMonotone: node {} says that it has durably promised epoch {}, but its disk has {}",
            from + 1,
            beat.promise_durable,
            self.disks[from].promise
        );
    }

    /// Checks that a node which has built a base knows that the base's cut is committed.
    fn check_cut_is_committed(&self, from: usize, beat: &Beat) {
        let base = beat.pack.as_ref().and_then(|pack| Hash::try_from(&pack.base_hash[..]).ok());
        let Some(seal) = base.and_then(|base| self.txs.get(&base)) else { return };
        assert!(
            seal.seq <= beat.committed_seq,
            "violated Frontiers: node {} has built a base at seq {}, but knows only that seq {} is committed",
            from + 1,
            seal.seq,
            beat.committed_seq
        );
    }

    /// Checks that every election is based on enough of its voters, so that it overlaps with every majority that
    /// has committed something. `leader` has proposed it.
    pub fn on_elect(&mut self, leader: usize, elect: &Elect) {
        let reported: BTreeSet<u64> = elect.reported.iter().copied().collect();
        self.voters.on_elect(elect);
        let is_of = |id: &u64| {
            if *id as usize == leader + 1 {
                [0, elect.lives].contains(&self.disks[leader].says.boot)
            } else {
                let boots = self.boots.get(&(elect.epoch, *id));
                boots.is_some_and(|boots| boots.contains(&elect.lives))
            }
        };
        let masters = || self.masters.values().filter(|(_, boot)| *boot == elect.lives);
        assert!(
            elect.lives == 0 || masters().any(|(id, _)| reported.contains(id) && is_of(id)),
            "violated ElectedLives: epoch {} is elected by the word of process {:016x}, which has not reported or was \
             not master",
            elect.epoch,
            elect.lives
        );
        // At the first election the nodes need not have the same file yet.
        let files = elect.reported.iter().map(|id| match *id as usize == leader + 1 {
            // The leader's own report is not sent. What it has reported to another leader of the same election may
            // concern a file that it has replaced since.
            true if !self.disks[leader].says.counts => None,
            true => Some(self.files_of(leader)),
            false => self.reported.get(&(elect.epoch, *id)).cloned(),
        });
        let files: Vec<_> = files.collect::<Option<_>>().unwrap_or_default();
        let is_common = |file: &&Vec<u8>| files.iter().all(|of| of.contains(*file));
        let is_first = self.masters.range(..elect.epoch).next().is_none();
        assert!(
            is_first || files.first().is_none_or(|of| of.iter().any(|file| is_common(&file))),
            "violated OneFile: the election of epoch {} counts nodes {reported:?}, which have different files: \
             {files:x?}",
            elect.epoch
        );
    }

    /// The base hashes of the files on a node's disk.
    fn files_of(&self, node: usize) -> BTreeSet<Vec<u8>> {
        let seals = self.disks[node].files.values().filter_map(|file| file.seal);
        seals.map(|seal| seal.to_vec()).collect()
    }

    fn note_sometimes(&mut self, from: usize, message: &PeerMessage) {
        let what = match &message.kind {
            Some(Message::Fetch(fetch)) if fetch.offset == 0 && self.disks[from].spoilt => {
                "base fetched where builds came out wrong"
            }
            Some(Message::FenceReport(report)) if report.recovering => "recovering node silent",
            Some(Message::FenceReport(report)) if report.quarantined.is_some() => {
                "node that stands aside reports so"
            }
            Some(Message::AppendReply(reply)) if reply.recovering => {
                "recovering node does not count"
            }
            Some(Message::AppendReply(reply))
                if !reply.matched
                    && !reply.hello
                    && self
                        .masters
                        .get(&reply.epoch)
                        .is_none_or(|(_, boot)| *boot != reply.boot) =>
            {
                "stale master's append refused"
            }
            Some(Message::CommonPoint(_)) => "common point found",
            Some(Message::Beat(beat)) if !beat.stopped.is_empty() => "lack of disk space told",
            Some(Message::ClientReply(reply)) => match &reply.answer {
                Some(pb::client_reply::Answer::SendTouched(_)) => {
                    "commit asked again with what it read"
                }
                Some(pb::client_reply::Answer::ReservedSeq(_)) => "turn to commit",
                Some(pb::client_reply::Answer::RegisterFirst(_)) => "request before registration",
                _ => return,
            },
            _ => return,
        };
        *self.sometimes.entry(what).or_default() += 1;
    }

    fn on_append(&mut self, from: usize, append: &pb::Append) {
        let me = (from as u64 + 1, append.boot);
        let master = *self.masters.entry(append.epoch).or_insert(me);
        assert_eq!(
            master, me,
            "violated EpochUnique: two masters (node, boot) in epoch {}",
            append.epoch
        );
        self.generations.entry(append.epoch).or_insert(append.generation);
        self.note_sent(append);
        let commit = append.commit.as_ref().expect("an append has a commit position");
        if commit.chain.len() == 20 && commit.seq > 0 {
            let chain: Hash = commit.chain[..].try_into().expect("20 bytes");
            let chain = self.durable_chain(from, append.generation, commit.seq, chain);
            self.claim(from, append.epoch, commit.seq, chain);
        }
    }

    /// A master that has just changed its generation names a commit by its new chain, although only the file of the
    /// previous generation has it yet. Then this is the chain in that file.
    fn durable_chain(&mut self, node: usize, generation: u64, seq: u64, chain: Hash) -> Hash {
        let view = &self.disks[node];
        let current = view.current.and_then(|number| view.files.get(&number));
        let previous = current.filter(|file| file.generation + 1 == generation);
        match previous.and_then(|file| file.at(seq)) {
            Some(earlier) if !self.txs.contains_key(&chain) => {
                self.announced.insert(chain, (seq, self.txs[&earlier].data_hash));
                *self
                    .sometimes
                    .entry("commit announced before its flip is durable")
                    .or_default() += 1;
                earlier
            }
            _ => chain,
        }
    }

    /// Checks the claim of `node`, master of `epoch`, that everything up to `seq` in the history of `chain` is
    /// committed.
    fn claim(&mut self, node: usize, epoch: u64, seq: u64, chain: Hash) {
        if self.committed_top.is_some_and(|(_, top)| top == chain) {
            return;
        }
        let Some(tx) = self.txs.get(&chain) else {
            panic!(
                "violated AckedIsDurable: node {} calls seq {seq} committed, which was never durable anywhere",
                node + 1
            );
        };
        assert_eq!(tx.seq, seq, "node {} calls a chain committed under another seq", node + 1);
        let top = self.committed_top.map_or(0, |(seq, _)| seq);
        let mut new = Vec::new();
        let mut at = tx;
        // Collect what is new, down to the last known transaction. A seal stands for the transaction at its cut.
        loop {
            let data = match at.kind {
                Kind::Seal { previous, .. } => {
                    if at.seq == 0 {
                        break;
                    }
                    at = self.txs.get(&previous).expect("the previous generation was seen");
                    continue;
                }
                _ => at.data_hash,
            };
            if at.seq <= top {
                let known = self.committed.get(&at.seq);
                assert_eq!(
                    known,
                    Some(&data),
                    "violated ChainMatch/CommittedNeverTruncated: node {} calls seq {seq} committed, \
                     whose history differs at seq {} from what was committed before",
                    node + 1,
                    at.seq
                );
                break;
            }
            new.push((at.seq, data, at.commit_id, at.chain));
            at = self.txs.get(&at.prev).expect("the previous transaction was seen");
        }
        if let Some((_, data, ..)) = new.first() {
            // The master of an earlier epoch may not have told any node what it had committed. But it knows that
            // itself, and so do nodes that have heard of its pack.
            let told_nobody = match self.masters.get(&tx.epoch) {
                Some((id, _)) => *id == node as u64 + 1,
                // The ledger learns the masters from their messages, and a single node sends none.
                None => self.is_alone(node),
            };
            assert!(
                tx.epoch == epoch || told_nobody || matches!(tx.kind, Kind::Seal { .. }),
                "violated CommitNeedsOwnEpoch: node {} calls seq {seq} of epoch {} committed in epoch {epoch}",
                node + 1,
                tx.epoch
            );
            assert!(
                self.most_are(tx.epoch, |node| self.has(node, seq, data)),
                "violated AckedIsDurable: node {} calls seq {seq} committed, but no majority of disks has it",
                node + 1
            );
            let is_counted = tx.epoch == epoch && !matches!(tx.kind, Kind::Seal { .. });
            let counts =
                |other: usize| other == node || self.disks[other].acknowledged >= (epoch, seq);
            assert!(
                !is_counted || self.most_are(epoch, counts),
                "violated AmnesiacSilent: node {} calls seq {seq} committed, but its majority has a node that still \
                 recovers",
                node + 1
            );
        }
        if !new.is_empty() {
            self.voters.on_commit(tx.epoch);
        }
        for (seq, data, id, _) in &new {
            self.committed.insert(*seq, *data);
            if id != &[0; 16]
                && let Some(other) = self.committed_ids.insert(*id, *seq)
            {
                panic!("violated ExactlyOnce: commit id {id:02x?} at seq {other} and at seq {seq}");
            }
        }
        if seq >= top {
            self.committed_top = Some((seq, chain));
        }
    }

    fn on_ack(&mut self, from: usize, reply: &pb::AppendReply) {
        let promise = self.disks[from].promise;
        assert_eq!(
            promise,
            reply.epoch,
            "violated NoAckBelowPromise: node {} acknowledges in epoch {} with promise {promise} on its disk",
            from + 1,
            reply.epoch
        );
        let tip = reply.durable.as_ref().expect("an acknowledgement has a tip");
        assert!(
            self.disk_has(from, &reply.base_hash, tip.seq, &tip.chain),
            "violated AckedIsDurable: node {} acknowledges seq {} which is not on its disk",
            from + 1,
            tip.seq
        );
        if !reply.recovering {
            let acknowledged = &mut self.disks[from].acknowledged;
            *acknowledged = (*acknowledged).max((reply.epoch, tip.seq));
        }
        // A torn append is cut off before the node says anything. One whose next part waits for the disk is not torn.
        let view = &self.disks[from];
        let is_it = |file: &&File| file.seal.is_some_and(|seal| seal[..] == *reply.base_hash);
        let file = view
            .files
            .values()
            .find(is_it)
            .filter(|file| view.next_append_offset != Some(file.len as u64));
        let rest = file.map_or(0, |file| file.len - file.parsed_to);
        assert!(
            rest == 0 || view.hurt || view.fate != DiskCondition::Sound,
            "violated WholeTransactions: node {} acknowledges, but its file ends with {rest} bytes that are no \
             transaction",
            from + 1
        );
    }

    pub fn set_next_append_offset(&mut self, node: usize, offset: Option<u64>) {
        self.disks[node].next_append_offset = offset;
    }

    /// Checks that a node which answers clients as master has opened its epoch: a majority of the disks has a
    /// transaction of that epoch.
    fn on_client_reply(&self, from: usize, reply: &pb::ClientReply) {
        if matches!(reply.answer, None | Some(Answer::RegisterFirst(_))) {
            return;
        }
        let is_there = |view: &&DiskView| {
            let mut tips = view.files.values().filter_map(File::tip);
            view.fate != DiskCondition::Sound
                || tips.any(|tip| self.txs.get(&tip).is_some_and(|tx| tx.epoch >= reply.epoch))
        };
        assert!(
            self.most_are(reply.epoch, |node| is_there(&&self.disks[node])),
            "violated ServesOnlyWhenOpen: node {} answers in epoch {}, but no majority of disks has a transaction of \
             it",
            from + 1,
            reply.epoch
        );
    }

    /// Checks that a node does not fetch a base if its own file has that generation's cut.
    fn on_fetch(&self, from: usize, fetch: &pb::Fetch) {
        let base: Option<Hash> = fetch.base_hash[..].try_into().ok();
        let Some(Kind::Seal { generation, cut, previous }) =
            base.and_then(|base| self.txs.get(&base)).map(|seal| seal.kind)
        else {
            return;
        };
        // With another offset, the node fetches what its file lacks of the generation that it has already moved to.
        let view = &self.disks[from];
        let sound = view.fate == DiskCondition::Sound && !view.spoilt;
        let current = view.current.filter(|_| fetch.offset == 0 && sound);
        let Some(file) = current.and_then(|number| view.files.get(&number)) else { return };
        // Building a restore also needs the earlier state, and a node does not retry the build after a failed read.
        let restores = base.and_then(|base| self.txs[&base].restores());
        let lacks_state = restores.is_some_and(|seq| seq <= file.cut || view.has_misread);
        assert!(
            file.generation + 1 != generation || file.at(cut) != Some(previous) || lacks_state,
            "violated NoNeedlessCopy: node {} fetches the base of generation {generation}, but its own file has the \
             cut",
            from + 1
        );
    }
}

/// Checks that the receiver gets the numbers that a sound node sends.
fn check_is_not_clamped(from: usize, beat: &Beat) {
    let mut clamped = beat.clone();
    clamp_heartbeat(&mut clamped);
    assert!(clamped == *beat, "node {} sends a number above its limit: {beat:?}", from + 1);
}

/// Whether a message is a vote, a position that counts for an election, an acknowledgement, or a confirmation for a
/// read.
pub(super) fn counts(message: &PeerMessage) -> bool {
    // The raft-rs message types for an append, a vote request and its answer, a snapshot, a heartbeat, and a
    // pre-vote request and its answer.
    const RAFT: [u32; 7] = [3, 5, 6, 7, 8, 17, 18];
    match &message.kind {
        Some(Message::Append(_)) => true,
        Some(Message::AppendReply(reply)) => reply.matched && !reply.recovering,
        Some(Message::FenceReport(report)) => report.quarantined.is_none(),
        Some(Message::Raft(raft)) => RAFT.contains(&raft.msg_type) && !raft.reject,
        _ => super::fresh::confirmed_epoch(message).is_some(),
    }
}
