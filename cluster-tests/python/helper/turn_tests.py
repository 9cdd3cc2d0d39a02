"""Tests of `packmaster.ClientStorage` while another client has a long turn, or a link is slow. run.py starts them."""

import os
import shutil
import sys
import threading
import time
import unittest

from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict
from fixtures import Cluster, slow_relay, wait_for
from packmaster import ClientStorage, transact

TIMEOUT_S = 2
LARGE_BYTES = 1_200_000


def count(root):
    root["hits"]["count"] += 1


class Tests(unittest.TestCase):
    def connect(self, **options):
        storage = ClientStorage(cluster.plain, **options)
        self.addCleanup(storage.close)
        return Connection(storage)

    def in_other_thread(self, work):
        thread = threading.Thread(target=work)
        thread.start()
        return thread

    def earn_long_turn(self, job, web):
        """The last two failures have short turns. The next turn is twice as long as the last attempt."""
        job.root.update(hits=PersistentDict(count=0), report=PersistentDict())
        job.commit()
        for seconds in [0, 0.6, 0.6, 2.5 * TIMEOUT_S]:
            job.abort()
            job.root["report"]["hits"] = job.root["hits"]["count"]
            time.sleep(seconds)
            self.in_other_thread(lambda: transact(web, count)).join()
            self.assertRaises(ConflictError, job.commit)
        job.abort()
        job.root["report"]["hits"] = job.root["hits"]["count"]

    def test_a_waiting_commit_outlasts_the_timeout_and_the_own_thread_does_not_wait(self):
        cluster.heal()
        job, web, own = self.connect(), self.connect(timeout=TIMEOUT_S), self.connect()
        self.earn_long_turn(job, web)
        transact(own, count)

        link, notices, stored = web.storage._link, [], []
        read = link.read
        link.read = lambda length: (data := read(length), notices.extend([time.monotonic()] * data.count(b"W")))[0]
        web.abort()
        web.root["hits"]["count"] += 1
        waiting = self.in_other_thread(lambda: stored.append(web.commit()))
        # These notices also show that the turn has outlasted the commit of its own thread.
        wait_for(lambda: notices and notices[-1] - notices[0] > TIMEOUT_S)
        job.abort()
        waiting.join()
        self.assertEqual(stored, [None])
        self.assertIs(web.storage._link, link)

    def test_a_commit_that_is_still_arriving_outlasts_the_timeout(self) -> None:
        cluster.heal()
        relay = slow_relay(cluster.plain[0], LARGE_BYTES / (2 * TIMEOUT_S))
        storage = ClientStorage(relay, timeout=TIMEOUT_S)
        self.addCleanup(storage.close)
        connection, data = Connection(storage), os.urandom(LARGE_BYTES)
        connection.root["upload"] = PersistentDict(data=data)
        connection.commit()
        self.assertEqual(self.connect().root["upload"]["data"], data)

    def test_transact_syncs_after_a_retry_that_only_reads(self):
        job, syncs, tries = self.connect(), [], []
        sync = job.storage.sync
        job.storage.sync = lambda: (syncs.append(len(tries)), [])[1]

        def read(_root):
            tries.append(None)
            if len(tries) == 1:
                raise ConflictError

        transact(job, read)
        transact(job, read)
        job.storage.sync = sync
        self.assertEqual(syncs, [0, 1, 2, 2])


cluster = Cluster()
try:
    passed = unittest.main(exit=False, verbosity=2).result.wasSuccessful()
finally:
    for node in range(3):
        cluster.kill(node)
if not passed:
    sys.exit(f"the logs of the nodes are in {cluster.dir}")
shutil.rmtree(cluster.dir)
