"""The faults of `mayhem.py`. Each begins in a whole cluster, and undoes what does not heal by itself."""

import collections
import concurrent.futures
import contextlib
import os
import threading
import time

from faults.mayhem_clients import RETENTION_S, TABLE, TOPICS
from repair import spoil


def other_cores(fleet, chance):
    """For each replica of the running nodes, its partition, its node, and a core that it is not on."""
    return [
        (name, n, (core + chance.randrange(1, 2 + n % 2)) % (2 + n % 2))
        for name, each in fleet.partitions().items()
        for n, core in zip(each["replicas"], each["cores"])
        if core is not None
    ]


def hand_off(fleet, chance, count):
    """Moves replicas of the running nodes to other cores. Returns what the commands that failed have said."""
    places = chance.sample(other_cores(fleet, chance), count)
    moves = (("partition", "move", name, "--node", n, "--core", core) for name, n, core in places)
    return [said for status, _, said in (fleet.run(*words) for words in moves) if status]


class Faults:
    def __init__(self, fleet, chance):
        self.fleet, self.random, self.counts = fleet, chance, collections.Counter()
        self.has_copy, self.is_damaged = set(), False

    def kinds(self):
        kinds = [self.kill, self.kill_all, self.stop, self.pause, self.absence, self.moves, self.moves_during_absence]
        kinds += [self.drain, self.balancing, self.handoffs, self.damage_running, self.damage_killed, self.damage_stopped, self.damage_after_kill_of_all]
        kinds += [self.repair_loses_leader, self.repair_is_killed, self.repair_is_damaged, self.repair_meets_anything]
        if self.fleet.network:
            kinds += [self.cut_off, self.cut_link]
        return {kind.__name__: kind for kind in kinds}

    def linger(self, most_s):
        """How long a fault lasts is a part of it: nothing has to happen meanwhile."""
        time.sleep(self.random.uniform(0, most_s))

    def start_in_any_order(self, nodes):
        for n in self.random.sample(nodes, len(nodes)):
            self.fleet.start(n)
            self.linger(self.random.choice([0, 2]))

    def copy(self, n):
        return self.fleet.home / f"older-{n}"

    def take_copy(self, n):
        spoil.copy_logs(self.fleet.data(n), self.copy(n))
        self.has_copy.add(n)

    # Processes and links

    def kill(self, n):
        self.fleet.kill(n)
        self.linger(3)
        self.fleet.start(n)

    def kill_everyone(self):
        """Sometimes one node dies first, so that the ISRs differ from the replicas."""
        if self.random.random() < 0.5:
            self.fleet.kill(self.random.choice(self.fleet.running()))
            self.linger(3)
        self.fleet.kill(*self.fleet.running())

    def kill_all(self, _):
        self.kill_everyone()
        self.start_in_any_order(list(self.fleet.nodes))

    def stop(self, n):
        self.fleet.stop(n)
        self.take_copy(n)
        self.fleet.start(n)

    def drain(self, n):
        self.fleet.command("cluster", "drain", n)
        self.linger(2)
        self.fleet.command("cluster", "undrain", n)

    def pause(self, n):
        self.fleet.pause(n)
        self.take_copy(n)
        # An election begins within four election timeouts, and some pauses must outlast that.
        self.linger(9)
        self.fleet.resume(n)

    def cut_off(self, n):
        self.fleet.network.cut_off(self.fleet.nodes[n].host, True)
        self.linger(8)
        self.fleet.network.cut_off(self.fleet.nodes[n].host, False)

    def cut_link(self, n):
        hosts = [self.fleet.nodes[each].host for each in (n, self.random.choice(sorted(set(self.fleet.nodes) - {n})))]
        self.fleet.network.cut_link(*hosts, True)
        self.linger(12)
        self.fleet.network.cut_link(*hosts, False)

    # Replicas that miss a part of their log

    def outlast_retention(self):
        """Waits until records are deleted that were written after tombstones of now could expire."""
        time.sleep(RETENTION_S)
        end = self.fleet.offset("brief")
        self.fleet.until("retention", lambda: self.fleet.offset("brief", which="start") > end)

    def absence(self, n):
        self.random.choice([self.fleet.kill, self.fleet.stop])(n)
        self.outlast_retention()
        self.fleet.start(n)

    def some_partitions(self, count):
        return dict(self.random.sample(sorted(self.fleet.partitions().items()), count))

    def moves(self, n):
        """Throttled moves, which DeleteRecords may overtake, and during which a node may die."""
        self.fleet.throttle(self.random.choice([1 << 20, 1 << 40]))
        for each in self.some_partitions(6).values():
            if each["topic"] in TOPICS:
                self.fleet.alter(each["topic"], "leader.replication.throttled.replicas", "*")
            self.fleet.reassign(each["topic"], each["partition"], self.random.sample(sorted(self.fleet.nodes), 3))
        topic = self.random.choice(["bulk", "seldom", "brief", "brief-copy"])
        self.fleet.delete_before(topic, self.fleet.offset(topic, which="stable"))
        if self.random.random() < 0.5:
            self.kill(n)

    def handoffs(self, n):
        """The node dies before its checkpoints know of the last ones."""
        hand_off(self.fleet, self.random, 20)
        self.kill(n)

    def moves_during_absence(self, n):
        """Partitions leave a dead node, and are given to it again before it is back with their old logs."""
        moved = [each for each in self.some_partitions(8).values() if n in each["replicas"]]
        self.fleet.kill(n)
        for each in moved:
            self.fleet.reassign(each["topic"], each["partition"], self.fleet.running())
        self.fleet.until("the moves", lambda: not is_moving(self.fleet))
        self.outlast_retention()
        for each in moved:
            self.fleet.reassign(each["topic"], each["partition"], each["replicas"])
        self.fleet.start(n)

    def balancing(self, n):
        """The balancer replaces a dead node. Another fault comes while it fills that node again."""
        held = lambda: sum(n in each["replicas"] for each in self.fleet.partitions().values())
        self.fleet.command("partition", "unpin", *{each["topic"] for each in self.fleet.partitions().values()})
        self.fleet.command("cluster", "balance", "resume")
        self.fleet.kill(n)
        self.fleet.until(f"node {n} to be replaced", lambda: not held())
        self.fleet.start(n)
        self.fleet.until(f"replicas to return to node {n}", held)
        self.random.choice([self.kill, self.pause, self.damage_killed])(self.random.choice(self.fleet.running()))
        self.fleet.until(f"node {n} to get its share", lambda: held() * 2 > len(self.fleet.partitions()))
        self.fleet.command("cluster", "balance", "pause")

    # Damage, always to one node

    def position_in(self, path):
        # Most of a journal file may be zeros that nothing was written to.
        return self.random.randrange(max(1, len(spoil.content(path).rstrip(b"\0"))))

    def damage(self, n):
        data, self.is_damaged = self.fleet.data(n), True
        if n in self.has_copy and self.random.random() < 0.15:
            for path in [*spoil.find(data, "journal-folder"), *spoil.find(data, "partition-folder")]:
                self.spoil(n, "all logs", path, "older" if spoil.older(path, data, self.copy(n)) else "removed")
            self.counts["all logs of a node older"] += 1
            return
        for _ in range(self.random.choice([1, 1, 3, 8])):
            kind, way = self.random.choice(list(spoil.KINDS)), self.random.choice([*spoil.WAYS, "zeroed"])
            if paths := spoil.find(data, kind):
                self.spoil(n, kind, self.random.choice(paths), way)
                self.counts["files or folders damaged"] += 1

    def spoil(self, n, kind, path, way):
        data = self.fleet.data(n)
        old = spoil.older(path, data, self.copy(n)) if way == "older" else None
        way = "flipped" if way == "older" and not old else way
        self.fleet.note(n, f"{kind} {way}: {path.relative_to(data)}")
        if way in ("removed", "older") and path.relative_to(data).parts[0].startswith("journal-"):
            self.fleet.may_end.add(n)

        def position_in(file):
            position = self.position_in(file)
            self.fleet.note(n, f"  {file.name} at byte {position}")
            return position

        # What the kernel was asked to remove before a pause may still vanish.
        with contextlib.suppress(FileNotFoundError):
            spoil.spoil(path, way, position_in, old)

    def damage_running(self, n):
        self.fleet.pause(n)
        self.damage(n)
        self.fleet.resume(n)
        self.linger(3)

    def damage_killed(self, n):
        self.fleet.kill(n)
        self.damage(n)
        self.fleet.start(n)
        if self.random.random() < 0.3:
            # Perhaps in the middle of the repair.
            self.linger(2)
            self.random.choice([self.kill, self.kill_all])(n)

    def damage_stopped(self, n):
        self.fleet.stop(n)
        self.damage(n)
        self.fleet.start(n)

    def damage_after_kill_of_all(self, n):
        self.kill_everyone()
        self.damage(n)
        self.start_in_any_order(list(self.fleet.nodes))

    # Events during the repair of one node

    def make_holes(self, n, each):
        """Flips a bit in each of several segments of one partition."""
        folder, self.is_damaged = self.fleet.folder(n, each["topic"], each["partition"]), True
        self.fleet.pause(n)
        segments = sorted(folder.glob("*.log"))
        for path in self.random.sample(segments, min(len(segments), self.random.randint(2, 4))):
            self.spoil(n, "segment", path, "flipped")
            self.counts["files or folders damaged"] += 1
        self.fleet.resume(n)

    def hand_off_until(self, over, places):
        """The commands may fail, because their nodes die."""
        for name, n, core in places:
            if not over.is_set() and n in self.fleet.running():
                status, _, _ = self.fleet.run("partition", "move", name, "--node", n, "--core", core, at=n)
                self.counts["handoffs beside a repair"] += not status

    def replica_with_segments(self, n):
        """Returns a partition's name and state, most often a table's, and a node that has several segments of it. That is
        node `n`, if it has a replica."""
        partitions = self.fleet.partitions()
        weights = [8 if TOPICS.get(each["topic"]) is TABLE else 1 for each in partitions.values()]
        ((name, each),) = self.random.choices(list(partitions.items()), weights)
        n = n if n in each["replicas"] else self.random.choice(each["replicas"])
        segments = list(self.fleet.folder(n, each["topic"], each["partition"]).glob("*.log"))
        return len(segments) > 1 and (name, each, n)

    def during_repair(self, wanted, event):
        """Damages a replica. Calls `event` with its node and the partition's state as soon as the node has found that.
        Meanwhile replicas change cores, first those of that partition."""
        name, each, n = self.fleet.until("a replica with segments", lambda: self.replica_with_segments(wanted))
        places = other_cores(self.fleet, self.random)
        places.sort(key=lambda place: (place[0] != name, self.random.random()))
        over = threading.Event()
        with (self.fleet.home / f"node-{n}.log").open("rb") as log, concurrent.futures.ThreadPoolExecutor() as pool:
            log.seek(0, os.SEEK_END)
            self.make_holes(n, each)
            check = pool.submit(self.fleet.run, "log", "verify", "--node", n, at=n)
            moves = pool.submit(self.hand_off_until, over, places * (self.random.random() < 0.7))
            try:
                # Compaction or retention may have removed the segments before anything has read them.
                while not check.done():
                    if b"damaged or missing" in log.read():
                        self.counts["faults during a repair"] += 1
                        break
                    time.sleep(0.002)
                self.linger(self.random.choice([0, 0, 0.02, 0.2]))
                event(n, each)
            finally:
                over.set()
            check.result()
            moves.result()

    def leader_or_other(self, n, each):
        return each["leader"] if each["leader"] not in (n, None) else self.random.choice(sorted(set(each["replicas"]) - {n}))

    def repair_loses_leader(self, wanted):
        end = self.random.choice([self.kill, self.kill, self.stop])
        self.during_repair(wanted, lambda n, each: end(self.leader_or_other(n, each)))

    def repair_is_killed(self, wanted):
        end = self.random.choice([self.kill, self.kill, self.kill_all])
        self.during_repair(wanted, lambda n, _: end(n))

    def repair_is_damaged(self, wanted):
        def damage_again(n, each):
            self.make_holes(n, each)
            self.kill(self.random.choice(each["replicas"]))

        self.during_repair(wanted, damage_again)

    def repair_meets_anything(self, wanted):
        def two_faults(n, each):
            self.random.choice([self.damage_running, self.damage_killed, self.damage_after_kill_of_all])(n)
            self.random.choice([self.kill, self.pause])(self.leader_or_other(n, each))

        self.during_repair(wanted, two_faults)


def is_moving(fleet):
    return any(each["adding"] or each["removing"] for each in fleet.partitions().values())
