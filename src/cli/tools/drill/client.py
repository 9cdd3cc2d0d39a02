"""The clients of `packmaster drill`. They use nothing but stock Durus.

    client.py fill ADDRESS MEGABYTES      makes the books if needed, and adds other data, of which half is garbage
    client.py work NUMBER PACE RECORD     commits and reads, and writes everything into the file RECORD
    client.py read ADDRESS...             prints all entries of the books, one line for each address
    client.py delete ADDRESS              deletes a part of the other data: the mistake that an undo takes back
    client.py digest ADDRESS...           prints a hash of that part, one line for each address

The database has some *books*. Each commit appends its unique tag to two of them. So the database itself shows which
commits it has, and in which order. check.rs compares that with the records.
"""
import hashlib
import json
import os
import random
import sys
import threading
import time
import traceback

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError
from durus.persistent_dict import PersistentDict
from durus.persistent_list import PersistentList
from durus.utils import ShortRead

# Enough that conflicts are too rare to look like pauses.
BOOKS = 64
BOOKS_READ = 16
# A book moves its entries to a page, which never changes, when it has this many.
PAGE = 50
TAGS_PER_CLIENT = 10 ** 9
RECONNECT_AFTER_S = 0.02
FILLER_BYTES = 1 << 14

# The drill reads the same clock.
now = time.monotonic_ns


def connect(address):
    host, port = address.rsplit(':', 1)
    try:
        return Connection(ClientStorage(host=host, port=int(port)))
    except AssertionError as refused:
        raise OSError(str(refused))


def fill(address, megabytes):
    connection = connect(address)
    root = connection.get_root()
    if 'books' not in root:
        root['books'] = PersistentList(
            [PersistentDict(count=0, last=0, entries=(), older=None) for _ in range(BOOKS)])
        root['filler'] = PersistentDict()
    filler = root['filler']
    first = len(filler)
    for number in range(int(megabytes)):
        filler[first + number // 2] = PersistentList(
            [PersistentDict(data=os.urandom(FILLER_BYTES)) for _ in range(10 ** 6 // FILLER_BYTES)])
        connection.commit()


def append(book, tag):
    if len(book['entries']) == PAGE:
        book['older'] = PersistentDict(entries=book['entries'], older=book['older'])
        book['entries'] = ()
    book['entries'] += (tag,)
    book['count'] += 1
    book['last'] = tag
    # So every commit needs new oids, and leaves garbage.
    book['note'] = PersistentDict(by=tag)


class Client(object):
    """Does what an application must do: it repeats after a conflict, and connects to the next node after an error."""

    def __init__(self, number, pace, record):
        self.tag = int(number) * TAGS_PER_CLIENT
        self.pace = float(pace)
        self.record = open(record, 'a', buffering=1)
        self.addresses = self.wanted = sys.stdin.readline().split()
        self.tried = 0
        self.connection = None

    def note(self, kind, **what):
        self.record.write(json.dumps({kind: what}, separators=(',', ':')) + '\n')

    def listen(self):
        """Each line of standard input has the addresses to use; none means a pause. Its end ends the drill."""
        for line in sys.stdin:
            self.wanted = line.split()
        os._exit(0)

    def run(self):
        threading.Thread(target=self.listen, daemon=True).start()
        while True:
            if self.addresses is not self.wanted:
                self.addresses, self.tried = self.wanted, 0
                self.disconnect()
                if not self.addresses:
                    self.note('paused')
            if not self.addresses:
                time.sleep(RECONNECT_AFTER_S)
                continue
            if self.connection is None:
                self.connect()
                continue
            try:
                self.transaction()
            except ConflictError:
                continue
            except (ShortRead, OSError) as error:
                self.note('disconnected', at=now(), error=type(error).__name__)
                self.disconnect()
                continue
            time.sleep(random.uniform(0.5, 1.5) * self.pace)

    def connect(self):
        address = self.addresses[self.tried % len(self.addresses)]
        self.tried += 1
        try:
            self.connection = connect(address)
        except (ShortRead, OSError):
            time.sleep(RECONNECT_AFTER_S)
            return
        self.note('connected', address=address)

    def disconnect(self):
        if self.connection is not None:
            self.connection.get_storage().s.close()
        self.connection = None

    def transaction(self):
        writes = random.random() < 0.8
        numbers = random.sample(range(BOOKS), 2 if writes else BOOKS_READ)
        asked = now()
        self.connection.abort()
        books = self.connection.get_root()['books']
        seen = [(number, books[number]['count'], books[number]['last']) for number in numbers]
        self.note('read', asked=asked, answered=now(), seen=seen)
        if not writes:
            return
        self.tag += 1
        for number in numbers:
            append(books[number], self.tag)
        self.note('send', at=now(), tag=self.tag)
        try:
            self.connection.commit()
        except ConflictError:
            self.note('conflict', at=now())
            raise
        self.note('acknowledged', at=now())


def work(*arguments):
    try:
        Client(*arguments).run()
    except Exception:
        traceback.print_exc()
        # A normal exit would wait for the thread that reads standard input.
        os._exit(1)


def newest_pages(connection):
    """Copies of all books as of one moment."""
    while True:
        try:
            connection.abort()
            return [dict(book.items()) for book in connection.get_root()['books']]
        except ConflictError:
            pass


def entries(page):
    pages = []
    while page is not None:
        pages.append(page['entries'])
        page = page['older']
    return [tag for tags in reversed(pages) for tag in tags]


def read(*addresses):
    for address in addresses:
        connection = connect(address)
        print(json.dumps([entries(page) for page in newest_pages(connection)]))
        connection.get_storage().close()


def delete(address: str) -> None:
    connection = connect(address)
    del connection.get_root()['filler'][0][:]
    connection.commit()


def digest(*addresses: str) -> None:
    for address in addresses:
        connection = connect(address)
        print(hashlib.sha256(b''.join(item['data'] for item in connection.get_root()['filler'][0])).hexdigest())
        connection.get_storage().close()


if __name__ == '__main__':
    {'fill': fill, 'work': work, 'read': read, 'delete': delete, 'digest': digest}[sys.argv[1]](*sys.argv[2:])
