"""A real cluster on loopback, for the tests of an application."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from durus.client_storage import ClientStorage
from durus.connection import ROOT_OID, Connection
from durus.error import DurusKeyError, ReadConflictError

from .program import find_program

__all__ = ["Cluster"]

_HOST = "127.0.0.1"
_NAMES = ("n1", "n2", "n3")
_PATIENCE_S = 60.0


class Cluster:
    """Three nodes and a proxy, with their files in `directory`. They end with `close()`, or with this process.

    file: a Durus file to start with. It is not changed.
    """

    #: Of the proxy. A stock client that connects here notices no failover.
    address: tuple[str, int]
    #: Of the nodes, for `packmaster.ClientStorage`.
    addresses: list[tuple[str, int]]

    def __init__(self, directory: str | os.PathLike[str], file: str | os.PathLike[str] | None = None) -> None:
        self._program, self._directory = find_program(), Path(directory).resolve()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._resources = contextlib.ExitStack()
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            self.address, self.addresses = (_HOST, self._reserve()), [(_HOST, self._reserve()) for _ in _NAMES]
            self._peers = {name: f"{_HOST}:{self._reserve()}" for name in _NAMES}
            self._write_configurations(file)
            for name in _NAMES:
                self._start_node(name)
            self._wait_until_healthy()
            nodes = ",".join(self._peers.values())
            self._start("proxy", "proxy", "--listen", "{}:{}".format(*self.address), "--nodes", nodes, "--set", "busy_poll_us=0")
            self._wait("the proxy", self._proxy_serves)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Cluster:  # noqa: PYI034 (Python 3.9 has no Self)
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def connect(self) -> Connection:
        """A stock client of the proxy. It is closed with the cluster."""
        storage = ClientStorage(address=self.address)
        self._resources.callback(storage.s.close)
        return Connection(storage)

    @property
    def master(self) -> str:
        """The name of the node that is master: n1, n2 or n3."""
        return str(self._wait("a master", lambda: self.status()["master"]))

    def kill_master(self) -> str:
        """Kills the master as `kill -9` does, and returns the name of the next one. The killed node is then back in step."""
        killed = self.master
        self._end(killed)
        self._wait("another master", lambda: self.status()["master"] not in (killed, None))
        self._start_node(killed)
        self._wait_until_healthy()
        return self.master

    def promote(self, node: str | None = None) -> str:
        """Hands the mastership over to this node, or to any other one, and returns its name."""
        master = self.master
        node = node or next(name for name in _NAMES if name != master)
        if node != master:
            self.ctl("promote", node)
        self._wait_until_healthy()
        return node

    def pack(self) -> None:
        """Removes the garbage, and returns when all nodes have the packed file. An empty database stays as it is."""
        if self._has_root():
            self.ctl("pack", "--wait")
        self._wait_until_healthy()

    def status(self) -> dict[str, Any]:
        """What `packmaster status --json` prints."""
        return dict(self.ctl("status"))

    def ctl(self, *words: str) -> Any:
        """Runs `packmaster ctl`, and returns its JSON. A failure is a `RuntimeError`."""
        nodes = ",".join(peer for name, peer in self._peers.items() if name in self._processes)
        command = [self._program, "ctl", "--node", nodes, "--tls", "", "--output", "json", *words]
        done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)
        if done.returncode != 0:
            raise RuntimeError(done.stderr.strip())
        return json.loads(done.stdout)

    def close(self) -> None:
        """Ends all processes. The files stay."""
        for name in list(self._processes):
            self._end(name)
        self._resources.close()

    def _reserve(self) -> int:
        """A port that the kernel gives to nobody else, also while its node is down."""
        holder = self._resources.enter_context(socket.socket())
        holder.bind((_HOST, 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return int(holder.getsockname()[1])

    def _write_configurations(self, file: str | os.PathLike[str] | None) -> None:
        members = "".join(
            f'[[member]]\nid = {number}\nname = "{name}"\ndurus = "{host}:{port}"\npeer = "{self._peers[name]}"\n'
            f'http = "{_HOST}:{self._reserve()}"\n'
            for number, (name, (host, port)) in enumerate(zip(_NAMES, self.addresses), 1)
        )
        imported = "" if file is None else f"import = {_string(Path(file).resolve())}\n"
        for name in _NAMES:
            head = f'cluster = "test"\nnode = "{name}"\ndata = {_string(self._directory / name)}\n{imported}'
            timing = "timing.busy_poll_us = 0\ntiming.raft_tick_ms = 10\n"
            (self._directory / f"{name}.toml").write_text(head + timing + members, encoding="utf-8")

    def _start_node(self, name: str) -> None:
        self._start(name, "node", "--config", str(self._directory / f"{name}.toml"))

    def _start(self, name: str, *words: str) -> None:
        with open(self._directory / f"{name}.log", "ab") as log:
            command = [self._program, *words, "--exit-with-stdin"]
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def _end(self, name: str) -> None:
        with self._processes.pop(name) as process:
            process.kill()

    def _has_root(self) -> bool:
        storage = ClientStorage(address=self.address)
        with storage.s:
            storage.sync()
            try:
                storage.load(ROOT_OID)
            except DurusKeyError:
                return False
            except ReadConflictError:
                pass  # Another client has just stored it.
        return True

    def _proxy_serves(self) -> bool:
        with socket.create_connection(self.address, _PATIENCE_S) as client:
            client.sendall(b"S")
            return bool(client.recv(4))

    def _wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            status = self.status()
            return bool(status["verdict"] == "healthy" and status["survives_failures"] == 1)

        self._wait("a healthy cluster", is_healthy)

    def _wait(self, what: str, attempt: Callable[[], object]) -> object:
        deadline = time.monotonic() + _PATIENCE_S
        while time.monotonic() < deadline:
            for name, process in self._processes.items():
                if process.poll() is not None:
                    log = (self._directory / f"{name}.log").read_text(errors="replace")
                    raise RuntimeError(f"{name} has ended. The end of its log:\n{log[-1000:]}")
            with contextlib.suppress(RuntimeError, OSError):
                if found := attempt():
                    return found
            time.sleep(0.01)
        raise TimeoutError(f"waited {_PATIENCE_S:.0f} s for {what}; the logs are in {self._directory}")


def _string(path: Path) -> str:
    """A string of JSON is one of TOML as well."""
    return json.dumps(str(path), ensure_ascii=False)
