#!/usr/bin/env python3
"""Runs the image as docs/run.md does: image.py BINARY. It needs root, kcat, socat, iproute2 and libseccomp."""

import json
import socket
import struct
from pathlib import Path

from containers import (
    PROFILE,
    SECONDS_MAX,
    Container,
    Isolated,
    get,
    kcat,
    main,
    run,
    wait_for,
)

# Docker names a container's host after the container's id.
ID = "4f2a91c07be3"


class Image(Isolated):
    def start(self, hostname=ID, **options):
        return Container(self, hostname, **options).start().wait_until_ok()

    def test_without_flags_the_host_can_produce_and_consume_but_not_see_the_page(self):
        node = self.start()
        for port in 9092, 9094:
            self.forward("127.0.0.1", port, f"{node.ip}:{port}")
        self.assertIn(" at 127.0.0.1:9092", kcat("127.0.0.1", "-L"))
        kcat("127.0.0.1", "-P", "-t", "t", input="hello\n")
        self.assertIn('highwater_io_backend{backend="epoll"} 1', get("http://127.0.0.1:9094/metrics")[1])
        for path in "/api/topics", "/api/messages?name=t":
            self.assertEqual(get(f"http://127.0.0.1:9094{path}")[0], 403)
        node.stop()
        node.start().wait_until_ok()
        self.assertEqual(kcat("127.0.0.1", "-C", "-t", "t", "-c", "1"), "hello\n")
        self.assertIn("hello", node.exec("highwater", "topic", "consume", "t", "--timeout", "300"))
        # Volumes of older images have the data there.
        self.assertTrue((node.mounts["/var/lib/highwater"] / "data/LOCK").exists())

    def test_a_made_up_user_in_group_0_runs_a_small_node_on_a_small_disk(self):
        # As the kubelet does, this gives the volume the owner and the mode that the image has for its folder.
        volume, folder = self.work / "volume", (self.image.root / "var/lib/highwater").stat()
        volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size=64m,uid={folder.st_uid},gid={folder.st_gid},mode={folder.st_mode & 0o777:o}", "tmpfs", volume)
        self.addCleanup(run, "umount", "--lazy", volume)
        node = Container(self, "broker", {"HIGHWATER_PROFILE": "dev"}, {"/var/lib/highwater": volume})
        node.user, node.group = 1_000_650_000, 0
        node.start().wait_until_ok()
        node.exec("highwater", "topic", "create", "t", "--timeout", str(SECONDS_MAX))
        node.exec("highwater", "topic", "produce", "t", "--timeout", str(SECONDS_MAX), input="hello\n")
        wait_for("the ready line", lambda: "ready; try" in node.log.read_text())
        node.stop()
        self.assertIn("kcat -b broker:9092", node.log.read_text())
        self.assertIn("the write-ahead log takes 8 MiB now", node.log.read_text())
        self.assertNotRegex(node.log.read_text(), "ERROR|is full")

    def test_a_first_start_on_a_full_disk_says_so_and_can_be_repeated(self):
        volume = self.work / "volume"
        volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=64m,mode=777", "tmpfs", volume)
        self.addCleanup(run, "umount", "--lazy", volume)
        (volume / "filler").write_bytes(bytes(64 << 20))
        node = Container(self, "broker", {"HIGHWATER_PROFILE": "dev", "KAFKA_BROKER_ID": "1"}, {"/var/lib/highwater": volume})
        self.assertIn("make room on its volume", node.exec(*self.image.entrypoint, status=3))
        (volume / "filler").unlink()
        node.start().wait_until_ok()
        self.assertEqual((volume / "data/from-kafka").read_text(), "2\n")

    def test_errors_name_port_0_and_a_no_break_space(self):
        (self.work / "node.yaml").write_text("cluster:\n\u00a0\u00a0rack: a\n", encoding="utf-8")
        node = Container(self, ID, mounts={"/node.yaml": self.work / "node.yaml"})
        self.assertIn("port 0 is not accepted", node.exec("highwater", "--listen", "127.0.0.1:0", status=1))
        self.assertIn("line 2: this line has a no-break space", node.exec("highwater", "config", "check", "/node.yaml", status=1))

    def test_the_profile_allows_io_uring_and_variables_apply(self):
        env = {"HIGHWATER_CLUSTER_CLIENT_ADDR_ADVERTISED": "localhost:19092", "HIGHWATER_ADMIN_ACCESS": "open"}
        node = self.start(env=env, profile=PROFILE)
        self.assertIn(" at localhost:19092", kcat(node.ip, "-L"))
        self.assertEqual(get(f"http://{node.ip}:9094/api/topics")[0], 200)
        self.assertIn('highwater_io_backend{backend="uring"} 1', get(f"http://{node.ip}:9094/metrics")[1])

    def test_other_containers_reach_a_node_by_a_chosen_host_name(self):
        self.start("broker")
        client = Container(self, ID)
        client.exec(*self.image.entrypoint, "topic", "create", "t", "-b", "broker:9092", "--timeout", "300")
        client.exec(*self.image.entrypoint, "topic", "produce", "t", "-b", "broker:9092", "--timeout", "300", input="hello\n")

    def test_a_file_keeps_its_advertised_address(self):
        (self.work / "node.yaml").write_text("cluster: {client_addr_advertised: 'localhost:19092'}")
        node = self.start(env={"HIGHWATER_CONFIG": "/node.yaml"}, mounts={"/node.yaml": self.work / "node.yaml"})
        self.assertIn(" at localhost:19092", kcat(node.ip, "-L"))

    def test_a_member_of_a_cluster_advertises_its_host_name(self):
        node = self.start(env={
            "HIGHWATER_CLUSTER_MODE": "cluster",
            "HIGHWATER_CLUSTER_CLUSTER_ADDR": "0.0.0.0:9093",
            "HIGHWATER_CLUSTER_SEEDS": f"{ID}:9093",
            "HIGHWATER_SECURITY_CLUSTER_SECRET": "only for this one test",
        })
        self.assertIn(f" at {ID}:9092", kcat(node.ip, "-L"))

    def test_a_variable_that_the_entry_point_overrides_is_named(self):
        node = self.start(env={"HIGHWATER_STORAGE_DATA_DIR": "/elsewhere", "KAFKA_PORT": "tcp://192.0.2.9:9092"})
        self.assertIn("ignoring `storage.data_dir` (environment HIGHWATER_STORAGE_DATA_DIR)", node.log.read_text())
        self.assertNotIn("KAFKA_PORT", node.log.read_text())


def apache(number=1, host="broker", voters="1@broker:29093", published=9092):
    """Returns the variables of a Compose file for Apache's image, with a listener for containers and one for the host."""
    return {
        "CLUSTER_ID": "c2V2ZW50ZWVuIGxldHRlcg",
        "KAFKA_NODE_ID": str(number),
        "KAFKA_PROCESS_ROLES": "broker,controller",
        "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
        "KAFKA_CONTROLLER_QUORUM_VOTERS": voters,
        "KAFKA_LISTENERS": "PLAINTEXT://:19092,PLAINTEXT_HOST://:9092,CONTROLLER://:29093",
        "KAFKA_ADVERTISED_LISTENERS": f"PLAINTEXT://{host}:19092,PLAINTEXT_HOST://localhost:{published}",
        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "KAFKA_INTER_BROKER_LISTENER_NAME": "PLAINTEXT",
        "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR": "1",
        "KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS": "0",
        "KAFKA_LOG_DIRS": "/tmp/kraft-combined-logs",
    }


def count_brokers(ip, software):
    """Returns how many brokers Metadata names to a client of this software."""
    with socket.create_connection((ip, 9092), SECONDS_MAX) as connection, connection.makefile("rb") as answers:
        for key, version, body in (18, 3, bytes([0, len(software) + 1]) + software + b"\x021\x00"), (3, 1, bytes(4)):
            connection.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, -1) + body)
            answer = answers.read(int.from_bytes(answers.read(4), "big"))
        return int.from_bytes(answer[4:8], "big")


BITNAMI = {
    "KAFKA_CFG_NODE_ID": "0",
    "KAFKA_CFG_PROCESS_ROLES": "controller,broker",
    "KAFKA_CFG_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
    "KAFKA_CFG_CONTROLLER_QUORUM_VOTERS": "0@kafka:9093",
    "KAFKA_CFG_LISTENERS": "PLAINTEXT://:9092,CONTROLLER://:9093",
    "KAFKA_CFG_ADVERTISED_LISTENERS": "PLAINTEXT://:9092",
    "KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
}
DEBEZIUM = {
    "NODE_ROLE": "combined",
    "NODE_ID": "2",
    "KAFKA_CONTROLLER_QUORUM_VOTERS": "2@kafka:9093",
    "KAFKA_LISTENERS": "PLAINTEXT://kafka:9092,CONTROLLER://kafka:9093",
    "KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://kafka:9092",
}
AUTHORIZER = {"KAFKA_AUTHORIZER_CLASS_NAME": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"}
# The admin page shows the settings of a topic.
PAGE = {"HIGHWATER_ADMIN_ACCESS": "open"}
MONTH_MS = str(730 * 3600 * 1000)


class InKafkasPlace(Isolated):
    """Compose files for Kafka's images, in which only `image:` was changed."""

    def service(self, name, env, volumes=(), hostname=None):
        """Returns a container that others find by `name`. Its volumes are filled from the image, as Docker does it."""
        mounts = {path: self.work / f"{name}{path.replace('/', '-')}" for path in ("/tmp", *volumes)}
        for path, volume in mounts.items():
            run("cp", "--archive", f"{self.image.root}{path}", volume)
        container = Container(self, hostname or name, env, mounts)
        with self.dns.open("a") as dns:
            print(container.ip, name, file=dns)
        return container

    def assert_reached(self, inside, outside):
        """Sends a record from another container to the host, and one back."""
        client = Container(self, "client")
        flags = ["-b", inside, "--timeout", str(SECONDS_MAX)]
        kcat(outside, "-P", "-t", "t", "-p", "0", input="from the host\n")
        client.exec("highwater", "topic", "produce", "t:0", *flags, input="from inside\n")
        self.assertEqual(kcat(outside, "-C", "-t", "t", "-p", "0", "-c", "2"), "from the host\nfrom inside\n")
        self.assertIn("from the host", client.exec("highwater", "topic", "consume", "t", *flags))

    def test_apaches_single_node(self):
        more = {"KAFKA_LOG_RETENTION_HOURS": "730", "KAFKA_NUM_PARTITIONS": "4", "KAFKA_SSL_KEY_PASSWORD": "swordfish"}
        node = self.service("broker", apache() | more | PAGE).start().wait_until_ok()
        self.forward("127.0.0.1", 9092, f"{node.ip}:9092")
        self.assert_reached("broker:19092", "localhost:9092")
        self.assertIn("with 4 partitions", kcat("localhost:9092", "-L", "-t", "t"))
        self.assertIn(MONTH_MS, get(f"http://{node.ip}:9094/api/topic?name=t")[1])
        self.assertTrue((node.mounts["/tmp"] / "kraft-combined-logs/LOCK").exists())
        log = node.log.read_text()
        self.assertIn("is on no volume", log)
        for name in "KAFKA_INTER_BROKER_LISTENER_NAME", "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "KAFKA_SSL_KEY_PASSWORD":
            self.assertEqual(log.count(name), 1, name)
        self.assertNotIn("swordfish", log)
        self.assertIn("no changes", node.exec("highwater", "config", "reload"))

    def test_apaches_three_nodes_are_one_cluster(self):
        voters = ",".join(f"{n}@kafka-{n}:29093" for n in (1, 2, 3))
        more = {"KAFKA_DEFAULT_REPLICATION_FACTOR": "3"}
        nodes = [self.service(f"kafka-{n}", apache(n, f"kafka-{n}", voters, 20000 + n) | more) for n in (1, 2, 3)]
        for number, node in enumerate(nodes, 1):
            self.forward("127.0.0.1", 20000 + number, f"{node.start().ip}:9092")
        for node in nodes:
            node.wait_until_ok()
        wait_for("three brokers", lambda: " 3 brokers" in kcat("localhost:20001", "-L"))
        self.assert_reached("kafka-2:19092", "localhost:20001")
        partition = json.loads(kcat("localhost:20003", "-L", "-J", "-t", "t"))["topics"][0]["partitions"][0]
        self.assertEqual(len(partition["replicas"]), 3)
        self.assertIn("HIGHWATER_SECURITY_CLUSTER_SECRET", nodes[0].log.read_text())

        # Java asks each listed broker for its groups. Only librdkafka needs a stopped one in the list.
        nodes[2].stop()
        wait_for("Java's list to lack the node", lambda: count_brokers(nodes[0].ip, b"apache-kafka-java") < 3)
        self.assertEqual(count_brokers(nodes[0].ip, b"librdkafka"), 3)

    def test_debeziums_single_node_keeps_its_id_and_its_volume(self):
        node = self.service("kafka", DEBEZIUM, ["/kafka/data"], ID).start().wait_until_ok()
        self.assertIn("broker 2 at kafka:9092", kcat(node.ip, "-L"))
        self.assertEqual((node.mounts["/kafka/data"] / "from-kafka").read_text(), "2\n")

    def test_a_single_broker_with_zookeeper_advertises_its_host_and_takes_both_families(self):
        env = {"KAFKA_ZOOKEEPER_CONNECT": "zookeeper:2181", "KAFKA_ADVERTISED_HOST_NAME": "kafka"}
        node = self.service("kafka", env, hostname=ID).start().wait_until_ok()
        self.assertIn("broker 1 at kafka:9092", kcat(node.ip, "-L"))
        if Path("/proc/net/if_inet6").exists():
            self.assertIn("broker 1 at kafka:9092", run("ip", "netns", "exec", node.name, "kcat", "-L", "-m", str(SECONDS_MAX), "-b", "[::1]:9092"))

    def test_a_setting_that_would_change_its_meaning_is_refused(self):
        node = Container(self, "broker")
        usual = node.env
        for env, words in [
            ({"KAFKA_LOG_CLEANUP_POLICY": ""}, "KAFKA_LOG_CLEANUP_POLICY: `log.cleanup.policy` is empty"),
            ({"KAFKA_ALLOW_EVERYONE_IF_NO_ACL_FOUND": "yes"}, "must be true or false"),
            ({"KAFKA_BROKER_RACK": "${env:ZONE}"}, "refers to a config provider"),
            ({"KAFKA_ZOOKEEPER_CONNECT": "z:2181", "KAFKA_BROKER_ID": "2"}, "KAFKA_CONTROLLER_QUORUM_VOTERS"),
            ({"KAFKA_ZOOKEEPER_CONNECT": "z:2181", "KAFKA_DEFAULT_REPLICATION_FACTOR": "3"}, "one of several"),
            (apache(2, voters="") | {"KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS": "b:29093"}, "names only b:29093"),
        ]:
            with self.subTest(words):
                node.env = usual | env
                self.assertIn(words, node.exec("highwater", "config", "check", "--in-image", "--any-host", status=1))

    def test_an_older_address_and_a_last_semicolon_mean_what_they_mean_in_kafka(self):
        node = Container(self, "broker", {"KAFKA_HOST_NAME": "127.0.0.1", "KAFKA_PORT": "9192", "KAFKA_SUPER_USERS": "User:a,b;"})
        config = node.exec("highwater", "config", "check", "--in-image", "--any-host")
        self.assertRegex(config, r"client_addr: .?127.0.0.1:9192")
        self.assertIn("superusers: ['User:a,b']", config)

    def test_a_directory_with_the_empty_marker_keeps_its_addresses_and_gets_no_more_deletion(self):
        node = self.service("a", {"KAFKA_BROKER_ID": "2"}).start().wait_until_ok()
        node.exec("highwater", "topic", "create", "t", "--timeout", str(SECONDS_MAX))
        node.stop()
        marker = node.mounts["/var/lib/highwater"] / "data/from-kafka"
        marker.write_text("")
        node.env |= PAGE | {
            "KAFKA_ZOOKEEPER_CONNECT": "z:2181", "KAFKA_HOST_NAME": "127.0.0.1", "KAFKA_PORT": "9192", "KAFKA_LOG_CLEANUP_POLICY": "",
            "KAFKA_LOG_RETENTION_HOURS": "1", "KAFKA_DELETE_TOPIC_ENABLE": "false",
        }
        node.start().wait_until_ok()
        self.assertIn('topic "t"', kcat(node.ip, "-L"))
        node.stop()
        for words in "was made by an older release", "one of several", "runs alone", "`delete.topic.enable` cannot be translated", "retention_ms=none":
            self.assertIn(words, node.log.read_text())
        self.assertEqual(marker.read_text(), "")
        for text, words in ("2", "`log.cleanup.policy` is empty"), ("3", "that this release does not know"):
            marker.write_text(text)
            self.assertIn(words, node.exec(*self.image.entrypoint, status=1))

    def test_apaches_separate_controller(self):
        alone = {"KAFKA_PROCESS_ROLES": "controller", "KAFKA_LISTENERS": "CONTROLLER://:29093", "KAFKA_ADVERTISED_LISTENERS": ""}
        serving = {"KAFKA_PROCESS_ROLES": "broker", "KAFKA_LISTENERS": "PLAINTEXT://:19092,PLAINTEXT_HOST://:9092"}
        controller = self.service("controller", apache(1, voters="1@controller:29093") | alone)
        broker = self.service("broker", apache(2, voters="1@controller:29093") | serving)
        controller.start().wait_until_ok()
        broker.start().wait_until_ok()
        self.forward("127.0.0.1", 9092, f"{broker.ip}:9092")
        self.assert_reached("broker:19092", "localhost:9092")
        # Admin clients wait until the controller is among the brokers.
        self.assertIn("broker 2 at localhost:9092 (controller)", kcat("localhost:9092", "-L"))
        self.assertIn(" 1 brokers", kcat(f"{broker.ip}:19092", "-L"))
        self.assertRaises(ConnectionRefusedError, socket.create_connection, (controller.ip, 9092))

    def test_bitnamis_single_node_keeps_its_data_in_its_volume(self):
        node = self.service("kafka", BITNAMI, ["/bitnami"], ID).start().wait_until_ok()
        self.forward("127.0.0.1", 9092, f"{node.ip}:9092")
        self.assert_reached("kafka:9092", "localhost:9092")
        node.stop()
        again = Container(self, "0123456789ab", BITNAMI, {"/bitnami": node.mounts["/bitnami"]}).start().wait_until_ok()
        self.assertEqual(kcat(again.ip, "-C", "-t", "t", "-c", "1"), "from the host\n")

    def test_bitnamis_external_listener_takes_the_admin_port(self):
        more = {
            "KAFKA_CFG_LISTENERS": "PLAINTEXT://:9092,CONTROLLER://:9093,EXTERNAL://:9094",
            "KAFKA_CFG_ADVERTISED_LISTENERS": "PLAINTEXT://kafka:9092,EXTERNAL://localhost:9094",
            "KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,EXTERNAL:PLAINTEXT",
        }
        node = self.service("kafka", BITNAMI | more, ["/bitnami/kafka"], ID).start()
        wait_for("the first lines", lambda: "shard 0" in node.log.read_text() or node.process.poll() is not None)
        self.assertIn("--admin 127.0.0.1:9095", node.log.read_text())
        node.wait_until_ok(port=9095)
        self.forward("127.0.0.1", 9094, f"{node.ip}:9094")
        self.assert_reached("kafka:9092", "localhost:9094")

    def test_own_keys_outrank_variables_which_outrank_a_mounted_file(self):
        (self.work / "server.properties").write_text("node.id=5\nlog.retention.hours=730\nnum.partitions=7\n")
        env = {"KAFKA_NODE_ID": "6", "KAFKA_NUM_PARTITIONS": "4", "HIGHWATER_CLUSTER_TOPIC_DEFAULTS_PARTITIONS": "2"}
        mounts = {"/mnt/shared/config/server.properties": self.work / "server.properties"}
        node = Container(self, ID, env | PAGE, mounts).start().wait_until_ok()
        self.forward("127.0.0.1", 9092, f"{node.ip}:9092")
        kcat("127.0.0.1", "-P", "-t", "t", input="hello\n")
        for words in "broker 6 at 127.0.0.1:9092", "with 2 partitions":
            self.assertIn(words, kcat("127.0.0.1", "-L", "-t", "t"))
        self.assertIn(MONTH_MS, get(f"http://{node.ip}:9094/api/topic?name=t")[1])
        self.assertIn("ignoring KAFKA_NUM_PARTITIONS: outranked", node.log.read_text())

    def test_a_file_that_is_mounted_over_kafkas_own_is_read(self):
        (self.work / "server.properties").write_text("node.id=5\n")
        for folder in "/opt/bitnami/kafka/config", "/opt/kafka/config", "/etc/kafka":
            node = Container(self, "broker", mounts={f"{folder}/server.properties": self.work / "server.properties"})
            node.start().wait_until_ok().stop()
            self.assertIn("starting node 5", node.log.read_text())

    def test_a_node_stays_with_its_data_and_an_older_one_only_names_the_variables(self):
        added = {"KAFKA_LOG_DIRS": "/tmp/kafka-logs", "KAFKA_BROKER_RACK": "r1"}
        for name, first, words in ("older", {}, "ignoring KAFKA_BROKER_RACK, "), ("newer", {"KAFKA_NODE_ID": "1"}, "cluster.rack=r1"):
            node = self.service(name, first).start().wait_until_ok()
            node.exec("highwater", "topic", "create", "t", "--timeout", str(SECONDS_MAX))
            node.stop()
            node.env |= added
            node.start().wait_until_ok()
            self.assertIn('topic "t"', kcat(node.ip, "-L"))
            self.assertRegex(node.log.read_text(), "ignoring .*KAFKA_LOG_DIRS")
            self.assertIn(words, node.log.read_text())
            self.assertEqual("cluster.rack" in node.log.read_text(), name == "newer")

    def test_a_node_does_not_leave_its_data_in_silence_when_the_variable_or_the_volumes_change(self):
        run("install", "-d", "-o", str(self.image.user), self.work / "data")
        node = Container(self, "a", {"KAFKA_LOG_DIRS": "/data/kafka"}, {"/data": self.work / "data"}).start().wait_until_ok()
        node.exec("highwater", "topic", "create", "t", "--timeout", str(SECONDS_MAX))
        node.stop()
        del node.env["KAFKA_LOG_DIRS"]
        node.start()
        wait_for("a refusal or a start", lambda: node.process.poll() is not None or get(f"http://{node.ip}:9094/readyz")[0] == 200)
        self.assertIn("set HIGHWATER_STORAGE_DATA_DIR to /data/kafka", node.log.read_text())
        node.env["HIGHWATER_STORAGE_DATA_DIR"] = "/data/kafka"
        self.assertIn('topic "t"', kcat(node.start().wait_until_ok().ip, "-L"))
        node.stop()
        node.env["HIGHWATER_STORAGE_DATA_DIR"] = "/var/lib/highwater/data"
        node.start().wait_until_ok().stop()
        self.assertIn("/data/kafka holds the data of a node, but this one starts empty", node.log.read_text())

        mounts = {"/var/lib/highwater": node.mounts["/var/lib/highwater"], "/bitnami": self.work / "data"}
        again = Container(self, "b", mounts=mounts).start().wait_until_ok()
        self.assertIn("the volume for /bitnami/kafka/data is not used", again.log.read_text())

    def test_a_broker_joins_a_controller_that_is_a_broker_too_as_its_log_advises(self):
        def without_id(number):
            return {name: value for name, value in apache(number, f"k{number}", "1@k1:29093").items() if name != "CLUSTER_ID"}

        first = self.service("k1", without_id(1) | {"HIGHWATER_CLUSTER_MODE": "cluster"})
        second = self.service("k2", without_id(2) | {"KAFKA_PROCESS_ROLES": "broker", "KAFKA_LISTENERS": "PLAINTEXT://:19092,PLAINTEXT_HOST://:9092"})
        first.start().wait_until_ok()
        second.start().wait_until_ok()
        self.assertIn("k2:9093", first.exec("highwater", "cluster", "status"))
        for words in "(HIGHWATER_CLUSTER_MODE) there", "connect to 0.0.0.0:9093", "whoever reaches this node can join":
            self.assertIn(words, second.log.read_text())

    def test_the_log_says_what_becomes_of_the_quorum_and_of_the_clusters_id(self):
        def first_lines(name, env):
            node = self.service(name, env).start()
            wait_for("the first lines", lambda: "starting node" in node.log.read_text() or node.process.poll() is not None)
            node.process.kill()
            return node.log.read_text()

        dynamic = apache(1, "a", voters="") | {"KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS": "b:29093"}
        log = first_lines("a", dynamic)
        for words in "runs alone, even if b:29093 is another node", "ignoring CLUSTER_ID":
            self.assertIn(words, log)
        self.assertNotIn("runs alone", first_lines("b", dynamic | apache(1, "b", voters="")))
        for name, variable in ("c", "KAFKA_CLUSTER_ID"), ("d", "KAFKA_KRAFT_CLUSTER_ID"):
            log = first_lines(name, BITNAMI | {
                variable: "c2V2ZW50ZWVuIGxldHRlcg",
                "KAFKA_CFG_CONTROLLER_QUORUM_VOTERS": f"0@{name}:9093,1@e:9093",
                "KAFKA_CFG_LISTENERS": f"PLAINTEXT://:9092,CONTROLLER://{name}:9093",
            })
            for words in f"and knows {variable}", "CONTROLLER binds every address":
                self.assertIn(words, log)
            self.assertNotIn(f"ignoring {variable}", log)

    def test_a_translated_properties_file_runs_a_node(self):
        properties = "# für später\r\nbroker.id = 3\r\nlog.dirs=/var/lib/highwater/data\r\nnum.io.threads=8\r\n"
        (self.work / "server.properties").write_bytes(properties.encode("latin-1"))
        (self.work / "node.yaml").touch()
        node = Container(self, "broker", mounts={f"/{name}": self.work / name for name in ("server.properties", "node.yaml")})
        yaml = node.exec("highwater", "config", "from-kafka", "/server.properties")
        self.assertIn("# num.io.threads: ", yaml)
        self.assertIn("none of a Kafka broker's settings", node.exec("highwater", "config", "from-kafka", "/node.yaml", status=1))
        (self.work / "node.yaml").write_text(yaml)
        node.start("serve", "--config", "/node.yaml", "--admin", "0.0.0.0:9094").wait_until_ok()
        self.assertIn("broker 3 at broker:9092", kcat(node.ip, "-L"))
        self.assertIn("starting node 3 as a standalone broker, with its data in /var/lib/highwater/data", node.log.read_text())

    def test_with_arguments_the_variables_are_named(self):
        node = Container(self, "broker", {"KAFKA_NODE_ID": "7"}).start("serve", "--admin", "0.0.0.0:9094").wait_until_ok()
        self.assertIn("ignoring KAFKA_NODE_ID", node.log.read_text())

    def test_a_node_does_not_start_without_the_protection_or_among_the_files_of_kafka(self):
        def refusal(container):
            return container.exec(*self.image.entrypoint, status=1)

        tls = {"KAFKA_LISTENERS": "SSL://:9093", "KAFKA_SSL_KEYSTORE_FILENAME": "broker.jks"}
        self.assertRegex(refusal(self.service("a", tls)), "KAFKA_SSL_KEYSTORE_FILENAME: .* TLS takes PEM files")
        acls = apache(voters="1@b:29093,2@c:29093") | AUTHORIZER | {"KAFKA_SUPER_USERS": "User:a"}
        self.assertIn("needs a secret", refusal(self.service("b", acls)))
        used = self.service("c", {}, ["/var/lib/kafka/data"])
        (used.mounts["/var/lib/kafka/data"] / "meta.properties").touch()
        self.assertIn("holds the files of a Kafka broker", refusal(used))
        self.assertEqual([file.name for file in used.mounts["/var/lib/kafka/data"].iterdir()], ["meta.properties"])


if __name__ == "__main__":
    main()
