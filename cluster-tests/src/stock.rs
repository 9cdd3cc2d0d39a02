//! Stock Durus 4.3 from PyPI: a virtual environment that has it, and its source distribution with its own tests.
//!
//! Both are made once, below the target directory, and all test processes share them. The first process builds them in
//! a temporary directory under a lock and then renames it, so that an incomplete environment is never visible.

mod install;

use std::env;
use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::child::{Limited, Running};
use crate::client::Client;
use crate::fixture::print;
use crate::sessions::server_command;
use crate::wait;

const VERSION: &str = "4.3";

/// The Python interpreter that can import durus 4.3.
///
/// If python3, its venv module or a package index is missing, this prints the remedy and ends the process.
pub fn python() -> PathBuf {
    home().join("venv/bin/python")
}

/// The unpacked source distribution; its tests are in `test`.
pub fn source() -> PathBuf {
    home().join("source")
}

/// An earlier version of Durus, for scripts that import it.
pub struct Old {
    /// The oldest Python on this machine that can run it.
    pub python: PathBuf,
    /// The value for `PYTHONPATH`.
    pub path: PathBuf,
}

/// An earlier version of Durus from PyPI.
///
/// # Panics
/// If it cannot be downloaded.
pub fn old(version: &str) -> Old {
    let path = made(&format!("stock-durus-{version}"), |dir| {
        install::unpack(&python(), version, &dir.join("durus"))
    });
    let path = path.unwrap_or_else(|error| panic!("no Durus {version}: {error:#}"));
    // Python 2.7, if this user has installed one with pyenv.
    let home = env::var_os("HOME").map_or_default(PathBuf::from);
    let versions = fs::read_dir(home.join(".pyenv/versions")).into_iter().flatten().flatten();
    let oldest = versions
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("2.7"))
        .map(|entry| entry.path().join("bin/python"))
        .find(|python| python.exists());
    Old { python: oldest.unwrap_or_else(python), path }
}

/// A stock storage server, which is killed when dropped.
pub struct Server {
    pub address: SocketAddr,
    child: Running,
}

impl Server {
    /// Serves `file` on this port of 127.0.0.1, and waits until the server answers.
    pub fn start(file: &Path, port: u16) -> Server {
        Server::start_with(file, port, |_| {})
    }

    /// Does the same; `change` may modify the command before it runs.
    pub fn start_with(file: &Path, port: u16, change: impl FnOnce(&mut Command)) -> Server {
        let mut command = command(file);
        command.arg(format!("--port={port}"));
        change(&mut command);
        let mut child = Running::start(&mut command);
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        wait::until("the stock server to answer", || {
            let ended = child.try_wait().expect("query the server's process");
            assert_eq!(
                ended, None,
                "the stock server has ended: does another program use port {port}?"
            );
            // Connecting waits for the server's greeting, which another program on that port would not send.
            Client::connect(address).ok()
        });
        Server { address, child }
    }

    /// Whether the server's process ends by itself within this time.
    pub fn ends_within(&mut self, patience: Duration) -> bool {
        ends_within(&mut self.child, patience)
    }
}

/// The command `durus -s` for a file. The caller adds the address.
pub fn command(file: &Path) -> Command {
    let mut command = server_command(python());
    command.args(["-m", "durus", "-s", "--logginglevel=50"]);
    command.arg(format!("--file={}", file.display()));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Whether a process ends by itself within this time.
pub fn ends_within(child: &mut Child, patience: Duration) -> bool {
    wait::within(patience, || child.try_wait().expect("query a process")).is_some()
}

/// Cargo's target directory, where tests also put what they build.
pub fn target_dir() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => workspace().join(dir),
        None => workspace().join("target"),
    }
}

/// The root directory of the workspace.
pub fn workspace() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("cluster-tests is in the workspace").to_path_buf()
}

/// Waits for the lock file `name` below the target directory, and holds the lock until the handle is dropped.
pub fn lock(name: &str) -> Result<File> {
    let dir = target_dir().join("cluster-tests");
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    let path = dir.join(name);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| format!("open lock {}", path.display()))?;
    file.lock().with_context(|| format!("lock {}", path.display()))?;
    Ok(file)
}

fn home() -> &'static Path {
    static HOME: OnceLock<PathBuf> = OnceLock::new();
    HOME.get_or_init(|| {
        install::find_or_install().unwrap_or_else(|error| {
            // After a panic, every other test would try the installation again, and fail for the same reason.
            print(&format!("\nerror: the tests cannot install stock Durus {VERSION}: {error:#}"));
            process::exit(1)
        })
    })
}

/// The directory `name` below the target directory. `build` fills it if it does not exist yet.
pub fn made(name: &str, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let place = target_dir().join("cluster-tests").join(name);
    let _lock = lock(&format!("{name}.lock"))?;
    if place.exists() {
        return Ok(place);
    }
    let parent = place.parent().context("the target directory has no parent")?;
    let fresh = tempfile::Builder::new()
        .prefix(name)
        .tempdir_in(parent)
        .with_context(|| format!("make a temporary directory in {}", parent.display()))?;
    build(fresh.path())?;
    // A virtual environment contains its own path, but that matters only when it is activated, which the tests never
    // do.
    fs::rename(fresh.path(), &place).with_context(|| format!("rename to {}", place.display()))?;
    Ok(place)
}

/// pip in the environment of this interpreter.
pub fn pip(python: &Path) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", "pip", "--quiet", "--no-input", "--disable-pip-version-check"]);
    command
}

/// Runs a command to its end. The error has its output.
pub fn run(command: &mut Command) -> Result<()> {
    output_of(command).map(drop)
}

/// Does the same, and returns the standard output.
fn output_of(command: &mut Command) -> Result<String> {
    // A virtual environment from which the tests were started must not affect this one.
    let command =
        command.env_remove("VIRTUAL_ENV").env_remove("PYTHONPATH").env_remove("PYTHONHOME");
    let program = command.get_program().display().to_string();
    let output =
        command.output_within(wait::LONG_LIMIT).with_context(|| format!("run {program}"))?;
    let stdout = String::from_utf8_lossy_owned(output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed, {}:\n{stdout}{stderr}", output.status);
    Ok(stdout)
}
