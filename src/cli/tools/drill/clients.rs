//! The Python processes of a drill (`client.py`), and the comparison of their records with the database.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::shell::quoted;
use rustix::time::{ClockId, clock_gettime};

use super::check::{
    self, Books, ClientHistory, ClientStatistics, RecordedRestore, Time, TimePeriod,
};
use super::shell::DrillCommandRunner;

const SCRIPT: &str = include_str!("client.py");
/// The number of clients: one for each node of the largest cluster.
pub const CLIENTS: usize = 5;
/// Mean pause between two transactions of a client, in seconds. A drill is no benchmark.
const PACE: &str = "0.02";
/// The database is filled in portions of this size, since the time limit of a command is not meant to test speed.
const FILL_MEGABYTES: u32 = 10;
const POLL: Duration = Duration::from_millis(50);

/// The time on the clock of the clients.
pub fn now() -> Time {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Formats a traceback with its last line first, since the verdict shows only the first line.
fn exception_first(traceback: &str) -> String {
    format!("{}\n{}", traceback.lines().last().unwrap_or("no message"), traceback.trim())
}

/// A Python that has Durus.
pub struct Python {
    path: PathBuf,
    pub durus_version: String,
}

impl Python {
    pub fn find(given: &Path) -> Result<Python> {
        const PROBE: &str = "import durus.client_storage, importlib.metadata as m\n\
            print(next((it.version for it in m.distributions(name='Durus')), 'of an unknown version'))";
        const REMEDY: &str = "Install it, and repeat the command with that Python:\n\n    \
            python3 -m venv drill-venv && drill-venv/bin/pip install Durus\n    \
            packmaster drill --python drill-venv/bin/python\n\n\
            (On Debian and Ubuntu, the first line needs the package python3-venv.)";
        // The clients run in another directory. A link is not followed, since that would leave a virtual environment.
        let has_directory = given.components().count() > 1;
        let path = if has_directory { std::path::absolute(given)? } else { given.to_owned() };
        let name = quoted(&given.to_string_lossy());
        let probed = Command::new(&path).args(["-c", PROBE]).current_dir("/").output();
        match probed {
            Ok(output) if output.status.success() => {
                let durus_version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
                Ok(Python { path, durus_version })
            }
            Ok(output) => {
                let stderr = String::from_utf8_lossy(&output.stderr);
                let why = stderr.lines().last().unwrap_or("it has failed");
                bail!("the clients need Durus, but {name} cannot import it ({why}). {REMEDY}")
            }
            Err(error) => bail!(
                "the clients need Python 3 with Durus, but {name} cannot be run: {error}. {REMEDY}"
            ),
        }
    }
}

/// The client processes of a drill, and what they have recorded.
pub struct Clients {
    python: Python,
    directory: PathBuf,
    workers: Vec<PythonClientProcess>,
    records: Vec<ClientHistory>,
    books: Books,
    /// The time at which the database was last read. Everything before that time has been checked.
    pub checked_until: Time,
    given_up: Vec<TimePeriod>,
    restores: Vec<RecordedRestore>,
}

/// The process of one client, which is killed when this is dropped.
struct PythonClientProcess {
    child: Child,
    record: BufReader<File>,
    line: String,
    log: PathBuf,
}

impl Drop for PythonClientProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Clients {
    pub fn new(python: Python, home: &Path) -> Result<Clients> {
        let directory = home.join("clients");
        fs::create_dir(&directory)?;
        fs::write(directory.join("client.py"), SCRIPT)?;
        Ok(Clients {
            python,
            directory,
            workers: Vec::new(),
            records: Vec::new(),
            books: Books::new(),
            checked_until: 0,
            given_up: Vec::new(),
            restores: Vec::new(),
        })
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.python.path);
        command.arg(self.directory.join("client.py")).arg(verb);
        command
    }

    fn run(&self, shell: &DrillCommandRunner, verb: &str, arguments: &[String]) -> Result<String> {
        let what = format!("a client to {verb} the database");
        let output = shell.run(self.command(verb).args(arguments), &what)?;
        if !output.succeeded {
            bail!("a client could not {verb} the database: {}", exception_first(&output.stderr));
        }
        Ok(output.stdout)
    }

    /// Fills an empty database, and starts the clients.
    pub fn start(
        &mut self,
        shell: &DrillCommandRunner,
        addresses: &[String],
        megabytes: u32,
    ) -> Result<()> {
        for done in (0..megabytes).step_by(FILL_MEGABYTES as usize) {
            let portion = FILL_MEGABYTES.min(megabytes - done);
            self.run(shell, "fill", &[addresses[0].clone(), portion.to_string()])?;
        }
        for number in 1..=CLIENTS {
            let path = self.directory.join(format!("{number}.json"));
            let log = path.with_extension("log");
            File::create(&path)?;
            let record = BufReader::new(File::open(&path)?);
            let mut command = self.command("work");
            command.args([&number.to_string(), PACE]).arg(path).process_group(0);
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(File::create(&log)?);
            let child = command.spawn().context("cannot start a client")?;
            self.workers.push(PythonClientProcess { child, record, line: String::new(), log });
            self.records.push(ClientHistory::default());
        }
        self.spread(shell, addresses)
    }

    /// Gives every node a client, so that whatever happens to a node happens to a client.
    pub fn spread(&mut self, shell: &DrillCommandRunner, addresses: &[String]) -> Result<()> {
        self.send_to(addresses);
        self.work_for(shell, Duration::ZERO)
    }

    /// Pauses the clients, and waits until none has a commit in progress. They continue when they get addresses.
    pub fn pause(&mut self, shell: &DrillCommandRunner) -> Result<()> {
        self.send_to(&[]);
        let mut wait = shell.wait("the clients to pause", POLL);
        while !self.records.iter().all(|record| record.is_paused) {
            wait.pause("")?;
            self.read_records()?;
        }
        Ok(())
    }

    fn send_to(&mut self, addresses: &[String]) {
        let mut addresses = addresses.to_vec();
        for worker in &mut self.workers {
            let stdin = worker.child.stdin.as_mut().expect("it is a pipe");
            // If the client has exited, the next read of its journal says why.
            let _ = writeln!(stdin, "{}", addresses.join(" "));
            if !addresses.is_empty() {
                addresses.rotate_left(1);
            }
        }
    }

    /// Runs an extra client that empties a list which the other clients do not use. No other commit stores a
    /// `PersistentList` meanwhile, so the deletion can be found in the history.
    pub fn delete_list(&self, shell: &DrillCommandRunner, address: &str) -> Result<()> {
        self.run(shell, "delete", &[address.to_owned()]).map(drop)
    }

    /// The hash of the content of the list that the extra client empties. It must be the same at all these addresses.
    pub fn digest_of_list(
        &self,
        shell: &DrillCommandRunner,
        addresses: &[String],
    ) -> Result<String> {
        let lines = self.run(shell, "digest", addresses)?;
        let first = lines.lines().next().unwrap_or_default();
        let all_agree = lines.lines().eq(addresses.iter().map(|_| first));
        ensure!(all_agree, "clients of {} read different data", addresses.join(", "));
        Ok(first.to_owned())
    }

    /// Waits this long, and then until every client has committed again.
    pub fn work_for(&mut self, shell: &DrillCommandRunner, time: Duration) -> Result<()> {
        let mut wait = shell.wait("a commit of every client", POLL);
        let began = Instant::now();
        while began.elapsed() < time {
            wait.pause("")?;
        }
        let since = now();
        while !self.records.iter().all(|record| record.has_committed_since(since)) {
            wait.pause("")?;
            self.read_records()?;
        }
        Ok(())
    }

    fn read_records(&mut self) -> Result<()> {
        for (worker, record) in self.workers.iter_mut().zip(&mut self.records) {
            if let Some(status) = worker.child.try_wait()? {
                let traceback = exception_first(&fs::read_to_string(&worker.log)?);
                bail!("a client has exited with an unexpected error ({status}): {traceback}");
            }
            while worker.record.read_line(&mut worker.line)? > 0 && worker.line.ends_with('\n') {
                record.add(serde_json::from_str(&worker.line).context("a client's record")?);
                worker.line.clear();
            }
        }
        Ok(())
    }

    /// Reads the database through each of these addresses, and checks everything that has happened so far against it.
    pub fn check(&mut self, shell: &DrillCommandRunner, addresses: &[String]) -> Result<()> {
        let request_time = now();
        let lines = self.run(shell, "read", addresses)?;
        self.read_records()?;
        self.checked_until = request_time;
        ensure!(lines.lines().count() == addresses.len(), "a client has not read every node");
        for (line, address) in lines.lines().zip(addresses) {
            self.books = serde_json::from_str(line).context("the content of the database")?;
            self.check_books(request_time)
                .with_context(|| format!("the data at {address} is wrong"))?;
        }
        Ok(())
    }

    fn check_books(&self, request_time: Time) -> Result<(), check::Violation> {
        let mut given_up = self.given_up.clone();
        for restore in &self.restores {
            given_up.push(check::given_up_by(*restore, &self.records, &self.books)?);
        }
        check::check(&self.records, &self.books, request_time, &given_up)
    }

    /// Records a restore. From now on, the commits that it has discarded must be missing.
    pub fn note_restore(&mut self, restore: RecordedRestore) {
        self.restores.push(restore);
    }

    /// Allows the commits between `from` and now to be missing. No node may be running during this call.
    pub fn give_up_since(&mut self, from: Time) {
        self.given_up.push(TimePeriod { from, until: now() });
    }

    /// What has happened between `from` and the last check.
    pub fn tally_since(&self, from: Time) -> ClientStatistics {
        check::tally(&self.records, &self.books, TimePeriod { from, until: self.checked_until })
    }
}
