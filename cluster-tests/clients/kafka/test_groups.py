"""Consumer groups with the classic protocol, in every client library, and Apache Kafka's tools for groups."""

import collections
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from apache_kafka import java, java_command
from consumers import Java
from harness import wait_until
from managed_groups import Writer
from tiers import by_tier, record_figure

TOPIC = "shared"
PARTITIONS = 6
# Records per second.
RATE = by_tier(200, 200, 500)
TOOLS = "org.apache.kafka.tools"
# The clients of one test run at the same time, each in its own group, because most of the time is spent waiting.
CLIENTS = {
    "librdkafka": ["confluent:range", "confluent:roundrobin", "confluent:cooperative-sticky"],
    "kafka-python-and-aiokafka": ["kafka_python", "aiokafka"],
    "java-and-franz-go": ["java", "franz_go"],
}
# PyKafka gives up partitions without a commit, and its members commit every 10 records. A test has four of them.
PYKAFKA_DUPLICATES = 4 * 10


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

    def __init__(self, command):
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.records = []
        self.is_ended = False
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        for line in self.process.stdout:
            # A kill can cut the last line short.
            if line.endswith("\n"):
                self.records.append(int(line))

    def end(self, signal_number):
        self.is_ended = True
        self.process.send_signal(signal_number)
        self.process.wait(60)
        self.thread.join()


class Group:
    """The members of one client library. The first one is the victim, which the test kills."""

    def __init__(self, cluster, client):
        self.cluster, self.client = cluster, client
        self.name = client.replace(":", "-")
        self.members = []
        self.committed_by_victim = set()

    def add_member(self):
        self.members.append(Member(member_command(self.client, self.cluster.kafka_bootstrap, self.name, TOPIC)))

    def close(self):
        for member in self.members:
            member.end(signal.SIGKILL)

    def wait(self, description, condition):
        def is_met():
            for member in self.members:
                assert member.is_ended or member.process.poll() is None, f"a member of {self.name} has exited"
            return condition()

        wait_until(f"{description} in {self.name}", is_met, 120)

    def wait_until_reading(self):
        self.wait("a record of each member", lambda: all(member.records for member in self.members))

    def is_committed(self, records):
        offsets = self.cluster.json("group", "describe", self.name)["offsets"]
        committed = {offset["partition"]: int(offset.get("committed") or 0) for offset in offsets}
        return all(record // PARTITIONS < committed.get(record % PARTITIONS, 0) for record in records)

    def replace_victim(self):
        """Kills the victim while it reads, and notes records that it has certainly committed by then."""
        victim = self.members[0]
        self.committed_by_victim = set(victim.records)
        self.wait("the victim's commits", lambda: self.is_committed(self.committed_by_victim))
        victim.end(signal.SIGKILL)
        self.add_member()

    def wait_until_read(self, count):
        records = lambda: {record for member in self.members for record in member.records}
        self.wait(f"all {count} records", lambda: records() == set(range(count)))

    def check_duplicates(self, tolerance):
        victim, *survivors = self.members
        for member in survivors:
            member.end(signal.SIGTERM)

        counts = collections.Counter(record for member in survivors for record in member.records)
        duplicates = sorted((counts - collections.Counter(counts.keys())).elements())
        assert len(duplicates) <= tolerance, f"{self.name}: the survivors read {duplicates[:20]} twice"
        repeated = sorted(self.committed_by_victim & counts.keys())
        assert len(repeated) <= tolerance, f"{self.name}: the victim had committed {repeated[:20]}, which came again"
        record_figure(f"{self.name}: repeated records of the victim", len(counts.keys() & victim.records), "records")


def check_sharing(cluster, clients, nodes_to_kill, tolerance):
    """Each client has three members. After the nodes have restarted, one member is killed and a new one joins.

    No record may be missed. Only those that the killed member had not committed may come twice, and `tolerance` others."""
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(contextlib.closing(Writer(cluster.kafka_bootstrap, TOPIC, PARTITIONS, RATE)))
        groups = [stack.enter_context(contextlib.closing(Group(cluster, client))) for client in clients]
        writer.start()
        for group in groups:
            for _ in range(3):
                group.add_member()
        for group in groups:
            group.wait_until_reading()

        for node in nodes_to_kill:
            cluster.kill(node)
            time.sleep(2)
            cluster.start(node)
            cluster.wait_in_sync(TOPIC)

        for group in groups:
            group.replace_victim()
        for group in groups:
            group.wait_until_reading()
        writer.finish()

        for group in groups:
            group.wait_until_read(writer.written)
            group.check_duplicates(tolerance)


@pytest.mark.quorate(topics={TOPIC: PARTITIONS})
@pytest.mark.parametrize("clients", CLIENTS.values(), ids=CLIENTS)
def test_members_read_each_record_once_while_nodes_and_a_member_are_killed(cluster, clients):
    check_sharing(cluster, clients, nodes_to_kill=[1, 2], tolerance=0)


@pytest.mark.nightly
@pytest.mark.quorate(topics={TOPIC: PARTITIONS})
def test_pykafka_reads_every_record_while_a_member_is_killed(cluster):
    # PyKafka's members exit when a connection breaks, so the nodes stay up.
    check_sharing(cluster, ["pykafka"], nodes_to_kill=[], tolerance=PYKAFKA_DUPLICATES)


@pytest.fixture
def tools(cluster):
    """One JVM for all calls of Apache Kafka's administrative tools."""
    with Java(cluster.kafka_bootstrap) as tools:
        yield tools


def test_the_quickstart_of_apache_kafka_and_its_tools_work(cluster, tools, tmp_path):
    topic = ["--bootstrap-server", cluster.kafka_bootstrap, "--topic", "test"]
    group = ["--group", "readers"]

    def consume(count, *options):
        return java(f"{TOOLS}.consumer.ConsoleConsumer", *topic, "--max-messages", count, *options).split()

    tools.run(f"{TOOLS}.TopicCommand", "--create", "--topic", "test")
    assert "test" in tools.run(f"{TOOLS}.TopicCommand", "--list").split()
    java(f"{TOOLS}.ConsoleProducer", *topic, stdin="one\ntwo\n")
    assert consume(2, "--from-beginning") == ["one", "two"]

    assert consume(2, "--from-beginning", *group) == ["one", "two"]
    assert "readers" in tools.tool("--list").split()
    assert tools.committed("readers") == {("test", 0): 2}
    tools.tool(*group, "--reset-offsets", "--topic", "test", "--to-earliest", "--execute")
    assert consume(2, *group) == ["one", "two"]
    assert "Successful" in tools.tool(*group, "--delete-offsets", "--topic", "test")

    offsets = tmp_path / "offsets.json"
    offsets.write_text(json.dumps({"partitions": [{"topic": "test", "partition": 0, "offset": 1}], "version": 1}))
    assert "low_watermark: 1" in tools.run(f"{TOOLS}.DeleteRecordsCommand", "--offset-json-file", offsets)
    assert consume(1, "--from-beginning") == ["two"]

    configs = ["kafka.admin.ConfigCommand", "--entity-type", "topics", "--entity-name", "test"]
    tools.run(*configs, "--alter", "--add-config", "retention.bytes=1000000")
    assert "retention.bytes=1000000" in tools.run(*configs, "--describe")

    tools.tool(*group, "--delete")
    assert "readers" not in tools.tool("--list").split()


def test_kafka_configs_manages_the_settings_of_a_group_that_does_not_exist_yet(tools):
    all_groups = ["kafka.admin.ConfigCommand", "--entity-type", "groups"]
    group = [*all_groups, "--entity-name", "configured"]
    session, heartbeat = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"

    tools.run(*group, "--alter", "--add-config", f"{session}=6000,{heartbeat}=500")
    assert "InvalidConfigurationException" in tools.run(*group, "--alter", "--add-config", f"{session}=0", status=1)
    tools.run(*group, "--alter", "--delete-config", heartbeat)

    listing = tools.run(*all_groups, "--describe")
    assert "configured" in listing and f"{session}=6000" in listing and heartbeat not in listing
    description = tools.run(*group, "--describe", "--all")
    assert f"{session}=6000" in description and f"{heartbeat}=5000" in description
