"""Tells the errors of a socket call from exceptions that the application raises during that call.

The class says nothing: a signal handler may raise `TimeoutError` or any other `OSError`. The traceback does. An
exception of a handler has the handler's frame in it, and one that is thrown into a greenlet has the frames of the event
loop. Only the timeout of a green socket is also thrown by the event loop, and the time that has passed identifies it.
"""

from __future__ import annotations

import socket
import traceback

_SOCKET_MODULES = (
    f"{__package__}.link",
    "socket",
    "ssl",
    "gevent._socket3",
    "gevent._socketcommon",
    "gevent._ssl3",
    "gevent.ssl",
    "eventlet.greenio.base",
    "eventlet.green.ssl",
)
_EVENT_LOOPS = ("gevent.", "eventlet.")
# The timer of an event loop may fire a little early.
_TIMEOUT_SHARE_MIN = 0.9


def is_socket_error(error: OSError, waited_s: float, timeout_s: float | None) -> bool:
    """Whether the call itself has failed. It was made in `link.py`, and has taken `waited_s`."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_from_socket, is_from_loop = modules[-1] in _SOCKET_MODULES, modules[-1].startswith(_EVENT_LOOPS)
    if type(error) is socket.timeout and error.errno is None:
        is_due = timeout_s is not None and waited_s >= _TIMEOUT_SHARE_MIN * timeout_s
        return str(error).endswith("timed out") and (is_from_socket or (is_from_loop and is_due))
    if isinstance(error, socket.gaierror):
        # Event loops and tracing libraries replace the resolver.
        return is_from_socket or is_from_loop
    # Another thread can raise an exception in this one. That adds no frame, but it cannot have arguments.
    return bool(error.args) and all(module in _SOCKET_MODULES for module in modules)
