"""Starts a playground with the command in the arguments, and does what its welcome suggests, as printed.

Each command runs as soon as the one before it has had its effect. A stock client commits after the failover and after
a pack. Prints the commands as one line of JSON.
"""
import json
import re
import subprocess
import sys
import textwrap
import time

from durus.client_storage import ClientStorage
from durus.connection import Connection


def read_welcome(playground):
    lines = []
    for line in playground.stdout:
        lines.append(line)
        if line.startswith('Ctrl-C'):
            return ''.join(lines)
    raise AssertionError('the playground has exited: ' + ''.join(lines))


def wait_until(what, is_done):
    print('waiting for', what, file=sys.stderr)
    while not is_done():
        time.sleep(0.1)


class Visitor:

    def __init__(self, welcome):
        self.example = textwrap.dedent(re.search(r'(?s)  from durus.*?\n\n', welcome)[0])
        self.ports = dict(re.findall(r'(n\d)  durus 127.0.0.1:(\d+)', welcome))
        self.first_master = re.search(r'(n\d) is master', welcome)[1]
        lines = welcome.split('Try next')[1].split('\n\n')[1].splitlines()
        self.export = lines.pop(0) if 'export PATH' in lines[0] else ''
        self.commands = [line.strip() for line in lines if not line.startswith('  #')]
        self.ctl = self.commands[0].removesuffix('status --watch')

    def shell(self, line):
        print('$', line, file=sys.stderr)
        return ['sh', '-ec', f'{self.export}\n{line}']

    def run(self, line):
        return subprocess.run(self.shell(line), stdout=subprocess.PIPE, text=True, check=True).stdout

    def status(self):
        return json.loads(self.run(self.ctl + 'status --output json'))

    def has_failed_over(self):
        status = self.status()
        return status['verdict'] != 'unavailable' and status['master'] != self.first_master

    def watch(self, line):
        with subprocess.Popen(self.shell('exec ' + line), stdout=subprocess.PIPE, text=True) as watch:
            try:
                assert any('master' in shown for shown in watch.stdout)
            finally:
                watch.terminate()

    def follow_suggestions(self):
        watch, pack, kill_master, promote, history, lose_disk = self.commands
        assert 'nothing to pack' in self.run(pack)
        self.watch(watch)
        subprocess.run([sys.executable, '-c', self.example], check=True)
        self.run(kill_master)
        wait_until('another master', self.has_failed_over)
        self.run(promote)
        successor = promote.split()[-1]
        assert f'elect {successor}' in self.run(history)

        connection = Connection(ClientStorage(port=int(self.ports[successor])))
        connection.get_root()['greeting'] += ', failover'
        connection.commit()
        assert 'generation 2 is current' in self.run(pack)
        connection.abort()
        connection.get_root()['greeting'] += ', pack'
        connection.commit()

        wait_until('the killed node', lambda: self.status()['verdict'] == 'healthy')
        self.run(lose_disk)
        wait_until('advice', lambda: any('member replace' in line for line in self.status()['next']))
        connection = Connection(ClientStorage(port=int(self.ports[self.first_master])))
        assert connection.get_root()['greeting'] == 'hello, failover, pack'


def main():
    with subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE, text=True) as playground:
        try:
            visitor = Visitor(read_welcome(playground))
            visitor.follow_suggestions()
        finally:
            playground.terminate()
    assert playground.returncode == 0
    print(json.dumps(visitor.commands))


if __name__ == '__main__':
    main()
