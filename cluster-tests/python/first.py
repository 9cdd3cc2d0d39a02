"""Several processes that open a new database at once and store something, as a new user would.

usage: first.py PORT...

Starts one process for each port. Prints the number of failed processes, and the keys that each server then shows.
"""

import json
import multiprocessing
import sys

from common import connect
from durus.error import ConflictError, ReadConflictError


def open_it(port):
    """Connects again if another process changes the root before the first load, which happens with stock Durus too."""
    while True:
        try:
            return connect(port)
        except ReadConflictError:
            pass


def store(start, number, port):
    start.wait()
    connection = open_it(int(port))
    while True:
        try:
            connection.get_root()[number] = port
            connection.commit()
            return
        except ConflictError:
            connection.abort()


def main():
    start = multiprocessing.Barrier(len(sys.argv) - 1)
    processes = [
        multiprocessing.Process(target=store, args=(start, number, port))
        for number, port in enumerate(sys.argv[1:])
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    read = []
    for port in sys.argv[1:]:
        connection = connect(int(port))
        read.append(sorted(connection.get_root().keys()))
    print(json.dumps({"failed": sum(process.exitcode != 0 for process in processes), "read": read}))


if __name__ == "__main__":
    main()
