"""A stock client that stores numbered pieces of random data, so that old pieces become garbage.

Piece N replaces piece N - SLOTS, which must be there. In every second slot the new piece is a new object, so that half
of the garbage is unreachable objects. With --check, nothing is written, and the pieces before --first must be there.

The client never retries: a conflict or a lost connection ends it with an error. Prints one line of JSON.
"""
import argparse
import json
import random
import time

import common
from durus.btree import BTree
from durus.connection import Connection
from durus.persistent_dict import PersistentDict


def piece(number, size):
    return random.Random(number).randbytes(size)


def check(slots, number, options):
    assert slots[number % options.slots]['data'] == piece(number, options.size), f'piece {number} is lost'


def store(slots, number, options):
    slot = number % options.slots
    if number >= options.slots:
        check(slots, number - options.slots, options)
    if slot % 2 or slot not in slots:
        slots[slot] = PersistentDict()
    slots[slot]['data'] = piece(number, options.size)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    common.add_source_options(parser)
    parser.add_argument('--slots', type=int, required=True, help='how many pieces stay')
    parser.add_argument('--size', type=int, required=True, help='bytes in a piece')
    parser.add_argument('--first', type=int, required=True, help='the number of the next piece')
    parser.add_argument('--count', type=int, default=0, help='how many pieces to store')
    parser.add_argument('--pace', type=float, default=0, help='seconds between two commits')
    parser.add_argument('--check', action='store_true')
    options = parser.parse_args()
    connection = Connection(common.open_source(options))
    root = connection.get_root()
    if options.check:
        numbers = range(max(0, options.first - options.slots), options.first)
        for number in numbers:
            check(root['pieces'], number, options)
    else:
        if options.first == 0:
            root['pieces'] = BTree()
        numbers = range(options.first, options.first + options.count)
        for number in numbers:
            store(root['pieces'], number, options)
            connection.commit()
            time.sleep(options.pace)
    print(json.dumps({'pieces': len(numbers)}))


if __name__ == '__main__':
    main()
