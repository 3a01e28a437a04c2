"""A cluster is secured while clients write and read (SEC-4). Then its certificates and its CA change (SEC-8), and security goes
off again. No node restarts for that, no request fails for good, and no record is lost or written twice. At the end a node
starts with a certificate that has expired (SEC-11).

LONGEST_GAP is the bound in seconds for each writer (default 5, because a busy machine is no failure)."""

import datetime
import hashlib
import json
import shutil
import signal
import subprocess
import threading
import time
import types

import failover
from cluster import java_command
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from failover import LONGEST_GAP, PARTITIONS, TOPIC, AioKafka, Confluent, Writer
from secured import NODES, Servers, librdkafka_settings, password_of, tls_context, until


class Java(Writer):
    """Its records all go to one partition for a while, so an acknowledgement counts for all."""

    def run(self):
        arguments = ["--bootstrap-server", self.at, "--topic", TOPIC, "--throughput", "200", "--value-prefix", self.name]
        command = java_command("org.apache.kafka.tools.VerifiableProducer", *arguments, *self.settings)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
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
        self.cluster, self.writers, self.running, self.member, self.gap = cluster, [], {}, None, 0
        self.read = cluster.root / "read"

    def move(self, folder):
        java = librdkafka = aiokafka = {}
        if folder:
            java, librdkafka = ["--command-config", folder / "client.properties"], librdkafka_settings(folder)
            aiokafka = {"security_protocol": "SASL_SSL", "ssl_context": tls_context(folder), "sasl_mechanism": "SCRAM-SHA-256"}
            aiokafka |= {"sasl_plain_username": folder.name, "sasl_plain_password": password_of(folder)}
        for kind, settings in [(Java, java), (Confluent, librdkafka), (AioKafka, aiokafka)]:
            writer = kind(self.cluster.kafka, settings)
            # Java takes a number as the beginning of its records.
            writer.name = str(len(self.writers))
            self.writers.append(writer)
            writer.start()
            until(f"{kind.__name__} to write", lambda: writer.errors or all(writer.times))
            writer.since = time.monotonic()
            self.end(self.running.get(kind))
            self.running[kind] = writer
        command = self.cluster.command("consume", TOPIC, "--group", "readers", "--from", "beginning", folder=folder)
        with open(self.read, "a") as output:
            old, self.member = self.member, subprocess.Popen(command, stdout=output)
        self.leave(old)

    def end(self, writer):
        if writer:
            now = time.monotonic()
            until("a last record", lambda: writer.errors or all(part[-1] > now for part in writer.times))
            self.gap = max(self.gap, writer.gap(writer.since))
            writer.stop.set()
            writer.join(90)
            assert not writer.is_alive() and not writer.errors, f"{type(writer).__name__}: {writer.errors[:3]}"

    def leave(self, member):
        if member:
            assert member.poll() is None, "the member has given up"
            member.send_signal(signal.SIGINT)
            member.wait(60)

    def finish(self):
        for writer in self.running.values():
            self.end(writer)
        written = sorted(value for writer in self.writers for value in writer.acknowledged)
        until("the group to read everything", lambda: self.read.read_bytes().count(b"\n") >= len(written))
        self.leave(self.member)
        assert sorted(self.read.read_bytes().splitlines()) == written
        failover.check(types.SimpleNamespace(kafka=self.cluster.kafka), self.writers)
        print(f"the longest gap of a writer: {self.gap:.2f} s", flush=True)
        assert self.gap <= LONGEST_GAP


def fingerprint(file):
    key = x509.load_pem_x509_certificate(file.read_bytes()).public_key()
    return hashlib.sha256(key.public_numbers().x.to_bytes(32, "big")).hexdigest()


def hand_out(cluster, what):
    """Copies the nodes' folder, and waits until all nodes use it."""
    begun, wanted = time.monotonic(), fingerprint(cluster.certs / "localhost/tls.crt")
    cluster.copy_folders()

    def is_in_use():
        nodes = cluster.security()["nodes"]
        return [(it["certificate"] or {}).get("fingerprint") for it in nodes] == [wanted] * 3 and not any(it["problems"] for it in nodes)

    until(what, is_in_use, 15)
    print(f"{what}: in use after {time.monotonic() - begun:.1f} s", flush=True)


def secure(cluster, clients):
    root = cluster.certs / "root"
    cluster.refuses("super user", "security", "on", "--yes")
    cluster.copy_folders([1, 2])
    until("two certificates", lambda: sum(bool(it["certificate"]) for it in cluster.security()["nodes"]) == 2)
    cluster.refuses("node 3", "security", "on", "--yes", "--force", folder=root)
    hand_out(cluster, "the first certificate")
    cluster.admin = root
    cluster.refuses("ANONYMOUS", "security", "on", "--yes", folder=root)
    alice = cluster.create_user("alice")
    cluster.run("security", "trial")
    until("the trial to list the clients", lambda: cluster.security()["would_be_refused"])
    cluster.allow_all("alice")
    clients.move(alice)
    cluster.run("security", "trial")
    until("the nodes to see alice", lambda: any(it["principal"] == "alice" for it in cluster.security()["clients"]))
    assert cluster.security()["would_be_refused"] == []
    cluster.run("security", "on", "--yes")
    cluster.refuses("--tls-dir", "topic", "list")
    assert "requested by root (127.0.0.1)" in cluster.run("cluster", "events")
    return alice


def change_certificates(cluster, clients, alice):
    cluster.make_certificates("--renew")
    shutil.copy(cluster.certs / "localhost/tls.key", cluster.root / "1/tls")
    problems = until("half a folder to be noticed", lambda: cluster.security()["nodes"][0]["problems"], 15)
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


def start_expired(cluster):
    """The certificate of node 3 has ended 10 days ago."""
    folder, now, day = cluster.root / "3/tls", datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    old = x509.load_pem_x509_certificate((folder / "tls.crt").read_bytes())
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, now - 100 * day, now - 10 * day, list(old.extensions))
    key = serialization.load_pem_private_key((cluster.certs / "ca/ca.key").read_bytes(), None)
    cluster.run("security", "on", "--yes", "--force")
    cluster.kill(3)
    (folder / "tls.crt").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    until("the fencing", cluster.fencings)
    cluster.start(3)
    until("node 3 to be ready", lambda: cluster.is_ready(3))
    partitions = lambda: json.loads(cluster.run("topic", "describe", TOPIC, "--output", "json"))["partitions"]
    until("node 3 to be in sync", lambda: all(len(it["isr"]) == len(NODES) for it in partitions()))
    assert "expired" in cluster.attempt("cluster", "status", folder=cluster.admin)[1]
    print("a node with an expired certificate has rejoined", flush=True)


def main():
    with Servers(False) as cluster:
        cluster.run("topic", "create", TOPIC, "--partitions", PARTITIONS)
        clients = Clients(cluster)
        clients.move(None)
        change_certificates(cluster, clients, secure(cluster, clients))
        cluster.run("security", "off")
        clients.finish()
        assert cluster.fencings() == 0
        start_expired(cluster)


if __name__ == "__main__":
    main()
