"""Partitions move while clients write and read, and while nodes are killed. Prints the figures.

PARTS names the parts to run (default: all). MEGABYTES is the size of the data (default 60). With 1,000 or more, the bounds
of a release build apply. CALM is how many seconds nothing may move after a new node is filled (default 0)."""

import collections
import glob
import json
import os
import random
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import urllib.request

import confluent_kafka
import failover
from cluster import BASE_PORT, Cluster, java, quorate, quorate_command, run

MEGABYTES = int(os.environ.get("MEGABYTES", "60"))
CALM = int(os.environ.get("CALM", "0"))
IS_MEASURED = MEGABYTES >= 1_000
MIB = 1 << 20
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.05", "delete.retention.ms": "1000"}


def ask(*arguments):
    return json.loads(quorate(*arguments, "--output", "json"))


def refusal(*arguments):
    """Runs a command that must fail. Returns all that it prints."""
    done = subprocess.run(quorate_command(*arguments), capture_output=True, text=True, timeout=120)
    assert done.returncode != 0, f"{arguments} succeeded: {done.stdout}"
    return done.stdout + done.stderr


def expect(text, *parts):
    assert all(part in text for part in parts), f"{parts} are not all in: {text}"


def until(what, holds, patience=180 if IS_MEASURED else 60):
    """Returns the seconds until `holds()` was true."""
    began = time.monotonic()
    while not holds():
        assert time.monotonic() - began < patience, f"waited in vain for {what}: {quorate('cluster', 'balance')}"
        time.sleep(0.1)
    return time.monotonic() - began


def partitions(topic):
    return ask("topic", "describe", topic)["partitions"]


def moves():
    return ask("partition", "moves")


def metric(node, name):
    with urllib.request.urlopen(f"http://127.0.0.1:{BASE_PORT + 10 * (node - 1)}/metrics", timeout=10) as page:
        found = re.search(rf"^{name} (\S+)$", page.read().decode(), re.MULTILINE)
    return float(found[1]) if found else 0


def resident_mib(cluster, node):
    process = run(["pgrep", "--full", f"data-dir {cluster.data}/node-{node} "]).strip()
    with open(f"/proc/{process}/status") as status:
        return int(re.search(r"VmRSS:\s+(\d+)", status.read())[1]) / 1024


def moved_bytes(node):
    return metric(node, "quorate_moved_bytes_total")


def create(topic, count, settings=(), factor=3):
    flags = [word for pair in dict(settings).items() for word in ("--config", "=".join(pair))]
    quorate("topic", "create", topic, "--partitions", count, "--replication-factor", factor, *flags)


def write(cluster, topic, megabytes, size=10_000, keys=None, partition=None):
    """Writes records of `size` bytes to one partition, or to all in turn. With `keys`, the keys repeat after that many records."""
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True, "linger.ms": 50})
    count, value, errors = len(partitions(topic)), os.urandom(size), []
    for number in range(megabytes * MIB // size):
        key = number % keys if keys else number
        to = key % count if partition is None else partition
        producer.produce(topic, value, str(key), to, on_delivery=lambda error, _: error and errors.append(error))
        while len(producer) * size > 16 * MIB:
            producer.poll(0.01)
    assert producer.flush(120) == 0 and not errors, errors[:3]


def keep_empty(node):
    """New topics avoid the node until it is undrained."""
    quorate("broker", "drain", node, "--wait")


def stored(cluster, node):
    """The names of a node's logs, without the deleted ones that it keeps for a minute."""
    names = os.listdir(f"{cluster.data}/node-{node}/logs")
    return {name.rsplit(".", 1)[0] for name in names if ".deleted-" not in name}


def log_bytes(cluster, node, prefix=""):
    """The size of a node's logs whose names begin with `prefix`."""
    return sum(map(os.path.getsize, glob.glob(f"{cluster.data}/node-{node}/logs/{prefix}*/*.log")))


def check_logs(cluster, topics):
    """Each node has exactly the logs that are assigned to it."""
    assigned = collections.defaultdict(set)
    for topic in ("demo", *topics):
        for partition in partitions(topic):
            for node in partition["replicas"]:
                assigned[node].add(f"{topic}-{partition['partition']}")
    nodes = range(1, cluster.nodes + 1)
    until("the deletion of logs", lambda: all(stored(cluster, node) == assigned[node] for node in nodes), 30)


class Clients:
    """Three idempotent producers and a consumer. None may see an error, and each record must arrive once."""

    def __init__(self, cluster):
        self.cluster, self.read, self.errors, self.stop = cluster, [], [], threading.Event()
        create(failover.TOPIC, failover.PARTITIONS)
        self.writers = [kind(cluster.kafka) for kind in (failover.Confluent, failover.KafkaPython, failover.AioKafka)]
        self.reader = threading.Thread(target=self.consume, daemon=True)

    def __enter__(self):
        for writer in self.writers:
            writer.name = type(writer).__name__
            writer.start()
        self.reader.start()
        until("the first records", lambda: all(all(writer.times) for writer in self.writers))
        return self

    def consume(self):
        consumer = confluent_kafka.Consumer({"bootstrap.servers": self.cluster.kafka, "group.id": "not-used"})
        consumer.assign([confluent_kafka.TopicPartition(failover.TOPIC, part, 0) for part in range(failover.PARTITIONS)])
        while not self.stop.is_set():
            for message in consumer.consume(1_000, 0.2):
                self.errors.append(message.error()) if message.error() else self.read.append(message.value())
        consumer.close()

    def gaps(self, since):
        return {writer.name: round(writer.gap(since), 2) for writer in self.writers}

    def __exit__(self, failure, *_):
        for writer in self.writers:
            writer.stop.set()
        if failure:
            return
        for writer in self.writers:
            writer.join(90)
            assert not writer.is_alive() and not writer.errors, f"{writer.name}: {writer.errors[:3]}"
        written = sorted(value for writer in self.writers for value in writer.acknowledged)
        until("the consumer", lambda: len(self.read) >= len(written), 60)
        self.stop.set()
        self.reader.join()
        assert not self.errors and sorted(self.read) == written, self.errors[:3]
        failover.check(self.cluster, self.writers)


def with_latencies(what, clients, action):
    """Runs `action` beside 1,000 produces a second over gRPC. Returns their latencies."""
    flags = ["--topic", "data", "--rate", 1_000, "--duration", "2h", "--warm-up", "0s", "--output", "json"]
    bench = subprocess.Popen(quorate_command("bench", "produce", *flags), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    began = time.monotonic()
    try:
        time.sleep(1)
        action()
    finally:
        bench.send_signal(signal.SIGINT)
    report = json.loads(bench.communicate(timeout=60)[0])
    latency, gaps = {key: report[key] for key in ("p50_ms", "p99_ms", "max_ms")}, clients.gaps(began)
    print(f"{what}: {time.monotonic() - began:.1f} s, gRPC {latency}, longest gaps in seconds {gaps}", flush=True)
    assert not report["failed"], report
    return latency


def fill_and_drain():
    """A fourth node gets its quarter, and gives it back."""
    with Cluster(4) as cluster:
        quorate("topic", "delete", "demo", "--yes")
        keep_empty(4)
        create("data", 60)
        write(cluster, "data", MEGABYTES)
        if limit := os.environ.get("MOVE_BYTES"):
            quorate("cluster", "set", f"move-bytes={limit}")

        def is_filled():
            time.sleep(0.4)
            return not moves() and sum(4 in it for it in placement()) >= 45

        def placement():
            return [it["replicas"] for it in partitions("data") + partitions(failover.TOPIC)]

        def fill():
            quorate("broker", "undrain", 4)
            until("a quarter on node 4", is_filled, 300 if limit else 120)

        with Clients(cluster) as clients:
            before = with_latencies("before", clients, lambda: time.sleep(60 if IS_MEASURED else 1))
            filling = with_latencies("node 4 fills", clients, fill)
            time.sleep(11 if CALM else 0)
            placed = placement()
            events = [json.loads(line) for line in quorate("cluster", "events", "--all", "--output", "json").splitlines()]
            share, copies = sum(4 in it for it in placed), sum(it["kind"] == "move-begun" for it in events)
            print(f"node 4 has {share} of 198 replicas after {copies} moves, {moved_bytes(4) / MIB:.0f} MiB", flush=True)
            memory = resident_mib(cluster, 4)
            print(f"node 4 uses {memory:.0f} MiB of memory", flush=True)
            assert memory < 600, "it keeps what it has copied"
            assert share <= 54 and copies <= 55
            if CALM:
                with_latencies("calm", clients, lambda: time.sleep(CALM))
                assert placement() == placed, quorate("cluster", "events")
            drain = quorate_command("broker", "drain", 4, "--wait")
            draining = with_latencies("node 4 drains", clients, lambda: subprocess.run(drain, check=True, timeout=300))
            until("an empty directory", lambda: not stored(cluster, 4), 30)
        print("p99 against before:", [round(it["p99_ms"] / before["p99_ms"], 2) for it in (filling, draining)], flush=True)
        assert not IS_MEASURED or max(filling["max_ms"], draining["max_ms"]) <= 500
        expect(quorate("broker", "remove", 4, "--yes", "--wait"), "node 4 was removed")
        assert [it["node_id"] for it in ask("broker", "list")] == [1, 2, 3]
        until("node 4 to stop", lambda: "was removed from the cluster" in open(f"{cluster.data}/node-4.log").read(), 30)


def pace():
    """The copies into a node keep to `move-bytes`."""
    with Cluster(4) as cluster:
        keep_empty(4)
        quorate("cluster", "set", "balance=off", "move-bytes=10MiB")
        create("data", 12)
        write(cluster, "data", min(MEGABYTES, 400))
        quorate("broker", "undrain", 4)
        began = time.monotonic()
        quorate("partition", "reassign", "data", "--to", "2,3,4", "--wait")
        rate = moved_bytes(4) / MIB / (time.monotonic() - began)
        print(f"move-bytes=10MiB: {rate:.2f} MiB/s", flush=True)
        assert rate <= 11 and (rate >= 9 or not IS_MEASURED)
        check_logs(cluster, ["data"])


def dead_nodes():
    """The replicas of one dead node are replaced. Those of two are not."""
    with Cluster(5) as cluster:
        quorate("cluster", "set", "replace-after=10s", "balance=repair")
        create("data", 30)
        write(cluster, "data", MEGABYTES // 4)
        placed = [it["replicas"] for it in partitions("data")]
        for node in (4, 5):
            cluster.control("kill", node)
        time.sleep(15)
        assert [it["replicas"] for it in partitions("data")] == placed
        status = subprocess.run(quorate_command("cluster", "status"), capture_output=True, text=True).stdout
        expect(status, "Lost replicas are not being replaced", "outage")
        for node in (4, 5):
            cluster.control("start", node)
        cluster.wait_in_sync("data")
        with Clients(cluster):
            cluster.control("kill", 2)
            is_whole = lambda it: len(it["isr"]) == 3 and 2 not in it["replicas"]  # noqa: E731
            took = until("new replicas", lambda: all(map(is_whole, partitions("data") + partitions(failover.TOPIC))))
        print(f"three replicas in sync {took:.1f} s after node 2 was killed", flush=True)
        assert took >= 10


def kills():
    """The target, a leader and the active controller are killed during 100 moves."""
    with Cluster(4) as cluster:
        keep_empty(4)
        quorate("cluster", "set", "balance=off", f"move-bytes={MEGABYTES * MIB // (120 if IS_MEASURED else 20)}")
        topics = {"plain": {}, "compacted": COMPACTED | {"segment.bytes": str(MIB)}}
        for topic, settings in topics.items():
            create(topic, 10 if settings else 84, settings)
            write(cluster, topic, MEGABYTES // 2, keys=MEGABYTES * 40)
        until("compaction", lambda: is_compacted(cluster))
        with Clients(cluster) as clients:
            quorate("broker", "undrain", 4)
            for topic in (*topics, failover.TOPIC):
                quorate("partition", "reassign", topic, "--to", "2,3,4")
            ends = {topic: [it["high_watermark"] for it in partitions(topic)] for topic in topics}
            received, count = 0, 0
            while moving := moves():
                leader = cluster.leader(moving[0]["topic"], moving[0]["partition"]) or 1
                choices = [4, leader, cluster.controller() or 1]
                node = choices[count] if count < 3 else random.choice(choices)
                received += moved_bytes(4) if node == 4 else 0
                cluster.control("kill", node)
                time.sleep(random.uniform(0.2, 2))
                cluster.control("start", node)
                time.sleep(random.uniform(2, 4))
                count += 1
                assert count < 200, moving
            received += moved_bytes(4)
        assert count >= 3 and not clients.errors
        size = log_bytes(cluster, 4)
        print(f"100 moves over {count} kills: node 4 received {received / size:.2f} x its {size / MIB:.0f} MiB", flush=True)
        assert received <= 1.3 * size
        for topic in topics:
            assert [it["high_watermark"] for it in partitions(topic)] == ends[topic]
        check_logs(cluster, [*topics, failover.TOPIC])


def is_compacted(cluster):
    """Whether all three nodes have compacted something, and nothing for a while."""
    def done():
        return [metric(node, "quorate_compacted_bytes_total") for node in (1, 2, 3)]

    before = done()
    time.sleep(20 if IS_MEASURED else 2)
    return all(before) and before == done()


def compacted_copy():
    """A replaced node is in sync as soon as it has the last byte of a compacted topic."""
    with Cluster() as cluster:
        megabytes = min(MEGABYTES, 1_000)
        create("state", 1, COMPACTED | {"segment.bytes": str(megabytes * MIB // 8)})
        write(cluster, "state", megabytes * 13 // 10, size=1_000, keys=megabytes * 1_000)
        until("compaction", lambda: is_compacted(cluster), 600)
        node = next(it for it in (3, 2) if it != cluster.leader("state"))
        cluster.control("kill", node)
        until("a smaller ISR", lambda: node not in partitions("state")[0]["isr"])
        shutil.rmtree(f"{cluster.data}/node-{node}")
        cluster.control("start", node)
        began, grew, size = time.monotonic(), 0, 0
        while node not in partitions("state")[0]["isr"]:
            now = log_bytes(cluster, node, "state-")
            grew, size = (time.monotonic(), now) if now > size else (grew, size)
            assert time.monotonic() - began < 300
            time.sleep(0.05)
        late = time.monotonic() - max(grew, began)
        print(f"{size / MIB:.0f} MiB in {time.monotonic() - began:.1f} s; in sync {late:.2f} s after the last byte", flush=True)
        assert late <= 2 or not IS_MEASURED


def replaced_node():
    """An unclean election does not take a replaced node that has only a part of the records."""
    with Cluster(5) as cluster:
        create("data", 5, {"unclean.leader.election.enable": "true"})
        # The two nodes that are killed must leave a majority of the voters, which are nodes 1 to 3.
        chosen = max(partitions("data"), key=lambda it: sum(it["replicas"]))
        number, (new, *complete) = chosen["partition"], sorted(chosen["replicas"])
        write(cluster, "data", 200, partition=number)
        end = partitions("data")[number]["high_watermark"]
        cluster.control("kill", new)
        until("a smaller ISR", lambda: new not in partitions("data")[number]["isr"])
        shutil.rmtree(f"{cluster.data}/node-{new}")
        cluster.control("start", new)
        until("the first bytes", lambda: log_bytes(cluster, new, f"data-{number}."))
        for node in complete:
            cluster.control("kill", node)
        assert log_bytes(cluster, new, f"data-{number}.") < 190 * MIB, "the copy was too fast"
        time.sleep(4)
        for node in complete:
            cluster.control("start", node)
        cluster.wait_in_sync("data")
        left = partitions("data")[number]["high_watermark"]
        assert left == end, f"{left} of {end} records are left"


def unfinished_copy():
    """An unclean election waits for the complete replicas. A person can choose the copy."""
    with Cluster(5) as cluster:
        quorate("cluster", "set", "balance=off")
        create("data", 1, {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}, factor=2)
        quorate("partition", "reassign", "data", "--to", "4,5", "--wait")
        write(cluster, "data", 30)
        end = partitions("data")[0]["high_watermark"]
        quorate("cluster", "set", "move-bytes=100KiB")
        quorate("partition", "reassign", "data", "--to", "1,4,5")
        until("the first bytes", lambda: moved_bytes(1))

        def lose_both():
            for node in (4, 5):
                cluster.control("kill", node)
            time.sleep(4)
            assert cluster.leader("data") is None

        lose_both()
        for node in (4, 5):
            cluster.control("start", node)
        until("all records", lambda: partitions("data")[0].get("high_watermark") == end)
        lose_both()
        why = subprocess.run(quorate_command("partition", "describe", "data", "--why"), capture_output=True, text=True)
        expect(why.stdout, "kafka-leader-election")
        choice = ["--election-type", "unclean", "--topic", "data", "--partition", "0"]
        java("org.apache.kafka.tools.LeaderElectionCommand", "--bootstrap-server", cluster.kafka, *choice)
        assert cluster.leader("data") == 1


def plan_file(folder, topic, targets):
    listed = [{"topic": topic, "partition": number, "replicas": replicas} for number, replicas in targets.items()]
    with open(path := f"{folder}/plan.json", "w") as file:
        json.dump({"version": 1, "partitions": listed}, file)
    return path


def kafka_tool():
    """`kafka-reassign-partitions`, as its documentation uses it."""
    with Cluster(5) as cluster, tempfile.TemporaryDirectory() as folder:
        def tool(*arguments):
            return java("org.apache.kafka.tools.reassign.ReassignPartitionsCommand", "--bootstrap-server", cluster.kafka, *arguments)

        def with_plan(replicas, *arguments):
            return tool("--reassignment-json-file", plan_file(folder, "data", {0: replicas}), *arguments)

        def rates():
            """The rates of the throttles that are set. The tool must leave `move-bytes` alone."""
            settings = ask("cluster", "set")
            assert settings["move-bytes"] == "200MiB"
            return {value for name, value in settings.items() if name.endswith("replication.throttled.rate")}

        quorate("cluster", "set", "balance=off", "move-bytes=200MiB")
        create("data", 1)
        quorate("partition", "reassign", "data", "--to", "1,2,3", "--wait")
        write(cluster, "data", 40)
        with open(f"{folder}/topics.json", "w") as file:
            json.dump({"version": 1, "topics": [{"topic": "data"}]}, file)
        proposed = tool("--generate", "--topics-to-move-json-file", file.name, "--broker-list", "2,3,4").splitlines()[-1]
        target = json.loads(proposed)["partitions"][0]["replicas"]
        assert sorted(target) == [2, 3, 4], proposed
        expect(with_plan(target, "--execute", "--throttle", "102400"), "Successfully started")
        assert rates() == {"102400"}
        expect(tool("--list"), "data-0", "adding: 4", "removing: 1")
        expect(with_plan(target, "--verify"), "still in progress")
        expect(with_plan([5, 2, 3], "--execute", "--additional"), "Successfully started")
        expect(tool("--list"), "adding: 5")
        expect(with_plan([5, 2, 3], "--cancel"), "Successfully cancelled")
        assert partitions("data")[0]["replicas"] == [1, 2, 3] and not rates()
        expect(with_plan(target, "--execute", "--throttle", str(50 * MIB)), "Successfully started")
        until("the end of the move", lambda: not moves())
        expect(with_plan(target, "--verify"), "is completed", "Clearing broker-level throttles")
        expect(tool("--list"), "No partition reassignments found")
        assert partitions("data")[0]["replicas"] == target and not rates()
        check_logs(cluster, ["data"])


def bad_input():
    """Each refusal names its cause, and changes nothing."""
    with Cluster(5) as cluster, tempfile.TemporaryDirectory() as folder:
        quorate("cluster", "set", "balance=repair")
        keep_empty(4)
        keep_empty(5)
        quorate("broker", "undrain", 5)
        cluster.control("kill", 5)
        until("a fenced node", lambda: sum(it["state"] == "active" for it in ask("broker", "list")) == 4)
        create("data", 6)
        plan = plan_file(folder, "data", {0: [1, 2, 9], 1: [1, 2, 5], 2: [1, 2, 4], 3: [1, 1, 2], 4: [], 5: [2, 1]})
        lines = refusal("partition", "reassign", "--plan", plan, "--wait").splitlines()
        for line, broker in zip(lines, ("9", "5", "4", "1", "")):
            expect(line.split("refused")[1], "INVALID_REPLICA_ASSIGNMENT", broker)
        assert [len(it["replicas"]) for it in partitions("data")] == [3, 3, 3, 3, 3, 2]
        expect(refusal("partition", "reassign", "data", "--partition", 0, "--cancel"), "NO_REASSIGNMENT_IN_PROGRESS")
        expect(refusal("topic", "alter", "data", "--replication-factor", 6), "4 nodes")
        quorate("topic", "alter", "data", "--replication-factor", 3, "--wait")
        cluster.wait_in_sync("data")
        expect(quorate("broker", "drain", 3), "-0, ", "cannot move")
        expect(refusal("cluster", "set", "move-bytes=0"), "at least 1")


def small_disk():
    """A move that does not fit is refused. A forced one waits at twice the reserve. Needs root, for a mount."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", folder], check=True)
        try:
            with Cluster(TMPDIR=folder) as cluster:
                create("data", 1, factor=1)
                write(cluster, "data", 170)
                move = ["partition", "reassign", "data", "--to", cluster.leader("data") % 3 + 1]
                expect(refusal(*move), "free", "--force")
                quorate(*move, "--force")
                until("a copy that waits", lambda: "almost full" in (moves()[0]["waits"] or ""))
                time.sleep(2)
                assert moves() and shutil.disk_usage(folder).free > 64 * MIB
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


def long_plan():
    """A plan of 20,000 partitions is taken in pieces. After Ctrl-C the command says which are set."""
    with Cluster(4), tempfile.TemporaryDirectory() as folder:
        quorate("cluster", "set", "balance=off")
        topics = [f"many{number}" for number in range(20)]
        for topic in topics:
            create(topic, 1_000, factor=1)
        listed = [{"topic": name, "partition": it, "replicas": [it % 4 + 1]} for name in topics for it in range(1_000)]
        with open(f"{folder}/plan.json", "w") as file:
            json.dump({"partitions": listed}, file)
        command = quorate_command("partition", "reassign", "--plan", file.name)
        running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        until("the first piece", moves)
        running.send_signal(signal.SIGINT)
        out, error = running.communicate(timeout=60)
        left = int(re.search(r"([\d,]+) of 20,000 reassignments were not submitted", error)[1].replace(",", ""))
        assert len(out.splitlines()) == 20_000 - left
        began = time.monotonic()
        assert len(subprocess.run(command, capture_output=True, check=True).stdout.splitlines()) == 20_000
        print(f"interrupted with {left} targets left; all were set in {time.monotonic() - began:.1f} s", flush=True)


PARTS = [fill_and_drain, pace, dead_nodes, kills, compacted_copy, replaced_node, unfinished_copy]
PARTS += [kafka_tool, bad_input, small_disk, long_plan]

if __name__ == "__main__":
    by_name = {part.__name__: part for part in PARTS}
    for name in os.environ.get("PARTS", "").split() or by_name:
        print(f"-- {name}", flush=True)
        by_name[name]()
