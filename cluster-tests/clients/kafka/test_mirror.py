"""MirrorMaker 2 copies a topic from Apache Kafka, and later changes of its settings."""

import subprocess

import pytest
from apache_kafka import Kafka, java_command, write_properties
from harness import wait_until

TOPIC = "orders"
RECORDS = 1_000


@pytest.fixture
def source(tmp_path):
    """Apache Kafka with the topic and its records."""
    with Kafka(tmp_path) as kafka:
        create = ["--create", "--topic", TOPIC, "--partitions", "2", "--config", "segment.ms=60000"]
        kafka.tool("org.apache.kafka.tools.TopicCommand", *create)
        lines = "".join(f"{number}\n" for number in range(RECORDS))
        kafka.tool("org.apache.kafka.tools.ConsoleProducer", "--topic", TOPIC, stdin=lines)
        yield kafka


@pytest.fixture
def mirror_maker(cluster, source, tmp_path):
    settings = {
        "clusters": "source, target",
        "source.bootstrap.servers": source.at,
        "target.bootstrap.servers": cluster.kafka_bootstrap,
        "source->target.enabled": "true",
        "source->target.topics": TOPIC,
        "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
        "sync.topic.configs.interval.seconds": 1,
        "refresh.topics.interval.seconds": 1,
        "emit.heartbeats.enabled": "false",
        "offset-syncs.topic.replication.factor": 1,
        "source.offset.storage.replication.factor": 1,
        "source.config.storage.replication.factor": 1,
        "source.status.storage.replication.factor": 1,
    }
    path = write_properties(tmp_path / "mirror.properties", settings)
    with subprocess.Popen(java_command("org.apache.kafka.connect.mirror.MirrorMaker", path)) as process:
        yield process
        process.kill()


@pytest.mark.nightly
def test_mirror_maker_copies_records_and_settings_from_apache_kafka(cluster, source, mirror_maker):
    def wait_for(description, condition):
        def is_met():
            assert mirror_maker.poll() is None, "MirrorMaker has ended"
            return condition()

        wait_until(description, is_met, 120)

    def setting(name):
        return {it["name"]: it["value"] for it in cluster.json("topic", "describe", TOPIC)["settings"]}.get(name)

    def numbers():
        return sorted(map(int, cluster.run("consume", TOPIC, "--from", "beginning", "--exit-at-end").split()))

    wait_for("the topic", lambda: TOPIC in cluster.run("topic", "list"))
    wait_for("the topic's settings", lambda: setting("segment.ms") == "60000")
    wait_for("all records", lambda: len(numbers()) >= RECORDS)
    assert numbers() == list(range(RECORDS))

    changes = "retention.ms=7200000,preallocate=false"
    source.tool("kafka.admin.ConfigCommand", "--entity-type", "topics", "--entity-name", TOPIC, "--alter", "--add-config", changes)
    wait_for("the changed setting", lambda: setting("retention.ms") == "7200000")
