"""Tests of exceptions that the application raises at any point, as a signal handler does. run.py starts them."""

from __future__ import annotations

import contextlib
import encodings
import errno
import gc
import json
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import unittest
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, ClassVar

import durus
import packmaster
from durus.client_storage import ClientStorage as StockStorage
from durus.connection import Connection
from durus.error import ConflictError, ReadConflictError, WriteConflictError
from durus.persistent import Persistent
from durus.persistent_list import PersistentList
from fixtures import HOST, LIMIT_S, Cluster, wait_for
from packmaster import ClientStorage, CommitOutcomeUnknown, ConnectionLost, Unavailable, transact

MODULE = os.path.dirname(packmaster.__file__)
CALLED = (os.path.dirname(durus.__file__), os.path.dirname(encodings.__file__), socket.__file__)
ERRORS = [TimeoutError, lambda: OSError(errno.ECONNRESET, "of the application"), KeyboardInterrupt]
# Python calls these when it frees an object or an open socket, and ignores their exceptions.
FINALIZERS = ("callback", "__repr__")
STATE_FILES = ("storage.py", "connection_state.py", "kept_objects.py", "retry.py")
NO_ERROR = type(None)


class Cell(Persistent):
    def __init__(self, value: Any) -> None:
        self.value = value


def says_unknown(error: BaseException) -> bool:
    """A signal in the last `except` block replaces the error that says so, and has it as its context."""
    has_note = "unknown" in "".join(getattr(error, "__notes__", []))
    return has_note or any(isinstance(each, CommitOutcomeUnknown) for each in (error, error.__context__))


class Sweep:
    """Raises an exception at each place in turn.

    A place is a line of the module, one that it calls in Durus, `socket` or a codec, or a return from the storage. To
    save time, all sweeps together raise each kind of error once at a place. Only in the files that change the state of
    the storage, the first kind is raised again for each `subject`.
    """

    _places: ClassVar[set[object]] = set()

    def __init__(self, make_error: Callable[[], BaseException], subject: str) -> None:
        self._make_error, self._subject = make_error, subject if make_error is ERRORS[0] else None
        self.is_done = False
        self.error: BaseException | None = None
        self.place = ""

    def run(self, action: Callable[[], object]) -> BaseException | None:
        """Interrupts the action at the first new place, if there is one. Returns what the action has raised."""
        self.error = None
        (raised,) = self._trace(action)
        self.is_done = self.error is None
        return raised

    def _trace(self, action: Callable[[], object]) -> Iterator[BaseException | None]:
        """An exception at the end of an `except` block leaves the handled one set. A generator keeps that to itself."""
        raised = None
        gc.disable()
        sys.settrace(self._on_call)
        try:
            action()
        except BaseException as error:  # noqa: BLE001
            raised = error
        finally:
            sys.settrace(None)
            gc.enable()
        yield raised

    def _on_call(self, frame: FrameType | None, *_: object) -> Any:
        while frame and frame.f_code.co_filename.startswith(CALLED) and frame.f_code.co_name not in FINALIZERS:
            frame = frame.f_back
        return self._on_event if frame and frame.f_code.co_filename.startswith(MODULE) else None

    def _on_event(self, frame: FrameType, event: str, _: object) -> Any:
        subject = frame.f_code.co_filename.endswith(STATE_FILES) and self._subject
        place = (self._make_error, subject, event, frame.f_code, frame.f_lineno)
        is_return = event == "return" and frame.f_code.co_name in ("load", "sync", "new_oid")
        if (event == "line" or is_return) and place not in self._places:
            self._places.add(place)
            self.error, self.place = self._make_error(), f"{event} at {frame.f_code.co_filename}:{frame.f_lineno}"
            raise self.error
        return self._on_event


class Base(unittest.TestCase):
    """The database has a counter and four cells. `other` is a stock client of the master."""

    def setUp(self) -> None:
        cluster.heal()
        self.master = int(wait_for(lambda: json.loads(cluster.ctl("status", "--output", "json").stdout)["master"])[1:])
        self.address, self.slave = cluster.plain[self.master], (self.master + 1) % 3
        self.other = self.stock(self.address)
        self.other.root.update(counter=Cell(0), cells=PersistentList(Cell(0) for _ in range(4)))
        self.other.commit()

    def stock(self, address: Any) -> Connection:
        storage = StockStorage(address=address)
        self.addCleanup(storage.s.close)
        return Connection(storage)

    def connect(self, addresses: Any = None, **options: Any) -> Connection:
        storage = ClientStorage(addresses or self.address, **{"timeout": LIMIT_S, **options})
        self.addCleanup(storage.close)
        return Connection(storage)

    def change(self, *indexes: int) -> None:
        def work(root: Any) -> None:
            for index in indexes:
                root["cells"][index].value += 1

        transact(self.other, work)

    def final_count(self) -> int:
        """Writes the counter, so that no commit that is still on its way can be stored."""
        return transact(self.other, lambda root: (root["counter"]._p_note_change(), root["counter"].value)[1])

    def after_data(self, client: Connection, action: Callable[[Any], object]) -> None:
        """Calls `action` with the socket when the data of the next commit has been sent."""
        link = client.storage._link
        send = link.send

        def send_and_act(data: bytes) -> None:
            send(data)
            if data[0] == 0:
                action(link.socket)

        link.send = send_and_act

    def lose_answer(self, client: Connection) -> None:
        def cut(connection: socket.socket) -> None:
            connection.recv(1)
            connection.shutdown(socket.SHUT_RDWR)

        self.after_data(client, cut)


class EveryLine(Base):
    def sweep(self, subject: str, addresses: Any = None) -> Iterator[Connection]:
        """Yields a new client for each place, until `interrupt` finds no more. Then checks what the client sees."""
        runs = 0
        for make_error in ERRORS:
            self._sweep = Sweep(make_error, subject)
            while not self._sweep.is_done:
                runs += 1
                client = self.connect(addresses)
                yield client
                client.abort()
                seen, stored = ([cell.value for cell in each.root["cells"]] for each in (client, self.other))
                self.assertEqual(seen, stored, self._sweep.place)
                client.storage.close()
        self.assertGreater(runs, len(ERRORS))

    def interrupt(self, action: Callable[[], object], otherwise: type = NO_ERROR) -> BaseException | None:
        raised = self._sweep.run(action)
        if self._sweep.error:
            self.assertIs(raised, self._sweep.error, self._sweep.place)
        else:
            self.assertIsInstance(raised, otherwise)
        return raised

    def stale(self, client: Connection) -> list[Cell]:
        """The client has the first cell from an earlier transaction. It and the second one have changed since."""
        cells = list(client.root["cells"])
        cells[0].value  # noqa: B018
        client.abort()
        self.change(0, 1)
        return cells

    def test_load_that_reads_ahead(self) -> None:
        for client in self.sweep("load"):
            cells = list(client.root["cells"])
            self.interrupt(lambda cells=cells: [cell.value for cell in cells])
            self.change(2, 3)

    def test_load_of_a_changed_object_mixes_no_states(self) -> None:
        for client in self.sweep("changed object"):
            cells = self.stale(client)
            client.storage._credit.balance = 0
            self.interrupt(lambda cells=cells: cells[1].value)
            with contextlib.suppress(ConnectionLost):
                self.assertEqual(cells[1].value, cells[0].value, self._sweep.place)

    def test_bulk_load(self) -> None:
        for client in self.sweep("bulk load"):
            oids = [cell._p_oid for cell in client.root["cells"]]
            self.interrupt(lambda client=client, oids=oids: list(client.storage.bulk_load(oids)))

    def test_abort(self) -> None:
        for client in self.sweep("abort"):
            self.stale(client)
            self.interrupt(client.abort)

    def test_abort_that_reconnects(self) -> None:
        with socket.socket() as refusing:
            refusing.bind((HOST, 0))
            for client in self.sweep("reconnect", [self.address, refusing.getsockname()]):
                self.stale(client)
                client.storage._link.socket.shutdown(socket.SHUT_RDWR)
                self.interrupt(client.abort)

    def test_objects_are_retired_wherever_the_interrupt_arrives(self) -> None:
        for end, otherwise in [(Connection.abort, NO_ERROR), (Connection.commit, ConflictError)]:
            for client in self.sweep(f"retire in {end.__name__}"):
                cell, kept = self.stale(client)[0], client.storage._kept
                client.root["counter"].value += 1
                # The node knows no such generation, so it cannot tell which oids have stayed.
                kept._position = client.storage._link.position = b"\x7f" * 32
                self.interrupt(lambda end=end, client=client: end(client), otherwise)
                client.abort()
                self.assertRaises(ReadConflictError, getattr, cell, "value")

    def check_commit(self, client: Connection, otherwise: type = NO_ERROR) -> None:
        counter, new = client.root["counter"], Cell(Cell("new"))
        counter.value, counter.new = counter.value + 1, new
        count = counter.value
        raised = self.interrupt(client.commit, otherwise)
        if raised and self.final_count() == count:
            self.assertTrue(says_unknown(raised), self._sweep.place)
            if client.storage.address is None:
                self.assertRaises(CommitOutcomeUnknown, client.commit)
        elif raised:
            client.abort()
            self.assertEqual([(cell._p_oid, cell._p_is_unsaved()) for cell in (new, new.value)], [(None, True)] * 2)
        self.other.abort()

    def test_commit(self) -> None:
        for client in self.sweep("commit"):
            self.stale(client)
            self.check_commit(client)

    def test_commit_that_is_sent_again(self) -> None:
        for client in self.sweep("commit"):
            self.assertGreaterEqual(client.root["cells"][2].value, 0)
            client.abort()
            link, races = client.storage._link, [2]

            def race(data: bytes, send: Any = link.send, races: list[int] = races) -> None:
                if data[0] == 0 and races:
                    self.other.root["cells"][races.pop()].value += 1
                    self.other.commit()
                send(data)

            link.send = race
            self.check_commit(client)

    def test_commit_whose_answer_is_lost(self) -> None:
        for client in self.sweep("lost answer"):
            self.lose_answer(client)
            self.check_commit(client, CommitOutcomeUnknown)

    def test_transact_stores_at_most_once_and_leaves_no_change(self) -> None:
        def add(root: Any) -> None:
            root["counter"].value += 1

        for client in self.sweep("transact"):
            before = client.root["counter"].value
            raised = self.interrupt(lambda client=client: transact(client, add))
            self.assertEqual(client.changed, {}, self._sweep.place)
            allowed = [0, 1] if raised and says_unknown(raised) else [0 if raised else 1]
            self.assertIn(self.final_count() - before, allowed, self._sweep.place)


class Signals(Base):
    """A real signal arrives while the module waits. Nothing else can end these waits."""

    @contextlib.contextmanager
    def raises_on_alarm(self, error: BaseException, within: str) -> Iterator[None]:
        """The handler raises the error once, when it interrupts a call of this name."""

        def expired(_: int, frame: FrameType | None) -> None:
            while frame and frame.f_code.co_name != within:
                frame = frame.f_back
            if frame:
                signal.signal(signal.SIGALRM, signal.SIG_IGN)
                raise error

        signal.signal(signal.SIGALRM, expired)
        signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
        try:
            with self.assertRaises(BaseException) as caught:
                yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        self.assertIs(caught.exception, error)

    def test_frozen_node_is_left_and_the_exception_is_the_applications(self) -> None:
        def errors() -> list[BaseException]:
            swallowed_by_files = [InterruptedError(errno.EINTR, ""), BlockingIOError(errno.EAGAIN, "")]
            return [*(make() for make in ERRORS), socket.timeout("timed out"), *swallowed_by_files]

        clients = [
            (self.connect([addresses[self.slave], addresses[self.master]], tls=tls), error)
            for addresses, tls in [(cluster.plain, None), (cluster.tls, cluster.context())]
            for error in errors()
        ]
        cluster.freeze(self.slave)
        for client, error in clients:
            with self.raises_on_alarm(error, "read"):
                transact(client, lambda root: root["counter"].value)
            self.assertFalse(says_unknown(error))
            self.assertEqual(transact(client, lambda root: root["counter"].value), 0)

    def test_connecting_to_a_frozen_node(self) -> None:
        client = self.connect([self.address, cluster.plain[self.slave]])
        cluster.freeze(self.slave)
        with self.raises_on_alarm(TimeoutError(), "do_handshake"):
            ClientStorage(cluster.tls[self.slave], cluster.context(), LIMIT_S)
        client.storage._link.socket.shutdown(socket.SHUT_RDWR)
        self.assertRaises(ConnectionLost, client.storage.sync)
        with self.raises_on_alarm(TimeoutError(), "read"):
            client.abort()
        client.abort()
        self.assertEqual(client.storage.address, self.address)

    def test_waiting_for_a_node_to_return(self) -> None:
        with self.raises_on_alarm(TimeoutError(), "_connect"):
            ClientStorage(f"{cluster.dir}/absent.sock", retry_for=LIMIT_S)

    def test_commit_at_a_frozen_node_gets_a_note(self) -> None:
        client, error = self.connect(cluster.plain[self.slave]), TimeoutError()
        client.root["counter"].value = 1
        link = client.storage._link
        send = link.send
        link.send = lambda data: (data[0] == 0 and cluster.freeze(self.slave), send(data))
        with self.raises_on_alarm(error, "read_status"):
            client.commit()
        self.assertTrue(says_unknown(error))
        self.assertRaises(CommitOutcomeUnknown, client.commit)

    def test_transact_does_not_wait_for_a_frozen_node(self) -> None:
        def work(root: Any) -> None:
            root["counter"].value = 1
            cluster.freeze(self.slave)
            raise error

        for connect in [self.connect, self.stock]:
            for error in [ValueError(), KeyboardInterrupt()]:
                client = connect(cluster.plain[self.slave])
                self.assertRaises(type(error), transact, client, work)
                cluster.nodes[self.slave].send_signal(signal.SIGCONT)
                self.assertIsNotNone(client.storage.address)
                self.assertEqual((client.changed, client.root["counter"].value), ({}, 0))

    def test_transact_closes_a_stock_storage_that_is_out_of_step(self) -> None:
        client, error = self.stock(cluster.plain[self.slave]), TimeoutError()

        def work(root: Any) -> None:
            root["counter"].value = 1
            cluster.freeze(self.slave)

        with self.raises_on_alarm(error, "end"):
            transact(client, work)
        self.assertEqual((client.changed, says_unknown(error)), ({}, True))
        self.assertRaises(OSError, client.abort)

    def test_gevent(self) -> None:
        nodes = json.dumps([cluster.plain[self.slave], cluster.tls[self.slave]])
        script = os.path.join(os.path.dirname(__file__), "gevent_client.py")
        arguments = [nodes, cluster.dir / "certs/client-web", str(cluster.nodes[self.slave].pid)]
        subprocess.run([sys.executable, "-B", script, *arguments], check=True)
        # The script has killed the node. Until its process has ended, `heal` would not start it again.
        cluster.nodes[self.slave].wait()


class Transact(Base):
    def test_failure_after_an_unknown_outcome_does_not_hide_it(self) -> None:
        def conflict(client: Connection) -> None:
            client.root["cells"][0].value += 1
            self.change(0)

        def no_node(client: Connection) -> None:
            client.storage._addresses = [f"{cluster.dir}/absent.sock"]
            client.storage._link.socket.shutdown(socket.SHUT_RDWR)
            client.abort()

        def interrupt(_: Connection) -> None:
            raise own

        own = TimeoutError()
        for second, cause in [(conflict, WriteConflictError), (no_node, Unavailable), (interrupt, None)]:
            client, steps = self.connect(retry_for=0), [second, self.lose_answer]

            def work(root: Any, client: Connection = client, steps: list[Any] = steps) -> None:
                root["counter"].value += 1
                steps.pop()(client)

            with self.assertRaises(CommitOutcomeUnknown if cause else TimeoutError) as caught:
                transact(client, work, attempts=2, idempotent=True)
            self.assertIsInstance(caught.exception.__cause__, cause or type(None))
        self.assertEqual((says_unknown(own), self.final_count()), (True, 3))

    def test_conflict_error_of_the_application_repeats_no_commit(self) -> None:
        def interrupt(connection: socket.socket) -> None:
            connection.recv(1)
            raise ConflictError

        client = self.connect()
        self.after_data(client, interrupt)
        with self.assertRaises(ConflictError) as caught:
            transact(client, lambda root: setattr(root["counter"], "value", root["counter"].value + 1))
        self.assertEqual((says_unknown(caught.exception), self.final_count()), (True, 1))

    def test_object_whose_change_was_interrupted_is_stored_by_the_next_call(self) -> None:
        def interrupt(_: Cell) -> None:
            del client.note_change
            raise KeyboardInterrupt

        client = self.connect()
        client.note_change = interrupt
        self.assertRaises(KeyboardInterrupt, transact, client, lambda root: setattr(root["counter"], "value", 1))
        transact(client, lambda root: setattr(root["counter"], "value", 2))
        self.assertEqual(self.final_count(), 2)


logging.getLogger("packmaster").setLevel(logging.ERROR)
cluster = Cluster()
try:
    # The socket of an interrupted attempt to connect may be left to the garbage collector.
    passed = unittest.main(exit=False, verbosity=2, warnings="ignore").result.wasSuccessful()
finally:
    for node in range(3):
        cluster.kill(node)
if not passed:
    sys.exit(f"the logs of the nodes are in {cluster.dir}")
shutil.rmtree(cluster.dir)
