"""The commands of deploy/guides/kubernetes.md on a real kubelet, while stock clients commit through the sidecar.

Needs a running Docker Engine and readelf for the image, and what `kube check` asks for.
"""
import json
import os
import re
import subprocess
import sys
import tarfile
import textwrap
import time
from datetime import datetime
from pathlib import Path

import guide
from access import enters_peer_port, problems, reads
from common import Scene, Writers, attempt, step, wait_for
from durus.connection import Connection
from durus.file_storage import FileStorage
from kube_cluster import PODS, SIDECAR, Cluster, check_undisturbed, client, commands
from kube_machine import need_kubelet

S3_PORT = 9000


def install(cluster: Cluster) -> None:
    cluster.follow('Install')
    cluster.wait_healthy()
    arguments = cluster.get(f'pod {PODS[0]}')['spec']['containers'][0]['args'][1:]
    words = ' '.join(arguments).replace('$(POD)', PODS[0]).removeprefix('--config=')
    checked = cluster.kubectl(f'exec {PODS[0]} -- packmaster config check {words}')
    assert 'note:' not in checked, checked


def begin_from_a_file(cluster: Cluster) -> None:
    storage = FileStorage(str(cluster.home / 'shop.durus'))
    stock = Connection(storage)
    # Larger than the buffers of `kubectl exec`, and with all values of a byte.
    for content in os.urandom(3 << 20), 'stock':
        stock.get_root()['state'] = content
        stock.commit()
    storage.close()
    cluster.follow('Begin from an existing Durus file')
    assert 'Ready' in cluster.follow('Connect an application')
    assert client(cluster, 'print(root["state"])') == 'stock'


def check_who_gets_in(cluster: Cluster, stranger: list[str]) -> None:
    """The network enforces no NetworkPolicy, so the nodes and the proxy must keep other pods out by themselves."""
    step('who gets in')
    assert reads(cluster.in_application(), SIDECAR), 'each user in the pod of the application is a client'
    [application] = cluster.get('pods -l app.kubernetes.io/name=shop')['items']
    for address in *cluster.pod_addresses(), *map(cluster.service, PODS), f'{application["status"]["podIP"]}:2972':
        assert not reads(stranger, address), address
    for address in cluster.pod_addresses(3972):
        assert enters_peer_port(stranger, address, cluster.home / 'certs/admin-ctl')
        assert not enters_peer_port(stranger, address)
    assert 'client_port_open' not in problems(cluster.status())


def connect_without_a_proxy(cluster: Cluster, stranger: list[str]) -> None:
    heading = 'Connect without a proxy'
    step(heading)
    [application] = cluster.get('pods -l app.kubernetes.io/name=shop')['items']
    lines = guide.listing('kubernetes.md', heading, 'toml').replace('10.244.8.0/24', application['status']['podIP'])
    for name, line, replacement in [
        ('packmaster.yaml', '    durus = "127.0.0.1:2972"\n', textwrap.indent(lines, '    ')),
        ('kustomization.yaml', 'resources: [packmaster.yaml]\n', guide.listing('kubernetes.md', heading, 'yaml')),
    ]:
        file = cluster.home / name
        file.write_text(file.read_text().replace(line, replacement))
    cluster.update()
    assert client(cluster, 'print(root["state"])', cluster.service('packmaster')) == 'stock'
    assert not reads(stranger, cluster.service('packmaster'))
    assert 'client_port_open' not in problems(cluster.status())


def delete_the_master(cluster: Cluster) -> None:
    master = cluster.status()['master']
    cluster.kubectl(f'delete pod {master}')
    wait_for('the new pod', lambda: cluster.kubectl(f'exec {master} -- packmaster ctl probe ready'))
    served = time.time()
    started = datetime.fromisoformat(cluster.kubectl(f'logs --timestamps {master}')[:23] + '+00:00').timestamp()
    step(f'the master {master} was deleted; its new pod has served {served - started:.1f} s after its start')
    cluster.wait_healthy()


def check_stable_addresses(cluster: Cluster) -> None:
    """Each member's address is that of a Service, so an answer from a DNS cache is still right for a new pod."""
    for node in cluster.status()['nodes']:
        found = cluster.shell(f'getent hosts {node["addresses"]["peer"].split(":")[0]}').split()[0]
        assert found == cluster.get(f'service {node["name"]}')['spec']['clusterIP'], node


def kill_the_master(cluster: Cluster) -> None:
    master = cluster.status()['master']
    step(f'the master {master} is killed')
    [process] = [path for path in cluster.processes('node') if f'node={master}' in (path / 'cmdline').read_text()]
    cluster.shell(f'kill -KILL {process.name}')
    wait_for('its restart', lambda: cluster.get(f'pod {master}')['status']['containerStatuses'][0]['restartCount'])
    cluster.wait_healthy()


def bad_update(cluster: Cluster) -> None:
    step('a bad update stops at the first pod, and is undone')

    def evict(pod: str) -> subprocess.CompletedProcess[str]:
        eviction = json.dumps({'apiVersion': 'policy/v1', 'kind': 'Eviction', 'metadata': {'name': pod}})
        path = f'/api/v1/namespaces/default/pods/{pod}/eviction'
        return attempt(*cluster.within(), 'kubectl', 'create', '--raw', path, '-f', '-', input=eviction)

    manifest = cluster.home / 'packmaster.yaml'
    good, before = manifest.read_text(), cluster.pod_ids()
    manifest.write_text(good.replace('--set=node=', '--set=nodde='))
    cluster.kubectl('apply -k .')
    wait_for('the eviction', lambda: evict(PODS[0]).returncode == 0)
    wait_for('the failed start', lambda: 'nodde' in cluster.kubectl(f'logs {PODS[0]}'))
    assert 'disruption budget' in evict(PODS[1]).stderr
    manifest.write_text(good)
    cluster.kubectl('apply -k .')
    cluster.kubectl(f'delete pod {PODS[0]}')
    cluster.wait_healthy()
    assert len(before & cluster.pod_ids()) == 2, '`kubectl apply` has replaced a pod'


def replace_a_volume(cluster: Cluster) -> None:
    before = cluster.status()['nodes'][2]['disk_id']
    cluster.follow('Replace a volume')
    cluster.wait_healthy()
    assert cluster.status()['nodes'][2]['disk_id'] != before


def change_certificates(cluster: Cluster) -> None:
    def admits(pod: str) -> bool:
        words = f'packmaster ctl status --node {pod}:3972 --tls certs/admin-ann'.split()
        return attempt(*cluster.within(), *words, cwd=cluster.home).returncode == 0

    def serials() -> set[str]:
        return {node['certificate']['serial'] for node in cluster.status()['nodes']}

    cluster.shell('packmaster cert admin ann --role admin')
    assert all(map(admits, PODS))
    before = serials()
    cluster.follow('Certificates')
    wait_for('the new certificates', lambda: not before & serials())
    wait_for('all pods to refuse ann', lambda: not any(map(admits, PODS)))
    wait_for('the proxy', lambda: 'use the changed files' in cluster.kubectl('logs deployment/shop -c proxy'))


def inspect(cluster: Cluster) -> None:
    verified = cluster.follow('Verify the files')
    assert all(pod in verified for pod in PODS), verified
    cluster.follow('Collect a support bundle')
    with tarfile.open(cluster.home / 'support.tar') as bundle:
        names = bundle.getnames()
    assert all(any(f'{pod}/log' in name for name in names) for pod in PODS), names


def back_up_and_restore(cluster: Cluster, stopped: Writers) -> None:
    # The guide's commands must also work at a slave.
    if cluster.status()['master'] == PODS[0]:
        cluster.kubectl(f'exec {PODS[0]} -- packmaster ctl promote {PODS[1]}')
    assert 'complete and verified' in cluster.follow('Back up to your machine')
    client(cluster, 'root["state"] = "wrong"; del root["writers"]')
    for block, state in zip(commands('Restore a backup'), ['wrong', 'stock'], strict=True):
        cluster.shell(block)
        assert client(cluster, 'print(root["state"])') == state
    stopped.check(SIDECAR)


def lose_two_volumes(cluster: Cluster, stopped: Writers) -> None:
    cluster.wait_healthy()
    cluster.kubectl('delete pvc data-packmaster-0 data-packmaster-2 --wait=false')
    cluster.kubectl('delete pod packmaster-0 packmaster-2')
    cluster.kubectl('wait --for=condition=Ready=false --timeout=2m pod/packmaster-1')
    cluster.follow('Two volumes are lost')
    check_in_new_application(cluster, stopped)


def lose_all_volumes(cluster: Cluster, stopped: Writers) -> None:
    before = cluster.status()['cluster_id']
    cluster.follow('All volumes are lost')
    assert cluster.status()['cluster_id'] != before
    check_in_new_application(cluster, stopped)


def check_in_new_application(cluster: Cluster, stopped: Writers) -> None:
    cluster.wait_healthy()
    wait_for('the end of the old application', lambda: len(cluster.processes('proxy')) == 1)
    stopped.python = [*cluster.in_application(), sys.executable, '-B']
    stopped.check(SIDECAR)


def archive(cluster: Cluster) -> None:
    writers = cluster.writers('archived')
    create_secret, set_url, verify = commands('Set up the archive')
    variables = guide.listing('kubernetes.md', 'Set up the archive', 'text')
    endpoint = f'AWS_ENDPOINT=http://127.0.0.1:{S3_PORT}\nAWS_ALLOW_HTTP=true\n'
    (cluster.home / 'certs/s3.env').write_text(variables + endpoint)
    cluster.shell(create_secret)
    cluster.update()
    nodes = cluster.processes('node')
    # A node without these variables would look for Amazon's servers.
    assert all('AWS_ENDPOINT=http://127.0.0.1' in (node / 'environ').read_text() for node in nodes)
    cluster.scene.spawn('s3', sys.executable, Path(__file__).with_name('kube_s3.py'), S3_PORT,
                        *(node / 'ns/net' for node in nodes))
    wait_for('S3', lambda: 'ready' in (cluster.scene.home / 's3.log').read_text().split())
    cluster.shell(set_url)
    check_undisturbed(writers)
    seq = max(node['seq'] for node in cluster.status(cluster.status()['master'])['nodes'])
    wait_for('the upload', lambda: (cluster.status()['backups']['archive'] or {}).get('seq') == seq)
    assert re.search(rf'\b{seq}\b', cluster.shell(verify))
    client(cluster, 'del root["writers"]')
    cluster.shell(commands('Restore from the archive')[0].replace('1234', str(seq)))
    writers.check(SIDECAR)


def main() -> None:
    need_kubelet()
    with Scene('kubernetes') as scene:
        cluster = Cluster(scene)
        install(cluster)
        check_stable_addresses(cluster)
        begin_from_a_file(cluster)
        stranger = cluster.start_stranger()
        check_who_gets_in(cluster, stranger)
        writers = cluster.writers('w')
        for event in (delete_the_master, kill_the_master, bad_update, replace_a_volume, change_certificates, inspect):
            event(cluster)
            writers.wait_for_progress()
        check_undisturbed(writers)
        back_up_and_restore(cluster, writers)
        lose_two_volumes(cluster, writers)
        lose_all_volumes(cluster, writers)
        archive(cluster)
        connect_without_a_proxy(cluster, stranger)


main()
