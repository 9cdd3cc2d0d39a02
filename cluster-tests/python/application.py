"""What an application does with a BTree of small objects, for the benchmark `application`.

* `make`: writes a file with the trees.
* `walk`: reads every object of the small tree, with a cold cache.
* `lookups`: reads random objects of the large tree, ten in a transaction, with a cold cache.
* `inserts`: adds objects with random keys to a new tree, ten in a transaction.
* `hot`: reads three of 64 cached objects, changes one of them, and commits.

Prints the microseconds of wall time and of this process's processor time for each object, or each transaction of `hot`,
as one line of JSON. Opening the storage is not counted.
"""

import argparse
import json
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path

import common
from durus.btree import BTree
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.file_storage import FileStorage
from durus.logger import logger
from durus.persistent import Persistent
from durus.persistent_list import PersistentList
from durus.storage import Storage

WALKED = 20_000
LOOKUPS = 3_000
INSERTS = 1_000
PER_TRANSACTION = 10
HOT_OBJECTS = 64
HOT_TRANSACTIONS = 300


class Item(Persistent):
    def __init__(self, number: int) -> None:
        self.number, self.name, self.count = number, f"item {number}", 0


def make(connection: Connection, objects: int) -> None:
    for name, count in [("small", WALKED), ("large", objects)]:
        tree = connection.root[name] = BTree()
        for number in range(count):
            tree[number] = Item(number)
            if number % 1000 == 0:
                connection.commit()
    connection.root.update(objects=objects, hot=PersistentList(Item(number) for number in range(HOT_OBJECTS)))
    connection.commit()


def walk(connection: Connection, _: random.Random) -> int:
    assert sum(item.number for item in connection.root["small"].itervalues()) == sum(range(WALKED))
    return WALKED


def lookups(connection: Connection, draw: random.Random) -> int:
    tree, objects = connection.root["large"], connection.root["objects"]
    for _ in range(LOOKUPS // PER_TRANSACTION):
        for number in draw.sample(range(objects), PER_TRANSACTION):
            assert tree[number].number == number
        connection.abort()
    return LOOKUPS


def inserts(connection: Connection, draw: random.Random) -> int:
    tree = connection.root["inserted"] = BTree()
    for _ in range(INSERTS // PER_TRANSACTION):
        for number in draw.sample(range(1 << 30), PER_TRANSACTION):
            tree[number] = Item(number)
        connection.commit()
    return INSERTS


def hot(connection: Connection, draw: random.Random) -> int:
    items = connection.root["hot"]
    for _ in range(HOT_TRANSACTIONS):
        read = [items[index] for index in draw.sample(range(HOT_OBJECTS), 3)]
        read[0].count = 1 + max(item.count for item in read)
        connection.commit()
    return HOT_TRANSACTIONS


WORKLOADS: dict[str, Callable[[Connection, random.Random], int]] = {
    workload.__name__: workload for workload in [walk, lookups, inserts, hot]
}


def open_storage(options: argparse.Namespace) -> Storage:
    if options.file:
        return FileStorage(options.file)
    address = options.address if options.address.startswith("@") else common.address_of(options.address)
    if not options.module:
        return ClientStorage(address=address)
    sys.path.append(str(Path(__file__).resolve().parents[2] / "deploy/python"))
    import packmaster

    return packmaster.ClientStorage(address=address, **({"read_ahead": 0} if options.no_read_ahead else {}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=["make", *WORKLOADS])
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--file", help="use FileStorage")
    source.add_argument("--address", help="HOST:PORT, /path or @name of a server")
    parser.add_argument("--module", action="store_true", help="use packmaster.ClientStorage instead of the stock class")
    parser.add_argument("--no-read-ahead", action="store_true", help="with --module")
    parser.add_argument("--objects", type=int, default=100_000, help="make: size of the large tree")
    options = parser.parse_args()
    logger.disabled = True  # FileStorage logs each commit.
    connection, figures = Connection(open_storage(options)), {}
    if options.workload == "make":
        make(connection, options.objects)
    else:
        wall, processor = time.perf_counter(), time.process_time()
        count = WORKLOADS[options.workload](connection, random.Random(1))
        figures["wall_us"] = (time.perf_counter() - wall) * 1e6 / count
        figures["processor_us"] = (time.process_time() - processor) * 1e6 / count
    connection.get_storage().close()
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
