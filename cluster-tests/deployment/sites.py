"""Two sites for test_sites.py: hosts, the line between them, and an operator who types what deploy/guides/sites.md says.

A host has a network namespace, and its own /etc/packmaster, /var/lib and /run. So the paths and addresses of the
runbook are used as they are. No systemd runs there: `systemctl start` and `stop` start and end the node's process.
"""
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from common import BINARY, DEPLOY, WORKLOADS, end, run, step, wait_for

FIRST, SECOND = ['n1', 'n2', 'n3'], ['n4', 'n5', 'n6']
# The applications of each site. The administrator works on `app2`.
ADDRESSES = {
    'n1': '10.0.0.1', 'n2': '10.0.0.2', 'n3': '10.0.0.3', 'app1': '10.0.0.10',
    'n4': '10.0.1.4', 'n5': '10.0.1.5', 'n6': '10.0.1.6', 'app2': '10.0.1.10',
}
NEAR, FAR = [0, 1, 2, 3], [4, 5, 6, 7]
ROUND_TRIP_MS = 100
LOSS_PERMILLE = 10


def durus(names):
    return [f'{ADDRESSES[name]}:2972' for name in names]


def blocks(heading):
    """The indented blocks of this section of the runbook."""
    section = (DEPLOY / 'guides/sites.md').read_text().split(f'\n## {heading}\n')[1].split('\n## ')[0]
    found = re.findall(r'\n\n((?:    .*\n+)+)', f'\n{section}\n')
    return [re.sub(r'(?m)^    ', '', block).strip() for block in found]


class Sites:

    def __init__(self, scene, congestion_control=None):
        self.scene, self.home = scene, scene.home
        self.nodes, self.hosts = {}, {}
        # Rust's tests remove namespaces with such names if the process is gone.
        spaces = {name: f'pmtest-{os.getpid()}-{name}' for name in ADDRESSES}
        for space in spaces.values():
            run('ip', 'netns', 'add', space)
            scene.callback(run, 'ip', 'netns', 'delete', space)
        # A switch that waits for the processor makes the line slower than it is meant to be.
        switch = ['nice', '-n', -10, sys.executable, '-B', WORKLOADS / 'switch.py', 1, *spaces.values()]
        self.switch = scene.spawn('switch', *switch, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.switch.stdout.readline() == 'ok\n', (self.home / 'switch.log').read_text()
        self.line(up=True)
        (self.home / 'bin').mkdir()
        (self.home / 'bin' / 'packmaster').symlink_to(Path(BINARY).resolve())
        self.environment = {'PATH': f'{self.home}/bin:{os.environ["PATH"]}'}
        self.administrator = {**self.environment, 'PACKMASTER_TLS': str(self.home / 'certs' / 'admin-ann')}
        run(BINARY, 'cert', 'init', 'shop', cwd=self.home)
        run(BINARY, 'cert', 'admin', 'ann', '--role', 'admin', cwd=self.home)
        for station, (name, space) in enumerate(spaces.items(), 1):
            self.make_host(name, space, station, f'congctl {congestion_control}' if congestion_control else '')

    def make_host(self, name, space, station, route_options):
        root = self.home / name
        for directory in 'etc', 'lib', 'run/packmaster':
            (root / directory).mkdir(parents=True)
        if name in FIRST + SECOND:
            run(BINARY, 'cert', 'node', name, cwd=self.home)
            shutil.copytree(self.home / 'certs' / f'node-{name}', root / 'etc' / 'packmaster' / 'tls')
        # The process keeps the host's mounts until its standard input ends.
        host = self.scene.spawn(f'host-{name}', 'ip', 'netns', 'exec', space, 'sh', '-ec', f'''
            ip link set lo up
            ip link set eth0 address 02:00:00:00:00:{station:02x} up
            ip address add {ADDRESSES[name]}/16 dev eth0 noprefixroute
            ip route add 10.0.0.0/16 dev eth0 {route_options}
            mount -t overlay overlay -o lowerdir={root}/etc:/etc /etc
            mount --bind {root}/lib /var/lib
            mount --bind {root}/run /run
            echo up
            exec cat''', stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert host.stdout.readline() == 'up\n', (self.home / f'host-{name}.log').read_text()
        self.hosts[name] = host

    def on(self, name):
        """The first words of a command that runs on this host."""
        return ['nsenter', '--target', self.hosts[name].pid, '--net', '--mount']

    def tell_switch(self, line):
        print(line, file=self.switch.stdin, flush=True)
        return self.switch.stdout.readline().strip()

    def line(self, up):
        cut = [] if up else [pair for a in NEAR for b in FAR for pair in ([a, b], [b, a])]
        faults = {'far': FAR, 'cut': cut, 'loss': LOSS_PERMILLE, 'delay_ms': [ROUND_TRIP_MS / 2] * 2}
        assert self.tell_switch(json.dumps(faults)) == 'ok'

    def carried(self):
        """Bytes over the line so far, in both directions, with all headers."""
        return int(self.tell_switch('carried'))

    def configure(self, name, text):
        (self.home / name / 'etc' / 'packmaster' / 'packmaster.toml').write_text(text)

    def file(self, name):
        return self.home / name / 'lib' / 'packmaster' / 'current.durus'

    def start(self, *names):
        for name in names:
            assert name not in self.nodes, f'{name} runs already'
            self.nodes[name] = self.scene.spawn(
                name, *self.on(name), 'packmaster', 'node', '--config', '/etc/packmaster/packmaster.toml',
                '--set', f'node={name}', env={**self.environment, 'RUNTIME_DIRECTORY': '/run/packmaster'})

    def stop(self, *names):
        for name in names:
            node = self.nodes.pop(name)
            end(node)
            # A node that is just starting has no handler yet. systemd counts both as clean.
            assert node.returncode in (0, -signal.SIGTERM), f'{name} has ended with {node.returncode}'

    def kill(self, *names):
        for name in names:
            self.nodes[name].kill()
        for name in names:
            self.nodes.pop(name).wait()

    def ctl(self, name, *words):
        """Asks a node through the socket on its host, so the answer does not cross the line."""
        return json.loads(run(*self.on(name), 'packmaster', 'ctl', *words, '--output', 'json', env=self.environment))

    def status(self, name):
        """The status as this node sees it, with the rows of the nodes by name."""
        status = self.ctl(name, 'status')
        return {**status, 'nodes': {row['name']: row for row in status['nodes']}}

    def type(self, block, renamed=None):
        """Types each line on the hosts that its comment names, or as the administrator. Returns the last output."""
        output = ''
        for line in block.splitlines():
            line = re.sub(r'\bn\d\b', lambda name: (renamed or {}).get(name[0], name[0]), line)
            command, _, hosts = (part.strip() for part in line.partition('# on '))
            words, hosts = command.split(), re.findall(r'n\d', hosts)
            step(f'  $ {" ".join(line.split())}')
            if words[0] == 'export':
                self.administrator.update([words[1].split('=')])
            elif words[0] == 'systemctl':
                {'start': self.start, 'stop': self.stop}[words[1]](*hosts)
            else:
                if words[2:4] in (['member', 'add'], ['member', 'replace']):
                    self.wait_for_advice(' '.join(words[:5]))
                output = self.command(command, *hosts)
        return output

    def wait_for_advice(self, command):
        """The runbook says to let a node in when the status suggests it."""
        wait_for(command, lambda: command in self.command('packmaster ctl status --output json'))

    def command(self, command, host=None):
        for name, node in self.nodes.items():
            assert node.poll() is None, f'{name} has ended by itself'
        where, environment = (host, self.environment) if host else ('app2', self.administrator)
        if 'ctl rescue' in command:
            environment = {**environment, 'PACKMASTER_TLS': self.administrator['PACKMASTER_TLS']}
        return run(*self.on(where), 'sh', '-c', command, env=environment, timeout=600)
