"""Asks who gets in. `within` are the words that put a command of this machine into the network of a host or a pod."""
import sys
from collections.abc import Sequence
from typing import Any

from common import BINARY, WORKLOADS, attempt, run

NOBODY = 65534
# It changes its user after the imports, because that user may be unable to read this Python.
CLIENT = """
import encodings.idna, os, socket, sys
import common
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
socket.setdefaulttimeout(common.LIMIT_S)
try:
    common.connect(sys.argv[1]).get_root().keys()
    print('in')
except common.LOST:
    print('out')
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


def problems(status: dict[str, Any]) -> set[str]:
    return {problem['code'] for problem in status['problems']}
