"""A member of a consumer group that uses confluent-kafka. managed_groups.py describes its commands and events."""

import json
import os
import queue
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

COMMIT_INTERVAL = 0.2
# The coordinator has not judged a commit that fails with one of these, so the member repeats it.
COORDINATOR_UNAVAILABLE = {
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.REQUEST_TIMED_OUT,
    KafkaError._TIMED_OUT,
    KafkaError._TRANSPORT,
    KafkaError._WAIT_COORD,
}


def report(kind, *words, at=None):
    print(at or time.monotonic_ns(), kind, *words, flush=True)


def report_heartbeats(statistics):
    statistics = json.loads(statistics)
    # ConsumerGroupHeartbeat is the only request to the coordinator that has no counter of its own.
    coordinator = statistics["brokers"]["GroupCoordinator"]
    sent = coordinator["tx"] - sum(coordinator["req"].values())
    report("heartbeats", sent, at=statistics["ts"] * 1_000)


class Membership:
    """One consumer, from `join` to `leave`."""

    def __init__(self, at, topic, settings):
        self.topic = topic
        self.uncommitted = {}
        self.next_commit = 0
        self.revocation_delay = 0
        fixed = {
            "bootstrap.servers": at,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "log_level": 0,
            "stats_cb": report_heartbeats,
        }
        self.consumer = Consumer(fixed | settings)
        report("joining")
        self.consumer.subscribe([topic], on_assign=self.assigned, on_revoke=self.revoked, on_lost=self.lost)

    def assigned(self, _, partitions):
        report("assigned", *(partition.partition for partition in partitions))

    def revoked(self, _, partitions):
        self.commit()
        self.forget("revoked", partitions)
        time.sleep(self.revocation_delay)
        self.revocation_delay = 0

    def lost(self, _, partitions):
        self.forget("lost", partitions)

    def forget(self, kind, partitions):
        for partition in partitions:
            self.uncommitted.pop(partition.partition, None)
        report(kind, *(partition.partition for partition in partitions))

    def commit(self):
        offsets = [TopicPartition(self.topic, partition, offset) for partition, offset in self.uncommitted.items()]
        while offsets:
            try:
                results = self.consumer.commit(offsets=offsets, asynchronous=False)
                error = next((result.error for result in results if result.error), None)
            except KafkaException as exception:
                error = exception.args[0]

            if error is None:
                self.uncommitted.clear()
                report("committed")
                break
            if error.code() not in COORDINATOR_UNAVAILABLE:
                report("refused", error.name())
                break
            time.sleep(0.05)
        self.next_commit = time.monotonic() + COMMIT_INTERVAL

    def poll(self):
        record = self.consumer.poll(0.05)
        if record is not None and record.error():
            report("error", record.error().name(), record.error().str())
        elif record is not None:
            report("read", record.value().decode())
            self.uncommitted[record.partition()] = record.offset() + 1

        if time.monotonic() > self.next_commit:
            self.commit()

    def stall(self, before_poll_ms, in_revocation_ms):
        self.commit()
        self.revocation_delay = int(in_revocation_ms) / 1_000
        report("stalling")
        time.sleep(int(before_poll_ms) / 1_000)

    def leave(self):
        self.commit()
        report("leaving")
        self.consumer.close()
        report("left")


def read_commands(commands):
    for line in sys.stdin:
        commands.put(line.split())
    os._exit(0)


def main():
    commands = queue.SimpleQueue()
    threading.Thread(target=read_commands, args=[commands], daemon=True).start()
    report("ready")
    while True:
        _, topic, *settings = commands.get()
        membership = Membership(sys.argv[1], topic, dict(setting.split("=") for setting in settings))
        while True:
            while commands.empty():
                membership.poll()
            command, *arguments = commands.get()
            if command == "leave":
                break
            membership.stall(*arguments)
        membership.leave()


if __name__ == "__main__":
    main()
