"""Builds the wheel of deploy/python, installs it in a temporary directory, and runs the tests beside this file against it."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
VERSIONS = ["3.9", "3.10", "3.11", "3.12", "3.13"]
TESTS = ["argument_tests.py", "tests.py", "read_ahead_tests.py", "turn_tests.py", "retry_tests.py", "kept_tests.py"]
# Stock Durus cannot commit under Python 3.13.0, where this attribute is read-only.
PROBE = "import io, pickle, pip; pickle.Pickler(io.BytesIO()).persistent_id = int"


def run(*command, **environment):
    command = ["setpriv", "--pdeathsig", "KILL", *command]
    subprocess.run(command, check=True, stdout=sys.stderr, env={**os.environ, **environment})


def pip(python, *arguments):
    run(python, "-m", "pip", "--quiet", "--no-input", "--disable-pip-version-check", *arguments)


def find(version):
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    for python in [*pyenv.glob(f"versions/{version}.*/bin/python"), shutil.which(f"python{version}")]:
        if python and subprocess.run([python, "-c", PROBE], capture_output=True).returncode == 0:
            return python
    return None


def main(scratch):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="packmaster")
    parser.add_argument("--first-port", default="11960", help="the first of 12 free ports")
    parser.add_argument("--all-pythons", action="store_true", help="3.9 to 3.13; default: this Python, which must have Durus")
    options = parser.parse_args()
    source = shutil.copytree(HERE.parents[2] / "deploy/python", scratch / "source")
    pip(sys.executable, "wheel", "--no-deps", "--wheel-dir", scratch, source)
    (wheel,) = scratch.glob("packmaster-*-py3-none-any.whl")
    pythons = {version: find(version) for version in VERSIONS} if options.all_pythons else {"this": sys.executable}
    for name, python in pythons.items():
        if python:
            pip(python, "install", "--target", scratch / name, wheel, *([] if options.all_pythons else ["--no-deps"]))
            cluster = {"PACKMASTER_BIN": options.binary, "FIRST_PORT": options.first_port}
            tools = ["pytest", "gevent", "gunicorn"]
            pip(python, "install", "--prefer-binary", "--target", scratch / f"pytest-{name}", *tools)
            paths = f"{scratch / name}:{scratch}/pytest-{name}"
            for tests in TESTS:
                run(python, "-B", HERE / tests, PYTHONPATH=scratch / name, **cluster)
            for tests in ["interrupt_tests.py", "fork_tests.py"]:
                run(python, "-B", HERE / tests, PYTHONPATH=paths, **cluster)
            run(python, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider", HERE / "test_plugin.py", PYTHONPATH=paths, **cluster)
    print(json.dumps({name: "passed" if python else "skipped: no Python that can run Durus" for name, python in pythons.items()}))


with tempfile.TemporaryDirectory() as directory:
    main(Path(directory))
