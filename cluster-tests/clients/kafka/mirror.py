"""MirrorMaker 2 copies a topic from Apache Kafka, and later changes of its settings."""

import json
import subprocess
import tempfile
import time

from cluster import Cluster, Kafka, java_command, quorate, write_properties

TOPIC = "orders"
RECORDS = 1_000


def settings_of(topic):
    described = json.loads(quorate("topic", "describe", topic, "--output", "json"))
    return {setting["name"]: setting["value"] for setting in described["settings"]}


def wait_for(what, check):
    deadline = time.monotonic() + 120
    while True:
        try:
            if check():
                return
            error = "not yet"
        except (RuntimeError, KeyError) as refused:
            error = refused
        assert time.monotonic() < deadline, f"{what}: {error}"
        time.sleep(0.5)


def main():
    with Cluster() as cluster, tempfile.TemporaryDirectory() as directory, Kafka(directory) as source:
        create = ["--create", "--topic", TOPIC, "--partitions", "2", "--config", "segment.ms=60000"]
        source.tool("org.apache.kafka.tools.TopicCommand", *create)
        lines = "".join(f"{number}\n" for number in range(RECORDS))
        source.tool("org.apache.kafka.tools.ConsoleProducer", "--topic", TOPIC, stdin=lines)
        settings = {
            "clusters": "source, target",
            "source.bootstrap.servers": source.at,
            "target.bootstrap.servers": cluster.kafka,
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
        settings = write_properties(f"{directory}/mirror.properties", settings)
        mirror = subprocess.Popen(java_command("org.apache.kafka.connect.mirror.MirrorMaker", settings))
        try:
            wait_for("the topic's settings", lambda: settings_of(TOPIC)["segment.ms"] == "60000")

            def has_all():
                read = quorate("consume", TOPIC, "--from", "beginning", "--exit-at-end")
                return sorted(map(int, read.split())) == list(range(RECORDS))

            wait_for("all records", has_all)
            print(f"MirrorMaker 2 copied {RECORDS} records", flush=True)
            changes = "retention.ms=7200000,preallocate=false"
            change = ["--entity-type", "topics", "--entity-name", TOPIC, "--alter", "--add-config", changes]
            source.tool("kafka.admin.ConfigCommand", *change)
            wait_for("a changed setting", lambda: settings_of(TOPIC)["retention.ms"] == "7200000")
            print("MirrorMaker 2 copied a change of the settings", flush=True)
        finally:
            mirror.terminate()
            mirror.wait(timeout=60)


if __name__ == "__main__":
    main()
