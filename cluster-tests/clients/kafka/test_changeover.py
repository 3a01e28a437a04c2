"""The members of a classic group restart one by one with the consumer protocol (KIP-848), and then with the classic one
again. The coordinator's node is killed each way. Every record must be read once, no partition may have two readers, and
the conversion must not make a commit fail.

The variants in `ASSIGNORS` run at the same time, each in its own group."""

import time

import pytest
from confluent_kafka import ConsumerGroupType
from confluent_kafka.admin import AdminClient
from managed_groups import LIBRARIES, Group, Topic, group_environment
from tiers import by_tier
from wire import coordinator_node

# The members of each group use the libraries in turn.
MEMBERS = by_tier(3, 3, 6)
PARTITIONS = by_tier(12, 12, 60)
# The assignor with each protocol.
ASSIGNORS = {
    "range": {"classic": "range", "consumer": "range"},
    "cooperative-sticky": {"classic": "cooperative-sticky", "consumer": "uniform"},
    "static": {"classic": "range", "consumer": "uniform"},
}


class ChangingGroup(Group):
    def __init__(self, topic, name, libraries, variant):
        super().__init__(topic, name, libraries)
        self.variant = variant

    def join(self, index, protocol):
        self.members[index].join(protocol, ASSIGNORS[self.variant][protocol], is_static=self.variant == "static")

    def check_type(self, expected):
        admin = AdminClient({"bootstrap.servers": self.topic.cluster.kafka_bootstrap, "log_level": 0})
        description = admin.describe_consumer_groups([self.name], request_timeout=60)[self.name].result()
        self.check(description.type == expected, f"the group's type is {description.type}, not {expected}")
        self.check(len(description.members) == MEMBERS, f"the group has {len(description.members)} members")

    def check_commits(self, start):
        """Checks the commits since the first member left, at `start`.

        That leave starts the last classic rebalance, unless the member is static. As in Kafka, such a rebalance may refuse
        a member's commits until the member has its new assignment. No other commit may be refused."""
        for index, member in enumerate(self.members):
            is_rebalancing = index > 0 and self.variant != "static"
            strict_since = member.wait_for("assigned", start).time if is_rebalancing else start
            refusals = member.events_of("refused", since=strict_since)
            self.check(not refusals, f"commits of {member.name} were refused: {refusals[:5]}")


def name_with_coordinator(cluster, prefix, node):
    names = (f"{prefix}-{number}" for number in range(1_000))
    return next(name for name in names if coordinator_node(cluster, name) == node)


def restart_members(cluster, groups, protocol, kill_at):
    """Restarts each member with this protocol. The coordinator is killed while member number `kill_at` joins."""
    for index in range(MEMBERS):
        if index == kill_at:
            cluster.wait_in_sync(groups[0].topic.name)
            nodes = lambda: {coordinator_node(cluster, group.name) for group in groups}
            groups[0].wait("the groups have the same coordinator", lambda: len(nodes()) == 1)
            node = coordinator_node(cluster, groups[0].name)

        for group in groups:
            group.members[index].leave()
            group.join(index, protocol)
        if index == kill_at:
            cluster.kill(node)
            cluster.start(node)
        for group in groups:
            group.wait_until_reading()


@pytest.mark.nightly
@pytest.mark.quorate(environment=group_environment())
@pytest.mark.parametrize("number", range(3), ids=lambda number: f"led-by-{LIBRARIES[(number + 1) % 3]}")
def test_a_group_changes_its_protocol_and_back_while_the_coordinator_is_killed(cluster, number):
    """Each case has another library as the group leader, and other times for the kills."""
    with Topic(cluster, "changeover", PARTITIONS) as topic:
        # The last member joins first, so it is the group leader, whose assignments the conversion reads.
        libraries = [LIBRARIES[(number + 2 + index) % 3] for index in range(MEMBERS)]
        # One kill hits the coordinator of all groups.
        node = number % 3 + 1
        groups = [
            ChangingGroup(topic, name_with_coordinator(cluster, variant, node), libraries, variant)
            for variant in ASSIGNORS
        ]
        for group in groups:
            group.wait_until_ready()
            group.join(MEMBERS - 1, "classic")
        for group in groups:
            group.wait_until_balanced()
            for index in range(MEMBERS - 1):
                group.join(index, "classic")
        topic.start_writing(groups)
        for group in groups:
            group.check_type(ConsumerGroupType.CLASSIC)

        start = time.monotonic()
        # The second case kills the coordinator during the conversion. It may then forget the last classic LeaveGroup, and
        # wait for that member's session to time out.
        restart_members(cluster, groups, "consumer", kill_at=(1 - number) % MEMBERS)
        restart_members(cluster, groups, "classic", kill_at=(1 + number) % MEMBERS)
        topic.stop_writing()

        for group in groups:
            group.check_everything_is_read()
            group.check_type(ConsumerGroupType.CONSUMER)
            group.check_none("lost", "error", since=start)
            group.check_commits(start)
            group.check_single_readers()
            group.check_duplicates()
