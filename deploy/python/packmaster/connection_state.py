"""Reads and repairs the state of a Durus `Connection`. Nothing here uses the network.

A *retired* object has lost its oid, which may belong to another object now. It is a ghost outside the cache. Every use
raises `ReadConflictError`, and a commit that refers to it fails.

An exception may interrupt any of these functions. Calling the function again then completes its work.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from types import CodeType
from typing import Any, NoReturn

from durus.connection import Connection
from durus.error import ReadConflictError, WriteConflictError
from durus.persistent import GHOST, UNSAVED, ConnectionBase, PersistentObject

#: The oid of retired objects. No stored object has it, and nodes refuse references to it.
RETIRED_OID = b"\xff" * 8


class RetiredObject(ReadConflictError):
    """The object is no longer in the database. A retry helps only if it finds its objects again from the root."""

    def __init__(self, oids: list[bytes] | None = None) -> None:
        super().__init__(oids or [RETIRED_OID])

    def __str__(self) -> str:
        return "this object was kept while a pack, a restore or a loss of commits removed it: start again from the root"


class RetiredObjectUsed(WriteConflictError):
    """A commit has changed a retired object, or refers to one."""

    def __str__(self) -> str:
        return f"the commit uses a retired object, and is not stored; {RetiredObject()}"


class _NoConnection(ConnectionBase):
    """The connection of a retired object that does not load its state, such as a `ComputedAttribute`."""

    def note_access(self, instance: PersistentObject) -> NoReturn:
        instance._p_status = GHOST
        raise RetiredObject

    load_state = note_change = note_access


class _NoStorage:
    """The storage of a `Connection` that another one has replaced."""

    def __init__(self, storage: Any) -> None:
        self.close = storage.close

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise ValueError("a later Connection has taken over this storage: give each Connection a storage of its own")


def caller(method: Callable[..., object]) -> dict[str, Any]:
    """Returns the variables of the innermost running call of `method`, or none if there is no such call.

    Durus tells a storage neither its `Connection` nor its objects.
    """
    code = _code(method) if hasattr(method, "__wrapped__") else method.__code__
    frame = sys._getframe().f_back
    while frame and frame.f_code is not code:
        frame = frame.f_back
    return frame.f_locals if frame else {}


def invalidate(connection: Connection, oids: Iterable[bytes]) -> None:
    """Applies changes within a transaction. The `Connection` still finds the same conflicts when it is told of them."""
    for oid in oids:
        instance = connection.cache.get(oid)
        if instance is None:
            continue
        serial = instance._p_serial
        if serial == connection.transaction_serial:
            connection.invalid_oids.add(oid)
        elif not instance._p_is_ghost():
            instance._p_set_status_ghost()
            # Its `__setstate__` may have counted as an access.
            instance._p_serial = serial


def retire(connection: Connection, instance: PersistentObject, oid: bytes) -> None:
    """Separates an object from its oid. If the transaction has used the object, the oid becomes invalid."""
    if instance._p_serial == connection.transaction_serial or connection.changed.get(oid) is instance:
        connection.invalid_oids.add(oid)
    if not instance._p_is_ghost():
        instance._p_set_status_ghost()
    instance._p_oid, instance._p_serial = RETIRED_OID, 0
    if type(instance)._p_load_state is not PersistentObject._p_load_state:
        instance._p_connection = _NoConnection()
    _uncache(connection, instance, oid)


def is_loading_retired() -> bool:
    """Whether a running load, also an outer one, is that of an object that has been retired since it began."""
    codes = [_code(method) for method in (Connection.load_state, Connection.get, Connection.get_crawler)]
    frame = sys._getframe().f_back
    while frame:
        if frame.f_code in codes and getattr(frame.f_locals.get("obj"), "_p_oid", None) == RETIRED_OID:
            return True
        frame = frame.f_back
    return False


def dismiss(connection: Connection) -> None:
    """Makes every later request of this connection fail."""
    if not isinstance(connection.storage, _NoStorage):
        connection.storage = _NoStorage(connection.storage)


def take_back(connection: Connection, instance: PersistentObject, oid: bytes) -> None:
    """Makes a new object of a failed commit new again, as `Connection` does after a conflict."""
    # The application may have given it to another connection since.
    if instance._p_connection not in (connection, None):
        return
    if connection.changed.get(oid) is instance:
        del connection.changed[oid]
    if instance._p_is_ghost():
        # It has lost its state, and must not get that of the next object with this oid.
        retire(connection, instance, oid)
    else:
        _uncache(connection, instance, oid)
        instance._p_oid, instance._p_status, instance._p_connection = None, UNSAVED, None


def discard_changes(connection: Connection) -> None:
    """Does what `Connection.abort` does, without the sync. The connection stays at its snapshot."""
    for instance in [*connection.changed.values(), *map(connection.cache.get, connection.invalid_oids)]:
        if instance is not None:
            instance._p_set_status_ghost()
    connection.changed.clear()
    connection.invalid_oids.clear()
    connection.transaction_serial += 1


def _uncache(connection: Connection, instance: PersistentObject, oid: bytes) -> None:
    connection.cache.recent_objects.discard(instance)
    if connection.cache.get(oid) is instance:
        del connection.cache.objects[oid]


def _code(method: Callable[..., object]) -> CodeType:
    return (inspect.unwrap(method) if hasattr(method, "__wrapped__") else method).__code__
