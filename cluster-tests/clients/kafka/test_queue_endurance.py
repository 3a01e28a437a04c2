"""A queue with default settings loses no job while its workers and its nodes come and go."""

import collections
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from queue_workers import HALT_STATUS, KAFKA_CLIENTS, Queue
from tiers import by_tier, record_figure

SECONDS = by_tier(40, 100, 600)
JOBS = by_tier(4_000, 20_000, 20_000)
POISON_RECORDS = 10
# Good jobs keep a third of the workers busy.
MEAN_JOB_MS = round(1_000 * SECONDS * len(KAFKA_CLIENTS) / 3 / JOBS)
# The range of seconds between two stops or kills of a worker. The minimum lets the jobs of a killed worker finish
# elsewhere: a job whose workers are killed again and again looks like a poison record, and is rightly given up.
WORKER_PAUSE = (2, 4)
# The seconds for which all nodes are healthy before the next one restarts.
NODE_PAUSE = 5


def restart_nodes(cluster, stopping):
    """Restarts the nodes in turn, alternately after a clean stop and after a kill. Returns the number of restarts."""
    nodes = itertools.cycle(cluster.addresses)
    restarts = 0
    while not stopping.wait(NODE_PAUSE):
        node = next(nodes)
        if restarts % 2:
            cluster.kill(node)
        cluster.restart(node)
        cluster.wait_until_healthy()
        restarts += 1
    return restarts


class Turnover:
    """Replaces random workers at random times, alternately by closing and by killing them."""

    def __init__(self, queue):
        self.queue = queue
        self.counts = collections.Counter()
        self.closing = []
        self.next_time = time.monotonic()

    def step(self):
        self.queue.restart_halted_workers()
        self.queue.check_workers()
        if time.monotonic() < self.next_time:
            return
        self.next_time = time.monotonic() + random.uniform(*WORKER_PAUSE)

        workers = random.choice(self.queue.processes)
        self.queue.processes.remove(workers)
        if self.counts["killed"] < self.counts["closed"]:
            workers.kill()
            self.counts["killed"] += 1
        else:
            workers.process.stdin.close()
            self.closing.append(workers)
            self.counts["closed"] += 1
        self.queue.start_worker(*workers.names)

    def check_closed(self):
        for workers in self.closing:
            self.queue.check(workers.close() in (0, HALT_STATUS), f"{workers.names} failed to close")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for workers in self.closing:
            workers.kill()


def write_jobs(queue, poison, turnover):
    """Writes all jobs within SECONDS, in bursts, so that each poison record arrives together with good ones."""
    start = time.monotonic()
    while len(queue.records) < JOBS:
        time.sleep(random.uniform(0, 0.5))
        turnover.step()
        due = min(JOBS, int(JOBS * (time.monotonic() - start) / SECONDS))
        for number in range(len(queue.records), due):
            queue.write(f"{poison.get(number, 'job')} {random.randint(0, 2 * MEAN_JOB_MS)}ms".encode())


@pytest.mark.nightly
def test_exactly_the_poison_records_are_given_up_while_workers_and_nodes_restart(cluster):
    poison = dict(zip(random.sample(range(JOBS), POISON_RECORDS), itertools.cycle(["halt", "throw", "fail"])))
    with Queue(cluster, "jobs", 6) as queue, Turnover(queue) as turnover, ThreadPoolExecutor(1) as executor:
        queue.keep_dead_letters()
        for client in KAFKA_CLIENTS:
            queue.start_worker(client)
        queue.wait_until_joined()

        stopping = threading.Event()
        restarts = executor.submit(restart_nodes, cluster, stopping)
        try:
            write_jobs(queue, poison, turnover)
        finally:
            stopping.set()
        assert restarts.result() >= len(cluster.addresses), "not every node has restarted"

        queue.wait_until_done(300)
        turnover.check_closed()
        queue.close_workers()
        queue.check_given_up(poison)

    histories = queue.histories()
    assert {delivery.worker for delivery in queue.deliveries} == set(KAFKA_CLIENTS)
    good_histories = [history for number, history in histories.items() if number not in poison]
    record_figure("restarts of nodes", restarts.result(), "restarts")
    for how, count in turnover.counts.items():
        record_figure(f"{how} workers", count, "workers")
    record_figure("most failures on a poison record", max(len(histories[number]) for number in poison), "deliveries")
    record_figure("good jobs that ran more than once", sum(len(history) > 1 for history in good_histories), "jobs")
    record_figure("highest delivery count of a good job", max(it.count for history in good_histories for it in history), "deliveries")
