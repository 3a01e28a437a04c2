"""Consumers with a rack read from the follower in it (OPS-44), and continue at the leader when that follower fails.

Three nodes are in three racks. Node 1 leads all partitions, node 2 is the controller, and the consumers are in the rack
of node 3. Each consumer must get over 95 % of its bytes from node 3, at first and again after each fault. During a fault
it must continue, and it must get every record once and in order.

Node 3 has one of three faults. `kill` ends its process. After `cut`, it cannot reach the leader and leaves the ISR. After
`isolate`, it can reach no other node, so it does not learn that it has left. Clients reach it in both cases."""

import asyncio
import contextlib
import functools
import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import confluent_kafka
import pytest
from background_loop import BackgroundLoop
from confluent_kafka.admin import AdminClient, NewTopic
from harness import BINARY, free_ports, read_metrics, run, wait_until
from java_programs import java_program
from rack_consumer import PARTITIONS
from tiers import by_tier, record_figure

HERE = Path(__file__).parent
TOPIC = "racks"
NODES = LEADER, CONTROLLER, FOLLOWER = 1, 2, 3
RECORD = bytes(1_000)
ROUNDS = by_tier(1, 1, 5)
# The time limit of each wait in seconds. Java and librdkafka would give up a follower by themselves after 5 minutes.
PATIENCE = 120

PROMPT_CLIENTS = ["java", "librdkafka", "aiokafka", "kafka-python"]
# These clients leave a follower only when it names the leader, or when their choice of replica expires.
SLOW_CLIENTS = ["franz-go", "kafkajs"]


def consumer_command(client, at, fault):
    arguments = [at, TOPIC, f"rack-{FOLLOWER}"]
    if client == "java":
        return [*java_program("RackConsumer"), *arguments]
    if client == "librdkafka":
        return [sys.executable, HERE / "rack_consumer.py", client, *arguments]

    # The other clients need a periodic refresh if the follower is fenced: the slow ones to leave it, and the Python ones
    # to return to it. After a cut, the nodes' responses alone must guide them.
    arguments.append("3600000" if fault == "cut" else "5000")
    if client == "franz-go":
        return [os.environ["FRANZ_GO_MEMBER"], "rack", *arguments]
    if client == "kafkajs":
        return ["node", HERE / "kafkajs" / "rack-consumer.js", *arguments]
    return [sys.executable, HERE / "rack_consumer.py", client, *arguments]


class Nodes:
    """Three nodes in three racks. They reach each other through proxies, which can hold back the follower's traffic."""

    def __init__(self, directory, loop):
        self.directory = directory
        self.loop = loop
        self.ports = {node: {use: free_ports() for use in ["client", "internal", "proxy", "kafka"]} for node in NODES}
        self.processes = {}
        self.close_proxy = {}
        self.unreachable = set()
        self.kafka_bootstrap = ",".join(self.address(node, "kafka") for node in NODES)

    def address(self, node, use="client"):
        return f"127.0.0.1:{self.ports[node][use]}"

    def start(self, node):
        self.close_proxy[node] = self.loop.listen(self.ports[node]["proxy"], functools.partial(self.connect, node))

        settings = {
            "node-id": node,
            "rack": f"rack-{node}",
            "data-dir": f"{self.directory}/{node}",
            "controllers": f"{CONTROLLER}@{self.address(CONTROLLER, 'proxy')}",
            "listen": self.address(node),
            "internal-listen": self.address(node, "internal"),
            "internal-advertise": self.address(node, "proxy"),
            "kafka-listen": self.address(node, "kafka"),
        }
        flags = [f"--{name}={value}" for name, value in settings.items()]
        self.processes[node] = subprocess.Popen([BINARY, "server", "--exit-with-parent", *flags], stdin=subprocess.PIPE)

    def kill(self, node):
        # The other nodes recognize a dead process by its port, which refuses connections.
        self.close_proxy.pop(node)()
        with self.processes.pop(node) as process:
            process.kill()

    def close(self):
        for node in list(self.processes):
            self.kill(node)

    def run(self, *arguments):
        return run([BINARY, *arguments, "--bootstrap", self.address(CONTROLLER)])

    def is_ready(self, node):
        check = [BINARY, "healthcheck", "--bootstrap", self.address(node)]
        return subprocess.run(check, capture_output=True, timeout=60).returncode == 0

    def fetched_bytes(self, node):
        return read_metrics(self.address(node))["quorate_fetched_bytes_total"]

    def isrs(self):
        description = json.loads(self.run("topic", "describe", TOPIC, "--output", "json"))
        return [partition["isr"] for partition in description["partitions"]]

    def owner(self, source_port):
        """The node that has opened the connection from this port."""
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{source_port:04X}")}
        for node, process in list(self.processes.items()):
            for descriptor in Path(f"/proc/{process.pid}/fd").glob("*"):
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return node
        return None

    async def connect(self, node, reader, writer):
        ends = {node, self.owner(writer.get_extra_info("peername")[1])}
        with contextlib.closing(writer), contextlib.suppress(OSError):
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", self.ports[node]["internal"])
            await asyncio.gather(self.forward(ends, reader, node_writer), self.forward(ends, node_reader, writer))

    async def forward(self, ends, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                while FOLLOWER in ends and ends & self.unreachable:
                    await asyncio.sleep(0.02)
                writer.write(data)
                await writer.drain()


class Producer(threading.Thread):
    """Writes 50 records per second to each partition."""

    def __init__(self, at):
        super().__init__(daemon=True)
        self.producer = confluent_kafka.Producer({"bootstrap.servers": at, "enable.idempotence": True, "log_level": 0})
        self.ends = [0] * PARTITIONS
        self.errors = []
        self.stop = threading.Event()

    def run(self):
        while not self.stop.wait(0.02):
            for partition in range(PARTITIONS):
                self.producer.produce(TOPIC, RECORD, partition=partition, on_delivery=self.note)
            self.producer.poll(0)
        if unacknowledged := self.producer.flush(60):
            self.errors.append(f"{unacknowledged} records were not acknowledged")

    def close(self):
        self.stop.set()
        self.join()

    def note(self, error, record):
        if error:
            self.errors.append(error)
        else:
            self.ends[record.partition()] = record.offset() + 1


class Consumer(threading.Thread):
    """Runs a client, and notes when each of its records arrives."""

    def __init__(self, name, command):
        super().__init__(name=name, daemon=True)
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.arrivals = [[] for _ in range(PARTITIONS)]
        self.failure = None

    def run(self):
        for line in self.process.stdout:
            partition, offset = map(int, line.split())
            arrivals = self.arrivals[partition]
            if offset != len(arrivals):
                self.failure = f"got offset {offset} of partition {partition} instead of {len(arrivals)}"
                return
            arrivals.append(time.monotonic())

    def close(self):
        self.process.kill()
        self.process.wait()

    def has_reached(self, ends):
        assert self.is_alive(), f"{self.name} has failed: {self.failure or 'its process has ended'}"
        return all(len(arrivals) >= end for arrivals, end in zip(self.arrivals, ends))

    def count(self):
        return sum(map(len, self.arrivals))

    def longest_gap(self, since):
        """The longest wait for the next record of a partition, of those that ended after `since`."""
        pairs = (pair for arrivals in self.arrivals for pair in zip(arrivals, arrivals[1:]))
        return max(later - earlier for earlier, later in pairs if later > since)


def read_more(producer, consumers, records):
    """Waits until all consumers have this many records of each partition beyond those that are committed now."""
    ends = [end + records for end in producer.ends]
    for consumer in consumers:
        wait_until(f"{consumer.name} to read up to {ends}", lambda: consumer.has_reached(ends), PATIENCE)


def measure_share(nodes, producer, consumers, records):
    """The least share of any consumer's bytes that came from its rack. The nodes do not count bytes by consumer, so all
    bytes from other racks are charged to the consumer that has read the least."""

    def remote_bytes():
        return nodes.fetched_bytes(LEADER) + nodes.fetched_bytes(CONTROLLER)

    bytes_before = remote_bytes()
    counts_before = [consumer.count() for consumer in consumers]
    read_more(producer, consumers, records)
    least = min(consumer.count() - before for consumer, before in zip(consumers, counts_before))
    return max(0, 1 - (remote_bytes() - bytes_before) / (least * len(RECORD)))


def wait_for_reads_in_rack(nodes, producer, consumers):
    def is_in_rack():
        # A short measurement notices the consumers' return sooner, and a longer one shows that they stay.
        if measure_share(nodes, producer, consumers, 10) < 1:
            return False
        share = measure_share(nodes, producer, consumers, 75)
        print(f"each consumer got at least {share:.1%} of its bytes from its own rack")
        return share > 0.95

    # After a pause of half a second, the leader serves kafka-python for 5 s (OPS-44), so not every measurement counts.
    wait_until("the consumers to read in their rack", is_in_rack, PATIENCE)


def read_during_fault(nodes, producer, consumers, fault):
    """Returns the longest gap of each consumer."""
    start = time.monotonic()
    if fault == "kill":
        nodes.kill(FOLLOWER)
    else:
        nodes.unreachable = {"cut": {LEADER}, "isolate": {LEADER, CONTROLLER}}[fault]
    wait_until("the follower to leave the ISR", lambda: all(FOLLOWER not in isr for isr in nodes.isrs()), PATIENCE)
    read_more(producer, consumers, 10)
    return {consumer.name: consumer.longest_gap(start) for consumer in consumers}


def repair(nodes):
    nodes.unreachable = set()
    if FOLLOWER not in nodes.processes:
        nodes.start(FOLLOWER)
    wait_until("the follower to be in sync", lambda: all(FOLLOWER in isr for isr in nodes.isrs()), PATIENCE)


@pytest.fixture
def nodes(tmp_path):
    """The running nodes, with the topic."""
    with BackgroundLoop() as loop, contextlib.closing(Nodes(tmp_path, loop)) as nodes:
        for node in NODES:
            nodes.start(node)
        wait_until("the nodes to be ready", lambda: all(map(nodes.is_ready, NODES)), PATIENCE)

        # Balancing would move a leader into the consumers' rack.
        nodes.run("cluster", "set", "balance=off")
        admin = AdminClient({"bootstrap.servers": nodes.kafka_bootstrap, "log_level": 0})
        topic = NewTopic(TOPIC, PARTITIONS, replica_assignment=[list(NODES)] * PARTITIONS)
        admin.create_topics([topic])[TOPIC].result(60)
        yield nodes


@pytest.mark.parametrize(
    ("fault", "clients"),
    [
        pytest.param("cut", PROMPT_CLIENTS, id="cut-prompt_clients"),
        pytest.param("kill", PROMPT_CLIENTS, id="kill-prompt_clients"),
        pytest.param("cut", SLOW_CLIENTS, id="cut-slow_clients", marks=pytest.mark.nightly),
        pytest.param("kill", SLOW_CLIENTS, id="kill-slow_clients", marks=pytest.mark.nightly),
        pytest.param("isolate", PROMPT_CLIENTS + SLOW_CLIENTS, id="isolate-all_clients", marks=pytest.mark.nightly),
    ],
)
def test_consumers_read_in_their_rack_and_continue_at_the_leader_during_a_fault(nodes, fault, clients):
    with contextlib.ExitStack() as stack:
        producer = Producer(nodes.kafka_bootstrap)
        producer.start()
        stack.callback(producer.close)
        consumers = []
        for client in clients:
            consumer = Consumer(client, consumer_command(client, nodes.kafka_bootstrap, fault))
            stack.callback(consumer.close)
            consumer.start()
            consumers.append(consumer)
        wait_for_reads_in_rack(nodes, producer, consumers)

        rounds = []
        for _ in range(ROUNDS):
            rounds.append(read_during_fault(nodes, producer, consumers, fault))
            repair(nodes)
            wait_for_reads_in_rack(nodes, producer, consumers)

        producer.close()
        assert not producer.errors, producer.errors[:3]
        read_more(producer, consumers, 0)

    for client in clients:
        record_figure(f"longest gap of {client}", max(gaps[client] for gaps in rounds), "s")
