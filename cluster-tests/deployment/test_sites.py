"""A second site behind a round trip of 100 ms and 1 % loss, from its set-up to the rescue and back, as deploy/guides/sites.md says.

Needs ip (iproute2), nsenter (util-linux) and /dev/net/tun. Prints the figures of that document. To measure with more
data, or with another congestion control of TCP:

    SITES_MIB=64 SITES_TCP=cubic cluster-tests/deployment/run sites
"""
import bisect
import json
import logging
import os
import random
import re
import statistics
import sys
import time
from datetime import datetime

from durus.connection import Connection
from durus.file_storage import FileStorage
from durus.persistent_list import PersistentList

import guide
from common import DEPLOY, Scene, need, run, skip, step, wait_for
from sites import ADDRESSES, FIRST, ROUND_TRIP_MS, SECOND, Sites, blocks, durus

# The size of the first file, and of what the second site misses while the line is down.
MIB = int(os.environ.get('SITES_MIB', 2))
PIECE = 64 << 10
LAG_SECONDS = int(os.environ.get('SITES_LAG_S', 3))
# Longer than every limit after which a silent node or connection is given up.
OUTAGE_S = 6
CONNECT = '''
import json, os, sys, time
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_list import PersistentList
connection = Connection(ClientStorage(address=(sys.argv[1], 2972)))
root = connection.get_root()
'''


def client(sites, node, script):
    """Runs a stock client of this node on the application's host of its site. Returns the JSON that it prints."""
    host = sites.on('app1' if node in FIRST else 'app2')
    return json.loads(run(*host, sys.executable, '-c', CONNECT + script, ADDRESSES[node]))


def commit_ms(sites, node):
    """The times of some commits, ascending."""
    return client(sites, node, '''
took = []
for number in range(9):
    root['probe'][0] = number
    began = time.monotonic()
    connection.commit()
    took.append((time.monotonic() - began) * 1e3)
print(json.dumps(sorted(took)))''')


def voters(sites, asked):
    return [name for name, row in sites.status(asked)['nodes'].items() if row['role'] != 'learner' or row['raft_voter']]


def wait_until_caught_up(sites, names, source):
    """Waits until these nodes are in step, with everything that `source` has committed now."""
    now = sites.status(source)['nodes'][source]
    for name in names:
        def has_it():
            row = sites.status(name)['nodes'][name]
            return row['in_step'] and row['generation'] == now['generation'] and row['seq'] >= now['committed_seq']
        wait_for(f'{name} to catch up', has_it, patience_s=120 + 10 * MIB)


def start_first_site(sites):
    logging.getLogger('durus').setLevel(logging.WARNING)
    file = sites.home / 'site.durus'
    connection = Connection(FileStorage(str(file)))
    root = connection.get_root()
    root['probe'], root['bulk'] = PersistentList([0]), PersistentList()
    root['old'] = PersistentList(PersistentList([random.randbytes(PIECE)]) for _ in range((MIB << 20) // PIECE))
    connection.commit()
    connection.get_storage().close()
    example = guide.with_open_client_port((DEPLOY / 'three-hosts' / 'packmaster.toml').read_text(), '10.0.0.0/24')
    for name in FIRST:
        sites.configure(name, f'import = "{file}"\n{example}')
    sites.start(*FIRST)
    wait_for('the first site', lambda: sites.status('n1')['verdict'] == 'healthy')


def add_second_site(sites):
    configuration, commands = blocks('Set it up')
    opened = 'listen.durus = "0.0.0.0:2972"\nlisten.allow.durus = ["10.0.1.0/24"]'
    closed = 'listen.durus = "127.0.0.1:2972"'
    assert closed in configuration
    configuration = configuration.replace(closed, opened)
    for name in SECOND:
        sites.configure(name, configuration.replace('advertise = "10.0.1.4"', f'advertise = "{ADDRESSES[name]}"'))
    carried = sites.carried()
    sites.type(commands)
    wait_until_caught_up(sites, SECOND, 'n1')
    for name in SECOND:
        row = sites.status(name)['nodes'][name]
        assert row['role'] == 'learner' and row['fetched_bytes'] >= MIB << 20, row
        step(f'{name} has fetched {row["rebases"]["last"]}')
    step(f'{(sites.carried() - carried) / 2**20:.1f} MiB went over the line for a file of {MIB} MiB')
    near, far = commit_ms(sites, 'n1'), commit_ms(sites, 'n4')
    assert far[0] > ROUND_TRIP_MS, f'the line is not as slow as this test says: {far}'
    step(f'a commit takes {statistics.median(near):.1f} ms at n1, and {statistics.median(far):.0f} ms at n4')


def measure_lag(sites):
    """Compares when the files of n1 and n4 reach each length."""
    began, carried, samples = time.monotonic(), sites.carried(), []
    while time.monotonic() < began + LAG_SECONDS:
        samples.append((time.monotonic(), *(sites.file(name).stat().st_size for name in ('n1', 'n4'))))
        time.sleep(0.005)
    rate = (sites.carried() - carried) / (time.monotonic() - began)
    far = [length for _, _, length in samples]
    written = [now for before, now in zip(samples, samples[1:]) if now[1] > before[1] and now[1] <= far[-1]]
    lags = sorted((samples[bisect.bisect_left(far, length)][0] - at) * 1e3 for at, length, _ in written) or [0]
    step(f'lag of {len(lags)} writes: median {statistics.median(lags):.0f} ms, 99 % {lags[len(lags) * 99 // 100]:.0f} ms, '
         f'greatest {lags[-1]:.0f} ms; the line carries {rate / 1e3:.0f} kB/s')


def follows(sites, name):
    """What the page says that the runbook names for monitoring."""
    ask = 'import http.client as h; c = h.HTTPConnection("127.0.0.1:4972"); c.request("GET", "/slave?lag_bytes=1048576")'
    return {'200': True, '503': False}[run(*sites.on(name), sys.executable, '-c', ask + '; print(c.getresponse().status)').strip()]


def line_fails(sites, writers):
    wait_for('the page of n4 to show that it follows', lambda: follows(sites, 'n4'))
    sites.line(up=False)
    back = time.monotonic() + OUTAGE_S
    client(sites, 'n1', f'''
for _ in range({(MIB << 20) // PIECE}):
    root['bulk'].append(PersistentList([os.urandom({PIECE})]))
    connection.commit()
print(0)''')
    time.sleep(max(0, back - time.monotonic()))
    # Commits that waited for the second site in any way could not go on now.
    writers.wait_for_progress()
    wait_for('the page of n4 to show the outage', lambda: not follows(sites, 'n4'))
    summary = sites.status('n1')['summary']
    assert 'in sync, but the learners n4, n5, n6 are not' in summary, summary
    behind = sites.file('n1').stat().st_size - sites.file('n4').stat().st_size
    assert behind > MIB << 20, behind
    sites.line(up=True)
    began, carried = time.monotonic(), sites.carried()
    wait_until_caught_up(sites, SECOND, 'n1')
    step(f'three learners have caught up with {behind / 2**20:.1f} MiB each in {time.monotonic() - began:.1f} s; '
         f'{(sites.carried() - carried) / 2**20:.1f} MiB went over the line')


def pack(sites, writers):
    """n4 and n5 run during the pack, and n6 does not."""
    fetched = {name: sites.status(name)['nodes'][name]['fetched_bytes'] for name in SECOND}
    sites.kill('n6')
    fetched['n6'] = 0
    writers.wait_for_progress()
    began, carried = time.monotonic(), sites.carried()
    sites.ctl('n1', 'pack', '--wait')
    sites.start('n6')
    wait_for('the new generation on n1', lambda: sites.status('n1')['nodes']['n1']['generation'] == 2)
    wait_until_caught_up(sites, SECOND, 'n1')
    packed = sites.file('n1').stat().st_size
    for name in SECOND:
        row = sites.status(name)['nodes'][name]
        more = row['fetched_bytes'] - fetched[name]
        step(f'{name} has fetched {more} bytes for a packed file of {packed}')
        assert row['generation'] == 2 and more < packed / 10, row
    assert row['rebases']['last']['method'] == 'tail', row['rebases']
    step(f'pack and rebase: {time.monotonic() - began:.1f} s, {(sites.carried() - carried) / 2**20:.1f} MiB over the line')


def lose_first_site(sites, writers):
    """The line fails shortly before the hosts do, so there is certainly a loss. Returns the time of the cut."""
    sites.line(up=False)
    cut = time.monotonic()
    writers.wait_for_progress()
    sites.kill(*FIRST)
    writers.stop()
    return cut


def rescue(sites):
    """Returns clients of the new cluster, the chosen node, and the time of its last commit in `rescue show`."""
    show, apply, members = blocks('The first site is lost')
    began = time.monotonic()
    wait_for('the second site to miss the master', lambda: all(not sites.status(name)['master'] for name in SECOND))
    text = sites.type(show)
    print(text)
    best, advised = re.search(r'(n\d) has the most data', text)[1], re.search(r'next: (.*)', text)[1]
    stated = re.search(rf'(?m)^ {best} +\d+ +\d+ +\d+ +(\S+)', text)[1]
    assert advised in apply, advised
    theirs, ours = (sites.file(name).read_bytes() for name in (max(FIRST, key=lambda it: sites.file(it).stat().st_size), best))
    assert theirs.startswith(ours) and theirs != ours, 'the file of the second site is a beginning of that of the first'
    # The runbook is written for the case that n4 has most.
    renamed = {'n4': best, best: 'n4'}
    sites.type(apply, renamed)
    wait_for('a master', lambda: sites.status(best)['master'] == best)
    step(f'{best} takes commits, {time.monotonic() - began:.1f} s after the loss')
    writers = sites.scene.writers(durus([best]), name='second', within=sites.on('app2'))
    sites.type(members, renamed)
    step(f'three voters again, {time.monotonic() - began:.1f} s after the loss')
    assert sites.status(best)['survives_failures'] == 1
    return writers, best, stated


def check_loss(sites, writers, master, stated, cut):
    """The lost commits are the last ones, and none of them is older than `rescue show` has stated."""
    stored = client(sites, master, f'''
print(json.dumps({{name: [n for chunk in root['writers'][name] for n in chunk] for name in {writers.names}}}))''')
    lost, begun_last = [], 0
    for name in writers.names:
        lines = [line.split() for line in (writers.journal / f'{name}.journal').read_text().splitlines()]
        acknowledged = [(int(number), float(at)) for kind, number, at in lines if kind == 'A']
        kept = len(stored[name])
        assert stored[name] == [number for number, _ in acknowledged[:kept]], f'{name} has lost more than its last commits'
        lost += [at for _, at in acknowledged[kept:]]
        # A client begins a commit after the answer to the one before.
        begun_last = max(begun_last, acknowledged[kept - 2][1])
    assert lost, 'commits after the cut cannot have arrived'
    assert min(lost) > begun_last, 'a commit is kept that began after a lost one was acknowledged'
    stated_at = datetime.fromisoformat(stated).timestamp() - (time.time() - time.monotonic())
    assert min(lost) > stated_at, f'a commit is lost that was acknowledged before {stated}'
    step(f'{len(lost)} of {sum(writers.acknowledged())} commits are lost; the first of them was acknowledged '
         f'at {(min(lost) - cut) * 1e3:+.0f} ms from the cut, and at {(min(lost) - stated_at) * 1e3:+.0f} ms from the stated time')


def first_site_returns(sites, writers, master):
    """Its hosts start their nodes, which the runbook warns of. Then they are brought back as it says."""
    stop, rejoin = blocks('The first site returns')
    epoch = sites.status(master)['epoch']
    sites.start(*FIRST)
    wait_for('the old cluster to go on', lambda: sites.status('n1')['master'] in FIRST)
    client(sites, 'n1', 'root["stray"] = 1; connection.commit(); print(0)')
    sites.line(up=True)
    for name in FIRST:
        wait_for(f'{name} to hear of the new cluster', lambda: '`packmaster ctl rescue`' in (sites.home / f'{name}.log').read_text())
    writers.wait_for_progress()
    time.sleep(OUTAGE_S)
    for name in FIRST:
        assert 'cluster that was replaced' not in (sites.home / f'{name}.log').read_text(), f'{name} has given up a cluster that works'
    assert sites.status(master)['epoch'] == epoch, 'the old cluster has disturbed the new one'
    sites.type(stop)
    orphans = sites.type(rejoin)
    assert all(re.search(rf'{name} +\S+\.orphan', orphans) for name in FIRST), orphans
    assert sites.status(master)['epoch'] == epoch, 'learners have caused an election'
    assert client(sites, 'n1', 'print(json.dumps("stray" in root))') is False
    assert voters(sites, master) == SECOND


def move_back(sites):
    sites.type(*blocks('Move back'))
    status = sites.status('n1')
    assert status['master'] in FIRST and status['survives_failures'] == 1, status
    assert voters(sites, 'n1') == FIRST


def main():
    need('ip', 'nsenter')
    if not os.path.exists('/dev/net/tun'):
        skip('the kernel has no /dev/net/tun')
    with Scene('sites') as scene:
        sites = Sites(scene, os.environ.get('SITES_TCP'))
        start_first_site(sites)
        writers = scene.writers(durus(FIRST), name='first', within=sites.on('app1'))
        epoch = sites.status('n1')['epoch']
        add_second_site(sites)
        measure_lag(sites)
        line_fails(sites, writers)
        assert sites.status('n1')['epoch'] == epoch, sites.ctl('n1', 'history')
        pack(sites, writers)
        assert sites.status('n1')['epoch'] == epoch + 1, sites.ctl('n1', 'history')
        cut = lose_first_site(sites, writers)
        later, master, stated = rescue(sites)
        check_loss(sites, writers, master, stated, cut)
        first_site_returns(sites, later, master)
        move_back(sites)
        later.wait_for_progress()
        step(f'since the rescue: {later.check(*durus([master]))}')
        wait_for('equal files', lambda: len({sites.file(name).read_bytes() for name in FIRST + SECOND}) == 1)


main()
