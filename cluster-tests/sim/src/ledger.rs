//! Reads the nodes' disks and messages, and checks the properties of PROPERTIES.md on them.
//!
//! Nothing here looks into a node. Files are read again whenever more of them becomes durable. Every transaction that
//! was ever seen is kept under its chain, so any history can be followed back, also through generations whose files no
//! longer exist. A violation is a panic, which the run turns into a report.
//!
//! Where each property is checked:
//!
//! | property | when | where |
//! | --- | --- | --- |
//! | EpochUnique | every append that is sent | `messages::on_append` |
//! | PromiseMonotone | every change of a disk, every report and heartbeat | `look`, `messages` |
//! | NoAckBelowPromise | every acknowledgement | `messages::on_ack` |
//! | ChainMatch | every transaction that becomes durable anywhere | `look` |
//! | ChainEpochMonotone | the same, in each file | `file::read_on` |
//! | LeaderCompleteness | a master's epoch start becomes durable | `is_complete` |
//! | CommittedNeverTruncated | every change of a disk, every message that says what is committed | `keeps_committed`, `claim` |
//! | CommitNeedsOwnEpoch | every append that commits something new | `messages::on_append` |
//! | AckedByAll | every answer to a client, with durability `all` | `has_everybody` |
//! | AckedIsDurable | every acknowledgement, commit and answer to a client; the end | `messages`, `on_acknowledged`, `history` |
//! | ExactlyOnce | in each file; every commit; the end | `file::read_on`, `claim`, `history` |
//! | QuorumsOverlap | every commit and every election | `claim`, `voters` |
//! | NothingBeforeOpened | the first commit of every epoch | `voters` |
//! | SoundNotAccused, NoFalseAlarm | every heartbeat | `messages::on_heartbeat` |
//! | OthersHoldAll | a node replaces its file by a blank one | `given_up` |
//! | AmnesiacSilent | every message; every commit | `messages::on_send`, `claim` |
//! | RefusedStays | every answer to a commit | `fresh` |
//! | FreshRead | every answer to a sync | `fresh` |
//! | SentOnce | every commit that is sent to another master | `fresh` |
//! | SentWhenMissing, LargeCommitSentOnce | every large commit that is sent | `resent` |
//! | ProvedFirst | every message | `started` |
//! | WipedUnheard | every heartbeat | `started` |
//! | WholePosition | every report | `messages::on_report` |
//! | OneFile | every election | `messages::on_elect` |
//! | InStep | every heartbeat | `in_step` |
//! | RaftLogAgreed | every durable record of a Raft log | `raft::on_raft_record` |
//! | TermStoredFirst | every message of a Raft leader or candidate | `raft::check_term_is_stored` |
//! | Frontiers | every heartbeat | `messages::on_heartbeat` |
//! | ReadIsCommittedPrefix, SessionMonotone, GenerationEquivalent, ReferencesClosed | the end | `history` |
//! | RotNeverLeaves | every load | `client` |
//! | OidUnique, NoObjectMistaken | the end | `oids` |
//! | GivenUpStaysGone | every transaction in the file of a restore | `look` |
//! | RestoredAsAsked | the end | `history` |
//! | WayBackKept, TimeIsAgreed | every turn of the restorer | `world::restores` |
//! | ArchiveHasNoGap, ArchiverReplaced | every turn of the archivers; the end | `world::restores` |
//! | ArchiverIsCurrent, ArchiverStays, CopiesOutlastLag | ten times a second under load | `world::busy::copies` |
//! | CopyIsCommitted, CopyIsCurrent, CopiesAreGiven, StaleHasAll | every copy; the end | `world::copies` |
//! | RequestsAnswered | the end | `world::requests` |
//!
//! A node's committed position may be ahead of its own durable one, since other nodes can form the majority.

mod file;
mod fresh;
mod gaps;
mod given_up;
mod in_step;
mod members;
mod messages;
mod raft;
mod resent;
mod started;
mod voters;

use std::collections::{BTreeMap, BTreeSet};

use file::{File, is_cut, is_kept, read_on};
use packmaster_proto::control::PeerMessage;

use super::disk::{Entry, Medium};
use super::parse::{self, Hash, Kind, Object, Tx};

/// What a node said about itself in its last heartbeat.
#[derive(Clone, Default)]
pub struct ReportedState {
    /// The first word of the node's phase in a pack, or empty.
    pub phase: String,
    pub is_master: bool,
    pub leads: bool,
    pub votes: bool,
    /// Whether elections count the node's reports: it has lost nothing, or has recovered everything.
    pub counts: bool,
    /// The node knows that its file is missing data, and is fetching it.
    pub recovers: bool,
    pub boot: u64,
}

/// What has happened to a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskCondition {
    #[default]
    Sound,
    /// Synced data was lost or changed. The node must notice that, and repair it or take no part.
    Damaged,
    /// The whole disk was reset to an older state.
    RolledBack,
    /// The disk has lost its identity, so the node does not start.
    Forgotten,
    /// The disk was replaced by an empty one.
    Replaced,
}

#[derive(Default)]
struct DiskView {
    fate: DiskCondition,
    /// This disk has replaced another one, and nothing has happened to it since.
    is_sound_replacement: bool,
    /// A node on a sound disk is quarantined too after it has given up an outdated file.
    was_quarantined: bool,
    /// What the disk had before it was damaged, as pairs of seq and data hash. Up to `had_below` it had everything.
    had: BTreeSet<(u64, Hash)>,
    had_below: u64,
    /// The seq of the newest committed transaction that the disk has had. It must keep that transaction.
    held: u64,
    files: BTreeMap<u64, File>,
    /// The durable names of the data files, and the target of the durable link.
    named: BTreeMap<String, u64>,
    current: Option<u64>,
    promise: u64,
    /// A disk operation has failed, perhaps after a part of a write. The process is about to exit.
    hurt: bool,
    /// Where the next task of the disk writes, if that is an append.
    next_append_offset: Option<u64>,
    /// A base that was built on this node was wrong.
    spoilt: bool,
    /// A read of this disk has failed or been misdirected.
    has_misread: bool,
    /// The node has received a forged message in another node's name.
    deceived: bool,
    /// The cluster has continued without this disk, and knows another one under its id.
    given_up: bool,
    /// The tips of histories that were cut off, or left for another generation's file.
    left: Vec<Hash>,
    /// Epoch and seq at the end of the file when it was damaged. Reset when the node counts again.
    ended: Option<(u64, u64)>,
    /// Epoch and seq of the node's newest acknowledgement that counts.
    acknowledged: (u64, u64),
    /// The node's last heartbeat.
    says: ReportedState,
}

#[derive(Default)]
pub struct Ledger {
    disks: Vec<DiskView>,
    voters: voters::Voters,
    members: members::Members,
    /// The Raft voters are not the same throughout the run.
    members_change: bool,
    started: Vec<started::ProcessFacts>,
    fresh: fresh::Confirmations,
    resent: resent::LargeCommits,
    /// The forged messages, which no node has sent.
    forged: Vec<PeerMessage>,
    /// The base hashes of the files in which nodes have reported positions for elections, by epoch and node.
    reported: BTreeMap<(u64, u64), BTreeSet<Vec<u8>>>,
    /// The processes that have reported for elections, by epoch and node.
    boots: BTreeMap<(u64, u64), BTreeSet<u64>>,
    raft: raft::RaftLogs,
    /// Every transaction that was ever durable on a disk, by its chain.
    pub txs: BTreeMap<Hash, Tx>,
    /// Seq and data hash of the commits that were announced under a chain which no disk had yet, by that chain.
    announced: BTreeMap<Hash, (u64, Hash)>,
    /// The objects of each base, by the chain of its seal.
    pub bases: BTreeMap<Hash, BTreeMap<u64, Object>>,
    masters: BTreeMap<u64, (u64, u64)>,
    /// The generation of each epoch, as the appends of its master show.
    generations: BTreeMap<u64, u64>,
    /// The chain of each epoch's start, where that first became durable.
    starts: BTreeMap<u64, Hash>,
    /// What the master of each epoch has sent of its file.
    sent: BTreeMap<u64, in_step::SentRange>,
    /// The data hash of each seq that a master has called committed. It is the same in all generations.
    committed: BTreeMap<u64, Hash>,
    committed_ids: BTreeMap<[u8; 16], u64>,
    /// Seq and chain of the newest committed transaction.
    pub committed_top: Option<(u64, Hash)>,
    /// Where the transactions of clients were seen, by tag.
    pub tags: BTreeMap<[u8; 16], BTreeSet<(u64, Hash)>>,
    /// The data hash of what was written at each epoch and seq, in any generation.
    placed: BTreeMap<(u64, u64), Hash>,
    /// Transactions in the file of a restore whose objects no disk has had yet.
    only_emptied: BTreeSet<Hash>,
    /// The generation and the tip of the most advanced file that was ever current on a disk.
    newest_file_ever: Option<(u64, Hash)>,
    pub sometimes: BTreeMap<&'static str, u64>,
}

/// Simulated clients write this and their tag at the beginning of every object's data.
pub const MAGIC: &[u8; 8] = b"SIMULATE";

pub fn tag_of(data: &[u8]) -> Option<[u8; 16]> {
    (data.get(..8)? == MAGIC).then(|| data[8..24].try_into().expect("16 bytes"))
}

impl Ledger {
    /// `voters`: how many of the nodes are data voters at first.
    pub fn new(nodes: usize, voters: usize, members_change: bool) -> Ledger {
        let disks = (0..nodes).map(|_| DiskView::default()).collect();
        let started = (0..nodes).map(|_| started::ProcessFacts::default()).collect();
        let voters = voters::Voters::new((0..voters).collect());
        Ledger { disks, started, voters, members_change, ..Ledger::default() }
    }

    /// A new ledger for snapshots of the disks. It keeps only the members, the disks' conditions, and what damaged
    /// files had and where they ended.
    pub fn of_snapshots(&self) -> Ledger {
        let mut ledger = Ledger::new(self.disks.len(), 0, self.members_change);
        ledger.voters = self.voters.clone();
        ledger.members = self.members.clone();
        for (view, now) in ledger.disks.iter_mut().zip(&self.disks) {
            (view.fate, view.ended) = (now.fate, now.ended);
            (view.had, view.had_below) = (now.had.clone(), now.had_below);
        }
        ledger
    }

    /// Resets the ledger after all disks were reset to their snapshots, so seqs, epochs and Raft indexes will recur. Of
    /// what has happened since `snapshots`, only the transactions stay known.
    pub fn begin_again(&mut self, snapshots: Ledger) {
        let old = std::mem::replace(self, snapshots);
        (self.txs, self.bases, self.tags, self.sometimes) =
            (old.txs, old.bases, old.tags, old.sometimes);
        (self.forged, self.only_emptied) = (old.forged, old.only_emptied);
        for (view, before) in self.disks.iter_mut().zip(old.disks) {
            view.deceived = before.deceived;
        }
    }

    /// Whether `like_that` holds for a majority of the epoch's voters.
    fn most_are(&self, epoch: u64, like_that: impl Fn(usize) -> bool) -> bool {
        self.voters.of(epoch).iter().any(|voters| voters::most(voters, &like_that))
    }

    /// The voters of all epochs that can have committed this transaction.
    fn voters_since(&self, seq: u64, data: Hash) -> impl Iterator<Item = &BTreeSet<usize>> {
        let written =
            self.voters.epochs().rfind(|epoch| self.placed.get(&(*epoch, seq)) == Some(&data));
        self.voters.since(written.unwrap_or(0))
    }

    /// Reads what has changed on the disk of `node`. Nodes are numbered from 0.
    pub fn look(&mut self, node: usize, medium: &Medium) {
        let mut disk_state = medium.lock();
        self.disks[node].hurt = disk_state.hurt().is_some();
        self.disks[node].spoilt = disk_state.has_spoilt();
        self.disks[node].has_misread = disk_state.has_misread();
        let (changed, names_changed) = disk_state.take_changes();
        if changed.is_empty() && !names_changed {
            return;
        }
        if names_changed {
            self.check_if_file_is_given_up(node, &disk_state);
        }
        let view = &mut self.disks[node];
        if names_changed {
            let is_file = |name: &str| name.starts_with('g') && name.ends_with(".durus");
            let names = disk_state.durable_names();
            view.named = names
                .iter()
                .filter(|(name, _)| is_file(name))
                .filter_map(|(name, entry)| match entry {
                    Entry::File(number) => Some((name.clone(), *number)),
                    Entry::Link(_) => None,
                })
                .collect();
            let had_current = view.current.is_some();
            let tip = view.current.and_then(|number| view.files.get(&number)).and_then(File::tip);
            let before = view.current;
            view.current = match names.get("current.durus") {
                Some(Entry::Link(target)) => match names.get(target) {
                    Some(Entry::File(number)) => Some(*number),
                    // The file was lost, and the node has not noticed it yet.
                    None if view.fate != DiskCondition::Sound => None,
                    _ => panic!(
                        "Flip: the link of node {} points at {target}, which does not exist",
                        node + 1
                    ),
                },
                _ => None,
            };
            if view.current != before {
                view.left.extend(tip);
            }
            assert!(
                view.current.is_some() || !had_current || view.fate != DiskCondition::Sound,
                "violated OneRename: node {} no longer has a current file",
                node + 1
            );
            let used: BTreeSet<u64> = view.named.values().copied().collect();
            view.files.retain(|number, _| used.contains(number));
        }
        if let Some(inode) = disk_state.durable_file("promise") {
            let promise = match parse::promise(inode.durable()) {
                // Both copies are damaged. The node must notice that, and promise at least as much again.
                None if view.fate == DiskCondition::Damaged => view.promise,
                promise => promise.unwrap_or(0),
            };
            assert!(
                // A node that promised a forged epoch and then lost that promise can recover only a fenced epoch.
                promise >= view.promise || (view.deceived && view.fate != DiskCondition::Sound),
                "violated PromiseMonotone: node {} promised {} and then {promise}",
                node + 1,
                view.promise
            );
            view.promise = promise;
        }
        let numbers: BTreeSet<u64> = view.named.values().copied().collect();
        let mut starts = Vec::new();
        for number in numbers {
            let fresh = !view.files.contains_key(&number);
            let from =
                changed.iter().find(|(changed, _)| *changed == number).map(|(_, from)| *from);
            if !fresh && from.is_none() {
                continue;
            }
            let file = view.files.entry(number).or_default();
            let Some(inode) = disk_state.inode(number) else { continue };
            let before = file.txs.clone();
            let known = &self.txs;
            let is_known =
                |seal: &Tx| known.get(&seal.chain).is_some_and(|tx| tx.data_hash == seal.data_hash);
            let found = read_on(file, inode.durable(), from.unwrap_or(0) as usize, is_known);
            file.len = inode.durable().len();
            let file = &view.files[&number];
            let cut = Vec::from_iter(before.iter().filter(|tx| is_cut(file, tx)));
            if !cut.is_empty() {
                view.left.extend(before.last().map(|tx| tx.2));
            }
            // A next file that is opened again drops its copies of what the current file has.
            let current = view.current.filter(|current| *current != number);
            let current = current.and_then(|current| view.files.get(&current));
            let is_copy = |seq: u64, chain: &Hash| {
                let own = current.and_then(|current| self.txs.get(&current.at(seq)?));
                own.zip(self.txs.get(chain))
                    .is_some_and(|(own, copy)| own.data_hash == copy.data_hash)
            };
            let is_lost = |(seq, _, chain): &&(u64, usize, Hash)| {
                !is_copy(*seq, chain) && !is_kept(&disk_state, chain)
            };
            if view.fate == DiskCondition::Sound
                && let Some((seq, ..)) = cut.into_iter().find(is_lost)
            {
                panic!(
                    "violated NothingErased: node {} cut seq {seq} from its file, but no orphan has it",
                    node + 1
                );
            }
            for (mut tx, base) in found {
                // A node may hear of a later epoch of the old generation before it hears that the restore is cancelled.
                let is_old = self
                    .generations
                    .get(&tx.epoch)
                    .is_some_and(|generation| *generation < file.generation);
                let is_given_up = file.gives_up.is_some_and(|epoch| epoch == tx.epoch || is_old);
                if is_given_up && !matches!(tx.kind, Kind::Seal { .. }) {
                    assert!(
                        tx.objects.is_empty(),
                        "violated GivenUpStaysGone: node {} has re-chained seq {} onto a restore",
                        node + 1,
                        tx.seq
                    );
                    // The emptied transaction stands for the complete one in the previous file, unless a crash lost
                    // that.
                    let Some(whole) = self.txs.values().find(|whole| {
                        (whole.epoch, whole.seq, whole.commit_id)
                            == (tx.epoch, tx.seq, tx.commit_id)
                            && whole.kind == tx.kind
                            && !self.only_emptied.contains(&whole.chain)
                    }) else {
                        self.only_emptied.insert(tx.chain);
                        self.txs.entry(tx.chain).or_insert(tx);
                        continue;
                    };
                    (tx.objects, tx.data_hash) = (whole.objects.clone(), whole.data_hash);
                    if self.only_emptied.remove(&tx.chain) {
                        self.txs.remove(&tx.chain);
                    }
                }
                if let (Kind::Seal { .. }, Some(base)) = (tx.kind, base) {
                    self.bases.entry(tx.chain).or_insert(base);
                }
                for (_, object) in &tx.objects {
                    if let Some(tag) = tag_of(&object.data) {
                        self.tags.entry(tag).or_default().insert((tx.seq, tx.data_hash));
                    }
                }
                if !matches!(tx.kind, Kind::Seal { .. }) {
                    let known = *self.placed.entry((tx.epoch, tx.seq)).or_insert(tx.data_hash);
                    assert_eq!(
                        known,
                        tx.data_hash,
                        "violated ChainMatch: node {} has another transaction at epoch {} seq {} than was first \
                         written there",
                        node + 1,
                        tx.epoch,
                        tx.seq
                    );
                }
                assert!(
                    self.announced.remove(&tx.chain).is_none_or(|it| it == (tx.seq, tx.data_hash)),
                    "violated ChainMatch: the chain at seq {} was announced for another transaction",
                    tx.seq
                );
                let fresh = !self.txs.contains_key(&tx.chain);
                if fresh && tx.kind == Kind::EpochStart {
                    starts.push(tx.chain);
                }
                self.txs.entry(tx.chain).or_insert(tx);
            }
        }
        drop(disk_state);
        for start in starts {
            self.is_complete(start);
            self.starts.entry(self.txs[&start].epoch).or_insert(start);
        }
        self.keeps_committed(node);
        self.newest_file_ever =
            self.newest_of(self.current(node).into_iter().chain(self.newest_file_ever));
    }

    /// Checks that an epoch begins on a history which has everything that was committed before.
    fn is_complete(&self, start: Hash) {
        let Some((top, _)) = self.committed_top else { return };
        let epoch = self.txs[&start].epoch;
        let mut at = &self.txs[&start];
        // An epoch start that was re-chained onto a newer generation follows that generation's seal.
        while at.seq > top || matches!(at.kind, Kind::Seal { .. }) {
            let before = match at.kind {
                Kind::Seal { previous, .. } => previous,
                _ => at.prev,
            };
            match self.txs.get(&before) {
                Some(tx) => at = tx,
                None => return,
            }
        }
        let newer = self.committed.range(at.seq..).next_back().map_or(0, |(seq, _)| *seq);
        let complete = self.committed.get(&at.seq) == Some(&at.data_hash);
        // The same epoch start may appear later in another file. By then more is committed.
        let own = self.committed_top.is_some_and(|(_, chain)| self.txs[&chain].epoch >= epoch);
        assert!(
            own || (complete && newer == at.seq),
            "violated LeaderCompleteness: epoch {epoch} begins after seq {} and lacks the committed seq {newer}",
            at.seq
        );
    }

    /// Checks that an undamaged disk keeps what it had of the committed history.
    fn keeps_committed(&mut self, node: usize) {
        let Some((top, _)) = self.committed_top else { return };
        let view = &self.disks[node];
        if view.fate != DiskCondition::Sound {
            return;
        }
        if let Some(data) = self.committed.get(&view.held) {
            assert!(
                self.has(node, view.held, data),
                "violated CommittedNeverTruncated: node {} no longer has the committed seq {}",
                node + 1,
                view.held
            );
        }
        let Some(current) = view.current.and_then(|number| view.files.get(&number)) else { return };
        let newest = current.txs.last().map_or(current.cut, |tx| tx.0).min(top);
        let tx = current.at(newest).map(|chain| &self.txs[&chain]);
        if tx.is_some_and(|tx| self.committed.get(&newest) == Some(&tx.data_hash)) {
            self.disks[node].held = view.held.max(newest);
        }
    }

    pub fn is_deceived(&mut self, node: usize, forged: &PeerMessage) {
        self.disks[node].deceived = true;
        self.forged.push(forged.clone());
    }

    pub fn says(&self, node: usize) -> &ReportedState {
        &self.disks[node].says
    }

    /// Whether any node says that it takes part in a pack.
    pub fn is_packing(&self) -> bool {
        self.disks.iter().any(|view| !view.says.phase.is_empty())
    }

    /// Forgets what a process said, since it has ended.
    pub fn has_died(&mut self, node: usize) {
        self.disks[node].says = ReportedState::default();
    }

    /// Whether a client has committed anything yet.
    pub fn has_begun(&self) -> bool {
        self.committed_top.is_some() && !self.tags.is_empty()
    }

    /// To be called before the disk is damaged in a way that no crash can cause. The node's acknowledgements of the
    /// disk's present content stay valid.
    pub fn disk_damaged(&mut self, node: usize, fate: DiskCondition) {
        let view = &mut self.disks[node];
        let tip = view.current.and_then(|number| view.files.get(&number)).and_then(File::tip);
        view.left.extend(tip);
        let end = tip.and_then(|tip| self.txs.get(&tip)).map(|tx| (tx.epoch, tx.seq));
        // Until it counts again, the node acknowledges nothing. So what it fetches meanwhile does not extend this
        // bound.
        view.ended = view.ended.or(end);
        if let Some(current) = view.current.and_then(|number| view.files.get(&number)) {
            view.had_below = view.had_below.max(current.cut);
        }
        for file in view.files.values() {
            for (seq, _, chain) in &file.txs {
                view.had.insert((*seq, self.txs[chain].data_hash));
            }
        }
        if view.fate == DiskCondition::Sound || fate != DiskCondition::Damaged {
            view.fate = fate;
        }
        view.is_sound_replacement = fate == DiskCondition::Replaced;
        if fate != DiskCondition::Damaged {
            view.promise = 0;
        }
    }

    fn disk_has(&self, node: usize, base: &[u8], seq: u64, chain: &[u8]) -> bool {
        self.disks[node].files.values().any(|file| {
            file.seal.is_some_and(|seal| seal[..] == *base)
                && file.at(seq).is_some_and(|found| found[..] == *chain)
        })
    }

    /// Whether the disk has the transaction, or had it before it was damaged.
    fn has(&self, node: usize, seq: u64, data: &Hash) -> bool {
        let view = &self.disks[node];
        seq <= view.had_below || view.had.contains(&(seq, *data)) || self.still_has(node, seq, data)
    }

    /// Whether the disk has a client's commit at present.
    pub fn still_has_commit(&self, node: usize, seq: u64, tag: &[u8; 16]) -> bool {
        self.tags[tag].iter().any(|(at, data)| *at == seq && self.still_has(node, seq, data))
    }

    /// Whether a later epoch has written another transaction in the place of one of these epochs.
    pub fn has_overwritten(&self, epochs: &BTreeSet<u64>) -> bool {
        let places = || self.placed.keys();
        places().zip(places().skip(1)).any(|((epoch, seq), (next_epoch, _))| {
            epoch != next_epoch
                && epochs.contains(epoch)
                && self.placed.range((*next_epoch, 0)..).any(|((_, later), _)| later <= seq)
        })
    }

    /// The epoch that the disk has promised.
    pub fn promise(&self, node: usize) -> u64 {
        self.disks[node].promise
    }

    /// Whether the disk has the transaction in its current file, in a newer one, or below the cut of its current file.
    fn still_has(&self, node: usize, seq: u64, data: &Hash) -> bool {
        let view = &self.disks[node];
        let Some(current) = view.current.and_then(|number| view.files.get(&number)) else {
            return false;
        };
        if seq <= current.cut {
            return true;
        }
        let is_it = |file: &File| {
            file.at(seq)
                .is_some_and(|chain| self.txs.get(&chain).is_some_and(|tx| tx.data_hash == *data))
        };
        is_it(current)
            || view.files.values().any(|file| file.generation > current.generation && is_it(file))
    }

    /// Checks the acknowledgement of a transaction to a client of `node`. Returns its seq, and whether no majority has
    /// it. That is allowed only if durability may be `local` and the node's own disk has it.
    pub fn on_acknowledged(&self, node: usize, tag: &[u8; 16], local: bool) -> (u64, bool) {
        let found = || self.tags.get(tag).into_iter().flatten();
        for (seq, data) in found() {
            // If another transaction is known to be committed at this seq, this copy belongs to an orphan. What is
            // below the cut of a file cannot be found on the disks any more.
            if self.committed.get(seq).is_some_and(|committed| committed != data) {
                continue;
            }
            let has = |node| self.has(node, *seq, data);
            if self.voters_since(*seq, *data).any(|voters| voters::most(voters, has)) {
                return (*seq, false);
            }
        }
        let current = |seq: &u64, data: &Hash| {
            let file =
                self.disks[node].current.and_then(|number| self.disks[node].files.get(&number));
            file.and_then(|file| file.at(*seq)).is_some_and(|at| self.txs[&at].data_hash == *data)
        };
        // Only a node that has been master since the transaction's epoch may acknowledge it without a second copy.
        let is_masters = |seq: &u64, data: &Hash| {
            let epochs = self.txs.values().filter(|tx| tx.seq == *seq && tx.data_hash == *data);
            let epoch = epochs.map(|tx| tx.epoch).min().unwrap_or(u64::MAX);
            self.masters.range(epoch..).any(|(_, (id, _))| *id == node as u64 + 1)
        };
        let alone = |(seq, data): &&(u64, Hash)| current(seq, data) && is_masters(seq, data);
        if local && let Some((seq, _)) = found().find(alone) {
            return (*seq, true);
        }
        panic!(
            "violated AckedIsDurable: a client is told that {} is committed, but no majority of disks has it: {:?}",
            tag_text(tag),
            self.tags.get(tag).map(|seqs| seqs.iter().map(|(seq, _)| *seq).collect::<Vec<_>>())
        );
    }

    /// Whether a majority of the disks has this transaction.
    pub fn is_on_majority(&self, tx: &Tx) -> bool {
        let has = |node| self.has(node, tx.seq, &tx.data_hash);
        self.voters_since(tx.seq, tx.data_hash).any(|voters| voters::most(voters, has))
    }

    /// The length of the whole transactions in the durable current file. None if it has no object.
    pub fn data_len(&self, node: usize) -> Option<u64> {
        let view = &self.disks[node];
        let file = view.files.get(&view.current?)?;
        let in_base = self.bases.get(&file.seal?).is_some_and(|base| !base.is_empty());
        let in_tail = || file.txs.iter().any(|(_, _, chain)| !self.txs[chain].objects.is_empty());
        (in_base || in_tail()).then_some(file.parsed_to as u64)
    }

    /// With durability `all`, checks that every voter's disk has an acknowledged transaction. (What is below a file's
    /// cut is in its base.)
    pub fn has_everybody(&self, tag: &[u8; 16], seq: u64) {
        let datas: Vec<Hash> =
            self.tags[tag].iter().filter(|(at, _)| *at == seq).map(|(_, data)| *data).collect();
        let has = |node: &usize| {
            self.disks[*node].fate != DiskCondition::Sound
                || datas.iter().any(|data| self.has(*node, seq, data))
        };
        let mut sets = datas.iter().flat_map(|data| self.voters_since(seq, *data));
        assert!(
            sets.any(|voters| voters.iter().all(has)),
            "violated AckedByAll: a client is told that {} is stored at seq {seq}, but a voter lacks it;{}",
            tag_text(tag),
            self.describe()
        );
    }

    /// The tips of histories that this node's disk has dropped since the last call.
    pub fn take_left(&mut self, node: usize) -> Vec<Hash> {
        std::mem::take(&mut self.disks[node].left)
    }

    /// The master of the newest epoch, as its appends show. Nodes are numbered from 0.
    pub fn master(&self) -> Option<usize> {
        self.masters.last_key_value().map(|(_, (node, _))| *node as usize - 1)
    }

    /// Whether the node is the newest master, or has acknowledged an append of it.
    pub fn has_acknowledged_to_master(&self, node: usize) -> bool {
        self.masters.last_key_value().is_some_and(|(epoch, (master, _))| {
            *master == node as u64 + 1 || self.disks[node].acknowledged.0 == *epoch
        })
    }

    /// The generation and the tip's chain of the durable current file.
    pub fn current(&self, node: usize) -> Option<(u64, Hash)> {
        let view = &self.disks[node];
        let file = view.files.get(&view.current?)?;
        Some((file.generation, file.tip()?))
    }

    /// Of the current files of these nodes, the tip that an election would choose.
    pub fn newest_tip(&self, nodes: impl Iterator<Item = usize>) -> Option<Hash> {
        self.newest_of(nodes.filter_map(|node| self.current(node))).map(|(_, tip)| tip)
    }

    /// The same if no disk had ever lost anything.
    pub fn newest_tip_ever(&self) -> Option<Hash> {
        self.newest_file_ever.map(|(_, tip)| tip)
    }

    fn newest_of(&self, files: impl Iterator<Item = (u64, Hash)>) -> Option<(u64, Hash)> {
        files.max_by_key(|(generation, tip)| {
            (self.txs[tip].epoch, self.txs[tip].seq, *generation, *tip)
        })
    }

    /// The history that ends in `chain`, oldest first and without seals, and the seals on the way, newest first.
    pub fn history(&self, chain: Hash) -> (Vec<&Tx>, Vec<Hash>) {
        let (mut history, mut seals) = (Vec::new(), Vec::new());
        let mut at = self.txs.get(&chain).expect("the chain is known");
        loop {
            if let Kind::Seal { previous, .. } = at.kind {
                seals.push(at.chain);
                if at.seq == 0 {
                    break;
                }
                at = self.txs.get(&previous).expect("the previous generation was seen");
            } else {
                history.push(at);
                at = self.txs.get(&at.prev).expect("the previous transaction was seen");
            }
        }
        history.reverse();
        (history, seals)
    }

    /// The committed transactions from the first object on, each with the seal of a file that has its state.
    pub fn past_states(&self) -> Vec<(&Tx, &Tx)> {
        let Some((_, tip)) = self.committed_top.filter(|(_, tip)| self.txs.contains_key(tip))
        else {
            return Vec::new();
        };
        let (transactions, seals) = self.history(tip);
        let states =
            transactions.into_iter().skip_while(|tx| tx.objects.is_empty()).filter_map(|tx| {
                let seal =
                    seals.iter().map(|seal| &self.txs[seal]).find(|seal| seal.seq < tx.seq)?;
                (seal.restores().is_none() || tx.epoch > seal.epoch).then_some((tx, seal))
            });
        states.collect()
    }

    /// Whether a restore was built from a state before a pack. Only then may an oid have been reused in between.
    pub fn has_revived(&self) -> bool {
        let seals = Vec::from_iter(self.bases.keys().filter_map(|hash| self.txs.get(hash)));
        let crosses =
            |restore: &Tx, of| seals.iter().any(|seal| (of..restore.seq).contains(&seal.seq));
        seals.iter().any(|seal| seal.restores().is_some_and(|of| crosses(seal, of)))
    }

    /// The base hashes of the files on a disk that has lost nothing.
    pub fn seals_on(&self, node: usize) -> Option<BTreeMap<Hash, u64>> {
        let view = &self.disks[node];
        (view.fate == DiskCondition::Sound).then(|| {
            view.files.values().filter_map(|file| Some((file.seal?, file.generation))).collect()
        })
    }

    /// All transactions that were ever written, by the chain that they follow.
    pub fn followers(&self) -> BTreeMap<Hash, Vec<&Tx>> {
        let mut followers: BTreeMap<Hash, Vec<&Tx>> = BTreeMap::new();
        for tx in self.txs.values() {
            followers.entry(tx.prev).or_default().push(tx);
        }
        followers
    }

    /// Describes all current files, for the trace.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (index, view) in self.disks.iter().enumerate() {
            let file = view.current.and_then(|number| view.files.get(&number));
            let (generation, seq) = file.map_or((0, 0), |file| {
                (file.generation, file.txs.last().map_or(file.cut, |tx| tx.0))
            });
            text += &format!(" n{}: g{generation} seq {seq} promise {};", index + 1, view.promise);
        }
        text
    }
}

pub fn tag_text(tag: &[u8; 16]) -> String {
    let client = u64::from_be_bytes(tag[..8].try_into().expect("8"));
    let count = u64::from_be_bytes(tag[8..].try_into().expect("8"));
    format!("c{client}#{count}")
}
