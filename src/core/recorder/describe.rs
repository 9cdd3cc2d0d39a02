//! Describes inputs and actions as readable lines, and computes their checksum. No line contains an object's data.

use std::fmt::{Debug, Display};

use crc32c::crc32c;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Command, PeerMessage, RaftEntry};
use packmaster_proto::replication::Tip;
use prost::Message;
use protobuf::ProtobufEnum;
use raft::eraftpb::MessageType;

use crate::node::ExitCause;
use crate::node::{Action, Input};
use crate::storage::task::DiskTask;

/// For longer data, a checksum covers only the length and this many final bytes, where a transaction has its chain.
const CHECKSUMMED_TAIL_BYTES: usize = 64;
/// For a longer message, a checksum covers only the length.
const CHECKSUMMED_MESSAGE_BYTES_MAX: usize = 4096;

/// The checksum of a step's actions; never 0. It ignores the order of Raft messages, which comes from a hash map.
pub fn checksum_actions(actions: &[Action], scratch: &mut Vec<u8>) -> u32 {
    let mut of_raft = 0u32;
    scratch.clear();
    for action in actions {
        let at = scratch.len();
        append_checksum_input(action, scratch);
        if let Action::Send { message: PeerMessage { kind: Some(Kind::Raft(_)) }, .. } = action {
            of_raft = of_raft.wrapping_add(crc32c(&scratch[at..]));
            scratch.truncate(at);
        }
    }
    (crc32c(scratch) ^ of_raft).max(1)
}

fn append_checksum_input(output: &Action, to: &mut Vec<u8>) {
    fn data(numbers: &[u64], bytes: &[u8], to: &mut Vec<u8>) {
        to.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        to.extend((bytes.len() as u64).to_be_bytes());
        to.extend(&bytes[bytes.len().saturating_sub(CHECKSUMMED_TAIL_BYTES)..]);
    }
    fn append_message(number: u64, message: &impl Message, to: &mut Vec<u8>) {
        let len = message.encoded_len();
        data(&[number, len as u64], &[], to);
        if len <= CHECKSUMMED_MESSAGE_BYTES_MAX {
            message.encode_raw(to);
        }
    }
    match output {
        // Encoding the messages of commits a second time would cost too much.
        Action::Send { to: node, message } => match &message.kind {
            Some(Kind::Append(append)) => {
                let numbers =
                    [node.0, append.epoch, tip_seq(&append.prev), tip_seq(&append.commit)];
                data(&numbers, &append.transactions, to)
            }
            Some(Kind::AppendReply(reply)) => {
                data(&[node.0, reply.epoch, tip_seq(&reply.durable), reply.matched.into()], &[], to)
            }
            Some(Kind::ClientRequest(request)) => {
                data(&[node.0, request.epoch, request.id], &[], to)
            }
            _ => append_message(node.0, message, to),
        },
        Action::RaftPersist { number, record } => append_message(*number, record, to),
        Action::AdminReply { request, reply } => append_message(*request, reply, to),
        Action::ClientSend { conn, bytes } => data(&[conn.0], bytes, to),
        Action::Disk { work: DiskTask::Append { offset, bytes, .. }, .. } => {
            data(&[*offset], bytes, to)
        }
        Action::LinkSend { link, message } => {
            data(&[link.0, message.encoded_len() as u64], &[], to)
        }
        rare => to.extend(describe_action(rare).as_bytes()),
    }
}

pub fn is_routine_input(input: &Input) -> bool {
    !matches!(
        input,
        Input::PeerUp { .. }
            | Input::PeerDown { .. }
            | Input::PeerUnusable { .. }
            | Input::JobDone { .. }
            | Input::Stop
            | Input::DiskDone { result: Err(_), .. }
            | Input::Peer { message: PeerMessage { kind: Some(Kind::FenceReport(_)) }, .. }
    )
}

pub fn is_routine_action(action: &Action) -> bool {
    match action {
        Action::RaftPersist { record, .. } => record.entries.is_empty(),
        Action::Disk { work: DiskTask::Append { .. } | DiskTask::RaiseSynced { .. }, .. } => true,
        Action::Disk { work, .. } => matches!(work, DiskTask::LookAtNames(_)),
        Action::Exit { .. } | Action::StartAgain { .. } => false,
        _ => true,
    }
}

pub fn describe_input(input: &Input) -> String {
    match input {
        Input::Tick => "a timer is due".into(),
        Input::Peer { from, message, .. } => format!("from node {from}: {}", peer_message(message)),
        Input::PeerUp { peer } => format!("connected to node {peer}"),
        Input::PeerDown { peer, refused: true } => {
            format!("the port of node {peer} refuses connections")
        }
        Input::PeerDown { peer, .. } => format!("the connection to node {peer} is lost"),
        Input::PeerUnusable { peer } => format!("node {peer} accepts a connection, but no hello"),
        Input::PeerOdd { peer, kind, what } => format!("about node {peer} ({kind:?}): {what}"),
        Input::Certificate(_) => "the certificate was read".into(),
        Input::Enrolment(_) => "the CA was checked".into(),
        Input::LostSocket(why) => format!("the sockets were checked: {why:?}"),
        Input::ProxyRefused { name, version } => {
            format!("the proxy {name} of {version} is refused")
        }
        Input::Newcomer { member, .. } => format!("{} asks to join", member.name),
        Input::Moved { node, peer, .. } => format!("node {node} reports from {peer}"),
        Input::MembersTold { members, .. } => format!("a peer knows {} members", members.len()),
        Input::ClientOpened { conn, .. } => format!("client {conn} connects"),
        Input::ClientData { conn, bytes } => format!("from client {conn}: {}", data(bytes)),
        Input::ClientDrained { conn } => format!("client {conn} has read its answers"),
        Input::ClientFinished { conn } => format!("client {conn} sends no more"),
        Input::ClientClosed { conn } => format!("client {conn} is gone"),
        Input::Prefetched { conn, .. } => format!("objects for client {conn} were read"),
        Input::Admin { request, message } => {
            format!("request {request} of {}: {}", message.asked_by, variant_name(&message.verb))
        }
        Input::DiskDone { task, result } => format!("disk task {task} {}", ended(result)),
        Input::RaftDone { number, result } => format!("Raft record {number} {}", ended(result)),
        Input::RaftLooked { result } => format!("the check of the Raft log {}", ended(result)),
        Input::JobProgress { job, permille, .. } => format!("job {job} is at {} %", permille / 10),
        Input::JobDone { job, result } => format!("job {job} {}", ended(result)),
        Input::LinkOpened { link, peer, .. } => format!("proxy {link} connects: {peer}"),
        Input::Link { link, message } => {
            format!("from proxy {link}: {}", variant_name(&message.kind))
        }
        Input::LinkClosed { link } => format!("proxy {link} is gone"),
        Input::Hold(on) => format!("hold: {on}"),
        Input::Stop => "asked to stop".into(),
    }
}

pub fn describe_action(action: &Action) -> String {
    match action {
        Action::Send { to, message } => format!("to node {to}: {}", peer_message(message)),
        Action::Connect { members, .. } => format!("connect to {} members", members.len()),
        Action::ClientSend { conn, bytes } => format!("to client {conn}: {}", data(bytes)),
        Action::ClientRead { conn, on } => format!("read from client {conn}: {on}"),
        Action::ClientDrain { conn } => format!("wait until client {conn} has read"),
        Action::ClientClose { conn, reason, .. } => format!("close client {conn}: {reason}"),
        Action::Prefetch { conn, .. } => format!("read objects for client {conn}"),
        Action::AdminReply { request, reply } => {
            format!("answer request {request}: {}", reply.message)
        }
        Action::Disk { task: number, work } => format!("disk task {number}: {}", task(work)),
        Action::RaftPersist { number, record } => {
            format!("Raft record {number}{}", commands(&record.entries))
        }
        Action::LinkSend { link, message } => {
            format!("to proxy {link}: {}", variant_name(&message.kind))
        }
        Action::LinkClose { link, reason } => format!("close proxy {link}: {reason}"),
        Action::RaftLook => "check the files of the Raft log".into(),
        Action::Job { job, .. } => format!("start job {job}"),
        Action::CancelJob { job } => format!("cancel job {job}"),
        Action::JobRates(rates) => format!("limit jobs to {rates:?}"),
        Action::Free(_) => "free memory".into(),
        Action::Exit { reason, cause } => {
            format!("{}: {reason}", if *cause == ExitCause::Failed { "fail" } else { "exit" })
        }
        Action::StartAgain { reason } => format!("start again: {reason}"),
    }
}

/// A disk task in one line.
pub fn task(work: &DiskTask) -> String {
    match work {
        DiskTask::Append { file, offset, bytes, .. } => {
            format!("append {} bytes at {offset} to {}", bytes.len(), file.name())
        }
        DiskTask::Promise { epoch } => format!("promise {epoch}"),
        DiskTask::CutBack { file, offset, .. } => format!("cut {} back to {offset}", file.name()),
        DiskTask::Mend(mend) => {
            let places: Vec<u64> = mend.blocks.iter().map(|(at, _)| *at).collect();
            format!("repair blocks at {places:?}")
        }
        DiskTask::NotePackHistory(_) => "note what packs have removed".into(),
        DiskTask::NoteMissingCommits(_) => "note what is known of missing commits".into(),
        DiskTask::NoteLoss(loss) => format!("note a loss in a file that ended at {}", loss.end),
        DiskTask::ResetSynced { generation, offset }
        | DiskTask::RaiseSynced { generation, offset } => {
            format!("note that generation {generation} is synced up to {offset}")
        }
        DiskTask::LookAtNames(look) => format!("check whether {} exists", look.name),
        DiskTask::Flip { target } => format!("flip to {target}"),
        DiskTask::Create { name } => format!("create {name}"),
        DiskTask::Rename { from, to } => format!("rename {from} to {to}"),
        DiskTask::Remove { names } => format!("remove {names:?}"),
    }
}

fn peer_message(message: &PeerMessage) -> String {
    match &message.kind {
        Some(Kind::Beat(heartbeat)) => {
            format!("heartbeat, epoch {}, seq {}", heartbeat.promised, heartbeat.written_seq)
        }
        Some(Kind::Raft(raft_message)) => {
            let kind = variant_name(&MessageType::from_i32(raft_message.msg_type as i32));
            format!("Raft {kind}, term {}{}", raft_message.term, commands(&raft_message.entries))
        }
        Some(Kind::Append(append)) => format!(
            "append in epoch {} after seq {}, committed {}: {}",
            append.epoch,
            tip_seq(&append.prev),
            tip_seq(&append.commit),
            data(&append.transactions)
        ),
        Some(Kind::AppendReply(reply)) => format!(
            "durable up to seq {} in epoch {}, matches: {}",
            tip_seq(&reply.durable),
            reply.epoch,
            reply.matched
        ),
        Some(Kind::FenceReport(report)) => {
            let seq = report.position.as_ref().map_or(0, |position| tip_seq(&position.tip));
            format!("promise of epoch {}, at seq {seq}", report.epoch)
        }
        Some(Kind::ClientRequest(request)) => {
            format!("request {}: {}", request.id, variant_name(&request.ask))
        }
        Some(Kind::ClientReply(reply)) => {
            format!("answer {}: {}", reply.id, variant_name(&reply.answer))
        }
        other => format!("{}, {}", variant_name(other), data(&message.encode_to_vec())),
    }
}

fn tip_seq(tip: &Option<Tip>) -> u64 {
    tip.as_ref().map_or(0, |tip| tip.seq)
}

fn commands(entries: &[RaftEntry]) -> String {
    let describe = |entry: &RaftEntry| {
        let kind = Command::decode(&entry.data[..]).ok().and_then(|command| command.kind);
        format!(", {} at index {}", variant_name(&kind), entry.index)
    };
    entries.iter().map(describe).collect()
}

/// The name of a variant, without its content.
fn variant_name(value: &Option<impl Debug>) -> String {
    let text = value.as_ref().map_or("nothing".into(), |inner| format!("{inner:?}"));
    text.chars().take_while(char::is_ascii_alphanumeric).collect()
}

fn data(bytes: &[u8]) -> String {
    format!("{} bytes, CRC {:08x}", bytes.len(), crc32c(bytes))
}

fn ended<T>(result: &Result<T, impl Display>) -> String {
    result.as_ref().map_or_else(|error| format!("has failed: {error}"), |_| "is done".into())
}
