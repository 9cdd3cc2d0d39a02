"""A storage for a stock Durus `Connection` that continues at another node when its node fails.

A transaction never spans two sockets. When the socket is lost, every load and commit fails until the `Connection` ends the
transaction. Only then does the storage connect again. The new node does not know which changes and packs the client has
missed, so the storage reports every cached object as changed. In a forked child, the parent's socket counts as lost.

An object that the application still holds may be gone, and its oid may belong to another one: after a pack or a
restore, or if the cluster has lost commits. `kept_objects` retires such an object.

A load may fetch other records too (`read_ahead`). The node counts them as loaded, so it reports their changes, and they are
as valid as the objects in the cache of the `Connection`. They are dropped when a sync or a commit reports them, when this
client stores them, and with the socket.

The master refuses a commit if an object that the client may have used changes while the data is on its way. The client
may have only fetched it ahead, and any client may have used an object without state. So the `Connection` is told of the
change, and the data is sent again unless it sees a conflict. Nothing here repeats a commit that may have been stored,
or starts a thread.

An exception of the application, such as one from a signal handler, may arrive at any point, also in an `except` block.
So the state is safe without these blocks. A link is marked busy before a command, and idle only after the `Connection`
has the answer's invalidations; a link that is found busy is lost. The outcome of a commit is marked unknown before its
data is sent. New objects are remembered until they are stored, and the next commit or sync takes back the others.
"""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Callable, Iterable, Iterator

from durus.connection import ROOT_OID, Connection
from durus.error import ConflictError, DurusError, DurusKeyError, ReadConflictError, WriteConflictError
from durus.persistent import PersistentObject
from durus.serialize import ObjectWriter
from durus.storage import Storage
from durus.utils import int4_to_str, int8_to_str

from .addresses import Address, Addresses, Endpoint, endpoints
from .arguments import checks_types, encoded_label, is_address, is_port
from .connection_state import RETIRED_OID, RetiredObject, caller, invalidate, is_loading_retired, take_back
from .kept_objects import KeptObjects
from .link import Answer, Link, LinkError
from .outcome import Outcome, note_unknown_outcome
from .read_ahead import Credit, ReadAhead

# Below the oid of retired objects.
_PLACEHOLDER_MAX = 2**64 - 2
_RETRY_PAUSE_S = 0.1
# How often the data of one commit is sent at most. After a refusal the node reserves the next try, so two nearly always do.
_SENDS_MAX = 4
# No object has this oid. Its load is answered with F if the last commit has found no disk space, and otherwise with K.
_CAUSE_MARKER = int8_to_str(0x7FFF_FFFD << 32)

_Handler = Callable[[list[bytes]], None]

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


# A WriteConflictError, because that is what every other client gets for the same refusal.
class DiskFull(WriteConflictError):
    """The commit was not stored, because too few nodes have disk space for it. Call `abort()`; reads still work."""

    def __str__(self) -> str:
        return "the commit was refused and is not stored: the disks of the cluster are full; see `packmaster status`"


class Unavailable(DurusError, ConnectionError):
    """No node serves this client. The next `abort()` tries again."""


class ClientStorage(Storage):
    """A storage for one `Connection`, in one thread at a time. A forked child continues on a link of its own.

    addresses: a list of "HOST:PORT", (host, port), "/path" or "@name", which are tried in this order; or one of them.
    address, host, port: instead of that, as for the class of Durus, also in its order: host, port, address.
    tls: an `ssl.SSLContext` for the TCP addresses.
    timeout: seconds of silence after which a node counts as lost.
    retry_for: seconds after which no further round of attempts to connect begins.
    read_ahead: bytes of memory for records that are fetched before they are needed. 0 fetches none.
    label: a name for this client in `ctl top`, `ctl history --commits` and `ctl undo --client`.
    """

    @checks_types
    def __init__(
        self,
        addresses: Addresses | None = None,
        tls: ssl.SSLContext | int | None = None,
        timeout: float | Address | None = 10.0,
        retry_for: float = 30.0,
        *,
        address: Address | None = None,
        host: str | None = None,
        port: int | None = None,
        read_ahead: int = 4 << 20,
        label: str | None = None,
    ) -> None:
        if read_ahead < 0:
            raise ValueError(f"read_ahead is {read_ahead}: give a number of bytes, or 0 to turn it off")
        # The class of Durus takes the port and the address in these places.
        if is_port(tls):
            tls, port = None, tls
        if is_address(timeout):
            timeout, address = 10.0, timeout
        self._addresses = endpoints(addresses, address, host, port)
        self._tls, self._timeout, self._retry_for = tls or None, timeout, retry_for
        self._read_ahead_bytes, self._credit = read_ahead, Credit()
        self._label = encoded_label(label)
        self._closed = False
        self._loss = None  # Why the last link ended.
        self._outcome = Outcome.NOT_STORED  # Of the last commit, until the next one or the end of a transaction.
        self._records = None  # By oid, between `begin` and `end`.
        self._new_objects = []  # (connection, object, oid), until the object is stored or taken back.
        self._kept = KeptObjects()
        self._link = self._connect()

    def __str__(self) -> str:
        return f"packmaster.ClientStorage({self.address})"

    @property
    def address(self) -> Endpoint | None:
        """The address of the present node, or None."""
        return self._addresses[0] if self._link and not self._link.is_inherited else None

    def load(self, oid: bytes) -> bytes:
        # The first thing that a `Connection` does is to load the root.
        if oid == ROOT_OID and (connection := caller(Connection.get_stored_pickle).get("self")) is not None:
            self._serve(connection)
        elif oid == RETIRED_OID and is_loading_retired():
            raise RetiredObject
        # The same as `_exchange`, without the cost of its calls in every load.
        link = self._link
        if link is None or not link.is_idle:
            raise self._error()
        try:
            link.is_idle = False
            status, record = b"O", link.ahead.take(oid)
            if record is None:
                status, record = self._fetch(link, oid)
            if may_retire := oid in self._kept.unverified:
                self._kept.verify(oid, (status, record))
            link.is_idle = True
        except BaseException as error:
            self._on_exception(link, error)
            raise
        if may_retire and is_loading_retired():
            raise DurusKeyError(oid)
        return record or _record(oid, status, record)

    def bulk_load(self, oids: Iterable[bytes]) -> Iterator[bytes]:
        oids, link = list(oids), self._link
        answers, sync_count = self._exchange(self._bulk_load, oids), link.sync_count
        for oid, answer in zip(oids, answers):
            # The caller may have reconnected meanwhile, and the new node would never invalidate these records.
            if link is not self._link:
                raise self._error()
            # After a sync, a change of this record may have been reported already.
            yield _record(oid, *answer) if link.sync_count == sync_count else self.load(oid)

    def sync(self) -> list[bytes]:
        # `_sync` ends a transaction. `Connection` also syncs within one, after a load of a changed object.
        connection = caller(Connection._sync).get("self")
        if connection is None:
            try:
                changed, conflict = self._exchange(self._sync_within_transaction)
            except BaseException as error:
                # A caller that is no `Connection` has the changes only when this returns.
                self._end_link(self._link, error)
                raise
            if conflict:
                raise conflict
            return changed
        self._take_back()
        self._records, self._outcome = None, Outcome.NOT_STORED
        self._kept.retired_in_commit = None
        if self._link is not None and self._link.is_idle:
            try:
                return self._exchange(self._sync_after_transaction, connection)
            except ConnectionLost:
                pass
        self._reconnect(connection)
        return []

    def new_oid(self) -> bytes:
        call = caller(ObjectWriter._persistent_id) if self._records is not None else {}
        try:
            oid = self._exchange(self._new_oid, call.get("obj"))
        except ConnectionLost:
            if self._records is None:
                raise
            # `Connection` takes oids back from new objects only if `end` raises the conflict. This placeholder lets the
            # commit get there. It is never sent.
            oid = int8_to_str(_PLACEHOLDER_MAX - len(self._new_objects))
        if call:
            self._new_objects.append((call["self"].connection, call["obj"], oid))
        return oid

    def begin(self) -> None:
        if self._new_objects:
            self._take_back()
        if self._outcome is Outcome.STORED:
            self._outcome = Outcome.NOT_STORED
        self._records = {}
        self._kept.retired_in_commit = set()

    def store(self, oid: bytes, record: bytes) -> None:
        self._records[oid] = record

    def end(self, handle_invalidations: Callable[[list[bytes]], None] | None = None) -> None:
        try:
            return self._end(handle_invalidations)
        except BaseException as error:
            if self._outcome is not Outcome.NOT_STORED and not isinstance(error, CommitOutcomeUnknown):
                note_unknown_outcome(error)
            raise

    def pack(self) -> None:
        self._exchange(_pack)

    def close(self) -> None:
        link, self._link, self._closed = self._link, None, True
        if link:
            try:
                if link.is_idle:
                    link.send(b".")
            except LinkError:
                pass
            finally:
                link.close()

    def _serve(self, connection: Connection) -> None:
        if self._kept.serves(connection):
            return
        self._kept.serve(connection)
        if self._link is not None and self._link.is_inherited and not connection.get_cache_count():
            self._reconnect(connection)

    def _fetch(self, link: Link, oid: bytes) -> Answer:
        """Returns the status and the record from the node. The same request may fetch other records ahead."""
        if not self._read_ahead_bytes:
            return link.load(oid)
        if siblings := link.ahead.on_miss(oid):
            try:
                return link.load_with(oid, siblings)
            except LinkError:
                if not link.is_inherited:
                    self._credit.on_link_lost()
                raise
        status, record = link.load(oid)
        if record is not None:
            link.ahead.on_loaded(record)
        return status, record

    def _bulk_load(self, link: Link, oids: list[bytes]) -> list[Answer]:
        answers = link.bulk_load(oids)
        if self._kept.unverified:
            for oid, answer in zip(oids, answers):
                self._kept.verify(oid, answer)
        return answers

    def _new_oid(self, link: Link, instance: PersistentObject | None) -> bytes:
        while True:
            oid = link.new_oid(instance)
            if (earlier := self._kept.on_unused(oid)) is None:
                return oid
            # The commit may refer to the earlier object by this oid.
            link.oids.give_back(earlier, oid)

    def _sync_after_transaction(self, link: Link, connection: Connection) -> list[bytes]:
        changed = link.ask_changes(b"S")
        if not self._kept.follow(link):
            changed += self._kept.on_generation(link, self._new_objects)
        connection.invalid_oids.update(changed)
        return changed

    def _sync_within_transaction(self, link: Link) -> tuple[list[bytes], ConflictError | None]:
        changed = link.ask_changes(b"S")
        if has_new_generation := not self._kept.follow(link):
            changed += self._kept.on_generation(link, self._new_objects)
        if (changed or has_new_generation) and (connection := caller(Connection.get_stored_pickle).get("self")):
            invalidate(connection, changed)
            # `Connection` does not see the conflicts of retired objects, and would repeat the load with the old oid.
            if has_new_generation and is_loading_retired():
                return changed, RetiredObject()
            if has_new_generation and connection.invalid_oids:
                return changed, ReadConflictError(list(connection.invalid_oids))
        return changed, None

    def _end(self, handle_invalidations):
        records, self._records = self._records, None
        try:
            conflict = self._exchange(self._commit, records, handle_invalidations)
            if conflict:
                raise conflict
            self._outcome, self._new_objects = Outcome.STORED, []
            self._kept.retired_in_commit = None
        except BaseException as error:
            if self._outcome is Outcome.UNKNOWN:
                self._end_link(self._link, error)
            self._take_back()
            raise

    def _commit(self, link, records, handle_invalidations):
        """Returns None if the records are stored, or else the conflict."""
        kept = self._kept
        if kept.unverified:
            # A `ComputedAttribute` is changed without a load.
            for oid in records.keys() & kept.unverified.keys():
                kept.verify(oid, link.load(oid))
        if conflict := kept.conflict(records):
            return conflict
        data = b"".join(part for oid, record in records.items() for part in (int4_to_str(8 + len(record)), oid, record))
        for _ in range(_SENDS_MAX):
            # A client is not told of its own changes.
            link.ahead.discard(records)
            changed = link.ask_changes(b"C")
            while not kept.follow(link):
                # The node takes no question between C and the data.
                self._send_data(link, b"")
                if conflict := self._on_generation_in_commit(link, records, changed, handle_invalidations):
                    return conflict
                changed = link.ask_changes(b"C")
            conflict = _conflict(changed, handle_invalidations)
            is_refused = self._send_data(link, b"" if conflict else data)
            if not is_refused:
                if not conflict:
                    kept.follow(link)
                    link.oids.on_stored(records)
                return conflict
            if not handle_invalidations:
                break
            # Unlike C, a sync waits until the node has the change that caused the refusal.
            changed = link.ask_changes(b"S")
            if kept.follow(link):
                conflict = _conflict(changed, handle_invalidations)
            else:
                conflict = self._on_generation_in_commit(link, records, changed, handle_invalidations)
            # Without a change, the refusal has another cause, and would be repeated.
            if conflict or not changed:
                break
        return conflict or _refusal(link)

    def _on_generation_in_commit(
        self, link: Link, records: dict[bytes, bytes], changed: list[bytes], handle_invalidations: _Handler | None
    ) -> ConflictError | None:
        changed += self._kept.on_generation(link, self._new_objects)
        return _conflict(changed, handle_invalidations) or self._kept.conflict(records)

    def _send_data(self, link: Link, data: bytes) -> bool:
        """Ends the command C, and returns whether the commit was refused. Empty data gets no answer."""
        if data:
            self._outcome = Outcome.UNKNOWN
        link.send(int4_to_str(len(data)) + data)
        is_refused = bool(data) and link.read_commit_status() == b"I"
        if is_refused:
            self._outcome = Outcome.NOT_STORED
        return is_refused

    def _take_back(self) -> None:
        """Makes the new objects of a commit that has failed new again. Other clients may get their oids."""
        for connection, instance, oid in self._new_objects:
            take_back(connection, instance, oid)
            if self._link is not None and self._outcome is Outcome.NOT_STORED:
                self._link.oids.give_back(instance, oid)
        self._new_objects = []

    def _exchange(self, command, *arguments):
        """Returns `command(link, *arguments)`. Any exception ends the link: a part of the answer may be unread."""
        link = self._link
        if link is None or not link.is_idle:
            raise self._error()
        try:
            link.is_idle = False
            result = command(link, *arguments)
            link.is_idle = True
        except BaseException as error:
            self._on_exception(link, error)
            raise
        return result

    def _on_exception(self, link: Link, error: BaseException) -> None:
        """Ends the link. Raises the storage's own error instead of this one, if the node is the cause."""
        self._end_link(link, error)
        if isinstance(error, LinkError):
            raise self._error() from error.__cause__ or error

    def _end_link(self, link: Link | None, error: BaseException | None) -> None:
        if link is None or link is not self._link:
            return
        if link.is_inherited:
            self._link, self._loss = None, "the transaction began before fork(), and its link belongs to the parent"
            link.close()
            return
        if isinstance(error, LinkError):
            loss = f"lost the node at {self.address}: {error}"
        else:
            cause = "an exception" if error is None else type(error).__name__
            loss = f"left the node at {self.address}: {cause} interrupted a command"
        self._link, self._loss = None, loss
        link.close()
        # After an interrupt too: the application's time limit may be shorter than `timeout`.
        self._next_address()
        _log.warning("%s", loss)

    def _error(self):
        """The error for a link that cannot be used. It ends one that an exception has left busy."""
        if self._link is not None and not self._link.is_idle:
            self._end_link(self._link, None)
        if self._closed:
            return ValueError("the storage is closed")
        if self._outcome is Outcome.UNKNOWN:
            return CommitOutcomeUnknown(f"the outcome of the commit is unknown, it may be stored now or later; {self._loss}")
        return ConnectionLost(f"{self._loss}; the transaction was not stored: abort and repeat it")

    def _reconnect(self, connection: Connection) -> None:
        self._end_link(self._link, None)
        if self._closed:
            raise self._error()
        link = self._connect()
        try:
            # The link becomes usable last, so that an exception cannot leave the old cache in use with it.
            connection.invalid_oids.update(connection.cache.objects)
            self._link = link
        except BaseException:
            self._link = None
            link.close()
            raise

    def _connect(self):
        deadline = time.monotonic() + self._retry_for
        ahead = ReadAhead(self._read_ahead_bytes, self._credit)
        while True:
            failures = []
            for _ in range(len(self._addresses)):
                try:
                    return self._open_link(ahead)
                except LinkError as error:
                    failures.append(f"{self._addresses[0]}: {error}")
                    self._next_address()
                except BaseException:
                    # The application's time limit may end every attempt at a node that hangs.
                    self._next_address()
                    raise
            if time.monotonic() >= deadline:
                raise Unavailable("no node serves this client: " + "; ".join(failures))
            time.sleep(_RETRY_PAUSE_S)

    def _open_link(self, ahead: ReadAhead) -> Link:
        link = Link(self._addresses[0], self._tls, self._timeout, ahead)
        try:
            if self._label:
                link.set_label(self._label)
            self._kept.on_new_link(link)
        except BaseException:
            link.close()
            raise
        return link

    def _next_address(self):
        self._addresses = self._addresses[1:] + self._addresses[:1]


def _refusal(link: Link) -> WriteConflictError:
    """The error for a refused commit whose transaction has no known conflict. The node knows the cause."""
    link.send(b"L" + _CAUSE_MARKER)
    return DiskFull() if link.read_status(b"FKI") == b"F" else WriteConflictError()


def _pack(link: Link) -> None:
    link.send(b"P")
    link.read_status(b"O")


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
