"""Finds the files of a node's logs, and does to them what a bad disk or a careless person does."""

import contextlib
import os
import re
import shutil

# The files of each kind in a data directory. The node's own metadata is not among them.
KINDS = {
    "journal-file": "journal-*/*.journal",
    "checkpoint": "journal-*/checkpoint",
    "journal-folder": "journal-*",
    "segment": "partitions/*/*-000000.log",
    "adopted-segment": "partitions/*/*-j*.log",
    "compacted-segment": "partitions/*/*-[0-9]*.log",
    "index": "partitions/*/*.index",
    "partition-folder": "partitions/*",
}
WAYS = ("flipped", "cut", "removed", "older")


def find(data, kind):
    found = sorted(data.glob(KINDS[kind]))
    return [path for path in found if kind != "compacted-segment" or not path.name.endswith("-000000.log")]


def content(path):
    """A running node may have removed the file."""
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


def holding(paths, text):
    return [path for path in sorted(paths) if text in content(path)]


def place(paths, text):
    """The last file that has `text`, and the last position in it."""
    found = holding(paths, text)
    assert found, f"no file has {text[:40]}"
    return found[-1], content(found[-1]).rindex(text)


def values_on_disk(data, pattern):
    """All matches in a node's segments and journals."""
    paths = [*data.glob("partitions/*/*.log"), *find(data, "journal-file")]
    return {value for path in paths for value in re.findall(pattern, content(path))}


def flip(path, position):
    with path.open("r+b") as file:
        if byte := os.pread(file.fileno(), 1, position):
            os.pwrite(file.fileno(), bytes([byte[0] ^ 4]), position)


def cut(path, position):
    os.truncate(path, position)


def zero(path, position):
    """From the position on, the writes never reached the disk."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(max(0, path.stat().st_size - position)), position)


def remove(path, _position=None):
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink()


def copy_logs(data, target):
    """Copies the logs of a node that is stopped or paused."""
    shutil.rmtree(target, ignore_errors=True)
    for folder in [*find(data, "journal-folder"), *find(data, "partition-folder")]:
        # What the kernel was asked to remove before the pause may still vanish.
        with contextlib.suppress(shutil.Error, FileNotFoundError):
            shutil.copytree(folder, target / folder.relative_to(data))


def older(path, data, copy):
    """What stood at `path` when `copy` was made of `data`. If the file is the same there, or has come since, it is a
    file of its kind that the folder had then: files are used again, so a lost write leaves just that."""
    then = copy / path.relative_to(data)
    if path.is_dir():
        return then if then.is_dir() else None
    others = sorted(then.parent.glob(f"*{path.suffix or path.name}"), key=lambda other: (other != then, other.name))
    is_alike = lambda other: ("-j" in other.name) == ("-j" in path.name)
    return next((other for other in others if is_alike(other) and content(other) != content(path)), None)


def put_back(path, old):
    """Writes into the files that are there, so that a node that has them open sees it too."""
    if not old.is_dir():
        shutil.copyfile(old, path)
        return
    for newer in list(path.iterdir()):
        if not (old / newer.name).exists():
            newer.unlink(missing_ok=True)
    for file in old.iterdir():
        shutil.copyfile(file, path / file.name)


def spoil(path, way, position_in, old=None):
    """Damages a file, or all files of a folder. `position_in` chooses the place in a file."""
    if way == "removed":
        remove(path)
    elif way == "older":
        put_back(path, old)
    else:
        for file in sorted(path.iterdir()) if path.is_dir() else [path]:
            {"flipped": flip, "cut": cut, "zeroed": zero}[way](file, position_in(file))
