"""The Python helper, Python's ssl and `openssl s_client` at the ports of a node with TLS, as deploy/guides/security.md describes them."""

import json
import os
import ssl
import sys

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../deploy/python"))

from durus.connection import Connection
from packmaster import ClientStorage, ConnectionLost, Unavailable
from target import HOST, PORTS, connect, get, log, receive, shell, until_closed, wait_for


def durus(port, client=None, host=HOST):
    context = ssl.create_default_context(cafile="certs/ca.pem")
    # The default since Python 3.13.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if client:
        context.load_cert_chain(f"certs/client-{client}/cert.pem", f"certs/client-{client}/key.pem")
    return Connection(ClientStorage([(host, PORTS[port])], tls=context, retry_for=0))


def is_lost(action):
    try:
        action()
    except (ConnectionLost, Unavailable):
        return True
    return False


def stock_clients():
    writer, large = durus("durus", "web"), os.urandom(5_000_000)
    writer.get_root()["large"] = large
    writer.commit()
    reader = durus("read-only", "web", "localhost")
    assert reader.get_root()["large"] == durus("anonymous").get_root()["large"] == large
    # Answers that are still on their way when the node ends the session.
    hasty = connect("anonymous")
    hasty.sendall(b"L" + bytes(8) + b".")
    assert int.from_bytes(receive(hasty, 5)[1:], "big") == len(until_closed(hasty)) > len(large)

    writer.get_root()["large"] = "small"
    writer.commit()
    reader.commit()
    assert reader.get_root()["large"] == "small"
    reader.get_root()["large"] = "forbidden"
    assert is_lost(reader.commit)
    assert durus("anonymous").get_root()["large"] == "small"
    wait_for(lambda: "this listener is read-only" in log() and f"web from {HOST}" in log())


def openssl(port, certificate):
    def s_client(options):
        own = f"-cert certs/{certificate}/cert.pem -key certs/{certificate}/key.pem -CAfile certs/ca.pem"
        return shell(f"openssl s_client -connect {HOST}:{PORTS[port]} -brief -verify_ip {HOST} {own} {options}", False)

    said = s_client("")
    assert "Protocol version: TLSv1.3" in said and "Verification: OK" in said, said
    old = [f"-{version} -cipher ALL:@SECLEVEL=0" for version in ["tls1", "tls1_1", "tls1_2"]]
    for weak in [*old, "-ciphersuites TLS_AES_128_CCM_8_SHA256", "-groups ffdhe2048"]:
        said = s_client(weak)
        assert "SSL alert number" in said and "ESTABLISHED" not in said, (port, weak, said)


def headers():
    for certificate, wanted in [("admin-vera", 200), (None, 403)]:
        status, fields, _ = get(connect("http", certificate), "/")
        assert status == wanted and fields["X-Content-Type-Options"] == "nosniff"
        assert fields["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")


def renew_and_revoke():
    """Without SIGHUP."""
    stays, goes, browser = durus("durus", "web"), durus("durus", "old"), connect("http", "admin-vera")
    assert get(browser, "/status")[0] == 200
    before = browser.getpeercert(True)
    shell("packmaster cert renew n1 && packmaster cert revoke old && packmaster cert revoke vera")
    wait_for(lambda: is_lost(goes.abort))
    until_closed(browser)
    stays.get_root()["still"] = "here"
    stays.commit()
    wait_for(lambda: all(connect(port).getpeercert(True) != before for port in ["anonymous", "http"]))
    # The new certificate has the hosts of the old one.
    assert durus("anonymous", host="localhost").get_root()["still"] == "here"


shell("packmaster cert client web && packmaster cert client old && packmaster cert admin vera --role viewer")
stock_clients()
for each in [("peer", "admin-vera"), ("durus", "client-web"), ("http", "admin-vera")]:
    openssl(*each)
headers()
renew_and_revoke()
print(json.dumps("done"))
