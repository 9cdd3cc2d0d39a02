"""Real file systems whose power can be cut, and the processes that use them."""
from __future__ import annotations

import fcntl
import os
import signal
import struct
import sys
from pathlib import Path

from common import BINARY, Failed, Scene, attempt, run, wait_for

# EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN, and the flag that keeps both from writing their journal.
SHUTDOWN, WITHOUT_JOURNAL = 0x8004587D, 2
IMAGE_BYTES = 1 << 30
CLIENT = """
import sys
from durus.client_storage import ClientStorage
from durus.connection import Connection
connection = Connection(ClientStorage(port=int(sys.argv[1])) if sys.argv[1].isdigit() else sys.argv[1])
for key in sys.argv[2:]:
    connection.root[key] = 1
    connection.commit()
print(*connection.root)
"""


def keys(source: int | Path, *new: str, within: tuple[str, ...] = ()) -> set[str]:
    """Commits each new key to a port or a file, and returns all keys."""
    return set(run(*within, sys.executable, '-c', CLIENT, source, *new, timeout=30).split())


class Disk:
    """A file system on a loop device. `save` and `reset` let many trials begin with the same files."""

    def __init__(self, scene: Scene, path: Path, kind: str) -> None:
        self.path, self.image, self.saved = path, path.with_suffix('.image'), path.with_suffix('.saved')
        path.mkdir(exist_ok=True)
        with self.image.open('wb') as image:
            image.truncate(IMAGE_BYTES)
        run(f'mkfs.{kind}', '-q', self.image)
        self.mount()
        scene.callback(attempt, 'umount', '--lazy', path)

    def mount(self) -> None:
        run('mount', '-o', 'loop', self.image, self.path)

    def unmount(self) -> None:
        wait_for('the end of a mount', lambda: attempt('umount', self.path).returncode == 0)
        # A mount would use the old device again, with its failed file system.
        wait_for('the end of its device', lambda: not run('losetup', '--associated', self.image))

    def lose_power(self) -> None:
        """Nothing more reaches the image."""
        assert os.path.ismount(self.path)
        directory = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(directory, SHUTDOWN, struct.pack('I', WITHOUT_JOURNAL))
        os.close(directory)

    def copy_image(self, source: Path, target: Path) -> None:
        self.unmount()
        run('cp', '--sparse=always', source, target)
        self.mount()

    def save(self) -> None:
        self.copy_image(self.image, self.saved)

    def reset(self) -> None:
        self.copy_image(self.saved, self.image)


class Command:
    """A line of the shell in a process group of its own, with `packmaster` for the program under test."""

    def __init__(self, scene: Scene, line: str, variables: dict[str, str]) -> None:
        name = f'command-{len(list(scene.home.glob("command-*")))}'
        self.line, self.log = line, scene.home / f'{name}.log'
        env = os.environ | {'PATH': f'{Path(BINARY).parent}:{os.environ["PATH"]}'} | variables
        self.process = scene.spawn(name, 'bash', '-ec', line, cwd=scene.home, env=env, start_new_session=True)

    def text(self) -> str:
        return self.log.read_text()

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def has_spoken(self) -> bool:
        return self.has_ended() or 'Ready: ' in self.text()

    def has_succeeded(self) -> bool:
        wait_for(self.line, self.has_spoken)
        return self.process.poll() in (None, 0)

    def check(self) -> Command:
        if not self.has_succeeded():
            raise Failed(f'{self.line}\n{self.text()}')
        return self

    def send_signal(self, number: int) -> None:
        if not self.has_ended():
            os.killpg(self.process.pid, number)

    def stop(self, number: int = signal.SIGTERM) -> None:
        self.send_signal(number)
        self.process.wait()


def cut_power(disks: list[Disk], commands: list[Command]) -> None:
    """The processes get no warning, and the disks return with what was synced."""
    for command in commands:
        command.send_signal(signal.SIGSTOP)
    for disk in disks:
        disk.lose_power()
    for command in commands:
        command.stop(signal.SIGKILL)
    for disk in disks:
        disk.unmount()
        disk.mount()
