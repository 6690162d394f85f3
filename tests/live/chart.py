#!/usr/bin/env python3
"""Checks the Helm chart and the plain manifests, and runs their pods: chart.py BINARY.

It needs helm, kubectl, git, openssl, kubernetes-validate from PyPI, and what image.py needs.
"""

import base64
import json
import re
import shutil
import socket
import ssl
import tempfile
import tomllib
import unittest
from pathlib import Path
from unittest import mock

import kubernetes_validate
import yaml
from clients.harness.nodes import TIMEOUTS
from containers import (
    ENV,
    REPOSITORY,
    SECONDS_MAX,
    TUNING,
    Container,
    Isolated,
    get,
    kcat,
    main,
    run,
    wait_for,
)

CHART, NAMESPACE = TUNING / "chart", "highwater"
MANUAL = (REPOSITORY / "docs/kubernetes.md").read_text()
IMAGE = "--set=image.repository=registry.example/highwater"
PATIENT = f"--timeout={SECONDS_MAX}"
# A slow machine must not fence nodes that are alive.
SMALL = ",".join(f"config.{setting}" for setting in ("profile=dev", *TIMEOUTS))
RELEASED_CHART = "dd2c0d76", "tuning/chart", "tuning/monitoring"
TLS = {"tls": {"enabled": True, "existingSecret": "highwater-tls"}}
NODE_PORTS = {"outside": {"enabled": True, "type": "NodePort", "host": "192.0.2.1", "allowAnonymous": True}}
# The manual's examples together switch on zones, TLS, logins, load balancers and monitoring.
FULL = yaml.safe_load("".join(re.findall(r"(?s)```yaml values\n(.*?)```", MANUAL)))
ERASED = yaml.safe_load(re.search(r"(?s)```yaml erased\n(.*?)```", (REPOSITORY / "docs/upgrade.md").read_text())[1])
MIRROR = yaml.safe_load(re.search(r"(?s)```yaml mirror\n(.*?)```", MANUAL)[1])
OTHERS = yaml.safe_load("""
nodes: 5
image: {tag: "7", pullSecrets: [registry]}
clusterSecret: {existingSecret: own}
tls: {enabled: true, issuerRef: {name: ca}}
logins: {enabled: true, existingSecret: own}
ioUring: {enabled: true}
pod:
  labels: {team: data}
  annotations: {owner: data}
  nodeSelector: {disk: nvme}
  affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack}]}}
  tolerations: [{key: dedicated, operator: Exists}]
  priorityClassName: high
  serviceAccountName: bucket
  env: [{name: RUST_LOG, value: debug}]
  volumes: [{name: extra, emptyDir: {}}]
  volumeMounts: [{name: extra, mountPath: /extra}]
""") | NODE_PORTS


def parse(text):
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(text) if it}


def template(*flags, release="highwater", chart=CHART, **options):
    return run("helm", "template", release, chart, "-n", NAMESPACE, "--kube-version=1.35.0", IMAGE, *flags, **options)


def render(values, settings="", **options):
    return parse(template("-f", "-", "--set", settings, input=json.dumps(values), **options))


def released(folder, commit, *paths):
    """Unpacks files of an earlier release."""
    run("git", "archive", "-o", folder / "released.tar", commit, *paths, cwd=REPOSITORY)
    run("tar", "-xf", "released.tar", cwd=folder)
    return folder / paths[0]


def manifests(with_io_uring=False):
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(TUNING / "kubernetes", folder, dirs_exist_ok=True)
        if with_io_uring:
            run("sed", "-Ei", r"s/^#(  -|\w)/\1/", f"{folder}/kustomization.yaml")
        return parse(run("kubectl", "kustomize", folder))


def pod_template(resources, kind="StatefulSet", name="highwater"):
    return resources[kind, name]["spec"]["template"]


class Rendered(unittest.TestCase):
    maxDiff = None

    def test_the_chart_passes_lint_and_fits_the_schemas_of_kubernetes(self):
        for values, version in ({}, "1.28"), (OTHERS, "1.28"), (FULL | MIRROR, "1.37"):
            run("helm", "lint", "--strict", CHART, f"--kube-version={version}.0", IMAGE, "-f", "-", input=json.dumps(values))
            for (kind, _), resource in render(values, release="orders").items():
                if kind not in ("Certificate", "PodMonitor", "PrometheusRule"):
                    kubernetes_validate.validate(resource, version, strict=True)

    def test_the_chart_has_the_version_of_the_program(self):
        version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        self.assertEqual([chart["version"], chart["appVersion"]], [version, version])

    def test_wrong_values_are_named(self):
        outside = "outside.enabled=true,outside.host="
        for settings, words in {
            "replicas=5": "replicas",
            "nodes=0": "nodes",
            "storage.size=100GB": "storage.size",
            "image.repository=": "set image.repository",
            "nodeIds.2=1": "same id",
            "zones.enabled=true": "needs Kubernetes 1.35",
            "spread.hosts=0": "spread.hosts",
            "spread.zones=3": "needs zones.enabled",
            "resources.requests.memory=8Gi,resources.limits.memory=6000M": "cannot be 6000M",
            "mirror.sources_dir=/sources": "sources_dir",
            "pod=null": "`pod:` has no keys",
            "tls.enabled=true": "one source",
            "tls.enabled=true,tls.existingSecret=a,tls.issuerRef.name=b": "one source",
            "logins.enabled=true": "needs tls.enabled",
            "config.security.superusers=ops": "must be a list",
            outside: "needs outside.host",
            outside + "k.example": "must contain {n}",
            outside + "k{n}.example": "set logins.enabled",
            outside + "k.example,outside.type=NodePort,outside.sourceRanges[0]=192.0.2.0/24": "no effect",
        }.items():
            self.assertRegex(template("--kube-version=1.34.0", "--set", settings, status=1), words)
        self.assertIn("release's name", template(release="a.b", status=1))

    def test_a_changed_setting_restarts_the_pods_and_an_added_node_does_not(self):
        before = pod_template(render(FULL))
        self.assertEqual(pod_template(render(FULL, "nodes=7")), before)
        self.assertNotEqual(pod_template(render(FULL, "config.log.level=debug")), before)

    def test_a_section_with_only_comments_changes_nothing_or_is_refused_where_nodes_may_depend_on_it(self):
        def rendered(text, **options):
            return template("--set=clusterSecret.existingSecret=own", "-f", "-", input=text, **options)

        usual = rendered("")
        for text in (
            "config: {cluster: {topic_defaults: }, kafka: , security: , admin: , log: }",
            "config: {kafka: {listeners: {PLAINTEXT: }}}",
            "mirror:",
            "{config: , nodeIds: , spread: , zones: , tls: , logins: , outside: , monitoring: , ioUring: , pod: {labels: , nodeSelector: }}",
        ):
            self.assertEqual(rendered(text), usual, text)
        self.assertIn("retention_ms: null", rendered("config: {cluster: {topic_defaults: {retention_ms: }}}"))
        for section in "cluster", "storage":
            self.assertIn(f"config.{section} has no keys", rendered(f"config:\n  {section}:\n    # nothing\n", status=1))

    def test_the_values_of_the_last_release_give_the_same_pods(self):
        old = released(Path(self.enterContext(tempfile.TemporaryDirectory())), *RELEASED_CHART)
        for values in (
            FULL,
            OTHERS,
            {"resources": {"limits": None}},
            {"config": {"kafka": None, "cluster": {"client_addr": "0.0.0.0:9092"}}},
        ):
            new, before = (render(values, "image.tag=same", chart=chart) for chart in (CHART, old))
            self.assertEqual(pod_template(new), pod_template(before))

    def test_a_checkout_on_windows_has_the_alerts_and_no_crlf(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = run("git", "ls-files", "tuning", cwd=REPOSITORY)
        run("git", "-c", "core.autocrlf=true", "-c", "core.symlinks=false", "checkout-index", f"--prefix={folder}/", "--stdin",
            input=files, cwd=REPOSITORY)
        alerts = render(FULL, chart=folder / "tuning/chart")["PrometheusRule", "highwater"]
        self.assertEqual(alerts, render(FULL)["PrometheusRule", "highwater"])
        self.assertEqual([name for name in files.splitlines() if b"\r" in (folder / name).read_bytes()], [])
        shutil.rmtree(folder / "tuning/chart/monitoring")
        self.assertIn("lacks monitoring/alerts.yaml", template("--set=monitoring.alerts=true", chart=folder / "tuning/chart", status=1))

    def test_own_secrets_and_an_issuer_replace_the_generated_secrets(self):
        resources = render(OTHERS)
        self.assertNotIn("Secret", [kind for kind, _ in resources])
        certificate = resources["Certificate", "highwater"]["spec"]
        mounted = {it["secret"]["secretName"] for it in pod_template(resources)["spec"]["volumes"] if "secret" in it}
        self.assertEqual(mounted, {"own", certificate["secretName"]})
        self.assertEqual(certificate["ipAddresses"], ["192.0.2.1"])

    def test_the_sources_of_mirrors_are_mounted_whole_where_the_nodes_look(self):
        resources = render(MIRROR, "config.mirror.memory_bytes=8MiB")
        folder = yaml.safe_load(resources["ConfigMap", "highwater"]["data"]["highwater-2.yaml"])["mirror"]["sources_dir"]
        pod = pod_template(resources)["spec"]
        # The kubelet would update no file under `subPath`, and add none to `items`.
        self.assertIn({"name": "sources", "mountPath": folder, "readOnly": True}, pod["containers"][0]["volumeMounts"])
        secret = {"secretName": "highwater-sources", "defaultMode": 0o440, "optional": True}
        self.assertIn({"name": "sources", "secret": secret}, pod["volumes"])

    def test_the_alerts_and_the_dashboard_arrive_unchanged(self):
        # The chart has copies of these files, because not every tool keeps links.
        resources, folder = render(FULL), TUNING / "monitoring"
        self.assertEqual(resources["PrometheusRule", "highwater"]["spec"], yaml.safe_load((folder / "alerts.yaml").read_text()))
        dashboard = resources["ConfigMap", "highwater-dashboard"]["data"]["highwater.json"]
        self.assertEqual(json.loads(dashboard), json.loads((folder / "dashboard.json").read_text()))

    def test_the_plain_manifests_agree_with_the_chart_and_have_a_daemon_set_only_for_io_uring(self):
        def assert_part(part, whole, path):
            if isinstance(part, list):
                assert_part(dict(enumerate(part)), dict(enumerate(whole)), path)
            elif isinstance(part, dict):
                # The manifests configure a node by variables, and the chart by a file for each.
                for key in part.keys() - {"args", "env", "configMap"}:
                    assert_part(part[key], whole[key], f"{path}/{key}")
            else:
                self.assertEqual(part, whole, path)

        for with_io_uring in False, True:
            plain, chart = manifests(with_io_uring), render({"ioUring": {"enabled": with_io_uring}})
            for resources in plain, chart:
                self.assertEqual("DaemonSet" in [kind for kind, _ in resources], with_io_uring)
            for (kind, name), resource in plain.items():
                if kind != "ConfigMap":
                    assert_part(resource, chart[kind, name], kind)


class Pod(Container):
    """Does the kubelet's part for one pod: volumes, variables, the seccomp profile, probes and preStop."""

    def __init__(self, test, resources, template, name, zone=""):
        spec = template["spec"]
        (self.spec,) = spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.spec.get("ports", [])}
        self.labels = template.get("metadata", {}).get("labels", {}) | {"statefulset.kubernetes.io/pod-name": name}
        volumes, group = {it["name"]: it for it in spec["volumes"]}, spec.get("securityContext", {}).get("fsGroup", 0)
        mounts = {}
        for mount in self.spec["volumeMounts"]:
            volume = volumes.get(mount["name"], {})
            path = volume["hostPath"]["path"] if "hostPath" in volume else f"/{name}/{mount['name']}"
            folder = mounts[mount["mountPath"]] = Path(f"{test.work}{path}")
            run("install", "-d", "-g", str(group), "-m", "755" if volume else "770", folder)
            self.fill(folder, volume, resources, group)
        super().__init__(test, name, mounts=mounts)

        security = self.spec["securityContext"]
        self.user = security.get("runAsUser", self.user)
        if profile := security["seccompProfile"].get("localhostProfile"):
            self.profile = json.loads((test.work / "var/lib/kubelet/seccomp" / profile).read_text())
        fields = {"metadata.name": name, "metadata.namespace": NAMESPACE, "status.podIP": self.ip}
        fields["metadata.labels['topology.kubernetes.io/zone']"] = zone
        for it in self.spec.get("env", []):
            self.env[it["name"]] = self.expand(it["value"]) if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]

    @staticmethod
    def fill(folder, volume, resources, group):
        if config := volume.get("configMap"):
            for key, text in resources["ConfigMap", config["name"]]["data"].items():
                (folder / key).write_text(text)
        if secret := volume.get("secret"):
            data = resources["Secret", secret["secretName"]]["data"]
            for item in secret.get("items", [{"key": key, "path": key} for key in data]):
                file = folder / item["path"]
                file.write_bytes(base64.b64decode(data[item["key"]]))
                file.chmod(secret.get("defaultMode", 0o644))
                shutil.chown(file, group=group)

    def expand(self, text):
        return re.sub(r"\$\((\w+)\)", lambda name: self.env[name[1]], text)

    def launch(self):
        return self.start(*map(self.expand, self.spec.get("args", [])), command=self.spec.get("command"))

    def pass_probes(self):
        for probe in "startupProbe", "readinessProbe", "livenessProbe":
            request = self.spec[probe]["httpGet"]
            self.wait_until_ok(request["path"], self.ports[request["port"]])

    @property
    def pre_stop(self):
        return self.spec["lifecycle"]["preStop"]["exec"]["command"]

    def highwater(self, line, **options):
        return self.exec("highwater", *line.split(), PATIENT, **options)


class Running(Isolated):
    def setUp(self):
        super().setUp()
        self.pods = {}

    def start(self, resources, *numbers):
        """Starts pods of the StatefulSet, each with a new address and the volume that it had."""
        for n in numbers:
            self.pods[n] = Pod(self, resources, pod_template(resources), f"highwater-{n}", f"zone-{n}")
        headless = resources["StatefulSet", "highwater"]["spec"]["serviceName"]
        names = [(pod, f"{pod.hostname}.{headless}") for pod in self.select(resources["Service", headless]["spec"]["selector"])]
        names += [(pod, "highwater") for pod in self.select(resources["Service", "highwater"]["spec"]["selector"])]
        # Running pods must never see an empty file.
        with self.dns.open("r+") as dns:
            dns.writelines(f"{pod.ip} {name}.{NAMESPACE}.svc\n" for pod, name in names)
            dns.truncate()
        for pod in [self.pods[n].launch() for n in numbers]:
            pod.pass_probes()

    def select(self, labels):
        return [pod for pod in self.pods.values() if labels.items() <= pod.labels.items()]

    def expose(self, resources):
        """Forwards the outside Services. Only their names resolve for the test's own clients."""
        for n in self.pods:
            service = resources["Service", f"highwater-outside-{n}"]
            (pod,), (port,) = self.select(service["spec"]["selector"]), service["spec"]["ports"]
            target = f"{pod.ip}:{pod.ports[port['targetPort']]}"
            if service["spec"]["type"] == "NodePort":
                self.forward("192.0.2.1", port["nodePort"], target)
                continue
            self.forward(f"127.0.1.{n + 1}", port["port"], target)
            with self.outside_dns.open("a") as dns:
                print(f"127.0.1.{n + 1}", service["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"], file=dns)

    def certificate(self, values):
        """Returns a Secret with a certificate for the names that the chart would ask of cert-manager."""
        asked = render(values, "tls.existingSecret=,tls.issuerRef.name=ca")["Certificate", "highwater"]["spec"]
        names = [f"DNS:{name}" for name in asked["dnsNames"]] + [f"IP:{ip}" for ip in asked.get("ipAddresses", [])]
        commands = re.search(r"(?s)\n(new=.*?)\nkubectl", MANUAL)[1]
        run("sh", "-ec", commands, env=ENV | {"names": ",".join(names)}, cwd=self.work)
        data = {name: base64.b64encode((self.work / name).read_bytes()) for name in ("ca.crt", "tls.crt", "tls.key")}
        return {("Secret", asked["secretName"]): {"data": data}}

    def produce(self, *client):
        """Writes a record to each of three partitions, which have different leaders."""
        self.pods[0].highwater("cluster wait")
        self.pods[0].highwater("topic create t --partitions 3")
        for partition in "012":
            kcat(*client, "-P", "-t", "t", "-p", partition, "-X", "enable.idempotence=true", input=partition)

    def assert_consumed(self, *client):
        self.assertCountEqual(kcat(*client, "-C", "-t", "t", "-c", "3").split(), "012")

    def test_the_chart_takes_over_the_nodes_of_the_plain_manifests_one_by_one(self):
        chart, plain = render({}, SMALL), manifests()
        env = {"HIGHWATER_PROFILE": "dev", "HIGHWATER_CLUSTER_RAFT_ELECTION_TIMEOUT_MS": "1500"}
        pod_template(plain)["spec"]["containers"][0]["env"] += [{"name": name, "value": value} for name, value in env.items()]
        self.start(chart | plain, 0, 1, 2)
        self.outside_dns.write_text(self.dns.read_text())
        self.produce("highwater.highwater.svc")
        for n in 2, 1, 0:
            self.assertIn("3 nodes up", self.pods[n].exec(*self.pods[n].pre_stop))
            self.pods[n].stop()
            self.start(chart, n)
        self.assertIn("3 nodes up", self.pods[0].exec(*self.pods[0].pre_stop))
        self.outside_dns.write_text(self.dns.read_text())
        self.assert_consumed("highwater.highwater.svc")
        self.assertEqual(get(f"http://{self.pods[0].ip}:9094/api/topics")[0], 403)

    def test_three_nodes_serve_with_zones_tls_logins_load_balancers_and_monitoring(self):
        resources = render(FULL, SMALL + ",config.security.superusers[0]=ops") | self.certificate(FULL)

        def secret(name, key):
            return base64.b64decode(resources["Secret", name]["data"][key]).decode()

        job = Pod(self, resources, pod_template(resources, "Job", "highwater-metrics-user"), "job").launch()
        self.start(resources, 0, 1, 2)
        self.assertEqual(job.process.wait(SECONDS_MAX), 0)
        self.expose(resources)
        client = ["kafka-0.example.com:9095", "-Xsecurity.protocol=SASL_SSL", "-Xsasl.mechanism=SCRAM-SHA-256"]
        client += [f"-Xssl.ca.location={self.work}/ca.crt", "-Xssl.endpoint.identification.algorithm=https"]
        client += ["-Xsasl.username=admin", f"-Xsasl.password={secret('highwater-logins', 'admin-password')}"]
        self.produce(*client)
        self.assert_consumed(*client)
        (topic,) = json.loads(kcat(*client, "-L", "-J", "-t", "t"))["topics"]
        self.assertEqual([len(partition["replicas"]) for partition in topic["partitions"]], [3, 3, 3])
        first = self.pods[0]
        nodes = json.loads(first.highwater("cluster status --json"))["nodes"]
        self.assertEqual([node["rack"] for node in nodes], ["zone-0", "zone-1", "zone-2"])
        # These pods have different names, addresses and zones, but one kernel.
        status = "losing one host would stop everything: the voters 0,1,2 run on it"
        wait_for("the status to name the host", lambda: status in first.highwater("cluster status"))

        monitor = resources["PodMonitor", "highwater"]["spec"]
        self.assertEqual(len(self.select(monitor["selector"]["matchLabels"])), 3)
        (scrape,) = monitor["podMetricsEndpoints"]
        self.outside_dns.write_text(f"{first.ip} {scrape['tlsConfig']['serverName']}\n")
        url = f"{scrape['scheme']}://{scrape['tlsConfig']['serverName']}:{first.ports[scrape['port']]}"
        tls = ssl.create_default_context(cadata=secret(**scrape["tlsConfig"]["ca"]["secret"]))
        login = ":".join(secret(**scrape["basicAuth"][part]) for part in ("username", "password"))
        headers = {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()}
        self.assertIn('highwater_io_backend{backend="epoll"} 1', get(url + scrape["path"], headers, tls)[1])
        self.assertEqual(get(url + scrape["path"], tls=tls)[0], 401)
        for service in "highwater", "highwater-0.highwater-nodes":
            for name in service, f"{service}.{NAMESPACE}", f"{service}.{NAMESPACE}.svc.cluster.local":
                with socket.create_connection((first.ip, 9092)) as connection:
                    tls.wrap_socket(connection, server_hostname=name).close()
        refusal = first.highwater("topic delete t --user prometheus --password-file /etc/highwater-logins/metrics-password", status=1)
        self.assertRegex(refusal, "(?i)authoriz")

        self.pods[2].stop()
        log = self.work / "pre-stop.log"
        wait_for("node 2 to be fenced", lambda: json.loads(first.highwater("cluster status --json"))["nodes"][2]["fenced"])
        hook = first.spawn(*first.pre_stop, log=log)
        wait_for("preStop to name the missing node", lambda: "node 2 is down" in log.read_text())
        self.start(resources, 2)
        self.assertEqual(hook.wait(SECONDS_MAX), 0)
        self.assertIn("3 nodes up", log.read_text())

    def test_one_node_grows_to_two_with_tls_alone_node_ports_and_io_uring(self):
        values = TLS | NODE_PORTS | {"ioUring": {"enabled": True}, "nodeIds": {"1": 11}}
        one = render(values, SMALL + ",nodes=1") | self.certificate(values)
        two = one | render(values, SMALL + ",nodes=2,clusterSecret.existingSecret=highwater")
        Pod(self, one, pod_template(one, "DaemonSet", "highwater-seccomp"), "installer").launch()
        wait_for("the profile", (self.work / "var/lib/kubelet/seccomp/highwater/seccomp.json").exists)
        self.start(one, 0)
        self.start(two, 1)
        self.expose(two)
        client = ["192.0.2.1:30093", "-Xsecurity.protocol=SSL", f"-Xssl.ca.location={self.work}/ca.crt"]
        client += ["-Xssl.endpoint.identification.algorithm=https"]
        self.produce(*client)
        self.assert_consumed(*client)
        self.assertIn("broker 11 at 192.0.2.1:30093", kcat(*client, "-L"))
        self.assertIn("2 nodes up", self.pods[1].exec(*self.pods[1].pre_stop))
        self.assertIn('highwater_io_backend{backend="uring"} 1', get(f"http://{self.pods[0].ip}:9094/metrics")[1])

    def test_a_node_runs_as_the_user_that_openshift_assigns_and_reads_off_as_a_word(self):
        text = template("--api-versions=security.openshift.io/v1", f"--set=nodes=1,{SMALL}", "-f", "-", input="config: {cluster: {balance: off}}")
        resources = parse(text)
        assigned = 1000680000
        self.assertEqual(pod_template(resources)["spec"]["securityContext"].setdefault("fsGroup", assigned), assigned)
        self.enterContext(mock.patch.multiple(self.image, user=assigned, group=assigned))
        self.start(resources, 0)
        self.assertRegex(self.pods[0].exec("highwater", "config", "check", "/etc/highwater/highwater-0.yaml"), r"balance: .?off")

    def test_the_manuals_values_keep_a_node_that_ran_with_empty_sections(self):
        old = render({"config": {"cluster": None, "storage": None}}, "config.profile=dev", chart=released(self.work, *RELEASED_CHART))
        self.start(old, 2)
        self.pods[2].highwater("topic create kept")
        self.assertRegex(self.pods[2].highwater("cluster status"), r":9092 +- +- +yes")
        self.pods[2].stop()
        self.start(render(ERASED, SMALL), 2)
        self.assertIn("kept", self.pods[2].highwater("topic list"))


if __name__ == "__main__":
    main()
