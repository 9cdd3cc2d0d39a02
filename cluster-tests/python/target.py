"""The cluster that tests/security/attacks.rs describes in the first argument, and ways to talk to its first node."""

import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time

TARGET = json.loads(sys.argv[1])
TLS, PORTS = TARGET["tls"], TARGET["ports"]
HOST = "127.0.0.1"
# Only a failing test waits that long.
PATIENCE_S = 30

os.chdir(TARGET["dir"])
os.environ["PATH"] = os.path.dirname(TARGET["binary"]) + ":" + os.environ["PATH"]
os.environ["PACKMASTER_NODES"] = f"{HOST}:{PORTS['peer']}"
os.environ["PACKMASTER_TLS"] = "certs/admin-tester" if TLS else ""


def shell(line, check=True):
    done = subprocess.run(line, shell=True, input="", capture_output=True, text=True, errors="replace")
    assert done.returncode == 0 or not check, done
    return done.stdout if check else done.stdout + done.stderr


def ctl(words):
    return json.loads(shell(f"packmaster ctl {words} --output json"))


def log():
    with open("n1.log") as file:
        return file.read()


def wait_for(found):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := found()):
        assert time.monotonic() < deadline
        time.sleep(0.03)
    return result


def reload():
    """Returns when the peer port and the five other ports with TLS have read their files."""
    before = len(log())
    os.kill(TARGET["pids"][0], signal.SIGHUP)
    wait_for(lambda: log()[before:].count("its files for TLS again") >= 5 and "use the changed files" in log()[before:])


def context(certificate=None):
    """Believes any server. `certificate` is a directory in certs/."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.check_hostname, made.verify_mode = False, ssl.CERT_NONE
    if certificate:
        made.load_cert_chain(f"certs/{certificate}/cert.pem", f"certs/{certificate}/key.pem")
    return made


def connect(port, certificate=None, tls=TLS, source=HOST):
    """`port` is a number or a name."""
    connection = socket.create_connection((HOST, PORTS.get(port, port)), PATIENCE_S, (source, 0))
    return context(certificate).wrap_socket(connection) if tls else connection


def receive(connection, count):
    data = b""
    while len(data) < count:
        more = connection.recv(count - len(data))
        if not more:
            raise EOFError
        data += more
    return data


def until_closed(connection):
    """Everything that still arrives. Raises TimeoutError if the node keeps the connection."""
    data = b""
    try:
        while more := connection.recv(65536):
            data += more
    except (ConnectionError, ssl.SSLError):
        pass
    return data


def get(connection, path, method="GET", headers=None):
    """Returns status, headers and text."""
    client = http.client.HTTPConnection(HOST)
    client.sock = connection
    client.request(method, path, headers=headers or {})
    answer = client.getresponse()
    return answer.status, answer.headers, answer.read().decode()
