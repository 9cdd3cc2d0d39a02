"""deploy/container: the image, and compose.yaml with the commands of deploy/guides/containers.md.

Needs a running Docker Engine, Compose 1 or later, and readelf.
"""
import json
import os
import shutil
from pathlib import Path

import guide
import image
from access import enters_peer_port, is_revoked, network_of, problems, reads
from common import BINARY, DEPLOY, Scene, attempt, need, run, shell, step, wait_for

NAMES = ['n1', 'n2', 'n3']
PORTS = {name: 25972 + i for i, name in enumerate(NAMES)}
ADDRESSES = [f'127.0.0.1:{port}' for port in PORTS.values()]
COMPOSE = 'docker compose' if shutil.which('docker') and attempt('docker', 'compose', 'version').returncode == 0 else 'docker-compose'
# Stands for Compose in the guide's commands. Each `up` must find three nodes that serve, and replace one container.
ONE_AT_A_TIME = f'''
    one_at_a_time() {{
        if [ "$1" != up ]; then {COMPOSE} "$@"; return; fi
        before=$({COMPOSE} ps -q)
        for container in $before; do docker exec $container packmaster ctl probe ready; done
        {COMPOSE} "$@"
        [ "$({COMPOSE} ps -q | grep -cvF "$before")" = 1 ]
    }}
'''


class Project:
    def __init__(self, scene, tag):
        self.scene, self.tag = scene, tag
        self.home = scene.home / 'container'
        shutil.copytree(DEPLOY / 'container', self.home, ignore=lambda *_: ['certs'])
        self.env = dict(os.environ, PACKMASTER_IMAGE=tag, COMPOSE_PROJECT_NAME=tag, COMPOSE_HTTP_TIMEOUT='300',
                        **{f'{name.upper()}_PORT': str(port) for name, port in PORTS.items()})
        shell(f'''
            {BINARY} cert init shop
            for node in n1 n2 n3; do {BINARY} cert node $node; done
            {BINARY} cert proxy web1
            chown -R 2972:2972 certs/node-* certs/proxy-*
        ''', cwd=self.home)
        scene.callback(self.compose, 'down --volumes --timeout 0')
        scene.callback(lambda: (scene.home / 'compose.log').write_text(self.compose('logs --no-color')))

    def compose(self, line):
        return run(*COMPOSE.split(), *line.split(), cwd=self.home, env=self.env)

    def container(self, name):
        """Faster than asking docker-compose."""
        [found] = run('docker', 'ps', '--all', '--quiet', f'--filter=label=com.docker.compose.project={self.tag}',
                      f'--filter=label=com.docker.compose.service={name}').split()
        return found

    def ctl(self, name, line):
        return run('docker', 'exec', self.container(name), 'packmaster', 'ctl', *line.split())

    def status(self, name):
        return json.loads(self.ctl(name, 'status --output json'))

    def health(self, name):
        return image.inspect(self.container(name))['State']['Health']

    def wait_healthy(self):
        wait_for('a healthy cluster', lambda: all(self.status(name)['verdict'] == 'healthy' for name in NAMES))
        return self.status('n1')['master']


def check_who_gets_in(scene: Scene, tag: str, nodes: list[str]) -> None:
    """Each local user is a client, but no administrator. Another host, here a container in another network, is out."""
    other = image.start(scene, 'stranger', tag, 'ctl', 'status', '--watch')
    details = image.inspect(other)
    [network] = details['NetworkSettings']['Networks'].values()
    for node in nodes:
        published = {port: found for port, found in image.inspect(node)['NetworkSettings']['Ports'].items() if found}
        [binding] = published.pop('2972/tcp')
        assert (binding['HostIp'], published) == ('127.0.0.1', {}), (binding, published)
        assert reads([], f'127.0.0.1:{binding["HostPort"]}')
        assert not reads(network_of(details['State']['Pid']), f'{network["Gateway"]}:{binding["HostPort"]}')
        assert not enters_peer_port([], f'{image.address(node)}:3972')
    run('docker', 'rm', '--force', other)


def check_removed_member_is_out(removed: str, remaining: str) -> None:
    """Removes n2, which has the CA key, from the cluster of these two containers."""
    [volume] = [Path(it['Source']) for it in image.inspect(removed)['Mounts'] if it['Type'] == 'volume']

    def admits_n2() -> bool:
        return not is_revoked([], f'{image.address(remaining)}:3972', volume / 'tls')

    packmaster = ['docker', 'exec', remaining, 'packmaster']
    assert admits_n2() and list(volume.rglob('ca.key'))
    run(*packmaster, 'ctl', 'member', 'remove', 'n2', '--wait', '--force', '--reason=test')
    wait_for('n2 to delete the CA key', lambda: not list(volume.rglob('ca.key')))
    wait_for('the refusal of n2', lambda: not admits_n2())
    wait_for('the receipt', lambda: 'ca_key_left' not in problems(json.loads(run(*packmaster, 'status', '--json'))))


def first_start(project):
    step('n1 starts before the names of the others exist')
    project.compose('up -d n1')
    wait_for('a failed look-up', lambda: 'cannot resolve its name' in image.log(project.container('n1')))
    wait_for('a failed health check', lambda: any(it['ExitCode'] == 1 and 'no master' in it['Output']
                                                  for it in project.health('n1')['Log']))
    project.compose('up -d')
    wait_for('healthy containers', lambda: all(project.health(name)['Status'] == 'healthy' for name in NAMES))
    project.wait_healthy()
    assert 'Healthy' in project.compose('exec -T n1 packmaster ctl status')
    image.check_configuration(project.container('n1'), '/etc/packmaster/packmaster.toml')
    with open(f'/proc/{image.inspect(project.container("n1"))["State"]["Pid"]}/status') as file:
        process = dict(line.split(':', 1) for line in file)
    assert (process['Uid'].split()[1], process['NSpid'].split()[-1]) == ('2972', '1'), process
    step('the image has root certificates, so a client for S3 gets as far as connecting')
    told = run('sh', '-c', 'docker run --rm --network=none -e AWS_ACCESS_KEY_ID=a -e AWS_SECRET_ACCESS_KEY=b '
               f'-e AWS_ENDPOINT=https://127.0.0.1:1 {project.tag} archive list s3://bucket 2>&1 || true')
    assert 'cannot connect to the server' in told, told


def start_proxy(project):
    """Returns its container."""
    proxy = image.start(project.scene, 'proxy', f'--network={project.tag}_cluster', '--read-only',
                        f'--volume={project.home}/certs/proxy-web1:/etc/packmaster/tls:ro', project.tag,
                        'proxy', '--listen=0.0.0.0:2972', '--nodes=n1:3972,n2:3972,n3:3972', '--tls=/etc/packmaster/tls')
    wait_for('the proxy', lambda: run('docker', 'exec', proxy, 'packmaster', 'proxy', 'status'))
    return proxy


def stop_the_master(project, writers):
    master = project.wait_healthy()
    step(f'the master {master} is stopped, and hands over')
    project.compose(f'stop {master}')
    assert image.inspect(project.container(master))['State']['ExitCode'] == 0
    writers.wait_for_progress()
    history = project.ctl(next(name for name in NAMES if name != master), 'history')
    assert f'{master} is shutting down' in history, history
    project.compose(f'start {master}')


def kill_the_master(project, writers):
    master = project.wait_healthy()
    step(f'the master {master} is killed, and returns at another address')
    before = image.address(project.container(master))
    run('docker', 'kill', project.container(master))
    writers.wait_for_progress()
    # Docker gives out the lowest free address.
    other = image.start(project.scene, 'other', f'--network={project.tag}_cluster', project.tag, 'ctl', 'status', '--watch')
    assert image.address(other) == before
    project.compose(f'up -d --force-recreate {master}')
    assert image.address(project.container(master)) != before
    project.wait_healthy()
    run('docker', 'rm', '--force', other)


def replace_a_volume(project, writers):
    step('n3 loses its volume, and is replaced')
    project.compose('rm --stop --force n3')
    run('docker', 'volume', 'rm', f'{project.tag}_n3')
    project.compose('up -d n3')
    wait_for('the advice', lambda: any('member replace n3' in it for it in project.status('n1')['next']))
    project.compose('exec -T n1 packmaster ctl member replace n3 --wait')
    project.wait_healthy()
    project.ctl('n1', 'promote n3')
    writers.wait_for_progress()


def groups_by_name(scene, tag):
    step('a single node finds groups by their names')
    (scene.home / 'group').write_text((DEPLOY / 'container/etc/group').read_text() + 'www-data:x:33:\n')
    (scene.home / 'single.toml').write_text('''
        cluster = "shop"
        node = "n1"
        data = "/var/lib/packmaster"
        member = [{ id = 1, name = "n1", durus = "/run/packmaster/durus.sock", peer = "localhost:3972", http = "localhost:4972" }]
        listen.unix = { group = "www-data", umask = "0007" }
        ctl.viewers = ["nogroup"]
    ''')
    options = ['--network=none', '--cap-drop=ALL', '--group-add=33', f'--volume={tag}-single:/var/lib/packmaster',
               f'--volume={scene.home}/group:/etc/group:ro',
               f'--volume={scene.home}/single.toml:/etc/packmaster/packmaster.toml:ro']
    scene.callback(attempt, 'docker', 'volume', 'rm', f'{tag}-single')
    run('docker', 'run', '--rm', *options, tag, 'cluster', 'init', '--config', '/etc/packmaster/packmaster.toml')
    node = image.start(scene, 'single', '--health-interval=1s', *options, tag)
    wait_for("the image's own health check", lambda: image.inspect(node)['State']['Health']['Status'] == 'healthy')
    socket = f'/proc/{image.inspect(node)["State"]["Pid"]}/root/run/packmaster/durus.sock'
    assert os.stat(socket).st_gid == 33
    scene.writers([socket], name='single', clients=1).check(socket)
    run('docker', 'exec', '--user=nobody', node, 'packmaster', 'ctl', 'status')
    refused = attempt('docker', 'exec', '--user=nobody', node, 'packmaster', 'ctl', 'pack')
    assert 'has the role viewer' in refused.stderr, refused


def stop_before_the_start(scene, tag):
    step('SIGTERM ends a node that waits for its cluster')
    (scene.home / 'join.toml').write_text('''
        cluster = "shop"
        node = "n4"
        data = "/var/lib/packmaster"
        join = ["127.0.0.1:1"]
        listen = { durus = "127.0.0.1:2972", peer = "127.0.0.1:3972", http = "127.0.0.1:4972" }
    ''')
    node = image.start(scene, 'join', '--network=none', f'--volume={scene.home}/join.toml:/etc/packmaster/packmaster.toml:ro', tag)
    wait_for('the node to wait', lambda: '127.0.0.1:1' in image.log(node))
    assert attempt('docker', 'exec', node, 'packmaster', 'ctl', 'probe', 'health').returncode == 1
    run('docker', 'stop', '--time=30', node)
    assert (code := image.inspect(node)['State']['ExitCode']) == 143, f'exit status {code}; 137 means that Docker had to kill it'


def with_tokens(scene, tag):
    step('three containers invite each other, and are replaced without their tokens')
    env = dict(os.environ, PACKMASTER_IMAGE=tag, COMPOSE_PROJECT_NAME=f'{tag}-tokens', COMPOSE_FILE='compose.tokens.yaml',
               **{f'{name.upper()}_PORT': str(port) for name, port in PORTS.items()})

    def compose(line):
        return run(*COMPOSE.split(), *line.split(), cwd=DEPLOY / 'container', env=env)

    def wait_healthy():
        wait_for('three voters', lambda: json.loads(compose('exec -T n1 packmaster status --json'))['survives_failures'] == 1)

    def containers() -> set[str]:
        return set(compose('ps -q').split())

    def check_up_changes_nothing() -> None:
        before = containers()
        compose('up -d')
        assert containers() == before, f'a plain `up -d` has replaced {len(before - containers())} containers'

    def follow(block: str, program: str = COMPOSE, cwd: os.PathLike = DEPLOY / 'container') -> None:
        shell(ONE_AT_A_TIME + block.replace('docker compose', program), cwd=cwd, env=env)

    create, drop_tokens, _ = guide.commands('containers.md', 'Three nodes with Compose')
    try:
        follow(create, cwd=DEPLOY.parent)
        follow(drop_tokens, 'one_at_a_time')
        wait_healthy()
        check_up_changes_nothing()
        check_who_gets_in(scene, tag, list(containers()))
        writers = scene.writers(ADDRESSES, name='invited')
        before = containers()
        follow(guide.commands('containers.md', 'Replace the containers')[0], 'one_at_a_time')
        assert not before & containers(), 'a container was not replaced'
        check_up_changes_nothing()
        compose('up -d --force-recreate n1 n3')
        wait_healthy()
        writers.wait_for_progress()
        step('n1 loses its volume while the others are stopped, and does not begin empty')
        compose('exec -T n1 packmaster ctl authority --copy-to n2')
        compose('stop')
        compose('rm --force n1')
        run('docker', 'volume', 'rm', f'{tag}-tokens_n1')
        compose('up -d n1')
        wait_for('the refusal', lambda: 'needs a token' in compose('logs --no-color n1'))
        compose('start n2 n3')
        wait_for('a master', lambda: compose('exec -T n2 packmaster ctl probe ready') is not None)
        follow(guide.commands('containers.md', 'Replace a lost volume')[0])
        wait_healthy()
        check_up_changes_nothing()
        writers.wait_for_progress()
        writers.check(*ADDRESSES)
        step('n2 is removed')
        check_removed_member_is_out(compose('ps -q n2').strip(), compose('ps -q n3').strip())
    finally:
        (scene.home / 'tokens.log').write_text(compose('logs --no-color'))
        compose('down --volumes --timeout 0')


def main():
    need(COMPOSE.split()[0])
    with Scene('container') as scene:
        tag = image.build(scene)
        step('the image is built')
        refused = attempt(DEPLOY / 'container' / 'build', '/bin/sh')
        assert refused.returncode == 1 and 'needs shared libraries' in refused.stderr, refused
        stop_before_the_start(scene, tag)
        groups_by_name(scene, tag)
        with_tokens(scene, tag)

        project = Project(scene, tag)
        first_start(project)
        check_who_gets_in(scene, tag, [project.container(name) for name in NAMES])
        writers = scene.writers(ADDRESSES)
        proxy = start_proxy(project)
        proxied = scene.writers([f'{image.address(proxy)}:2972'], name='proxied', clients=1)
        stop_the_master(project, writers)
        kill_the_master(project, writers)
        replace_a_volume(project, writers)
        step(writers.check(*ADDRESSES))
        step(counts := proxied.check(ADDRESSES[0]))
        assert (counts['reconnects'], counts['unknown']) == (0, 0)


main()
