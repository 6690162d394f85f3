"""A plugin of pytest that gives confluent-kafka-python's tests a running cluster."""

import os

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from confluent_kafka.schema_registry import SchemaRegistryClient
from tests.integration.cluster_fixture import ByoFixture

LOCK = "share.record.lock.duration.ms"


class Cluster(ByoFixture):
    def _share_consumer_conf(self, conf=None):
        """The suite's brokers have locks of 1 s by default. Highwater has that setting only for groups."""
        conf = super()._share_consumer_conf(conf)
        (settings,) = self.admin().describe_configs([ConfigResource("group", conf["group.id"])]).values()
        if settings.result()[LOCK].is_default:
            entry = ConfigEntry(LOCK, "1000", incremental_operation=AlterConfigOpType.SET)
            group = ConfigResource("group", conf["group.id"], incremental_configs=[entry])
            self.admin().incremental_alter_configs([group])[group].result()
        return conf

    def schema_registry(self, conf=None):
        return SchemaRegistryClient.new_client({"url": "mock://"})


@pytest.fixture(scope="session")
def kafka_cluster():
    return Cluster({"bootstrap.servers": os.environ["BROKERS"]})
