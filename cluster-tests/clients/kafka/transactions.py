"""Every client copies a topic exactly once while nodes are killed and frozen, and Kafka Streams counts words. All the
time, a committed reader checks that it sees each committed record once, and no other. Then the tools find and end the
transaction of a client that was killed.

TRANSACTIONS  committed transactions of each process (default 100)
PROCESSES  processes of each client, each with topics of its own (default 1)
SECONDS_OF_STREAMS  how long Streams gets 1,000 records a second (default 10; 0 leaves it out)
PAUSE  seconds between two faults (default 8)
CLIENTS  which of them run, separated by commas (default: all)"""

import collections
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import confluent_kafka
from cluster import JARS, Cluster, java, quorate
from secured import until

TRANSACTIONS = int(os.environ.get("TRANSACTIONS", "100"))
PROCESSES = int(os.environ.get("PROCESSES", "1"))
SECONDS_OF_STREAMS = int(os.environ.get("SECONDS_OF_STREAMS", "10"))
PAUSE = float(os.environ.get("PAUSE", "8"))
HERE = Path(__file__).parent
PARTITIONS = 3
# Seconds without a new output after which a client has failed.
PATIENCE = 120


def java_source(name, first_jars=""):
    return ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", f"{first_jars}{JARS}/*", HERE / name]


COMMANDS = {
    "java-4": java_source("Transactor.java"),
    "java-3": java_source("Transactor.java", f"{JARS}/old/*:"),
    "franz-go": [os.environ["FRANZ_GO_MEMBER"], "transact"],
} | {name: [sys.executable, HERE / "transactor.py", name] for name in ["librdkafka", "kafka-python", "aiokafka"]}


def create(*topics):
    for topic in topics:
        quorate("topic", "create", topic, "--partitions", str(PARTITIONS))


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

    def check_progress(self, topic):
        assert time.monotonic() < self.last_news[topic] + PATIENCE, f"{topic} stays at {len(self.seen[topic])} records"


class Copier:
    """A client that copies its topic. It is started again when it ends, as a supervisor would do."""

    def __init__(self, name, command):
        self.name, self.command, self.starts, self.process = name, command, 0, None
        self.topics, self.began = [f"{name}-out", f"{name}-too"], time.monotonic()
        create(f"{name}-in", *self.topics)
        lines = "".join(f"{number},{number}\n" for number in range(TRANSACTIONS))
        quorate("produce", f"{name}-in", "--key-separator", ",", stdin=lines)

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

    def __init__(self, at, directory):
        create("lines", "middle", *self.topics)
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


def cause_faults(cluster, stop, done):
    """Kills and freezes one node after the other."""
    for node, (fault, repair) in zip(itertools.cycle([1, 2, 3]), itertools.cycle([("kill", "start"), ("pause", "resume")])):
        if stop.wait(PAUSE * random.uniform(0.5, 0.7)):
            return
        cluster.control(fault, node)
        stop.wait(PAUSE * 0.4)
        cluster.control(repair, node)
        done.append(fault)


def run_all(cluster, programs):
    """Runs programs until their outputs are complete."""
    reader = Reader(cluster.kafka, [topic for program in programs for topic in program.topics])
    stop, faults, running = threading.Event(), [], list(programs)
    thread = threading.Thread(target=cause_faults, args=(cluster, stop, faults))
    thread.start()
    try:
        while running:
            reader.read()
            running = [program for program in running if not program.is_done(reader)]
        reader.read(1)
    finally:
        stop.set()
        for process in filter(None, (program.process for program in programs)):
            process.kill()
    thread.join()
    print(f"{len(faults)} nodes were killed or frozen meanwhile", flush=True)


def nothing_hangs(cluster):
    create("held")

    def abandon(name, timeout_ms):
        settings = {"bootstrap.servers": cluster.kafka, "transactional.id": name, "transaction.timeout.ms": timeout_ms}
        producer = confluent_kafka.Producer(settings | {"log_level": 0})
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce("held", "aborted", partition=0)
        producer.flush()
        quorate("produce", "held", "--partition", "0", stdin=f"after {name}\n")

    def is_readable(name):
        return f"after {name}" in quorate("consume", "held", "--from", "beginning", "--exit-at-end")

    def tool(*arguments):
        return java("org.apache.kafka.tools.TransactionsCommand", "--bootstrap-server", cluster.kafka, *arguments)

    abandon("first", 300_000)
    (listed,) = [it for it in json.loads(quorate("transaction", "list", "--output", "json")) if it["transactional_id"] == "first"]
    assert listed["partitions"] == [{"topic": "held", "partition": 0, "first_offset": 0, "held_back": 2}], listed
    assert any("first" in line and "Ongoing" in line for line in tool("list").splitlines())
    assert "held-0" in tool("describe", "--transactional-id", "first")
    # It is held up, but its producer is known: it does not hang.
    assert "held" not in tool("find-hanging", "--topic", "held", "--max-transaction-timeout", "0")
    assert not is_readable("first")
    tool("abort", "--topic", "held", "--partition", "0", "--start-offset", "0")
    until("the leader's marker", lambda: is_readable("first"), 2)
    abandon("second", 300_000)
    quorate("transaction", "abort", "second")
    until("the leader's marker", lambda: is_readable("second"), 2)
    abandon("third", 2_000)
    time.sleep(3)
    assert is_readable("third")
    assert "aborted" not in quorate("consume", "held", "--from", "beginning", "--exit-at-end")
    print("abandoned transactions end by Kafka's tool, by ours, and at their timeout", flush=True)


def main():
    clients = filter(None, os.environ.get("CLIENTS", ",".join(COMMANDS)).split(","))
    names = {f"{client}-{number}": client for client in clients for number in range(PROCESSES)}
    with Cluster() as cluster, tempfile.TemporaryDirectory() as directory:
        programs = [Copier(name, [*COMMANDS[client], cluster.kafka, name]) for name, client in names.items()]
        run_all(cluster, programs + [Streams(cluster.kafka, directory) for _ in range(SECONDS_OF_STREAMS > 0)])
        cluster.wait_in_sync(programs[0].topics[0] if programs else "lines")
        nothing_hangs(cluster)


if __name__ == "__main__":
    main()
