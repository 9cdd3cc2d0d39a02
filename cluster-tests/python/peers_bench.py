"""The requests of a web application on packmaster and on other object databases, for the benchmark `peers`.

A request begins a transaction that sees all earlier commits, and then reads or changes one small cached object. ZEO
runs with `server_sync`. RelStorage runs on PostgreSQL with two standbys, of which one must have each commit; it is left
out if PostgreSQL's programs are missing. Prints one line of JSON: the requests per second of each round.
"""

import argparse
import contextlib
import json
import logging
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import common
from durus.persistent_dict import PersistentDict

CLIENTS = 8
RELSTORAGE = """%import relstorage
<zodb>
  <relstorage>
    keep-history false
    <postgresql>
      dsn host=127.0.0.1 port={port} user=bench dbname=postgres
    </postgresql>
  </relstorage>
</zodb>"""


class DurusClient:
    def __init__(self, address, key):
        self.connection = common.connect(address)
        self.item = self.connection.root[key] = PersistentDict(count=0)
        self.connection.commit()

    def read(self):
        self.connection.abort()
        return self.item["count"]

    def write(self):
        self.item["count"] = self.read() + 1
        self.connection.commit()


class ZodbClient:
    def __init__(self, database, key):
        from persistent.mapping import PersistentMapping
        from transaction import TransactionManager

        self.transactions = TransactionManager(explicit=True)
        root = database.open(self.transactions).root()
        with self.transactions:
            self.item = root[key] = PersistentMapping(count=0)

    def read(self):
        self.transactions.begin()
        count = self.item["count"]
        self.transactions.abort()
        return count

    def write(self):
        with self.transactions:
            self.item["count"] += 1


def open_client(server, address, key):
    if server == "ZEO":
        import ZEO

        return ZodbClient(ZEO.DB((common.HOST, address), server_sync=True), key)
    if server == "RelStorage":
        import ZODB.config

        return ZodbClient(ZODB.config.databaseFromString(RELSTORAGE.format(port=address)), key)
    return DurusClient(address, key)


def obey(server, address, key, orders):
    """Repeats the request that each order names, for the time that it names. Answers with the count."""
    client = open_client(server, address, key)
    orders.send(0)
    while True:
        workload, seconds = orders.recv()
        request, count, end = getattr(client, workload), 0, time.monotonic() + seconds
        while time.monotonic() < end:
            request()
            count += 1
        orders.send(count)


def start_clients(server, address):
    """Starts one client after the other, since each changes the root."""
    clients = []
    for nth in range(CLIENTS):
        ours, theirs = multiprocessing.Pipe()
        multiprocessing.Process(target=obey, args=(server, address, f"client {nth}", theirs), daemon=True).start()
        theirs.close()
        ours.recv()
        clients.append(ours)
    return clients


def start_server(cleanup, command, port, **options):
    """Starts a server, and waits for its port. SIGQUIT ends PostgreSQL together with its children."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options)
    cleanup.callback(process.wait)
    cleanup.callback(process.send_signal, signal.SIGQUIT if "postgres" in str(command[0]) else signal.SIGKILL)
    while process.poll() is None:
        with contextlib.suppress(OSError), socket.create_connection((common.HOST, port)):
            return
        time.sleep(0.1)
    raise SystemExit(f"{command} has ended with status {process.returncode}")


def start_postgresql(cleanup, programs, directory, port, **session):
    owner = {"user": "nobody"} if os.getuid() == 0 else {}
    if owner:
        shutil.chown(directory, "nobody")

    def run(program, *arguments):
        command = [programs / program, *arguments]
        return subprocess.run(command, check=False, cwd=directory, capture_output=True, **owner)

    def start(nth, *arguments):
        command = [programs / "postgres", "-D", f"copy{nth}", "-h", common.HOST, "-p", str(port + nth), "-k", ""]
        start_server(cleanup, [*command, *arguments], port + nth, cwd=directory, **owner, **session)
        while run("pg_isready", "-h", common.HOST, "-p", str(port + nth), "-U", "bench").returncode == 1:
            time.sleep(0.1)

    run("initdb", "--pgdata=copy0", "--username=bench", "--auth=trust").check_returncode()
    start(0, "-c", "synchronous_standby_names=ANY 1 (*)")
    for nth in [1, 2]:
        source = f"--dbname=host={common.HOST} port={port} user=bench"
        run("pg_basebackup", source, f"--pgdata=copy{nth}", "--write-recovery-conf", "-c", "fast").check_returncode()
        start(nth)


def measure(clients, workload, seconds):
    for client in clients:
        client.send((workload, seconds))
    return sum(client.recv() for client in clients) / seconds


def main(cleanup):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--proxy", required=True)
    parser.add_argument("--stock", required=True)
    parser.add_argument("--libraries", required=True, help="the directory with ZODB, ZEO and RelStorage")
    parser.add_argument("--first-port", type=int, required=True, help="the first of four free ports")
    parser.add_argument("--sessions", choices=["shared", "separate"], required=True, help="of the servers")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    sys.path.insert(0, options.libraries)
    # Not /tmp, which may be in memory.
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
    servers = {"packmaster": options.proxy, "stock Durus": options.stock, "ZEO": options.first_port}
    zeo = [sys.executable, "-m", "ZEO.runzeo", "-a", f"{common.HOST}:{options.first_port}", "-f", directory / "zeo.fs"]
    session = {"start_new_session": options.sessions == "separate"}
    start_server(cleanup, zeo, options.first_port, env={**os.environ, "PYTHONPATH": options.libraries}, **session)
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb:
        servers["RelStorage"] = options.first_port + 1
        start_postgresql(cleanup, Path(initdb).resolve().parent, directory, servers["RelStorage"], **session)
    clients = {server: start_clients(server, address) for server, address in servers.items()}
    rows = []
    for workload, count in [("read", 1), ("read", CLIENTS), ("write", 1), ("write", CLIENTS)]:
        rates = {server: [] for server in servers}
        for _ in range(options.rounds):
            for server, own in clients.items():
                rates[server].append(measure(own[:count], workload, options.seconds))
        rows += [{"workload": workload, "clients": count, "server": name, "per_s": own} for name, own in rates.items()]
    print(json.dumps(rows))


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        main(stack)
