"""Serves one S3 store (moto), with the bucket `bucket`, on the loopback interfaces of several pods.

    kube_s3.py PORT NETWORK-NAMESPACE...

Prints `ready` when it listens in all of them.
"""
import ctypes
import signal
import sys
from http.client import HTTPConnection

from moto.server import ThreadedMotoServer

CLONE_NEWNET = 0x40000000


def enter(namespace: str) -> None:
    """Moves this thread, and the threads that it starts from now on."""
    with open(namespace) as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f'cannot enter {namespace}')


def main() -> None:
    port = int(sys.argv[1])
    for namespace in sys.argv[2:]:
        enter(namespace)
        ThreadedMotoServer('127.0.0.1', port, verbose=False).start()
    connection = HTTPConnection('127.0.0.1', port)
    connection.request('PUT', '/bucket')
    assert connection.getresponse().status == 200
    print('ready', flush=True)
    signal.pause()


main()
