//! Installs stock Durus for the `python3` of this machine, or says what is missing.
//!
//! Durus gets its C extension if Python's headers are there. Otherwise it uses its own classes in Python, which speak
//! the same protocol and write the same files.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::Deserialize;

use super::{VERSION, made, output_of, pip, run};

const OLDEST_PYTHON: [u32; 3] = [3, 10, 0];

const DESCRIBE_PYTHON: &str = "\
import json, os, sys, sysconfig
header = os.path.join(sysconfig.get_path('include'), 'Python.h')
print(json.dumps(dict(version=sys.version_info[:3], prefix=sys.base_prefix, has_headers=os.path.exists(header))))";

/// Python 3.13.0 refuses two attributes that Durus sets on these classes. It accepts them on a subclass.
const FIX_PICKLE_OF_3_13_0: &str = "import pickle; \
    pickle.Pickler = type('Pickler', (pickle.Pickler,), {}); \
    pickle.Unpickler = type('Unpickler', (pickle.Unpickler,), {})\n";

const COMMIT_ONCE: &str = "\
from durus.connection import Connection
from durus.storage import MemoryStorage
Connection(MemoryStorage()).commit()";

/// All that an installation depends on.
#[derive(Deserialize, Hash)]
struct Python {
    version: [u32; 3],
    prefix: PathBuf,
    has_headers: bool,
}

/// The directory with `venv` and `source`. Each Python has its own, so that a change of `python3` takes effect.
pub fn find_or_install() -> Result<PathBuf> {
    let remedy = "install Python 3.10 or later as python3 (on Debian: apt install python3-venv)";
    let python = describe_python().map_err(with_hint(remedy))?;
    let mut hasher = DefaultHasher::new();
    python.hash(&mut hasher);
    made(&format!("stock-durus-{VERSION}-{:016x}", hasher.finish()), |dir| install(&python, dir))
}

fn describe_python() -> Result<Python> {
    let json = output_of(Command::new("python3").args(["-c", DESCRIBE_PYTHON]))?;
    let python: Python = serde_json::from_str(&json)?;
    let [major, minor, _] = python.version;
    ensure!(python.version >= OLDEST_PYTHON, "python3 is Python {major}.{minor}");
    Ok(python)
}

fn install(system: &Python, dir: &Path) -> Result<()> {
    let (venv, source) = (dir.join("venv"), dir.join("source"));
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv))
        .map_err(with_hint("install Python's venv module (on Debian: apt install python3-venv)"))?;
    let python = venv.join("bin/python");
    unpack(&python, VERSION, &source)
        .map_err(with_hint("let pip reach PyPI, or name another package index in PIP_INDEX_URL"))?;
    let print_packages = "import sysconfig; print(sysconfig.get_path('purelib'), end='')";
    let packages = PathBuf::from(output_of(Command::new(&python).args(["-c", print_packages]))?);
    if system.has_headers {
        run(pip(&python).args(["install", &format!("durus=={VERSION}")]))
            .map_err(with_hint("install the C compiler that pip asks for, or name yours in CC"))?;
    } else {
        run(Command::new("cp").arg("-R").arg(source.join("durus")).arg(&packages))?;
    }
    if system.version == [3, 13, 0] {
        fs::write(packages.join("fix_pickle.pth"), FIX_PICKLE_OF_3_13_0)?;
    }
    run(Command::new(&python).args(["-c", COMMIT_ONCE]))
        .map_err(with_hint("use a python3 that can run Durus, such as Python 3.10 to 3.14"))
}

fn with_hint(remedy: &str) -> impl FnOnce(anyhow::Error) -> anyhow::Error {
    move |error| anyhow!("{}\nhint: {remedy}", format!("{error:#}").trim_end())
}

/// Unpacks the source distribution of `version` into the new directory `to`.
pub fn unpack(python: &Path, version: &str, to: &Path) -> Result<()> {
    let download = to.with_extension("download");
    run(pip(python)
        .args(["download", "--no-deps", "--no-binary", "durus", &format!("durus=={version}"), "-d"])
        .arg(&download))?;
    let (archive, unpacked) = (only_entry(&download)?, to.with_extension("unpacked"));
    run(Command::new(python).args(["-m", "tarfile", "-e"]).arg(&archive).arg(&unpacked))?;
    fs::rename(only_entry(&unpacked)?, to).context("place the source")?;
    fs::remove_dir_all(&download).and_then(|()| fs::remove_dir(&unpacked)).context("clean up")
}

fn only_entry(dir: &Path) -> Result<PathBuf> {
    let entries = fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
    let paths: Vec<PathBuf> =
        entries.map(|entry| Ok(entry?.path())).collect::<Result<_, std::io::Error>>()?;
    match paths.as_slice() {
        [path] => Ok(path.clone()),
        _ => bail!("{} should have one entry and has {}", dir.display(), paths.len()),
    }
}
