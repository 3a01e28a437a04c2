"""Java, confluent-kafka and franz-go with the consumer protocol (KIP-848), in which the coordinator assigns the partitions.

The default time limits leave room for a debug build on a busy machine. managed_groups.py has further variables.

CHECKS  which checks run, separated by commas (default: share,static); the others are join and overstay
ROUNDS  how often a member is killed, and how often the static members restart (default 1)
JOINS  how often a member of each library joins right after another one has left (default 2)
KEPT_PAUSE  the longest pause on a partition that its member keeps, in seconds (default 5); twice the longest pause of
    a group that does not rebalance is also accepted, up to five times this value
JOIN_DELAY  the seconds beyond one heartbeat interval after which a new member must read (default 6)
STATIC_DELAY  the seconds after which a restarted static member must have its partitions (default 15)"""

import gc
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from managed_groups import INTERVAL, LIBRARIES, RATE, Group, Topic, cluster_for_groups, milliseconds

ROUNDS = int(os.environ.get("ROUNDS", "1"))
JOINS = int(os.environ.get("JOINS", "2"))
KEPT_PAUSE = float(os.environ.get("KEPT_PAUSE", "5"))
JOIN_DELAY = float(os.environ.get("JOIN_DELAY", "6"))
STATIC_DELAY = float(os.environ.get("STATIC_DELAY", "15"))
MAX_HEARTBEATS = 20
REBALANCE_TIMEOUT = INTERVAL + 4


def in_parallel(function, items):
    with ThreadPoolExecutor(len(items)) as executor:
        return list(executor.map(function, items))


def rebalance(group, change, control, pauses):
    """Lets a member join or leave, and adds the longest pause of each other member on its kept partitions to `pauses`.

    The pauses of `control`, a member of another group, are added too."""
    # The writer shares this interpreter, so the evaluation of the previous change may have delayed it.
    since = time.monotonic()
    group.wait_until_reading()
    before = group.assignment()
    start = time.monotonic()
    change()
    group.wait_until_reading()
    end = time.monotonic()
    # A pause that has begun by now ends with one of the next records.
    group.wait_until_reading()

    def longest_gap(member, partitions):
        read_times = member.read_times(since)
        pairs = (pair for partition in partitions for pair in pairwise(read_times[partition]))
        return max((later - earlier for earlier, later in pairs if later > start and earlier < end), default=0)

    for member, after in group.assignment().items():
        if member not in before:
            continue
        kept = before[member] & after
        group.check(kept in (before[member], after), f"{member.name} has exchanged partitions")
        revoked = {partition for event in member.events_of("revoked", since=start) for partition in event.words}
        group.check(not kept & revoked, f"{member.name} had to revoke {kept & revoked}, which it keeps")

        pauses[member.library] = max(pauses[member.library], longest_gap(member, kept))
    pauses["control"] = max(pauses["control"], longest_gap(control, control.owned))


def share(cluster):
    """The libraries share 60 partitions while members join, leave and are killed, and while the coordinator is killed."""
    with Topic(cluster, "share", 60) as topic:
        # The first three members stay. Each round has a member that is killed, and one that replaces it.
        visitors = [LIBRARIES[(number + shift) % 3] for number in range(ROUNDS) for shift in (1, 2)]
        group = Group(topic, "share", LIBRARIES + visitors)
        # This group never rebalances. Its pauses come from the machine, on which a dozen busy processes share the CPUs.
        control_group = Group(topic, "control", ["franz-go"])
        [control] = control_group.members
        group.wait_until_ready()
        # The visitors begin as members. A JVM that loads its consumer takes the CPUs from all other processes for seconds.
        for member in topic.members:
            member.join()
        topic.start_writing([group, control_group])
        in_parallel(lambda member: member.leave(), group.members[3:])

        # Pauses are measured before the kills, because a change of partition leaders causes pauses of its own.
        victims, successors = group.members[3::2], group.members[4::2]
        pauses = dict.fromkeys([*LIBRARIES, "control"], 0)
        for member in victims + successors:
            rebalance(group, member.join, control, pauses)
        for member in successors:
            rebalance(group, member.leave, control, pauses)

        for victim, successor in zip(victims, successors):
            victim.kill()
            successor.join()
            node = cluster.coordinator(group.name)
            cluster.control("kill", node)
            cluster.control("start", node)
            group.wait_until_reading()
            cluster.wait_in_sync(topic.name)

        topic.stop_writing()
        group.check_everything_is_read()
        group.check_none("lost", "refused", "error")
        handovers = group.check_single_readers()
        repeated = group.check_duplicates()
        print(f"share: {topic.writer.written} records and {handovers} handovers, with {ROUNDS} kills of a member and of")
        print(f"  the coordinator; none was missed, and {repeated} uncommitted ones of killed members were read again")
        figures = ", ".join(f"{library} {milliseconds(pause)} ms" for library, pause in pauses.items())
        spacing = milliseconds(topic.partitions / RATE)
        print(f"  longest gap on a kept partition, which gets a record every {spacing} ms: {figures}", flush=True)
        # The control shares the brokers, so without an upper limit it would excuse a rebalance that stalls them.
        allowed = max(KEPT_PAUSE, min(2 * pauses.pop("control"), 5 * KEPT_PAUSE))
        for library, pause in pauses.items():
            # librdkafka pauses all partitions during its revocation callback, and may notice only a second later that
            # they have been resumed. It does the same with Apache Kafka.
            limit = allowed + (1 if library == "confluent-kafka" else 0)
            group.check(pause <= limit, f"a kept partition of {library} paused for more than {limit:.2f} s")


def time_joins(group):
    """Returns how long new members took to read. The first joins a group at rest, and the others follow a leave."""
    _, visitor = group.members
    visitor.leave()
    group.wait_until_reading()

    delays = []
    for number in range(JOINS + 1):
        if number > 0:
            visitor.leave()
        now = time.monotonic()
        visitor.join()
        delays.append(visitor.wait_for("read", now).time - visitor.wait_for("joining", now).time)
        group.wait_until_reading()
    return delays


def join(cluster):
    """A new member reads soon, even if its partitions have just been given to a member that has not heard of them yet."""
    # A leave and the next join must fit between two heartbeats of the other member.
    interval = max(INTERVAL, 1.5)
    with Topic(cluster, "join", 6) as topic:
        pairs = zip(LIBRARIES, LIBRARIES[1:] + LIBRARIES[:1])
        groups = [Group(topic, f"join-{visitor}", [resident, visitor]) for resident, visitor in pairs]
        # The visitors begin as members, so that loading their code does not count.
        for group in groups:
            group.configure("consumer.heartbeat.interval.ms", interval)
            for member in group.members:
                member.join()
        topic.start_writing(groups)
        delays = in_parallel(time_joins, groups)
        topic.stop_writing()

        for group, (first, *others) in zip(groups, delays):
            print(
                f"join: {group.members[1].library} reads after {first:.2f} s, and after {min(others):.2f} to "
                f"{max(others):.2f} s in {JOINS} joins right after a leave (heartbeat interval {interval} s)",
                flush=True,
            )
        for group, seconds in zip(groups, delays):
            group.check(max(seconds) <= interval + JOIN_DELAY, f"a member needed more than {interval + JOIN_DELAY} s")
            group.check_everything_is_read()
            group.check_none("lost", "refused", "error")
            group.check_single_readers()
            group.check_duplicates()


def restart_static_members(cluster, group, members, order):
    """Returns the seconds that each of the members took to get its partitions back."""
    before = group.assignment()
    node = cluster.coordinator(group.name)
    start = time.monotonic()
    steps = {
        "leave": lambda: in_parallel(lambda member: member.leave(), members),
        "join": lambda: [member.join(is_static=True) for member in members],
        "kill": lambda: cluster.control("kill", node),
        "start": lambda: cluster.control("start", node),
    }
    for step in order:
        steps[step]()
    group.wait_until_reading()
    cluster.wait_in_sync(group.topic.name)

    group.check(group.assignment() == before, f"partitions have moved after {order}")
    for member in group.members:
        changes = [event for event in member.events_of("assigned", "revoked", since=start) if event.words]
        if member in members:
            group.check(all(before[member].issuperset(event.words) for event in changes), f"{member.name}: {changes}")
        else:
            group.check(not changes, f"{member.name} did not restart, but reports {changes}")

    assigned_at = lambda member: max(event.time for event in member.events_of("assigned") if event.words)
    return [assigned_at(member) - member.wait_for("joining", start).time for member in members]


def static(cluster):
    """A static member of each library restarts while the coordinator's node restarts, and three others stay."""
    orders = [["leave", "kill", "join", "start"], ["leave", "kill", "start", "join"], ["kill", "leave", "start", "join"]]
    with Topic(cluster, "static", 12) as topic:
        group = Group(topic, "static", LIBRARIES * 2)
        group.wait_until_ready()
        for member in group.members:
            member.join(is_static=True)
        topic.start_writing([group])

        restarting = group.members[:3]
        rounds = [restart_static_members(cluster, group, restarting, orders[number % 3]) for number in range(ROUNDS)]
        topic.stop_writing()

        delays = {library: max(seconds) for library, seconds in zip(LIBRARIES, zip(*rounds))}
        figures = ", ".join(f"{library} {delay:.2f} s" for library, delay in delays.items())
        print(f"static: no partition moved in {ROUNDS} restarts; longest wait for the partitions: {figures}", flush=True)
        group.check(max(delays.values()) <= STATIC_DELAY, f"a static member waited for more than {STATIC_DELAY} s")
        group.check_everything_is_read()
        group.check_none("lost", "refused", "error")
        group.check_single_readers()
        group.check_duplicates()


def count_heartbeats_of_return(group, is_polling):
    """Lets a member overstay its rebalance timeout. Returns its heartbeats from then until it has partitions again.

    If `is_polling`, the member polls once in between, so only the coordinator notices. Otherwise the Java client and
    librdkafka leave by themselves, because their rebalance timeout is also the longest time between two polls."""
    slow, newcomer = group.members
    # The coordinator allows one more interval, because a member may hear of a revocation that late.
    allowed = REBALANCE_TIMEOUT + INTERVAL
    stall = allowed + 2
    before_poll = stall / 2 if is_polling else stall
    slow.send("stall", milliseconds(before_poll), milliseconds(stall - before_poll))
    start = slow.wait_for("stalling").time
    newcomer.join()
    assignments = lambda: [event for event in slow.events_of("assigned", since=start) if event.words]
    group.wait("the slow member has partitions again", assignments)
    group.wait_until_reading()
    group.check(slow.events_of("lost", since=start), "the slow member has not lost its partitions")
    returned = assignments()[0].time
    group.check(returned <= start + stall + INTERVAL + JOIN_DELAY, f"it returned after {returned - start:.1f} s")

    first = max(event.words[0] for event in slow.events_of("heartbeats") if event.time <= start + allowed)
    return slow.wait_for("heartbeats", returned).words[0] - first


def overstay(cluster):
    """A member that does not revoke its partitions in time is removed, and joins again without a flood of heartbeats."""
    with Topic(cluster, "overstay", 6) as topic:
        cases = {}
        for library in LIBRARIES:
            for is_polling in (True, False):
                name = f"{library}-{'slow' if is_polling else 'stuck'}"
                cases[Group(topic, name, [library, "franz-go"])] = is_polling
        for group in cases:
            # If the partitions had to wait for the end of the slow member's session, this check would time out.
            group.configure("consumer.session.timeout.ms", 600)
            group.wait_until_ready()
        for group in cases:
            settings = {"max.poll.interval.ms": milliseconds(REBALANCE_TIMEOUT), "statistics.interval.ms": 100}
            group.members[0].join(settings=settings)
        topic.start_writing(cases)
        counts = in_parallel(lambda group: count_heartbeats_of_return(group, cases[group]), cases)
        topic.stop_writing()

        figures = ", ".join(f"{group.name} {count}" for group, count in zip(cases, counts))
        print(f"overstay: heartbeats until the member has partitions again: {figures}", flush=True)
        for group, count in zip(cases, counts):
            group.check(1 <= count <= MAX_HEARTBEATS, f"the member needed {count} heartbeats")
            group.check_everything_is_read()


def main():
    # A full collection of all recorded events would stop the writer, which looks like a pause of the members.
    gc.disable()
    checks = {check.__name__: check for check in [share, join, static, overstay]}
    with cluster_for_groups() as cluster:
        for name in os.environ.get("CHECKS", "share,static").split(","):
            checks[name](cluster)


if __name__ == "__main__":
    main()
