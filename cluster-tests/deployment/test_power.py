"""Cuts the power of ext4 and XFS: under load and packs, and during and just after the commands that change a directory.

What a command has said must hold afterwards. An interrupted one must lose nothing, and be repeatable. POWER selects
parts by a regular expression, POWER_CUTS is the number of cuts during each command, and POWER_SEED chooses them.
"""
import os
import random
import re
import shutil
import signal
import sys
from pathlib import Path

from common import BINARY, Failed, Scene, attempt, need, run, step, wait_for
from hosts import PACKAGES, SUITE, Lan, image
from power import Command, Disk, cut_power, keys

if not os.environ.get('HAS_OWN_NAMESPACES'):
    need('unshare', 'ip', 'cc', 'losetup', 'mkfs.ext4', 'mkfs.xfs', 'debootstrap', 'systemd-nspawn')
    # Debian's mirror is out of reach in there.
    image(SUITE, PACKAGES)
    os.environ['HAS_OWN_NAMESPACES'] = '1'
    os.execvp('unshare', ['unshare', '--mount', '--net', sys.executable, '-B', '-u', *sys.argv])

ORDERS = {f'order{number}' for number in range(20)}
SERVE = 'packmaster serve --file a/shop.durus --port 2972'
DATA = '--data a/shop.packmaster'
COPY = '--data b/shop.packmaster'
CUTS = int(os.environ.get('POWER_CUTS', '4'))
SEED = int(os.environ.get('POWER_SEED', random.randrange(1 << 32)))
RANDOM = random.Random(SEED)


class Site:
    """The disks a and b, on which a stopped node in a has the orders. b has an older backup and an archive."""

    def __init__(self, scene, kind, library):
        self.scene, self.home, self.commands = scene, scene.home, []
        self.disks = [Disk(scene, scene.home / name, kind) for name in 'ab']
        self.variables, self.watched = {'LD_PRELOAD': str(library)}, {}
        keys(self.home / 'a/shop.durus', 'stock')
        keys(self.home / 'a/other.durus', *ORDERS)
        node = self.must(SERVE)
        self.must(f'mkdir b/backups; packmaster ctl backup b/backups {DATA}')
        keys(2972, *ORDERS)
        node.stop()
        self.must('packmaster replicate -s a/shop.packmaster/current.durus -d b/replica.durus --archive b/archive')
        for disk in self.disks:
            disk.save()

    def start(self, line, **variables):
        is_single = not re.search('[;&]', line)
        self.commands.append(Command(self.scene, f'exec {line}' if is_single else line, self.variables | variables))
        return self.commands[-1]

    def must(self, line):
        return self.start(line).check()

    def watch(self, line):
        """Starts the process whose syncs are counted. The power fails at one of them, or when it has succeeded."""
        command = self.start(line, **self.watched)
        wait_for(line, lambda: self.is_cut() or command.has_spoken())
        return not self.is_cut() and bool(command.check())

    def is_cut(self):
        return (self.home / 'cut').exists()

    def commit_last(self, port):
        """Returns the keys that were acknowledged. The node's syncs are no longer counted as those of its start."""
        return ORDERS if 'CUT_AT' in self.watched else keys(port, 'last')

    def cut(self, disks=None, spared=()):
        cut_power(disks or self.disks, [command for command in self.commands if command not in spared])

    def has_ca_of(self, original, copy):
        pairs = [[self.home / top / 'authority' / name for top in (original, copy)] for name in ('ca.key', 'ca.pem')]
        return all(attempt('cmp', *pair).returncode == 0 for pair in pairs)

    def check_served(self, line, expected, port=2972, data=DATA):
        if line:
            self.must(line)
        assert keys(port, 'later') >= expected
        wait_for('a good check', lambda: self.start(f'packmaster status --check {data}').has_succeeded(), 30)

    def try_once(self, trial, cut_at=None):
        """Returns the number of syncs."""
        count = self.home / 'syncs'
        self.watched = {'SYNC_COUNT': str(count), 'CUT_FLAG': str(self.home / 'cut')}
        self.watched |= {'CUT_AT': str(cut_at)} if cut_at else {}
        try:
            trial(self)
            return count.stat().st_size
        finally:
            while self.commands:
                self.commands.pop().stop(signal.SIGKILL)
            run('rm', '-f', count, self.home / 'cut')
            for disk in self.disks:
                disk.reset()


def an_import(site):
    line = 'packmaster serve --file a/other.durus --data b/other --port 2972'
    has_said = site.watch(line)
    expected = site.commit_last(2972) if has_said else ORDERS
    site.cut()
    assert not has_said or (site.home / 'a/other.durus').is_symlink()
    site.check_served(line, expected, data='--data b/other')


def a_join(site):
    first = site.must(f'{SERVE} --advertise 127.0.0.1')
    token = re.search(r'pm1_\w+', site.must(f'packmaster invite {DATA}').text())[0]
    line = f'packmaster join {token} --data b/n2 --port 2973'
    has_said = site.watch(line)
    site.cut(site.disks[1:], spared=[first])
    site.check_served('packmaster join --data b/n2' if has_said else line, ORDERS, port=2973)


def a_move(site):
    line = f'packmaster ctl copy replace-original {COPY}'
    site.must('cp -a a/shop.packmaster b')
    if has_said := site.watch(line):
        site.must('rm -r a/shop.packmaster')
    run('sync', '--file-system', site.home / 'a')
    site.cut()
    if not has_said and not site.start(line).has_succeeded():
        site.must(f'rm -rf b/shop.packmaster; cp -a a/shop.packmaster b; {line}')
    site.check_served(f'packmaster join {COPY}', ORDERS, data=COPY)


def a_move_under_the_same_path(site):
    line = 'packmaster ctl copy replace-original --data b/large --mount-on a/shop.packmaster'
    site.must('cp -a a/shop.packmaster b/large')
    has_said = site.watch(line)
    run('sync', '--file-system', site.home / 'a')
    site.cut()
    if not has_said and not site.start(line).has_succeeded():
        site.must(f'rm -rf b/large; cp -a a/shop.packmaster b/large; {line}')
    site.start(f"unshare --mount sh -ec 'mount --bind b/large a/shop.packmaster; exec {SERVE}'").check()
    assert keys(2972, 'later') >= ORDERS


def a_start_in_a_fresh_copy(site):
    """Nothing but the node syncs a copy to which a link leads."""
    site.must('cp -a a/shop.packmaster b; mv a/shop.packmaster a/old; ln -s ../b/shop.packmaster a; sync -f a')
    has_said = site.watch(SERVE)
    expected = site.commit_last(2972) if has_said else ORDERS
    site.cut()
    if not has_said and not site.start(SERVE).has_succeeded():
        site.must('rm -rf b/shop.packmaster; cp -a a/old b/shop.packmaster')
    elif not has_said and not site.has_ca_of('a/old', 'b/shop.packmaster'):
        # The power has failed before anything had synced what cp wrote. A node serves without the key, and says so.
        assert keys(2972, 'later') >= expected
        check = site.start(f'packmaster status --check {DATA}')
        assert not check.has_succeeded() and 'CA key' in check.text(), check.text()
        return
    site.check_served(None if not site.commands[-1].has_ended() else SERVE, expected)


def a_new_database(site):
    line = f'packmaster ctl copy new-database {COPY}'
    site.must('cp -a a/shop.packmaster b')
    has_said = site.watch(line)
    site.cut()
    if not has_said and not site.start(line).has_succeeded():
        site.must(f'rm -rf b/shop.packmaster; cp -a a/shop.packmaster b; {line}')
    site.check_served(f'packmaster join {COPY} --port 2980', ORDERS, port=2980, data=COPY)


def a_restore_into_a_new_node(site):
    again = 'packmaster serve --file a/new.durus --port 2972'
    line = f'{again} --restore b/archive'
    has_said = site.watch(line)
    expected = site.commit_last(2972) if has_said else ORDERS
    site.cut()
    is_repeated = not has_said and site.start(line).has_succeeded()
    assert is_repeated or has_said or 'To start the existing node' in site.commands[-1].text(), site.commands[-1].text()
    site.check_served(None if is_repeated else again, expected, data='--data a/new.packmaster')


def a_restore_of_a_running_node(site):
    has_said = site.watch(SERVE)
    if has_said:
        restore = site.start(f'packmaster ctl restore --yes --from b/backups/*.durus {DATA}')
        wait_for('the restore', lambda: site.is_cut() or restore.has_ended())
        has_said = not site.is_cut() and restore.check()
    site.cut()
    site.check_served(SERVE, {'stock'})
    assert keys(2972) & ORDERS in ([set()] if has_said else [set(), ORDERS])


def a_leave(site):
    line, file = f'packmaster leave a/shop.durus {DATA}', site.home / 'a/shop.durus'
    has_said = site.watch(line)
    site.cut()
    if not has_said and file.is_symlink():
        site.must(line)
    assert keys(file) >= ORDERS
    assert not site.start(f'packmaster join {DATA}').has_succeeded()


def a_backup(site):
    site.must(SERVE)
    has_said = site.watch(f'packmaster ctl backup b/backups --keep 1 {DATA}')
    site.cut()
    files = sorted((site.home / 'b/backups').glob('*.durus'))
    for file in files:
        site.must(f'packmaster shelf verify {file}')
    assert keys(files[-1]) >= (ORDERS if has_said else {'stock'})


def a_replica_that_cp_has_begun(site):
    line = 'packmaster replicate -s a/shop.packmaster/current.durus -d b/second.durus'
    site.must('cp -L a/shop.packmaster/current.durus b/second.durus')
    has_said = site.watch(line)
    site.cut()
    if not has_said:
        site.must(line)
    assert keys(site.home / 'b/second.durus') >= ORDERS


TRIALS = [an_import, a_join, a_move, a_move_under_the_same_path, a_start_in_a_fresh_copy, a_new_database,
          a_restore_into_a_new_node, a_restore_of_a_running_node, a_leave, a_backup, a_replica_that_cp_has_begun]


def is_selected(name):
    if found := re.search(os.environ.get('POWER', ''), name):
        step(name)
    return found


def interrupt_commands(kind, library):
    with Scene('power') as scene:
        site = Site(scene, kind, library)
        for trial in TRIALS:
            if is_selected(f'{kind}: {trial.__name__}'):
                count = site.try_once(trial)
                for cut_at in sorted(RANDOM.sample(range(1, count + 1), min(count, CUTS))):
                    print(f'          at sync {cut_at} of {count}')
                    site.try_once(trial, cut_at)
        site.variables['NO_SYNCS'] = '1'
        for trial in a_move, a_leave, a_backup:
            if is_selected(f'{kind}: {trial.__name__} must fail without syncs'):
                expect_failure(site.try_once, trial)


def expect_failure(check, *arguments):
    try:
        check(*arguments)
    except (AssertionError, Failed) as error:
        print(f'          as it must: {error!r:.200}')
        return
    raise SystemExit('the check passes although nothing is synced')


def interrupt_a_cluster(scene, kind, variables, rounds):
    """Three nodes lose their power under load and during packs: one at a time, and all at once."""
    disks = [Disk(scene, scene.home / f'd{index}', kind) for index in range(3)]
    addresses = [f'127.0.0.1:{2972 + index}' for index in range(3)]

    def start(line):
        command = Command(scene, f'exec packmaster {line}', variables)
        scene.callback(command.stop, signal.SIGKILL)
        return command

    def wait_until_healthy():
        wait_for('a good check', lambda: run(BINARY, 'status', '--check', '--data', disks[0].path / 'n'), 60)

    nodes = [start('serve --file d0/shop.durus --data d0/n --advertise 127.0.0.1').check()]
    for index in 1, 2:
        token = re.search(r'pm1_\w+', start('invite --data d0/n').check().text())[0]
        nodes.append(start(f'join {token} --data d{index}/n --port {2972 + index}').check())
    writers = scene.writers(addresses, pace_s=0.002)
    for number in range(rounds):
        chosen = range(3) if number % 2 == 0 else [RANDOM.randrange(3)]
        pack = start('ctl pack --data d0/n') if number % 3 else None
        writers.wait_for_progress(RANDOM.randrange(1, 20))
        cut_power([disks[index] for index in chosen], [nodes[index] for index in chosen] + [pack] * bool(pack))
        for index in chosen:
            nodes[index] = start(f'join --data d{index}/n')
        for index in chosen:
            nodes[index].check()
        wait_until_healthy()
    writers.wait_for_progress()
    print(f'          {writers.check(*addresses)}')


def interrupt_a_service(kind):
    """The whole host is on the disk: its units, the program and the data."""
    with Scene('power') as scene:
        lan = Lan(scene.home / 'hosts')
        scene.callback(lan.down)
        lan.up()
        host = lan.hosts['db1']
        for each in lan.hosts.values():
            each.power_off()
        shutil.rmtree(host.home)
        disk = Disk(scene, host.home, kind)
        scene.callback(host.power_off)
        host.boot()

        def within():
            return 'nsenter', '--net', f'--target={host.init()}'

        def say_and_reboot(line):
            run(*host.within(), 'sh', '-ec', line)
            disk.lose_power()
            host.power_off()
            disk.unmount()
            disk.mount()
            host.boot()

        shutil.copy(BINARY, host.path('/opt/packmaster'))
        keys(host.path('/srv/shop.durus'), *ORDERS)
        say_and_reboot('/opt/packmaster serve --file /srv/shop.durus --service')
        assert wait_for('the service', lambda: keys(2972, within=within()), 60) == ORDERS
        assert host.path('/srv/shop.durus').is_symlink()
        say_and_reboot('/opt/packmaster service --remove /srv/shop.packmaster')
        assert not attempt(*host.within(), 'sh', '-c', 'find /etc/systemd | grep packmaster').stdout


print(f'POWER_SEED={SEED}')
run('ip', 'link', 'set', 'lo', 'up')
with Scene('power') as build:
    preloaded = build.home / 'cut_power.so'
    run('cc', '-shared', '-fPIC', '-Wall', '-Werror', '-o', preloaded, Path(__file__).with_name('cut_power.c'))
    for file_system in 'ext4', 'xfs':
        interrupt_commands(file_system, preloaded)
        if is_selected(f'{file_system}: a cluster'):
            with Scene('power') as own:
                interrupt_a_cluster(own, file_system, {}, 3 * CUTS)
        if is_selected(f'{file_system}: a service'):
            interrupt_a_service(file_system)
    if is_selected('ext4: a cluster must fail without syncs'):
        with Scene('power') as own:
            expect_failure(interrupt_a_cluster, own, 'ext4', {'LD_PRELOAD': str(preloaded), 'NO_SYNCS': '1'}, 1)
