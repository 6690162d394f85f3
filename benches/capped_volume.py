"""Emulates a cloud's volume: ext4 on a loop device, whose backing file this process serves through FUSE.

The volume does one request at a time. Its caps are token buckets, and they count the file system's own writes too.
"""

import contextlib
import errno
import math
import os
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from nodes import wait_for

SIZE_BYTES = 64 << 30
REQUEST_BYTES_MAX = 1 << 20
# A larger write counts as several.
WRITE_BYTES_MAX = 256 << 10
# A bucket saves up the tokens of this time.
BURST_S = 0.05
# The operations and flags of <linux/fuse.h>.
GETATTR, OPEN, READ, WRITE, FSYNC, INIT, INTERRUPT = 3, 14, 15, 16, 20, 26, 36
DIRECT_IO, BIG_WRITES, MAX_PAGES = 1, 1 << 5, 1 << 22


class Bucket:
    def __init__(self) -> None:
        self.per_second, self.taken, self.empty_at = math.inf, 0, 0.0

    def take(self, count: int) -> float:
        """Returns the time at which the tokens are there."""
        self.taken += count
        self.empty_at = max(self.empty_at, time.monotonic() - BURST_S) + count / self.per_second
        return self.empty_at


class Volume:
    """Has no caps and no delay until they are set."""

    def __init__(self, folder: Path, image: int) -> None:
        self.folder, self.image = folder, image
        self.written, self.writes, self.flush_s = Bucket(), Bucket(), 0.0

    def serve(self, fuse: int) -> None:
        request = memoryview(bytearray(REQUEST_BYTES_MAX + 4096))
        # Unmounting fails the read. After any other error, the close fails the volume's users, who would otherwise hang.
        with contextlib.suppress(OSError), open(fuse, "r+b", buffering=0) as kernel:
            while kernel.readinto(request):
                length, operation, number = struct.unpack_from("IIQ", request)
                if operation != INTERRUPT:
                    answer = self.answer(operation, request[40:length])
                    error, body = (-errno.ENOSYS, b"") if answer is None else (0, answer)
                    kernel.write(struct.pack("IiQ", 16 + len(body), error, number) + body)

    def answer(self, operation: int, body: memoryview) -> bytes | None:
        if operation == WRITE:
            position, length = struct.unpack_from("8xQI", body)
            due = max(self.written.take(length), self.writes.take(math.ceil(length / WRITE_BYTES_MAX)))
            length = os.pwrite(self.image, body[40:], position)
            if (wait_s := due - time.monotonic()) > 0:
                time.sleep(wait_s)
            return struct.pack("I4x", length)
        if operation == FSYNC:
            time.sleep(self.flush_s)
            return b""
        if operation == READ:
            position, length = struct.unpack_from("8xQI", body)
            return os.pread(self.image, length, position)
        return {
            INIT: struct.pack("4I4xI4xH34x", 7, 31, 0, BIG_WRITES | MAX_PAGES, REQUEST_BYTES_MAX, REQUEST_BYTES_MAX // 4096),
            GETATTR: struct.pack("Q8xQQ44xII20x", 3600, 1, SIZE_BYTES, 0o100600, 1),
            OPEN: struct.pack("8xI4x", DIRECT_IO),
        }.get(operation)


@contextlib.contextmanager
def mounted(parent: Path) -> Iterator[Volume]:
    """Makes an empty volume, whose contents are in a sparse file in `parent`. That file is never flushed."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="volume-", dir=parent)))
        image = stack.enter_context(tempfile.TemporaryFile(dir=home))
        image.truncate(SIZE_BYTES)
        volume, served = Volume(home / "mounted", image.fileno()), home / "served"
        volume.folder.mkdir()
        served.touch()
        fuse = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={fuse},rootmode=100600,user_id=0,group_id=0,allow_other"
        subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "volume", served], check=True, pass_fds=[fuse])
        stack.callback(subprocess.run, ["umount", "--lazy", str(served)])
        threading.Thread(target=volume.serve, args=[fuse], daemon=True).start()
        subprocess.run(["mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init,lazy_journal_init", served], check=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", served, volume.folder], check=True)
        # The kernel closes the files of an io_uring only a while after their process has ended.
        unmount = ["umount", str(volume.folder)]
        stack.callback(wait_for, "the volume to be unused", lambda: not subprocess.run(unmount, capture_output=True, check=False).returncode)
        yield volume
