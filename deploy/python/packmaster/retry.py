"""Repeats a transaction until it is stored."""

from __future__ import annotations

import numbers
import random
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

from durus.client_storage import ClientStorage as StockStorage
from durus.connection import Connection
from durus.error import ConflictError, DurusKeyError
from durus.persistent import PersistentObject
from durus.serialize import ObjectWriter

from .connection_state import discard_changes
from .outcome import Outcome, note_unknown_outcome
from .storage import ClientStorage, CommitOutcomeUnknown, DiskFull, Unavailable

_Result = TypeVar("_Result")
_FIRST_PAUSE_S = 0.002
_PAUSE_MAX_S = 0.5
_STOCK_COMMANDS = ("load", "bulk_load", "sync", "new_oid", "end", "pack")


def transact(
    connection: Connection, work: Callable[[Any], _Result], *, attempts: int = 20, idempotent: bool = False
) -> _Result:
    """Calls `work(root)` on the newest state, commits, and returns its result. After a conflict it does so again.

    If `work` changes nothing, the only request besides its loads is the sync at the start. After a conflict, a sync
    at the end tells the cluster that the client needs its turn no longer.

    It works with any storage. `work` must have no other effects than on the database. A commit with an unknown outcome
    is repeated only if `work` is `idempotent`: it looks whether it was done already. Any other exception, and that of
    the last attempt, is raised after the changes were discarded, which does not wait for the network. `DiskFull` is
    raised at once, since another attempt would not help.

    If a commit may be stored, the error says so: it is `CommitOutcomeUnknown`, or the application's own exception with
    a note.
    """
    if not hasattr(connection, "changed"):
        raise TypeError(f"connection must be a durus.connection.Connection, not {connection!r}")
    if not isinstance(attempts, numbers.Real):
        raise TypeError(f"attempts must be a number, not {attempts!r}")
    if idempotent not in (True, False, None):
        raise TypeError(f"idempotent must be True or False, not {idempotent!r}")
    if attempts < 1:
        raise ValueError("attempts must be at least 1")
    if connection.changed:
        raise ValueError("the connection has changes, which a retry would lose: commit or abort them first")
    transaction = _Transaction(connection, idempotent)
    try:
        return transaction.run(work, attempts)
    except BaseException as error:
        transaction.give_up(error)
        raise


class _Transaction:
    """The attempts of one call. A signal may raise an exception anywhere in `run`, also while it handles a failure."""

    def __init__(self, connection: Connection, idempotent: bool) -> None:
        self._connection, self._idempotent = connection, idempotent
        self._is_committing = False  # Whether the present attempt has begun to commit changes.
        self._was_unknown = False  # Whether an attempt that has failed may be stored.

    def run(self, work: Callable[[Any], _Result], attempts: int) -> _Result:
        connection, pause, is_retry = self._connection, _FIRST_PAUSE_S, False
        while True:
            attempts -= 1
            try:
                connection.abort()
                result = work(connection.get_root())
                self._is_committing = bool(connection.changed)
                if self._is_committing or connection.invalid_oids or is_retry:
                    connection.commit()
                else:
                    # All that `commit` does without changes, except its sync. The loads have shown one snapshot.
                    connection.shrink_cache()
                    connection.transaction_serial += 1
            except BaseException as error:
                is_unknown = self._may_be_stored(error)
                self._was_unknown, self._is_committing = self._was_unknown or is_unknown, False
                self._discard(error)
                is_conflict = isinstance(error, ConflictError) and not is_unknown
                may_repeat = is_conflict or (self._idempotent and isinstance(error, CommitOutcomeUnknown))
                if attempts == 0 or not may_repeat or isinstance(error, DiskFull):
                    if self._was_unknown and (is_conflict or isinstance(error, Unavailable)):
                        message = "the outcome of an earlier attempt is unknown, it may be stored now or later"
                        raise CommitOutcomeUnknown(f"{message}; the last attempt has failed: {error!r}") from error
                    raise
            else:
                return result
            time.sleep(random.uniform(0, pause))
            pause, is_retry = min(2 * pause, _PAUSE_MAX_S), True

    def give_up(self, error: BaseException) -> None:
        if (self._was_unknown or self._may_be_stored(error)) and not isinstance(error, CommitOutcomeUnknown):
            note_unknown_outcome(error)
        self._discard(error)

    def _may_be_stored(self, error: BaseException) -> bool:
        storage = self._connection.storage
        if isinstance(error, CommitOutcomeUnknown):
            return True
        if isinstance(storage, ClientStorage):
            return self._is_committing and storage._outcome is not Outcome.NOT_STORED
        is_unsent = bool(_calls(error, ObjectWriter.get_state))
        return self._is_committing and not is_unsent and not isinstance(error, ConflictError)

    def _discard(self, error: BaseException) -> None:
        connection, storage = self._connection, self._connection.storage
        # Durus may have marked an object as changed without listing it, or emptied it without marking it as a ghost.
        for call in _calls(error, PersistentObject._p_note_change, PersistentObject._p_set_status_ghost):
            if (instance := call.f_locals.get("self")) is not None and instance._p_connection is connection:
                connection.invalid_oids.add(instance._p_oid)
        discard_changes(connection)
        if isinstance(storage, ClientStorage):
            storage._take_back()
        elif isinstance(storage, StockStorage) and not isinstance(error, (ConflictError, DurusKeyError)):
            commands = [getattr(StockStorage, name) for name in _STOCK_COMMANDS]
            if _calls(error, *commands):
                # Its next command would read the answer to the interrupted one.
                storage.s.close()


def _calls(error: BaseException, *functions: Callable[..., object]) -> list[FrameType]:
    """The calls of these functions that the exception has ended."""
    codes = [function.__code__ for function in functions]
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code in codes]
