"""What the suites share: their folders, and how their processes run."""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import threading
import time
import typing
from concurrent.futures import ThreadPoolExecutor, as_completed

HERE = pathlib.Path(__file__).parent
CLIENTS = HERE.parent / "clients"
TOOLS = pathlib.Path(os.environ["LIVE_SUITES"])
LOGS = TOOLS / "logs"
# The suites choose their tests by the version of the broker.
KAFKA_VERSION = "4.4.0"
# This limit only ends a process that hangs.
PROCESS_SECONDS_MAX = 1500

stopping = threading.Event()


class Result(typing.NamedTuple):
    test: str
    has_passed: bool
    seconds: float
    # The part of the output that says why the test failed.
    explanation: str


def call(*command, cwd=None, **variables):
    """Runs a step of a download or a build, and returns its output."""
    if not shutil.which(command[0]):
        raise SystemExit(f"FAILED  {command[0]} is not installed")
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, text=True, capture_output=True)
    if done.returncode:
        raise SystemExit(f"FAILED  {' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout


def fill_once(folder, fill):
    """Makes the folder with `fill` unless it exists. An interrupted attempt does not count."""
    if not folder.exists():
        partial = folder.with_name(f"{folder.name}.partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        fill(partial)
        partial.rename(folder)


def run_logged(name, command, cwd, **variables):
    """Runs a process of a suite, and returns its status, its duration in seconds and its output."""
    if stopping.is_set():
        raise InterruptedError
    log, began = LOGS / f"{name.replace('/', '.')}.log", time.monotonic()
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=cwd, env=os.environ | variables, stdout=output, stderr=output, process_group=0)
        while process.poll() is None and not stopping.wait(0.1):
            if time.monotonic() - began > PROCESS_SECONDS_MAX:
                output.write(f"\nFAILED: killed after {PROCESS_SECONDS_MAX} s\n".encode())
                break
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    return process.wait(), time.monotonic() - began, log.read_text(errors="replace")


def stop_processes():
    """Ends the processes of `run_logged`, and lets no new one start."""
    stopping.set()


def in_parallel(function, items, jobs):
    """Yields the result for each item as soon as it is there."""
    pool = ThreadPoolExecutor(jobs)
    try:
        for future in as_completed([pool.submit(function, item) for item in items]):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)
