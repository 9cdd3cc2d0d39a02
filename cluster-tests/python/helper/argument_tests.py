"""Tests of wrong arguments, which need no cluster. run.py starts them."""

import ipaddress
import pathlib
import socket
import ssl
import unittest

from durus.connection import Connection
from durus.storage import MemoryStorage
from packmaster import ClientStorage, Unavailable, transact


class Tests(unittest.TestCase):
    def setUp(self):
        closed = socket.socket()
        self.addCleanup(closed.close)
        closed.bind(("127.0.0.1", 0))
        self.address = closed.getsockname()

    def test_a_wrong_type_is_named(self):
        wrong = {
            "tls": [True, 1, 2972, "2972", "", "/etc/ca.pem", pathlib.Path("ca.pem"), ssl.SSLContext, {"ca": "ca.pem"}],
            "timeout": ["5", "/run/durus.sock", self.address, True],
            "retry_for": ["30", None],
            "read_ahead": ["4MiB", None, True],
            "label": [b"worker", 7],
            "host": [127, b"db1"],
            "port": [True, 2972.0, "durus"],
        }
        for name, values in wrong.items():
            for value in values:
                for place in [{"address": self.address}, {"addresses": [self.address]}]:
                    with self.subTest(name=name, value=value), self.assertRaisesRegex(TypeError, f"^{name} must"):
                        ClientStorage(**{"retry_for": 0, **place, name: value})
        for name in ["address", "addresses"]:
            for value in [2972, b"db1:2972"]:
                self.assertRaisesRegex(TypeError, f"^{name} must", ClientStorage, **{name: value})

    def test_a_label_that_a_node_would_change_is_refused(self):
        for label in ["a\nb", 'a"b', "ä" * 33, "\udc80"]:
            self.assertRaisesRegex(ValueError, "^label is", ClientStorage, [self.address], label=label)

    def test_transact_names_a_wrong_type(self):
        connection = Connection(MemoryStorage())
        self.assertRaisesRegex(TypeError, "^connection must", transact, connection.storage, print)
        self.assertRaisesRegex(TypeError, "^attempts must", transact, connection, print, attempts="3")
        self.assertRaisesRegex(TypeError, "^idempotent must", transact, connection, print, idempotent="no")

    def test_the_second_place_takes_only_a_context_or_a_port(self):
        for value in [True, "/etc/ca.pem"]:
            self.assertRaisesRegex(TypeError, "^tls must", ClientStorage, [self.address], value)
            self.assertRaisesRegex(TypeError, "^tls must", ClientStorage, "db1", value, self.address)
        self.assertRaisesRegex(TypeError, "port must", ClientStorage, "db1", 2972.0)

    def test_right_types_get_as_far_as_the_connection(self):
        for tls in [None, False, ssl.create_default_context()]:
            self.assertRaises(Unavailable, ClientStorage, [self.address], tls, 1, 0)
            self.assertRaises(Unavailable, ClientStorage, address=self.address, tls=tls, timeout=None, retry_for=0.0)
        host, port = self.address
        self.assertRaises(Unavailable, ClientStorage, host=ipaddress.ip_address(host), port=port, retry_for=0)


unittest.main(verbosity=2)
