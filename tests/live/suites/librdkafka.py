"""librdkafka's test-runner. Its sources come from Confluent's npm package, and the library from Confluent's Python wheel."""

import importlib.metadata
import os
import re
import shutil

from cluster import PASSWORD, USER, running
from processes import CLIENTS, HERE, KAFKA_VERSION, TOOLS, Result, call, fill_once, in_parallel, run_logged

NAME = "librdkafka"
# It holds librdkafka 2.16. Keep it at the minor version of confluent-kafka in ../clients/requirements.txt.
PACKAGE, VERSION = "@confluentinc/kafka-javascript", "1.11.1"
HOME = TOOLS / f"kafka-javascript-{VERSION}"
TESTS = HOME / "tests"
KAFKA = TOOLS / "kafka"

# Each subtest of these runs as a test of its own, since the first failure ends a test.
SPLIT = ("0011", "0019", "0081", "0103", "0113", "0135", "0142")
# These measure time, load the node or change what other tests would see, so each has a cluster of its own.
ALONE = re.compile(
    r"0001|0038|0041|0055|0127|0081.*(Acls|Configs|DescribeTopics|DescribeCluster|authorized_ops|ListConsumerGroups)"
)
WITH_THREE_NODES = re.compile(r"0098|010[17]|0103(?!.*fenced)|0111|0135.*share|0142|017[29]")
WITH_SASL = re.compile(r"0081.*authorized_ops|0135|0142")
WITH_JAVA = re.compile(r"0045.*noautocreate|0052|0077|0098|0109|0115|0119")


def download(folder):
    archive = call("npm", "pack", "--silent", f"{PACKAGE}@{VERSION}", cwd=folder).strip()
    call("tar", "-xf", archive, "--strip-components=3", "package/deps/librdkafka", cwd=folder)


def source_of(test):
    return next(TESTS.glob(f"{test[:4]}-*.c*"))


def install():
    """Tests are named FILE, FILE/SUBTEST or FILE@noautocreate. Those that need no broker are the client's unit tests."""
    fill_once(HOME, download)
    tests = []
    for entry in re.split(r"\b_TEST\((?=\d)", (TESTS / "test.c").read_text().split("{NULL}};")[0])[1:]:
        if "TEST_F_LOCAL" in entry:
            continue
        source = source_of(entry)
        if entry.startswith(SPLIT):
            functions = re.findall(r"^(?:static )?(?:void )?(\w+)\([^;{]*{(.*?)^}", source.read_text(), re.S | re.M)
            tests += [f"{source.stem}/{name}" for name, body in functions if re.search(r"SUB_TEST(0|_QUICK)?\(", body)]
        else:
            tests.append(source.stem + ("@noautocreate" if "noautocreate" in entry else ""))
    return list(dict.fromkeys(tests))


def build(tests):
    library = next(file for file in importlib.metadata.files("confluent-kafka") if file.name.startswith("librdkafka"))
    objects = " ".join(sorted({f"{source_of(test).stem}.o" for test in tests}))
    make = ("make", "-s", f"-j{os.cpu_count()}", "-f", HERE / "librdkafka.mk")
    call(*make, f"TESTS={objects}", f"LIBRARY={library.locate()}", cwd=TESTS)
    if any(map(WITH_JAVA.match, tests)):
        fill_once(KAFKA, install_kafka_tools)
        call("make", "-s", "java", cwd=TESTS, KAFKA_PATH=KAFKA)


def install_kafka_tools(folder):
    """Lays out Kafka's tools from Maven as in a release of Kafka, where the tests look for them."""
    shutil.copy(CLIENTS / "java/pom.xml", folder)
    call("mvn", "--quiet", "--batch-mode", "compile", cwd=folder)
    (folder / "target/lib").rename(folder / "libs")
    (folder / "bin").mkdir()
    java = 'java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$KAFKA_PATH/libs/*:$CLASSPATH"'
    tools = "org.apache.kafka.tools"
    for name, main in (("run-class", ""), ("topics", f"{tools}.TopicCommand"), ("acls", f"{tools}.AclCommand")):
        script = folder / f"bin/kafka-{name}.sh"
        script.write_text(f'#!/bin/sh\nexec {java} {main} "$@"\n')
        script.chmod(0o755)


def run(tests, options):
    for nodes in (1, 3):
        if some := [test for test in tests if nodes == (3 if WITH_THREE_NODES.match(test) else options.nodes)]:
            yield from run_on_nodes(some, nodes, options)


def run_on_nodes(tests, nodes, options):
    # Test 0142 waits for its login to expire.
    with running(f"{NAME}-{nodes}", options.binary, nodes, ["security.sasl.reauthenticate_after_ms=10000"]) as shared:

        def run_on_its_cluster(test):
            settings = settings_of(test)
            if not settings and not ALONE.match(test):
                return run_one(test, shared)
            with running(f"{NAME}.{test}", options.binary, nodes, settings) as own:
                return run_one(test, own)

        yield from in_parallel(run_on_its_cluster, tests, options.jobs)


def settings_of(test):
    if test.endswith("@noautocreate"):
        return ["kafka.auto_create_topics=false"]
    if re.match(r"0089|0113.*/[ln]_", test):
        # Their members must join the same first generation, as they do with Kafka's default.
        return ["cluster.groups.first_rebalance_delay_ms=3000"]
    return []


def run_one(test, cluster):
    protocol = "SASL_PLAINTEXT" if WITH_SASL.match(test) else "PLAINTEXT"
    settings = {"bootstrap.servers": cluster.bootstrap[protocol], "security.protocol": protocol, "test.timeout.multiplier": 4}
    if WITH_SASL.match(test):
        settings |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": USER, "sasl.password": PASSWORD}
    conf = cluster.home / f"{test.replace('/', '.')}.conf"
    conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    subtest = test.partition("/")[2]
    status, seconds, output = run_logged(
        f"{NAME}.{test}",
        ["./test-runner", "-L", "-p1", "-S", "-s", test.partition("@")[2] or "default"],
        TESTS,
        TEST_KAFKA_VERSION=KAFKA_VERSION,
        TESTS=test[:4],
        SUBTESTS=subtest and f"{subtest}:",
        RDKAFKA_TEST_CONF=conf,
        KAFKA_PATH=KAFKA,
        BROKERS=cluster.bootstrap["PLAINTEXT"],
    )
    output = re.sub(r"\x1b\[[\d;]*m", "", output)
    proof = rf"\[ {subtest}:.*: PASS" if subtest else rf"Test {test[:4]}\w+ PASSED"
    failure = re.search(r"(^.*\n){0,10}### Test .*\n.*", output, re.M)
    has_passed = status == 0 and not failure and re.search(proof, output) is not None
    return Result(test, has_passed, seconds, failure[0] if failure else output)
