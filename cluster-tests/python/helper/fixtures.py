"""A cluster of three real nodes, and a relay that cuts a connection after an exact number of bytes."""

import contextlib
import logging
import os
import select
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path

HOST = "127.0.0.1"
BINARY = os.environ["PACKMASTER_BIN"]
FIRST_PORT = int(os.environ["FIRST_PORT"])
# The limit against hangs, as `LIMIT` in src/wait.rs.
LIMIT_S = 120


def wait_for(condition):
    deadline = time.monotonic() + LIMIT_S
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited for {LIMIT_S} s"
        time.sleep(0.02)
    return found


class Cluster:
    def __init__(self, settings: str = ""):
        self.settings = settings
        self.dir = Path(tempfile.mkdtemp(prefix="packmaster-helper-"))
        self.plain, self.tls, self.peer, self.http = (
            [(HOST, FIRST_PORT + 3 * kind + i) for i in range(3)] for kind in range(4)
        )
        for line in ["init helper", "client web", f"node n0 --host {HOST}"]:
            self.run("cert", *line.split()).check_returncode()
        self.nodes = [self.start(i) for i in range(3)]

    def run(self, *arguments):
        return subprocess.run([BINARY, *arguments], cwd=self.dir, capture_output=True, timeout=LIMIT_S)

    def ctl(self, *arguments):
        return self.run("ctl", *arguments, "--node", ",".join(f"{HOST}:{port}" for _, port in self.peer))

    def start(self, i):
        files = ", ".join(f"{name} = '{self.dir}/certs/node-n0/{name}.pem'" for name in ["cert", "key", "ca"])
        members = ", ".join(
            f"{{id = {n + 1}, name = 'n{n}', durus = '{HOST}:{self.plain[n][1]}', "
            f"peer = '{HOST}:{self.peer[n][1]}', http = '{HOST}:{self.http[n][1]}'}}"
            for n in range(3)
        )
        config = self.dir / f"n{i}.toml"
        config.write_text(f"""
            cluster = 'helper'
            node = 'n{i}'
            data = '{self.dir}/n{i}'
            member = [{members}]
            listen.durus = ['{HOST}:{self.plain[i][1]}', '{self.dir}/n{i}.sock', '@{self.dir.name}-{i}']
            listener = [{{address = '{HOST}:{self.tls[i][1]}', tls = {{{files}}}}}]
            timing.busy_poll_us = 0
            {self.settings}
        """)
        with open(self.dir / f"n{i}.log", "a") as log:
            # The node ends with this process, however that ends.
            command = ["setpriv", "--pdeathsig", "KILL", BINARY, "node", "--config", config]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, i):
        self.nodes[i].kill()
        self.nodes[i].wait()

    def freeze(self, i):
        self.nodes[i].send_signal(signal.SIGSTOP)
        os.waitpid(self.nodes[i].pid, os.WUNTRACED)

    def heal(self):
        for i, node in enumerate(self.nodes):
            if node.poll() is None:
                node.send_signal(signal.SIGCONT)
            else:
                assert node.returncode == -signal.SIGKILL, f"n{i} has ended by itself"
                self.nodes[i] = self.start(i)
        wait_for(lambda: all(map(self.serves, range(3))) and self.ctl("status").returncode == 0)

    def copy_disks(self, source: str, target: str) -> None:
        """Restarts all nodes, and meanwhile copies their directories from one suffix to another."""
        for step in self.freeze, self.kill:
            for i in range(3):
                step(i)
        for i in range(3):
            shutil.rmtree(self.dir / f"n{i}{target}", ignore_errors=True)
            sockets = shutil.ignore_patterns("*.sock")
            shutil.copytree(self.dir / f"n{i}{source}", self.dir / f"n{i}{target}", symlinks=True, ignore=sockets)
        self.heal()

    def serves(self, i):
        with contextlib.suppress(OSError), socket.create_connection(self.plain[i], 5) as client:
            client.sendall(b"S")
            return client.recv(4)

    def context(self, with_certificate=True):
        files = self.dir / "certs/client-web"
        context = ssl.create_default_context(cafile=files / "ca.pem")
        if with_certificate:
            context.load_cert_chain(files / "cert.pem", files / "key.pem")
        return context


def run_tests(cluster: Cluster) -> None:
    """Runs the tests of the main module, and ends the cluster. Its directory stays if a test fails."""
    logging.getLogger("packmaster").setLevel(logging.ERROR)
    try:
        passed = unittest.main(exit=False, verbosity=2, warnings="ignore").result.wasSuccessful()
    finally:
        for node in range(3):
            cluster.kill(node)
    if not passed:
        sys.exit(f"the logs of the nodes are in {cluster.dir}")
    shutil.rmtree(cluster.dir)


def slow_relay(target: "tuple[str, int]", bytes_per_s: float) -> "tuple[str, int]":
    """Returns an address for one connection. What the client sends reaches `target` at this rate."""
    listener = socket.create_server((HOST, 0))

    def carry(source: socket.socket, sink: socket.socket, rate: float) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 13):
                sink.sendall(data)
                time.sleep(len(data) / rate)
            sink.shutdown(socket.SHUT_WR)

    def run() -> None:
        with listener, listener.accept()[0] as client, socket.create_connection(target) as node:
            threading.Thread(target=carry, args=(client, node, bytes_per_s), daemon=True).start()
            carry(node, client, float("inf"))

    address = listener.getsockname()
    threading.Thread(target=run, daemon=True).start()
    return address


class Relay:
    """Relays one connection. After a cut, the side of the node stays open until `close`."""

    def __init__(self, target):
        self.listener = socket.create_server((HOST, 0))
        self.address = self.listener.getsockname()
        self.node = socket.create_connection(target)
        self.withheld = b""
        self.cut_after()
        threading.Thread(target=self.run, daemon=True).start()

    def cut_after(self, sent=2**60, received=2**60, action=lambda: None):
        """Calls `action` and cuts when the client sends or would receive more than so many bytes from now on."""
        self.left, self.action = [sent, received], action

    def run(self):
        with self.listener:
            client, _ = self.listener.accept()
        ends = [client, self.node]
        with client, contextlib.suppress(OSError, ValueError):
            while not self.withheld:
                side = ends.index(select.select(ends, [], [])[0][0])
                data, left = ends[side].recv(1 << 16), self.left[side]
                if not data:
                    return
                self.left[side], self.withheld = left - len(data), data[left:]
                ends[1 - side].sendall(data[:left])
            self.action()

    def close(self):
        self.node.close()
