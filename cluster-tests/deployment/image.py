"""The container image for the tests, from the libraries that cargo has built already."""
import json
import os
import tomllib

from common import BINARY, CACHE, DEPLOY, ROOT, attempt, need, run, skip


def is_static(binary):
    return 'INTERP' not in run('readelf', '--program-headers', binary)


def static_binary():
    """Compiles src/main.rs with the flag that deploy/container/build gives to the same step.

    `cargo rustc` would choose other features than `--workspace`, and so compile all libraries again.
    """
    if is_static(BINARY):
        return BINARY
    lines = run('cargo', 'build', '--workspace', '--bins', '--message-format=json', cwd=ROOT, timeout=None).splitlines()
    artifacts = [it for it in map(json.loads, lines) if it['reason'] == 'compiler-artifact']
    files = [(it['target']['name'], file) for it in artifacts for file in it['filenames']]
    # Cargo gives each library a directory of its own, and keeps its metadata out of the rlib.
    directories = {os.path.dirname(file) for _, file in files}
    externs = [f'--extern={name}={file}' for name, file in files
               if name in ['packmaster_cli', 'packmaster_server', 'clap'] and file.endswith(('.rlib', '.rmeta'))]
    built = next(it['executable'] for it in artifacts if it['executable'] and it['target']['name'] == 'packmaster')
    assert os.path.samefile(built, BINARY), f'PACKMASTER_BIN must be static, or {built}'
    output = CACHE / 'static' / 'packmaster'
    if not output.exists() or output.stat().st_mtime < os.stat(built).st_mtime:
        output.parent.mkdir(exist_ok=True)
        package = tomllib.loads((ROOT / 'Cargo.toml').read_text())['workspace']['package']
        run('rustc', 'src/main.rs', '--crate-name=packmaster', f'--edition={package["edition"]}', '-o', output,
            '-Ctarget-feature=+crt-static', '-Cstrip=debuginfo', *(f'-Ldependency={it}' for it in directories), *externs,
            cwd=ROOT, timeout=None,
            env=dict(os.environ, CARGO_PKG_NAME='packmaster', CARGO_PKG_VERSION=package['version']))
    return output


def build(scene):
    """Returns the name of the image, which is removed at the end of the scene."""
    need('docker', 'readelf')
    if attempt('docker', 'version').returncode != 0:
        skip('the Docker daemon does not run')
    name = f'packmaster-test-{os.getpid()}'
    run(DEPLOY / 'container' / 'build', static_binary(), env=dict(os.environ, PACKMASTER_IMAGE=name), timeout=None)
    scene.callback(run, 'docker', 'image', 'rm', name)
    return name


def inspect(container):
    return json.loads(run('docker', 'container', 'inspect', container))[0]


def address(container):
    """Its IP address, which this host can reach."""
    [network] = inspect(container)['NetworkSettings']['Networks'].values()
    return network['IPAddress']


def log(container):
    done = attempt('docker', 'logs', container)
    return done.stdout + done.stderr


def start(scene, name, *options):
    """`docker run` in the background. The log is saved, and the container removed, at the end of the scene."""
    container = run('docker', 'create', *options).strip()
    scene.callback(attempt, 'docker', 'rm', '--force', container)
    scene.callback(lambda: (scene.home / f'{name}-{container[:8]}.log').write_text(log(container)))
    run('docker', 'start', container)
    return container


def check_configuration(container, *words):
    """The configuration as the node sees it is right, and gets no note."""
    done = attempt('docker', 'exec', container, 'packmaster', 'config', 'check', *words)
    assert done.returncode == 0 and 'note:' not in done.stdout, done
