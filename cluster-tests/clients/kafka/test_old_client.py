"""PyKafka, which knows only the message formats 0 and 1 and requests that Apache Kafka 4 has removed. It writes with each
codec, reads alone and in a group, and commits offsets, in both of its protocol modes."""

import dataclasses
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import pykafka
import pytest
from harness import Cluster
from pykafka.common import CompressionType, OffsetType

pytestmark = pytest.mark.nightly

TOPIC = "old"
PARTITIONS = 3
CODECS = [CompressionType.NONE, CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4]


@dataclasses.dataclass
class WrittenTopic:
    cluster: Cluster
    topic: pykafka.Topic
    values: list


def write(topic, mode):
    """Writes with each codec, waiting for each record and not waiting. Returns the values."""
    values = []
    for codec in CODECS:
        for synchronous in (True, False):
            batch = [f"{mode} {codec} {synchronous} {number}".encode() for number in range(20)]
            settings = {"compression": codec, "sync": synchronous, "linger_ms": 20, "delivery_reports": not synchronous}
            with topic.get_producer(**settings) as producer:
                for value in batch:
                    producer.produce(value, partition_key=b"key")
            if not synchronous:
                for _ in batch:
                    _, error = producer.get_delivery_report(timeout=10)
                    assert error is None, error
            values += batch
    return values


def read(consumer, count):
    values = []
    while len(values) < count:
        message = consumer.consume()
        assert message is not None, f"no record arrived after {len(values)} of {count} records"
        values.append(message.value)
    return values


@pytest.fixture(scope="module", params=["0.9.0", "1.0.0"])
def written(request, start_shared_cluster):
    """A topic with the records of PyKafka in one of its modes, and with one record of a current client."""
    cluster = start_shared_cluster(topics={TOPIC: PARTITIONS})
    client = pykafka.KafkaClient(hosts=cluster.kafka_bootstrap, broker_version=request.param)
    topic = client.topics[TOPIC.encode()]
    values = write(topic, request.param)

    # What newer clients write has headers and another format.
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_bootstrap, "compression.type": "zstd"})
    producer.produce(TOPIC, b"new", headers=[("h", b"1")])
    assert producer.flush(60) == 0

    return WrittenTopic(cluster, topic, [*values, b"new"])


def test_a_current_client_reads_what_pykafka_wrote(written):
    lines = written.cluster.run("consume", TOPIC, "--from", "beginning", "--exit-at-end").splitlines()
    assert sorted(lines) == sorted(value.decode() for value in written.values)


def test_a_consumer_continues_at_the_committed_offsets(written):
    settings = {"auto_offset_reset": OffsetType.EARLIEST, "consumer_timeout_ms": 20_000}
    consumer = written.topic.get_simple_consumer(consumer_group=b"alone", **settings)
    try:
        first = read(consumer, len(written.values) - 10)
        consumer.commit_offsets()
    finally:
        consumer.stop()

    consumer = written.topic.get_simple_consumer(consumer_group=b"alone", **settings)
    try:
        assert sorted(first + read(consumer, 10)) == sorted(written.values)
    finally:
        consumer.stop()


def test_two_members_of_a_group_read_every_record(written):
    seen = set()

    def consume():
        consumer = written.topic.get_balanced_consumer(
            b"balanced",
            managed=True,
            auto_offset_reset=OffsetType.EARLIEST,
            consumer_timeout_ms=500,
            auto_commit_enable=False,
        )
        try:
            deadline = time.monotonic() + 60
            while len(seen) < len(written.values) and time.monotonic() < deadline:
                if (message := consumer.consume()) is not None:
                    seen.add(message.value)
            consumer.commit_offsets()
        finally:
            consumer.stop()

    with ThreadPoolExecutor() as executor:
        for member in [executor.submit(consume) for _ in range(2)]:
            member.result()
    assert seen == set(written.values)
