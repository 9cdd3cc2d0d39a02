"""Four web workers store uploads in four shared folders, with stock Durus. Prints one line of JSON.

A request works for 1 s, adds 1.2 MB to a random folder, and commits. It fails after ten conflicts.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import random
import time

import common
from durus.connection import Connection
from durus.error import ConflictError
from durus.logger import logger
from durus.persistent_dict import PersistentDict

WORKERS = 4
FOLDERS = 4
UPLOAD_BYTES = 1_200_000
WORK_S = 1
TRIES_MAX = 10


def request(connection: Connection, folder: int) -> bool:
    upload = os.urandom(UPLOAD_BYTES)
    for _ in range(TRIES_MAX):
        with contextlib.suppress(ConflictError):
            connection.abort()
            items = connection.root["folders"][folder]
            key = len(items)
            time.sleep(WORK_S)
            items[key] = PersistentDict(data=upload)
            connection.commit()
            return True
    return False


def work(address: str, seed: int, seconds: float) -> tuple[int, float]:
    """Returns how many requests have succeeded in time, and how long the slowest one took."""
    connection, draw = common.connect(address), random.Random(seed)
    end, succeeded, slowest = time.monotonic() + seconds, 0, 0.0
    # The requests of a site do not arrive at the same moment.
    time.sleep(draw.random() * WORK_S)
    while (began := time.monotonic()) < end:
        is_stored = request(connection, draw.randrange(FOLDERS))
        succeeded += is_stored and time.monotonic() < end
        slowest = max(slowest, time.monotonic() - began)
    common.close(connection)
    return succeeded, slowest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--seed", type=int, default=0, help="selects the folders of the requests")
    options = parser.parse_args()
    logger.setLevel("WARNING")
    connection = common.connect(options.address)
    connection.root["folders"] = [PersistentDict() for _ in range(FOLDERS)]
    connection.commit()
    common.close(connection)
    jobs = [(options.address, WORKERS * options.seed + nth, options.seconds) for nth in range(WORKERS)]
    with multiprocessing.get_context("fork").Pool(WORKERS) as pool:
        succeeded, slowest = zip(*pool.starmap(work, jobs, chunksize=1), strict=True)
    print(json.dumps({"succeeded": sum(succeeded), "slowest_s": max(slowest)}))


if __name__ == "__main__":
    main()
