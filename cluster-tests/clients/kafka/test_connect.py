"""Kafka Connect copies a file into a topic, and the topic into another file."""

import pytest
from connect_worker import TOPIC, Lines, Worker
from consumers import check_newcomers_are_refused
from tiers import by_tier

pytestmark = pytest.mark.nightly

KILLS = by_tier(1, 2, 10)


def test_every_line_arrives_in_order_although_nodes_and_the_worker_are_killed(cluster, tmp_path):
    lines = Lines(tmp_path)
    lines.write(1)
    worker = Worker(cluster, tmp_path)
    with worker:
        worker.create_connectors(lines)
        lines.arrive()
        for _ in range(KILLS):
            node = cluster.leader(TOPIC, 0)
            cluster.kill(node)
            lines.write(4)
            cluster.start(node)
            cluster.wait_in_sync(TOPIC)
        duplicates = lines.arrive()
        print(f"{lines.written} lines arrived with {KILLS} kills, {duplicates} of them twice")

    with worker:
        lines.write(1)
        duplicates = lines.arrive()
        print(f"{lines.written} lines arrived after the worker was killed, {duplicates} of them twice")


@pytest.mark.quorate(topics={TOPIC: 1})
def test_members_with_the_new_protocol_cannot_join_the_group_of_connect(cluster, tmp_path):
    lines = Lines(tmp_path)

    def copy_lines(seconds):
        lines.write(seconds)
        assert lines.arrive() == 0, "lines were copied twice"

    with Worker(cluster, tmp_path) as worker:
        worker.create_connectors(lines)
        copy_lines(1)
        check_newcomers_are_refused(cluster, "connect", TOPIC, lambda: copy_lines(3))
