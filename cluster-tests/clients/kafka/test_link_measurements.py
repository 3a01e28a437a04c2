"""Measures links against Apache Kafka with TLS and SCRAM. All processes share this machine. The quick tier only checks that
the measurements work, and the long tier also asserts the promises."""

import json
import os
import random
import statistics
import time
from typing import NamedTuple

import pytest
from apache_kafka import JARS, write_properties
from benchmark import KAFKA_JVM_OPTIONS, QUORATE_SETTINGS, cpu_seconds, settle
from confluent_kafka import Consumer, IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from harness import child_process, raise_open_file_limit, wait_until
from link_proxies import DelayingProxy
from link_source import acl, results
from tiers import TIER, by_tier, record_figure

pytestmark = pytest.mark.long

HAS_PROMISES = TIER != "quick"
PARTITIONS = 6
RECORD_BYTES = 1_000
COPIED_RECORDS = by_tier(20_000, 1_000_000, 1_000_000)
DELAY_SECONDS = by_tier(3, 30, 30)
RECORDS_PER_SECOND = 1_000
IDLE_MIRRORS = by_tier(50, 1_000, 1_000)
IDLE_SECONDS = by_tier(2, 30, 30)
ROUND_TRIP_SECONDS = 0.1


def fill(source, topic, records, codec):
    """Writes JSON that lz4 compresses to about a third, in batches of 100 kB. Returns the number of bytes that Kafka stores."""
    words = [random.randbytes(4).hex() for _ in range(300)]
    samples = [json.dumps(random.choices(words, k=RECORD_BYTES // 12)).encode().ljust(RECORD_BYTES) for _ in range(10_007)]

    source.create_topic(topic, PARTITIONS)
    producer = source.producer({"compression.type": codec, "batch.size": 100_000, "linger.ms": 50})
    for number in range(records):
        producer.produce(topic, samples[number % len(samples)], partition=number % PARTITIONS)
        if number % 50_000 == 0:
            producer.flush(120)
    assert producer.flush(120) == 0
    return sum(path.stat().st_size for number in range(PARTITIONS) for path in source.log_directory(topic, number).glob("*.log"))


class Sample(NamedTuple):
    time: float
    records: int
    #: The CPU seconds of each group of processes.
    cpu: dict


class CopyWatcher:
    """Follows the high watermarks of a copy in the cluster, and the CPU time of some groups of processes."""

    def __init__(self, cluster, topic, pids):
        self.admin = AdminClient({"bootstrap.servers": cluster.kafka_bootstrap, "log_level": 0, "retry.backoff.ms": 20})
        self.topic = topic
        self.pids = pids

    def count_records(self):
        if self.topic not in self.admin.list_topics(timeout=60).topics:
            return 0
        ends = {TopicPartition(self.topic, number): OffsetSpec.latest() for number in range(PARTITIONS)}
        try:
            return sum(it.offset for it in results(self.admin.list_offsets(ends, isolation_level=IsolationLevel.READ_UNCOMMITTED)))
        except KafkaException:
            # A new topic may have no leaders yet.
            return 0

    def sample(self):
        records = self.count_records()
        return Sample(time.monotonic(), records, {name: cpu_seconds(pids) for name, pids in self.pids.items()})

    def wait_for(self, records):
        def has_records():
            sample = self.sample()
            return sample.records >= records and sample

        return wait_until(f"{records} records in {self.topic}", has_records, 600, interval=0.1)


def record_copy(name, first, last, size):
    """Records the rate and the CPU times between two samples. `size` is that of the whole topic at the source."""
    gigabytes = size * (1 - first.records / last.records) / 1e9
    rate = gigabytes * 1e3 / (last.time - first.time)
    cpu = {group: (last.cpu[group] - first.cpu[group]) / gigabytes for group in first.cpu}
    record_figure(f"{name}: rate", rate, "MB/s")
    for group, seconds in cpu.items():
        record_figure(f"{name}: CPU time of {group}", seconds, "s/GB")
    return rate, cpu


def copy_with_link(link, topic, size, name):
    """Measures from the start of `link create` to the last record."""
    watcher = CopyWatcher(link.cluster, topic, {"the nodes": link.cluster.pids(), "the source": link.source.pids()})
    first = watcher.sample()
    link.create(topic)
    return record_copy(name, first, watcher.wait_for(COPIED_RECORDS), size)


def mirror_maker_command(source, cluster, codec, directory):
    """MirrorMaker 2 with the JVM options of Kafka's scripts, tuned for throughput. It sees only the topics it may read."""
    login = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="mirror" password="{source.passwords["mirror"]}";'
    settings = {
        "clusters": "kafka, quorate",
        "kafka.bootstrap.servers": source.link_bootstrap,
        "kafka.security.protocol": "SASL_SSL",
        "kafka.sasl.mechanism": "SCRAM-SHA-512",
        "kafka.sasl.jaas.config": login,
        "kafka.ssl.truststore.type": "PEM",
        "kafka.ssl.truststore.location": source.directory / "ca.crt",
        "kafka.consumer.isolation.level": "read_committed",
        "kafka.consumer.max.poll.records": 5_000,
        "kafka.consumer.receive.buffer.bytes": -1,
        "quorate.bootstrap.servers": cluster.kafka_bootstrap,
        "quorate.producer.compression.type": codec,
        "quorate.producer.batch.size": 500_000,
        "quorate.producer.linger.ms": 20,
        "quorate.producer.send.buffer.bytes": -1,
        "kafka->quorate.enabled": "true",
        "tasks.max": min(os.cpu_count(), PARTITIONS),
        "replication.factor": 3,
        "refresh.topics.interval.seconds": 2,
        **{f"{it}.enabled": "false" for it in ["emit.heartbeats", "emit.checkpoints", "emit.offset-syncs", "sync.topic.acls"]},
    }
    path = write_properties(directory / "mirror.properties", settings)
    return ["java", *KAFKA_JVM_OPTIONS, "-cp", f"{JARS}/*", "org.apache.kafka.connect.mirror.MirrorMaker", path, "--clusters", "quorate"]


@pytest.mark.parametrize("codec", ["none", "lz4"])
def test_the_first_copy_beside_mirror_maker(start_source, prepare_link, tmp_path, codec):
    """Both copy the same topic into the same three nodes. The CPU time of a copy is that of all processes except the source:
    the nodes for the link, and MirrorMaker and the nodes for MirrorMaker.

    Where they cannot be treated alike, the difference favors MirrorMaker: it has already copied another topic, so that its
    code is compiled, and its measurement begins only at its first record."""
    source = start_source(jvm=KAFKA_JVM_OPTIONS, settings={"log.segment.delete.delay.ms": 0})
    source.create_user("mirror")
    fill(source, "warm-up", COPIED_RECORDS // 2, codec)
    size = fill(source, "orders", COPIED_RECORDS, codec)
    record_figure("size at the source", size / 1e6, "MB")
    link = prepare_link(source, nodes=3, environment=QUORATE_SETTINGS)
    cluster = link.cluster

    with child_process(mirror_maker_command(source, cluster, codec, tmp_path)) as mirror_maker:
        pids = {"MirrorMaker": [mirror_maker.pid], "the nodes": cluster.pids(), "the source": source.pids()}
        all_pids = sum(pids.values(), [])

        def start_mirror_maker(topic):
            source.add_acls(*(acl("mirror", "TOPIC", topic, operation) for operation in ["READ", "DESCRIBE_CONFIGS"]))
            return CopyWatcher(cluster, f"kafka.{topic}", pids)

        start_mirror_maker("warm-up").wait_for(COPIED_RECORDS // 2)
        settle(all_pids, 20)
        link_rate, link_cpu = copy_with_link(link, "orders", size, "link")

        settle(all_pids, 20)
        watcher = start_mirror_maker("orders")
        first = watcher.wait_for(1)
        assert first.records < COPIED_RECORDS, "the copy is too short to be measured"
        rate, cpu = record_copy("MirrorMaker", first, watcher.wait_for(COPIED_RECORDS), size)

    cpu_ratio = link_cpu["the nodes"] / (cpu["MirrorMaker"] + cpu["the nodes"])
    record_figure("rate relative to MirrorMaker", link_rate / rate, "times")
    record_figure("CPU time relative to MirrorMaker", cpu_ratio, "times")
    assert not HAS_PROMISES or (link_rate >= rate and cpu_ratio <= 0.5)


def test_the_first_copy_over_a_long_round_trip(start_source, prepare_link):
    """The source has one broker, so each of the three nodes has one connection to it."""
    source = start_source(jvm=KAFKA_JVM_OPTIONS, is_behind_proxy=True)
    size = fill(source, "orders", COPIED_RECORDS, "none")
    link = prepare_link(source, nodes=3)
    settle(source.pids() + link.cluster.pids(), 20)
    with DelayingProxy(source, ROUND_TRIP_SECONDS):
        copy_with_link(link, "orders", size, "link")


def test_the_delay_of_a_record_when_the_link_has_caught_up(start_source, prepare_link):
    """The time from a producer's call at the source until a consumer of the mirror has the record."""
    source = start_source(jvm=KAFKA_JVM_OPTIONS)
    source.create_topic("orders", PARTITIONS)
    link = prepare_link(source, nodes=3)
    link.create("orders")
    link.sync()
    producer = source.producer()

    with Consumer({"bootstrap.servers": link.cluster.kafka_bootstrap, "group.id": "not-used", "enable.auto.commit": False}) as consumer:
        consumer.assign([TopicPartition("orders", number, 0) for number in range(PARTITIONS)])

        def measure(seconds):
            total = seconds * RECORDS_PER_SECOND
            began, sent, delays = time.monotonic(), 0, []
            while len(delays) < total:
                assert time.monotonic() < began + seconds + 60, f"only {len(delays)} of {total} records have arrived"
                # A record's time is that at which it was due, so that a slow producer cannot hide a delay.
                while sent < total and (due := began + sent / RECORDS_PER_SECOND) <= time.monotonic():
                    producer.produce("orders", str(due).ljust(RECORD_BYTES), partition=sent % PARTITIONS)
                    sent += 1
                delays += [time.monotonic() - float(record.value()) for record in consumer.consume(1_000, 0.001)]
            return delays

        measure(seconds=3)
        delays = measure(DELAY_SECONDS)

    percentiles = statistics.quantiles(delays, n=100)
    for name, seconds in [("p50", percentiles[49]), ("p99", percentiles[98]), ("longest", max(delays))]:
        record_figure(f"{name} delay", seconds * 1e3, "ms")
    assert not HAS_PROMISES or percentiles[98] < 1


def test_the_cpu_time_of_idle_mirrors(start_source, prepare_link):
    """Each mirror is a topic with one partition and one record. Their cost is the CPU time of all three nodes together, less
    that of the same nodes before the link existed."""
    raise_open_file_limit()
    source = start_source(nodes=3, jvm=KAFKA_JVM_OPTIONS)
    topics = [f"idle-{number}" for number in range(IDLE_MIRRORS)]
    results(source.admin.create_topics([NewTopic(topic, 1, 1, config={"min.insync.replicas": "1"}) for topic in topics], request_timeout=120))
    wait_until("the topics", lambda: source.partitions(topics[-1]))
    with source.producer() as producer:
        for topic in topics:
            producer.produce(topic, "record")
        assert producer.flush(120) == 0

    link = prepare_link(source, nodes=3)
    pids = {"the nodes": link.cluster.pids(), "the source": source.pids()}

    def measure(name):
        settle(sum(pids.values(), []), 30)
        before = {group: cpu_seconds(it) for group, it in pids.items()}
        time.sleep(IDLE_SECONDS)
        shares = {group: (cpu_seconds(it) - before[group]) / IDLE_SECONDS * 100 for group, it in pids.items()}
        for group, share in shares.items():
            record_figure(f"CPU time of {group} {name}", share, "% of a core")
        return shares["the nodes"]

    without_link = measure("without a link")
    link.create("idle-.*")
    link.sync()
    assert len(link.describe()["mirrors"]) == IDLE_MIRRORS
    cost = measure("with idle mirrors") - without_link

    record_figure("cost of the idle mirrors", cost, "% of a core")
    assert not link.errors()
    assert not HAS_PROMISES or cost < 5
