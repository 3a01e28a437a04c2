"""Members with the new group protocol (KIP-848) subscribe by pattern in a secure cluster. They find a new topic within two
heartbeats, and never get one that they may not read, while ACLs are added and removed (G7).

ROUNDS  topics that are created, and times that an ACL is added and removed (default 1)
HEARTBEAT  the heartbeat interval in seconds (default 1)
SLACK  seconds beyond two heartbeats, in which a client looks up the topic and tells the application (default 5,
       which leaves room for a debug build on a busy machine)"""

import json
import os
import time

from consumers import Java, Librdkafka, Topics, wait_for
from secured import Servers, librdkafka_settings, until

ROUNDS = int(os.environ.get("ROUNDS", "1"))
HEARTBEAT = float(os.environ.get("HEARTBEAT", "1"))
SLACK = float(os.environ.get("SLACK", "5"))
PATTERN = r"events-[a-z]+-\d+"
# Alice may read the topics with this prefix. Bob may read all topics.
OPEN = "events-open-"
# The pattern matches these, but Alice has no ACL, may only describe the topic, or is denied.
HIDDEN, DESCRIBED, DENIED = "events-hidden-0", "events-described-0", f"{OPEN}999999"
# Alice may read these, but the pattern matches only a part of their names.
PARTIAL = [f"{OPEN}0-copy", f"old-{OPEN}0"]
PARTITIONS = 2


class Subscribers:
    """Alice's members. Each of the first two is alone in its group, and the third shares one with Bob."""

    def __init__(self, cluster, java, alice, bob):
        at = cluster.kafka
        self.alone = [
            java.consumer("java", "java", pattern=PATTERN, folder=alice),
            Librdkafka(at, "librdkafka", "librdkafka", pattern=PATTERN, settings=librdkafka_settings(alice)),
        ]
        self.alice = java.consumer("alice", "shared", pattern=PATTERN, folder=alice)
        self.bob = Librdkafka(at, "bob", "shared", pattern=PATTERN, settings=librdkafka_settings(bob))
        self.all = [*self.alone, self.alice, self.bob]

    def wait_for(self, readable, matching):
        """Waits until Alice has just the partitions that she may read, and the shared group has all that match."""

        def is_assigned():
            shared = sorted([*self.alice.assignment, *self.bob.assignment])
            return all(it.assignment == readable for it in self.alone) and shared == sorted(matching)

        wait_for("the assignments", self.all, is_assigned)

    def check_delay(self, what, began, times_of, partitions):
        delays = {it.name: max(times_of(it)[partition] for partition in partitions) - began for it in self.alone}
        shown = ", ".join(f"{name} {max(delay, 0):.2f} s" for name, delay in delays.items())
        print(f"{what}, with heartbeats every {HEARTBEAT:g} s: {shown}", flush=True)
        assert max(delays.values()) <= 2 * HEARTBEAT + SLACK, delays

    def check_never_had(self, allowed):
        for member in (*self.alone, self.alice):
            assert member.assigned_at.keys() <= allowed, f"{member.name} got {member.assigned_at.keys() - allowed}"


def grant_and_remove(cluster, topics, subscribers, readable, matching, topic):
    """Alice gets a topic that exists when she may read it, and loses it with that ACL, although she may still see it."""
    partitions = {it for it in matching if it[0] == topic}
    cluster.run("acl", "allow", "alice", "--read", "--topic", topic)
    began = time.monotonic()
    subscribers.wait_for(readable | partitions, matching)
    subscribers.check_delay("assigned after an ACL was added", began, lambda it: it.assigned_at, partitions)
    for member in subscribers.alone:
        topics.check_delivery(partitions, [member], f"for {member.name} at {began}")

    cluster.run("acl", "remove", "alice", "--read", "--topic", topic)
    began = time.monotonic()
    of_alice = [*subscribers.alone, subscribers.alice]
    until("the revocation", lambda: not any(member.assignment & partitions for member in of_alice))
    subscribers.check_delay("revoked after the ACL was removed", began, lambda it: it.revoked_at, partitions)

    # Until then, the fetches and commits of these partitions were refused. Nothing else may have failed.
    time.sleep(0.5)
    for member in of_alice:
        member.errors = [error for error in member.errors if not is_authorization_error(error, topic)]
    subscribers.wait_for(readable, matching)
    return partitions


def is_authorization_error(error, topic):
    return "TOPIC_AUTHORIZATION_FAILED" in error or ("TopicAuthorizationException" in error and topic in error)


def refuse_invalid_patterns(cluster, java, alice):
    """They try to join the shared group."""
    java.consumer("invalid", "shared", pattern="(((", folder=alice).check_refused("InvalidRegularExpression")
    # librdkafka refuses `(((` itself. It does send a backreference, which RE2 does not have.
    member = Librdkafka(cluster.kafka, "invalid", "shared", pattern=r"(a)\1", settings=librdkafka_settings(alice))
    member.check_refused("regular expression")
    print("`(((` from Java and a backreference from librdkafka get INVALID_REGULAR_EXPRESSION", flush=True)


def check_patterns(cluster, java):
    alice, bob = cluster.create_user("alice"), cluster.create_user("bob")
    cluster.allow_all("bob")
    cluster.run("acl", "allow", "alice", "--read", "--group", "*")
    cluster.run("acl", "allow", "alice", "--read", "--prefix", "--topic", OPEN)
    cluster.run("acl", "allow", "alice", "--read", "--topic", PARTIAL[1])
    cluster.run("acl", "allow", "alice", "--describe", "--topic", DESCRIBED)
    cluster.run("acl", "deny", "alice", "--read", "--topic", DENIED)
    topics = Topics(cluster.kafka, librdkafka_settings(cluster.admin))

    # At first, the pattern matches nothing that Alice may read.
    matching = topics.create(HIDDEN, PARTITIONS)
    subscribers = Subscribers(cluster, java, alice, bob)
    subscribers.wait_for(set(), matching)
    for group, count in [("java", 1), ("librdkafka", 1), ("shared", 2)]:
        wait_for(f"the members of {group}", subscribers.all, lambda: member_count(cluster, group) == count)
    for topic in PARTIAL:
        topics.create(topic, PARTITIONS)
    matching |= topics.create(DESCRIBED, PARTITIONS) | topics.create(DENIED, PARTITIONS)

    readable = set()
    # From the second topic on, it is created just after the heartbeats that brought the last one, which is the worst time.
    for number in range(ROUNDS + 1):
        partitions = topics.create(f"{OPEN}{number}", PARTITIONS)
        began = time.monotonic()
        readable |= partitions
        matching |= partitions
        wait_for("the new topic", subscribers.all, lambda: all(it.assignment >= partitions for it in subscribers.alone))
        subscribers.check_delay("assigned after the topic was created", began, lambda it: it.assigned_at, partitions)
    subscribers.wait_for(readable, matching)
    subscribers.check_never_had(readable)

    granted = set()
    for number in range(ROUNDS):
        granted |= grant_and_remove(cluster, topics, subscribers, readable, matching, [DESCRIBED, HIDDEN][number % 2])
    refuse_invalid_patterns(cluster, java, alice)

    values = topics.write(matching, "last")
    allowed = {value for value in values if value.startswith(OPEN) and not value.startswith(DENIED)}
    shared = lambda: {*subscribers.alice.records, *subscribers.bob.records}
    wait_for("the records", subscribers.all, lambda: values <= shared() and all(allowed <= set(it.records) for it in subscribers.alone))
    subscribers.check_never_had(readable | granted)
    for member in subscribers.alone:
        assert not member.revoked_at.keys() & readable, f"{member.name} was interrupted on {member.revoked_at.keys()}"
    for member in subscribers.all:
        member.close()
        member.check_healthy()
    print(f"of {len(matching)} matching partitions, Alice has the {len(readable)} that she may read, and Bob's group all", flush=True)


def member_count(cluster, group):
    is_found, output = cluster.attempt("group", "describe", group, "--output", "json", folder=cluster.admin)
    return len(json.loads(output)["members"]) if is_found else 0


def main():
    with Servers(True, "--group-heartbeat-interval", f"{HEARTBEAT * 1000:.0f}ms") as cluster, Java(cluster.kafka) as java:
        check_patterns(cluster, java)


if __name__ == "__main__":
    main()
