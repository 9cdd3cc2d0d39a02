"""A storage for a stock Durus `Connection` that continues at another node when its node fails.

A transaction never spans two sockets. When the socket is lost, every load and commit fails until the `Connection` ends the
transaction. Only then does the storage connect again. The new node does not know which changes and packs the client has
missed, so the storage reports every cached object as changed.

An object that the application still holds may be gone by then, and its oid may belong to another one: after a pack, or if the
cluster was put back from snapshots. Where that shows, the object is retired: it conflicts for ever, and is never stored.

Nothing here repeats a commit or starts a thread.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import socket
import ssl
import time
import weakref
from collections.abc import Callable, Iterable, Iterator

from durus.connection import Connection
from durus.error import ConflictError, DurusError, DurusKeyError, ProtocolError, ReadConflictError, WriteConflictError
from durus.persistent import PersistentObject
from durus.serialize import split_oids, unpack_record
from durus.storage import Storage
from durus.utils import int4_to_str, int8_to_str, loads, str_to_int4

from .addresses import Address, Addresses, Endpoint, endpoints

_VERSION = int4_to_str(1)
_OIDS_PER_REQUEST = 32
_OID_MAX = 2**64 - 1
_CHUNK_BYTES_MAX = 1 << 16
_RETRY_PAUSE_S = 0.1

_log = logging.getLogger("packmaster")


# Not a ReadConflictError: `Connection` catches that one and tries to continue the transaction.
class ConnectionLost(ConflictError):
    """The transaction has lost its node and was not stored. Call `abort()` and repeat it."""

    def __init__(self, message: str) -> None:
        super().__init__()
        self.message = message

    def __str__(self) -> str:
        return self.message


# Neither a ConflictError nor an OSError, so that no loop that catches those repeats the commit.
class CommitOutcomeUnknown(DurusError):
    """The commit may have been stored, or may still be stored later. Call `abort()` to continue."""


class Unavailable(DurusError, ConnectionError):
    """No node serves this client. The next `abort()` tries again."""


class ClientStorage(Storage):
    """A storage for one `Connection`, in one process and one thread at a time.

    addresses: a list of "HOST:PORT", (host, port), "/path" or "@name", which are tried in this order; or one of them.
    address, host, port: instead of that, as for the class of Durus.
    tls: an `ssl.SSLContext` for the TCP addresses.
    timeout: seconds of silence after which a node counts as lost.
    retry_for: seconds after which no further round of attempts to connect begins.
    """

    def __init__(
        self,
        addresses: Addresses | None = None,
        tls: ssl.SSLContext | int | None = None,
        timeout: float = 10.0,
        retry_for: float = 30.0,
        *,
        address: Address | None = None,
        host: str | None = None,
        port: int | None = None,
    ) -> None:
        if isinstance(tls, int):  # The class of Durus takes the port in this place.
            tls, port = None, tls
        self._addresses = endpoints(addresses, address, host, port)
        self._tls, self._timeout, self._retry_for = tls, timeout, retry_for
        self._closed = False
        self._loss = None  # Why the last link ended.
        self._unknown = False  # Whether this transaction has a commit with an unknown outcome.
        self._records = None  # By oid, between `begin` and `end`.
        self._new_oids = []  # Given out since `begin`.
        self._held = weakref.WeakValueDictionary()  # By oid: objects of earlier links that were not loaded since.
        self._link = self._connect()

    def __str__(self) -> str:
        return f"packmaster.ClientStorage({self.address})"

    @property
    def address(self) -> Endpoint | None:
        """The address of the present node, or None."""
        return self._addresses[0] if self._link else None

    def load(self, oid: bytes) -> bytes:
        with self._exchange() as link:
            link.send(b"L" + oid)
            answer = link.read_record()
        retired = self._check_held(oid, *answer)
        if retired is not None and retired is _caller(Connection.load_state, "obj"):
            raise DurusKeyError(oid)
        return _record(oid, *answer)

    def bulk_load(self, oids: Iterable[bytes]) -> Iterator[bytes]:
        oids, answers = list(oids), []
        with self._exchange() as link:
            link.send(b"B" + int4_to_str(len(oids)) + b"".join(oids))
            for _ in oids:
                status, record = link.read_record()
                answers.append((status, record))
                # A node sends nothing after the first failure to a client that greets and does not pipeline.
                if record is None:
                    break
        for oid, answer in zip(oids, answers):
            # The caller may have reconnected meanwhile, and the new node would never invalidate these records.
            if link is not self._link:
                raise self._error()
            self._check_held(oid, *answer)
            yield _record(oid, *answer)

    def sync(self) -> list[bytes]:
        try:
            with self._exchange() as link:
                link.send(b"S")
                return link.read_oids()
        except (ConnectionLost, CommitOutcomeUnknown):
            # `_sync` ends a transaction. `Connection` also syncs within one, after a load of a changed object.
            connection = _caller(Connection._sync)
            if connection is None:
                raise
        self._unknown = False
        link = self._connect()
        # The link becomes usable last, so that an exception from a signal cannot leave the old cache in use with it.
        connection.invalid_oids.update(connection.cache.objects)
        self._held.update((instance._p_oid, instance) for instance in connection.cache if instance is not None)
        self._link = link
        return []

    def new_oid(self) -> bytes:
        try:
            with self._exchange() as link:
                if not link.unused_oids:
                    link.send(b"M" + bytes([_OIDS_PER_REQUEST]))
                    link.unused_oids = split_oids(link.read(8 * _OIDS_PER_REQUEST))[::-1]
                oid = link.unused_oids.pop()
        except ConnectionLost:
            if self._records is None:
                raise
            # `Connection` takes oids back from new objects only if `end` raises the conflict. This placeholder lets the
            # commit get there. It is never sent.
            oid = int8_to_str(_OID_MAX - len(self._new_oids))
        self._check_held(oid, b"K", None)
        self._new_oids.append(oid)
        return oid

    def begin(self) -> None:
        self._records, self._new_oids = {}, []

    def store(self, oid: bytes, record: bytes) -> None:
        self._records[oid] = record

    def end(self, handle_invalidations: Callable[[list[bytes]], None] | None = None) -> None:
        records, new_oids = self._records, self._new_oids
        self._records, self._new_oids = None, []
        data = b"".join(part for oid, record in records.items() for part in (int4_to_str(8 + len(record)), oid, record))
        try:
            self._commit(data, new_oids, handle_invalidations)
        except ConflictError:
            raise
        except BaseException:
            _take_back(new_oids)
            raise

    def pack(self) -> None:
        with self._exchange() as link:
            link.send(b"P")
            link.read_status(b"O")

    def close(self) -> None:
        link, self._link, self._closed = self._link, None, True
        if link:
            with contextlib.closing(link.socket), contextlib.suppress(OSError):
                link.send(b".")

    def _check_held(self, oid: bytes, status: bytes, record: "bytes | None") -> "PersistentObject | None":
        """Retires and returns the object of an earlier link, if its oid has no object now, or one of another class."""
        held = None if status == b"I" else self._held.pop(oid, None)
        if held is None or (record is not None and loads(unpack_record(record)[1]) is type(held)):
            return None
        connection, held._p_oid = held._p_connection, None
        if connection.cache.get(oid) is held:
            del connection.cache[oid]
        # No object has this oid, and nodes refuse references to it.
        held._p_oid = int8_to_str(_OID_MAX)
        return held

    def _commit(self, data, new_oids, handle_invalidations):
        conflict = None
        with self._exchange() as link:
            link.send(b"C")
            changed = link.read_oids()
            try:
                if changed and handle_invalidations:
                    handle_invalidations(changed)
            except ConflictError as error:
                conflict, data = error, b""
                link.unused_oids.extend(reversed(new_oids))
            # Empty data ends the commit without an answer.
            self._unknown = bool(data)
            link.send(int4_to_str(len(data)) + data)
            if data and link.read_status(b"OI") == b"I":
                conflict = WriteConflictError()
            self._unknown = False
        if conflict:
            raise conflict

    @contextlib.contextmanager
    def _exchange(self):
        """Lends the link for one command. Any exception ends the link, because a part of the answer may be unread."""
        link = self._link
        if link is None:
            raise self._error()
        try:
            yield link
        except BaseException as error:
            self._link, self._loss = None, f"lost the node at {self.address}: {error!r}"
            link.socket.close()
            self._next_address()
            _log.warning("%s", self._loss)
            if isinstance(error, Exception if self._unknown else (OSError, ProtocolError)):
                raise self._error() from error
            raise

    def _error(self):
        if self._closed:
            return ValueError("the storage is closed")
        if self._unknown:
            return CommitOutcomeUnknown(f"the outcome of the commit is unknown, it may be stored now or later; {self._loss}")
        return ConnectionLost(f"{self._loss}; the transaction was not stored: abort and repeat it")

    def _connect(self):
        deadline = time.monotonic() + self._retry_for
        while True:
            failures = []
            for _ in range(len(self._addresses)):
                try:
                    return _Link(self._addresses[0], self._tls, self._timeout)
                except (OSError, ProtocolError) as error:
                    failures.append(f"{self._addresses[0]}: {error!r}")
                    self._next_address()
            if time.monotonic() >= deadline:
                raise Unavailable("no node serves this client: " + "; ".join(failures))
            time.sleep(_RETRY_PAUSE_S)

    def _next_address(self):
        self._addresses = self._addresses[1:] + self._addresses[:1]


class _Link:
    """A socket to one node. The unused oids belong to it: when it ends, the cluster gives them to other clients."""

    def __init__(self, address, tls, timeout):
        self.unused_oids = []
        is_unix = isinstance(address, str)
        self.socket = socket.socket(socket.AF_UNIX) if is_unix else socket.create_connection(address, timeout)
        try:
            if is_unix:
                self.socket.settimeout(timeout)
                self.socket.connect("\0" + address[1:] if address.startswith("@") else address)
            else:
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if tls is not None:
                    self.socket = tls.wrap_socket(self.socket, server_hostname=address[0])
            self.send(b"V" + _VERSION)
            if self.read(4) != _VERSION:
                raise ProtocolError("the server does not speak version 1 of the Durus protocol")
            # A node answers a sync only when it has every acknowledged commit. One without a master does not answer.
            self.send(b"S")
            self.read_oids()
        except BaseException:
            self.socket.close()
            raise

    def send(self, data):
        # With `sendall`, the timeout would limit the whole transfer instead of the silence.
        rest = memoryview(data)
        while rest:
            rest = rest[self.socket.send(rest[:_CHUNK_BYTES_MAX]) :]

    def read(self, count):
        chunks = []
        while count:
            chunk = self.socket.recv(min(count, _CHUNK_BYTES_MAX))
            if not chunk:
                raise ConnectionError("the node has closed the connection")
            chunks.append(chunk)
            count -= len(chunk)
        return b"".join(chunks)

    def read_status(self, allowed):
        status = self.read(1)
        if status not in allowed:
            raise ProtocolError(f"unexpected status {status!r}")
        return status

    def read_oids(self):
        return split_oids(self.read(8 * str_to_int4(self.read(4))))

    def read_record(self):
        status = self.read_status(b"OIK")
        return status, self.read(str_to_int4(self.read(4))) if status == b"O" else None


def _record(oid, status, record):
    if status == b"I":
        raise ReadConflictError([oid])
    if status == b"K":
        raise DurusKeyError(oid)
    return record


def _caller(method, variable="self"):
    """Returns the `Connection` whose `method` is on the stack, or another variable of that call, or None.

    Used only after a failure. Durus does not tell a storage its `Connection`. Without it, the storage would have to
    remember every oid it has seen.
    """
    frame = inspect.currentframe().f_back
    while frame and frame.f_code is not inspect.unwrap(method).__code__:
        frame = frame.f_back
    return frame.f_locals[variable] if frame else None


def _take_back(new_oids):
    """Makes the new objects of a commit new again, as `Connection` does after a conflict. Other clients may get their oids."""
    connection = _caller(Connection.commit)
    for oid in new_oids if connection else []:
        instance = connection.cache.get(oid)
        if instance is not None:
            instance._p_oid = None
            del connection.cache[oid]
            instance._p_set_status_unsaved()
            instance._p_connection = None
