"""deploy/kubernetes, without Kubernetes.

The manifest is checked against the schemas of the API. Then Docker runs its pods: with their arguments, configuration, users,
mounts, file modes, names in DNS and probes, all taken from the manifest. Needs a running Docker Engine and readelf.
"""
import copy
import itertools
import os

import kubernetes_validate
import yaml

import image
from common import BINARY, DEPLOY, Scene, attempt, http, run, step, wait_for

# The oldest and the newest one that cluster-tests/TESTING.md names.
VERSIONS = ['1.25', '1.37']
DOMAIN = 'shop.svc.cluster.local'
CRL_SECRET = 'packmaster-crl'
OBJECTS = list(yaml.safe_load_all((DEPLOY / 'kubernetes/packmaster.yaml').read_text()))
KUSTOMIZATION = yaml.safe_load((DEPLOY / 'kubernetes/kustomization.yaml').read_text())


def find(kind, name):
    [found] = [it for it in OBJECTS if (it['kind'], it['metadata']['name']) == (kind, name)]
    return found


SET = find('StatefulSet', 'packmaster')['spec']
POD = SET['template']['spec']
[CONTAINER] = POD['containers']
PORTS = {port['name']: port['containerPort'] for port in CONTAINER['ports']}
NAMES = [f'packmaster-{i}' for i in range(SET['replicas'])]


def check_schemas():
    for version in VERSIONS:
        for it in OBJECTS:
            assert kubernetes_validate.validate(it, version, strict=True).startswith(version)
    misspelt = copy.deepcopy(find('StatefulSet', 'packmaster'))
    misspelt['spec']['template']['spec']['containers'][0]['readinesProbe'] = {}
    try:
        kubernetes_validate.validate(misspelt, VERSIONS[-1], strict=True)
    except kubernetes_validate.ValidationError:
        return
    raise AssertionError('the check accepts unknown fields')


def values_of(tree, key):
    if isinstance(tree, dict) and key in tree:
        yield tree[key]
    for child in tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list) else []:
        yield from values_of(child, key)


def check_references():
    """What no schema knows."""
    services = [it['spec'] for it in OBJECTS if it['kind'] == 'Service']
    for selector in [*values_of(OBJECTS, 'matchLabels'), *values_of(services, 'selector')]:
        assert selector in [SET['template']['metadata']['labels'], {'packmaster-client': 'true'}], selector
    assert all(PORTS[port['targetPort']] == port['port'] for service in services for port in service['ports'])
    assert set(values_of(find('NetworkPolicy', 'packmaster'), 'port')) == set(PORTS)
    peers = find('Service', SET['serviceName'])['spec']
    assert (peers['clusterIP'], peers['publishNotReadyAddresses'], SET['podManagementPolicy']) == ('None', True, 'Parallel')
    assert not list(values_of(POD, 'emptyDir')), 'kubectl drain refuses such pods'
    assert [it['name'] for it in KUSTOMIZATION['images']] == [CONTAINER['image']]


def deleted_by_update(spec: dict, ready: list[bool]) -> set[int]:
    """The pods that the controller deletes when the template changes, without the feature gate MaxUnavailableStatefulSet."""
    if spec['updateStrategy']['type'] == 'OnDelete':
        return set()
    # Only OrderedReady waits for pods with lower numbers.
    return {len(ready) - 1} if spec['podManagementPolicy'] == 'Parallel' or all(ready) else set()


def may_evict(ready: list[bool], pod: int) -> bool:
    """The answer of the eviction API."""
    needed = SET['replicas'] - find('PodDisruptionBudget', 'packmaster')['spec']['maxUnavailable']
    return sum(ready) - ready[pod] >= needed


def update_keeps_majority(spec: dict) -> bool:
    for ready in itertools.product([True, False], repeat=len(NAMES)):
        taken = deleted_by_update(spec, list(ready)) | {pod for pod in range(len(NAMES)) if may_evict(list(ready), pod)}
        if any(ready[pod] and 2 * (sum(ready) - 1) <= len(NAMES) for pod in taken):
            return False
    return True


def check_updates() -> None:
    assert update_keeps_majority(SET)
    assert not update_keeps_majority(dict(SET, updateStrategy={'type': 'RollingUpdate'})), 'the check accepts anything'
    assert not list(values_of(POD, 'subPath')), 'such a mount never gets changed files'
    guide = (DEPLOY / 'guides/kubernetes.md').read_text()
    assert 'rollout status' not in guide, 'it fails with OnDelete'
    assert f'kubectl create secret generic {CRL_SECRET} --from-file=certs/crl.pem' in guide


def make_directory(path):
    """A volume as the kubelet hands it over: it belongs to root, and is open to `fsGroup`."""
    path.mkdir(exist_ok=True)
    os.chown(path, 0, POD['securityContext']['fsGroup'])
    path.chmod(0o2775)
    return path


def project(path, files, mode):
    """Writes a ConfigMap or Secret as the kubelet does: all files change at once, through the link `..data`."""
    version = path / f'..{len(os.listdir(path))}'
    version.mkdir()
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode | 0o440)
        if not (path / name).is_symlink():
            (path / name).symlink_to(f'..data/{name}')
    (path / '..new').symlink_to(version.name)
    (path / '..new').rename(path / '..data')


class Pods:
    def __init__(self, scene):
        self.scene, self.tag, self.containers = scene, image.build(scene), {}
        run('docker', 'network', 'create', self.tag)
        scene.callback(run, 'docker', 'network', 'rm', self.tag)
        self.cert('init', 'shop')
        for name in NAMES:
            self.cert('node', name)
        for volume in POD['volumes']:
            make_directory(scene.home / volume['name'])
        self.apply()

    def cert(self, *words):
        run(BINARY, 'cert', *words, cwd=self.scene.home)

    def secret(self, source: dict) -> dict[str, str]:
        """The files of a secret, as kustomize or the command of the guide makes it."""
        lists = {secret['name']: secret['files'] for secret in KUSTOMIZATION['secretGenerator']}
        if (self.scene.home / 'certs/crl.pem').exists():
            lists[CRL_SECRET] = ['crl.pem=certs/crl.pem']
        assert source['name'] in lists or source.get('optional'), 'the pod would wait for this secret'
        pairs = (line.split('=') for line in lists.get(source['name'], []))
        return {key: (self.scene.home / file).read_text() for key, file in pairs}

    def apply(self):
        for volume in POD['volumes']:
            if source := volume.get('configMap'):
                files = find('ConfigMap', source['name'])['data']
            else:
                source = volume['projected']
                files = {key: text for part in source['sources'] for key, text in self.secret(part['secret']).items()}
            project(self.scene.home / volume['name'], files, source.get('defaultMode', 0o644))

    def mount(self, name, mount):
        source = self.scene.home / mount['name']
        if mount['name'] in [claim['metadata']['name'] for claim in SET['volumeClaimTemplates']]:
            source = make_directory(source.with_suffix(f'.{name}'))
        return f'--mount=type=bind,source={source},target={mount["mountPath"]},readonly={mount.get("readOnly", False)}'

    def start(self, name):
        pod, own = POD['securityContext'], CONTAINER['securityContext']
        fields = {'metadata.name': name}
        env = {it['name']: it['value'] if 'value' in it else fields[it['valueFrom']['fieldRef']['fieldPath']]
               for it in CONTAINER['env']}
        self.containers[name] = image.start(
            self.scene, name, f'--network={self.tag}', f'--hostname={name}', '--no-healthcheck',
            f'--network-alias={name}.{SET["serviceName"]}.{DOMAIN}', f'--dns-search={DOMAIN}', '--dns-option=ndots:5',
            f'--user={pod["runAsUser"]}:{pod["runAsGroup"]}', f'--group-add={pod["fsGroup"]}',
            f'--read-only={own["readOnlyRootFilesystem"]}', *(f'--cap-drop={it}' for it in own['capabilities']['drop']),
            f'--security-opt=no-new-privileges:{not own["allowPrivilegeEscalation"]}',
            *(self.mount(name, mount) for mount in CONTAINER['volumeMounts']),
            *(f'--env={key}={value}' for key, value in env.items()),
            self.tag, *(word.replace('$(POD)', env['POD']) for word in CONTAINER['args']))

    def delete(self, name):
        run('docker', 'stop', f'--time={POD["terminationGracePeriodSeconds"]}', self.containers[name])
        assert image.inspect(self.containers[name])['State']['ExitCode'] == 0

    def address(self, name, port):
        return f'{image.address(self.containers[name])}:{PORTS[port]}'

    def probe(self, name, probe):
        get = CONTAINER[probe]['httpGet']
        return http(f'http://{self.address(name, get["port"])}{get["path"]}')[0] == 200

    def may_evict(self, name: str, down: str = '') -> bool:
        return may_evict([pod != down and self.probe(pod, 'readinessProbe') for pod in NAMES], NAMES.index(name))

    def admits(self, name: str, administrator: str) -> bool:
        certificate = self.scene.home / f'certs/admin-{administrator}'
        return attempt(BINARY, 'ctl', 'status', '--node', self.address(name, 'peer'), '--tls', certificate).returncode == 0

    def wait_ready(self, *names):
        wait_for('ready pods', lambda: all(self.probe(name, 'readinessProbe') for name in names))


def main():
    check_schemas()
    check_references()
    check_updates()
    step('the manifest fits the schemas')
    with Scene('kubernetes') as scene:
        pods = Pods(scene)
        step('a pod alone is alive, but not ready')
        pods.start(NAMES[0])
        wait_for('the start', lambda: pods.probe(NAMES[0], 'startupProbe'))
        assert pods.probe(NAMES[0], 'livenessProbe') and not pods.probe(NAMES[0], 'readinessProbe')
        for name in NAMES[1:]:
            pods.start(name)
        pods.wait_ready(*NAMES)
        run('docker', 'exec', pods.containers[NAMES[0]], 'packmaster', 'ctl', 'status')
        writers = scene.writers([pods.address(name, 'durus') for name in NAMES])

        step('an update by evictions')
        for name in reversed(NAMES):
            wait_for('the eviction', lambda: pods.may_evict(name))
            pods.delete(name)
            assert not any(pods.may_evict(other, down=name) for other in NAMES if other != name)
            pods.start(name)
            pods.wait_ready(name)
            writers.wait_for_progress()

        step('a renewed certificate in the secret')
        pods.cert('renew', NAMES[0])
        pods.apply()
        wait_for('the new files', lambda: 'use the changed files' in image.log(pods.containers[NAMES[0]]))
        assert 'claims to be' not in ''.join(map(image.log, pods.containers.values()))
        words = [word.replace('$(POD)', NAMES[0]).removeprefix('--config=') for word in CONTAINER['args'][1:]]
        image.check_configuration(pods.containers[NAMES[0]], *words)
        step(writers.check(*(pods.address(name, 'durus') for name in NAMES)))

        step('the first revocation list, and a changed one')
        for administrator in 'ann', 'bob':
            pods.cert('admin', administrator, '--role', 'admin')
            wait_for(f'all pods to admit {administrator}', lambda: all(pods.admits(name, administrator) for name in NAMES))
            pods.cert('revoke', administrator)
            pods.apply()
            wait_for(f'all pods to refuse {administrator}', lambda: not any(pods.admits(name, administrator) for name in NAMES))

        step('all pods stop, and start again')
        for name in NAMES[1:]:
            pods.delete(name)
        wait_for('the last pod to be unready', lambda: not pods.probe(NAMES[0], 'readinessProbe'))
        assert pods.probe(NAMES[0], 'livenessProbe')
        pods.delete(NAMES[0])
        for name in NAMES:
            pods.start(name)
        pods.wait_ready(*NAMES)


main()
