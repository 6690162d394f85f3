#!/usr/bin/env python3
"""Compiles each Rust example of README, the manual and rustdoc as a user's crate: examples.py [--run PAGE]

A doc test may use every dependency of its own crate. Here an example gets only `highwater` and the outside crates that
it names, from the build of `cargo test`. With --run, the page's programs are run, and must print the text behind them.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
OUTSIDE = ("bytes", "futures_util", "mimalloc", "rkyv", "rustix", "serde", "tokio", "tracing", "tracing_subscriber")
BLOCK = re.compile(r"^```(.*)\n((?s:.*?))^```$", re.MULTILINE)
# With this hidden line, a doc test of a low crate imitates the paths of `highwater` and need not depend on it.
STAND_IN = re.compile(r"^# mod highwater .*$", re.MULTILINE)


def libraries():
    """Returns the file of each library. A library that macros use too is built twice, and their copy is unoptimised."""
    command = ["cargo", "build", "--locked", "--workspace", "--test=floors", "--message-format=json-render-diagnostics"]
    messages = map(json.loads, subprocess.check_output(command, cwd=REPOSITORY).splitlines())
    built = sorted((it for it in messages if it["reason"] == "compiler-artifact"), key=lambda it: it["profile"]["opt_level"])
    return {it["target"]["name"]: Path(name) for it in built for name in it["filenames"] if name.endswith(".rlib")}


def examples(path):
    """Yields the line of each example, its source as a program, and the content of the next block."""
    text, kinds = path.read_text(), {"rust", "rust,no_run"}
    if path.suffix == ".rs":
        text = "\n".join(doc[1] if (doc := re.match(r"\s*//[/!] ?(.*)", line)) else "" for line in text.splitlines())
        kinds |= {"", "no_run"}
    for block in (block for block in BLOCK.finditer(text) if block[1] in kinds):
        code = block[2]
        if path.suffix == ".rs":
            code = re.sub(r"(?m)^ *#( |$)", "", STAND_IN.sub("", code))
        if "fn main(" not in code:
            code = f"fn main() {{ let _ = || {{ {code} }}; }}"
        following = BLOCK.search(text, block.end())
        yield text.count("\n", 0, block.start()) + 1, code, following and following[2]


def fault(code, files, is_run, expected):
    names = ["highwater", *(name for name in OUTSIDE if re.search(rf"\b{name}::", code))]
    command = ["rustc", "-", "--edition=2024", "--crate-name=example", "-Awarnings", f"-Ldependency={files['bytes'].parent}"]
    command += [f"--extern={name}={files[name]}" for name in names]
    with tempfile.TemporaryDirectory() as folder:
        command += ["--out-dir", folder, "--emit", "link" if is_run else "metadata"]
        compiled = subprocess.run(command, input=code, capture_output=True, text=True, cwd=REPOSITORY, check=False)
        if compiled.returncode:
            return f"does not compile:\n{compiled.stderr}"
        if is_run and (printed := subprocess.check_output(["./example"], cwd=folder, text=True, timeout=120)) != expected:
            return f"prints:\n{printed}"
    return None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--run", metavar="PAGE")
    page = parser.parse_args().run
    patterns = [page] if page else ["README.md", "docs/*.md", "src/**/*.rs", "shards/src/**/*.rs"]
    found = [(path, *example) for pattern in patterns for path in sorted(REPOSITORY.glob(pattern)) for example in examples(path)]
    if not found:
        sys.exit(f"there is no example in {patterns}")
    files = libraries()
    if wrong := [f"{path}:{line} {why}" for path, line, code, expected in found if (why := fault(code, files, bool(page), expected))]:
        sys.exit("\n".join(wrong))
    print(f"{len(found)} examples {'run' if page else 'compile'} in a user's crate")


if __name__ == "__main__":
    main()
