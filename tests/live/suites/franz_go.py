"""The tests of franz-go's package kgo, in the version that ../clients/go/go.mod names."""

import pathlib
import re

from cluster import PASSWORD, USER, running
from processes import CLIENTS, TOOLS, Result, call, in_parallel, run_logged

NAME = "franz-go"
PACKAGE = "github.com/twmb/franz-go/pkg/kgo"
BINARY = TOOLS / "kgo.test"
# A test reaches a broker only through these helpers. The other tests are the client's unit tests.
USES_BROKER = re.compile(r"newTestClient|testClientOpts|getSeedBrokers|tmp\w*Topic|adm\(\)|(scram|oauth)Seeds")


def go(*arguments):
    return call("go", *arguments, cwd=CLIENTS / "go", CGO_ENABLED="0")


def install():
    folder = pathlib.Path(go("list", "-f", "{{.Dir}}", PACKAGE).strip())
    source = "".join(file.read_text() for file in sorted(folder.glob("*_test.go")))
    return [name for name, body in re.findall(r"^func (Test\w+)(.*?)^}", source, re.S | re.M) if USES_BROKER.search(body)]


def build(_tests):
    # With the flags of ../clients/run.sh, both builds share their dependencies.
    go("test", "-c", "-vet=off", "-buildvcs=false", "-gcflags=all=-N -l", "-ldflags=-s -w", "-o", BINARY, PACKAGE)


def run(tests, options):
    with running(NAME, options.binary, options.nodes) as cluster:
        yield from in_parallel(lambda test: run_one(test, cluster, options), tests, options.jobs)


def run_one(test, cluster, options):
    # This one relies on an earlier test to find out that the broker has KIP-848.
    names = f"{test}|TestClient_ProduceLargeMessages" if test == "TestGroupSimple" else test
    status, seconds, output = run_logged(
        f"{NAME}.{test}",
        [BINARY, "-test.v", f"-test.run=^({names})$"],
        cluster.home,
        KGO_SEEDS=cluster.bootstrap["PLAINTEXT"],
        KGO_TEST_SCRAM_SEEDS=cluster.bootstrap["SASL_PLAINTEXT"],
        KGO_TEST_SCRAM=f"{USER}:{PASSWORD}",
        KGO_TEST_RF=str(options.nodes),
        **({} if options.all else {"KGO_TEST_RECORDS": "2000", "KGO_TEST_MAX_TOPIC_PARTS": "7"}),
    )
    is_partly_skipped = "--- SKIP" in output or "skipping validation" in output
    has_passed = status == 0 and f"--- PASS: {test} " in output and not is_partly_skipped
    return Result(test, has_passed, seconds, "\n".join(line for line in output.splitlines() if "[INFO]" not in line))
