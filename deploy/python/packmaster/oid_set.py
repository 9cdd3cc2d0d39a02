"""Reads a set of oids as nodes send it: a 64-bit Roaring bitmap in the portable format.

The set may have millions of oids, so it stays in its containers. A container has the oids with the same first 6 bytes,
as a sorted array of their last 2 bytes, as a bitmap, or as runs. All numbers of the format are little-endian.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_right
from collections.abc import Callable
from io import BytesIO
from typing import Any

_COOKIE_WITHOUT_RUNS = 12346
_COOKIE_WITH_RUNS = 12347
# With runs, a bitmap with fewer containers has no table of offsets.
_CONTAINERS_FOR_OFFSETS_MIN = 4
_ARRAY_LENGTH_MAX = 4096
_BITMAP_BYTES = 8192

#: Whether a container has this number of 16 bits.
_Container = Callable[[int], bool]


class FormatError(Exception):
    """The data is no set of oids."""


class OidSet:
    def __init__(self, data: bytes) -> None:
        self._containers: dict[bytes, _Container] = {}
        self._input = BytesIO(data)
        for _ in range(self._read_number(8)):
            self._read_bitmap(self._read_number(4).to_bytes(4, "big"))
        if self._input.read(1):
            raise FormatError("the set of oids is followed by other data")

    def __contains__(self, oid: Any) -> bool:
        container = self._containers.get(oid[:6])
        return container is not None and container(oid[6] << 8 | oid[7])

    def _read_bitmap(self, prefix: bytes) -> None:
        cookie = self._read_number(4)
        if cookie == _COOKIE_WITHOUT_RUNS:
            count, run_flags, has_offsets = self._read_number(4), 0, True
        elif cookie & 0xFFFF == _COOKIE_WITH_RUNS:
            count = (cookie >> 16) + 1
            run_flags, has_offsets = self._read_number((count + 7) // 8), count >= _CONTAINERS_FOR_OFFSETS_MIN
        else:
            raise FormatError(f"the set of oids has the unknown cookie {cookie}")
        header = self._read_shorts(2 * count)
        if has_offsets:
            self._read(4 * count)
        for index in range(count):
            key, length = header[2 * index], header[2 * index + 1] + 1
            if run_flags >> index & 1:
                container = _runs(self._read_shorts(2 * self._read_number(2)))
            elif length <= _ARRAY_LENGTH_MAX:
                container = _array(self._read_shorts(length))
            else:
                container = _bitmap(self._read(_BITMAP_BYTES))
            self._containers[prefix + key.to_bytes(2, "big")] = container

    def _read(self, count: int) -> bytes:
        data = self._input.read(count)
        if len(data) < count:
            raise FormatError("the set of oids is cut short")
        return data

    def _read_number(self, count: int) -> int:
        return int.from_bytes(self._read(count), "little")

    def _read_shorts(self, count: int) -> array[int]:
        shorts = array("H", self._read(2 * count))
        if sys.byteorder == "big":
            shorts.byteswap()
        return shorts


def _array(numbers: array[int]) -> _Container:
    return lambda number: numbers[bisect_right(numbers, number) - 1] == number


def _bitmap(bits: bytes) -> _Container:
    return lambda number: bool(bits[number >> 3] >> (number & 7) & 1)


def _runs(pairs: array[int]) -> _Container:
    """Each pair is the first number of a run, and how many follow it."""
    starts, followers = pairs[::2], pairs[1::2]
    return lambda number: (at := bisect_right(starts, number) - 1) >= 0 and number - starts[at] <= followers[at]
