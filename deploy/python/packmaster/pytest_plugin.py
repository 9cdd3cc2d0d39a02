"""The fixtures that pytest finds when this package is installed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from .testing import Cluster


@pytest.fixture
def packmaster_file() -> Path | None:
    """The Durus file with which `packmaster_cluster` starts. Override this fixture to name one."""
    return None


@pytest.fixture
def packmaster_cluster(tmp_path_factory: pytest.TempPathFactory, packmaster_file: Path | None) -> Iterator[Cluster]:
    """Three nodes and a proxy for this test alone, with `connect()`, `kill_master()`, `promote()` and `pack()`."""
    with Cluster(tmp_path_factory.mktemp("packmaster"), packmaster_file) as cluster:
        yield cluster
