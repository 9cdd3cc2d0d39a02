"""A bad worker, which halves one price after the other, for a minute."""

import time

from durus.client_storage import ClientStorage
from durus.connection import Connection

connection = Connection(ClientStorage())
for product in 2 * list(connection.root["products"].values()):
    connection.abort()
    product["price"] /= 2
    connection.commit()
    time.sleep(7.5)
