"""The cluster `shop` of the guides: three nodes of `serve` and `join`, and a proxy on the application's host."""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hosts import CommandFailed, Host, Job, wait_for

SERVE = "packmaster serve --file /srv/shop.durus --port 2972"
ADDRESSES = {"db1": "10.0.0.1", "db2": "10.0.0.2", "db3": "10.0.0.3", "app": "10.0.0.100"}
# A busy machine must cause no election. A killed master is still replaced at once.
STEADY_TIMING = "\n[timing]\nsilence_ms = 5000\n"


class Cluster:
    def __init__(self, hosts: list[Host]) -> None:
        self.db1, self.db2, self.db3, self.app = hosts
        self.jobs: dict[Host, Job] = {}
        self.samples: dict[str, str] = {}

    def record(self, name: str, host: Host, line: str) -> str:
        """Runs a command line, and keeps its output as the sample with this name."""
        self.samples[name] = host.run(line)
        return self.samples[name]

    def record_with_command(self, name: str, host: Host, line: str) -> None:
        """For a command whose arguments come from an earlier output."""
        self.samples[name] = f"$ {line}\n{host.run(line)}"

    def start(self, host: Host, line: str = "packmaster join") -> Job:
        self.jobs[host] = Job(host, line)
        return self.jobs[host]

    def data_directory(self, host: Host) -> Path:
        return next(host.srv.glob("*.packmaster"))

    def status(self, host: Host) -> Any:
        return json.loads(host.run("packmaster status --json"))

    def wait_healthy(self) -> None:
        """Waits until every node sees three nodes in sync, and no problem."""

        def is_healthy(host: Host) -> bool:
            status = self.status(host)
            if status["problems"]:
                raise CommandFailed(status["problems"])
            return status["survives_failures"] == 1 and len({node["seq"] for node in status["nodes"]}) == 1

        wait_for("a healthy cluster", lambda: all(map(is_healthy, (self.db1, self.db2, self.db3))))

    def create(self) -> dict[str, str]:
        """Follows the install guide, and leaves n1 as the master. Returns the samples of these steps."""
        self.db1.run("python shop.py create")
        samples = {"serve": self.start(self.db1, SERVE).wait_for_text("Ready")}
        self.make_steady(self.db1, SERVE)
        for host in (self.db2, self.db3):
            invitation = self.db1.run("packmaster invite")
            samples.setdefault("invite", invitation)
            self.start(host, join_command(invitation)).wait_for_text("Ready")
            self.make_steady(host)
        self.wait_healthy()
        if self.status(self.db1)["master"] != "n1":
            self.db1.run("packmaster ctl promote n1")
        invitation = self.db1.run("packmaster invite --proxy")
        samples["join-proxy"] = self.start(self.app, join_command(invitation)).wait_for_text("Ready")
        wait_for("the proxy in the status", lambda: "proxies 1 connected" in self.db1.run("packmaster status"))
        samples["copy-ca-key"] = self.db1.run("packmaster ctl authority --copy-to n2")
        self.wait_healthy()
        return samples

    def make_steady(self, host: Host, line: str = "packmaster join") -> None:
        self.jobs[host].stop()
        with (self.data_directory(host) / "packmaster.toml").open("a") as configuration:
            configuration.write(STEADY_TIMING)
        self.start(host, line).wait_for_text("Ready")

    def lose_disk(self, host: Host) -> None:
        self.jobs[host].stop("KILL")
        shutil.rmtree(self.data_directory(host))


def join_command(invitation: str) -> str:
    return next(line for line in invitation.splitlines() if line.startswith("packmaster join"))


@contextlib.contextmanager
def blank_hosts(binary: Path, parent: str) -> Iterator[Cluster]:
    """Boots the hosts, with their files below `parent`. After a failure, the files are kept."""
    home = Path(tempfile.mkdtemp(prefix="samples-", dir=parent))
    (home / "mnt/archive").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        stack.push(lambda failed, *_: print(f"kept {home}") if failed else shutil.rmtree(home))
        hosts = []
        for name, address in ADDRESSES.items():
            host = Host(name, address, home, binary)
            stack.callback(host.shut_down)
            shutil.copytree(Path(__file__).with_name("app"), host.srv, dirs_exist_ok=True)
            hosts.append(host)
        yield Cluster(hosts)
