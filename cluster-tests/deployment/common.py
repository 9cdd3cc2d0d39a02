"""What the tests in this directory share: commands, waiting, and stock Durus clients whose commits are checked.

    with Scene('haproxy') as scene:
        node = scene.spawn('n1', BINARY, 'node', '--config', scene.home / 'n1.toml')
        writers = scene.writers(['127.0.0.1:2972', '127.0.0.1:2973'])
        node.kill()
        writers.wait_for_progress()
        print(writers.check('127.0.0.1:2973'))
"""
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / 'deploy'
WORKLOADS = ROOT / 'cluster-tests' / 'python'
BINARY = os.environ['PACKMASTER_BIN']
# Kept between runs, for what is expensive to make.
CACHE = Path(os.environ['DEPLOYMENT_DIR'])
# Only a failing test waits that long.
PATIENCE_S = 120
BEGAN = time.monotonic()


class Failed(Exception):
    """A command has ended with an error."""


def step(text):
    print(f'{time.monotonic() - BEGAN:6.1f} s  {text}')


def skip(reason):
    """Ends the test. `run` counts that as a failure, unless the file `skips` lists the test."""
    print(f'cannot run here: {reason}')
    sys.exit(77)


def need(*programs):
    """Skips the test unless it runs as root and these programs are installed."""
    if os.geteuid() != 0:
        skip('it needs root')
    if missing := [program for program in programs if not shutil.which(program)]:
        skip(f'install {", ".join(missing)}')


def attempt(*words, timeout=PATIENCE_S, **options):
    """Runs a command, and returns its CompletedProcess whatever the exit status."""
    options.setdefault('input', '')
    return subprocess.run([str(word) for word in words], capture_output=True, text=True, timeout=timeout, **options)


def run(*words, **options):
    """Runs a command that must succeed, and returns its standard output."""
    done = attempt(*words, **options)
    if done.returncode != 0:
        raise Failed(f'{" ".join(done.args)}: exit status {done.returncode}\n{done.stdout}{done.stderr}')
    return done.stdout


def shell(lines, **options):
    return run('bash', '-euo', 'pipefail', '-c', lines, **options)


def wait_for(what, condition, patience_s=PATIENCE_S):
    """Returns the first true result. A failed command, or a server that does not answer yet, counts as false."""
    deadline = time.monotonic() + patience_s
    while True:
        try:
            if last := condition():
                return last
        except (OSError, Failed) as error:
            last = error
        assert time.monotonic() < deadline, f'waited in vain for {what}; last result: {last}'
        time.sleep(0.2)


def http(url, data=None, timeout=10):
    """Returns status and text. With `data`, the request is a POST."""
    try:
        answer = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, data, timeout)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read().decode()


class Scene(contextlib.ExitStack):
    """A temporary directory `home`, which is kept after a failure. Ends everything that it has started."""

    def __init__(self, name):
        super().__init__()
        self.home = Path(tempfile.mkdtemp(prefix=f'{name}-'))
        self.push(lambda failed, *_: print(f'kept {self.home}') if failed else shutil.rmtree(self.home))

    def spawn(self, name, *words, **options):
        """Starts a process whose output goes to NAME.log."""
        log = self.enter_context(open(self.home / f'{name}.log', 'a'))
        options = {'stdin': subprocess.DEVNULL, 'stdout': log, 'stderr': log, **options}
        process = subprocess.Popen([str(word) for word in words], **options)
        self.callback(end, process)
        return process

    def writers(self, addresses, **options):
        return Writers(self, addresses, **options)


def end(process):
    process.terminate()
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


class Writers:
    """Stock clients (python/writer.py) that commit until `stop` or `check`, and keep journals of the answers.

    An address is HOST:PORT or the path of a Unix socket. The first one must serve clients now. A client that loses its
    connection goes on at the next address. `name` must be new in the database. `within` is put before each command,
    such as ['ip', 'netns', 'exec', 'app'].
    """

    def __init__(self, scene, addresses, name='w', clients=3, pace_s=0.05, within=()):
        self.names = [f'{name}{i}' for i in range(clients)]
        self.journal = scene.home / f'journal-{name}'
        self.log = scene.home / f'writers-{name}.log'
        self.python = [*within, sys.executable, '-B']
        self.counts = None
        self.process = scene.spawn(
            self.log.stem, *self.python, WORKLOADS / 'writer.py', '--ports', ','.join(map(str, addresses)),
            '--clients', clients, '--prefix', name, '--journal', self.journal, '--pace', pace_s,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.wait_for_progress()

    def acknowledged(self):
        """The number of acknowledged commits of each client."""
        files = [self.journal / f'{name}.journal' for name in self.names]
        return [file.read_text().count('A') if file.exists() else 0 for file in files]

    def wait_for_progress(self, commits=5):
        """Returns when every client has had that many more commits acknowledged."""
        before = self.acknowledged()

        def progressed():
            assert self.process.poll() is None, f'the writers have ended:\n{self.log.read_text()}'
            return all(now >= then + commits for now, then in zip(self.acknowledged(), before))

        wait_for('commits of every client', progressed)

    def stop(self):
        """Returns the counts acknowledged, unknown, conflicts, refused, reconnects and longest_gap_s."""
        if self.counts is None:
            self.counts = json.loads(self.process.communicate(timeout=PATIENCE_S)[0])
        assert not self.counts['errors'], self.counts
        return self.counts

    def check(self, *addresses):
        """Stops the clients. Each address must have every acknowledged commit once, in order. Returns as `stop` does."""
        assert addresses, 'name an address to read from'
        counts = self.stop()
        for address in addresses:
            found = json.loads(run(*self.python, WORKLOADS / 'verify.py', '--journal', self.journal, '--port', address))
            assert not found['problems'] and found['acknowledged'] == counts['acknowledged'], (address, found, counts)
        return counts
