"""A stock client that stores a large object in each commit, and another that reads them through another node.

Takes --write HOST:PORT, --read HOST:PORT and the sizes in bytes. Prints the seconds of each commit, and the objects
that were read with other data, as JSON.

With --attempts, each commit also changes an object that four clients of the other node change all the time. Prints how
many attempts each commit has needed, up to that number.
"""
import argparse
import hashlib
import json
import threading
import time

from durus import serialize
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent import Persistent

# Compressing would take longer than everything that is tested.
serialize.WRITE_COMPRESSED_STATE_PICKLES = False


class Large(Persistent):

    def __init__(self, data):
        self.data = data


def connect(address):
    host, port = address.rsplit(':', 1)
    return Connection(ClientStorage(host=host, port=int(port)))


def data(number, size):
    """Text that differs between objects, and between places in an object."""
    block = ''.join(hashlib.sha256(b'%d %d' % (number, n)).hexdigest() for n in range(2048))
    return (block * (size // len(block) + 1))[:size]


def increment(connection: Connection, stop: threading.Event, stored: list[int]) -> None:
    while not stop.is_set():
        try:
            connection.abort()
            connection.get_root()['hot'].data += 1
            connection.commit()
            stored.append(1)
        except ConflictError:
            pass


def attempts_for(connection: Connection, text: str, attempts_max: int, stored: list[int]) -> int:
    for attempt in range(1, attempts_max):
        try:
            connection.abort()
            connection.get_root()['hot'].data += 1
            connection.get_root()['box'].data = text
            # Far longer than a fast client needs, also on an idle machine.
            time.sleep(0.05)
            connection.commit()
            stored.append(1)
            return attempt
        except ConflictError:
            pass
    return attempts_max


def contend(slow: Connection, fast_address: str, sizes: list[int], attempts_max: int) -> dict[str, object]:
    slow.get_root().update(hot=Large(0), box=Large(''))
    slow.commit()
    stop = threading.Event()
    small: list[int] = []
    large: list[int] = []
    fast = [threading.Thread(target=increment, args=(connect(fast_address), stop, small), daemon=True) for _ in range(4)]
    for thread in fast:
        thread.start()
    attempts = [attempts_for(slow, data(number, size), attempts_max, large) for number, size in enumerate(sizes)]
    stop.set()
    for thread in fast:
        thread.join()
    slow.abort()
    return {'attempts': attempts, 'small': len(small), 'large': len(large), 'counter': slow.get_root()['hot'].data}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument('--write', required=True)
    parser.add_argument('--read', required=True)
    parser.add_argument('--attempts', type=int)
    parser.add_argument('sizes', type=int, nargs='+')
    options = parser.parse_args()
    if options.attempts:
        print(json.dumps(contend(connect(options.write), options.read, options.sizes, options.attempts)))
        return
    writer, reader = connect(options.write), connect(options.read)
    took, wrong = [], []
    for number, size in enumerate(options.sizes):
        key = 'large %d' % number
        writer.get_root()[key] = Large(data(number, size))
        began = time.monotonic()
        writer.commit()
        took.append(round(time.monotonic() - began, 3))
        reader.abort()
        if reader.get_root()[key].data != data(number, size):
            wrong.append(key)
        writer.shrink_cache()
        reader.shrink_cache()
    print(json.dumps({'took_s': took, 'wrong': wrong}))


if __name__ == '__main__':
    main()
