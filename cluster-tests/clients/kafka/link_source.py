"""Apache Kafka as the source of a link."""

import datetime
import ipaddress
import secrets
import struct
from pathlib import Path
from typing import NamedTuple

from apache_kafka import JARS, Kafka
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AdminClient,
    NewTopic,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from harness import free_ports, wait_until

#: The class path of each version of the server.
VERSIONS = {"4.3.1": f"{JARS}/*", "3.9.0": f"{JARS}/../old-kafka-java/*"}
#: A JVM with these options starts much faster, but is too slow for measurements.
QUICK_JVM = ("-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
#: The user of links, and all that it is allowed to do.
LINK_USER = "link"
LINK_PERMISSIONS = [("TOPIC", "READ"), ("TOPIC", "DESCRIBE_CONFIGS"), ("GROUP", "DESCRIBE")]


class StoredBatch(NamedTuple):
    """The header of a batch in a segment file, and its position there."""

    path: Path
    position: int
    size: int
    base_offset: int
    end_offset: int
    attributes: int
    records: int


def write_certificates(directory):
    """Writes `ca.crt`, and `broker.pem` with a key and a certificate for 127.0.0.1."""
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ["ca", "broker"]}

    def certificate(name, extension):
        subject, issuer = (x509.Name.from_rfc4514_string(f"CN={it}") for it in [name, "ca"])
        builder = x509.CertificateBuilder(issuer, subject, keys[name].public_key(), x509.random_serial_number(), now - day, now + day)
        return builder.add_extension(extension, critical=False).sign(keys["ca"], hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    key = keys["broker"].private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (directory / "ca.crt").write_bytes(certificate("ca", x509.BasicConstraints(ca=True, path_length=None)))
    (directory / "broker.pem").write_bytes(key + certificate("broker", address))


def acl(user, kind, name, operation, permission="ALLOW", pattern="LITERAL", host="*"):
    return AclBinding(kind, name, pattern, f"User:{user}", host, operation, permission)


def results(futures):
    """Waits for the futures that a call of the admin client has returned."""
    return [future.result(120) for future in futures.values()]


def write(producer, topic, values, partition=0):
    """Writes records whose keys are their values, and waits until all are acknowledged."""
    errors = []
    for value in values:
        producer.produce(topic, str(value), str(value), partition, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(120) == 0 and not any(errors), set(errors)


class Source(Kafka):
    """Kafka with an authorizer and two listeners. Tests use the one at `kafka_bootstrap` as super users, without TLS.
    Links use the one at `link_bootstrap`, which by default needs TLS and SCRAM.

    With `is_behind_proxy`, the brokers advertise other ports to links. `proxy_ports` maps those to the real ones."""

    def __init__(self, directory, nodes=1, settings=None, version="4.3.1", protocol="SASL_SSL", is_behind_proxy=False, jvm=QUICK_JVM):
        self.link_ports = {node: free_ports() for node in range(1, nodes + 1)}
        self.advertised_ports = {node: free_ports() for node in self.link_ports} if is_behind_proxy else self.link_ports
        self.proxy_ports = dict(zip(self.advertised_ports.values(), self.link_ports.values()))
        self.link_bootstrap = ",".join(f"127.0.0.1:{port}" for port in self.advertised_ports.values())
        self.protocol = protocol
        self.passwords = {}

        write_certificates(directory)
        min_isr = min(nodes, 2)
        defaults = {
            "listener.security.protocol.map": f"PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LINK:{protocol}",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": directory / "broker.pem",
            "sasl.enabled.mechanisms": "SCRAM-SHA-512",
            "listener.name.link.scram-sha-512.sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required;",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            "auto.create.topics.enable": "false",
            "default.replication.factor": nodes,
            "min.insync.replicas": min_isr,
            "offsets.topic.num.partitions": nodes,
            "transaction.state.log.num.partitions": nodes,
            "transaction.state.log.replication.factor": nodes,
            "transaction.state.log.min.isr": min_isr,
            "share.coordinator.state.topic.num.partitions": nodes,
            "share.coordinator.state.topic.min.isr": min_isr,
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 200,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
        }
        super().__init__(directory, nodes, defaults | (settings or {}), jvm, VERSIONS[version])
        self.kafka_bootstrap = self.at

    def listeners(self, node, port):
        common = f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1},LINK://127.0.0.1"
        return {"listeners": f"{common}:{self.link_ports[node]}", "advertised.listeners": f"{common}:{self.advertised_ports[node]}"}

    def __enter__(self):
        super().__enter__()
        try:
            self.admin = AdminClient(self.client_settings())
            wait_until("Kafka's brokers", lambda: len(self.brokers()) == len(self.files), 300)
            self.create_user(LINK_USER)
            self.add_acls(*(acl(LINK_USER, kind, "*", operation) for kind, operation in LINK_PERMISSIONS))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        # Otherwise the client would keep connecting to ports that a later test may use.
        self.admin = None
        super().__exit__()

    def client_settings(self):
        return {"bootstrap.servers": self.at, "log_level": 0, "reconnect.backoff.max.ms": 300}

    def metadata(self):
        """Returns `None` if no broker responds."""
        for node, process in self.processes.items():
            assert process.poll() is None, f"Kafka's node {node} has ended"
        try:
            return self.admin.list_topics(timeout=2)
        except KafkaException:
            return None

    def brokers(self):
        metadata = self.metadata()
        return metadata.brokers if metadata else {}

    def partitions(self, topic):
        """The metadata of a topic's partitions, which is empty while no broker knows it."""
        metadata = self.metadata()
        return list(metadata.topics[topic].partitions.values()) if metadata and topic in metadata.topics else []

    def wait_in_sync(self):
        """Waits until every replica of every topic is in sync, so that another node can fail."""

        def is_in_sync():
            metadata = self.metadata()
            partitions = [it for topic in metadata.topics.values() for it in topic.partitions.values()] if metadata else []
            return partitions and all(it.leader > 0 and len(it.isrs) == len(it.replicas) for it in partitions)

        wait_until("Kafka's replicas to be in sync", is_in_sync, 300, interval=0.5)

    def create_user(self, name):
        self.passwords[name] = secrets.token_hex(16)
        credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        results(self.admin.alter_user_scram_credentials([UserScramCredentialUpsertion(name, credential, self.passwords[name].encode())]))

    def add_acls(self, *bindings):
        results(self.admin.create_acls(list(bindings)))

    def write_credentials(self, folder, user=LINK_USER):
        """Writes the client directory with which a link logs in as this user."""
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "ca.crt").write_bytes((self.directory / "ca.crt").read_bytes())
        (folder / "login").write_text(f"{user}:{self.passwords[user]}\n")

    def create_topic(self, topic, partitions=1, settings=None):
        def is_created():
            try:
                return results(self.admin.create_topics([NewTopic(topic, partitions, config=settings or {})]))
            except KafkaException as error:
                # The deletion of a topic with this name may still be in progress.
                if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                    raise

        wait_until(f"the creation of {topic}", is_created)
        wait_until(f"the metadata of {topic}", lambda: len(self.partitions(topic)) == partitions)

    def delete_records(self, topic, partition, before):
        results(self.admin.delete_records([TopicPartition(topic, partition, before)]))

    def producer(self, settings=None):
        """An idempotent producer. One with a `transactional.id` is ready for its first transaction."""
        producer = Producer(self.client_settings() | {"enable.idempotence": True} | (settings or {}))
        if "transactional.id" in (settings or {}):
            producer.init_transactions(120)
        return producer

    def write(self, topic, values, partition=0, settings=None):
        """Writes records whose keys are their values."""
        write(self.producer(settings), topic, values, partition)

    def commit(self, group, topic, offset, partition=0):
        def is_committed():
            offsets = ConsumerGroupTopicPartitions(group, [TopicPartition(topic, partition, offset)])
            (result,) = results(self.admin.alter_consumer_group_offsets([offsets]))
            return not result.topic_partitions[0].error

        # Kafka creates its offsets topic at the first request.
        wait_until(f"a commit of {group}", is_committed)

    def log_directory(self, topic, partition=0, node=1):
        return self.directory / f"kafka-{node}" / f"{topic}-{partition}"

    def stored_batches(self, topic, partition=0, node=1):
        """The batches in a replica's files. Those of a segment that is being replaced may be missing."""
        batches = []
        for path in sorted(self.log_directory(topic, partition, node).glob("*.log")):
            try:
                content = path.read_bytes()
            except FileNotFoundError:
                continue

            position = 0
            while position + 61 <= len(content):
                offset, length, attributes, last_delta, records = struct.unpack_from(">qi9xhi30xi", content, position)
                batches.append(StoredBatch(path, position, length + 12, offset, offset + last_delta + 1, attributes, records))
                position += length + 12
        return batches
