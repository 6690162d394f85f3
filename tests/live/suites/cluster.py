"""The nodes that a suite runs against, set up like the Kafka brokers for which the suites were written."""

import contextlib
import pathlib
import shutil
import tempfile
import typing

from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from processes import LOGS, call
from harness.nodes import PATIENCE_S, Nodes, free_addresses, wait_for

USER, PASSWORD = "suites", "a-password-of-the-suites"
PROTOCOLS = ("PLAINTEXT", "SASL_PLAINTEXT", "SSL", "SASL_SSL")
SETTINGS = (
    "cluster.topic_defaults.partitions=4",
    "kafka.auto_create_partitions=4",
    "security.acl.enabled=true",
    "security.acl.allow_if_no_acl=true",
)


class Cluster(typing.NamedTuple):
    # The addresses of all nodes, separated by commas, for each protocol.
    bootstrap: dict[str, str]
    # Holds the nodes' data and their self-signed certificate, `ca-cert`.
    home: pathlib.Path


@contextlib.contextmanager
def running(name, binary, count, settings=()):
    """Runs `count` nodes with a listener for each protocol. A node that dies or does not stop cleanly fails the run."""
    with contextlib.ExitStack() as stack:
        home = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="highwater-suites-")))
        settings = (*SETTINGS, *certificate(home), f"cluster.topic_defaults.replication_factor={count}", *settings)
        addresses = {protocol: free_addresses(count) for protocol in PROTOCOLS}
        nodes = Nodes(home, count)
        # kafka-python expects a broker 0.
        for number in range(count):
            listeners = ", ".join(f"{protocol}: {{addr: '{addresses[protocol][number]}'}}" for protocol in PROTOCOLS)
            own = (f"cluster.node_id={number}", f"cluster.rack=RACK{number}", f"kafka.listeners={{{listeners}}}")
            node = nodes.launch(number, binary, (*own, *settings))
            stack.callback(end, node, LOGS / f"{name.replace('/', '.')}.node-{number}.log")
        wait_for("the nodes to be ready", lambda: all(alive(node).is_ready() for node in nodes.values()))
        cluster = Cluster({protocol: ",".join(each) for protocol, each in addresses.items()}, home)
        add_user(cluster)
        yield cluster
        for node in nodes.values():
            alive(node).stop()


def certificate(home):
    """Makes a certificate and returns the settings that name it."""
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout key -out ca-cert"
    call("openssl", *request.split(), "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1", cwd=home)
    return f"security.tls.cert_file={home}/ca-cert", f"security.tls.key_file={home}/key"


def add_user(cluster):
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap["PLAINTEXT"], "log_level": 0})
    for mechanism in (ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512):
        change = UserScramCredentialUpsertion(USER, ScramCredentialInfo(mechanism, 4096), PASSWORD.encode())
        admin.alter_user_scram_credentials([change], request_timeout=PATIENCE_S)[USER].result()


def alive(node):
    if (status := node.process.poll()) is not None:
        last = pathlib.Path(node.log.name).read_text()[-4000:]
        raise SystemExit(f"FAILED  a node ended with status {status}:\n{last}")
    return node


def end(node, kept_log):
    node.kill()
    node.log.close()
    shutil.copy(node.log.name, kept_log)
