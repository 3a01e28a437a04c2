"""Every client copies a topic exactly once while nodes are killed and frozen, and Kafka Streams counts words. Meanwhile,
a `read_committed` consumer checks that it sees each committed record once, and no other.

The remaining tests end a transaction that its client has abandoned."""

import collections
import contextlib
import itertools
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import confluent_kafka
import pytest
from apache_kafka import JARS, java
from harness import wait_until
from java_programs import java_program
from tiers import by_tier, record_figure

CLIENTS = ["java-4", "java-3", "franz-go", "librdkafka", "kafka-python", "aiokafka"]
# The processes of each client. Each has its own topics.
PROCESSES = by_tier(1, 1, 4)
# The committed transactions of each process.
TRANSACTIONS = by_tier(100, 100, 5_000)
# How long Streams gets 1,000 records per second.
SECONDS_OF_STREAMS = by_tier(10, 10, 600)
SECONDS_BETWEEN_FAULTS = by_tier(8, 8, 20)
HERE = Path(__file__).parent
PARTITIONS = 3
# Seconds without a new output after which a client has failed.
PATIENCE = 120
# The longest timeout that a node allows by default. No wait in these tests lasts that long.
LONG_TIMEOUT_MS = 900_000


def java_source(name, first_jars=""):
    return ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", f"{first_jars}{JARS}/*", HERE / name]


def transactor_command(client):
    if client == "java-4":
        return java_program("Transactor")
    if client == "java-3":
        return java_source("Transactor.java", f"{JARS}/old/*:")
    if client == "franz-go":
        return [os.environ["FRANZ_GO_MEMBER"], "transact"]
    return [sys.executable, HERE / "transactor.py", client]


def create(cluster, *topics):
    for topic in topics:
        cluster.run("topic", "create", topic, "--partitions", PARTITIONS)


class Reader:
    """A committed reader. It counts the values of each topic, and keeps the last value of each key in `counts`."""

    def __init__(self, at, topics):
        settings = {"bootstrap.servers": at, "group.id": "not-used", "isolation.level": "read_committed", "log_level": 0}
        self.consumer = confluent_kafka.Consumer(settings)
        every = itertools.product(topics, range(PARTITIONS))
        self.consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for topic, partition in every])
        self.seen, self.counts = {topic: set() for topic in topics}, {}
        self.last_news = dict.fromkeys(topics, time.monotonic())

    def read(self, seconds=0.1):
        for record in self.consumer.consume(10_000, seconds):
            if record.error():
                continue
            topic, value = record.topic(), record.value()
            self.last_news[topic] = time.monotonic()
            if topic == "counts":
                self.counts[record.key().decode()] = int.from_bytes(value, "big")
                continue
            assert value != b"aborted" and value not in self.seen[topic], (topic, record.partition(), record.offset(), value)
            self.seen[topic].add(value)

    def close(self):
        self.consumer.close()

    def check_progress(self, topic):
        assert time.monotonic() < self.last_news[topic] + PATIENCE, f"{topic} stays at {len(self.seen[topic])} records"


class Copier:
    """A client that copies its topic. It is started again when it ends, as a supervisor would do."""

    def __init__(self, cluster, client, name):
        self.name = name
        self.command = [*transactor_command(client), cluster.kafka_bootstrap, name]
        self.topics = [f"{name}-out", f"{name}-too"]
        self.began = time.monotonic()
        self.starts = 0
        self.process = None

        create(cluster, f"{name}-in", *self.topics)
        lines = "".join(f"{number},{number}\n" for number in range(TRANSACTIONS))
        cluster.run("produce", f"{name}-in", "--key-separator", ",", stdin=lines)

    def is_done(self, reader):
        if all(len(reader.seen[topic]) == TRANSACTIONS for topic in self.topics):
            took = time.monotonic() - self.began
            print(f"{self.name}: {TRANSACTIONS} inputs with one output each, {self.starts} starts, {took:.0f} s", flush=True)
            return True
        if self.process is None or self.process.poll() is not None:
            self.process, self.starts = subprocess.Popen(self.command), self.starts + 1
        reader.check_progress(self.topics[0])
        return False


class Streams:
    """ExactlyOnce.java with its input."""

    topics = ["counts", "chained"]

    def __init__(self, cluster, directory):
        at = cluster.kafka_bootstrap
        create(cluster, "lines", "middle", *self.topics)
        self.process = subprocess.Popen([*java_source("ExactlyOnce.java"), at, directory])
        self.producer = confluent_kafka.Producer({"bootstrap.servers": at, "enable.idempotence": True, "log_level": 0})
        self.began, self.sent, self.expected = time.monotonic(), 0, collections.Counter()

    def is_done(self, reader):
        assert self.process.poll() is None, "a thread of Streams has died"
        while self.sent < min(time.monotonic() - self.began, SECONDS_OF_STREAMS) * 1_000:
            # The words make the line unique.
            words = [f"a{self.sent % 1_000}", f"b{self.sent // 1_000}"]
            self.producer.produce("lines", " ".join(words), key=str(self.sent))
            self.expected.update(words)
            self.sent += 1
        self.producer.poll(0)
        assert all(count <= self.expected[word] for word, count in reader.counts.items()), "a word was counted twice"
        reader.check_progress("counts")
        if len(reader.seen["chained"]) < SECONDS_OF_STREAMS * 1_000 or reader.counts != self.expected:
            return False
        print(f"Streams: {self.sent} lines counted and chained exactly once", flush=True)
        return True


def cause_faults(cluster, stop):
    """Kills and freezes one node after the other. Returns the number of faults."""
    faults = itertools.cycle([(cluster.kill, cluster.start), (cluster.pause, cluster.resume)])
    for count, (fault, repair) in enumerate(faults):
        if stop.wait(SECONDS_BETWEEN_FAULTS * random.uniform(0.5, 0.7)):
            return count
        node = count % 3 + 1
        fault(node)
        stop.wait(SECONDS_BETWEEN_FAULTS * 0.4)
        repair(node)


def run_until_complete(cluster, programs, faults):
    """Runs the programs until their outputs are complete. `faults` is the future of `cause_faults`."""
    topics = [topic for program in programs for topic in program.topics]
    with contextlib.closing(Reader(cluster.kafka_bootstrap, topics)) as reader:
        while programs:
            if faults.done():
                faults.result()
            reader.read()
            programs = [program for program in programs if not program.is_done(reader)]
        reader.read(1)


def test_all_clients_and_streams_process_each_record_exactly_once_while_nodes_fail(cluster, tmp_path):
    programs = [Copier(cluster, client, f"{client}-{number}") for client in CLIENTS for number in range(PROCESSES)]
    programs.append(Streams(cluster, tmp_path))

    stop = threading.Event()
    with ThreadPoolExecutor() as executor:
        faults = executor.submit(cause_faults, cluster, stop)
        try:
            run_until_complete(cluster, programs, faults)
        finally:
            stop.set()
            for process in filter(None, (program.process for program in programs)):
                process.kill()
                process.wait()

    print(f"{faults.result()} nodes were killed or frozen meanwhile")
    assert faults.result() > 0
    cluster.wait_in_sync(programs[0].topics[0])


def abandon_transaction(cluster, timeout_ms):
    """Leaves a transaction open at offset 0 of the topic `held`, and writes a plain record after it."""
    settings = {"transactional.id": "abandoned", "transaction.timeout.ms": timeout_ms, "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"bootstrap.servers": cluster.kafka_bootstrap})
    producer.init_transactions(PATIENCE)
    producer.list_topics("held", PATIENCE)

    errors = []
    producer.begin_transaction()
    producer.produce("held", "aborted", partition=0, on_delivery=lambda error, _: errors.append(error))
    producer.flush(PATIENCE)
    assert errors == [None]
    cluster.run("produce", "held", "--partition", 0, stdin="later\n")


def committed_values(cluster):
    return cluster.run("consume", "held", "--from", "beginning", "--exit-at-end").split()


def check_aborted(cluster):
    began = time.monotonic()
    assert wait_until("the leader's marker", lambda: committed_values(cluster)) == ["later"]
    record_figure("wait for the marker", time.monotonic() - began, "s")


@pytest.mark.quorate(topics={"held": PARTITIONS})
def test_kafkas_tool_finds_and_aborts_an_abandoned_transaction(cluster):
    def tool(*arguments):
        return java("org.apache.kafka.tools.TransactionsCommand", "--bootstrap-server", cluster.kafka_bootstrap, *arguments)

    abandon_transaction(cluster, LONG_TIMEOUT_MS)
    lines = tool("list").splitlines()
    assert any("abandoned" in line and "Ongoing" in line for line in lines), lines
    assert "held-0" in tool("describe", "--transactional-id", "abandoned")
    # The transaction blocks readers, but it does not count as hanging, because its producer is known.
    assert "held" not in tool("find-hanging", "--topic", "held", "--max-transaction-timeout", "0")
    assert committed_values(cluster) == []

    tool("abort", "--topic", "held", "--partition", "0", "--start-offset", "0")
    check_aborted(cluster)


@pytest.mark.quorate(topics={"held": PARTITIONS})
def test_the_command_line_lists_and_aborts_an_abandoned_transaction(cluster):
    abandon_transaction(cluster, LONG_TIMEOUT_MS)
    (transaction,) = [it for it in cluster.json("transaction", "list") if it["transactional_id"] == "abandoned"]
    assert transaction["partitions"] == [{"topic": "held", "partition": 0, "first_offset": 0, "held_back": 2}]
    assert committed_values(cluster) == []

    cluster.run("transaction", "abort", "abandoned")
    check_aborted(cluster)


@pytest.mark.quorate(topics={"held": PARTITIONS})
def test_an_abandoned_transaction_is_aborted_at_its_timeout(cluster):
    # The record must be written within the timeout, also on a busy machine.
    abandon_transaction(cluster, 8_000)
    check_aborted(cluster)
