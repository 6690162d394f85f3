"""A network whose links between the nodes have a round trip, a rate with a queue, losses and an MTU. Needs root.

This process relays those packets through a TUN device, so the kernel needs no netem. Clients reach each node directly.
"""

import collections
import fcntl
import heapq
import itertools
import os
import pathlib
import random
import select
import struct
import threading
import time

from harness.network import Network, ip

TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001

Link = collections.namedtuple("Link", "round_trip_ms mbit queue_ms lost_percent mtu", defaults=(0, 1000, 200, 0, 1500))


class FarNetwork(Network):
    def __init__(self, nodes):
        super().__init__(nodes)
        self.device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN_WITHOUT_HEADER))
        for name in ("all", "far"):
            pathlib.Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("0")
        ip("link set dev far txqueuelen 10000 up")
        ip("route add default dev far table 7")
        for number in self.spaces:
            ip(f"rule add iif node{number} table 7")
        self.links = dict.fromkeys(itertools.permutations(self.spaces, 2), Link())
        threading.Thread(target=self.relay, daemon=True).start()

    def shape(self, node=None, **link):
        """Sets all links, or those from and to one node."""
        self.links |= {ends: Link(**link) for ends in self.links if node in (None, *ends)}

    def relay(self):
        in_flight, free_at, losses = [], collections.defaultdict(float), random.Random(1)
        while True:
            while in_flight and in_flight[0][0] <= time.monotonic():
                os.write(self.device, heapq.heappop(in_flight)[1])
            if not select.select([self.device], [], [], max(0, in_flight[0][0] - time.monotonic()) if in_flight else None)[0]:
                continue
            packet, now = os.read(self.device, 2048), time.monotonic()
            # The third byte of an address is its node's number.
            ends = packet[14], packet[18]
            link = self.links.get(ends)
            if not link or len(packet) > link.mtu or free_at[ends] - now > link.queue_ms / 1000:
                continue
            free_at[ends] = max(free_at[ends], now) + len(packet) * 8e-6 / link.mbit
            if losses.random() * 100 >= link.lost_percent:
                heapq.heappush(in_flight, (free_at[ends] + link.round_trip_ms / 2000, packet))
