"""The attacks in the table of cluster-tests/ATTACKS.md, in its order. Prints a list of [attack, port, result].

n1 is master, n2 is a slave, and n3 is down. The attacker knows everything that an administrator can see, but has only the
certificate that an attack names.
"""

import json
import os
import re
import select
import socket
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor

from frames import decode, frame
from target import HOST, PATIENCE_S, TARGET, TLS
from target import connect, context, ctl, get, log, receive, reload, shell, until_closed, wait_for

# Fields of Hello, with its lanes.
VERSION, CLUSTER, NODE, BOOT, DISK, LANE, TOKEN, SHOWN, REFUSED, MEMBER, MEMBERS = 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12
PROGRAM_VERSION = 19
LIVE, REQUESTS = 1, 3
# Fields of PeerMessage.
RAFT, FENCE, APPEND, APPEND_REPLY = 1, 3, 20, 21
# Fields of AdminRequest.
ASKED_BY, STATUS, PROMOTE, PAUSE, SET, REMOVE, FILES = 2, 10, 11, 14, 21, 26, 30

TOOL = {VERSION: 1, PROGRAM_VERSION: shell("packmaster --version").split()[1]}
ADMIN, CLIENT = "admin-tester", "client-web"
# The first may connect but is no administrator; the second is in no list.
NEIGHBOUR, OUTSIDER = "127.0.0.2", "127.0.0.9"
REFUSALS = {
    "only connections with TLS": "needs TLS",
    "has not proved": "not from its address",
    "certificate is that of": "wrong certificate",
    "belongs to cluster": "other cluster",
    "is not a member of this cluster. To add it": "no member",
    "needs the role": "role",
}
ROWS = []


class Refused(Exception):
    pass


def result(attempt):
    try:
        return attempt()
    except Refused as why:
        return "refused: " + next((short for part, short in REFUSALS.items() if part in str(why)), str(why))
    except (EOFError, ConnectionError, ssl.SSLEOFError):
        return "closed"
    except ssl.SSLError as error:
        alert = re.search("ALERT_(.*)", error.reason)
        return "alert: " + alert[1].lower().replace("_", " ") if alert else "no handshake"


def attack(what, port, attempt, needs_tls=False):
    ROWS.append([what, port, "-" if needs_tls and not TLS else result(attempt)])


def hear(connection):
    return decode(receive(connection, int.from_bytes(receive(connection, 4), "big")))


def send(connection, data):
    try:
        connection.sendall(data)
    except (ConnectionError, ssl.SSLEOFError):
        pass  # The reason can still be read.


def greet(connection, hello, *messages):
    send(connection, b"".join(map(frame, [hello, *messages])))
    answer = hear(connection)
    if REFUSED in answer:
        assert until_closed(connection) == b""
        raise Refused(answer[REFUSED].decode())
    return answer


def peer(certificate=None, node=1, **how):
    """An attacker without a certificate does not use TLS."""
    return connect(TARGET["peers"][node - 1], certificate, **{"tls": TLS and bool(certificate), **how})


def enter(connection, hello, *messages):
    greet(connection, hello, *messages)
    return "accepted"


def ask(request, certificate=None):
    connection = peer(certificate)
    greet(connection, TOOL, request)
    reply = hear(connection)
    if reply.get(2):
        raise Refused(reply[3].decode())
    return "done"


def closed(connection, data=b"", end=False):
    send(connection, data)
    if end:
        connection.shutdown(socket.SHUT_WR)
    until_closed(connection)
    return "closed"


def hello_of(node):
    own = greet(peer(ADMIN, node), TOOL)
    return {field: own[field] for field in [VERSION, PROGRAM_VERSION, CLUSTER, NODE, BOOT, DISK]}


def make_certificates():
    shell("""set -e
        packmaster cert admin vera --role viewer; packmaster cert admin oskar --role operator; packmaster cert client web
        packmaster cert admin gone --role admin; packmaster cert client lost
        packmaster cert revoke gone; packmaster cert revoke lost
        packmaster cert --dir evil init test; packmaster cert --dir evil node n2; packmaster cert --dir evil client web
        cd certs
        certify() {  # DIRECTORY NAMES DAYS SIGNER'S-CERTIFICATE SIGNER'S-KEY
            mkdir $1; echo subjectAltName=$2 >$1/names
            openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n2 -keyout $1/key.pem |
                openssl x509 -req -CA $4 -CAkey $5 -set_serial 1 -days $3 -extfile $1/names | cat - $4 >$1/cert.pem
        }
        certify expired URI:spiffe://test/node/n2 -1 ca.pem ca.key
        certify other-admin URI:spiffe://other/admin/ann 9 ca.pem ca.key
        certify other-client URI:spiffe://other/client/web 9 ca.pem ca.key
        certify twice URI:spiffe://test/viewer/ann,URI:spiffe://test/admin/ann 9 ca.pem ca.key
        certify child URI:spiffe://test/admin/ann 9 admin-vera/cert.pem admin-vera/key.pem""")
    reload()


def forge_history():
    ask({ASKED_BY: "root\nFORGED", PROMOTE: {1: "n2", 4: "\x1b[2J\nFORGED"}}, "admin-oskar")
    wait_for(lambda: ctl("status")["master"] == "n2")
    make_n1_master()
    history = json.dumps(ctl("history"))
    assert "[2JFORGED" in history and not re.search(r"\\u001b|\\nFORGED", history), history
    assert not re.search("\x1b|\nFORGED", log())
    name = next(entry["asked_by"] for entry in ctl("history")["decisions"] if "FORGED" in entry["why"])
    return "recorded as " + ("its own user" if name.endswith(f"(uid {os.getuid()})") else name)


def make_n1_master():
    wait_for(lambda: all(node["in_step"] and node["eligible"] for node in ctl("status")["nodes"][:2]))
    if ctl("status")["master"] != "n1":
        ctl("promote n1")
    wait_for(lambda: ctl("status")["master"] == "n1")


def administrators():
    attack("a stranger reads the status", "peer", lambda: ask({STATUS: {}}))
    attack("a stranger changes a setting", "peer", lambda: ask({SET: {1: "keep.generations", 2: "2"}}))
    attack("a stranger lists the files, to copy them", "peer", lambda: ask({FILES: {}}))
    attack("a promote in another name, with line ends and escapes", "peer", forge_history)
    for what, certificate, request in [
        ("a viewer promotes", "admin-vera", {PROMOTE: {1: "n2"}}),
        ("a viewer lists the files", "admin-vera", {FILES: {}}),
        ("an operator removes a member", "admin-oskar", {REMOVE: {1: "n3"}}),
        ("a member's certificate for ctl", "node-n2", {STATUS: {}}),
        ("a client's certificate for ctl", CLIENT, {STATUS: {}}),
        ("an administrator of another cluster of the same authority", "other-admin", {STATUS: {}}),
        ("a revoked administrator", "admin-gone", {STATUS: {}}),
        ("a certificate that a viewer has signed", "child", {STATUS: {}}),
    ]:
        attack(what, "peer", lambda: ask(request, certificate), needs_tls=True)
    attack("a stranger asks for the members", "peer", lambda: members(None))
    attack("a client asks for the members", "peer", lambda: members(CLIENT), needs_tls=True)
    attack("a certificate with two names asks for the members", "peer", lambda: members("twice"), needs_tls=True)


def members(certificate):
    connection = peer(certificate)
    send(connection, frame(TOOL))
    return "told" if {MEMBER, MEMBERS, BOOT, DISK} & hear(connection).keys() else "not told"


def take_address_of_n3(n2):
    """Listens where n3 did, and greets n1 with the token that n1 sends there."""
    with socket.create_server((HOST, TARGET["peers"][2])) as listener:
        listener.settimeout(PATIENCE_S)
        while True:
            with listener.accept()[0] as caller:
                first = caller.recv(1, socket.MSG_PEEK)
                if first == b"\x16":
                    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                    server.load_cert_chain("evil/node-n2/cert.pem", "evil/node-n2/key.pem")
                    caller = server.wrap_socket(caller, server_side=True)
                if first and (hello := hear(caller))[NODE] == 1:
                    return enter(peer(), {**n2, NODE: 3, LANE: REQUESTS, SHOWN: hello[TOKEN]})


def false_members():
    n1, n2, status = hello_of(1), hello_of(2), ctl("status")
    own, generation = status["nodes"][0], status["generation"]
    tip = {1: own["epoch"], 2: own["seq"], 3: own["offset"], 4: bytes.fromhex(own["chain"])}
    place = {1: status["epoch"], 2: n1[BOOT], 3: generation["number"], 4: bytes.fromhex(generation["base_hash"]), 5: tip}
    heartbeat = {1: 8, 2: 1, 3: 2}
    for what, to, hello, message in [
        ("a Raft heartbeat with a false commit index", 1, n2, {RAFT: {**heartbeat, 4: 10**6, 8: 10**9}}),
        ("a Raft heartbeat with the greatest term", 1, n2, {RAFT: {**heartbeat, 4: 2**62 - 1}}),
        ("a fence for a later epoch", 1, n2, {FENCE: {1: status["epoch"] + 1}}),
        ("an acknowledgement in a slave's name", 1, {**n2, LANE: REQUESTS}, {APPEND_REPLY: {**place, 6: 1, 10: tip}}),
        ("an append in the master's name", 2, {**n1, LANE: LIVE}, {APPEND: {**place, 6: b"a pickle", 7: tip}}),
    ]:
        attack(what, "peer", lambda: enter(peer(node=to), hello, message))
    attack("a node of another cluster", "peer", lambda: enter(peer("node-n2"), {**n2, CLUSTER: "other"}))
    newcomer = {**n2, NODE: 9, MEMBER: {1: 9, 2: "n9", 5: f"{HOST}:1"}}
    attack("a new node that nobody has added", "peer", lambda: enter(peer("node-n2"), newcomer))
    for what, certificate in [
        ("a member's certificate of another authority", "../evil/node-n2"),
        ("another member's certificate", "node-n3"),
        ("an administrator's certificate as a member", ADMIN),
        ("an expired certificate of a member", "expired"),
        ("a running member's own key, from another process", "node-n2"),
    ]:
        attack(what, "peer", lambda: enter(peer(certificate), n2), needs_tls=True)
    attack("listen at the address of a member that is down, and speak for it", "peer", lambda: take_address_of_n3(n2))
    assert not any(node["disbelieved"] for node in ctl("status")["nodes"]), "a forged message has reached a core"


class Tapped:
    """An administrator's connection, whose bytes on the network are in `sent`."""

    def __init__(self):
        self.socket, self.sent = peer(), []
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        if TLS:
            self.tls = context(ADMIN).wrap_bio(self.incoming, self.outgoing)
            self.complete(self.tls.do_handshake)
        greet(self, TOOL)

    def complete(self, step):
        while True:
            try:
                return step()
            except ssl.SSLWantReadError:
                self.put(self.outgoing.read())
                data = self.socket.recv(65536)
                if not data:
                    raise EOFError
                self.incoming.write(data)

    def put(self, data):
        self.sent.append(data)
        if data:
            self.socket.sendall(data)

    def seal(self, data):
        (self.tls if TLS else self.outgoing).write(data)
        return self.outgoing.read()

    def sendall(self, data):
        self.put(self.seal(data))

    def recv(self, count):
        return self.complete(lambda: self.tls.read(count)) if TLS else self.socket.recv(count)


def replay_frame():
    tapped = Tapped()
    request = tapped.seal(frame({STATUS: {}}))
    tapped.put(request)
    assert result(lambda: hear(tapped).get(2)) is None
    tapped.put(request)
    return hear(tapped) and "done"


def change_frame():
    tapped = Tapped()
    request = tapped.seal(frame({STATUS: {}, ASKED_BY: "x" * 40}))
    tapped.put(request[:-30] + bytes([request[-30] ^ 1]) + request[-29:])
    return hear(tapped) and "done"


def replay_connection():
    tapped = Tapped()
    tapped.sendall(frame({PAUSE: {1: 1}}))
    hear(tapped)
    wait_for(lambda: ctl("status")["paused"])
    ctl("resume")
    again = peer()
    # Without TLS, the invalid frame at the end closes the connection after the answer.
    closed(again, b"".join(tapped.sent) + b"\xff" * 4)
    # A later change is applied after the replayed one.
    ctl("config set keep.generations 3")
    wait_for(lambda: re.search(r"keep.generations[^\"]* 3", json.dumps(ctl("history"))))
    return "done" if ctl("status")["paused"] and ctl("resume") else "closed"


def client_hello():
    outgoing = ssl.MemoryBIO()
    try:
        context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    except ssl.SSLWantReadError:
        return outgoing.read()


def old_tls():
    old = context(ADMIN)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    return enter(old.wrap_socket(peer()), TOOL)


def drip(port):
    """Sends a greeting at two bytes a second, so that the connection is never idle."""
    connection = connect(port, tls=False)
    for byte in (client_hello() if TLS else frame({CLUSTER: "x" * 200}))[: 2 * PATIENCE_S]:
        connection.sendall(bytes([byte]))
        if select.select([connection], [], [], 0.5)[0]:
            return closed(connection)
    return "still open"


def network():
    attack("TLS without a certificate", "peer", lambda: enter(peer(tls=True), TOOL))
    attack("TLS 1.2", "peer", old_tls, needs_tls=True)
    attack("half of a handshake", "peer", lambda: closed(peer(), client_hello()[:90], end=True))
    attack("a greeting of 4 GiB", "peer", lambda: closed(peer(), b"\xff" * 4))
    attack("a request is replayed in its connection", "peer", replay_frame)
    attack("a whole connection is replayed", "peer", replay_connection)
    attack("a bit of a request is changed on its way", "peer", change_frame)
    attack("an address that is not listed", "peer", lambda: enter(peer(ADMIN, source=OUTSIDER), TOOL))


def session(port="durus", certificate=CLIENT, **how):
    connection = connect(port, certificate, **how)
    send(connection, b"V\0\0\0\1")
    if receive(connection, 4) != b"\0\0\0\1":
        raise EOFError(until_closed(connection))
    return connection


def sync(connection):
    connection.sendall(b"S")
    receive(connection, 8 * int.from_bytes(receive(connection, 4), "big"))
    return "done"


def command(connection, data):
    """The session works before, and a sync follows."""
    assert result(lambda: sync(connection)) == "done"
    connection.sendall(data + b"S")
    return receive(connection, 1) and "done"


def store(connection, size):
    connection.sendall(b"N")
    oid = receive(connection, 8)
    record = oid + oid + struct.pack(">I", size) + bytes(size)
    connection.sendall(b"C" + struct.pack(">II", 4 + len(record), len(record)) + record)
    assert receive(connection, 5) == bytes(4) + b"O"
    return "done"


def hoard():
    """Each commit is allowed, but both together need more than the memory for all clients."""
    both = [session(), session()]
    for connection in both:
        connection.sendall(b"C")
        receive(connection, 4)
        send(connection, struct.pack(">I", 1_000_000) + bytes(900_000))
    wait_for(lambda: "limit: limits.clients_bytes_max" in log())
    return closed(select.select(both, [], [], PATIENCE_S)[0][0])


def clients():
    attack("a stranger stores an object", "durus", lambda: store(session(tls=False), 9))
    for what, certificate in [
        ("TLS without a certificate", None),
        ("a client's certificate of another authority", "../evil/client-web"),
        ("a client of another cluster of the same authority", "other-client"),
        ("a revoked client", "client-lost"),
        ("a viewer's certificate", "admin-vera"),
    ]:
        attack(what, "durus", lambda: store(session("durus", certificate), 9), needs_tls=True)
    assert store(session(), 2000) == command(session("read-only", source=NEIGHBOUR), b"L" + bytes(7) + b"\1")
    attack("an address that only another listener allows", "durus", lambda: store(session(source=NEIGHBOUR), 9))
    attack("fill the memory with unfinished commits", "durus", hoard)
    for what, port, data in [
        ("stop the node", "durus", b"Q"),
        ("commit", "read-only", b"C" + bytes(4)),
        ("use up oids", "read-only", b"M\xff"),
        ("start a pack", "read-only", b"P"),
    ]:
        connection = session(port)
        attack(what, port, lambda: command(connection, data))
    one, two = session("limited"), session("limited")
    store(one, 900)
    attack("a client too many", "limited", lambda: command(session("limited"), b""))
    attack("a commit that is too long", "limited", lambda: store(one, 2000))
    attack("a bulk load that is too long", "limited", lambda: command(two, b"B\0\0\0\x0b" + bytes(88)))


def page(path, certificate=None, source=NEIGHBOUR, **request):
    connection = connect("http", certificate, source=source)
    status, _, text = get(connection, path, **request)
    details = re.search(r"[0-9a-f]{32}|127\.0\.0\.1|this is the master", text)
    return f"{status}, with details" if details else str(status)


def readers():
    assert page("/status", "admin-vera", HOST) == "200, with details"
    assert page("/slave", "admin-vera", HOST) == "503, with details"
    attack("a stranger reads /status", "http", lambda: page("/status"))
    attack("another user of the node's host reads /status", "http", lambda: page("/status", source=HOST))
    attack("X-Forwarded-For: 127.0.0.1", "http", lambda: page("/status", headers={"X-Forwarded-For": HOST}))
    attack("/metrics/../status", "http", lambda: page("/metrics/../status"))
    attack("OPTIONS /status", "http", lambda: page("/status", method="OPTIONS"))
    attack("a page that is not in `http.open`", "http", lambda: page("/master"))
    attack("look for hashes and addresses in /metrics", "http", lambda: page("/metrics"))
    attack("look for the reason of a 503", "http", lambda: page("/slave"))
    attack("a client's certificate", "http", lambda: page("/status", CLIENT), needs_tls=True)
    attack("a revoked administrator", "http", lambda: receive(connect("http", "admin-gone"), 1), needs_tls=True)
    attack("an address that is not listed", "http", lambda: page("/ready", source=OUTSIDER))


def crowd(port, greeting):
    held = [connect(port, tls=False) for _ in range(300)]
    for connection in held:
        send(connection, greeting)
    assert (ask({STATUS: {}}, ADMIN), page("/ready"), store(session("limited"), 9)) == ("done", "200", "done")
    return "others are served"


def main():
    if TLS:
        make_certificates()
    make_n1_master()
    ports = ["peer", "durus", "http"]
    with ThreadPoolExecutor(len(ports)) as threads:
        slow = {port: threads.submit(drip, port) for port in ports if TLS or port == "peer"}
        for group in [administrators, false_members, network, clients, readers]:
            group()
        for port in ports:
            attack("a handshake or greeting at two bytes a second", port, lambda: slow[port].result(), port != "peer")
    attack("300 idle connections", "peer", lambda: crowd("peer", b"\x16" if TLS else frame(TOOL)))
    attack("300 unfinished handshakes", "limited", lambda: crowd("limited", b"\x16"), needs_tls=True)
    attack("300 unfinished handshakes or requests", "http", lambda: crowd("http", b"\x16" if TLS else b"GET /"))
    metrics = get(connect("http"), "/metrics")[2]
    assert all(re.search(f'denied_connections_total{{port="{port}"}} [1-9]', metrics) for port in ports), metrics
    print(json.dumps(ROWS))


main()
