"""Programs and tools that work on Kafka with the new group protocol (KIP-848) work here, and members that cannot join are
told why. The checks run at the same time, in one cluster.

VISITS  members that join and leave the group of a program that commits revoked partitions (default 3)
REBALANCES  joins and leaves in the group of a program that copies in transactions (default 6)
CHECKS  which of them run, separated by commas, or `all` (default: all but `connect`, whose worker is slow to start)"""

import collections
import json
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import connect
import rebalances
import streams
from cluster import Cluster, quorate
from consumers import Java, Librdkafka, Topics, wait_for, wait_until_shared
from group_tools import check_tools, committed

VISITS = int(os.environ.get("VISITS", "3"))
REBALANCES = int(os.environ.get("REBALANCES", "6"))
HEARTBEAT_SECONDS = 0.5


def commit_revoked_partitions(cluster, java, topics):
    """A program commits a map from which it never removes a partition, while other members come and go (G6)."""
    at, name = cluster.kafka, "keeps-its-map"
    partitions = topics.create(name, 6)
    program = java.consumer(name, name, name, commits_map=True)
    topics.check_delivery(partitions, [program], "first")

    def wait_for_commits(members):
        wait_until_shared(partitions, members)
        before = program.commits["with revoked"]
        wait_for("commits with revoked partitions", members, lambda: program.commits["with revoked"] >= before + 3)

    # The others commit nothing, so every offset comes from the program.
    silent = {"enable.auto.commit": False}
    resident = Librdkafka(at, "resident", name, name, settings=silent)
    wait_for_commits([program, resident])
    for visit in range(VISITS):
        visitor = Librdkafka(at, f"visitor-{visit}", name, name, settings=silent)
        wait_for_commits([program, resident, visitor])
        visitor.close()
        wait_for_commits([program, resident])

    # As on Kafka, the commit is stored: it overwrites the offset of the partition's owner.
    resident.commit(dict.fromkeys(resident.assignment, 0))
    wait_for_commits([program, resident])
    assert committed(java, name) == dict.fromkeys(partitions, 1)

    for member in (program, resident):
        member.close()
        member.check_healthy()
    print(
        f"commits: {program.commits['with revoked']} maps with revoked partitions were accepted during {VISITS} visits, "
        f"and {program.commits['overtaken']} were overtaken by a new epoch",
        flush=True,
    )


def copy_exactly_once(cluster, *_):
    """The loop of rebalances.py, without moves and drains."""
    loop = rebalances.Loop("java-consumer")
    try:
        loop.start(cluster.kafka)
        rebalances.run(cluster.kafka, [loop], REBALANCES)
    finally:
        loop.stop()


def membership(group):
    """The epoch and the members of a group. Every rebalance changes the epoch."""
    described = json.loads(quorate("group", "describe", group, "--output", "json"))
    return described["group_epoch"], sorted(member["member_id"] for member in described["members"])


def refuse_newcomers(cluster, java, group, topic, keep_working):
    """Members with the new protocol cannot join or convert a classic group that is not one of plain consumers (G9).

    `keep_working` must last longer than the group's heartbeat interval, so that a rebalance would have begun."""
    before = membership(group)
    java.consumer(f"java-in-{group}", group, topic).check_refused("GroupIdNotFoundException")
    Librdkafka(cluster.kafka, f"librdkafka-in-{group}", group, topic).check_refused("The group id does not exist")
    keep_working()

    assert before[1] and membership(group) == before, (before, membership(group))
    print(f"{group}: 2 members with the new protocol got GROUP_ID_NOT_FOUND, and it stayed in generation {before[0]}", flush=True)


def streams_keeps_its_group(cluster, java, topics):
    for topic in (streams.INPUT, streams.OUTPUT):
        topics.create(topic, streams.PARTITIONS)
    expected, counts = collections.Counter(), streams.Counts(cluster.kafka)
    with streams.WordCount(cluster) as application:

        def count_words(seconds):
            streams.write(cluster, topics.producer, expected, seconds)
            assert counts.wait_for(expected, application) == 0, "words were counted twice"

        count_words(0.1)
        refuse_newcomers(cluster, java, "streams-wordcount", streams.INPUT, lambda: count_words(2))


def connect_keeps_its_group(cluster, java, topics):
    topics.create(connect.TOPIC, 1)
    with tempfile.TemporaryDirectory() as directory, connect.Worker(cluster, directory) as worker:
        lines = connect.Lines(directory)

        def copy_lines(seconds):
            lines.write(seconds)
            assert lines.arrive() == 0, "lines were copied twice"

        worker.put("source", {"connector.class": f"{connect.FILE}SourceConnector", "file": lines.source, "topic": connect.TOPIC})
        worker.put("sink", {"connector.class": f"{connect.FILE}SinkConnector", "file": lines.sink, "topics": connect.TOPIC})
        copy_lines(1)
        refuse_newcomers(cluster, java, "connect", connect.TOPIC, lambda: copy_lines(3))


def refuse_wrong_members(cluster, java, topics):
    """Each gets Kafka's error (G4), and the member that is in the group keeps its epoch and its partitions."""
    at, name = cluster.kafka, "refusals"
    partitions = topics.create(name, 2)
    in_use, unknown = {"group.instance.id": "taken"}, {"group.remote.assignor": "no-such-assignor"}
    holder = java.consumer("holder", name, name, settings=in_use)
    topics.check_delivery(partitions, [holder], "before")
    before = membership(name)

    java.consumer("java-twin", name, name, settings=in_use).check_refused("UnreleasedInstanceIdException")
    Librdkafka(at, "librdkafka-twin", name, name, settings=in_use).check_refused("instance ID is still used")
    java.consumer("java-assignor", name, name, settings=unknown).check_refused("UnsupportedAssignorException")
    Librdkafka(at, "librdkafka-assignor", name, name, settings=unknown).check_refused("assignor or its version range")

    # The refused members have closed, and what they sent then must not remove the holder either.
    time.sleep(2 * HEARTBEAT_SECONDS)
    topics.check_delivery(partitions, [holder], "after")
    assert membership(name) == before and not holder.revoked_at, (before, membership(name), holder)
    holder.close()
    print("refusals: an instance ID in use and an unknown assignor get Kafka's errors in both clients", flush=True)


CHECKS = {
    "commits": commit_revoked_partitions,
    "transactions": copy_exactly_once,
    "streams": streams_keeps_its_group,
    "connect": connect_keeps_its_group,
    "refusals": refuse_wrong_members,
    "tools": lambda cluster, java, topics: check_tools(cluster.kafka, java, topics),
}


def run_checks(cluster):
    selection = os.environ.get("CHECKS", ",".join(name for name in CHECKS if name != "connect"))
    names = list(CHECKS) if selection == "all" else selection.split(",")
    with Java(cluster.kafka) as java, ThreadPoolExecutor(len(names)) as executor:
        futures = {name: executor.submit(CHECKS[name], cluster, java, Topics(cluster.kafka)) for name in names}
        failures = {name: future.exception() for name, future in futures.items() if future.exception()}
    if failures:
        raise ExceptionGroup(f"failed: {', '.join(failures)}", list(failures.values()))


def main():
    with Cluster(QUORATE_GROUP_HEARTBEAT_INTERVAL=f"{HEARTBEAT_SECONDS * 1000:.0f}ms") as cluster:
        run_checks(cluster)


if __name__ == "__main__":
    main()
