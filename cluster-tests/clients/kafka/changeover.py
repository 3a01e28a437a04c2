"""The members of a classic group restart one by one with the consumer protocol (KIP-848), and then with the classic one
again. The coordinator's node is killed each way. Every record must be read once, no partition may have two readers, and
the conversion must not make a commit fail.

The variants run at the same time, each in its own group. managed_groups.py has further variables.

VARIANTS  which of them run, separated by commas (default: range,cooperative-sticky,static)
MEMBERS  the members of each group, which use Java, confluent-kafka and franz-go in turn (default 3)
PARTITIONS  the partitions of the topic (default 12)
ROUNDS  how often it all happens, each time with another library as the group leader and other times for the kills (default 1)"""

import os
import time

from confluent_kafka import ConsumerGroupType
from confluent_kafka.admin import AdminClient
from managed_groups import LIBRARIES, RATE, Group, Topic, cluster_for_groups

MEMBERS = int(os.environ.get("MEMBERS", "3"))
PARTITIONS = int(os.environ.get("PARTITIONS", "12"))
ROUNDS = int(os.environ.get("ROUNDS", "1"))
# The assignor with each protocol.
ASSIGNORS = {
    "range": {"classic": "range", "consumer": "range"},
    "cooperative-sticky": {"classic": "cooperative-sticky", "consumer": "uniform"},
    "static": {"classic": "range", "consumer": "uniform"},
}
VARIANTS = os.environ.get("VARIANTS", ",".join(ASSIGNORS)).split(",")


class ChangingGroup(Group):
    def __init__(self, topic, name, libraries, variant):
        super().__init__(topic, name, libraries)
        self.variant = variant

    def join(self, index, protocol):
        self.members[index].join(protocol, ASSIGNORS[self.variant][protocol], is_static=self.variant == "static")

    def check_type(self, expected):
        admin = AdminClient({"bootstrap.servers": self.topic.cluster.kafka, "log_level": 0})
        description = admin.describe_consumer_groups([self.name], request_timeout=60)[self.name].result()
        self.check(description.type == expected, f"the group's type is {description.type}, not {expected}")
        self.check(len(description.members) == MEMBERS, f"the group has {len(description.members)} members")

    def check_commits(self, start):
        """Returns the number of accepted commits since the first member left, at `start`.

        That leave starts the last classic rebalance, unless the member is static. As in Kafka, such a rebalance may refuse
        a member's commits until the member has its new assignment. No other commit may be refused."""
        for index, member in enumerate(self.members):
            is_rebalancing = index > 0 and self.variant != "static"
            strict_since = member.wait_for("assigned", start).time if is_rebalancing else start
            refusals = member.events_of("refused", since=strict_since)
            self.check(not refusals, f"commits of {member.name} were refused: {refusals[:5]}")
        return sum(len(member.events_of("committed", since=start)) for member in self.members)


def name_with_coordinator(cluster, prefix, node):
    names = (f"{prefix}-{number}" for number in range(1_000))
    return next(name for name in names if cluster.coordinator(name) == node)


def restart_members(cluster, groups, protocol, kill_at):
    """Restarts each member with this protocol. The coordinator is killed while member number `kill_at` joins."""
    for index in range(MEMBERS):
        if index == kill_at:
            cluster.wait_in_sync(groups[0].topic.name)
            nodes = lambda: {cluster.coordinator(group.name) for group in groups}
            groups[0].wait("the groups have the same coordinator", lambda: len(nodes()) == 1)
            node = cluster.coordinator(groups[0].name)

        for group in groups:
            group.members[index].leave()
            group.join(index, protocol)
        if index == kill_at:
            cluster.control("kill", node)
            cluster.control("start", node)
        for group in groups:
            group.wait_until_reading()


def change_over(cluster, number):
    with Topic(cluster, f"changeover-{number}", PARTITIONS) as topic:
        # The last member joins first, so it is the group leader, whose assignments the conversion reads.
        libraries = [LIBRARIES[(number + 2 + index) % 3] for index in range(MEMBERS)]
        # One kill hits the coordinator of all groups.
        node = number % 3 + 1
        groups = [
            ChangingGroup(topic, name_with_coordinator(cluster, f"{variant}-{number}", node), libraries, variant)
            for variant in VARIANTS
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
        # The second round kills the coordinator during the conversion. It may then forget the last classic LeaveGroup, and
        # wait for that member's session to time out.
        restart_members(cluster, groups, "consumer", kill_at=(1 - number) % MEMBERS)
        restart_members(cluster, groups, "classic", kill_at=(1 + number) % MEMBERS)
        topic.stop_writing()

        for group in groups:
            group.check_everything_is_read()
            group.check_type(ConsumerGroupType.CONSUMER)
            group.check_none("lost", "error", since=start)
            commits = group.check_commits(start)
            handovers = group.check_single_readers()
            group.check_duplicates()
            print(
                f"{group.variant}, led by {libraries[-1]}: {MEMBERS} members changed over and back in "
                f"{time.monotonic() - start:.0f} s. {topic.writer.written} records at {RATE}/s were each read once, "
                f"{handovers} handovers had no overlap, and the conversion refused none of {commits} commits",
                flush=True,
            )


def main():
    with cluster_for_groups() as cluster:
        for number in range(ROUNDS):
            change_over(cluster, number)


if __name__ == "__main__":
    main()
