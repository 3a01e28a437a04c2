"""Queues (share groups, KIP-932) whose workers a test starts and watches, in four client libraries.

The workers run in QueueWorkers.java, queue_worker.py or franz-go/queue_worker.go, and close at the end of their standard
input. A record's value tells them what to do, and they accept every other record:

    release ...     Release the first delivery, and accept later ones.
    reject ...      Reject the record.
    sleep MS        Accept the record after this time (only Java).
    halt ...        End the process without closing anything (only Java).

They print one event per line, after the nanoseconds of CLOCK_MONOTONIC and the name of the worker:

    record PARTITION OFFSET COUNT OUTCOME TIMESTAMP KEY VALUE HEADER=VALUE...
                    The worker has received a record, and intends this outcome. Bytes are `null`, or `x` and hex digits.
    renewed         The worker has accepted the record that it kept for longer than the lock duration.
    refused REASON  An acknowledgement has failed.
    error REASON    The client has reported an error to the application."""

import collections
import contextlib
import functools
import os
import subprocess
import sys
import tempfile
import threading
import time

import confluent_kafka
from harness import ROOT, run
from java_programs import HERE, java_program
from managed_groups import group_environment

PROTOS = ROOT / "proto"
EXAMPLES = PROTOS / "examples/python"
# The settings of the nodes. Workers learn of their partitions from heartbeats.
ENVIRONMENT = group_environment(interval=0.5, session=6)

Record = collections.namedtuple("Record", "timestamp key value headers")
Delivery = collections.namedtuple("Delivery", "time worker partition offset count outcome record")
Event = collections.namedtuple("Event", "time worker kind text")


def decode(field):
    return None if field == "null" else bytes.fromhex(field[1:])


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
        self.exit_time = None
        command = [*command, queue.name, queue.name, *names]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.thread = threading.Thread(target=self.follow, daemon=True)
        self.thread.start()

    def follow(self):
        for line in self.process.stdout:
            # A kill can cut the last line short.
            if line.endswith("\n"):
                self.queue.observe(line)
        self.exit_time = time.monotonic()

    def close(self):
        self.process.stdin.close()
        status = self.process.wait(60)
        self.thread.join()
        return status


class Queue:
    """A new topic, and a queue with the same name. Record number N is in partition N % partitions.

    The end of the `with` block kills the workers."""

    def __init__(self, cluster, name, partitions):
        self.cluster, self.name, self.partitions = cluster, name, partitions
        self.records, self.deliveries, self.events, self.processes = [], [], [], []
        self.workers_may_exit = False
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
        return self

    def __exit__(self, *_):
        for workers in self.processes:
            workers.process.kill()
            workers.process.wait()
        self.producer.purge()
        self.producer.close()

    def configure(self, settings=None):
        """Makes the queue start at the first record, and applies further group settings."""
        settings = {"share.auto.offset.reset": "earliest"} | (settings or {})
        self.cluster.run("group", "alter", self.name, *(f"--config={name}={value}" for name, value in settings.items()))

    def start(self, command, names):
        workers = Workers(self, command, names)
        self.processes.append(workers)
        return workers

    def start_java(self, *names, heap="128m"):
        return self.start([*java_program("QueueWorkers", heap), self.cluster.kafka_bootstrap], names)

    def start_confluent_kafka(self):
        return self.start([sys.executable, HERE / "queue_worker.py", self.cluster.kafka_bootstrap], ["confluent-kafka"])

    def start_franz_go(self):
        return self.start([os.environ["FRANZ_GO_MEMBER"], "queue", self.cluster.kafka_bootstrap], ["franz-go"])

    def start_grpc(self, node=1):
        return self.start(grpc_command(HERE / "queue_worker.py", grpc_nodes(self.cluster, node)), ["grpc"])

    def close_workers(self):
        """Closes all workers, and waits until they have left the queue."""
        for workers in self.processes:
            workers.process.stdin.close()
        for workers in self.processes:
            self.check(workers.close() == 0 or self.workers_may_exit, f"{workers.names} failed to close")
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
        """Repeats `step` until the condition holds. Fails at once if a worker fails."""
        deadline = time.monotonic() + seconds
        while not condition():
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
            offsets = self.describe()["offsets"]
            return sum(int(offset.get("committed") or 0) for offset in offsets) == len(self.records)

        self.flush()
        self.wait("all records are delivered", lambda: len(self.histories()) == len(self.records), seconds)
        self.wait("all records are done", is_stored, seconds, step=lambda: time.sleep(0.3))
        for delivery in list(self.deliveries):
            record = self.records[self.number(delivery)]
            self.check(delivery.record == record, f"{delivery} differs from {record}")

    def check_workers(self):
        self.check(not self.events_of("error"), "a worker has failed")
        for workers in self.processes:
            self.check(self.workers_may_exit or workers.exit_time is None, f"{workers.names} exited")

    def check(self, condition, problem):
        """Fails with the state of the queue unless the condition holds."""
        if condition:
            return
        counts = collections.Counter(delivery.worker for delivery in list(self.deliveries))
        lines = [f"{self.name}, at {time.monotonic():.3f}: {problem}", f"{len(self.records)} records, delivered to {dict(counts)}"]
        lines += [f"    {event.time:.3f} {event.worker} {event.kind} {event.text:.400}" for event in self.events[-20:]]
        with contextlib.suppress(RuntimeError):
            lines.append(self.cluster.run("group", "describe", self.name))
        raise AssertionError("\n".join(lines))
