"""A stock client that stores a large object in each commit, and another that reads them through another node.

Takes --write HOST:PORT, --read HOST:PORT and the sizes in bytes. Prints the seconds of each commit, and the objects
that were read with other data, as JSON.
"""
import argparse
import hashlib
import json
import time

from durus import serialize
from durus.client_storage import ClientStorage
from durus.connection import Connection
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


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument('--write', required=True)
    parser.add_argument('--read', required=True)
    parser.add_argument('sizes', type=int, nargs='+')
    options = parser.parse_args()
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
