"""Stock clients that must get no conflict which a stock server would spare them. Prints one line of JSON.

* `writers`: each client reads all items, and in its next transaction changes only its own. With `--computed`, it also
  invalidates a ComputedAttribute of its own. A refused commit counts only if it took less than the longest turn.
* `report`: one client reads all accounts slowly, while another moves money between them.
"""

import argparse
import contextlib
import json
import multiprocessing
import time

import common
from durus.error import ConflictError, ReadConflictError
from durus.persistent import ComputedAttribute
from durus.persistent_dict import PersistentDict
from durus.persistent_list import PersistentList

WRITERS = 6
TURN_S_MAX = 0.5
ACCOUNTS = 40
BALANCE = 100


def write(address, nth, commits, computed):
    connection = common.connect(address)
    items = connection.root["items"]
    refused = 0
    for _ in range(commits):
        with contextlib.suppress(ReadConflictError):
            connection.abort()
            sum(item["count"] for item in items)
        connection.abort()
        began = time.monotonic()
        try:
            items[nth]["count"] += 1
            if computed:
                items[nth]["total"].invalidate()
            connection.commit()
        except ConflictError:
            refused += time.monotonic() - began < TURN_S_MAX
        time.sleep(0.001 * (nth + 1))
    return refused


def writers(options):
    connection = common.connect(options.addresses[0])
    items = (PersistentDict(count=0, total=ComputedAttribute()) for _ in range(WRITERS))
    connection.root["items"] = PersistentList(items)
    connection.commit()
    addresses = options.addresses * WRITERS
    jobs = [(addresses[nth], nth, options.commits, options.computed) for nth in range(WRITERS)]
    with multiprocessing.Pool(WRITERS) as pool:
        refused = sum(pool.starmap(write, jobs, chunksize=1))
    return {"refused": refused, "commits": WRITERS * options.commits}


def report(options):
    reader, mover = (common.connect(address) for address in options.addresses)
    accounts = mover.root["accounts"] = PersistentList(PersistentDict(balance=BALANCE) for _ in range(ACCOUNTS))
    mover.commit()
    reader.abort()
    balances = []
    try:
        for account in reader.root["accounts"]:
            balances.append(account["balance"])
            accounts[0]["balance"] -= ACCOUNTS - 1
            for other in accounts[1:]:
                other["balance"] += 1
            mover.commit()
    except ReadConflictError:
        return {"read": "conflict"}
    reader.root["accounts"][0]["balance"] = 0
    try:
        reader.commit()
        written = "stored"
    except ConflictError:
        written = "conflict"
    reader.abort()
    is_current = [each["balance"] for each in reader.root["accounts"]] == [each["balance"] for each in accounts]
    return {"read": sorted(set(balances)), "written": written, "is_current_after_abort": is_current}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=["writers", "report"])
    parser.add_argument("addresses", nargs="+")
    parser.add_argument("--commits", type=int, default=100, help="of each writer")
    parser.add_argument("--computed", action="store_true")
    options = parser.parse_args()
    print(json.dumps({"writers": writers, "report": report}[options.workload](options)))


if __name__ == "__main__":
    main()
