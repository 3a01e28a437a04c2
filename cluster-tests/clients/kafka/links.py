"""The commands of a link, and the comparison of its mirrors with their source."""

import itertools
import json
import re
import subprocess
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from harness import COMMAND_SECONDS, wait_until
from link_source import write


class Record(NamedTuple):
    offset: int
    #: The timestamp's type and value.
    timestamp: tuple
    key: bytes
    value: bytes
    headers: list


class Log(NamedTuple):
    """What a consumer sees of a partition."""

    start: int
    end: int
    records: list


def read_logs(cluster, topic, isolation="read_committed"):
    """Reads each partition of a topic to its end, from Apache Kafka or Quorate."""
    settings = {
        "bootstrap.servers": cluster.kafka_bootstrap,
        "group.id": "not-used",
        "enable.auto.commit": False,
        "isolation.level": isolation,
        "enable.partition.eof": True,
        "check.crcs": True,
        "fetch.wait.max.ms": 50,
        "fetch.queue.backoff.ms": 10,
        "log_level": 0,
    }
    with Consumer(settings) as consumer:
        count = len(consumer.list_topics(topic, 60).topics[topic].partitions)
        assert count > 0, f"{topic} does not exist at {cluster.kafka_bootstrap}"
        partitions = [TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(count)]
        logs = [Log(*consumer.get_watermark_offsets(partition, 60), []) for partition in partitions]

        consumer.assign(partitions)
        unfinished = set(range(count))
        while unfinished:
            message = consumer.poll(60)
            assert message is not None, f"the partitions {unfinished} of {topic} have returned nothing for 60 s"
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                unfinished.discard(message.partition())
            else:
                record = Record(message.offset(), message.timestamp(), message.key(), message.value(), message.headers())
                logs[message.partition()].records.append(record)
    return logs


def values(log):
    return [record.value.decode() for record in log.records]


def latest_records(records):
    """The last record of each key, including tombstones."""
    return sorted({record.key: record for record in records}.values())


class Link:
    """A link from a `Source` to a `Cluster`, whose nodes read its credentials from the directory `credentials`."""

    NAME = "old"

    def __init__(self, source, cluster, credentials):
        self.source = source
        self.cluster = cluster
        self.credentials = credentials
        self.source_options = ["--source", source.link_bootstrap]

    def run(self, command, *arguments):
        """Runs `quorate link COMMAND`, which must succeed, and returns its output."""
        return self.cluster.run("link", command, self.NAME, *arguments)

    def attempt(self, command, *arguments):
        """Runs `quorate link COMMAND`, and returns the completed process."""
        command = self.cluster.command("link", command, self.NAME, *arguments)
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_SECONDS)

    def check_fails(self, pattern, command, *arguments):
        """Runs a command, which must fail with a message that matches the pattern."""
        result = self.attempt(command, *arguments)
        output = result.stdout + result.stderr
        assert result.returncode != 0 and re.search(pattern, output), f"link {command} should fail with {pattern!r}: {output}"
        print(f"link {command} failed as expected: {output}")

    def create(self, topics, *options):
        self.run("create", *self.source_options, "--topics", topics, *options)

    def sync(self):
        self.run("sync", "--timeout", "50s")

    def promote(self, *options):
        self.run("promote", "--yes", *options)

    def describe(self):
        return json.loads(self.attempt("describe", "--partitions", "--output", "json").stdout)

    def partitions(self, topic):
        """The description of each partition of a mirror, or nothing if it does not exist yet."""
        mirrors = self.describe()["mirrors"]
        return [partition for mirror in mirrors if mirror["name"] == topic for partition in mirror["partitions"]]

    def errors(self):
        """All errors that `link describe` shows: those of the nodes, partitions, groups and skipped topics."""
        description = self.describe()
        partitions = [partition for mirror in description["mirrors"] for partition in mirror["partitions"]]
        errors = description["problems"] + [partition.get(kind) for partition in partitions for kind in ["problem", "failure"]]
        errors += [it.get("reason") for it in description["groups"] + description["skipped_topics"]]
        return [error for error in errors if error]

    def wait_for_error(self, pattern):
        """Waits until `link describe` shows an error that matches the pattern."""
        _wait_for_match(pattern, self.errors)

    def wait_for_failure(self, topic, pattern, partition=0):
        _wait_for_match(pattern, lambda: [it.get("failure") or "" for it in self.partitions(topic)[partition : partition + 1]])

    def findings(self):
        """The findings of `cluster status`, each as one text. A critical one begins with `critical`."""
        findings = json.loads(self.cluster.status("--output", "json"))["findings"]
        return [f"{'critical' if it['critical'] else 'warning'}: {it['summary']} {it['details']} {it['advice']}" for it in findings]

    def wait_for_finding(self, pattern):
        _wait_for_match(pattern, self.findings)

    def write_here(self, topic, values, partition=0):
        """Writes to the link's own cluster."""
        with Producer({"bootstrap.servers": self.cluster.kafka_bootstrap, "enable.idempotence": True}) as producer:
            write(producer, topic, values, partition)

    def check_equal(self, topic, select=list):
        """Compares the log starts, the ends and the committed records that `select` keeps. Returns the source's logs.

        The mirror must also have no further records for a `read_uncommitted` consumer (I60, I61)."""
        source_logs = read_logs(self.source, topic)
        for isolation in ["read_committed", "read_uncommitted"]:
            mirror_logs = read_logs(self.cluster, topic, isolation)
            assert [log[:2] for log in mirror_logs] == [log[:2] for log in source_logs], f"the offsets of {topic} differ"

            for partition, (original, mirror) in enumerate(zip(source_logs, mirror_logs)):
                for expected, copy in itertools.zip_longest(select(original.records), select(mirror.records)):
                    if copy != expected:
                        raise AssertionError(f"{topic}-{partition} has {str(copy):.300} in place of {str(expected):.300}")
        return source_logs


def _wait_for_match(pattern, read_texts):
    texts = []

    def find():
        texts[:] = read_texts()
        return next((text for text in texts if re.search(pattern, text, re.DOTALL)), None)

    try:
        print("found as expected:", wait_until(repr(pattern), find, 120, interval=0.2))
    except TimeoutError as error:
        raise TimeoutError(f"{error}, but found {texts}") from None
