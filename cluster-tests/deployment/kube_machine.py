"""A Kubernetes from the script `kube`, with the project's image and an operator's copy of deploy/kubernetes."""
import json
import os
import shutil
from pathlib import Path
from typing import Any

import image
import yaml
from common import BINARY, CACHE, DEPLOY, PATIENCE_S, Scene, attempt, run, skip

KUBE = Path(__file__).with_name('kube')
TOOLS = dict(os.environ, KUBE_TOOLS=str(CACHE / 'kubernetes'))


def need_kubelet() -> None:
    checked = attempt(KUBE, 'check', env=TOOLS)
    if checked.returncode != 0:
        skip(checked.stderr.strip())


class Machine:
    """It stops at the end of the scene. The scene's home then has its logs, and the transcript of `shell`."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.state = scene.home / 'kube'
        self.home = scene.home / 'kubernetes'
        shutil.copytree(DEPLOY / 'kubernetes', self.home, ignore=shutil.ignore_patterns('certs'))
        (scene.home / 'bin').mkdir()
        (scene.home / 'bin/packmaster').symlink_to(os.path.abspath(BINARY))
        built = image.build(scene)
        scene.callback(run, KUBE, 'down', self.state)
        scene.callback(self.save_logs)
        run(KUBE, 'up', self.state, env=dict(TOOLS, PATH=f'{scene.home}/bin:{TOOLS["PATH"]}'), timeout=None)
        self.pid = int(run(KUBE, 'pid', self.state))
        # The images get the names that the manifests have, in place of a push to a registry.
        [named] = yaml.safe_load((self.home / 'kustomization.yaml').read_text())['images']
        run(KUBE, 'load', self.state, built)
        run(KUBE, 'tag', self.state, f'{built}:latest', f'{named["newName"]}:{named["newTag"]}')
        run(KUBE, 'tag', self.state, 'busybox:local', 'registry.example.com/shop:1.0')

    def save_logs(self) -> None:
        attempt('cp', '-r', self.state / 'log', self.state / 'var/log/pods', self.scene.home)
        (self.scene.home / 'pods.txt').write_text(attempt(*self.within(), 'kubectl', 'describe', 'pods').stdout)

    def within(self) -> list[str]:
        """The words that run a command on the machine."""
        return [str(KUBE), 'exec', str(self.state)]

    def shell(self, lines: str) -> str:
        """Runs an operator's commands, which may wait for each of three pods. Returns what the terminal would show."""
        printed = run(*self.within(), 'bash', '-euo', 'pipefail', '-c', f'exec 2>&1\n{lines}',
                      cwd=self.home, timeout=3 * PATIENCE_S)
        with open(self.scene.home / 'transcript', 'a') as transcript:
            transcript.write(f'$ {lines.strip()}\n{printed}\n')
        return printed

    def kubectl(self, line: str) -> str:
        return run(*self.within(), 'kubectl', *line.split(), cwd=self.home)

    def get(self, what: str) -> dict[str, Any]:
        return json.loads(self.kubectl(f'get {what} -o json'))

    def processes(self, verb: str) -> list[Path]:
        """The directories in /proc of the pods' processes `packmaster VERB`."""
        pids = run(*self.within(), 'pgrep', '--full', f'^packmaster {verb} --').split()
        return [Path(f'/proc/{self.pid}/root/proc/{pid}') for pid in pids]
