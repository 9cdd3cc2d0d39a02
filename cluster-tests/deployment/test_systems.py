"""The commands of the README and of the install guide as they are printed, on bare hosts with systemd (hosts.py).

The hosts have no Python and no compiler, and their users have different ids. The administrator ann has sudo, and the
database belongs to the user durus. Commands that the program prints are run as they are.

With RELEASE_FILES, the directory that deploy/release has filled, every release of Debian is tried. Otherwise the
packages are made from the tests' program, which runs only on a system as new as this machine.
Needs debootstrap, systemd-container, iproute2, dpkg-dev, rpm and rpmlint.
"""
import contextlib
import json
import os
import re
import sys
import textwrap
from pathlib import Path

from common import BINARY, DEPLOY, ROOT, Scene, attempt, need, run, step, wait_for
from hosts import PACKAGES, SUITE, Lan
from previous import previous_release

ALL_SUITES = ['bullseye', 'bookworm', 'trixie', 'forky', 'sid']
INSTALL = DEPLOY / 'guides/install.md'
APT = 'sudo apt install ./packmaster_*.deb'
ARCHIVE = '/mnt/archive/shop'
VENV = '/home/ann/venv/bin'


def block(document, after):
    """The first block of commands that follows these words."""
    text = document.read_text()
    return textwrap.dedent(re.search(r'\n\n((?:    .*\n)+)', text[text.index(after):])[1])


def install_command(suffix):
    """The command of the guide's table that installs the file with this suffix."""
    return re.search(rf'\| `(sudo [^`]*\*{re.escape(suffix)}[^`]*)` \|', INSTALL.read_text())[1]


def thirteen_commands():
    """Pairs of a command and the name of its host."""
    lines = block(INSTALL, '## As a service').splitlines()
    assert len(lines) == 13
    return [[part.strip() for part in line.split('#')] for line in lines]


def readme_commands():
    install, serve, invite, join, join_proxy = (
        line.split('#')[0].strip() for line in block(ROOT / 'README.md', '## Install').splitlines())
    return [*((install, host) for host in ('db1', 'db2', 'db3', 'app')), (serve, 'db1'), (invite, 'db1'), (join, 'db2'),
            (invite, 'db1'), (join, 'db3'), (f'{invite} --proxy', 'db1'), (join_proxy, 'app')]


def root(host, lines):
    return run(*host.within(), 'bash', '-eo', 'pipefail', '-c', lines)


def as_ann(host, lines):
    path = f'PATH={VENV}:/usr/local/bin:/usr/bin'
    return attempt(*host.within(), 'runuser', '-u', 'ann', '--', 'env', path, 'bash', '-ec', f'cd; {lines}')


def succeeds(host, lines):
    done = as_ann(host, lines)
    assert done.returncode == 0, f'{host.name}: {lines}\n{done.stdout}{done.stderr}'
    return done.stdout + done.stderr


def fails(host, lines):
    done = as_ann(host, lines)
    assert done.returncode != 0, f'{host.name}: {lines}\n{done.stdout}{done.stderr}'
    return done.stdout + done.stderr


def with_whole_path(host, command):
    """What the guide advises for the tarball where sudo does not search /usr/local, as on Debian's testing."""
    is_hidden = as_ann(host, 'test -e /usr/local/bin/packmaster && ! sudo sh -c "command -v packmaster"').returncode == 0
    return command.replace('sudo packmaster', 'sudo /usr/local/bin/packmaster') if is_hidden else command


def advice_in(printed):
    """The last indented line, which is the command to run."""
    lines = re.findall(r'(?m)^  (\S.*)', printed)
    assert lines, f'no command is advised:\n{printed}'
    return lines[-1]


def follow(host, command):
    """Runs the command, and after each refusal the command that the refusal advises."""
    for _ in range(3):
        done = as_ann(host, command)
        if done.returncode == 0:
            return
        command = advice_in(done.stderr)
    succeeds(host, command)


class Site:
    def __init__(self, scene, files, **image):
        self.scene, self.lan = scene, Lan(scene.home / 'hosts')
        scene.callback(self.lan.down)
        self.lan.up(**image)
        self.hosts = list(self.lan.hosts.values())
        scene.push(lambda failed, *_: failed and self.save_journals())
        *self.nodes, self.app = self.hosts
        self.db1, self.db2, self.db3 = self.nodes
        (self.lan.home / 'shared').chmod(0o755)
        for number, host in enumerate(self.hosts):
            root(host, f"""! command -v python3 cc
                for i in $(seq {number}); do useradd --system daemon$i; done
                useradd --create-home --uid {1000 + number} ann
                echo 'ann ALL=NOPASSWD: ALL' >/etc/sudoers.d/ann""")
            run('cp', *files, host.path('/home/ann'))
        stock = scene.home / 'stock.durus'
        run(sys.executable, '-c', 'import sys; from durus.connection import Connection\n'
            'c = Connection(sys.argv[1]); c.root["stock"] = 1; c.commit()', stock)
        run('cp', stock, self.db1.path('/root'))
        root(self.db1, """useradd --system durus
            for file in /srv/shop.durus /home/ann/site.durus; do install -o durus -m 600 stock.durus $file; done""")

    def save_journals(self):
        for host in filter(lambda host: host.init(), self.hosts):
            (self.scene.home / f'{host.name}.journal').write_text(root(host, 'journalctl'))

    def run_commands(self, commands, install=APT):
        token = ''
        for command, name in commands:
            host = self.lan.hosts[name]
            printed = succeeds(host, with_whole_path(host, command).replace(APT, install).replace('TOKEN', token))
            assert 'warning' not in printed and 'note:' not in printed, f'{command}\n{printed}'
            if ' invite' in command:
                token = re.search(r'pm1_\w+', printed)[0]

    def status(self, host):
        return json.loads(as_ann(host, 'sudo "$(command -v packmaster)" status --json').stdout or '{}')

    def wait_healthy(self):
        wait_for('three healthy nodes', lambda: self.status(self.db2).get('survives_failures') == 1)

    def writers(self):
        within = ['nsenter', '--net', f'--target={self.app.init()}']
        return self.scene.writers(['127.0.0.1:2972'], pace_s=0.1, clients=2, within=within)

    def survives_the_first_host(self):
        writers = self.writers()
        self.db1.power_off()
        writers.wait_for_progress()
        self.db1.boot()
        self.wait_healthy()
        assert writers.check('127.0.0.1:2972')['reconnects'] == 0


@contextlib.contextmanager
def site_for(title, files, **image):
    step(title)
    with Scene('systems') as scene:
        yield Site(scene, files, **image)


def archive_is_shared_and_private(site):
    assert [node['can_use_archive'] for node in site.status(site.db1)['nodes']] == [True] * 3
    for host in site.nodes:
        assert root(host, 'ps -o uid= -C packmaster').split() == ['60972']
        root(host, f'runuser -u packmaster -- /usr/bin/env packmaster archive verify {ARCHIVE}')
        assert 'Permission denied' in fails(host, f'ls {ARCHIVE}')
    check = with_whole_path(site.db1, 'sudo packmaster status --check')
    wait_for('a passing check', lambda: as_ann(site.db1, check).returncode == 0)


def refusals_print_a_command_that_works(site):
    for host, command in [
        (site.db1, 'packmaster status'),
        (site.db1, 'packmaster ctl pack --wait'),
        (site.db1, 'packmaster serve --file /srv/shop.durus --port 2972 --service'),
        (site.db2, "packmaster ctl backup 'my backup.durus'"),
        (site.db2, "packmaster shelf verify 'my backup.durus'"),
        (site.db2, f'packmaster archive list {ARCHIVE}'),
        (site.db2, 'packmaster service'),
        (site.db2, 'packmaster join --service'),
        (site.db3, 'packmaster service --remove'),
        (site.db3, 'packmaster service /var/lib/packmaster'),
        (site.app, 'packmaster proxy reload'),
    ]:
        printed = fails(host, command)
        assert 'lacks a permission' in printed, f'{command}\n{printed}'
        succeeds(host, advice_in(printed))
        if '--remove' not in command:
            site.wait_healthy()
    assert 'lacks a permission' not in fails(site.db1, 'packmaster shelf verify /etc/passwd')


def archive_mistakes_are_named_at_once(site):
    set_url = 'sudo packmaster ctl config set archive.url'
    assert 'not visible to n1, n2, n3' in succeeds(site.db1, f'{set_url} /mnt/typo/shop')
    root(site.db1, 'mkdir /mnt/local')
    assert 'not visible to n2, n3' in succeeds(site.db1, f'{set_url} /mnt/local/shop')
    root(site.db1, 'mkdir /mnt/archive/all')
    advice = advice_in(succeeds(site.db1, f'{set_url} /mnt/archive/all').split('archive.url is')[-1])
    follow(site.db1, advice)
    assert [node['can_use_archive'] for node in site.status(site.db1)['nodes']] == [True] * 3
    assert root(site.db1, 'stat -c %U /mnt/archive/all') == 'root\n'


def unfit_hosts_are_refused(site):
    host, serve = site.app, 'serve --file /srv/other.durus --port 12972 --service'
    root(host, """mkdir /old /opt/private
        printf '#!/bin/sh\\necho "systemd 237"\\n' >/old/systemctl && chmod +x /old/systemctl""")
    assert 'needs 239' in fails(host, f'sudo env PATH=/old:/usr/bin packmaster {serve}')
    hidden = 'mount -t tmpfs tmpfs /opt/private && cp /usr/bin/packmaster /opt/private && /opt/private/packmaster'
    assert 'systemd cannot run /opt/private/packmaster' in fails(host, f"sudo unshare --mount sh -c '{hidden} {serve}'")
    assert root(host, 'ls /srv') == 'shared\n'


def wrong_directory_creates_nothing(site):
    refusal = fails(site.db1, 'sudo packmaster serve --file shop.durus --port 2972 --service')
    assert 'this host has a database shop' in refusal
    succeeds(site.db1, 'test ! -e shop.packmaster')


def removed_service_returns(site):
    succeeds(site.db2, advice_in(succeeds(site.db2, 'sudo packmaster service --remove')))
    site.wait_healthy()
    succeeds(site.db2, 'sudo packmaster service --remove && sudo packmaster service')
    site.wait_healthy()


def second_installation_is_named(site):
    succeeds(site.db2, 'umask 077; ' + install_command('.tgz'))
    assert root(site.db2, 'find /usr/local ! -perm -o=r') == ''
    assert 'upgrades of the package' in succeeds(site.db2, 'sudo packmaster service')
    assert 'takes precedence' in succeeds(site.db2, 'sudo dpkg --install packmaster_*.deb')


def certificates_below_home_are_visible(site):
    host = site.db3
    succeeds(host, """chmod 755 . && packmaster cert init shop && packmaster cert node n3 --host db3
        chmod 755 certs && sudo chown -R packmaster certs/node-n3""")
    files = ', '.join(f'{name} = "/home/ann/certs/node-n3/{name}.pem"' for name in ('cert', 'key'))
    with open(host.path('/var/lib/packmaster/packmaster.toml'), 'a') as configuration:
        configuration.write(f'\n[[listener]]\naddress = "127.0.0.1:12972"\ntls = {{ {files} }}\n')
    assert 'was restarted' in succeeds(host, 'sudo packmaster service')
    succeeds(host, ': </dev/tcp/127.0.0.1/12972')


def upgrade_from_the_wheel(site):
    """The 13 commands as the previous release had them, then the guide's upgrade, then an archive for all nodes."""
    for host in site.hosts:
        root(host, f'chmod 755 /home/ann && install -d -o ann {VENV}')
        run('cp', previous_release(), host.path(f'{VENV}/packmaster'))
    commands = [(command.replace('sudo packmaster', 'sudo "$(command -v packmaster)"'), host)
                for command, host in thirteen_commands()[:-1] if command != APT]
    root(site.db1, 'chown durus /srv')
    site.run_commands(commands)
    writers = site.writers()
    operate = DEPLOY / 'guides/operate.md'
    succeeds(site.db1, block(operate, '**2. Check the cluster with the new'))
    for host in site.nodes:
        succeeds(host, f'{APT} && sudo packmaster service')
        root(host, f'rm {VENV}/packmaster')
        site.wait_healthy()
        writers.wait_for_progress()
    assert 'All nodes run' in succeeds(site.db1, 'sudo packmaster ctl upgrade check')

    root(site.db1, f'install -d -m 700 -o durus {ARCHIVE}')
    printed = succeeds(site.db2, thirteen_commands()[-1][0])
    assert 'different user ids' in printed, printed
    wait_for('an upload by n1', lambda: site.status(site.db1)['nodes'][0].get('can_use_archive'))
    # A home directory that others cannot enter, and a user that the package of the previous release has created.
    root(site.db2, 'chmod 700 /home/ann')
    root(site.db3, 'usermod --uid 777 packmaster')
    for host in site.nodes:
        follow(host, advice_in(printed))
        site.wait_healthy()
        writers.wait_for_progress()
    wait_for('the archive', lambda: all(node.get('can_use_archive') for node in site.status(site.db1)['nodes']))
    archive_is_shared_and_private(site)

    assert writers.stop()['reconnects'] == 0
    succeeds(site.app, f'{APT} && sudo packmaster service && rm {VENV}/packmaster')
    for host in site.hosts:
        assert root(host, 'readlink /proc/$(pgrep -x packmaster)/exe') == '/usr/bin/packmaster\n'
    writers.check('127.0.0.1:2972')


def rpm_installs_upgrades_and_removes(site):
    # Debian's rpm does not know what dpkg has installed.
    site.run_commands(thirteen_commands(), 'sudo rpm --install --nodeps packmaster-*.rpm 2>&1 | sed /^rpm:/d')
    archive_is_shared_and_private(site)
    host = site.db3
    pid = root(host, 'pgrep -x packmaster')
    assert root(host, 'rpm --verify --nodeps packmaster') == ''
    assert 'still runs the previous program' in succeeds(host, 'sudo rpm --reinstall --nodeps packmaster-*.rpm')
    assert root(host, 'pgrep -x packmaster') == pid
    succeeds(host, 'sudo rpm --erase packmaster')
    root(host, '! pgrep -x packmaster && test ! -e /usr/bin/packmaster && test -e /var/lib/packmaster/current.durus')
    assert root(host, "find /etc/systemd/system -type l -name 'packmaster*'") == ''


def packages(scene):
    """The Debian package, the tarball and the RPM."""
    directory = os.environ.get('RELEASE_FILES')
    if not directory:
        directory = scene.home
        run(DEPLOY / 'debian/build', '--binary', BINARY, '--output', directory,
            env=os.environ | {'DPKG_DEB_COMPRESSOR_TYPE': 'none'})
        for script in 'tarball', 'rpm':
            run(DEPLOY / 'packages' / script, BINARY, directory, timeout=None)
    return [next(Path(directory).glob(f'packmaster*.{suffix}')) for suffix in ('deb', 'tgz', 'rpm')]


def main():
    need('debootstrap', 'systemd-nspawn', 'ip', 'rpmbuild', 'rpmlint')
    with Scene('packages') as scene:
        deb, tarball, rpm = packages(scene)
        assert install_command('.deb') == APT
        for file in deb, tarball:
            with site_for(f'the README with {file.name}', [file]) as site:
                site.run_commands(readme_commands(), install_command(file.suffix))
                site.survives_the_first_host()
            for suite in ALL_SUITES if 'RELEASE_FILES' in os.environ else [SUITE]:
                with site_for(f'the guide with {file.name} on {suite}', [file], suite=suite) as site:
                    site.run_commands(thirteen_commands(), install_command(file.suffix))
                    archive_is_shared_and_private(site)
                    site.survives_the_first_host()
                    refusals_print_a_command_that_works(site)
        with site_for('mistakes', [deb, tarball]) as site:
            site.run_commands(thirteen_commands())
            archive_mistakes_are_named_at_once(site)
            unfit_hosts_are_refused(site)
            wrong_directory_creates_nothing(site)
            removed_service_returns(site)
            certificates_below_home_are_visible(site)
            second_installation_is_named(site)
        with site_for('an upgrade from the wheel of the previous release', [deb]) as site:
            upgrade_from_the_wheel(site)
        with site_for('the RPM', [rpm], packages=f'{PACKAGES},rpm') as site:
            run('rpmlint', '--strict', '--rpmlintrc', DEPLOY / 'packages/rpmlintrc', rpm)
            rpm_installs_upgrades_and_removes(site)


if __name__ == '__main__':
    main()
