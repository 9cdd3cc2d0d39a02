"""The cluster and the application of deploy/guides/kubernetes.md, as its tests operate and observe them."""
import json
import sys
from typing import Any

import guide
from common import WORKLOADS, Writers, run, step, wait_for
from kube_machine import Machine

PODS = ['packmaster-0', 'packmaster-1', 'packmaster-2']
SIDECAR = '127.0.0.1:2972'


def commands(heading: str) -> list[str]:
    step(heading)
    return guide.commands('kubernetes.md', heading)


class Cluster(Machine):
    def follow(self, heading: str) -> str:
        """Runs all commands of a section, and returns what they print."""
        return ''.join(self.shell(block) for block in commands(heading))

    def status(self, pod: str = PODS[0]) -> dict[str, Any]:
        return json.loads(self.kubectl(f'exec {pod} -- packmaster ctl status --json'))

    def wait_healthy(self) -> None:
        wait_for('a healthy cluster', lambda: all(self.status(pod)['survives_failures'] == 1 for pod in PODS))
        self.kubectl('wait --for=condition=Ready --timeout=2m pod ' + ' '.join(PODS))

    def pod_ids(self) -> set[str]:
        return {pod['metadata']['uid'] for pod in self.get('pod ' + ' '.join(PODS))['items']}

    def update(self) -> None:
        before = self.pod_ids()
        self.follow('Update the image or the configuration')
        assert not before & self.pod_ids(), 'a pod was not replaced'
        self.wait_healthy()

    def in_application(self) -> list[str]:
        """The words that run a program of this host in the network of the application's pod, which has no Python."""
        [proxy] = self.processes('proxy')
        return ['nsenter', f'--net={proxy}/ns/net']

    def start_stranger(self) -> list[str]:
        """Starts a pod without a label or a certificate. Returns the words that run a program in its network."""
        self.kubectl('run stranger --image=registry.example.com/shop:1.0 -- sleep 12345')
        pid = wait_for('the pod', lambda: run(*self.within(), 'pgrep', '--full', '^sleep 12345$')).strip()
        return ['nsenter', f'--net=/proc/{self.pid}/root/proc/{pid}/ns/net']

    def service(self, name: str, port: int = 2972) -> str:
        return f'{self.get(f"service {name}")["spec"]["clusterIP"]}:{port}'

    def pod_addresses(self, port: int = 2972) -> list[str]:
        return [f'{self.get(f"pod {pod}")["status"]["podIP"]}:{port}' for pod in PODS]

    def writers(self, name: str) -> Writers:
        return self.scene.writers([SIDECAR], name=name, clients=2, within=self.in_application())


def client(cluster: Cluster, code: str, address: str = SIDECAR) -> str:
    """Runs one transaction of a stock client in the application's pod, with `root`. Returns what it prints."""
    program = f'import common; db = common.connect("{address}"); root = db.get_root(); {code}; db.commit()'
    return run(*cluster.in_application(), sys.executable, '-B', '-c', program, cwd=WORKLOADS).strip()


def check_undisturbed(writers: Writers) -> None:
    """Stops the clients. They have lost no commit, and were never disconnected."""
    writers.wait_for_progress()
    counts = writers.check(SIDECAR)
    step(counts)
    assert (counts['reconnects'], counts['unknown'], counts['refused']) == (0, 0, 0), counts
