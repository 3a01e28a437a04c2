"""Measures what a Java consumer's fetch costs a node if the consumer also reads thousands of idle partitions (G12).
`a_read_visits_no_idle_partition` in src/node/src/tests/fetch_sets.rs tests the mechanism that keeps this cost low.

The records are written beforehand, so that the node does nothing but fetch while it is measured. Both consumers fetch
at the same rate, and the CPU time that the node uses at rest is subtracted."""

import statistics
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from apache_kafka import java_command
from confluent_kafka import Producer
from harness import read_metrics
from tiers import by_tier, record_figure

IDLE_PARTITIONS = by_tier(300, 3_000, 3_000)
# The number of measurements, of which the median counts.
ROUNDS = by_tier(1, 3, 5)
FETCHES_PER_ROUND = 300
FETCHES_PER_SECOND = 100
REST_SECONDS = 2


def cpu_seconds(pid):
    """The CPU time of a process. This is the clock of clock_getcpuclockid(3), which is more precise than /proc."""
    return time.clock_gettime(~pid << 3 | 2)


def count_fetches(cluster):
    metrics = read_metrics(cluster.addresses[1]).items()
    return sum(value for series, value in metrics if series.startswith("quorate_kafka_requests_total") and 'api="Fetch"' in series)


def write_batches(cluster, count):
    producer = Producer({"bootstrap.servers": cluster.kafka_bootstrap, "batch.num.messages": 1})
    for _ in range(count):
        producer.produce("busy", b"v" * 100)
    assert producer.flush(120) == 0, "the records were not acknowledged"


@contextmanager
def consumer(cluster, *topics):
    program = Path(__file__).with_name("PacedConsumer.java")
    command = java_command(program, cluster.kafka_bootstrap, str(FETCHES_PER_SECOND), *topics)
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def read_round(process, number):
    print(FETCHES_PER_ROUND, file=process.stdin, flush=True)
    offset = int(process.stdout.readline())
    assert offset == (number + 1) * FETCHES_PER_ROUND - 1, f"round {number} ended at offset {offset}"


def measure(pid, action):
    """The node's CPU time during the action, and the duration of the action."""
    cpu_before = cpu_seconds(pid)
    began = time.monotonic()
    action()
    return cpu_seconds(pid) - cpu_before, time.monotonic() - began


def cost_of_fetch(cluster, pid, process, number):
    """The node's CPU time for each fetch of one round, in microseconds."""
    fetches_before = count_fetches(cluster)
    cpu_at_rest, rest = measure(pid, lambda: time.sleep(REST_SECONDS))
    cpu, duration = measure(pid, lambda: read_round(process, number))
    fetches = count_fetches(cluster) - fetches_before
    return (cpu - cpu_at_rest / rest * duration) / fetches * 1e6


@pytest.mark.long
@pytest.mark.quorate(nodes=1)
def test_a_consumer_reads_a_busy_partition_beside_idle_ones(cluster):
    cluster.run("topic", "create", "idle", "--partitions", IDLE_PARTITIONS)
    cluster.run("topic", "create", "busy", "--partitions", 1)
    # The first round warms up, and the consumers fetch ahead after the last one.
    write_batches(cluster, (ROUNDS + 2) * FETCHES_PER_ROUND)
    (pid,) = cluster.pids()

    with consumer(cluster, "busy") as alone, consumer(cluster, "busy", "idle") as crowded:
        costs = {alone: [], crowded: []}
        for process in costs:
            read_round(process, 0)
        for number in range(1, ROUNDS + 1):
            for process in costs:
                costs[process].append(cost_of_fetch(cluster, pid, process, number))

    cost_alone, cost_crowded = (statistics.median(rounds) for rounds in costs.values())
    record_figure("CPU time per fetch", cost_alone, "µs")
    record_figure("CPU time per fetch with idle partitions", cost_crowded, "µs")
    record_figure("cost with idle partitions relative to without", cost_crowded / cost_alone, "times")
