"""Apache Kafka's tools for topics, settings, offsets and the cluster."""

import asyncio
import json
import re
import struct

import pytest
from apache_kafka import java
from confluent_kafka import Producer
from harness import wait_until
from wire import Connection, compact, string

TOPICS = "org.apache.kafka.tools.TopicCommand"
CONFIGS = "kafka.admin.ConfigCommand"
TOPIC_ENTITY = ["--entity-type", "topics", "--entity-name", "tools"]
ALL_BROKERS = ["--entity-type", "brokers", "--entity-default"]


@pytest.fixture
def tool(cluster):
    """A function that runs a tool against the cluster, and returns its output."""
    return lambda main, *arguments: java(main, "--bootstrap-server", cluster.kafka_bootstrap, *arguments)


def call(cluster, api, body, node=1):
    """Sends one request that the tools cannot send, and returns the response."""

    async def exchange():
        connection = await Connection.open(cluster.kafka_bootstrap.split(",")[node - 1])
        response = await connection.call(api, body)
        connection.close()
        return response

    return asyncio.run(exchange())


def test_kafka_topics_creates_extends_and_deletes_a_topic(tool):
    tool(TOPICS, "--create", "--topic", "tools", "--partitions", "3", "--config", "segment.ms=60000")
    tool(TOPICS, "--alter", "--topic", "tools", "--partitions", "6")
    description = tool(TOPICS, "--describe", "--topic", "tools")
    assert "PartitionCount: 6" in description
    assert "segment.ms=60000" in description

    tool(TOPICS, "--delete", "--topic", "tools")
    assert "tools" not in tool(TOPICS, "--list")


def test_kafka_topics_places_replicas_as_requested(tool):
    tool(TOPICS, "--create", "--topic", "chosen", "--replica-assignment", "1:2,3:1")
    tool(TOPICS, "--alter", "--topic", "chosen", "--partitions", "3", "--replica-assignment", "1:2,3:1,2:3")
    description = tool(TOPICS, "--describe", "--topic", "chosen")
    assert re.findall(r"Replicas: (\S+)", description) == ["1,2", "3,1", "2,3"]


def test_kafka_configs_changes_the_settings_of_a_topic(cluster, tool):
    cluster.run("topic", "create", "tools", "--config", "segment.ms=60000")
    tool(CONFIGS, *TOPIC_ENTITY, "--alter", "--add-config", "max.message.bytes=70000", "--delete-config", "segment.ms")
    description = tool(CONFIGS, *TOPIC_ENTITY, "--describe")
    assert "max.message.bytes=70000" in description
    assert "segment.ms" not in description


@pytest.mark.quorate(topics={"tools": 1})
def test_a_topic_inherits_a_default_that_kafka_configs_sets(tool):
    tool(CONFIGS, *ALL_BROKERS, "--alter", "--add-config", "log.retention.ms=-1")
    assert "log.retention.ms=-1" in tool(CONFIGS, *ALL_BROKERS, "--describe")
    inherited = "synonyms={DYNAMIC_DEFAULT_BROKER_CONFIG:log.retention.ms=-1, DEFAULT_CONFIG:log.retention.hours=168}"
    assert f" retention.ms=-1 sensitive=false {inherited}" in tool(CONFIGS, *TOPIC_ENTITY, "--describe", "--all")

    tool(CONFIGS, *ALL_BROKERS, "--alter", "--delete-config", "log.retention.ms")
    assert " retention.ms=604800000 " in tool(CONFIGS, *TOPIC_ENTITY, "--describe", "--all")


@pytest.mark.quorate(topics={"tools": 6})
def test_the_tools_for_partitions_work(tool):
    assert "tools:5:0" in tool("org.apache.kafka.tools.GetOffsetShell", "--topic", "tools")
    election = tool("org.apache.kafka.tools.LeaderElectionCommand", "--election-type", "preferred", "--all-topic-partitions")
    assert "error" not in election.lower()
    assert '"partition":"tools-5"' in tool("org.apache.kafka.tools.LogDirsCommand", "--describe", "--topic-list", "tools")
    assert "No partition reassignments found" in tool("org.apache.kafka.tools.reassign.ReassignPartitionsCommand", "--list")


def test_the_tools_describe_the_quorum_and_the_features(tool):
    quorum = tool("org.apache.kafka.tools.MetadataQuorumCommand", "describe", "--replication")
    assert quorum.count("Follower") == 2
    assert "Leader" in quorum
    tool("org.apache.kafka.tools.MetadataQuorumCommand", "describe", "--status")

    features = tool("org.apache.kafka.tools.FeatureCommand", "describe")
    assert "metadata.version" in features
    assert "4.3-IV0" in features


@pytest.mark.quorate(nodes=1)
def test_kafka_acls_reports_that_security_is_off(tool):
    with pytest.raises(RuntimeError, match="SecurityDisabledException"):
        tool("org.apache.kafka.tools.AclCommand", "--list")


@pytest.mark.quorate(nodes=1)
@pytest.mark.parametrize(("topic", "value", "code"), [("__cluster_metadata", string("1"), 42), ("new", b"\xff\xff", 40)])
def test_create_topics_refuses_a_reserved_name_and_a_null_setting(cluster, topic, value, code):
    new_topic = string(topic) + struct.pack(">ihii", 1, 1, 0, 1) + string("retention.ms") + value
    response = call(cluster, (19, 0), struct.pack(">i", 1) + new_topic + struct.pack(">i", 10_000))
    assert (response.number("i"), response.string(), response.number("h")) == (1, topic, code)
    assert topic not in cluster.run("topic", "list")


@pytest.mark.quorate(nodes=1)
def test_a_group_setting_has_its_default_among_its_synonyms(cluster, tool):
    group = ["--entity-type", "groups", "--entity-name", "tools"]
    tool(CONFIGS, *group, "--alter", "--add-config", "consumer.session.timeout.ms=50000")
    description = tool(CONFIGS, *group, "--describe", "--all")
    assert "consumer.session.timeout.ms=50000, DEFAULT_CONFIG:group.consumer.session.timeout.ms=45000}" in description
    assert "synonyms={DEFAULT_CONFIG:share.auto.offset.reset=latest}" in description


@pytest.mark.quorate(topics={"tools": 1})
def test_every_replica_describes_its_producers(cluster):
    producer = Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True})
    producer.produce("tools", b"record")
    assert producer.flush(60) == 0

    request = b"\0\2" + compact("tools") + b"\2" + struct.pack(">i", 0) + b"\0\0"
    for node in [1, 2, 3]:
        # The partition's error and message, one producer, and the tagged fields of four structures end the response.
        fields = struct.unpack(">hBBqiiqiq4x", call(cluster, (61, 0), request, node).content[-44:])
        error, _, _, _, _, last_sequence, _, coordinator_epoch, _ = fields
        assert (error, last_sequence, coordinator_epoch) == (0, 0, -1)


@pytest.mark.quorate(topics={"tools": 1})
def test_the_log_directory_of_a_draining_node_is_cordoned(cluster):
    cluster.run("broker", "drain", "1")
    wait_until("a cordoned directory", lambda: call(cluster, (35, 5), b"\0\0\0", node=1).content[-3] == 1)
    assert call(cluster, (35, 5), b"\0\0\0", node=2).content[-3] == 0


@pytest.mark.quorate(topics={"tools": 1})
def test_a_new_order_of_replicas_leaves_the_new_leader_to_an_election(cluster):
    def partition():
        return json.loads(cluster.run("topic", "describe", "tools", "--output", "json"))["partitions"][0]

    target = partition()["replicas"][::-1]
    change = b"\2" + compact("tools") + b"\2" + struct.pack(">iB3i", 0, 4, *target)
    call(cluster, (45, 0), b"\0" + struct.pack(">i", 10_000) + change + b"\0\0\0")
    wait_until("the preferred leader", lambda: partition()["leader"] == target[0])
    events = cluster.run("cluster", "events", "--all")
    assert "the preferred leader" in events, events


def test_an_unclean_election_on_request_needs_no_topic_setting(cluster, tool):
    def partition():
        return json.loads(cluster.run("topic", "describe", "tools", "--output", "json"))["partitions"][0]

    tool(TOPICS, "--create", "--topic", "tools", "--replica-assignment", "1:2", "--config", "min.insync.replicas=1")
    cluster.kill(2)
    wait_until("node 2 to leave the ISR", lambda: partition()["isr"] == [1])
    cluster.kill(1)
    cluster.start(2)
    wait_until("the loss of the leader", lambda: partition().get("leader") is None)

    election = ["--election-type", "unclean", "--topic", "tools", "--partition", "0"]
    assert "Successfully completed" in tool("org.apache.kafka.tools.LeaderElectionCommand", *election)
    wait_until("the new leader", lambda: partition().get("leader") == 2)


@pytest.mark.quorate(topics={"tools": 1})
def test_the_plan_that_kafka_reassign_partitions_saves_for_a_rollback_can_be_executed(tool, tmp_path):
    reassign = "org.apache.kafka.tools.reassign.ReassignPartitionsCommand"
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "tools", "partition": 0, "replicas": [1, 2]}]}))
    output = tool(reassign, "--execute", "--reassignment-json-file", plan)

    # This plan names the log directory of each replica.
    plan.write_text(next(line for line in output.splitlines() if line.startswith("{")))
    assert "Successfully started moving log directory" in tool(reassign, "--execute", "--reassignment-json-file", plan)
