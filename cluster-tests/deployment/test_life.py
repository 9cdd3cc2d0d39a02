"""The life of a cluster that `serve` and `join` have made, on hosts with real systemd (hosts.py).

It is lived twice with the wheel's program: with units of the system, and with units of the user ann. Commands that the
program prints are run as they are. Needs debootstrap, systemd-container, iproute2 and faketime.
"""
import glob
import json
import os
import re
import sys
import textwrap

from access import problems
from common import BINARY, DEPLOY, ROOT, Scene, attempt, need, run, step, wait_for
from hosts import Lan
from previous import previous_release

VENV = '/home/ann/my 100% venv'
SUDO = 'sudo "$(command -v packmaster)"'
MOVED = '10.0.0.33'
A_YEAR_LATER = ['LD_PRELOAD=/usr/lib/libfaketimeMT.so.1', 'FAKETIME=+400d', 'FAKETIME_DONT_FAKE_MONOTONIC=1']


def root(host, lines):
    return run(*host.within(), 'bash', '-eo', 'pipefail', '-c', lines)


def after(words, text):
    """The rest of the line that has these words."""
    return re.search(re.escape(words) + r'\s*(.*)', text)[1]


class Life:
    def __init__(self, scene, is_system):
        self.scene, self.is_system, self.lan = scene, is_system, Lan(scene.home / 'hosts')
        scene.callback(self.lan.down)
        scene.push(lambda failed, *_: failed and self.save_journals())
        self.lan.up()
        self.db1, self.db2, self.db3, self.app = self.hosts = list(self.lan.hosts.values())
        self.clock = []
        for host in self.hosts:
            self.add_user(host)

    def save_journals(self):
        for host in filter(lambda host: host.init(), self.hosts):
            (self.scene.home / f'{host.name}.journal').write_text(root(host, 'journalctl'))

    def add_user(self, host):
        root(host, "useradd -m ann && chown ann /srv && echo 'ann ALL=NOPASSWD:SETENV: ALL' >/etc/sudoers.d/ann")
        # As a login would.
        root(host, 'systemctl start user@1000')

    def attempt(self, host, lines):
        """Runs the lines as ann, in her home directory."""
        lines = lines if self.is_system else lines.replace(SUDO, 'packmaster')
        variables = [f'PATH={VENV}:/usr/bin:/usr/sbin', 'XDG_RUNTIME_DIR=/run/user/1000', *self.clock]
        if self.clock:
            lines = lines.replace(SUDO, f'sudo {" ".join(self.clock)} "$(command -v packmaster)"')
        return attempt(*host.within(), 'runuser', '-u', 'ann', '--', 'env', *variables, 'bash', '-ec', f'cd; {lines}')

    def sh(self, host, lines):
        done = self.attempt(host, lines)
        assert done.returncode == 0, f'{lines}\n{done.stdout}{done.stderr}'
        if 'enable-linger' in done.stderr:
            self.sh(host, after('To change that:', done.stderr))
        return done.stdout + done.stderr

    def fails(self, host, lines):
        done = self.attempt(host, lines)
        assert done.returncode != 0, f'{lines}\n{done.stdout}'
        return done.stdout + done.stderr

    def as_installer(self, host, command):
        """Runs a printed command as the one who has installed the service."""
        if self.is_system:
            command = re.sub('^systemctl', 'sudo systemctl', re.sub('^packmaster', lambda _: SUDO, command))
        return self.sh(host, command)

    def pip_install(self, host, program=BINARY):
        """In place of pip, which the hosts lack. Like pip, it replaces the file."""
        root(host, f"install -d -o ann '{VENV}' && rm -f '{VENV}/packmaster'")
        run('cp', program, host.path(f'{VENV}/packmaster'))

    def status(self, host):
        return json.loads(self.attempt(host, 'packmaster status --json').stdout or '{}')

    def wait_healthy(self, host, members=3):
        def is_healthy():
            status = self.status(host)
            return status.get('verdict') == 'healthy' and [node['in_step'] for node in status['nodes']] == [True] * members

        wait_for('a healthy cluster', is_healthy)

    def advice(self, host, words):
        return wait_for(words, lambda: next((line for line in self.status(host).get('next', []) if words in line), None))

    def invite(self, host, command='packmaster invite'):
        return re.search(r'packmaster join pm1_\w+', self.sh(host, command))[0]

    def unit(self, host):
        return os.path.basename(root(host, "find /etc/systemd/system /home -type f -name 'packmaster-*.service'").strip())

    def pid(self, host):
        return root(host, 'pgrep -x packmaster')

    def writers(self, name):
        within = ['nsenter', '--net', f'--target={self.app.init()}']
        return self.scene.writers(['127.0.0.1:2972'], name=name, pace_s=0.1, clients=2, within=within)


def install(life):
    text = (DEPLOY / 'guides/install.md').read_text()
    block = textwrap.dedent(re.search(r'\n\n((?:    .*\n)+)', text[text.index('## As a service'):])[1])
    assert len(block.splitlines()) == 13
    stock = life.scene.home / 'shop.durus'
    run(sys.executable, '-c', f'from durus.connection import Connection as C; c = C({str(stock)!r}); c.root[1] = 1; c.commit()')
    run('install', '-o', '1000', '-g', '1000', stock, life.db1.path('/srv'))
    token = ''
    for command, name in (line.rsplit('#', 1) for line in block.splitlines()):
        host = life.lan.hosts[name.strip()]
        if ' apt ' in command:
            life.pip_install(host)
            continue
        # The wheel's services run as ann, who needs sudo only to install them.
        command = command.replace('sudo packmaster', SUDO if '--service' in command else 'packmaster')
        said = life.sh(host, command.replace('TOKEN', token))
        token = said.split('packmaster join ')[-1].split()[0] if 'invite' in command else token
        if '--service' in command:
            pid = life.pid(host)
            assert 'Ready: ' in said and 'Ready: ' in life.sh(host, command.replace('TOKEN', token))
            assert life.pid(host) == pid, 'the same command has restarted it'
            assert root(host, 'ps -o user= -C packmaster').split() == ['ann']
    assert life.db1.path('/srv/shop.durus').is_symlink()
    assert life.status(life.db3)['survives_failures'] == 1, 'the commands have returned too early'
    wait_for('the archive', lambda: life.status(life.db1)['backups']['archive']['verified'])
    assert life.status(life.db1)['next'] == []
    assert 'add --service' in life.fails(life.db2, 'packmaster join')
    assert life.sh(life.app, 'cd /; packmaster status').startswith('Ready: ')


def sandbox(life):
    db2, unit = life.db2, life.unit(life.db2)
    file = f'/etc/packmaster/{unit[:-8]}.env' if life.is_system else f'/home/ann/.config/packmaster/{unit[:-8]}.env'
    assert root(db2, f'stat -c %a {file}') == '600\n'
    root(db2, f"printf '# caf\\351\\nAWS_SECRET_ACCESS_KEY=mine\\n' >>{file}")
    written = root(db2, f'sha1sum {file}')
    life.sh(db2, 'export AWS_SECRET_ACCESS_KEY=shell; ' + (SUDO.replace('sudo', 'sudo -E') if life.is_system else SUDO) + ' service')
    assert root(db2, f'sha1sum {file}') == written
    assert 'AWS_SECRET_ACCESS_KEY=mine' in root(db2, f'cat /proc/{life.pid(db2).strip()}/environ').split('\0')
    if not life.is_system:
        return
    assert root(db2, f'systemd-analyze verify --man=no {unit} 2>&1') == ''
    packaged = (DEPLOY / 'systemd/packmaster.service').read_text().split('# A node needs its own')[1].split('[Install]')[0]
    settings = {line for line in packaged.splitlines()[1:] if line and line[0] != '#'}
    opened = {'AmbientCapabilities=', 'ProtectHome=yes', 'RemoveIPC=yes'}
    # A unit may list these on several lines.
    families = next(line for line in settings if line.startswith('RestrictAddressFamilies='))
    assert set(re.findall(r'AF_\w+', root(db2, f'systemctl show -p RestrictAddressFamilies {unit}'))) == set(re.findall(r'AF_\w+', families))
    assert settings - {families} - set(root(db2, f'systemctl cat {unit}').splitlines()) == opened
    life.sh(db2, 'packmaster ctl config set archive.url /srv/shared/other')
    error = wait_for('the advice', lambda: life.status(db2)['backups']['archive']['error'])
    for host in life.db1, db2, life.db3:
        life.as_installer(host, re.search('`sudo (.*?)`', error)[1])
    wait_for('the archive', lambda: life.status(db2)['backups']['archive']['verified'])


def reboot(life):
    for host in life.hosts:
        host.power_off()
    for host in life.hosts:
        host.boot()
    life.wait_healthy(life.db1)
    life.sh(life.db3, f'{SUDO} serve --stop --data shop-n3.packmaster')
    life.sh(life.db3, after('To start it:', life.fails(life.db3, 'cd /; packmaster status')))
    life.wait_healthy(life.db1)
    root(life.db3, f'kill -STOP {life.pid(life.db3)}')
    life.as_installer(life.db3, life.advice(life.db1, 'it hangs'))
    life.wait_healthy(life.db1)


def move(life):
    life.db3.power_off()
    life.db3.address = MOVED
    life.db3.boot()
    said = wait_for('the advice', lambda: re.search(r'packmaster join --data .*', life.attempt(life.db3, 'packmaster status').stderr))
    life.as_installer(life.db3, said[0].replace('NEW', MOVED))
    assert life.status(life.db3)['nodes'][2]['addresses']['peer'] == f'{MOVED}:3972'
    life.wait_healthy(life.db1)


def first_host_is_lost(life):
    life.db1.lose()
    wait_for('another master', lambda: life.status(life.db2)['master'] in ('n2', 'n3'))
    said = life.sh(life.db2, 'packmaster ctl member remove n1 --wait')
    destroyed = 'packmaster ctl authority --destroyed n1'
    assert destroyed in said, said
    wait_for('the warning', lambda: 'ca_key_left' in problems(life.status(life.db2)))
    life.sh(life.db2, destroyed)
    wait_for('the end of the warning', lambda: 'ca_key_left' not in problems(life.status(life.db2)))
    life.wait_healthy(life.db2, 2)


def a_year_passes(life):
    life.add_user(life.db1)
    library = glob.glob('/usr/lib/*/faketime/libfaketimeMT.so.1')[0]
    for host in life.hosts:
        run('cp', library, host.path('/usr/lib'))
        for manager in 'system', 'user':
            directory = host.path(f'/etc/systemd/{manager}/packmaster-.service.d')
            directory.mkdir()
            (directory / 'clock.conf').write_text(f'[Service]\nEnvironment={" ".join(A_YEAR_LATER)}\n')
    for host in life.hosts[1:]:
        root(host, 'sync')
        host.power_off()
    for host in life.hosts[1:]:
        host.boot()
    life.clock = A_YEAR_LATER
    life.wait_healthy(life.db3, 2)
    wait_for('the proxy', lambda: life.status(life.db3)['proxies']['connected'])


def new_host(life):
    life.pip_install(life.db1)
    join = life.invite(life.db3)
    assert '--advertise' in life.fails(life.db1, f'{join.replace("packmaster", SUDO)} --service --advertise {life.app.address}')
    life.as_installer(life.db1, f'{join} --service --advertise {life.db1.address}')
    life.sh(life.db1, life.advice(life.db1, 'alone has the key'))
    life.wait_healthy(life.db1)


def upgrade(life):
    for host in life.hosts:
        life.pip_install(host)
        life.as_installer(host, 'packmaster service' if host != life.app else 'packmaster proxy reload')
        assert root(host, f'readlink /proc/{life.pid(host).strip()}/exe') == f'{VENV}/packmaster\n'
        life.wait_healthy(life.db2)


def leave(life, writers):
    counts = writers.stop()
    assert counts['reconnects'] == 0, counts
    said = life.sh(life.db2, 'packmaster leave /srv/stock.durus --yes')
    found = json.loads(run(*writers.python, ROOT / 'cluster-tests/python/verify.py', '--journal', writers.journal,
                           '--file', life.db2.path('/srv/stock.durus')))
    assert not found['problems'] and found['acknowledged'] == counts['acknowledged'], found
    life.db3.power_off()
    life.db3.boot()
    wait_for('the reason', lambda: 'was removed' in life.fails(life.db3, 'packmaster status'))
    places = {'this host': life.db2, life.db1.address: life.db1, MOVED: life.db3, 'proxy1': life.app}
    for command, place in re.findall(r'^  (.*--remove.*?)  # on (?:the host of )?(this host|[\w.]+)', said, re.MULTILINE):
        # The line for other hosts with a proxy may also be about the proxy's process before the power cut.
        if place != 'other' or 'proxy1' in places:
            life.as_installer(places.pop('proxy1' if place == 'other' else place), command)
    assert not places, said
    for host in life.hosts:
        assert root(host, "! pgrep packmaster && find /etc /home -name 'packmaster-*.service'") == ''
    assert '=mine' in root(life.db2, "find /etc /home -name 'packmaster-*.env' -exec grep -a AWS_SECRET {} +")


def mistakes(life):
    """On a host without services."""
    host, serve = life.db3, f'{SUDO} serve --file /srv/other.durus --service'
    run('install', '-o', '1000', '-g', '1000', life.scene.home / 'shop.durus', host.path('/srv/other.durus'))
    life.sh(host, 'rm -r shop-n3.packmaster')
    assert 'has other files' in life.fails(host, f'{serve} --data /etc/ssh')
    assert 'No service was installed' in life.fails(host, f'{serve} --host 0.0.0.0 --port 22')
    serve += ' --address /run/durus/socket --owner www-data --umask 007'
    life.sh(host, serve)
    root(host, 'systemctl start user@1000')
    config = root(host, 'cat /srv/other.packmaster/packmaster.toml')
    assert 'run this command as root' in life.fails(host, 'packmaster serve --file /srv/other.durus --service')
    assert root(host, 'cat /srv/other.packmaster/packmaster.toml') == config
    life.sh(host, 'mkdir /srv/copy && cp -a /srv/other.* /srv/copy 2>/dev/null || true')
    assert 'was moved or copied' in life.fails(host, serve.replace('/srv/', '/srv/copy/'))
    assert 'was moved or copied' in life.fails(host, 'cd /srv/copy; packmaster leave')
    life.sh(host, 'packmaster ctl config set archive.url /tmp/archive')
    wait_for('the refusal', lambda: 'private /tmp' in (life.status(host)['backups']['archive']['error'] or ''))
    host.power_off()
    host.boot()
    wait_for('the socket', lambda: root(host, 'stat -c %U /run/durus/socket') == 'www-data\n')
    life.sh(host, 'packmaster serve --stop --file /srv/other.durus; mkdir /srv/unmounted; mv /srv/other.* /srv/unmounted')
    assert 'Mount its disk' in life.fails(host, 'cd /; packmaster status')
    life.sh(host, after('gone for good:', life.fails(host, serve)).replace('packmaster', SUDO, 1))


def unit_of_previous_release(life):
    host = life.app
    # Beside the directory of the former proxy, `status` would mean that proxy's cluster.
    life.sh(host, 'rm -r shop-proxy1.proxy')
    life.pip_install(host, previous_release())
    life.sh(host, 'packmaster serve --file /srv/old.durus >log 2>&1 & until grep -q "serving as master" log; do sleep 0.1; done')
    life.sh(host, f'packmaster serve --stop; {SUDO} service /srv/old.packmaster')
    for program, command in (None, 'true'), (BINARY, 'systemctl restart packmaster-old-n1'), (None, 'packmaster service /srv/old.packmaster'):
        if program:
            life.pip_install(host, program)
        life.as_installer(host, command)
        life.wait_healthy(host, 1)
    assert 'ProtectSystem=strict' in root(host, 'systemctl cat packmaster-old-n1')


def live(is_system):
    with Scene('life') as scene:
        step('units of the system' if is_system else 'units of a user')
        life = Life(scene, is_system)
        for part in install, sandbox, reboot:
            step(part.__name__)
            part(life)
        early = life.writers('early')
        for part in move, first_host_is_lost:
            step(part.__name__)
            part(life)
            early.wait_for_progress()
        assert early.stop()['reconnects'] == 0
        step('a_year_passes')
        a_year_passes(life)
        late = life.writers('late')
        early.python = late.python
        early.check('127.0.0.1:2972')
        for part in new_host, upgrade:
            step(part.__name__)
            part(life)
            late.wait_for_progress()
        step('leave')
        leave(life, late)
        if is_system:
            life.clock = []
            for host in life.app, life.db3:
                root(host, 'rm -r /etc/systemd/system/packmaster-.service.d')
            for part in mistakes, unit_of_previous_release:
                step(part.__name__)
                part(life)


need('debootstrap', 'systemd-nspawn', 'ip', 'faketime')
live(is_system=True)
live(is_system=False)
