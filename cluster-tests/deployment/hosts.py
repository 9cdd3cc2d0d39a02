#!/usr/bin/env python3
"""Blank Debian hosts on a private network, each with systemd as its first process. For tests, and to try deploy/ by hand.

    hosts.py up DIR [FILE...]        boots db1, db2, db3 (10.0.0.1 to .3) and app (10.0.0.100), and puts the files into /root of app
    hosts.py shell DIR HOST [LINE]   a shell of root on the host, or one command line there
    hosts.py shell DIR lan [LINE]    the same on this machine, but in their network as 10.0.0.254: for Python clients
    hosts.py lose DIR HOST           cuts the power, and boots a blank host with the same name and address
    hosts.py down DIR                ends the hosts and removes DIR

All hosts have DIR/shared at /mnt/archive and /srv/shared. Root logs in with ssh from any host to any other.
Nothing else can be reached, not even a mirror of Debian.
Needs root, and the Debian packages debootstrap, systemd-container and iproute2. The first `up` makes the root file system, in
$DEPLOYMENT_DIR (default: target/deployment) and from $DEBIAN_MIRROR (default: the one that apt uses).
$DEBIAN_SUITE names the release, such as trixie.
"""
import os
import shutil
import signal
import subprocess
import sys
import time
import zlib
from pathlib import Path

ADDRESSES = {'db1': '10.0.0.1', 'db2': '10.0.0.2', 'db3': '10.0.0.3', 'app': '10.0.0.100'}
# The hosts run programs that were linked on this machine, so their glibc must be as new. Debian 12 has 2.36.
GLIBC = tuple(map(int, os.confstr('CS_GNU_LIBC_VERSION').split()[1].split('.')))
SUITE = os.environ.get('DEBIAN_SUITE') or ('bookworm' if GLIBC <= (2, 36) else 'trixie' if GLIBC <= (2, 41) else 'sid')
# Beside Debian's minimum: what an administrator expects on any server.
PACKAGES = 'systemd-sysv,libpam-systemd,dbus,iproute2,procps,logrotate,sudo,openssh-server'
ENVIRONMENT = ['PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin', 'HOME=/root', 'LANG=C.UTF-8']
PATIENCE_S = 120

# In a mount namespace of its own, so that no mount outlives the host. The cgroup keeps the hosts' systemds apart.
BOOT = """
for cgroup in $CGROUPS; do mkdir -p $cgroup && echo $$ >$cgroup/cgroup.procs; done
[ ! -d /sys/fs/cgroup/unified ] || mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup
mkdir -p changes work root /run/systemd/nspawn
mount -t tmpfs tmpfs /run/systemd/nspawn
mount -t overlay -o "lowerdir=$IMAGE,upperdir=changes,workdir=work" overlay root
echo $NAME >root/etc/hostname
exec systemd-nspawn --quiet --boot --directory=root --machine=$NAME --register=no --keep-unit --private-network \
    --bind="$SHARED:/mnt/archive" --bind="$SHARED:/srv/shared" --console=passive --link-journal=no --resolv-conf=off --timezone=off
"""


def call(*words, **options):
    done = subprocess.run([str(word) for word in words], stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert done.returncode == 0, f'{done.args}:\n{done.stdout[-2000:]}{done.stderr}'
    return done.stdout


def wait_for(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f'waited in vain for {what}'
        time.sleep(0.05)


def mirror():
    listed = call('apt-get', 'indextargets', '--format', '$(REPO_URI)', 'Label: Debian').split()
    return os.environ.get('DEBIAN_MIRROR') or (listed or ['http://deb.debian.org/debian'])[0]


def image(suite, packages):
    """The root file system that all hosts share. None of them writes to it."""
    cache = Path(os.environ.get('DEPLOYMENT_DIR') or Path(__file__).parents[2] / 'target/deployment').resolve()
    done = cache / f'{suite}-{zlib.crc32(packages.encode()):08x}'
    if done.exists():
        return done
    print(f'making {done}, which takes a minute or two')
    root = done.with_suffix('.part')
    shutil.rmtree(root, ignore_errors=True)
    # dpkg would sync thousands of files.
    (root / 'etc/dpkg/dpkg.cfg.d').mkdir(parents=True)
    (root / 'etc/dpkg/dpkg.cfg.d/unsafe-io').write_text('force-unsafe-io\n')
    # All releases use the script of sid, and debootstrap knows no names that are newer than itself.
    call('unshare', '--mount', 'debootstrap', '--variant=minbase', f'--include={packages}', suite, root, mirror(), 'sid')
    (root / 'etc/machine-id').write_text('')
    (root / 'etc/resolv.conf').write_text('')
    (root / 'etc/hosts').write_text('127.0.0.1 localhost\n' + ''.join(f'{at} {name}\n' for name, at in ADDRESSES.items()))
    call('chroot', root, 'sh', '-ec', """
        apt-get clean && rm -r /var/lib/apt/lists/*
        ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
        cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
        echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts""")
    return root.rename(done)


class Process:
    """A process that outlives this one. Its id is in a file, with its start time, since ids are used again."""

    def __init__(self, file):
        self.file = file

    def start(self, *words, **options):
        with open(self.file.with_suffix('.log'), 'a') as log:
            pid = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, **options).pid
        self.file.write_text(f'{pid} {self.stat(pid)[19]}')

    @staticmethod
    def stat(pid):
        return Path(f'/proc/{pid}/stat').read_text().rpartition(')')[2].split()

    def pid(self):
        """None unless it runs."""
        try:
            pid, began = self.file.read_text().split()
            stat = self.stat(pid)
        except OSError:
            return None
        return int(pid) if stat[0] != 'Z' and stat[19] == began else None


class Host:
    def __init__(self, lan, name):
        self.lan, self.name, self.address = lan, name, ADDRESSES[name]
        self.home = lan.home / name
        self.nspawn = Process(lan.home / f'{name}.pid')
        # systemd 258 knows only cgroups of version 2, so the hosts get those if this machine has both.
        top = Path('/sys/fs/cgroup')
        tops = [it for it in (top / 'unified', top / 'systemd') if it.exists()][:1] or [top]
        self.cgroups = [it / f'hosts-{zlib.crc32(bytes(lan.home)):08x}-{name}' for it in tops]

    def init(self):
        """The id that the host's systemd has on this machine; None unless it runs."""
        pid = self.nspawn.pid()
        try:
            children = Path(f'/proc/{pid}/task/{pid}/children').read_text().split()
            return next((int(it) for it in children if Path(f'/proc/{it}/comm').read_text() == 'systemd\n'), None)
        except OSError:
            return None

    def within(self):
        """What to put before a command that is to run on the host."""
        assert self.init(), f'{self.name} does not run: see {self.nspawn.file.with_suffix(".log")}'
        return ['nsenter', '--all', f'--target={self.init()}', '--wdns=/root', 'env', '-i', *ENVIRONMENT]

    def path(self, path):
        """Where this machine sees a file of the running host."""
        return Path(f'/proc/{self.init()}/root{path}')

    def power_on(self):
        """Returns when systemd answers. The host has no network yet."""
        self.home.mkdir(exist_ok=True)
        variables = {'NAME': self.name, 'IMAGE': os.readlink(self.lan.home / 'image'), 'CGROUPS': ' '.join(map(str, self.cgroups))}
        variables['SHARED'] = str(self.lan.home / 'shared')
        self.nspawn.start('unshare', '--mount', 'sh', '-ec', BOOT, cwd=self.home, env=os.environ | variables)
        wait_for(f'systemd on {self.name}', lambda: self.init() or not self.nspawn.pid())
        self.within()
        wait_for(f'the bus of {self.name}', self.path('/run/dbus/system_bus_socket').exists)

    def plug_in(self):
        call(*self.lan.within(), 'sh', '-ec', f"""
            ip link add name {self.name} type veth peer name eth0 address 02:00:00:00:00:{int(self.address.split('.')[3]):02x} netns {self.init()}
            ip link set dev {self.name} master lan up""")
        call(*self.within(), 'sh', '-ec', f'ip address add {self.address}/24 dev eth0 && ip link set eth0 up')

    def boot(self):
        self.power_on()
        self.plug_in()
        call(*self.within(), 'systemctl', 'start', 'ssh', timeout=PATIENCE_S)

    def power_off(self):
        """No process on the host gets a warning."""
        if self.lan.holder.pid():
            subprocess.run([*self.lan.within(), 'ip', 'link', 'delete', 'dev', self.name], stderr=subprocess.DEVNULL)
        if pid := self.init() or self.nspawn.pid():
            os.kill(pid, signal.SIGKILL)
        wait_for(f'the end of {self.name}', lambda: not self.nspawn.pid())
        for cgroup in self.cgroups:
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)

    def lose(self):
        self.power_off()
        shutil.rmtree(self.home)
        self.boot()


class Lan:
    """The hosts and their switch, which is a bridge in a network namespace of its own."""

    def __init__(self, home):
        self.home = Path(home).resolve()
        self.holder = Process(self.home / 'lan.pid')
        self.hosts = {name: Host(self, name) for name in ADDRESSES}

    def within(self):
        return ['nsenter', '--net', f'--target={self.holder.pid()}']

    def up(self, suite=SUITE, packages=PACKAGES):
        root = image(suite, packages)
        self.home.mkdir(parents=True)
        (self.home / 'image').symlink_to(root)
        (self.home / 'shared').mkdir()
        (self.home / 'shared').chmod(0o777)
        self.holder.start('unshare', '--net', 'sleep', 'infinity')
        wait_for('the network', lambda: os.readlink(f'/proc/{self.holder.pid()}/ns/net') != os.readlink('/proc/self/ns/net'))
        call(*self.within(), 'sh', '-ec', """
            ip link set lo up
            ip link add lan address 02:00:00:00:00:fe type bridge
            ip address add 10.0.0.254/24 dev lan
            ip link set lan up""")
        for host in self.hosts.values():
            host.boot()

    def down(self):
        for host in self.hosts.values():
            host.power_off()
        if pid := self.holder.pid():
            os.kill(pid, signal.SIGKILL)


def main(verb=None, home=None, *rest):
    if verb not in ('up', 'shell', 'lose', 'down') or home is None or os.geteuid() != 0:
        sys.exit(__doc__)
    lan = Lan(home)
    if verb == 'up' and lan.home.exists():
        sys.exit(f'{home} exists: name a new directory')
    if verb != 'up' and not lan.holder.file.exists():
        sys.exit(f'{home} has no hosts: see `up`')
    match verb, rest:
        case 'up', files:
            if missing := [file for file in files if not os.path.exists(file)]:
                sys.exit(f'not found: {", ".join(missing)}')
            lan.up()
            for file in files:
                call('cp', '--recursive', file, lan.hosts['app'].path('/root'))
            print(f'The hosts run. To begin: {sys.argv[0]} shell {home} app')
        case 'shell', [name, *line] if name in (*ADDRESSES, 'lan'):
            words = [*lan.hosts.get(name, lan).within(), 'env', f'TERM={os.environ.get("TERM", "dumb")}', 'bash']
            os.execvp(words[0], words + (['-c', ' '.join(line)] if line else []))
        case 'lose', [name] if name in ADDRESSES:
            lan.hosts[name].lose()
        case 'down', []:
            lan.down()
            shutil.rmtree(lan.home)
        case _:
            sys.exit(__doc__)


if __name__ == '__main__':
    main(*sys.argv[1:])
