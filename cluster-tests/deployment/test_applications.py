"""deploy/haproxy and deploy/wsgi in front of the cluster of deploy/three-hosts, with the ports opened as they advise.

The test runs in a network of its own, 10.0.0.0/24. The nodes and the applications are on its bridge, and each of the two
load balancers has a namespace. Needs haproxy, keepalived, curl, ip and unshare.
"""
import csv
import json
import os
import re
import signal
import socket
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from durus.client_storage import ClientStorage

import guide
from access import reads
from common import BINARY, DEPLOY, PATIENCE_S, Scene, attempt, end, http, need, run, shell, step, wait_for

NODES = {'n1': '10.0.0.1', 'n2': '10.0.0.2', 'n3': '10.0.0.3'}
BALANCERS = {'lb1': '10.0.0.11', 'lb2': '10.0.0.12'}
NETWORK = '10.0.0.0/24'
SHARED = '10.0.0.10'
STRANGER = '10.0.1.1'
PEERS = ','.join(f'{host}:3972' for host in NODES.values())
DIRECT = [f'{host}:2972' for host in NODES.values()]


def make_network():
    shell('mount -t tmpfs run /run; ip link set lo up; ip link add lan type bridge; ip link set lan up')
    # The bridge would otherwise take the hardware address of one of its ports.
    run('ip', 'link', 'set', 'lan', 'address', '02:00:00:00:00:01')
    for address in ['10.0.0.100', *NODES.values(), STRANGER]:
        run('ip', 'address', 'add', f'{address}/24', 'dev', 'lan')
    for name, address in BALANCERS.items():
        shell(f'''
            ip netns add {name}
            ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} master lan up
            ip -n {name} address add {address}/24 dev eth0
            ip -n {name} link set lo up
            ip -n {name} link set eth0 up
            ip -n {name} route add default dev eth0
        ''')


class Cluster:
    def __init__(self, scene):
        self.scene, self.processes = scene, {}
        for line in ['init shop', 'proxy web1', *(f'node {name}' for name in NODES)]:
            run(BINARY, 'cert', *line.split(), cwd=scene.home)
        example = (DEPLOY / 'three-hosts/packmaster.toml').read_text()
        (scene.home / 'packmaster.toml').write_text(guide.with_open_client_port(example, NETWORK))
        for name in NODES:
            self.start(name)

    def start(self, name):
        home = self.scene.home
        files = (f'--set=tls.{key}={home}/certs/node-{name}/{key}.pem' for key in ['ca', 'cert', 'key'])
        self.processes[name] = self.scene.spawn(name, BINARY, 'node', '--config', home / 'packmaster.toml',
                                                f'--set=listen.durus={NODES[name]}:2972',
                                                f'--set=node={name}', f'--set=data={home / name}', *files)

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def ctl(self, line, name='n1'):
        return run(BINARY, 'ctl', '--node', self.scene.home / name / 'ctl.sock', *line.split())

    def status(self, name='n1'):
        return json.loads(self.ctl('status --output json', name))

    def wait_healthy(self):
        """Returns the master."""
        wait_for('a healthy cluster', lambda: all(self.status(name)['verdict'] == 'healthy' for name in NODES))
        return self.status()['master']


class Balancer:
    def __init__(self, scene, name):
        self.scene, self.name, self.within = scene, name, ['ip', 'netns', 'exec', name]
        self.configuration = DEPLOY / 'haproxy/haproxy.cfg'
        self.start_haproxy()

    def start_haproxy(self):
        self.haproxy = self.scene.spawn(f'haproxy-{self.name}', *self.within,
                                        'haproxy', '-db', '-f', self.configuration)

    def open_to_the_network(self) -> None:
        """Until then, only its own host gets in."""
        wait_for('a client on its host', lambda: reads(self.within, '127.0.0.1:2972'))
        assert not any(reads([], f'{BALANCERS[self.name]}:{port}') for port in (2972, 2973))
        text = re.sub(r'bind 127.0.0.1(:297[23])', r'bind \1', self.configuration.read_text())
        self.configuration = self.scene.home / f'haproxy-{self.name}.cfg'
        self.configuration.write_text(text.replace('src 127.0.0.1', f'src 127.0.0.1 {NETWORK}'))
        end(self.haproxy)
        self.start_haproxy()

    def start_keepalived(self):
        files = self.scene.home / f'keepalived-{self.name}'
        self.scene.spawn(files.name, *self.within, 'keepalived', '--dont-fork', '--log-console', '--no-syslog', '--vrrp',
                         f'--use-file={DEPLOY}/haproxy/keepalived.conf', f'--pid={files}.pid', f'--vrrp_pid={files}-vrrp.pid')

    def has_address(self):
        return f'{SHARED}/24' in run('ip', '-n', self.name, 'address')

    def servers(self, backend):
        text = run(*self.within, 'curl', '--silent', '--fail', '--noproxy', '*', 'http://127.0.0.1:2970/stats;csv')
        return {row['svname']: row for row in csv.DictReader(text.splitlines())
                if row['# pxname'] == backend and row['svname'] in NODES}

    def wait_up(self, backend, *names):
        wait_for(f'{names} in {backend}', lambda: set(names) == {
            name for name, row in self.servers(backend).items() if row['status'].startswith('UP')})

    def sessions(self):
        return {name: int(row['scur']) for name, row in self.servers('ready').items()}

    def destinations(self, port):
        """The nodes that three new connections go to."""
        before = self.servers('ready')
        storages = [ClientStorage(BALANCERS[self.name], port) for _ in range(3)]
        after = self.servers('ready')
        for storage in storages:
            storage.close()
        wait_for('no clients', lambda: not any(self.sessions().values()))
        return {name for name in NODES if after[name]['stot'] != before[name]['stot']}


def other_than(name):
    return next(it for it in NODES if it != name)


def routing(cluster, balancer):
    step('HAProxy: each port leads to the right nodes')
    for _ in range(2):
        master = other_than(cluster.wait_healthy())
        cluster.ctl(f'promote {master}')
        balancer.wait_up('master', master)
        balancer.wait_up('ready', *NODES)
        assert (found := balancer.destinations(2973)) == {master}, found
    assert (found := balancer.destinations(2972)) == set(NODES), found
    drained = other_than(master)
    cluster.ctl(f'drain {drained}')
    balancer.wait_up('ready', *(set(NODES) - {drained}))
    cluster.ctl(f'drain {drained} --undo')
    balancer.wait_up('ready', *NODES)
    for source, answer in [('10.0.0.100', b'\0\0\0\1'), (STRANGER, b'')]:
        assert greet(source, (BALANCERS[balancer.name], 2972)) == answer, source


def greet(source, address):
    try:
        with socket.create_connection(address, PATIENCE_S, (source, 0)) as connection:
            connection.sendall(b'V\0\0\0\1')
            return connection.recv(4)
    except ConnectionError:
        return b''


def failures(scene, cluster, balancer):
    host = BALANCERS[balancer.name]
    ports = [f'{host}:2972', f'{host}:2973']
    step('HAProxy: a promote disconnects nobody')
    writers = scene.writers(ports, name='promoted', clients=4)
    cluster.ctl(f'promote {other_than(cluster.wait_healthy())}')
    writers.wait_for_progress()
    counts = writers.check(*ports)
    assert (counts['reconnects'], counts['unknown']) == (0, 0), counts

    master = cluster.wait_healthy()
    balancer.wait_up('master', master)
    step(f'HAProxy: the master {master} is killed')
    writers = scene.writers(ports, name='killed', clients=4)
    assert balancer.sessions()[master] > 0
    cluster.kill(master)
    writers.wait_for_progress()
    cluster.start(master)
    step(writers.check(*ports))

    master = cluster.wait_healthy()
    balancer.wait_up('master', master)
    balancer.wait_up('ready', *NODES)
    step(f'HAProxy: the master {master} is frozen')
    writers = scene.writers(ports, name='frozen', clients=4)
    assert balancer.sessions()[master] > 0
    cluster.processes[master].send_signal(signal.SIGSTOP)
    writers.wait_for_progress()
    cluster.processes[master].send_signal(signal.SIGCONT)
    cluster.wait_healthy()
    step(writers.check(*DIRECT))


def shared_address(scene, balancers):
    def holder():
        holders = [it for it in balancers if it.has_address()]
        return len(holders) == 1 and holders[0]

    first = wait_for('one holder of the address', holder)
    [second] = [it for it in balancers if it is not first]
    step(f'keepalived: HAProxy on {first.name} is killed')
    writers = scene.writers([f'{SHARED}:2972'], name='shared')
    first.haproxy.kill()
    wait_for('the address to move', lambda: holder() is second)
    writers.wait_for_progress()
    first.start_haproxy()
    step(writers.check(f'{SHARED}:2972'))

    step(f'keepalived: {second.name} is cut off')
    run('ip', 'link', 'set', second.name, 'nomaster')
    wait_for('the address to move back', lambda: holder() is first)
    step(scene.writers([f'{SHARED}:2972'], name='cut').check(f'{SHARED}:2972'))


class Shop:
    """gunicorn with the example, and customers who never repeat a request."""

    def __init__(self, scene, name, address, port):
        self.name, self.url, self.log = name, f'http://127.0.0.1:{port}/orders', scene.home / f'{name}.log'
        scene.spawn(name, sys.executable, '-B', '-m', 'gunicorn', f'--bind=127.0.0.1:{port}', cwd=DEPLOY / 'wsgi',
                    env=dict(os.environ, DURUS_ADDRESS=str(address), HOME=str(scene.home)))
        wait_for('gunicorn', lambda: http(self.url, timeout=PATIENCE_S)[0] == 200)
        self.numbers, self.ended = {}, threading.Event()
        pool = scene.enter_context(ThreadPoolExecutor())
        scene.callback(self.ended.set)
        self.counts = [0] * 3
        self.customers = [pool.submit(self.order, i) for i in range(len(self.counts))]
        self.wait_for_progress()

    def put(self, key):
        status, text = http(urllib.request.Request(f'{self.url}/{key}', method='PUT'), b'tea', PATIENCE_S)
        assert status == 200, (status, text)
        return json.loads(text)

    def order(self, customer):
        while not self.ended.wait(0.03):
            key = f'{self.name}-{customer}-{self.counts[customer]}'
            self.numbers[key] = self.put(key)
            self.counts[customer] += 1

    def wait_for_progress(self):
        before = list(self.counts)
        wait_for('more orders', lambda: any(it.done() for it in self.customers)
                 or all(now >= then + 5 for now, then in zip(self.counts, before)))
        for failed in filter(lambda it: it.done(), self.customers):
            raise AssertionError('a request has failed') from failed.exception()

    def losses(self):
        return self.log.read_text().count('lost the database')

    def check(self):
        self.wait_for_progress()
        self.ended.set()
        for customer in self.customers:
            customer.result()
        key, number = next(iter(self.numbers.items()))
        assert self.put(key) == number
        stored = json.loads(http(self.url, timeout=PATIENCE_S)[1])
        assert {key: number for key, number in stored.items() if key.startswith(self.name)} == self.numbers
        assert sorted(stored.values()) == list(range(1, len(stored) + 1)), 'an order was taken twice'
        step(f'{len(self.numbers)} orders, {self.losses()} lost connections')


def shop_behind_a_proxy(scene, cluster):
    path = scene.home / 'proxy.sock'
    words = [BINARY, 'proxy', '--listen', path, '--nodes', PEERS, '--tls', scene.home / 'certs/proxy-web1']
    proxy = scene.spawn('proxy', *words)
    wait_for('the proxy', lambda: run(BINARY, 'proxy', 'status', path))
    shop = Shop(scene, 'proxied', path, 8000)
    [followed] = wait_for('its node', lambda: [it['node'] for it in cluster.status()['proxies']['connected']])
    if cluster.wait_healthy() != followed:
        cluster.ctl(f'promote {followed}')
    step(f'gunicorn and a proxy: its node, the master {followed}, is killed; then the proxy')
    cluster.kill(followed)
    shop.wait_for_progress()
    assert shop.losses() == 0, shop.log.read_text()
    cluster.start(followed)
    proxy.kill()
    wait_for('the application to notice', shop.losses)
    scene.spawn('proxy', *words)
    shop.check()


def shop_behind_haproxy(scene, cluster, balancer):
    master = cluster.wait_healthy()
    balancer.wait_up('master', master)
    balancer.wait_up('ready', *NODES)
    shop = Shop(scene, 'balanced', f'{BALANCERS[balancer.name]}:2973', 8001)
    step(f'gunicorn and HAProxy: the master {master} is killed')
    cluster.kill(master)
    shop.check()
    assert shop.losses() > 0
    cluster.start(master)


def main():
    need('haproxy', 'keepalived', 'curl', 'ip', 'unshare')
    if sys.argv[1:] != ['--unshared']:
        os.execvp('unshare', ['unshare', '--net', '--mount', sys.executable, '-B', '-u', __file__, '--unshared'])
    make_network()
    assert 'WARNING' not in attempt('haproxy', '-c', '-f', DEPLOY / 'haproxy/haproxy.cfg').stderr
    with Scene('applications') as scene:
        cluster = Cluster(scene)
        balancers = [Balancer(scene, name) for name in BALANCERS]
        for balancer in balancers:
            balancer.open_to_the_network()
            balancer.start_keepalived()
        routing(cluster, balancers[0])
        failures(scene, cluster, balancers[0])
        shop_behind_haproxy(scene, cluster, balancers[0])
        shop_behind_a_proxy(scene, cluster)
        shared_address(scene, balancers)


main()
