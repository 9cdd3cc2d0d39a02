"""The requests of a web application, for the benchmarks `requests` and `contention`.

Each client is a process with a stock Durus connection. Every request begins with abort().

* `read`: reads three cached objects.
* `write`: changes the client's own object, and commits.
* `transact`: the same as `read`, through packmaster.transact().
* `conflicts`: reads three of 100 objects, changes one of them, and commits. The client's cache holds 20 objects.

Prints one line of JSON: the median time of a request in microseconds, and the shares of the requests that were lost to
any conflict, and that only the server has refused.
"""

import argparse
import json
import multiprocessing
import random
import statistics
import sys
import time
from collections import Counter
from pathlib import Path

import common
from durus.connection import Connection
from durus.error import ReadConflictError, WriteConflictError
from durus.logger import logger
from durus.persistent import Persistent
from durus.persistent_list import PersistentList

sys.path.insert(0, str(Path(__file__).parents[2] / "deploy" / "python"))
import packmaster

OBJECTS = 100
SMALL_CACHE = 20


class Item(Persistent):
    def __init__(self) -> None:
        self.count = 0


def request(connection: Connection, workload: str, nth: int, draw: random.Random) -> None:
    if workload == "transact":
        packmaster.transact(connection, lambda root: sum(root["items"][place].count for place in range(3)))
        return
    connection.abort()
    items = connection.root["items"]
    if workload == "write":
        items[nth].count += 1
        connection.commit()
    elif workload == "read":
        sum(items[place].count for place in range(3))
    else:
        drawn = [items[place] for place in draw.sample(range(OBJECTS), 3)]
        drawn[0].count = 1 + max(item.count for item in drawn)
        connection.commit()


def client(address: str, workload: str, nth: int, begin: float, seconds: float) -> tuple[list[float], Counter[str]]:
    connection, draw = common.connect(address), random.Random()
    if workload == "conflicts":
        connection.set_cache_size(SMALL_CACHE)
    times: list[float] = []
    conflicts: Counter[str] = Counter()
    while (began := time.monotonic()) < begin + seconds:
        conflict = None
        try:
            request(connection, workload, nth, draw)
        except ReadConflictError:
            conflict = "read"
        except WriteConflictError as error:
            # An error that the client raises has the oids that it had read. One for the server's answer has none.
            conflict = "told" if error.oids else "refused"
        if began >= begin:
            times.append(time.monotonic() - began)
            conflicts.update([conflict] if conflict else [])
    common.close(connection)
    return times, conflicts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=["read", "write", "transact", "conflicts"])
    parser.add_argument("--address", required=True)
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=1)
    parser.add_argument("--warm-up", type=float, default=0.2, help="seconds of requests that do not count")
    options = parser.parse_args()
    logger.setLevel("WARNING")
    connection = common.connect(options.address)
    if "items" not in connection.root:
        connection.root["items"] = PersistentList(Item() for _ in range(OBJECTS))
        connection.commit()
    common.close(connection)
    begin = time.monotonic() + options.warm_up
    jobs = [(options.address, options.workload, nth, begin, options.seconds) for nth in range(options.clients)]
    # A forked client starts within the warm-up, and inherits the level of the log.
    with multiprocessing.get_context("fork").Pool(options.clients) as pool:
        results = pool.starmap(client, jobs, chunksize=1)
    times = [took for own, _ in results for took in own]
    conflicts = sum((own for _, own in results), Counter())
    print(json.dumps({
        "median_us": statistics.median(times) * 1e6,
        "per_s": len(times) / options.seconds,
        "lost_percent": 100 * sum(conflicts.values()) / len(times),
        "refused_percent": 100 * conflicts["refused"] / len(times),
        "read_percent": 100 * conflicts["read"] / len(times),
    }))


if __name__ == "__main__":
    main()
