"""Clusters from the manifests of 0.6.0 and 0.9.0 get the present manifests, while clients commit through a sidecar.

Clients without a proxy keep working until the operator closes the port.
All pods run the present program. Needs what test_kubernetes.py needs, and the git history.
"""
import re

from access import problems, reads
from common import DEPLOY, ROOT, Scene, run, wait_for
from kube_cluster import PODS, Cluster, check_undisturbed, commands
from kube_machine import need_kubelet

RELEASE_0_6_0 = '3382f416d422e7658eec35f516b5d8e11d288c36'
RELEASE_0_9_0 = 'fc03994313ea6626f6ee7cc91ce38f49f82ffb1f'
PRESENT = (DEPLOY / 'kubernetes/packmaster.yaml').read_text()


def check_addresses(cluster: Cluster, domain: str) -> None:
    wanted = [f'{pod}{domain}:3972' for pod in PODS]
    for pod in PODS:
        found = sorted(node['addresses']['peer'] for node in cluster.status(pod)['nodes'])
        assert found == wanted, (pod, found)


def manifest_of(release: str) -> str:
    return run('git', 'show', f'{release}:deploy/kubernetes/packmaster.yaml', cwd=ROOT)


def update_keeps_direct_clients(cluster: Cluster, stranger: list[str]) -> None:
    (cluster.home / 'packmaster.yaml').write_text(PRESENT)
    cluster.update()
    for service in 'packmaster', *PODS:
        wait_for(f'a client at {service}', lambda service=service: reads(stranger, cluster.service(service)))
    assert 'client_port_open' in problems(cluster.status())
    assert 'packmaster' in cluster.follow('If there is an earlier ConfigMap')


def close_the_port(cluster: Cluster, stranger: list[str]) -> None:
    cluster.follow('Change to the configuration of the manifests')
    cluster.update()
    check_addresses(cluster, '')
    assert not any(reads(stranger, address) for address in cluster.pod_addresses())
    assert 'client_port_open' not in problems(cluster.status())


def from_0_6_0(cluster: Cluster) -> None:
    application = cluster.home / 'application.yaml'
    (cluster.home / 'packmaster.yaml').write_text(manifest_of(RELEASE_0_6_0))
    application.write_text(application.read_text().replace(':3972', '.packmaster-peers:3972'))
    cluster.shell(re.sub(r'.*admin[ -]ctl.*', '', commands('Install')[0]))  # 0.6.0 has no certificate for ctl.
    cluster.follow('Connect an application')
    writers, stranger = cluster.writers('w'), cluster.start_stranger()

    update_keeps_direct_clients(cluster, stranger)
    check_addresses(cluster, '.packmaster-peers')
    writers.wait_for_progress()
    cluster.follow('Replace a volume')
    cluster.wait_healthy()
    check_addresses(cluster, '.packmaster-peers')

    cluster.follow('Add the certificate for ctl')
    close_the_port(cluster, stranger)
    cluster.follow('Verify the files')
    check_undisturbed(writers)


def from_0_9_0(cluster: Cluster) -> None:
    (cluster.home / 'packmaster.yaml').write_text(manifest_of(RELEASE_0_9_0))
    cluster.follow('Install')
    cluster.follow('Connect an application')
    writers, stranger = cluster.writers('w'), cluster.start_stranger()
    update_keeps_direct_clients(cluster, stranger)
    close_the_port(cluster, stranger)
    check_undisturbed(writers)


def main() -> None:
    need_kubelet()
    for upgrade in from_0_9_0, from_0_6_0:
        with Scene('kubernetes-upgrade') as scene:
            upgrade(Cluster(scene))


main()
