"""A real Prometheus scrapes a playground through real faults. Every alert must fire and clear.

The rules are those of deploy/monitoring, with seconds in place of their minutes and hours. promtool tests the real times.
"""
import base64
import contextlib
import http.server
import json
import os
import re
import socket
import subprocess
import threading
import time
from urllib.parse import urlencode

import jsonschema
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
from google.protobuf import json_format
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from playground import BINARY, NAMES, ROOT, Playground, get, wait_for

DEPLOY = ROOT / 'deploy/monitoring'
RULES = (DEPLOY / 'alerts.yml').read_text()
RUNBOOK = (ROOT / 'deploy/guides/trouble.md').read_text()


def run(*words, **options):
    subprocess.run(words, check=True, text=True, **options)


class Prometheus:
    def __init__(self, play):
        self.play, self.fired, self.began = play, set(), time.time()
        self.address = f'127.0.0.1:{play.port_base + 9}'
        rules = re.sub(r'\[\d+[mh]', '[6s', re.sub(r'for: \w+', 'for: 1s', RULES))
        # The nodes report this problem for an hour, which becomes seconds like the other times.
        lost = 'packmaster_problem{code="transactions_lost"}'
        rules = rules.replace(lost, f'{lost} unless {lost} offset 6s')
        (play.home / 'alerts.yml').write_text(rules.replace('> 2 * 86400', '> 2'))
        config = (DEPLOY / 'prometheus.yml').read_text().replace('15s', '1s')
        targets = json.dumps([node['http'] for node in play.nodes.values()])
        config = re.sub('- targets: .*', f'- targets: {targets}', config).replace('# - {', '- {')
        (play.home / 'prometheus.yml').write_text(config.replace(':9100', f':{play.port_base + 8}').replace(':9101', f':{play.port_base + 19}'))
        play.spawn('prometheus', '--config.file', play.home / 'prometheus.yml', '--storage.tsdb.path', play.home / 'tsdb',
                   '--web.listen-address', self.address)
        wait_for('scrapes', lambda: len(self.ask('query', query='count_over_time(packmaster_verdict[1m]) > 1')['result']) == 3)

    def ask(self, what, **parameters):
        return json.loads(get(f'http://{self.address}/api/v1/{what}?{urlencode(parameters)}'))['data']

    def firing(self):
        return {it['labels']['alertname'].removeprefix('Packmaster') for it in self.ask('alerts')['alerts'] if it['state'] == 'firing'}

    def expect(self, *names, meanwhile=lambda: None):
        """Waits for these alerts, and then types the commands of their runbooks."""
        missing = set(names)

        def have_fired():
            meanwhile()
            missing.difference_update(self.firing())
            return not missing

        wait_for(missing, have_fired)
        self.fired.update(names)
        for name in names:
            section = RUNBOOK.split(f'### Packmaster{name}\n')[1].split('\n#')[0]
            for line in re.findall('`packmaster (.*?)`', section):
                self.play.type(line)

    def expect_none(self):
        self.play.wait_healthy()
        try:
            wait_for('all alerts to clear', lambda: not self.ask('alerts')['alerts'])
        except AssertionError as error:
            raise AssertionError(self.ask('alerts')) from error


def check_metrics(play):
    for name in NAMES:
        run('promtool', 'check', 'metrics', input=get(play.url(name, '/metrics')))


def follow(play):
    play.follower = play.spawn(BINARY, 'replicate', '-s', f'node:{play.nodes["n1"]["peer"]}', '-d', play.home / 'replica.durus',
                               '--follow', '--archive', play.home / 'archive', '--archive-every', '1s',
                               '--http', f'127.0.0.1:{play.port_base + 8}', stdout=subprocess.DEVNULL)


def standby(play, prometheus):
    run('promtool', 'check', 'metrics', input=get(f'http://127.0.0.1:{play.port_base + 8}/metrics'))
    later_format = play.home / 'archive/v99-t0001'
    later_format.mkdir()
    (later_format / 'object').touch()
    prometheus.expect('ArchiveBehind')
    (later_format / 'object').unlink()
    later_format.rmdir()
    play.follower.terminate()
    prometheus.expect('ReplicaDown')
    play.follower.wait()
    follow(play)


def stop_proxy(proxy):
    """A proxy that is killed does not leave the cluster, which then warns that it has none left."""
    proxy.terminate()
    proxy.wait()


def kills(play, prometheus):
    play.type(f'cert proxy waiting --dir {play.home}/certs')
    play.promote('n3')
    play.kill('n3')
    prometheus.expect('Failover', 'NodeDown', 'Degraded')
    play.launch('n3')
    play.quarantine_n3()
    proxy = play.spawn(BINARY, 'proxy', '--listen', play.home / 'waiting.sock', '--nodes', play.env['PACKMASTER_NODES'],
                       '--tls', play.home / 'certs/proxy-waiting', f'--set=listen.http=127.0.0.1:{play.port_base + 19}')
    prometheus.expect('Unavailable', 'Quarantined', 'ReplicaBehind', 'NodeNotInSync', 'ProxyNotReady', 'Problem')
    play.launch('n2')
    play.wait_healthy()
    stop_proxy(proxy)


def packs(play, prometheus):
    play.type('ctl config set pack.rate 10KB')
    play.type('ctl pack')
    check_metrics(play)
    prometheus.expect('PackSlow')
    wait_for('the end of the pack', lambda: prometheus.ask('query', query='min(packmaster_packs_total{outcome="done"}) == 1')['result'])
    play.wait_healthy()
    play.type('ctl config set pack.rate 10KB')
    play.type('ctl pack')
    for _ in range(4):
        wait_for('the pack', lambda: play.status()['pack'])
        play.promote('n1' if play.status()['master'] == 'n2' else 'n2')
    prometheus.expect('PackInterrupted')
    play.type('ctl pack --cancel')
    play.type('ctl config set pack.rate default')
    prometheus.expect('PackCancelled')


def fill(play, free):
    disk = os.statvfs(play.home / 'n3')
    # The node may take the last block first.
    with open(play.home / 'n3/ballast', 'ab', buffering=0) as ballast, contextlib.suppress(OSError):
        ballast.write(bytes(disk.f_bavail * disk.f_frsize - free))


def full_disk(play, prometheus):
    play.promote('n1')
    fill(play, 2 << 20)
    prometheus.expect('NodeFailing', 'NoSpaceForPack')
    fill(play, 0)
    prometheus.expect('DiskFull')
    (play.home / 'n3/ballast').unlink()


def removed_file(play, prometheus):
    fill(play, 2 << 20)
    (play.home / 'n3/current.durus').resolve().unlink()
    prometheus.expect('DataFileRemoved')
    (play.home / 'n3/ballast').unlink()


def slow_disks(play, prometheus):
    (play.home / 'delay').write_text('300')
    prometheus.expect('SlowDisk', 'SlowCommits')
    (play.home / 'delay').write_text('0')


def compete(rivals):
    for rival in rivals:
        rival.abort()
        rival.get_root()['shared']['winner'] = id(rival)
    for rival in rivals:
        with contextlib.suppress(ConflictError):
            rival.commit()


def bad_clients(play, prometheus):
    with socket.create_connection(play.nodes['n1']['durus'].split(':')) as greedy:
        greedy.sendall(b'B\x7f\xff\xff\xff')
        prometheus.expect('LimitExceeded')
    rivals = [play.connect('n1') for _ in range(12)]
    prometheus.expect('Conflicts', meanwhile=lambda: compete(rivals))
    wait_for('advice on the page', lambda: compete(rivals) or 'ended in a conflict' in get(play.url('n2')))


def through_proxy(play, prometheus):
    """All clients use a proxy, which nobody scrapes."""
    play.type(f'cert proxy web --dir {play.home}/certs --days 5')
    address = str(play.home / 'proxy.sock')
    proxy = play.spawn(BINARY, 'proxy', '--listen', address, '--nodes', play.env['PACKMASTER_NODES'], '--tls', play.home / 'certs/proxy-web')
    prometheus.expect('ProxyCertificateExpires')
    play.writing.clear()
    rivals = [Connection(ClientStorage(address=address)) for _ in range(12)]
    prometheus.expect('Conflicts', meanwhile=lambda: compete(rivals))
    (play.home / 'delay').write_text('300')
    prometheus.expect('SlowCommits', meanwhile=lambda: compete(rivals[:1]))
    (play.home / 'delay').write_text('0')
    play.writing.set()
    for rival in rivals:
        rival.get_storage().close()
    stop_proxy(proxy)


def lost_learner(play, prometheus):
    play.type('ctl member set n3 --role learner --wait --force --reason test')
    play.kill('n3')
    prometheus.expect('LearnerCutOff')
    play.launch('n3')
    wait_for('the learner', lambda: play.status()['nodes'][2]['in_step'])
    play.type('ctl member set n3 --role voter --wait')


def neglect(play, prometheus):
    with open(play.home / 'n2/current.durus', 'r+b') as file:
        file.seek(1 << 20)
        file.write(b'rot' * 10)
    play.type('ctl verify n2')
    prometheus.expect('DamagedBlocks')
    play.type('ctl pause')
    play.type(f'cert node n2 --dir {play.home}/certs --days 5')
    prometheus.expect('Paused', 'CertificateExpires')
    play.type(f'cert node n2 --dir {play.home}/certs')


def loss(play, prometheus):
    play.promote('n1')
    play.type('ctl config set durability local')
    wait_for('the setting', lambda: all(play.status(name)['durability'] == 'local' for name in NAMES))
    connection = play.connect('n1')
    connection.get_root()['shared']['lost'] = True
    play.kill('n2')
    play.kill('n3')
    connection.commit()
    play.kill('n1')
    play.launch('n2')
    play.launch('n3')
    wait_for('another master', lambda: play.status('n2')['master'] in ['n2', 'n3'])
    wait_for('a scrape', lambda: prometheus.ask('query', query='packmaster_is_master{instance!="%s"} == 1' % play.nodes['n1']['http'])['result'])
    play.launch('n1')
    prometheus.expect('TransactionsLost')


def own_archive(play, prometheus):
    def archive():
        return play.status()['backups']['archive']

    def folders():
        return sorted((play.home / 'share/own').glob('v2-*'))

    play.type(f'ctl backup {play.home}/backup.durus')
    prometheus.expect('BackupOld')
    play.type('ctl config set archive.every 1s')
    play.type('ctl config set scrub.every 2s')
    play.type(f'ctl config set archive.url {play.home}/share/own')
    prometheus.expect('ClusterArchiveFailing', 'ClusterArchiveBehind', 'ClusterArchiveUnverified')
    (play.home / 'share').mkdir()
    wait_for('a verified archive', lambda: archive()['verified'])
    for count in [2, 3]:
        play.wait_healthy()
        play.type('ctl pack --wait')
        wait_for('the next folder', lambda count=count: len(folders()) == count)
    # The archiver still writes to a folder after it has begun the next one, and would create the folder again.
    seq = max(node['committed_seq'] for node in play.status()['nodes'])
    wait_for('the newest commit in the archive', lambda: (archive()['seq'] or 0) >= seq)
    prometheus.expect_none()
    middle = folders()[1]
    middle.rename(play.home / 'lost')
    prometheus.expect('ClusterArchiveDamaged', 'ClusterArchiveGap')
    (play.home / 'lost').rename(middle)
    wait_for('a whole archive', lambda: not archive()['fault'])
    play.type('ctl config set scrub.every default')


def check_dashboard(prometheus):
    for panel in json.loads((DEPLOY / 'dashboard.json').read_text())['panels']:
        for target in panel['targets']:
            query = target['expr'].replace('$job', 'packmaster').replace('$__rate_interval', '10s')
            series = prometheus.ask('query_range', query=query, start=prometheus.began, end=time.time(), step=2)['result']
            assert any(value != 'NaN' for it in series for _, value in it['values']), f'no data: {query}'
            assert set(re.findall('{{(.*?)}}', target['legendFormat'])) <= set(series[0]['metric']), target


def check_schemas(play):
    """The log must follow its schema, and spans must parse as OpenTelemetry's own messages."""
    bodies = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers['content-length'])).decode())
            self.send_response_only(200)
            self.end_headers()

    collector = http.server.HTTPServer(('127.0.0.1', 0), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    log = play.home / 'json.log'
    settings = dict(format='json', level='debug', file=log, otlp_commits_one_in=1, otlp_endpoint=f'http://127.0.0.1:{collector.server_port}')
    play.kill('n1')
    play.launch('n1', *[f'--set=log.{key}={value}' for key, value in settings.items()])
    play.promote('n2')
    play.promote('n1')
    wait_for('spans', lambda: all(name in ''.join(bodies) for name in ['"failover"', '"quorum"', '"commit"']))
    for body in bodies[:]:
        # OTLP differs from protobuf's JSON in this: ids are hex.
        body = re.sub(r'(?<=Id":")\w+', lambda it: base64.b64encode(bytes.fromhex(it[0])).decode(), body)
        for span in json_format.Parse(body, ExportTraceServiceRequest()).resource_spans[0].scope_spans[0].spans:
            assert (len(span.trace_id), len(span.span_id)) == (16, 8) and 0 < span.start_time_unix_nano <= span.end_time_unix_nano, span
    schema = jsonschema.Draft202012Validator(json.loads((DEPLOY / 'log.schema.json').read_text()))
    for text in [log.read_text(), play.type('ctl log --lines 1000 --output json')]:
        assert '"trace"' in text
        for line in text.split('\n')[:-1]:
            schema.validate(json.loads(line))


def main():
    run('promtool', 'check', 'config', DEPLOY / 'prometheus.yml')
    run('promtool', 'test', 'rules', DEPLOY / 'alerts.test.yml', DEPLOY / 'alerts.slow-scrapes.test.yml')
    with Playground(7330) as play:
        sudo = ['sudo'] if os.geteuid() else []
        (play.home / 'n3').mkdir()
        run(*sudo, 'mount', '-t', 'tmpfs', '-o', f'size=128m,mode=700,uid={os.geteuid()}', f'pmtest-{os.getpid()}', play.home / 'n3')
        play.callback(run, *sudo, 'umount', '-l', play.home / 'n3')
        run('cc', '-shared', '-fPIC', '-o', play.home / 'slow.so', ROOT / 'cluster-tests/src/slow_disk.c', '-ldl')
        play.env.update(LD_PRELOAD=play.home / 'slow.so', SLOW_DISK=play.home / 'delay')
        play.start('--tls')
        play.write_through('n1', pause=0.2)
        follow(play)
        prometheus = Prometheus(play)
        prometheus.expect_none()
        for incident in [standby, kills, packs, full_disk, removed_file, slow_disks, bad_clients, through_proxy, lost_learner, neglect, loss,
                         own_archive]:
            incident(play, prometheus)
            prometheus.expect_none()
            print(f'ok: {incident.__name__}')
        assert prometheus.fired == set(re.findall(r'alert: Packmaster(\w+)', RULES))
        check_metrics(play)
        check_dashboard(prometheus)
        check_schemas(play)
        print(f'ok: {len(prometheus.fired)} alerts have fired and cleared; metrics, dashboard, log and spans are valid')


if __name__ == '__main__':
    main()
