"""A WSGI application on stock Durus that takes each order exactly once, whatever fails; see guides/applications.md.

    PUT /orders/KEY   stores the body as an order, and answers with its number. The caller chooses KEY, and may repeat it.
    GET /orders       answers with all keys and their numbers.

The variable DURUS_ADDRESS is the path of a proxy's socket, or HOST:PORT.
"""
import json
import logging
import os
import random
import threading
import time
import weakref

import durus.connection
from durus.btree import BTree
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError

ADDRESS = os.environ.get('DURUS_ADDRESS', '/run/packmaster-proxy.sock')
# A request is repeated for this long.
RETRY_FOR_S = 30
# Stock Durus would wait forever for a host that has vanished. Above limits.wait_max (60 s), after which a node or proxy
# gives up by itself.
SILENCE_MAX_S = 70

# With its own class, Durus 4.3 can lose an update after a retry.
durus.connection.ObjectDictionary = weakref.WeakValueDictionary

log = logging.getLogger('shop')
# The pool. A Connection and its objects belong to one thread. Each connects at its first request.
thread = threading.local()


class Unavailable(Exception):
    """The transaction may or may not have been stored."""


def connect():
    host, _, port = ADDRESS.rpartition(':')
    try:
        storage = ClientStorage(address=(host, int(port)) if host else ADDRESS)
    except AssertionError as error:  # This is how Durus reports a refused connection.
        raise ConnectionRefusedError(str(error)) from None
    storage.s.settimeout(SILENCE_MAX_S)
    return Connection(storage)


def transact(work):
    """Runs `work(root)` and commits, until that succeeds.

    A commit whose connection is lost may be stored all the same. So `work` must recognise its own earlier result.
    It must return no persistent objects, and have no effects outside the database.
    """
    deadline = time.monotonic() + RETRY_FOR_S
    pause_s = 0.005
    while time.monotonic() < deadline:
        try:
            # With `gunicorn --preload`, a worker inherits the connection of any code that ran at the import.
            if getattr(thread, 'connection', None) is None or thread.pid != os.getpid():
                thread.connection, thread.pid = connect(), os.getpid()
            # Begins a transaction. Without it, this thread would see the state of its previous request.
            thread.connection.abort()
            result = work(thread.connection.get_root())
            thread.connection.commit()
            return result
        except ConflictError:
            pass
        except OSError as error:
            log.warning('lost the database: %r', error)
            # Its cache goes with it, since no server would report changes of those objects.
            thread.connection = None
        time.sleep(random.uniform(0, pause_s))
        pause_s = min(2 * pause_s, 0.5)
    raise Unavailable


def put_order(root, key, text):
    if 'orders' not in root:
        root['orders'], root['last_number'] = BTree(), 0
    if key not in root['orders']:
        root['last_number'] += 1
        root['orders'][key] = root['last_number'], text
    return root['orders'][key][0]


def list_orders(root):
    return {key: number for key, (number, _) in root.get('orders', {}).items()}


def answer(environ):
    method, path = environ['REQUEST_METHOD'], environ['PATH_INFO']
    if method == 'PUT' and path.startswith('/orders/'):
        # Read once, outside the transaction that may be repeated.
        text = environ['wsgi.input'].read(int(environ.get('CONTENT_LENGTH') or 0))
        return '200 OK', transact(lambda root: put_order(root, path.removeprefix('/orders/'), text))
    if (method, path) == ('GET', '/orders'):
        return '200 OK', transact(list_orders)
    return '404 Not Found', 'use PUT /orders/KEY or GET /orders'


def application(environ, start_response):
    try:
        status, value = answer(environ)
    except Unavailable:
        status, value = '503 Service Unavailable', 'the database is unavailable: repeat the request with the same key'
    start_response(status, [('Content-Type', 'application/json')])
    return [json.dumps(value).encode() + b'\n']
