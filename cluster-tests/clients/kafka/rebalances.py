"""A consume-transform-produce loop in each client runs through rebalances, moves and drains. No process may fail, and each
input must have exactly one output.

Each group has three workers. Two stay; the third leaves and joins again and again. A worker waits between its offsets and
its commit, so that many rebalances fall into that time.

The clients whose names end in `-consumer` use the new group protocol (KIP-848).

REBALANCES  generations of each group, or joins and leaves with the new protocol (default 200)
MOVES  reassignments of a partition (default 20)
DRAINS  drains of a node (default 5)
CLIENTS  which of them run, separated by commas (default: all)"""

import collections
import json
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import confluent_kafka
from cluster import JARS, Cluster, quorate

REBALANCES = int(os.environ.get("REBALANCES", "200"))
MOVES = int(os.environ.get("MOVES", "20"))
DRAINS = int(os.environ.get("DRAINS", "5"))
HERE = Path(__file__).parent
NODES = [1, 2, 3, 4]
PARTITIONS = 6
INPUTS_PER_SECOND = 5
# Inputs without an output at which a loop gets no more. A cooperative librdkafka member processes all the records that
# it has prefetched before it continues a rebalance.
MAX_BACKLOG = 12
# Seconds without a new generation or output after which a client has failed.
PATIENCE = 90

LIBRARIES = {
    "java": ["java", "-Xmx128m", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*", HERE / "RebalanceWorker.java"],
    "librdkafka": [sys.executable, HERE / "rebalance_worker.py", "librdkafka"],
    "franz-go": [os.environ["FRANZ_GO_MEMBER"], "rebalance"],
    "aiokafka": [sys.executable, HERE / "rebalance_worker.py", "aiokafka"],
    "kafkajs": ["node", HERE / "kafkajs" / "rebalance-worker.js"],
}
CLIENTS = {f"{library}-eager": (library, "eager") for library in LIBRARIES} | {
    f"{library}-cooperative": (library, "cooperative") for library in ["java", "librdkafka", "franz-go"]
}
CLIENTS |= {f"{library}-consumer": (library, "consumer") for library in ["java", "librdkafka"]}


class Loop:
    """The workers of one group, and what a committed reader has seen of their output."""

    def __init__(self, name):
        self.name, self.input, self.output = name, f"{name}-in", f"{name}-out"
        self.workers, self.outputs, self.generation = [], collections.Counter(), 0
        self.inputs, self.owners = 0, set()
        self.next_input = self.last_output = self.last_rebalance = time.monotonic()
        for topic in [self.input, self.output]:
            quorate("topic", "create", topic, "--partitions", PARTITIONS, "--replication-factor", 3)

    def start(self, at):
        library, protocol = CLIENTS[self.name]
        for worker in ["first", "second", "visitor"]:
            self.workers.append(subprocess.Popen([*LIBRARIES[library], at, self.name, protocol, worker]))

    def stop(self):
        for worker in self.workers:
            worker.kill()

    def update_generation(self):
        try:
            group = json.loads(quorate("group", "describe", self.name, "--output", "json"))
        except RuntimeError:
            # The group exists once its first worker has started.
            assert self.generation == 0, f"{self.name} is gone"
            return
        generation = group["group_epoch"]
        if CLIENTS[self.name][1] == "consumer":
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
        group, transactions = quorate("group", "describe", self.name), quorate("transaction", "list")
        return f"{self.name}, at generation {self.generation} with {len(self.outputs)} outputs:\n{group}\n{transactions}"


def move_and_drain(loops):
    """Spreads the moves and drains over the rebalances."""
    steps = ["move"] * MOVES + ["drain"] * DRAINS
    random.shuffle(steps)
    drained = 0
    for number, step in enumerate(steps):
        while min(loop.generation for loop in loops) <= REBALANCES * number // len(steps):
            if any(worker.poll() is not None for loop in loops for worker in loop.workers):
                return
            time.sleep(0.1)
        if step == "drain":
            node = NODES[drained % len(NODES)]
            quorate("broker", "drain", node, "--wait")
            quorate("broker", "undrain", node)
            drained += 1
            continue
        # Each loop has a partition moved, so that each client goes through every move.
        for loop in loops:
            topic = random.choice([loop.input, loop.output])
            replicas = ",".join(map(str, random.sample(NODES, 3)))
            quorate("partition", "reassign", topic, "--partition", random.randrange(PARTITIONS), "--to", replicas, "--wait")


def read_outputs(reader, loops):
    by_topic = {loop.output: loop for loop in loops}
    for record in reader.consume(1_000, 0.1):
        if record.error():
            continue
        loop = by_topic[record.topic()]
        loop.outputs[record.value()] += 1
        loop.last_output = time.monotonic()
        assert loop.outputs[record.value()] == 1, f"{loop.name} has a second output for input {record.value()}"


def run(at, loops, rebalances, operations=None):
    """Feeds the loops until each has had this many rebalances, and the future `operations` is done."""
    settings = {"bootstrap.servers": at, "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"enable.idempotence": True})
    reader = confluent_kafka.Consumer(settings | {"group.id": "not-used", "isolation.level": "read_committed"})
    reader.assign([confluent_kafka.TopicPartition(loop.output, partition, 0) for loop in loops for partition in range(PARTITIONS)])

    checked = 0
    while True:
        is_operating = operations is not None and not operations.done()
        is_feeding = is_operating or any(loop.generation < rebalances for loop in loops)
        if operations is not None and not is_operating:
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


def main():
    names = os.environ.get("CLIENTS", ",".join(CLIENTS)).split(",")
    with Cluster(nodes=len(NODES), QUORATE_GROUP_HEARTBEAT_INTERVAL="100ms") as cluster, ThreadPoolExecutor() as executor:
        loops = [Loop(name) for name in names]
        try:
            for loop in loops:
                loop.start(cluster.kafka)
            began = time.monotonic()
            run(cluster.kafka, loops, REBALANCES, executor.submit(move_and_drain, loops))
            print(f"{MOVES} moves and {DRAINS} drains meanwhile, in {time.monotonic() - began:.0f} s", flush=True)
        finally:
            for loop in loops:
                loop.stop()


if __name__ == "__main__":
    main()
