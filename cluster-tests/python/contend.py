"""Stock clients that change shared objects: each transaction reads some counters, increments one, and commits.

Each client is a process. For every transaction it chooses random counters of the list root['contend']. After a conflict
it continues with its next transaction. The workloads are
* `own`: reads and writes only the client's own counter.
* `others`: reads random counters, and writes the client's own.
* `hot`: reads random counters, and writes one of them.

Prints the number of committed transactions, and of conflicts by the place where they appeared, as one line of JSON:
`read`, at a load; `told`, in the client, when a commit told it what had changed; `refused`, in the server. At the end
each counter must equal the number of its commits.
"""
import argparse
import json
import multiprocessing
import random
import time

from durus.error import ReadConflictError, WriteConflictError
from durus.persistent import Persistent
from durus.persistent_list import PersistentList

import common


class Counter(Persistent):

    def __init__(self):
        self.count = 0


def make(port, count):
    connection = common.connect(port)
    connection.get_root()['contend'] = PersistentList([Counter() for _ in range(count)])
    connection.commit()
    common.close(connection)


def transact(connection, workload, nth, draw, reads):
    """Does everything but the commit. Returns the index of the counter that was incremented."""
    counters = connection.get_root()['contend']
    drawn = [draw.randrange(len(counters)) for _ in range(reads)]
    if workload == 'own':
        drawn = []
    for place in drawn:
        counters[place].count
    own = drawn[0] if workload == 'hot' else nth
    counters[own].count += 1
    return own


def client(nth, port, workload, reads, seconds, answers):
    counts = {'committed': 0, 'read': 0, 'told': 0, 'refused': 0}
    counted = {}
    draw = random.Random(nth)
    connection = common.connect(port)
    until = time.monotonic() + seconds
    begun = time.monotonic()
    while time.monotonic() < until:
        try:
            place = transact(connection, workload, nth, draw, reads)
            connection.commit()
            counts['committed'] += 1
            counted[place] = counted.get(place, 0) + 1
        except ReadConflictError:
            counts['read'] += 1
            connection.abort()
        except WriteConflictError as error:
            # An error that the client raises has the oids that it had read. One for the server's answer has none.
            counts['told' if error.oids else 'refused'] += 1
            connection.abort()
    answers.put((counts, counted, time.monotonic() - begun))
    common.close(connection)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('--ports', required=True, help='comma-separated; clients are spread over them')
    parser.add_argument('--clients', type=int, default=8)
    parser.add_argument('--workload', choices=['own', 'others', 'hot'], required=True)
    parser.add_argument('--objects', type=int, default=64)
    parser.add_argument('--reads', type=int, default=3)
    parser.add_argument('--seconds', type=float, default=4)
    options = parser.parse_args()
    ports = [int(port) for port in options.ports.split(',')]
    make(ports[0], options.objects)
    # Forked clients start together, so that they contend for the whole time.
    multiprocessing.set_start_method('fork')
    answers = multiprocessing.Queue()
    clients = []
    for nth in range(options.clients):
        words = (nth, ports[nth % len(ports)], options.workload, options.reads, options.seconds, answers)
        clients.append(multiprocessing.Process(target=client, args=words))
        clients[-1].start()
    heard = [answers.get() for _ in clients]
    for process in clients:
        process.join()
    connection = common.connect(ports[0])
    found = [counter.count for counter in connection.get_root()['contend']]
    common.close(connection)
    expected = [sum(counted.get(place, 0) for _, counted, _ in heard) for place in range(len(found))]
    assert found == expected, 'committed %s, found %s' % (expected, found)
    total = {key: sum(counts[key] for counts, _, _ in heard) for key in heard[0][0]}
    total['seconds'] = max(seconds for _, _, seconds in heard)
    total['least'] = min(counts['committed'] for counts, _, _ in heard)
    print(json.dumps(total))


if __name__ == '__main__':
    main()
