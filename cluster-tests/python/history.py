"""One client that changes the cells until standard input ends, and records all its requests and answers.

cluster-tests/sim/src/history/record.rs reads the records. It is a stock client, or with --read-ahead one of
deploy/python. A record that was fetched ahead counts as loaded when the client uses it, so a stale one breaks the rules.

A seed determines the transactions. Each either counts cells up after it has read others, or puts a new cell on a shelf
and drops an old one, or moves a cell to another shelf (in two transactions), or reads everything, or changes something
and aborts. The client may also pack. Now and then it moves to another node. After a lost connection it continues at its
next node. Conflicts and lost connections are normal; any other exception is an error.

Prints counts and errors as one line of JSON.
"""
import argparse
import json
import os
import random
import sys
import threading
import time
import traceback

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError, DurusKeyError, ReadConflictError
from durus.utils import ShortRead

import cells
from cells import Cell

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), '../../deploy/python'))
import packmaster

# A refused connection is an AssertionError in ClientStorage; connect() makes it an OSError.
LOST = (ShortRead, OSError, packmaster.ConnectionLost, packmaster.CommitOutcomeUnknown)
PAUSE_BEFORE_RECONNECT_S = 0.02
# Small enough that objects are dropped from the cache and loaded again.
CACHE = 20
SHELF_HOLDS = 4


def now():
    return time.monotonic_ns()


class Record(object):

    def __init__(self, path):
        self.file = open(path, 'a', buffering=1)

    def line(self, kind, **what):
        what['k'] = kind
        self.file.write(json.dumps(what, separators=(',', ':')) + '\n')


class Recording(object):
    """Records the requests and answers of the storage that follows it among the base classes, and changes nothing."""

    tag = None
    reads = {}

    def load(self, oid):
        asked = now()
        number = cells.number(oid)
        try:
            found = super().load(oid)
        except ReadConflictError:
            self.record.line('invalid', t=(asked, now()), oid=number)
            raise
        except DurusKeyError:
            self.record.line('missing', t=(asked, now()), oid=number)
            raise
        self.record.line('load', t=(asked, now()), oid=number, tag=cells.tag_in(found))
        return found

    def sync(self):
        asked = now()
        oids = list(super().sync())
        self.record.line('sync', t=(asked, now()), oids=[cells.number(oid) for oid in oids])
        return oids

    def end(self, handle_invalidations=None):
        asked = now()
        writes = [cells.number(oid) for oid in self.stored_oids()]
        # The time and the oids of each answer with changes. The storage calls `handle` only if there are oids.
        told = []
        gave_up = []

        def handle(oids):
            told.append((now(), [cells.number(oid) for oid in oids]))
            try:
                handle_invalidations(oids)
            except ConflictError:
                gave_up.append(True)
                raise

        outcome = None
        try:
            super().end(handle)
            outcome = 'acknowledged'
        except ConflictError as error:
            # ConnectionLost promises that nothing is stored.
            outcome = 'given_up' if gave_up or isinstance(error, LOST) else 'conflict'
            raise
        finally:
            # If the connection broke, the record has no answer.
            answered = now()
            told = told or [(asked, [])]
            for at, oids in told:
                self.record.line('begin', t=(asked, at), oids=oids)
            # Data that was refused and sent again counts as sent once, after the last of these answers.
            self.record.line('send', t=told[-1][0], tag=self.tag, reads=sorted(self.reads.items()), writes=writes)
            if outcome is not None:
                self.record.line('answer', t=answered, outcome=outcome)


class StockStorage(Recording, ClientStorage):

    def __init__(self, client, name, host, port):
        self.record = client.record
        super().__init__(host=host, port=port)
        self.record.line('open', node=name)

    def stored_oids(self):
        return self.records


class ReadAheadStorage(Recording, packmaster.ClientStorage):
    """Like a stock storage it has one connection, and waits without a time limit. So it is one session for the checker."""

    def __init__(self, client, name, host, port):
        self.record, self.counts = client.record, client.counts
        asked = now()
        super().__init__(host=host, port=port, timeout=None, retry_for=0)
        self.record.line('open', node=name)
        # The storage syncs when it connects.
        self.record.line('sync', t=(asked, now()), oids=[])

    def stored_oids(self):
        return self._records

    def load(self, oid):
        self.counts['fetched_ahead'] += bool(self._link) and oid in self._link.ahead._records
        return super().load(oid)

    def _sync_within_transaction(self, link):
        asked = now()
        changed, conflict = super()._sync_within_transaction(link)
        # The `Connection` has got these changes, but `sync` raises the conflict in place of returning them.
        if conflict:
            self.record.line('sync', t=(asked, now()), oids=[cells.number(oid) for oid in changed])
        return changed, conflict

    def _connect(self):
        if self._loss:
            raise ConnectionError(self._loss)
        return super()._connect()


class Client(object):

    def __init__(self, options, stop):
        self.number = options.number
        self.nodes = [parse_node(text) for text in options.nodes.split(',')]
        self.home = self.nodes[0]
        self.stop = stop
        self.pace = options.pace
        self.stay = options.stay
        self.packs = options.packs
        self.storage_class = ReadAheadStorage if options.read_ahead else StockStorage
        self.random = random.Random(options.seed)
        self.record = Record(os.path.join(options.records, 'c%d.json' % options.number))
        self.connection = None
        self.node = None
        self.hand = None
        self.sent = 0
        self.tag = None
        self.reads = {}
        self.changed = {}
        self.counts = dict.fromkeys(
            ['acknowledged', 'conflicts', 'lost', 'refused', 'hops', 'packs', 'looks', 'dropped', 'fetched_ahead'], 0)

    def run(self):
        while not self.stop.is_set():
            try:
                if self.connection is None:
                    self.connect()
                elif not self.stay and self.random.random() < 0.02:
                    self.hop()
                else:
                    self.transaction()
            except LOST as error:
                self.lost(error)
            except ConflictError:
                self.counts['conflicts'] += 1
                self.give_up()
            if self.pace:
                time.sleep(self.random.uniform(0.5, 1.5) * self.pace)
        self.leave()

    def connect(self):
        self.node = self.nodes[0]
        name, host, port = self.node
        self.nodes = self.nodes[1:] + self.nodes[:1]
        try:
            storage = self.storage_class(self, name, host, port)
        except (AssertionError, ShortRead, OSError):
            self.counts['refused'] += 1
            time.sleep(PAUSE_BEFORE_RECONNECT_S)
            return
        self.hand = None
        self.connection = Connection(storage, cache_size=CACHE)
        root = self.connection.get_root()
        self.cells = root['cells']
        self.shelves = root['shelves']

    def lost(self, error):
        self.counts['lost'] += 1
        why = '%s: %s' % (type(error).__name__, error)
        self.record.line('lost', t=now(), node=self.node[0], why=why)
        self.connection = None

    def leave(self):
        if self.connection is None:
            return
        try:
            self.connection.get_storage().close()
        except OSError:
            pass  # The connection is already closed.
        self.connection = None

    def hop(self):
        self.counts['hops'] += 1
        self.leave()
        self.random.shuffle(self.nodes)

    def give_up(self):
        self.hand = None
        try:
            self.connection.abort()
        except LOST as error:
            self.lost(error)

    # ---- transactions ----

    def transaction(self):
        draw = self.random.random()
        if self.packs and draw < 0.02:
            self.counts['packs'] += 1
            self.hand = None
            self.connection.pack()
            return
        self.sent += 1
        self.tag = cells.make_tag(self.number, self.sent)
        self.reads = {}
        self.changed = {}
        if self.random.random() < 0.6:
            self.connection.abort()
        work = self.random.choices(
            [self.count, self.grow, self.carry, self.look_around, self.waver], [10, 5, 5, 1, 1])[0]
        if not work():
            self.connection.abort()
            return
        for cell in self.changed.values():
            tag, count = cells.split_mark(cell.mark)
            cell.mark = cells.make_mark(self.tag, count + 1)
        storage = self.connection.get_storage()
        storage.tag, storage.reads = self.tag, self.reads
        self.connection.commit()
        self.counts['acknowledged'] += 1

    def look(self, cell):
        """Records the mark of the cell as read, and returns the cell."""
        tag, count = cells.split_mark(cell.mark)
        self.reads.setdefault(cells.number(cell._p_oid), tag)
        return cell

    def change(self, cell):
        self.changed[cell._p_oid] = self.look(cell)
        return cell

    def new(self, links):
        cell = Cell(self.tag, links)
        cell.pad = 'x' * self.random.choice([0, 20, 200, 2000])
        return cell

    def count(self):
        self.look(self.random.choice(self.cells))
        for cell in self.random.sample(list(self.cells), self.random.choice([1, 1, 2])):
            self.change(cell)
        return True

    def grow(self):
        """Puts a new cell on a shelf, with another below it, and drops the last one. A cell below that one may be kept."""
        shelf = self.change(self.random.choice(self.shelves))
        below = [self.new([]), self.random.choice(self.cells)]
        if len(shelf.links) >= SHELF_HOLDS and self.random.random() < 0.5:
            below += self.look(shelf.links[-1]).links[:1]
        shelf.links = [self.new(below)] + shelf.links[:SHELF_HOLDS - 1]
        return True

    def carry(self):
        """Takes a cell off a shelf, and puts it on a shelf in a later transaction. A pack may run in between."""
        shelf = self.change(self.random.choice(self.shelves))
        if self.hand is None:
            if not shelf.links:
                return False
            self.hand = self.look(shelf.links[-1])
            shelf.links = shelf.links[:-1]
        else:
            cell, self.hand = self.look(self.hand), None
            shelf.links = [cell] + [other for other in shelf.links if other is not cell][:SHELF_HOLDS - 1]
        return True

    def look_around(self):
        self.counts['looks'] += 1
        for cell in list(self.cells) + list(self.shelves):
            for inner in self.look(cell).links:
                for deep in self.look(inner).links:
                    self.look(deep)
        return False

    def waver(self):
        self.counts['dropped'] += 1
        self.change(self.random.choice(self.cells)).pad = 'never mind'
        return False


def parse_node(text):
    name, address = text.split('=')
    host, port = address.rsplit(':', 1)
    return name, host, int(port)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('--nodes', required=True, help='NAME=HOST:PORT, comma-separated; the client starts at the first')
    parser.add_argument('--records', required=True, help='directory of the records')
    parser.add_argument('--number', type=int, required=True, help='number of this client, not 0')
    parser.add_argument('--seed', type=int, required=True)
    parser.add_argument('--pace', type=float, default=0.0, help='mean pause between transactions, in seconds')
    parser.add_argument('--stay', action='store_true', help='use only the first node')
    parser.add_argument('--packs', action='store_true', help='pack now and then')
    parser.add_argument('--read-ahead', action='store_true', help='use packmaster.ClientStorage')
    options = parser.parse_args()
    stop = threading.Event()
    client = Client(options, stop)
    errors = []

    def work():
        try:
            client.run()
        except Exception:
            errors.append(traceback.format_exc())

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    sys.stdin.read()
    stop.set()
    thread.join()
    print(json.dumps(dict(client.counts, errors=errors)))


if __name__ == '__main__':
    main()
