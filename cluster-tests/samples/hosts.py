"""Hosts made of namespaces, so that the program itself prints the names, addresses and paths of the guides."""

import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

WAIT_LIMIT_S = 120
POLL_INTERVAL_S = 0.3

# A host sees the programs of this machine, but has its own /srv, /backup and /run. All hosts share /mnt.
BOOT = """
hostname "$1"
mount -t tmpfs tmpfs /run && cd /run
mkdir -p srv mnt backup proc run/bin
for path in /*; do
    [ ! -d "$path" ] || [ -e ".$path" ] || { mkdir ".$path" && mount --rbind "$path" ".$path"; }
done
mount --bind "$2" srv
mount --bind "$3" mnt
mount -t proc proc proc
touch run/bin/packmaster && mount --bind "$4" run/bin/packmaster
exec chroot . sh -c 'echo booted; exec cat'
"""
ENVIRONMENT = {
    "PATH": f"/run/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/srv",
    "USER": "root",
    "LANG": "C.UTF-8",
}


class CommandFailed(Exception):
    """A command has exited with an error."""


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Waits until the condition is true. A command that fails counts as false."""
    deadline = time.monotonic() + WAIT_LIMIT_S
    failure = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except CommandFailed as error:
            failure = error
        time.sleep(POLL_INTERVAL_S)
    raise TimeoutError(f"waited in vain for {what}") from failure


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


def create_network() -> None:
    ip("link add name lan up type bridge")


class Host:
    def __init__(self, name: str, address: str, home: Path, binary: Path) -> None:
        self.name = name
        self.srv = home / name
        self.srv.mkdir()
        unshare = ["unshare", "--net", "--mount", "--uts", "--pid", "--kill-child"]
        boot = ["sh", "-ec", BOOT, "boot", name, str(self.srv), str(home / "mnt"), str(binary)]
        self.process = subprocess.Popen(unshare + boot, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout and self.process.stdout.readline(), f"{name} has not booted"
        self.init_pid = subprocess.check_output(["pgrep", "--parent", str(self.process.pid)], text=True).strip()
        ip(f"link add name {name} up master lan type veth peer name eth0 netns {self.init_pid}")
        self.run(f"ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up")
        self.run("ip route add default dev eth0")

    def shut_down(self) -> None:
        ip(f"link delete dev {self.name}")
        self.process.communicate(timeout=WAIT_LIMIT_S)

    def shell(self, line: str) -> list[str]:
        enter = ["nsenter", "--target", self.init_pid, "--net", "--mount", "--uts", "--pid", "--root"]
        return [*enter, "--wd", "sh", "-ec", f"cd /srv; exec 2>&1 </dev/null; {line}"]

    def run(self, line: str) -> str:
        """Returns what a command line prints on standard output and standard error."""
        done = subprocess.run(
            self.shell(line), env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, timeout=WAIT_LIMIT_S, check=False
        )
        if done.returncode != 0:
            raise CommandFailed(f"{self.name}: `{line}` has exited with {done.returncode}:\n{done.stdout}")
        return done.stdout


class Job:
    """A command that keeps running on a host. Its standard error is kept in a log."""

    def __init__(self, host: Host, line: str) -> None:
        self.host = host
        name = f"{shlex.split(line)[0]}-{time.monotonic_ns()}"
        self.output_file = host.srv / f"{name}.out"
        self.output_file.touch()
        shell = host.shell(f"echo $$; exec {line} >{name}.out 2>{name}.log")
        self.process = subprocess.Popen(shell, env=ENVIRONMENT, stdout=subprocess.PIPE)
        assert self.process.stdout
        self.pid = int(self.process.stdout.readline())

    def output(self) -> str:
        return self.output_file.read_text()

    def wait_for_text(self, text: str) -> str:
        wait_for(f"'{text}' on {self.host.name}", lambda: text in self.output() or self.process.poll() is not None)
        assert text in self.output(), self.output() + self.output_file.with_suffix(".log").read_text()
        return self.output()

    def stop(self, signal: str = "TERM") -> int:
        self.host.run(f"kill -{signal} {self.pid}")
        self.process.communicate(timeout=WAIT_LIMIT_S)
        return self.process.returncode
