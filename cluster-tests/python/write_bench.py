"""One stock client writes to several servers in turns, for the benchmark `write_floor`.

A write is that of `peers_bench.py`. Prints one line of JSON: for each server, the mean time of a write in each round,
in microseconds.
"""

import argparse
import json
import logging
import time

import common
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict

# A proxy moves to the master when its client has written for this long.
WARM_UP_S = 1.5


class EmptyStorage(ClientStorage):
    """The client of a server that has no objects. It creates the root, and then keeps its objects in its cache."""

    def load(self, oid: bytes) -> bytes:
        raise KeyError(oid)


class Writer:
    def __init__(self, address: str) -> None:
        self.connection = Connection(EmptyStorage(address=common.address_of(address)))
        self.item = self.connection.root["item"] = PersistentDict(count=0)
        self.connection.commit()

    def mean_us(self, seconds: float) -> float:
        began, count = time.monotonic(), 0
        while (took := time.monotonic() - began) < seconds:
            self.connection.abort()
            self.item["count"] += 1
            self.connection.commit()
            count += 1
        return took / count * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="+", help="servers with empty databases")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    writers = [Writer(address) for address in options.addresses]
    for writer in writers:
        writer.mean_us(WARM_UP_S)
    times: list[list[float]] = [[] for _ in writers]
    for first in range(options.rounds):
        for nth in range(first, first + len(writers)):
            which = nth % len(writers)
            times[which].append(writers[which].mean_us(options.seconds))
    print(json.dumps(times))


if __name__ == "__main__":
    main()
