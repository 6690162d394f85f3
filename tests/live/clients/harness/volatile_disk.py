"""Disks that lose what was not flushed when their power fails. Needs root, FUSE and loop devices.

A real file system is mounted from a loop device, whose file this module serves through FUSE from a process of its own. That
process is the disk's write cache: a block reaches the image only with a flush, or by chance when the power fails.
"""

import contextlib
import ctypes
import errno
import os
import random
import select
import struct
import subprocess
import sys

from harness.nodes import wait_for

CLONE_NEWNS = 0x20000
BLOCK = 4096
DISK_BYTES = 2 << 30
MKFS = {"ext4": ["-b", str(BLOCK), "-E", "lazy_itable_init=0,lazy_journal_init=1"], "xfs": ["-s", f"size={BLOCK}"]}
# The opcodes of linux/fuse.h.
FORGET, GETATTR, OPEN, READ, WRITE, FSYNC, INIT, INTERRUPT, BATCH_FORGET = 2, 3, 14, 15, 16, 20, 26, 36, 42
LIBC = ctypes.CDLL(None)


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def isolate_mounts():
    """Makes the mounts and loop devices of this process end with it. Call this before any thread starts."""
    if LIBC.unshare(CLONE_NEWNS):
        raise SystemExit("FAILED  cannot make a mount namespace: run this as root")
    run("mount", "--make-rprivate", "/")


class VolatileDisk:
    """A new file system at `folder`. Its image lies beside that folder."""

    def __init__(self, file_system, folder):
        self.folder, self.image, self.served = folder, folder.with_suffix(".image"), folder.with_suffix(".disk")
        folder.mkdir()
        self.served.touch()
        with self.image.open("wb") as image:
            image.truncate(DISK_BYTES)
        run(f"mkfs.{file_system}", "-q", *MKFS[file_system], self.image)
        self.mount()

    def mount(self):
        # Ctrl-C must not reach the cache, which ends when its input does.
        command = [sys.executable, __file__, self.image, self.served]
        self.cache = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True)
        assert self.cache.stdout.readline() == b"up\n", "FUSE cannot be mounted"
        device = run("losetup", "--find", "--show", "--sector-size", str(BLOCK), self.served)
        try:
            run("mount", device, self.folder)
        finally:
            # The kernel puts this off until the file system is unmounted.
            run("losetup", "--detach", device)

    def tell(self, *words):
        self.cache.stdin.write(f"{' '.join(map(str, words))}\n".encode())

    def cut(self, surviving, seed, flushes=None):
        """Cuts the power now, or in the flush that follows `flushes` others. The disk then answers nothing until `release`.

        Each write that was not flushed reaches the image with the probability `surviving`."""
        self.tell("cut", surviving, seed, *([] if flushes is None else [flushes]))

    def is_cut(self):
        return bool(select.select([self.cache.stdout], [], [], 0)[0])

    def release(self):
        """Lets the requests that hang end, so that killed processes can exit. The image stays as the cut has left it."""
        if self.cache:
            self.tell("release")

    def unmount(self):
        if self.cache:
            self.release()
            # The kernel closes the files of an io_uring some time after its process has ended.
            wait_for("the disk to be unused", lambda: LIBC.umount(bytes(self.folder)) == 0)
            run("umount", "--lazy", self.served)
            self.cache.communicate()
            self.cache = None


class WriteCache:
    def __init__(self, image):
        self.image = os.open(image, os.O_RDWR)
        # The newest content of each block that was not flushed, and all writes of those blocks in their order.
        self.blocks, self.writes = {}, []
        self.is_powered, self.is_hanging = True, False
        self.surviving, self.random, self.flushes_left = 0, None, None

    def obey(self, order, *arguments):
        if order == "release":
            self.is_powered = self.is_hanging = False
        elif self.is_powered:
            surviving, seed, *flushes = arguments
            self.surviving, self.random = float(surviving), random.Random(seed)
            if flushes:
                self.flushes_left = int(flushes[0])
            else:
                self.cut()

    def cut(self):
        self.is_powered, self.is_hanging = False, True
        self.store(write for write in self.writes if self.random.random() < self.surviving)
        print("cut", flush=True)

    def store(self, writes):
        for position, block in writes:
            os.pwrite(self.image, block, position)

    def flush(self):
        if self.is_powered and self.flushes_left == 0:
            self.cut()
        if self.is_powered:
            self.store(self.blocks.items())
            self.blocks, self.writes = {}, []
            if self.flushes_left:
                self.flushes_left -= 1

    def answer(self, opcode, body):
        """Returns the body of the reply, or None for a request that is not supported."""
        if opcode == INIT:
            # Version 7.31, FUSE_BIG_WRITES, and writes of up to 128 KiB.
            return struct.pack("4I2HI40x", 7, 31, 0, 1 << 5, 0, 0, 128 << 10)
        if opcode == GETATTR:
            # A regular file, whose attributes are valid for a day.
            return struct.pack("Q8x2Q44x2I20x", 86_400, 1, DISK_BYTES, 0o100600, 1)
        if opcode == OPEN:
            return bytes(16)
        if opcode == FSYNC:
            self.flush()
            return b""
        if opcode not in (READ, WRITE):
            return None
        start, length = struct.unpack_from("8xQI", body)
        assert start % BLOCK == 0 and length % BLOCK == 0, "the loop device transfers whole blocks"
        positions = range(start, start + length, BLOCK)
        if opcode == READ:
            return b"".join(self.blocks.get(at) or os.pread(self.image, BLOCK, at) for at in positions)
        data = body[-length:]
        writes = [(at, data[at - start : at - start + BLOCK]) for at in positions]
        self.blocks.update(writes)
        self.writes += writes
        return struct.pack("I4x", length)


def serve(cache, fuse, orders):
    replies = []
    while True:
        if orders in select.select([orders, fuse], [], [])[0]:
            if not (order := orders.readline()):
                return
            cache.obey(*order.decode().split())
        else:
            request = os.read(fuse, 1 << 18)
            opcode, number = struct.unpack_from("4xIQ", request)
            if opcode not in (FORGET, INTERRUPT, BATCH_FORGET):
                body = cache.answer(opcode, request[40:])
                error, body = (-errno.ENOSYS, b"") if body is None else (0, body)
                replies.append(struct.pack("IiQ", 16 + len(body), error, number) + body)
        while replies and not cache.is_hanging:
            os.write(fuse, replies.pop(0))


def main(image, served):
    # Closing the device fails all requests. Otherwise this process would wait for itself, if it is the last of its namespace.
    with open("/dev/fuse", "r+b", buffering=0) as fuse, open(0, "rb", buffering=0) as orders:
        options = f"fd={fuse.fileno()},rootmode=100000,user_id=0,group_id=0"
        if LIBC.mount(b"volatile", served.encode(), b"fuse", 0, options.encode()) == 0:
            print("up", flush=True)
            # A read fails once the file is unmounted.
            with contextlib.suppress(OSError):
                serve(WriteCache(image), fuse.fileno(), orders)


if __name__ == "__main__":
    main(*sys.argv[1:])
