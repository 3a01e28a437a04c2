"""Queues (share groups, KIP-932) with real clients: Java, librdkafka, two versions of franz-go, and Python over gRPC."""

import collections
import random
import subprocess
import time

import pytest
from consumers import Clients, membership
from harness import wait_until
from managed_groups import NEVER, RATE, milliseconds
from queue_workers import ENVIRONMENT, EXAMPLES, KAFKA_CLIENTS, Queue, grpc_command, grpc_nodes, summary
from tiers import by_tier, record_figure

# How often a leader is killed.
KILLS = by_tier(1, 1, 10)
# The size of the test with many workers on one partition.
WORKERS = by_tier(20, 100, 100)
RECORDS = 50 * WORKERS
# Only the locks that a test keeps on purpose may expire, even on a busy machine.
LOCK_SECONDS = 6
DELIVERY_LIMIT = 5
# The time that a job takes before it ends its worker. Meanwhile, the client fetches further records.
FETCH_AHEAD = "200ms"

pytestmark = pytest.mark.quorate(environment=ENVIRONMENT)


@pytest.fixture(scope="module")
def shared_cluster(start_shared_cluster):
    return start_shared_cluster(environment=ENVIRONMENT)


def write_mixed_records(queue):
    """Writes for a tenth of a second. Keys, values and headers include null, empty and binary ones."""
    for _ in range(max(RATE // 10, 1)):
        number = len(queue.records)
        job = random.choice(["accept", "release", "reject"])
        value = random.choices([f"{job} {number} ".encode() + random.randbytes(number % 200), b"", None], [18, 1, 1])[0]
        key = random.choice([f"key-{number}".encode(), b"\0\xff", b"", None])
        headers = [("number", str(number).encode()), ("twice", b""), ("twice", b"\xfe"), ("null", None)]
        queue.write(value, key, headers[: number % 5])
    time.sleep(0.1)


def mark_expired_deliveries(queue):
    """Java can fetch a second record before the application has seen the first. The lock of the second one then expires
    while the first one is renewed. No other acknowledgement may fail."""
    refusals = queue.events_of("refused")
    if not refusals:
        return

    index = [index for index, delivery in enumerate(queue.deliveries) if delivery.worker == "renew"][1]
    second = queue.deliveries[index]
    is_expected = refusals[0].worker == "renew" and f"-{second.partition}=[{second.offset}]" in refusals[0].text
    queue.check(is_expected and len(refusals) == 1, "acknowledgements have failed")
    queue.deliveries[index] = second._replace(outcome="expired")


def share_without_failures(queue):
    nodes = queue.cluster.leaders(queue.name)

    def everyone_has_worked():
        """Each worker has had records of every node, and has used every outcome that it can use."""
        experience = collections.defaultdict(set)
        for delivery in list(queue.deliveries):
            experience[delivery.worker] |= {nodes[delivery.partition], delivery.outcome}
        expected = lambda name: {*nodes, "accept"} if name.endswith("implicit") else {*nodes, "accept", "release", "reject"}
        return all(experience[name] == expected(name) for name in queue.worker_names())

    queue.wait("every worker has worked", everyone_has_worked, step=lambda: write_mixed_records(queue))
    queue.wait_until_done()
    mark_expired_deliveries(queue)

    for history in queue.histories().values():
        history.sort(key=lambda delivery: delivery.count)
        is_finished = [delivery.outcome in ("accept", "reject") for delivery in history]
        queue.check(is_finished == [False] * (len(history) - 1) + [True], f"wrong outcomes: {history}")
        queue.check([delivery.count for delivery in history] == list(range(1, len(history) + 1)), f"wrong counts: {history}")
    outcomes = collections.Counter(delivery.outcome for delivery in queue.deliveries)
    queue.check(queue.given_up() == outcomes["reject"], f"the workers have rejected {outcomes['reject']} records")

    kept = next(delivery for delivery in queue.deliveries if delivery.worker == "renew")
    seconds = queue.events_of("renewed")[0].time - kept.time
    queue.check(seconds > LOCK_SECONDS, f"{kept} was kept for only {seconds:.1f} s")


def kill_leader(queue, node):
    """Returns the seconds until each worker had a record that was written to one of the node's partitions after the kill."""
    moved = {partition for partition, leader in enumerate(queue.cluster.leaders(queue.name)) if leader == node}
    for _ in range(3):
        write_mixed_records(queue)
    start = time.monotonic()
    queue.cluster.kill(node)
    first_record, first_delivery = len(queue.records), len(queue.deliveries)

    gaps = {}

    def everyone_has_resumed():
        for delivery in queue.deliveries[first_delivery:]:
            if delivery.partition in moved and queue.number(delivery) >= first_record:
                gaps.setdefault(delivery.worker, delivery.time - start)
        return len(gaps) == len(queue.worker_names())

    queue.wait("every worker has a record from a new leader", everyone_has_resumed, step=lambda: write_mixed_records(queue))
    queue.wait_until_done()

    queue.cluster.start(node)
    queue.cluster.wait_in_sync(queue.name)
    return gaps


def test_workers_share_a_queue_and_finish_every_record_while_leaders_are_killed(cluster):
    """Nine workers of four libraries share a queue. Then leaders are killed, beginning with the gRPC worker's node."""
    with Queue(cluster, "shared", 6) as queue:
        queue.configure({"share.record.lock.duration.ms": LOCK_SECONDS * 1_000})
        cluster.wait_in_sync(queue.name)
        queue.start_java("implicit", "explicit", "record_limit", "renew")
        for client in ["librdkafka-implicit", "librdkafka", "franz-go", "old-franz-go"]:
            queue.start_worker(client)
        queue.start_grpc(cluster.leader(queue.name, 0))
        queue.wait_until_joined()
        share_without_failures(queue)

        longest = collections.defaultdict(float)
        for kill in range(KILLS):
            for name, seconds in kill_leader(queue, cluster.leader(queue.name, kill % queue.partitions)).items():
                longest[name] = max(longest[name], seconds)
        for history in queue.histories().values():
            queue.check(any(delivery.outcome != "release" for delivery in history), f"no worker has finished {history}")

        for name, seconds in longest.items():
            record_figure(f"{name}: longest wait for a record from a new leader", seconds, "s")

        # The workers are killed instead of closed. Java's `close` waits 30 s for a node that its metadata no longer lists.
        queue.check_workers()


@pytest.mark.nightly
@pytest.mark.parametrize("partitions", [1, 3])
def test_every_one_of_many_workers_gets_records_of_few_partitions(cluster, partitions):
    """Workers with Java's defaults start together. The records already exist, and take 10 to 1,000 ms."""
    with Queue(cluster, "hundred", partitions) as queue:
        queue.configure()
        durations = [random.randint(10, 1_000) for _ in range(RECORDS)]
        for duration in durations:
            queue.write(f"job {duration}ms".encode())
        queue.flush()

        ideal = sum(durations) / 1_000 / WORKERS
        queue.start_java(*(f"implicit#{number}" for number in range(WORKERS)), heap="1g")
        queue.wait_until_done(60 + 3 * ideal)
        seconds = time.monotonic() - queue.deliveries[0].time

        shares = collections.Counter(delivery.worker for delivery in queue.deliveries)
        record_figure("duration as a multiple of the ideal one", seconds / ideal, "ratio")
        record_figure("fewest records of a worker", min(shares.values()), "records")
        record_figure("repeated deliveries", len(queue.deliveries) - RECORDS, "records")
        queue.check(len(shares) == WORKERS, "some workers got no record")
        queue.check(queue.given_up() == 0, "records were given up")
        queue.close_workers()


def test_a_record_that_kills_workers_of_every_client_becomes_the_only_dead_letter(shared_cluster):
    """One of 500 records halts every worker that gets it, while the others keep working."""
    poison = 250
    with Queue(shared_cluster, "poison", 3) as queue:
        # The locks of a dead worker must end with its connection.
        queue.configure({"share.record.lock.duration.ms": milliseconds(NEVER)})
        queue.keep_dead_letters()
        for client in KAFKA_CLIENTS:
            queue.start_worker(client)
        queue.wait_until_joined()

        for number in range(500):
            queue.write(f"{'halt' if number == poison else 'job'} {number}".encode(), b"key", [("origin", b"test")])
        queue.wait_until_done()
        queue.check_given_up([poison])

        history = queue.histories()[poison]
        queue.check([it.count for it in history] == list(range(1, DELIVERY_LIMIT + 1)), str(summary(history)))
        gaps = [later.time - earlier.time for earlier, later in zip(history, history[1:])]
        record_figure("longest time from a worker's death to the next delivery of the record", max(gaps), "s")

        (letter,) = queue.dead_letters()
        source = {"topic": "poison", "partition": 1, "offset": poison // 3, "group": "poison", "delivery.count": DELIVERY_LIMIT}
        expected = [f"key|halt {poison}|", "origin=test", *(f"__dlq.errors.{name}={value}" for name, value in source.items())]
        assert all(part in letter for part in expected), letter


def case(client, *arguments):
    """The parameters of a test. `.ci/run` includes one mode or version of each library."""
    is_nightly = client in ("explicit", "librdkafka-implicit", "old-franz-go")
    return pytest.param(client, *arguments, marks=[pytest.mark.nightly] if is_nightly else [])


@pytest.mark.parametrize(
    ("client", "job"),
    [case(client, job) for client in KAFKA_CLIENTS for job in ["halt", "throw"]]
    + [case(client, "fail") for client in KAFKA_CLIENTS if not client.endswith("implicit")],
)
def test_a_poison_record_takes_no_good_record_with_it(shared_cluster, client, job):
    """The only worker starts again after each failure. It gets the poison record together with records of all nodes."""
    poison = 9
    with Queue(shared_cluster, f"{client}-{job}", 3) as queue:
        queue.configure({"share.record.lock.duration.ms": milliseconds(NEVER)})
        queue.keep_dead_letters()
        for number in range(36):
            queue.write(f"{job} {FETCH_AHEAD}".encode() if number == poison else b"job 10ms")
        queue.flush()

        queue.start_worker(client)
        queue.wait_until_done(300)
        queue.check_given_up([poison])
        history = queue.histories()[poison]
        record_figure("failures on the poison record", len(history), "deliveries")
        queue.check(len(history) >= DELIVERY_LIMIT, f"the poison record was given up too early: {summary(history)}")


@pytest.mark.parametrize("client", [case(client) for client in KAFKA_CLIENTS])
def test_workers_that_close_after_each_job_never_get_a_job_given_up(shared_cluster, client):
    """Each client takes one poll and closes, like a batch job. It closes with the records that it has fetched ahead."""
    with Queue(shared_cluster, f"{client}-closes", 3, max_poll_records=1) as queue:
        queue.configure({"share.record.lock.duration.ms": milliseconds(NEVER)})
        queue.keep_dead_letters()
        for _ in range(15):
            queue.write(f"last {FETCH_AHEAD}".encode())
            # A client gets whole batches, whatever its limit.
            queue.flush()

        queue.start_worker(client)
        queue.wait_until_done(300)
        queue.check_given_up([])
        queue.check(len(queue.deliveries) == len(queue.records), f"jobs ran twice: {summary(queue.deliveries)}")
        highest_count = max(delivery.count for delivery in queue.deliveries)
        record_figure("highest delivery count", highest_count, "deliveries")
        # librdkafka fetches only while its application polls.
        if not client.startswith("librdkafka"):
            queue.check(highest_count > 1, "no client has closed with a record, or the delivery count does not show that")


@pytest.mark.parametrize("client", ["franz-go", "old-franz-go"])
def test_a_busy_franz_go_worker_runs_each_job_once(shared_cluster, client):
    """With records left to process, franz-go sends acknowledgments without a fetch. The old one uses another connection."""
    with Queue(shared_cluster, f"{client}-busy", 3) as queue:
        queue.configure({"share.record.lock.duration.ms": milliseconds(NEVER)})
        for _ in range(3_000):
            queue.write(b"job 1ms")
        queue.flush()

        queue.start_worker(client)
        queue.wait("all records are delivered", lambda: len(queue.histories()) == len(queue.records))
        queue.close_workers()
        queue.check(not queue.events_of("refused"), "acknowledgments have failed")
        queue.wait_until_done()
        queue.check(len(queue.deliveries) == len(queue.records), "jobs ran twice")


@pytest.mark.nightly
def test_a_curl_worker_shares_a_queue_with_a_java_worker_in_key_order(shared_cluster):
    # A multiple of the partitions, so that each key stays in one of them.
    keys = 12
    with Queue(shared_cluster, "curl-and-java", 3, max_poll_records=1) as queue:
        queue.configure({"share.key.order": "true"})
        queue.start_curl()
        queue.start_java("record_limit")
        queue.wait_until_joined()

        def write_round():
            for _ in range(2 * keys):
                job = random.choice(["accept", "accept", "release"])
                queue.write(f"{job} 20ms".encode(), f"key-{len(queue.records) % keys}".encode())
            queue.wait_until_done()

        def counts():
            return collections.Counter(delivery.worker for delivery in list(queue.deliveries))

        queue.wait("both have worked", lambda: min(counts()["curl"], counts()["record_limit"]) >= 40, 120, step=write_round)
        queue.wait("all acceptances are reported", lambda: all(it[-1].outcome == "accept" for it in queue.histories().values()))

        next_numbers = list(range(keys))
        for delivery in sorted(queue.deliveries):
            number = queue.number(delivery)
            queue.check(number == next_numbers[number % keys], f"{delivery} is out of key order")
            next_numbers[number % keys] += keys * (delivery.outcome == "accept")
        print(f"{len(queue.records)} records, delivered to {dict(counts())}")


def test_workers_cannot_join_or_disturb_a_consumer_group(cluster):
    with Queue(cluster, "consumed", 3) as queue, Clients(cluster.kafka_bootstrap) as clients:
        topics = clients.topics
        partitions = {(queue.name, partition) for partition in range(queue.partitions)}
        consumer = clients.librdkafka("consumer", queue.name, queue.name)
        topics.check_delivery(partitions, [consumer], "before")
        before = membership(cluster, queue.name)

        # franz-go is left out. As with Kafka, it reports nothing after GROUP_ID_NOT_FOUND, and joins again without a pause.
        queue.start_java("implicit")
        queue.start_worker("librdkafka")
        example = grpc_command(EXAMPLES / "worker.py", grpc_nodes(cluster), queue.name, queue.name)
        result = subprocess.run(example, capture_output=True, text=True, timeout=60)
        assert result.returncode == 1 and "consumer" in result.stderr and "Traceback" not in result.stderr, result

        errors = lambda: {event.worker: event.text for event in queue.events_of("error")}
        wait_until("an error of each worker", lambda: len(errors()) == len(queue.processes))
        assert "GroupIdNotFoundException: the group is a consumer group" in errors()["implicit"], errors()
        assert "GROUP_ID_NOT_FOUND" in errors()["librdkafka"], errors()

        # The requests with which the refused workers close must not disturb the group either.
        for workers in queue.processes:
            workers.close()
        topics.check_delivery(partitions, [consumer], "after")
        assert not queue.deliveries
        assert not consumer.revoked_at
        assert membership(cluster, queue.name) == before


def test_consumers_cannot_join_or_disturb_a_queue(cluster):
    with Queue(cluster, "worked-on", 3) as queue, Clients(cluster.kafka_bootstrap) as clients:
        name = queue.name
        classic = {"group.protocol": "classic"}
        queue.configure()
        queue.start_worker("franz-go")
        queue.write(b"before")
        queue.wait_until_done()
        before = membership(cluster, name)

        consumers = {
            clients.java.consumer("java", name, name): "GroupIdNotFoundException",
            clients.java.consumer("java-classic", name, name, settings=classic): "InconsistentGroupProtocolException",
            clients.librdkafka("librdkafka", name, name): "group id does not exist",
            clients.librdkafka("librdkafka-classic", name, name, settings=classic): "Inconsistent group protocol",
        }
        for consumer, words in consumers.items():
            consumer.check_refused(words)

        queue.write(b"after")
        queue.wait_until_done()
        queue.check(len(queue.deliveries) == 2 and membership(cluster, name) == before, "the worker was disturbed")
        queue.close_workers()
