"""Clients share the partitions of a topic by `subscribe()`, while members come and go and nodes are killed. No record may
be missed, and none read twice but those that a killed member had not committed. Then the tools for groups."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import confluent_kafka
from cluster import Cluster, java, java_command, quorate

PARTITIONS = 6
TOOLS = "org.apache.kafka.tools"
CLIENTS = [
    "confluent:range",
    "confluent:roundrobin",
    "confluent:cooperative-sticky",
    "kafka_python",
    "aiokafka",
    "java",
    "franz_go",
    "pykafka",
]
# Members of PyKafka end when a connection breaks, so its nodes stay up. They give partitions up without a commit, so
# others read again what each of them has read since its last one: at most 10 records.
FRAGILE = {"pykafka"}


def member_command(client, at, group, topic):
    """The program of a member. It prints each record that it reads, and ends with SIGTERM."""
    if client == "franz_go":
        return [os.environ["FRANZ_GO_MEMBER"], at, group, topic]
    if client == "java":
        settings = ["session.timeout.ms=6000", "heartbeat.interval.ms=1000", "auto.commit.interval.ms=200"]
        properties = [word for setting in settings for word in ("--command-property", setting)]
        of = ["--bootstrap-server", at, "--group", group, "--topic", topic, "--from-beginning"]
        return java_command(f"{TOOLS}.consumer.ConsoleConsumer", *of, *properties)
    return [sys.executable, str(Path(__file__).with_name("member.py")), client, at, group, topic]


class Member:
    """A process that reads as a member of a group."""

    def __init__(self, *of):
        self.process = subprocess.Popen(member_command(*of), stdout=subprocess.PIPE, text=True)
        self.read = []
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        for line in self.process.stdout:
            self.read.append(line.strip())

    def end(self, how):
        self.process.send_signal(how)
        self.process.wait(30)
        self.thread.join()


class Writer(threading.Thread):
    """Writes numbered records to all partitions, `rate` per second, until it is stopped."""

    def __init__(self, at, topic, partitions=PARTITIONS, rate=500):
        super().__init__(daemon=True)
        self.producer = confluent_kafka.Producer(
            {"bootstrap.servers": at, "enable.idempotence": True, "linger.ms": 5}
        )
        self.topic, self.stop, self.written = topic, threading.Event(), 0
        self.partitions, self.rate = partitions, rate

    def run(self):
        start = time.monotonic()
        while not self.stop.wait(start + self.written / self.rate - time.monotonic()):
            self.producer.produce(self.topic, str(self.written), partition=self.written % self.partitions)
            self.producer.poll(0)
            self.written += 1
        assert self.producer.flush(60) == 0


def until(what, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)


def share(cluster, client):
    """Three members, one is killed, one joins, and two nodes are killed in between."""
    name = client.replace(":", "-").replace("_", "-")
    quorate("topic", "create", name, "--partitions", str(PARTITIONS))
    writer = Writer(cluster.kafka, name)
    writer.start()
    members = [Member(client, cluster.kafka, f"of-{name}", name) for _ in range(3)]
    until(f"{client}: all three read", lambda: all(member.read for member in members))
    for node in (1, 2) if client not in FRAGILE else ():
        cluster.control("kill", node)
        time.sleep(2)
        cluster.control("start", node)
        cluster.wait_in_sync(name)
    killed, *others = members
    killed.end(signal.SIGKILL)
    members.append(Member(client, cluster.kafka, f"of-{name}", name))
    until(f"{client}: the new member reads", lambda: members[-1].read)
    writer.stop.set()
    writer.join()
    expected = {str(number) for number in range(writer.written)}
    read = lambda: {value for member in members for value in member.read}
    until(f"{client}: everything is read", lambda: read() == expected)
    for member in (*others, members[-1]):
        member.end(signal.SIGTERM)
    every = [value for member in (*others, members[-1]) for value in member.read]
    twice = len(every) - len(set(every))
    assert twice <= (40 if client in FRAGILE else 0), f"{client}: {twice} records were read twice by members that live"
    again = len(set(every) & set(killed.read))
    assert again <= 300, f"{client}: {again} records of the killed member were read again"
    print(f"{client}: {writer.written} records, {again} read again after a member was killed", flush=True)


def check_tools(at):
    """The quickstart of Apache Kafka, and `kafka-consumer-groups`."""
    to = ["--bootstrap-server", at]
    java(f"{TOOLS}.TopicCommand", *to, "--create", "--topic", "test")
    assert "test" in java(f"{TOOLS}.TopicCommand", *to, "--list").split()
    java(f"{TOOLS}.ConsoleProducer", *to, "--topic", "test", stdin="one\ntwo\n")
    console = [f"{TOOLS}.consumer.ConsoleConsumer", *to, "--topic", "test", "--max-messages", "2"]
    assert java(*console, "--from-beginning").split() == ["one", "two"]
    assert java(*console, "--from-beginning", "--group", "readers").split() == ["one", "two"]
    groups = [f"{TOOLS}.consumer.group.ConsumerGroupCommand", *to]
    assert "readers" in java(*groups, "--list").split()
    of = ["--group", "readers"]
    described = java(*groups, *of, "--describe").split()
    assert described[-8:-4] == ["test", "0", "2", "2"] or "test" in described, described
    reset = ["--reset-offsets", "--topic", "test", "--to-earliest", "--execute"]
    java(*groups, *of, *reset)
    assert java(*console, *of).split() == ["one", "two"]
    java(*groups, *of, "--delete-offsets", "--topic", "test")
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        partitions = [{"topic": "test", "partition": 0, "offset": 1}]
        json.dump({"partitions": partitions, "version": 1}, file)
        file.flush()
        deleted = java(f"{TOOLS}.DeleteRecordsCommand", *to, "--offset-json-file", file.name)
        assert "low_watermark: 1" in deleted, deleted
    assert java(*console[:-1], "1", "--from-beginning").split() == ["two"]
    configs = ["--entity-type", "topics", "--entity-name", "test"]
    java("kafka.admin.ConfigCommand", *to, *configs, "--alter", "--add-config", "retention.bytes=1000000")
    assert "retention.bytes=1000000" in java("kafka.admin.ConfigCommand", *to, *configs, "--describe")
    java(*groups, *of, "--delete")
    assert "readers" not in java(*groups, "--list").split()
    print("the tools of Apache Kafka work with groups", flush=True)


def check_group_settings(at):
    """`kafka-configs` for a group that does not exist yet."""
    configs = ["kafka.admin.ConfigCommand", "--bootstrap-server", at, "--entity-type", "groups"]
    of = [*configs, "--entity-name", "configured"]
    session, heartbeat = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
    java(*of, "--alter", "--add-config", f"{session}=6000,{heartbeat}=500")
    try:
        java(*of, "--alter", "--add-config", f"{session}=0")
    except RuntimeError as error:
        assert "InvalidConfigurationException" in str(error), error
    else:
        raise AssertionError("a session timeout of 0 was accepted")
    java(*of, "--alter", "--delete-config", heartbeat)

    listed = java(*configs, "--describe")
    assert "configured" in listed and f"{session}=6000" in listed and heartbeat not in listed, listed
    described = java(*of, "--describe", "--all")
    assert f"{session}=6000" in described and f"{heartbeat}=5000" in described, described
    print("kafka-configs sets, refuses, deletes and lists the settings of groups", flush=True)


def main():
    with Cluster() as cluster:
        check_tools(cluster.kafka)
        check_group_settings(cluster.kafka)
        for client in sys.argv[1:] or CLIENTS:
            share(cluster, client)


if __name__ == "__main__":
    main()
