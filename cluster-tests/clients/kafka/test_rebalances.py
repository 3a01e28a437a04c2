"""A consume-transform-produce loop in each client runs through rebalances, moves and drains. No process may fail, and each
input must have exactly one output.

Each group has three workers. Two stay; the third leaves and joins again and again. A worker waits between its offsets and
its commit, so that many rebalances fall into that time.

The protocol `consumer` is the new group protocol (KIP-848)."""

import collections
import contextlib
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import confluent_kafka
import pytest
from java_programs import java_program
from tiers import by_tier

# The generations of each group, or its joins and leaves with the new protocol.
REBALANCES = by_tier(6, 16, 200)
MOVES = by_tier(1, 3, 20)
DRAINS = by_tier(1, 1, 5)
HERE = Path(__file__).parent
NODES = [1, 2, 3, 4]
PARTITIONS = 6
INPUTS_PER_SECOND = 5
# Inputs without an output at which a loop gets no more. A cooperative librdkafka member processes all the records that
# it has prefetched before it continues a rebalance.
MAX_BACKLOG = 12
# Seconds without a new generation or output after which a client has failed.
PATIENCE = 90

# The libraries that support each protocol.
LIBRARIES = {
    "eager": ["java", "librdkafka", "franz-go", "aiokafka", "kafkajs"],
    "cooperative": ["java", "librdkafka", "franz-go"],
    "consumer": ["java", "librdkafka"],
}


def worker_command(library):
    if library == "java":
        return java_program("RebalanceWorker")
    if library == "franz-go":
        return [os.environ["FRANZ_GO_MEMBER"], "rebalance"]
    if library == "kafkajs":
        return ["node", HERE / "kafkajs" / "rebalance-worker.js"]
    return [sys.executable, HERE / "rebalance_worker.py", library]


class Loop:
    """The workers of one group, and what a committed reader has seen of their output."""

    def __init__(self, cluster, library, protocol):
        self.cluster = cluster
        self.protocol = protocol
        self.name = f"{library}-{protocol}"
        self.command = [*worker_command(library), cluster.kafka_bootstrap, self.name, protocol]
        self.input = f"{self.name}-in"
        self.output = f"{self.name}-out"
        for topic in [self.input, self.output]:
            cluster.run("topic", "create", topic, "--partitions", PARTITIONS, "--replication-factor", 3)

        self.workers = []
        self.inputs = 0
        self.outputs = collections.Counter()
        self.generation = 0
        self.owners = set()
        self.next_input = self.last_output = self.last_rebalance = time.monotonic()

    def start(self):
        for worker in ["first", "second", "visitor"]:
            self.workers.append(subprocess.Popen([*self.command, worker]))

    def stop(self):
        for worker in self.workers:
            worker.kill()
            worker.wait()

    def update_generation(self):
        try:
            group = self.cluster.json("group", "describe", self.name)
        except RuntimeError:
            # The group exists once its first worker has started.
            assert self.generation == 0, f"{self.name} is gone"
            return
        generation = group["group_epoch"]
        if self.protocol == "consumer":
            # Each step of a rebalance has an epoch of its own, so count the visitors that had partitions and have left.
            self.owners |= {member["member_id"] for member in group["members"] if member["partitions"]}
            generation = 2 * len(self.owners - {member["member_id"] for member in group["members"]})
        if generation > self.generation:
            self.generation, self.last_rebalance = generation, time.monotonic()

    def feed(self, producer):
        while time.monotonic() > self.next_input:
            self.next_input += 1 / INPUTS_PER_SECOND
            if self.inputs - len(self.outputs) < MAX_BACKLOG:
                producer.produce(self.input, str(self.inputs), partition=self.inputs % PARTITIONS)
                self.inputs += 1

    def check(self):
        assert all(worker.poll() is None for worker in self.workers), f"a worker of {self.name} has failed"
        now = time.monotonic()
        assert now < self.last_rebalance + PATIENCE, f"no rebalance in {self.describe()}"
        assert len(self.outputs) == self.inputs or now < self.last_output + PATIENCE, f"no output in {self.describe()}"

    def describe(self):
        group = self.cluster.run("group", "describe", self.name)
        transactions = self.cluster.run("transaction", "list")
        return f"{self.name}, at generation {self.generation} with {len(self.outputs)} outputs:\n{group}\n{transactions}"


def move_and_drain(cluster, loops, stop):
    """Spreads the moves and drains over the rebalances, unless the event `stop` is set."""
    steps = ["move"] * MOVES + ["drain"] * DRAINS
    random.shuffle(steps)
    drained = 0
    for number, step in enumerate(steps):
        while min(loop.generation for loop in loops) <= REBALANCES * number // len(steps):
            if stop.wait(0.1):
                return
        if step == "drain":
            node = NODES[drained % len(NODES)]
            cluster.run("broker", "drain", node, "--wait")
            cluster.run("broker", "undrain", node)
            drained += 1
            continue
        # Each loop has a partition moved, so that each client goes through every move.
        for loop in loops:
            topic = random.choice([loop.input, loop.output])
            replicas = ",".join(map(str, random.sample(NODES, 3)))
            cluster.run("partition", "reassign", topic, "--partition", random.randrange(PARTITIONS), "--to", replicas, "--wait")


def read_outputs(reader, loops):
    by_topic = {loop.output: loop for loop in loops}
    for record in reader.consume(1_000, 0.1):
        if record.error():
            continue
        loop = by_topic[record.topic()]
        loop.outputs[record.value()] += 1
        loop.last_output = time.monotonic()
        assert loop.outputs[record.value()] == 1, f"{loop.name} has a second output for input {record.value()}"


def feed_and_check(producer, reader, loops, operations):
    """Feeds the loops until each has had its rebalances, and the future `operations` is done."""
    reader.assign([confluent_kafka.TopicPartition(loop.output, partition, 0) for loop in loops for partition in range(PARTITIONS)])

    checked = 0
    while True:
        is_operating = not operations.done()
        is_feeding = is_operating or any(loop.generation < REBALANCES for loop in loops)
        if not is_operating:
            operations.result()
        if is_feeding:
            for loop in loops:
                loop.feed(producer)
        producer.poll(0)

        read_outputs(reader, loops)
        if time.monotonic() > checked + 1:
            checked = time.monotonic()
            for loop in loops:
                loop.update_generation()
                loop.check()
        if not is_feeding and all(len(loop.outputs) == loop.inputs for loop in loops):
            break

    # A duplicate may follow the last first output.
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        read_outputs(reader, loops)
    for loop in loops:
        loop.check()
        print(f"{loop.name}: {loop.inputs} inputs with one output each over {loop.generation} rebalances", flush=True)


@pytest.mark.nightly
@pytest.mark.quorate(nodes=len(NODES), environment={"QUORATE_GROUP_HEARTBEAT_INTERVAL": "100ms"})
@pytest.mark.parametrize("protocol", LIBRARIES)
def test_each_input_has_one_output_across_rebalances_moves_and_drains(cluster, protocol):
    loops = [Loop(cluster, library, protocol) for library in LIBRARIES[protocol]]
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"enable.idempotence": True})
    reader = confluent_kafka.Consumer(settings | {"group.id": "not-used", "isolation.level": "read_committed"})

    stop = threading.Event()
    with ThreadPoolExecutor() as executor, contextlib.closing(reader), contextlib.ExitStack() as stack:
        stack.callback(stop.set)
        for loop in loops:
            stack.callback(loop.stop)
            loop.start()
        feed_and_check(producer, reader, loops, executor.submit(move_and_drain, cluster, loops, stop))
