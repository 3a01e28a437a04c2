"""A source that is misconfigured, damaged or hostile gives a clear error. It never crashes a node, and never changes what was
copied (LK-5, LK-9, LK-10)."""

import os
import random
import shutil
import struct
import zlib
from pathlib import Path

import pytest
from confluent_kafka.admin import AclBindingFilter, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from harness import wait_until
from link_proxies import DamagingProxy, frame
from link_source import acl, results
from links import read_logs, values
from prebuilt_batches import crc32c

API_KEYS = {"Fetch": 1, "ListOffsets": 2, "Metadata": 3, "OffsetFetch": 9, "ListGroups": 16, "DescribeConfigs": 32}
MALFORMED = "malformed"
OVERSIZED = "announced a response of|exceeds the limit|too large"
# What a proxy sends in place of a response, and the error that this must cause.
DAMAGE = {
    "oversized": (lambda response: struct.pack(">i", 2**31 - 1) + response + bytes(10 << 20), OVERSIZED),
    "negative size": (lambda response: struct.pack(">i", -5) + response + bytes(10 << 20), OVERSIZED),
    "cut short": (lambda response: frame(response[: len(response) // 2]), MALFORMED),
    "huge array": (lambda response: frame(response[:4] + bytes(5) + b"\xff\xff\xff\xff\x07" * 20), MALFORMED),
    "noise": (lambda response: frame(response[:4] + random.Random(1).randbytes(1_000)), MALFORMED),
    "wrong correlation ID": (lambda response: frame(b"\x7f\xff\xff\xff" + response[4:]), "a request that was not sent"),
}


def copy_ten_records(source, link, topic, *options):
    """Creates a topic and its link. Returns the mirror's logs."""
    source.create_topic(topic)
    source.write(topic, range(10))
    link.create(topic, *options)
    link.sync()
    return link.check_equal(topic)


@pytest.mark.nightly
def test_a_link_is_not_created_with_wrong_credentials(shared_source, prepare_link):
    source = shared_source
    link = prepare_link(source)

    def check_refused(pattern, bootstrap=source.link_bootstrap):
        link.check_fails(pattern, "create", "--source", bootstrap, "--topics", "none")

    check_refused("TLS", source.kafka_bootstrap)

    (link.credentials / "login").write_text("link:not-the-password\n")
    check_refused("password")

    (link.credentials / "login").unlink()
    check_refused("login|SASL")

    source.write_credentials(link.credentials)
    (link.credentials / "ca.crt").unlink()
    check_refused("certificate")

    shutil.rmtree(link.credentials)
    check_refused("TLS")

    source.write_credentials(link.credentials)
    link.create("none")


@pytest.mark.long
def test_a_link_continues_once_it_has_the_new_password(start_source, prepare_link):
    """Kafka closes a connection whose session has expired, so the link must log in again every few seconds."""
    source = start_source(settings={"connections.max.reauth.ms": 3_000})
    link = prepare_link(source)
    copied = copy_ten_records(source, link, "orders")

    old_password = source.passwords["link"]
    source.create_user("link")
    link.wait_for_finding("password")
    source.write("orders", ["new"])
    assert read_logs(link.cluster, "orders") == copied

    source.write_credentials(link.credentials)
    link.sync()
    link.check_equal("orders")
    wait_until("the finding to end", lambda: not any("password" in finding for finding in link.findings()))
    log = Path(link.cluster.directory, "node-1.log").read_text()
    assert not any(password in log for password in [old_password, source.passwords["link"]]), "a password is in the log (SEC-29)"


@pytest.mark.long
@pytest.mark.parametrize("operation", ["READ", "DESCRIBE_CONFIGS"])
def test_a_missing_permission_is_named(shared_source, prepare_link, operation):
    source = shared_source
    topic = f"denied-{operation}"
    link = prepare_link(source)
    copied = copy_ten_records(source, link, topic)

    source.add_acls(acl("link", "TOPIC", topic, operation, "DENY"))
    link.wait_for_finding("needs the permissions Read and DescribeConfigs")
    assert read_logs(link.cluster, topic) == copied

    results(source.admin.delete_acls([AclBindingFilter("TOPIC", topic, "LITERAL", None, None, "ANY", "DENY")]))
    source.write(topic, ["allowed again"])
    link.sync()
    link.check_equal(topic)


@pytest.mark.nightly
def test_a_recreated_topic_fails_its_mirror(shared_source, prepare_link):
    source = shared_source
    link = prepare_link(source)
    copied = copy_ten_records(source, link, "recreated")

    # The new log is longer than the old one, and has the same leader epoch.
    results(source.admin.delete_topics(["recreated"]))
    source.create_topic("recreated")
    source.write("recreated", range(100, 130))
    source.delete_records("recreated", 0, before=5)

    link.wait_for_failure("recreated", "created again|recreated")
    link.wait_for_finding("^critical.*recreated")
    link.check_fails("recreated-0 has failed", "promote", "--yes")
    assert read_logs(link.cluster, "recreated") == copied

    link.cluster.run("topic", "delete", "recreated", "--yes")
    link.sync()
    link.check_equal("recreated")


@pytest.mark.long
def test_an_unclean_election_fails_the_mirror(start_source, prepare_link):
    source = start_source(nodes=3, settings={"broker.session.timeout.ms": 4_000, "broker.heartbeat.interval.ms": 500})
    settings = {"min.insync.replicas": "1", "unclean.leader.election.enable": "true"}
    results(source.admin.create_topics([NewTopic("lossy", 2, replica_assignment=[[1, 2]] * 2, config=settings)]))

    def wait_for_only_replica(node):
        def is_alone():
            return [(it.leader, it.isrs) for it in source.partitions("lossy")] == [(node, [node])] * 2

        wait_until(f"node {node} to be the only replica in sync", is_alone, 180, interval=0.2)

    for partition in [0, 1]:
        source.write("lossy", range(10), partition)
    source.kill(2)
    wait_for_only_replica(1)
    for partition in [0, 1]:
        source.write("lossy", range(10, 20), partition)

    link = prepare_link(source)
    link.create("lossy")
    link.sync()
    copied = link.check_equal("lossy")

    # When the link returns, one log is shorter than its mirror. The other is longer, so only its epochs show the loss.
    link.cluster.kill(1)
    source.kill(1)
    source.start(2)
    wait_for_only_replica(2)
    source.write("lossy", range(100, 130), partition=1)
    link.cluster.start(1)
    link.cluster.wait_until_healthy()

    for partition in [0, 1]:
        link.wait_for_failure("lossy", "lost the records from offset 10", partition)
    link.wait_for_finding("^critical.*lossy")
    link.run("retry")
    link.wait_for_failure("lossy", "lost the records from offset 10", 1)
    link.check_fails("has failed", "promote", "--yes")
    assert read_logs(link.cluster, "lossy") == copied

    link.promote("--force")
    link.write_here("lossy", [20], partition=1)
    assert values(read_logs(link.cluster, "lossy")[1]) == [str(number) for number in range(21)]


def flip_last_byte(batch):
    return batch[:-1] + bytes([batch[-1] ^ 1])


def spoil_record(batch):
    """The first record claims to be longer than its batch, whose CRC is correct."""
    checked = batch[21:61] + b"\x7e" + batch[62:]
    return batch[:17] + struct.pack(">I", crc32c(checked)) + checked


def as_old_format(batch):
    """A message in format 1 with the same offset and size."""
    size = len(batch) - 34
    checked = struct.pack(">bbqii", 1, 0, 0, -1, size) + bytes(size)
    return batch[:12] + struct.pack(">I", zlib.crc32(checked)) + checked


def overwrite(batch, content):
    with open(batch.path, "r+b") as file:
        file.seek(batch.position)
        file.write(content)


@pytest.mark.nightly
def test_a_bad_batch_fails_only_its_partition_until_it_is_repaired(shared_source, prepare_link):
    """Kafka sends what is in its files without checking it, so the test changes those."""
    source = shared_source
    defects = [(flip_last_byte, "CRC|checksum"), (spoil_record, "record"), (as_old_format, "format|magic")]
    source.create_topic("damaged", len(defects) + 1)
    producer = source.producer()
    for value in ["first", "second", "third"]:
        for partition in range(len(defects) + 1):
            producer.produce("damaged", value, partition=partition)
        assert producer.flush(60) == 0

    originals = {}
    for partition, (damage, _) in enumerate(defects):
        batch = source.stored_batches("damaged", partition)[1]
        originals[batch] = batch.path.read_bytes()[batch.position :][: batch.size]
        overwrite(batch, damage(originals[batch]))

    link = prepare_link(source)
    link.create("damaged")
    for partition, (_, pattern) in enumerate(defects):
        link.wait_for_failure("damaged", f"offset 1 .*({pattern})", partition)
    link.wait_for_finding("^critical.*damaged")
    assert list(map(values, read_logs(link.cluster, "damaged"))) == [["first"]] * len(defects) + [["first", "second", "third"]]

    for batch, content in originals.items():
        overwrite(batch, content)
    link.run("retry")
    link.sync()
    link.check_equal("damaged")


@pytest.mark.long
def test_check_finds_an_old_message_format(shared_source, prepare_link):
    source = shared_source
    source.create_topic("ancient")
    source.write("ancient", ["first"])
    (batch,) = source.stored_batches("ancient")
    overwrite(batch, as_old_format(batch.path.read_bytes()))

    link = prepare_link(source)
    link.check_fails("(?s)message format 0 or 1.*ancient", "check", *link.source_options, "--topics", "ancient")


@pytest.mark.long
def test_a_mirror_reaches_an_end_that_compaction_has_removed(start_source, prepare_link):
    """An empty segment after a gap is what KAFKA-17076 leaves behind. The link closes that gap after a minute (LK-8)."""
    source = start_source(version="3.9.0")
    source.create_topic("states", 1, {"cleanup.policy": "compact"})
    source.write("states", range(10))
    source.kill(1)
    (source.log_directory("states") / f"{20:020}.log").touch()
    source.start(1)
    wait_until("Kafka to return", lambda: [it.leader for it in source.partitions("states")] == [1], 120)

    link = prepare_link(source)
    link.create("states")
    wait_until("the end of the gap", lambda: [it.get("high_watermark") for it in link.partitions("states")] == [20], 180, interval=1)

    source.write("states", ["next"])
    link.sync()
    assert [record.offset for record in link.check_equal("states")[0].records] == [*range(10), 20]


@pytest.mark.long
@pytest.mark.parametrize("mebibytes", [70, 90])
def test_a_batch_above_the_limit_fails_only_its_partition(shared_source, prepare_link, mebibytes):
    """A mirror can store 64 MiB in a batch, and a link accepts 80 MiB in a response."""
    source = shared_source
    topic = f"huge-{mebibytes}"
    source.create_topic(topic, 2, {"max.message.bytes": str(100 << 20)})
    source.write(topic, ["small"])
    producer = source.producer({"message.max.bytes": 100 << 20})
    producer.produce(topic, os.urandom(mebibytes << 20), partition=0)
    assert producer.flush(120) == 0
    default_limit = ConfigEntry("max.message.bytes", None, incremental_operation=AlterConfigOpType.DELETE)
    results(source.admin.incremental_alter_configs([ConfigResource("TOPIC", topic, incremental_configs=[default_limit])]))

    link = prepare_link(source)
    link.create(topic)
    link.wait_for_failure(topic, "offset 1 .*(large|limit|bytes)")
    link.wait_for_finding(f"^critical.*{topic}")

    source.write(topic, ["other"], partition=1)
    wait_until("the other partition", lambda: list(map(values, read_logs(link.cluster, topic))) == [["small"], ["other"]])


@pytest.mark.long
def test_damaged_responses_are_reported_and_change_nothing(start_source, prepare_link):
    source = start_source(protocol="PLAINTEXT", is_behind_proxy=True)
    link = prepare_link(source)
    pids = link.cluster.pids()

    with DamagingProxy(source) as proxy:
        copied = copy_ten_records(source, link, "orders", "--groups", "billing")
        source.commit("billing", "orders", 5)

        for api, key in API_KEYS.items():
            for name, (damage, pattern) in DAMAGE.items():
                print(f"{api}: {name}")
                proxy.damage = {key: damage}
                # This begins a round without waiting for the link's timer.
                link.attempt("sync", "--timeout", "1s")
                link.wait_for_error(pattern)
                assert read_logs(link.cluster, "orders") == copied

                proxy.damage = {}
                source.write("orders", [f"{api} {name}"])
                link.sync()
                wait_until("the errors to end", lambda: not link.errors())
                copied = link.check_equal("orders")

        proxy.damage = dict.fromkeys(API_KEYS.values(), DAMAGE["noise"][0])
        link.wait_for_finding(MALFORMED)
        assert read_logs(link.cluster, "orders") == copied
    assert link.cluster.pids() == pids, "a node has crashed"
