"""Tests of objects that the application keeps while their oids may go to other objects. run.py starts them."""

import contextlib
import os
import socket
import struct
import subprocess
import sys
import unittest
from unittest import mock

from durus.connection import Connection
from durus.error import ConflictError, ReadConflictError, WriteConflictError
from durus.persistent import ComputedAttribute, Persistent
from durus.persistent_dict import PersistentDict
from durus.utils import int8_to_str
from fixtures import HOST, Cluster, run_tests, wait_for
from packmaster import ClientStorage, ConnectionLost, transact
from packmaster.link import Link
from packmaster.oid_set import FormatError, OidSet


class Cell(Persistent):
    def __init__(self, value):
        self.value = value


class Other(Cell):
    pass


class Total(ComputedAttribute):
    pass


class Base(unittest.TestCase):
    """`client` keeps the cells `kept`, of which it has loaded every other one, and the cell `alive`.

    Every other connection is short, since a node reuses no oid while a connection from before its removal lives.
    """

    count = 40

    def setUp(self):
        self.addresses = self.start_server()
        self.write(lambda root: root.clear())
        self.write(lambda root: root.update(old=[Cell("old") for _ in range(self.count)], total=Total()))
        self.write(lambda root: root.update(alive=Cell("alive"), last=Cell("keeps the holes below the highest oid")))
        self.client = self.connect()
        self.kept, self.alive, self.total = (self.client.root[key] for key in ["old", "alive", "total"])
        self.oids = {cell._p_oid for cell in self.kept}
        self.assertEqual({cell.value for cell in self.kept[::2]} | {self.alive.value}, {"old", "alive"})
        self.assertEqual(self.total.get(lambda: 1), 1)
        self.client.abort()

    def start_server(self):
        cluster.heal()
        return cluster.plain

    def connect(self):
        storage = ClientStorage(self.addresses, read_ahead=0)
        self.addCleanup(storage.close)
        return Connection(storage)

    def write(self, work):
        with contextlib.closing(ClientStorage(self.addresses)) as storage:
            return transact(Connection(storage), work)

    def unlink(self):
        self.write(lambda root: root.update(old=None, total=None))

    def pack(self):
        cluster.ctl("pack", "--wait").check_returncode()

    def remove(self):
        self.unlink()
        self.pack()

    def cut(self):
        self.client.storage._link.socket.shutdown(socket.SHUT_RDWR)

    def reuse(self, make=Cell, write=None):
        """Stores new objects until one has the oid of a kept one."""

        def reuses():
            made = [make("new") for _ in range(500)]
            (write or self.write)(lambda root: root.update(new=made))
            return any(each._p_oid in self.oids for each in made)

        wait_for(reuses)

    def assert_retired(self, cells):
        client = self.client
        for cell in cells:
            client.abort()
            self.assertRaises(ReadConflictError, getattr, cell, "value")
            self.assertRaises(ReadConflictError, setattr, cell, "value", "changed")
            client.abort()
            client.root["link"] = cell
            self.assertRaisesRegex(WriteConflictError, "uses a retired object", client.commit)
        client.abort()
        new = client.root.get("new", [])
        self.assertEqual([each.value for each in new], ["new"] * len(new))
        self.assertFalse(set(map(id, new)) & set(map(id, cells)))

    def assert_only_removed_are_retired(self):
        self.assert_retired(self.kept)
        self.assertRaises(ReadConflictError, lambda: self.total.get(lambda: 2))
        self.assertRaises(ReadConflictError, lambda: self.total.invalidate())
        self.assertIs(self.client.root["alive"], self.alive)
        transact(self.client, lambda _: setattr(self.alive, "value", "changed"))
        self.assertEqual(self.write(lambda root: root["alive"].value), "changed")


class Packs(Base):
    def test_pack_beside_the_link(self):
        link = self.client.storage._link
        self.remove()
        self.assert_only_removed_are_retired()
        self.assertRaisesRegex(ReadConflictError, "start again from the root", lambda: self.kept[0].value)
        self.assertIs(self.client.storage._link, link)

    def test_oids_are_reused_while_the_link_is_lost(self):
        self.cut()
        self.remove()
        self.reuse()
        self.assert_only_removed_are_retired()

    def test_several_packs_and_a_restart_of_all_nodes(self):
        self.cut()
        self.remove()
        self.reuse()
        self.write(lambda root: root.update(new=[]))
        self.pack()
        self.reuse()
        self.pack()
        cluster.copy_disks("", ".unused")
        self.assert_only_removed_are_retired()

    def test_failovers_retire_nothing(self):
        own = Cell("own")
        transact(self.client, lambda root: root.update(own=own))
        for node in range(3):
            cluster.kill(node)
            self.assertEqual(transact(self.client, lambda _: (own.value, self.kept[1].value)), ("own", "old"))
            cluster.heal()
        self.assertEqual(self.client.storage._kept.unverified, {})

    def test_child_asks_with_the_position_of_its_parent(self):
        self.cut()
        self.remove()
        self.reuse()
        if not (pid := os.fork()):
            try:
                self.assert_only_removed_are_retired()
                os._exit(0)
            finally:
                os._exit(1)
        self.assertEqual(os.waitpid(pid, 0)[1], 0)

    def test_own_new_objects_get_the_oids(self):
        self.cut()
        self.remove()
        self.reuse(write=lambda work: transact(self.client, work))
        made = self.client.root["new"]
        self.pack()
        self.assert_only_removed_are_retired()
        self.assertEqual({cell.value for cell in made}, {"new"})

    def test_object_that_one_of_another_class_has_displaced(self):
        twin = self.client.cache.get_instance(self.kept[1]._p_oid, Other, self.client)
        self.cut()
        self.remove()
        self.reuse()
        self.assert_retired([self.kept[1], twin])

    def test_load_that_learns_of_the_pack(self):
        self.remove()
        self.assertRaises(ReadConflictError, lambda: self.kept[1].value)
        self.assert_only_removed_are_retired()

    def test_load_of_another_object_is_a_conflict_only_if_a_retired_one_was_used(self):
        for is_used in [False, True]:
            self.setUp()
            last = self.client.root["last"]
            self.client.abort()
            self.assertEqual(self.kept[0].value if is_used else "old", "old")
            self.write(lambda root: setattr(root["last"], "value", 1))
            self.remove()
            wait_for(lambda: cluster.serves(0))
            with self.assertRaises(ReadConflictError) if is_used else contextlib.nullcontext():
                self.assertEqual(last.value, 1)
            self.client.storage.close()

    def commit_after_a_pack(self, work):
        self.unlink()
        self.client.abort()
        work()
        self.pack()
        wait_for(lambda: cluster.serves(0))
        self.client.commit()

    def test_commit_that_has_read_a_removed_object(self):
        with self.assertRaises(WriteConflictError):
            self.commit_after_a_pack(lambda: setattr(self.alive, "value", self.kept[0].value))

    def test_commit_that_changes_a_removed_object(self):
        self.assertRaises(WriteConflictError, self.commit_after_a_pack, lambda: setattr(self.kept[0], "value", 1))
        self.assert_only_removed_are_retired()

    def test_commit_that_refers_to_a_removed_object(self):
        new = Cell(self.kept[1])
        self.assertRaises(WriteConflictError, self.commit_after_a_pack, lambda: setattr(self.alive, "value", new))
        self.assertIsNone(new._p_oid)
        self.assert_only_removed_are_retired()

    def test_commit_without_removed_objects_is_stored(self):
        new = Cell("new")
        self.commit_after_a_pack(lambda: setattr(self.alive, "value", new))
        self.assertEqual((new.value, self.write(lambda root: root["alive"].value.value)), ("new", "new"))
        self.assert_only_removed_are_retired()

    def test_node_that_cannot_answer_leaves_the_check_of_the_class(self):
        self.cut()
        self.remove()
        self.reuse(Other)
        with mock.patch.object(Link, "ask_reassigned", return_value=None):
            self.client.abort()
        self.assertEqual({type(each) for each in self.client.root["new"]}, {Other})
        for cell in self.kept:
            self.assertRaises(ReadConflictError, getattr, cell, "value")
        self.assertEqual(self.alive.value, "alive")


class LargePack(Base):
    count = 20_000

    def test_every_other_object_stays(self):
        self.write(lambda root: root.update(old=root["old"][::2]))
        self.pack()
        self.client.abort()
        stays = [{cell._p_oid in self.oids for cell in self.kept[first::2]} for first in range(2)]
        self.assertEqual(stays, [{True}, {False}])


class LostCommits(Base):
    def test_disks_are_put_back(self):
        cluster.copy_disks("", ".snapshot")
        lost = [Cell("lost") for _ in range(20)]
        transact(self.client, lambda root: root.update(lost=lost))
        self.oids = {cell._p_oid for cell in lost}
        cluster.copy_disks(".snapshot", "")
        self.reuse()
        self.assert_retired(lost)
        self.assertEqual(self.client.root["alive"].value, "alive")

    def test_restore_of_an_earlier_state(self):
        for is_cut in [False, True]:
            self.setUp()
            seq = int.from_bytes(self.client.storage._link.position[16:24], "big")
            lost = [Cell("lost") for _ in range(20)]
            transact(self.client, lambda root, lost=lost: root.update(lost=lost))
            if is_cut:
                self.cut()
            cluster.ctl("restore", "--at-seq", str(seq), "--yes").check_returncode()
            wait_for(lambda: self.write(lambda root: "lost" not in root))
            self.assert_retired(lost)
            self.assertEqual(self.alive.value, "alive")
            self.client.storage.close()

    def test_new_object_that_has_lost_its_state_gets_no_other(self):
        new = self.client.root["link"] = Cell("lost")
        self.client.root["unpicklable"] = (n for n in [])
        self.assertRaises(TypeError, self.client.commit)
        new._p_set_status_ghost()
        self.oids = {new._p_oid}
        self.client.abort()
        self.cut()
        self.assertRaises(ConnectionLost, self.client.storage.sync)
        self.client.abort()
        self.assertNotIn(new._p_oid, self.oids)
        self.assert_retired([new])


class Sharing(Base):
    def test_second_connection_takes_the_storage_over(self):
        second = Connection(self.client.storage)
        self.write(lambda root: setattr(root["alive"], "value", 1))
        self.assertEqual(transact(second, lambda root: root["alive"].value), 1)
        self.assertRaisesRegex(ValueError, "a storage of its own", self.client.abort)

    def test_crawler_brings_no_record_from_before_a_sync(self):
        crawler = self.client.get_crawler()
        next(crawler), next(crawler)
        self.write(lambda root: [setattr(cell, "value", "changed") for cell in root["old"]])
        self.client.abort()
        self.assertGreater(len(list(crawler)), self.count)
        self.assertEqual({cell.value for cell in self.kept}, {"changed"})


class StockServer(Base):
    """It gives no positions, and reuses an oid as soon as all clients know of its removal."""

    def start_server(self):
        with socket.create_server((HOST, 0)) as free:
            address = free.getsockname()
        self.file = cluster.dir / f"{self._testMethodName}.durus"
        options = [f"--file={self.file}", f"--host={HOST}", f"--port={address[1]}", "--logginglevel=50"]
        server = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "durus", "-s", *options])
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        return [address]

    def pack(self):
        before = self.file.stat().st_ino
        with contextlib.closing(ClientStorage(self.addresses)) as storage:
            storage.pack()

        def is_packed():
            with contextlib.suppress(FileNotFoundError):
                return self.file.stat().st_ino != before

        wait_for(is_packed)

    def test_record_of_another_class_retires_an_object_of_an_earlier_link(self):
        self.cut()
        self.remove()
        self.reuse(lambda value: PersistentDict(value=value))
        self.client.abort()
        for cell in self.kept:
            self.assertRaises(ReadConflictError, getattr, cell, "value")
        self.total.invalidate()
        self.assertRaises(ConflictError, self.client.commit)
        self.client.abort()
        self.assertEqual(transact(self.client, lambda root: {each["value"] for each in root["new"]}), {"new"})

    def test_unused_oid_retires_the_object_that_had_it(self):
        self.remove()
        self.client.abort()
        self.client.root["link"] = [*self.kept, *(Cell("new") for _ in range(500))]
        self.assertRaises(WriteConflictError, self.client.commit)
        self.assert_retired(self.kept)


class Sets(unittest.TestCase):
    def members(self, data, high, keys):
        oids, numbers = OidSet(data), (high << 32 | key << 16 | low for key in keys for low in range(1 << 16))
        return [number & 0xFFFF_FFFF for number in numbers if int8_to_str(number) in oids]

    def test_arrays_and_bitmaps(self):
        header = struct.pack("<II4H2I", 12346, 2, 0, 2, 2, 8191, 0, 0)
        bitmap = header + struct.pack("<3H", 1, 7, 65535) + b"\x02" * 8192
        data = struct.pack("<QI", 2, 0) + bitmap + struct.pack("<I", 5) + bitmap
        for high in [0, 5]:
            self.assertEqual(self.members(data, high, range(3)), [1, 7, 65535, *range(0x20001, 0x30000, 8)])
        self.assertEqual(self.members(data, 1, [0]), [])

    def test_runs_with_and_without_offsets(self):
        for count, offsets in [(3, b""), (4, bytes(16))]:
            header = struct.pack("<HHB", 12347, count - 1, 1) + struct.pack("<2H", 0, 4)
            header += b"".join(struct.pack("<2H", key, 0) for key in range(1, count)) + offsets
            data = struct.pack("<QI", 1, 0) + header + struct.pack("<5H", 2, 3, 2, 65534, 1) + b"\x09\0" * (count - 1)
            self.assertEqual(self.members(data, 0, range(2)), [3, 4, 5, 65534, 65535, 65536 + 9])

    def test_damaged_data(self):
        self.assertNotIn(int8_to_str(0), OidSet(bytes(8)))
        for data in [b"", bytes(9), struct.pack("<QII", 1, 0, 1), struct.pack("<QIII", 1, 0, 12346, 1)]:
            self.assertRaises(FormatError, OidSet, data)


cluster = Cluster()
run_tests(cluster)
