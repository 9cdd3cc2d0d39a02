"""The playbook of deploy/ansible, with real Ansible over ssh, on hosts with real systemd (hosts.py).

Needs debootstrap, systemd-container, iproute2, dpkg-dev and openssh-client.
"""
import json
import os
import re
import shutil
import sys
from pathlib import Path

from common import BINARY, DEPLOY, Scene, attempt, need, run, step, wait_for
from hosts import PACKAGES, Lan


def play(lan, directory, package):
    """Returns the exit status, the output, and the number of changed tasks by host."""
    keys = lan.home / 'image/root/.ssh'
    variables = {
        'ANSIBLE_HOME': str(directory), 'ANSIBLE_PIPELINING': '1', 'ANSIBLE_PYTHON_INTERPRETER': '/usr/bin/python3',
        'ANSIBLE_SSH_ARGS': f'-F none -o UserKnownHostsFile={keys}/known_hosts', 'LC_ALL': 'C.UTF-8'}
    printed = attempt(
        *lan.within(), Path(sys.executable).with_name('ansible-playbook'), '--private-key', keys / 'id_ed25519',
        '-i', 'inventory.ini', '-e', f'package={package}', 'playbook.yml',
        cwd=directory, env=os.environ | variables, timeout=900)
    text = printed.stdout + printed.stderr
    assert 'pm1_' not in text, f'the output has a token:\n{text}'
    changed = {host: int(count) for host, count in re.findall(r'^(\w+) +: ok=\d+ +changed=(\d+)', text, re.MULTILINE)}
    return printed.returncode, text, changed


def converge(*arguments):
    code, text, changed = play(*arguments)
    assert code == 0, text
    return text, changed


def pids(lan):
    return [run(*host.within(), 'pgrep', '-x', 'packmaster') for host in lan.hosts.values()]


def wait_until_healthy(host):
    status = json.loads(wait_for('a good check', lambda: run(*host.within(), 'packmaster', 'status', '--check', '--json')))
    assert len(status['nodes']) == 3 and len(status['proxies']['connected']) == 1, status
    assert status['authority']['holders'] == ['n1', 'n2'], status


need('debootstrap', 'systemd-nspawn', 'ip', 'dpkg-shlibdeps', 'ssh')
with Scene('ansible') as scene:
    run(DEPLOY / 'debian/build', '--binary', BINARY, '--output', scene.home)
    hosts = Lan(scene.home / 'hosts')
    scene.callback(hosts.down)
    hosts.up(packages=PACKAGES + ',python3,python3-apt')
    db1, db2, db3, app = hosts.hosts.values()
    copy = shutil.copytree(DEPLOY / 'ansible', scene.home / 'ansible')
    playbook = hosts, copy, next(scene.home.glob('*.deb'))

    step('the first run')
    output, changes = converge(*playbook)
    assert set(changes) == set(hosts.hosts) and all(changes.values()), output
    wait_until_healthy(db1)
    writers = scene.writers(['127.0.0.1:2972'], pace_s=0.2, within=['nsenter', '--net', f'--target={app.init()}'])

    step('the second run changes nothing')
    running = pids(hosts)
    output, changes = converge(*playbook)
    assert changes == dict.fromkeys(hosts.hosts, 0) and pids(hosts) == running, output

    step('a run applies an edit of the settings, and of one configuration')
    (copy / 'settings.toml').write_text('pack.rate = "5MiB"\n')
    with db2.path('/var/lib/packmaster/packmaster.toml').open('a') as file:
        file.write('\n[log]\nformat = "json"\n')
    output, changes = converge(*playbook)
    assert changes == {'db1': 1, 'db2': 1, 'db3': 0, 'app': 0}, output
    assert [before == now for before, now in zip(running, pids(hosts), strict=True)] == [True, False, True, True]
    assert 'format = "json"' in db2.path('/var/lib/packmaster/packmaster.toml').read_text()
    assert run(*db2.within(), 'packmaster', 'ctl', 'config', 'get', 'pack.hours') == '22-5\n'
    wait_until_healthy(db1)

    step('a run stops at a member that has lost its disk, and continues after the steps of the guide')
    db3.lose()
    exit_status, output, _ = play(*playbook)
    assert exit_status != 0 and 'packmaster invite --name n3' in output, output
    token = run(*db1.within(), 'packmaster', 'invite', '--name', 'n3')
    run(*db3.within(), 'packmaster', 'join', '-', '--service', input=token)
    run(*db1.within(), 'packmaster', 'ctl', 'member', 'replace', 'n3', '--wait')
    output, changes = converge(*playbook)
    assert not any(changes.values()), output
    wait_until_healthy(db1)

    step('a run creates no second database on a first host that was installed again')
    db1.lose()
    exit_status, output, _ = play(*playbook)
    assert exit_status != 0 and 'no new database is created' in output, output
    assert not db1.path('/etc/systemd/system/packmaster.service').exists()
    writers.wait_for_progress()
    assert writers.check('127.0.0.1:2972')['reconnects'] == 0
