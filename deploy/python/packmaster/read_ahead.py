"""Decides which records to fetch before they are needed, and keeps them until they are used.

A record lists the oids that it refers to. If a load misses the buffer and a recently loaded record (the *parent*)
refers to its oid, the parent's other references (the *siblings*) are likely to be loaded next. One bulk load fetches
them all. While that pays well, a small batch is filled up with *cousins*: the references of records that still wait in
the buffer.

`BTree.values()` loads all nodes of a tree before the first value is used, so no parent is recent by then. The *trail*
has the references of earlier parents, in the order of their loads. If misses follow the trail, what comes next in it is
fetched.

*Credit* limits the waste. Each fetched record costs credit, each one that is used earns more, and while it is used up,
each load earns a little. So a walk soon fetches whole batches, and random lookups fetch almost nothing.

The length of a record is unknown until it arrives. So each batch has a *limit* in bytes, which follows the credit. The
node skips the first record that exceeds it, and all after that one.

Nothing here uses the socket, or knows when a record becomes stale. The storage calls `discard`.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable

from durus.serialize import split_oids

# The unit of credit is the cost of fetching one small record. Each KiB costs one more.
_BYTES_PER_CREDIT = 1024
# A used record earns this, and the cost of its bytes. Fetching goes on while one of four small records is used.
_CREDIT_PER_HIT = 4
# A load earns this while the credit is too low to look for something to fetch.
_CREDIT_PER_MISS = 1 / 16
# Looking in vain costs this, so that random lookups do it for one load in five.
_CREDIT_PER_SEARCH = 1 / 4
# A batch that the node cuts short costs this. The records that it skips cost nothing.
_CREDIT_PER_SKIP = 4
_CREDIT_AT_START = 64
# With less, nothing is fetched: a smaller batch says too little about whether fetching pays.
_CREDIT_TO_FETCH = 8
# With less, a fetch waits for the second miss under a parent, when the length of one sibling is known.
_CREDIT_TO_GUESS = 256
_CREDIT_FOR_COUSINS = 512
_CREDIT_MAX = 1024
_DEBT_MAX = 4096

_BATCH_MAX = 256
# The greatest batch while the length of no sibling is known.
_GUESS_MAX = 32
# Only a parent with at most so many references gives cousins, or enters the trail. A node of a BTree has up to 63.
_SMALL_PARENT_MAX = 64
# Siblings of a longer record are not fetched. A round trip is a small part of their cost.
_SIBLING_BYTES_MAX = 32 << 10
# Of each kind: narrow ones, which one guess covers, and wide ones.
_PARENTS_MAX = 8
# A record has an oid, the length of its data, the data, and the references. A parent has more than one of these.
_PARENT_BYTES_MIN = 8 + 4 + 2 * 8
# What Python needs to keep a record, beside its bytes.
_OVERHEAD_BYTES = 200
# Longer lists of references are bisected before they are searched.
_SEARCH_BYTES_MAX = 512
# A miss follows the trail if its oid is this near to the one before. After so many that do not, the place is given up.
_TRAIL_NEAR_BYTES = 4096
_TRAIL_FAILURES_MAX = 8
# How much of the trail is searched for each miss, on average, while there is no place in it.
_TRAIL_BYTES_PER_MISS = 1024


class Credit:
    """How much one storage may fetch ahead. It outlives the storage's links."""

    def __init__(self) -> None:
        self.balance: float = _CREDIT_AT_START
        self._debt_after_loss = _DEBT_MAX

    def on_link_lost(self) -> None:
        """A link ended during a fetch, perhaps because a sibling is unreadable.

        The retry must get through without it. The debt doubles each time, so that a long transaction does too.
        """
        self.balance = -self._debt_after_loss
        self._debt_after_loss *= 2


class _Parent:
    """The references of a loaded record."""

    __slots__ = ("asked", "child_bytes", "references", "skipped")

    def __init__(self, references: bytes) -> None:
        self.references = references
        #: For each reference, whether it was loaded or fetched.
        self.asked = bytearray(len(references) // 8)
        #: The length of the longest record that was seen among them, or None before the first.
        self.child_bytes: int | None = None
        #: The first of them that the node has skipped. It may be the only long one, so its length does not count.
        self.skipped: bytes | None = None

    def index(self, oid: bytes) -> int | None:
        references = self.references
        start, end = 0, len(references)
        # Durus sorts the references. If another writer does not, some are not found, and nothing is fetched for them.
        while end - start > _SEARCH_BYTES_MAX:
            middle = (start + end) // 16 * 8
            start, end = (start, middle) if oid < references[middle : middle + 8] else (middle, end)
        offset = _find_oid(references, oid, start, end)
        return None if offset < 0 else offset // 8

    def take_neighbours(self, index: int, count: int) -> list[bytes]:
        """Up to `count` oids that were not asked for yet: first those after `index`, then those before it."""
        asked, references = self.asked, self.references
        end = min(index + 1 + count, len(asked))
        chosen = [at for at in range(index + 1, end) if not asked[at]]
        start = max(index - (count - len(chosen)), 0)
        chosen += [at for at in reversed(range(start, index)) if not asked[at]]
        asked[start:end] = b"\1" * (end - start)
        return [references[8 * at : 8 * at + 8] for at in chosen]

    def on_skipped(self, oids: list[bytes], room_bytes: int) -> None:
        """The first of these records did not fit into `room_bytes`. A later batch may have the others."""
        for oid in oids[1:]:
            if (index := self.index(oid)) is not None:
                self.asked[index] = 0
        if self.index(oids[0]) is not None:
            if self.skipped is None:
                self.skipped = oids[0]
            else:
                self.child_bytes = max(self.child_bytes or 0, room_bytes + 1)


class _Trail:
    """The references of the parents that were loaded last, in that order."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._references = bytearray()
        self._place = 0  # The offset of the last miss that was found.
        self._fetched_until = 0  # An offset.
        self._failures = _TRAIL_FAILURES_MAX  # Misses since the last one that was found, or since the last search.

    def add(self, references: bytes) -> None:
        self._references += references
        if len(self._references) > self._bytes_max:
            dropped = len(self._references) - self._bytes_max // 16 * 8
            del self._references[:dropped]
            self._place, self._fetched_until = max(self._place - dropped, 0), max(self._fetched_until - dropped, 0)

    def take_next(self, oid: bytes, count: int) -> list[bytes]:
        """Up to `count` oids that come next, if this miss follows the trail."""
        references = self._references
        self._failures += 1
        if self._failures > _TRAIL_FAILURES_MAX:
            if self._failures > _TRAIL_FAILURES_MAX + len(references) // _TRAIL_BYTES_PER_MISS:
                self._place, self._fetched_until = _find_oid(references, oid, 0, len(references)), 0
                self._failures = 0 if self._place >= 0 else _TRAIL_FAILURES_MAX
            return []
        offset = _find_oid(references, oid, max(self._place - _TRAIL_NEAR_BYTES, 0), self._place + _TRAIL_NEAR_BYTES)
        if offset < 0:
            return []
        self._place, self._failures = offset, 0
        if offset < self._fetched_until:
            return []
        # A parent's references are not used in the order of their oids, so a batch begins where the last one ended.
        start = self._fetched_until if offset - self._fetched_until < 8 * min(count, _GUESS_MAX) else offset
        self._fetched_until = min(start + 8 * count, len(references))
        oids: list[bytes] = split_oids(bytes(references[start : self._fetched_until]))
        return oids

    def give_back(self, count: int) -> None:
        """So many oids at the end of the last batch were not fetched."""
        self._fetched_until = max(self._fetched_until - 8 * count, 0)


class ReadAhead:
    """The records that one link has fetched ahead. With the lists of references, they take at most `bytes_max`."""

    def __init__(self, bytes_max: int, credit: Credit) -> None:
        #: How many bytes of records the present batch may still have.
        self.limit_bytes = 0
        self._credit = credit
        self._records_bytes_max = bytes_max // 2
        self._trail = _Trail(bytes_max // 4)
        # A reference takes 8 bytes, and one more in `asked`.
        self._wide_references_max = bytes_max // 4 // 9
        self._records: OrderedDict[bytes, bytes] = OrderedDict()  # By oid, oldest first.
        self._records_bytes = 0
        # Newest first. A wide parent needs several batches, so its own children must not push it out.
        self._narrow: deque[_Parent] = deque(maxlen=_PARENTS_MAX if bytes_max else 0)
        self._wide: deque[_Parent] = deque(maxlen=_PARENTS_MAX)
        self._parent: _Parent | None = None  # Of the last miss.
        self._missed_record_bytes = 0
        # Oids of fetched parents whose references were not fetched. The next one to be used is probably the last.
        self._uncles: deque[bytes] = deque(maxlen=_BATCH_MAX)
        self._batch: list[bytes] = []  # The oids of the parents in the last batch.
        self._batch_room_bytes = 0
        self._batch_record_bytes_max = 0

    def take(self, oid: bytes) -> bytes | None:
        """Removes the record from the buffer and returns it, if it is there."""
        record = self._records.pop(oid, None)
        if record is not None:
            length, credit = len(record), self._credit
            self._records_bytes -= length + _OVERHEAD_BYTES
            if credit.balance < _CREDIT_MAX:
                credit.balance += _CREDIT_PER_HIT + length / _BYTES_PER_CREDIT
            if length >= _PARENT_BYTES_MIN + int.from_bytes(record[8:12], "big"):
                self._remember(record)
        return record

    def discard(self, oids: Iterable[bytes]) -> None:
        if self._records:
            for oid in self._records.keys() & oids:
                self._records_bytes -= len(self._records.pop(oid)) + _OVERHEAD_BYTES

    def clear(self) -> None:
        self.discard(list(self._records))

    def on_miss(self, oid: bytes) -> list[bytes]:
        """Returns the oids to fetch with `oid`. `on_loaded` follows, then `admit` and `put`, or `on_skipped`."""
        credit = self._credit
        self._parent = None
        oids = self._choose(oid) if credit.balance >= _CREDIT_TO_FETCH else []
        if oids:
            oids = [other for other in dict.fromkeys(oids) if other not in self._records and other != oid]
        if oids:
            room_bytes = max(self._records_bytes_max - len(oids) * _OVERHEAD_BYTES, 0)
            self.limit_bytes = min(int(min(credit.balance, _CREDIT_MAX) * _BYTES_PER_CREDIT), room_bytes)
            self._batch, self._batch_room_bytes, self._batch_record_bytes_max = [], self._records_bytes_max, 0
            credit.balance -= len(oids)
        elif credit.balance >= _CREDIT_TO_FETCH:
            credit.balance -= _CREDIT_PER_SEARCH
        else:
            credit.balance += _CREDIT_PER_MISS
        return oids

    def on_loaded(self, record: bytes) -> None:
        """The record of the last miss has arrived."""
        self._missed_record_bytes = len(record)
        if self._parent and record[:8] != self._parent.skipped:
            self._parent.child_bytes = max(self._parent.child_bytes or 0, len(record))
        if len(record) >= _PARENT_BYTES_MIN + int.from_bytes(record[8:12], "big"):
            self._remember(record)

    def admit(self, length: int) -> bool:
        """A record of this length is arriving. Makes room for it, or returns False if it must be dropped."""
        credit, parent = self._credit, self._parent
        credit.balance = max(credit.balance - length / _BYTES_PER_CREDIT, -_DEBT_MAX)
        self.limit_bytes -= length
        if length > self._batch_record_bytes_max:
            self._batch_record_bytes_max = length
            if parent:
                parent.child_bytes = max(parent.child_bytes or 0, length)
        needed = length + _OVERHEAD_BYTES
        # A batch does not evict its own first records, which are needed soonest.
        if needed > self._batch_room_bytes:
            return False
        self._batch_room_bytes -= needed
        while self._records_bytes + needed > self._records_bytes_max and self._records:
            self._records_bytes -= len(self._records.popitem(last=False)[1]) + _OVERHEAD_BYTES
        return True

    def put(self, oid: bytes, record: bytes) -> None:
        self._records[oid] = record
        self._records_bytes += len(record) + _OVERHEAD_BYTES
        if len(record) >= _PARENT_BYTES_MIN + int.from_bytes(record[8:12], "big"):
            self._batch.append(oid)

    def on_skipped(self, oids: list[bytes]) -> None:
        """The node has not sent these last records of the batch. The first one is too long, or unreadable."""
        self._credit.balance += len(oids) - _CREDIT_PER_SKIP
        if self._parent:
            self._parent.on_skipped(oids, self.limit_bytes)
        else:
            self._trail.give_back(len(oids) - 1)

    def _remember(self, record: bytes) -> None:
        references = _references(record)
        count = len(references) // 8
        if count <= _SMALL_PARENT_MAX:
            self._trail.add(references)
        if count <= _GUESS_MAX:
            self._narrow.appendleft(_Parent(references))
        elif count <= self._wide_references_max:
            self._wide.appendleft(_Parent(references))
            while sum(len(parent.asked) for parent in self._wide) > self._wide_references_max:
                self._wide.pop()

    def _choose(self, oid: bytes) -> list[bytes]:
        found = self._find(oid)
        if not found:
            return self._trail.take_next(oid, self._affordable(self._missed_record_bytes))
        parent, index = found
        self._parent = parent
        siblings = parent.take_neighbours(index, self._batch_size(parent))
        if siblings:
            self._uncles.extend(reversed(self._batch))
            self._batch = []
            if self._credit.balance >= _CREDIT_FOR_COUSINS:
                length = max(self._batch_record_bytes_max, parent.child_bytes or 0)
                return siblings + self._cousins(self._affordable(length) - len(siblings))
        return siblings

    def _find(self, oid: bytes) -> tuple[_Parent, int] | None:
        for parent in self._narrow:
            if oid in parent.references and (index := parent.index(oid)) is not None:
                return parent, index
        for parent in self._wide:
            if (index := parent.index(oid)) is not None:
                self._wide.remove(parent)
                self._wide.appendleft(parent)
                return parent, index
        return None

    def _cousins(self, count: int) -> list[bytes]:
        """Up to `count` references of the parents in the buffer. It takes all references of a parent, or none."""
        cousins: list[bytes] = []
        while self._uncles:
            references = _references(self._records.get(self._uncles[-1], b""))
            if len(references) // 8 <= _SMALL_PARENT_MAX:
                if len(cousins) + len(references) // 8 > count:
                    break
                cousins += split_oids(references)
            self._uncles.pop()
        return cousins

    def _batch_size(self, parent: _Parent) -> int:
        if parent.child_bytes is None:
            return _GUESS_MAX if self._credit.balance >= _CREDIT_TO_GUESS else 0
        return self._affordable(parent.child_bytes)

    def _affordable(self, length: int) -> int:
        """How many records of this length one batch may have."""
        if length > _SIBLING_BYTES_MAX:
            return 0
        by_credit = int(self._credit.balance / (1 + length / _BYTES_PER_CREDIT))
        # Half of the buffer is left to earlier batches, whose records may still be needed.
        return min(by_credit, self._records_bytes_max // 2 // (length + _OVERHEAD_BYTES), _BATCH_MAX)


def _references(record: bytes) -> bytes:
    start = 12 + int.from_bytes(record[8:12], "big")
    return record[start : start + (len(record) - start) // 8 * 8]


def _find_oid(references: bytes | bytearray, oid: bytes, start: int, end: int) -> int:
    """The offset of the oid, or -1. The end of one oid and the start of the next may look like it."""
    offset = references.find(oid, start, end)
    while offset > 0 and offset % 8:
        offset = references.find(oid, offset + 1, end)
    return offset
