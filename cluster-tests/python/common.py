"""Helpers of all workloads: connecting to a server, and reading a file."""
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.file_storage import FileStorage
from durus.utils import ShortRead

# Exceptions of a client whose server goes away. A refused connection is an AssertionError in ClientStorage.
LOST = (ShortRead, OSError)
HOST = '127.0.0.1'
# The limit against hangs, as `LIMIT` in src/wait.rs.
LIMIT_S = 120


def address_of(port):
    """`port` is a port of this machine, HOST:PORT, or the absolute path of a Unix socket."""
    if str(port).startswith('/'):
        return port
    host, _, number = str(port).rpartition(':')
    return host or HOST, int(number)


def connect(port):
    """Connects to the server at this port. Raises an OSError if no server answers."""
    try:
        storage = ClientStorage(address=address_of(port))
    except AssertionError as error:
        raise OSError(str(error))
    return Connection(storage)


def close(connection):
    try:
        connection.get_storage().close()
    except OSError:
        pass  # The connection is already closed.


def add_source_options(parser):
    parser.add_argument('--port', help='read through the server at this port')
    parser.add_argument('--file', help='read this file with stock FileStorage, read-only')


def open_source(options):
    """Opens the stock storage that the options of add_source_options name."""
    assert (options.port is None) != (options.file is None), 'give either --port or --file'
    if options.file is not None:
        return FileStorage(options.file, readonly=True)
    return ClientStorage(address=address_of(options.port))
