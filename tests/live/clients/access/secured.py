"""A cluster with TLS, SASL and ACLs for security.py, with its CA and a token issuer on loopback."""

import base64
import http.server
import json
import re
import ssl
import subprocess
import threading
import time

from harness.nodes import Nodes, free_addresses, wait_for

PROTOCOLS = ("SSL", "SASL_PLAINTEXT", "SASL_SSL")
ADMIN_PASSWORD = "first:password"


def openssl(home, words, given=b""):
    return subprocess.run(["openssl", *words.split()], cwd=home, input=given, capture_output=True, check=True).stdout


def make_certificates(home):
    """Writes ca.crt, and for each holder a PEM file with its key and certificate."""
    new = "req -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    openssl(home, f"{new} -subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign")
    leaf = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    for name in ("node", "admin", "holder"):
        (home / f"{name}.pem").write_bytes(openssl(home, f"{new} {leaf} -subj /O=Tests/CN={name.title()} -keyout -"))


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer:
    """Signs tokens, and serves `published` as a JWKS over HTTPS."""

    def __init__(self, home):
        self.home = home
        openssl(home, "genpkey -algorithm RSA -out RS256.key")
        openssl(home, "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ES256.key")
        modulus = bytes.fromhex(openssl(home, "rsa -in RS256.key -noout -modulus").decode().split("=")[1])
        point = openssl(home, "pkey -in ES256.key -pubout -outform DER")[-64:]
        self.next_key = {"kid": "ES256", "kty": "EC", "crv": "P-256", "x": encode(point[:32]), "y": encode(point[32:])}
        self.published = []
        self.publish({"kid": "RS256", "kty": "RSA", "n": encode(modulus), "e": "AQAB"})

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                body = (home / "jwks.json").read_bytes()
                self.send_response_only(200)
                self.send_header("Content-Length", len(body))
                self.end_headers()
                self.wfile.write(body)

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(home / "node.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True)
        self.url = f"https://127.0.0.1:{server.server_port}/keys"
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def publish(self, key):
        self.published.append(key)
        (self.home / "jwks.json").write_text(json.dumps({"keys": self.published}))

    def token(self, algorithm="RS256", **claims):
        now = int(time.time())
        claims = {"iss": "tests", "aud": "kafka", "sub": "bearer", "scope": "any", "iat": now, "exp": now + 3600} | claims
        text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": algorithm, "kid": algorithm}, claims))
        signature = openssl(self.home, f"dgst -sha256 -sign {algorithm}.key", text.encode())
        if algorithm == "ES256":
            numbers = re.findall(rb"INTEGER +:(\w+)", openssl(self.home, "asn1parse -inform DER", signature))
            signature = b"".join(int(number, 16).to_bytes(32, "big") for number in numbers)
        return f"{text}.{encode(signature)}"


class Cluster:
    """Three nodes with a listener for each protocol. The last one reads the JWKS from its file."""

    def __init__(self, binary, home):
        make_certificates(home)
        (home / "first-user").write_text(f"admin:{ADMIN_PASSWORD}\n")
        self.binary, self.home, self.issuer = binary, home, Issuer(home)
        self.addresses = [dict(zip(PROTOCOLS, free_addresses(3))) for _ in range(3)]
        self.nodes = Nodes(home, 3)
        for number in (1, 2, 3):
            self.nodes.launch(number, binary, self.settings(number))

    def settings(self, number):
        listeners = {name: {"addr": at, "protocol": name} for name, at in self.addresses[number - 1].items()}
        return (
            f"kafka.listeners={json.dumps(listeners)}",
            "cluster.groups.first_rebalance_delay_ms=0",
            f"security.tls.cert_file={self.home}/node.pem",
            f"security.tls.key_file={self.home}/node.pem",
            f"security.tls.client_ca_file={self.home}/ca.crt",
            "security.tls.client_auth=requested",
            "security.principal_mapping_rules=RULE:^CN=([^,]+),O=Tests$/$1/L",
            f"security.first_user_file={self.home}/first-user",
            "security.superusers=admin",
            "security.acl.enabled=true",
            f"security.oauth.jwks_url={self.issuer.url}" if number < 3 else f"security.oauth.jwks_file={self.home}/jwks.json",
            f"security.oauth.ca_file={self.home}/ca.crt",
            "security.oauth.issuer=tests",
            "security.oauth.audience=kafka",
            "security.oauth.clock_skew_ms=0",
        )

    def run(self, words, *more, given=""):
        """Runs a `highwater` command with the superuser's certificate."""
        access = ["-b", self.addresses[0]["SSL"], "--tls-ca", "ca.crt", "--tls-cert", "admin.pem"]
        command = [self.binary, *words.split(), *more, *access]
        subprocess.run(command, cwd=self.home, input=given.encode(), stdout=subprocess.DEVNULL, check=True)

    def create_topics(self, *names):
        """Returns when every node knows the topics. Otherwise it would refuse a user who may not create them."""
        self.run("topic create --partitions 1 --timeout 120", *names)
        for at in self.addresses:
            line = [self.binary, "topic", "describe", *names, "-b", at["SSL"], "--tls-ca", "ca.crt", "--tls-cert", "admin.pem"]
            wait_for("the topics at every node", lambda: subprocess.run(line, cwd=self.home, capture_output=True).returncode == 0)
