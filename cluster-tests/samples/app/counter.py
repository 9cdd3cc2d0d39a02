"""A stock Durus client that adds 1 to a counter, commit after commit, until SIGTERM. It catches no error."""

import signal
import sys
import threading
import time

from durus.client_storage import ClientStorage
from durus.connection import Connection

stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
connection = Connection(ClientStorage())
commits = 0
slowest_s = 0.0
while not stop.is_set():
    began = time.monotonic()
    connection.root["count"] = connection.root.get("count", 0) + 1
    connection.commit()
    slowest_s = max(slowest_s, time.monotonic() - began)
    commits += 1
stored = Connection(ClientStorage()).root["count"]
print(f"{commits:,} commits, and the counter is {stored:,}. The slowest commit took {slowest_s * 1000:.0f} ms.")
sys.exit(stored != commits)
