//! Every command that works on files, on every kind of file that users may have. A table has the exit statuses. Each
//! refusal must give a reason, and no data may be lost.
//!
//! `cargo test --workspace --test processes shelf_commands -- --nocapture` prints the table.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::permit;
use cluster_tests::wait::LONG_LIMIT;
use cluster_tests::{bigfile, stock};
use tempfile::TempDir;

/// Commands with their arguments. FILE stands for the file, NEW for a name that is free.
const COMMANDS: [(&str, &[&str]); 14] = [
    ("verify", &["shelf", "verify", "FILE"]),
    ("restore", &["shelf", "verify", "--restore-check", "FILE"]),
    ("log", &["shelf", "log", "FILE"]),
    ("show", &["shelf", "show", "FILE", "0"]),
    ("history", &["shelf", "history", "FILE", "0"]),
    ("blame", &["shelf", "blame", "FILE", "0"]),
    ("diff", &["shelf", "diff", "FILE", "FILE"]),
    ("export", &["shelf", "export", "FILE", "NEW"]),
    ("import", &["shelf", "import", "FILE", "NEW"]),
    ("adopt", &["shelf", "adopt", "FILE"]),
    ("repair", &["shelf", "repair", "FILE"]),
    ("salvage", &["shelf", "salvage", "FILE", "NEW"]),
    ("pack", &["shelf", "pack", "FILE"]),
    ("replicate", &["replicate", "-s", "FILE", "-d", "NEW"]),
];

/// Exit statuses: 0 means done, 1 refused; `shelf verify` has more.
const WANTED: &str = include_str!("shelf_commands.txt");

const APPEND: &str = "
from durus.file_storage import FileStorage
from durus.connection import Connection
import sys
connection = Connection(FileStorage(sys.argv[1]))
connection.get_root()['appended'] = 1
connection.commit()
";

/// Works with every version of Durus.
const FILL: &str = "
from durus.file_storage import FileStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict
import sys
connection = Connection(FileStorage(sys.argv[1]))
root = connection.get_root()
for n in range(50):
    root[n] = PersistentDict(n=n)
connection.commit()
for n in range(0, 50, 2):
    del root[n]
connection.commit()
connection.pack()
root['late'] = PersistentDict(text='x' * 300)
connection.commit()
root['later'] = 1
connection.commit()
";

fn run(dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(packmaster());
    command.args(args).current_dir(dir).stdin(Stdio::null());
    command.output_within(LONG_LIMIT).expect("run packmaster")
}

fn python(python: &Path, path: Option<&Path>, script: &str, file: &Path) {
    let mut command = Command::new(python);
    command.args(["-c", script]).arg(file).env_remove("PYTHONPATH");
    path.map(|path| command.env("PYTHONPATH", path));
    let output = command.output_within(LONG_LIMIT).expect("run Python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Makes the files in `dir`, and returns their names in the table and their bytes.
fn files(dir: &Path) -> Vec<(&'static str, Vec<u8>)> {
    let mut files = Vec::new();
    for (name, version) in [("Durus 3.8", "3.8"), ("Durus 3.9", "3.9")] {
        let old = stock::old(version);
        let file = dir.join(version);
        python(&old.python, Some(&old.path), FILL, &file);
        files.push((name, fs::read(&file).expect("read")));
    }
    let file = dir.join("stock.durus");
    python(&stock::python(), None, FILL, &file);
    let plain = fs::read(&file).expect("read");
    files.push(("Durus 4.3", plain.clone()));
    assert!(run(dir, &["shelf", "adopt", "stock.durus"]).status.success());
    let chained = fs::read(&file).expect("read");
    files.push(("chained", chained.clone()));
    python(&stock::python(), None, APPEND, &file);
    files.push(("chained, stock appended", fs::read(&file).expect("read")));
    let flipped = |bytes: &[u8], at: usize| {
        let mut bytes = bytes.to_vec();
        bytes[at] ^= 1;
        bytes
    };
    let torn = |bytes: &[u8]| bytes[..bytes.len() - 5].to_vec();
    let after =
        |at: usize| at + 8 + usize::from_be_bytes(*plain[at..].first_chunk().expect("a length"));
    // The first transaction after the base and the offset map.
    let tail = after(after(8));
    files.extend([
        ("empty", Vec::new()),
        ("plain, torn", torn(&plain)),
        ("plain, a length flipped", flipped(&plain, 17)),
        ("plain, commits hidden", flipped(&plain, tail + 3)),
        ("plain, half of it", plain[..plain.len() / 2].to_vec()),
        ("chained, torn", torn(&chained)),
        ("chained, a bit flipped", flipped(&chained, 1000)),
        ("chained, half of it", chained[..chained.len() / 2].to_vec()),
        ("text", b"nothing that Durus knows\n".repeat(100)),
        ("zeros", vec![0; 10_000]),
        ("foreign SQLite database", [&b"SQLite format 3\0"[..], &[0; 100]].concat()),
    ]);
    files
}

/// Whether every byte of `before` is still in some file. A torn file may have been split in two.
fn is_kept(dir: &Path, before: &[u8]) -> bool {
    let all: Vec<Vec<u8>> = fs::read_dir(dir)
        .expect("list")
        .filter_map(|entry| fs::read(entry.ok()?.path()).ok())
        .collect();
    let in_two = |one: &Vec<u8>| {
        let rest = before.strip_prefix(&one[..]);
        !one.is_empty() && rest.is_some_and(|rest| all.iter().any(|other| other == rest))
    };
    all.iter().any(|bytes| bytes.starts_with(before)) || all.iter().any(in_two)
}

#[test]
fn every_command_on_every_kind_of_file_keeps_all_data() {
    permit::take();
    let made = TempDir::new().expect("create a directory");
    let mut table = format!("{:<26}", "");
    COMMANDS.iter().for_each(|(name, _)| table += &format!(" {name:>9}"));
    table += "\n";
    let mut reasons = String::new();
    for (kind, bytes) in files(made.path()) {
        table += &format!("{kind:<26}");
        for (name, words) in COMMANDS {
            let dir = TempDir::new().expect("create a directory");
            let file = dir.path().join("site.durus");
            fs::write(&file, &bytes).expect("write");
            let words: Vec<&str> = words
                .iter()
                .map(|word| match *word {
                    "FILE" => "site.durus",
                    "NEW" => "new.durus",
                    word => word,
                })
                .collect();
            let output = run(dir.path(), &words);
            let status = output.status.code().expect("an exit status");
            let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            table += &format!(" {status:>9}");
            assert!(is_kept(dir.path(), &bytes), "{name} of {kind} has lost data: {why}");
            assert!(status != 1 || !why.is_empty(), "{name} of {kind} does not say why");
            assert!(!why.contains("panicked"), "{name} of {kind}: {why}");
            if status == 1 {
                reasons += &format!("{kind}, {name}: {why}\n");
            }
            let new = dir.path().join("new.durus");
            assert!(status == 0 || !new.exists(), "{name} of {kind} has left an incomplete file");
        }
        table += "\n";
    }
    println!("{table}\n{reasons}");
    assert_eq!(table, WANTED, "exit statuses have changed:\n{table}");
}

/// Run by hand: takes a minute and 15 GB of disk.
#[test]
#[ignore = "writes 15 GB"]
fn files_of_5_gb() {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let file: PathBuf = dir.path().join("site.durus");
    let made = bigfile::write(&file, 1_250_000, 4000).expect("write the file");
    println!("{} objects, {} bytes", made.objects, made.bytes);
    assert!(made.bytes > 5_000_000_000);
    let path = "site.durus";
    for (words, wanted) in [
        (&["shelf", "verify", path][..], 5),
        (&["shelf", "adopt", path], 0),
        (&["shelf", "verify", "--restore-check", path], 0),
        (&["shelf", "log", "--limit", "2", path], 0),
        (&["shelf", "show", path, "0"], 0),
        (&["replicate", "-s", path, "-d", "copy.durus"], 0),
        (&["replicate", "-s", path, "-d", "copy.durus"], 0),
        (&["shelf", "export", path, "plain.durus"], 0),
        (&["shelf", "diff", path, "plain.durus"], 0),
    ] {
        let began = Instant::now();
        let output = run(dir.path(), words);
        let told = String::from_utf8_lossy(&output.stdout);
        println!("{words:?}: {:.1} s: {:.300}", began.elapsed().as_secs_f64(), told);
        assert_eq!(output.status.code(), Some(wanted), "{words:?}: {output:?}");
    }
}
