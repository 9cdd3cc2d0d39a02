"""Removed objects, as clients see them after a pack.

Runs one case with stock clients against the servers at --ports: one stock `durus -s`, or the nodes of a cluster, over
which the clients are spread. Prints what the clients saw as one line of JSON. The cases are the same for both kinds of
server: the test compares the two answers.
"""
import argparse
import json
import time

from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.error import ConflictError, DurusKeyError
from durus.persistent import Persistent
from durus.persistent_dict import PersistentDict
from durus.utils import int8_to_str, str_to_int8

import common


def outcome(work):
    """The result, or the name of the exception."""
    try:
        return work()
    except (ConflictError, KeyError) as error:
        return type(error).__name__


class Servers(object):
    """Connects each new client to the next server, and packs."""

    def __init__(self, ports):
        self.ports = ports
        self.count = 0

    def storage(self):
        self.count += 1
        return ClientStorage(host=common.HOST, port=self.ports[self.count % len(self.ports)])

    def connect(self):
        return Connection(self.storage())

    def pack(self, gone):
        """Packs, and waits until no server has the object with this oid. New clients ask for it, so that the other
        clients are told of nothing meanwhile."""
        storage = self.storage()
        storage.pack()
        storage.close()
        deadline = time.time() + common.LIMIT_S
        for port in self.ports:
            storage = ClientStorage(host=common.HOST, port=port)
            while outcome(lambda: storage.load(gone)) != 'DurusKeyError':
                # A new client each time: one that has loaded the object would still count as its holder.
                assert time.time() < deadline, 'the pack takes too long'
                time.sleep(0.05)
                storage.close()
                storage = ClientStorage(host=common.HOST, port=port)
            storage.close()


def leaf(name):
    made = Persistent()
    made.name = name
    return made


def number(oid):
    return str_to_int8(oid)


def family(servers, *names):
    """A connection that has stored root[name] for each name, and root['last'], which keeps a greater oid in use."""
    connection = servers.connect()
    root = connection.get_root()
    for name in names:
        root[name] = leaf(name)
        connection.commit()
    root['last'] = leaf('last')
    connection.commit()
    return connection


def unlink(connection, *names):
    for name in names:
        del connection.get_root()[name]
    connection.commit()


def dead_object_loads(servers):
    """Loads of removed objects: by a new client, and by one that has a ghost, before and after it was told."""
    maker = family(servers, 'ghost', 'held')
    holder = servers.connect()
    ghost, held = holder.get_root()['ghost'], holder.get_root()['held']
    held.name
    assert ghost._p_is_ghost() and not held._p_is_ghost()
    unlink(maker, 'ghost', 'held')
    servers.pack(ghost._p_oid)
    new = servers.connect()
    return {
        'get() by a new client': outcome(lambda: new.get(ghost._p_oid)),
        'load() by a new client': outcome(lambda: new.get_storage().load(ghost._p_oid)),
        'loaded object before the sync': held.name,
        'ghost before the sync': outcome(lambda: ghost.name),
        'sync': outcome(holder.abort),
        'ghost after the sync': outcome(lambda: ghost.name),
        'loaded object is a ghost after the sync': held._p_is_ghost(),
        'loaded object after the sync': outcome(lambda: held.name),
        'remaining keys': sorted(holder.get_root().keys()),
    }


def invalidations(servers):
    """Every client is told once of every removed object that it has loaded."""
    names = ['gone%d' % at for at in range(5)]
    maker = family(servers, *names)
    gone = sorted(number(maker.get_root()[name]._p_oid) for name in names)
    clients = [servers.storage() for _ in range(3)]
    for client in clients:
        for oid in gone:
            client.load(int8_to_str(oid))
    unlink(maker, *names)
    # Before the pack, the clients are told that the root has changed.
    for client in clients:
        client.sync()
    servers.pack(int8_to_str(gone[0]))
    told = [sorted(number(oid) for oid in client.sync()) for client in clients]
    again = [client.sync() for client in clients]
    return {
        'all clients are told the same': told[0] == told[1] == told[2],
        'all removed oids are announced': told[0] == gone,
        'nothing is announced again': again == [[], [], []],
        'load of a removed object': outcome(lambda: clients[0].load(int8_to_str(gone[0]))),
    }


def invalidations_above_the_highest(servers):
    """The same for removed objects with greater oids than any that is left."""
    maker = family(servers)
    root = maker.get_root()
    root['a'], root['b'] = leaf('a'), leaf('b')
    maker.commit()
    gone = sorted(number(root[name]._p_oid) for name in 'ab')
    holder = servers.connect()
    held = [holder.get_root()[name] for name in 'ab']
    assert [each.name for each in held] == ['a', 'b']
    unlink(maker, 'a', 'b')
    holder.abort()
    servers.pack(int8_to_str(gone[0]))
    told = [number(oid) for oid in holder.get_storage().sync()]
    return {'announced': [oid in told for oid in gone]}


def holes(servers):
    """The order in which a server gives out the oids that a pack has freed."""
    names = ['x%d' % at for at in range(6)]
    maker = family(servers, *names)
    gone = [number(maker.get_root()[name]._p_oid) for name in names]
    unlink(maker, *names)
    maker.get_storage().close()
    servers.pack(int8_to_str(gone[0]))
    client = servers.storage()
    # A stock server discards free oids if it is asked for some before any client has synced.
    client.sync()
    first = first_free(client, gone)
    taken = [first] + [number(client.new_oid()) for _ in range(len(gone) - 1)]
    return {'reused': [oid in gone for oid in taken], 'descending': taken == sorted(taken)[::-1]}


def first_free(client, gone, limit_s=common.LIMIT_S):
    """The first of these oids that the server gives out, or None. Takes one oid after the other."""
    client.oid_pool_size = 1
    deadline = time.time() + limit_s
    while time.time() < deadline:
        oid = number(client.new_oid())
        if oid in gone:
            return oid
        time.sleep(0.02)
    return None


def resurrection_of_a_read_object(servers):
    """A client links an object again that it has read, and that was unlinked and removed by a pack meanwhile."""
    maker = family(servers, 'x')
    holder = servers.connect()
    root = holder.get_root()
    held = root['x']
    holder.abort()
    held.name
    root['other'] = leaf('other')
    unlink(maker, 'x')
    holder.abort()
    held.name
    servers.pack(held._p_oid)
    root['again'] = held
    told = outcome(holder.commit)
    outcome(holder.abort)
    return dict(after_a_resurrection(servers, held), commit=told, held=outcome(lambda: held.name))


def resurrection_of_an_unread_object(servers):
    """The same by a client that has the object in its cache, but has not read it in this transaction."""
    maker = family(servers, 'x')
    holder = servers.connect()
    root = holder.get_root()
    held = root['x']
    held.name
    unlink(maker, 'x')
    holder.abort()
    servers.pack(held._p_oid)
    root['again'] = held
    told = outcome(holder.commit)
    outcome(holder.abort)
    return dict(after_a_resurrection(servers, held), commit=told)


def resurrection_after_being_told(servers):
    """The same by a client that has synced since the pack, and so was told."""
    maker = family(servers, 'x')
    holder = servers.connect()
    root = holder.get_root()
    held = root['x']
    held.name
    unlink(maker, 'x')
    servers.pack(held._p_oid)
    holder.abort()
    root['again'] = held
    told = outcome(holder.commit)
    outcome(holder.abort)
    return dict(after_a_resurrection(servers, held), commit=told)


def after_a_resurrection(servers, held):
    """Whether the removed object is linked again, and what another client reads then."""
    root = servers.connect().get_root()
    linked = 'again' in root.keys()
    reads = outcome(lambda: root['again'].name) if linked else 'not linked'
    return {'linked': linked, 'read by another client': reads}


def change_of_a_dead_object(servers):
    """A client changes an object that is unlinked and removed by a pack before the client commits."""
    maker = family(servers, 'x')
    holder = servers.connect()
    held = holder.get_root()['x']
    holder.abort()
    held.name = 'changed'
    unlink(maker, 'x')
    servers.pack(held._p_oid)
    told = outcome(holder.commit)
    outcome(holder.abort)
    return {
        'commit': told,
        'load by a new client': outcome(lambda: servers.storage().load(held._p_oid)),
        'read by the old client': outcome(lambda: held.name),
    }


def kept_object(servers: Servers) -> dict[str, object]:
    """A client was told that an object is removed, and keeps its ghost. Others create objects. Then it leaves."""
    maker = family(servers, 'x', 'y')
    holder = servers.connect()
    held = holder.get_root()['x']
    held.name
    unlink(maker, 'x', 'y')
    maker.get_storage().close()
    servers.pack(held._p_oid)
    holder.abort()
    taker = servers.connect()
    taker.get_root()['new'] = made = [leaf('new') for _ in range(100)]
    taker.commit()
    holder.abort()
    saw: dict[str, object] = {'kept object': outcome(lambda: held.name)}
    holder.get_storage().close()
    is_reused = held._p_oid in [new._p_oid for new in made]
    return dict(saw, reused=is_reused or first_free(servers.storage(), [number(held._p_oid)]) is not None)


def idle_clients(servers: Servers) -> dict[str, object]:
    """A client of each server loads an object and never syncs again. Others make and drop objects between packs."""
    maker = family(servers, *('x%d' % port for port in servers.ports))
    idle = [servers.connect() for _ in servers.ports]
    held = [client.get_root()['x%d' % port] for client, port in zip(idle, servers.ports)]
    names = [each.name for each in held]
    unlink(maker, *names)
    servers.pack(held[0]._p_oid)
    used: list[int] = []
    for _ in range(4):
        maker.get_storage().close()
        maker = servers.connect()
        made = maker.get_root()['made'] = [leaf('made') for _ in range(300)]
        maker.commit()
        used += [number(each._p_oid) for each in made]
        unlink(maker, 'made')
        servers.pack(made[0]._p_oid)
    result: dict[str, object] = {
        'greatest oid': max(used),
        'reused': len(used) - len(set(used)),
        'reused while cached': sorted(set(used) & {number(each._p_oid) for each in held}),
        'before the sync': [each.name for each in held] == names,
    }
    for client in idle:
        client.abort()
    return dict(result, told=all(each._p_is_ghost() for each in held))


CASES = [dead_object_loads, invalidations, invalidations_above_the_highest, holes,
         resurrection_of_a_read_object, resurrection_of_an_unread_object, resurrection_after_being_told,
         change_of_a_dead_object, kept_object, idle_clients]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument('case', choices=[case.__name__ for case in CASES])
    parser.add_argument('--ports', required=True)
    options = parser.parse_args()
    servers = Servers([int(port) for port in options.ports.split(',')])
    case = [case for case in CASES if case.__name__ == options.case][0]
    print(json.dumps(case(servers)))


if __name__ == '__main__':
    main()
