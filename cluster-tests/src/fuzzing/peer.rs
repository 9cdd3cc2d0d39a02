//! One node of three, at some moment of its life, and peers whose messages the fuzzer chooses.
//!
//! The first two bytes choose the node and a moment of the recorded life. Then the script mixes what really came next
//! with messages of its own: any bytes that can be decoded, damaged recorded messages, and plausible ones that the node
//! should believe, such as an append with valid chains from its master, a Raft message of the present term, or a client
//! request from a registered node.
//!
//! Such a peer is a broken member. It may stop or mislead this node. But no message may make the node panic, its file
//! must be valid after every disk task and every restart, and what it has called committed must stay.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_core::shelf;
use packmaster_core::shelf::{SealInfo, TransactionKind as TxKind, TxMeta};
use packmaster_core::types::{Chain, CommitId, Epoch, Generation, Oid, Seq};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Command, FenceReport, FenceRequest, PeerMessage, Propose, RaftConfState, RaftEntry,
    RaftMessage, RaftSnapshot,
};
use packmaster_proto::replication as pb;
use packmaster_proto::replication::client_request::Ask;
use packmaster_server::net::frame;
use packmaster_sim::format::{self, ValidFile};
use packmaster_sim::parse::Hash;
use prost::Message;

use super::machine::{Event, Machine};
use super::recorded::{NODES, Recorded, record, recorded};
use super::script::{Script, damage};

/// The greatest number of recorded events that one instruction of the script applies.
const GO_ON_MAX: usize = 64;

pub fn run(bytes: &[u8]) {
    let mut script = Script::new(bytes);
    let mut node = Node::new(&mut script);
    while !script.is_over() && node.machine.exit.is_none() {
        node.act(&mut script);
    }
    node.end();
}

struct Node {
    life: &'static Recorded,
    machine: Machine,
    /// Number of events of the recorded life that the node has had.
    lived: usize,
    /// The base of the current file. `known` has the transactions of that file which the node has called committed, by
    /// seq.
    base: Hash,
    known: BTreeMap<u64, Hash>,
    committed: u64,
    context: Ground,
}

/// What the peers know from the messages of this node.
#[derive(Clone, Default)]
struct Ground {
    epoch: u64,
    /// The master that it follows, and that master's process.
    master: u64,
    boot: u64,
    term: u64,
    index: u64,
    log_term: u64,
    generation: u64,
    base_hash: Bytes,
}

impl Node {
    fn new(script: &mut Script<'_>) -> Node {
        let life = recorded();
        let id = 1 + script.below(NODES as usize) as u64;
        let moment = script.below(life.moments.len());
        let machine = Machine::new(id, NODES);
        let (base, known) = ([0; 20], BTreeMap::new());
        let context = Ground { master: 1, ..Ground::default() };
        let mut node = Node { life, machine, lived: 0, base, known, committed: 0, context };
        node.go_on(life.moments[moment][id as usize - 1]);
        node.look();
        node
    }

    fn go_on(&mut self, upto: usize) {
        let life = &self.life.lives[self.machine.id as usize - 1];
        while self.lived < upto.min(life.len()) && self.machine.exit.is_none() {
            let event = life[self.lived].clone();
            self.lived += 1;
            self.machine.apply(event);
        }
        self.hear();
    }

    fn happens(&mut self, event: Event) {
        self.machine.apply(event);
        self.hear();
    }

    /// Learns from the messages that the node has sent.
    fn hear(&mut self) {
        for (to, message) in std::mem::take(&mut self.machine.sent) {
            match message.kind {
                Some(Kind::Beat(beat)) => {
                    self.context.epoch = beat.promised;
                    let Some(position) = beat.position else { continue };
                    if position.base_hash[..] == self.base {
                        let seen = beat.committed_seq >= self.committed;
                        assert!(
                            seen,
                            "CommittedNeverTruncated: the node now says {}",
                            beat.committed_seq
                        );
                        self.committed = beat.committed_seq;
                    }
                    self.context.generation = position.generation;
                    self.context.base_hash = position.base_hash;
                }
                Some(Kind::AppendReply(reply)) => {
                    (self.context.master, self.context.boot) = (to, reply.boot);
                }
                Some(Kind::Append(append)) => self.context.boot = append.boot,
                Some(Kind::Raft(raft)) => {
                    self.context.term = raft.term;
                    self.context.index = raft.index.max(raft.commit);
                    self.context.log_term = raft.log_term;
                }
                _ => {}
            }
        }
        self.machine.said.clear();
    }

    /// Checks the file. To be called whenever the disk has done something.
    fn look(&mut self) {
        let whole = format::whole(&self.machine.file());
        let whole = whole.unwrap_or_else(|why| panic!("the file is not valid: {why}"));
        let base = whole.links[0].chain;
        if base != self.base {
            (self.base, self.committed) = (base, 0);
            self.known.clear();
        }
        let now = |seq: u64| whole.links.iter().find(|link| link.seq == seq).map(|it| it.data_hash);
        for (seq, hash) in &self.known {
            assert_eq!(now(*seq), Some(*hash), "CommittedNeverTruncated: seq {seq}");
        }
        let committed = whole.links.iter().take_while(|link| link.seq <= self.committed);
        self.known.extend(committed.map(|link| (link.seq, link.data_hash)));
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let what = script.byte();
        let from = self.peer(what / 16);
        match what % 16 {
            0 => {
                let bytes = Bytes::copy_from_slice(script.long_piece());
                if let Ok(message) = frame::decode("message", bytes) {
                    self.happens(Event::Peer(from, message));
                }
            }
            1 | 2 => self.go_on(self.lived + 1 + script.below(GO_ON_MAX)),
            3 | 4 => self.says_again(from, script),
            5 => self.appends(script),
            6 => self.raft(from, script),
            7 => self.asks(from, script),
            8 => self.commands(from, script),
            9 => self.fences(from, script),
            10 => self.works(script),
            11 => self.happens(Event::Later(1000 * u64::from(script.byte()))),
            12 => self.happens(match script.byte() {
                up @ 0..=63 => Event::PeerUp(self.peer(up)),
                down => Event::PeerDown(self.peer(down), down & 64 == 0),
            }),
            13 => {
                let bytes = Bytes::copy_from_slice(script.piece());
                self.happens(Event::ClientData(self.machine.id, bytes));
            }
            14 => self.restarts(),
            _ => self.common_point(from, script),
        }
    }

    fn peer(&self, byte: u8) -> u64 {
        let others: Vec<u64> = (1..=NODES).filter(|id| *id != self.machine.id).collect();
        others[usize::from(byte) % others.len()]
    }

    fn says(&mut self, from: u64, kind: Kind) {
        self.happens(Event::Peer(from, PeerMessage { kind: Some(kind) }));
    }

    /// Sends a message of the recorded life, perhaps damaged.
    fn says_again(&mut self, from: u64, script: &mut Script<'_>) {
        let messages = &self.life.messages;
        let (_, _, message) = &messages[usize::from(script.short()) % messages.len()];
        let mut bytes = message.encode_to_vec();
        damage(&mut bytes, script.piece());
        if let Ok(message) = frame::decode("message", bytes.into()) {
            self.happens(Event::Peer(from, message));
        }
    }

    fn works(&mut self, script: &mut Script<'_>) {
        match script.below(4) {
            0 => self.happens(Event::Disk),
            1 => self.happens(Event::Raft),
            2 => self.happens(Event::Jobs),
            _ => self.machine.settle(),
        }
        self.hear();
        self.look();
    }

    fn restarts(&mut self) {
        let id = self.machine.id;
        let old = std::mem::replace(&mut self.machine, Machine::new(id, NODES));
        self.machine =
            old.restarted().unwrap_or_else(|error| panic!("the node cannot start: {error}"));
        // After a restart the node does not know what is committed, and says so.
        self.committed = 0;
        self.look();
    }

    fn end(mut self) {
        if self.machine.exit.is_none() {
            self.machine.settle();
            self.hear();
        }
        self.look();
        self.restarts();
        self.happens(Event::Later(100_000));
        self.machine.settle();
        self.hear();
        self.look();
    }

    // ---- plausible messages ----

    fn whole(&self) -> ValidFile {
        format::whole(&self.machine.file()).expect("the file was checked after its last change")
    }

    /// Sends transactions that follow the node's tip, or one shortly before it, with valid chains. The script chooses
    /// their content.
    fn appends(&mut self, script: &mut Script<'_>) {
        let whole = self.whole();
        let Some(last) = whole.links.last() else { return };
        let back = script.below(3).min(whole.links.len() - 1);
        let prev = whole.links[whole.links.len() - 1 - back].clone();
        let mut chain = Chain(prev.chain);
        let (mut seq, mut epoch, mut time_us) = (prev.seq, prev.epoch, prev.time_us);
        let odd = script.byte();
        let context = self.context.clone();
        if odd & 1 != 0 {
            (epoch, time_us) = (script.number(), script.number());
        } else {
            (epoch, time_us) = (epoch.max(context.epoch), time_us.max(last.time_us));
        }
        let mut transactions = Vec::new();
        for _ in 0..script.below(4) {
            seq = if odd & 2 == 0 { seq.wrapping_add(1) } else { script.number() };
            let meta = meta(script, epoch, seq, time_us);
            let records = match meta.kind {
                TxKind::Commit => records(script),
                _ => Vec::new(),
            };
            let built = shelf::build(&chain, &meta, &records);
            chain = built.chain;
            transactions.extend_from_slice(&built.bytes);
        }
        damage(&mut transactions, if odd & 4 != 0 { script.piece() } else { &[] });
        let tip = |link: &format::ParsedChainedTransaction| pb::Tip {
            epoch: link.epoch,
            seq: link.seq,
            offset: link.end as u64,
            chain: Bytes::copy_from_slice(&link.chain),
        };
        let mut commit = tip(&whole.links[script.below(whole.links.len())]);
        if odd & 8 != 0 {
            commit.seq = script.number();
        }
        // Sends all of it as a piece of a large transaction, from the beginning or from some offset.
        let piece = (odd & 128 != 0).then(|| {
            let data = Bytes::from(std::mem::take(&mut transactions));
            let offset = (prev.end as u64).wrapping_add(data.len() as u64);
            let end = pb::Tip { epoch, seq, offset, chain: Bytes::copy_from_slice(&chain.0) };
            let offset = if script.byte() & 1 == 0 { 0 } else { script.number() };
            Box::new(pb::Piece { end: Some(end), offset, data })
        });
        let append = pb::Append {
            number: 0,
            piece,
            authors: vec!["a client".into(); 2],
            epoch: if odd & 16 == 0 { context.epoch } else { script.number() },
            boot: if odd & 32 == 0 { context.boot } else { script.number() },
            generation: context.generation,
            base_hash: context.base_hash.clone(),
            prev: Some(tip(&prev)),
            transactions: transactions.into(),
            want_reply: odd & 64 != 0,
            commit: Some(commit),
            acknowledged_seq: 0,
        };
        self.says(context.master, Kind::Append(append));
    }

    fn common_point(&mut self, from: u64, script: &mut Script<'_>) {
        let whole = self.whole();
        let point = |script: &mut Script<'_>| {
            let link = &whole.links[script.below(whole.links.len())];
            let chain = Bytes::copy_from_slice(&link.chain);
            pb::Tip { epoch: link.epoch, seq: link.seq, offset: link.end as u64, chain }
        };
        let common = pb::CommonPoint {
            epoch: self.context.epoch,
            boot: self.context.boot,
            generation: self.context.generation,
            base_hash: self.context.base_hash.clone(),
            point: Some(point(script)),
            newer_mismatch: Some(point(script)),
        };
        let from = if script.byte() < 200 { self.context.master } else { from };
        self.says(from, Kind::CommonPoint(common));
    }

    /// Sends a Raft message with a term and an index near the present ones.
    fn raft(&mut self, from: u64, script: &mut Script<'_>) {
        let context = self.context.clone();
        let near = |script: &mut Script<'_>, number: u64| match script.byte() {
            by @ 0..=15 => number.wrapping_add(u64::from(by)).wrapping_sub(8),
            16..=199 => number,
            _ => script.number(),
        };
        let what = script.byte();
        let index = near(script, context.index);
        let term = near(script, context.term);
        let entries = (0..script.below(3) as u64).map(|nth| RaftEntry {
            entry_type: u32::from(script.byte() == 255),
            term: near(script, term),
            index: index.wrapping_add(1 + nth),
            data: self.command(script),
            ..RaftEntry::default()
        });
        let entries = entries.collect();
        let snapshot = (what & 64 != 0).then(|| RaftSnapshot {
            index: near(script, index),
            term: near(script, term),
            data: Bytes::copy_from_slice(script.long_piece()),
            conf_state: Some(RaftConfState { voters: vec![1, 2, 3], ..Default::default() }),
        });
        let message = RaftMessage {
            msg_type: [3, 4, 5, 6, 7, 8, 9, 14, 17, 18][usize::from(what & 63) % 10],
            to: self.machine.id,
            from,
            term,
            log_term: near(script, context.log_term),
            index,
            entries,
            commit: near(script, context.index),
            snapshot,
            reject: what & 128 != 0,
            reject_hint: if what & 128 != 0 { script.number() } else { 0 },
            commit_term: if what & 128 != 0 { script.number() } else { 0 },
            ..RaftMessage::default()
        };
        self.says(from, Kind::Raft(message));
    }

    /// A command of the recorded life, perhaps damaged.
    fn command(&self, script: &mut Script<'_>) -> Bytes {
        let commands = &self.life.commands;
        let (_, command) = &commands[script.below(commands.len())];
        let mut bytes = command.to_vec();
        damage(&mut bytes, script.piece());
        bytes.into()
    }

    /// Asks this node to propose a command, usually for the present epoch.
    fn commands(&mut self, from: u64, script: &mut Script<'_>) {
        let Ok(mut command) = Command::decode(self.command(script)) else { return };
        if script.byte() < 200 {
            command.on_epoch = self.context.epoch;
        }
        self.says(from, Kind::Propose(Propose { command: Some(command) }));
    }

    fn fences(&mut self, from: u64, script: &mut Script<'_>) {
        let epoch = match script.byte() {
            by @ 0..=199 => self.context.epoch.wrapping_add(u64::from(by)),
            _ => script.number(),
        };
        if script.byte() < 128 {
            return self.says(from, Kind::FenceRequest(FenceRequest { epoch }));
        }
        let tip = pb::Tip {
            epoch: script.number(),
            seq: script.number(),
            offset: script.number(),
            chain: Bytes::copy_from_slice(&self.base),
        };
        let report = FenceReport {
            epoch,
            boot: script.number(),
            position: Some(pb::Position {
                generation: self.context.generation,
                base_hash: self.context.base_hash.clone(),
                tip: Some(tip),
            }),
            next_generation: script.number(),
            next_base_hash: self.context.base_hash.clone(),
            blank: script.byte() & 1 != 0,
            may_be_master: script.byte() & 1 != 0,
            ..FenceReport::default()
        };
        self.says(from, Kind::FenceReport(report));
    }

    /// Sends what a node asks the master on behalf of its clients.
    fn asks(&mut self, from: u64, script: &mut Script<'_>) {
        let (epoch, boot) = (self.context.epoch, 77 + from);
        let session = script.number();
        let ask = match script.below(10) {
            0 => {
                let oids = (0..script.below(5)).map(|_| script.number()).collect();
                let pools = vec![pb::SessionPool { session, oids }];
                let register = pb::Register {
                    epoch,
                    boot,
                    pools,
                    oldest_generation: script.number(),
                    proxy: None,
                };
                return self.says(from, Kind::Register(register));
            }
            1 => Ask::Sync(pb::Sync::default()),
            2 => Ask::NewOids(pb::NewOids { session, count: script.number() as u32 }),
            3 => Ask::FreeSession(pb::FreeSession { session }),
            4 => Ask::Pack(pb::Pack {}),
            5 => Ask::OldestConnection(pb::OldestConnection { generation: script.number() }),
            6 => Ask::Reserve(pb::Reserve {
                session,
                touched: Bytes::copy_from_slice(script.piece()),
                has_touched: script.byte() & 1 != 0,
                hold_ms: session,
                least_ms: (session & 4 != 0).then_some(session / 4),
                is_for_commit: session & 1 != 0,
                changes_after: Some(session),
                thread: Some(session as u32),
                contested: (session & 2 != 0).then(|| vec![0; 8].into()),
                client: session.to_string(),
                is_for_transfer: session & 8 != 0,
                starved_ms: (session & 2 == 0).then_some(session),
            }),
            7 => Ask::Release(pb::Release {
                session,
                awaits_room: session % 2 == 1,
                arrival: (session & 2 != 0)
                    .then_some(pb::Arrival { arrived_bytes: session / 2, total_bytes: session }),
                is_on_link: session & 4 != 0,
            }),
            _ => Ask::Commit(pb::Commit {
                commit_id: Bytes::copy_from_slice(&[script.byte(); 16]),
                session,
                base_seq: script.number(),
                records: records(script)
                    .into_iter()
                    .map(|(oid, record)| pb::ObjectRecord { oid: oid.0, record })
                    .collect(),
                touched: Bytes::copy_from_slice(script.piece()),
                has_touched: script.byte() & 1 != 0,
                ahead_seq: script.number(),
                ahead_epoch: script.number(),
                ..question(script.byte())
            }),
        };
        let id = script.number();
        self.says(
            from,
            Kind::ClientRequest(pb::ClientRequest {
                epoch,
                boot,
                incarnation: 0,
                id,
                ask: Some(ask),
            }),
        );
    }
}

fn meta(script: &mut Script<'_>, epoch: u64, seq: u64, time_us: u64) -> TxMeta {
    let kind = match script.below(6) {
        0 => TxKind::EpochStart,
        1 => TxKind::Seal(SealInfo {
            generation: Generation(script.number()),
            cut: Seq(seq),
            previous_chain: Chain::ZERO,
        }),
        _ => TxKind::Commit,
    };
    let commit_id = CommitId([script.byte(); 16]);
    TxMeta { kind, epoch: Epoch(epoch), seq: Seq(seq), time_us, commit_id }
}

/// Random records that may be stored.
fn records(script: &mut Script<'_>) -> Vec<(Oid, Bytes)> {
    let mut records = Vec::new();
    for _ in 0..script.below(4) {
        let oid = script.number();
        let refs: Vec<u64> = (0..script.below(3)).map(|_| script.number()).collect();
        let record = record(oid, script.piece(), &refs);
        if shelf::check_record(Oid(oid), &record).is_ok() {
            records.push((Oid(oid), record.into()));
        }
    }
    records
}

/// The fields that make a commit a question about an earlier one.
fn question(byte: u8) -> pb::Commit {
    pb::Commit { again: byte & 1 != 0, copy: u32::from(byte >> 1), ..pb::Commit::default() }
}

#[cfg(test)]
mod tests {
    //! No correct peer sends such messages, and none of them may end a node.

    use super::*;

    /// A slave at the end of its recorded life.
    fn slave() -> Node {
        let moments = recorded().moments.len() as u8;
        let mut node = Node::new(&mut Script::new(&[2, moments - 1]));
        node.machine.settle();
        node.look();
        node
    }

    /// An append from its master, with one transaction that follows the node's tip and has a valid chain. `change`
    /// modifies it first.
    fn append(node: &Node, change: impl FnOnce(&mut TxMeta, &mut pb::Append)) -> pb::Append {
        let whole = node.whole();
        let last = whole.links.last().expect("the file has a seal");
        let mut meta = TxMeta {
            kind: TxKind::Commit,
            epoch: Epoch(last.epoch),
            seq: Seq(last.seq + 1),
            time_us: last.time_us,
            commit_id: CommitId([9; 16]),
        };
        let tip = pb::Tip {
            epoch: last.epoch,
            seq: last.seq,
            offset: last.end as u64,
            chain: Bytes::copy_from_slice(&last.chain),
        };
        let mut append = pb::Append {
            epoch: node.context.epoch,
            boot: node.context.boot,
            generation: node.context.generation,
            base_hash: node.context.base_hash.clone(),
            prev: Some(tip.clone()),
            commit: Some(tip),
            ..pb::Append::default()
        };
        change(&mut meta, &mut append);
        append.transactions = shelf::build(&Chain(last.chain), &meta, &[]).bytes;
        append
    }

    fn says(node: &mut Node, kind: Kind) {
        let master = node.context.master;
        node.says(master, kind);
        node.machine.settle();
        node.look();
    }

    /// Shows that the other tests fail for the reason that they name, and not because the node accepts nothing.
    #[test]
    fn valid_transaction_is_accepted() {
        let mut node = slave();
        let before = node.whole().links.len();
        let append = append(&node, |_, _| {});
        says(&mut node, Kind::Append(append));
        assert_eq!(node.whole().links.len(), before + 1);
        node.end();
    }

    /// The chain of the seal was right, so the node accepted it like any transaction. An assertion of the shelf then
    /// ended the process.
    #[test]
    fn seal_in_an_append_is_refused() {
        let mut node = slave();
        let before = node.whole().links.len();
        let append = append(&node, |meta, _| {
            let (generation, cut) = (Generation(3), meta.seq);
            let previous_chain = Chain::ZERO;
            meta.kind = TxKind::Seal(SealInfo { generation, cut, previous_chain });
        });
        says(&mut node, Kind::Append(append));
        assert_eq!(node.whole().links.len(), before);
        node.end();
    }

    /// The node wrote and acknowledged a transaction whose time was before that of the previous one. The next start
    /// then called the file corrupt.
    #[test]
    fn transaction_with_an_earlier_time_is_refused() {
        let mut node = slave();
        let before = node.whole().links.len();
        let append = append(&node, |meta, _| meta.time_us = 5);
        says(&mut node, Kind::Append(append));
        assert_eq!(node.whole().links.len(), before);
        node.end();
    }

    /// The true master asserted that each epoch has one master, but checked that with a message of a peer. So a false
    /// message ended its process.
    #[test]
    fn append_of_a_second_master_in_one_epoch_is_refused() {
        let life = recorded();
        for id in 0..NODES as u8 {
            let mut node = Node::new(&mut Script::new(&[id, life.moments.len() as u8 - 1]));
            node.machine.settle();
            node.look();
            let before = node.whole().links.len();
            let append = append(&node, |_, append| append.boot = 4711);
            for nth in 0..2 {
                let from = node.peer(nth);
                node.says(from, Kind::Append(append.clone()));
                node.machine.settle();
                node.look();
                assert_eq!(node.whole().links.len(), before, "node {id} has stored it");
            }
            node.end();
        }
    }

    /// The node durably promised an epoch near the greatest possible number. No election could ever take a greater one.
    #[test]
    fn epoch_far_ahead_is_not_promised() {
        let mut node = slave();
        let before = node.context.epoch;
        for epoch in [u64::MAX, 1 << 62] {
            let fence = FenceRequest { epoch };
            says(&mut node, Kind::FenceRequest(fence));
            let append = append(&node, |_, append| append.epoch = epoch);
            says(&mut node, Kind::Append(append));
            let beat = packmaster_proto::control::Beat { promised: epoch, ..Default::default() };
            says(&mut node, Kind::Beat(Box::new(beat)));
        }
        node.happens(Event::Later(200_000));
        assert_eq!(node.context.epoch, before);
        node.end();
    }
}
