"""The share consumer's tests of confluent-kafka-python. No package has them, so they come from a checkout."""

import os
import pathlib
import re
import sys
from xml.etree import ElementTree

from cluster import running
from kafka_python import PYTEST, result_of
from processes import TOOLS, call, fill_once, in_parallel, run_logged

NAME = "confluent-kafka"
VARIABLE = "CONFLUENT_KAFKA_SOURCE"
SOURCE = pathlib.Path(os.environ.get(VARIABLE, "")).resolve()
TESTS = SOURCE / "tests/integration/share_consumer"
PACKAGES = TOOLS / "confluent-kafka-packages"
# So many tests run one after the other in a process.
AT_ONCE = 12


def download(folder):
    lists = [f"--requirement=requirements/requirements-{name}.txt" for name in ("schemaregistry", "avro", "json", "protobuf")]
    call(sys.executable, "-m", "pip", "install", "--target", folder, PYTEST, *lists, *SOURCE.glob("tests/trivup/*.gz"), cwd=SOURCE)


def install():
    if not TESTS.is_dir():
        raise SystemExit(f"FAILED  {VARIABLE} must name a checkout of confluent-kafka-python 2.15 or later")
    fill_once(PACKAGES, download)
    files = sorted(TESTS.glob("test_*.py"))
    return [f"{file.stem}/{name}" for file in files for name in re.findall(r"^def (test\w+)", file.read_text(), re.MULTILINE)]


def build(_tests):
    pass


def run(tests, options):
    with running(NAME, options.binary, options.nodes) as cluster:
        parts = [tests[at : at + AT_ONCE] for at in range(0, len(tests), AT_ONCE)]
        for results in in_parallel(lambda part: run_part(part, cluster), parts, options.jobs):
            yield from results


def run_part(tests, cluster):
    report = cluster.home / f"{tests[0].replace('/', '.')}.xml"
    command = [sys.executable, "-m", "pytest", "--tb=short", "-p", "no:cacheprovider", f"--junit-xml={report}"]
    # The suite's own fixtures delete the topics of all processes.
    command += ["--noconftest", "-p", "confluent_python_fixtures", *(TESTS / test.replace("/", ".py::") for test in tests)]
    variables = {"BROKERS": cluster.bootstrap["PLAINTEXT"], "PYTHONPATH": f"{PACKAGES}:{os.environ['PYTHONPATH']}"}
    _, _, output = run_logged(f"{NAME}.{tests[0]}", command, SOURCE, **variables)
    cases = list(ElementTree.parse(report).iter("testcase")) if report.exists() else []
    return [result_of(*test.split("/"), cases, output) for test in tests]
