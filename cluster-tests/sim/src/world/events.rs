//! The events of the simulated world, which are processed one at a time.

use bytes::Bytes;
use packmaster_core::node::{Action, Input};
use packmaster_core::shelf::UncachedReadRequest;
use packmaster_core::storage::DiskError;
use packmaster_core::storage::task::DiskTaskResult;
use packmaster_core::types::ConnId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::PeerMessage;

/// What a node receives on a client's connection.
pub(super) enum ClientInput {
    Bytes(Vec<u8>),
    /// The client has ended its direction of the connection. It may still read.
    Finished,
    Gone,
}

pub(super) enum Event {
    Wake {
        node: usize,
        life: u64,
    },
    /// The core has finished a round of steps that took some time.
    Stepped {
        node: usize,
        life: u64,
        actions: Vec<Action>,
    },
    Deliver(Box<MessageInFlight>),
    DiskRun {
        node: usize,
        life: u64,
    },
    DiskDone {
        node: usize,
        life: u64,
        results: Vec<(u64, Result<DiskTaskResult, DiskError>)>,
    },
    RaftRun {
        node: usize,
        life: u64,
    },
    RaftDone {
        node: usize,
        life: u64,
        number: u64,
        failed: Option<String>,
    },
    RaftLook {
        node: usize,
        life: u64,
    },
    Pulse {
        node: usize,
        life: u64,
    },
    /// A job reports its progress or its result, when its work has taken its time.
    JobReport {
        node: usize,
        life: u64,
        input: Box<Input>,
    },
    JobStep {
        node: usize,
        life: u64,
        job: u64,
    },
    Prefetch {
        node: usize,
        life: u64,
        conn: ConnId,
        read: UncachedReadRequest,
    },
    Start {
        node: usize,
        down: u64,
    },
    PowerOn {
        node: usize,
        down: u64,
    },
    Dial {
        from: usize,
        life: u64,
        to: usize,
    },
    LinkLost {
        from: usize,
        to: usize,
        era: u64,
    },
    LinkReset {
        from: usize,
        to: usize,
        era: u64,
    },
    LaneAgain {
        from: usize,
        to: usize,
        era: u64,
        lane: usize,
    },
    ToNode {
        node: usize,
        life: u64,
        conn: u64,
        said: ClientInput,
    },
    Drained {
        node: usize,
        life: u64,
        conn: u64,
    },
    ToClient {
        client: usize,
        conn: u64,
        bytes: Option<Bytes>,
    },
    ClientTurn {
        client: usize,
        turn: u64,
    },
    Proxy(super::proxies::ProxyEvent),
    Obstacle(super::obstacles::PartialLinkFaultEvent),
    BusyLook,
    Hardship(super::busy::HardshipEvent),
    CopierTurn {
        copier: usize,
    },
    Fault,
    Blackout,
    EarlyDeath {
        node: usize,
        life: u64,
    },
    Resume {
        node: usize,
    },
    Uncut {
        way: (usize, usize),
    },
    NoLoss,
    NoLag,
    NoLate,
    Ask {
        by: usize,
        verb: Verb,
    },
    /// An administrator's request that repairs something. It is sent even after the faults have ended.
    Repair {
        by: usize,
        verb: Verb,
    },
    /// An administrator adds or removes a member.
    Members,
    /// An administrator reads the status, and arranges planned work.
    Maintain,
    /// An administrator may restore an earlier state, and the nodes take their turns for the archive.
    Restorer,
    Wide,
    FastDisk {
        node: usize,
    },
    NoRoom {
        node: usize,
    },
    RoomAgain {
        node: usize,
    },
    Unhold {
        by: usize,
    },
    Unlimit {
        by: usize,
    },
    /// An administrator asks the node to verify its file.
    Scrub {
        by: usize,
    },
}

pub(super) struct MessageInFlight {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) to_life: u64,
    pub(super) era: u64,
    /// Whether the message is lost if the connection breaks before it arrives.
    pub(super) fragile: bool,
    pub(super) message: PeerMessage,
}
