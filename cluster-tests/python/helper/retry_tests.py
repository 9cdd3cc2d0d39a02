"""Tests of the oids and the cache after commits that have failed. run.py starts them."""

import gc
import subprocess
import sys
import unittest
import weakref
from pathlib import Path

from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent import Persistent
from fixtures import LIMIT_S, Cluster, run_tests
from packmaster import ClientStorage, transact

GUIDE = Path(__file__).resolve().parents[3] / "deploy/guides/applications.md"
UNUSED_OIDS_MAX = 255
# Prints in how many retries the new order has dropped out of the cache. The collector runs at another point each time.
RETRIES = """
import gc, sys
from durus.client_storage import ClientStorage as Stock
from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent import Persistent

def place_order():
    order = client.root["order"] = Persistent()
    order.itself = order
    return order

def collect_at(count):
    def trace(frame, event, _):
        events.append(event)
        if len(events) == count:
            gc.collect(0)
        return trace if frame.f_code.co_name == "__setitem__" else None
    events = []
    return trace

client, other = (Connection(Storage(address=sys.argv[1]), cache_size=2) for Storage in (STORAGE, Stock))
dropped = 0
gc.disable()
for count in range(1, 100):
    place_order()
    other.abort()
    other.root["count"] = count
    other.commit()
    try:
        client.commit()
    except ConflictError:
        client.abort()
    order = place_order()
    sys.settrace(collect_at(count))
    client.commit()
    sys.settrace(None)
    dropped += client.cache.get(order._p_oid) is not order
print(dropped)
"""


class Cell(Persistent):
    def __init__(self, value):
        self.value = value


class Cache(unittest.TestCase):
    def dropped(self, preamble, storage):
        program = preamble + RETRIES.replace("STORAGE", storage)
        command = [sys.executable, "-B", "-c", program, cluster.dir / "n0.sock"]
        return int(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=LIMIT_S).stdout)

    def test_module_keeps_every_new_object(self):
        self.assertEqual(self.dropped("import packmaster", "packmaster.ClientStorage"), 0)

    def test_stock_storage_needs_the_remedy_of_the_guide(self):
        section = GUIDE.read_text().split("### Protect retries from a bug of Durus\n")[1]
        remedy = section.split("```python\n")[1].split("```")[0]
        self.assertGreater(self.dropped("", "Stock"), 0)
        self.assertEqual(self.dropped(remedy, "Stock"), 0)
        self.assertEqual(self.dropped(remedy + "import packmaster", "packmaster.ClientStorage"), 0)


class Oids(unittest.TestCase):
    def setUp(self):
        self.client, self.other = self.connect(), self.connect()
        transact(self.client, lambda root: root.update(a=Cell(0)))
        self.given = []
        new_oid = self.client.new_oid
        self.client.new_oid = lambda: self.given.append(new_oid()) or self.given[-1]

    def connect(self):
        storage = ClientStorage(cluster.plain[0])
        self.addCleanup(storage.close)
        return Connection(storage)

    def change(self):
        transact(self.other, lambda root: setattr(root["a"], "value", 0))

    def fail_to_store(self, value, is_refused=False):
        """The client finds the conflict itself, or the master refuses the data."""
        self.client.abort()
        self.client.root["a"].value = value
        link = self.client.storage._link
        if is_refused:
            link.send = lambda data: (data[0] == 0 and self.change(), type(link).send(link, data))
        else:
            self.change()
        self.assertRaises(ConflictError, self.client.commit)
        vars(link).pop("send", None)
        self.client.abort()

    def test_oid_of_a_living_object_goes_to_no_other(self):
        kept = [Cell(n) for n in range(100)]
        for n, cell in enumerate(kept):
            self.fail_to_store(cell, is_refused=n % 2)
        self.assertEqual(len(set(self.given)), len(kept))

    def test_conflicts_do_not_exhaust_the_session(self):
        link, same, kept = self.client.storage._link, [Cell(0) for _ in range(100)], Cell("kept")
        self.fail_to_store(kept, is_refused=True)
        for n in range(20):
            self.fail_to_store([*same, *(Cell(n) for _ in range(50))], is_refused=n % 2)
            gc.collect()
        self.assertIs(self.client.storage._link, link)
        self.assertEqual(self.given.count(self.given[0]), 1)

    def test_commits_that_cannot_be_pickled_do_not_exhaust_the_session(self):
        link = self.client.storage._link
        for _ in range(20):
            self.client.root["a"].value = [*(Cell(0) for _ in range(50)), (n for n in [])]
            self.assertRaises(TypeError, self.client.commit)
            self.client.abort()
            gc.collect()
        self.assertIs(self.client.storage._link, link)

    def test_oids_that_the_node_repeats_near_its_limit_are_skipped(self):
        kept = [[Cell(n) for _ in range(32)] for n in range(7)]
        for cells in kept:
            self.fail_to_store(cells, is_refused=True)
        transact(self.client, lambda root: root.update(new=[Cell(n) for n in range(40)]))
        self.assertEqual(len(set(self.given[: 7 * 32 + 1])), 7 * 32 + 1)
        self.assertEqual(transact(self.other, lambda root: [cell.value for cell in root["new"]]), list(range(40)))

    def test_callback_of_a_collection_in_another_thread_drops_nothing(self):
        transact(self.client, lambda root: setattr(root["a"], "value", Cell(1)))
        earlier, oid = self.client.root["a"].value, self.given[0]
        self.client.root["a"]._p_set_status_ghost()
        self.client.cache.recent_objects.discard(earlier)
        # A collection clears all weak references before it calls their callbacks, and other threads run meanwhile.
        callbacks = [(each.__callback__, each) for each in weakref.getweakrefs(earlier) if each.__callback__]
        del earlier
        self.assertIsNone(self.client.cache.get(oid))
        cell = self.client.root["a"].value
        for callback, reference in callbacks:
            callback(reference)
        self.assertEqual(cell.value, 1)
        self.client.abort()
        transact(self.other, lambda root: setattr(root["a"].value, "value", 2))
        self.client.abort()
        self.assertEqual(cell.value, 2)


cluster = Cluster(f"limits.unused_oids_max = {UNUSED_OIDS_MAX}")
cluster.heal()
run_tests(cluster)
