"""Java, librdkafka, PyKafka and the console's search get the same records and lookups from a topic with remote storage as
from a twin without it. A librdkafka transaction also succeeds after `delete-records` and a move (TS-18).

`.ci/store` sets STORE to s3://BUCKET, together with the AWS_ variables. Without it, the store is a directory."""

import contextlib
import json
import os
import subprocess
import time
import urllib.error
import urllib.request
import uuid

import confluent_kafka
import pykafka
import pytest
from apache_kafka import java
from confluent_kafka import TopicPartition
from harness import wait_until
from pykafka.common import OffsetType

# `.ci/store` also runs these tests, with a debug build on a machine that may be busy.
pytestmark = pytest.mark.nightly

TIERED, TWIN = TOPICS = ("tiered", "twin")
ISOLATIONS = ("read_committed", "read_uncommitted")
# The number of records that a transaction writes at a time. They fill more than a segment.
RECORDS = 150
PATIENCE = 60


def partition_of(cluster, topic):
    return cluster.json("topic", "describe", topic)["partitions"][0]


def offsets_of(cluster, topic):
    """The high watermark and the offsets of the remote log. They are missing if the leader is slow to respond."""
    partition = partition_of(cluster, topic)
    return partition | ((partition.get("log") or {}).get("remote") or {})


def wait_for_offset(cluster, topic, field, offset):
    wait_until(f"{field} {offset} in {topic}", lambda: (offsets_of(cluster, topic).get(field) or 0) >= offset)


def create_topics(cluster):
    settings = ["remote.storage.enable=true", "local.retention.bytes=0", "internal.segment.bytes=100000"]
    command = cluster.command("topic", "create", TIERED, *(f"--config={setting}" for setting in settings))
    # The topic is refused until all nodes have found the store.
    wait_until("a topic with remote storage", lambda: subprocess.run(command, capture_output=True).returncode == 0)
    cluster.run("topic", "create", TWIN)


def transactional_producer(at, name):
    settings = {"transactional.id": name, "transaction.timeout.ms": 600_000, "batch.size": 20_000, "log_level": 2}
    producer = confluent_kafka.Producer(settings | {"bootstrap.servers": at})
    producer.init_transactions(PATIENCE)
    return producer


class TwinWriter:
    """Writes the same records to both topics, and remembers each as (offset, timestamp, value)."""

    def __init__(self):
        # The first timestamp lies in the future, so that lookups by time never end at a marker.
        self.base_ms = int(time.time() * 1000) + 600_000
        self.lookup_times = [0, *range(self.base_ms, self.base_ms + 7 * RECORDS, 97)]
        self.end = 0
        self.records = []

    def write(self, producer, outcome):
        for offset in range(self.end, self.end + RECORDS):
            timestamp = self.base_ms + offset + offset % 7 * 10
            value = json.dumps({"outcome": outcome, "digit": offset % 10, "filler": f"{offset:01000}"})
            self.records.append((offset, timestamp, value))
            for topic in TOPICS:
                producer.produce(topic, value, partition=0, timestamp=timestamp)
        assert producer.flush(PATIENCE) == 0
        self.end += RECORDS

    def wait_for_marker(self, cluster):
        self.end += 1
        for topic in TOPICS:
            wait_for_offset(cluster, topic, "high_watermark", self.end)

    def write_overlapping_transactions(self, cluster):
        """An object ends where the oldest open transaction begins, so each transaction has records in two objects."""
        aborter = transactional_producer(cluster.kafka_bootstrap, "aborter")
        committer = transactional_producer(cluster.kafka_bootstrap, "committer")

        aborter.begin_transaction()
        self.write(aborter, "aborted")
        object_end = self.end
        committer.begin_transaction()
        self.write(committer, "committed")
        self.write(aborter, "aborted")
        aborter.abort_transaction(PATIENCE)
        self.wait_for_marker(cluster)
        wait_for_offset(cluster, TIERED, "end", object_end)

        object_end = self.end
        aborter.begin_transaction()
        self.write(aborter, "aborted")
        self.write(committer, "committed")
        committer.commit_transaction(PATIENCE)
        self.wait_for_marker(cluster)
        wait_for_offset(cluster, TIERED, "end", object_end)

        self.write(aborter, "aborted")
        aborter.abort_transaction(PATIENCE)
        self.wait_for_marker(cluster)
        wait_for_offset(cluster, TIERED, "end", self.end)
        wait_for_offset(cluster, TIERED, "local_start", self.end - RECORDS)

    def expected_records(self, isolation):
        return [record for record in self.records if isolation == "read_uncommitted" or "committed" in record[2]]

    def expected_lookups(self):
        return [next((offset for offset, timestamp, _ in self.records if timestamp >= at), -1) for at in self.lookup_times]


@pytest.fixture(scope="module")
def cluster(start_shared_cluster):
    """All tests use one cluster, because they only read the twins, which take a while to write and upload."""
    environment = {"QUORATE_STORE": f"{os.environ['STORE']}/{uuid.uuid4()}"} if "STORE" in os.environ else {}
    cluster = start_shared_cluster(environment=environment)
    cluster.run("cluster", "set", "store-interval=1s", "balance=off")
    create_topics(cluster)
    cluster.wait_until_healthy()
    if environment:
        assert environment["QUORATE_STORE"] in cluster.status(), "the nodes use another store"
    return cluster


@pytest.fixture(scope="module")
def writer(cluster):
    writer = TwinWriter()
    writer.write_overlapping_transactions(cluster)
    return writer


def test_java_gets_the_same_records_and_lookups(cluster, writer):
    program = os.path.join(os.path.dirname(__file__), "ReadPartition.java")
    lines = java(program, cluster.kafka_bootstrap, ",".join(TOPICS), ",".join(map(str, writer.lookup_times))).splitlines()
    for topic in TOPICS:
        for isolation in ISOLATIONS:
            prefix = f"{topic} {isolation}"
            expected = [f"{prefix} record {' '.join(map(str, record))}" for record in writer.expected_records(isolation)]
            expected += [f"{prefix} lookup {offset}" for offset in writer.expected_lookups()]
            assert [line for line in lines if line.startswith(prefix)] == expected, prefix


def test_kafkas_offset_tool_shows_the_local_start_and_the_last_uploaded_offset(cluster, writer):
    def offsets(position):
        arguments = ["--bootstrap-server", cluster.kafka_bootstrap, "--topic", "|".join(TOPICS), "--time", position]
        lines = java("org.apache.kafka.tools.GetOffsetShell", *arguments).splitlines()
        return {line.split(":")[0]: int(line.split(":")[2]) for line in lines}

    starts = offsets("earliest-local")
    assert starts[TWIN] == 0 and 4 * RECORDS < starts[TIERED] <= writer.end, starts
    assert offsets("latest-tiered") == {TIERED: writer.end - 1}
    assert offsets("earliest-pending-upload") == {TIERED: writer.end}


def read_with_librdkafka(consumer, topic):
    consumer.assign([TopicPartition(topic, 0, confluent_kafka.OFFSET_BEGINNING)])
    records = []
    while True:
        message = consumer.poll(PATIENCE)
        assert message is not None, f"nothing more comes after {len(records)} records of {topic}"
        if message.error():
            assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
            return records
        records.append((message.offset(), message.timestamp()[1], message.value().decode()))


@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_librdkafka_gets_the_same_records_and_lookups(cluster, writer, isolation):
    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer = confluent_kafka.Consumer(settings | {"bootstrap.servers": cluster.kafka_bootstrap, "isolation.level": isolation})
    with contextlib.closing(consumer):
        for topic in TOPICS:
            assert read_with_librdkafka(consumer, topic) == writer.expected_records(isolation), topic
            lookups = [consumer.offsets_for_times([TopicPartition(topic, 0, at)], PATIENCE)[0].offset for at in writer.lookup_times]
            assert lookups == writer.expected_lookups(), topic


def test_pykafka_gets_the_same_records_and_lookups(cluster, writer):
    """PyKafka gets the old message format, which knows no transactions."""
    client = pykafka.KafkaClient(hosts=cluster.kafka_bootstrap, broker_version="1.0.0")
    expected = writer.expected_records("read_uncommitted")
    for name in TOPICS:
        topic = client.topics[name.encode()]
        # Without `compacted_topic`, PyKafka stops at the first offset that has no message, such as a marker's.
        settings = {"compacted_topic": True, "consumer_timeout_ms": PATIENCE * 1000}
        consumer = topic.get_simple_consumer(auto_offset_reset=OffsetType.EARLIEST, **settings)
        records = [(message.offset, message.timestamp, message.value.decode()) for _, message in zip(expected, consumer)]
        consumer.stop()
        assert records == expected, (name, len(records))
        lookups = [(topic.fetch_offset_limits(at)[0].offset or [-1])[0] for at in writer.lookup_times]
        assert lookups == writer.expected_lookups(), (name, lookups)


def search_in_console(cluster, topic, query, count):
    """Waits until a search has found `count` records, and returns their offsets."""

    def get(page):
        url = f"http://{cluster.addresses[1]}/topics/{topic}/{page}?{query}"
        with urllib.request.urlopen(url, timeout=PATIENCE) as response:
            return response.read().decode()

    def attempt():
        page = get("messages")
        if f"{count} found" not in page or 'aria-label="Searched"' in page:
            return None
        try:
            return sorted(json.loads(line)["offset"] for line in get("download").splitlines())
        except urllib.error.HTTPError:
            # A search expires after a few seconds without a request.
            return None

    return wait_until(f"{count} results for {query} in {topic}", attempt)


def test_the_search_of_the_console_finds_the_same_records(cluster, writer):
    for isolation, aborted in zip(ISOLATIONS, ["hide", "show"]):
        expected = [offset for offset, _, _ in writer.expected_records(isolation) if offset % 10 == 3]
        for topic in TOPICS:
            for start in ["oldest", "newest"]:
                query = f"where=digit+%3D+3&from={start}&aborted={aborted}"
                assert search_in_console(cluster, topic, query, len(expected)) == expected, (topic, query)


def test_a_transaction_commits_after_its_producers_records_are_deleted_and_the_partition_moves(cluster):
    """The new replica never gets a batch of the producer, and must know its sequence number all the same."""
    topic = "moved"
    cluster.run("topic", "create", topic, "--replication-factor", 1)
    producer = transactional_producer(cluster.kafka_bootstrap, "mover")

    def commit():
        producer.begin_transaction()
        producer.produce(topic, "value")
        producer.commit_transaction(PATIENCE)

    commit()
    wait_for_offset(cluster, topic, "high_watermark", 2)
    cluster.run("topic", "delete-records", topic, "--partition", 0, "--before", 2)
    target = partition_of(cluster, topic)["replicas"][0] % 3 + 1
    cluster.run("partition", "reassign", topic, "--partition", 0, "--to", target)
    wait_until("the end of the move", lambda: partition_of(cluster, topic)["replicas"] == [target])
    commit()
