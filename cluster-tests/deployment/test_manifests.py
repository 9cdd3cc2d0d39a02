"""What test_kubernetes.py cannot see in deploy/kubernetes: other versions of the API, and the NetworkPolicy."""
import copy
import itertools
from typing import Any

import kubernetes_validate
import tomllib
import yaml
from common import DEPLOY

# The oldest and the newest one that deploy/guides/kubernetes.md names.
VERSIONS = ['1.29', '1.37']
FILES = [file for file in (DEPLOY / 'kubernetes').glob('*.yaml') if file.name != 'kustomization.yaml']
OBJECTS = {file.name: list(yaml.safe_load_all(file.read_text())) for file in FILES}


def find(kind: str, file: str = 'packmaster.yaml') -> dict[str, Any]:
    [found] = [document for document in OBJECTS[file] if document['kind'] == kind]
    return found


def check_schemas() -> None:
    for version in VERSIONS:
        for document in itertools.chain(*OBJECTS.values()):
            assert kubernetes_validate.validate(document, version, strict=True).startswith(version)
    misspelt = copy.deepcopy(find('StatefulSet'))
    misspelt['spec']['template']['spec']['containers'][0]['readinesProbe'] = {}
    try:
        kubernetes_validate.validate(misspelt, VERSIONS[-1], strict=True)
    except kubernetes_validate.ValidationError:
        return
    raise AssertionError('the check accepts unknown fields')


def selects(selector: dict[str, Any], pod: dict[str, Any]) -> bool:
    return selector['matchLabels'].items() <= pod['metadata']['labels'].items()


def open_ports(policies: list[dict[str, Any]], pod: dict[str, Any]) -> set[str]:
    """The ports of the nodes that these NetworkPolicies open to this pod."""
    rules = [rule for policy in policies for rule in policy['spec']['ingress']
             if 'from' not in rule or any(selects(source['podSelector'], pod) for source in rule['from'])]
    return {port['port'] for rule in rules for port in rule['ports']}


def check_network_policies(node: dict[str, Any]) -> None:
    default, direct = (find('NetworkPolicy', name) for name in ('packmaster.yaml', 'direct-clients.yaml'))
    assert all(selects(policy['spec']['podSelector'], node) for policy in (default, direct))
    assert default['metadata']['name'] != direct['metadata']['name'], 'one would replace the other'
    application = find('Deployment', 'application.yaml')['spec']['template']
    ports = {port['name'] for port in node['spec']['containers'][0]['ports']}
    assert open_ports([default], application) == ports - {'durus'}
    assert open_ports([default, direct], application) == ports
    assert 'peer' in open_ports([default], node) & open_ports([default], find('Pod', 'rescue.yaml'))
    assert open_ports([default, direct], {'metadata': {'labels': {}}}) == {'http'}


def check_closed_by_default() -> None:
    configuration = tomllib.loads(find('ConfigMap')['data']['packmaster.toml'])
    assert configuration['listen']['durus'] == '127.0.0.1:2972' and 'listener' not in configuration
    assert yaml.safe_load((DEPLOY / 'kubernetes/kustomization.yaml').read_text())['resources'] == ['packmaster.yaml']


def main() -> None:
    check_schemas()
    node = find('StatefulSet')['spec']['template']
    check_network_policies(node)
    check_closed_by_default()
    assert selects(find('PodDisruptionBudget')['spec']['selector'], node)
    assert not any('emptyDir' in volume for volume in node['spec']['volumes']), 'kubectl drain refuses such pods'


main()
