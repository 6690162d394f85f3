"""What members and operators of groups do, step by step. Each story runs against each broker, and notes the answers.

Random requests cannot do this: a join waits for the other members, and a fetch needs the session of the one before.
Each timeout is longer than a run, and a story asks again where Kafka works in the background.
"""

import io
import struct
import time
from concurrent.futures import ThreadPoolExecutor

from invent import batch_of
from wire import LONG_MS, Broker, read_varint, wait_for

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
GROUP = 32
# The first versions that clients in use still send.
OLD = {"JoinGroup": 2, "SyncGroup": 1, "Heartbeat": 1, "LeaveGroup": 1, "DescribeGroups": 1, "OffsetCommit": 3, "ShareFetch": 1,
       "ShareAcknowledge": 1, "DescribeShareGroupOffsets": 0, "ConsumerGroupHeartbeat": 0}


class Stage:
    """One story at one broker. Its group and its topic, which has two partitions, are both called `name`."""

    def __init__(self, pair, broker, name, versions):
        self.pair, self.broker, self.name, self.versions = pair, broker, name, versions
        self.notes, self.members = {}, {}

    def send(self, api, over=None, **request):
        """Sends a request, and returns the function that waits for its response."""
        over, version = over or self.broker, self.versions.get(api, self.pair.versions[api][-1])
        over.topic_ids = self.broker.topic_ids
        group = {"GroupId": self.name, "GroupIds": [self.name], "Groups": [self.name], "GroupsNames": [self.name]}
        over.send(self.pair.apis[api], version, group | request)
        return lambda: over.receive(self.pair.apis[api], version)

    def call(self, api, over=None, **request):
        return self.send(api, over, **request)()

    def note(self, step, api, response):
        if step:
            assert f"{step}/{api}" not in self.notes, step
            self.notes[f"{step}/{api}"] = response
        return response

    def ask(self, step, api, over=None, **request):
        return self.note(step, api, self.call(api, over, **request))

    def settle(self):
        self.pair.settle(2 * (self.broker is self.pair.kafka))

    def create(self, topic, partitions, settings=None):
        topics = [{"Name": topic, "NumPartitions": partitions, "ReplicationFactor": 1, "Configs": configs(settings or {})}]
        assert self.call("CreateTopics", Topics=topics, timeoutMs=LONG_MS)["Topics"][0]["ErrorCode"] == 0
        self.settle()

    def produce(self, count):
        records = [bytes([0, 0, 2 * at]) + b"\x02k\x02v\x02\x02h\x02x" for at in range(count)]
        data = [{"Name": self.name, "TopicId": self.name, "PartitionData": [{"Records": batch_of(records, self.pair.started_ms)}]}]
        produce = lambda: self.call("Produce", Acks=-1, TimeoutMs=LONG_MS, TopicData=data)["Responses"][0]
        wait_for(lambda: produce()["PartitionResponses"][0]["ErrorCode"] == 0)

    def configure(self, step, settings, operation=0):
        resources = [{"ResourceType": GROUP, "ResourceName": self.name, "Configs": configs(settings, ConfigOperation=operation)}]
        code = self.ask(step, "IncrementalAlterConfigs", Resources=resources)["Responses"][0]["ErrorCode"]
        assert step or code == 0, settings
        if code == 0:
            self.settle()

    def list(self, step, **filters):
        self.note(step, "ListGroups", [each for each in self.call("ListGroups", **filters)["Groups"] if each["GroupId"] == self.name])

    def describe(self, step):
        for api in ("DescribeGroups", "ConsumerGroupDescribe", "ShareGroupDescribe"):
            self.ask(step, api)
        self.list(step)

    def commit(self, step, member, epoch):
        topics = [{"Name": self.name, "TopicId": self.name, "Partitions": [{"CommittedOffset": 1}]}]
        self.ask(step, "OffsetCommit", MemberId=member, GenerationIdOrMemberEpoch=epoch, Topics=topics)


def configs(settings, **more):
    return [dict(Name=name, Value=value, **more) for name, value in settings.items()]


class ClassicMember:
    def __init__(self, stage, name, instance=None):
        self.stage, self.name, self.over = stage, name, Broker(stage.broker.port)
        self.own = {"MemberId": "", "GroupInstanceId": instance, "GenerationId": -1, "ProtocolType": "consumer", "ProtocolName": "range"}

    def begin_join(self, step, protocols=("range",), **odd):
        """Returns the function that waits for the end of the join."""
        topic = self.stage.name.encode()
        subscription = struct.pack(f">hih{len(topic)}sii", 1, 1, len(topic), topic, -1, 0)
        request = {"SessionTimeoutMs": LONG_MS, "RebalanceTimeoutMs": LONG_MS,
                   "Protocols": [{"Name": name, "Metadata": subscription} for name in protocols]}
        receive = self.stage.send("JoinGroup", self.over, **self.own | request | odd)

        def end():
            response = self.stage.note(step, "JoinGroup", receive())
            if response["ErrorCode"] in (0, 79):
                self.own |= {name: response[name] for name in ("MemberId", "GenerationId")}
                self.stage.members.setdefault(response["MemberId"], self.name)
        return end

    def join(self, step, *protocols, **odd):
        self.begin_join(step, *protocols, **odd)()

    def get_id(self):
        if "JoinGroup" not in self.stage.versions:
            self.join(f"{self.name} gets its id")

    def ask(self, step, api, **odd):
        return self.stage.ask(step, api, self.over, **self.own | {"Members": [self.own]} | odd)

    def assign(self, step, *shares):
        topic = self.stage.name.encode()
        encode = lambda own: struct.pack(f">hih{len(topic)}si{len(own)}ii", 1, 1, len(topic), topic, len(own), *own, -1)
        self.ask(step, "SyncGroup", Assignments=[{"MemberId": each.own["MemberId"], "Assignment": encode(own)} for each, own in shares])

    def wait_for_rebalance(self):
        wait_for(lambda: self.ask(None, "Heartbeat")["ErrorCode"] == 27)

    def commit(self, step):
        self.stage.commit(step, self.own["MemberId"], self.own["GenerationId"])


class Member:
    """A member of a consumer group or a share group."""

    def __init__(self, stage, name, api, **own):
        self.stage, self.name, self.api, self.epoch, self.partitions = stage, name, api, 0, []
        self.own = own | {"MemberId": name}

    def beat(self, step, **odd):
        whole = {"SubscribedTopicNames": [self.stage.name], "RebalanceTimeoutMs": LONG_MS, "TopicPartitions": []}
        request = self.own | {"MemberEpoch": self.epoch} | (whole if odd.get("MemberEpoch", self.epoch) == 0 else {}) | odd
        response = self.stage.ask(step, self.api, **request)
        if response != "closed" and response["ErrorCode"] == 0:
            self.epoch = response["MemberEpoch"]
            if response["Assignment"]:
                self.partitions = sorted(at for topic in response["Assignment"]["TopicPartitions"] for at in topic["Partitions"])
        return response

    def report(self, step):
        self.beat(step, TopicPartitions=[{"TopicId": self.stage.name, "Partitions": self.partitions}] * bool(self.partitions))

    def wait_for_partitions(self, count):
        wait_for(lambda: self.beat(None) and len(self.partitions) == count)


class Worker(Member):
    """A member of a share group, with its share session. It reads the first partition."""

    def __init__(self, stage, name):
        super().__init__(stage, name, "ShareGroupHeartbeat")
        self.over, self.session = Broker(stage.broker.port), 0

    def ask(self, step, api, *acks, topic=None, partition=0, **odd):
        """An acknowledgement is a first offset, a last offset, and one type for all or for each."""
        batches = [{"FirstOffset": first, "LastOffset": last, "AcknowledgeTypes": types} for first, last, *types in acks]
        topics = [{"TopicId": topic or self.stage.name, "Partitions": [{"PartitionIndex": partition, "AcknowledgementBatches": batches}]}]
        request = {"MemberId": self.name, "ShareSessionEpoch": self.session, "MaxBytes": 1 << 20, "MaxRecords": 100, "BatchSize": 100,
                   "Topics": topics} | odd
        response = self.stage.ask(step, api, self.over, **request)
        if response != "closed" and response["ErrorCode"] == 0:
            self.session = request["ShareSessionEpoch"] + 1
        return response

    def fetch(self, step, *acks, **odd):
        return self.ask(step, "ShareFetch", *acks, **odd)

    def acknowledge(self, step, *acks, **odd):
        return self.ask(step, "ShareAcknowledge", *acks, **odd)

    def take(self, step, **odd):
        """Fetches until there are records."""
        def records():
            response = self.fetch(None, MaxWaitMs=50, MinBytes=1, **odd)
            assert response["ErrorCode"] == 0, response
            return any(each["AcquiredRecords"] for topic in response["Responses"] for each in topic["Partitions"]) and response
        self.stage.note(step, "ShareFetch", wait_for(records))


def classic_group(stage):
    first, second = ClassicMember(stage, "first"), ClassicMember(stage, "second")
    first.join("no group id", GroupId="")
    first.join("a short session", SessionTimeoutMs=1)
    first.join("a stranger joins no group", MemberId="stranger")
    first.get_id()
    first.join("the first joins", ["range", "roundrobin"])
    first.ask("before the assignment", "Heartbeat")
    first.commit("before the assignment")
    stage.describe("before the assignment")
    first.assign("the first assigns", (first, [0, 1]))
    first.ask("again", "SyncGroup")
    for api in ("SyncGroup", "Heartbeat"):
        first.ask("a later generation", api, GenerationId=9)
        first.ask("a stranger", api, MemberId="stranger")
    first.ask("another protocol", "SyncGroup", ProtocolName="roundrobin")
    first.commit("stable")
    stage.describe("stable")
    stage.ask("with members", "DeleteGroups")
    second.join("another protocol", ["sticky"])
    second.join("another kind", ProtocolType="connect")
    second.join("a stranger", MemberId="stranger")
    second.get_id()
    joined = second.begin_join("the second joins")
    first.wait_for_rebalance()
    first.commit("in a rebalance")
    first.ask("in a rebalance", "SyncGroup")
    stage.list("in a rebalance")
    first.join("the first joins again", ["range", "roundrobin"])
    joined()
    first.assign("the first assigns to both", (first, [0]), (second, [1]))
    second.ask("the second", "SyncGroup")
    second.join("the second repeats its join")
    stage.describe("two members")
    first.ask("the leader leaves", "LeaveGroup")
    first.ask("it leaves twice", "LeaveGroup")
    second.ask("the leader has left", "Heartbeat")
    second.join("the second leads")
    second.assign("the second assigns nothing")
    second.ask("the last leaves", "LeaveGroup")
    stage.describe("empty")
    stage.ask("empty", "DeleteGroups")


def static_members(stage):
    old, new = ClassicMember(stage, "old", "one"), ClassicMember(stage, "new", "one")
    old.join("joins")
    old.assign("assigns", (old, [0, 1]))
    new.join("restarts")
    new.ask("restarts", "SyncGroup")
    old.join("fenced")
    for api in ("SyncGroup", "Heartbeat", "LeaveGroup"):
        old.ask("fenced", api)
    stage.describe("restarted")
    new.ask("an operator removes it", "LeaveGroup", Members=[{"GroupInstanceId": "one"}, {"GroupInstanceId": "other"}])
    new.ask("removed", "Heartbeat")


def consumer_group(stage):
    stage.configure(None, {"consumer.session.timeout.ms": str(LONG_MS), "consumer.heartbeat.interval.ms": "7000"})
    first, second, third = (Member(stage, name, "ConsumerGroupHeartbeat", ServerAssignor="range", InstanceId=instance)
                            for name, instance in (("first", None), ("second", "one"), ("third", "one")))
    first.beat("no group", MemberEpoch=1)
    first.beat("no group id", GroupId="")
    first.beat("no topics", SubscribedTopicNames=None)
    first.beat("no timeout", RebalanceTimeoutMs=-1)
    first.beat("an unknown assignor", ServerAssignor="odd")
    first.beat("the first joins")
    first.report("the first reports")
    first.beat("nothing new")
    first.beat("a later epoch", MemberEpoch=99)
    first.beat("a stranger", MemberId="stranger")
    stage.commit("its epoch", "first", first.epoch)
    stage.commit("a later epoch", "first", 99)
    stage.commit("no member", "", -1)
    stage.describe("stable")
    Worker(stage, "worker").beat("a consumer group")
    share_offsets(stage, "a consumer group")
    second.beat("the second joins")
    stage.list("the second waits")
    first.beat("the first must give up a partition")
    first.report("the first gives it up")
    second.beat("the second gets it")
    second.report("the second reports")
    third.beat("the instance is in use")
    second.beat("the second pauses", MemberEpoch=-2)
    third.beat("the instance is back")
    stage.ask("with members", "DeleteGroups")
    first.beat("the first leaves", MemberEpoch=-1)
    third.beat("the third gets all")
    third.beat("the third leaves", MemberEpoch=-1)
    stage.describe("empty")
    stage.ask("empty", "DeleteGroups")


def both_protocols(stage):
    stage.configure(None, {"consumer.session.timeout.ms": str(LONG_MS)})
    old, new = ClassicMember(stage, "old"), Member(stage, "new", "ConsumerGroupHeartbeat")
    old.get_id()
    old.join("joins")
    old.assign("assigns", (old, [0, 1]))
    Worker(stage, "worker").beat("a classic group")
    new.beat("converts the group", SubscribedTopicNames=["missing"])
    stage.list("converted")
    old.ask("converted", "Heartbeat")
    old.join("converted")
    old.ask("converted", "SyncGroup")
    new.beat("leaves", MemberEpoch=-1)
    stage.list("converted back")
    old.ask("leaves", "LeaveGroup")


def group_settings(stage):
    def describe(step, **more):
        resources = [{"ResourceType": GROUP, "ResourceName": stage.name, "ConfigurationKeys": None}]
        stage.ask(step, "DescribeConfigs", Resources=resources, **more)

    describe("defaults", IncludeDocumentation=True)
    for name, values in {
        "share.auto.offset.reset": ["by_duration:PT1H", "by_duration:1", "none"],
        "share.delivery.count.limit": ["3", "0", "x"],
        "share.isolation.level": ["read_committed", "odd"],
        "share.record.lock.duration.ms": ["20000", "1"],
        "share.renew.acknowledge.enable": ["false", "no"],
        "errors.deadletterqueue.topic.name": ["__internal"],
        "retention.ms": ["1"],
    }.items():
        for value in values:
            stage.configure(f"{name}={value}", {name: value})
    stage.configure("append", {"share.isolation.level": "read_committed"}, 2)
    stage.configure("delete", {"share.delivery.count.limit": None}, 1)
    describe("changed", IncludeSynonyms=True)
    listed = stage.call("ListConfigResources", ResourceTypes=[GROUP])["ConfigResources"]
    stage.note("changed", "ListConfigResources", [each for each in listed if each["ResourceName"] == stage.name])
    resource = {"ResourceType": GROUP, "ResourceName": stage.name, "Configs": configs({"share.auto.offset.reset": "earliest"})}
    stage.ask("replace", "AlterConfigs", Resources=[resource])
    stage.settle()
    describe("replaced")
    for api in ("DescribeConfigs", "IncrementalAlterConfigs"):
        stage.ask("no group id", api, Resources=[resource | {"ResourceName": ""}])


def share_offsets(stage, step, topics=None):
    """Describes the offsets of a share group. If `topics` are given, only those of their first partitions."""
    wanted = topics and [{"TopicName": name, "Partitions": [0]} for name in topics]
    return stage.ask(step, "DescribeShareGroupOffsets", Groups=[{"GroupId": stage.name, "Topics": wanted}])


def wait_for_start(stage, offset):
    partition = lambda: share_offsets(stage, None, [stage.name])["Groups"][0]["Topics"][0]["Partitions"][0]
    wait_for(lambda: partition()["StartOffset"] == offset)


def alter_offsets(stage, step, offset, topic=None, partition=0, **odd):
    topics = [{"TopicName": topic or stage.name, "Partitions": [{"PartitionIndex": partition, "StartOffset": offset}]}]
    stage.ask(step, "AlterShareGroupOffsets", Topics=topics, **odd)


def delete_offsets(stage, step, topic=None, **odd):
    stage.ask(step, "DeleteShareGroupOffsets", Topics=[{"TopicName": topic or stage.name}], **odd)


def workers(stage, *names, settings=None):
    """Makes a share group that begins at the start of the topic, and returns its members."""
    stage.configure(None, {"share.auto.offset.reset": "earliest", "share.session.timeout.ms": str(LONG_MS),
                           "share.record.lock.duration.ms": str(LONG_MS)} | (settings or {}))
    members = [Worker(stage, name) for name in names]
    members[0].wait_for_partitions(2)
    for each in members[1:]:
        each.beat(None)
    return members


def share_group(stage):
    odd = Worker(stage, "odd")
    odd.beat("no group", MemberEpoch=1)
    odd.beat("no group to leave", MemberEpoch=-1)
    odd.beat("no group id", GroupId="")
    odd.beat("no member id", MemberId="")
    odd.beat("no topics", SubscribedTopicNames=None)
    odd.beat("an empty list of topics", SubscribedTopicNames=[])
    odd.beat("an epoch below -1", MemberEpoch=-2)
    stage.describe("no group")
    share_offsets(stage, "no group")
    share_offsets(stage, "a topic of no group", [stage.name])
    delete_offsets(stage, "no group")
    stage.produce(3)
    [first] = workers(stage, "first")
    first.beat("nothing new")
    first.beat("a later epoch", MemberEpoch=99)
    odd.beat("a stranger", MemberEpoch=1)
    odd.beat("a stranger leaves", MemberEpoch=-1)
    stage.describe("stable")
    stage.list("by type", TypesFilter=["Share"], StatesFilter=["stable"])
    ClassicMember(stage, "classic").join("a share group")
    Member(stage, "consumer", "ConsumerGroupHeartbeat").beat("a share group")
    stage.commit("a share group", "", -1)
    stage.ask("a share group", "OffsetFetch", Groups=[{"GroupId": stage.name, "Topics": None}])
    stage.ask("a share group", "OffsetDelete")
    first.take("takes")
    first.acknowledge("accepts", (0, 1, ACCEPT))
    share_offsets(stage, "one is left", [stage.name])
    share_offsets(stage, "an unknown topic", ["missing"])
    alter_offsets(stage, "with members", 0)
    delete_offsets(stage, "with members")
    stage.ask("with members", "DeleteGroups")
    first.acknowledge("closes", ShareSessionEpoch=-1, Topics=[])
    first.beat("leaves", MemberEpoch=-1)
    stage.describe("empty")
    alter_offsets(stage, "an unknown topic", 0, "missing")
    alter_offsets(stage, "an unknown partition", 0, partition=9)
    alter_offsets(stage, "no group id", 0, GroupId="")
    alter_offsets(stage, "goes back", 1)
    wait_for_start(stage, 1)
    share_offsets(stage, "gone back", [stage.name])
    delete_offsets(stage, "an unknown topic", "missing")
    delete_offsets(stage, "no group id", GroupId="")
    delete_offsets(stage, "empty")
    delete_offsets(stage, "twice")
    share_offsets(stage, "deleted")
    stage.ask("empty", "DeleteGroups")
    stage.describe("deleted")
    alter_offsets(stage, "makes a group", 2)
    wait_for_start(stage, 2)
    share_offsets(stage, "made")
    stage.list("made")


def share_sessions(stage):
    stage.produce(3)
    [worker] = workers(stage, "worker")
    for api in ("ShareFetch", "ShareAcknowledge"):
        worker.ask("no session", api, ShareSessionEpoch=1)
        worker.ask("no session to close", api, ShareSessionEpoch=-1)
        worker.ask("opens with acknowledgements", api, (0, 0, ACCEPT))
        worker.ask("no group id", api, GroupId=None)
        worker.ask("no member id", api, MemberId="")
    worker.take("takes")
    for api in ("ShareFetch", "ShareAcknowledge"):
        worker.ask("a later epoch", api, ShareSessionEpoch=worker.session + 5)
        for step, topic, partition in ("an unknown topic", "missing", 0), ("an unknown partition", stage.name, 9):
            worker.ask(step, api, (0, 0, ACCEPT), topic=topic, partition=partition)
            worker.fetch(None, ForgottenTopicsData=[{"TopicId": topic, "Partitions": [partition]}])
    worker.fetch("closes", (0, 0, ACCEPT), ShareSessionEpoch=-1)
    worker.fetch("closed", ShareSessionEpoch=1)


def acknowledgements(stage):
    stage.produce(6)
    first, second = workers(stage, "first", "second", settings={"share.delivery.count.limit": "3"})
    first.take("takes")
    second.fetch("all are locked")
    second.acknowledge("another's record", (0, 0, ACCEPT))
    for step, acks in {
        "backwards": [(2, 1, ACCEPT)],
        "overlapping": [(0, 2, ACCEPT), (1, 3, ACCEPT)],
        "no type": [(0, 0)],
        "too few types": [(0, 2, ACCEPT, ACCEPT)],
        "an unknown type": [(0, 0, 9)],
        "beyond the end": [(50, 50, ACCEPT)],
        "a renewal without its flag": [(0, 0, RENEW)],
    }.items():
        first.acknowledge(step, *acks)
    if "ShareFetch" not in stage.versions:
        first.acknowledge("renews", (0, 5, RENEW), IsRenewAck=True)
        first.fetch("renews", (0, 5, RENEW), IsRenewAck=True, MaxBytes=0, MaxRecords=0, BatchSize=0)
    first.acknowledge("one of each", (0, 3, ACCEPT, RELEASE, REJECT, GAP))
    first.acknowledge("before the start", (0, 0, ACCEPT))
    first.acknowledge("twice", (2, 2, ACCEPT))
    first.acknowledge("released", (1, 1, ACCEPT))
    second.take("the released one")
    second.acknowledge("releases", (1, 1, RELEASE))
    second.take("the last attempt")
    second.acknowledge("releases at the limit", (1, 1, RELEASE))
    first.fetch("accepts in a fetch", (4, 4, ACCEPT))
    first.acknowledge("closes", ShareSessionEpoch=-1, Topics=[])
    second.take("what the closed session held")
    second.fetch("a bad acknowledgement in a fetch", (50, 50, ACCEPT))
    second.acknowledge("accepts the last", (5, 5, ACCEPT))
    share_offsets(stage, "finished", [stage.name])
    if "ShareFetch" not in stage.versions:
        stage.produce(4)
        second.take("a strict limit", MaxRecords=2, ShareAcquireMode=1)
        second.fetch("a renewal that asks for records", (6, 6, RENEW), IsRenewAck=True)


def first_record(batch):
    """Returns the key, the value and the headers of the first record of an uncompressed batch."""
    source = io.BytesIO(batch[61:])
    number = lambda: (raw := read_varint(source)) >> 1 ^ -(raw & 1)
    text = lambda: None if (length := number()) < 0 else source.read(length)
    for _ in ("length", "attributes", "timestamp", "offset"):
        number()
    return {"Key": text(), "Value": text(), "Headers": [{"Name": text().decode(), "Value": text()} for _ in range(number())]}


def dead_letters(stage):
    topic = f"dlq.{stage.name}"
    stage.create(topic, 1, {"errors.deadletterqueue.group.enable": "true"})

    def letter(step, offset):
        topics = [{"Topic": topic, "TopicId": topic, "Partitions": [{"FetchOffset": offset, "PartitionMaxBytes": 1 << 20}]}]
        fetch = lambda: stage.call("Fetch", MaxWaitMs=50, MinBytes=1, Topics=topics)["Responses"][0]["Partitions"][0]["Records"]
        stage.note(step, "DeadLetter", first_record(wait_for(fetch)))

    stage.produce(1)
    [worker] = workers(stage, "worker", settings={"errors.deadletterqueue.topic.name": topic, "share.delivery.count.limit": "2",
                                                  "errors.deadletterqueue.copy.record.enable": str(not stage.versions).lower()})
    worker.take("takes")
    worker.acknowledge("rejects", (0, 0, REJECT))
    letter("rejected", 0)
    stage.produce(1)
    for step in ("first attempt", "second attempt"):
        worker.take(step)
        worker.acknowledge(step, (1, 1, RELEASE))
    letter("delivered too often", 1)


def refusal_that_ends(stage):
    """A producer's first batch comes before its topic exists. The producer gives that batch up, and repeats the second."""
    topic = f"late.{stage.name}"
    stage.versions = {"Produce": 12}

    def produce(step, sequence, producer=78):
        batch = batch_of([b"\0\0\0\x02k\x02v\0"], stage.pair.started_ms, producer=(producer, 0, sequence))
        data = [{"Name": topic, "PartitionData": [{"Records": batch}]}]
        answer = stage.call("Produce", Acks=-1, TimeoutMs=LONG_MS, TopicData=data)["Responses"][0]["PartitionResponses"][0]
        return stage.note(step, "Produce", {"ErrorCode": answer["ErrorCode"]})["ErrorCode"]

    produce("refused", 0)
    stage.create(topic, 1)
    wait_for(lambda: produce(None, 0, producer=79) == 0)
    for attempt in range(4):
        produce(f"behind a refusal {attempt}", 1)
    produce("given up", 1)
    produce("a gap", 3)


def fetch_waits(stage: Stage) -> None:
    """Notes which fetches sit out their wait. Partition 0 has four batches of 74 bytes, and partition 1 is idle."""
    wait_ms, large = 3000, 1 << 20
    for _ in range(4):
        stage.produce(1)

    def fetch(offsets: dict[int, int], least: int, each: int = large, **odd: int) -> dict[str, object]:
        partitions = [{"Partition": index, "FetchOffset": offset, "PartitionMaxBytes": each} for index, offset in offsets.items()]
        request = {"MaxWaitMs": wait_ms, "MinBytes": least, "MaxBytes": large} | odd
        began = time.monotonic()
        response = stage.call("Fetch", Broker(stage.broker.port), Topics=[{"TopicId": stage.name, "Partitions": partitions}], **request)
        has_waited = time.monotonic() - began > 0.9 * wait_ms / 1000
        answered = [each for topic in response["Responses"] for each in topic["Partitions"]]
        # Kafka also sends the beginning of the batch that a limit cuts.
        return {"HasWaited": has_waited, "Batches": sum(len(each["Records"] or b"") // 74 for each in answered)}

    both = {0: 0, 1: 0}
    with ThreadPoolExecutor(16) as pool:
        fetches = {
            "nothing to read": pool.submit(fetch, {0: 4, 1: 0}, 1),
            "no minimum": pool.submit(fetch, {0: 4, 1: 0}, 0),
            "no partitions": pool.submit(fetch, {}, 1),
            "the minimum": pool.submit(fetch, both, 296),
            "a byte too few": pool.submit(fetch, both, 297),
            "a byte too few, committed": pool.submit(fetch, both, 297, IsolationLevel=1),
            "beyond the end": pool.submit(fetch, {0: 9, 1: 0}, 1),
            "an unknown partition": pool.submit(fetch, {1: 0, 7: 0}, 1),
            "cut at the minimum by the partition's limit": pool.submit(fetch, both, 200, 200),
            "cut at the minimum by the response's limit": pool.submit(fetch, both, 200, MaxBytes=200),
            "cut below the minimum by the partition's limit": pool.submit(fetch, both, 1000, 200),
            "cut below the minimum by the response's limit": pool.submit(fetch, both, 1000, MaxBytes=200),
            "a first batch above the limit": pool.submit(fetch, both, 50, 10),
        }
    for step, answer in fetches.items():
        stage.note(step, "Wait", answer.result())


# Each story, and the versions that it uses instead of the latest.
STORIES = [(story, {}) for story in (classic_group, static_members, consumer_group, both_protocols, group_settings, share_group,
                                     share_sessions, acknowledgements, dead_letters, refusal_that_ends, fetch_waits)]
STORIES += [(story, OLD) for story in (classic_group, consumer_group, acknowledgements, dead_letters)]
