#!/usr/bin/env python3
"""Calls a node as its peer with aioquic, which shares no code with the node: tests/live/clients/membership/quic_peer.py BINARY

aioquic has no raw public keys, so the node runs with a private CA. The CA is replaced while the node runs.
"""

import hmac
import os
import pathlib
import socket
import struct
import subprocess
import sys
import tempfile
import time

from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection

from harness.nodes import DIRECT, PATIENCE_S, Node, free_ports, wait_for

SECRET = b"a secret of the live tests"
CALL_WHO, CALL_JOIN, CALL, ANSWER, REFUSAL = 0x0201, 0x0202, 1, 2, 3
HELLO_LEN, VERDICT_END = 104, 140
FRAME = struct.Struct("<IBBHQII")
ENCRYPTION_ON, HAS_CERTIFICATE = 2 << 6, 16


def mac(*parts):
    return hmac.digest(SECRET, b"".join(parts), "sha256")


def issue(name, ca=None, node=None):
    """Writes NAME.pem and NAME.key, with the commands of docs/security.md."""
    words = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem"
    if ca:
        words += f" -CA {ca}.pem -CAkey {ca}.key -addext basicConstraints=CA:FALSE"
        words += f" -addext subjectAltName=URI:highwater://tests/node/{node}"
    subprocess.run(["openssl", *words.split()], check=True, capture_output=True)


def call(port, kinds, name, ca, ticket=None):
    """Makes each call on a stream of its own, as node 2. Returns the replies' types and bodies, and a session ticket."""
    settings = QuicConfiguration(alpn_protocols=["highwater-calls"], cafile=f"{ca}.pem", session_ticket=ticket)
    settings.load_cert_chain(f"{name}.pem", f"{name}.key")
    tickets, address = [], ("127.0.0.1", port)
    quic = QuicConnection(configuration=settings, session_ticket_handler=tickets.append)
    # aioquic has no public way to choose the first connection id.
    random = os.urandom(8)
    token = random + mac(b"highwater quic: initial ", random, b"\1")[:12]
    quic._peer_cid.cid = quic._original_destination_connection_id = token
    quic.connect(address, time.time())
    hello = struct.pack("<8sHBBI8xQQ32x32s", b"HWPEERS", 2, 1, ENCRYPTION_ON | HAS_CERTIFICATE, 2, 1, 7, os.urandom(32))
    proof, received = mac(b"highwater quic: dialer  ", hello), {}
    for kind in kinds:
        stream = quic.get_next_available_stream_id()
        quic.send_stream_data(stream, hello + proof + FRAME.pack(0, CALL, 0, kind, 0, 0, 0))
        received[stream] = b""

    def reply(data):
        body = data[VERDICT_END + FRAME.size :]
        if not body or len(body) < FRAME.unpack_from(data, VERDICT_END)[0]:
            return None
        welcome = bytes(4) + mac(b"highwater peers: accept ", hello, data[:HELLO_LEN], proof, bytes(4))
        assert data[HELLO_LEN:VERDICT_END] == welcome
        return FRAME.unpack_from(data, VERDICT_END)[1], body

    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.connect(address)
        udp.settimeout(0.05)
        end = time.time() + PATIENCE_S
        while not (tickets and all(map(reply, received.values()))):
            assert time.time() < end, received
            for datagram, _ in quic.datagrams_to_send(time.time()):
                udp.send(datagram)
            try:
                quic.receive_datagram(udp.recv(2048), address, time.time())
            except TimeoutError:
                quic.handle_timer(time.time())
            while event := quic.next_event():
                if isinstance(event, events.StreamDataReceived):
                    received[event.stream_id] += event.data
                elif isinstance(event, events.ConnectionTerminated):
                    return event.reason_phrase, None
    return [reply(data) for data in received.values()], tickets[0]


def check(node, port):
    wait_for("the node to be ready", node.is_ready)
    replies, ticket = call(port, [CALL_WHO] * 3, "peer", "ca")
    assert ticket and all(what == ANSWER and b"127.0.0.1" in body for what, body in replies), replies
    print("ok      aioquic: three calls on three streams")

    (who, join), ticket = call(port, [CALL_WHO, CALL_JOIN], "peer", "ca", ticket)
    assert who == replies[0] and join[0] == REFUSAL and b"0-RTT" in join[1], (who, join)
    metrics = DIRECT.open(f"http://127.0.0.1:{node.admin}/metrics").read().decode()
    assert 'highwater_peer_early_calls_total{node="2"} 1' in metrics and 'expiry_seconds{listener="cluster"}' in metrics
    print("ok      aioquic: 0-RTT data is answered for the listed call only")

    issue("ca")
    issue("node", "ca", 1)
    issue("renewed", "ca", 2)
    wait_for("the node to use the new CA", lambda: call(port, [CALL_WHO], "renewed", "ca")[1])
    why, ticket = call(port, [CALL_WHO], "peer", "ca", ticket)
    assert ticket is None and "certificate" in why, why
    print("ok      aioquic: after a reload, neither a certificate nor a session of the old CA is accepted")


def main():
    binary = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home:
        os.chdir(home)
        issue("ca")
        issue("node", "ca", 1)
        issue("peer", "ca", 2)
        security = "peer_encryption=required peer_ca_file=ca.pem peer_cert_file=node.pem peer_key_file=node.key"
        settings = ["cluster.transport=quic", "security.tls.reload_interval_ms=100"]
        settings += [f"security.{setting}" for setting in security.split()]
        (port,) = free_ports(1)
        node = Node(binary, pathlib.Path(home), peers=[f"127.0.0.1:{port}"], settings=settings)
        try:
            check(node, port)
        finally:
            node.kill()


if __name__ == "__main__":
    main()
