"""Partitions move while clients write and read, and while nodes are killed."""

import collections
import contextlib
import glob
import json
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import confluent_kafka
import pytest
import writers
from apache_kafka import java
from harness import read_metrics, run, wait_until
from tiers import by_tier, record_figure

pytestmark = pytest.mark.nightly

# The size of the data in most tests.
MEGABYTES = by_tier(60, 60, 2_048)
# The `memory` setting of the nodes whose memory is checked.
MEMORY_MIB = 128
# What deploy/manual/sizing.md allows a node with few connections in addition to that setting.
FIXED_MEMORY_MIB = 352
MIB = 1 << 20
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.05", "delete.retention.ms": "1000"}


def refusal(cluster, *arguments):
    """Runs a command that must fail. Returns all that it prints."""
    done = subprocess.run(cluster.command(*arguments), capture_output=True, text=True, timeout=120)
    assert done.returncode != 0, f"{arguments} succeeded: {done.stdout}"
    return done.stdout + done.stderr


def expect(text, *parts):
    assert all(part in text for part in parts), f"{parts} are not all in: {text}"


def wait_for(cluster, description, condition, seconds=180):
    """Like `wait_until`, but a failure shows the state of the moves."""
    try:
        wait_until(description, condition, seconds)
    except TimeoutError:
        print(cluster.run("cluster", "balance"), cluster.run("partition", "moves"))
        raise


def partitions(cluster, topic):
    return cluster.json("topic", "describe", topic)["partitions"]


def moves(cluster):
    return cluster.json("partition", "moves")


def metric(cluster, node, name):
    return read_metrics(cluster.addresses[node]).get(name, 0)


def resident_mib(cluster, node):
    process = run(["pgrep", "--full", f"data-dir {cluster.directory}/node-{node} "]).strip()
    with open(f"/proc/{process}/status") as status:
        return int(re.search(r"VmRSS:\s+(\d+)", status.read())[1]) / 1024


def moved_bytes(cluster, node):
    return metric(cluster, node, "quorate_moved_bytes_total")


def create(cluster, topic, count, settings=(), factor=3):
    flags = [word for pair in dict(settings).items() for word in ("--config", "=".join(pair))]
    cluster.run("topic", "create", topic, "--partitions", count, "--replication-factor", factor, *flags)


def write(cluster, topic, megabytes, size=10_000, keys=None, partition=None):
    """Writes records of `size` bytes to one partition, or to all in turn. With `keys`, the keys repeat after that many records."""
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True, "linger.ms": 50})
    count, value, errors = len(partitions(cluster, topic)), os.urandom(size), []
    for number in range(megabytes * MIB // size):
        key = number % keys if keys else number
        to = key % count if partition is None else partition
        producer.produce(topic, value, str(key), to, on_delivery=lambda error, _: error and errors.append(error))
        while len(producer) * size > 16 * MIB:
            producer.poll(0.01)
    assert producer.flush(120) == 0 and not errors, errors[:3]


def keep_empty(cluster, node):
    """New topics avoid the node until it is undrained."""
    cluster.run("broker", "drain", node, "--wait")


def stored(cluster, node):
    """The names of a node's logs, without the deleted ones that it keeps for a minute."""
    names = os.listdir(f"{cluster.directory}/node-{node}/logs")
    return {name.rsplit(".", 1)[0] for name in names if ".deleted-" not in name}


def log_bytes(cluster, node, prefix=""):
    """The size of a node's logs whose names begin with `prefix`."""
    return sum(map(os.path.getsize, glob.glob(f"{cluster.directory}/node-{node}/logs/{prefix}*/*.log")))


def check_logs(cluster, topics):
    """Each node has exactly the logs that are assigned to it."""
    assigned = collections.defaultdict(set)
    for topic in ("demo", *topics):
        for partition in partitions(cluster, topic):
            for node in partition["replicas"]:
                assigned[node].add(f"{topic}-{partition['partition']}")
    wait_for(cluster, "the deletion of logs", lambda: all(stored(cluster, node) == assigned[node] for node in cluster.addresses), 30)


def consume(cluster, values, stop):
    """Appends the values of the writers' topic to the list until the event `stop` is set."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "not-used"})
    with contextlib.closing(consumer):
        consumer.assign([confluent_kafka.TopicPartition(writers.TOPIC, partition, 0) for partition in range(writers.PARTITIONS)])
        while not stop.is_set():
            for message in consumer.consume(1_000, 0.2):
                assert not message.error(), message.error()
                values.append(message.value())


@contextlib.contextmanager
def running_clients(cluster):
    """Runs three idempotent producers and a consumer. None may see an error, and each record must arrive once."""
    create(cluster, writers.TOPIC, writers.PARTITIONS)
    producers = [kind(cluster.kafka_bootstrap) for kind in (writers.Confluent, writers.KafkaPython, writers.AioKafka)]
    values = []
    stop = threading.Event()

    with ThreadPoolExecutor() as executor:
        consumer = executor.submit(consume, cluster, values, stop)
        try:
            with contextlib.ExitStack() as stack:
                for producer in producers:
                    producer.name = type(producer).__name__
                    stack.enter_context(producer).wait_for_writes()
                yield producers

            acknowledged = sorted(value for producer in producers for value in producer.acknowledged)
            wait_until("the consumer", lambda: consumer.done() or len(values) >= len(acknowledged))
        finally:
            stop.set()

    consumer.result()
    assert sorted(values) == acknowledged
    writers.check_stored_once(cluster.kafka_bootstrap, producers)


@contextlib.contextmanager
def measuring_latency(cluster, producers, phase):
    """Adds 1,000 produce requests per second over gRPC, none of which may fail, and records the latencies."""
    flags = ["--topic", "data", "--rate", 1_000, "--duration", "2h", "--warm-up", "0s", "--output", "json"]
    began = time.monotonic()
    with subprocess.Popen(cluster.command("bench", "produce", *flags), stdout=subprocess.PIPE) as bench:
        try:
            time.sleep(1)
            yield
            bench.send_signal(signal.SIGINT)
            report = json.loads(bench.communicate(timeout=60)[0])
        finally:
            bench.kill()
    assert not report["failed"], report

    record_figure(f"{phase}: duration", time.monotonic() - began, "s")
    for statistic in ("p50", "p99", "max"):
        record_figure(f"{phase}: {statistic} latency of gRPC", report[f"{statistic}_ms"], "ms")
    for producer in producers:
        record_figure(f"{phase}: longest gap of {producer.name}", producer.gap(began), "s")


@pytest.mark.quorate(nodes=4, environment={"QUORATE_MEMORY": f"{MEMORY_MIB}MiB"})
def test_a_new_node_gets_its_share_and_gives_it_back(cluster):
    def placement():
        return [it["replicas"] for it in partitions(cluster, "data") + partitions(cluster, writers.TOPIC)]

    def is_filled():
        time.sleep(0.4)
        return not moves(cluster) and sum(4 in replicas for replicas in placement()) >= 45

    cluster.run("topic", "delete", "demo", "--yes")
    keep_empty(cluster, 4)
    create(cluster, "data", 60)
    # Node 4 copies three quarters of this. From the nightly tier on, that is more than it may keep in memory.
    write(cluster, "data", by_tier(60, 700, 2_048))

    with running_clients(cluster) as producers:
        with measuring_latency(cluster, producers, "before"):
            time.sleep(by_tier(1, 1, 60))
        with measuring_latency(cluster, producers, "filling"):
            cluster.run("broker", "undrain", 4)
            wait_for(cluster, "a quarter of the replicas on node 4", is_filled)
        # The planner may still make a last adjustment.
        time.sleep(by_tier(0, 0, 11))

        # A quarter of the 198 replicas is 49.5, and balancing stops within 10% of that.
        balanced = placement()
        assert sum(4 in replicas for replicas in balanced) <= 54
        events = map(json.loads, cluster.run("cluster", "events", "--all", "--output", "json").splitlines())
        assert sum(event["kind"] == "move-started" for event in events) <= 55

        memory = resident_mib(cluster, 4)
        record_figure("bytes copied to the new node", moved_bytes(cluster, 4) / MIB, "MiB")
        record_figure("memory of the new node", memory, "MiB")
        assert memory < MEMORY_MIB + FIXED_MEMORY_MIB, "the node keeps what it has copied in memory"

        if calm_seconds := by_tier(0, 0, 1_800):
            with measuring_latency(cluster, producers, "calm"):
                time.sleep(calm_seconds)
            assert placement() == balanced, cluster.run("cluster", "events")

        with measuring_latency(cluster, producers, "draining"):
            run(cluster.command("broker", "drain", 4, "--wait"), seconds=300)
        wait_for(cluster, "an empty directory", lambda: not stored(cluster, 4), 30)

    expect(cluster.run("broker", "remove", 4, "--yes", "--wait"), "node 4 was removed")
    assert [it["node_id"] for it in cluster.json("broker", "list")] == [1, 2, 3]
    log = Path(cluster.directory, "node-4.log")
    wait_for(cluster, "node 4 to stop", lambda: "was removed from the cluster" in log.read_text())


@pytest.mark.quorate(nodes=4)
def test_copies_to_a_node_do_not_exceed_move_bytes(cluster):
    keep_empty(cluster, 4)
    cluster.run("cluster", "set", "balance=off", "move-bytes=10MiB")
    create(cluster, "data", 12)
    write(cluster, "data", min(MEGABYTES, 400))
    cluster.run("broker", "undrain", 4)

    began = time.monotonic()
    cluster.run("partition", "reassign", "data", "--to", "2,3,4", "--wait")
    rate = moved_bytes(cluster, 4) / MIB / (time.monotonic() - began)
    record_figure("rate with move-bytes=10MiB", rate, "MiB/s")
    # A slow machine can only lower the rate. The margin is for the first burst.
    assert rate <= 11
    check_logs(cluster, ["data"])


@pytest.mark.quorate(nodes=5)
def test_the_replicas_of_one_dead_node_are_replaced_but_not_those_of_two(cluster):
    def status():
        return subprocess.run(cluster.command("cluster", "status"), capture_output=True, text=True, timeout=120).stdout

    def is_repaired():
        every = partitions(cluster, "data") + partitions(cluster, writers.TOPIC)
        return all(len(it["isr"]) == 3 and 2 not in it["replicas"] for it in every)

    replace_after = by_tier(5, 5, 10)
    cluster.run("cluster", "set", f"replace-after={replace_after}s", "balance=repair")
    create(cluster, "data", 30)
    write(cluster, "data", MEGABYTES // 4)
    placement = [it["replicas"] for it in partitions(cluster, "data")]

    for node in (4, 5):
        cluster.kill(node)
    time.sleep(replace_after + 4)
    wait_for(cluster, "a report of the outage", lambda: "Lost replicas are not being replaced" in status())
    expect(status(), "outage")
    assert [it["replicas"] for it in partitions(cluster, "data")] == placement
    for node in (4, 5):
        cluster.start(node)
    cluster.wait_in_sync("data")

    with running_clients(cluster):
        began = time.monotonic()
        cluster.kill(2)
        wait_for(cluster, "new replicas", is_repaired)
        seconds = time.monotonic() - began
    record_figure("repair after replace-after", seconds - replace_after, "s")
    assert seconds >= replace_after


@pytest.mark.quorate(nodes=4)
def test_100_moves_resume_after_kills_of_the_target_a_leader_and_the_controller(cluster):
    keep_empty(cluster, 4)
    seconds_of_copying = by_tier(20, 20, 120)
    cluster.run("cluster", "set", "balance=off", f"move-bytes={MEGABYTES * MIB // seconds_of_copying}")
    topics = {"plain": {}, "compacted": COMPACTED | {"segment.bytes": str(MIB)}}
    for topic, settings in topics.items():
        create(cluster, topic, 10 if settings else 84, settings)
        write(cluster, topic, MEGABYTES // 2, keys=MEGABYTES * 40)
    wait_for(cluster, "compaction", lambda: is_compacted(cluster))
    ends = {topic: [it["high_watermark"] for it in partitions(cluster, topic)] for topic in topics}

    with running_clients(cluster):
        cluster.run("broker", "undrain", 4)
        for topic in (*topics, writers.TOPIC):
            cluster.run("partition", "reassign", topic, "--to", "2,3,4")

        received = 0
        kills = 0
        while moving := moves(cluster):
            leader = cluster.leader(moving[0]["topic"], moving[0]["partition"])
            choices = [4, leader, cluster.controller() or 1]
            node = choices[kills] if kills < 3 else random.choice(choices)
            # A restart resets the node's counter.
            received += moved_bytes(cluster, 4) if node == 4 else 0
            cluster.kill(node)
            time.sleep(random.uniform(0.2, 2))
            cluster.start(node)
            time.sleep(random.uniform(2, 4))
            kills += 1
            assert kills < 200, moving
        received += moved_bytes(cluster, 4)
    assert kills >= 3, "the moves ended before each kind of node was killed"

    # A copy that started over after each kill would receive its bytes several times.
    size = log_bytes(cluster, 4)
    record_figure("bytes received relative to stored", received / size, "times")
    assert received <= 1.3 * size
    for topic in topics:
        assert [it["high_watermark"] for it in partitions(cluster, topic)] == ends[topic]
    check_logs(cluster, [*topics, writers.TOPIC])


def is_compacted(cluster):
    """Whether all three nodes have compacted something, and nothing for a while."""

    def done():
        return [metric(cluster, node, "quorate_compacted_bytes_total") for node in (1, 2, 3)]

    before = done()
    time.sleep(by_tier(2, 2, 20))
    return all(before) and before == done()


def test_a_replaced_node_copies_a_compacted_topic_and_joins_the_isr(cluster):
    megabytes = min(MEGABYTES, 1_000)
    create(cluster, "state", 1, COMPACTED | {"segment.bytes": str(megabytes * MIB // 8)})
    write(cluster, "state", megabytes * 13 // 10, size=1_000, keys=megabytes * 1_000)
    wait_for(cluster, "compaction", lambda: is_compacted(cluster), 600)
    node = next(it for it in (3, 2) if it != cluster.leader("state", 0))
    cluster.kill(node)
    wait_for(cluster, "a smaller ISR", lambda: node not in partitions(cluster, "state")[0]["isr"])
    shutil.rmtree(f"{cluster.directory}/node-{node}")
    cluster.start(node)

    began = last_growth = time.monotonic()
    size = 0

    def is_in_sync():
        nonlocal last_growth, size
        if (new_size := log_bytes(cluster, node, "state-")) > size:
            size = new_size
            last_growth = time.monotonic()
        return node in partitions(cluster, "state")[0]["isr"]

    wait_for(cluster, f"node {node} to be in sync", is_in_sync, 300)
    record_figure("time until in sync", time.monotonic() - began, "s")
    record_figure("time from the last byte until in sync", time.monotonic() - last_growth, "s")


@pytest.mark.quorate(nodes=5)
def test_an_unclean_election_skips_a_replaced_node_with_a_partial_log(cluster):
    create(cluster, "data", 5, {"unclean.leader.election.enable": "true"})
    # The two nodes that are killed must leave a majority of the voters, which are nodes 1 to 3.
    chosen = max(partitions(cluster, "data"), key=lambda it: sum(it["replicas"]))
    number, (new, *complete) = chosen["partition"], sorted(chosen["replicas"])
    write(cluster, "data", 200, partition=number)
    end = partitions(cluster, "data")[number]["high_watermark"]
    cluster.kill(new)
    wait_for(cluster, "a smaller ISR", lambda: new not in partitions(cluster, "data")[number]["isr"])
    shutil.rmtree(f"{cluster.directory}/node-{new}")
    cluster.start(new)
    wait_for(cluster, "the first bytes", lambda: log_bytes(cluster, new, f"data-{number}."))
    for node in complete:
        cluster.kill(node)
    assert log_bytes(cluster, new, f"data-{number}.") < 190 * MIB, "the copy was too fast"
    time.sleep(4)
    for node in complete:
        cluster.start(node)
    cluster.wait_in_sync("data")
    left = partitions(cluster, "data")[number]["high_watermark"]
    assert left == end, f"{left} of {end} records are left"


@pytest.mark.quorate(nodes=5)
def test_only_a_manual_unclean_election_chooses_an_unfinished_copy(cluster):
    cluster.run("cluster", "set", "balance=off")
    create(cluster, "data", 1, {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}, factor=2)
    cluster.run("partition", "reassign", "data", "--to", "4,5", "--wait")
    write(cluster, "data", 30)
    end = partitions(cluster, "data")[0]["high_watermark"]
    cluster.run("cluster", "set", "move-bytes=100KiB")
    cluster.run("partition", "reassign", "data", "--to", "1,4,5")
    wait_for(cluster, "the first bytes", lambda: moved_bytes(cluster, 1))

    def lose_both():
        for node in (4, 5):
            cluster.kill(node)
        wait_for(cluster, "the loss of the leader", lambda: partitions(cluster, "data")[0].get("leader") not in (4, 5))
        # A wrong election would happen in this time.
        time.sleep(4)
        assert partitions(cluster, "data")[0].get("leader") is None

    lose_both()
    for node in (4, 5):
        cluster.start(node)
    wait_for(cluster, "all records", lambda: partitions(cluster, "data")[0].get("high_watermark") == end)
    lose_both()
    why = subprocess.run(cluster.command("partition", "describe", "data", "--why"), capture_output=True, text=True)
    expect(why.stdout, "kafka-leader-election")
    choice = ["--election-type", "unclean", "--topic", "data", "--partition", "0"]
    java("org.apache.kafka.tools.LeaderElectionCommand", "--bootstrap-server", cluster.kafka_bootstrap, *choice)
    assert cluster.leader("data", 0) == 1


def plan_file(directory, topic, targets):
    listed = [{"topic": topic, "partition": number, "replicas": replicas} for number, replicas in targets.items()]
    with open(path := f"{directory}/plan.json", "w") as file:
        json.dump({"version": 1, "partitions": listed}, file)
    return path


@pytest.mark.quorate(nodes=5)
def test_kafka_reassign_partitions_works_as_its_documentation_says(cluster, tmp_path):
    def tool(*arguments):
        return java("org.apache.kafka.tools.reassign.ReassignPartitionsCommand", "--bootstrap-server", cluster.kafka_bootstrap, *arguments)

    def with_plan(replicas, *arguments):
        return tool("--reassignment-json-file", plan_file(tmp_path, "data", {0: replicas}), *arguments)

    def rates():
        """The rates of the throttles that are set. The tool must leave `move-bytes` alone."""
        settings = cluster.json("cluster", "set")
        assert settings["move-bytes"] == "200MiB"
        return {value for name, value in settings.items() if name.endswith("replication.throttled.rate")}

    cluster.run("cluster", "set", "balance=off", "move-bytes=200MiB")
    create(cluster, "data", 1)
    cluster.run("partition", "reassign", "data", "--to", "1,2,3", "--wait")
    write(cluster, "data", 40)
    with open(f"{tmp_path}/topics.json", "w") as file:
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
    assert partitions(cluster, "data")[0]["replicas"] == [1, 2, 3] and not rates()
    expect(with_plan(target, "--execute", "--throttle", str(50 * MIB)), "Successfully started")
    wait_for(cluster, "the end of the move", lambda: not moves(cluster))
    expect(with_plan(target, "--verify"), "is completed", "Clearing broker-level throttles")
    expect(tool("--list"), "No partition reassignments found")
    assert partitions(cluster, "data")[0]["replicas"] == target and not rates()
    check_logs(cluster, ["data"])


@pytest.mark.quorate(nodes=5)
def test_an_invalid_reassignment_is_refused_with_its_cause(cluster, tmp_path):
    cluster.run("cluster", "set", "balance=repair")
    keep_empty(cluster, 4)
    keep_empty(cluster, 5)
    cluster.run("broker", "undrain", 5)
    cluster.kill(5)
    wait_for(cluster, "a fenced node", lambda: sum(it["state"] == "active" for it in cluster.json("broker", "list")) == 4)
    create(cluster, "data", 6)
    plan = plan_file(tmp_path, "data", {0: [1, 2, 9], 1: [1, 2, 5], 2: [1, 2, 4], 3: [1, 1, 2], 4: [], 5: [2, 1]})
    lines = refusal(cluster, "partition", "reassign", "--plan", plan, "--wait").splitlines()
    for line, broker in zip(lines, ("9", "5", "4", "1", "")):
        expect(line.split("refused")[1], "INVALID_REPLICA_ASSIGNMENT", broker)
    assert [len(it["replicas"]) for it in partitions(cluster, "data")] == [3, 3, 3, 3, 3, 2]
    expect(refusal(cluster, "partition", "reassign", "data", "--partition", 0, "--cancel"), "NO_REASSIGNMENT_IN_PROGRESS")
    expect(refusal(cluster, "topic", "alter", "data", "--replication-factor", 6), "4 nodes")
    cluster.run("topic", "alter", "data", "--replication-factor", 3, "--wait")
    cluster.wait_in_sync("data")
    expect(cluster.run("broker", "drain", 3), "-0, ", "cannot move")
    expect(refusal(cluster, "cluster", "set", "move-bytes=0"), "at least 1")


@pytest.fixture
def small_disk(tmp_path):
    """A directory with room for 400 MiB. Mounting it requires root."""
    run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", tmp_path])
    yield tmp_path
    run(["umount", "--lazy", tmp_path])


def test_a_move_that_does_not_fit_is_refused_and_a_forced_one_waits_for_space(small_disk, start_cluster):
    cluster = start_cluster(environment={"TMPDIR": str(small_disk)})
    create(cluster, "data", 1, factor=1)
    write(cluster, "data", 170)
    move = ["partition", "reassign", "data", "--to", cluster.leader("data", 0) % 3 + 1]
    expect(refusal(cluster, *move), "free", "--force")

    cluster.run(*move, "--force")
    wait_for(cluster, "a copy that waits", lambda: "almost full" in (moves(cluster)[0]["wait_reason"] or ""))
    time.sleep(2)
    assert moves(cluster)
    assert shutil.disk_usage(small_disk).free > 64 * MIB


@pytest.mark.quorate(nodes=4)
def test_an_interrupted_plan_reports_which_reassignments_were_not_submitted(cluster, tmp_path):
    cluster.run("cluster", "set", "balance=off")
    # The command submits 1,000 reassignments per request, and must be far from its end when it is interrupted.
    topics = [f"many{number}" for number in range(20)]
    for topic in topics:
        create(cluster, topic, 1_000, factor=1)
    targets = [{"topic": name, "partition": it, "replicas": [it % 4 + 1]} for name in topics for it in range(1_000)]
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"partitions": targets}))

    command = cluster.command("partition", "reassign", "--plan", plan)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            wait_for(cluster, "the first moves", lambda: moves(cluster))
            process.send_signal(signal.SIGINT)
            output, error = process.communicate(timeout=60)
        finally:
            process.kill()
    match = re.search(r"([\d,]+) of 20,000 reassignments were not submitted", error)
    assert match, error
    assert len(output.splitlines()) == 20_000 - int(match[1].replace(",", ""))

    began = time.monotonic()
    assert len(run(command, seconds=300).splitlines()) == 20_000
    record_figure("time to submit the plan", time.monotonic() - began, "s")
