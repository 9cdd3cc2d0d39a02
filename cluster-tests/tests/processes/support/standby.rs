//! A directory in which tests of replicas and archives type their commands. Stock Durus writes and reads the databases.

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::connect_tcp;
use cluster_tests::ports::Ports;
use cluster_tests::wait;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::copies::replicate::follow;
use crate::support::common::python;
use crate::support::s3::S3;

const IMPORTS: &str = "from durus.connection import Connection\n\
                       from durus.client_storage import ClientStorage\n\
                       from durus.file_storage import FileStorage\n";

pub struct Standby {
    dir: TempDir,
    ports: Ports,
    pub s3: Option<S3>,
}

/// What a command has printed, on both streams.
#[derive(Debug)]
pub struct Typed {
    pub code: Option<i32>,
    pub text: String,
}

impl Typed {
    #[track_caller]
    pub fn done(self) -> String {
        assert_eq!(self.code, Some(0), "{}", self.text);
        self.text
    }

    #[track_caller]
    pub fn refused(self, cause: &str) -> Typed {
        assert!(self.code == Some(1) && self.text.contains(cause), "expected {cause:?}: {self:?}");
        self
    }

    #[track_caller]
    pub fn advice(&self) -> &str {
        let next = self.text.lines().find_map(|line| line.strip_prefix("next: "));
        next.unwrap_or_else(|| panic!("no advice: {}", self.text))
    }
}

impl Standby {
    pub fn new(s3: Option<S3>) -> Standby {
        Standby { dir: TempDir::new().expect("create a directory"), ports: Ports::reserve(), s3 }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        self.s3.iter().for_each(|s3| s3.configure(&mut command));
        command
    }

    /// Runs a line in a shell.
    pub fn run(&self, line: &str) -> Typed {
        let line = line.replacen("packmaster ", "\"$0\" ", 1);
        let output =
            self.command(Path::new("sh")).args(["-c", &line]).arg(packmaster()).output_in_time();
        let output = output.expect("run a shell");
        let text = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
        Typed { code: output.status.code(), text }
    }

    /// Starts `replicate --follow` with these words, into replica.durus and with metrics.
    pub fn follow(&self, words: &str, variables: &[(&str, &str)]) -> Running {
        let mut command = self.command(&packmaster());
        command.args(["replicate", "-d", "replica.durus", "--http", &self.http().to_string()]);
        command.args(words.split(' ')).envs(variables.iter().copied());
        follow(command, &self.path("log"))
    }

    fn http(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports.port(0)))
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// The follower's metric packmaster_replica_NAME.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let (mut stream, mut text) = (connect_tcp(self.http()).ok()?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        stream.read_to_string(&mut text).ok()?;
        let prefix = format!("packmaster_replica_{name} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }

    #[track_caller]
    pub fn wait_for(&self, what: &str, mut has_happened: impl FnMut() -> bool) {
        wait::until_ok(what, || if has_happened() { Ok(()) } else { Err(self.log()) });
    }

    #[track_caller]
    pub fn wait_same(&self, source: &Path) {
        let replica = self.path("replica.durus");
        self.wait_for("the replica to equal its source", || {
            fs::read(&replica).ok() == fs::read(source).ok()
        });
    }

    /// Sets root["n"] in a file of this directory.
    pub fn put(&self, file: &str, n: u32) {
        commit(&format!("FileStorage({:?})", self.path(file)), n);
    }

    /// Packs a file of this directory with stock Durus.
    pub fn pack(&self, file: &str) {
        python(&format!("{IMPORTS}Connection(FileStorage({:?})).pack()", self.path(file)));
    }

    /// root["n"] in a file of this directory.
    pub fn n(&self, file: &str) -> u32 {
        let storage = format!("FileStorage({:?}, readonly=True)", self.path(file));
        python(&format!("{IMPORTS}print(Connection({storage}).get_root()['n'])"))
            .parse()
            .expect("a number")
    }

    /// root["n"] in the state that these words restore from an archive.
    #[track_caller]
    pub fn restored(&self, archive: &str, words: &str) -> u32 {
        let _ = fs::remove_file(self.path("back.durus"));
        self.run(&format!("packmaster replicate -s archive:{archive} -d back.durus {words}"))
            .done();
        self.n("back.durus")
    }

    /// The files two levels below a directory, sorted.
    pub fn objects(&self, archive: &str) -> Vec<PathBuf> {
        let entries = |dir: PathBuf| {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let mut objects: Vec<_> =
            entries(self.path(archive)).flat_map(entries).filter(|path| path.is_file()).collect();
        objects.sort();
        objects
    }
}

fn commit(storage: &str, n: u32) {
    python(&format!("{IMPORTS}c = Connection({storage})\nc.get_root()['n'] = {n}\nc.commit()"));
}

/// Sets root["n"] through a server.
pub fn put(server: SocketAddr, n: u32) {
    commit(&format!("ClientStorage(address=('127.0.0.1', {}))", server.port()), n);
}

/// Changes one bit, and sets the time of modification back.
pub fn flip(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).expect("open");
    let (modified, mut byte) = (file.metadata().and_then(|meta| meta.modified()), [0]);
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("write");
    file.set_modified(modified.expect("a time")).expect("set the time");
}

pub fn signal(follower: &Running, signal: Signal) {
    kill_process(Pid::from_child(follower), signal).expect("send a signal");
}
