"""Clients in processes of their own, which answer each line on standard input with one line. `run.sh` builds those in Java and Go."""

import contextlib
import os
import pathlib
import select
import subprocess
import sys

TOOLS = pathlib.Path(sys.prefix).parent


def java(main, is_old=False):
    """Returns the command for a class, or None if it is not built. The old client lacks the transactions of KIP-890."""
    program = f"{os.environ['JAVA_HOME']}/bin/java" if "JAVA_HOME" in os.environ else "java"
    path = ":".join(f"{TOOLS}/java/target/{part}" for part in ["old/*"] * is_old + ["classes", "lib/*"])
    options = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=off"]
    return [program, *options, "-cp", path, main] if (TOOLS / "java").exists() else None


def go(mode):
    return [TOOLS / "go-clients", mode] if (TOOLS / "go-clients").exists() else None


@contextlib.contextmanager
def line_client(fleet, command, argument):
    """Starts `command BOOTSTRAP ARGUMENT`, and gives a function that sends it a line and returns the answer."""
    with subprocess.Popen([*command, fleet.servers, argument], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(line=""):
            print(line, file=process.stdin, flush=True)
            assert select.select([process.stdout], [], [], fleet.patience_s)[0], f"the client does not answer `{line}`"
            answer = process.stdout.readline()
            assert answer, f"the client has ended at `{line}`"
            return answer.strip()

        try:
            yield ask
        finally:
            process.kill()
