"""Runs Kubernetes' own etcd, API server, controller manager and scheduler for installs.py.

There is no kubelet. Hosts and volumes are only objects, and a test says when a pod is ready or gone.
"""

import contextlib
import json
import ssl
import subprocess
import tempfile
import urllib.request
from pathlib import Path

from containers import ENV, SECONDS_MAX, get, run, wait_for

SERVER = "https://127.0.0.1:6443"
HEADERS = {"Authorization": "Bearer test"}


class ControlPlane(contextlib.ExitStack):
    def start(self):
        self.work = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.env = ENV | {"HOME": str(self.work), "KUBECONFIG": f"{self.work}/kubeconfig"}
        run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "key", "-out", "cert",
            "-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1", cwd=self.work)
        self.tls = ssl.create_default_context(cafile=self.work / "cert")
        (self.work / "tokens").write_text("test,test,test,system:masters\n")
        (self.work / "kubeconfig").write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": "cert"}}],
            "users": [{"name": "test", "user": {"token": "test"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }))
        self.spawn("etcd", health="http://127.0.0.1:2379/health")
        # The plugin taints each new host until its kubelet reports.
        self.spawn("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--bind-address=127.0.0.1", "--advertise-address=192.0.2.1",
                   "--tls-cert-file=cert", "--tls-private-key-file=key", "--token-auth-file=tokens", f"--service-account-issuer={SERVER}",
                   "--service-account-key-file=cert", "--service-account-signing-key-file=key", "--disable-admission-plugins=TaintNodesByCondition",
                   health=f"{SERVER}/readyz")
        client = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
        controllers = "statefulset,disruption,serviceaccount,garbagecollector,persistentvolume-binder"
        self.spawn("kube-controller-manager", *client, f"--controllers={controllers}", "--pvclaimbinder-sync-period=1s")
        self.spawn("kube-scheduler", *client)
        return self

    def spawn(self, *command, health=None):
        def is_healthy():
            assert process.poll() is None, log.read_text()
            return not health or get(health, HEADERS, self.tls)[0] == 200

        log = self.work / f"{command[0]}.log"
        with log.open("w") as file:
            process = self.enter_context(subprocess.Popen(command, stdout=file, stderr=file, cwd=self.work, env=self.env))
        self.callback(process.kill)
        wait_for(command[0], is_healthy)

    def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), HEADERS | {"Content-Type": kind}, method=method)
        with urllib.request.urlopen(request, timeout=SECONDS_MAX, context=self.tls) as answer:
            return json.load(answer)

    def add_host(self, name, labels):
        status = {"allocatable": {"cpu": "64", "memory": "256Gi", "pods": "100"}}
        labels = labels | {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
        self.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})

    def add_volume(self, namespace, claim):
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        spec["claimRef"] = {"namespace": namespace, "name": claim}
        self.call("POST", "/api/v1/persistentvolumes", {"metadata": {"generateName": "volume-"}, "spec": spec})

    def add_kind(self, group, kind):
        """Defines a resource of another project, with any fields."""
        plural = kind.lower() + "s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        self.call("POST", path, {"metadata": {"name": f"{plural}.{group}"}, "spec": spec})
        wait_for(kind, lambda: group in run("kubectl", "api-versions", env=self.env))
        return f"{path}/{plural}.{group}"
