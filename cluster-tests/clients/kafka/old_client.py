"""PyKafka, which knows only the message formats 0 and 1 and requests that Apache Kafka 4 has removed. It writes with each
codec, reads alone and in a group, and commits offsets, in both of its protocol modes."""

import threading
import time

import confluent_kafka
import pykafka
from cluster import Cluster, quorate
from pykafka.common import CompressionType, OffsetType

PARTITIONS = 3
CODECS = [CompressionType.NONE, CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4]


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
        assert message is not None, f"nothing more comes after {len(values)} of {count} records"
        values.append(message.value)
    return values


def check_alone(topic, values):
    """A consumer without a group, then one that continues where it stopped."""
    settings = {"auto_offset_reset": OffsetType.EARLIEST, "consumer_timeout_ms": 20_000}
    consumer = topic.get_simple_consumer(consumer_group=b"alone", **settings)
    first = read(consumer, len(values) - 10)
    consumer.commit_offsets()
    consumer.stop()
    consumer = topic.get_simple_consumer(consumer_group=b"alone", **settings)
    assert sorted(first + read(consumer, 10)) == sorted(values)
    consumer.stop()


def check_group(topic, values):
    """Two members share the partitions."""
    lock, seen = threading.Lock(), []

    def member():
        consumer = topic.get_balanced_consumer(
            b"balanced",
            managed=True,
            auto_offset_reset=OffsetType.EARLIEST,
            consumer_timeout_ms=500,
            auto_commit_enable=False,
        )
        deadline = time.monotonic() + 40
        while time.monotonic() < deadline:
            message = consumer.consume()
            with lock:
                if message is not None:
                    seen.append(message.value)
                if set(seen) == set(values):
                    break
        consumer.commit_offsets()
        consumer.stop()

    members = [threading.Thread(target=member) for _ in range(2)]
    for thread in members:
        thread.start()
    for thread in members:
        thread.join(60)
    assert set(seen) == set(values), f"{len(set(seen))} of {len(values)} records"


def main():
    with Cluster() as cluster:
        for mode in ("0.9.0", "1.0.0"):
            name = f"old-{mode}"
            quorate("topic", "create", name, "--partitions", str(PARTITIONS))
            client = pykafka.KafkaClient(hosts=cluster.kafka, broker_version=mode)
            topic = client.topics[name.encode()]
            values = write(topic, mode)
            # What newer clients write has headers and another format.
            producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka, "compression.type": "zstd"})
            producer.produce(name, b"new", headers=[("h", b"1")])
            assert producer.flush(20) == 0
            values.append(b"new")
            check_alone(topic, values)
            check_group(topic, values)
            lines = quorate("consume", name, "--from", "beginning", "--exit-at-end").splitlines()
            assert sorted(lines) == sorted(value.decode() for value in values)
            print(f"PyKafka in mode {mode}: {len(values)} records", flush=True)


if __name__ == "__main__":
    main()
