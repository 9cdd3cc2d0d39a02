//! The messages and the syncs that one client's requests through a proxy need, and nothing else.
//!
//! A proxy, a master and two slaves are threads that sleep in blocking calls. The proxy answers like `floor`, with two
//! exceptions. For the command `S`, it first exchanges one byte with the master and with one other voter. It passes the
//! data of a commit to the master, which sends it to both slaves. All three append it to a file and sync that file
//! (fdatasync). The client gets its answer when the master and one slave have done so. There is no TLS, no hash and no
//! check.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::{Client, READ_BYTES, answer, connected_pair};

/// Starts the threads, with their files in `dir`. Without a directory, they store nothing. Returns the address of the
/// proxy, which accepts one client. The threads end when that client disconnects.
pub fn start(dir: Option<&Path>) -> SocketAddr {
    let create = |name| dir.map(|dir| File::create_new(dir.join(name)).expect("create a file"));
    let slaves = ["slave-1", "slave-2"].map(|name| {
        let (file, (to_slave, to_master)) = (create(name), connected_pair());
        thread::spawn(move || run_slave(to_master, file.as_ref()));
        to_slave
    });
    let (file, (to_master, to_proxy)) = (create("master"), connected_pair());
    thread::spawn(move || run_master(to_proxy, &slaves, file.as_ref()));
    let (to_voter, to_proxy) = connected_pair();
    thread::spawn(move || run_slave(to_proxy, None));
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen on a port");
    let address = listener.local_addr().expect("its address");
    thread::spawn(move || run_proxy(&listener, &to_master, &to_voter));
    address
}

/// Between the threads, a message is a length of four bytes and that many bytes. This one only asks for an answer.
const CONFIRM: [u8; 4] = [0; 4];

fn run_proxy(listener: &TcpListener, master: &TcpStream, voter: &TcpStream) {
    let (stream, _) = listener.accept().expect("accept");
    stream.set_nodelay(true).expect("set an option");
    let mut client = Client { stream, unread: Vec::new(), commits: false };
    let mut scratch = vec![0; READ_BYTES];
    while let Ok(len @ 1..) = client.stream.read(&mut scratch) {
        client.unread.extend_from_slice(&scratch[..len]);
        while let Some(len) = client.command(&client.unread) {
            let command: Vec<u8> = client.unread.drain(..len).collect();
            if client.commits {
                ask(&[master], &command);
            } else if command == b"S" {
                ask(&[master, voter], &CONFIRM);
            }
            let mut bytes = Vec::new();
            answer(&command, client.commits, &mut bytes);
            client.stream.write_all(&bytes).expect("answer the client");
            client.commits = !client.commits && command == b"C";
        }
    }
}

/// Sends the message to all of these nodes, and waits for their answers.
fn ask(nodes: &[&TcpStream], message: &[u8]) {
    nodes.iter().copied().for_each(|mut node| node.write_all(message).expect("send to a node"));
    nodes.iter().copied().for_each(|mut node| node.read_exact(&mut [0]).expect("read an answer"));
}

fn run_master(mut proxy: TcpStream, slaves: &[TcpStream; 2], file: Option<&File>) {
    let mut inbox = Inbox::new();
    let (mut sent, mut acknowledged) = (0, [0; 2]);
    while let Some((message, _)) = inbox.receive(&proxy) {
        if message != CONFIRM {
            slaves.iter().for_each(|mut slave| slave.write_all(&message).expect("send to a slave"));
            sent += 1;
            store(file, &message);
            while !acknowledged.contains(&sent) {
                read_acknowledgements(slaves, &mut acknowledged);
            }
        }
        proxy.write_all(&[0]).expect("answer the proxy");
    }
}

/// Waits for any slave, and adds the number of commits that each has acknowledged.
fn read_acknowledgements(slaves: &[TcpStream; 2], acknowledged: &mut [usize; 2]) {
    let mut watched = slaves.each_ref().map(|slave| PollFd::new(slave, PollFlags::IN));
    retry_on_intr(|| poll(&mut watched, None)).expect("wait for a slave");
    for (nth, mut slave) in slaves.iter().enumerate() {
        if !watched[nth].revents().is_empty() {
            acknowledged[nth] += slave.read(&mut [0; 256]).expect("read from a slave");
        }
    }
}

/// Stores all messages that have arrived with one sync, and answers each with one byte.
fn run_slave(mut sender: TcpStream, file: Option<&File>) {
    let mut inbox = Inbox::new();
    while let Some((messages, count)) = inbox.receive(&sender) {
        store(file, &messages);
        if sender.write_all(&vec![0; count]).is_err() {
            return;
        }
    }
}

fn store(file: Option<&File>, bytes: &[u8]) {
    if let Some(mut file) = file {
        file.write_all(bytes).and_then(|()| file.sync_data()).expect("append and sync");
    }
}

struct Inbox {
    unread: Vec<u8>,
    scratch: Vec<u8>,
}

impl Inbox {
    fn new() -> Inbox {
        Inbox { unread: Vec::new(), scratch: vec![0; READ_BYTES] }
    }

    /// Waits for at least one whole message. Returns all whole messages and their number, or None at the end.
    fn receive(&mut self, mut from: &TcpStream) -> Option<(Vec<u8>, usize)> {
        loop {
            let len = from.read(&mut self.scratch).ok().filter(|len| *len > 0)?;
            self.unread.extend_from_slice(&self.scratch[..len]);
            let (mut end, mut count) = (0, 0);
            while let Some((head, rest)) = self.unread[end..].split_first_chunk()
                && let len = u32::from_be_bytes(*head) as usize
                && len <= rest.len()
            {
                end += head.len() + len;
                count += 1;
            }
            if count > 0 {
                return Some((self.unread.drain(..end).collect(), count));
            }
        }
    }
}
