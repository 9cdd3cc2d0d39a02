"""A node moves to another disk in each way that operators do it, on hosts with real systemd (hosts.py).

The operator moves the files, tries to start the node in its new place, and reboots once. Otherwise they run only what
is printed. MOVES selects rows by a regular expression. Needs debootstrap, systemd-container and iproute2.
"""
import json
import os
import re
import shutil
import sys

from common import BINARY, DEPLOY, Failed, Scene, attempt, need, run, step, wait_for
from hosts import Lan
from previous import previous_release

# What the operator does with $OLD and $NEW, and the path under which the node is found afterwards.
WAYS = {
    'mv': ('mv $OLD $NEW', 'NEW'),
    'link': ('mv $OLD $NEW; ln -s $NEW $OLD', 'OLD'),
    'bind mount': ('mv $OLD $NEW; mkdir $OLD; echo "$NEW $OLD none bind 0 0" >>/etc/fstab; mount $OLD', 'OLD'),
    'mount over': ('cp -a $OLD $NEW; echo "$NEW $OLD none bind 0 0" >>/etc/fstab; mount $OLD', 'OLD'),
    'copy, kept': ('cp -a $OLD $NEW', 'NEW'),
    'copy, renamed': ('cp -a $OLD $NEW; mv $OLD $OLD.old', 'NEW'),
    'copy, read-only': ('cp -a $OLD $NEW; echo "$OLD $OLD none bind,ro 0 0" >>/etc/fstab; mount $OLD', 'NEW'),
    'copy, deleted': ('cp -a $OLD $NEW; rm -r $OLD', 'NEW'),
}
NEW = '/mnt/large/shop'
KEY = 'AWS_SECRET_ACCESS_KEY'
STEPS_MAX = 6
CLIENT = """
import sys
from durus.client_storage import ClientStorage
from durus.connection import Connection
connection = Connection(ClientStorage(port=2972) if sys.argv[1] == 'proxy' else sys.argv[1])
connection.root.update(dict.fromkeys(sys.argv[2:]))
connection.commit()
print(*connection.root)
"""


def shell(host, lines):
    """Returns the exit status, and all that was printed."""
    done = attempt(*host.within(), 'bash', '-ec', f'cd /srv; {lines}')
    return done.returncode, done.stdout + done.stderr


def must(host, lines):
    code, printed = shell(host, lines)
    assert code == 0, f'{lines}\n{printed}'
    return printed


def install(host):
    """Lays out the program and its units as the tarball does."""
    local = host.path('/usr/local')
    shutil.copy(BINARY, local / 'bin/packmaster')
    shutil.copytree(DEPLOY / 'systemd', local / 'lib/systemd/system')
    for kind in ['sysusers', 'tmpfiles']:
        (local / f'lib/{kind}.d').mkdir()
        shutil.copy(DEPLOY / f'packages/{kind}.conf', local / f'lib/{kind}.d/packmaster.conf')
    must(host, 'systemctl daemon-reload; mkdir /mnt/large')


def invite(host, options=''):
    return re.search(r'packmaster join pm1_\w+', must(host, f'packmaster invite {options}'))[0]


def status(host, directory):
    printed = attempt(*host.within(), 'env', f'--chdir={directory}', 'packmaster', 'status', '--json').stdout
    return json.loads(printed or '{}')


def start(host, command):
    """Runs a command that may keep running in its terminal. Returns what it has printed once it is up, or has ended."""
    if not re.match(r'packmaster (join|serve) ', command) or '--service' in command:
        return shell(host, command)[1]
    # Services see the kernel's boot id, and not that of their container. With another id, this node would make the
    # status warn that the other two share a host.
    shell(host, 'umount /proc/sys/kernel/random/boot_id')
    log = host.path('/srv/terminal.log')
    log.write_text('')
    must(host, f'({command} || echo "exit status $?") >terminal.log 2>&1 </dev/null &')
    wait_for('the start', lambda: re.search('node is up|Ready: |exit status', log.read_text()))
    return log.read_text()


def advice_in(printed):
    """The first command. An operator who moves a node knows that it is no new database, and where it is."""
    printed = re.sub(r'\\\n\s*', '', printed).replace('NEW_DIRECTORY', NEW)
    lines = [line for line in printed.splitlines() if not re.search('new-database|staging.durus|under systemd', line)]
    command = r'(?:: |^ +|^next +)((?:packmaster (?:ctl copy|join|service) |systemctl start )[^#]*)'
    return next((found[1].strip() for line in lines if (found := re.search(command, line))), None)


class Site:
    """A cluster with an archive and a proxy, whose node on `host` moves."""

    def __init__(self, lan, host, is_service):
        self.lan, self.host, self.is_service = lan, host, is_service
        self.app, self.orders = lan.hosts['app'], []
        self.old = '/var/lib/packmaster' if is_service else '/srv/shop.packmaster'

    def keys(self, source, *new):
        within = ['nsenter', '--net', f'--target={self.app.init()}']
        return set(run(*within, sys.executable, '-c', CLIENT, source, *new, timeout=20).split())

    def order(self):
        self.orders.append(f'order{len(self.orders)}')
        assert wait_for('a commit', lambda: self.keys('proxy', self.orders[-1])) >= set(self.orders)

    def start_first(self, command):
        if self.is_service:
            must(self.host, f'mkdir -p /etc/packmaster; echo {KEY}=secret >/etc/packmaster/packmaster.env')
            must(self.host, f'{command} --service')
        else:
            assert 'exit status' not in (printed := start(self.host, f'{command} --data {self.old}')), printed

    def follow_advice(self, printed=''):
        """Ends when the node serves, and nothing advises a start or an answer."""
        for _ in range(STEPS_MAX):
            if command := advice_in(printed):
                print(f'          $ {command}')
                printed = start(self.host, command)
                if 'systemctl start' in command or 'exit status' not in printed and 'To start it' not in printed:
                    printed = ''
                continue
            code, printed = wait_for('a verdict', self.settled_status)
            if code == 0 and not advice_in(printed):
                return
        raise AssertionError(f'the advice does not end:\n{printed}')

    def settled_status(self):
        code, printed = shell(self.host, 'packmaster status')
        if re.search('no node could be reached|was replaced by its copy', printed):
            # A node that has joined in a terminal leaves no trace outside of its directory.
            code, printed = shell(self.host, f'cd {NEW}; packmaster status')
        if not advice_in(printed) and 'Healthy' not in printed:
            raise Failed(printed)
        return code, printed

    def move(self, way):
        lines, place = WAYS[way]
        self.order()
        stop = 'systemctl stop packmaster' if self.is_service else 'packmaster serve --stop'
        must(self.host, f'{stop}; OLD={self.old}; NEW={NEW}; {lines}')
        path = NEW if place == 'NEW' else self.old
        command = f'packmaster service {path}' if self.is_service else f'packmaster join --data {path}'
        printed = start(self.host, 'systemctl start packmaster' if self.is_service and place == 'OLD' else command)
        self.follow_advice(printed if 'replace-original' in printed else '')
        self.order()
        must(self.host, 'sync')
        self.host.power_off()
        self.host.boot()
        if self.is_service:
            # Nobody has to do anything for a service.
            wait_for('the service', lambda: 'Healthy' in shell(self.host, 'packmaster status')[1])
        self.follow_advice()
        self.order()
        self.check(path)

    def check(self, path):
        wait_for('a good check', lambda: run(*self.host.within(), 'packmaster', 'status', '--check', '--data', path))
        assert must(self.host, f'flock -n {NEW}/lock true || echo used') == 'used\n', 'the node runs in another place'
        copy = self.lan.home / 'shared/back.durus'

        def is_archived():
            must(self.host, 'rm -f shared/back.durus*')
            must(self.host, 'packmaster replicate -s archive:/mnt/archive/shop -d shared/back.durus')
            return self.keys(copy) >= set(self.orders)

        wait_for('the archive', is_archived)
        if self.is_service:
            units = must(self.host, "find /etc/systemd/system -type f -path '*packmaster*'").split()
            assert units == ['/etc/systemd/system/packmaster.service.d/10-packmaster.conf'], units
            process = '/proc/$(systemctl show --value -p MainPID packmaster)'
            assert must(self.host, f'grep -zc {KEY}=secret {process}/environ') == '1\n'
            assert must(self.host, f'ps -o user:20= -p $(basename {process})').strip() == 'packmaster'


def blank(*hosts):
    for host in hosts:
        host.lose()
        install(host)


def add_archive_and_proxy(lan, host):
    shutil.rmtree(lan.home / 'shared/shop', ignore_errors=True)
    must(host, 'install -d -m 777 /mnt/archive/shop; packmaster ctl config set archive.every 1s')
    must(host, 'packmaster ctl config set archive.url /mnt/archive/shop')
    must(lan.hosts['app'], f'mkdir -p /etc/packmaster; echo {KEY}=secret >/etc/packmaster/packmaster-proxy.env')
    must(lan.hosts['app'], f'{invite(host, "--proxy")} --service')


def rows(kind):
    for is_service in [True, False]:
        for way in WAYS:
            name = f'{kind}, {"service" if is_service else "terminal"}: {way}'
            if re.search(os.environ.get('MOVES', ''), name):
                step(name)
                yield is_service, way


def move_single_nodes(lan):
    db1 = lan.hosts['db1']
    for is_service, way in rows('single node'):
        blank(db1, lan.hosts['app'])
        site = Site(lan, db1, is_service)
        site.start_first(f'packmaster serve --file /srv/shop.durus --advertise {db1.address}')
        wait_for('the node', lambda: status(db1, '/srv').get('verdict') == 'healthy')
        add_archive_and_proxy(lan, db1)
        site.move(way)


def move_from_stock_durus_back_and_again(lan):
    """The site's jobs keep the path of the file. The first service is one of the previous release."""
    step('from stock Durus, back, and again')
    db1 = lan.hosts['db1']
    blank(db1)
    file, serve = db1.path('/srv/shop.durus'), 'packmaster serve --file /srv/shop.durus --service'

    def keys(source, *new):
        return set(run('nsenter', '--net', f'--target={db1.init()}', sys.executable, '-c', CLIENT, source, *new).split())

    def check_that_jobs_fail():
        assert shell(db1, 'cp shop.durus nightly.durus')[0] != 0
        assert 'no longer the database' in shell(db1, 'packmaster replicate -s shop.durus -d replica.durus')[1]
        assert attempt(sys.executable, '-m', 'durus', '-p', '--file', file).returncode != 0

    keys(file, 'stock')
    shutil.copy(previous_release(), db1.path('/usr/local/bin/packmaster'))
    must(db1, serve)
    keys('proxy', 'previous')
    must(db1, 'systemctl stop packmaster')
    shutil.copy(BINARY, db1.path('/usr/local/bin/packmaster'))
    must(db1, 'systemctl start packmaster')
    advice = wait_for('the advice', lambda: re.search(r'sudo (packmaster service \S+)', must(db1, 'packmaster status')))
    must(db1, advice[1])
    for round_name in ['second', 'third']:
        check_that_jobs_fail()
        wait_for('no problem', lambda: 'imported file' not in must(db1, 'packmaster status'))
        expected = keys('proxy', f'before the {round_name}') | {round_name}
        must(db1, advice_in(must(db1, 'packmaster leave shop.durus')))
        keys(file, round_name)
        must(db1, re.search('first run: (.*)', shell(db1, serve)[1])[1])
        must(db1, serve)
        assert keys('proxy') == expected >= {'stock', 'previous'}
    check_that_jobs_fail()
    step('a database in place of the link')
    must(db1, 'systemctl stop packmaster; rm shop.durus; cp shop.durus.before-packmaster shop.durus')
    assert shell(db1, 'systemctl start packmaster')[0] != 0
    must(db1, re.search("node's data: (.*)", shell(db1, 'packmaster service')[1])[1] + '; packmaster service')
    assert keys('proxy') == expected and file.is_symlink()


def move_members_and_the_proxy(lan):
    db1, db2, db3, app = lan.hosts.values()
    blank(db1, db2, db3, app)
    must(db1, f'packmaster serve --file /srv/shop.durus --advertise {db1.address} --service')
    must(db3, f'{invite(db1)} --service')
    add_archive_and_proxy(lan, db1)
    for is_service, way in rows('member'):
        blank(db2)
        site = Site(lan, db2, is_service)
        site.start_first(invite(db1))
        wait_for('three voters', lambda: status(db1, '/srv').get('survives_failures') == 1)
        name = status(db2, '/srv')['answered_by']
        site.move(way)
        must(db1, f"packmaster ctl member remove {name} --wait --force --reason 'the next row'")
    step('the proxy: mv')
    must(app, f'systemctl stop packmaster-proxy.socket packmaster-proxy; mv /var/lib/packmaster-proxy {NEW}')
    printed = shell(app, 'packmaster status')[1]
    for _ in ['the service is refused', 'the answer', 'the start']:
        printed = shell(app, advice_in(printed))[1]
    must(app, 'sync')
    app.power_off()
    app.boot()
    Site(lan, app, True).order()
    assert 'secret' in must(app, 'cat /etc/packmaster/packmaster-proxy.env')


need('debootstrap', 'systemd-nspawn', 'ip', 'nsenter')
with Scene('moves') as scene:
    hosts = Lan(scene.home / 'hosts')
    scene.callback(hosts.down)
    hosts.up()
    move_from_stock_durus_back_and_again(hosts)
    move_single_nodes(hosts)
    move_members_and_the_proxy(hosts)
