"""The Debian package and the systemd units, on four blank hosts with real systemd (hosts.py).

The commands of deploy/guides/by-hand.md and debian.md are read from those files.
Stock clients commit throughout, and are checked at the end.
Needs debootstrap, systemd-container, iproute2 and dpkg-dev. NO_NETWORK_S=600 sets how long the hosts boot without a network.
"""
import contextlib
import ctypes
import json
import os
import re
import signal
import sys
import textwrap
import time

import guide
from access import enters_peer_port, is_revoked, network_of, problems, reads
from common import BINARY, DEPLOY, Scene, attempt, need, run, step, wait_for
from hosts import Host, Lan, Process

NO_NETWORK_S = float(os.environ.get('NO_NETWORK_S', 8))
# In place of the units' limits, which are too long to wait for.
WATCHDOG_S = 5
CONFIG = '/etc/packmaster/packmaster.toml'
SOCKET_DROP_INS = '/etc/systemd/system/packmaster.socket.d'
CLIENTS = '10.0.0.254'
UNITS = ['packmaster', 'packmaster-proxy', 'packmaster-backup']


def advised(guide, after):
    """The first block of commands that follows these words in a guide."""
    text = (DEPLOY / 'guides' / guide).read_text()
    return textwrap.dedent(re.search(r'\n\n((?:\n?    .*\n)+)', text[text.index(after):])[1])


def sh(host, lines):
    return run(*host.within(), 'bash', '-eo', 'pipefail', '-c', lines)


def fails(host, lines):
    return attempt(*host.within(), 'bash', '-c', lines).returncode != 0


def show(host, name, unit='packmaster'):
    return sh(host, f'systemctl show --value --property={name} {unit}').strip()


def journal(host, unit='packmaster'):
    return sh(host, f'journalctl --boot --output=cat --unit={unit}')


def drop_in(host, unit, text):
    """Changes a unit until the next call; its processes notice that at their next start."""
    directory = host.path(f'/etc/systemd/system/{unit}.service.d')
    directory.mkdir(exist_ok=True)
    (directory / 'test.conf').write_text(text)
    sh(host, 'systemctl daemon-reload')


def outer_pid(host, unit):
    """The id on this machine of a unit's only process."""
    return int(next(host.cgroups[0].glob(f'**/{unit}.service/cgroup.procs')).read_text())


@contextlib.contextmanager
def held(thread):
    """Stops the first thread of a process, and no other. Afterwards the process is dead."""
    seize, interrupt = 0x4206, 0x4207
    libc = ctypes.CDLL(None, use_errno=True)
    for request in seize, interrupt:
        assert libc.ptrace(request, thread, None, None) == 0, os.strerror(ctypes.get_errno())
    assert os.WIFSTOPPED(os.waitpid(thread, 0)[1])
    try:
        yield
    finally:
        # Its host cannot end before the tracer has collected it.
        os.kill(thread, signal.SIGKILL)
        os.waitpid(thread, 0)


class Site:
    def __init__(self, scene):
        self.scene, self.lan = scene, Lan(scene.home / 'hosts')
        scene.callback(self.lan.down)
        scene.push(lambda failed, *_: failed and self.save_journals())
        self.lan.up()
        *self.nodes, self.app = self.lan.hosts.values()
        self.addresses = [f'{host.address}:2972' for host in self.nodes]

    def save_journals(self):
        for host in filter(lambda host: host.init(), self.lan.hosts.values()):
            (self.scene.home / f'{host.name}.journal').write_text(sh(host, 'journalctl'))

    def package(self, revision):
        # Compressing a test build would take longer than anything else here.
        variables = os.environ | {'DPKG_DEB_COMPRESSOR_TYPE': 'none'}
        words = [DEPLOY / 'debian/build', '--binary', BINARY, '--revision', revision, '--output', self.scene.home]
        return run(*words, env=variables).strip()

    def admin(self, lines):
        """Types in the shell that step 6 of the guide leaves."""
        exports = re.findall('export .*', advised('by-hand.md', '**6.'))
        return sh(self.app, '\n'.join([*exports, lines]))

    def status(self):
        return json.loads(self.admin('packmaster ctl status --output json'))

    def wait_healthy(self):
        wait_for('a healthy cluster', lambda: self.status()['verdict'] == 'healthy')

    def writers(self, addresses, name):
        return self.scene.writers(addresses, name=name, pace_s=0.1, within=self.lan.within())


def install(site):
    db1 = site.nodes[0]
    run('cp', site.package(1), site.app.path('/root'))
    sh(site.app, advised('by-hand.md', '**1.'))
    assert 'packmaster' not in sh(db1, 'systemctl list-unit-files --state=enabled; systemctl list-units --state=active,activating')
    assert fails(db1, 'systemctl start packmaster') and show(db1, 'ActiveState') == 'inactive', 'it has no configuration'
    assert sh(db1, 'dpkg --verify packmaster') == ''
    assert 'drain' in sh(db1, 'zcat /usr/share/man/man1/packmaster-ctl-drain.1.gz')
    sh(db1, '. /usr/share/bash-completion/completions/packmaster && complete -p packmaster')
    sh(site.app, advised('by-hand.md', '**2.'))
    # Names, so that they can be missing later.
    sh(site.app, '''sed -i 's/^peer = "10.0.0./peer = "db/' packmaster.toml''')
    for number in 3, 4, 5:
        sh(site.app, advised('by-hand.md', f'**{number}.'))
    site.wait_healthy()
    for host in site.nodes:
        wait_for(f'{host.name} to be ready', lambda: show(host, 'StatusText').startswith('running, serves clients'))
    site.admin(advised('by-hand.md', '**6.'))
    sh(db1, 'packmaster ctl pause && packmaster ctl resume')
    assert 'root@db1' in sh(db1, 'packmaster ctl history'), 'the unit hides the name of the host'


def check_strangers(site: Site, host: Host) -> None:
    """Another local user is a client, but no administrator. Another host is neither."""
    local, remote = network_of(host.init()), network_of(site.app.init())
    assert reads(local, '127.0.0.1:2972')
    assert not fails(host, 'packmaster ctl history') and fails(host, 'runuser -u nobody -- packmaster ctl history')
    assert not reads(remote, f'{host.address}:2972')
    assert not any(enters_peer_port(network, f'{host.address}:3972') for network in (local, remote))


def open_client_port(site: Site) -> None:
    """For the clients of this test, which are not on the host app."""
    for host in site.nodes:
        check_strangers(site, host)
    opened = guide.with_open_client_port(site.app.path('/root/packmaster.toml').read_text(), CLIENTS)
    site.app.path('/root/packmaster.toml').write_text(opened)
    for host in site.nodes:
        host.path(CONFIG).write_text(opened)
        sh(host, 'systemctl restart packmaster')
        site.wait_healthy()
    check_strangers(site, site.nodes[0])


def sandbox(site):
    db1 = site.nodes[0]
    assert sh(db1, 'systemd-analyze verify --man=no /usr/lib/systemd/system/packmaster* 2>&1') == ''
    # Nodes and proxies must see other processes, to name the programs of their clients.
    db1.path('/root/policy.json').write_text('{"ProtectProc": {"weight": 0}}')
    for unit in UNITS:
        report = sh(db1, f'systemd-analyze security --security-policy=/root/policy.json {unit}')
        exposure = float(re.search(r'Overall exposure level.*: (\S+)', report)[1])
        step(f'  {unit}: {exposure}')
        assert exposure < 1.5
    assert (show(db1, 'WatchdogUSec'), show(db1, 'TimeoutStartUSec')) == ('1min', 'infinity')
    site.admin('packmaster ctl pack --wait && packmaster ctl verify --wait')
    assert not any('setpriority' in journal(host) for host in site.nodes), 'the pack could not lower its priority'
    sh(site.app, advised('by-hand.md', '**7.'))
    sh(db1, 'packmaster shelf verify /var/backups/packmaster/backup-*.durus')


def unix_socket(site):
    db1, path = site.nodes[0], '/run/packmaster/durus.sock'
    sh(db1, f"""sed -i 's|^durus = "0.0.0.0:2972"|durus = ["{db1.address}:2972", "{path}"]|' {CONFIG}""")
    with open(db1.path(CONFIG), 'a') as config:
        config.write('[listen.unix]\ngroup = "www-data"\numask = "0007"\n')
    assert fails(db1, 'systemctl restart packmaster')
    wait_for('the reason', lambda: 'debian.md' in show(db1, 'StatusText'))
    drop_in(db1, 'packmaster', advised('debian.md', 'For `group = "www-data"`'))
    wait_for('the socket', lambda: sh(db1, f'stat --format=%G:%a {path}') == 'www-data:770\n')
    site.wait_healthy()


def reload_and_rotate(site):
    db1, log = site.nodes[0], '/var/log/packmaster/node.log'
    sh(db1, f'''printf '[log]\\nfile = "{log}"\\n' >>{CONFIG} && systemctl restart packmaster''')
    pid = show(db1, 'MainPID')
    for rotate in 'logrotate --force /etc/logrotate.d/packmaster', f'mv {log} {log}.2 && systemctl reload packmaster':
        wait_for('lines in the log', db1.path(log).read_text)
        first = db1.path(log).read_text().splitlines()[0]
        sh(db1, rotate)
        wait_for('a new log file', lambda: first not in db1.path(log).read_text())
    assert show(db1, 'MainPID') == pid
    site.wait_healthy()


def socket_activation(site):
    db2 = site.nodes[1]
    sh(db2, advised('debian.md', '## Socket activation'))
    wait_for('the socket in the journal', lambda: "systemd's socket 1" in journal(db2))
    site.wait_healthy()
    check_strangers(site, db2)
    assert not reads(site.lan.within(), f'{db2.address}:2972'), 'the socket replaces listen.durus'
    _, addresses, restart = guide.commands('debian.md', 'Open the socket to other hosts')
    db2.path(SOCKET_DROP_INS).mkdir()
    db2.path(f'{SOCKET_DROP_INS}/override.conf').write_text(addresses)
    sh(db2, f'systemctl daemon-reload\n{restart}')
    site.wait_healthy()
    check_strangers(site, db2)
    assert 'client_port_open' not in problems(site.status())
    # The new process waits until a client has connected.
    drop_in(db2, 'packmaster', "[Service]\nExecStartPre=sh -c 'until [ -e /run/go ]; do sleep 0.1; done'\n")
    sh(db2, 'systemctl restart --no-block packmaster')
    wait_for('the end of the old process', lambda: show(db2, 'SubState') == 'start-pre')
    client = site.scene.spawn('client', *site.lan.within(), sys.executable, '-c', textwrap.dedent(f"""
        from durus.client_storage import ClientStorage
        from durus.connection import Connection
        assert len(Connection(ClientStorage(address=('{db2.address}', 2972))).get_root()) > 0"""))
    wait_for('a waiting client', lambda: f'pid={client.pid},' in run(*site.lan.within(), 'ss', '-tnp', 'state', 'established'))
    sh(db2, 'touch /run/go')
    wait_for('the end of the client', lambda: client.poll() is not None)
    assert client.returncode == 0
    drop_in(db2, 'packmaster', '')
    site.wait_healthy()


def watchdog_restarts(host, unit):
    """The unit must run with WATCHDOG_S, and must not have been restarted since."""
    pid = outer_pid(host, unit)
    assert show(host, 'NRestarts', unit) == '0', 'the watchdog has ended a process that worked'
    # The core runs on the first thread.
    with held(pid):
        wait_for('the watchdog', lambda: 'Watchdog timeout' in journal(host, unit))
        wait_for('the end of the process', lambda: Process.stat(pid)[0] == 'Z')
    wait_for('a new process', lambda: (show(host, 'NRestarts', unit), show(host, 'ActiveState', unit)) == ('1', 'active'))
    drop_in(host, unit, '')
    sh(host, f'systemctl restart {unit}')


def watchdogs_and_proxy(site):
    db3, app = site.nodes[2], site.app
    for host, unit in (db3, 'packmaster'), (app, 'packmaster-proxy'):
        drop_in(host, unit, f'[Service]\nWatchdogSec={WATCHDOG_S}\n')
    sh(db3, 'systemctl restart packmaster')
    sh(app, 'packmaster cert proxy web1\n' + advised('applications.md', 'With the package'))
    writers = site.writers([app.path('/run/packmaster-proxy.sock')], 'proxy')
    wait_for('the name of its host', lambda: [it['name'].split(' (')[0] for it in site.status()['proxies']['connected']] == ['app'])
    sh(app, 'systemctl reload packmaster-proxy')
    wait_for('the reload in the journal', lambda: 'reloaded' in journal(app, 'packmaster-proxy'))
    writers.wait_for_progress()
    assert writers.check(site.addresses[0])['reconnects'] == 0
    time.sleep(1.5 * WATCHDOG_S)
    watchdog_restarts(db3, 'packmaster')
    watchdog_restarts(app, 'packmaster-proxy')
    site.wait_healthy()


def replace_host(site):
    site.nodes[2].lose()
    for number in 1, 4, 5:
        sh(site.app, advised('by-hand.md', f'**{number}.').replace('1 2 3', '3'))
    wait_for('the new disk', lambda: 'has a new disk' in site.admin('packmaster ctl status'))
    site.admin(advised('trouble.md', '## A lost disk'))
    site.wait_healthy()


def upgrade(site):
    package = site.package(2)
    for host in site.nodes:
        pid = show(host, 'MainPID')
        run('cp', package, host.path('/root/new.deb'))
        assert 'systemctl restart packmaster' in sh(host, 'apt-get install -y ./new.deb')
        assert show(host, 'MainPID') == pid, 'the upgrade has restarted the node'
        assert sh(host, f'readlink /proc/{pid}/exe').endswith('(deleted)\n')
    for host in site.nodes:
        sh(host, 'systemctl restart packmaster')
        assert sh(host, f'readlink /proc/{show(host, "MainPID")}/exe') == '/usr/bin/packmaster\n'
        site.wait_healthy()


def power_cut(site):
    """db1 lacks its disk, then its address; db2 its own name; db3 the names of the others."""
    db1, db2, db3 = site.nodes
    names = db1.path('/etc/hosts').read_text()
    db1.path('/etc/systemd/system/slow-disk.service').write_text(
        "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nExecStart=sh -c 'until [ -e /run/go ]; do sleep 0.1; done'\n")
    sh(db1, """systemctl stop packmaster && mv /var/lib/packmaster /srv/disk
        echo /srv/disk /var/lib/packmaster none bind,nofail,x-systemd.requires=slow-disk.service >>/etc/fstab""")
    sh(db3, f"""sed -i 's/^\\[listen]$/&\\npeer = "0.0.0.0:3972"\\nhttp = "0.0.0.0:4972"/' {CONFIG}""")
    for host in db2, db3:
        host.path('/etc/hosts').write_text('')
    for host in site.nodes:
        host.power_off()
    for host in site.nodes:
        host.power_on()

    wait_for('the rest of the boot', lambda: show(db1, 'ActiveState', 'ssh') == 'active')
    assert re.search(r'packmaster.service +start +waiting', sh(db1, 'systemctl list-jobs')) and journal(db1) == ''
    sh(db1, 'touch /run/go')
    for host, why in (db1, 'no network interface'), (db2, 'resolve'):
        wait_for(f'the reason on {host.name}', lambda: why in show(host, 'StatusText'))
    time.sleep(NO_NETWORK_S)
    assert (show(db3, 'ActiveState'), show(db3, 'NRestarts')) == ('active', '0')
    step(f'  attempts to start: {show(db1, "NRestarts")} and {show(db2, "NRestarts")}')
    for host in site.nodes:
        host.path('/etc/hosts').write_text(names)
        host.plug_in()
    site.wait_healthy()


def purge(site):
    db1, db2, _ = site.nodes
    sh(db2, 'apt-get remove -y packmaster')
    assert fails(db2, 'pgrep packmaster') and ':2972' not in sh(db2, 'ss -ltn')
    said = sh(db1, 'apt-get purge -y packmaster')
    for kept in '/var/lib/packmaster', '/var/backups/packmaster', '/etc/packmaster':
        assert f'{kept} is kept' in said, said
    assert fails(db1, 'pgrep packmaster')
    left = sh(db1, "find /etc /usr /var/log -name '*packmaster*' -not -path '/etc/packmaster/*'")
    assert sorted(left.split()) == ['/etc/packmaster', '/etc/systemd/system/packmaster.service.d'], 'only what the operator made'
    # What was kept is all that a node needs.
    for host in db1, db2:
        sh(host, 'dpkg -i new.deb && systemctl enable --now packmaster')
    site.wait_healthy()


def join_without_package(site):
    """A node that waits to be added has started. The watchdog leaves it alone until its core runs."""
    app = site.app
    sh(app, 'apt-get purge -y packmaster')
    run('cp', run(DEPLOY / 'packages/tarball', BINARY, site.scene.home).strip(), app.path('/root'))
    sh(app, advised('debian.md', '## The tarball'))
    config = advised('by-hand.md', '### Without a list').replace('"10.0.0.2"', f'"{app.address}"')
    app.path(CONFIG).write_text(config + '[tls]\n' + ''.join(f'{it} = "/etc/packmaster/tls/{it}.pem"\n' for it in ('ca', 'cert', 'key')))
    drop_in(app, 'packmaster', f'[Service]\nWatchdogSec={WATCHDOG_S}\n')
    sh(app, """packmaster cert node n4 && cp -r certs/node-n4 /etc/packmaster/tls && chown -R packmaster: /etc/packmaster/tls
        echo PACKMASTER_NODE=n4 >/etc/packmaster/node.env && systemctl enable --now packmaster""")
    wait_for('the advice', lambda: 'packmaster ctl member add n4' in show(app, 'StatusText'))
    assert 'y' in show(app, 'WatchdogUSec').replace('infinity', ''), 'systemd 239 needs a limit of years, and ignores 0'
    time.sleep(1.5 * WATCHDOG_S)
    site.admin('packmaster ctl member add n4 --role learner --wait')
    watchdog_restarts(app, 'packmaster')


def remove_member(site: Site) -> None:
    """In a cluster that is configured by hand, a removed member is out once the nodes have the revocation list."""
    def admits_n4(host: Host) -> bool:
        certificate = site.app.path('/etc/packmaster/tls')
        return not is_revoked(network_of(site.app.init()), f'{host.address}:3972', certificate)

    assert all(map(admits_n4, site.nodes))
    site.admin('packmaster ctl member remove n4 --wait')
    site.admin(advised('security.md', '### Revoke a certificate').splitlines()[1])
    wait_for('all nodes to refuse n4', lambda: not any(map(admits_n4, site.nodes)))
    site.wait_healthy()


def with_tokens(site):
    """With the package, `--service` uses its units, users and directories."""
    db1, db2, db3 = site.nodes
    # `serve` creates no empty database while a member of the old cluster connects.
    sh(site.app, 'systemctl disable --now packmaster')
    for host in site.nodes:
        sh(host, 'systemctl disable --now packmaster packmaster-backup.timer; rm -rf /var/lib/packmaster/* /var/backups/packmaster')
        sh(host, f'rm -rf /etc/packmaster {SOCKET_DROP_INS} && systemd-tmpfiles --create packmaster.conf')
    sh(db1, 'packmaster serve --file /root/shop.durus --service')
    sh(db2, sh(db1, 'packmaster invite').strip() + ' --service')
    sh(db3, sh(db1, 'packmaster invite --proxy').strip() + ' --service --host 0.0.0.0')
    for host, unit in (db1, 'packmaster'), (db2, 'packmaster'), (db3, 'packmaster-proxy'):
        assert sh(host, 'ps -o user:20= -C packmaster').split() == [unit]
        assert f'/var/lib/{unit}/packmaster.toml' in show(host, 'ExecStart', unit)
    writers = site.writers([f'{db3.address}:2972'], 'invited')
    sh(db2, 'systemctl start packmaster-backup && ls /var/backups/packmaster/backup-*.durus')
    sh(db3, 'systemctl reload packmaster-proxy')
    db2.power_off()
    db2.boot()
    writers.wait_for_progress()
    assert writers.check(f'{db3.address}:2972')['reconnects'] == 0
    wait_for('n2', lambda: sh(db2, 'packmaster ctl probe ready'))
    for host in db1, db2:
        check_strangers(site, host)

    def admits_n2() -> bool:
        return not is_revoked(network_of(db2.init()), f'{db1.address}:3972', db2.path('/var/lib/packmaster/tls'))

    sh(db1, 'packmaster ctl authority --copy-to n2')
    assert admits_n2() and sh(db2, 'find /var/lib/packmaster -name ca.key')
    sh(db1, 'packmaster ctl member remove n2 --wait --force --reason test')
    wait_for('the end of n2', lambda: show(db2, 'ActiveState') == 'inactive')
    assert show(db2, 'NRestarts') == '0'
    assert sh(db2, 'find /var/lib/packmaster -name ca.key') == '', 'n2 could issue itself a certificate'
    wait_for('n1 to refuse n2', lambda: not admits_n2())
    assert not reads(network_of(db2.init()), f'{db1.address}:2972')
    wait_for('the receipt', lambda: 'ca_key_left' not in problems(json.loads(sh(db1, 'packmaster status --json'))))
    for host in db2, db3:
        sh(host, 'packmaster service --remove')
        assert fails(host, 'pgrep packmaster') and sh(host, "find /etc -name '10-packmaster.conf'") == ''


def main():
    need('debootstrap', 'systemd-nspawn', 'ip', 'dpkg-shlibdeps')
    with Scene('debian') as scene:
        step('boot')
        site = Site(scene)
        step('install')
        install(site)
        step('open_client_port')
        open_client_port(site)
        # Not at db3: a stock client would wait for ever for a host that is lost.
        writers = site.writers(site.addresses[:2], 'w')
        for part in sandbox, unix_socket, reload_and_rotate, socket_activation, watchdogs_and_proxy, replace_host, upgrade:
            step(part.__name__)
            part(site)
            writers.wait_for_progress()
        writers.stop()
        for part in power_cut, purge, join_without_package, remove_member:
            step(part.__name__)
            part(site)
        site.writers(site.addresses, 'later').check(site.addresses[0])
        step(f'all commits are on all nodes: {writers.check(*site.addresses)}')
        step('with_tokens')
        with_tokens(site)


main()
