"""What is known of a commit, and how an exception of the application says that the commit may be stored."""

from __future__ import annotations

import enum

_NOTE = "packmaster: the outcome of the commit is unknown, it may be stored now or later"


class Outcome(enum.Enum):
    NOT_STORED = enum.auto()
    UNKNOWN = enum.auto()
    STORED = enum.auto()


def note_unknown_outcome(error: BaseException) -> None:
    # The same as `add_note`, which Python has only since 3.11, and which fails for a frozen dataclass.
    notes = vars(error).setdefault("__notes__", [])
    if _NOTE not in notes:
        notes.append(_NOTE)
