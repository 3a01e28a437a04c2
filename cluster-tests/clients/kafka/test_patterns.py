"""Members with the new group protocol (KIP-848) subscribe by pattern in a secure cluster. They find new topics, and never
get one that they may not describe, while ACLs are added and removed (G7)."""

import collections
import json
import time

import pytest
from consumers import Clients, Topics, wait_for
from harness import wait_until
from secured import Servers, librdkafka_settings
from tiers import by_tier, record_figure

# How often a topic is created, and how often an ACL is added and removed.
ROUNDS = by_tier(2, 2, 10)
HEARTBEAT_SECONDS = by_tier(1, 1, 5)
PATTERN = r"events-[a-z]+-\d+"
# Alice may read the topics with this prefix. Bob may read all topics.
OPEN = "events-open-"
# The pattern matches these, but Alice has no ACL or is denied.
HIDDEN, DENIED = "events-hidden-0", f"{OPEN}999999"
# Alice may read these, but the pattern matches only a part of their names.
PARTIAL = [f"{OPEN}0-copy", f"old-{OPEN}0"]
PARTITIONS = 2

pytestmark = pytest.mark.nightly


class Subscribers:
    """Alice's members and their topics. Two members are alone in their groups, and the third shares one with Bob."""

    def __init__(self, servers, clients):
        self.servers, self.clients = servers, clients
        self.credentials = servers.create_user("alice")
        bob = servers.create_user("bob")
        servers.allow_all("bob")
        servers.run("acl", "allow", "alice", "--read", "--group", "*")
        servers.run("acl", "allow", "alice", "--read", "--prefix", "--topic", OPEN)
        servers.run("acl", "allow", "alice", "--read", "--topic", PARTIAL[1])
        servers.run("acl", "deny", "alice", "--all", "--topic", DENIED)
        self.topics = clients.enter_context(Topics(servers.kafka_bootstrap, librdkafka_settings(servers.admin)))

        # The partitions that match the pattern, and those of them that Alice may read. At first, she may read none.
        self.matching = self.topics.create(HIDDEN, PARTITIONS)
        self.readable = set()
        # The longest delay of each kind of change, by member.
        self.delays = collections.defaultdict(float)

        self.alone = [
            clients.java.consumer("java", "java", pattern=PATTERN, folder=self.credentials),
            clients.librdkafka("librdkafka", "librdkafka", pattern=PATTERN, settings=librdkafka_settings(self.credentials)),
        ]
        self.alice = clients.java.consumer("alice", "shared", pattern=PATTERN, folder=self.credentials)
        self.bob = clients.librdkafka("bob", "shared", pattern=PATTERN, settings=librdkafka_settings(bob))
        self.all = [*self.alone, self.alice, self.bob]

        self.wait_until_assigned()
        for group, count in [("java", 1), ("librdkafka", 1), ("shared", 2)]:
            wait_for(f"the members of {group}", self.all, lambda: member_count(servers, group) == count)
        for topic in PARTIAL:
            self.topics.create(topic, PARTITIONS)
        self.matching |= self.topics.create(DENIED, PARTITIONS)

    def wait_until_assigned(self, granted=frozenset()):
        """Waits until Alice has just the partitions that she may read, and the shared group has all that match."""

        def is_assigned():
            shared = sorted([*self.alice.assignment, *self.bob.assignment])
            return all(it.assignment == self.readable | granted for it in self.alone) and shared == sorted(self.matching)

        wait_for("the assignments", self.all, is_assigned)

    def create_readable_topic(self, number):
        partitions = self.topics.create(f"{OPEN}{number}", PARTITIONS)
        start = time.monotonic()
        self.readable |= partitions
        self.matching |= partitions
        wait_for("the new topic", self.all, lambda: all(it.assignment >= partitions for it in self.alone))
        self.note_delay("assignment of a new topic", start, lambda it: it.assigned_at, partitions)

    def grant_and_remove(self, topic):
        """Alice gets a topic that exists when she may read it, and loses it with that ACL."""
        partitions = {it for it in self.matching if it[0] == topic}
        self.servers.run("acl", "allow", "alice", "--read", "--topic", topic)
        start = time.monotonic()
        self.wait_until_assigned(partitions)
        self.note_delay("assignment after an ACL was added", start, lambda it: it.assigned_at, partitions)
        for member in self.alone:
            self.topics.check_delivery(partitions, [member], f"for {member.name} at {start}")

        self.servers.run("acl", "remove", "alice", "--read", "--topic", topic)
        start = time.monotonic()
        of_alice = [*self.alone, self.alice]
        wait_until("the revocation", lambda: not any(member.assignment & partitions for member in of_alice))
        self.note_delay("revocation after an ACL was removed", start, lambda it: it.revoked_at, partitions)

        # Until then, the fetches and commits of these partitions were refused. Nothing else may have failed.
        time.sleep(0.5)
        for member in of_alice:
            member.errors = [error for error in member.errors if not is_authorization_error(error, topic)]
        self.wait_until_assigned()
        return partitions

    def note_delay(self, change, start, times_of, partitions):
        for member in self.alone:
            name = f"{member.name}: longest wait for the {change}"
            self.delays[name] = max(self.delays[name], *(times_of(member)[partition] - start for partition in partitions))

    def record_delays(self):
        for name, seconds in self.delays.items():
            record_figure(name, seconds, "s")

    def check_and_close(self, granted=frozenset()):
        """Everyone reads what they may read. Alice has had no other partitions, except those that were `granted` for a while."""
        self.wait_until_assigned()
        values = self.topics.write(self.matching, "last")
        allowed = {value for value in values if value.startswith(OPEN) and not value.startswith(DENIED)}
        wait_for("the records of the shared group", self.all, lambda: values <= {*self.alice.records, *self.bob.records})
        wait_for("Alice's records", self.all, lambda: all(allowed <= set(it.records) for it in self.alone))

        for member in (*self.alone, self.alice):
            assert member.assigned_at.keys() <= self.readable | granted, member.name
        for member in self.alone:
            assert not member.revoked_at.keys() & self.readable, f"{member.name} was interrupted"
        for member in self.all:
            member.close()
            member.check_healthy()


def is_authorization_error(error, topic):
    return "TOPIC_AUTHORIZATION_FAILED" in error or ("TopicAuthorizationException" in error and topic in error)


def member_count(servers, group):
    is_found, output = servers.attempt("group", "describe", group, "--output", "json", folder=servers.admin)
    return len(json.loads(output)["members"]) if is_found else 0


@pytest.fixture
def subscribers():
    with Servers(True, "--group-heartbeat-interval", f"{HEARTBEAT_SECONDS}s") as servers:
        with Clients(servers.kafka_bootstrap) as clients:
            yield Subscribers(servers, clients)


def test_members_get_the_new_topics_that_match_and_that_they_may_read(subscribers):
    # From the second topic on, it is created just after the heartbeats that brought the last one, which is the worst time.
    for number in range(ROUNDS + 1):
        subscribers.create_readable_topic(number)

    subscribers.check_and_close()
    subscribers.record_delays()


def test_members_get_and_lose_a_topic_with_its_acl(subscribers):
    subscribers.create_readable_topic(0)
    subscribers.wait_until_assigned()

    granted = set()
    for _ in range(ROUNDS):
        granted |= subscribers.grant_and_remove(HIDDEN)

    subscribers.check_and_close(granted)
    subscribers.record_delays()


def test_an_invalid_pattern_is_refused_and_its_group_continues(subscribers):
    clients, credentials = subscribers.clients, subscribers.credentials
    subscribers.create_readable_topic(0)

    clients.java.consumer("invalid", "shared", pattern="(((", folder=credentials).check_refused("InvalidRegularExpression")
    # librdkafka refuses `(((` itself. It does send a backreference, which RE2 does not have.
    member = clients.librdkafka("invalid", "shared", pattern=r"(a)\1", settings=librdkafka_settings(credentials))
    member.check_refused("regular expression")

    subscribers.check_and_close()
