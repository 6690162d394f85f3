"""Nodes in network namespaces of their own, behind this process as their router. Needs root."""

import ctypes
import os
import pathlib
import subprocess

CLONE_NEWNET = 0x40000000


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


class Network:
    """Moves this process into a new namespace, from which it reaches the nodes 1 to `nodes` and nothing else."""

    def __init__(self, nodes):
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            raise SystemExit("FAILED  cannot make a network namespace: run this as root")
        self.spaces = {number: f"highwater-{os.getpid()}-{number}" for number in range(1, nodes + 1)}
        ip("link set lo up")
        pathlib.Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for number, space in self.spaces.items():
            ip(f"netns add {space}")
            ip(f"link add node{number} up type veth peer name eth0 netns {space}")
            ip(f"addr add 10.9.{number}.1/24 dev node{number}")
            for words in ("link set lo up", "link set eth0 up", f"addr add {self.host(number)}/24 dev eth0"):
                ip(f"-n {space} {words}")
            ip(f"-n {space} route add default via 10.9.{number}.1")

    def host(self, number):
        return f"10.9.{number}.2"

    def launcher(self, number):
        return ["ip", "netns", "exec", self.spaces[number]]

    def cut_off(self, host, is_cut):
        """Drops the packets between a node and the others, or ends that. Clients still reach it."""
        for other in set(map(self.host, self.spaces)) - {host}:
            self.cut_link(host, other, is_cut)

    def cut_link(self, host, other, is_cut):
        """Drops the packets between two nodes, or ends that."""
        for source, target in ((host, other), (other, host)):
            ip(f"rule {'add' if is_cut else 'del'} from {source} to {target} blackhole")

    def close(self):
        for space in self.spaces.values():
            ip(f"netns del {space}")
