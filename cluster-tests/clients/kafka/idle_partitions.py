"""What a Java consumer's fetch costs a node if the consumer also reads IDLE_PARTITIONS idle partitions (default 3,000).
It must be at most twice the cost with the busy partition alone (G12).

The records are written beforehand, so that the node does nothing but fetch while it is measured. Both consumers fetch
at the same rate, and the CPU time that the node uses at rest is subtracted. ROUNDS (default 5) is the number of
measurements, of which the median counts."""

import os
import statistics
import subprocess
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import Producer

from cluster import BASE_PORT, Cluster, java_command, quorate

IDLE_PARTITIONS = int(os.environ.get("IDLE_PARTITIONS", "3000"))
ROUNDS = int(os.environ.get("ROUNDS", "5"))
FETCHES_PER_ROUND = 300
FETCHES_PER_SECOND = 100
REST_SECONDS = 2
MAX_RATIO = 2


def cpu_seconds(pid):
    """The CPU time of a process. This is the clock of clock_getcpuclockid(3), which is more precise than /proc."""
    return time.clock_gettime(~pid << 3 | 2)


def count_fetches():
    with urllib.request.urlopen(f"http://127.0.0.1:{BASE_PORT}/metrics", timeout=30) as page:
        lines = page.read().decode().splitlines()
    counters = [line for line in lines if line.startswith("quorate_kafka_requests_total") and 'api="Fetch"' in line]
    return sum(float(line.split()[-1]) for line in counters)


def write_batches(cluster, count):
    producer = Producer({"bootstrap.servers": cluster.kafka, "batch.num.messages": 1})
    for _ in range(count):
        producer.produce("busy", b"v" * 100)
    assert producer.flush(120) == 0, "the records were not acknowledged"


@contextmanager
def consumer(cluster, *topics):
    program = Path(__file__).with_name("PacedConsumer.java")
    command = java_command(program, cluster.kafka, str(FETCHES_PER_SECOND), *topics)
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


def cost_of_fetch(pid, process, number):
    """The node's CPU time for each fetch of one round, in microseconds."""
    fetches_before = count_fetches()
    cpu_at_rest, rest = measure(pid, lambda: time.sleep(REST_SECONDS))
    cpu, duration = measure(pid, lambda: read_round(process, number))
    fetches = count_fetches() - fetches_before
    return (cpu - cpu_at_rest / rest * duration) / fetches * 1e6


def main():
    with Cluster(nodes=1) as cluster:
        quorate("topic", "create", "idle", "--partitions", IDLE_PARTITIONS)
        quorate("topic", "create", "busy", "--partitions", 1)
        # The first round warms up, and the consumers fetch ahead after the last one.
        write_batches(cluster, (ROUNDS + 2) * FETCHES_PER_ROUND)
        (pid,) = cluster.pids()

        with consumer(cluster, "busy") as alone, consumer(cluster, "busy", "idle") as crowded:
            costs = {alone: [], crowded: []}
            for process in costs:
                read_round(process, 0)
            for number in range(1, ROUNDS + 1):
                for process in costs:
                    costs[process].append(cost_of_fetch(pid, process, number))

    cost_alone, cost_crowded = (statistics.median(rounds) for rounds in costs.values())
    print(
        f"a fetch costs the node {cost_alone:.0f} µs with one busy partition, and {cost_crowded:.0f} µs with "
        f"{IDLE_PARTITIONS} idle ones beside it: {cost_crowded / cost_alone:.2f} times as much",
        flush=True,
    )
    assert cost_crowded <= MAX_RATIO * cost_alone, list(costs.values())


if __name__ == "__main__":
    main()
