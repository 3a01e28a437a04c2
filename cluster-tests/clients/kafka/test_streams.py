"""The word count example of Kafka Streams, which processes each line at least once."""

import collections
import contextlib
import random
import subprocess
import tempfile
import time

import confluent_kafka
import pytest
from apache_kafka import java_command
from consumers import check_newcomers_are_refused
from tiers import by_tier

pytestmark = pytest.mark.nightly

KILLS = by_tier(1, 2, 10)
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
            file.write(f"bootstrap.servers={self.cluster.kafka_bootstrap}\nstate.dir={self.directory.name}\n")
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

    def close(self):
        self.consumer.close()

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


def write(producer, expected, seconds):
    """Writes lines for some time."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        words = random.choices(WORDS, k=10)
        expected.update(words)
        producer.produce(INPUT, " ".join(words))
        producer.poll(0.001)


@pytest.fixture
def producer(cluster):
    return confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True})


@pytest.fixture
def counts(cluster):
    """Creates the topics, and reads the output."""
    cluster.run("topic", "create", INPUT, "--partitions", PARTITIONS)
    cluster.run("topic", "create", OUTPUT, "--partitions", PARTITIONS, "--config", "cleanup.policy=compact")
    with contextlib.closing(Counts(cluster.kafka_bootstrap)) as counts:
        yield counts


def test_no_word_is_missing_after_kills_and_a_restore_of_the_state(cluster, producer, counts):
    expected = collections.Counter()
    with WordCount(cluster) as application:
        write(producer, expected, 1)
        counts.wait_for(expected, application)
        for kill in range(KILLS):
            node = cluster.leader(INPUT, kill % PARTITIONS)
            cluster.kill(node)
            write(producer, expected, 4)
            cluster.start(node)
            cluster.wait_in_sync(INPUT)
        too_high = counts.wait_for(expected, application)
        print(f"{sum(expected.values())} words counted with {KILLS} kills, {too_high} counts too high")

    # This instance has no local state, so it restores the counts from their compacted topic.
    with WordCount(cluster) as application:
        write(producer, expected, 1)
        too_high = counts.wait_for(expected, application)
        print(f"{sum(expected.values())} words counted after a restore, {too_high} counts too high")
    assert producer.flush(60) == 0


def test_members_with_the_new_protocol_cannot_join_the_group_of_streams(cluster, producer, counts):
    expected = collections.Counter()
    with WordCount(cluster) as application:

        def count_words(seconds):
            write(producer, expected, seconds)
            assert counts.wait_for(expected, application) == 0, "words were counted twice"

        count_words(0.1)
        check_newcomers_are_refused(cluster, "streams-wordcount", INPUT, lambda: count_words(2))
