"""Apache Kafka's tools update and delete keys of a compacted topic while nodes are killed. Then a Java consumer that
begins at the start must see the last value of each key exactly once, and no deleted key."""

import random
import subprocess
import time

import confluent_kafka
import pytest
from apache_kafka import java, java_command
from tiers import by_tier, record_figure

UPDATES = by_tier(100_000, 200_000, 20_000_000)
KEYS = by_tier(15_000, 30_000, 3_000_000)
KILLS = by_tier(1, 2, 4)
TOOLS = "org.apache.kafka.tools"
TOPIC = "compacted"
PARTITIONS = 3
# The last record of each partition has this key, and closes the segment before it.
END = "end"
DELETED = "-"
# A consumer that takes longer may miss deletions.
DELETE_RETENTION = 5 + KEYS // 50_000
SETTINGS = {
    "cleanup.policy": "compact",
    "min.cleanable.dirty.ratio": "0.3",
    "delete.retention.ms": str(DELETE_RETENTION * 1_000),
    "segment.bytes": str(max(UPDATES * 4, 1 << 20)),
}


@pytest.fixture
def producer(cluster):
    """Creates the topic, and starts Kafka's console producer for it."""
    to = ["--bootstrap-server", cluster.kafka_bootstrap, "--topic", TOPIC]
    configs = [word for setting in SETTINGS.items() for word in ("--config", "=".join(setting))]
    java(f"{TOOLS}.TopicCommand", *to, "--partitions", PARTITIONS, "--create", *configs)

    settings = ["parse.key=true", f"null.marker={DELETED}"]
    properties = [word for setting in settings for word in ("--reader-property", setting)]
    # Without these, the tool gives up after three attempts.
    for setting in ("retries=2147483647", "linger.ms=20", "batch.size=100000"):
        properties += ["--command-property", setting]
    process = subprocess.Popen(java_command(f"{TOOLS}.ConsoleProducer", *to, *properties), stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.wait()


def write(cluster, producer):
    """Returns the last value of each key; None if it was deleted."""
    last = {}
    # Each killed node starts again before the next one is killed.
    steps = KILLS * 2 + 1
    killed = None
    for step in range(steps):
        for first in range(UPDATES * step // steps, UPDATES * (step + 1) // steps, 10_000):
            lines = []
            for number in range(first, min(first + 10_000, UPDATES * (step + 1) // steps)):
                key = random.randrange(KEYS)
                last[key] = None if random.random() < 0.1 else number
                lines.append(f"{key}\t{DELETED if last[key] is None else number}\n")
            producer.stdin.write("".join(lines).encode())
        if killed:
            cluster.start(killed)
            cluster.wait_in_sync(TOPIC)
            killed = None
        elif step < steps - 1:
            killed = cluster.leader(TOPIC, step % PARTITIONS)
            cluster.kill(killed)
            print(f"node {killed} killed", flush=True)
    producer.stdin.close()
    assert producer.wait(300) == 0
    return last


def close_segments(cluster):
    """Closes the last segments, if they are older than a second, so that everything can be compacted."""
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_bootstrap})
    for partition in range(PARTITIONS):
        producer.produce(TOPIC, "", END, partition=partition)
        assert producer.flush(60) == 0


def read(cluster):
    """Returns all keys and values from the start on; None if the consumer has given up too early."""
    lines = subprocess.run(
        java_command(
            f"{TOOLS}.consumer.ConsoleConsumer",
            *("--bootstrap-server", cluster.kafka_bootstrap, "--topic", TOPIC, "--from-beginning", "--timeout-ms", "3000"),
            *("--formatter-property", "print.key=true", "--formatter-property", f"null.literal={DELETED}"),
        ),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        check=True,
        timeout=600,
    ).stdout.decode()
    records = [line.split("\t") for line in lines.splitlines()]
    if sum(key == END for key, _ in records) < PARTITIONS:
        return None
    return [(int(key), None if value == DELETED else int(value)) for key, value in records if key != END]


@pytest.mark.nightly
def test_compaction_keeps_exactly_the_last_value_of_each_key_while_nodes_are_killed(cluster, producer):
    began = time.monotonic()
    written = write(cluster, producer)
    record_figure("time for all updates", time.monotonic() - began, "s")

    java(
        "kafka.admin.ConfigCommand",
        *("--bootstrap-server", cluster.kafka_bootstrap, "--entity-type", "topics", "--entity-name", TOPIC),
        *("--alter", "--add-config", "segment.ms=1000,min.cleanable.dirty.ratio=0"),
    )

    live = {key: value for key, value in written.items() if value is not None}
    began = time.monotonic()
    took = 0
    while True:
        # A read shows the topic as it was when the read began, and the first one alone can outlast the time limit.
        assert took < 120 + 4 * DELETE_RETENTION, f"the topic was not compacted after {took:.0f} s"
        took = time.monotonic() - began
        time.sleep(1.1)
        close_segments(cluster)
        read_from = time.monotonic()
        records = read(cluster)
        is_slow = time.monotonic() - read_from > DELETE_RETENTION
        seen = {key: value for key, value in dict(records or []).items() if value is not None}
        wrong = [key for key in live.keys() | seen.keys() if live.get(key) != seen.get(key)]
        if records is None or wrong and is_slow:
            print("a consumer was too slow", flush=True)
            continue
        assert not wrong, [(key, written.get(key), seen.get(key)) for key in wrong[:5]]
        print(f"after {took:.0f} s a consumer sees {len(records)} records of {len(live)} keys", flush=True)
        if len(records) == len(live):
            break
    record_figure("time until compacted", took, "s")
