#!/usr/bin/env python3
"""Prints the licences of the libraries that are compiled into the programs, for the files of a release. Needs cargo."""

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

NOTICE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|c|h)$)", re.IGNORECASE)


def cargo(words: str) -> str:
    return subprocess.run(["cargo", *words.split(), "--locked"], cwd=Path(__file__).parent, stdout=subprocess.PIPE, text=True, check=True).stdout


def main() -> None:
    tree = cargo("tree --package highwater --package highwater-bench --edges normal,no-proc-macro --prefix none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    users: defaultdict[str, set[str]] = defaultdict(set)
    print("The programs `highwater` and `highwater-bench` contain Rust's standard library (MIT OR Apache-2.0) and these libraries. Their licences follow.\n")
    for package in json.loads(cargo("metadata --format-version 1"))["packages"]:
        if package["source"] and (package["name"], f"v{package['version']}") in linked:
            name = f"{package['name']} {package['version']}"
            print(f"{name}: {package['license']}", *package["authors"], sep=", ")
            # The sources of C libraries have their own licences in subfolders.
            for path in Path(package["manifest_path"]).parent.rglob("*"):
                if path.is_file() and NOTICE.match(path.name):
                    users[path.read_text(errors="replace").strip()].add(name)
    for names, text in sorted((sorted(names), text) for text, names in users.items()):
        print(f"\n{'=' * 80}\n{', '.join(names)}\n\n{text}")


if __name__ == "__main__":
    main()
