"""A storage for a stock Durus `Connection` that continues at another node when its node fails.

A transaction never spans two sockets. When the socket is lost, every load and commit fails until the `Connection` ends the
transaction. Only then does the storage connect again. The new node does not know which changes and packs the client has
missed, so the storage reports every cached object as changed.

An object that the application still holds may be gone by then, and its oid may belong to another one: after a pack, or if the
cluster was put back from snapshots. Where that shows, the object is retired: it conflicts for ever, and is never stored.

A load may fetch other records too (`read_ahead`). The node counts them as loaded, so it reports their changes, and they are
as valid as the objects in the cache of the `Connection`. They are dropped when a sync or a commit reports them, when this
client stores them, and with the socket.

The master refuses a commit if any loaded object changes while the data is on its way. If that object may have been only
fetched ahead, the `Connection` is told of the change, and the data is sent again unless it sees a conflict. Nothing here
repeats a commit that may have been stored, or starts a thread.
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
from .read_ahead import Credit, ReadAhead

_VERSION = int4_to_str(1)
_OIDS_PER_REQUEST = 32
_OID_MAX = 2**64 - 1
_CHUNK_BYTES_MAX = 1 << 16
_RETRY_PAUSE_S = 0.1
# How often the data of one commit is sent at most. After a refusal the node reserves the next try, so two nearly always do.
_SENDS_MAX = 4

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
    read_ahead: bytes of memory for records that are fetched before they are needed. 0 fetches none.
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
        read_ahead: int = 4 << 20,
    ) -> None:
        if read_ahead < 0:
            raise ValueError(f"read_ahead is {read_ahead}: give a number of bytes, or 0 to turn it off")
        if isinstance(tls, int):  # The class of Durus takes the port in this place.
            tls, port = None, tls
        self._addresses = endpoints(addresses, address, host, port)
        self._tls, self._timeout, self._retry_for = tls, timeout, retry_for
        self._read_ahead_bytes, self._credit = read_ahead, Credit()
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
        status, record = b"O", self._link.ahead.take(oid) if self._link else None
        if record is None:
            status, record = self._fetch(oid)
        if self._held:
            retired = self._check_held(oid, status, record)
            if retired is not None and retired is _caller(Connection.load_state, "obj"):
                raise DurusKeyError(oid)
        return record or _record(oid, status, record)

    def bulk_load(self, oids: Iterable[bytes]) -> Iterator[bytes]:
        oids = list(oids)
        with self._exchange() as link:
            answers = [(status, link.read_record(status)) for _, status in link.ask_bulk(oids)]
        for oid, answer in zip(oids, answers):
            # The caller may have reconnected meanwhile, and the new node would never invalidate these records.
            if link is not self._link:
                raise self._error()
            self._check_held(oid, *answer)
            yield _record(oid, *answer)

    def sync(self) -> list[bytes]:
        try:
            with self._exchange() as link:
                return link.ask_changes(b"S")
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
        try:
            self._commit(records, new_oids, handle_invalidations)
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
            with contextlib.closing(link), contextlib.suppress(OSError):
                link.send(b".")

    def _fetch(self, oid: bytes) -> tuple[bytes, bytes | None]:
        """Returns the status and the record from the node. The same request may fetch other records ahead."""
        # The same as `_exchange`, without the cost of its generator in every load.
        link, siblings = self._link, []
        if link is None:
            raise self._error()
        try:
            if self._read_ahead_bytes and (siblings := link.ahead.on_miss(oid)):
                return link.load_with(oid, siblings)
            link.send(b"L" + oid)
            status = link.read_status(b"OIK")
            return link.read_missed(status) if self._read_ahead_bytes else (status, link.read_record(status))
        except BaseException as error:
            if siblings and isinstance(error, (OSError, ProtocolError)):
                self._credit.on_link_lost()
            self._end_link(link, error)
            raise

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

    def _commit(self, records, new_oids, handle_invalidations):
        data = b"".join(part for oid, record in records.items() for part in (int4_to_str(8 + len(record)), oid, record))
        for refusals in range(_SENDS_MAX):
            with self._exchange() as link:
                # A client is not told of its own changes.
                link.ahead.discard(records)
                conflict = _conflict(link.ask_changes(b"C"), handle_invalidations)
                is_refused = self._send_data(link, b"" if conflict else data)
            if conflict:
                # The node itself gives out the oids of a refused commit again.
                if not refusals:
                    link.unused_oids.extend(reversed(new_oids))
                raise conflict
            if not is_refused:
                return
            if not (link.ahead.has_fetched and handle_invalidations):
                break
            # Unlike C, a sync waits until the node has the change that caused the refusal.
            with self._exchange() as link:
                changed = link.ask_changes(b"S")
                conflict = _conflict(changed, handle_invalidations)
            if conflict or not changed:
                break
        raise conflict or WriteConflictError()

    def _send_data(self, link: _Link, data: bytes) -> bool:
        """Ends the command C, and returns whether the commit was refused. Empty data gets no answer."""
        self._unknown = bool(data)
        link.send(int4_to_str(len(data)) + data)
        is_refused = bool(data) and link.read_status(b"OI") == b"I"
        self._unknown = False
        return is_refused

    @contextlib.contextmanager
    def _exchange(self):
        """Lends the link for one command. Any exception ends the link, because a part of the answer may be unread."""
        link = self._link
        if link is None:
            raise self._error()
        try:
            yield link
        except BaseException as error:
            self._end_link(link, error)
            raise

    def _end_link(self, link: _Link, error: BaseException) -> None:
        """Raises the storage's own error instead of this one, if the node is the cause or a commit is open."""
        self._link, self._loss = None, f"lost the node at {self.address}: {error!r}"
        link.close()
        self._next_address()
        _log.warning("%s", self._loss)
        if isinstance(error, Exception if self._unknown else (OSError, ProtocolError)):
            raise self._error() from error

    def _error(self):
        if self._closed:
            return ValueError("the storage is closed")
        if self._unknown:
            return CommitOutcomeUnknown(f"the outcome of the commit is unknown, it may be stored now or later; {self._loss}")
        return ConnectionLost(f"{self._loss}; the transaction was not stored: abort and repeat it")

    def _connect(self):
        deadline = time.monotonic() + self._retry_for
        ahead = ReadAhead(self._read_ahead_bytes, self._credit)
        while True:
            failures = []
            for _ in range(len(self._addresses)):
                try:
                    return _Link(self._addresses[0], self._tls, self._timeout, ahead)
                except (OSError, ProtocolError) as error:
                    failures.append(f"{self._addresses[0]}: {error!r}")
                    self._next_address()
            if time.monotonic() >= deadline:
                raise Unavailable("no node serves this client: " + "; ".join(failures))
            time.sleep(_RETRY_PAUSE_S)

    def _next_address(self):
        self._addresses = self._addresses[1:] + self._addresses[:1]


class _Link:
    """A socket to one node, and what is valid only as long as it lasts.

    When it ends, the cluster gives its unused oids to other clients, and nobody reports changes of its fetched records.
    """

    def __init__(self, address, tls, timeout, ahead):
        self.unused_oids, self.ahead = [], ahead
        self._reader = None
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
            self._reader = self.socket.makefile("rb", _CHUNK_BYTES_MAX)
            self.send(b"V" + _VERSION)
            if self.read(4) != _VERSION:
                raise ProtocolError("the server does not speak version 1 of the Durus protocol")
            # A node answers a sync only when it has every acknowledged commit. One without a master does not answer.
            self.ask_changes(b"S")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        # The socket stays open as long as its reader does.
        if self._reader:
            self._reader.close()
        self.socket.close()

    def send(self, data):
        # With `sendall`, the timeout would limit the whole transfer instead of the silence.
        rest = memoryview(data)
        while rest:
            rest = rest[self.socket.send(rest[:_CHUNK_BYTES_MAX]) :]

    def read(self, count):
        data = self._reader.read(count)
        if len(data) < count:
            raise ConnectionError("the node has closed the connection")
        return data

    def read_status(self, allowed):
        status = self.read(1)
        if status not in allowed:
            raise ProtocolError(f"unexpected status {status!r}")
        return status

    def read_record(self, status: bytes) -> bytes | None:
        return self.read(int.from_bytes(self.read(4), "big")) if status == b"O" else None

    def read_missed(self, status: bytes) -> tuple[bytes, bytes | None]:
        """Reads the rest of the answer for an oid that was not among the fetched records."""
        record = self.read_record(status)
        if record is not None:
            self.ahead.on_loaded(record)
        return status, record

    def ask_changes(self, command: bytes) -> list[bytes]:
        """Sends S or C, and returns the oids that have changed."""
        self.send(command)
        changed = split_oids(self.read(8 * str_to_int4(self.read(4))))
        self.ahead.discard(changed)
        return changed

    def ask_bulk(self, oids: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Sends B, and yields each oid that is answered with its status. The caller reads the record that follows an O.

        A stock server answers every oid. A node may stop after the first failure, as stock clients expect. So a V follows
        the request, and its answer marks the end: it begins with a zero byte, which is no status.
        """
        self.send(b"".join([b"B", int4_to_str(len(oids)), *oids, b"V", _VERSION]))
        end, allowed = _VERSION, b"OIK"
        for oid in oids:
            status = self.read_status(allowed)
            if status == b"\0":
                end = _VERSION[1:]
                break
            allowed = b"OIK" if status == b"O" else b"OIK\0"
            yield oid, status
        if self.read(len(end)) != end:
            raise ProtocolError("unexpected data after the answers to a bulk load")

    def load_with(self, oid: bytes, siblings: list[bytes]) -> tuple[bytes, bytes | None]:
        """Returns the status and the record of `oid`. Keeps the records of the siblings, and ignores their failures."""
        answers, ahead = self.ask_bulk([oid, *siblings]), self.ahead
        answer = self.read_missed(next(answers)[1])
        for sibling, status in answers:
            if status == b"O":
                length = int.from_bytes(self.read(4), "big")
                if ahead.admit(length):
                    ahead.put(sibling, self.read(length))
                else:
                    for offset in range(0, length, _CHUNK_BYTES_MAX):
                        self.read(min(length - offset, _CHUNK_BYTES_MAX))
        return answer


def _conflict(changed: list[bytes], handle_invalidations: Callable[[list[bytes]], None] | None) -> ConflictError | None:
    """Tells the `Connection` of the changes, and returns its error if the transaction has used one of these objects."""
    try:
        if changed and handle_invalidations:
            handle_invalidations(changed)
    except ConflictError as error:
        return error
    return None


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
