"""Kafka's producers write while leaders and the active controller are killed and frozen. No write may fail, and no
acknowledged record may be lost or stored twice."""

import contextlib
import statistics
import time

import pytest
from harness import wait_until
from tiers import TIER, by_tier, record_figure
from writers import PARTITIONS, TOPIC, AioKafka, Confluent, KafkaPython, check_stored_once

pytestmark = pytest.mark.quorate(topics={TOPIC: PARTITIONS})

#: The roles of the failing node. The active controller also leads partitions.
ROLES = ["leader", "controller"]
KILLS_PER_ROLE = by_tier(1, 5, 10)
#: README.md says that Kafka clients with their default settings can take about 1 s after a crash. That is librdkafka's
#: longest backoff between metadata requests (`retry.backoff.max.ms`). A gap from this bound on would round to 2 s.
PROMISED_GAP_SECONDS = 1.5
#: With librdkafka's defaults, this share of the kills may pause writes for longer than `SHORT_GAP_SECONDS`.
LONG_GAP_SHARE = 0.1
SHORT_GAP_SECONDS = 0.2


@contextlib.contextmanager
def writing(cluster, *further_writers):
    """Writes with each client during the `with` block, and then checks what is stored."""
    writers = [kind(cluster.kafka_bootstrap) for kind in (Confluent, KafkaPython, AioKafka)]
    with contextlib.ExitStack() as stack:
        for writer in [*writers, *further_writers]:
            stack.enter_context(writer)
        wait_for_writes([*writers, *further_writers])
        yield writers
    check_stored_once(cluster.kafka_bootstrap, [*writers, *further_writers])


def wait_for_writes(writers):
    for writer in writers:
        writer.wait_for_writes()


def choose_node(cluster, role):
    """Returns a node that has the role and leads partitions. After a restart, that can take until leadership returns."""

    def candidates():
        controller = cluster.controller()
        return controller and [node for node in cluster.leaders(TOPIC) if node and (node == controller) == (role == "controller")]

    return wait_until(f"a {role} to fail", candidates)[0]


def wait_until_replaced(cluster, node):
    wait_until(f"other nodes to replace node {node}", lambda: not {node, None} & set(cluster.leaders(TOPIC)))


def crash_and_restart(cluster, role, writers):
    """Returns each writer's longest gap while the node was down, in seconds."""
    node = choose_node(cluster, role)
    killed_at = time.monotonic()
    cluster.kill(node)
    wait_until_replaced(cluster, node)
    wait_for_writes(writers)
    gaps = [writer.gap(killed_at) for writer in writers]

    cluster.start(node)
    cluster.wait_in_sync(TOPIC)
    wait_until(f"node {node} to lead again", lambda: node in cluster.leaders(TOPIC))
    wait_for_writes(writers)
    return gaps


@pytest.mark.parametrize("role", ROLES)
def test_each_record_is_stored_once_when_a_node_is_killed(cluster, role):
    with writing(cluster) as writers:
        crash_and_restart(cluster, role, writers)


@pytest.mark.parametrize("role", ROLES)
def test_each_record_is_stored_once_when_a_node_is_frozen(cluster, role):
    # With their defaults, the writers wait for the frozen node. This one retries its requests on the new leaders, while
    # the frozen node still has the originals in its socket buffers.
    impatient_writer = Confluent(cluster.kafka_bootstrap, {"socket.timeout.ms": 2000})
    with writing(cluster, impatient_writer) as writers:
        node = choose_node(cluster, role)
        cluster.pause(node)
        wait_until_replaced(cluster, node)
        impatient_writer.wait_for_writes()

        cluster.resume(node)
        cluster.wait_in_sync(TOPIC)
        wait_for_writes(writers)


@pytest.mark.nightly
@pytest.mark.parametrize("role", ROLES)
def test_writes_resume_about_a_second_after_a_crash(cluster, role):
    with writing(cluster) as writers:
        gaps_by_kill = [crash_and_restart(cluster, role, writers) for _ in range(KILLS_PER_ROLE)]

    medians = {}
    for writer, gaps in zip(writers, zip(*gaps_by_kill)):
        client = type(writer).__name__
        medians[client] = statistics.median(gaps)
        record_figure(f"median gap of {client}", medians[client], "s")
        record_figure(f"longest gap of {client}", max(gaps), "s")

    # The promise describes the typical gap of a release build on an idle machine.
    if TIER != "quick":
        assert max(medians.values()) < PROMISED_GAP_SECONDS, medians


@pytest.mark.nightly
def test_librdkafka_resumes_at_once_after_a_crash(cluster):
    """librdkafka pauses for a second if the response that names the new leaders omits the crashed node (M31)."""
    gaps = []
    for role in ROLES * by_tier(2, 10, 10):
        # A new producer has no backoff from the previous kill. Its linger.ms is the default.
        with Confluent(cluster.kafka_bootstrap, {"linger.ms": 5}) as writer:
            writer.wait_for_writes()
            gaps += crash_and_restart(cluster, role, [writer])

    long_gaps = [gap for gap in gaps if gap > SHORT_GAP_SECONDS]
    record_figure("median gap of librdkafka", statistics.median(gaps), "s")
    record_figure("longest gap of librdkafka", max(gaps), "s")
    record_figure(f"gaps above {SHORT_GAP_SECONDS} s in {len(gaps)} kills", len(long_gaps), "kills")

    # The promise describes a release build on an idle machine.
    if TIER != "quick":
        assert len(long_gaps) <= LONG_GAP_SHARE * len(gaps), sorted(gaps)
