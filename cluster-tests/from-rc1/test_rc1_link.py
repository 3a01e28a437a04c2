"""Moves a running cluster of 1.0.0-rc.1 to the build under test, by the steps in CHANGELOG.md."""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import time
import urllib.request
from collections.abc import Callable, Iterable
from http import HTTPStatus
from pathlib import Path

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from harness import BINARY, Cluster, run, wait_until
from link_source import results
from links import Log, latest_records, read_logs
from tiers import record_figure
from writers import PARTITIONS, TOPIC, Confluent, check_stored_once

OLD_BINARY = os.environ["OLD_BINARY"]
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
RECORDS_PER_WRITE = 2000
#: The log start of the first partition of `trimmed`. It lies inside a batch.
LOG_START = 123

#: The number of partitions of each topic, and its settings.
TOPICS: dict[str, tuple[int, dict[str, str]]] = {
    TOPIC: (PARTITIONS, {}),
    "orders": (4, {"retention.ms": "2592000000", "max.message.bytes": "2000000", "min.insync.replicas": "3"}),
    "stamped": (2, {"message.timestamp.type": "LogAppendTime", "compression.type": "zstd", "durability": "page-cache"}),
    "addresses": (2, {"cleanup.policy": "compact", "delete.retention.ms": "172800000", "segment.ms": "100"}),
    "payments": (3, {"message.timestamp.after.max.ms": "60000"}),
    "trimmed": (2, {"retention.bytes": "1073741824"}),
    "history": (1, {"remote.storage.enable": "true", "local.retention.ms": "1", "segment.ms": "100"}),
    "jobs": (1, {}),
    "empty": (1, {}),
}
#: The settings above that a link does not copy, in the order in which they can be entered again.
LOCAL_SETTINGS = ["min.insync.replicas", "durability", "segment.ms", "remote.storage.enable", "local.retention.ms"]
#: The committed offset of each group, by topic and partition.
GROUPS: dict[str, dict[tuple[str, int], int]] = {
    "billing": {("orders", 0): 17, ("orders", 1): 0, ("orders", 2): 2500, ("orders", 3): 999},
    "audit": {("payments", 0): 150, ("addresses", 1): 40, ("trimmed", 0): LOG_START + 1, ("history", 0): 5},
}

type StartCluster = Callable[..., Cluster]
#: The key and the value of a record, by topic, partition and offset.
type Records = dict[tuple[str, int, int], tuple[bytes | None, bytes | None]]


def write(producer: Producer, topic: str, pairs: Iterable[tuple[str, str | None]]) -> Records:
    """Spreads keys and values over the partitions, and returns where each was acknowledged."""
    deliveries: list[tuple[KafkaError | None, Message]] = []
    for number, (key, value) in enumerate(pairs):
        headers = [("number", str(number).encode()), ("binary", b"\x00\xff"), ("null", None)]
        partition = number % TOPICS[topic][0]
        producer.produce(topic, value, key, partition, headers=headers, on_delivery=lambda *it: deliveries.append(it))

    assert producer.flush(120) == 0
    assert not any(error for error, _ in deliveries)
    return {(topic, it.partition(), it.offset()): (it.key(), it.value()) for _, it in deliveries}


def numbered(prefix: str, count: int = RECORDS_PER_WRITE) -> list[tuple[str, str | None]]:
    return [(f"key {number}", f"{prefix} {number}") for number in range(count)]


def producer_for(cluster: Cluster, settings: dict[str, str] | None = None) -> Producer:
    return Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True} | (settings or {}))


def create_topics(old: Cluster) -> None:
    old.run("cluster", "set", "store-interval=1s")
    for topic, (partitions, settings) in TOPICS.items():
        flags = [f"--config={name}={value}" for name, value in settings.items()]
        old.run("topic", "create", topic, "--partitions", partitions, *flags)
        old.wait_in_sync(topic)


def write_with_each_codec(old: Cluster) -> Records:
    records: Records = {}
    for codec in CODECS:
        with producer_for(old, {"compression.type": codec}) as producer:
            for topic in ["orders", "stamped", "trimmed", "history"]:
                records |= write(producer, topic, numbered(codec))

    old.run("topic", "delete-records", "trimmed", "--partition", 0, "--before", LOG_START, "--yes")
    return {place: pair for place, pair in records.items() if place[:2] != ("trimmed", 0) or place[2] >= LOG_START}


def write_transactions(old: Cluster) -> Records:
    """Commits every other transaction, and aborts the last. Returns the committed records."""
    records: Records = {}
    with producer_for(old, {"transactional.id": "payer"}) as producer:
        producer.init_transactions(120)
        for number in range(10):
            producer.begin_transaction()
            transaction = write(producer, "payments", numbered(f"transaction {number}", 300))
            if number % 2 == 0:
                producer.commit_transaction(120)
                records |= transaction
            else:
                producer.abort_transaction(120)
    return records


def write_and_compact(old: Cluster) -> Records:
    """Overwrites and deletes keys until compaction has left gaps. Returns the last record of each key."""
    with producer_for(old) as producer:
        write(producer, "addresses", numbered("outdated", 100))
        records = write(
            producer, "addresses", numbered("current", 100)[:80] + [(f"key {n}", None) for n in range(80, 100)]
        )
        numbers = itertools.count()

        def is_compacted() -> bool:
            # Only closed segments are compacted, and a write closes one.
            records.update(write(producer, "addresses", [(f"later {next(numbers)}", "x") for _ in range(2)]))
            return sum(len(log.records) for log in read_logs(old, "addresses")) == len(records)

        wait_until("the compaction of addresses", is_compacted, 120, interval=0.5)
    return records


def wait_for_remote_records(old: Cluster) -> None:
    """Waits until the first records of `history` are only in the object store."""

    def is_remote() -> bool:
        (partition,) = old.json("topic", "describe", "history")["partitions"]
        return partition["log"]["remote"]["local_start"] > 0

    wait_until("the nodes to delete uploaded records", is_remote, 120, interval=0.5)


def commit_offsets(old: Cluster) -> None:
    for group, offsets in GROUPS.items():
        with Consumer({"bootstrap.servers": old.kafka_bootstrap, "group.id": group}) as consumer:
            partitions = [TopicPartition(*partition, offset) for partition, offset in offsets.items()]
            consumer.commit(offsets=partitions, asynchronous=False)


def offsets_of(cluster: Cluster, group: str) -> dict[tuple[str, int], int]:
    admin = AdminClient({"bootstrap.servers": cluster.kafka_bootstrap})
    (response,) = results(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
    return {(it.topic, it.partition): it.offset for it in response.topic_partitions}


def settings_of(cluster: Cluster, topic: str) -> dict[str, str]:
    """Returns the effective value of every setting, including the defaults."""
    admin = AdminClient({"bootstrap.servers": cluster.kafka_bootstrap})
    (entries,) = results(admin.describe_configs([ConfigResource("topic", topic)]))
    return {name: entry.value for name, entry in entries.items()}


def differing_settings(old: Cluster, new: Cluster, topic: str) -> set[str]:
    return {name for name, _ in settings_of(old, topic).items() - settings_of(new, topic).items()}


def enter_local_settings(old: Cluster, new: Cluster) -> None:
    """Checks that the link has copied all other settings of the topics, and enters those that it has not."""
    for topic, (_, settings) in TOPICS.items():
        names = [name for name in LOCAL_SETTINGS if name in settings]
        wait_until(f"the settings of {topic}", lambda t=topic, n=names: differing_settings(old, new, t) == set(n))
        if names:
            new.run("topic", "alter", topic, *(f"--config={name}={settings[name]}" for name in names))


def check_records(old: Cluster, new: Cluster, topic: str, acknowledged: Records) -> list[Log]:
    """Compares a topic in both clusters, and with what its producers were told. Returns the new cluster's logs."""
    old_logs = read_logs(old, topic)
    new_logs = read_logs(new, topic)
    assert [(log.start, log.end) for log in new_logs] == [(log.start, log.end) for log in old_logs]
    assert read_logs(new, topic, "read_uncommitted") == new_logs, f"{topic} has aborted records"

    select = latest_records if topic == "addresses" else list
    for old_log, new_log in zip(old_logs, new_logs, strict=True):
        assert select(new_log.records) == select(old_log.records)

    if topic != TOPIC:
        stored = {(topic, n, it.offset): (it.key, it.value) for n, log in enumerate(new_logs) for it in log.records}
        assert stored == {place: pair for place, pair in acknowledged.items() if place[0] == topic}
    return new_logs


def check_writable(new: Cluster, topic: str, logs: list[Log]) -> None:
    with producer_for(new) as producer:
        records = write(producer, topic, numbered("after the promotion", len(logs)))
    assert sorted(records) == [(topic, partition, log.end) for partition, log in enumerate(logs)]


def create_link(old: Cluster, new: Cluster) -> None:
    # `quorate dev` creates this topic in both clusters, and a link never adopts an existing one.
    new.run("topic", "delete", "demo", "--yes")
    print(new.run("link", "check", "rc1", "--source", old.kafka_bootstrap))
    new.run("link", "create", "rc1", "--source", old.kafka_bootstrap, "--topics", ".*", "--groups", ".*")


def status_of_read(cluster: Cluster, topic: str, cursor: str) -> int:
    """Returns the status of an HTTP read that continues at a cursor."""
    with contextlib.closing(http.client.HTTPConnection(cluster.addresses[1], timeout=60)) as connection:
        connection.request("GET", f"/v1/topics/{topic}/records?cursor={cursor}")
        return connection.getresponse().status


def cursor_of(cluster: Cluster, topic: str) -> str:
    with urllib.request.urlopen(f"http://{cluster.addresses[1]}/v1/topics/{topic}/records", timeout=60) as page:
        return json.load(page)["cursor"]


def work(cluster: Cluster, *options: str) -> list[str]:
    """Finishes jobs of the queue `mailers`, and returns them."""
    return cluster.run("consume", "jobs", "--queue", "mailers", *options).splitlines()


def test_a_link_keeps_records_settings_and_offsets(start_cluster: StartCluster) -> None:
    old = start_cluster(binary=OLD_BINARY)
    create_topics(old)
    acknowledged = write_with_each_codec(old) | write_transactions(old) | write_and_compact(old)
    wait_for_remote_records(old)
    commit_offsets(old)

    with producer_for(old) as producer:
        acknowledged |= write(producer, "jobs", numbered("job", 5))
    assert work(old, "--from", "beginning", "--max", "2") == ["job 0", "job 1"]

    new = start_cluster()
    with Confluent(old.kafka_bootstrap) as writer:
        writer.wait_for_writes()
        started = time.monotonic()
        create_link(old, new)
        new.run("link", "sync", "rc1", "--timeout", "100s")
        record_figure("first copy", time.monotonic() - started, "s")

        enter_local_settings(old, new)
        writer.wait_for_writes()

    started = time.monotonic()
    new.run("link", "promote", "rc1", "--yes")
    record_figure("promotion", time.monotonic() - started, "s")

    check_stored_once(new.kafka_bootstrap, [writer])
    logs = {topic: check_records(old, new, topic, acknowledged) for topic in TOPICS}
    record_figure("records", sum(len(log.records) for log in itertools.chain(*logs.values())), "records")
    assert logs["trimmed"][0].start == LOG_START
    assert {topic: differing_settings(old, new, topic) for topic in TOPICS} == {topic: set() for topic in TOPICS}
    assert {group: offsets_of(new, group) for group in GROUPS} == GROUPS
    assert work(new, "--exit-at-end") == ["job 2", "job 3", "job 4"]
    assert status_of_read(new, "orders", cursor_of(old, "orders")) == HTTPStatus.GONE

    new.run("link", "delete", "rc1")
    for topic in TOPICS:
        check_writable(new, topic, logs[topic])


def test_a_secure_cluster_keeps_its_acls_but_not_its_other_settings(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    old = start_cluster(binary=OLD_BINARY, topics={"orders": 1}, flags=["--secure"])
    old.run("produce", "orders", stdin="first\n")
    old.run("user", "create", "alice")
    old.run("acl", "allow", "alice", "--read", "--topic", "orders", "--group", "billing")
    old.run("quota", "set", "--user", "alice", "--producer-byte-rate", "10MiB")
    old.run("group", "alter", "mailers", "--config", "share.key.order=true")
    old.run("cluster", "set", "replace-after=77m")

    old.run("user", "create", "link", "--folder", tmp_path / "link")
    old.run("acl", "allow", "link", "--read", "--describe-configs", "--topic", "*")
    old.run("acl", "allow", "link", "--describe", "--group", "*")
    old.run("acl", "allow", "link", "--describe", "--describe-configs", "--cluster")
    credentials = tmp_path / "link-credentials"
    (credentials / "rc1").mkdir(parents=True)
    for name in ["ca.crt", "login"]:
        shutil.copy(tmp_path / "link" / name, credentials / "rc1")

    new = start_cluster(flags=["--secure"], environment={"QUORATE_LINK_CREDENTIALS": str(credentials)})
    create_link(old, new)
    assert "alice" in new.run("link", "acls", "rc1", "--yes")
    new.run("link", "sync", "rc1", "--timeout", "100s")
    new.run("link", "promote", "rc1", "--yes")

    assert new.run("acl", "list") == old.run("acl", "list")
    for command, text in [
        ("user list", "alice"),
        ("quota list", "alice"),
        ("group settings", "mailers"),
        ("cluster set", "77m"),
    ]:
        assert text in old.run(*command.split())
        assert text not in new.run(*command.split())

    new.run("user", "create", "alice", "--folder", tmp_path / "alice")
    consume = ["consume", "orders", "--from=beginning", "--exit-at-end", "--bootstrap", new.bootstrap]
    assert run([BINARY, *consume, "--tls-dir", tmp_path / "alice"]) == "first\n"
