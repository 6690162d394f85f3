"""Random requests: mostly right, and often odd. `intended.py` names what they leave out."""

import gzip
import struct

from wire import varint

# How often each API is asked. Those with 0 occur only in `stories.py`.
WEIGHTS = dict(
    Produce=14, Fetch=10, ListOffsets=8, Metadata=3, OffsetCommit=3, OffsetFetch=3, FindCoordinator=1, Heartbeat=1,
    LeaveGroup=1, SyncGroup=1, DescribeGroups=1, ListGroups=1, ApiVersions=1, CreateTopics=6, DeleteTopics=1,
    DeleteRecords=2, InitProducerId=1, OffsetForLeaderEpoch=3, DescribeConfigs=4, AlterConfigs=2, AlterReplicaLogDirs=1,
    DescribeLogDirs=1, CreatePartitions=2, DeleteGroups=1, ElectLeaders=1, IncrementalAlterConfigs=4,
    AlterPartitionReassignments=1, ListPartitionReassignments=1, OffsetDelete=1, DescribeClientQuotas=2,
    AlterClientQuotas=2, DescribeQuorum=1, UpdateFeatures=1, DescribeCluster=1, UnregisterBroker=1,
    ConsumerGroupDescribe=1, ListConfigResources=1, DescribeTopicPartitions=2, JoinGroup=0, ConsumerGroupHeartbeat=0,
    ShareGroupHeartbeat=0, ShareGroupDescribe=0, ShareFetch=0, ShareAcknowledge=0, DescribeShareGroupOffsets=0,
    AlterShareGroupOffsets=0, DeleteShareGroupOffsets=0)

TOPICS = ["a", "a", "a", "a", "b", "b", "b", "c.d", "c.d", "c_d", "", "bad name!"]
DAY_MS = 86_400_000
# No value makes a broker delete or compact records during a run.
SETTINGS = {
    "cleanup.policy": ["compact", "delete", "compact,delete"],
    "compression.type": ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"],
    "flush.ms": ["0", "-1"],
    "leader.replication.throttled.replicas": ["0:1", "0:1,1:2", "*", "0"],
    "max.compaction.lag.ms": ["0", "999999999"],
    "max.message.bytes": ["-1", "64", "2000", " 3000 ", "2147483648"],
    "message.format.version": ["2.8"],
    "message.timestamp.after.max.ms": ["-1", "60000"],
    "message.timestamp.before.max.ms": ["-1", str(DAY_MS)],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "LogAppendTime"],
    "min.cleanable.dirty.ratio": ["0.25", "1.5"],
    "min.insync.replicas": ["0", "1", "2"],
    "no.such.setting": ["1"],
    "remote.storage.enable": ["false", "true"],
    "retention.ms": ["-2", "-1", "999999999", "1.0"],
    "segment.bytes": ["13", "2000000"],
    "segment.jitter.ms": ["-1", "5"],
    "unclean.leader.election.enable": ["true", "False"],
}
DEFAULTS = {"log.retention.ms": ["-1", "888888888"], "message.max.bytes": ["-1", "5000"],
            "compression.type": ["producer", "gzip"], "log.roll.jitter.ms": ["7"]}
RATES = {"leader.replication.throttled.rate": ["1000", "-5"], "follower.replication.throttled.rate": ["2000"]}

# The values of fields, by `Api.Field`, by name or by entity type. Other fields have their defaults.
VALUES = {name: values for names, values in {
    "topicName TopicId": TOPICS,
    "DescribeTopicPartitions.Name DescribeTopicPartitions.TopicName Fetch.TopicId": [name for name in TOPICS if name],
    "Metadata.Name": [name for name in TOPICS if not name.startswith("c")],
    "groupId Key CoordinatorKeys": ["g", "g", "h", ""],
    "Partition Partitions PartitionIndex PartitionIndexes Index": [0, 0, 0, 0, 0, 1, 1, 2, 9, -1],
    "CurrentLeaderEpoch": [-1, -1, 0, 0, 0, 1],
    "LeaderEpoch CommittedLeaderEpoch": [-1, 0, 0, 3],
    "FetchOffset Offset CommittedOffset": [0, 0, 0, 1, 2, 5, 1000, -1, -2],
    "Acks": [-1] * 8 + [1, 1, 2],
    "TimeoutMs timeoutMs TransactionTimeoutMs": [60_000],
    "AlterPartitionReassignments.TimeoutMs": [0, 60_000],
    "TransactionalId": [None],
    "ReplicaId": [-1],
    "MaxBytes PartitionMaxBytes": [1 << 20],
    "IsolationLevel MinBytes ElectionType": [0, 1],
    "SessionEpoch": [-1] * 15 + [0, 3],
    "ProducerId ProducerEpoch": [-1, -1, 0],
    "MemberId": ["", "", "", "stranger"],
    "GroupInstanceId": [None] * 5 + ["static"],
    "GenerationId GenerationIdOrMemberEpoch MemberEpoch": [-1, -1, -1, 1],
    "CommittedMetadata": ["", "note", None],
    "StatesFilter": ["Empty", "stable", "odd"],
    "TypesFilter": ["classic", "Consumer", "odd"],
    "ClientSoftwareName ClientSoftwareVersion": ["test", "1.0"],
    "NumPartitions": [-1, -1, 1, 2, 3, 3, 0, -2],
    "ReplicationFactor": [-1, -1, -1, 1, 1, 1, 0, 3],
    "Count": [-1, 1, 2, 3, 4],
    "BrokerIds Replicas": [1, 1, 1, 7, -1],
    "BrokerId": [7, -1],
    "ValidateOnly validateOnly Remove": [False, False, False, True],
    "ResourceType": [2, 2, 2, 2, 4],
    "ResourceTypes": [2, 4, 8, 16, 32, 99],
    "ConfigOperation": [0, 0, 0, 0, 1, 1, 2, 3],
    "Path": ["/no/such/folder"],
    "EntityType": ["user", "user", "user", "client-id", "client-id", "client-id", "ip", "odd"],
    "EntityName Match": ["127.0.0.2", "127.0.0.2", "127.0.0.3", None, None, ""],
    "MatchType": [0, 0, 1, 2, 2, 3],
    "AlterClientQuotas.Key": ["producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate",
                              "connection_creation_rate", "odd"],
    "AlterClientQuotas.Value": [1e9, 1e9, 2e9, 1e12, 1e9 + 0.5, 0.0, -1.0],
    "DescribeQuorum.TopicName": ["__cluster_metadata"] * 3 + ["a"],
    "Feature": ["group.version", "odd.version"],
    "MaxVersionLevel": [1, 1, 9, -1],
    "AllowDowngrade": [False],
    "EndpointType": [1, 1, 2, 3],
    "ResponsePartitionLimit": [0, 1, 2, 3, 2000],
}.items() for name in names.split()}

# The fields that say what an item of a list is about.
SUBJECT = ("Name Topic TopicName GroupId groupId Key Partition PartitionIndex PartitionId Index ResourceType ResourceName "
           "EntityType Entity Feature MemberId Path ApiKey TopicId").split()


def subject(item):
    if isinstance(item, list):
        return repr(sorted(map(repr, item)))
    if isinstance(item, dict):
        return " ".join(subject(item[name]) for name in SUBJECT if name in item)
    return str(item)


def crc_of_byte(crc):
    for _ in range(8):
        crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc


CRC = [crc_of_byte(byte) for byte in range(256)]


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ CRC[(crc ^ byte) & 255]
    return crc ^ 0xFFFFFFFF


def batch_of(records, first_ms, span_ms=0, codec=0, producer=(-1, -1, -1), is_damaged=False):
    body = b"".join(varint(2 * len(record)) + record for record in records)
    if codec == 1:
        body = gzip.compress(body, mtime=0)
    elif codec == 4:  # a zstd frame with one raw block
        body = b"\x28\xb5\x2f\xfd\x20" + bytes([len(body)]) + (len(body) << 3 | 1).to_bytes(3, "little") + body
    covered = struct.pack(">hiqqqhii", codec, len(records) - 1, first_ms, first_ms + span_ms, *producer, len(records)) + body
    return struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, crc32c(covered) ^ is_damaged) + covered


class Inventor:
    def __init__(self, dice, now_ms):
        self.dice, self.past_ms = dice, now_ms - 60_000
        self.values = VALUES | {"Timestamp": [-1, -1, -2, -3, -4, -5, -6, 0, self.past_ms + 1, now_ms + DAY_MS]}
        self.api = self.version = self.settings = self.by_id = None

    def request(self, api, version):
        self.api, self.version, self.settings = api.name, version, SETTINGS
        self.by_id = version >= {"Metadata": 12, "DeleteTopics": 6}.get(api.name, 99) and self.dice.random() < 0.5
        return self.one(api.requests[version], {})

    def value(self, field, siblings):
        if field.is_nullable and (field.is_list or field.is_struct) and self.dice.random() < 0.3:
            return None
        if not field.is_list:
            return self.one(field, siblings)
        is_rare = field.name in ("Assignments", "ForgottenTopicsData")
        count = self.dice.choice([0, 0, 0, 0, 1, 2] if is_rare else [0, 1, 1, 1, 1, 2, 2])
        items = [self.one(field, siblings) for _ in range(count)]
        if self.api == "CreatePartitions" and field.name == "Assignments":
            return items or None
        if self.api == "CreateTopics" and field.name == "Topics":
            return list({item["Name"].replace("_", "."): item for item in items}.values())
        return list({subject(item): item for item in items}.values())

    def one(self, field, siblings):
        choose, name = self.dice.choice, field.name
        if field.is_struct:
            made = {}
            for each in field.fields:
                made[each.name] = self.value(each, made)
            if "TopicId" in made and "Name" in made:
                made |= {"Name": None, "TopicId": made["TopicId"] or "a"} if self.by_id else {"TopicId": ""}
            return made
        for key in (f"{self.api}.{name}", name, field.entity):
            if key in self.values:
                return choose(self.values[key])
        if name == "Records":
            return self.batch()
        if name == "ResourceName":
            is_topic = siblings["ResourceType"] == 2
            resource = choose(TOPICS if is_topic else ["", "", "1", "1", "x"])
            self.settings = SETTINGS if is_topic else RATES if resource else DEFAULTS
            return resource
        if name in ("Name", "ConfigurationKeys"):
            return choose(list(self.settings))
        if name == "Value" and (siblings["Name"], siblings.get("ConfigOperation")) == ("cleanup.policy", 3):
            return "x"
        if name == "Value":
            return choose(self.settings[siblings["Name"]] * 5 + ["x", None])
        if field.type == "bool":
            return choose([False, True])
        return field.default_value()

    def batch(self):
        """Returns a record batch with at most one oddity."""
        choose = self.dice.choice
        oddity = choose([None] * 8 + ["crc", "keyless", "ahead", "behind", "idempotent", "idempotent"])
        count, codec = choose([1, 2, 3]), choose([0, 0, 0, 1, 4 if self.version >= 7 else 0])
        key = b"\x01" if oddity == "keyless" else b"\x02k"
        records = [bytes([0, 2 * at, 2 * at]) + key + b"\x02v\0" for at in range(count)]
        first_ms = self.past_ms + {"ahead": 2 * DAY_MS, "behind": -2 * DAY_MS}.get(oddity, choose([0, 1, 5]))
        producer = (77, choose([0, 0, 0, 1]), choose([0, 0, 1, 2, 3])) if oddity == "idempotent" else (-1, -1, -1)
        return batch_of(records, first_ms, count - 1, codec, producer, oddity == "crc")
