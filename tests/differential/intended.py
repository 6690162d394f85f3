"""The intended differences from Apache Kafka 4.4, each with its reason."""

# Fields whose values each broker has by itself: words, addresses, and sizes on its disk.
OWN = {"ErrorMessage", "AcknowledgeErrorMessage", "ClusterId", "Port", "LogDir", "TotalBytes", "UsableBytes", "PartitionSize"}
TIERED = {"Name": "remote.storage.enable", "Value": "true"}


def always(_):
    return True


def codes(kafka, ours):
    return lambda d: d.kafka in kafka and d.ours in ours


# A pattern for the path of a field, which may begin with the step of a story, a condition on the difference, and the reason.
DIFFERENCES = [
    (r"ApiVersions\.(ApiKeys|\w+Features).*", always,
     "ApiVersions lists the APIs in docs/kafka-apis.md, which lack 83 to 87, and Kafka's features at fixed levels."),
    (r".*Configs\[(max\.decompressed\.message\.bytes|remote\.copy\.lag\.\w+)\]", lambda d: d.ours is None,
     "Topics lack these settings, which are newer than Kafka 4.1."),
    (r".*Configs\[(streams\..*|\w+\.assignment\.interval\.ms|\w+\.assignor\.offload\.enable)\]", lambda d: d.ours is None,
     "There are no streams groups, and assignments are computed at once."),
    (r"(Consumer|Share)Group\w+\.(.*\.)?(Member|Group|Assignment)Epoch", lambda d: d.kafka > 0 and d.ours > 0,
     "Epochs of groups count differently: Kafka's begin at 2. Clients only send them back."),
    (r"ShareFetch\..*\.Records\[\d+\]\.Body", lambda d: d.ours and d.ours in d.kafka, "Batches are cut to the acquired records."),
    (r"ShareFetch\..*\.Records\[\d+\]\.Count", lambda d: 0 < d.ours < d.kafka, "A batch that is cut counts fewer records."),
    (r"ShareFetch\..*\.Records\[\d+\]\.Last", lambda d: 0 <= d.ours < d.kafka, "A batch that is cut ends with its last record."),
    (r"(beyond the end|a bad acknowledgement in a fetch)/Share.*ErrorCode", codes([42], [121]),
     "A record that nobody has acquired yet is in a wrong state, like any other that the worker does not hold."),
    (r"DeadLetter\.Headers\[h\]", lambda d: d.kafka is None and d.beside["Value"], "The copy of a record keeps its headers."),
    (r"DeadLetter\.Headers\[__dlq\.errors\.topic\.id\]", lambda d: d.kafka is None, "A dead letter names its topic by id too."),
    (r"made/DescribeShareGroupOffsets\..*\.Partitions\[1\]", lambda d: d.kafka is None,
     "A group has a start offset in all partitions of a topic as soon as it has one in any."),
    (r"twice/DeleteShareGroupOffsets\.Responses\[.*\]", lambda d: (d.kafka or d.ours)["ErrorCode"] == 3,
     "A topic without offsets is refused with its id. Kafka sends the id 0."),
    (r"DescribeConfigs\.Results\[32 .*\]\.Synonyms", lambda d: [each["Value"] for each in d.kafka] == [each["Value"] for each in d.ours],
     "The default of a group's setting has that setting's name, not that of a broker's."),
    (r"DescribeConfigs\..*\[consumer\.session\.timeout\.ms\]\.ConfigSource", codes([5], [4]),
     "This default comes from the node's configuration."),
    (r"DescribeShareGroupOffsets\..*\.StartOffset", lambda d: 0 <= d.kafka < d.ours,
     "The start offset is the present one. Kafka names the one before the last acknowledgement."),
    (r".*Configs\[highwater\.(commit|durability|service.*|share\..*)\]", lambda d: d.kafka is None, "These are settings of our own."),
    (r".*Configs\[flush\.messages\]\.(Value|Synonyms)", always, "flush.messages is 1 by default, because records are flushed."),
    (r"DescribeConfigs\.Results\[4 1\]\.Configs.*", lambda d: d.beside.get("ConfigSource") not in (2, 3),
     "A node's static settings are its own. Those that were set at run time are compared."),
    (r"ListConfigResources\.ConfigResources\[8 1\]", lambda d: d.ours is None, "There are no Log4j loggers."),
    (r"DescribeQuorum\..*\.(LeaderEpoch|HighWatermark|LogEndOffset|Last\w+Timestamp|ReplicaDirectoryId|Host)", always,
     "The metadata logs have different entries."),
    (r"ListOffsets\..*\.(Offset|Timestamp|LeaderEpoch|IsDeleted)", lambda d: d.beside["IsDeleted"],
     "The largest timestamp is never that of a deleted record."),
    (r"cut below the minimum by the partition's limit/Wait\.HasWaited", lambda d: not d.ours,
     "A fetch that a limit has cut short is answered at once, even if its limits are below its minimum."),
    (r"an unknown partition/Wait\.HasWaited", lambda d: not d.ours, "Any error ends the wait of a fetch, also that of an unknown partition."),
    (r"Fetch\.SessionId", lambda d: d.ours == 0, "A fetch of fewer than 16 partitions gets no session."),
    (r"Fetch\..*\.(HighWatermark|LastStableOffset|LogStartOffset)", lambda d: d.beside["ErrorCode"] == 1,
     "OFFSET_OUT_OF_RANGE comes with the range of the log, which saves consumers a lookup."),
    (r"behind a refusal \d/Produce\.ErrorCode", codes([0], [19]), "A batch does not overtake a refused one of its producer."),
    (r"Produce\..*\.RecordErrors.*", lambda d: not d.ours, "A refused batch has one message instead of a list of its records."),
    (r"Produce\..*\.LogStartOffset", lambda d: d.beside["ErrorCode"] and d.ours == -1,
     "An error has no log start. Clients read it only beside UNKNOWN_PRODUCER_ID, which only transactions get."),
    (r"Produce\..*\.LogAppendTimeMs", lambda d: d.beside["IsDuplicate"],
     "A duplicate batch is answered by the topic's timestamp type; Kafka names the stored batch's timestamp."),
    (r"Fetch\..*\.AbortedTransactions", lambda d: d.beside["ErrorCode"] and not (d.kafka or d.ours),
     "Beside an error, no aborted transactions are null or an empty list. Kafka sends both."),
    (r".*Configs\[(retention|segment|segment\.jitter|flush|log\.retention|log\.roll\.jitter)\.ms\]\.Synonyms",
     lambda d: [each for each in d.kafka if each["Source"] != 5] == d.ours[:-1],
     "Synonyms end with the default also where Kafka has its own in hours."),
    (r"CreateTopics\..*\.Value", lambda d: d.kafka.strip().lower() == d.ours, "Values are shown as DescribeConfigs shows them."),
    (r"CreateTopics\..*\.ErrorCode", lambda d: d.kafka == 40 and d.ours != 0 and any(TIERED in t["Configs"] for t in d.request["Topics"]),
     "A tiered topic's other faults are reported before the lack of a bucket, which only the control core knows."),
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

# Answers that are not compared:
#
# - The first heartbeats of a share group. The node's first answer has the assignment, with all partitions of a topic that has up to
#   16, and the start offsets are known from then on. Kafka assigns later, divides the partitions, and needs a first fetch.
# - Internal topics. The state of share groups is in __highwater_queues_ID instead of __share_group_state.
#
# Requests that are not sent, because the brokers' states would part or the answers depend on time:
#
# - The same topic, partition or resource twice in one list. Kafka merges or refuses them, by API.
# - CreateTopics for two names that collide in '.' and '_'. Kafka creates both; the node refuses the second.
# - Metadata for new topics whose names collide in '.' and '_'. Kafka creates topics later, and reports nothing.
# - CreatePartitions with an empty list of assignments. Kafka refuses it; clients send it for "none".
# - An empty cleanup.policy. Kafka 4.1 takes it and then never cleans up.
# - DescribeTopicPartitions for the empty name and Fetch for the topic id 0, on which Kafka fails.
# - Values that only the node's wider bounds for the settings of groups allow.
# - Settings of loggers and client metrics, topic defaults for a single node, and lower feature levels.
# - Anything that needs a session or a lock to expire.
# - ShareFetch for fewer records than a batch has, without the strict limit. Kafka acquires the whole batch; the node never
#   exceeds MaxRecords.
# - A share session that goes on over another connection. The node's sessions belong to their connections.
# - Transactions, logins and ACLs. Real clients test them; see also docs/kafka.md.
