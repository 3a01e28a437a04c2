"""What groups cost three nodes while nothing happens.

PROTOCOL  `classic` (the default) with 10 members in each group, or `consumer` (KIP-848) with 4
IDLE_GROUPS  the number of groups (default 100)
RATIO  with `consumer`, the most that they may cost, as a multiple of as many FindCoordinator requests (default: no limit)
MEASURED  seconds of each measurement (default 30)"""

import asyncio
import collections
import os
import resource
import time

from cluster import Cluster, quorate
from wire import FIND_COORDINATOR, LOADING, REBALANCING, Connection, ConsumerMember, Member, string

PROTOCOL = os.environ.get("PROTOCOL", "classic")
MEMBERS = {"classic": 10, "consumer": 4}[PROTOCOL]
TOPIC = "idle"
# The default of Kafka's clients, in seconds.
HEARTBEAT_INTERVAL = 3
# The default of the coordinator for the new protocol, in seconds.
CONSUMER_INTERVAL = 5
# The most that the groups may add, in cores.
MAX_CORES = 0.5
MEASURED = int(os.environ.get("MEASURED", "30"))
# Groups whose members join together.
AT_A_TIME = 20


def cpu_seconds(cluster):
    """The time that the nodes have used so far."""
    children = open(f"/proc/{cluster.process.pid}/task/{cluster.process.pid}/children").read().split()
    total = 0
    for child in children:
        fields = open(f"/proc/{child}/stat").read().rsplit(")", 1)[1].split()
        total += int(fields[11]) + int(fields[12])
    return total / os.sysconf("SC_CLK_TCK")


async def used(cluster, seconds):
    """The cores that the nodes use on average."""
    before, began = cpu_seconds(cluster), time.monotonic()
    await asyncio.sleep(seconds)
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


async def measure_lookups(cluster, groups):
    """The cores that the nodes use if every member sends FindCoordinator instead of a heartbeat, and no group exists.

    Most of a heartbeat's cost is that of waking up for a small request, which depends on the machine and its neighbors."""
    nodes = cluster.kafka.split(",")
    connections = [await Connection.open(nodes[number % len(nodes)]) for number in range(groups * MEMBERS)]
    async with asyncio.TaskGroup() as task_group:
        tasks = []
        for number, connection in enumerate(connections):
            # Members that joined together also send their heartbeats together.
            first_group = number // MEMBERS // AT_A_TIME * AT_A_TIME
            tasks.append(task_group.create_task(send_lookups(connection, CONSUMER_INTERVAL * first_group / groups)))
        await asyncio.sleep(CONSUMER_INTERVAL)
        cores = await used(cluster, MEASURED)
        for task in tasks:
            task.cancel()
    for connection in connections:
        connection.close()
    return cores


async def measure_consumer(cluster, groups):
    nodes = cluster.kafka.split(",")
    quorate("topic", "create", TOPIC, "--partitions", MEMBERS)
    await asyncio.sleep(5)
    alone = await used(cluster, MEASURED)
    lookups = await measure_lookups(cluster, groups)

    members, joined, heartbeats = {}, asyncio.Semaphore(0), collections.Counter()
    async with asyncio.TaskGroup() as task_group:
        tasks = []
        for number in range(groups):
            members[number] = [ConsumerMember(nodes, f"idle-{number}", TOPIC) for _ in range(MEMBERS)]
            tasks += [task_group.create_task(send_heartbeats(member, joined, heartbeats)) for member in members[number]]
            if number % AT_A_TIME == AT_A_TIME - 1:
                for _ in range(AT_A_TIME * MEMBERS):
                    await asyncio.wait_for(joined.acquire(), 60)

        shares = [[partition] for partition in range(MEMBERS)]
        async with asyncio.timeout(60):
            while any(sorted(member.partitions for member in group) != shares for group in members.values()):
                await asyncio.sleep(0.5)
        await asyncio.sleep(10)

        everyone = [member for group in members.values() for member in group]
        epochs = [member.epoch for member in everyone]
        heartbeats.clear()
        together = await used(cluster, MEASURED)
        assert [member.epoch for member in everyone] == epochs, "the groups were not at rest"
        assert {member.interval for member in everyone} == {CONSUMER_INTERVAL}
        due = len(everyone) * (MEASURED // CONSUMER_INTERVAL)
        print(f"{heartbeats.total()} of {due} heartbeats in {MEASURED} s, on {len(everyone)} connections", flush=True)
        assert heartbeats.total() >= 0.95 * due, "heartbeats were held up, so the figure would be too low"
        for task in tasks:
            task.cancel()

    print(f"heartbeats add {together - alone:.3f} cores, and as many lookups {lookups - alone:.3f}", flush=True)
    if "RATIO" in os.environ:
        assert together - alone <= float(os.environ["RATIO"]) * (lookups - alone)
    return alone, together


async def measure_classic(cluster, groups):
    nodes = cluster.kafka.split(",")
    await asyncio.sleep(5)
    alone = await used(cluster, MEASURED)
    members, joined, shared = [], asyncio.Semaphore(0), {}
    for first in range(0, groups, AT_A_TIME):
        names = [f"idle-{number}" for number in range(first, min(first + AT_A_TIME, groups))]
        new = [Member(nodes, name) for name in names for _ in range(MEMBERS)]
        members += [asyncio.create_task(take_part(member, joined, shared)) for member in new]
        for _ in new:
            await asyncio.wait_for(joined.acquire(), 60)
    await asyncio.sleep(10)
    together = await used(cluster, MEASURED)
    for member in members:
        assert not member.done(), member.result()
        member.cancel()
    return alone, together


def main():
    groups = int(os.environ.get("IDLE_GROUPS", "100"))
    measure = measure_classic if PROTOCOL == "classic" else measure_consumer
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with Cluster() as cluster:
        alone, together = asyncio.run(measure(cluster, groups))
    added = together - alone
    print(f"{groups} {PROTOCOL} groups with {MEMBERS} members add {added:.3f} cores to {alone:.3f}", flush=True)
    assert added <= MAX_CORES


if __name__ == "__main__":
    main()
