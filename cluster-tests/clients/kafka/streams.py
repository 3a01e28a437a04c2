"""The word count of Kafka Streams runs while nodes are killed, and starts over without its local state, which it then
restores from its compacted topic. No word may be missing from the counts.

KILLS sets how often a node is killed (default 2)."""

import collections
import os
import random
import subprocess
import tempfile
import time

import confluent_kafka
from cluster import Cluster, java_command, quorate

KILLS = int(os.environ.get("KILLS", "2"))
# The example has these names.
INPUT, OUTPUT = "streams-plaintext-input", "streams-wordcount-output"
WORDS = [f"word{number}" for number in range(200)]
PARTITIONS = 3


class WordCount:
    """The application, with state of its own. It ends with the `with` block."""

    def __init__(self, cluster):
        self.cluster = cluster

    def __enter__(self):
        self.directory = tempfile.TemporaryDirectory()
        settings = f"{self.directory.name}/streams.properties"
        with open(settings, "w") as file:
            file.write(f"bootstrap.servers={self.cluster.kafka}\nstate.dir={self.directory.name}\n")
            # The next instance does not wait long for this one's partitions.
            file.write("commit.interval.ms=500\nsession.timeout.ms=6000\nheartbeat.interval.ms=1000\n")
        command = java_command("org.apache.kafka.streams.examples.wordcount.WordCountDemo", settings)
        self.process = subprocess.Popen(command)
        return self

    def __exit__(self, *_):
        self.process.terminate()
        try:
            self.process.wait(60)
        finally:
            self.process.kill()
            self.directory.cleanup()


class Counts:
    """The last count of each word that the application has written."""

    def __init__(self, at):
        self.of = {}
        self.consumer = confluent_kafka.Consumer({"bootstrap.servers": at, "group.id": "not-used"})
        self.consumer.assign([confluent_kafka.TopicPartition(OUTPUT, part, 0) for part in range(PARTITIONS)])

    def wait_for(self, expected, application):
        """Waits until no count is too low. Returns how many are too high: a count may include a line twice."""
        deadline = time.monotonic() + 120
        while any(self.of.get(word, 0) < count for word, count in expected.items()):
            assert application.process.poll() is None, "the application has ended"
            assert time.monotonic() < deadline, (len(self.of), sum(self.of.values()), sum(expected.values()))
            for message in self.consumer.consume(10_000, 0.5):
                assert not message.error(), message.error()
                self.of[message.key().decode()] = int.from_bytes(message.value(), "big")
        return sum(self.of[word] > count for word, count in expected.items())


def write(cluster, producer, expected, seconds):
    """Writes lines for some time."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        words = random.choices(WORDS, k=10)
        expected.update(words)
        producer.produce(INPUT, " ".join(words))
        producer.poll(0.001)


def main():
    expected = collections.Counter()
    with Cluster() as cluster:
        quorate("topic", "create", INPUT, "--partitions", str(PARTITIONS))
        quorate("topic", "create", OUTPUT, "--partitions", str(PARTITIONS), "--config", "cleanup.policy=compact")
        producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True})
        counts = Counts(cluster.kafka)
        with WordCount(cluster) as application:
            write(cluster, producer, expected, 1)
            counts.wait_for(expected, application)
            for kill in range(KILLS):
                node = cluster.leader(INPUT, kill % PARTITIONS)
                cluster.control("kill", node)
                write(cluster, producer, expected, 4)
                cluster.control("start", node)
                cluster.wait_in_sync(INPUT)
            too_high = counts.wait_for(expected, application)
            print(f"{sum(expected.values())} words counted with {KILLS} kills, {too_high} counts too high", flush=True)
        with WordCount(cluster) as application:
            write(cluster, producer, expected, 1)
            too_high = counts.wait_for(expected, application)
            print(f"{sum(expected.values())} words counted after a restore, {too_high} counts too high", flush=True)
        assert producer.flush(60) == 0


if __name__ == "__main__":
    main()
