"""Takes the place of kafka-python's test/integration/fixtures.py, which starts Kafka. The tests get a running cluster."""

import json
import os
import types

from kafka import KafkaAdminClient

CLUSTER = json.loads(os.environ["LIVE_CLUSTER"])
# The suite imports this name, and uses it only for brokers before 4.0.
ZookeeperFixture = None


class KafkaFixture:
    """One listener of the cluster."""

    zookeeper = None
    child = types.SimpleNamespace(dump_logs=lambda: None)
    ssl_dir = CLUSTER["home"]

    def __init__(self, protocol, mechanism):
        # Highwater accepts PLAIN only over TLS.
        if mechanism == "PLAIN":
            protocol = "SASL_SSL"
        addresses = CLUSTER["bootstrap"][protocol]
        self.port = int(addresses.rpartition(":")[2])
        self.access = {"bootstrap_servers": addresses, "security_protocol": protocol, "ssl_cafile": f"{self.ssl_dir}/ca-cert"}
        if mechanism:
            self.access.update(
                sasl_mechanism=mechanism, sasl_plain_username=CLUSTER["user"], sasl_plain_password=CLUSTER["password"]
            )

    @classmethod
    def instance(cls, _broker_id, transport="PLAINTEXT", sasl_mechanism=None, **_others):
        return cls(transport, sasl_mechanism)

    def start(self):
        """The cluster runs already."""

    def close(self):
        """The cluster outlives the tests."""

    def get_topic_names(self):
        with KafkaAdminClient(**self.access) as admin:
            return admin.list_topics()


def client_params(broker, client_id="client", **overrides):
    return {**broker.access, "client_id": client_id, **overrides}


def create_topics(broker, names, num_partitions=4):
    with KafkaAdminClient(**broker.access) as admin:
        shape = {"num_partitions": num_partitions, "replication_factor": 1}
        admin.create_topics(dict.fromkeys(names, shape), wait_for_metadata=True)
