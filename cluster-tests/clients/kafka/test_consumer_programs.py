"""Programs that work on Kafka with the new group protocol (KIP-848) work here, and members that cannot join are told why."""

import time

import pytest
from consumers import membership, wait_for, wait_until_shared
from managed_groups import group_environment
from tiers import by_tier, record_figure

# Members that join and leave the group of a program that commits revoked partitions.
VISITS = by_tier(3, 10, 50)
HEARTBEAT_SECONDS = 0.5

pytestmark = [pytest.mark.nightly, pytest.mark.quorate(environment=group_environment(HEARTBEAT_SECONDS, session=45))]


def test_a_program_may_commit_partitions_that_were_revoked(clients):
    """A program commits a map from which it never removes a partition, while other members come and go (G6)."""
    name = "keeps-its-map"
    partitions = clients.topics.create(name, 6)
    program = clients.java.consumer(name, name, name, commits_map=True)
    clients.topics.check_delivery(partitions, [program], "first")

    def wait_for_commits(members):
        wait_until_shared(partitions, members)
        before = program.commits["with revoked"]
        wait_for("commits with revoked partitions", members, lambda: program.commits["with revoked"] >= before + 3)

    # The others commit nothing, so every offset comes from the program.
    silent = {"enable.auto.commit": False}
    resident = clients.librdkafka("resident", name, name, settings=silent)
    wait_for_commits([program, resident])
    for visit in range(VISITS):
        visitor = clients.librdkafka(f"visitor-{visit}", name, name, settings=silent)
        wait_for_commits([program, resident, visitor])
        visitor.close()
        wait_for_commits([program, resident])

    # As on Kafka, the commit is stored: it overwrites the offset of the partition's owner.
    resident.commit(dict.fromkeys(resident.assignment, 0))
    wait_for_commits([program, resident])
    assert clients.java.committed(name) == dict.fromkeys(partitions, 1)

    for member in (program, resident):
        member.close()
        member.check_healthy()
    record_figure("commits that a new epoch overtook", program.commits["overtaken"], "commits")


def test_an_instance_id_in_use_and_an_unknown_assignor_are_refused(cluster, clients):
    """Each gets Kafka's error (G4), and the member that is in the group keeps its epoch and its partitions."""
    name = "refusals"
    partitions = clients.topics.create(name, 2)
    in_use, unknown = {"group.instance.id": "taken"}, {"group.remote.assignor": "no-such-assignor"}
    holder = clients.java.consumer("holder", name, name, settings=in_use)
    clients.topics.check_delivery(partitions, [holder], "before")
    before = membership(cluster, name)

    clients.java.consumer("java-twin", name, name, settings=in_use).check_refused("UnreleasedInstanceIdException")
    clients.librdkafka("librdkafka-twin", name, name, settings=in_use).check_refused("instance ID is still used")
    clients.java.consumer("java-assignor", name, name, settings=unknown).check_refused("UnsupportedAssignorException")
    clients.librdkafka("librdkafka-assignor", name, name, settings=unknown).check_refused("assignor or its version range")

    # The refused members have closed, and what they sent then must not remove the holder either.
    time.sleep(2 * HEARTBEAT_SECONDS)
    clients.topics.check_delivery(partitions, [holder], "after")
    assert membership(cluster, name) == before
    assert not holder.revoked_at
