"""Creates and drops many objects through one connection, and prints which oids it was given as one line of JSON."""
import argparse
import json

import common
from durus.persistent import Persistent
from durus.serialize import pack_record
from durus.utils import str_to_int8

BATCH = 10_000


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", required=True)
    parser.add_argument("--objects", type=int, required=True)
    options = parser.parse_args()
    connection = common.connect(options.port)
    storage = connection.get_storage()
    storage.oid_pool_size = 250
    given, first_reuse = set(), None
    for created in range(0, options.objects, BATCH):
        oids = [storage.new_oid() for _ in range(BATCH)]
        if first_reuse is None and (reused := given.intersection(oids)):
            first_reuse = {"after objects": created, "lowest oid": str_to_int8(min(reused))}
        given.update(oids)
        storage.begin()
        for oid in oids:
            storage.store(oid, pack_record(oid, b"", b""))
        storage.end(lambda removed: None)
        # A live object above the others, so that the offset map has a slot for each of them.
        if first_reuse is None:
            connection.root["newest"] = Persistent()
            connection.commit()
    print(json.dumps({"first reuse": first_reuse, "greatest oid": str_to_int8(max(given))}))


if __name__ == "__main__":
    main()
