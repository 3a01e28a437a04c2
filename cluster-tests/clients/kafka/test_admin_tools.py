"""Apache Kafka's tools for topics, settings, offsets and the cluster."""

import re

import pytest
from apache_kafka import java

TOPICS = "org.apache.kafka.tools.TopicCommand"
CONFIGS = "kafka.admin.ConfigCommand"
TOPIC_ENTITY = ["--entity-type", "topics", "--entity-name", "tools"]
ALL_BROKERS = ["--entity-type", "brokers", "--entity-default"]


@pytest.fixture
def tool(cluster):
    """A function that runs a tool against the cluster, and returns its output."""
    return lambda main, *arguments: java(main, "--bootstrap-server", cluster.kafka_bootstrap, *arguments)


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
