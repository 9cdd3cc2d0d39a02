"""Runs `stock_suite.py` with the Python module's storage in place of stock Durus's. It takes the same arguments."""
import sys
from pathlib import Path

import durus.client_storage

sys.path.insert(0, str(Path(__file__).parents[2] / "deploy/python"))
import packmaster

durus.client_storage.ClientStorage = packmaster.ClientStorage

import stock_suite

stock_suite.main()
