"""Stock clients that must get no conflict which a stock server would spare them. Prints one line of JSON.

* `writers`: each client reads all items, and in its next transaction changes only its own. With `--computed`, it also
  invalidates a ComputedAttribute of its own. Turns protect only *prompt* commits: those that have sent their data
  within `--turn` seconds, as the client's previous commit has. Each client goes on until it has made enough of them.
* `report`: one client reads all accounts slowly, while another moves money between them.
"""

import argparse
import contextlib
import json
import multiprocessing
import time
from collections import Counter

import common
from durus import client_storage
from durus.error import ConflictError, ReadConflictError
from durus.persistent import ComputedAttribute
from durus.persistent_dict import PersistentDict
from durus.persistent_list import PersistentList

WRITERS = 6
ACCOUNTS = 40
BALANCE = 100


class DataClock:
    """Notes when a stock client of this process has last sent the data of a commit."""

    def __init__(self) -> None:
        self.sent_at = 0.0
        self.send = client_storage.write_int4_str
        client_storage.write_int4_str = self.send_and_note

    def send_and_note(self, socket: object, data: bytes) -> None:
        self.send(socket, data)
        self.sent_at = time.monotonic()


def write(address, nth, options):
    connection, clock = common.connect(address), DataClock()
    items = connection.root["items"]
    counts, was_in_time = Counter(), True
    while counts["commits"] < options.commits:
        with contextlib.suppress(ReadConflictError):
            connection.abort()
            sum(item["count"] for item in items)
        connection.abort()
        began, is_refused = time.monotonic(), False
        try:
            items[nth]["count"] += 1
            if options.computed:
                items[nth]["total"].invalidate()
            connection.commit()
        except ConflictError:
            is_refused = True
        is_in_time = clock.sent_at - began < options.turn
        if is_in_time and was_in_time:
            counts.update(commits=1, refused=int(is_refused))
        else:
            counts.update(late_commits=1, late_refused=int(is_refused))
        was_in_time = is_in_time
        time.sleep(0.001 * (nth + 1))
    return counts


def writers(options):
    connection = common.connect(options.addresses[0])
    items = (PersistentDict(count=0, total=ComputedAttribute()) for _ in range(WRITERS))
    connection.root["items"] = PersistentList(items)
    connection.commit()
    addresses = options.addresses * WRITERS
    jobs = [(addresses[nth], nth, options) for nth in range(WRITERS)]
    with multiprocessing.Pool(WRITERS) as pool:
        counts = sum(pool.starmap(write, jobs, chunksize=1), Counter())
    return {name: counts[name] for name in ["commits", "refused", "late_commits", "late_refused"]}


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
    parser.add_argument("--commits", type=int, default=100, help="prompt ones, of each writer")
    parser.add_argument("--turn", type=float, default=0.5, help="the shortest turn in seconds; default: of one node")
    parser.add_argument("--computed", action="store_true")
    options = parser.parse_args()
    print(json.dumps({"writers": writers, "report": report}[options.workload](options)))


if __name__ == "__main__":
    main()
