"""kafka-python's integration tests, in the version that ../clients/requirements.txt names."""

import importlib.metadata
import json
import os
import re
import shutil
import sys
from xml.etree import ElementTree

from cluster import PASSWORD, USER, running
from processes import HERE, TOOLS, Result, call, fill_once, in_parallel, run_logged

NAME = "kafka-python"
VERSION = importlib.metadata.version(NAME)
PYTEST = "pytest==9.2.0"
SETTINGS = ("cluster.groups.session_timeout_min_ms=1000",)
HOME = TOOLS / f"{NAME}-{VERSION}"
# What this client infers from a node without ListOffsets v11. None of its tests needs more.
KAFKA_VERSION = "4.1.0"


def download(folder):
    pip = (sys.executable, "-m", "pip")
    call(*pip, "download", "--no-deps", "--no-binary", NAME, f"{NAME}=={VERSION}", cwd=folder)
    call("tar", "-xf", f"kafka_python-{VERSION}.tar.gz", "--strip-components=1", f"kafka_python-{VERSION}/test", cwd=folder)
    # The source distribution lacks this file. Without it, `test` is the package of the standard library.
    (folder / "test/__init__.py").touch()
    call(*pip, "install", "--target", folder, PYTEST)


def install():
    fill_once(HOME, download)
    return [
        f"{file.name.split('_')[1]}/{name}"
        for file in sorted(HOME.glob("test/integration/test_*_integration.py"))
        for name in re.findall(r"^(?:def|class) ([tT]est\w+)", file.read_text(), re.M)
    ]


def build(_tests):
    shutil.copy(HERE / "kafka_python_fixtures.py", HOME / "test/integration/fixtures.py")


def run(tests, options):
    files = {}
    for test in tests:
        file, name = test.split("/")
        files.setdefault(file, []).append(name)
    for results in in_parallel(lambda file: run_file(file, files[file], options), files, options.jobs):
        yield from results


def run_file(file, names, options):
    """Each file expects a broker of its own."""
    with running(f"{NAME}.{file}", options.binary, options.nodes, SETTINGS) as cluster:
        report = cluster.home / "report.xml"
        command = [sys.executable, "-m", "pytest", "--tb=short", "-p", "no:cacheprovider", f"--junit-xml={report}"]
        command += [f"test/integration/test_{file}_integration.py::{name}" for name in names]
        access = {"bootstrap": cluster.bootstrap, "home": os.fspath(cluster.home), "user": USER, "password": PASSWORD}
        variables = {"KAFKA_VERSION": KAFKA_VERSION, "LIVE_CLUSTER": json.dumps(access)}
        _, _, output = run_logged(f"{NAME}.{file}", command, HOME, **variables)
        cases = list(ElementTree.parse(report).iter("testcase")) if report.exists() else []
    return [result_of(file, name, cases, output) for name in names]


def result_of(file, name, cases, output):
    """A function has passed if it has with all parameters, and a class if all its methods have."""
    own = [case for case in cases if name in (case.get("name").split("[")[0], case.get("classname").split(".")[-1])]
    problems = [part.text or part.tag for case in own for part in case if part.tag in ("failure", "error", "skipped")]
    seconds = sum(float(case.get("time")) for case in own)
    return Result(f"{file}/{name}", bool(own) and not problems, seconds, "\n".join(problems) or output)
