"""A socket to one node, and the Durus protocol on it.

A failure of the node or the network is a `LinkError`. Any other exception is the application's and passes unchanged.
`socket.create_connection` and `socket.makefile` are not used, because they swallow some of these.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Container
from encodings import idna
from io import BytesIO
from os import getpid
from typing import Any, TypeVar

from durus.persistent import PersistentObject
from durus.serialize import split_oids
from durus.storage_server import SocketAddress

from . import process
from .addresses import Endpoint
from .oid_pool import OidPool
from .oid_set import FormatError, OidSet
from .read_ahead import ReadAhead
from .socket_errors import is_socket_error

_Result = TypeVar("_Result")
#: A status, and the record if the status is O.
Answer = tuple[bytes, "bytes | None"]

_VERSION = (1).to_bytes(4, "big")
_NO_CHANGES = bytes(4)
_CHUNK_BYTES_MAX = 1 << 16
_OIDS_PER_REQUEST = 32
# With a number of bytes (4, big-endian), this is the last oid of a bulk load whose oids after the first are optional.
_LIMIT_MARKER = b"\x7f\xff\xff\xfe"
# With a number for the thread (4 bytes), the load of this oid asks for `_WAITING`. The node then also knows that clients
# of the same thread must not wait for each other.
_THREAD_MARKER = b"\x7f\xff\xff\xfc"
# Precedes an answer any number of times, while the request waits for the turn of another client, or its data moves.
_WAITING = b"W"
# The load of this oid asks for `_POSITION`.
_POSITION_MARKER = b"\x7f\xff\xff\xfb\0\0\0\0"
# With a position, it precedes the answer to S or C, or the status O of a commit, if the position is new.
_POSITION = b"P"
_POSITION_BYTES = 32
# A bulk load of this oid and a position asks which oids may name other objects now than at that position.
_REASSIGNED_MARKER = b"\x7f\xff\xff\xfa\0\0\0\0"
# A bulk load of this oid and a text, filled up with zeros, gives the client that label.
_LABEL_MARKER = b"\x7f\xff\xff\xf9\0\0\0\0"


def _thread_marker_load(thread: int) -> bytes:
    # Other hosts have the same thread ids, and forked processes the same addresses of objects.
    return b"L" + _THREAD_MARKER + ((process.random_number() + thread) % 2**32).to_bytes(4, "big")


class LinkError(Exception):
    """The node cannot be reached, has gone, or breaks the protocol."""


class _AllOids:
    def __contains__(self, oid: object) -> bool:
        return True


class Link:
    """The socket, and what is valid only as long as it lasts.

    When it ends, the cluster gives its unused oids to other clients, and nobody reports changes of its fetched records.
    Only the process that has opened it can begin a request.
    """

    owner_pid: int | None

    def __init__(self, address: Endpoint, tls: ssl.SSLContext | None, timeout: float | None, ahead: ReadAhead) -> None:
        #: False from before a command until its answer has had all its effects. The storage sets it.
        self.is_idle = True
        self.oids = OidPool()
        self.ahead = ahead
        #: The state of the database after the last answer, if the server tells it. It begins with the generation.
        self.position: bytes | None = None
        #: How many times the node has reported changes.
        self.sync_count = 0
        self._timeout = timeout
        self._received = BytesIO()
        # The thread that was last named to the node. A client that only reads never waits for a turn, and names none.
        self._thread: int | None = None
        self._knows_threads = True
        self.socket: Any = None
        process.own(self)
        try:
            self._connect(address, tls)
            self.send(b"V" + _VERSION)
            if self.read(4) != _VERSION:
                raise LinkError("the server does not speak version 1 of the Durus protocol")
            self.send(b"L" + _POSITION_MARKER)
            self.read_status(b"TKI")
            # A node answers a sync only when it has every acknowledged commit. One without a master does not answer.
            self.ask_changes(b"S")
            # Any command may wait for a slow link of a proxy. This number is that of no thread.
            self.send(_thread_marker_load(id(self)))
            self.read_status(b"TKI")
        except BaseException:
            self.close()
            raise

    @property
    def is_inherited(self) -> bool:
        return self.owner_pid != getpid()

    def close(self) -> None:
        """Sends nothing, not even the end of TLS. So the socket stays usable in any other process that has it."""
        if self.socket is not None:
            try:
                self.socket.close()
            except OSError as error:
                if not is_socket_error(error, 0, self._timeout):
                    raise

    def send(self, data: bytes) -> None:
        if self.owner_pid != getpid():
            raise LinkError("the link belongs to another process")
        # With `sendall`, the timeout would limit the whole transfer instead of the silence.
        sent = 0
        while sent < len(data):
            try:
                sent += self._call(self.socket.send, data[sent : sent + _CHUNK_BYTES_MAX])
            except LinkError as error:
                # A socket takes more data only when much of its buffer is free, which may take long on a slow link.
                if not (isinstance(error.__cause__, socket.timeout) and self._has_new_input()):
                    raise

    def read(self, count: int) -> bytes:
        data = self._received.read(count)
        while len(data) < count:
            chunk = self._call(self.socket.recv, _CHUNK_BYTES_MAX)
            if not chunk:
                raise LinkError("the node has closed the connection")
            self._received = BytesIO(chunk)
            data += self._received.read(count - len(data))
        return data

    def read_status(self, allowed: bytes) -> bytes:
        status = self.read(1)
        while status == _WAITING:
            status = self.read(1)
        if status not in allowed:
            raise LinkError(f"unexpected status {status!r}")
        return status

    def ask_changes(self, command: bytes) -> list[bytes]:
        """Sends S or C, and returns the oids that have changed."""
        may_wait = command == b"C" or self._thread is not None
        if may_wait and self._knows_threads and (thread := self._present_thread()) != self._thread:
            self._thread = thread
            self.send(_thread_marker_load(thread) + command)
            self._knows_threads = self.read_status(b"TKI") == b"T"
        else:
            self.send(command)
        count = self.read(4)
        if count[0]:
            while count.startswith(_WAITING):
                count = count[1:] + self.read(1)
            if count.startswith(_POSITION):
                notice = count + self.read(1 + _POSITION_BYTES)
                self.position, count = notice[1:-4], notice[-4:]
        self.sync_count += 1
        if count == _NO_CHANGES:
            return []
        changed: list[bytes] = split_oids(self._read_long(8 * int.from_bytes(count, "big")))
        self.ahead.discard(changed)
        return changed

    def read_commit_status(self) -> bytes:
        status = self.read_status(b"OIP")
        if status == _POSITION:
            notice = self.read(_POSITION_BYTES + 1)
            self.position, status = notice[:-1], notice[-1:]
            if status != b"O":
                raise LinkError(f"unexpected status {status!r}")
        return status

    def ask_reassigned(self, position: bytes) -> Container[bytes] | None:
        """The oids that may name other objects now than at this position, or None if the node is too old to say."""
        self._send_bulk([_REASSIGNED_MARKER, *split_oids(position)])
        status, record = self._read_answer(self.read_status(b"OK"))
        self._end_bulk(status)
        if record is None:
            return None
        if record == b"\0":
            return _AllOids()
        if not record.startswith(b"\1"):
            raise LinkError("unexpected answer to the question about reassigned oids")
        try:
            return OidSet(record[1:])
        except FormatError as error:
            raise LinkError(str(error)) from error

    def set_label(self, label: bytes) -> None:
        self.bulk_load([_LABEL_MARKER, *split_oids(label + bytes(-len(label) % 8))])

    def new_oid(self, instance: PersistentObject | None) -> bytes:
        if self.owner_pid != getpid():
            raise LinkError("the oids belong to another process")
        while (oid := self.oids.take(instance)) is None:
            self.send(b"M" + bytes([_OIDS_PER_REQUEST]))
            self.oids.add(split_oids(self.read(8 * _OIDS_PER_REQUEST)))
        return oid

    def load(self, oid: bytes) -> Answer:
        self.send(b"L" + oid)
        return self._read_answer(self.read_status(b"OIK"))

    def bulk_load(self, oids: list[bytes]) -> list[Answer]:
        """Returns the answers in order, at least up to the first failure."""
        self._send_bulk(oids)
        answers, status = [], b"O"
        for _ in oids:
            status = self.read_status(b"OIK" if status == b"O" else b"OIK\0")
            if status == b"\0":
                break
            answers.append(self._read_answer(status))
        self._end_bulk(status)
        return answers

    def load_with(self, oid: bytes, siblings: list[bytes]) -> Answer:
        """Returns the answer for `oid`. Keeps the records of the siblings, and ignores their failures.

        The node answers S, and nothing more, at the first sibling that exceeds the limit. A server that does not know
        the limit marker sends all siblings, and takes the marker for a missing object.
        """
        ahead = self.ahead
        self._send_bulk([oid, *siblings, _LIMIT_MARKER + ahead.limit_bytes.to_bytes(4, "big")])
        status, record = self._read_answer(self.read_status(b"OIK"))
        answer = status, record
        if record is not None:
            ahead.on_loaded(record)
        for index, sibling in enumerate(siblings):
            status = self.read_status(b"OIKS" if status == b"O" else b"OIKS\0")
            if status == b"O":
                self._read_sibling(sibling)
            elif status == b"S":
                ahead.on_skipped(siblings[index:])
                break
            elif status == b"\0":
                break
        else:
            status = self.read_status(b"IK" if status == b"O" else b"IK\0")
        self._end_bulk(status)
        return answer

    def _has_new_input(self) -> bool:
        """Whether the node has sent something, such as its notices that the data of a commit is arriving."""
        self.socket.settimeout(0)
        chunks = []
        try:
            with contextlib.suppress(LinkError):
                while chunk := self._call(self.socket.recv, _CHUNK_BYTES_MAX):
                    chunks.append(chunk)
        finally:
            self.socket.settimeout(self._timeout)
        self._received = BytesIO(b"".join([self._received.read(), *chunks]))
        return bool(chunks)

    def _present_thread(self) -> int:
        """Identifies what a wait on the socket blocks. A socket of gevent or eventlet blocks no other client."""
        blocks_thread = type(self.socket).__module__ in ("socket", "ssl")
        return threading.get_native_id() if blocks_thread else id(self)

    def _send_bulk(self, oids: list[bytes]) -> None:
        """A stock server answers every oid. A node may stop after the first failure, as stock clients expect.

        So a V follows the request, and its answer marks the end: it begins with a zero byte, which is no status.
        """
        self.send(b"".join([b"B", len(oids).to_bytes(4, "big"), *oids, b"V", _VERSION]))

    def _end_bulk(self, last_status: bytes) -> None:
        end = _VERSION[1:] if last_status == b"\0" else _VERSION
        if self.read(len(end)) != end:
            raise LinkError("unexpected data after the answers to a bulk load")

    def _read_answer(self, status: bytes) -> Answer:
        if status != b"O":
            return status, None
        length = int.from_bytes(self.read(4), "big")
        return status, self.read(length) if length <= _CHUNK_BYTES_MAX else self._read_long(length)

    def _read_sibling(self, oid: bytes) -> None:
        length = int.from_bytes(self.read(4), "big")
        if self.ahead.admit(length):
            self.ahead.put(oid, self._read_long(length))
        else:
            for offset in range(0, length, _CHUNK_BYTES_MAX):
                self.read(min(length - offset, _CHUNK_BYTES_MAX))

    def _read_long(self, count: int) -> bytes:
        """The same as `read`, which would copy long data again for each chunk."""
        if count <= _CHUNK_BYTES_MAX:
            return self.read(count)
        data = BytesIO()
        while data.tell() < count:
            data.write(self.read(min(count - data.tell(), _CHUNK_BYTES_MAX)))
        return data.getvalue()

    def _connect(self, address: Endpoint, tls: ssl.SSLContext | None) -> None:
        if isinstance(address, SocketAddress):
            self.socket = address.get_connected_socket()
            if self.socket is None:
                raise LinkError("the connection was refused")
            self.socket.settimeout(self._timeout)
        elif isinstance(address, str):
            self._open(socket.AF_UNIX, "\0" + address[1:] if address.startswith("@") else address)
        else:
            # `socket` and `ssl` would use `str.encode`, which before Python 3.12 replaces exceptions in the codec.
            host = idna.Codec().encode(address[0])[0]
            self._open_tcp(host, address[1])
            self._call(lambda on: self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, on), 1)
            if tls is not None:
                # The TLS of gevent takes no bytes.
                name = host if type(self.socket).__module__ == "socket" else host.decode()
                self.socket = self._call(lambda plain: tls.wrap_socket(plain, server_hostname=name), self.socket)

    def _open_tcp(self, host: bytes, port: int) -> None:
        *first, last = self._call(lambda name: socket.getaddrinfo(name, port, 0, socket.SOCK_STREAM), host)
        for family, *_, target in first:
            try:
                return self._open(family, target)
            except LinkError:
                self.close()
        return self._open(last[0], last[-1])

    def _open(self, family: int, target: object) -> None:
        self.socket = self._call(socket.socket, family)
        self.socket.settimeout(self._timeout)
        self._call(self.socket.connect, target)

    def _call(self, function: Callable[[Any], _Result], argument: object) -> _Result:
        """Makes a socket call, and turns its failure into a `LinkError`."""
        start = time.monotonic()
        try:
            return function(argument)
        except OSError as error:
            if is_socket_error(error, time.monotonic() - start, self._timeout):
                raise LinkError(repr(error)) from error
            raise
