"""Runs the test suites of franz-go, librdkafka, kafka-python and confluent-kafka against nodes of a binary."""

import argparse
import collections
import os
import shutil
import signal
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase

import confluent_python
import franz_go
import kafka_python
import librdkafka
from processes import HERE, LOGS, Result, stop_processes
from harness.network import Network

# Each module has NAME, `install` (which returns the names of the tests), `build` and `run`.
SUITES = (franz_go, kafka_python, librdkafka, confluent_python)
LINES_SHOWN_MAX = 30


def parse_options():
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("patterns", nargs="*", metavar="SUITE[:TEST]", help="run only these; TEST may contain *")
    parser.add_argument("--all", action="store_true", help="also run tests that are long or depend on the machine's speed")
    parser.add_argument("--faults", action="store_true", help="also run tests that are left out for a fault of Highwater")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="nodes for tests that need only one (default: 1)")
    parser.add_argument("--jobs", type=int, default=8, help="tests of a suite that run at once (default: 8)")
    options = parser.parse_intermixed_args()
    if not os.access(options.binary, os.X_OK):
        parser.error(f"{options.binary} is not an executable file")
    names = [suite.NAME for suite in SUITES]
    options.wanted = collections.defaultdict(list)
    for pattern in options.patterns or names:
        name, _, test = pattern.partition(":")
        if name not in names:
            parser.error(f"no suite is called {name}; there are: {', '.join(names)}")
        options.wanted[name].append(test or "*")
    return options


def matching(tests, patterns):
    """Returns the tests that the patterns name. A pattern that names none is an error, so that no list goes stale."""
    found = set()
    for pattern in patterns:
        named = {test for test in tests if fnmatchcase(test, pattern)}
        if not named:
            raise SystemExit(f"FAILED  no test is called {pattern}")
        found |= named
    return found


def choose(suite, tests, options):
    """Returns the wanted tests without those that the suite's list leaves out."""
    is_left_out = {"never": True, "fault": not options.faults, "not_in_ci": not options.all}
    chosen = matching(tests, options.wanted[suite.NAME])
    for kind, entries in tomllib.loads((HERE / "left-out" / f"{suite.NAME}.toml").read_text()).items():
        for entry in entries:
            named = matching(tests, entry["tests"]) & chosen
            if named and is_left_out[kind]:
                print(f"left out {suite.NAME}, {len(named)} ({kind}): {entry['why']}")
                chosen -= named
    return [test for test in tests if test in chosen]


def run(suite, tests, options):
    """Prints the result of each test and returns the number of failures. A test that skips itself has failed."""
    passed, seen = 0, set()
    for result in suite.run(tests, options):
        seen.add(result.test)
        passed += result.has_passed
        show(suite, result)
    for test in sorted(set(tests) - seen):
        show(suite, Result(test, False, 0, "The suite reported no result for this test."))
    return len(tests) - passed


def show(suite, result):
    lines = [f"{'ok' if result.has_passed else 'FAILED':8}{suite.NAME}:{result.test} ({result.seconds:.0f} s)"]
    if not result.has_passed:
        lines += [f"        {line[:300]}" for line in result.explanation.splitlines()[-LINES_SHOWN_MAX:]]
    sys.stdout.write("\n".join(lines) + "\n")


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A node takes these variables for settings.
    for variable in [name for name in os.environ if name.startswith("HIGHWATER_")]:
        del os.environ[variable]
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)

    chosen = {}
    for suite in SUITES:
        if suite.NAME not in options.wanted:
            continue
        if suite is franz_go and not options.patterns and not shutil.which("go"):
            print("left out franz-go: go is not installed")
        elif suite is confluent_python and not options.patterns and suite.VARIABLE not in os.environ:
            print(f"left out {suite.NAME}: no package has its tests, and {suite.VARIABLE} names no checkout")
        elif tests := choose(suite, suite.install(), options):
            suite.build(tests)
            chosen[suite] = tests
    if not chosen:
        raise SystemExit("FAILED  all of these tests are left out")

    # From here on there is only loopback.
    Network(nodes=0)
    with ThreadPoolExecutor() as pool:
        try:
            failures = list(pool.map(lambda suite: run(suite, chosen[suite], options), chosen))
        finally:
            stop_processes()
    for (suite, tests), failed in zip(chosen.items(), failures):
        print(f"{suite.NAME}: {len(tests) - failed} passed, {failed} failed")
    if any(failures):
        raise SystemExit(f"The output of the tests and of the nodes is in {LOGS}")


if __name__ == "__main__":
    main()
