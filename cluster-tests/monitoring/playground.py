"""A playground with stock Durus clients, for the tests in this directory."""
import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict
from durus.utils import ShortRead

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ['PACKMASTER_BIN']
TOOLS = Path(os.environ['MONITORING_DIR'])
NAMES = ['n1', 'n2', 'n3']


def wait_for(what, condition):
    """Returns the first true result. A server that does not answer yet counts as false."""
    deadline = time.monotonic() + 90
    while True:
        with contextlib.suppress(OSError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f'waited in vain for {what}'
        time.sleep(0.2)


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as answer:
        return answer.read().decode()


class Playground(contextlib.ExitStack):
    """Ends everything that it has started. Keeps its directory after a failure."""

    def __init__(self, port_base):
        super().__init__()
        self.port_base = int(os.environ.get('PORT_BASE', port_base))
        self.home = Path(tempfile.mkdtemp(prefix='playground-'))
        self.push(lambda failed, *_: print(f'kept {self.home}') if failed else shutil.rmtree(self.home))
        self.env = dict(os.environ, USER='ann')
        self.writing = threading.Event()
        self.writing.set()

    def spawn(self, *words, **options):
        log = self.enter_context(open(self.home / 'output.log', 'a'))
        process = self.enter_context(subprocess.Popen(words, env=self.env, stderr=log, **options))
        self.callback(process.terminate)
        return process

    def start(self, *options):
        process = self.spawn(BINARY, 'playground', '--data', self.home, '--port-base', str(self.port_base),
                             '--restart-after', 'never', '--output', 'json', *options, stdout=subprocess.PIPE)
        self.nodes = {node['name']: node for node in json.loads(process.stdout.readline())['nodes']}
        self.env['PACKMASTER_NODES'] = ','.join(node['peer'] for node in self.nodes.values())
        self.wait_healthy()
        connection = self.connect('n1')
        connection.get_root().update({name: PersistentDict() for name in NAMES + ['shared']})
        connection.get_root()['ballast'] = PersistentDict(data=os.urandom(3 << 20))
        connection.commit()

    def type(self, line):
        done = subprocess.run([BINARY, *line.split()], env=self.env, capture_output=True, text=True)
        assert done.returncode == 0, done
        return done.stdout

    def url(self, name, path='/'):
        return f'http://{self.nodes[name]["http"]}{path}'

    def status(self, name='n1'):
        return json.loads(get(self.url(name, '/status')))

    def wait_healthy(self):
        wait_for('a healthy cluster', lambda: all(self.status(name)['verdict'] == 'healthy' for name in NAMES))

    def promote(self, name):
        self.wait_healthy()
        if self.status()['master'] != name:
            self.type(f'ctl promote {name}')

    def kill(self, name):
        process = os.pidfd_open(self.nodes[name]['pid'])
        signal.pidfd_send_signal(process, signal.SIGKILL)
        select.select([process], [], [])
        os.close(process)

    def launch(self, name, *options):
        self.nodes[name]['pid'] = self.spawn(BINARY, 'node', '--config', self.home / f'{name}.toml', *options).pid

    def quarantine_n3(self):
        """Resets the disk of n3 to before a commit that it has acknowledged. It stays quarantined until n2 is launched."""
        self.promote('n1')
        connection = self.connect('n1')
        connection.get_root()['shared']['forgotten'] = True
        self.wait_healthy()
        self.kill('n3')
        shutil.copytree(self.home / 'n3', self.home / 'snapshot', symlinks=True, ignore=lambda *_: ['ctl.sock'])
        self.launch('n3')
        self.wait_healthy()
        self.kill('n2')
        connection.commit()
        self.kill('n3')
        subprocess.run(['find', self.home / 'n3', '-mindepth', '1', '-delete'], check=True)
        shutil.copytree(self.home / 'snapshot', self.home / 'n3', symlinks=True, dirs_exist_ok=True)
        self.launch('n3')

    def connect(self, name):
        host, port = self.nodes[name]['durus'].split(':')
        return Connection(ClientStorage(host=host, port=int(port)))

    def write_through(self, name, pause=0.1):
        """Starts a client that commits until the playground ends, and connects again if it must."""
        ended = threading.Event()
        self.callback(ended.set)

        def write():
            while not ended.wait(0.2):
                # A refused connection is an AssertionError.
                with contextlib.suppress(OSError, ShortRead, AssertionError, ConflictError):
                    connection = self.connect(name)
                    while not ended.wait(pause):
                        self.writing.wait()
                        connection.abort()
                        connection.get_root()[name]['data'] = os.urandom(200)
                        connection.commit()

        threading.Thread(target=write, daemon=True).start()
