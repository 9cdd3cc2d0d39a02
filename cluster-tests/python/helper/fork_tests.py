"""Tests of a storage that a child process inherits. run.py starts them."""

import contextlib
import ctypes
import gc
import json
import logging
import multiprocessing
import os
import socket
import subprocess
import sys
import threading
import traceback
import unittest
import urllib.request
from pathlib import Path

from durus.connection import Connection
from durus.persistent import Persistent
from fixtures import HOST, LIMIT_S, Cluster, run_tests
from packmaster import ClientStorage, CommitOutcomeUnknown, ConnectionLost, link, transact

WSGI = Path(__file__).resolve().parents[3] / "deploy/wsgi"
# As uWSGI forks: Python does not learn of it.
fork_in_c = ctypes.PyDLL(None).fork


class Cell(Persistent):
    def __init__(self, value):
        self.value = value


def add(root):
    root["a"].value += 1
    root["log"] += [Cell(root["a"].value)]


class Base(unittest.TestCase):
    def setUp(self):
        self.other = self.connect()
        transact(self.other, lambda root: root.update(a=Cell(0), b=Cell(0), log=[]))

    def connect(self, addresses=None, **options):
        storage = ClientStorage(addresses or cluster.plain, **{"timeout": LIMIT_S / 4, **options})
        self.addCleanup(storage.close)
        return Connection(storage)

    def assert_added(self, count):
        logged = transact(self.other, lambda root: [cell.value for cell in root["log"]])
        self.assertEqual(logged, list(range(1, count + 1)))

    def start_child(self, work):
        if pid := self.fork():
            return pid
        try:
            work()
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def join(self, pid):
        self.assertEqual(os.waitpid(pid, 0)[1], 0)

    def in_child(self, work):
        self.join(self.start_child(work))


class AnyFork(Base):
    def test_parent_children_and_grandchildren_lose_nothing(self):
        for count, options in enumerate([{}, {"addresses": cluster.tls, "tls": cluster.context()}], 1):
            client = self.connect(**options)
            transact(client, add)
            own, address = client.storage._link, client.storage.address

            def child(client=client, address=address):
                warnings = []
                logging.getLogger("packmaster").warning = lambda *words: warnings.append(words)
                self.in_child(lambda: transact(client, add))
                transact(client, add)
                self.in_child(lambda: transact(client, add))
                transact(client, add)
                self.assertEqual((client.storage.address, warnings), (address, []))

            self.in_child(child)
            transact(client, add)
            self.assertIs(client.storage._link, own)
            self.assert_added(6 * count)

    def test_connection_is_created_after_the_fork(self):
        storage = ClientStorage(cluster.plain)
        self.addCleanup(storage.close)
        self.in_child(lambda: transact(Connection(storage), add))
        transact(Connection(storage), add)
        self.assert_added(2)

    def test_child_that_does_not_abort_gets_an_error(self):
        client = self.connect(read_ahead=0)
        transact(client, add)
        client.abort()
        client.root["b"]._p_set_status_ghost()
        add(client.root)
        storage, oids = client.storage, [client.root._p_oid]
        uses = [client.commit, lambda: client.root["b"].value, lambda: list(storage.bulk_load(oids))]
        for use in [*uses, storage.new_oid, storage.sync, storage.pack]:
            self.in_child(lambda use=use: self.assertRaisesRegex(ConnectionLost, "fork", use))
        client.commit()
        self.assert_added(2)

    def test_child_that_closes_or_drops_the_storage_leaves_the_link_alone(self):
        for options in [{"addresses": cluster.plain}, {"addresses": cluster.tls, "tls": cluster.context()}]:
            clients = [Connection(ClientStorage(**options))]
            own = id(clients[0].storage._link.socket), clients[0].storage.address
            self.in_child(clients[0].storage.close)
            self.in_child(lambda clients=clients: (clients.clear(), gc.collect()))
            clients[0].abort()
            self.assertEqual((id(clients[0].storage._link.socket), clients[0].storage.address), own)
            clients[0].storage.close()

    def test_fork_while_a_commit_pickles_stores_it_once(self):
        client, pids = self.connect(), []
        transact(client, add)
        add(client.root)
        new_oid = client.new_oid
        client.new_oid = lambda: (pids.append(self.fork()), new_oid())[1]
        try:
            client.commit()
        except ConnectionLost:
            if pids == [0]:
                os._exit(0)
            raise
        finally:
            if pids == [0]:
                os._exit(1)
        self.join(pids[0])
        self.assert_added(2)

    def test_children_name_other_threads_than_their_parent(self):
        own = link._thread_marker_load(1)
        self.in_child(lambda: self.assertNotEqual(link._thread_marker_load(1), own))
        self.assertEqual(link._thread_marker_load(1), own)


class ForkInC(AnyFork):
    fork = staticmethod(fork_in_c)


class ForkInPython(AnyFork):
    fork = staticmethod(os.fork)

    def test_fork_while_another_thread_commits(self):
        client, is_sent, may_continue = self.connect(), threading.Event(), threading.Event()
        own = client.storage._link
        send = own.send
        own.send = lambda data: (send(data), data[0] == 0 and (is_sent.set(), may_continue.wait()))
        thread = threading.Thread(target=transact, args=(client, add))
        thread.start()
        self.addCleanup(may_continue.set)
        self.assertTrue(is_sent.wait(LIMIT_S))

        def child():
            self.assertRaises(CommitOutcomeUnknown, client.commit)
            client.abort()
            transact(client, lambda root: setattr(root["b"], "value", 1))

        self.in_child(child)
        may_continue.set()
        thread.join()
        self.assert_added(1)
        self.assertEqual(self.other.root["b"].value, 1)

    def test_idle_child_does_not_keep_the_session_of_its_parent(self):
        descriptor = self.connect().storage._link.socket.fileno()
        self.in_child(lambda: self.assertRaises(OSError, os.fstat, descriptor))

    def test_workers_of_multiprocessing(self):
        client = self.connect()
        transact(client, add)

        def work():
            for _ in range(10):
                transact(client, add, attempts=1000)

        workers = [multiprocessing.get_context("fork").Process(target=work, daemon=True) for _ in range(2)]
        for worker in workers:
            worker.start()
        work()
        for worker in workers:
            worker.join(LIMIT_S)
        self.assert_added(31)


class Gunicorn(Base):
    def test_shop_that_is_used_before_the_fork(self):
        transact(self.other, lambda root: root.clear())
        (cluster.dir / "warm.py").write_text("from shop import *\ntransact(list_orders)\n")
        with socket.create_server((HOST, 0)) as listener, contextlib.ExitStack() as stack:
            options = ["--preload", "--threads=1", "--log-level=warning", f"--bind=fd://{listener.fileno()}"]
            command = [sys.executable, "-B", "-m", "gunicorn", *options, f"--pythonpath={cluster.dir}"]
            server = subprocess.Popen(
                ["setpriv", "--pdeathsig", "TERM", *command, "warm:application"],
                cwd=WSGI,
                env={**os.environ, "DURUS_ADDRESS": "{}:{}".format(*cluster.plain[0]), "HOME": str(cluster.dir)},
                pass_fds=[listener.fileno()],
            )
            stack.callback(server.wait)
            stack.callback(server.terminate)
            url, numbers = "http://{}:{}/orders".format(*listener.getsockname()), {}
            listener.close()
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

            def order(keys):
                for key in keys:
                    request = urllib.request.Request(f"{url}/{key}", b"tea", method="PUT")
                    numbers[str(key)] = json.load(opener.open(request, timeout=LIMIT_S))

            threads = [threading.Thread(target=order, args=(range(first, 40, 4),)) for first in range(4)]
            for step in threading.Thread.start, threading.Thread.join:
                for thread in threads:
                    step(thread)
            self.assertEqual(sorted(numbers.values()), list(range(1, 41)))
            self.assertEqual(json.load(opener.open(url, timeout=LIMIT_S)), numbers)


del AnyFork
cluster = Cluster()
cluster.heal()
run_tests(cluster)
