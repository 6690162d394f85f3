"""Sends the same requests to Apache Kafka and to Highwater, and fails on any difference that is not intended.

Random requests come first, then the stories of groups.
Both are single nodes with the id 1 on this host, and lose their topics. `run.sh` starts them.
"""

import argparse
import collections
import random
import re
import struct
import sys
import time
import zipfile

from intended import DIFFERENCES, OWN
from invent import WEIGHTS, Inventor, crc32c, subject
from stories import STORIES, Stage
from wire import Api, Broker, wait_for

# Kafka answers these before its broker has applied the change.
CHANGES = ("CreateTopics", "DeleteTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs", "AlterClientQuotas")
BARRIER = "__barrier"
STARTED_MS = int(time.time() * 1000)

# `path` names a field, with the subject of each list item in brackets. `beside` is Kafka's structure around the field.
Difference = collections.namedtuple("Difference", "path kafka ours beside request", defaults=[None])


def batches(records):
    """Returns the header fields of each batch, and its records unless they are compressed."""
    while records:
        base, length, epoch, _, crc, attributes, last, _, max_ms, *producer, count = struct.unpack_from(">qiibIhiqqqhii", records)
        batch, records = records[:12 + length], records[12 + length:]
        yield dict(Index=base, Epoch=epoch, IsSound=crc == crc32c(batch[21:]), Attributes=attributes, Last=last, Count=count,
                   Timestamp=max_ms, Producer=tuple(producer), Body=None if attributes & 7 else batch[61:])


def plain(value, names, field=None):
    """Replaces what each broker chooses by itself, and leaves out internal topics."""
    if isinstance(value, dict):
        return {name: plain(each, names, name) for name, each in value.items() if name not in OWN}
    if isinstance(value, list):
        return [plain(each, names) for each in value if not re.search("__(barrier|consumer|share|highwater)", subject(each))]
    if field in ("MemberId", "Leader"):
        return names.get(value, value)
    if field == "Records":
        return plain(list(batches(value)), names)
    if field == "TopicId":
        return names.get(value, "id" if any(value[10:]) else value.rstrip(b"\0").decode())
    if field in ("Timestamp", "LogAppendTimeMs") and STARTED_MS <= value <= time.time() * 1000 + 1000:
        return "now"
    if field == "ProducerId":
        return min(value, 0)
    if field == "Documentation":
        return bool(value)
    return value


def differences(kafka, ours, path, beside=None):
    if kafka == ours:
        return
    if isinstance(kafka, dict) and isinstance(ours, dict):
        # After different error codes, the other fields have nothing to agree on.
        for name in ["ErrorCode"] if kafka.get("ErrorCode") != ours.get("ErrorCode") else kafka | ours:
            yield from differences(kafka.get(name), ours.get(name), f"{path}.{name}", kafka)
    elif isinstance(kafka, list) and isinstance(ours, list) and not path.endswith("Synonyms"):
        left, right = ({subject(item): item for item in items} for items in (kafka, ours))
        if len(kafka) - len(left) != len(ours) - len(right):
            yield Difference(path, kafka, ours, beside)
        for key in left | right:
            yield from differences(left.get(key), right.get(key), f"{path}[{key}]", beside)
    else:
        yield Difference(path, kafka, ours, beside)


class Pair:
    def __init__(self, jar, ports):
        self.apis = {name: Api(jar, name) for name in WEIGHTS}
        self.brokers = self.kafka, self.ours = [Broker(port) for port in ports]
        self.versions = {api.name: list(api.requests) for api in self.apis.values()}
        self.started_ms, self.barrier, self.appended = STARTED_MS, STARTED_MS, set()
        for broker in self.brokers:
            ranges = {each["ApiKey"]: each for each in wait_for(lambda: self.call(broker, "ApiVersions", 0), 0.2)["ApiKeys"]}
            for name, api in self.apis.items():
                known = ranges[api.key]
                self.versions[name] = [v for v in self.versions[name] if known["MinVersion"] <= v <= known["MaxVersion"]]
            wait_for(lambda: self.call(broker, "FindCoordinator", 0, Key="g")["ErrorCode"] == 0, 0.2)
            for group in ("g", "h", ""):
                wait_for(lambda: self.call(broker, "OffsetFetch", 2, GroupId=group, Topics=None)["ErrorCode"] == 0, 0.2)
            wait_for(lambda: self.call(broker, "InitProducerId", 0, TransactionalId=None, TransactionTimeoutMs=1)["ErrorCode"] == 0)
            self.topics(broker, [dict(Name=BARRIER, TopicId="")])
            wait_for(lambda: BARRIER in self.topics(broker))

    def call(self, broker, api, version, **request):
        return broker.call(self.apis[api], version, request)

    def topics(self, broker, wanted=None):
        response = self.call(broker, "Metadata", 12, Topics=wanted, AllowAutoTopicCreation=True, IncludeTopicAuthorizedOperations=False)
        return {topic["Name"]: topic["TopicId"] for topic in response["Topics"]}

    def settle(self, rounds):
        """Waits until Kafka shows a later change. It has acted on a change, too, once it shows two later ones."""
        for _ in range(rounds):
            self.barrier += 1
            value = str(self.barrier)
            resources = [dict(ResourceType=2, ResourceName=BARRIER, ConfigurationKeys=["retention.ms"],
                              Configs=[dict(Name="retention.ms", Value=value)])]
            self.call(self.kafka, "AlterConfigs", 0, Resources=resources, ValidateOnly=False)
            wait_for(lambda: value in str(self.call(self.kafka, "DescribeConfigs", 1, Resources=resources, IncludeSynonyms=False)))
        for broker in self.brokers:
            broker.topic_ids = self.topics(broker)

    def reset(self):
        """Removes what earlier requests left, so that a seed does not depend on them."""
        for broker in self.brokers:
            names = [name for name in self.topics(broker) if not name.startswith("__")]
            self.call(broker, "DeleteGroups", 0, GroupsNames=["g", "h", ""])
            self.call(broker, "DeleteTopics", 1, TopicNames=names, TimeoutMs=60_000)
            resources = [dict(ResourceType=4, ResourceName=name, Configs=[]) for name in ("", "1")]
            self.call(broker, "AlterConfigs", 0, Resources=resources, ValidateOnly=False)
            quotas = self.call(broker, "DescribeClientQuotas", 0, Components=[], Strict=False)["Entries"]
            entries = [each | {"Ops": [value | {"Remove": True} for value in each["Values"]]} for each in quotas]
            self.call(broker, "AlterClientQuotas", 0, Entries=entries, ValidateOnly=False)
        self.settle(2)

    def compare(self, api, version, request):
        kafka, ours = (broker.call(api, version, request) for broker in self.brokers)
        if api.name == "Metadata" and any(t["ErrorCode"] == 0 and t["Name"] not in self.ours.topic_ids for t in ours["Topics"]):
            # Kafka creates the topics in the background, and its clients ask again.
            wait_for(lambda: len(self.topics(self.kafka)) >= len(self.topics(self.ours)))
            self.settle(1)
            kafka = self.kafka.call(api, version, request)
        kafka, ours = (plain(response, {id: name for name, id in broker.topic_ids.items()})
                       for broker, response in zip(self.brokers, (kafka, ours)))
        if api.name in CHANGES and not request.get("ValidateOnly", request.get("validateOnly")) and "'ErrorCode': 0" in str(kafka):
            self.settle(2)
        if api.name == "Fetch":
            # Kafka lists a topic a second time for its unknown partitions.
            topics = {}
            for topic in kafka["Responses"]:
                topics.setdefault(subject(topic), topic | {"Partitions": []})["Partitions"] += topic["Partitions"]
            kafka["Responses"] = list(topics.values())
        if api.name == "ListOffsets" and kafka != ours:
            self.mark_deleted(kafka, ours)
        if api.name == "Produce":
            self.mark_duplicates(kafka, ours)
            self.wait_until_visible(ours)
            # On this connection the node would wait for a refused batch, which never comes again, and the logs would differ.
            self.ours.stream.close()
            self.ours.stream = None
        return differences(kafka, ours, api.name)

    def load_share_coordinator(self):
        """Kafka creates the topic for the state of share groups on demand, and fails requests meanwhile."""
        key = "g:AAAAAAAAAAAAAAAAAAAAAg:0"
        wait_for(lambda: self.call(self.kafka, "FindCoordinator", 6, KeyType=2, CoordinatorKeys=[key])["Coordinators"][0]["ErrorCode"] == 0)
        groups = [dict(GroupId="g", Topics=[dict(TopicName=BARRIER, Partitions=[0])])]
        wait_for(lambda: not re.search("'ErrorCode': [^0]", str(self.call(self.kafka, "DescribeShareGroupOffsets", 0, Groups=groups))))

    def tell(self, story, name, versions):
        """Runs a story against both brokers, and returns the differences between their answers."""
        notes = []
        for broker in self.brokers:
            stage = Stage(self, broker, name, versions)
            stage.create(name, 2)
            story(stage)
            names = stage.members | {id: topic for topic, id in broker.topic_ids.items()}
            notes.append({step: plain(response, names) for step, response in stage.notes.items()})
        return [found for step in notes[0] for found in differences(notes[0][step], notes[1][step], f"{story.__name__}: {step}")]

    def wait_until_visible(self, produced):
        """With acks=1 the node answers before the flush, for which its high watermark waits."""
        for topic in produced["Responses"]:
            for each in (each for each in topic["PartitionResponses"] if each["ErrorCode"] == 0):
                latest = [dict(Name=subject(topic), Partitions=[dict(PartitionIndex=each["Index"], Timestamp=-1)])]
                end = lambda: self.call(self.ours, "ListOffsets", 1, ReplicaId=-1, Topics=latest)["Topics"][0]["Partitions"][0]
                wait_for(lambda: end()["Offset"] > each["BaseOffset"])

    def mark_deleted(self, *responses):
        """Marks the offsets that lie before the start of their logs."""
        for broker, response in zip(self.brokers, responses):
            for topic in response["Topics"]:
                for each in topic["Partitions"]:
                    earliest = [topic | {"Partitions": [each | {"Timestamp": -2}]}]
                    start = self.call(broker, "ListOffsets", 1, ReplicaId=-1, Topics=earliest)["Topics"][0]["Partitions"][0]
                    each["IsDeleted"] = 0 <= each["Offset"] < start["Offset"]

    def mark_duplicates(self, *responses):
        """Marks the batches whose offsets an earlier batch has got already."""
        for broker, response in zip(self.brokers, responses):
            for topic in response["Responses"]:
                for each in topic["PartitionResponses"]:
                    place = broker.topic_ids.get(subject(topic)), each["Index"], each["BaseOffset"]
                    each["IsDuplicate"] = each["ErrorCode"] == 0 and place in self.appended
                    self.appended.add(place)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jar", type=zipfile.ZipFile, help="kafka-clients, for its schemas")
    parser.add_argument("ports", type=int, nargs=2, help="Kafka's, then Highwater's")
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--requests", type=int, default=1200, help="for each seed")
    args = parser.parse_args()
    pair = Pair(args.jar, args.ports)
    intended, unintended = collections.Counter(), collections.Counter()

    def judge(found, place, request=""):
        found = found._replace(request=request)
        reasons = (why for path, holds, why in DIFFERENCES if re.fullmatch(f"(.*: )?(.*/)?(?:{path})", found.path) and holds(found))
        if why := next(reasons, None):
            intended[why] += 1
            return
        kind = re.sub(r"(?<!Configs)\[.*?\](?=\.|$)", "[]", found.path), found[1:3] if found.path.endswith("ErrorCode") else None
        unintended[kind] += 1
        if unintended[kind] <= 2:
            print(f"{place} {found.path}: Kafka {found.kafka!r:.300}, "
                  f"Highwater {found.ours!r:.300}\n    {request!s:.700}".rstrip(), flush=True)

    for seed in range(args.first_seed, args.first_seed + args.seeds):
        pair.reset()
        dice = random.Random(seed)
        inventor = Inventor(dice, STARTED_MS)
        for number, name in enumerate(dice.choices(list(WEIGHTS), list(WEIGHTS.values()), k=args.requests)):
            api, version = pair.apis[name], dice.choice(pair.versions[name])
            request = inventor.request(api, version)
            for found in pair.compare(api, version, request):
                judge(found, f"seed {seed}, request {number}, v{version}", request)
    pair.load_share_coordinator()
    for number, (story, versions) in enumerate(STORIES):
        for found in pair.tell(story, f"story-{number}", versions):
            judge(found, "old versions," if versions else "latest versions,")
    for _, _, why in DIFFERENCES:
        print(f"{intended[why]:7} intended: {why}")
    print(f"{args.seeds} seeds of {args.requests} requests and {len(STORIES)} stories, to {len(WEIGHTS)} APIs: "
          f"{unintended.total()} other differences")
    sys.exit(bool(unintended))


if __name__ == "__main__":
    main()
