"""Checks the types of the arguments of `ClientStorage`.

Its second and third places take either `tls` and `timeout`, or the port and the address as for the class of Durus. A
value that is given by keyword has only one meaning. Otherwise `tls=1` would be a port, and the client would connect in
clear text.
"""

from __future__ import annotations

import functools
import numbers
import os
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv6Address
from typing import Any, TypeVar, cast

from durus.storage_server import SocketAddress

_Init = TypeVar("_Init", bound=Callable[..., None])
_LABEL_BYTES_MAX = 64


def encoded_label(label: str | None) -> bytes:
    """Refuses a label that a node would shorten or change, since `ctl undo --client` would then miss it."""
    text = label or ""
    if not text.isprintable() or '"' in text or len(text.encode()) > _LABEL_BYTES_MAX:
        raise ValueError(f'label is {label!r}: give at most {_LABEL_BYTES_MAX} bytes of printable text without "')
    return text.encode()


def is_address(value: object) -> bool:
    return isinstance(value, (tuple, list, str, os.PathLike, SocketAddress))


def is_port(value: object) -> bool:
    return _is_number(value, numbers.Integral) or (isinstance(value, str) and (value.isdigit() or not value))


def _is_number(value: object, kind: type = numbers.Real) -> bool:
    return isinstance(value, kind) and not isinstance(value, bool)


def _is_tls(value: object) -> bool:
    # Libraries such as pyOpenSSL have contexts of their own.
    return value is None or value is False or (hasattr(value, "wrap_socket") and not isinstance(value, type))


def _is_addresses(value: object) -> bool:
    return value is None or is_address(value) or (isinstance(value, Iterable) and not isinstance(value, bytes))


#: By name: what an argument must be, and the test for that.
_EXPECTED: dict[str, tuple[str, Callable[[object], bool]]] = {
    "addresses": ("an address or a list of addresses", _is_addresses),
    "tls": ("an ssl.SSLContext, such as ssl.create_default_context(cafile=...), or None", _is_tls),
    "timeout": ("a number of seconds, or None", lambda value: value is None or _is_number(value)),
    "retry_for": ("a number of seconds", _is_number),
    "address": ('"HOST:PORT", (host, port), "/path" or "@name"', lambda value: value is None or is_address(value)),
    "host": ("a name or an IP address", lambda value: value is None or isinstance(value, (str, IPv4Address, IPv6Address))),
    "port": ("a port number", lambda value: value is None or is_port(value)),
    "read_ahead": ("a number of bytes", lambda value: value is False or _is_number(value)),
    "label": ("a string, or None", lambda value: value is None or isinstance(value, str)),
}
#: The arguments that may be given by position, each with the argument that the class of Durus has in its place.
_PLACES = [("addresses", None), ("tls", "port"), ("timeout", "address"), ("retry_for", None)]


def _check(value: object, names: list[str]) -> None:
    """Raises a TypeError unless the value fits one of these arguments."""
    if not any(_EXPECTED[name][1](value) for name in names):
        demands = "; or, in its place, ".join(f"{name} must be {_EXPECTED[name][0]}" for name in names)
        raise TypeError(f"{demands}; got {value!r}")


def checks_types(init: _Init) -> _Init:
    """Makes `ClientStorage.__init__` raise a TypeError that names an argument of a wrong type."""

    @functools.wraps(init)
    def checked(self: object, *by_place: Any, **by_name: Any) -> None:
        for (name, stock_name), value in zip(_PLACES, by_place):
            _check(value, [name] if stock_name is None else [name, stock_name])
        for name, value in by_name.items():
            if name in _EXPECTED:
                _check(value, [name])
        init(self, *by_place, **by_name)

    return cast("_Init", checked)
