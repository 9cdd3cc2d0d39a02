//! `shelf import` of an SQLite storage that stock Durus uses: it hinders no commit, and gives one state or none.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::permit;
use cluster_tests::stock;
use tempfile::TempDir;

/// Has objects at both ends of the table, which every commit changes together. SQLite does not wait for a lock here, so
/// any lock of the import makes a commit fail.
const STORAGE: &str = "
import os, signal, sqlite3, subprocess, sys, time
from durus.connection import Connection
from durus.file_storage import FileStorage
from durus.persistent_dict import PersistentDict
from durus.sqlite_storage import SqliteStorage
storage = SqliteStorage('s ?#%.sqlite')
storage._conn.execute('pragma busy_timeout = 0')
connection = Connection(storage)
root = connection.get_root()
root['n'] = 0
root['filler'] = [PersistentDict(text=os.urandom(1000)) for _ in range(20000)]
connection.commit()
root['last'] = PersistentDict(n=0)
connection.commit()
def count():
    root['n'] = root['last']['n'] = root['n'] + 1
    connection.commit()
def start():
    return subprocess.Popen([sys.argv[1], 'shelf', 'import', 's ?#%.sqlite', 'new.durus'], stdout=subprocess.DEVNULL)
def gathered():
    try: return os.path.getsize('new.durus.packmaster-objects.loose')
    except FileNotFoundError: return 0
def imported():
    new = Connection(FileStorage('new.durus', readonly=True)).get_root()
    assert new['n'] == new['last']['n'], 'two moments'
    return new['n']
";

fn python(dir: &Path, script: &str) -> Output {
    permit::take();
    let mut python = Command::new(stock::python());
    python.arg("-c").arg(format!("{STORAGE}{script}")).arg(packmaster()).current_dir(dir);
    let output = python.output_in_time().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output
}

/// Commits while the import is frozen, again and again, so that some commits fall into the middle of its reading.
const COMMIT_DURING_IMPORT: &str = "
running = start()
while running.poll() is None and root['n'] < 5:
    if gathered() > 1 << 20:
        running.send_signal(signal.SIGSTOP)
        try: count()
        finally: running.send_signal(signal.SIGCONT)
    time.sleep(0.001)
assert running.wait() == 0
print(root['n'], imported())
";

#[test]
#[ignore = "the long run"]
fn long_run_commits_go_on_during_an_import_which_has_one_state() {
    for journal in ["delete", "wal"] {
        let dir = TempDir::new().unwrap();
        let script = format!(
            "storage._conn.execute('pragma journal_mode = {journal}'){COMMIT_DURING_IMPORT}"
        );
        let output = python(dir.path(), &script);
        let counts = String::from_utf8(output.stdout).unwrap();
        assert!(!counts.starts_with("0 "), "no commit fell into the import");
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_a_transaction_that_has_reached_the_file_unfinished_is_not_imported() {
    let dir = TempDir::new().unwrap();
    let output = python(
        dir.path(),
        "
storage._conn.execute('pragma cache_size = 10')
storage._conn.execute('update objects set data = zeroblob(length(data))')
assert start().wait() == 1
assert not [name for name in os.listdir() if name.startswith('new')]
storage._conn.rollback()
assert start().wait() == 0 and imported() == 0
",
    );
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("unfinished transaction"),
        "{output:?}"
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}
