"""Queues (share groups, KIP-932) whose workers a test starts and watches, in four client libraries.

The workers run in QueueWorkers.java, queue_worker.py or franz-go-worker, and close at the end of their standard input.
The one in curl_worker.sh runs until it is killed.
The first word of a record's value is its job, and a second word such as `20ms` is the time that it takes. Workers accept
every record except these, of which the gRPC worker knows the first four:

    release     Release the first delivery, and accept later ones. Workers with implicit acknowledgment accept it.
    reject      Reject the record. Workers with implicit acknowledgment accept it.
    fail        Release every delivery. Workers with implicit acknowledgment cannot, and throw instead.
    halt        End the process with HALT_STATUS, without closing anything.
    throw       Close the client without finishing this record or the rest of its poll, and start a new client.
    last        Accept the record, finish its poll, close the client, and start a new client.

They print one event per line, after the nanoseconds of CLOCK_MONOTONIC and the name of the worker:

    record PARTITION OFFSET COUNT OUTCOME TIMESTAMP KEY VALUE HEADER=VALUE...
                    The worker has processed a record, and intends to accept, release, reject, halt or throw.
                    Bytes are `null`, or `x` and hex digits.
    closed          The worker has closed its client.
    renewed         The worker has accepted the record that it kept for longer than the lock duration.
    refused REASON  An acknowledgement has failed.
    error REASON    The client has reported an error to the application."""

import collections
import contextlib
import functools
import os
import re
import subprocess
import sys
import tempfile
import threading
import time

import confluent_kafka
from harness import ROOT, run, wait_until
from java_programs import HERE, java_program
from managed_groups import group_environment

PROTOS = ROOT / "proto"
EXAMPLES = PROTOS / "examples/python"
# The settings of the nodes. Workers learn of their partitions from heartbeats.
ENVIRONMENT = group_environment(interval=0.5, session=6)
JAVA_MODES = ["implicit", "explicit", "record_limit", "renew"]
# Java's two main modes, librdkafka's, and two versions of franz-go.
KAFKA_CLIENTS = ["implicit", "explicit", "librdkafka-implicit", "librdkafka", "franz-go", "old-franz-go"]
HALT_STATUS = 3

Record = collections.namedtuple("Record", "timestamp key value headers")
Delivery = collections.namedtuple("Delivery", "time worker partition offset count outcome record")
Event = collections.namedtuple("Event", "time worker kind text")


def decode(field):
    return None if field == "null" else bytes.fromhex(field[1:])


def summary(deliveries):
    return [f"{it.time:.3f} {it.worker} {it.outcome} (delivery {it.count})" for it in deliveries]


@functools.cache
def grpc_stubs():
    directory = tempfile.TemporaryDirectory()
    outputs = [f"--python_out={directory.name}", f"--grpc_python_out={directory.name}"]
    run([os.environ["GRPC_PYTHON"], "-m", "grpc_tools.protoc", f"-I{PROTOS}", *outputs, *PROTOS.glob("quorate/v1/*.proto")])
    return directory


def grpc_command(*arguments):
    """The command of a Python program that can import gRPC, the generated code and the examples."""
    return ["env", f"PYTHONPATH={grpc_stubs().name}:{EXAMPLES}", os.environ["GRPC_PYTHON"], "-B", *arguments]


def grpc_nodes(cluster, first=1):
    return ",".join(cluster.addresses[node] for node in sorted(cluster.addresses, key=lambda node: node != first))


class Workers:
    """A process with one or more workers. Their events go to the queue."""

    def __init__(self, queue, command, names):
        self.queue, self.names = queue, names
        command = [*command, queue.name, queue.name, *names]
        environment = os.environ | queue.worker_environment
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        for line in self.process.stdout:
            # A kill can cut the last line short.
            if line.endswith("\n"):
                self.queue.observe(line)

    def close(self):
        self.process.stdin.close()
        status = self.process.wait(60)
        self.thread.join()
        return status

    def kill(self):
        self.process.kill()
        self.close()


class Queue:
    """A new topic, and a queue with the same name. Record number N is in partition N % partitions.

    Every node leads a partition if there are enough. The end of the `with` block kills the workers."""

    def __init__(self, cluster, name, partitions, max_poll_records=None):
        self.cluster, self.name, self.partitions = cluster, name, partitions
        self.records, self.deliveries, self.events, self.processes = [], [], [], []
        self.worker_environment = {"MAX_POLL_RECORDS": str(max_poll_records)} if max_poll_records else {}
        self.dead_letter_topic = f"{name}-dead-letters"
        self.write_errors = []
        settings = {"bootstrap.servers": cluster.kafka_bootstrap, "log_level": 0, "enable.idempotence": True, "compression.type": "gzip"}
        # The workers' wait after a failover includes that of the producer, so it must find new leaders quickly.
        impatient = {
            "retry.backoff.ms": 20,
            "retry.backoff.max.ms": 50,
            "topic.metadata.refresh.interval.ms": 100,
            "metadata.max.age.ms": 900_000,
        }
        self.producer = confluent_kafka.Producer(settings | impatient)

    def __enter__(self):
        # Only processes are killed, and a slow disk must not count as a pause of a worker.
        self.cluster.run("topic", "create", self.name, "--partitions", self.partitions, "--config", "durability=page-cache")
        leader_count = min(self.partitions, len(self.cluster.addresses))
        wait_until("leaders on different nodes", lambda: len(set(self.cluster.leaders(self.name)) - {None}) == leader_count)
        return self

    def __exit__(self, *_):
        for workers in self.processes:
            workers.kill()
        self.producer.purge()
        self.producer.close()

    def configure(self, settings=None):
        """Makes the queue start at the first record, and applies further group settings."""
        self.alter({"share.auto.offset.reset": "earliest"} | (settings or {}))

    def alter(self, settings):
        self.cluster.run("group", "alter", self.name, *(f"--config={name}={value}" for name, value in settings.items()))

    def keep_dead_letters(self):
        topic = self.dead_letter_topic
        self.cluster.run("topic", "create", topic, "--partitions", 1, "--config", "errors.deadletterqueue.group.enable=true")
        self.alter({"errors.deadletterqueue.topic.name": topic, "errors.deadletterqueue.copy.record.enable": "true"})

    def dead_letters(self):
        """Each dead letter, as `KEY|VALUE|HEADERS`."""
        options = ["--from", "beginning", "--exit-at-end", "--format", "{key}|{value}|{headers}"]
        return self.cluster.run("consume", self.dead_letter_topic, *options).splitlines()

    def start(self, command, names):
        workers = Workers(self, command, names)
        self.processes.append(workers)
        return workers

    def start_java(self, *names, heap="128m"):
        return self.start([*java_program("QueueWorkers", heap), self.cluster.kafka_bootstrap], names)

    def start_worker(self, name):
        """Starts a process with one worker. Its name is one of KAFKA_CLIENTS or JAVA_MODES, optionally with `#NUMBER`."""
        client = name.split("#")[0]
        if client in JAVA_MODES:
            return self.start_java(name)
        commands = {
            "librdkafka": [sys.executable, HERE / "queue_worker.py"],
            "librdkafka-implicit": [sys.executable, HERE / "queue_worker.py"],
            "franz-go": [os.environ["FRANZ_GO_WORKER"]],
            "old-franz-go": [os.environ["OLD_FRANZ_GO_WORKER"]],
        }
        return self.start([*commands[client], self.cluster.kafka_bootstrap], [name])

    def restart_halted_workers(self):
        """Starts the workers again that a job has halted, as a supervisor would."""
        for workers in list(self.processes):
            if workers.process.poll() == HALT_STATUS:
                self.processes.remove(workers)
                workers.close()
                self.start_worker(*workers.names)

    def start_grpc(self, node=1):
        return self.start(grpc_command(HERE / "queue_worker.py", grpc_nodes(self.cluster, node)), ["grpc"])

    def start_curl(self):
        nodes = self.cluster.addresses
        return self.start(["env", f"PYTHON={sys.executable}", HERE / "curl_worker.sh", nodes[1], nodes[2]], ["curl"])

    def close_workers(self):
        """Closes all workers, and waits until they have left the queue."""
        for workers in self.processes:
            workers.process.stdin.close()
        for workers in self.processes:
            self.check(workers.close() == 0, f"{workers.names} failed to close")
        self.processes.clear()
        self.wait("the workers have left", lambda: not self.describe()["members"])

    def worker_names(self):
        return [name for workers in self.processes for name in workers.names]

    def write(self, value, key=None, headers=()):
        # Timestamps go back and forth, so that the first record of a batch has neither the lowest nor the highest.
        number = len(self.records)
        record = Record(time.time_ns() // 1_000_000 - number * 7_919 % 10_000, key, value, list(headers))
        self.records.append(record)
        self.producer.produce(self.name, partition=number % self.partitions, on_delivery=self.written, **record._asdict())
        self.producer.poll(0)

    def written(self, error, _):
        if error:
            self.write_errors.append(error)

    def flush(self):
        self.check(self.producer.flush(60) == 0 and not self.write_errors, f"writes failed: {self.write_errors[:3]}")

    def observe(self, line):
        nanoseconds, worker, kind, *words = line.split()
        seconds = int(nanoseconds) / 1e9
        if kind != "record":
            self.events.append(Event(seconds, worker, kind, " ".join(words)))
            return

        partition, offset, count, outcome, timestamp, key, value, *headers = words
        headers = [(name, decode(field)) for name, field in (header.split("=") for header in headers)]
        record = Record(int(timestamp), decode(key), decode(value), headers)
        self.deliveries.append(Delivery(seconds, worker, int(partition), int(offset), int(count), outcome, record))

    def number(self, delivery):
        return delivery.offset * self.partitions + delivery.partition

    def histories(self):
        """The deliveries of each record, by its number and in the order of their times."""
        histories = collections.defaultdict(list)
        for delivery in sorted(self.deliveries, key=lambda delivery: delivery.time):
            histories[self.number(delivery)].append(delivery)
        return histories

    def events_of(self, kind):
        return [event for event in self.events if event.kind == kind]

    def describe(self):
        return self.cluster.json("group", "describe", self.name)

    def given_up(self):
        return sum(int(offset["queue"]["given_up"]) for offset in self.describe()["offsets"])

    def wait(self, what, condition, seconds=60, step=lambda: time.sleep(0.1)):
        """Repeats `step` until the condition holds. Restarts halted workers, and fails at once if one fails otherwise."""
        deadline = time.monotonic() + seconds
        while not condition():
            self.restart_halted_workers()
            self.check_workers()
            self.check(time.monotonic() < deadline, f"timed out waiting until {what}")
            step()

    def wait_until_joined(self):
        def have_joined():
            # The group does not exist until its first worker joins.
            with contextlib.suppress(RuntimeError):
                return len(self.describe()["members"]) == len(self.worker_names())

        self.wait("all workers have joined", have_joined, step=lambda: time.sleep(0.3))

    def wait_until_done(self, seconds=60):
        """Waits until workers have received all records, unchanged, and the cluster has stored that they are done."""

        def is_stored():
            # The group does not exist until its first worker joins.
            with contextlib.suppress(RuntimeError):
                offsets = self.describe()["offsets"]
                return sum(int(offset.get("committed") or 0) for offset in offsets) == len(self.records)

        self.flush()
        self.wait("all records are done", is_stored, seconds, step=lambda: time.sleep(0.3))
        # The workers' output may arrive later than their acknowledgments.
        what = f"workers have reported all records, of which {self.given_up()} are given up"
        self.wait(what, lambda: len(self.histories()) == len(self.records), seconds=10)
        for delivery in list(self.deliveries):
            record = self.records[self.number(delivery)]
            self.check(delivery.record == record, f"{delivery} differs from {record}")

    def check_given_up(self, poison):
        """Checks that the finished queue has given up exactly the records with these numbers, each after a worker had failed
        on it, and that a worker has processed and accepted every other record."""
        histories = self.histories()
        sources = [dict(re.findall(r"__dlq\.errors\.(partition|offset)=(\d+)", letter)) for letter in self.dead_letters()]
        dead = sorted(int(source["offset"]) * self.partitions + int(source["partition"]) for source in sources)
        for number in set(dead) ^ set(poison):
            self.check(False, f"record {number} was {'' if number in dead else 'not '}given up: {summary(histories[number])}")
        self.check(dead == sorted(poison), f"there are dead letters of these records: {dead}")
        self.check(self.given_up() == len(poison), f"the queue should count {len(poison)} records as given up")

        for number in range(len(self.records)):
            self.check(histories[number], f"no worker has processed record {number}")

    def check_workers(self):
        self.check(not self.events_of("error"), "a worker has failed")
        for workers in self.processes:
            self.check(workers.process.poll() in (None, HALT_STATUS), f"{workers.names} exited")

    def check(self, condition, problem):
        """Fails with the state of the queue unless the condition holds."""
        if condition:
            return
        counts = collections.Counter(delivery.worker for delivery in list(self.deliveries))
        lines = [f"{self.name}, at {time.monotonic():.3f}: {problem}", f"{len(self.records)} records, delivered to {dict(counts)}"]
        lines += [f"    {event.time:.3f} {event.worker} {event.kind} {event.text:.400}" for event in self.events[-20:]]
        lines += [f"    record {self.number(it)}: {summary([it])[0]}" for it in self.deliveries[-20:]]
        with contextlib.suppress(RuntimeError):
            lines.append(self.cluster.run("group", "describe", self.name))
        raise AssertionError("\n".join(lines))
