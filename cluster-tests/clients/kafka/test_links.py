"""A link copies the committed records of Apache Kafka with their offsets, over TLS and with SCRAM (I60, I61)."""

import contextlib
import itertools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaException
from exchange import CODECS
from harness import wait_until
from link_source import write
from links import latest_records, read_logs, values
from tiers import by_tier, record_figure

# Each round kills one node of each cluster.
KILL_ROUNDS = {"4.3.1": by_tier(1, 2, 9), "3.9.0": by_tier(1, 1, 3)}
RECORDS_PER_PRODUCER_AND_SECOND = by_tier(100, 300, 500)
PARTITIONS = 3
KEYS = 500
# In a batch's attributes.
CODEC_BITS = 0x07
DELETE_HORIZON_BIT = 0x40
COMPACT_SOON = {"cleanup.policy": "compact", "segment.ms": "500", "min.cleanable.dirty.ratio": "0.01"}


def test_a_topic_and_its_group_move_with_their_offsets(shared_source, prepare_link):
    source = shared_source
    source.create_topic("orders")
    producer = source.producer({"transactional.id": "orders"})
    for records, end in [("ab", producer.commit_transaction), ("x", producer.abort_transaction), ("cd", producer.commit_transaction)]:
        producer.begin_transaction()
        write(producer, "orders", records)
        end()
    source.delete_records("orders", 0, before=1)
    source.commit("billing", "orders", 6)

    link = prepare_link(source)
    link.create("ord.*", "--groups", "bill.*")
    link.promote()

    (log,) = link.check_equal("orders")
    assert [(record.offset, record.value) for record in log.records] == [(1, b"b"), (5, b"c"), (6, b"d")]
    settings = {it["name"]: it["value"] for it in link.cluster.json("topic", "describe", "orders")["settings"]}
    assert settings["retention.ms"] == str(30 * 24 * 3_600_000), "the default of Kafka's brokers was not copied"

    link.write_here("orders", ["e"])
    assert link.cluster.run("consume", "orders", "--group", "billing", "--exit-at-end").split() == ["d", "e"]

    source.write("orders", ["late"])
    link.wait_for_finding("^critical.*orders")
    assert values(read_logs(link.cluster, "orders")[0]) == ["b", "c", "d", "e"]


class Load:
    """One producer for each codec, and two whose transactions overlap. They write until the end of the `with` block.

    The topic `plain` gets no transactions. `mixed` and `compacted` get the records of all producers."""

    def __init__(self, source):
        self.source = source
        self.stop = threading.Event()
        self.executor = ThreadPoolExecutor(len(CODECS) + 2)
        # The time of each producer's last success.
        self.written_at = {}

    def __enter__(self):
        self.futures = [self.executor.submit(self.write, codec) for codec in CODECS]
        self.futures += [self.executor.submit(self.transact, codec) for codec in ["none", "zstd"]]
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.executor.shutdown()
        for future in self.futures:
            future.result()

    def wait_for_writes(self):
        """Waits until every producer has had a further success."""
        now = time.monotonic()

        def have_all_written():
            for future in self.futures:
                assert not future.done(), future.exception()
            return sum(at > now for at in list(self.written_at.values())) == len(self.futures)

        wait_until("writes of all producers", have_all_written, 300)

    def send(self, producer, topics, label):
        """Sends the records of a tenth of a second. Their timestamps are not in order."""
        for _ in range(RECORDS_PER_PRODUCER_AND_SECOND // 10):
            topic = random.choice(topics)
            key = random.randrange(KEYS)
            value = f"{label} {random.random()} ".encode() * random.randrange(1, 20)
            producer.produce(
                topic,
                random.choice([None, b"", *[value] * 8]),
                str(key) if topic == "compacted" else random.choice([None, b"", str(key)]),
                key % PARTITIONS,
                timestamp=int(time.time() * 1000) - random.randrange(100),
                headers=random.choice([[], [("h", b"1"), ("h", None), ("label", label.encode())]]),
            )
        self.stop.wait(0.1)

    def write(self, codec):
        producer = self.source.producer({"compression.type": codec})
        while not self.stop.is_set():
            self.send(producer, ["plain", "mixed", "compacted"], codec)
            if producer.flush(1) == 0:
                self.written_at[codec] = time.monotonic()
        assert producer.flush(120) == 0

    def transact(self, codec):
        settings = {"transactional.id": f"load-{codec}", "compression.type": codec}
        while True:
            # After an error, the next producer ends the open transaction.
            with contextlib.suppress(KafkaException):
                producer = self.source.producer(settings)
                for number in itertools.count():
                    if self.stop.is_set():
                        return
                    is_aborted = number % 3 == 0
                    producer.begin_transaction()
                    self.send(producer, ["mixed", "compacted"], "aborted" if is_aborted else "committed")
                    producer.flush(30)
                    if is_aborted:
                        producer.abort_transaction(30)
                    else:
                        producer.commit_transaction(30)
                        self.written_at[settings["transactional.id"]] = time.monotonic()


def delete_older_half(source, topic, partition):
    """The new log start is usually within a batch, and often within a transaction."""
    log = read_logs(source, topic)[partition]
    source.delete_records(topic, partition, before=(log.start + log.end) // 2)


def has_delete_horizon(source, topic):
    return any(batch.attributes & DELETE_HORIZON_BIT for batch in source.stored_batches(topic))


@pytest.mark.parametrize("version", [pytest.param("4.3.1", marks=pytest.mark.nightly), pytest.param("3.9.0", marks=pytest.mark.long)])
def test_mirrors_equal_their_source_although_nodes_of_both_clusters_are_killed(start_source, prepare_link, version):
    source = start_source(nodes=3, version=version, settings={"broker.session.timeout.ms": 4_000, "broker.heartbeat.interval.ms": 500})
    source.create_topic("plain", PARTITIONS)
    source.create_topic("mixed", PARTITIONS)
    source.create_topic("compacted", PARTITIONS, COMPACT_SOON)
    link = prepare_link(source, nodes=3)
    cluster = link.cluster

    with Load(source) as load:
        load.wait_for_writes()
        wait_until("Kafka to compact", lambda: has_delete_horizon(source, "compacted"), 120, interval=0.5)
        delete_older_half(source, "plain", 0)
        delete_older_half(source, "mixed", 0)
        link.create(".*")
        link.sync()

        for number in range(KILL_ROUNDS[version]):
            # Each node leads some partitions, and one of them also coordinates the link.
            source_node = number % 3 + 1
            node = link.describe()["coordinator"] if number % 2 else cluster.leader("mixed", number % PARTITIONS)
            source.kill(source_node)
            time.sleep(random.uniform(0, 5))
            cluster.kill(node)
            load.wait_for_writes()

            source.start(source_node)
            cluster.start(node)
            source.wait_in_sync()
            cluster.wait_until_healthy()
            delete_older_half(source, "mixed", 1)
        load.wait_for_writes()

    link.sync()
    logs = link.check_equal("plain") + link.check_equal("mixed")
    link.check_equal("compacted", latest_records)
    assert not link.errors()
    record_figure("compared records", sum(len(log.records) for log in logs), "records")

    assert {batch.attributes & CODEC_BITS for batch in source.stored_batches("plain", 2)} == set(range(len(CODECS)))
    assert any(b"aborted" in (record.value or b"") for record in read_logs(source, "mixed", "read_uncommitted")[2].records)


@pytest.mark.nightly
def test_unusual_batches_are_copied(shared_source, prepare_link):
    """The rows of LK-5 that a healthy broker sends. test_link_faults.py has the others."""
    source = shared_source

    source.create_topic("unusual-trimmed", len(CODECS))
    for partition, codec in enumerate(CODECS):
        source.write("unusual-trimmed", [f"{number:0100}" for number in range(100)], partition, {"compression.type": codec, "linger.ms": 100})
        (batch, *_) = source.stored_batches("unusual-trimmed", partition)
        assert batch.records > 1 and batch.attributes & CODEC_BITS == partition, batch
        source.delete_records("unusual-trimmed", partition, before=batch.records // 2)

    # Compaction keeps a producer's last batch, even when it has removed all of its records.
    source.create_topic("unusual-compacted", 1, COMPACT_SOON)
    source.write("unusual-compacted", ["replaced"])
    producer = source.producer()
    for key, value in [("kept", "1"), ("replaced", "1"), ("deleted", None), ("replaced", "2")]:
        producer.produce("unusual-compacted", value, key)

    def is_compacted():
        write(producer, "unusual-compacted", ["begins a segment"])
        is_any_empty = any(batch.records == 0 for batch in source.stored_batches("unusual-compacted"))
        return is_any_empty and has_delete_horizon(source, "unusual-compacted")

    wait_until("Kafka to compact", is_compacted, interval=0.3)

    source.create_topic("unusual-append-time", 1, {"message.timestamp.type": "LogAppendTime"})
    source.write("unusual-append-time", range(100), settings={"compression.type": "lz4"})
    source.delete_records("unusual-append-time", 0, before=1)

    # A fetch ends within one of the first batches, and the last one exceeds its limit.
    source.create_topic("unusual-large", 1, {"max.message.bytes": str(20 << 20)})
    producer = source.producer({"message.max.bytes": 20 << 20})
    for size in [3 << 20] * 4 + [12 << 20]:
        producer.produce("unusual-large", os.urandom(size))
    assert producer.flush(60) == 0

    source.create_topic("unusual-empty", 2)
    source.write("unusual-empty", range(10), partition=1)
    source.delete_records("unusual-empty", 1, before=10)

    link = prepare_link(source)
    link.create("unusual-.*")
    link.sync()

    for topic in ["trimmed", "append-time", "large", "empty"]:
        link.check_equal(f"unusual-{topic}")
    link.check_equal("unusual-compacted", latest_records)


@pytest.mark.nightly
def test_an_open_transaction_delays_its_partition_and_the_promotion(shared_source, prepare_link):
    source = shared_source
    source.create_topic("pending")
    source.write("pending", ["before"])
    producer = source.producer({"transactional.id": "pending", "transaction.timeout.ms": 300_000})
    producer.begin_transaction()
    write(producer, "pending", ["open"])
    source.write("pending", ["after"])

    link = prepare_link(source)
    link.create("pending")
    wait_until("the copy", lambda: [(it.get("high_watermark"), it.get("open_transaction")) for it in link.partitions("pending")] == [(1, 1)])
    link.check_fails("open transaction.*pending-0", "promote", "--yes", "--timeout", "2s")
    assert values(read_logs(link.cluster, "pending", "read_uncommitted")[0]) == ["before"]

    producer.commit_transaction()
    link.sync()
    assert values(link.check_equal("pending")[0]) == ["before", "open", "after"]


@pytest.mark.long
def test_records_in_tiered_storage_are_copied(start_source, prepare_link, tmp_path):
    """The source has the plugin from Kafka's own tests, which stores segments in a directory."""
    settings = {
        "remote.log.storage.system.enable": "true",
        "remote.log.storage.manager.class.name": "org.apache.kafka.server.log.remote.storage.LocalTieredStorage",
        "remote.log.storage.manager.class.path": f"{os.environ['KAFKA_JARS']}/tiered/*",
        "rsm.config.dir": tmp_path / "remote",
        "remote.log.metadata.manager.listener.name": "PLAINTEXT",
        "rlmm.config.remote.log.metadata.topic.replication.factor": 1,
        "rlmm.config.remote.log.metadata.topic.min.isr": 1,
        "rlmm.config.remote.log.metadata.topic.num.partitions": 1,
        "remote.log.manager.task.interval.ms": 200,
        "log.retention.check.interval.ms": 200,
        "log.initial.task.delay.ms": 0,
    }
    source = start_source(settings=settings)
    source.create_topic("tiered", PARTITIONS, {"remote.storage.enable": "true", "segment.bytes": str(1 << 20), "local.retention.bytes": "1"})
    producer = source.producer({"transactional.id": "tiered"})
    for number in range(30):
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            write(producer, "tiered", [f"{number} {index:01000}" for index in range(100)], partition)
        if number % 3 == 0:
            producer.abort_transaction()
        else:
            producer.commit_transaction()

    def is_mostly_remote(partition):
        return all(batch.base_offset > 2_000 for batch in source.stored_batches("tiered", partition))

    wait_until("Kafka to remove local segments", lambda: all(map(is_mostly_remote, range(PARTITIONS))), 180, interval=0.5)

    link = prepare_link(source)
    link.create("tiered")
    link.sync()
    assert [(log.start, len(log.records)) for log in link.check_equal("tiered")] == [(0, 2_000)] * PARTITIONS
