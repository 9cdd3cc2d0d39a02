"""Keeps the objects of a `Connection` from becoming other objects.

An oid can get a new object after a pack or a restore, or when the cluster has lost commits. So the node tells a link
its *position* in the history, and answers which oids may name other objects than at an earlier position. The question
is asked on each new link, and when a position has another generation. The cached objects in the answer are *retired*
(see `connection_state`), and only then is the new position adopted. An exception in between ends the link, and the next
link asks again.

A stock server or a node of 0.9.0 cannot answer. An object of an earlier link is then *unverified* until it is loaded,
and is retired only if its oid has no record, or one of another class.
"""

from __future__ import annotations

import weakref
from collections.abc import Container, Iterable, Mapping

from durus.connection import ROOT_OID, Connection
from durus.error import WriteConflictError
from durus.persistent import PersistentObject
from durus.serialize import split_oids, unpack_record
from durus.utils import loads

from .cached_objects import CachedObjects
from .connection_state import RETIRED_OID, RetiredObjectUsed, dismiss, retire
from .link import Answer, Link

#: An object of a commit in progress, with the oid that it was given.
NewObject = tuple[Connection, PersistentObject, bytes]

_GENERATION_BYTES = 8


class KeptObjects:
    def __init__(self) -> None:
        #: By oid.
        self.unverified: dict[bytes, weakref.ref[PersistentObject]] = {}
        #: The oids that were retired since a commit began, or None outside a commit. Its records may refer to them.
        self.retired_in_commit: set[bytes] | None = None
        self._connection: weakref.ref[Connection] | None = None
        self._objects = CachedObjects({})
        # Every cached object exists at this position, unless it is unverified, or was loaded from a link without one.
        self._position: bytes | None = None
        self._had_position = False  # Of the last link.

    def serves(self, connection: Connection) -> bool:
        return connection.cache.objects is self._objects

    def serve(self, connection: Connection) -> None:
        """Changes are reported only once. So a second `Connection` replaces the first, which must not continue."""
        if self._connection and (earlier := self._connection()) is not None and earlier is not connection:
            dismiss(earlier)
        self._objects = CachedObjects(connection.cache.objects)
        self._connection, self.unverified = weakref.ref(connection), {}
        connection.cache.objects = self._objects

    def on_new_link(self, link: Link) -> None:
        gone = self._ask(link)
        if gone is None or not self._had_position:
            self._doubt_all()
        self._retire_all(() if gone is None else gone, {})
        self._position, self._had_position = link.position or self._position, link.position is not None

    def follow(self, link: Link) -> bool:
        """Adopts the link's position if it has the same generation. If it returns False, call `on_generation`."""
        position, earlier = link.position, self._position
        if position is None or position is earlier:
            return True
        if earlier is None or position[:_GENERATION_BYTES] != earlier[:_GENERATION_BYTES]:
            return False
        self._position = position
        return True

    def on_generation(self, link: Link, new_objects: Iterable[NewObject]) -> list[bytes]:
        """Spares the new objects of a commit in progress. Returns the oids that count as changed although they stay."""
        link.ahead.clear()
        if (gone := self._ask(link)) is not None:
            self._retire_all(gone, {oid: instance for _, instance, oid in new_objects})
        self._position = link.position
        # If the node cannot tell, the root's state refers to retired objects.
        return [ROOT_OID] if gone is not None and ROOT_OID in gone else []

    def on_unused(self, oid: bytes) -> PersistentObject | None:
        """The node has given out this oid as unused. Retires and returns the cached object that has it."""
        instance = self._objects.get(oid)
        if oid in self.unverified:
            self.verify(oid, (b"K", None))
        if instance is None or oid == ROOT_OID:
            return None
        self._retire(instance, oid)
        return instance

    def verify(self, oid: bytes, answer: Answer) -> None:
        status, record = answer
        if status == b"I" or oid not in self.unverified:
            return
        instance = self.unverified[oid]()
        if instance is not None and (record is None or loads(unpack_record(record)[1]) is not type(instance)):
            self._retire(instance, oid)
        self.unverified.pop(oid, None)

    def conflict(self, records: Mapping[bytes, bytes]) -> WriteConflictError | None:
        """The error for a commit whose transaction has used, changed or referred to a retired object."""
        if self._connection and (connection := self._connection()) is not None and connection.invalid_oids:
            return WriteConflictError(list(connection.invalid_oids))
        gone = self.retired_in_commit
        for oid, record in records.items():
            # Durus sorts the references, so the greatest oid is at the end of a record.
            if oid == RETIRED_OID or (record.endswith(RETIRED_OID) and unpack_record(record)[2]):
                return RetiredObjectUsed([RETIRED_OID])
            if gone and (found := gone.intersection([oid, *split_oids(unpack_record(record)[2])])):
                return RetiredObjectUsed(list(found))
        return None

    def _ask(self, link: Link) -> Container[bytes] | None:
        if self._position is None or link.position is None or self._connection is None:
            return None
        return link.ask_reassigned(self._position)

    def _doubt_all(self) -> None:
        self.unverified = {oid: weakref.ref(each) for oid, each in self._objects.instances() if oid != ROOT_OID}

    def _retire_all(self, gone: Container[bytes], new_objects: Mapping[bytes, PersistentObject]) -> None:
        for oid, instance in self._objects.instances():
            # An exception may have interrupted its retirement.
            is_gone = oid in gone or instance._p_oid == RETIRED_OID
            if is_gone and oid != ROOT_OID and new_objects.get(oid) is not instance:
                self._retire(instance, oid)

    def _retire(self, instance: PersistentObject, oid: bytes) -> None:
        if self.retired_in_commit is not None:
            self.retired_in_commit.add(oid)
        if self._connection and (connection := self._connection()) is not None:
            retire(connection, instance, oid)
        self._objects.forget_displaced(instance)
        if (reference := self.unverified.get(oid)) is not None and reference() is instance:
            del self.unverified[oid]
