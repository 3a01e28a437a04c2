"""Consumers of Java and librdkafka that a test starts and observes. They use the new group protocol (KIP-848) unless their
settings say otherwise."""

import collections
import contextlib
import functools
import json
import queue
import re
import subprocess
import threading
import time

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic
from harness import wait_until
from java_programs import java_program


def partitions_of(topic, count):
    return {(topic, partition) for partition in range(count)}


def pairs(partitions):
    return {(it.topic, it.partition) for it in partitions}


def table(output):
    """The rows of a table that one of Apache Kafka's tools has printed, as dictionaries by column title."""
    lines = [line for line in output.splitlines() if line.strip()]
    (first,) = [number for number, line in enumerate(lines) if re.match(r"(GROUP|TOPIC)  ", line)] or [None]
    assert first is not None, output
    titles = list(re.finditer(r"COORDINATOR \(ID\)|\S+", lines[first]))
    ends = [title.start() for title in titles[1:]] + [None]
    return [{title[0]: line[title.start() : end].strip() for title, end in zip(titles, ends)} for line in lines[first + 1 :]]


class Consumer:
    """What a consumer has reported so far. Its name is also its client ID."""

    def __init__(self, name):
        self.name = name
        self.assignment = frozenset()
        # The time at which each partition was last assigned, or last taken away.
        self.assigned_at, self.revoked_at = {}, {}
        self.lost, self.records, self.errors = [], [], []
        self.commits = collections.Counter()

    def __repr__(self):
        return f"{self.name} with {sorted(self.assignment)}, errors {self.errors[:3]}"

    def observe(self, event, value):
        if event == "record":
            self.records.append(value)
        elif event == "error":
            self.errors.append(value)
        elif event == "commit":
            self.commits[value] += 1
        else:
            partitions = set(map(tuple, value))
            times = self.assigned_at if event == "assigned" else self.revoked_at
            times.update(dict.fromkeys(partitions, time.monotonic()))
            self.assignment = self.assignment | partitions if event == "assigned" else self.assignment - partitions
            if event == "lost":
                self.lost += partitions

    def check_healthy(self):
        assert not self.errors and not self.lost, f"{self} lost {self.lost}"

    def check_refused(self, words):
        """Waits for the first error, which must contain these words, and closes the consumer."""
        wait_until(f"an error of {self.name}", lambda: self.errors or self.assigned_at)
        self.close()
        assert not self.assigned_at and words in self.errors[0], f"expected {words!r}: {self}"


def wait_for(what, consumers, condition, seconds=60):
    """Like `wait_until`, but fails at once if one of the consumers has an error, and shows their state."""

    def is_met():
        for consumer in consumers:
            consumer.check_healthy()
        return condition()

    try:
        wait_until(what, is_met, seconds)
    except TimeoutError as error:
        raise TimeoutError(f"{error}: {consumers}") from None


def wait_until_shared(partitions, consumers, seconds=60):
    """Waits until each partition has one owner, and the consumers' shares differ by at most one."""

    def is_shared():
        shares = [consumer.assignment for consumer in consumers]
        sizes = list(map(len, shares))
        return set().union(*shares) == partitions and sum(sizes) == len(partitions) and max(sizes) - min(sizes) <= 1

    wait_for("an even assignment", consumers, is_shared, seconds)


def membership(cluster, group):
    """The epoch and the members of a group. Every rebalance changes the epoch."""
    description = cluster.json("group", "describe", group)
    return description["group_epoch"], sorted(member["member_id"] for member in description["members"])


def check_newcomers_are_refused(cluster, group, topic, keep_working):
    """Members with the new protocol cannot join or convert a classic group that is not one of plain consumers (G9).

    `keep_working` must last longer than the group's heartbeat interval, so that a rebalance would have begun."""
    epoch, members = membership(cluster, group)
    assert members, f"{group} is empty"

    with Clients(cluster.kafka_bootstrap) as clients:
        clients.java.consumer(f"java-in-{group}", group, topic).check_refused("GroupIdNotFoundException")
        clients.librdkafka(f"librdkafka-in-{group}", group, topic).check_refused("The group id does not exist")
    keep_working()

    assert membership(cluster, group) == (epoch, members)


def consumer_settings(at, name, group):
    return {
        "bootstrap.servers": at,
        "client.id": name,
        "group.id": group,
        "group.protocol": "consumer",
        "auto.offset.reset": "earliest",
    }


class Librdkafka(Consumer):
    """A consumer in a thread of this process, subscribed to a topic or a pattern. The end of a `with` block closes it."""

    def __init__(self, at, name, group, topic=None, pattern=None, settings=None):
        super().__init__(name)
        self.consumer = confluent_kafka.Consumer(consumer_settings(at, name, group) | {"log_level": 0} | (settings or {}))
        self.consumer.subscribe(
            [topic or f"^{pattern}"],
            on_assign=lambda _, partitions: self.observe("assigned", pairs(partitions)),
            on_revoke=lambda _, partitions: self.observe("revoked", pairs(partitions)),
            on_lost=lambda _, partitions: self.observe("lost", pairs(partitions)),
        )
        self.is_closed = False
        self.start_polling()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def start_polling(self):
        self.is_polling = True
        self.thread = threading.Thread(target=self.poll, daemon=True)
        self.thread.start()

    def stop_polling(self):
        """Another thread can use the consumer only after this."""
        self.is_polling = False
        self.thread.join()

    def poll(self):
        try:
            while self.is_polling:
                message = self.consumer.poll(0.05)
                if message is not None and message.error():
                    self.observe("error", str(message.error()))
                elif message is not None:
                    self.observe("record", (message.value() or b"").decode())
        except Exception as error:
            self.observe("error", repr(error))

    def commit(self, offsets):
        self.stop_polling()
        results = self.consumer.commit(offsets=[confluent_kafka.TopicPartition(*it, offsets[it]) for it in offsets], asynchronous=False)
        assert not any(it.error for it in results), results
        self.start_polling()

    def close(self):
        if self.is_closed:
            return
        self.is_closed = True

        self.stop_polling()
        closing = threading.Thread(target=self.consumer.close, daemon=True)
        closing.start()
        closing.join(60)
        assert not closing.is_alive(), f"{self.name} does not close"


class Java:
    """The process of Consumers.java. It ends with the `with` block."""

    def __init__(self, at):
        self.at, self.consumers = at, {}
        self.replies, self.lock = queue.Queue(), threading.Lock()

    def __enter__(self):
        command = [*java_program("Consumers", heap="256m", needs_tools=True), self.at]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.follow, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def follow(self):
        try:
            for line in self.process.stdout:
                # A kill can cut the last line short.
                if not line.endswith("\n"):
                    break
                message = json.loads(line)
                if "reply" in message:
                    self.replies.put(message["reply"])
                else:
                    self.consumers[message["member"]].observe(message["event"], message["value"])
        finally:
            self.replies.put(None)

    def call(self, command, **fields):
        with self.lock:
            print(json.dumps({"command": command} | fields), file=self.process.stdin, flush=True)
            reply = self.replies.get(timeout=120)
        assert reply is not None, f"Consumers.java ended during {command} {fields}"
        return reply

    def consumer(self, name, group, topic=None, pattern=None, settings=None, folder=None, commits_map=False):
        """Starts a consumer, with the credentials in `folder` if there is one.

        With `commits_map`, it commits after every poll the offsets of all partitions that it has ever read."""
        consumer = self.consumers[name] = JavaConsumer(self, name)
        settings = consumer_settings(self.at, name, group) | {"enable.auto.commit": not commits_map} | (settings or {})
        properties = folder and (folder / "client.properties").read_text()
        self.call("start", name=name, properties=properties, settings=settings, topic=topic, pattern=pattern, commits_map=commits_map)
        return consumer

    def run(self, main, *arguments, status=0):
        """Runs one of Apache Kafka's tools and returns its output, with the standard error if it is meant to fail."""
        result = self.call("run", main=main, arguments=["--bootstrap-server", self.at, *map(str, arguments)])
        assert result["status"] == status, (main, arguments, result)
        return result["output"] + (result["errors"] if status else "")

    def committed(self, group):
        """The committed offsets that kafka-consumer-groups shows."""
        rows = [row for row in table(self.tool("--describe", "--group", group)) if row["CURRENT-OFFSET"] != "-"]
        return {(row["TOPIC"], int(row["PARTITION"])): int(row["CURRENT-OFFSET"]) for row in rows}

    def tool(self, *arguments):
        """Runs kafka-consumer-groups and returns its output, which is also where it reports errors."""
        return self.call("tool", arguments=["--bootstrap-server", self.at, "--timeout", "30000", *arguments])


class JavaConsumer(Consumer):
    def __init__(self, java, name):
        super().__init__(name)
        self.java = java

    def close(self):
        self.java.call("close", name=self.name)


class Topics:
    """Creates topics and writes to them."""

    def __init__(self, at, settings=None):
        settings = {"bootstrap.servers": at, "log_level": 0} | (settings or {})
        self.admin = AdminClient(settings)
        self.producer = confluent_kafka.Producer(settings | {"enable.idempotence": True})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # Otherwise the clients would keep connecting to ports that a later test may use.
        self.producer.purge()
        self.producer.close()
        del self.admin

    def create(self, topic, count):
        """Returns the partitions."""
        self.admin.create_topics([NewTopic(topic, count)])[topic].result(60)
        return partitions_of(topic, count)

    def write(self, partitions, label):
        """Writes one record to each partition, and returns their values."""
        values, errors = set(), []
        for topic, partition in partitions:
            value = f"{topic}/{partition}/{label}"
            self.producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
            values.add(value)
        assert self.producer.flush(60) == 0 and not any(errors), errors
        return values

    def check_delivery(self, partitions, consumers, label):
        """Writes one record to each partition, and waits until the consumers have read them."""
        values = self.write(partitions, label)
        wait_for(f"the records {label!r}", consumers, lambda: values <= {it for of in consumers for it in of.records})


class Clients(contextlib.ExitStack):
    """The clients of one test. The end of the `with` block closes them."""

    def __init__(self, at):
        super().__init__()
        self.at = at

    @functools.cached_property
    def java(self):
        return self.enter_context(Java(self.at))

    @functools.cached_property
    def topics(self):
        return self.enter_context(Topics(self.at))

    def librdkafka(self, *arguments, **options):
        """Starts a `Librdkafka` consumer."""
        return self.enter_context(Librdkafka(self.at, *arguments, **options))
