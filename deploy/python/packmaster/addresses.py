"""Addresses as applications give them, to this module or to the `ClientStorage` of Durus."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Union

from durus.storage_server import DEFAULT_HOST, DEFAULT_PORT, HostPortAddress, SocketAddress

#: (host, port), the name of a Unix socket, or an object of the application's own subclass, which makes the socket.
Endpoint = Union[tuple[str, int], str, SocketAddress]
Address = Union[Endpoint, "os.PathLike[str]"]
Addresses = Union[Address, Iterable[Address]]


def endpoints(addresses: Addresses | None, address: Address | None, host: str | None, port: int | None) -> list[Endpoint]:
    """As in Durus, `address` overrides `host` and `port`, a text there is a path, and a text in the first place a host."""
    if addresses is not None and (host is not None or (address is not None and not isinstance(addresses, str))):
        raise ValueError("give either a list of addresses, or address=, or host= and port=")
    if isinstance(address, str) and address.startswith("@") and "@" in address[1:]:
        # Durus replaces every @ by a zero byte, and a node only the first.
        return [address, "@" + address[1:].replace("@", "\0")]
    if address:
        is_path = isinstance(address, str) and (os.path.exists(address) or not _has_port(address))
        return [str(address) if is_path else _endpoint(address)]
    if isinstance(addresses, str) and not _has_port(addresses) and not _is_path(addresses):
        addresses, host = None, addresses
    if addresses is None:
        return [_endpoint((host or DEFAULT_HOST, DEFAULT_PORT if port is None else port))]
    if port is not None:
        raise ValueError("port= goes with a host, not with complete addresses")
    if isinstance(addresses, (str, os.PathLike, SocketAddress)):
        return [_endpoint(addresses)]
    several = list(addresses)
    if len(several) == 2 and isinstance(several[0], str) and str(several[1]).isdigit():
        return [_endpoint((several[0], int(str(several[1]))))]
    if not several:
        raise ValueError("addresses must be a list of at least one address")
    return [_endpoint(one) for one in several]


def _is_path(text: str) -> bool:
    return "/" in text or text.startswith("@")


def _has_port(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isdigit() and (":" not in host or host.startswith("["))


def _endpoint(address: object) -> Endpoint:
    if isinstance(address, HostPortAddress):
        address = (address.host, address.port)
    elif isinstance(address, SocketAddress):
        return str(address.filename).replace("\0", "@", 1) if hasattr(address, "filename") else address
    elif isinstance(address, os.PathLike):
        return str(os.fspath(address))
    elif isinstance(address, str):
        if _is_path(address):
            return address
        address = address.strip().rpartition(":")[::2] if ":" in address else address
    if isinstance(address, (tuple, list)) and len(address) == 2 and isinstance(address[0], str) and not address[0]:
        # For a socket, the empty name is this host.
        address = (DEFAULT_HOST, address[1])
    if isinstance(address, (tuple, list)) and len(address) == 2 and address[0] and str(address[1]).isdigit():
        if not 0 < int(address[1]) < 2**16:
            raise ValueError(f"{address[1]} is not a port from 1 to 65535")
        return str(address[0]).strip("[]"), int(address[1])
    raise ValueError(f"{address!r} is not HOST:PORT, (host, port), /path or @name")
