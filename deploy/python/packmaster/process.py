"""Tells a process from its children, which inherit its links and must not use them.

`os.fork` runs a handler in the child. A fork from C, as in uWSGI, may not, so the process id is compared as well. The
id alone would not do: a descendant can get it again.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from typing import Protocol


class Resource(Protocol):
    #: Of the process that may use it, or None.
    owner_pid: int | None

    def close(self) -> None:
        """Closes the descriptors of this process, and sends nothing."""


# No WeakSet: its callback is Python code, which would swallow an exception from a signal handler.
_resources: set[weakref.ref[Resource]] = set()
_random_numbers: dict[int, int] = {}  # By process id.


def own(resource: Resource) -> None:
    """Makes this process the owner. A child closes its copy, which would keep the owner's session open."""
    resource.owner_pid = os.getpid()
    _resources.add(weakref.ref(resource, _resources.discard))


def random_number() -> int:
    """32 bits that are the same for all threads of this process, and differ between processes."""
    pid = os.getpid()
    return _random_numbers.get(pid) or _random_numbers.setdefault(pid, int.from_bytes(os.urandom(4), "big"))


def _disown_all() -> None:
    _random_numbers.clear()
    for resource in filter(None, [reference() for reference in list(_resources)]):
        resource.owner_pid = None
        with contextlib.suppress(Exception):
            resource.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
