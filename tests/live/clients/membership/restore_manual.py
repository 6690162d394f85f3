#!/usr/bin/env python3
"""Runs the drill of docs/operate.md and its restore on a new network, word for word, while production takes records:
tests/live/clients/membership/restore_manual.py BINARY [--from OLD_BINARY]

With `--from`, production runs the old release, which also takes the backups. Needs root.
"""

import argparse
import concurrent.futures
import contextlib
import os
import pathlib
import re
import signal
import subprocess
import tempfile
import threading

from confluent_kafka import Producer
from harness.network import Network
from harness.nodes import PATIENCE_S, TIMEOUTS

PAGE = (pathlib.Path(__file__).resolve().parents[4] / "docs/operate.md").read_text()
RECORDS = [str(number) for number in range(1, 101)]
BACK_UP = """
highwater topic create orders --partitions 1
seq 100 | highwater topic produce orders
for n in 1 2 3; do kill $(cat data$n/LOCK); done
wait
for n in 1 2 3; do highwater backup node backup$n --config node$n.yaml; done
for n in 1 2 3; do highwater serve --config node$n.yaml > node$n.log 2>&1 & done
highwater cluster wait --timeout 120
"""


def block(heading):
    return re.search(rf"# {heading}\n.*?```sh[^\n]*\n(.*?)```", PAGE, re.DOTALL)[1]


def end_group(pid):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def run(stack, binary, script, launcher=()):
    """Returns the lines of the script's results. The nodes that it starts end with `stack`."""
    flags = " ".join(f"--set {setting}" for setting in (*TIMEOUTS, "cluster.balance=advise"))
    program = f'highwater() {{ [ "$1" != serve ] || set -- "$@" {flags}; "$0" "$@"; }}\n'
    with tempfile.TemporaryFile("w+") as results:
        shell = subprocess.Popen([*launcher, "bash", "-ec", program + script, binary], stdout=results, process_group=0)
        stack.callback(end_group, shell.pid)
        assert shell.wait(2 * PATIENCE_S) == 0, f"this has failed:\n{script}"
        results.seek(0)
        return results.read().splitlines()


def write(stop):
    """Returns how many records production has taken. It must refuse none."""
    producer, errors = Producer({"bootstrap.servers": "127.0.0.1:9192", "acks": "all", "retries": 0}), []
    while not stop.wait(0.02):
        producer.produce("live", b"live", on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(PATIENCE_S) == 0 and not errors[-1], f"production has refused a record: {errors[-1:]}"
    return len(errors)


def restore(binary, heading, host, launcher=()):
    checks = f"echo new | highwater topic produce orders -b {host}:9292\nhighwater topic consume orders -b {host}:9392\n"
    with contextlib.ExitStack() as stack:
        said = run(stack, binary, "ip link set lo up\n" + block(heading) + checks, launcher)
    assert said[-101:] == [*RECORDS, "new"], said
    print(f"ok      {heading}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--from", dest="old", type=os.path.abspath)
    options = parser.parse_args()
    binary, production, stop = options.binary, options.old or options.binary, threading.Event()
    Network(0)
    with contextlib.ExitStack() as stack:
        os.chdir(stack.enter_context(tempfile.TemporaryDirectory(dir=os.path.dirname(binary))))
        run(stack, production, block("A cluster to practise on") + BACK_UP)
        # A leader that moves back after the start would refuse a record, so the writer gets a new topic.
        run(stack, production, "highwater topic create live -b 127.0.0.1:9192")
        written = stack.enter_context(concurrent.futures.ThreadPoolExecutor()).submit(write, stop)
        stack.callback(stop.set)
        restore(binary, "A restore drill", "127.0.0.2")
        restore(binary, "Restore on a new network", "127.0.0.3", ("unshare", "--net"))
        stop.set()
        assert written.result() > 0
        assert run(stack, production, "highwater topic consume orders -b 127.0.0.1:9192") == RECORDS
        assert len(run(stack, production, "highwater topic consume live -b 127.0.0.1:9192")) == written.result()
        assert not re.search("two clusters|is now at", "".join(log.read_text() for log in pathlib.Path().glob("node*.log")))
    print(f"ok      production has taken {written.result()} records meanwhile, and refused none")


if __name__ == "__main__":
    main()
