"""One stock client uses several servers in turns, for the benchmark `request_floor`.

A read and a write are those of `peers_bench.py`. Prints one line of JSON: for both, and for each server, the mean time
of a request in each round, in microseconds.
"""

import argparse
import json
import logging
import time

import common
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict

# A proxy moves to the node that suits its client's requests when they have lasted this long.
WARM_UP_S = 1.5


class EmptyStorage(ClientStorage):
    """The client of a server that has no objects. It creates the root, and then keeps its objects in its cache."""

    def load(self, oid: bytes) -> bytes:
        raise KeyError(oid)


class Client:
    def __init__(self, address: str) -> None:
        self.connection = Connection(EmptyStorage(address=common.address_of(address)))
        self.item = self.connection.root["item"] = PersistentDict(count=0)
        self.connection.commit()

    def mean_us(self, workload: str, seconds: float) -> float:
        began, count = time.monotonic(), 0
        while (took := time.monotonic() - began) < seconds:
            self.connection.abort()
            value = self.item["count"]
            if workload == "write":
                self.item["count"] = value + 1
                self.connection.commit()
            count += 1
        return took / count * 1e6


def measure(clients: list[Client], workload: str, rounds: int, seconds: float) -> list[list[float]]:
    for client in clients:
        client.mean_us(workload, WARM_UP_S)
    times: list[list[float]] = [[] for _ in clients]
    for first in range(rounds):
        for nth in range(first, first + len(clients)):
            which = nth % len(clients)
            times[which].append(clients[which].mean_us(workload, seconds))
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="+", help="servers with empty databases")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    clients = [Client(address) for address in options.addresses]
    print(json.dumps({kind: measure(clients, kind, options.rounds, options.seconds) for kind in ["read", "write"]}))


if __name__ == "__main__":
    main()
