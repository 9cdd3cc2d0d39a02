//! Encodes and parses the Durus client protocol, version 1. All numbers are big-endian.
//!
//! The protocol has no framing: a command is one byte and its arguments. The parser takes one complete command out of
//! the buffer, or leaves the buffer unchanged. It keeps no state, so it does not matter where the network split the
//! bytes. The length of a commit or a bulk load is checked as soon as it has arrived, before memory is used for the
//! data.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::limits::Limits;
use super::sessions::close::{CloseReason, MalformedCommitError};
use crate::types::Oid;
use crate::{shelf, work};

/// The only protocol version that exists.
pub const PROTOCOL_VERSION: u32 = 1;

/// Length of the status byte and the length field before a record.
pub(crate) const RECORD_HEADER_BYTES: usize = 5;

/// Status: done, or a record follows.
pub const OKAY: u8 = b'O';
/// Status: no object has this oid.
pub const KEY_ERROR: u8 = b'K';
/// Status of a load: changed since the client's last sync. Status of a commit: conflict, nothing is stored.
pub const INVALID: u8 = b'I';
/// Status in a bulk load with a limit marker: this object and all later ones are left out.
pub(super) const READ_AHEAD_SKIPPED_STATUS: u8 = b'S';

/// One complete command of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// `V`, version:4
    Version(u32),
    /// `N` (one) or `M`, count:1
    NewOids(u8),
    /// `L`, oid:8
    Load(Oid),
    /// `B`, count:4, oids:8*
    Bulk(Vec<Oid>),
    /// `S`
    Sync,
    /// `C`; the client sends the data after our answer, see [`take_commit_data`]
    Commit,
    /// `P`
    Pack,
    /// `Q`
    Quit,
    /// `.`
    Goodbye,
}

impl Command {
    /// Whether a read-only client may send it. A stock client sends no `C` for a commit without changes.
    pub(super) fn is_read_only(&self) -> bool {
        use Command::{Bulk, Goodbye, Load, Sync, Version};
        matches!(self, Version(_) | Load(_) | Bulk(_) | Sync | Goodbye)
    }
}

/// Takes one complete command from the front of `buffer`; None if it has not arrived completely.
pub fn take_command(
    buffer: &mut BytesMut,
    limits: &Limits,
) -> Result<Option<Command>, CloseReason> {
    let Some(&byte) = buffer.first() else { return Ok(None) };
    let body = &buffer[1..];
    // The command and the length of its arguments; None if they are incomplete.
    let parsed = match byte {
        b'V' => read_be_u32(body).map(|version| (Command::Version(version), 4)),
        b'N' => Some((Command::NewOids(1), 0)),
        b'M' => body.first().map(|count| (Command::NewOids(*count), 1)),
        b'L' => read_be_u64(body).map(|oid| (Command::Load(Oid(oid)), 8)),
        b'B' => parse_bulk_load_oids(body, limits)?.map(|oids| {
            let len = 4 + 8 * oids.len();
            (Command::Bulk(oids), len)
        }),
        b'S' => Some((Command::Sync, 0)),
        b'C' => Some((Command::Commit, 0)),
        b'P' => Some((Command::Pack, 0)),
        b'Q' => Some((Command::Quit, 0)),
        b'.' => Some((Command::Goodbye, 0)),
        other => return Err(CloseReason::UnknownCommand(other)),
    };
    let Some((command, len)) = parsed else { return Ok(None) };
    buffer.advance(1 + len);
    Ok(Some(command))
}

fn parse_bulk_load_oids(body: &[u8], limits: &Limits) -> Result<Option<Vec<Oid>>, CloseReason> {
    let Some(count) = read_be_u32(body) else { return Ok(None) };
    if count > limits.bulk_oids_max {
        let what = format!("bulk load of {count} oids");
        let limit = limits.bulk_oids_max.into();
        return Err(CloseReason::limit_exceeded("bulk_oids_max", limit, what));
    }
    Ok(body[4..]
        .get(..8 * count as usize)
        .map(|oids| oids.as_chunks().0.iter().map(|oid| Oid(u64::from_be_bytes(*oid))).collect()))
}

/// The length with which the data of a commit begins, if it has arrived.
pub(super) fn announced_commit_bytes(buffer: &[u8]) -> Option<u64> {
    read_be_u32(buffer).map(u64::from)
}

/// The number of records in a commit's data, up to the first one with a wrong length.
pub(super) fn count_records<'a>(data: &'a [u8]) -> u64 {
    let after_first =
        |rest: &&'a [u8]| rest.get(4 + read_be_u32(rest).filter(|len| *len >= 8)? as usize..);
    std::iter::successors(Some(data), after_first).count() as u64 - 1
}

/// Takes the data that a client sends after the answer to `C`: length:4 and that many bytes. None if it has not arrived
/// completely. Empty data means that the client aborts the commit.
pub fn take_commit_data(
    buffer: &mut BytesMut,
    limits: &Limits,
) -> Result<Option<Bytes>, CloseReason> {
    let Some(len) = read_be_u32(buffer) else { return Ok(None) };
    if u64::from(len) > limits.transaction_bytes_max {
        let what = format!("commit of {len} bytes");
        let limit = limits.transaction_bytes_max;
        return Err(CloseReason::limit_exceeded("transaction_bytes_max", limit, what));
    }
    if buffer.len() < 4 + len as usize {
        return Ok(None);
    }
    buffer.advance(4);
    Ok(Some(buffer.split_to(len as usize).freeze()))
}

/// Splits a commit's data into its records, in the order sent. Each is length:4, oid:8, record; the length counts oid
/// and record. The record begins with the oid again. It is returned as it will be stored.
pub(crate) fn split_records(
    data: &Bytes,
    limits: &Limits,
) -> Result<Vec<(Oid, Bytes)>, CloseReason> {
    let mut records = Vec::new();
    let mut seen = RoaringTreemap::new();
    let mut at = 0;
    while at < data.len() {
        let (oid, record, next) = split_record(data, at).map_err(CloseReason::Malformed)?;
        if record.len() as u64 > limits.record_bytes_max {
            let what = format!("record of {} bytes for oid {oid}", record.len());
            let limit = limits.record_bytes_max;
            return Err(CloseReason::limit_exceeded("record_bytes_max", limit, what));
        }
        if records.len() == limits.objects_per_transaction_max {
            let what = "commit of more objects".to_string();
            let limit = limits.objects_per_transaction_max as u64;
            return Err(CloseReason::limit_exceeded("objects_per_transaction_max", limit, what));
        }
        if !seen.insert(oid.0) {
            return Err(CloseReason::Malformed(MalformedCommitError::Twice(oid)));
        }
        records.push((oid, record));
        at = next;
    }
    work::count_records(records.len());
    Ok(records)
}

/// The record whose length field is at offset `at`, and the offset of the next one.
fn split_record(data: &Bytes, at: usize) -> Result<(Oid, Bytes, usize), MalformedCommitError> {
    let header = at + 12;
    let len = read_be_u32(&data[at..]).ok_or(MalformedCommitError::Header(at))?;
    let oid = data
        .get(at + 4..)
        .and_then(read_be_u64)
        .map(Oid)
        .ok_or(MalformedCommitError::Header(at))?;
    let remaining_bytes = data.len() - at - 4;
    if len < 8 || len as usize > remaining_bytes {
        return Err(MalformedCommitError::Length { offset: at, len, remaining_bytes });
    }
    let next = at + 4 + len as usize;
    let record = data.slice(header..next);
    shelf::check_record(oid, &record).map_err(|why| MalformedCommitError::Record { oid, why })?;
    Ok((oid, record, next))
}

/// The answer to `S` and the first answer to `C`: count:4 and the oids, ascending. Moves at most `max` oids out of
/// `oids` into the answer; [`encode_more_oids`] encodes the others.
pub(crate) fn invalid_oids(oids: &mut RoaringTreemap, max: usize) -> Bytes {
    let count = u32::try_from(oids.len()).expect("more invalid oids than the protocol can say");
    let mut answer = BytesMut::with_capacity(4 + 8 * max.min(count as usize));
    answer.put_u32(count);
    move_oids_into_answer(oids, max, &mut answer);
    answer.freeze()
}

/// The next part of an answer that `invalid_oids` has begun.
pub(crate) fn encode_more_oids(oids: &mut RoaringTreemap, max: usize) -> Bytes {
    let mut answer = BytesMut::with_capacity(8 * max);
    move_oids_into_answer(oids, max, &mut answer);
    answer.freeze()
}

fn move_oids_into_answer(oids: &mut RoaringTreemap, max: usize, answer: &mut BytesMut) {
    let before = answer.len();
    let mut last = None;
    for oid in oids.iter().take(max) {
        answer.put_u64(oid);
        last = Some(oid);
    }
    work::count_oids_sent((answer.len() - before) as u64 / 8);
    if let Some(last) = last {
        oids.remove_range(..=last);
    }
}

/// The answer to `N` and `M`: the oids one after the other.
pub(crate) fn encode_new_oids(oids: &[Oid]) -> Bytes {
    let mut answer = BytesMut::with_capacity(8 * oids.len());
    oids.iter().for_each(|oid| answer.put_u64(oid.0));
    answer.freeze()
}

/// What precedes the record in the answer to a load: the status O and length:4.
pub fn put_record_header(answer: &mut BytesMut, record: &[u8]) {
    let len = u32::try_from(record.len()).expect("record longer than the protocol can say");
    answer.put_u8(OKAY);
    answer.put_u32(len);
}

fn read_be_u32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(..4)?.try_into().ok()?))
}

fn read_be_u64(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(..8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::shelf::RecordError;

    fn take(bytes: &[u8]) -> (Result<Option<Command>, CloseReason>, usize) {
        let mut buffer = BytesMut::from(bytes);
        let command = take_command(&mut buffer, &Limits::default());
        (command, buffer.len())
    }

    #[test]
    fn only_complete_commands_are_taken() {
        let whole: [(&[u8], Command); 10] = [
            (b"V\0\0\0\x01", Command::Version(1)),
            (b"N", Command::NewOids(1)),
            (b"M\x20", Command::NewOids(32)),
            (b"L\0\0\0\0\0\0\0\x05", Command::Load(Oid(5))),
            (b"B\0\0\0\0", Command::Bulk(vec![])),
            (
                b"B\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02",
                Command::Bulk(vec![Oid(1), Oid(2)]),
            ),
            (b"S", Command::Sync),
            (b"C", Command::Commit),
            (b"P", Command::Pack),
            (b".", Command::Goodbye),
        ];
        for (bytes, command) in whole {
            for cut in 0..bytes.len() {
                assert_eq!(take(&bytes[..cut]), (Ok(None), cut), "{command:?} cut at {cut}");
            }
            let mut followed = bytes.to_vec();
            followed.push(b'x');
            assert_eq!(take(&followed), (Ok(Some(command)), 1));
        }
        assert_eq!(take(b"x").0, Err(CloseReason::UnknownCommand(b'x')));
    }

    #[test]
    fn lengths_over_a_limit_are_refused_before_the_data_arrives() {
        let limit = |reason| match reason {
            CloseReason::Limit { name, .. } => name,
            other => panic!("{other}"),
        };
        assert_eq!(limit(take(b"B\xff\xff\xff\xff").0.unwrap_err()), "bulk_oids_max");
        let mut buffer = BytesMut::from(&b"\xff\xff\xff\xff"[..]);
        let refused = take_commit_data(&mut buffer, &Limits::default()).unwrap_err();
        assert_eq!(limit(refused), "transaction_bytes_max");
    }

    fn sent(outer: u64, inner: u64, data_len: u32, data: &[u8], references: &[u8]) -> Vec<u8> {
        let mut record = Vec::new();
        record.extend(inner.to_be_bytes());
        record.extend(data_len.to_be_bytes());
        record.extend(data);
        record.extend(references);
        let mut bytes = (8 + record.len() as u32).to_be_bytes().to_vec();
        bytes.extend(outer.to_be_bytes());
        bytes.extend(record);
        bytes
    }

    fn split(bytes: &[u8]) -> Result<Vec<(Oid, Bytes)>, MalformedCommitError> {
        match split_records(&Bytes::copy_from_slice(bytes), &Limits::default()) {
            Ok(records) => Ok(records),
            Err(CloseReason::Malformed(why)) => Err(why),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn records_are_split_as_sent() {
        let mut data = sent(7, 7, 2, b"hi", &3u64.to_be_bytes());
        data.extend(sent(0, 0, 0, b"", b""));
        let records = split(&data).unwrap();
        assert_eq!(records[0].0, Oid(7));
        assert_eq!(&records[0].1[..], &data[12..12 + 22]);
        assert_eq!(shelf::refs(&records[0].1).unwrap().collect::<Vec<_>>(), [Oid(3)]);
        assert_eq!((records[1].0, records[1].1.len()), (Oid(0), 12));
        assert_eq!(shelf::refs(&records[1].1).unwrap().count(), 0);
        assert_eq!(split(b"").unwrap(), []);
    }

    #[test]
    fn malformed_records_are_refused() {
        let good = sent(7, 7, 2, b"hi", &[0; 8]);
        for cut in 1..good.len() {
            assert!(split(&good[..cut]).is_err(), "cut at {cut}");
        }
        let why = |bytes: &[u8]| match split(bytes) {
            Err(MalformedCommitError::Record { why, .. }) => why,
            other => panic!("{other:?}"),
        };
        assert_eq!(why(&sent(7, 8, 0, b"", b"")), RecordError::OtherOid(Oid(8)));
        assert_eq!(why(&sent(7, 7, 3, b"hi", b"")), RecordError::DataLength);
        assert_eq!(why(&sent(7, 7, u32::MAX, b"hi", b"")), RecordError::DataLength);
        assert_eq!(why(&sent(7, 7, 2, b"hi", b"1234")), RecordError::References);
        assert_eq!(why(&sent(u64::MAX, u64::MAX, 0, b"", b"")), RecordError::Reserved);
        assert_eq!(why(&sent(7, 7, 0, b"", &[0xff; 8])), RecordError::RefersToReserved);
        assert_eq!(split(&[good.clone(), good].concat()), Err(MalformedCommitError::Twice(Oid(7))));
        let mut short = 10u32.to_be_bytes().to_vec();
        short.extend(7u64.to_be_bytes());
        short.extend([0, 0]);
        assert_eq!(why(&short), RecordError::Short);
        let mut below = 7u32.to_be_bytes().to_vec();
        below.extend([0; 20]);
        assert_matches!(split(&below), Err(MalformedCommitError::Length { len: 7, .. }));
    }
}
