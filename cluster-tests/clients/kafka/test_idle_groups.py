"""Idle groups stay at rest. The tests also record how much CPU time they cost three nodes."""

import asyncio
import collections
import os
import time
from pathlib import Path

import pytest
from harness import raise_open_file_limit
from managed_groups import group_environment
from tiers import by_tier, record_figure
from wire import FIND_COORDINATOR, LOADING, REBALANCING, Connection, ConsumerMember, Member, string

GROUPS = by_tier(20, 100, 1_000)
# The members of each group.
CLASSIC_MEMBERS = 10
CONSUMER_MEMBERS = 4
TOPIC = "idle"
# The default of Kafka's clients, in seconds.
HEARTBEAT_INTERVAL = 3
# The default of the coordinator for the new protocol, in seconds.
CONSUMER_INTERVAL = 5
# The tests watch for longer than this, so that members expire if their heartbeats do not renew their sessions.
SESSION_SECONDS = 12
# The duration of each measurement, and the time that a new cluster gets to come to rest.
MEASURED_SECONDS = by_tier(5, 5, 30)
SETTLING_SECONDS = by_tier(1, 1, 5)
# Groups whose members join together.
AT_A_TIME = 20

pytestmark = pytest.mark.nightly


@pytest.fixture(autouse=True)
def many_open_files():
    """Each member has a connection. The nodes inherit this limit."""
    raise_open_file_limit()


def cpu_seconds(cluster):
    """The time that the nodes have used so far."""
    total = 0
    for pid in cluster.pids():
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        total += int(fields[11]) + int(fields[12])
    return total / os.sysconf("SC_CLK_TCK")


async def used(cluster):
    """The cores that the nodes use on average."""
    before, began = cpu_seconds(cluster), time.monotonic()
    await asyncio.sleep(MEASURED_SECONDS)
    return (cpu_seconds(cluster) - before) / (time.monotonic() - began)


async def take_part(member, joined, shared):
    """Joins, and then sends heartbeats. The members of a group share a connection for these, since `quorate dev` allows
    2,000 for each node."""
    await member.join()
    joined.release()
    connection, free = shared.setdefault(member.group, (member.connection, asyncio.Lock()))
    while True:
        if member.connection is not connection:
            member.connection.close()
        member.connection = connection
        await asyncio.sleep(HEARTBEAT_INTERVAL)
        async with free:
            error = await member.heartbeat()
        if error == REBALANCING:
            member.connection = None
            await member.join()
        else:
            assert error == 0, f"{member.group}: {error}"


async def send_heartbeats(member, joined, heartbeats):
    """A member with the new protocol has its own connection, and keeps the interval that the coordinator asks for."""
    await member.connect()
    while (error := await member.heartbeat()) == LOADING:
        await asyncio.sleep(0.1)
    joined.release()
    while error == 0:
        await asyncio.sleep(member.interval)
        error = await member.heartbeat()
        heartbeats[member.id] += 1
    raise AssertionError(f"{member.group}: {error}")


async def send_lookups(connection, delay):
    await asyncio.sleep(delay)
    while True:
        response = await connection.call(FIND_COORDINATOR, string("idle"))
        assert response.number("h") == 0
        await asyncio.sleep(CONSUMER_INTERVAL)


async def measure_lookups(cluster):
    """The cores that the nodes use if every member sends FindCoordinator instead of a heartbeat, and no group exists.

    Most of a heartbeat's cost is that of waking up for a small request, which depends on the machine and its neighbors."""
    nodes = cluster.kafka_bootstrap.split(",")
    connections = [await Connection.open(nodes[number % len(nodes)]) for number in range(GROUPS * CONSUMER_MEMBERS)]
    async with asyncio.TaskGroup() as task_group:
        tasks = []
        for number, connection in enumerate(connections):
            # Members that joined together also send their heartbeats together.
            first_group = number // CONSUMER_MEMBERS // AT_A_TIME * AT_A_TIME
            tasks.append(task_group.create_task(send_lookups(connection, CONSUMER_INTERVAL * first_group / GROUPS)))
        await asyncio.sleep(CONSUMER_INTERVAL)
        cores = await used(cluster)
        for task in tasks:
            task.cancel()
    for connection in connections:
        connection.close()
    return cores


async def measure_consumer(cluster):
    nodes = cluster.kafka_bootstrap.split(",")
    await asyncio.sleep(SETTLING_SECONDS)
    alone = await used(cluster)
    lookups = await measure_lookups(cluster)

    members, joined, heartbeats = {}, asyncio.Semaphore(0), collections.Counter()
    async with asyncio.TaskGroup() as task_group:
        tasks = []
        for number in range(GROUPS):
            members[number] = [ConsumerMember(nodes, f"idle-{number}", TOPIC) for _ in range(CONSUMER_MEMBERS)]
            tasks += [task_group.create_task(send_heartbeats(member, joined, heartbeats)) for member in members[number]]
            if number % AT_A_TIME == AT_A_TIME - 1:
                for _ in range(AT_A_TIME * CONSUMER_MEMBERS):
                    await asyncio.wait_for(joined.acquire(), 60)

        shares = [[partition] for partition in range(CONSUMER_MEMBERS)]
        async with asyncio.timeout(60):
            while any(sorted(member.partitions for member in group) != shares for group in members.values()):
                await asyncio.sleep(0.5)
        await asyncio.sleep(2 * CONSUMER_INTERVAL)

        everyone = [member for group in members.values() for member in group]
        epochs = [member.epoch for member in everyone]
        heartbeats.clear()
        together = await used(cluster)
        # If heartbeats were held up, the cost is too low.
        due = len(everyone) * MEASURED_SECONDS / CONSUMER_INTERVAL
        record_figure("heartbeats that were sent on time", 100 * heartbeats.total() / due, "%")

        await asyncio.sleep(max(SESSION_SECONDS - MEASURED_SECONDS, 0))
        heartbeats.clear()
        async with asyncio.timeout(60):
            while len(heartbeats) < len(everyone):
                await asyncio.sleep(0.1)
        assert [member.epoch for member in everyone] == epochs, "the groups were not at rest"
        assert {member.interval for member in everyone} == {CONSUMER_INTERVAL}
        for task in tasks:
            task.cancel()

    record_figure("CPU without groups", alone, "cores")
    record_figure("CPU that the groups add", together - alone, "cores")
    record_figure("CPU that as many FindCoordinator requests add", lookups - alone, "cores")


async def measure_classic(cluster):
    nodes = cluster.kafka_bootstrap.split(",")
    await asyncio.sleep(SETTLING_SECONDS)
    alone = await used(cluster)

    members, joined, shared = [], asyncio.Semaphore(0), {}
    async with asyncio.TaskGroup() as task_group:
        tasks = []
        for first in range(0, GROUPS, AT_A_TIME):
            names = [f"idle-{number}" for number in range(first, min(first + AT_A_TIME, GROUPS))]
            new = [Member(nodes, name, SESSION_SECONDS) for name in names for _ in range(CLASSIC_MEMBERS)]
            members += new
            tasks += [task_group.create_task(take_part(member, joined, shared)) for member in new]
            for _ in new:
                await asyncio.wait_for(joined.acquire(), 60)

        def generations():
            return {(member.group, member.generation) for member in members}

        # The members of a group learn of its last generation one after another.
        async with asyncio.timeout(60):
            while len(generations()) > GROUPS:
                await asyncio.sleep(0.1)
        before = generations()

        await asyncio.sleep(SESSION_SECONDS)
        together = await used(cluster)
        assert generations() == before, "the groups were not at rest"
        for task in tasks:
            task.cancel()

    record_figure("CPU without groups", alone, "cores")
    record_figure("CPU that the groups add", together - alone, "cores")


def test_idle_classic_groups_keep_their_members(cluster):
    asyncio.run(measure_classic(cluster))


@pytest.mark.quorate(topics={TOPIC: CONSUMER_MEMBERS}, environment=group_environment(CONSUMER_INTERVAL, SESSION_SECONDS))
def test_idle_groups_with_the_consumer_protocol_stay_at_rest(cluster):
    asyncio.run(measure_consumer(cluster))
