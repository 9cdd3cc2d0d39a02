"""The objects of a `Connection` by oid. This replaces the `ObjectDictionary` in its cache.

That class marks an oid as dead when the callback of a weak reference says so. The callback may be that of an earlier
object with the same oid: after a failed commit, or while another thread collects garbage. The present object then
drops out of the cache, is never invalidated, and overwrites the changes of other clients. Here a callback only names
an entry to look at.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from weakref import ref

from durus.persistent import PersistentObject


class _Reference(ref):  # type: ignore[type-arg]
    __slots__ = ("oid",)
    oid: bytes


class CachedObjects:
    """Has the methods that Durus uses. One thread uses it, and callbacks may arrive from any thread."""

    def __init__(self, earlier: Any) -> None:
        self.mapping: dict[bytes, _Reference] = {}
        self._dead: list[_Reference] = []
        # A method of a list is atomic, and no signal handler interrupts it.
        self._on_death = self._dead.append
        # Durus creates a second object for an oid if a reference names another class. The application may keep both.
        self._displaced: dict[int, _Reference] = {}  # By the id of the object.
        for oid in list(earlier):
            if (instance := earlier.get(oid)) is not None:
                self[oid] = instance

    def get(self, oid: bytes, default: Any = None) -> Any:
        reference = self.mapping.get(oid)
        if reference is not None and (instance := reference()) is not None:
            return instance
        return default

    def __setitem__(self, oid: bytes, instance: PersistentObject) -> None:
        if oid in self.mapping and (earlier := self.get(oid)) is not None and earlier is not instance:
            self._displaced[id(earlier)] = self.mapping[oid]
        reference = _Reference(instance, self._on_death)
        reference.oid = oid
        self.mapping[oid] = reference

    def __delitem__(self, oid: bytes) -> None:
        self.mapping.pop(oid, None)

    def __contains__(self, oid: bytes) -> bool:
        return self.get(oid) is not None

    def __len__(self) -> int:
        if self._dead:
            self.clear_dead()
        return len(self.mapping)

    def __iter__(self) -> Iterator[bytes]:
        self.clear_dead()
        return iter(list(self.mapping))

    def clear_dead(self) -> None:
        dead, mapping = self._dead, self.mapping
        while dead:
            reference = dead.pop()
            if mapping.get(reference.oid) is reference:
                del mapping[reference.oid]
        if self._displaced:
            self._displaced = {address: each for address, each in self._displaced.items() if each() is not None}

    def instances(self) -> list[tuple[bytes, PersistentObject]]:
        """All living objects with their oids, also those that another object has displaced."""
        references = [*self._displaced.values(), *self.mapping.values()]
        return [(each.oid, instance) for each in references if (instance := each()) is not None]

    def forget_displaced(self, instance: PersistentObject) -> None:
        self._displaced.pop(id(instance), None)
