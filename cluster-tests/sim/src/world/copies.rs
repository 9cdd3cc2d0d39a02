//! Simulated backups and followers, which copy from any node at any time. They verify what they read, as the real tools
//! do, and every copy that they complete must be committed and current.
//!
//! They request more bytes than the file list offers, to check all that a node would serve to a confirmed copy.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, ListFiles, OfferedFile, Outcome, ReadFile,
};

use super::{Event, World};
use crate::history::Time;
use crate::ledger::tag_text;
use crate::parse;
use crate::parse::{Hash, Tx};

/// The copiers, and the longest pause of each in microseconds. A backup reads a whole file, a follower what is new.
const BACKUP: usize = 0;
const FOLLOWER: usize = 1;
const PAUSE_US_MAX: [u64; 2] = [2_000_000, 300_000];
/// The first request number of the copiers, above the numbers that administrators use.
const FIRST_REQUEST: u64 = 1 << 40;
/// Length of the shortest read in bytes.
const READ_BYTES_MIN: u64 = 4096;
const CHAIN_LEN: usize = size_of::<Hash>();

pub(super) fn is_copy(request: u64) -> bool {
    request >= FIRST_REQUEST
}

#[derive(Default)]
pub(super) struct Copies {
    /// Whether the copiers were started. Runs of a story have none.
    has_begun: bool,
    requests: u64,
    copiers: [Copier; 2],
    /// The copies that are not yet checked against the history.
    made: Vec<FinishedCopy>,
    /// Unanswered requests for stale file lists, each with the length of the node's data file at that time.
    stale: BTreeMap<u64, u64>,
}

#[derive(Default)]
struct Copier {
    /// The state of a follower's replica after its last copy.
    replica: Option<Replica>,
    /// The node that gave the last copy. None if that attempt has failed.
    source: Option<usize>,
    attempt: Option<Attempt>,
}

struct Replica {
    identity: String,
    len: u64,
    chain: Hash,
}

struct Attempt {
    node: usize,
    life: u64,
    request: u64,
    /// When the list was requested, on the checker's clock.
    asked: Time,
    /// None until the list has arrived.
    file: Option<OfferedFile>,
    /// What was read, from the offset `from` on. A follower begins with the last chain that it has.
    from: u64,
    bytes: Vec<u8>,
}

/// A complete copy.
struct FinishedCopy {
    node: usize,
    asked: Time,
    /// The last transaction that was offered.
    offered_seq: u64,
    /// Seq and data hash of the last transaction that was read.
    last: (u64, Hash),
}

/// The transactions that an attempt has read, each with its end offset. `None` if an offered transaction is invalid.
fn verified(attempt: &Attempt, replica: Option<&Replica>, len: u64) -> Option<Vec<(Tx, u64)>> {
    let Attempt { bytes, from, .. } = attempt;
    let (mut at, mut chain) = match replica {
        Some(replica) if bytes.starts_with(&replica.chain) => (CHAIN_LEN, Some(replica.chain)),
        Some(_) => return None,
        None => (parse::base(bytes).ok()?.1, None),
    };
    let mut read = Vec::new();
    while let Ok((tx, end)) = parse::transaction(bytes, at, chain) {
        (at, chain) = (end, Some(tx.chain));
        read.push((tx, from + end as u64));
    }
    (from + at as u64 >= len).then_some(read)
}

impl World {
    pub(super) fn begin_copies(&mut self) {
        self.copies.has_begun = true;
        for copier in [BACKUP, FOLLOWER] {
            self.at(0, Event::CopierTurn { copier });
        }
    }

    pub(super) fn copier_turn(&mut self, copier: usize) {
        if self.mending {
            return;
        }
        if !self.is_copying(copier) {
            let stays = copier == FOLLOWER && self.rng.chance(800);
            let source = self.copies.copiers[copier].source.filter(|_| stays);
            let node = source.unwrap_or_else(|| self.rng.index(self.hosts.len()));
            self.begin_copy(copier, node);
        }
        let after = self.rng.between(1000, PAUSE_US_MAX[copier]);
        self.at(after, Event::CopierTurn { copier });
    }

    /// Whether the copier waits for a process that still runs.
    fn is_copying(&self, copier: usize) -> bool {
        self.copies.copiers[copier].attempt.as_ref().is_some_and(|attempt| {
            let host = &self.hosts[attempt.node];
            host.process.is_some() && host.life == attempt.life
        })
    }

    fn ask_for_copy(&mut self, node: usize, verb: Verb) -> u64 {
        let request = FIRST_REQUEST + self.copies.requests;
        self.copies.requests += 1;
        let message = AdminRequest { id: request, verb: Some(verb), ..AdminRequest::default() };
        self.put(node, Input::Admin { request, message });
        request
    }

    fn begin_copy(&mut self, copier: usize, node: usize) {
        let request = self.ask_for_copy(node, Verb::ListFiles(ListFiles::default()));
        let (life, asked) = (self.hosts[node].life, self.book.clock());
        let attempt =
            Attempt { node, life, request, asked, file: None, from: 0, bytes: Vec::new() };
        let copier = &mut self.copies.copiers[copier];
        (copier.source, copier.attempt) = (None, Some(attempt));
    }

    pub(super) fn on_copy_reply(&mut self, node: usize, reply: &AdminReply) {
        if let Some(held) = self.copies.stale.remove(&reply.id) {
            return self.check_stale(node, held, reply);
        }
        let awaits = |attempt: &mut Attempt| attempt.request == reply.id;
        let mut copiers = self.copies.copiers.iter_mut().enumerate();
        let found = copiers.find_map(|(nth, copier)| Some((nth, copier.attempt.take_if(awaits)?)));
        let (copier, mut attempt) = found.expect("each request of a copier is answered once");
        if reply.outcome() != Outcome::Done {
            self.trace.line(format_args!("n{} gives no copy: {}", node + 1, reply.message));
            return self.count("copy refused");
        }
        attempt.bytes.extend_from_slice(&reply.data);
        if attempt.file.is_none() {
            let file = newest_file(node, reply);
            let replica = &mut self.copies.copiers[copier].replica;
            replica.take_if(|replica| replica.identity != file.identity || replica.len > file.len);
            attempt.from = replica.as_ref().map_or(0, |replica| replica.len - CHAIN_LEN as u64);
            attempt.file = Some(file);
        }
        let file = attempt.file.clone().expect("the list has arrived");
        let offset = attempt.from + attempt.bytes.len() as u64;
        if offset >= file.len {
            return self.end_copy(copier, &attempt, file);
        }
        let len = (file.len / 3).max(READ_BYTES_MIN) as u32;
        let read = ReadFile { file: file.id, offset, len, ..ReadFile::default() };
        attempt.request = self.ask_for_copy(node, Verb::ReadFile(read));
        self.copies.copiers[copier].attempt = Some(attempt);
    }

    /// Verifies and records a copy after all offered bytes have arrived.
    fn end_copy(&mut self, copier: usize, attempt: &Attempt, file: OfferedFile) {
        let Attempt { node, asked, .. } = *attempt;
        let replica = self.copies.copiers[copier].replica.take();
        let Some(mut read) = verified(attempt, replica.as_ref(), file.len) else {
            return self.count("copy that fails its verification");
        };
        if let Some(Replica { chain, len, .. }) = replica {
            read.insert(0, (self.ledger.txs[&chain].clone(), len));
        }
        let offered = read.iter().find(|(_, end)| *end == file.len);
        let (offered, _) = offered.expect("violated CopyIsCommitted: it ends inside a transaction");
        let (last, len) = read.last().expect("one was just found");
        let last = &self.ledger.txs.get(&last.chain).unwrap_or(last).clone();
        self.trace.line(format_args!("n{} has given a copy up to seq {}", node + 1, last.seq));
        // A seal stands for the transaction at its cut, and the history at the end shows whether that was committed.
        let is_seal = matches!(last.kind, parse::Kind::Seal { .. });
        assert!(
            self.ledger.txs.contains_key(&last.chain)
                && (is_seal || self.ledger.is_on_majority(last)),
            "violated CopyIsCommitted: node {} gives seq {} to a copy, but no majority of disks has it",
            node + 1,
            last.seq
        );
        let (offered_seq, last_place) = (offered.seq, (last.seq, last.data_hash));
        self.copies.made.push(FinishedCopy { node, asked, offered_seq, last: last_place });
        let replica = Replica { identity: file.identity, len: *len, chain: last.chain };
        let state = &mut self.copies.copiers[copier];
        (state.source, state.replica) = (Some(node), (copier == FOLLOWER).then_some(replica));
        self.count(if self.mending { "copy after the faults" } else { "copy during the faults" });
    }

    /// Checks the copies made so far against the history that ends in `tip`. The only acknowledged commits missing from
    /// that history are those that durability `local` has lost, or that an administrator has discarded.
    pub(super) fn judge_copies(&mut self, tip: Hash) {
        let (transactions, seals) = self.ledger.history(tip);
        let seals = seals.iter().map(|seal| &self.ledger.txs[seal]);
        let places = transactions.into_iter().chain(seals).map(|tx| (tx.seq, tx.data_hash));
        let history: BTreeSet<(u64, Hash)> = places.collect();
        let acknowledged = self.book.sent.iter().filter(|(_, sent)| sent.seq > 0);
        let kept: Vec<_> = acknowledged
            .filter_map(|(tag, sent)| {
                let mut places = self.ledger.tags.get(tag)?.iter();
                Some((tag, sent.answered, places.find(|place| history.contains(place))?.0))
            })
            .collect();
        for FinishedCopy { node, asked, offered_seq, last } in std::mem::take(&mut self.copies.made)
        {
            let lacking = kept.iter().find(|(_, at, seq)| *at < asked && *seq > offered_seq);
            if let Some((tag, _, seq)) = lacking {
                panic!(
                    "violated CopyIsCurrent: a copy from node {} ends at seq {offered_seq}, but {} was acknowledged \
                     at seq {seq} before it began",
                    node + 1,
                    tag_text(tag)
                );
            }
            assert!(
                history.contains(&last),
                "violated CopyIsCommitted: a copy from node {} has a transaction at seq {} that the history lacks",
                node + 1,
                last.0
            );
        }
    }

    /// Checks that every undamaged node of the healthy cluster serves a copy.
    pub(super) fn last_copies(&mut self) {
        for node in 0..self.hosts.len() {
            if !self.takes_part(node) || self.hosts[node].damaged {
                continue;
            }
            let within = self.commit_within_us();
            let mut ask_at = self.now;
            self.copies.copiers[FOLLOWER].source = None;
            let is_given = |world: &mut World| {
                let is_given = world.copies.copiers[FOLLOWER].source == Some(node);
                // An automatic pack can remove the file while it is read.
                if !is_given && world.now >= ask_at && !world.is_copying(FOLLOWER) {
                    ask_at = world.now + PAUSE_US_MAX[FOLLOWER];
                    world.begin_copy(FOLLOWER, node);
                }
                is_given
            };
            assert!(
                self.until(self.now + within, is_given),
                "violated CopiesAreGiven: node {} of a healthy cluster gives no copy in {} s",
                node + 1,
                within / 1_000_000
            );
        }
    }

    /// Requests a stale file list from a node that has just started and has not yet heard from the others.
    pub(super) fn list_stale(&mut self, node: usize) {
        if self.copies.has_begun
            && let Some(held) = self.ledger.data_len(node)
        {
            let list = ListFiles { allow_stale: true, ..ListFiles::default() };
            let request = self.ask_for_copy(node, Verb::ListFiles(list));
            self.copies.stale.insert(request, held);
        }
    }

    fn check_stale(&mut self, node: usize, held: u64, reply: &AdminReply) {
        let offered = reply.files.first().map(|file| file.len);
        let is_stale = reply.provenance.as_ref().is_some_and(|source| !source.confirmed);
        assert!(
            is_stale && offered == Some(held),
            "violated StaleHasAll: node {} holds {held} bytes, and offers {offered:?} ({}): {:?}",
            node + 1,
            reply.message,
            reply.provenance
        );
        self.count("stale list after a start");
    }
}

/// The newest file of a file list. Panics unless the list is confirmed.
fn newest_file(node: usize, list: &AdminReply) -> OfferedFile {
    assert!(
        list.provenance.as_ref().is_some_and(|source| source.confirmed),
        "violated CopyIsCurrent: node {} gives a list that is not confirmed",
        node + 1
    );
    list.files.first().expect("a list has a file").clone()
}
