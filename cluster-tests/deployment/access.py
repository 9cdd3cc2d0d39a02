"""Asks who gets in. `within` are the words that put a command of this machine into the network of a host or a pod."""
import sys
from collections.abc import Sequence
from typing import Any

from common import BINARY, WORKLOADS, Failed, attempt, run

NOBODY = 65534
# It changes its user after the imports, because that user may be unable to read this Python.
CLIENT = """
import encodings.idna, os, socket, sys
import common
from durus.client_storage import ClientStorage
from durus.error import DurusKeyError
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
socket.setdefaulttimeout(common.LIMIT_S)
try:
    ClientStorage(address=common.address_of(sys.argv[1])).load(bytes(8))
    print('in')
except DurusKeyError:  # The database has no root yet.
    print('in')
except (AssertionError, *common.LOST):  # A refused connection is an AssertionError.
    print('out')
"""
# In TLS 1.3, the server's verdict on a client's certificate comes after the handshake.
MEMBER = """
import socket, ssl, sys
import common
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname = False
context.load_verify_locations(f'{sys.argv[2]}/ca.pem')
context.load_cert_chain(f'{sys.argv[2]}/cert.pem', f'{sys.argv[2]}/key.pem')
with context.wrap_socket(socket.create_connection(common.address_of(sys.argv[1]), common.LIMIT_S)) as connection:
    socket.socket.shutdown(connection, socket.SHUT_WR)
    connection.recv(1)
"""


def network_of(pid: int) -> list[str]:
    return ['nsenter', '--net', f'--target={pid}']


def reads(within: Sequence[str], address: str) -> bool:
    """Whether a stock client of the user nobody reads the database. A client that may read may also write."""
    printed = run(*within, sys.executable, '-B', '-c', CLIENT, address, NOBODY, cwd=WORKLOADS)
    return {'in\n': True, 'out\n': False}[printed]


def enters_peer_port(within: Sequence[str], address: str, certificate: object = None) -> bool:
    """Whether the node answers `ctl` with the certificate in this directory, or without one."""
    options = ['--tls', certificate] if certificate else []
    done = attempt(*within, BINARY, 'ctl', 'history', '--node', address, *options)
    assert done.returncode != 2, f'the command is wrong: {done.stderr}'
    return done.returncode == 0


def is_revoked(within: Sequence[str], address: str, certificate: object) -> bool:
    """Whether the peer port refuses a member's certificate as revoked, or accepts it. `ctl` cannot use such a one."""
    try:
        run(*within, sys.executable, '-B', '-c', MEMBER, address, certificate, cwd=WORKLOADS)
    except Failed as error:
        if 'ALERT_CERTIFICATE_REVOKED' not in str(error):
            raise
        return True
    return False


def problems(status: dict[str, Any]) -> set[str]:
    return {problem['code'] for problem in status['problems']}
