"""The tests of an application that has installed packmaster. run.py starts them with pytest."""

import subprocess
import sys

import packmaster
import pytest
from durus.connection import Connection
from durus.persistent_dict import PersistentDict
from durus.persistent_list import PersistentList


def test_a_stock_client_goes_through_everything(packmaster_cluster):
    cluster = packmaster_cluster
    client, masters = cluster.connect(), [cluster.master]
    for step in cluster.kill_master, cluster.kill_master, cluster.promote:
        client.root[len(masters)] = PersistentDict()
        client.commit()
        masters.append(step())
        assert masters[-2] != masters[-1] == cluster.master
    cluster.pack()
    client.abort()
    assert sorted(client.root) == sorted(cluster.connect().root) == [1, 2, 3]
    assert cluster.status()["generation"]["number"] == 2
    with pytest.raises(RuntimeError, match="n9"):
        cluster.promote("n9")


def test_pack_leaves_an_empty_database_empty(packmaster_cluster):
    packmaster_cluster.pack()
    storage = packmaster.ClientStorage(packmaster_cluster.addresses)
    assert type(Connection(storage, root_class=PersistentList).root) is PersistentList


class TestWithData:
    @pytest.fixture
    def packmaster_file(self, tmp_path):
        connection = Connection(str(tmp_path / "site ü.durus"))
        connection.root["count"] = 7
        connection.commit()
        connection.storage.close()
        return tmp_path / "site ü.durus"

    def test_the_module_loses_its_node(self, packmaster_cluster):
        packmaster_cluster.promote("n1")
        client = Connection(packmaster.ClientStorage(packmaster_cluster.addresses))
        packmaster_cluster.kill_master()
        assert packmaster.transact(client, lambda root: root.pop("count")) == 7
        assert "count" not in packmaster_cluster.connect().root


def test_python_runs_the_program_of_the_same_version():
    from importlib.metadata import version

    printed = subprocess.check_output([sys.executable, "-m", "packmaster", "--version"], text=True)
    assert printed.split()[:2] == ["packmaster", version("packmaster")]
