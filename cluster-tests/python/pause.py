"""Two clients of a cluster whose master is about to fail. Prints one line of JSON, with times of the monotonic clock.

One client writes all the time. The other one waits until standard input is closed, which announces the failure, and
then makes one new commit. --ready names a file that is created when both have committed.
"""
import argparse
import base64
import json
import logging
import statistics
import sys
import threading
import time
import urllib.request
from pathlib import Path

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict

# etcd's follower may have passed a write on to the failed leader, so its client begins another one this often.
ETCD_AGAIN_S = 0.02
WARM_UP_COMMITS = 3


class DurusWriter:
    def __init__(self, host, port, name):
        self.connection = Connection(ClientStorage(host=host, port=port))
        self.own = self.connection.root[name] = PersistentDict()
        self.connection.commit()

    def write(self):
        self.own['time'] = time.monotonic()
        self.connection.commit()

    write_after_failure = write


class EtcdWriter:
    def __init__(self, host, port, name):
        self.url = f'http://{host}:{port}/v3/kv/put'
        self.body = json.dumps({'key': base64.b64encode(name.encode()).decode(), 'value': 'dg=='}).encode()

    def write(self):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(self.url, self.body, 60).read()

    def write_after_failure(self):
        written = threading.Event()

        def attempt():
            try:
                self.write()
            except OSError:
                return
            written.set()

        while not written.is_set():
            threading.Thread(target=attempt, daemon=True).start()
            written.wait(ETCD_AGAIN_S)


def timed(action):
    began = time.monotonic()
    action()
    return time.monotonic() - began


def keep_writing(writer):
    try:
        while True:
            writer.write()
            time.sleep(0.005)
    except OSError:
        # Only etcd's client sees the failure.
        return


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('--host', default='127.0.0.1')
    parser.add_argument('--port', type=int, required=True)
    parser.add_argument('--etcd', action='store_true')
    parser.add_argument('--ready', type=Path, required=True)
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    kind = EtcdWriter if options.etcd else DurusWriter
    busy, idle = (kind(options.host, options.port, name) for name in ('busy', 'idle'))
    usual_s = statistics.median(timed(idle.write) for _ in range(WARM_UP_COMMITS))
    threading.Thread(target=keep_writing, args=[busy], daemon=True).start()
    options.ready.touch()
    sys.stdin.read()
    idle.write_after_failure()
    print(json.dumps({'usual_s': usual_s, 'answered': time.monotonic()}))


main()
