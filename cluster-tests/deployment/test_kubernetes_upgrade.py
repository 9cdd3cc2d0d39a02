"""A cluster from the manifests of 0.6.0 gets the present manifests, while stock clients commit through a sidecar.

All pods run the present program. Needs what test_kubernetes.py needs, and the git history.
"""
import re

from common import ROOT, Scene, run
from kube_cluster import PODS, Cluster, check_undisturbed, commands
from kube_machine import need_kubelet

RELEASE_0_6_0 = '3382f416d422e7658eec35f516b5d8e11d288c36'


def check_addresses(cluster: Cluster, domain: str) -> None:
    wanted = [f'{pod}{domain}:3972' for pod in PODS]
    for pod in PODS:
        found = sorted(node['addresses']['peer'] for node in cluster.status(pod)['nodes'])
        assert found == wanted, (pod, found)


def main() -> None:
    need_kubelet()
    with Scene('kubernetes-upgrade') as scene:
        cluster = Cluster(scene)
        manifest, application = cluster.home / 'packmaster.yaml', cluster.home / 'application.yaml'
        present = manifest.read_text()
        manifest.write_text(run('git', 'show', f'{RELEASE_0_6_0}:deploy/kubernetes/packmaster.yaml', cwd=ROOT))
        application.write_text(application.read_text().replace(':3972', '.packmaster-peers:3972'))
        cluster.shell(re.sub(r'.*admin[ -]ctl.*', '', commands('Install')[0]))  # 0.6.0 has no certificate for ctl.
        cluster.follow('Connect an application')
        writers = cluster.writers('w')

        manifest.write_text(present)
        cluster.update()
        check_addresses(cluster, '.packmaster-peers')
        writers.wait_for_progress()
        cluster.follow('Replace a volume')
        cluster.wait_healthy()
        check_addresses(cluster, '.packmaster-peers')

        cluster.follow('If there is a ConfigMap named packmaster')
        cluster.follow('Change to the addresses of the manifests')
        cluster.update()
        check_addresses(cluster, '')
        cluster.follow('Verify the files')
        check_undisturbed(writers)


main()
