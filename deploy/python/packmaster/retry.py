"""Repeats a transaction until it is stored."""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable
from typing import Any, TypeVar

from durus.connection import Connection
from durus.error import ConflictError

from .storage import CommitOutcomeUnknown

_Result = TypeVar("_Result")
_FIRST_PAUSE_S = 0.002
_PAUSE_MAX_S = 0.5


def transact(
    connection: Connection, work: Callable[[Any], _Result], *, attempts: int = 20, idempotent: bool = False
) -> _Result:
    """Calls `work(root)` on the newest state, commits, and returns its result. After a conflict it does so again.

    It works with any storage. `work` must have no other effects than on the database. A commit with an unknown outcome
    is repeated only if `work` is `idempotent`: it looks whether it was done already. Any other exception, and that of
    the last attempt, is raised after the transaction was aborted.
    """
    if attempts < 1:
        raise ValueError("attempts must be at least 1")
    if connection.changed:
        raise ValueError("the connection has changes, which a retry would lose: commit or abort them first")
    repeated = (ConflictError, CommitOutcomeUnknown) if idempotent else (ConflictError,)
    pause = _FIRST_PAUSE_S
    while True:
        attempts -= 1
        try:
            connection.abort()
            result = work(connection.get_root())
            connection.commit()
        except Exception as error:
            if attempts == 0 or not isinstance(error, repeated):
                # The changes are dropped even if no node answers, and the first error says more.
                with contextlib.suppress(Exception):
                    connection.abort()
                raise
        else:
            return result
        time.sleep(random.uniform(0, pause))
        pause = min(2 * pause, _PAUSE_MAX_S)
