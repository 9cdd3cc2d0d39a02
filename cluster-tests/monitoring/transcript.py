"""Writes the transcript of the README: a failover and a pack under load, on a cluster made with `serve` and `join`."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from playground import BINARY, ROOT, wait_for

PORT_BASE = int(os.environ.get("PORT_BASE", "2972"))
LOAD_S = 3
COLUMNS = 100
transcript = []


def packmaster(directory, words):
    return subprocess.run([BINARY, *words.split()], cwd=directory, stdout=subprocess.PIPE, text=True, check=True).stdout


def start(stack, directory, words):
    """Starts packmaster in a new directory, and waits until it is ready."""
    directory.mkdir()
    log = stack.enter_context((directory.parent / f"{directory.name}.log").open("w"))
    process = subprocess.Popen([BINARY, *words.split()], cwd=directory, stdout=subprocess.PIPE, stderr=log, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    assert any(line.startswith("Ready") for line in process.stdout), Path(log.name).read_text()
    return process


def invitation(home, options=""):
    return packmaster(home / "n1", f"invite {options}").strip().removeprefix("packmaster ")


def start_node(stack, home, number):
    words = "serve --file shop.durus" if number == 1 else invitation(home)
    port = PORT_BASE + number - 1
    addresses = f"--port {port} --peer 127.0.0.1:{port + 1000} --http 127.0.0.1:{port + 2000} --advertise 127.0.0.1"
    return start(stack, home / f"n{number}", f"{words} {addresses}")


def record(command, comment="", output=""):
    transcript.append(f"$ {command:<44}# {comment}" if comment else f"$ {command}")
    for line in output.splitlines():
        transcript.extend(textwrap.wrap(line, COLUMNS))


with contextlib.ExitStack() as stack:
    home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    master, *_ = [start_node(stack, home, number) for number in (1, 2, 3)]
    start(stack, home / "app", f"{invitation(home, '--proxy')} --listen {home}/app/proxy.sock")
    wait_for("three nodes in sync", lambda: "all nodes are in sync" in packmaster(home / "n2", "ctl status"))

    script = Path(__file__).with_name("counter.py")
    words = [sys.executable, script, "proxy.sock"]
    client = subprocess.Popen(words, cwd=home / "app", stdout=subprocess.PIPE, text=True)
    stack.callback(client.kill)
    record("python counter.py proxy.sock &", "a stock Durus client that commits without a pause")
    time.sleep(LOAD_S)

    assert "n1 is master" in packmaster(home / "n2", "ctl status")
    master.send_signal(signal.SIGKILL)
    record(f"kill -9 {master.pid}", "n1, the master")
    time.sleep(LOAD_S)
    for words in (f"ctl history --since {LOAD_S + 1}s", "ctl pack --wait"):
        record(f"packmaster {words}", output=packmaster(home / "n2", words))

    client.terminate()
    record("kill %1", output=client.communicate()[0])
    assert client.returncode == 0, "the client has failed, or has lost a commit"

readme = ROOT / "README.md"
block = "```console\n" + "\n".join(line.rstrip() for line in transcript) + "\n```"
text, count = re.subn(r"```console\n.*?\n```", lambda _: block, readme.read_text(), flags=re.DOTALL)
assert count == 1, "the README must have exactly one block of the kind `console`"
readme.write_text(text)
print(block)
