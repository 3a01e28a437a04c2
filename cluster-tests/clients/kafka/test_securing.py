"""A cluster is secured (SEC-4), changes its certificates and its CA (SEC-8), and turns security off again, while clients write
and read. No node restarts for that, no request fails permanently, and no record is lost or written twice."""

import datetime
import hashlib
import json
import shutil
import signal
import subprocess
import threading
import time

import pytest
from apache_kafka import java_command
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from harness import child_process, wait_until
from secured import NODES, Servers, librdkafka_settings, password_of, tls_context
from tiers import record_figure
from writers import PARTITIONS, TOPIC, AioKafka, Confluent, Writer, check_stored_once

pytestmark = pytest.mark.nightly


class Java(Writer):
    """Its records all go to one partition for a while, so an acknowledgment counts for all."""

    def write(self):
        arguments = ["--bootstrap-server", self.at, "--topic", TOPIC, "--throughput", "200", "--value-prefix", self.name]
        command = java_command("org.apache.kafka.tools.VerifiableProducer", *arguments, *self.settings)
        with child_process(command, stdout=subprocess.PIPE) as process:
            threading.Thread(target=lambda: self.stop.wait() and process.terminate(), daemon=True).start()
            for event in map(json.loads, process.stdout):
                if event["name"] == "producer_send_success":
                    self.note(event["value"].encode(), event["partition"], event["offset"])
                    self.times = [self.times[event["partition"]]] * PARTITIONS
                elif event["name"] == "producer_send_error":
                    self.errors.append(event)


class Clients:
    """Three writers and a member of a gRPC group. A client moves over by starting a new process before its old one ends."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.writers = []
        self.running = {}
        self.members = []
        self.gap = 0
        self.read = cluster.root / "read"

    def __enter__(self):
        self.cluster.run("topic", "create", TOPIC, "--partitions", PARTITIONS)
        return self

    def __exit__(self, *_):
        for writer in self.writers:
            writer.stop.set()
        for member in self.members:
            member.kill()
            member.wait()
        for writer in self.writers:
            writer.join(10)

    def move(self, folder):
        java = librdkafka = aiokafka = {}
        if folder:
            java, librdkafka = ["--command-config", folder / "client.properties"], librdkafka_settings(folder)
            aiokafka = {"security_protocol": "SASL_SSL", "ssl_context": tls_context(folder), "sasl_mechanism": "SCRAM-SHA-256"}
            aiokafka |= {"sasl_plain_username": folder.name, "sasl_plain_password": password_of(folder)}
        for kind, settings in [(Java, java), (Confluent, librdkafka), (AioKafka, aiokafka)]:
            writer = kind(self.cluster.kafka_bootstrap, settings)
            # Java takes a number as the beginning of its records.
            writer.name = str(len(self.writers))
            self.writers.append(writer)
            writer.start()
            writer.wait_for_writes()
            writer.since = time.monotonic()
            self.end(self.running.get(kind))
            self.running[kind] = writer
        command = self.cluster.command("consume", TOPIC, "--group", "readers", "--from", "beginning", folder=folder)
        with open(self.read, "a") as output:
            self.members.append(subprocess.Popen(command, stdout=output))
        if len(self.members) > 1:
            self.leave(self.members[-2])

    def end(self, writer):
        if writer:
            writer.wait_for_writes()
            self.gap = max(self.gap, writer.gap(writer.since))
            writer.finish()

    def leave(self, member):
        assert member.poll() is None, "the member has given up"
        member.send_signal(signal.SIGINT)
        member.wait(60)

    def finish(self):
        """Stops the clients. The group and a Kafka consumer must read each acknowledged record once."""
        for writer in self.running.values():
            self.end(writer)
        record_figure("longest gap", self.gap, "s")

        written = sorted(value for writer in self.writers for value in writer.acknowledged)
        wait_until("the group to read everything", lambda: self.read.read_bytes().count(b"\n") >= len(written))
        self.leave(self.members[-1])
        assert sorted(self.read.read_bytes().splitlines()) == written
        check_stored_once(self.cluster.kafka_bootstrap, self.writers)


def fingerprint(file):
    key = x509.load_pem_x509_certificate(file.read_bytes()).public_key()
    return hashlib.sha256(key.public_numbers().x.to_bytes(32, "big")).hexdigest()


def hand_out(cluster, what):
    """Copies the nodes' folder, and waits until all nodes use it."""
    began = time.monotonic()
    wanted = fingerprint(cluster.certs / "localhost/tls.crt")
    cluster.copy_folders()

    def is_in_use():
        nodes = cluster.security()["nodes"]
        return [(it["certificate"] or {}).get("fingerprint") for it in nodes] == [wanted] * 3 and not any(it["problems"] for it in nodes)

    wait_until(f"the nodes to use {what}", is_in_use)
    record_figure(f"time to use {what}", time.monotonic() - began, "s")


def secure(cluster, clients):
    """Follows the manual's steps, trying each one too early as well. Returns the credentials that the clients now use."""
    root = cluster.certs / "root"
    cluster.refuses("super user", "security", "on", "--yes")
    cluster.copy_folders([1, 2])
    wait_until("two certificates", lambda: sum(bool(it["certificate"]) for it in cluster.security()["nodes"]) == 2)
    cluster.refuses("node 3", "security", "on", "--yes", "--force", folder=root)
    hand_out(cluster, "the first certificate")
    cluster.admin = root
    cluster.refuses("ANONYMOUS", "security", "on", "--yes", folder=root)
    alice = cluster.create_user("alice")
    cluster.run("security", "trial")
    wait_until("the trial to list the clients", lambda: cluster.security()["would_be_refused"])
    cluster.allow_all("alice")
    clients.move(alice)
    cluster.run("security", "trial")
    wait_until("the nodes to see alice", lambda: any(it["principal"] == "alice" for it in cluster.security()["clients"]))
    assert cluster.security()["would_be_refused"] == []
    cluster.run("security", "on", "--yes")
    cluster.refuses("--tls-dir", "topic", "list")
    assert "requested by root (127.0.0.1)" in cluster.run("cluster", "events")
    return alice


def change_certificates(cluster, clients, alice):
    cluster.make_certificates("--renew")
    shutil.copy(cluster.certs / "localhost/tls.key", cluster.root / "1/tls")
    problems = wait_until("half a folder to be noticed", lambda: cluster.security()["nodes"][0]["problems"])
    assert "tls.key" in problems[0] and "quorate cert create" in problems[0] and "tls.key" in cluster.log(1), problems
    hand_out(cluster, "a new certificate")
    cluster.make_certificates("--new-ca")
    hand_out(cluster, "a second CA")
    bob = cluster.create_user("bob")
    cluster.allow_all("bob")
    clients.move(bob)
    cluster.make_certificates("--renew")
    hand_out(cluster, "a certificate of the second CA")
    cluster.make_certificates("--drop-old-ca")
    hand_out(cluster, "only the second CA")
    cluster.refuses("certificate", "topic", "list", folder=alice)


def expire_certificate(cluster, node):
    """Replaces a node's certificate with one that expired 10 days ago."""
    path = cluster.root / f"{node}/tls/tls.crt"
    old = x509.load_pem_x509_certificate(path.read_bytes())
    end = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=10)
    start = end - datetime.timedelta(days=90)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, start, end, list(old.extensions))
    key = serialization.load_pem_private_key((cluster.certs / "ca/ca.key").read_bytes(), None)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def test_clients_continue_while_the_cluster_is_secured_and_its_certificates_change():
    with Servers(False) as cluster, Clients(cluster) as clients:
        clients.move(None)
        alice = secure(cluster, clients)
        change_certificates(cluster, clients, alice)
        cluster.run("security", "off")
        clients.finish()
        assert cluster.fencings() == 0

        # Security can be turned on a second time.
        cluster.run("security", "on", "--yes", "--force")


def test_a_node_with_an_expired_certificate_rejoins():
    """SEC-11."""
    with Servers(True) as cluster:
        cluster.run("topic", "create", TOPIC, "--partitions", PARTITIONS)
        cluster.kill(3)
        expire_certificate(cluster, 3)
        wait_until("node 3 to be fenced", cluster.fencings)

        def is_in_sync():
            partitions = json.loads(cluster.run("topic", "describe", TOPIC, "--output", "json"))["partitions"]
            return all(len(partition["isr"]) == len(NODES) for partition in partitions)

        cluster.start(3)
        wait_until("node 3 to be ready", lambda: cluster.is_ready(3))
        wait_until("node 3 to be in sync", is_in_sync)
        assert "expired" in cluster.attempt("cluster", "status", folder=cluster.admin)[1]
