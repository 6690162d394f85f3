#!/usr/bin/env python3
"""Packages each crate that can be published, and checks that it holds the licence and every file that its sources include.

The arguments go to `cargo package`. With --no-verify nothing is compiled.
"""

import json
import posixpath
import re
import subprocess
import sys
import tarfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
INCLUDE = re.compile(r'(?:\binclude(?:_str|_bytes)?!\(|#\[path =)\s*(?:"([^"]*)")?')
# The limit of crates.io.
BYTES_MAX = 10 << 20


def faults(crate):
    with tarfile.open(crate) as archive:
        files = {member.name.split("/", 1)[1]: archive.extractfile(member).read() for member in archive if member.isfile()}
    if crate.stat().st_size > BYTES_MAX:
        yield "it is too large to be published"
    if files.get("LICENSE") != (REPOSITORY / "LICENSE").read_bytes():
        yield "it lacks the licence: link LICENSE into its folder"
    for name in (name for name in files if name.endswith(".rs")):
        for path in INCLUDE.findall(files[name].decode()):
            if posixpath.normpath(posixpath.join(posixpath.dirname(name), path)) not in files:
                yield f"{name} includes {path or 'a computed path'}, which is not in the crate"


def main():
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=REPOSITORY))
    published = [package for package in metadata["packages"] if package["publish"] != []]
    selection = [f"--package={package['name']}" for package in published]
    subprocess.run(["cargo", "package", "--locked", *selection, *sys.argv[1:]], cwd=REPOSITORY, check=True)
    crates = [Path(metadata["target_directory"], "package", f"{package['name']}-{package['version']}.crate") for package in published]
    if wrong := [f"{crate.name}: {fault}" for crate in crates for fault in faults(crate)]:
        sys.exit("\n".join(wrong))
    print(f"{len(crates)} crates hold the licence and all that they include")


if __name__ == "__main__":
    main()
