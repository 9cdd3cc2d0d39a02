"""Services from the package whose disk is missing, on hosts with real systemd (hosts.py).

The commands are those of "Under the same path" in guides/operate.md. Needs debootstrap, systemd-container, iproute2 and
dpkg-dev.
"""
import json
import re
import shutil

import guide
from common import BINARY, DEPLOY, Scene, attempt, need, run, step, wait_for
from hosts import Lan

DATA = '/var/lib/packmaster'
RIGHT_LINE = f'/opt/disk {DATA} none bind,nofail 0 0'
BY_HAND = f"""cluster = "shop"
data = "{DATA}"
[[member]]
id = 1
name = "n1"
durus = "127.0.0.1:2972"
peer = "127.0.0.1:3972"
http = "127.0.0.1:4972"
"""


def shell(host, lines):
    done = attempt(*host.within(), 'bash', '-ec', f'cd /srv; {lines}')
    return done.returncode, done.stdout + done.stderr


def must(host, lines):
    code, printed = shell(host, lines)
    assert code == 0, f'{lines}\n{printed}'
    return printed


def install(host, package):
    shutil.copy(package, host.path('/srv/packmaster.deb'))
    must(host, 'dpkg -i packmaster.deb; mkdir /mnt/large /opt/disk; mount --bind /opt/disk /mnt/large')


def join(host, inviter, options=''):
    command = re.search(r'packmaster join pm1_\w+', must(inviter, f'packmaster invite {options}'))[0]
    must(host, f'{command} --service')


def wait_until_healthy(host):
    wait_for('a good check', lambda: run(*host.within(), 'packmaster', 'status', '--check'))


def move_by_the_guide(host, line_of_fstab):
    """An operator who pastes the second block does not stop at an error."""
    before, after = guide.commands('operate.md', 'Under the same path')
    # The hosts have no rsync.
    must(host, re.sub(r'rsync -a (\S+)/ ', r'cp -a \1/. ', before))
    host.path('/etc/fstab').write_text(line_of_fstab + '\n')
    shell(host, 'set +e\n' + after)


def check_refusal(host, says):
    """Also starts the node, since its sandbox must not hide the missing disk."""
    must(host, 'systemctl stop packmaster; journalctl --rotate --vacuum-time=1us --quiet')
    code, printed = shell(host, 'systemctl start packmaster')
    assert code != 0, printed
    wait_for('the message', lambda: says in must(host, 'journalctl --unit packmaster --output cat'))
    code, printed = shell(host, 'packmaster status --check')
    assert code != 0 and says in printed, printed
    must(host, 'systemctl stop packmaster')


def move_a_member_while_clients_commit(scene, lan):
    db1, db2, db3, app = lan.hosts.values()
    must(db1, f'packmaster serve --file /srv/shop.durus --advertise {db1.address} --service')
    join(db2, db1)
    join(db3, db1)
    join(app, db1, '--proxy')
    writers = scene.writers(['127.0.0.1:2972'], within=['nsenter', '--net', f'--target={app.init()}'])
    step('the master moves')
    move_by_the_guide(db1, RIGHT_LINE)
    wait_until_healthy(db1)
    must(db1, f'packmaster ctl pack --wait; rm -r {DATA}.replaced1; test -e /opt/disk/current.durus')
    writers.wait_for_progress()

    step('a slave moves, and its disk is not in fstab')
    move_by_the_guide(db3, '')
    check_refusal(db3, 'is not mounted')
    assert must(db3, f'ls -A {DATA}') == ''
    assert 'is not mounted' in shell(db3, 'cd /opt/disk; packmaster status')[1]
    must(db3, f'mount --bind /opt/disk {DATA}; systemctl start packmaster')
    wait_until_healthy(db3)
    must(db3, 'packmaster ctl pack --wait; sync')
    db3.power_off()
    db3.boot()
    check_refusal(db3, 'is not mounted')
    must(db3, f'mount --bind /opt/disk {DATA}; systemctl start packmaster')
    wait_until_healthy(db3)
    writers.wait_for_progress()
    counts = writers.check('127.0.0.1:2972')
    assert counts['reconnects'] == 0, counts
    step(json.dumps(counts))


def refuse_old_files_by_fstab(host):
    """systemd has not read these lines, so only the node can refuse."""
    step('old files below a mount point of fstab')
    fstab = host.path('/etc/fstab')
    fstab.write_bytes(f'# gr\xfcn\n/dev/sdz {DATA} ext4 nofail 0 2\n'.encode('latin-1'))
    check_refusal(host, f'{DATA}, which is in /etc/fstab but not mounted')
    step('a bind mount of a disk that is not mounted')
    fstab.write_text(f'/dev/sdz /mnt/large ext4 nofail 0 2\n/mnt/large/db {DATA} none bind 0 0\n')
    must(host, f'umount /mnt/large; cp -a {DATA} /mnt/large/db; mount {DATA}')
    check_refusal(host, '/mnt/large, which is in /etc/fstab but not mounted')
    fstab.write_text('')
    must(host, f'umount {DATA}; mv {DATA} {DATA}.away')
    step('a directory that is gone')
    check_refusal(host, 'is missing or empty')


def move_a_node_by_hand(host):
    step('a single node that is configured by hand')
    host.path('/etc/packmaster').mkdir(exist_ok=True)
    host.path('/etc/packmaster/packmaster.toml').write_text(BY_HAND)
    must(host, 'echo PACKMASTER_NODE=n1 >/etc/packmaster/node.env')
    assert shell(host, 'systemctl start packmaster')[0] != 0
    log = wait_for('the advice', lambda: re.search('runs the node: (.*)', must(host, 'journalctl -u packmaster')))
    must(host, f'systemctl stop packmaster; runuser -u packmaster -- {log[1]}; systemctl start packmaster')
    wait_until_healthy(host)
    move_by_the_guide(host, '')
    check_refusal(host, 'is not mounted')
    must(host, f'mount --bind /opt/disk {DATA}; systemctl start packmaster')
    wait_until_healthy(host)


need('debootstrap', 'systemd-nspawn', 'ip', 'nsenter', 'dpkg-shlibdeps')
with Scene('missing-disk') as scene:
    run(DEPLOY / 'debian/build', '--binary', BINARY, '--output', scene.home)
    package = next(scene.home.glob('*.deb'))
    hosts = Lan(scene.home / 'hosts')
    scene.callback(hosts.down)
    hosts.up()
    for each in hosts.hosts.values():
        install(each, package)
    move_a_member_while_clients_commit(scene, hosts)
    refuse_old_files_by_fstab(hosts.hosts['db2'])
    hosts.hosts['db2'].lose()
    install(hosts.hosts['db2'], package)
    move_a_node_by_hand(hosts.hosts['db2'])
