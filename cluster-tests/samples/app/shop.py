"""The application of the samples, a stock Durus client. Its argument names one of the functions below."""

import random
import sys

from durus.btree import BTree
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict


def create() -> None:
    """Writes the file of a stock server."""
    connection = Connection("shop.durus")
    root = connection.get_root()
    root.update(orders=BTree(), prices=PersistentDict(tea=4), stock=PersistentDict(tea=100), terms=PersistentDict())
    for number in range(2000):
        root["orders"][number] = PersistentDict(item="tea", count=1)
        connection.commit()


def order() -> None:
    connection = Connection(ClientStorage())
    orders = connection.root["orders"]
    orders[len(orders)] = PersistentDict(item="tea", count=1)
    connection.commit()


def clear_prices() -> None:
    connection = Connection(ClientStorage())
    connection.root["prices"].clear()
    connection.commit()


def add_products() -> None:
    connection = Connection(ClientStorage())
    names = ["tea", "coffee", "cocoa", "mate"]
    connection.root["products"] = PersistentDict((name, PersistentDict(price=8, stock=100)) for name in names)
    connection.commit()


def restock() -> None:
    connection = Connection(ClientStorage())
    connection.root["products"]["mate"]["stock"] += 50
    connection.commit()


def check_prices() -> None:
    products = Connection(ClientStorage()).root["products"].values()
    assert [(it["price"], it["stock"]) for it in products] == [(8, 100), (8, 100), (8, 100), (2, 150)]


def change_terms() -> None:
    """Stores a record that spans several blocks of the file."""
    connection = Connection(ClientStorage())
    connection.root["terms"]["text"] = random.Random(0).randbytes(40_000)
    connection.commit()


globals()[sys.argv[1]]()
