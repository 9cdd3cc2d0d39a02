"""Reads and repairs the state of a Durus `Connection`. Nothing here uses the network.

An exception may interrupt any of these functions. Calling the function again then completes its work.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from typing import Any

from durus.connection import Connection
from durus.persistent import UNSAVED, PersistentObject

#: The oid of retired objects. No stored object has it, and nodes refuse references to it.
RETIRED_OID = b"\xff" * 8


def caller(method: Callable[..., object]) -> dict[str, Any]:
    """Returns the variables of the innermost running call of `method`, or none if there is no such call.

    Durus tells a storage neither its `Connection` nor its objects.
    """
    code = (inspect.unwrap(method) if hasattr(method, "__wrapped__") else method).__code__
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


def retire(instance: PersistentObject, oid: bytes) -> None:
    """Separates an object from its oid, which may belong to another object now."""
    _uncache(instance._p_connection, instance, oid)
    instance._p_oid = RETIRED_OID


def take_back(connection: Connection, instance: PersistentObject, oid: bytes) -> None:
    """Makes a new object of a failed commit new again, as `Connection` does after a conflict."""
    # The application may have given it to another connection since. A ghost has lost its state.
    if instance._p_connection in (connection, None) and not instance._p_is_ghost():
        _uncache(connection, instance, oid)
        if connection.changed.get(oid) is instance:
            del connection.changed[oid]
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
    if connection.cache.get(oid) is instance:
        connection.cache.recent_objects.discard(instance)
        del connection.cache.objects[oid]
