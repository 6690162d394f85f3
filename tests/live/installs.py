#!/usr/bin/env python3
"""Installs and upgrades the Helm chart on a real control plane: installs.py BINARY.

It needs kube-apiserver, kube-controller-manager, kube-scheduler, etcd, and what chart.py needs.
"""

import base64
import itertools
import json
import unittest

import yaml
from chart import CHART, FULL, IMAGE, NODE_PORTS, RELEASED_CHART, TLS, released, render
from containers import TUNING, Isolated, main, run, wait_for
from control_plane import ControlPlane

LOGINS = TLS | {"logins": {"enabled": True}}
PODS = [f"highwater-{n}" for n in range(3)]
# OpenShift's `restricted-v2` admits only a group from the namespace's range.
OPENSHIFT = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: groups}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
    namespaceSelector: {matchLabels: {openshift: restricted}}
  validations: [{expression: "!has(object.spec.securityContext.fsGroup) || object.spec.securityContext.fsGroup > 1000000000"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: groups}
spec: {policyName: groups, validationActions: [Deny]}
"""


class Installed(unittest.TestCase):
    """Each test has a namespace, and hosts that only its pods select."""

    numbers = itertools.count()

    @classmethod
    def setUpClass(cls):
        if not Isolated.image:
            raise unittest.SkipTest("it needs root, with the right to make namespaces")
        Isolated.outside_dns.write_text("127.0.0.1 localhost\n")
        cls.plane = cls.enterClassContext(ControlPlane()).start()
        cls.old = released(cls.plane.work, *RELEASED_CHART)
        run("kubectl", "create", "-f", "-", input=OPENSHIFT, env=cls.plane.env)

    def setUp(self):
        self.enter_namespace()

    def enter_namespace(self, name=None):
        self.namespace = name or f"test-{next(self.numbers)}"
        self.plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})

    def kubectl(self, line, *more, **options):
        return run("kubectl", "-n", self.namespace, *line.split(), *more, env=self.plane.env, **options)

    def helm(self, verb, values, *flags, chart=CHART, **options):
        # Helm's own check of the schemas is slow, and the server makes it anyway.
        return run("helm", verb, "highwater", chart, "-n", self.namespace, IMAGE, f"--set=pod.nodeSelector.test={self.namespace}", "-f", "-",
                   "--disable-openapi-validation", *flags, input=json.dumps(values), env=self.plane.env, **options)

    def uninstall(self):
        run("helm", "uninstall", "highwater", "-n", self.namespace, env=self.plane.env)

    def read(self, path, group="api/v1"):
        return self.plane.call("GET", f"/{group}/namespaces/{self.namespace}/{path}")

    def config(self):
        return yaml.safe_load(self.read("configmaps/highwater")["data"]["highwater-0.yaml"])

    def stateful_set(self):
        return self.read("statefulsets/highwater", "apis/apps/v1")

    def pod_spec(self):
        return self.stateful_set()["spec"]["template"]["spec"]

    def hosts_needed(self):
        return self.pod_spec()["topologySpreadConstraints"][0].get("minDomains", 1)

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.read("pods")["items"]}

    def hosts(self):
        return [pod["spec"]["nodeName"] for pod in self.pods().values() if "nodeName" in pod["spec"]]

    def stopping(self):
        return [name for name, pod in self.pods().items() if "deletionTimestamp" in pod["metadata"]]

    def add_hosts(self, *numbers):
        for n in numbers:
            self.plane.add_host(f"{self.namespace}-{n}", {"test": self.namespace})

    def install_on(self, hosts, values, **options):
        self.add_hosts(*range(hosts))
        for name in PODS:
            self.plane.add_volume(self.namespace, f"data-{name}")
        return self.helm("install", values, **options)

    def wait_until_placed(self):
        wait_for("all pods to have a host", lambda: len(self.hosts()) == len(PODS))

    def report(self, name, is_ready):
        """Does the kubelet's part for a pod that runs."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.plane.call("PATCH", f"/api/v1/namespaces/{self.namespace}/pods/{name}/status", {"status": status})

    def leave_ready(self, names):
        self.wait_until_placed()
        for name in PODS:
            self.report(name, name in names)
        wait_for("the controller to count", lambda: self.stateful_set()["status"].get("readyReplicas", 0) == len(names))
        self.wait_until_healthy(len(names))

    def wait_until_healthy(self, count):
        wait_for("the budget", lambda: self.read("poddisruptionbudgets/highwater", "apis/policy/v1")["status"]["currentHealthy"] == count)

    def replace(self, name):
        """Ends a pod, and returns the image of its successor."""
        self.plane.call("DELETE", f"/api/v1/namespaces/{self.namespace}/pods/{name}?gracePeriodSeconds=0")
        self.wait_until_placed()
        self.report(name, True)
        return self.pods()[name]["spec"]["containers"][0]["image"]

    def secrets(self):
        return [self.read(f"secrets/{name}")["data"] for name in ("highwater", "highwater-logins")]

    def test_the_released_manifests_upgrade_in_place_and_secrets_outlive_every_change(self):
        self.enter_namespace("highwater")
        self.kubectl("create secret generic highwater --from-literal=secret=made-by-the-operator")
        self.kubectl("apply -k", released(self.plane.work, "af744654", "tuning/kubernetes"))
        self.kubectl("label namespace highwater pod-security.kubernetes.io/warn=restricted")
        self.kubectl("apply --warnings-as-errors -k", TUNING / "kubernetes")
        wait_for("the claims", lambda: len(self.read("persistentvolumeclaims")["items"]) == len(PODS))
        self.kubectl("delete statefulset highwater --cascade=orphan")
        self.helm("install", {}, "--take-ownership")
        self.assertEqual(self.hosts_needed(), 1)
        self.helm("upgrade", LOGINS)
        before = self.secrets()
        self.assertEqual(base64.b64decode(before[0]["secret"]), b"made-by-the-operator")
        self.helm("upgrade", LOGINS | NODE_PORTS | {"nodes": 4})
        self.assertEqual(self.secrets(), before)
        self.uninstall()
        self.helm("install", LOGINS)
        self.assertEqual(self.secrets(), before)

        # The server warns of pods that break the Pod Security Standard `restricted`.
        built_in = [it for it in render(FULL, release="other").values() if "coreos" not in it["apiVersion"]]
        self.kubectl("create --dry-run=server --warnings-as-errors -f -", input=yaml.dump_all(built_in))

    def test_empty_sections_change_nothing_in_a_first_install(self):
        self.helm("install", LOGINS | {"config": dict.fromkeys(["cluster", "kafka", "storage", "admin", "log"]) | {"security": {"acl": None}}})
        with_empty_sections = self.config()
        self.assertEqual(with_empty_sections["cluster"]["topic_defaults"]["replication_factor"], 3)
        self.helm("upgrade", LOGINS)
        self.assertEqual(self.config(), with_empty_sections)

    def test_nodes_that_depend_on_an_erased_section_keep_it_and_are_never_merged(self):
        values = LOGINS | {"config": {"cluster": None, "storage": None, "security": {"acl": None}}}
        self.helm("install", values, chart=self.old)
        before = self.config()
        self.assertRegex(self.helm("upgrade", values, "--reuse-values"), "(?s)a cluster of its own.*highwater-data.*ACLs are off")
        self.assertEqual(self.config(), before)
        self.assertIn("a cluster of its own", self.helm("upgrade", LOGINS))
        self.assertEqual(self.config().keys() & {"cluster", "storage"}, set())
        self.assertEqual(self.config()["security"]["acl"], {"enabled": True})
        self.assertIn("cannot be merged", self.helm("upgrade", {"config": {"cluster": {"mode": "cluster"}}}, status=1))
        self.assertIn("another cluster", self.helm("upgrade", {"nodes": 4}, status=1))
        wait_for("a claim", lambda: self.read("persistentvolumeclaims")["items"])
        self.uninstall()
        self.assertIn("config.cluster has no keys", self.helm("install", values, status=1))

    def test_an_upgrade_restores_the_replicas_and_the_listeners(self):
        values = {"config": {"cluster": {"topic_defaults": None}, "kafka": None}}
        self.helm("install", values, chart=self.old)
        self.helm("upgrade", values)
        self.assertEqual(self.config()["cluster"]["topic_defaults"], {"replication_factor": 3, "min_insync_replicas": 2})
        self.assertEqual(self.config()["kafka"]["listeners"]["PLAINTEXT"]["addr"], "0.0.0.0:9092")

    def test_a_request_alone_raises_only_the_limit_that_is_below_it(self):
        for requests, limits in (
            ({"memory": "8Gi", "cpu": "1500m"}, {"memory": "8Gi", "cpu": "2"}),
            ({"memory": "4200M", "cpu": 2.5}, {"memory": "4Gi", "cpu": "2500m"}),
        ):
            self.assertIn("has risen", self.helm("upgrade", {"resources": {"requests": requests}}, "--install"))
            self.assertEqual(self.pod_spec()["containers"][0]["resources"]["limits"], limits)

    def test_while_a_pod_is_down_only_a_repair_changes_the_pods(self):
        self.install_on(3, {})
        self.leave_ready(PODS[1:])
        before = self.stateful_set()["spec"]
        self.assertRegex(self.helm("upgrade", {"image": {"tag": "new"}}, status=1), "only 2 of 3 pods.*--set repairRevision=2")
        self.assertEqual((self.stateful_set()["spec"], self.stopping()), (before, []))
        self.helm("upgrade", {"monitoring": {"dashboard": True}})

        repair = {"image": {"tag": "new"}, "repairRevision": 3}
        self.helm("upgrade", repair)
        # This is what the refusal prevents.
        wait_for("the controller to stop a second pod", lambda: self.stopping() == ["highwater-2"])
        self.assertIn("repairRevision=4", self.helm("upgrade", repair | {"image": {"tag": "newer"}}, status=1))
        for name in "highwater-0", "highwater-2":
            self.assertRegex(self.replace(name), ":new$")
        wait_for("the rollout to go on", lambda: self.stopping() == ["highwater-1"])
        self.assertRegex(self.replace("highwater-1"), ":new$")
        self.leave_ready(PODS)
        self.helm("upgrade", {"image": {"tag": "newer"}})

    def test_a_pod_that_is_stopping_counts_as_down(self):
        self.install_on(3, {})
        self.leave_ready(PODS)
        # A pod stays ready during its preStop hook.
        self.kubectl("delete pod highwater-0 --wait=false")
        self.wait_until_healthy(2)
        self.assertIn("only 2 of 3 pods", self.helm("upgrade", {"image": {"tag": "new"}}, status=1))
        self.assertEqual(self.stopping(), ["highwater-0"])

    def test_a_pod_that_is_down_is_seen_without_the_stateful_set(self):
        self.install_on(3, {})
        self.leave_ready(PODS[1:])
        self.kubectl("delete statefulset highwater --cascade=orphan")
        values = {"storage": {"size": "200Gi"}, "image": {"tag": "new"}}
        self.assertIn("only 2 of 3 pods", self.helm("upgrade", values, status=1))
        self.report("highwater-0", True)
        self.wait_until_healthy(3)
        self.helm("upgrade", values)

    def test_a_first_install_waits_for_three_hosts_and_keeps_that_rule(self):
        def is_refused(pod):
            return any("topology spread" in it.get("message", "") for it in pod["status"].get("conditions", []))

        self.install_on(1, {})
        wait_for("the scheduler", lambda: len(self.hosts()) + sum(map(is_refused, self.pods().values())) == len(PODS))
        self.assertEqual(len(self.hosts()), 1)
        self.add_hosts(1, 2)
        self.wait_until_placed()
        self.assertEqual(len(set(self.hosts())), 3)
        self.kubectl("delete statefulset highwater --cascade=orphan")
        self.helm("upgrade", {"storage": {"size": "200Gi"}})
        self.assertEqual(self.hosts_needed(), 3)

    def test_the_notes_lead_a_laptop_out_of_waiting_for_hosts(self):
        self.assertIn("--set spread.hosts=1", self.install_on(1, {}))
        wait_for("the first pod", self.hosts)
        notes = self.helm("upgrade", {"spread": {"hosts": 1}})
        (command,) = [line for line in notes.splitlines() if " delete pods " in line]
        wait_for("the controller", lambda: self.stateful_set()["status"]["observedGeneration"] == 2)
        run(*command.split(), "--force", env=self.plane.env)
        self.wait_until_placed()
        self.helm("upgrade", {})
        self.assertEqual(self.hosts_needed(), 1)

    def test_pods_that_share_a_host_go_on_after_an_upgrade_and_after_a_new_install(self):
        self.install_on(1, {}, chart=self.old)
        self.leave_ready(PODS[1:])
        self.assertIn("only 2 of 3", self.helm("upgrade", {"image": {"tag": "new"}}, status=1))
        self.leave_ready(PODS)
        self.assertIn("Nothing keeps the pods apart", self.helm("upgrade", {"image": {"tag": "new"}}))
        wait_for("the rollout", self.stopping)
        self.assertRegex(self.replace("highwater-2"), ":new$")
        self.uninstall()
        self.helm("install", {})
        self.assertEqual(self.hosts_needed(), 1)

    def test_openshift_admits_the_pods_and_those_that_run_keep_their_group(self):
        self.addCleanup(self.plane.call, "DELETE", self.plane.add_kind("security.openshift.io", "Constraint"))
        self.helm("install", {}, chart=self.old)
        wait_for("the pods", lambda: self.stateful_set()["status"]["replicas"])
        self.helm("upgrade", {})
        self.assertEqual(self.pod_spec()["securityContext"]["fsGroup"], 10001)

        self.enter_namespace()
        self.kubectl(f"label namespace {self.namespace} openshift=restricted")
        self.helm("install", {}, chart=self.old)
        wait_for("the refusal", lambda: any("fsGroup" in event["message"] for event in self.read("events")["items"]))
        self.helm("upgrade", {})
        self.assertNotIn("fsGroup", self.pod_spec()["securityContext"])
        wait_for("the pods", lambda: len(self.pods()) == len(PODS))

    def test_the_notes_warn_when_protection_is_given_but_off_or_is_lost_in_an_upgrade(self):
        notes = self.helm("install", {"tls": {"existingSecret": "own"}, "logins": {"existingSecret": "own"}})
        self.assertNotIn("WARNING", self.helm("upgrade", LOGINS))
        notes += self.helm("upgrade", {"tls": None})
        for section in "tls", "logins":
            self.assertIn(f"no effect without {section}.enabled=true", notes)
            self.assertIn(f"this upgrade switches {section} off", notes)

    def test_an_older_certificate_gets_further_names_only_on_request(self):
        def names():
            return self.read("certificates/highwater", "apis/cert-manager.io/v1")["spec"]["dnsNames"]

        self.plane.add_kind("cert-manager.io", "Certificate")
        tls = {"enabled": True, "issuerRef": {"name": "ca"}}
        self.helm("install", {"tls": tls}, chart=self.old)
        before = names()
        self.assertIn("tls.allNames=true", self.helm("upgrade", {"tls": tls}))
        self.assertEqual(names(), before)
        for more in {"allNames": True}, {"clusterDomain": "example"}:
            self.helm("upgrade", {"tls": tls | more})
        self.assertLessEqual({*before, "highwater", f"highwater.{self.namespace}.svc.example"}, set(names()))


if __name__ == "__main__":
    main()
