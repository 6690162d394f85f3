"""The intended differences from Apache Kafka 4.1, each with its reason."""

# Fields whose values each broker has by itself: words, addresses, and sizes on its disk.
OWN = {"ErrorMessage", "ClusterId", "Port", "LogDir", "TotalBytes", "UsableBytes", "PartitionSize"}


def always(_):
    return True


def codes(kafka, ours):
    return lambda d: d.kafka in kafka and d.ours in ours


# A pattern for the path of a field, a condition on the difference, and the reason.
DIFFERENCES = [
    (r"ApiVersions\.(ApiKeys|\w+Features).*", always,
     "ApiVersions lists the APIs in docs/kafka.md, and Kafka's features at fixed levels."),
    (r".*Configs\[highwater\.(commit|durability|service.*)\]", lambda d: d.kafka is None, "These are settings of our own."),
    (r".*Configs\[flush\.messages\]\.(Value|Synonyms)", always, "flush.messages is 1 by default, because records are flushed."),
    (r"DescribeConfigs\.Results\[4 1\]\.Configs.*", lambda d: d.beside.get("ConfigSource") not in (2, 3),
     "A node's static settings are its own. Those that were set at run time are compared."),
    (r"ListConfigResources\.ConfigResources\[8 1\]", lambda d: d.ours is None, "There are no Log4j loggers."),
    (r"DescribeQuorum\..*\.(LeaderEpoch|HighWatermark|LogEndOffset|Last\w+Timestamp|ReplicaDirectoryId|Host)", always,
     "The metadata logs have different entries."),
    (r"ListOffsets\..*\.(Offset|Timestamp|LeaderEpoch|IsDeleted)", lambda d: d.beside["IsDeleted"],
     "The largest timestamp is never that of a deleted record."),
    (r"Fetch\.SessionId", lambda d: d.ours == 0, "A fetch of fewer than 16 partitions gets no session."),
    (r"Fetch\..*\.(HighWatermark|LastStableOffset|LogStartOffset)", lambda d: d.beside["ErrorCode"] == 1,
     "OFFSET_OUT_OF_RANGE comes with the range of the log, which saves consumers a lookup."),
    (r"Produce\..*\.RecordErrors.*", lambda d: not d.ours, "A refused batch has one message instead of a list of its records."),
    (r"Produce\..*\.LogStartOffset", lambda d: d.beside["ErrorCode"] and d.ours == -1,
     "An error has no log start. Clients read it only beside UNKNOWN_PRODUCER_ID, which is never sent."),
    (r"Produce\..*\.LogAppendTimeMs", lambda d: d.beside["IsDuplicate"],
     "A duplicate batch is answered by the topic's timestamp type; Kafka names the stored batch's timestamp."),
    (r"Fetch\..*\.AbortedTransactions", lambda d: d.beside["ErrorCode"] and not (d.kafka or d.ours),
     "Beside an error, no aborted transactions are null or an empty list. Kafka sends both."),
    (r".*Configs\[(retention|segment|segment\.jitter|flush|log\.retention|log\.roll\.jitter)\.ms\]\.Synonyms",
     lambda d: [each for each in d.kafka if each["Source"] != 5] == d.ours[:-1],
     "Synonyms end with the default also where Kafka has its own in hours."),
    (r"CreateTopics\.Topics\[c[._]d\]\.ErrorCode", codes([0], [17]),
     "Two names that collide in '.' and '_' are refused also when one request has both."),
    (r"CreateTopics\..*\.Value", lambda d: d.kafka.strip().lower() == d.ours, "Values are shown as DescribeConfigs shows them."),
    (r".*AlterConfigs\.Responses\[4 1?\]\.ErrorCode", codes([-1, 42], [40]),
     "A bad value is INVALID_CONFIG for brokers as it is for topics."),
    (r"IncrementalAlterConfigs\.Responses\[2 .*\]\.ErrorCode", lambda d: d.kafka == 40 and (d.ours in (3, 17) or "[2 ]" in d.path),
     "A missing topic is reported before a bad append or subtraction, which depends on the topic's value."),
    (r"DescribeConfigs\..*throttled\.rate\]\.(ReadOnly|ConfigType|Documentation|Synonyms)", always,
     "The replication rates are described as writable, and with their type."),
    (r"Produce\..*\.ErrorCode", codes([3, 100], [21]), "A bad acks is reported for all partitions, also for unknown ones."),
    (r"AlterPartitionReassignments\.ErrorCode", codes([7], [0]), "A change with a timeout of 0 is made; in Kafka it may time out."),
    (r"AlterPartitionReassignments\.AllowReplicationFactorChange", lambda d: not d.beside["Responses"],
     "The flag is repeated even if the request is empty."),
]

# Requests that are not sent, because the brokers' states would part or the answers depend on time:
#
# - The same topic, partition or resource twice in one list. Kafka merges or refuses them, by API.
# - Metadata for new topics whose names collide in '.' and '_'. Kafka creates topics later, and reports nothing.
# - CreatePartitions with an empty list of assignments. Kafka refuses it; clients send it for "none".
# - An empty cleanup.policy. Kafka 4.1 takes it and then never cleans up.
# - DescribeTopicPartitions for the empty name and Fetch for the topic id 0, on which Kafka fails.
# - Settings of groups, loggers and client metrics, topic defaults for a single node, and lower feature levels.
# - Joining a group, transactions, logins and ACLs. Real clients test them; see also docs/kafka.md.
