"""Tests of `packmaster.ClientStorage` with real nodes. run.py starts them."""

import contextlib
import gc
import logging
import os
import random
import shutil
import signal
import socket
import sys
import threading
import tracemalloc
import unittest
from concurrent.futures import ThreadPoolExecutor

from durus.client_storage import ClientStorage as StockStorage
from durus.connection import Connection
from durus.error import ConflictError, ReadConflictError, WriteConflictError
from durus.persistent import ComputedAttribute, Persistent
from durus.persistent_dict import PersistentDict
from durus.storage_server import HostPortAddress, SocketAddress
from fixtures import HOST, Cluster, Relay, wait_for
from packmaster import ClientStorage, CommitOutcomeUnknown, ConnectionLost, Unavailable, transact

# Bytes of the first commit with a new object: M and its count, 32 oids; the thread and C, T and no changes; the data, the status.
M, OIDS, C, CHANGES = 2, 256, 10, 5


class Cell(Persistent):
    def __init__(self, value):
        self.value = value


class Total(ComputedAttribute):
    pass


class Tests(unittest.TestCase):
    """Each test begins with the cells a and b at 0. `other` is a stock client of the last node."""

    def setUp(self):
        cluster.heal()
        self.other = Connection(StockStorage(address=cluster.plain[2]))
        self.addCleanup(self.other.storage.s.close)
        self.other.root.clear()
        self.other.root.update(a=Cell(0), b=Cell(0))
        self.other.commit()

    def connect(self, addresses=None, **options):
        storage = ClientStorage(addresses or cluster.plain, **options)
        self.addCleanup(storage.close)
        return Connection(storage)

    def relayed(self):
        relay = Relay(cluster.plain[0])
        self.addCleanup(relay.close)
        return relay, self.connect([relay.address, cluster.plain[1]])

    def change(self, **values):
        self.other.abort()
        for name, value in values.items():
            self.other.root[name].value = value
        self.other.commit()

    def stored(self, name):
        self.other.abort()
        return self.other.root[name].value

    def test_kill_between_transactions_drops_the_cache(self):
        self.other.root["computed"] = ComputedAttribute()
        self.other.commit()
        client = self.connect()
        # One object is loaded, one only stored, and one neither.
        loaded, computed = client.root["a"], client.root["computed"]
        own = client.root["own"] = Cell(0)
        self.assertEqual(computed.get(lambda: loaded.value), 0)
        client.commit()
        self.change(a=1)
        cluster.kill(0)
        self.change(own=2)
        self.other.root["computed"].invalidate()
        self.other.commit()
        client.commit()
        self.assertEqual((loaded.value, own.value, computed.get(lambda: 3)), (1, 2, 3))

    def test_kill_in_a_transaction_mixes_no_states_and_loses_no_update(self):
        reader, writer = self.connect(), self.connect()
        self.assertEqual(reader.root["a"].value, 0)
        writer.root["a"].value += 1
        cluster.kill(0)
        self.change(a=10, b=10)
        for _ in range(2):
            self.assertRaises(ConflictError, lambda: reader.root["b"].value)
            self.assertRaises(ConflictError, writer.commit)
        writer.abort()
        writer.root["a"].value += 1
        writer.commit()
        reader.abort()
        self.assertEqual((reader.root["a"].value, reader.root["b"].value), (11, 10))

    def test_cut_in_the_sync_after_a_stale_load_is_a_conflict(self):
        relay, client = self.relayed()
        self.assertEqual(client.root["a"].value, 0)
        self.change(a=1, b=1)
        self.assertTrue(cluster.serves(0))  # The node has the change now.
        relay.cut_after(received=1)
        self.assertRaises(ConnectionLost, lambda: client.root["b"].value)
        self.assertTrue(relay.withheld)

    def test_silent_node_is_left_and_skipped(self):
        client = self.connect(timeout=1.5)
        cluster.freeze(0)
        with ThreadPoolExecutor() as pool:
            late = pool.submit(self.connect, timeout=1.5)
            self.assertRaisesRegex(ConnectionLost, "timed out", lambda: client.root["a"].value)
        self.change(a=1)
        for each in [client, late.result()]:
            each.abort()
            self.assertEqual(each.root["a"].value, 1)

    def test_node_that_is_behind_and_alone_is_not_used(self):
        client = self.connect(cluster.plain[:2], timeout=1.5, retry_for=0)
        cluster.kill(1)
        self.change(a=1)
        client.abort()
        self.assertEqual(client.root["a"].value, 1)
        cluster.kill(0)
        cluster.kill(2)
        cluster.nodes[1] = cluster.start(1)

        def waits_in_vain():
            with self.assertRaises(Unavailable) as caught:
                client.abort()
            return "timed out" in str(caught.exception)

        wait_for(waits_in_vain)
        cluster.heal()
        client.abort()
        self.assertEqual(client.root["a"].value, 1)

    def test_node_that_greets_but_does_not_sync_is_skipped(self):
        relay = Relay(cluster.plain[0])
        self.addCleanup(relay.close)
        relay.cut_after(sent=5 + 9)  # V, and the request for positions.
        client = self.connect([relay.address, cluster.plain[1]])
        self.assertEqual((relay.withheld, client.storage.address), (b"S", cluster.plain[1]))

    def test_abort_waits_for_a_node_to_return(self):
        client = self.connect(cluster.plain[:1])
        cluster.kill(0)
        with ThreadPoolExecutor() as pool:
            aborted = pool.submit(client.abort)
            cluster.heal()
            aborted.result()

    def test_cut_in_each_phase_of_a_commit(self):
        for cut, error, is_stored in [
            ({"sent": 0}, ConnectionLost, False),
            ({"received": 12}, ConnectionLost, False),
            ({"sent": M}, ConnectionLost, False),  # In the second M: 32 objects have oids already.
            ({"sent": 2 * M}, ConnectionLost, False),
            ({"received": 2 * OIDS + 2}, ConnectionLost, False),
            ({"sent": 2 * M + C}, CommitOutcomeUnknown, False),
            ({"sent": 2 * M + C + 100}, CommitOutcomeUnknown, False),
            ({"received": 2 * OIDS + CHANGES}, CommitOutcomeUnknown, True),
        ]:
            with self.subTest(**cut):
                self.change(a=0)
                relay, client = self.relayed()
                client.root["a"].value = cells = [Cell(n) for n in range(40)]
                relay.cut_after(**cut)
                self.assertRaises(error, client.commit)
                self.assertRaises(error, client.commit)
                client.abort()
                self.assertEqual(client.root["a"].value != 0, is_stored)
                # The old session is still open, so the cluster would refuse its oids.
                client.root["b"].value = cells
                client.commit()
                self.assertEqual([cell.value for cell in self.stored("b")], list(range(40)))
                relay.close()

    def test_unknown_commit_arrives_late_and_is_stored_once(self):
        relay, client = self.relayed()
        client.root["a"].value += 1
        relay.cut_after(sent=C)
        with self.assertRaisesRegex(CommitOutcomeUnknown, "unknown") as caught:
            client.commit()
        self.assertNotIsInstance(caught.exception, (ConflictError, OSError))
        client.abort()
        self.assertEqual(client.root["a"].value, 0)
        relay.node.sendall(relay.withheld)
        self.assertEqual(relay.node.recv(1), b"P")
        self.assertEqual(relay.node.recv(33, socket.MSG_WAITALL)[-1:], b"O")
        client.root["a"].value += 1
        self.assertRaises(WriteConflictError, client.commit)
        self.assertEqual(self.stored("a"), 1)

    def test_loss_after_an_unknown_commit_is_a_conflict_again(self):
        relays = [Relay(address) for address in cluster.plain[:2]]
        client = self.connect([relay.address for relay in relays] + cluster.plain)
        for relay, sent, error in zip(relays, [C, 0], [CommitOutcomeUnknown, ConnectionLost]):
            client.root["a"].value = 1
            relay.cut_after(sent=sent)
            self.assertRaises(error, client.commit)
            client.abort()
            relay.close()

    def test_interrupt_in_a_command_ends_the_link(self):
        relay, client = self.relayed()
        interrupted = threading.Event()
        self.addCleanup(interrupted.set)
        signal.signal(signal.SIGUSR1, signal.default_int_handler)
        main = threading.get_ident()
        relay.cut_after(received=3, action=lambda: (signal.pthread_kill(main, signal.SIGUSR1), interrupted.wait(1)))
        self.assertRaises(KeyboardInterrupt, lambda: client.root["a"].value)
        self.assertIsNone(client.storage.address)

    def test_ordinary_conflicts_keep_the_link_and_the_cache(self):
        client = self.connect()
        a, b = client.root["a"], client.root["b"]
        a.value = Cell(b.value)
        self.change(a=1)
        self.assertTrue(cluster.serves(0))
        self.assertRaises(ReadConflictError, list, client.storage.bulk_load([a._p_oid, b._p_oid]))
        self.assertRaises(WriteConflictError, client.commit)
        client.abort()
        self.assertIsNone(client.get(10**9))
        self.assertEqual((a.value, b._p_is_ghost(), client.storage.address), (1, False, cluster.plain[0]))

    def test_conflict_that_only_the_master_sees(self):
        client = self.connect()
        client.root["a"].value += 1
        self.change(b=1)
        self.assertTrue(cluster.serves(0))
        client._handle_invalidations = lambda oids: self.change(a=10)
        self.assertRaises(WriteConflictError, client.commit)
        self.assertEqual(self.stored("a"), 10)

    def test_crawler_brings_no_old_record_into_the_new_cache(self):
        relay, client = self.relayed()
        crawler = client.get_crawler()
        next(crawler), next(crawler)
        self.change(a=1, b=1)
        relay.cut_after(sent=0)
        client.abort()
        self.assertRaises(ConnectionLost, next, crawler)
        self.assertEqual([cell.value for cell in list(client.get_crawler())[1:]], [1, 1])

    def lose_cells(self, make=Cell) -> "tuple[Connection, dict[bytes, Cell]]":
        """A client changes a and creates cells. Then all disks are put back, while it is in a transaction on that."""
        cluster.copy_disks("", ".snapshot")
        client = self.connect()
        cells = client.root["a"].value = [make("lost") for _ in range(200)]
        client.commit()
        lost = {cell._p_oid: cell for cell in cells}
        client.root["b"].value = len(client.root["a"].value)
        cluster.copy_disks(".snapshot", "")
        self.assertRaises(ConnectionLost, client.commit)
        client.abort()
        self.assertEqual((client.root["a"].value, client.root["b"].value), (0, 0))
        return client, lost

    def reuse(self, connection: Connection, lost: "dict[bytes, Cell]", make: type) -> Cell:
        """Stores new objects until one has the oid of a lost cell, and returns that cell."""
        for _ in range(50):
            made = connection.root["made"] = [make({}) for _ in range(500)]
            connection.commit()
            for new in made:
                if new._p_oid in lost:
                    return lost[new._p_oid]
        self.fail("no lost oid was given out again")

    def test_object_of_a_lost_history_does_not_overwrite_one_of_another_class(self) -> None:
        client, lost = self.lose_cells()
        cell = self.reuse(self.connect(), lost, PersistentDict)
        for _ in range(2):
            client.abort()
            self.assertRaises(ReadConflictError, setattr, cell, "value", 1)
        client.abort()
        self.assertEqual({len(new) for new in client.root["made"]}, {0})

    def test_object_of_a_lost_history_does_not_become_a_new_one_of_its_own_client(self) -> None:
        client, lost = self.lose_cells()
        cell = self.reuse(client, lost, Cell)
        self.assertRaises(ReadConflictError, setattr, cell, "value", 1)

    def test_computed_attribute_of_a_lost_history_overwrites_nothing(self) -> None:
        client, lost = self.lose_cells(lambda _: Total())
        total = self.reuse(self.connect(), lost, PersistentDict)
        for _ in range(2):
            client.abort()
            self.assertRaises(ReadConflictError, lambda: total.invalidate())
        client.abort()
        self.assertEqual({len(new) for new in client.root["made"]}, {0})

    def test_computed_attribute_is_invalidated_after_a_reconnect(self) -> None:
        self.change(a=Total())
        relay, client = self.relayed()
        total = client.root["a"].value
        relay.cut_after(sent=0)
        client.abort()
        self.assertEqual((total.get(lambda: 1), self.stored("a").get(lambda: 1)), (1, 1))
        self.stored("a").invalidate()
        self.other.commit()
        client.abort()
        self.assertEqual((total.get(lambda: 2), self.stored("a").get(lambda: 2)), (2, 2))
        total.invalidate()
        client.commit()
        self.assertEqual(self.stored("a").get(lambda: 3), 3)

    def test_memory_does_not_grow_with_loads(self):
        self.change(a=[Cell(n) for n in range(2000)])
        oids, storage = [cell._p_oid for cell in self.stored("a")], self.connect().storage
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for oid in oids:
            storage.load(oid)
        gc.collect()
        self.assertLess(tracemalloc.get_traced_memory()[0], 10_000)

    def test_tls_across_a_kill(self):
        client, large = self.connect(cluster.tls, tls=cluster.context()), os.urandom(1_000_000)
        client.root["a"].value = large
        client.commit()
        cluster.kill(0)
        client.abort()
        self.assertTrue(client.root["a"].value == large)

    def test_tls_needs_the_right_host_and_a_certificate(self):
        with self.assertRaisesRegex(Unavailable, "mismatch"):
            self.connect([("localhost", cluster.tls[0][1])], tls=cluster.context(), retry_for=0)
        self.assertRaises(Unavailable, self.connect, cluster.tls, tls=cluster.context(False), retry_for=0)

    def test_forms_of_addresses_and_close(self):
        for address in ["%s:%d" % cluster.plain[0], f"{cluster.dir}/n0.sock", f"@{cluster.dir.name}-0"]:
            client = self.connect([address])
            client.storage.close()
            self.assertRaisesRegex(ValueError, "closed", client.abort)
        for addresses in [[], ["db1"], ["db1:0"], ("db1", 70000)]:
            self.assertRaises(ValueError, ClientStorage, addresses)

    def test_the_arguments_of_the_stock_class(self):
        class OwnAddress(SocketAddress):
            def get_connected_socket(self):
                return socket.create_connection((host, port))

        (host, port), own = cluster.plain[1], OwnAddress()
        for address, words, keywords in [
            ((host, port), [], {"address": (host, port)}),
            ((host, port), [], {"host": host, "port": port}),
            ((host, port), [], {"port": str(port)}),
            ((host, port), [host, port], {}),
            ((host, port), [], {"address": ("", port)}),
            ((host, port), [], {"address": HostPortAddress("", port)}),
            ((host, port), ["", port], {}),
            ((host, port), [host, port, None], {}),
            ((host, port), [host, port, ""], {}),
            ((host, port), ["ignored", 1, (host, port)], {}),
            ((host, port), [None, None, HostPortAddress(host, port)], {}),
            ((host, port), ["ignored", 1], {"address": (host, port)}),
            ((host, port), ["ignored"], {"port": 1, "address": (host, port)}),
            (f"{cluster.dir}/n0.sock", [host, port, f"{cluster.dir}/n0.sock"], {}),
            (own, [], {"address": own}),
            ((host, port), [(host, port)], {}),
            ((host, port), [f"{host}:{port}"], {}),
            ((host, port), [], {"address": self.other.storage.address.new((host, port))}),
            (f"{cluster.dir}/n0.sock", [], {"address": cluster.dir / "n0.sock"}),
            (os.path.relpath(cluster.dir / "n0.sock"), [], {"address": os.path.relpath(cluster.dir / "n0.sock")}),
            (f"@{cluster.dir.name}-0", [], {"address": self.other.storage.address.new(f"@{cluster.dir.name}-0")}),
        ]:
            storage = ClientStorage(*words, **keywords)
            self.assertEqual((storage.address, Connection(storage).root["a"].value), (address, 0))
            storage.close()
        self.assertRaises(ValueError, ClientStorage, cluster.plain, host=host)
        self.assertRaises(ValueError, ClientStorage, cluster.plain, address=(host, port))

    def test_a_number_in_the_third_place_is_the_timeout(self):
        with socket.create_server((HOST, 0)) as silent:
            self.assertRaisesRegex(Unavailable, "timed out", ClientStorage, *silent.getsockname(), 0.01, 0)

    def test_abstract_name_as_a_stock_server_binds_it(self):
        name = f"@{cluster.dir.name}@stock"
        with SocketAddress.new(name).get_listening_socket():
            self.assertRaisesRegex(Unavailable, "timed out", ClientStorage, address=name, timeout=0.01, retry_for=0)

    def test_transact_repeats_conflicts_and_nothing_else(self):
        client, seen = self.connect(), []

        def add(root):
            seen.append(root["a"].value)
            root["a"].value += 1
            if len(seen) < 3:
                self.change(a=10 * len(seen))
            return "done"

        self.assertRaises(ConflictError, transact, client, add, attempts=1)
        self.assertEqual((transact(client, add), seen, self.stored("a")), ("done", [0, 10, 20], 21))
        self.assertRaises(ZeroDivisionError, transact, client, lambda root: add(root) * (1 // 0))
        self.assertEqual((client.root["a"].value, len(seen)), (21, 4))
        client.root["b"].value = 1
        self.assertRaisesRegex(ValueError, "commit or abort", transact, client, add)

    def test_transact_without_changes_syncs_once_and_shows_one_snapshot(self):
        client, syncs, seen = self.connect(read_ahead=0), [], []
        sync = client.storage.sync
        client.storage.sync = lambda: syncs.append(1) or sync()
        self.assertEqual((transact(client, lambda root: root["a"].value), len(syncs)), (0, 1))
        del client.storage.sync

        def read(root):
            seen.append(root["a"].value)
            if len(seen) == 1:
                self.change(a=1, b=1)
                self.assertTrue(cluster.serves(0))  # The node has the change now.
            return root["a"].value, root["b"].value

        self.assertEqual((transact(client, read), seen), ((1, 1), [0, 1]))

    def test_transact_repeats_an_unknown_outcome_only_if_that_is_safe(self):
        for idempotent in [False, True]:
            (relay, client), calls = self.relayed(), []

            def set_once(root):
                root["a"].value = 1 + root["b"].value + idempotent
                if not calls:
                    relay.cut_after(received=CHANGES)
                calls.append(1)

            with contextlib.nullcontext() if idempotent else self.assertRaises(CommitOutcomeUnknown):
                transact(client, set_once, idempotent=idempotent)
            self.assertEqual((len(calls), self.stored("a")), (1 + idempotent, 1 + idempotent))

    def test_bank_while_each_node_is_killed(self):
        self.other.root.update({n: Cell(0) for n in range(3)})
        self.other.commit()
        counts, moved, stop = [0] * 3, [0] * 3, threading.Event()

        def work(n):
            client = self.connect(cluster.plain[n:] + cluster.plain[:n])
            root, amounts = client.root, random.Random(n)
            while not stop.wait(0.005):
                amount, unknown = amounts.randint(1, 1000), False
                while True:
                    try:
                        self.assertEqual(root["a"].value + root["b"].value, 0)
                        if unknown and root[n].value == counts[n] + 1:
                            break
                        self.assertEqual(root[n].value, counts[n])
                        root[n].value += 1
                        root["a"].value -= amount
                        root["b"].value += amount
                        client.commit()
                        break
                    except (ConflictError, CommitOutcomeUnknown) as error:
                        unknown |= isinstance(error, CommitOutcomeUnknown)
                        client.abort()
                counts[n] += 1
                moved[n] += amount

        def progress():
            before = list(counts)
            wait_for(lambda: any(it.done() for it in workers) or all(now > then + 5 for now, then in zip(counts, before)))

        with ThreadPoolExecutor(3) as pool:
            workers = [pool.submit(work, n) for n in range(3)]
            try:
                for victim in range(3):
                    progress()
                    cluster.kill(victim)
                    progress()
                    cluster.heal()
            finally:
                stop.set()
        for worker in workers:
            worker.result()
        root = self.connect().root
        self.assertEqual([root[key].value for key in [0, 1, 2, "a", "b"]], [*counts, -sum(moved), sum(moved)])


logging.getLogger("packmaster").setLevel(logging.ERROR)
cluster = Cluster()
try:
    passed = unittest.main(exit=False, verbosity=2).result.wasSuccessful()
finally:
    for i in range(3):
        cluster.kill(i)
if not passed:
    sys.exit(f"the logs of the nodes are in {cluster.dir}")
shutil.rmtree(cluster.dir)
