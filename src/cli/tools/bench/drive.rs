//! Drives many clients in one thread: it sends the next request of each client that got its answer. So the bench uses
//! little of the machine that it measures. Each client has one open request at a time.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use crate::client::durus::{
    RECORD_BYTES_MAX, RESPONSE_TIMEOUT, Socket, bad_data, encode_commit_data,
};

/// How often `stop` is checked while no answers arrive.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const READ_BUFFER_BYTES: usize = 256 << 10;

pub enum Request {
    Load(Vec<u64>),
    /// Stores (oid, record) pairs, at least one, and ignores the invalidations that are reported in between.
    Commit(Vec<(u64, Vec<u8>)>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestResult {
    pub object_count: u64,
    /// Total length of the records.
    pub record_bytes: u64,
    pub is_conflict: bool,
}

/// The state of one client's protocol, which parses answers as their bytes arrive.
#[derive(Default)]
struct ClientProtocolState {
    expected_answer: ExpectedAnswer,
    load_result: RequestResult,
    /// For a commit: the data that is sent after the invalidations have arrived.
    unsent_commit_data: Vec<u8>,
    result_if_committed: RequestResult,
    /// The answer so far, including the bytes that are parsed already.
    answer_buffer: Vec<u8>,
    parsed_len: usize,
}

#[derive(Default)]
enum ExpectedAnswer {
    #[default]
    Nothing,
    Objects(usize),
    Invalid,
    Stored,
}

impl ClientProtocolState {
    /// Starts a request. Returns the first bytes to send.
    fn start_and_encode(&mut self, request: Request) -> io::Result<Vec<u8>> {
        self.load_result = RequestResult::default();
        match request {
            Request::Load(oids) => {
                self.expected_answer = ExpectedAnswer::Objects(oids.len());
                let mut message = Vec::with_capacity(5 + 8 * oids.len());
                if oids.len() == 1 {
                    message.push(b'L');
                } else {
                    message.push(b'B');
                    message.extend_from_slice(&(oids.len() as u32).to_be_bytes());
                }
                message.extend(oids.iter().flat_map(|oid| oid.to_be_bytes()));
                Ok(message)
            }
            Request::Commit(records) => {
                self.expected_answer = ExpectedAnswer::Invalid;
                self.unsent_commit_data = encode_commit_data(&records)?;
                let record_bytes = records.iter().map(|(_, record)| record.len() as u64).sum();
                let object_count = records.len() as u64;
                self.result_if_committed =
                    RequestResult { object_count, record_bytes, is_conflict: false };
                Ok(vec![b'C'])
            }
        }
    }

    /// Takes more bytes of the answer. Returns what to send now, and the outcome if the answer is complete.
    fn parse_answer_bytes(&mut self, bytes: &[u8]) -> io::Result<(Vec<u8>, Option<RequestResult>)> {
        self.answer_buffer.extend_from_slice(bytes);
        let mut send = Vec::new();
        let outcome = loop {
            match self.expected_answer {
                ExpectedAnswer::Nothing if self.unparsed_len() == 0 => break None,
                ExpectedAnswer::Nothing => {
                    return Err(bad_data("the server sent an answer without a request".into()));
                }
                ExpectedAnswer::Objects(0) => break Some(self.load_result),
                ExpectedAnswer::Objects(missing) => {
                    if !self.parse_loaded_object()? {
                        break None;
                    }
                    self.expected_answer = ExpectedAnswer::Objects(missing - 1);
                }
                ExpectedAnswer::Invalid => {
                    let Some(count) = self.peek_u32(0) else { break None };
                    let whole = 4 + 8 * count as usize;
                    if self.unparsed_len() < whole {
                        break None;
                    }
                    self.parsed_len += whole;
                    send = std::mem::take(&mut self.unsent_commit_data);
                    self.expected_answer = ExpectedAnswer::Stored;
                }
                ExpectedAnswer::Stored => {
                    let Some(answer) = self.answer_buffer.get(self.parsed_len).copied() else {
                        break None;
                    };
                    self.parsed_len += 1;
                    break Some(match answer {
                        b'O' => self.result_if_committed,
                        b'I' => {
                            RequestResult { object_count: 0, record_bytes: 0, is_conflict: true }
                        }
                        other => {
                            let why = format!("the answer to a commit was {other:#04x}");
                            return Err(bad_data(why));
                        }
                    });
                }
            }
        };
        if self.parsed_len == self.answer_buffer.len() {
            self.answer_buffer.clear();
            self.parsed_len = 0;
        }
        if outcome.is_some() {
            self.expected_answer = ExpectedAnswer::Nothing;
        }
        Ok((send, outcome))
    }

    fn unparsed_len(&self) -> usize {
        self.answer_buffer.len() - self.parsed_len
    }

    fn peek_u32(&self, at: usize) -> Option<u32> {
        let bytes = self.answer_buffer.get(self.parsed_len + at..self.parsed_len + at + 4)?;
        Some(u32::from_be_bytes(bytes.try_into().expect("four")))
    }

    /// Consumes the answer for one object. Returns false if that answer has not arrived completely.
    fn parse_loaded_object(&mut self) -> io::Result<bool> {
        match self.answer_buffer.get(self.parsed_len) {
            None => Ok(false),
            Some(b'K' | b'I') => {
                self.parsed_len += 1;
                self.load_result.object_count += 1;
                Ok(true)
            }
            Some(b'O') => {
                let Some(len) = self.peek_u32(1) else { return Ok(false) };
                if len > RECORD_BYTES_MAX {
                    return Err(bad_data(format!("the server announced a record of {len} bytes")));
                }
                let whole = 5 + len as usize;
                if self.unparsed_len() < whole {
                    return Ok(false);
                }
                self.parsed_len += whole;
                self.load_result.object_count += 1;
                self.load_result.record_bytes += u64::from(len);
                Ok(true)
            }
            Some(other) => Err(bad_data(format!("the answer to a load was {other:#04x}"))),
        }
    }
}

/// One client's connection, and its request in progress.
struct BenchClient {
    socket: Socket,
    protocol_state: ClientProtocolState,
    request_start_time: Option<Instant>,
    /// Bytes that could not be sent at once.
    unsent_bytes: VecDeque<u8>,
}

impl BenchClient {
    fn new(socket: Socket) -> Self {
        let protocol_state = ClientProtocolState::default();
        Self { socket, protocol_state, request_start_time: None, unsent_bytes: VecDeque::new() }
    }

    fn send_or_buffer(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut rest = bytes;
        while self.unsent_bytes.is_empty() && !rest.is_empty() {
            match self.socket.write(rest) {
                Ok(len) => rest = &rest[len..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.unsent_bytes.extend(rest);
        Ok(())
    }

    fn begin_request(&mut self, request: Request) -> io::Result<()> {
        let first = self.protocol_state.start_and_encode(request)?;
        self.request_start_time = Some(Instant::now());
        self.send_or_buffer(&first)
    }

    fn flush_unsent_bytes(&mut self) -> io::Result<()> {
        let rest: Vec<u8> = std::mem::take(&mut self.unsent_bytes).into();
        self.send_or_buffer(&rest)
    }
}

/// Keeps every client busy until `stop` is set, then waits for open requests. `next` returns the next request of the
/// client with this number. `done` gets each outcome and its duration.
pub fn run_client_event_loop(
    sockets: Vec<Socket>,
    stop: &AtomicBool,
    requests: &AtomicU64,
    mut next: impl FnMut(usize) -> Request,
    mut done: impl FnMut(RequestResult, Duration) -> io::Result<()>,
) -> io::Result<()> {
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(256);
    let mut scratch = vec![0; READ_BUFFER_BYTES];
    let mut clients = Vec::with_capacity(sockets.len());
    for (nth, socket) in sockets.into_iter().enumerate() {
        let interest = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut SourceFd(&socket.as_raw_fd()), Token(nth), interest)?;
        clients.push(BenchClient::new(socket));
    }
    for (nth, client) in clients.iter_mut().enumerate() {
        client.begin_request(next(nth))?;
    }
    let mut busy = clients.len();
    let mut last_event_time = Instant::now();
    while busy > 0 {
        poll.poll(&mut events, Some(STOP_CHECK_INTERVAL)).or_else(|error| match error.kind() {
            ErrorKind::Interrupted => Ok(()),
            _ => Err(error),
        })?;
        if !events.is_empty() {
            last_event_time = Instant::now();
        } else if last_event_time.elapsed() > RESPONSE_TIMEOUT {
            let why = format!("no answer for {} s", RESPONSE_TIMEOUT.as_secs());
            return Err(io::Error::new(ErrorKind::TimedOut, why));
        }
        for event in &events {
            let nth = event.token().0;
            let client = &mut clients[nth];
            if !client.unsent_bytes.is_empty() {
                client.flush_unsent_bytes()?;
            }
            loop {
                let len = match client.socket.read(&mut scratch) {
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    Ok(len) => len,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    Err(error) => return Err(error),
                };
                let (send, outcome) = client.protocol_state.parse_answer_bytes(&scratch[..len])?;
                client.send_or_buffer(&send)?;
                if let Some(outcome) = outcome {
                    let began = client.request_start_time.take().expect("a request was under way");
                    done(outcome, began.elapsed())?;
                    requests.fetch_add(1, Ordering::Relaxed);
                    if stop.load(Ordering::Relaxed) {
                        busy -= 1;
                    } else {
                        client.begin_request(next(nth))?;
                    }
                }
                // A short read has emptied the socket, and new data causes another event.
                if len < scratch.len() && !event.is_read_closed() {
                    break;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome and everything that was sent, and checks that they do not depend on how the answer is split.
    fn converse(request: impl Fn() -> Request, answer: &[u8]) -> (Vec<u8>, RequestResult) {
        let mut all = Vec::new();
        for cut in 0..answer.len() {
            let mut conversation = ClientProtocolState::default();
            let mut sent = conversation.start_and_encode(request()).unwrap();
            let (more, early) = conversation.parse_answer_bytes(&answer[..cut]).unwrap();
            assert_eq!(early, None, "after {cut} bytes");
            sent.extend(more);
            let (more, outcome) = conversation.parse_answer_bytes(&answer[cut..]).unwrap();
            sent.extend(more);
            all.push((sent, outcome.expect("that was all")));
        }
        assert!(all.windows(2).all(|pair| pair[0] == pair[1]));
        all.remove(0)
    }

    #[test]
    fn answers_are_understood_in_any_pieces() {
        let (sent, outcome) = converse(|| Request::Load(vec![7]), b"O\0\0\0\x03abc");
        assert_eq!(sent, b"L\0\0\0\0\0\0\0\x07");
        assert_eq!(outcome, RequestResult { object_count: 1, record_bytes: 3, is_conflict: false });
        let (sent, outcome) = converse(|| Request::Load(vec![1, 2, 3]), b"KO\0\0\0\x02abI");
        assert_eq!(sent[..6], *b"B\0\0\0\x03\0");
        assert_eq!(outcome, RequestResult { object_count: 3, record_bytes: 2, is_conflict: false });
        let store = || Request::Commit(vec![(5, b"record".to_vec())]);
        let (sent, outcome) = converse(store, b"\0\0\0\x01\0\0\0\0\0\0\0\x09O");
        assert_eq!(sent, b"C\0\0\0\x12\0\0\0\x0e\0\0\0\0\0\0\0\x05record");
        assert_eq!(outcome, RequestResult { object_count: 1, record_bytes: 6, is_conflict: false });
        let (_, outcome) = converse(store, b"\0\0\0\0I");
        assert_eq!(outcome, RequestResult { object_count: 0, record_bytes: 0, is_conflict: true });
    }

    #[test]
    fn invalid_answers_are_errors() {
        let mut conversation = ClientProtocolState::default();
        assert!(conversation.parse_answer_bytes(b"x").is_err());
        let mut conversation = ClientProtocolState::default();
        conversation.start_and_encode(Request::Load(vec![1])).unwrap();
        assert!(conversation.parse_answer_bytes(b"O\xff\xff\xff\xff").is_err());
        let mut conversation = ClientProtocolState::default();
        conversation.start_and_encode(Request::Commit(vec![(1, vec![])])).unwrap();
        assert!(conversation.parse_answer_bytes(b"\0\0\0\0?").is_err());
    }
}
