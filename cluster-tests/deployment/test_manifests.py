"""What test_kubernetes.py cannot see in deploy/kubernetes: other versions of the API, and the NetworkPolicy."""
import copy
from typing import Any

import kubernetes_validate
import yaml
from common import DEPLOY

# The oldest and the newest one that deploy/guides/kubernetes.md names.
VERSIONS = ['1.29', '1.37']
FILES = [file for file in (DEPLOY / 'kubernetes').glob('*.yaml') if file.name != 'kustomization.yaml']
OBJECTS = [document for file in FILES for document in yaml.safe_load_all(file.read_text())]


def find(kind: str) -> dict[str, Any]:
    [found] = [document for document in OBJECTS if document['kind'] == kind]
    return found


def check_schemas() -> None:
    for version in VERSIONS:
        for document in OBJECTS:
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


def open_ports(pod: dict[str, Any]) -> set[str]:
    """The ports of the nodes that the NetworkPolicy opens to this pod."""
    rules = [rule for rule in find('NetworkPolicy')['spec']['ingress']
             if 'from' not in rule or any(selects(source['podSelector'], pod) for source in rule['from'])]
    return {port['port'] for rule in rules for port in rule['ports']}


def check_network_policy(node: dict[str, Any]) -> None:
    assert selects(find('NetworkPolicy')['spec']['podSelector'], node)
    ports = {port['name'] for port in node['spec']['containers'][0]['ports']}
    assert open_ports(find('Deployment')['spec']['template']) == ports
    assert 'peer' in open_ports(node) & open_ports(find('Pod'))
    assert open_ports({'metadata': {'labels': {}}}) == {'http'}


def main() -> None:
    check_schemas()
    node = find('StatefulSet')['spec']['template']
    check_network_policy(node)
    assert selects(find('PodDisruptionBudget')['spec']['selector'], node)
    assert not any('emptyDir' in volume for volume in node['spec']['volumes']), 'kubectl drain refuses such pods'


main()
