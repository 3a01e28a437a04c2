"""kafka-consumer-groups and the admin clients of Java and librdkafka manage a group with the new protocol (KIP-848). What
they show is compared with what the members themselves report. `consumer_programs.py` runs this."""

import re
import time

from confluent_kafka import ConsumerGroupState, ConsumerGroupType
from consumers import Librdkafka, pairs, wait_for, wait_until_shared

GROUP, CLASSIC_GROUP, TOPIC = "managed", "managed-classic", "managed"
# The classic members hear of a rebalance as soon as the others do.
CLASSIC = {"group.protocol": "classic", "heartbeat.interval.ms": 500, "partition.assignment.strategy": "cooperative-sticky"}


def table(output):
    """The rows of a table that the tool has printed, as dictionaries by column title."""
    lines = [line for line in output.splitlines() if line.strip()]
    (first,) = [number for number, line in enumerate(lines) if re.match(r"(GROUP|TOPIC)  ", line)] or [None]
    assert first is not None, output
    titles = list(re.finditer(r"COORDINATOR \(ID\)|\S+", lines[first]))
    ends = [title.start() for title in titles[1:]] + [None]
    return [{title[0]: line[title.start() : end].strip() for title, end in zip(titles, ends)} for line in lines[first + 1 :]]


def committed(java, group):
    rows = table(java.tool("--describe", "--group", group))
    return {(row["TOPIC"], int(row["PARTITION"])): int(row["CURRENT-OFFSET"]) for row in rows if row["CURRENT-OFFSET"] != "-"}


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


def check_active_group_is_protected(java, offsets):
    for words, *options in [
        ("inactive", "--reset-offsets", "--topic", TOPIC, "--to-earliest", "--execute"),
        ("actively subscribed", "--delete-offsets", "--topic", TOPIC),
        ("GroupNotEmptyException", "--delete"),
    ]:
        output = java.tool("--group", GROUP, *options)
        assert words in output, output
    assert committed(java, GROUP) == offsets


def remove_static_member(java, static, others, partitions):
    """Returns the seconds until the others have its partitions. Without the removal, that takes a session of 45 s."""
    kept = static.assignment
    static.close()
    described = java.call("describe", name=GROUP)["members"]["static"]
    assert (described["epoch"], set(map(tuple, described["assignment"]))) == (-2, kept), described
    unknown = java.call("remove", name=GROUP, instance="nobody")
    assert "UnknownMemberIdException" in unknown.get("error", ""), unknown
    assert not any(member.assignment & kept for member in others), others

    began = time.monotonic()
    removed = java.call("remove", name=GROUP, instance="one")
    assert removed == {}, removed
    wait_until_shared(partitions, others, 20)
    seconds = time.monotonic() - began
    assert "static" not in java.call("describe", name=GROUP)["members"]
    return seconds


def check_empty_group(java, topics, partitions):
    """Each partition has two records."""
    (state,) = table(java.tool("--describe", "--group", GROUP, "--state"))
    assert (state["STATE"], state["#MEMBERS"]) == ("Empty", "0"), state
    java.tool("--group", GROUP, "--reset-offsets", "--topic", TOPIC, "--to-offset", "1", "--execute")
    assert committed(java, GROUP) == dict.fromkeys(partitions, 1)

    reader = java.consumer("after-reset", GROUP, TOPIC)
    wait_for("the records after the reset", [reader], lambda: len(reader.records) >= len(partitions))
    reader.close()
    assert sorted(reader.records) == sorted(f"{topic}/{partition}/second" for topic, partition in partitions), reader.records

    java.tool("--group", GROUP, "--delete-offsets", "--topic", f"{TOPIC}:0,1")
    assert committed(java, GROUP) == dict.fromkeys(partitions - {(TOPIC, 0), (TOPIC, 1)}, 2)
    topics.admin.delete_consumer_groups([GROUP])[GROUP].result(60)
    wait_for("the deletion", [], lambda: GROUP not in java.tool("--list").split(), 10)


def check_tools(at, java, topics):
    partitions = topics.create(TOPIC, 6)
    often = {"auto.commit.interval.ms": 200}
    outsider = Librdkafka(at, "outsider", CLASSIC_GROUP, TOPIC, settings=CLASSIC)
    static = java.consumer("static", GROUP, TOPIC, settings=often | {"group.instance.id": "one"})
    dynamic = Librdkafka(at, "dynamic", GROUP, TOPIC, settings=often)
    wait_until_shared(partitions, [static, dynamic])
    wait_until_shared(partitions, [outsider])
    check_java_admin(java, [static, dynamic], {"static": True, "dynamic": True})

    classic = Librdkafka(at, "classic", GROUP, TOPIC, settings=often | CLASSIC)
    members = [static, dynamic, classic]
    wait_until_shared(partitions, members)
    for label in ("first", "second"):
        topics.check_delivery(partitions, members, label)
    offsets = dict.fromkeys(partitions, 2)
    wait_for("the commits", members, lambda: committed(java, GROUP) == offsets)

    described = check_java_admin(java, members, {"static": True, "dynamic": True, "classic": False})
    check_librdkafka_admin(topics.admin, members, described)
    check_describe(java, members, described)
    check_list(java)
    check_active_group_is_protected(java, offsets)
    print("tools: kafka-consumer-groups and both admin clients show a mixed group as its 3 members see it", flush=True)

    seconds = remove_static_member(java, static, [dynamic, classic], partitions)
    print(f"tools: the partitions of a removed static member have new owners after {seconds:.1f} s", flush=True)

    for member in (classic, dynamic, outsider):
        member.close()
        member.check_healthy()
    check_empty_group(java, topics, partitions)
    print("tools: offsets are reset and deleted once the group is empty, and not before", flush=True)
