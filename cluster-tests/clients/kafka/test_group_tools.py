"""kafka-consumer-groups and the admin clients of Java and librdkafka manage a group with the new protocol (KIP-848). What
they show is compared with what the members themselves report."""

import pytest
from confluent_kafka import ConsumerGroupState, ConsumerGroupType
from consumers import pairs, partitions_of, table, wait_for, wait_until_shared
from managed_groups import NEVER, group_environment

GROUP, CLASSIC_GROUP, TOPIC = "managed", "managed-classic", "managed"
PARTITIONS = partitions_of(TOPIC, 6)
# The offsets after the two records that each partition gets.
END_OFFSETS = dict.fromkeys(PARTITIONS, 2)
# The classic members hear of a rebalance as soon as the others do.
CLASSIC = {"group.protocol": "classic", "heartbeat.interval.ms": 500, "partition.assignment.strategy": "cooperative-sticky"}

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.quorate(topics={TOPIC: len(PARTITIONS)}, environment=group_environment(interval=0.5, session=NEVER)),
]


@pytest.fixture
def java(clients):
    return clients.java


@pytest.fixture
def members(clients, java):
    """A static, a dynamic and a classic member of one group, which have read and committed all records."""
    often = {"auto.commit.interval.ms": 200}
    static = java.consumer("static", GROUP, TOPIC, settings=often | {"group.instance.id": "one"})
    dynamic = clients.librdkafka("dynamic", GROUP, TOPIC, settings=often)
    wait_until_shared(PARTITIONS, [static, dynamic])
    check_java_admin(java, [static, dynamic], {"static": True, "dynamic": True})

    members = [static, dynamic, clients.librdkafka("classic", GROUP, TOPIC, settings=often | CLASSIC)]
    wait_until_shared(PARTITIONS, members)
    for label in ("first", "second"):
        clients.topics.check_delivery(PARTITIONS, members, label)
    wait_for("the commits", members, lambda: java.committed(GROUP) == END_OFFSETS)
    return members


def close_all(consumers):
    for consumer in consumers:
        consumer.close()
        consumer.check_healthy()


def check_java_admin(java, members, upgraded):
    """Returns the description, once the coordinator knows that the group is at rest."""
    wait_for("a stable group", members, lambda: java.call("describe", name=GROUP)["state"] == "Stable")
    group = java.call("describe", name=GROUP)
    assert (group["type"], group["assignor"]) == ("Consumer", "uniform"), group
    assert {name: it["upgraded"] for name, it in group["members"].items()} == upgraded, group
    for member in members:
        described = group["members"][member.name]
        assert set(map(tuple, described["assignment"])) == set(map(tuple, described["target"])) == member.assignment, group
        assert described["instance"] == ("one" if member.name == "static" else None), group
        assert 0 < described["epoch"] <= group["epoch"] and "127.0.0.1" in described["host"], group
    return group


def check_librdkafka_admin(admin, members, expected):
    group = admin.describe_consumer_groups([GROUP])[GROUP].result(60)
    assert (group.type, group.state) == (ConsumerGroupType.CONSUMER, ConsumerGroupState.STABLE), vars(group)
    assert group.partition_assignor == "uniform" and not group.is_simple_consumer_group, vars(group)
    ids = {it.client_id: (it.member_id, it.group_instance_id) for it in group.members}
    assert ids == {name: (it["id"], it["instance"]) for name, it in expected["members"].items()}, ids
    assignments = {member.name: member.assignment for member in members}
    assert {it.client_id: pairs(it.assignment.topic_partitions) for it in group.members} == assignments
    assert {it.client_id: pairs(it.target_assignment.topic_partitions) for it in group.members} == assignments

    # The client asks ConsumerGroupDescribe first, and must be sent on to DescribeGroups.
    classic = admin.describe_consumer_groups([CLASSIC_GROUP])[CLASSIC_GROUP].result(60)
    assert (classic.type, len(classic.members)) == (ConsumerGroupType.CLASSIC, 1), vars(classic)
    listed = admin.list_consumer_groups(types={ConsumerGroupType.CONSUMER}).result(60)
    assert not listed.errors and {it.group_id for it in listed.valid} & {GROUP, CLASSIC_GROUP} == {GROUP}, vars(listed)


def check_describe(java, members, expected):
    (state,) = table(java.tool("--describe", "--group", GROUP, "--state", "--verbose"))
    shown = [state[title] for title in ("STATE", "ASSIGNMENT-STRATEGY", "#MEMBERS", "GROUP-EPOCH", "TARGET-ASSIGNMENT-EPOCH")]
    assert shown == ["Stable", "uniform", str(len(members)), str(expected["epoch"]), str(expected["epoch"])], state

    rows = {row["CLIENT-ID"]: row for row in table(java.tool("--describe", "--group", GROUP, "--members", "--verbose"))}
    assert rows.keys() == expected["members"].keys(), rows
    for member in members:
        row, described = rows[member.name], expected["members"][member.name]
        assignment = f"{TOPIC}:" + ",".join(str(partition) for _, partition in sorted(member.assignment))
        assert row["CURRENT-ASSIGNMENT"] == row["TARGET-ASSIGNMENT"] == assignment, row
        assert (row["CONSUMER-ID"], row["CURRENT-EPOCH"]) == (described["id"], str(described["epoch"])), row
        assert row["UPGRADED"] == str(described["upgraded"]).lower(), row

    rows = table(java.tool("--describe", "--group", GROUP))
    owners = {(row["TOPIC"], int(row["PARTITION"])): row["CLIENT-ID"] for row in rows}
    assert owners == {partition: member.name for member in members for partition in member.assignment}, rows


def check_list(java):
    def listed(*options):
        rows = table(java.tool("--list", *options))
        return {tuple(row.values()) for row in rows if row["GROUP"] in (GROUP, CLASSIC_GROUP)}

    assert listed("--type") == {(GROUP, "Consumer"), (CLASSIC_GROUP, "Classic")}
    assert listed("--type", "consumer") == {(GROUP, "Consumer")}
    assert listed("--type", "classic") == {(CLASSIC_GROUP, "Classic")}
    assert listed("--type", "consumer", "--state", "stable") == {(GROUP, "Consumer", "Stable")}
    assert listed("--state", "empty") == set()


def test_the_tools_show_a_mixed_group_as_its_members_see_it(clients, java, members):
    outsider = clients.librdkafka("outsider", CLASSIC_GROUP, TOPIC, settings=CLASSIC)
    wait_until_shared(PARTITIONS, [outsider])

    description = check_java_admin(java, members, {"static": True, "dynamic": True, "classic": False})
    check_librdkafka_admin(clients.topics.admin, members, description)
    check_describe(java, members, description)
    check_list(java)
    close_all([*members, outsider])


def test_the_offsets_of_a_group_with_members_cannot_be_reset_or_deleted(java, members):
    for words, *options in [
        ("inactive", "--reset-offsets", "--topic", TOPIC, "--to-earliest", "--execute"),
        ("actively subscribed", "--delete-offsets", "--topic", TOPIC),
        ("GroupNotEmptyException", "--delete"),
    ]:
        output = java.tool("--group", GROUP, *options)
        assert words in output, output
    assert java.committed(GROUP) == END_OFFSETS
    close_all(members)


def test_removing_a_static_member_frees_its_partitions_before_its_session_ends(java, members):
    static, *others = members
    kept = static.assignment
    static.close()
    described = java.call("describe", name=GROUP)["members"]["static"]
    assert (described["epoch"], set(map(tuple, described["assignment"]))) == (-2, kept), described
    unknown = java.call("remove", name=GROUP, instance="nobody")
    assert "UnknownMemberIdException" in unknown.get("error", ""), unknown
    assert not any(member.assignment & kept for member in others), others

    removed = java.call("remove", name=GROUP, instance="one")
    assert removed == {}, removed
    wait_until_shared(PARTITIONS, others)
    assert "static" not in java.call("describe", name=GROUP)["members"]
    close_all(others)


def test_the_offsets_of_an_empty_group_can_be_reset_and_deleted(clients, java, members):
    close_all(members)
    assert java.call("remove", name=GROUP, instance="one") == {}
    (state,) = table(java.tool("--describe", "--group", GROUP, "--state"))
    assert (state["STATE"], state["#MEMBERS"]) == ("Empty", "0"), state
    java.tool("--group", GROUP, "--reset-offsets", "--topic", TOPIC, "--to-offset", "1", "--execute")
    assert java.committed(GROUP) == dict.fromkeys(PARTITIONS, 1)

    reader = java.consumer("after-reset", GROUP, TOPIC)
    wait_for("the records after the reset", [reader], lambda: len(reader.records) >= len(PARTITIONS))
    reader.close()
    assert sorted(reader.records) == sorted(f"{topic}/{partition}/second" for topic, partition in PARTITIONS), reader.records

    java.tool("--group", GROUP, "--delete-offsets", "--topic", f"{TOPIC}:0,1")
    assert java.committed(GROUP) == dict.fromkeys(PARTITIONS - {(TOPIC, 0), (TOPIC, 1)}, 2)
    clients.topics.admin.delete_consumer_groups([GROUP])[GROUP].result(60)
    wait_for("the deletion", [], lambda: GROUP not in java.tool("--list").split())
