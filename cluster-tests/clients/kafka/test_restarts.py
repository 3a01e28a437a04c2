"""Classic groups whose coordinator's node is killed again and again."""

import asyncio
import time

import pytest
from tiers import by_tier, record_figure
from wire import MOVING, Member, coordinator

GROUPS = 20
TOPIC = "restarts"
RESTARTS = by_tier(3, 10, 100)


class Watched(Member):
    """Sends heartbeats and commits all the time, and notes its longest pause."""

    def __init__(self, nodes, group, partition):
        super().__init__(nodes, group)
        self.partition, self.sent, self.acknowledged, self.pause = partition, 0, 0, 0.0

    async def run(self, stop):
        answered = time.monotonic()
        while not stop.is_set():
            self.sent += 1
            try:
                errors = [await self.heartbeat(), await self.commit(TOPIC, self.partition, self.sent)]
            except (OSError, EOFError, TimeoutError):
                errors = [None]
            self.pause = max(self.pause, time.monotonic() - answered)
            if errors == [0, 0]:
                self.acknowledged = self.sent
                answered = time.monotonic()
                await asyncio.sleep(0.02)
                continue
            others = set(errors) - MOVING - {0, None}
            assert not others, f"{self.group}: a member got the errors {others}"
            self.connection.close()
            await self.connect()


async def wait_for_new_commits(members):
    """Waits until each member has an acknowledgment for a commit that it has not sent yet."""
    offsets = {member: member.sent for member in members}
    deadline = time.monotonic() + 60
    while stalled := [member.group for member in members if member.acknowledged <= offsets[member]]:
        assert time.monotonic() < deadline, f"these groups cannot commit: {stalled}"
        await asyncio.sleep(0.05)


async def restart_coordinators(cluster):
    nodes = cluster.kafka_bootstrap.split(",")
    members = [Watched(nodes, f"{TOPIC}-{number}", number) for number in range(GROUPS)]
    await asyncio.gather(*(member.join() for member in members))

    stop = asyncio.Event()
    async with asyncio.TaskGroup() as task_group:
        for member in members:
            task_group.create_task(member.run(stop))
        for restart in range(RESTARTS):
            node = nodes.index(await coordinator(nodes, members[restart % GROUPS].group)) + 1
            await asyncio.to_thread(cluster.kill, node)
            await wait_for_new_commits(members)
            await asyncio.to_thread(cluster.start, node)
            await asyncio.to_thread(cluster.wait_in_sync, TOPIC)
            await wait_for_new_commits(members)
        stop.set()

    for member in members:
        committed = await member.committed(TOPIC, member.partition)
        assert member.acknowledged <= committed <= member.sent, member.group
    record_figure("longest time without an answered heartbeat", max(member.pause for member in members), "s")


@pytest.mark.nightly
@pytest.mark.quorate(topics={TOPIC: GROUPS})
def test_no_group_rebalances_or_loses_a_commit_when_its_coordinator_is_killed(cluster):
    asyncio.run(restart_coordinators(cluster))
