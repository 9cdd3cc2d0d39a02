//! Data files for the operations, and the start of a node on what a crash left of them.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use packmaster_core::durus::Limits;
use packmaster_core::node::{Action, FIRST, Input, Setup, Timing, start};
use packmaster_core::raft::RaftLog;
use packmaster_core::replication::transfer::TransferSettings;
use packmaster_core::shelf;
use packmaster_core::shelf::{Shelf, TransactionKind, TxMeta};
use packmaster_core::storage::Disk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{CURRENT, RECOVERING};
use packmaster_core::types::{BootId, CommitId, Epoch, NodeId, Now, Oid, Seq, Tip};
use packmaster_proto::control::peer_message::Kind as Said;
use packmaster_proto::control::{Member, PeerMessage};

use crate::chaincheck::{self, Checked};

const WALL_US: u64 = 1_780_000_000_000_000;

/// Bytes of data in an object. It spans more than two sectors, so a crash can tear its transaction between them.
pub const LARGE: usize = 1100;

/// A file of the first generation, with the ends of its transactions.
#[derive(Clone)]
pub struct DataFileFixture {
    pub bytes: Vec<u8>,
    /// The tip after each seq. The first one is that of the seal.
    pub tips: Vec<Tip>,
}

impl DataFileFixture {
    /// An empty base with its seal.
    pub fn empty() -> DataFileFixture {
        let disk = MemDisk::new();
        let shelf = Shelf::create(&disk, FIRST).expect("create an empty file");
        DataFileFixture {
            bytes: read(&disk, FIRST).expect("read the file that was just created"),
            tips: vec![shelf.tip()],
        }
    }

    /// An epoch start, then `commits` commits. Each stores the root and a new object of `len` bytes to which the root
    /// refers.
    pub fn of(commits: u64, len: usize) -> DataFileFixture {
        DataFileFixture::empty().epoch(1).commits(commits, len, 1)
    }

    pub fn epoch(mut self, epoch: u64) -> DataFileFixture {
        self.append(TransactionKind::EpochStart, Epoch(epoch), CommitId::NONE, &[]);
        self
    }

    /// `salt` makes the commits of one history differ from those of another.
    pub fn commits(mut self, commits: u64, len: usize, salt: u8) -> DataFileFixture {
        for _ in 0..commits {
            let oid = self.tips.len() as u64 - 1;
            let mut id = [salt; 16];
            id[..8].copy_from_slice(&oid.to_be_bytes());
            let root = record(0, &[salt; 10], &(1..=oid).collect::<Vec<_>>());
            let object = record(oid, &vec![salt; len], &[]);
            let epoch = self.tips.last().expect("the history has a seal").epoch;
            self.append(
                TransactionKind::Commit,
                epoch,
                CommitId(id),
                &[(Oid(0), root), (Oid(oid), object)],
            );
        }
        self
    }

    fn append(
        &mut self,
        kind: TransactionKind,
        epoch: Epoch,
        commit_id: CommitId,
        records: &[(Oid, Bytes)],
    ) {
        let tip = *self.tips.last().expect("the history has a seal");
        let seq = tip.seq.next();
        let meta = TxMeta { kind, epoch, seq, time_us: 1_000_000 + seq.0, commit_id };
        let built = shelf::build(&tip.chain, &meta, records);
        self.bytes.extend_from_slice(&built.bytes);
        let offset = self.bytes.len() as u64;
        self.tips.push(Tip { epoch, seq, offset, chain: built.chain });
    }

    pub fn tip(&self) -> Tip {
        *self.tips.last().expect("the history has a seal")
    }

    /// The bytes of the file up to the end of `seq`.
    pub fn upto(&self, seq: u64) -> &[u8] {
        &self.bytes[..self.end(seq) as usize]
    }

    /// The bytes of the transactions after `after`, up to `seq`.
    pub fn part(&self, after: u64, seq: u64) -> Bytes {
        Bytes::copy_from_slice(&self.bytes[self.end(after) as usize..self.end(seq) as usize])
    }

    pub fn end(&self, seq: u64) -> u64 {
        self.tips[seq as usize].offset
    }

    pub fn upto_seq(mut self, seq: u64) -> DataFileFixture {
        self.tips.truncate(seq as usize + 1);
        self.bytes.truncate(self.tip().offset as usize);
        self
    }
}

/// A record as clients store it: oid, length of the data, data, references.
pub fn record(oid: u64, data: &[u8], refs: &[u64]) -> Bytes {
    let mut bytes = oid.to_be_bytes().to_vec();
    bytes.extend((data.len() as u32).to_be_bytes());
    bytes.extend_from_slice(data);
    refs.iter().for_each(|oid| bytes.extend(oid.to_be_bytes()));
    bytes.into()
}

/// A file as stock Durus 4.3 writes it: a base without objects, and two commits.
pub fn plain_file() -> Vec<u8> {
    let mut bytes = b"SHELF-1\n".to_vec();
    // An empty base, then an offset map of 16 bytes that says one byte per slot and no slots.
    for number in [0u64, 16, 1, 0] {
        bytes.extend(number.to_be_bytes());
    }
    for (oid, len) in [(0u64, 30), (1, LARGE)] {
        let record = record(oid, &vec![7; len], &[]);
        let mut body = (8 + record.len() as u64).to_be_bytes().to_vec();
        body.extend(oid.to_be_bytes());
        body.extend_from_slice(&record);
        bytes.extend((body.len() as u64).to_be_bytes());
        bytes.extend(body);
    }
    bytes
}

/// Part of the message with which a node reports that its disk has lost its Raft log or promise.
const FORGOT: &str = "its disk has lost its";

pub fn put(disk: &dyn Disk, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
    Ok(disk.create(name)?.write_at(0, bytes)?)
}

/// Makes a directory as after a first start: with an empty Raft log, and with this file as the first generation's.
pub fn put_current(disk: &Arc<dyn Disk>, bytes: &[u8]) -> anyhow::Result<()> {
    RaftLog::open(disk.clone())?;
    put(&**disk, FIRST, bytes)?;
    Ok(disk.set_link(CURRENT, FIRST)?)
}

pub fn read(disk: &dyn Disk, name: &str) -> anyhow::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

pub fn setup(disk: &Arc<dyn Disk>) -> Setup {
    let member = |id: u64| Member {
        id,
        name: format!("n{id}"),
        durus: format!("n{id}:2972"),
        peer: format!("n{id}:2970"),
        http: format!("n{id}:2971"),
        role: "voter".into(),
        may_be_master: true,
        ..Member::default()
    };
    Setup {
        id: NodeId(1),
        boot: BootId(1),
        disk_uuid: [1; 16],
        born: false,
        former_commits: Vec::new(),
        cluster: "crashed".into(),
        version: "crashed".into(),
        command_level: packmaster_core::control::COMMAND_LEVEL,
        process: Default::default(),
        members: (1..=3).map(member).collect(),
        me: member(1),
        timing: Timing::default(),
        limits: Limits::default(),
        keep_generations: 1,
        block_bytes: 512,
        fetch_bytes: 1 << 20,
        sent_again_bytes_max: 64 << 10,
        follow_bytes: 512,
        index_bytes_min: 0,
        index_every_ms: 60_000,
        found_after_ms: 0,
        record_cache_bytes: 0,
        invalidations_at_once: 256,
        large_commit_bytes: 1 << 20,
        fetch_bytes_per_s_max: None,
        pacing: TransferSettings::default(),
        kept: Arc::new([]),
        disk: disk.clone(),
        log: slog::Logger::root(slog::Discard, slog::o!()),
    }
}

/// Starts a node whose identity has this value of `born`. Returns the loss that the node reports to its peers, if any.
pub fn start_born(disk: &Arc<dyn Disk>, born: bool) -> anyhow::Result<String> {
    start_and_hear(Setup { born, ..setup(disk) }, 0)
}

/// Starts a node and returns, from its first heartbeat, why it is quarantined or what its disk has forgotten. The
/// string is empty if neither applies.
fn start_and_hear(setup: Setup, nth: u64) -> anyhow::Result<String> {
    let now = Now { mono_us: 1, wall_us: WALL_US + nth };
    let (mut core, _) = start(setup, now).context("the node cannot start")?;
    let mut out = Vec::new();
    core.step(now, Input::Tick, &mut out);
    let beat = out.into_iter().find_map(|action| match action {
        Action::Send { message: PeerMessage { kind: Some(Said::Beat(beat)) }, .. } => Some(beat),
        _ => None,
    });
    let beat = beat.context("the node sends no heartbeat")?;
    let state = beat.report.map(|report| report.state).filter(|state| state.contains(FORGOT));
    Ok(beat.quarantined.map(|quarantine| quarantine.why).or(state).unwrap_or_default())
}

/// Starts the production code on this disk, for the `nth` time. The node must not conclude from a crash that it has
/// lost a promise or a vote, since it would then never take part again.
pub fn start_node(disk: &Arc<dyn Disk>, nth: u64) -> anyhow::Result<()> {
    let doubts = start_and_hear(setup(disk), nth)?;
    let forgot = [FORGOT, "does not hold what this node has promised"];
    let remembers = !forgot.iter().any(|what| doubts.contains(what));
    ensure!(remembers, "a crash was treated as a loss of promises or votes: {doubts}");
    Ok(())
}

/// What a node has after its start, read by a parser that shares no code with it.
pub struct RecoveredState {
    pub bytes: Vec<u8>,
    pub checked: Checked,
    /// The node has noted that it may have lost something.
    pub recovering: bool,
}

impl RecoveredState {
    pub fn seq(&self) -> u64 {
        self.checked.tip().seq
    }
}

pub fn started(disk: &Arc<dyn Disk>, nth: u64) -> anyhow::Result<RecoveredState> {
    start_node(disk, nth)?;
    let bytes = read(&**disk, CURRENT)?;
    let checked = chaincheck::check(&bytes).map_err(anyhow::Error::msg)?;
    Ok(RecoveredState { bytes, checked, recovering: disk.exists(RECOVERING)? })
}

/// Checks that the file is a prefix of `history` and reaches at least `seq`.
pub fn expect_prefix(
    found: &RecoveredState,
    history: &DataFileFixture,
    seq: u64,
) -> anyhow::Result<()> {
    let have = found.seq();
    ensure!(have >= seq, "seq {seq} was acknowledged, but the last one is {have}");
    ensure!(Seq(have) <= history.tip().seq, "seq {have} was never written");
    if found.bytes != history.upto(have) {
        bail!("the file differs from what was written up to seq {have}");
    }
    Ok(())
}
