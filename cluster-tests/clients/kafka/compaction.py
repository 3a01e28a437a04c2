"""Apache Kafka's tools update and delete keys of a compacted topic while nodes are killed. Then a Java consumer that
begins at the start must see the last value of each key exactly once, and no deleted key.

UPDATES (default 200,000) of KEYS (default 30,000), with KILLS (default 2)."""

import os
import random
import subprocess
import time

import confluent_kafka
from cluster import Cluster, java, java_command

UPDATES = int(os.environ.get("UPDATES", "200000"))
KEYS = int(os.environ.get("KEYS", "30000"))
KILLS = int(os.environ.get("KILLS", "2"))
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


def write(cluster):
    """Returns the last value of each key; None if it was deleted."""
    last = {}
    settings = ["parse.key=true", f"null.marker={DELETED}"]
    properties = [word for setting in settings for word in ("--reader-property", setting)]
    # Without these, the tool gives up after three attempts.
    for setting in ("retries=2147483647", "linger.ms=20", "batch.size=100000"):
        properties += ["--command-property", setting]
    to = ["--bootstrap-server", cluster.kafka, "--topic", TOPIC]
    producer = subprocess.Popen(java_command(f"{TOOLS}.ConsoleProducer", *to, *properties), stdin=subprocess.PIPE)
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
            cluster.control("start", killed)
            cluster.wait_in_sync(TOPIC)
            killed = None
        elif step < steps - 1:
            killed = cluster.leader(TOPIC, step % PARTITIONS)
            cluster.control("kill", killed)
            print(f"node {killed} killed", flush=True)
    producer.stdin.close()
    assert producer.wait(300) == 0
    return last


def close_segments(cluster):
    """Closes the last segments, if they are older than a second, so that everything can be compacted."""
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka})
    for partition in range(PARTITIONS):
        producer.produce(TOPIC, "", END, partition=partition)
        assert producer.flush(60) == 0


def read(cluster):
    """Returns all keys and values from the start on; None if the consumer has given up too early."""
    lines = subprocess.run(
        java_command(
            f"{TOOLS}.consumer.ConsoleConsumer",
            *("--bootstrap-server", cluster.kafka, "--topic", TOPIC, "--from-beginning", "--timeout-ms", "3000"),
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


def main():
    with Cluster() as cluster:
        settings = [word for setting in SETTINGS.items() for word in ("--config", "=".join(setting))]
        to = ["--bootstrap-server", cluster.kafka, "--topic", TOPIC, "--partitions", str(PARTITIONS)]
        java(f"{TOOLS}.TopicCommand", *to, "--create", *settings)
        began = time.monotonic()
        written = write(cluster)
        print(f"{UPDATES} updates of {KEYS} keys took {time.monotonic() - began:.0f} s", flush=True)
        java(
            "kafka.admin.ConfigCommand",
            *("--bootstrap-server", cluster.kafka, "--entity-type", "topics", "--entity-name", TOPIC),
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


if __name__ == "__main__":
    main()
