//! A stock Durus client that stays connected, and runs the lines of Python that a test gives it.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::Stdio;

use crate::child::{Pipe, Running};
use crate::cluster::command_on;
use crate::stock;

const SCRIPT: &str = "\
import sys
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict as Dict
from durus.persistent import ComputedAttribute
class Total(ComputedAttribute): __slots__ = []
c = Connection(ClientStorage(address=('127.0.0.1', int(sys.argv[1]))))
root = c.get_root()
for line in sys.stdin:
    result = 'done'
    try:
        exec(line)
    except Exception as error:
        result = type(error).__name__
    print(result, flush=True)
";

pub struct StockClient {
    child: Running,
    answers: BufReader<Pipe>,
}

impl StockClient {
    pub fn connect(to: SocketAddr) -> StockClient {
        StockClient::connect_on(&[], to)
    }

    /// Runs the client on another host. `host` has the first words of the command.
    pub fn connect_on(host: &[String], to: SocketAddr) -> StockClient {
        let mut command = command_on(host, &stock::python());
        command
            .args(["-c", SCRIPT, &to.port().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = Running::start(&mut command);
        let answers = child.take_stdout();
        let mut client = StockClient { child, answers };
        assert_eq!(client.run("pass"), "done");
        client
    }

    /// Returns what the line assigns to `result`, the class of its exception, or "done".
    pub fn run(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_ref().expect("a pipe"), "{line}").expect("write to Python");
        let mut answer = String::new();
        self.answers.read_line(&mut answer).expect("read from Python");
        answer.trim().to_owned()
    }

    /// Runs the line as a transaction.
    #[track_caller]
    pub fn commit(&mut self, line: &str) {
        assert_eq!(self.run(&format!("c.abort(); {line}; c.commit()")), "done", "{line}");
    }

    /// The dictionaries below the root, in a new transaction.
    pub fn state(&mut self) -> String {
        self.run(
            "c.abort(); result = {name: value.get('n') for name, value in sorted(root.items())}",
        )
    }
}
