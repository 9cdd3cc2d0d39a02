"""The figures of "Set the memory limits" in deploy/guides/kubernetes.md. Needs what test_kubernetes.py needs."""
from common import Failed, Scene, step, wait_for
from kube_cluster import PODS, Cluster, check_undisturbed, client
from kube_machine import need_kubelet


def memory_limits(cluster: Cluster) -> None:
    def check_none_was_killed() -> None:
        cluster.wait_healthy()
        for pod in cluster.get('pods')['items']:
            for container in pod['status']['containerStatuses'] + pod['status'].get('initContainerStatuses', []):
                assert container['restartCount'] == 0, container

    def commit(mebibytes: int) -> None:
        client(cluster, 'import durus.serialize; durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = False; '
                        f'root["large"] = type(root)(text="x" * ({mebibytes} << 20))')

    step('a commit of 127 MiB fits the memory limits of the manifests')
    writers = cluster.writers('small')
    commit(127)
    check_none_was_killed()
    step('one node has 256 MiB, so a commit of 57 MiB is refused')
    manifest = cluster.home / 'packmaster.yaml'
    manifest.write_text(manifest.read_text().replace('memory: 1Gi', 'memory: 256Mi'))
    cluster.kubectl('apply -k .')
    cluster.kubectl(f'delete pod {PODS[2]}')
    cluster.wait_healthy()
    try:
        commit(57)
    except Failed:
        wait_for('the limit in the status', lambda: 'commit_too_large' in str(cluster.status()['problems']))
    else:
        raise AssertionError('the commit was stored')
    commit(55)
    check_none_was_killed()
    check_undisturbed(writers)


def main() -> None:
    need_kubelet()
    with Scene('kubernetes-memory') as scene:
        cluster = Cluster(scene)
        cluster.follow('Install')
        cluster.follow('Connect an application')
        memory_limits(cluster)


main()
