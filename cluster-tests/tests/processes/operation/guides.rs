//! Types the commands of the README and the guides, taken from their text, and checks the data with stock clients.
//!
//! Only ports, addresses and paths are replaced. Directories stand for hosts, and shell functions for ssh and systemd.
//! `enrolment` types the way with tokens, and `cluster-tests/deployment` types the installation on hosts with real
//! ones.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{ChildStdin, Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::STEADY_SILENCE;
use cluster_tests::ports::PortLock;
use cluster_tests::status::Status;
use cluster_tests::stock;
use cluster_tests::wait;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::tools::playground::reserve_base;

const README: &str = "README.md";
const BY_HAND: &str = "deploy/guides/by-hand.md";
const BACKUP: &str = "deploy/guides/backup.md";
const TROUBLE: &str = "deploy/guides/trouble.md";
/// The root directory of a host is the working directory of its processes.
const ROOT: &str = "/proc/self/cwd";

/// The nodes end with the standard input of the shell, which the test keeps open. They have the timing of a steady
/// cluster, since an election would cancel a restore.
const FUNCTIONS: &str = r#"
chown() { :; }
ssh() (
    cd "$HOSTS/${1#root@}"; shift
    unset PACKMASTER_TLS
    export RUNTIME_DIRECTORY=$PWD PACKMASTER_NODES=$PWD/ctl.sock
    eval "$*"
)
scp() {
    local to=${*: -1}; to=${to#root@}
    cp "${@:1:$#-1}" "$HOSTS/${to/:\/proc\/self\/cwd/}"
}
systemctl() {
    case "$*" in
    'start packmaster' | 'enable --now packmaster')
        . etc/packmaster/node.env
        rm -f ctl.sock; touch pid
        (
            packmaster node --config etc/packmaster/packmaster.toml --set node=$PACKMASTER_NODE \
                --set timing.silence_ms=$SILENCE_MS --exit-with-stdin <&0 &
            echo $! >pid; wait; rm pid
        ) <&0 >>node.log 2>&1 &
        until [ -S ctl.sock ]; do [ -e pid ] || { cat node.log >&2; return 1; }; sleep 0.05; done ;;
    'stop packmaster')
        kill "$(cat pid)"
        while [ -e pid ]; do sleep 0.05; done ;;
    *) return 1 ;;
    esac
}
"#;

/// The first block of code after these words in a document, indented or fenced.
pub fn block(document: &str, after: &str) -> String {
    let text = fs::read_to_string(stock::workspace().join(document)).expect("read a document");
    let (_, rest) = text.split_once(after).unwrap_or_else(|| panic!("{document} lacks {after:?}"));
    let mut paragraphs = rest.split("\n\n").skip(1);
    let code = paragraphs.find(|text| text.starts_with("    ") || text.starts_with("```"));
    let lines = code.expect("a block of code").lines().filter(|line| !line.starts_with("```"));
    Vec::from_iter(lines.map(|line| line.trim_prefix("    "))).join("\n")
}

/// A command that runs in a terminal of its own until it is stopped.
struct Server {
    child: Running,
    log: PathBuf,
}

impl Server {
    fn wait_for_line(&self, words: &str) -> String {
        wait::until_ok(words, || {
            let text = fs::read_to_string(&self.log).expect("read the log");
            text.lines().find(|line| line.contains(words)).map(str::to_owned).ok_or(text)
        })
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("send SIGTERM");
        self.child.status_in_time().expect("wait for the server");
    }
}

/// The machine of the reader, and the hosts db1 to db3.
struct Machines {
    /// The first port for Durus clients.
    base: u16,
    /// The `export` lines that were typed.
    exports: String,
    inputs: Vec<ChildStdin>,
    servers: usize,
    dir: TempDir,
    _ports: PortLock,
}

impl Machines {
    fn new() -> Machines {
        let (base, _ports) = reserve_base();
        let dir = tempfile::tempdir().expect("create a directory");
        let paths = ["etc/packmaster", "var/lib/packmaster", "var/backups/packmaster", "backup"];
        for host in ["reader", "db1", "db2", "db3"] {
            for path in paths {
                fs::create_dir_all(dir.path().join(host).join(path)).expect("create a directory");
            }
        }
        let machines =
            Machines { base, exports: String::new(), inputs: Vec::new(), servers: 0, dir, _ports };
        // These hosts share one loopback address, so each node listens for clients at the address of its member.
        let example = include_str!("../../../../deploy/three-hosts/packmaster.toml");
        let example = machines.adapted(&example.replace("\ndurus = \"127.0.0.1:2972\"\n", "\n"));
        fs::write(machines.dir.path().join("packmaster.toml"), example).expect("write the example");
        machines
    }

    /// The text with this test's ports, addresses and paths.
    fn adapted(&self, text: &str) -> String {
        let mut text = text.replace("10.0.0.0/24", "127.0.0.0/8").replace("10.0.0.", "127.0.0.");
        for offset in [0, 1, 2, 1000, 1001, 1002, 2000] {
            text = text.replace(&(2972 + offset).to_string(), &(self.base + offset).to_string());
        }
        for path in ["/etc/packmaster", "/var/lib/", "/var/backups/"] {
            text = text.replace(path, &format!("{ROOT}{path}"));
        }
        let dir = self.dir.path().display();
        text.replace(" /backup ", " backup ")
            .replace("/tmp/proxy.sock", &format!("{dir}/proxy.sock"))
            .replace("/usr/share/doc/packmaster/examples", &dir.to_string())
    }

    /// A shell that types `lines` on `host`.
    fn shell(&self, host: &str, lines: &str) -> Command {
        let programs = [packmaster(), stock::python()];
        let [first, second] = programs.each_ref().map(|path| path.parent().expect("a directory"));
        let inherited = std::env::var("PATH").expect("a PATH");
        let script = self.adapted(&format!("{}\n{lines}", self.exports));
        let mut shell = Command::new("bash");
        shell
            .args(["-e", "-c", &format!("{FUNCTIONS}{script}")])
            .current_dir(self.dir.path().join(host))
            .env("PATH", format!("{}:{}:{inherited}", first.display(), second.display()))
            .env("HOSTS", self.dir.path())
            .env("SILENCE_MS", STEADY_SILENCE.as_millis().to_string())
            .env("TMPDIR", self.dir.path())
            .stdin(Stdio::piped());
        shell
    }

    /// The standard output if all lines succeed, and otherwise everything that they have printed.
    fn attempt(&mut self, lines: &str) -> Result<String, String> {
        let mut shell = self.shell("reader", lines);
        let mut child = Running::start(shell.stdout(Stdio::piped()).stderr(Stdio::piped()));
        let input = child.stdin.take();
        self.inputs.extend(input.filter(|_| lines.contains("systemctl")));
        let done = child.output_in_time().expect("wait for the shell");
        let [out, err] =
            [done.stdout, done.stderr].map(|text| String::from_utf8(text).expect("UTF-8"));
        if done.status.success() { Ok(out) } else { Err(format!("{}\n{out}{err}", done.status)) }
    }

    fn type_in(&mut self, lines: &str) -> String {
        self.attempt(lines).unwrap_or_else(|printed| panic!("{lines}\n{printed}"))
    }

    /// The last of the lines is the server.
    fn start(&mut self, host: &str, lines: &str) -> Server {
        let (before, last) = lines.rsplit_once('\n').unwrap_or(("", lines));
        self.servers += 1;
        let log = self.dir.path().join(format!("server-{}.log", self.servers));
        let file = File::create(&log).expect("create a log");
        let mut shell = self.shell(host, &format!("{before}\nexec {last}"));
        shell.stdout(file.try_clone().expect("share the log")).stderr(file);
        Server { child: Running::start(&mut shell), log }
    }

    /// Lets a stock client add `key` to the root, as soon as the server accepts it. Returns all keys.
    fn commit(&mut self, address: &str, key: &str) -> String {
        let connect = format!(
            "from durus.client_storage import ClientStorage\n\
             from durus.connection import Connection\n\
             connection = Connection(ClientStorage(address={address}))"
        );
        wait::until_ok(address, || self.attempt(&python(&connect)));
        let commit = format!(
            "{connect}\nroot = connection.get_root()\nroot['{key}'] = 1\nconnection.commit()\n\
             print(*sorted(root.keys()), end='')"
        );
        self.type_in(&python(&commit))
    }

    fn wait_for_status(&mut self, what: &str, holds: impl Fn(&Status) -> bool) -> Status {
        wait::until_ok(what, || {
            let json = self.attempt("packmaster ctl status --output json")?;
            let status = serde_json::from_str(&json).expect("a status");
            if holds(&status) { Ok(status) } else { Err(json) }
        })
    }

    fn wait_for_three_nodes(&mut self) -> Status {
        let is_whole = |status: &Status| status.is_healthy() && status.survives_failures == 1;
        self.wait_for_status("three healthy nodes", is_whole)
    }

    fn type_steps(&mut self, steps: std::ops::RangeInclusive<u8>) {
        for step in steps {
            self.type_in(&block(BY_HAND, &format!("**{step}. ")));
        }
    }

    /// Step 6 of the installation.
    fn look_at_the_cluster(&mut self) {
        let lines = block(BY_HAND, "**6. ");
        let exports = lines.lines().filter(|line| line.starts_with("export "));
        self.exports = Vec::from_iter(exports).join("\n");
        self.wait_for_three_nodes();
        wait::until_ok("the output to begin with Healthy", || {
            let shown = self.type_in(&lines);
            if shown.starts_with("Healthy") { Ok(()) } else { Err(shown) }
        });
    }
}

const DB1: &str = "('10.0.0.1', 2972)";
const DB3: &str = "('10.0.0.3', 2972)";

fn python(code: &str) -> String {
    format!("python - <<'END'\n{code}\nEND")
}

#[test]
fn the_first_five_minutes() {
    let mut machines = Machines::new();
    let start = block(README, "## The first five minutes");
    let (exports, start) = start.split_once('\n').expect("two lines");
    machines.exports = exports.into();
    let playground = machines.start("reader", &format!("{start} --port-base 2972"));
    playground.wait_for_line("Ctrl-C");
    machines.type_in(&python(&block(README, "**Commit something**")));

    let proxy = machines.start("reader", &block(README, "**Start a proxy**"));
    assert_eq!(machines.commit("'/tmp/proxy.sock'", "proxy"), "greeting proxy");

    let master = machines.wait_for_three_nodes().master.expect("a master");
    let line = playground.wait_for_line(&format!("  {master}  durus"));
    let pid = line.split_whitespace().skip_while(|word| *word != "pid").nth(1).expect("a pid");
    let kill = block(README, "**Kill the master.**");
    let (kill, look) = kill.split_once("PID").expect("a place for the process id");
    machines.type_in(&format!("{kill}{pid}"));
    assert_eq!(machines.commit("'/tmp/proxy.sock'", "later"), "greeting later proxy");
    let shown = machines.type_in(look);
    assert!(!shown.contains("packmaster node --config"), "the playground starts it: {shown}");
    playground.wait_for_line(&format!("{master} restarted"));
    assert_ne!(machines.wait_for_three_nodes().master, Some(master));

    for line in block(README, "More to try").lines() {
        machines.wait_for_three_nodes();
        machines.type_in(line);
    }
    // Every way to install runs this test, and checks the profile that the version names.
    let version = machines.type_in("packmaster --version");
    let profile = version.split(['(', ')']).nth(1).expect("a profile in parentheses");
    let metrics = machines.type_in(&python(
        "from urllib.request import ProxyHandler, build_opener\n\
         print(build_opener(ProxyHandler({})).open('http://127.0.0.1:4972/metrics').read().decode())",
    ));
    let build = metrics.lines().find(|line| line.starts_with("packmaster_build_info{"));
    assert!(
        build.is_some_and(|line| line.contains(&format!("profile=\"{profile}\""))),
        "{build:?}"
    );
    proxy.stop();
    playground.stop();
}

#[test]
fn a_new_cluster_is_backed_up_and_restored() {
    let mut machines = Machines::new();
    machines.type_steps(2..=5);
    machines.look_at_the_cluster();
    machines.commit(DB1, "kept");
    let backups = block(BACKUP, "## Backups");
    machines.type_in(backups.lines().next().expect("a command"));
    machines.type_in("cp backup/*.durus backup.durus");
    assert_eq!(machines.commit(DB3, "lost"), "kept lost");

    let restores = block(BACKUP, "## Restore a cluster");
    let restore = restores.lines().find(|line| line.ends_with("backup.durus")).expect("a command");
    machines.type_in(&format!("{restore} --yes"));
    assert_eq!(machines.commit(DB3, "later"), "kept later");

    for step in 1..=3 {
        machines.type_in(&block(TROUBLE, &format!("**{step}. ")));
    }
    machines.wait_for_three_nodes();
    machines.type_in(&block(TROUBLE, "**4. "));
    assert_eq!(machines.commit(DB3, "restored"), "kept restored");
    machines.type_in("for i in 1 2 3; do ssh root@db$i systemctl stop packmaster; done");
}
