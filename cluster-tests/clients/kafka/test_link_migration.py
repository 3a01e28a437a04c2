"""Applications move from Apache Kafka over a link, and back with MirrorMaker 2."""

import collections
import contextlib
import json
import os
import random
import shlex
import time

import pytest
from apache_kafka import java_command
from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import AclBindingFilter, AlterConfigOpType, ConfigEntry, ConfigResource
from connect_worker import TOPIC as LINES_TOPIC
from connect_worker import Lines, Worker
from consumers import table
from harness import BINARY, child_process, run, wait_until
from java_programs import java_program
from link_source import acl, results, write
from links import read_logs, values
from tiers import TIER, by_tier, record_figure

LINES_PER_STEP = by_tier(500, 2_000, 20_000)
#: The longest planned promotion of a link that has caught up.
PROMOTION_SECONDS = 15


class WordCount:
    """The input and output of ExactlyOnce.java."""

    def __init__(self):
        self.lines = []
        self.expected = collections.Counter()

    def write(self, cluster):
        with Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True}) as producer:
            for _ in range(LINES_PER_STEP):
                words = [f"word{random.randrange(200)}" for _ in range(3)]
                producer.produce("lines", " ".join(words), str(len(self.lines)))
                self.lines.append(" ".join(words))
                self.expected.update(words)
            assert producer.flush(60) == 0

    @contextlib.contextmanager
    def application(self, cluster, state_directory):
        """Runs the application, and stops it cleanly at the end of the `with` block."""
        command = [*java_program("ExactlyOnce", heap="256m", needs_tools=True), cluster.kafka_bootstrap, state_directory]
        with child_process(command) as self.process:
            yield
            self.process.terminate()
            self.process.wait(120)

    def check_output(self, cluster):
        """Waits until every line has been counted and copied exactly once."""

        def is_complete():
            assert self.process.poll() is None, "a thread of Streams has died"
            records = [record for log in read_logs(cluster, "counts") for record in log.records]
            counts = collections.Counter({record.key.decode(): int.from_bytes(record.value, "big") for record in records})
            assert not counts - self.expected, "words were counted twice"
            chained = collections.Counter(line for log in read_logs(cluster, "chained") for line in values(log))
            assert not chained - collections.Counter(self.lines), "lines were copied twice"
            return counts == self.expected and chained.total() == len(self.lines)

        wait_until("the right counts", is_complete, 180, interval=1)


@pytest.mark.nightly
def test_kafka_streams_moves_by_changing_its_bootstrap_address(shared_source, prepare_link, tmp_path):
    source = shared_source
    for topic in ["lines", "middle", "counts", "chained"]:
        source.create_topic(topic, 3)
    link = prepare_link(source, nodes=3)
    link.create("lines|middle|counts|chained|exactly-once-.*")

    # The application stops in the middle of its input, and more arrives before the promotion.
    words = WordCount()
    with words.application(source, tmp_path / "state"):
        words.write(source)
        words.check_output(source)
        words.write(source)
    words.write(source)

    link.run("sync", "--group", "exactly-once")
    began = time.monotonic()
    link.promote()
    duration = time.monotonic() - began
    record_figure("planned promotion", duration, "s")
    assert TIER == "quick" or duration <= PROMOTION_SECONDS

    # The second instance has no local state, so it restores the counts from a changelog that both clusters have written.
    for state_directory in ["state", "new-state"]:
        with words.application(link.cluster, tmp_path / state_directory):
            words.write(link.cluster)
            words.check_output(link.cluster)


@pytest.mark.long
def test_kafka_connect_moves_with_its_connectors_and_their_positions(start_source, prepare_link, tmp_path):
    source = start_source()
    source.create_topic(LINES_TOPIC)
    link = prepare_link(source)
    link.create(".*")

    lines = Lines(tmp_path)
    lines.write(1)
    with Worker(source, tmp_path, replication_factor=1) as worker:
        worker.create_connectors(lines)
        assert lines.arrive() == 0
        worker.process.terminate()
        worker.process.wait(120)

    lines.write(1)
    link.promote()
    with Worker(link.cluster, tmp_path, replication_factor=1):
        lines.write(1)
        assert lines.arrive() == 0, "lines were copied twice"


def take_from_queue(cluster, count):
    """Receives and accepts records as a member of the share group `workers`."""
    taken = []
    with ShareConsumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "workers", "log_level": 0}) as consumer:
        consumer.subscribe(["jobs"])

        def has_taken_all():
            taken.extend(int(record.value()) for record in consumer.poll(0.2))
            return len(taken) >= count

        wait_until(f"{count} records of the queue", has_taken_all, 120)
        consumer.commit_sync()
    return sorted(taken)


@pytest.mark.nightly
def test_a_share_group_continues_at_its_start_offset(shared_source, prepare_link):
    source = shared_source
    source.create_topic("jobs")
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    results(source.admin.incremental_alter_configs([ConfigResource("GROUP", "workers", incremental_configs=[earliest])]))
    for jobs in [range(10), range(10, 20)]:
        source.write("jobs", jobs)
        assert take_from_queue(source, len(jobs)) == list(jobs)
    source.write("jobs", range(20, 25))

    # Kafka 4.3.1 reports the start offset from before the last acknowledgment, so those records are delivered again.
    (row,) = table(source.tool("org.apache.kafka.tools.consumer.group.ShareGroupCommand", "--describe", "--group", "workers"))
    remaining = list(range(int(row["START-OFFSET"]), 25))
    assert remaining[0] >= 10, row

    link = prepare_link(source)
    link.create("jobs", "--groups", "workers")
    link.run("sync", "--group", "workers")
    assert take_from_queue(link.cluster, len(remaining)) == remaining


@pytest.mark.nightly
def test_check_and_acls_report_what_does_not_carry_over(start_source, prepare_link, tmp_path):
    source = start_source()
    source.create_topic("orders", 3, {"preallocate": "true"})
    source.create_topic("orders-secret")
    source.create_topic("taken")
    source.write("orders", ["order"])
    source.write("orders-secret", ["secret"])
    source.commit("billing", "orders", 0)
    source.create_user("alice")
    source.add_acls(
        acl("alice", "TOPIC", "orders", "READ", pattern="PREFIXED"),
        acl("alice", "TOPIC", "orders-secret", "READ", "DENY"),
        acl("mallory", "TOPIC", "orders", "READ", "DENY", host="laptop.example"),
    )
    link = prepare_link(source, flags=["--secure"])
    cluster = link.cluster
    cluster.run("topic", "create", "taken")

    def check(*options):
        """Returns the exit status, the report, and its findings as text."""
        result = link.attempt("check", *link.source_options, *options, "--output", "json")
        report = json.loads(result.stdout)
        return result.returncode, report, [f"{it['severity']}: {it['summary']} {it['subjects']}" for it in report["findings"]]

    def assert_found(findings, *words):
        assert any(all(word in finding for word in words) for finding in findings), (words, findings)

    status, report, findings = check("--exclude", "taken")
    assert (status, report["brokers"], report["topics"], report["partitions"], report["groups"]) == (0, 1, 2, 4, 1), report
    assert_found(findings, "warning", "ACLs could not be checked")

    source.add_acls(*(acl("link", "BROKER", "kafka-cluster", operation) for operation in ["DESCRIBE", "DESCRIBE_CONFIGS"]))
    wait_until("the new permissions", lambda: check("--exclude", "taken")[0] == 1)
    status, report, findings = check()
    assert report["bytes"] > 0
    assert_found(findings, "blocker", "already exist", "taken")
    assert_found(findings, "blocker", "deny", "mallory")
    assert_found(findings, "warning", "users", "alice")
    assert_found(findings, "warning", "super users")
    assert_found(findings, "note", "preallocate", "orders")

    link.create("orders.*")
    link.check_fails("mallory", "acls", "--yes")
    assert "alice" not in cluster.run("acl", "list")

    results(source.admin.delete_acls([AclBindingFilter("ANY", None, "ANY", "User:mallory", None, "ANY", "ANY")]))
    wait_until("the ACLs to be copied", lambda: link.attempt("acls", "--yes").returncode == 0)
    link.sync()
    cluster.run("user", "create", "alice", "--folder", tmp_path / "alice")

    def read_as_alice(topic):
        credentials = ["--bootstrap", cluster.bootstrap, "--tls-dir", tmp_path / "alice"]
        return run([BINARY, "consume", topic, "--from", "beginning", "--exit-at-end", *credentials])

    assert read_as_alice("orders") == "order\n"
    with pytest.raises(RuntimeError, match="alice"):
        read_as_alice("orders-secret")

    cluster.run("acl", "allow", "alice", "--read", "--topic", "taken")
    link.run("acls", "--yes")
    assert "taken" in cluster.run("acl", "list")
    link.run("acls", "--prune", "--yes")
    assert "taken" not in cluster.run("acl", "list")


# The steps of deploy/manual/going-back.md.
SAVE_HANDOVERS = r"""
quorate link describe old --output json |
  jq -r '.mirrors[] | .name as $topic | .partitions[] | "\($topic) \(.partition) \(.handover.end)"' >handovers.txt
while read -r topic partition offset; do
  quorate group reset-offsets way-back --topic "$topic" --partition "$partition" --to-offset "$offset"
done <handovers.txt
quorate link delete old
"""
MIRROR_MAKER_SETTINGS = """
clusters = quorate, kafka
quorate.bootstrap.servers = {quorate}
kafka.bootstrap.servers = {kafka}

quorate->kafka.enabled = true
quorate->kafka.topics = orders
replication.policy.class = org.apache.kafka.connect.mirror.IdentityReplicationPolicy

quorate.consumer.group.id = way-back
quorate.consumer.auto.offset.reset = none
quorate.consumer.isolation.level = read_committed

sync.topic.configs.enabled = false
sync.topic.acls.enabled = false
emit.checkpoints.enabled = false
emit.heartbeats.enabled = false
emit.offset-syncs.enabled = false

config.storage.replication.factor = -1
offset.storage.replication.factor = -1
status.storage.replication.factor = -1
"""
COMPARE = r"""
new_records() {
  while read -r topic partition offset; do
    kcat -b "$1" -C -t "$topic" -p "$partition" -o "$offset" -e -q -f '%t %p %T %k %s\n'
  done <handovers.txt
}
cmp <(new_records "$QUORATE") <(new_records "$KAFKA")
"""


@pytest.mark.long
def test_mirror_maker_copies_back_what_was_written_after_the_promotion(start_source, prepare_link, tmp_path):
    source = start_source()
    source.create_topic("orders", 3)
    link = prepare_link(source)
    cluster = link.cluster

    def shell(script):
        variables = {"QUORATE": cluster.kafka_bootstrap, "KAFKA": source.kafka_bootstrap, "QUORATE_BOOTSTRAP": cluster.bootstrap}
        prelude = f'set -euo pipefail; cd {shlex.quote(str(tmp_path))}; quorate() {{ {shlex.quote(BINARY)} "$@"; }}'
        return run(["bash", "-c", prelude + script], environment=os.environ | variables)

    def write_orders(at, label):
        """Partition 2 stays empty. The markers and aborted records make the offsets of the way back differ."""
        with Producer({"bootstrap.servers": at, "transactional.id": "orders"}) as producer:
            producer.init_transactions(120)
            for name, end in [(label, producer.commit_transaction), ("aborted", producer.abort_transaction)]:
                producer.begin_transaction()
                for partition in [0, 1]:
                    write(producer, "orders", [f"{name}-{partition}-{number}" for number in range(100)], partition)
                end()

    def consume_orders(at):
        return sorted(run(["kcat", "-b", at, "-G", "billing", "-X", "auto.offset.reset=earliest", "-e", "-q", "orders"]).split())

    def orders(*labels):
        return sorted(f"{label}-{partition}-{number}" for label in labels for partition in [0, 1] for number in range(100))

    def is_copied():
        assert mirror_maker.poll() is None, "MirrorMaker has ended"
        with contextlib.suppress(RuntimeError):
            return shell(COMPARE) == ""

    write_orders(source.kafka_bootstrap, "kafka")
    assert consume_orders(source.kafka_bootstrap) == orders("kafka")
    link.create("orders")
    link.promote()
    write_orders(cluster.kafka_bootstrap, "quorate")

    shell(SAVE_HANDOVERS)
    settings = tmp_path / "way-back.properties"
    settings.write_text(MIRROR_MAKER_SETTINGS.format(quorate=cluster.kafka_bootstrap, kafka=source.kafka_bootstrap))
    with child_process(java_command("org.apache.kafka.connect.mirror.MirrorMaker", settings, "--clusters", "kafka")) as mirror_maker:
        assert not is_copied()
        wait_until("the first copy", is_copied, 180, interval=1)

        write_orders(cluster.kafka_bootstrap, "last")
        assert consume_orders(cluster.kafka_bootstrap) == orders("quorate", "last")
        wait_until("the last records", is_copied, interval=1)

    reset = ["--group", "billing", "--topic", "orders", "--reset-offsets", "--to-latest", "--execute"]
    source.tool("org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", *reset)
    write_orders(source.kafka_bootstrap, "back")
    assert consume_orders(source.kafka_bootstrap) == orders("back")
    assert sorted(value for log in read_logs(source, "orders") for value in values(log)) == orders("kafka", "quorate", "last", "back")
