"""A good worker, which takes orders until it is stopped."""

import signal
import sys
import time

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
connection = Connection(ClientStorage())
orders = connection.root["orders"]
for number in range(len(orders), sys.maxsize):
    orders[number] = PersistentDict(item="tea", count=1)
    connection.commit()
    time.sleep(0.2)
