"""Connects a stock Durus client to a listener with TLS. Copy this file into your application; see CLIENTS.md."""

import types

from durus.storage_server import HostPortAddress


class TLSAddress(HostPortAddress):
    """For `ClientStorage(address=...)`. `context` is an `ssl.SSLContext`."""

    def __init__(self, host, port, context):
        super().__init__(host, port)
        self.context = context

    def get_connected_socket(self):
        plain = super().get_connected_socket()
        if plain is None:
            return None
        tls = self.context.wrap_socket(plain, server_hostname=self.host)
        # Durus takes whatever has `read` for a file, and would fail when an answer arrives in several pieces.
        return types.SimpleNamespace(recv=tls.recv, send=tls.send, close=tls.close)
