"""Tests of reading ahead, with a real node, a proxy and a stock server. run.py starts them.

They count requests and bytes, never time.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import random
import subprocess
import sys
import tempfile
import tracemalloc
import unittest
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from durus.btree import BTree
from durus.client_storage import ClientStorage as StockStorage
from durus.connection import Connection
from durus.error import DurusKeyError, ReadConflictError, WriteConflictError
from durus.persistent import ComputedAttribute, Persistent
from durus.persistent_dict import PersistentDict
from durus.persistent_list import PersistentList
from durus.utils import int8_to_str
from fixtures import FIRST_PORT, HOST, Relay
from packmaster import ClientStorage, CommitOutcomeUnknown, ConnectionLost
from packmaster.testing import Cluster

CELLS = 20


class Cell(Persistent):
    def __init__(self, value: Any) -> None:
        self.value = value


class Total(ComputedAttribute):
    pass


class Traffic:
    """Counts what the present link of a connection sends and receives."""

    def __init__(self, connection: Connection) -> None:
        link = connection.storage._link
        self._send, self._read = link.send, link.read
        link.send, link.read = self.send, self.read
        self.requests: Counter[bytes] = Counter()  # By the command, or b"data" for the data of a commit.
        self.fetched_ahead = self.received_bytes = 0
        self.before_data: Callable[[], object] = lambda: None

    @property
    def loads(self) -> int:
        return self.requests[b"L"] + self.requests[b"B"]

    def send(self, data: bytes) -> None:
        if data[0] == 0 and len(data) > 4:
            self.requests[b"data"] += 1
            self.before_data()
        else:
            self.requests[data[:1]] += 1
        if data[:1] == b"B":
            self.fetched_ahead += int.from_bytes(data[1:5], "big") - 2  # The missed oid and the limit marker.
        self._send(data)

    def read(self, count: int) -> bytes:
        self.received_bytes += count
        return self._read(count)


class Base(unittest.TestCase):
    """Each test begins with a list of cells at 0. `other` is a stock client of the same server."""

    address: tuple[str, int]

    def setUp(self) -> None:
        self.other = Connection(StockStorage(address=self.address))
        self.addCleanup(self.other.storage.s.close)
        self.other.root.clear()
        self.store(cells=PersistentList(Cell(0) for _ in range(CELLS)))

    def store(self, **objects: Any) -> None:
        self.other.abort()
        self.other.root.update(objects)
        self.other.commit()

    def store_tree(self, values: Iterable[Any]) -> None:
        tree = BTree()
        tree.update((key, Cell(value)) for key, value in enumerate(values))
        self.store(tree=tree)

    def change(self, *indexes: int) -> None:
        self.other.abort()
        for index in indexes:
            self.other.root["cells"][index].value += 1
        self.other.commit()

    def stored(self, index: int) -> Any:
        self.other.abort()
        return self.other.root["cells"][index].value

    def connect(self, addresses: Any = None, **options: Any) -> tuple[Connection, Traffic]:
        storage = ClientStorage(addresses or self.address, **options)
        self.addCleanup(storage.close)
        client = Connection(storage)
        return client, Traffic(client)

    def warm(self, addresses: Any = None) -> tuple[Connection, Traffic, list[Cell]]:
        """A client that has used the first two cells, and has fetched all others ahead."""
        client, traffic = self.connect(addresses)
        cells = list(client.root["cells"])
        self.assertEqual((cells[0].value, cells[1].value, traffic.fetched_ahead), (0, 0, CELLS - 2))
        return client, traffic, cells

    def relayed(self) -> tuple[Relay, list[Any]]:
        relay = Relay(self.address)
        self.addCleanup(relay.close)
        return relay, [relay.address, self.address]


class AnyServer(Base):
    def test_walk_takes_few_round_trips_and_wastes_nothing(self) -> None:
        self.store_tree(range(3000))
        client, traffic = self.connect()
        self.assertEqual([cell.value for cell in client.root["tree"].itervalues()], list(range(3000)))
        self.assertLess(traffic.loads, 120)
        self.assertLess(traffic.fetched_ahead + traffic.loads, client.get_load_count() + 5)

    def test_change_by_another_client_is_seen_after_a_sync(self) -> None:
        client, traffic, cells = self.warm()
        self.change(5)
        client.abort()
        loads = traffic.loads
        self.assertEqual((cells[5].value, cells[6].value, traffic.loads), (1, 0, loads + 1))

    def test_change_that_a_commit_reports_is_seen_and_is_no_conflict(self) -> None:
        client, _, cells = self.warm()
        cells[0].value = 1
        self.change(5)
        client.commit()
        self.assertEqual(cells[5].value, 1)

    def test_fetched_record_belongs_to_the_snapshot_and_conflicts_once_it_is_used(self) -> None:
        client, _, cells = self.warm()
        self.change(0, 5)
        cells[6].value = cells[0].value + cells[5].value
        self.assertEqual(cells[6].value, 0)
        self.assertRaises(WriteConflictError, client.commit)

    def test_own_commit_is_seen(self) -> None:
        client, traffic = self.connect()
        # The connection has this cell in its cache when it is fetched ahead.
        cell = client.get(self.other.root["cells"][5]._p_oid)
        cells = client.root["cells"]
        self.assertEqual((cells[0].value, cells[1].value, traffic.fetched_ahead), (0, 0, CELLS - 2))
        cell.value = 1
        client.commit()
        cell.value = 2
        client.abort()
        self.assertEqual(cell.value, 1)

    def test_changed_sibling_raises_nothing(self) -> None:
        client, traffic = self.connect()
        cells = client.root["cells"]
        self.assertEqual(cells[0].value, 0)
        self.change(0, 3)
        self.assertEqual([cells[index].value for index in [1, 2, 4, CELLS - 1]], [0] * 4)
        self.assertEqual((traffic.requests[b"B"], traffic.requests[b"S"]), (1, 0))
        self.assertRaises(ReadConflictError, lambda: cells[3].value)

    def test_changed_object_of_a_fetch_is_loaded_again(self) -> None:
        client, traffic = self.connect()
        cells = client.root["cells"]
        self.assertEqual(cells[0].value, 0)
        self.change(1, 2)
        self.assertEqual([cell.value for cell in cells[:4]], [0, 1, 1, 0])
        self.assertEqual(traffic.requests[b"B"], 1)

    def test_bulk_load_with_a_failure_stays_in_step(self) -> None:
        client, _ = self.connect()
        storage, oid, absent = client.storage, client.root["cells"]._p_oid, int8_to_str(10**9)
        for oids in [[absent, oid], [oid, absent, oid], [oid, absent]]:
            self.assertRaises(DurusKeyError, list, storage.bulk_load(oids))
            self.assertEqual(list(storage.bulk_load([oid, oid])), [storage.load(oid)] * 2)
        self.assertEqual((list(storage.bulk_load([])), storage.sync()), ([], []))

    def test_change_of_a_fetched_computed_attribute_is_seen(self) -> None:
        self.store(mixed=PersistentList([Cell(0), Cell(0), Total()]))
        client, traffic = self.connect()
        first, second, total = client.root["mixed"]
        self.assertEqual((total.get(lambda: first.value + second.value), traffic.fetched_ahead), (0, 1))
        self.other.root["mixed"][2].invalidate()
        self.other.commit()
        client.abort()
        self.assertEqual(total.get(lambda: 1), 1)

    def test_lost_connection_drops_the_records(self) -> None:
        relay, addresses = self.relayed()
        client, _, cells = self.warm(addresses)
        self.change(5)
        relay.cut_after(sent=0)
        client.abort()
        self.assertEqual(cells[5].value, 1)


class AnyCluster(AnyServer):
    """A cluster serves others between the answer to C and the data."""

    def racing(self, *changes: list[int], addresses: Any = None) -> tuple[Connection, Traffic, list[Cell]]:
        """A client with a change and a new object. Each time before it sends them, the next cells change."""
        (client, traffic, cells), left = self.warm(addresses), list(changes)
        cells[0].value = Cell(cells[1].value)
        traffic.before_data = lambda: left and self.change(*left.pop(0))
        return client, traffic, cells

    def test_race_with_a_change_of_a_fetched_object_is_no_conflict(self) -> None:
        client, traffic, cells = self.racing([5])
        client.commit()
        self.assertEqual((traffic.requests[b"data"], self.stored(0).value, cells[5].value), (2, 0, 1))

    def test_race_with_a_change_of_a_used_object_is_a_conflict(self) -> None:
        for changes in [[[1, 5]], [[5], [1]]]:
            with self.subTest(changes=changes):
                self.store(cells=PersistentList(Cell(0) for _ in range(CELLS)))
                client, traffic, cells = self.racing(*changes)
                self.assertRaises(WriteConflictError, client.commit)
                self.assertEqual((traffic.requests[b"data"], self.stored(0)), (len(changes), 0))
                client.abort()
                cells[0].value = Cell(cells[1].value)
                client.commit()
                self.assertEqual(self.stored(0).value, 1)

    def test_race_with_a_change_of_a_computed_attribute_is_a_conflict_only_if_it_was_used(self) -> None:
        self.store(total=Total())
        for is_used in [False, True]:
            client, traffic = self.connect(read_ahead=0)
            client.root["cells"][0].value += client.root["total"].get(lambda: 1) if is_used else 1

            def race(traffic: Traffic = traffic) -> None:
                traffic.before_data = lambda: None
                self.other.root["total"].invalidate()
                self.other.commit()

            traffic.before_data = race
            with self.assertRaises(WriteConflictError) if is_used else contextlib.nullcontext():
                client.commit()
            self.assertEqual(self.stored(0), 1)

    def test_race_with_a_change_of_an_object_of_an_earlier_transaction_is_no_conflict(self) -> None:
        client, traffic = self.connect(read_ahead=0)
        cells, left = list(client.root["cells"]), [5]
        self.assertEqual(cells[5].value, 0)
        client.abort()
        cells[0].value = 1
        traffic.before_data = lambda: left and self.change(left.pop())
        client.commit()
        self.assertEqual((traffic.requests[b"data"], self.stored(0), cells[5].value), (2, 1, 1))

    def test_large_siblings_of_small_records_do_not_travel(self) -> None:
        sizes = [1, 1] + [200_000] * 8
        self.store(mixed=PersistentList(Cell(os.urandom(size)) for size in sizes))
        client, traffic = self.connect()
        cells = list(client.root["mixed"])
        self.assertEqual([len(cell.value) for cell in cells[:2]], [1, 1])
        self.assertLess(traffic.received_bytes, 2000)
        self.assertEqual([len(cell.value) for cell in cells], sizes)
        self.assertEqual(traffic.requests[b"B"], 2)

    def test_batch_stays_within_the_bound(self) -> None:
        self.store(mixed=PersistentList(Cell(os.urandom(size)) for size in [1, 1] + [3000] * 20))
        client, traffic = self.connect(read_ahead=20_000)
        self.assertEqual([len(cell.value) for cell in client.root["mixed"][:2]], [1, 1])
        self.assertIn(traffic.received_bytes, range(3000, 10_000))

    def test_walk_stays_batched_after_a_skipped_record(self) -> None:
        for sizes in [[1, 1, 200_000] + [1] * 300, [1, 1] + [10_000] * 300]:
            self.store(mixed=PersistentList(Cell(os.urandom(size)) for size in sizes))
            client, traffic = self.connect()
            self.assertEqual([len(cell.value) for cell in client.root["mixed"]], sizes)
            self.assertLess(traffic.loads, 25)

    def test_races_end_after_a_few_tries(self) -> None:
        client, traffic, _ = self.racing(*([index] for index in range(5, 15)))
        self.assertRaises(WriteConflictError, client.commit)
        self.assertEqual((traffic.requests[b"data"], self.stored(0)), (4, 0))

    def test_cut_after_a_refusal_says_whether_the_data_may_be_stored(self) -> None:
        # The second cut comes after the data, S and C.
        for more_bytes, error in [(0, ConnectionLost), (2, CommitOutcomeUnknown)]:
            with self.subTest(error=error):
                relay, addresses = self.relayed()
                client, traffic, _ = self.racing([5], addresses=addresses)

                def cut(data: bytes, relay: Relay = relay, more: int = more_bytes, send: Any = traffic._send) -> None:
                    if data == b"S":
                        relay.cut_after(sent=more)
                    send(data)

                traffic._send = cut
                self.assertRaises(error, client.commit)
                relay.close()
                self.assertEqual(self.stored(0), 0)

    def test_pack_removes_fetched_objects(self) -> None:
        client, _, cells = self.warm()
        self.store(cells=None)
        cluster.pack()
        self.other.abort()
        client.abort()
        self.assertRaisesRegex(ReadConflictError, "start again from the root", lambda: cells[5].value)


class Node(AnyCluster):
    def setUp(self) -> None:
        self.address = next(at for name, at in zip(["n1", "n2", "n3"], cluster.addresses) if name != cluster.master)
        super().setUp()


class Proxy(AnyCluster):
    def setUp(self) -> None:
        self.address = cluster.address
        super().setUp()


class StockServer(AnyServer):
    @classmethod
    def setUpClass(cls) -> None:
        cls.address = (HOST, FIRST_PORT)
        options = [f"--file={directory}/stock.durus", f"--host={HOST}", f"--port={cls.address[1]}", "--logginglevel=50"]
        server = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "durus", "-s", *options])
        cls.addClassCleanup(server.wait)
        cls.addClassCleanup(server.kill)
        ClientStorage(cls.address).close()

    def test_large_records_beyond_the_limit_are_not_kept_and_stop_the_fetching(self) -> None:
        sizes = [1, 1, 3_000_000] + [100_000] * 20
        self.store(mixed=PersistentList(Cell(os.urandom(size)) for size in sizes))
        client, traffic = self.connect(read_ahead=500_000)
        cells = list(client.root["mixed"])
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.assertEqual([len(cell.value) for cell in cells[:2]], [1, 1])
        self.assertGreater(traffic.received_bytes, sum(sizes))
        self.assertLess(tracemalloc.get_traced_memory()[1], 500_000)
        self.assertEqual([len(cell.value) for cell in cells], sizes)
        self.assertEqual(([cell.value for cell in client.root["cells"]], traffic.requests[b"B"]), ([0] * CELLS, 1))

    def test_fetched_record_of_another_class_retires_a_kept_object(self) -> None:
        relay, addresses = self.relayed()
        client, _, cells = self.warm(addresses)
        relay.cut_after(sent=0)
        client.abort()
        # As if a pack had removed the cell, and its oid were given to a dictionary.
        record = self.other.storage.load(self.other.root._p_oid)
        self.other.storage.begin()
        self.other.storage.store(cells[5]._p_oid, cells[5]._p_oid + record[8:])
        self.other.storage.end(lambda oids: None)
        client.abort()
        traffic = Traffic(client)
        self.assertEqual([cell.value for cell in client.root["cells"][:2]], [0, 0])
        self.assertEqual(traffic.fetched_ahead, CELLS - 2)
        self.assertRaises(ReadConflictError, lambda: cells[5].value)


class Policy(Base):
    """What is fetched does not depend on the server."""

    def setUp(self) -> None:
        self.address = cluster.addresses[0]
        super().setUp()

    def test_zero_turns_it_off(self) -> None:
        client, traffic = self.connect(read_ahead=0)
        self.assertEqual([cell.value for cell in client.root["cells"]], [0] * CELLS)
        self.assertEqual((traffic.requests[b"L"], traffic.requests[b"B"]), (1 + CELLS, 0))
        self.assertRaisesRegex(ValueError, "0 to turn it off", ClientStorage, self.address, read_ahead=-1)

    def test_values_of_a_tree_are_fetched_after_all_its_nodes(self) -> None:
        keys, tree = random.Random(1).sample(range(3000), 3000), BTree()
        tree.update((key, Cell(key)) for key in keys)
        self.store(tree=tree)
        client, traffic = self.connect()
        self.assertEqual([cell.value for cell in list(client.root["tree"].itervalues())], list(range(3000)))
        self.assertLess(traffic.loads, 300)

    def test_wide_parent_outlasts_its_children_in_both_directions(self) -> None:
        self.store(wide=PersistentList(Cell([Cell(n), Cell(n)]) for n in range(2000)))
        for order in [list, reversed]:
            client, traffic = self.connect()
            total = sum(inner.value for cell in order(client.root["wide"].data) for inner in cell.value)
            self.assertEqual(total, 2 * sum(range(2000)))
            self.assertLess(traffic.loads, 500)

    def test_random_lookups_back_off_and_a_walk_recovers(self) -> None:
        self.store(wide=PersistentDict((n, Cell(n)) for n in range(12_000)))
        self.store_tree(range(2000))
        client, traffic = self.connect()
        for key in random.Random(1).sample(range(12_000), 800):
            self.assertEqual(client.root["wide"][key].value, key)
        self.assertLess(traffic.fetched_ahead, 150)
        loads = traffic.loads
        self.assertEqual(sum(cell.value for cell in client.root["tree"].itervalues()), sum(range(2000)))
        self.assertLess(traffic.loads - loads, 400)

    def test_siblings_of_large_records_are_not_fetched(self) -> None:
        self.store(large=PersistentList(Cell(os.urandom(40_000)) for _ in range(CELLS)))
        client, traffic = self.connect()
        self.assertEqual([len(cell.value) for cell in client.root["large"][:5]], [40_000] * 5)
        self.assertLess(traffic.received_bytes, 8 * 40_000)

    def test_unused_records_are_evicted(self) -> None:
        self.store(wide=PersistentList(Cell(os.urandom(500)) for _ in range(1000)))
        client, traffic = self.connect(read_ahead=100_000)
        oids = [cell._p_oid for cell in client.root["wide"]]
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for oid in oids[::2]:
            client.storage.load(oid)
        gc.collect()
        self.assertGreater(traffic.fetched_ahead, 900)
        self.assertLess(tracemalloc.get_traced_memory()[0], 100_000)

    def test_retry_after_a_loss_in_a_fetch_does_not_fetch(self) -> None:
        relay, addresses = self.relayed()
        client, traffic = self.connect(addresses)
        self.assertEqual(client.root["cells"][0].value, 0)
        relay.cut_after(received=500)
        self.assertRaises(ConnectionLost, lambda: client.root["cells"][1].value)
        self.assertEqual(traffic.requests[b"B"], 1)
        client.abort()
        traffic = Traffic(client)
        self.assertEqual(([cell.value for cell in client.root["cells"]], traffic.fetched_ahead), ([0] * CELLS, 0))


del AnyServer, AnyCluster
logging.getLogger("packmaster").setLevel(logging.ERROR)
with tempfile.TemporaryDirectory(prefix="packmaster-helper-") as directory, Cluster(directory) as cluster:
    unittest.main(verbosity=2)
