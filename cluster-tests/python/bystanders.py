"""How fast do two stock clients write objects of their own, beside eight slow workers? Prints one line of JSON.

* `none`: there are no workers.
* `competing`: the workers change one counter, in transactions of 0.2 s.
* `idle`: the workers have read that counter in slow pages, while it was changed. Half of them have succeeded, and the
  others have given up. Now they only abort once a second, and a third client writes the counter.
"""

import argparse
import contextlib
import json
import multiprocessing
import random
import statistics
import time

import common
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict

WORKERS = 8
WORK_S = 0.2
PAUSE_S = 0.02
TRIES_BEFORE_GIVING_UP = 4
#: The competing workers have conflicts for this long before the measurement, so that they take turns.
WARM_UP_S = 1.5


def compete(address, nth, ready, stop):
    connection = common.connect(address)
    time.sleep(nth * WORK_S / WORKERS)
    ready.wait()
    while not stop.is_set():
        try:
            connection.abort()
            count = connection.root["counter"]["count"]
            time.sleep(WORK_S)
            connection.root["counter"]["count"] = count + 1
            connection.commit()
        except ConflictError:
            time.sleep(random.random() * PAUSE_S)


def read_and_idle(address, nth, ready, stop):
    connection = common.connect(address)
    connection.root["workers"][nth]["count"] += 1
    connection.commit()
    for _ in range(TRIES_BEFORE_GIVING_UP if nth % 2 else 100):
        with contextlib.suppress(ConflictError):
            connection.abort()
            total = connection.root["total"]["count"]
            time.sleep(WORK_S)
            assert connection.root["counter"]["count"] == total
            connection.commit()
            break
    ready.wait()
    while not stop.wait(1):
        connection.abort()


def write(address, names, measures, stop, results):
    connection, times = common.connect(address), []
    while not stop.is_set():
        began, is_measured = time.monotonic(), measures.is_set()
        with contextlib.suppress(ConflictError):
            connection.abort()
            for name in names:
                connection.root[name]["count"] += 1
            connection.commit()
            times += [time.monotonic() - began] * is_measured
        time.sleep(PAUSE_S)
    results.put((names[0], times))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workers", choices=["none", "competing", "idle"])
    parser.add_argument("address")
    parser.add_argument("--seconds", type=float, default=4)
    options = parser.parse_args()
    connection = common.connect(options.address)
    connection.root.update({name: PersistentDict(count=0) for name in ["counter", "total", "first", "second"]})
    connection.root["workers"] = [PersistentDict(count=0) for _ in range(WORKERS)]
    connection.commit()

    work = {"none": None, "competing": compete, "idle": read_and_idle}[options.workers]
    ready = multiprocessing.Barrier(1 + (WORKERS if work else 0))
    measures, stop, results = multiprocessing.Event(), multiprocessing.Event(), multiprocessing.Queue()
    written = [["first"], ["second"]] + [["counter", "total"]] * (options.workers == "idle")
    jobs = [(write, (options.address, names, measures, stop, results)) for names in written]
    jobs += [(work, (options.address, nth, ready, stop)) for nth in range(WORKERS) if work]
    processes = [multiprocessing.Process(target=target, args=args, daemon=True) for target, args in jobs]
    for process in processes:
        process.start()
    ready.wait(common.LIMIT_S)
    time.sleep(WARM_UP_S if options.workers == "competing" else 0)
    measures.set()
    time.sleep(options.seconds)
    stop.set()
    times = dict(results.get(timeout=common.LIMIT_S) for _ in written)
    for process in processes:
        process.join()
        assert process.exitcode == 0
    unrelated = times["first"] + times["second"]
    figures = {"per_s": len(unrelated) / options.seconds, "median_ms": 1000 * statistics.median(unrelated)}
    print(json.dumps({**figures, "counter_per_s": len(times.get("counter", [])) / options.seconds}))


if __name__ == "__main__":
    main()
