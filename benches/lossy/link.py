#!/usr/bin/env python3
"""Compares kernel TCP with quinn on a long link that loses packets. Needs root:

    cargo build --release -p highwater-bench --example transfer
    benches/lossy/link.py target/release/examples/transfer

The two ends run in network namespaces of their own. This process relays packets between their TUN devices, so it needs no
netem. Each direction has a fixed rate, a queue of one round trip, and random loss.
"""

import argparse
import collections
import ctypes
import fcntl
import itertools
import os
import random
import select
import struct
import subprocess
import tempfile
import time

TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
CLONE_NEWNET = 0x40000000


def new_end(address):
    """Moves this process into a new namespace, and returns a TUN device there that has the address."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise SystemExit("cannot make a network namespace: run this as root")
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN_WITHOUT_HEADER))
    for words in (f"addr add {address}/24 dev far", "link set dev far txqueuelen 10000 up"):
        subprocess.run(["ip", *words.split()], check=True)
    return device


class Direction:
    def __init__(self, source, target, link):
        self.source, self.target, self.link = source, target, link
        self.in_flight, self.free_at = collections.deque(), 0

    def turn(self):
        now, rtt = time.monotonic(), self.link.rtt_ms / 1000
        while self.in_flight and self.in_flight[0][0] <= now:
            os.write(self.target, self.in_flight.popleft()[1])
        for _ in range(64):
            try:
                packet = os.read(self.source, 2048)
            except BlockingIOError:
                return
            if self.free_at - now < rtt and random.random() >= self.link.loss_percent / 100:
                self.free_at = max(self.free_at, now) + len(packet) * 8e-6 / self.link.mbit
                self.in_flight.append((self.free_at + rtt / 2, packet))


def measure(link, protocol, congestion, certificate):
    def start(role):
        command = [link.transfer, role, protocol, congestion, "10.8.0.1:7000", certificate, str(link.seconds)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    near, sender = new_end("10.8.0.1"), start("send")
    try:
        if not sender.stdout.readline():
            return "not available"
        far, receiver = new_end("10.8.0.2"), start("receive")
        directions = Direction(near, far, link), Direction(far, near, link)
        while not select.select([receiver.stdout], [], [], 0.0003)[0]:
            for direction in directions:
                direction.turn()
        return receiver.communicate()[0].strip() or "failed"
    finally:
        sender.kill()
        sender.wait()


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    arguments.add_argument("transfer", type=os.path.abspath)
    arguments.add_argument("--mbit", type=float, default=100)
    arguments.add_argument("--rtt-ms", type=float, default=50)
    arguments.add_argument("--loss-percent", type=float, default=1)
    arguments.add_argument("--seconds", type=int, default=20)
    link = arguments.parse_args()
    print(f"goodput in Mbit/s at {link.mbit:g} Mbit/s, {link.rtt_ms:g} ms round trip, {link.loss_percent:g} % loss each way")
    with tempfile.NamedTemporaryFile() as certificate:
        for congestion, protocol in itertools.product(("cubic", "bbr"), ("tcp", "quic")):
            print(f"{protocol:5}{congestion:6}{measure(link, protocol, congestion, certificate.name)}", flush=True)


if __name__ == "__main__":
    main()
