//! The Python processes of a drill (`client.py`), and the comparison of their records with the database.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::admin::render::shell::quoted;
use rustix::time::{ClockId, clock_gettime};

use super::check::{
    self, Books, ClientHistory, ClientStatistics, RecordedRestore, Time, TimePeriod,
};
use super::shell::CommandRunner;

const PYTHON_CLIENT_SCRIPT: &str = include_str!("client.py");
/// The number of clients: one for each node of the largest cluster.
pub const CLIENT_COUNT: usize = 5;
/// Mean pause between two transactions of a client, in seconds. A drill is no benchmark.
const MEAN_COMMIT_PAUSE_S: &str = "0.02";
/// The database is filled in portions of this size, since the time limit of a command is not meant to test speed.
const FILL_PORTION_MEGABYTES: u32 = 10;
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time on the clock of the clients.
pub fn monotonic_now_ns() -> Time {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Formats a traceback with its last line first, since the verdict shows only the first line.
fn with_exception_first(traceback: &str) -> String {
    format!("{}\n{}", traceback.lines().last().unwrap_or("no message"), traceback.trim())
}

/// A Python that has Durus.
pub struct Python {
    interpreter_path: PathBuf,
    pub durus_version: String,
}

impl Python {
    pub fn find_with_durus(given: &Path) -> Result<Python> {
        const PROBE: &str = "import durus.client_storage, importlib.metadata as m\n\
            print(next((it.version for it in m.distributions(name='Durus')), 'of an unknown version'))";
        const REMEDY: &str = "Install it, and repeat the command with that Python:\n\n    \
            python3 -m venv drill-venv && drill-venv/bin/pip install Durus\n    \
            packmaster drill --python drill-venv/bin/python\n\n\
            (On Debian and Ubuntu, the first line needs the package python3-venv.)";
        // The clients run in another directory. A link is not followed, since that would leave a virtual environment.
        let has_directory = given.components().count() > 1;
        let interpreter_path =
            if has_directory { std::path::absolute(given)? } else { given.to_owned() };
        let name = quoted(&given.to_string_lossy());
        let probed = Command::new(&interpreter_path).args(["-c", PROBE]).current_dir("/").output();
        match probed {
            Ok(output) if output.status.success() => {
                let durus_version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
                Ok(Python { interpreter_path, durus_version })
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
    processes: Vec<PythonClientProcess>,
    histories: Vec<ClientHistory>,
    last_read_books: Books,
    /// The time at which the database was last read. Everything before that time has been checked.
    pub checked_until_ns: Time,
    discarded_periods: Vec<TimePeriod>,
    recorded_restores: Vec<RecordedRestore>,
}

/// The process of one client, which is killed when this is dropped.
struct PythonClientProcess {
    child: Child,
    journal_reader: BufReader<File>,
    partial_line: String,
    stderr_log_path: PathBuf,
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
        fs::write(directory.join("client.py"), PYTHON_CLIENT_SCRIPT)?;
        Ok(Clients {
            python,
            directory,
            processes: Vec::new(),
            histories: Vec::new(),
            last_read_books: Books::new(),
            checked_until_ns: 0,
            discarded_periods: Vec::new(),
            recorded_restores: Vec::new(),
        })
    }

    fn script_command(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.python.interpreter_path);
        command.arg(self.directory.join("client.py")).arg(verb);
        command
    }

    fn run_script(&self, shell: &CommandRunner, verb: &str, args: &[String]) -> Result<String> {
        let what = format!("a client to {verb} the database");
        let output = shell.run_and_capture(self.script_command(verb).args(args), &what)?;
        if !output.succeeded {
            bail!(
                "a client could not {verb} the database: {}",
                with_exception_first(&output.stderr)
            );
        }
        Ok(output.stdout)
    }

    /// Fills an empty database, and starts the clients.
    pub fn fill_and_start_clients(
        &mut self,
        shell: &CommandRunner,
        addresses: &[String],
        megabytes: u32,
    ) -> Result<()> {
        for done in (0..megabytes).step_by(FILL_PORTION_MEGABYTES as usize) {
            let portion = FILL_PORTION_MEGABYTES.min(megabytes - done);
            self.run_script(shell, "fill", &[addresses[0].clone(), portion.to_string()])?;
        }
        for number in 1..=CLIENT_COUNT {
            let path = self.directory.join(format!("{number}.json"));
            let stderr_log_path = path.with_extension("log");
            File::create(&path)?;
            let journal_reader = BufReader::new(File::open(&path)?);
            let mut command = self.script_command("work");
            command.args([&number.to_string(), MEAN_COMMIT_PAUSE_S]).arg(path).process_group(0);
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(File::create(&stderr_log_path)?);
            let child = command.spawn().context("cannot start a client")?;
            self.processes.push(PythonClientProcess {
                child,
                journal_reader,
                partial_line: String::new(),
                stderr_log_path,
            });
            self.histories.push(ClientHistory::default());
        }
        self.spread(shell, addresses)
    }

    /// Gives every node a client, so that whatever happens to a node happens to a client.
    pub fn spread(&mut self, shell: &CommandRunner, addresses: &[String]) -> Result<()> {
        self.assign_addresses(addresses);
        self.let_commit_for(shell, Duration::ZERO)
    }

    /// Pauses the clients, and waits until none has a commit in progress. They continue when they get addresses.
    pub fn pause_and_wait(&mut self, shell: &CommandRunner) -> Result<()> {
        self.assign_addresses(&[]);
        let mut wait = shell.new_poll_timer("the clients to pause", JOURNAL_POLL_INTERVAL);
        while !self.histories.iter().all(|record| record.is_paused) {
            wait.sleep_or_time_out("")?;
            self.read_new_journal_lines()?;
        }
        Ok(())
    }

    fn assign_addresses(&mut self, addresses: &[String]) {
        let mut addresses = addresses.to_vec();
        for worker in &mut self.processes {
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
    pub fn clear_test_list(&self, shell: &CommandRunner, address: &str) -> Result<()> {
        self.run_script(shell, "delete", &[address.to_owned()]).map(drop)
    }

    /// The hash of the content of the list that the extra client empties. It must be the same at all these addresses.
    pub fn test_list_digest(&self, shell: &CommandRunner, addresses: &[String]) -> Result<String> {
        let lines = self.run_script(shell, "digest", addresses)?;
        let first = lines.lines().next().unwrap_or_default();
        let all_agree = lines.lines().eq(addresses.iter().map(|_| first));
        ensure!(all_agree, "clients of {} read different data", addresses.join(", "));
        Ok(first.to_owned())
    }

    /// Waits this long, and then until every client has committed again.
    pub fn let_commit_for(&mut self, shell: &CommandRunner, time: Duration) -> Result<()> {
        let mut wait = shell.new_poll_timer("a commit of every client", JOURNAL_POLL_INTERVAL);
        let began = Instant::now();
        while began.elapsed() < time {
            wait.sleep_or_time_out("")?;
        }
        let since = monotonic_now_ns();
        while !self.histories.iter().all(|record| record.has_committed_since(since)) {
            wait.sleep_or_time_out("")?;
            self.read_new_journal_lines()?;
        }
        Ok(())
    }

    fn read_new_journal_lines(&mut self) -> Result<()> {
        for (worker, record) in self.processes.iter_mut().zip(&mut self.histories) {
            if let Some(status) = worker.child.try_wait()? {
                let traceback = with_exception_first(&fs::read_to_string(&worker.stderr_log_path)?);
                bail!("a client has exited with an unexpected error ({status}): {traceback}");
            }
            let line = &mut worker.partial_line;
            while worker.journal_reader.read_line(line)? > 0 && line.ends_with('\n') {
                record.add_journal_line(serde_json::from_str(line).context("a client's record")?);
                line.clear();
            }
        }
        Ok(())
    }

    /// Reads the database through each of these addresses, and checks everything that has happened so far against it.
    pub fn check(&mut self, shell: &CommandRunner, addresses: &[String]) -> Result<()> {
        let request_time = monotonic_now_ns();
        let lines = self.run_script(shell, "read", addresses)?;
        self.read_new_journal_lines()?;
        self.checked_until_ns = request_time;
        ensure!(lines.lines().count() == addresses.len(), "a client has not read every node");
        for (line, address) in lines.lines().zip(addresses) {
            self.last_read_books =
                serde_json::from_str(line).context("the content of the database")?;
            self.check_histories_against_data(request_time)
                .with_context(|| format!("the data at {address} is wrong"))?;
        }
        Ok(())
    }

    fn check_histories_against_data(&self, request_time: Time) -> Result<(), check::Violation> {
        let Clients { histories, last_read_books, .. } = self;
        let mut given_up = self.discarded_periods.clone();
        for restore in &self.recorded_restores {
            given_up.push(check::period_discarded_by_restore(
                *restore,
                histories,
                last_read_books,
            )?);
        }
        check::check_client_histories(histories, last_read_books, request_time, &given_up)
    }

    /// Records a restore. From now on, the commits that it has discarded must be missing.
    pub fn record_restore(&mut self, restore: RecordedRestore) {
        self.recorded_restores.push(restore);
    }

    /// Allows the commits between `from` and now to be missing. No node may be running during this call.
    pub fn allow_lost_commits_since(&mut self, from: Time) {
        self.discarded_periods.push(TimePeriod { from, until: monotonic_now_ns() });
    }

    /// What has happened between `from` and the last check.
    pub fn statistics_since(&self, from: Time) -> ClientStatistics {
        let period = TimePeriod { from, until: self.checked_until_ns };
        check::count_client_events(&self.histories, &self.last_read_books, period)
    }
}
