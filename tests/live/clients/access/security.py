#!/usr/bin/env python3
"""Unmodified clients over every security protocol and mechanism, with ACLs: tests/live/clients/access/security.py BINARY [CLIENT...]

Runs in the Python environment of run.sh, and uses the clients that run.sh has installed beside it. In each case, a
client writes a record and reads it in a group. Clients in other languages get a case as a line of tab-separated fields,
and answer with a line: `ok`, or their error.
"""

import asyncio
import contextlib
import logging
import os
import pathlib
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections import namedtuple

import aiokafka
import aiokafka.abc
import confluent_kafka
import kafka
import kafka.net.sasl.oauth

from harness.common import Checks
from access.secured import ADMIN_PASSWORD, Cluster

HERE, TOOLS = pathlib.Path(__file__).resolve().parent, pathlib.Path(sys.prefix).parent
JAVA = [
    f"{os.environ['JAVA_HOME']}/bin/java" if "JAVA_HOME" in os.environ else "java",
    *"-Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=off -cp".split(),
    f"{TOOLS}/java/target/classes:{TOOLS}/java/target/lib/*",
]
# redpanda-data/redpanda#9567 and tulios/kafkajs#505.
USER, PASSWORD = "ann+1@example.org", "a,b=c d"

# `secret` is a password or a token. The group has the name of the topic. Files are in the working directory.
Case = namedtuple("Case", "bootstrap protocol mechanism user secret certificate topic")


def cases(cluster, client):
    """Yields the title of each case, the case, and a pattern for the answer."""
    token = cluster.issuer.token
    ways = [("SSL", "", "", "", "ANONYMOUS"), ("SSL", "", "", "holder.pem", "holder"), ("SASL_SSL", "PLAIN", PASSWORD, "", "ann")]
    for protocol in ("SASL_PLAINTEXT", "SASL_SSL"):
        ways += [(protocol, f"SCRAM-SHA-{bits}", PASSWORD, "", "ann") for bits in (256, 512)]
        ways.append((protocol, "OAUTHBEARER", token(), "", "bearer"))
    topics = [f"{way[-1]}.{client}-{number}" for number, way in enumerate(ways)]
    cluster.create_topics(*topics)
    for (protocol, mechanism, secret, certificate, _), topic in zip(ways, topics):
        case = Case(cluster.addresses[0][protocol], protocol, mechanism, USER, secret, certificate, topic)
        yield f"{protocol} {mechanism or certificate or 'without a certificate'}", case, "^ok$"
    yield "a topic that may only be read", case._replace(topic="read-only"), "topic.?authorization|not authorized to access topics"
    # KafkaJS reports only that it found no coordinator.
    refused = "failed to find group coordinator" if client == "kafkajs" else "group.?authorization"
    yield "a group without an ACL", case._replace(topic="no-group"), refused
    # The clients in Python log the reason, and raise only that they found no broker.
    refused = "authentication|unable to bootstrap"
    yield "a wrong password", case._replace(mechanism="SCRAM-SHA-256", secret="wrong"), refused


def confluent_settings(case):
    settings = {"bootstrap.servers": case.bootstrap, "security.protocol": case.protocol, "ssl.ca.location": "ca.crt"}
    if case.certificate:
        settings |= {"ssl.certificate.location": case.certificate, "ssl.key.location": case.certificate}
    if case.mechanism == "OAUTHBEARER":
        settings |= {"sasl.mechanism": case.mechanism, "oauth_cb": lambda _: (case.secret, time.time() + 3600)}
    elif case.mechanism:
        settings |= {"sasl.mechanism": case.mechanism, "sasl.username": case.user, "sasl.password": case.secret}
    return settings | {"log_level": 0}


@contextlib.contextmanager
def confluent_producer(settings):
    """Gives a function that sends a record, and fails with the error of its delivery or of the login."""
    results = []

    def on_error(error):
        if error.code() == confluent_kafka.KafkaError._AUTHENTICATION:
            results.append(str(error))

    def send(topic):
        producer.produce(topic, b"record", on_delivery=lambda error, _: results.append(error and str(error)))
        while not results:
            producer.poll(0.1)
        assert not (error := results.pop()), error

    producer = confluent_kafka.Producer({"enable.idempotence": True, "error_cb": on_error} | settings)
    try:
        yield send
    finally:
        producer.purge()
        producer.close()


def confluent(case, subscription=None, protocol="classic"):
    with confluent_producer(confluent_settings(case)) as send:
        send(case.topic)
    group = {"group.id": case.topic, "auto.offset.reset": "earliest", "group.protocol": protocol}
    with contextlib.closing(confluent_kafka.Consumer(confluent_settings(case) | group)) as consumer:
        consumer.subscribe([subscription or case.topic])
        while (message := consumer.poll(0.1)) is None:
            pass
        assert message.value() == b"record", message.error()
        consumer.commit(asynchronous=False)


def python_settings(case, tokens):
    context = ssl.create_default_context(cafile="ca.crt")
    if case.certificate:
        context.load_cert_chain(case.certificate)
    settings = {"bootstrap_servers": case.bootstrap, "security_protocol": case.protocol, "ssl_context": context}
    login = {"sasl_mechanism": case.mechanism, "sasl_plain_username": case.user, "sasl_plain_password": case.secret}
    return settings | login | {"sasl_oauth_token_provider": tokens} if case.mechanism else settings


def kafka_python(case):
    class Tokens(kafka.net.sasl.oauth.AbstractTokenProvider):
        def token(self):
            return case.secret

    settings = python_settings(case, Tokens())
    if case.secret == "wrong":
        # The client repeats a refused login until this time is over.
        settings["bootstrap_timeout_ms"] = 3000
    with contextlib.closing(kafka.KafkaProducer(**settings)) as producer:
        producer.send(case.topic, b"record").get()
    consumer = kafka.KafkaConsumer(case.topic, group_id=case.topic, auto_offset_reset="earliest", **settings)
    with contextlib.closing(consumer):
        assert next(consumer).value == b"record"
        consumer.commit()


async def aio(case):
    class Tokens(aiokafka.abc.AbstractTokenProvider):
        async def token(self):
            return case.secret

    settings = python_settings(case, Tokens())
    async with aiokafka.AIOKafkaProducer(enable_idempotence=True, **settings) as producer:
        await producer.send_and_wait(case.topic, b"record")
    async with aiokafka.AIOKafkaConsumer(case.topic, group_id=case.topic, auto_offset_reset="earliest", **settings) as consumer:
        assert (await consumer.getone()).value == b"record"
        await consumer.commit()


def answer_of(client, case):
    try:
        client(case)
    except Exception as why:
        return repr(why)
    return "ok"


@contextlib.contextmanager
def started(client):
    """Gives a function from a case to the answer of `client`, which is a function or a command."""
    if callable(client):
        yield lambda case: answer_of(client, case)
        return
    environment = os.environ | {"LIVE_NODE_MODULES": f"{TOOLS}/node_modules"}
    process = subprocess.Popen(client, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)

    def answer(case):
        print(*case, sep="\t", file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    try:
        yield answer
    finally:
        process.kill()
        process.wait()


def count(cluster, series):
    """Adds up the samples of all nodes whose names and labels match a pattern."""
    pages = "".join(node.get("/metrics") for node in cluster.nodes.values())
    return sum(map(int, re.findall(rf"^highwater_{series}.* (\d+)$", pages, re.M)))


def check_tokens(cluster, checks):
    """An unknown key id (strimzi/strimzi-kafka-oauth#120), re-authentication, and a subscription by pattern."""
    issuer = cluster.issuer
    cluster.create_topics("bearer.own", "hidden.own")

    def case(token, node=0):
        return Case(cluster.addresses[node]["SASL_SSL"], "SASL_SSL", "OAUTHBEARER", "", token, "", "bearer.own")

    with checks.check("a pattern with group.protocol=consumer leaves out forbidden topics"):
        confluent(case(issuer.token()), r"^.*\.own", "consumer")
    forged = issuer.token(sub="admin").rsplit(".", 1)[0] + "." + issuer.token().rsplit(".", 1)[1]
    for token, why in ((issuer.token(aud="other"), "`aud`"), (forged, "signature"), (issuer.token("ES256"), "no key")):
        with checks.check(f"a token is refused: {why}"):
            assert why in (answer := answer_of(confluent, case(token))), answer
    issuer.publish(issuer.next_key)
    for node, source in ((0, "URL"), (2, "file")):
        with checks.check(f"a new key is loaded from the {source} for the first token that it signs"):
            confluent(case(issuer.token("ES256"), node))
    with checks.check("a producer re-authenticates on its connection before its token expires"):
        # On a slow machine a short token may expire on its way.
        assert any(reauthenticates(cluster, case(""), seconds) for seconds in (4, 16, 64))


def reauthenticates(cluster, case, seconds):
    """Whether a producer outlasts a token of `seconds` by logging in again, so that no node has to disconnect it."""
    fresh = lambda _: (cluster.issuer.token(exp=time.time() + seconds), time.time() + seconds / 4)
    logins, closes = 'logins_total.*"accepted"', 'connections_closed_total.*"unauthenticated"'
    with confluent_producer(confluent_settings(case) | {"oauth_cb": fresh, "error_cb": lambda _: None}) as send:
        send(case.topic)
        before = count(cluster, logins), count(cluster, closes)
        for _ in range(seconds * 4):
            time.sleep(0.3)
            send(case.topic)
    return count(cluster, logins) > before[0] and count(cluster, closes) == before[1]


def check_large_records(cluster, checks):
    """Requests of sizes around the node's receive buffers follow each other on one connection."""
    with checks.check("small and large records over TLS"):
        cluster.create_topics(topic := "ANONYMOUS.large")
        settings = confluent_settings(Case(cluster.addresses[0]["SSL"], "SSL", "", "", "", "", topic))
        sent = [os.urandom(size) for size in (900_000, 1, 65_400, 65_536, 262_000, 262_144, 16_384, 300_000, 300_000, 1) * 2]
        producer = confluent_kafka.Producer(settings | {"enable.idempotence": True, "batch.num.messages": 1})
        for value in sent:
            producer.produce(topic, value)
        producer.flush()
        with contextlib.closing(confluent_kafka.Consumer(settings | {"group.id": topic})) as consumer:
            consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
            assert [message.value() for message in consumer.consume(len(sent), 120)] == sent, "other records came back"


def check_all(cluster, checks, chosen):
    cluster.nodes.wait_until_ready()
    cluster.run("user create --new-password-file /dev/stdin", USER, given=PASSWORD)
    for user, prefix in ((USER, "ann"), ("ANONYMOUS", "ANONYMOUS"), ("holder", "holder"), ("bearer", "bearer")):
        cluster.run(f"acl create --principal {user} --operation read,write --topic {prefix}. --group {prefix}. --prefixed")
    cluster.run("acl create --principal * --operation read,write --topic read-only --topic no-group")
    cluster.run("acl create --principal * --operation write --topic read-only --deny")
    cluster.create_topics("read-only", "no-group")
    clients = {
        "confluent": confluent,
        "kafka-python": kafka_python,
        "aiokafka": lambda case: asyncio.run(aio(case)),
        "kafkajs": ["node", HERE / "security.js"],
        "java": [*JAVA, "live.Security"] if (TOOLS / "java").exists() else None,
        "franz-go": [TOOLS / "go-clients", "security"] if (TOOLS / "go-clients").exists() else None,
    }
    for name in chosen or clients:
        checks.client = name
        if not clients[name]:
            print(f"left out {name}: run.sh has not built it")
            continue
        with started(clients[name]) as answer_to:
            for title, case, expected in cases(cluster, name):
                with checks.check(title):
                    assert re.search(expected, answer := answer_to(case), re.I), answer
            if name == "java":
                with checks.check("kafka-configs and kafka-acls, as the first user"):
                    answer = answer_to(case._replace(user="admin", secret=ADMIN_PASSWORD, topic="tools"))
                    assert answer == "ok", answer
        if name == "confluent":
            check_tokens(cluster, checks)
            check_large_records(cluster, checks)


def main():
    binary, checks = os.path.abspath(sys.argv[1]), Checks("security")
    logging.disable()
    with tempfile.TemporaryDirectory(dir=os.path.dirname(binary)) as home:
        os.chdir(home)
        cluster = Cluster(binary, pathlib.Path(home))
        try:
            check_all(cluster, checks, sys.argv[2:])
        finally:
            cluster.nodes.kill()
            if checks.failed or not checks.passed:
                subprocess.run("tail -n 20 node-*.log", shell=True)
    print(f"{checks.passed} passed, {checks.failed} failed")
    checks.finish()


if __name__ == "__main__":
    main()
