"""The oids that a node has given to one link, and that no stored commit has used.

The oid of a failed commit *waits* while its object lives: only that object can get it again. Afterwards any object can.
So conflicts use up no oids, which matters because a node closes a session with too many unused ones.

Nothing here uses the socket. An exception in `take` ends the link, and this pool with it. `give_back` may be repeated.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import KeyedRef

from durus.persistent import PersistentObject


class OidPool:
    def __init__(self) -> None:
        self._free: list[bytes] = []  # The next one is last.
        # By the id of the object. The key of a reference is that id and the oid.
        self._waiting: dict[int, KeyedRef[tuple[int, bytes], Any]] = {}
        self._dead: list[KeyedRef[tuple[int, bytes], Any]] = []
        # Near its limit, a node gives out the oids of refused commits again. It does not know that the pool has them.
        self._given_back: set[bytes] = set()

    def add(self, oids: list[bytes]) -> None:
        self._free += [oid for oid in reversed(oids) if oid not in self._given_back]

    def take(self, instance: PersistentObject | None) -> bytes | None:
        """An oid for this object, or None if the node has to be asked."""
        while self._dead:
            reference = self._dead.pop()
            address, oid = reference.key
            if self._waiting.get(address) is reference:
                del self._waiting[address]
                self._free.append(oid)
        if self._waiting and (own := self._waiting.pop(id(instance), None)) is not None:
            return own.key[1]
        return self._free.pop() if self._free else None

    def give_back(self, instance: PersistentObject, oid: bytes) -> None:
        self._given_back.add(oid)
        self._waiting[id(instance)] = KeyedRef(instance, self._dead.append, (id(instance), oid))

    def on_stored(self, oids: Iterable[bytes]) -> None:
        if self._given_back:
            self._given_back.difference_update(oids)
