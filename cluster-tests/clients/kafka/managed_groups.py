"""Consumer groups whose members a test starts, stops and watches, in three client libraries and with both protocols.

Each member is a process (GroupMember.java, group_member.py or franz-go/group_member.go) that runs one consumer at a time.
It commits every 200 ms and before it gives up partitions. It obeys these lines on its standard input, and exits at its end:

    join TOPIC NAME=VALUE...      Create a consumer with these settings, which have librdkafka's names.
    stall BEFORE_MS REVOKING_MS   Do not poll for BEFORE_MS, and then take REVOKING_MS for the next revocation.
    leave                         Commit, and close the consumer.

It prints one event per line, after the nanoseconds of CLOCK_MONOTONIC, which all processes share:

    ready, joining, stalling, leaving, left
    assigned, revoked or lost PARTITION...
    read VALUE...
    committed           Everything that the member has read is committed.
    refused REASON      A commit was refused.
    error REASON        The client has reported an error to the application.
    heartbeats COUNT    The consumer's ConsumerGroupHeartbeat requests so far. This needs `statistics.interval.ms`."""

import bisect
import collections
import contextlib
import math
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
from java_programs import HERE, java_program
from tiers import by_tier

# The heartbeat interval and the session timeout in seconds. The long tier uses a node's defaults.
INTERVAL = by_tier(0.5, 0.5, 5)
SESSION = by_tier(6, 6, 45)
# Records per second.
RATE = by_tier(100, 100, 1_000)
# A timeout in seconds that is far beyond the deadline of every wait, so a test fails if it depends on that timeout.
NEVER = 600
LIBRARIES = ["java", "confluent-kafka", "franz-go"]

Event = collections.namedtuple("Event", "time kind words")
Ownership = collections.namedtuple("Ownership", "start end member")


def milliseconds(seconds):
    return round(seconds * 1_000)


def group_environment(interval=INTERVAL, session=SESSION):
    """The settings of nodes with this heartbeat interval and session timeout, in seconds."""
    return {
        "QUORATE_GROUP_HEARTBEAT_INTERVAL": f"{milliseconds(interval)}ms",
        "QUORATE_GROUP_SESSION_TIMEOUT": f"{milliseconds(session)}ms",
    }


def member_command(library):
    if library == "java":
        return java_program("GroupMember")
    if library == "franz-go":
        return [os.environ["FRANZ_GO_MEMBER"], "group"]
    return [sys.executable, HERE / "group_member.py"]


class Writer:
    """Writes `rate` numbered records per second, once it is started. Record number N is in partition N % partitions."""

    def __init__(self, at, topic, partitions, rate):
        self.producer = confluent_kafka.Producer({"bootstrap.servers": at, "enable.idempotence": True, "linger.ms": 5})
        self.topic, self.partitions, self.rate = topic, partitions, rate
        self.written = 0
        self.errors = []
        self.stopping = threading.Event()
        self.executor = ThreadPoolExecutor(1)

    def start(self):
        self.writing = self.executor.submit(self.write)

    def write(self):
        start = time.monotonic()
        while not self.stopping.wait(start + self.written / self.rate - time.monotonic()):
            partition = self.written % self.partitions
            self.producer.produce(self.topic, str(self.written), partition=partition, on_delivery=self.delivered)
            self.producer.poll(0)
            self.written += 1

    def delivered(self, error, _):
        if error:
            self.errors.append(error)

    def finish(self):
        """Stops writing, and waits until every record is acknowledged."""
        self.stopping.set()
        self.writing.result()
        assert self.producer.flush(60) == 0
        assert not self.errors

    def close(self):
        self.stopping.set()
        self.executor.shutdown()
        self.producer.purge()
        self.producer.close()


class Topic:
    """A new topic, its writer and its groups. Record number N is in partition N % partitions.

    The end of the `with` block stops the writer and the members."""

    def __init__(self, cluster, name, partitions):
        self.cluster, self.name, self.partitions = cluster, name, partitions
        self.writer = Writer(cluster.kafka_bootstrap, name, partitions, RATE)
        self.members = []

    def __enter__(self):
        # Only processes are killed, and a slow disk must not count as a pause of a member.
        self.cluster.run("topic", "create", self.name, "--partitions", self.partitions, "--config", "durability=page-cache")
        return self

    def __exit__(self, *_):
        for member in self.members:
            member.kill()
        self.writer.close()

    def start_writing(self, groups):
        """Waits for the groups first, so that members do not start up under load, and returns when they read."""
        for group in groups:
            group.wait_until_balanced()
        self.writer.start()
        for group in groups:
            group.wait_until_reading()

    def stop_writing(self):
        self.writer.finish()


class Member:
    """The process of a member, and the events that it has printed."""

    def __init__(self, group, library, name):
        self.group, self.library, self.name = group, library, name
        # The events of each kind, in the order of their times.
        self.events = collections.defaultdict(list)
        self.owned = frozenset()
        self.is_joined = self.is_killed = False
        command = [*member_command(library), group.topic.cluster.kafka_bootstrap]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        for line in self.process.stdout:
            # A kill can cut the last line short.
            if not line.endswith("\n"):
                break
            nanoseconds, kind, *words = line.split()
            if kind in ("assigned", "revoked", "lost", "read", "heartbeats"):
                words = [int(word) for word in words]

            if kind == "assigned":
                self.owned |= set(words)
            elif kind in ("revoked", "lost"):
                self.owned -= set(words)
            elif kind == "leaving":
                self.owned = frozenset()
            self.events[kind].append(Event(int(nanoseconds) / 1e9, kind, words))

    def send(self, *words):
        print(*words, file=self.process.stdin, flush=True)

    def join(self, protocol="consumer", assignor=None, is_static=False, settings=None):
        """Starts a consumer, without waiting for it. `assignor` runs in the client if the protocol is `classic`."""
        settings = {"group.id": self.group.name, "client.id": self.name, "group.protocol": protocol} | (settings or {})
        if protocol == "classic":
            settings["session.timeout.ms"] = milliseconds(SESSION)
            settings["heartbeat.interval.ms"] = milliseconds(INTERVAL)
        if assignor:
            settings["partition.assignment.strategy" if protocol == "classic" else "group.remote.assignor"] = assignor
        if is_static:
            settings["group.instance.id"] = self.name
        self.send("join", self.group.topic.name, *(f"{name}={value}" for name, value in settings.items()))
        self.is_joined = True

    def leave(self):
        """Returns when the consumer is closed."""
        now = time.monotonic()
        self.send("leave")
        self.is_joined = False
        self.wait_for("left", now)

    def kill(self):
        if self.is_killed:
            return
        self.is_killed, self.is_joined = True, False
        self.process.kill()
        self.process.wait()
        self.thread.join()
        self.events["killed"].append(Event(time.monotonic(), "killed", []))

    def events_of(self, *kinds, since=0):
        events = []
        for kind in kinds:
            events += self.events[kind][bisect.bisect_left(self.events[kind], since, key=lambda event: event.time) :]
        return sorted(events, key=lambda event: event.time)

    def wait_for(self, kind, since=0):
        """Returns the first such event."""
        self.group.wait(f"{self.name} reports `{kind}`", lambda: self.events_of(kind, since=since))
        return self.events_of(kind, since=since)[0]

    def read_times(self, since=0):
        """When the member has read from each partition."""
        times = collections.defaultdict(list)
        for event in self.events_of("read", since=since):
            for value in event.words:
                times[value % self.group.topic.partitions].append(event.time)
        return times

    def ownerships(self):
        """Yields a partition and an Ownership for each time that the member has had a partition."""
        starts = {}
        for event in self.events_of("assigned", "revoked", "lost", "leaving", "killed"):
            if event.kind == "assigned":
                starts = dict.fromkeys(event.words, event.time) | starts
                continue
            ended = event.words if event.kind in ("revoked", "lost") else starts
            for partition in set(ended) & set(starts):
                yield partition, Ownership(starts.pop(partition), event.time, self.name)
        for partition, start in starts.items():
            yield partition, Ownership(start, math.inf, self.name)


class Group:
    """A group with one member process for each of `libraries`. None of them has joined yet."""

    def __init__(self, topic, name, libraries):
        self.topic, self.name = topic, name
        self.members = [Member(self, library, f"{library}-{number}") for number, library in enumerate(libraries)]
        topic.members += self.members

    def configure(self, setting, seconds):
        self.topic.cluster.run("group", "alter", self.name, "--config", f"{setting}={milliseconds(seconds)}")

    def joined(self):
        return [member for member in self.members if member.is_joined]

    def assignment(self):
        return {member: member.owned for member in self.joined()}

    def wait(self, what, condition):
        deadline = time.monotonic() + SESSION + 60
        while not condition():
            for member in self.members:
                self.check(member.is_killed or member.process.poll() is None, f"{member.name} has exited")
            self.check(time.monotonic() < deadline, f"timed out waiting until {what}")
            time.sleep(0.05)

    def wait_until_ready(self):
        for member in self.members:
            member.wait_for("ready")

    def is_balanced(self):
        shares = self.assignment().values()
        sizes = [len(share) for share in shares]
        owned = sorted(partition for share in shares for partition in share)
        return owned == list(range(self.topic.partitions)) and max(sizes) - min(sizes) <= 1

    def wait_until_balanced(self):
        self.wait("the members have equal shares of all partitions", self.is_balanced)

    def wait_until_reading(self):
        """Waits until the members have equal shares, and each has read from all of its partitions since then."""
        self.wait_until_balanced()
        now = time.monotonic()
        is_reading = lambda member: member.owned <= member.read_times(now).keys()
        self.wait("all partitions are read", lambda: self.is_balanced() and all(map(is_reading, self.joined())))

    def check(self, condition, problem):
        """Fails with the recent history of the group unless the condition holds."""
        if condition:
            return
        lines = [f"{self.name}, at {time.monotonic():.3f}: {problem}"]
        for member in self.members:
            lines.append(f"{member.name} owns {sorted(member.owned)}")
            events = member.events_of(*set(member.events) - {"read", "committed", "heartbeats"})
            lines += [f"    {event.time:.3f} {event.kind} {' '.join(map(str, event.words))}" for event in events[-12:]]
        with contextlib.suppress(RuntimeError):
            lines.append(self.topic.cluster.run("group", "describe", self.name).partition("\nlag:")[0])
        raise AssertionError("\n".join(lines))

    def check_none(self, *kinds, since=0):
        """No member has reported such an event. An empty list of partitions does not count."""
        for member in self.members:
            events = [event for event in member.events_of(*kinds, since=since) if event.words]
            self.check(not events, f"{member.name} reports {events[:5]}")

    def check_everything_is_read(self):
        """Waits for all records of the writer, which must have stopped."""
        written = set(range(self.topic.writer.written))
        read = lambda: {value for member in self.members for event in member.events_of("read") for value in event.words}
        self.wait(f"all {len(written)} records are read", lambda: read() == written)

    def check_duplicates(self):
        """Only what a killed member had not committed may be read again, once. Returns the number of those records."""
        counts = collections.Counter()
        uncommitted = set()
        for member in self.members:
            counts.update(value for event in member.events_of("read") for value in event.words)
            if member.is_killed:
                last_commit = max((event.time for event in member.events_of("committed")), default=0)
                uncommitted |= {value for event in member.events_of("read", since=last_commit) for value in event.words}

        repeated = sorted(value for value, count in counts.items() if count > (2 if value in uncommitted else 1))
        self.check(not repeated, f"{len(repeated)} records were read twice, beginning with {repeated[:10]}")
        return sum(count - 1 for count in counts.values())

    def check_single_readers(self):
        """I47: no partition had two owners at a time, and only its owner read it."""
        ownerships = collections.defaultdict(list)
        read_times = {member: member.read_times() for member in self.members}
        for member in self.members:
            for partition, ownership in member.ownerships():
                ownerships[partition].append(ownership)

        for member, partitions in read_times.items():
            for partition, times in partitions.items():
                own = [ownership for ownership in ownerships[partition] if ownership.member == member.name]
                foreign = [at for at in times if not any(start <= at <= end for start, end, _ in own)]
                self.check(not foreign, f"{member.name} read partition {partition} at {foreign[:5]} without owning it")

        for partition, owners in ownerships.items():
            owners.sort()
            for earlier, later in zip(owners, owners[1:]):
                self.check(earlier.end <= later.start, f"partition {partition} had two owners: {earlier}, {later}")
