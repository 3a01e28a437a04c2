"""Consumers with a rack read from the follower in it (OPS-44), and continue at the leader when that follower fails.

Three nodes are in three racks. Node 1 leads all partitions, node 2 is the controller, and the consumers are in the rack
of node 3. Each consumer must get over 95 % of its bytes from node 3, at first and again after each fault. During a fault
it must continue in time, and it must get every record once and in order.

FAULTS  what happens to node 3, separated by commas (default: cut,kill). After `cut` it cannot reach the leader and leaves
    the ISR. After `isolate` it can reach no other node, so it does not learn of that. Clients reach it in both cases.
ROUNDS  how often the faults are repeated (default 1)
CLIENTS  which of them run, separated by commas (default: all but franz-go and kafkajs)
LONGEST_GAP  the longest time without a record from a partition, in seconds (default 5, which allows for a debug
    build on a busy machine)"""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import confluent_kafka
from cluster import BASE_PORT, BINARY, java_command, quorate
from confluent_kafka.admin import AdminClient, NewTopic
from rack_consumer import PARTITIONS

HERE = Path(__file__).parent
TOPIC = "racks"
NODES = LEADER, CONTROLLER, FOLLOWER = 1, 2, 3
RECORD = bytes(1_000)
FAULTS = os.environ.get("FAULTS", "cut,kill").split(",") * int(os.environ.get("ROUNDS", "1"))
LONGEST_GAP = float(os.environ.get("LONGEST_GAP", "5"))

LIBRARIES = {
    "java": java_command("-XX:TieredStopAtLevel=1", HERE / "RackConsumer.java"),
    "franz-go": [os.environ["FRANZ_GO_MEMBER"], "rack"],
    "kafkajs": ["node", HERE / "kafkajs" / "rack-consumer.js"],
} | {name: [sys.executable, HERE / "rack_consumer.py", name] for name in ["librdkafka", "aiokafka", "kafka-python"]}
CLIENTS = os.environ.get("CLIENTS", "java,librdkafka,aiokafka,kafka-python").split(",")
# These clients leave a follower only when it names the leader, or after the 10 s that their programs here configure. They
# also back off after errors. This many seconds are added to LONGEST_GAP for them.
SLOW_CLIENTS = ["franz-go", "kafkajs"]
EXTRA_GAP = {"cut": 2, "isolate": 15, "kill": 15}


def port(node):
    return BASE_PORT + 10 * (node - 1)


def until(what, holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


class Nodes:
    """Three nodes in three racks. They reach each other through proxies, which can hold back the follower's traffic."""

    def __init__(self, directory):
        self.directory = directory
        self.processes = {}
        self.proxies = {}
        self.loop = asyncio.new_event_loop()
        self.unreachable = set()
        self.kafka = ",".join(f"127.0.0.1:{port(node) + 3}" for node in NODES)

    def __enter__(self):
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        for node in NODES:
            self.start(node)
        return self

    def __exit__(self, *_):
        for node in list(self.processes):
            self.kill(node)

    def start(self, node):
        listen = asyncio.start_server(lambda *caller: self.connect(node, *caller), "127.0.0.1", port(node) + 2)
        self.proxies[node] = asyncio.run_coroutine_threadsafe(listen, self.loop).result()

        settings = {
            "node-id": node,
            "rack": f"rack-{node}",
            "data-dir": f"{self.directory}/{node}",
            "controllers": f"{CONTROLLER}@127.0.0.1:{port(CONTROLLER) + 2}",
            "listen": f"127.0.0.1:{port(node)}",
            "internal-listen": f"127.0.0.1:{port(node) + 1}",
            "internal-advertise": f"127.0.0.1:{port(node) + 2}",
            "kafka-listen": f"127.0.0.1:{port(node) + 3}",
            "log-level": "error",
        }
        flags = [f"--{name}={value}" for name, value in settings.items()]
        self.processes[node] = subprocess.Popen([BINARY, "server", "--exit-with-parent", *flags], stdin=subprocess.PIPE)

    def kill(self, node):
        # The other nodes recognize a dead process by its port, which refuses connections.
        asyncio.run_coroutine_threadsafe(self.stop_listening(node), self.loop).result()
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def is_ready(self, node):
        check = [BINARY, "healthcheck", "--bootstrap", f"127.0.0.1:{port(node)}"]
        return subprocess.run(check, capture_output=True, timeout=60).returncode == 0

    def fetched_bytes(self, node):
        with urllib.request.urlopen(f"http://127.0.0.1:{port(node)}/metrics", timeout=10) as page:
            return float(re.search(r"^quorate_fetched_bytes_total (\S+)$", page.read().decode(), re.MULTILINE)[1])

    def isrs(self):
        command = [BINARY, "topic", "describe", TOPIC, "--output", "json", "--bootstrap", f"127.0.0.1:{port(CONTROLLER)}"]
        description = json.loads(subprocess.check_output(command, timeout=60))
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

    async def stop_listening(self, node):
        self.proxies.pop(node).close()

    async def connect(self, node, reader, writer):
        ends = {node, self.owner(writer.get_extra_info("peername")[1])}
        with contextlib.closing(writer), contextlib.suppress(OSError):
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port(node) + 1)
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
        self.producer.flush(60)

    def note(self, error, record):
        if error:
            self.errors.append(error)
        else:
            self.ends[record.partition()] = record.offset() + 1


class Consumer(threading.Thread):
    """Runs a client, and notes when each of its records arrives."""

    def __init__(self, name, at):
        super().__init__(name=name, daemon=True)
        self.process = subprocess.Popen([*LIBRARIES[name], at, TOPIC, f"rack-{FOLLOWER}"], stdout=subprocess.PIPE, text=True)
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
        until(f"{consumer.name} has read up to {ends}", lambda: consumer.has_reached(ends))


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


def check_share(nodes, producer, consumers, when):
    # After a pause of half a second, the leader serves kafka-python for 5 s (OPS-44). That spoils up to five measurements.
    for _ in range(10):
        share = measure_share(nodes, producer, consumers, 75)
        if share > 0.95:
            break
    print(f"{when}: each consumer got at least {share:.1%} of its bytes from its own rack")
    assert share > 0.95


def check_fault(nodes, producer, consumers, fault):
    start = time.monotonic()
    if fault == "kill":
        nodes.kill(FOLLOWER)
    else:
        nodes.unreachable = {"cut": {LEADER}, "isolate": {LEADER, CONTROLLER}}[fault]
    until("the follower has left the ISR", lambda: all(FOLLOWER not in isr for isr in nodes.isrs()))
    read_more(producer, consumers, 10)

    gaps = {consumer.name: consumer.longest_gap(start) for consumer in consumers}
    print(f"{fault}: longest gaps:", ", ".join(f"{name} {gap:.2f} s" for name, gap in gaps.items()))
    for name, gap in gaps.items():
        limit = LONGEST_GAP + (EXTRA_GAP[fault] if name in SLOW_CLIENTS else 0)
        assert gap <= limit, f"{name} has waited for more than {limit} s"


def recover(nodes, producer, consumers):
    nodes.unreachable = set()
    if FOLLOWER not in nodes.processes:
        nodes.start(FOLLOWER)
    until("the follower is in sync", lambda: all(FOLLOWER in isr for isr in nodes.isrs()))
    until("the consumers are back in their rack", lambda: measure_share(nodes, producer, consumers, 10) == 1)


def create_topic(nodes):
    until("the nodes are ready", lambda: all(map(nodes.is_ready, NODES)))
    # Balancing would move a leader into the consumers' rack.
    quorate("cluster", "set", "balance=off")
    admin = AdminClient({"bootstrap.servers": nodes.kafka})
    topic = NewTopic(TOPIC, PARTITIONS, replica_assignment=[list(NODES)] * PARTITIONS)
    admin.create_topics([topic])[TOPIC].result(60)


def main():
    with tempfile.TemporaryDirectory() as directory, Nodes(directory) as nodes, contextlib.ExitStack() as stack:
        create_topic(nodes)
        producer = Producer(nodes.kafka)
        producer.start()
        stack.callback(producer.stop.set)
        consumers = [Consumer(name, nodes.kafka) for name in CLIENTS]
        for consumer in consumers:
            stack.callback(consumer.process.kill)
            consumer.start()

        read_more(producer, consumers, 10)
        check_share(nodes, producer, consumers, "at first")
        for number, fault in enumerate(FAULTS):
            if number > 0:
                recover(nodes, producer, consumers)
                check_share(nodes, producer, consumers, "after the follower's return")
            check_fault(nodes, producer, consumers, fault)

        producer.stop.set()
        producer.join()
        assert not producer.errors, producer.errors[:3]
        read_more(producer, consumers, 0)
        print(f"{', '.join(CLIENTS)}: each got all {sum(producer.ends)} records once and in order")


if __name__ == "__main__":
    main()
