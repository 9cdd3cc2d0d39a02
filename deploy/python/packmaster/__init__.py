"""The Python side of packmaster: a Durus storage that continues at another node, and a helper that retries transactions."""

from .connection_state import RetiredObject
from .retry import transact
from .storage import ClientStorage, CommitOutcomeUnknown, ConnectionLost, DiskFull, Unavailable

__all__ = [
    "ClientStorage",
    "CommitOutcomeUnknown",
    "ConnectionLost",
    "DiskFull",
    "RetiredObject",
    "Unavailable",
    "transact",
]
