"""Installs the Helm chart with TLS, and operates the cluster while a Kafka producer writes to it (OPS-35). No write may
fail or be lost during an update, a fourth pod, its removal, an eviction and a renewed secret. `.ci/kubernetes` runs
these tests beside a Kubernetes cluster. They play cert-manager: they issue what the chart's Certificate asks for.

The tests share one installation, and each leaves it with three ready pods."""

import base64
import contextlib
import datetime
import json
import socket
import ssl
import subprocess
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from harness import ROOT, run, wait_until
from tiers import record_figure
from writers import PARTITIONS, TOPIC, Confluent, check_stored_once

DEADLINE_SECONDS = 300
CHART = ROOT / "deploy/helm"
BOOTSTRAP = "quorate.default.svc.cluster.local:9092"
PEM = serialization.Encoding.PEM
USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}

CERTIFICATE_TYPE = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: certificates.cert-manager.io }
spec:
  group: cert-manager.io
  scope: Namespaced
  names: { kind: Certificate, plural: certificates }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true }
"""


def kubectl(*arguments, stdin=None):
    return run(["kubectl", *arguments], stdin)


def get(*arguments):
    return json.loads(kubectl("get", *arguments, "--output", "json"))


def quorate(*arguments):
    return json.loads(kubectl("exec", "quorate-1", "--", "quorate", "--output", "json", *map(str, arguments)))


def upgrade(value):
    run(["helm", "upgrade", "quorate", CHART, "--reuse-values", "--set", value])


def wait_for(description, condition):
    # Each attempt starts kubectl, which competes with the cluster for the CPU.
    wait_until(description, condition, DEADLINE_SECONDS, interval=0.5)


def wait_for_pods(count):
    """Waits until exactly `count` pods exist, all of which are ready and have the current values."""

    def is_complete():
        stateful_set = get("statefulset/quorate")
        status = stateful_set["status"]
        is_current = status.get("observedGeneration") == stateful_set["metadata"]["generation"]
        counts = [status.get(name) for name in ("replicas", "updatedReplicas", "readyReplicas")]
        return is_current and counts == [count] * 3

    wait_for(f"{count} ready pods", is_complete)


def pod_ids():
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in get("pods")["items"]}


def racks():
    return {broker["node_id"]: broker["rack"] for broker in quorate("broker", "list")}


def evict(pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    command = ["kubectl", "create", "--raw", f"/api/v1/namespaces/default/pods/{pod}/eviction", "--filename", "-"]
    return subprocess.run(command, input=json.dumps(eviction), capture_output=True, text=True, timeout=60)


class Issuer:
    """A certificate authority that acts like a CA issuer of cert-manager."""

    def __init__(self, directory):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.ca_file = directory / "ca.crt"
        certificate = self.sign("issuer", self.key, 100_000, [x509.BasicConstraints(ca=True, path_length=None)])
        self.ca_file.write_bytes(certificate.public_bytes(PEM))

    def sign(self, common_name, key, hours, extensions):
        def name(text):
            return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer_name=name("issuer"),
            subject_name=name(common_name),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now,
            not_valid_after=now + datetime.timedelta(hours=hours),
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256())

    def write_secret(self):
        """Creates or renews the secret that the chart has requested. Returns the certificate in DER format."""
        request = get("certificate/quorate")["spec"]
        names = [*map(x509.DNSName, request["dnsNames"]), *map(x509.UniformResourceIdentifier, request["uris"])]
        usages = [USAGES[usage] for usage in request["usages"] if usage in USAGES]
        key = ec.generate_private_key(ec.SECP256R1())
        hours = int(request["duration"].removesuffix("h"))
        extensions = [x509.SubjectAlternativeName(names), x509.ExtendedKeyUsage(usages)]
        certificate = self.sign(request["commonName"], key, hours, extensions)

        files = {
            "ca.crt": self.ca_file.read_bytes(),
            "tls.crt": certificate.public_bytes(PEM),
            "tls.key": key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        }
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/tls",
            "metadata": {"name": request["secretName"]},
            "data": {name: base64.b64encode(content).decode() for name, content in files.items()},
        }
        kubectl("apply", "--filename", "-", stdin=json.dumps(secret))
        return certificate.public_bytes(serialization.Encoding.DER)

    def certificate_of(self, pod):
        """The certificate that a pod presents to clients, in DER format."""
        host = f"{pod}.quorate-nodes.default.svc.cluster.local"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca_file)
        with context.wrap_socket(socket.create_connection((host, 9092), 30), server_hostname=host) as connection:
            return connection.getpeercert(binary_form=True)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    """Installs the chart, and returns the issuer of its certificate."""
    issuer = Issuer(tmp_path_factory.mktemp("issuer"))
    kubectl("create", "--filename", "-", stdin=CERTIFICATE_TYPE)
    kubectl("wait", "crd/certificates.cert-manager.io", "--for", "condition=Established")

    began = time.monotonic()
    run(["helm", "install", "quorate", CHART, "--set", "image.tag=test,tls.issuer.name=issuer"])
    issuer.write_secret()
    wait_for_pods(3)
    record_figure("installation", time.monotonic() - began, "s")
    return issuer


@pytest.fixture(scope="module")
def credentials(issuer):
    """Creates the topic and a user, and returns that user's settings for librdkafka."""
    quorate("topic", "create", TOPIC, "--partitions", PARTITIONS, "--config", "min.insync.replicas=2")
    password = quorate("user", "create", "alice")["password"]
    quorate("acl", "allow", "alice", "--read", "--write", "--topic", TOPIC, "--group", "not-used")
    return {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(issuer.ca_file),
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": "alice",
        "sasl.password": password,
        # Without this, librdkafka logs each connection to a pod that has stopped.
        "log_level": 2,
    }


@pytest.fixture(scope="module")
def writers():
    """The writers that have finished since the installation."""
    return []


@contextlib.contextmanager
def writing(credentials, writers):
    """Checks that no write fails during the `with` block, that no container crashes, and that no record is lost,
    including those of earlier tests."""
    with Confluent(BOOTSTRAP, credentials | {"delivery.timeout.ms": 30_000, "linger.ms": 50}) as writer:
        writer.wait_for_writes(DEADLINE_SECONDS)
        began = time.monotonic()
        yield
        record_figure("duration", time.monotonic() - began, "s")
        writer.wait_for_writes(DEADLINE_SECONDS)
        record_figure("longest gap", writer.gap(began), "s")

    writers.append(writer)
    check_stored_once(BOOTSTRAP, writers, credentials)
    for pod in get("pods")["items"]:
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, f"{pod['metadata']['name']} has restarted"


def test_the_chart_installs_a_secure_cluster(issuer):
    assert quorate("security")["mode"] == "on"
    # The machine has no zone until the next test labels it, so QUORATE_RACK is empty.
    assert racks() == {1: None, 2: None, 3: None}


def test_an_update_replaces_every_pod(credentials, writers):
    with writing(credentials, writers):
        before = pod_ids()
        kubectl("label", "node/machine", "topology.kubernetes.io/zone=zone-a")
        upgrade(r"settings.retention\.ms=259200000")
        wait_for_pods(3)
        assert not set(before.values()) & set(pod_ids().values()), "a pod was not replaced"
        assert racks() == {1: "zone-a", 2: "zone-a", 3: "zone-a"}


def test_a_fourth_pod_is_added_and_removed(credentials, writers):
    with writing(credentials, writers):
        before = pod_ids()
        upgrade("replicas=4")
        wait_for_pods(4)
        assert before.items() <= pod_ids().items(), "adding a pod has restarted others"
        # Automatic balancing would ignore so little data.
        kubectl("exec", "quorate-1", "--", "quorate", "partition", "reassign", TOPIC, "--to", "2,3,4", "--wait")

        assert quorate("broker", "remove", 4, "--wait")["removed"]
        upgrade("replicas=3")
        wait_for_pods(3)
        kubectl("delete", "pvc/data-quorate-4")
        assert sorted(racks()) == [1, 2, 3]


def test_only_one_pod_can_be_evicted_at_a_time(credentials, writers):
    with writing(credentials, writers):
        wait_for("the budget", lambda: get("pdb/quorate")["status"]["disruptionsAllowed"] == 1)
        before = pod_ids()
        first = evict("quorate-2")
        assert first.returncode == 0, first.stderr
        second = evict("quorate-3")
        assert second.returncode != 0 and "disruption budget" in second.stderr, f"not refused: {second}"

        wait_for("the evicted pod to be deleted", lambda: pod_ids().get("quorate-2") != before["quorate-2"])
        wait_for_pods(3)
        assert pod_ids()["quorate-3"] == before["quorate-3"]


def test_a_renewed_secret_is_used_without_a_restart(issuer, credentials, writers):
    with writing(credentials, writers):
        pods = pod_ids()
        certificate = issuer.write_secret()
        wait_for("the new certificate", lambda: all(issuer.certificate_of(pod) == certificate for pod in pods))
        assert pod_ids() == pods, "the renewal has replaced a pod"
