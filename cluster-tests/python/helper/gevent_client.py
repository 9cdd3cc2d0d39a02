"""A client with gevent's sockets, whose node freezes and then dies. interrupt_tests.py starts it."""

from gevent import monkey

monkey.patch_all()

import errno
import json
import logging
import os
import signal
import socket
import ssl
import sys
from collections.abc import Callable

import gevent
from packmaster import ClientStorage, ConnectionLost, Unavailable

logging.getLogger("packmaster").setLevel(logging.ERROR)
plain, secure = json.loads(sys.argv[1])
files, node = sys.argv[2], int(sys.argv[3])
context = ssl.create_default_context(cafile=f"{files}/ca.pem")
context.load_cert_chain(f"{files}/cert.pem", f"{files}/key.pem")
ways = [(tuple(plain), None), (tuple(secure), context)]


def raised_by(action: Callable[[], object], timeout: gevent.Timeout) -> BaseException:
    try:
        with timeout:
            action()
    except BaseException as error:  # noqa: BLE001
        return error
    raise AssertionError("no exception")


def is_frozen() -> bool:
    with open(f"/proc/{node}/stat") as file:
        return file.read().rpartition(")")[2].split()[0] == "T"


def lookalikes() -> list:
    return [None, TimeoutError(), socket.timeout("timed out"), OSError(errno.ECONNRESET, "of the application")]


interrupted = [(ClientStorage(*way, timeout=600), error) for way in ways for error in lookalikes()]
silent, killed = ([ClientStorage(*way, timeout=600) for way in ways] for _ in range(2))
os.kill(node, signal.SIGSTOP)
while not is_frozen():
    gevent.sleep(0.01)
for storage, error in interrupted:
    limit = gevent.Timeout(0.01, error)
    assert raised_by(storage.sync, limit) is (error or limit), error
    assert storage.address is None
for storage in silent:
    # It was long while the node had to answer.
    storage._link._timeout = 0.05
    storage._link.socket.settimeout(0.05)
    assert isinstance(raised_by(storage.sync, gevent.Timeout()), ConnectionLost)
os.kill(node, signal.SIGKILL)
for storage, way in zip(killed, ways):
    assert isinstance(raised_by(storage.sync, gevent.Timeout()), ConnectionLost)
    assert isinstance(raised_by(lambda way=way: ClientStorage(*way, retry_for=0), gevent.Timeout()), Unavailable)
