//! Forges a message by making one of its numbers far too large, as a broken node or an impostor might do.
//!
//! This works on the encoded message, with a table of the fields that contain messages. So it covers every number that
//! a peer can send, and those of new messages once their fields are in the table. Fields of type `bytes` (chains,
//! transactions, entries of the Raft log, snapshots) are not changed, since a chain, a hash or the Raft leader protects
//! them.

use packmaster_proto::admin::AdminRequest;
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication::Commit;
use packmaster_proto::replication::client_request::Ask;
use prost::Message as _;

use super::rng::Rng;

/// A number in the encoded message.
struct EncodedNumberField {
    start: usize,
    end: usize,
    value: u64,
    /// The length prefixes of the messages that contain it, outermost first: start and end of each.
    around: Vec<(usize, usize)>,
    /// The numbers of the fields that lead to it, outermost first.
    path: Vec<u64>,
}

/// Whether the field at this path contains a message.
fn is_message(path: &[u64]) -> bool {
    match path {
        // A Raft message: its snapshot. (Its entries are not changed, since the leader alone decides them.)
        [1, inner @ ..] => matches!(inner, [] | [9]),
        // A heartbeat: its position with the tip, its views of other nodes, the progress of a pack, and its report with
        // the rebases, old files and findings.
        [2, inner @ ..] => {
            matches!(
                inner,
                [] | [3]
                    | [3, 3]
                    | [10]
                    | [11]
                    | [150]
                    | [150, 10]
                    | [150, 11]
                    | [150, 13]
                    | [150, 21]
                    | [150, 22]
                    | [150, 80]
                    | [150, 230]
                    | [180]
                    | [181]
            )
        }
        [4, inner @ ..] => matches!(inner, [] | [3] | [3, 3]),
        [5, inner @ ..] => matches!(inner, [] | [1] | [1, 19]),
        // Requests of administrators for the Raft leader, and the Raft state for a node that comes back.
        [7, inner @ ..] => matches!(inner, [] | [1] | [4]),
        [8, inner @ ..] => matches!(inner, [] | [1]),
        [9, inner @ ..] => matches!(inner, [] | [2] | [2, 9]),
        [20, inner @ ..] => matches!(inner, [] | [5] | [7]),
        [21, inner @ ..] => matches!(inner, [] | [5] | [7] | [10]),
        [22, inner @ ..] => matches!(inner, [] | [5] | [6]),
        [23, inner @ ..] => matches!(inner, [] | [4]),
        [24, inner @ ..] => matches!(inner, [] | [3] | [4]),
        [29, inner @ ..] => inner.is_empty(),
        [31, inner @ ..] => matches!(inner, [] | [4] | [5] | [6] | [9]),
        [32, inner @ ..] => inner.is_empty(),
        [35, inner @ ..] => matches!(inner, [] | [6]),
        [36 | 70, inner @ ..] => inner.is_empty(),
        [71, inner @ ..] => matches!(inner, [] | [3]),
        [3 | 6 | 10 | 11 | 25..=28 | 30 | 33 | 34] => true,
        _ => false,
    }
}

fn varint(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..70).step_by(7) {
        let byte = *bytes.get(*at)?;
        *at += 1;
        value |= u64::from(byte & 0x7f).checked_shl(shift).unwrap_or(0);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn put_varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

fn collect(
    bytes: &[u8],
    (mut at, end): (usize, usize),
    around: &[(usize, usize)],
    path: &[u64],
    found: &mut Vec<EncodedNumberField>,
) -> Option<()> {
    while at < end {
        let tag = varint(bytes, &mut at)?;
        let path = [path, &[tag >> 3]].concat();
        match tag & 7 {
            0 => {
                let start = at;
                let value = varint(bytes, &mut at)?;
                found.push(EncodedNumberField {
                    start,
                    end: at,
                    value,
                    around: around.to_vec(),
                    path,
                });
            }
            1 => at += 8,
            5 => at += 4,
            2 => {
                let start = at;
                let len = varint(bytes, &mut at)? as usize;
                if is_message(&path) {
                    let around = [around, &[(start, at)]].concat();
                    collect(bytes, (at, at + len), &around, &path, found)?;
                }
                at += len;
            }
            _ => return None,
        }
    }
    Some(())
}

/// The message with one number made far too large, and a description of that number. `None` if it has no number.
pub fn forged(message: &PeerMessage, rng: &mut Rng) -> Option<(PeerMessage, String)> {
    let bytes = message.encode_to_vec();
    let mut found = Vec::new();
    collect(&bytes, (0, bytes.len()), &[], &[], &mut found)?;
    // Any number may be chosen, also a flag, an enumeration, or the type of a Raft message.
    let chosen = found.get(rng.index(found.len()))?;
    let far = match rng.below(5) {
        0 => (1 << 62) - 1 - rng.below(3),
        1 => (1 << 63) - 1 + rng.below(3),
        2 => u64::MAX - rng.below(3),
        _ => chosen.value.saturating_add(1 << 21),
    };
    let replaced = put_varint(far);
    let mut out = bytes.clone();
    out.splice(chosen.start..chosen.end, replaced.iter().copied());
    let mut grown = replaced.len() as isize - (chosen.end - chosen.start) as isize;
    for (start, end) in chosen.around.iter().rev() {
        let mut at = *start;
        let len = varint(&bytes, &mut at)? as isize + grown;
        let prefix = put_varint(len as u64);
        grown += prefix.len() as isize - (end - start) as isize;
        out.splice(start..end, prefix);
    }
    let mut forged = PeerMessage::decode(&out[..]).ok()?;
    sign_new_request(message, &mut forged);
    Some((forged, format!("{:?} = {far}", chosen.path)))
}

/// Nodes identify an administrator's request by its `Asked`. If that was forged, the copy is a second request. It
/// gets the forger's name, so that its result is not mistaken for that of the original.
fn sign_new_request(original: &PeerMessage, forged: &mut PeerMessage) {
    if let (Some(Kind::AdminForward(original)), Some(Kind::AdminForward(forged))) =
        (&original.kind, &mut forged.kind)
        && forged.asked != original.asked
    {
        let request = AdminRequest::decode(forged.request.clone()).expect("a node has encoded it");
        let request = AdminRequest { asked_by: "forger".into(), ..request };
        forged.request = request.encode_to_vec().into();
    }
}

pub fn commit_in(message: &PeerMessage) -> Option<&Commit> {
    let Some(Kind::ClientRequest(request)) = &message.kind else { return None };
    let Some(Ask::Commit(commit)) = &request.ask else { return None };
    Some(commit)
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::{Beat, PeerView, RaftMessage};

    use super::*;

    #[test]
    fn every_kind_of_message_is_known() {
        let proto = include_str!("../../../proto/control.proto");
        let (_, kinds) = proto.split_once("message PeerMessage {").expect("the messages of nodes");
        let (kinds, _) = kinds.split_once("  }\n").expect("the end of their kinds");
        let number = |line: &str| line.split_once(" = ")?.1.strip_suffix(';')?.parse().ok();
        let kinds: Vec<u64> = kinds.lines().filter_map(number).collect();
        assert!(kinds.len() > 25);
        let unknown: Vec<_> = kinds.into_iter().filter(|kind| !is_message(&[*kind])).collect();
        assert!(unknown.is_empty(), "no number in these can be forged: {unknown:?}");
    }

    #[test]
    fn only_one_number_changes() {
        let view = PeerView { node: 3, promised: 7, ..PeerView::default() };
        let text = "x".repeat(120);
        let beat = Beat { promised: 9, views: vec![view], failing: text, ..Beat::default() };
        let beat = PeerMessage { kind: Some(Kind::Beat(Box::new(beat))) };
        let raft = RaftMessage { term: 5, to: 1, from: 2, msg_type: 8, ..RaftMessage::default() };
        let raft = PeerMessage { kind: Some(Kind::Raft(raft)) };
        let mut rng = Rng::new(1);
        let (mut views, mut terms) = (0, 0);
        for _ in 0..200 {
            let (message, _) = forged(&beat, &mut rng).unwrap();
            let Some(Kind::Beat(found)) = message.kind else {
                panic!("the kind of the message has changed")
            };
            assert_eq!(found.failing.len(), 120);
            views += u32::from(found.views[0].promised > 1 << 20 && found.promised == 9);
            let (message, _) = forged(&raft, &mut rng).unwrap();
            let Some(Kind::Raft(found)) = message.kind else {
                panic!("the kind of the message has changed")
            };
            terms += u32::from(found.term > 1 << 20);
        }
        assert!(views > 10 && terms > 10);
    }
}
