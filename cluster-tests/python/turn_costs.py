"""What do the turns of slow stock clients cost two fast writers of 1,000 items? Prints one line of JSON.

* `job`: one transaction of 3 s changes all items. It is tried up to 30 times.
* `workers`: eight workers have once read all items, and compete for a counter in transactions of 0.2 s.
"""

import argparse
import contextlib
import json
import multiprocessing
import random
import time

import common
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict

ITEMS = 1000
WRITERS = 2
WORKERS = 8
JOB_S = 3
TRIES_MAX = 30
#: The others work for this long before the measurement, so that caches are stale and workers take turns.
WARM_UP_S = 2


def write_items(address, nth, ready, stop, count):
    connection = common.connect(address)
    own = connection.root["items"][nth::WRITERS]
    ready.wait()
    while not stop.wait(0.005):
        with contextlib.suppress(ConflictError):
            connection.abort()
            random.choice(own)["count"] += 1
            connection.commit()
            with count.get_lock():
                count.value += 1


def compete(address, ready, stop):
    connection = common.connect(address)
    assert not any(item["count"] for item in connection.root["items"])
    ready.wait()
    while not stop.wait(random.random() / 50):
        with contextlib.suppress(ConflictError):
            connection.abort()
            connection.root["counter"]["count"] += 1
            time.sleep(0.2)
            connection.commit()


def tries_of_job(connection):
    """None if no try has succeeded."""
    for tries in range(1, TRIES_MAX + 1):
        with contextlib.suppress(ConflictError):
            connection.abort()
            for item in connection.root["items"]:
                item["count"] += 1
                time.sleep(JOB_S / ITEMS)
            connection.commit()
            return tries
    return None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("load", choices=["job", "workers"])
    parser.add_argument("address")
    parser.add_argument("--seconds", type=float, default=4)
    options = parser.parse_args()
    connection = common.connect(options.address)
    connection.root.update(counter=PersistentDict(count=0), items=[PersistentDict(count=0) for _ in range(ITEMS)])
    connection.commit()

    workers = WORKERS if options.load == "workers" else 0
    ready = multiprocessing.Barrier(1 + WRITERS + workers)
    stop, count = multiprocessing.Event(), multiprocessing.Value("q")
    jobs = [(write_items, (options.address, nth, ready, stop, count)) for nth in range(WRITERS)]
    jobs += [(compete, (options.address, ready, stop))] * workers
    processes = [multiprocessing.Process(target=target, args=args, daemon=True) for target, args in jobs]
    for process in processes:
        process.start()
    ready.wait(common.LIMIT_S)
    time.sleep(WARM_UP_S)
    began, count_before, tries = time.monotonic(), count.value, None
    if options.load == "job":
        tries = tries_of_job(connection)
    else:
        time.sleep(options.seconds)
    seconds = time.monotonic() - began
    per_s = (count.value - count_before) / seconds
    stop.set()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    print(json.dumps({"per_s": per_s, "tries": tries, "seconds": seconds}))


if __name__ == "__main__":
    main()
