"""Clients write while leaders and the controller are killed and frozen. No acknowledged record may be lost, and none
may be there twice. Prints how long each client waited for an acknowledgement.

KILLS sets how often a node is killed (default 2) before one is frozen. LONGEST_GAP is the bound in seconds for
librdkafka after a kill (default 5, because a busy machine is no failure)."""

import asyncio
import os
import threading
import time

import aiokafka
import confluent_kafka
import kafka
from cluster import Cluster, quorate

TOPIC = "failover"
PARTITIONS = 6
KILLS = int(os.environ.get("KILLS", "2"))
LONGEST_GAP = float(os.environ.get("LONGEST_GAP", "5"))


class Writer(threading.Thread):
    """Writes numbered records to all partitions, and notes where and when each is acknowledged."""

    def __init__(self, at, settings=()):
        super().__init__(daemon=True)
        self.at = at
        self.settings = settings or {}
        self.stop = threading.Event()
        self.lock = threading.Lock()
        self.acknowledged = {}
        self.times = [[] for _ in range(PARTITIONS)]
        self.errors = []

    def next(self, number):
        return f"{self.name} {number}".encode(), number % PARTITIONS

    def note(self, value, partition, offset):
        with self.lock:
            self.acknowledged[value] = (partition, offset)
            self.times[partition].append(time.monotonic())

    def gap(self, since):
        """The longest time without an acknowledgement in any partition, in seconds."""
        with self.lock:
            times = [[since, *(at for at in part if at > since)] for part in self.times]
        return max(b - a for part in times for a, b in zip(part, part[1:]))


class Confluent(Writer):
    def run(self):
        settings = {"bootstrap.servers": self.at, "enable.idempotence": True, "linger.ms": 1}
        producer = confluent_kafka.Producer(settings | self.settings)

        def acknowledged(error, message):
            if error:
                self.errors.append(error)
            else:
                self.note(message.value(), message.partition(), message.offset())

        number = 0
        while not self.stop.is_set():
            value, partition = self.next(number)
            producer.produce(TOPIC, value, partition=partition, on_delivery=acknowledged)
            producer.poll(0.002)
            number += 1
        left = producer.flush(60)
        if left:
            self.errors.append(f"{left} records were not acknowledged")


class KafkaPython(Writer):
    def run(self):
        producer = kafka.KafkaProducer(bootstrap_servers=self.at, enable_idempotence=True)
        number = 0
        while not self.stop.is_set():
            value, partition = self.next(number)
            sent = producer.send(TOPIC, value, partition=partition)
            sent.add_callback(lambda of, value=value: self.note(value, of.partition, of.offset))
            sent.add_errback(self.errors.append)
            number += 1
            time.sleep(0.005)
        producer.close(60)


class AioKafka(Writer):
    def run(self):
        asyncio.run(self.write())

    async def write(self):
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=self.at, enable_idempotence=True, **self.settings) as producer:
            number = 0
            pending = set()
            while not self.stop.is_set():
                task = asyncio.create_task(self.send(producer, number))
                pending.add(task)
                task.add_done_callback(pending.discard)
                number += 1
                await asyncio.sleep(0.005)
            await asyncio.gather(*pending)

    async def send(self, producer, number):
        value, partition = self.next(number)
        try:
            sent = await producer.send_and_wait(TOPIC, value, partition=partition)
            self.note(value, sent.partition, sent.offset)
        except Exception as error:
            self.errors.append(error)


def check(cluster, writers, settings=()):
    """Reads everything with librdkafka and compares it with what was acknowledged."""
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": cluster.kafka, "group.id": "not-used", "enable.partition.eof": True} | dict(settings)
    )
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, part, 0) for part in range(PARTITIONS)])
    stored, ended = {}, 0
    while ended < PARTITIONS:
        message = consumer.poll(30)
        assert message is not None, "nothing more comes before the end"
        if message.error():
            assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
            ended += 1
            continue
        assert message.value() not in stored, f"{message.value()} was written twice"
        stored[message.value()] = (message.partition(), message.offset())
    consumer.close()
    for writer in writers:
        for value, at in writer.acknowledged.items():
            # librdkafka knows no offset if only the answer to a later batch shows that this one was written.
            is_there = value in stored if at[1] is None else stored.get(value) == at
            assert is_there, f"{value} was acknowledged at {at}, and is at {stored.get(value)}"
        print(f"{writer.name}: {len(writer.acknowledged)} acknowledged records, all stored once", flush=True)


def main():
    with Cluster() as cluster:
        quorate("topic", "create", TOPIC, "--partitions", str(PARTITIONS))
        writers = [kind(cluster.kafka) for kind in (Confluent, KafkaPython, AioKafka)]
        for writer in writers:
            writer.name = type(writer).__name__
            writer.start()
        time.sleep(5)
        longest = 0
        for fault in range(KILLS + 1):
            # Every other one is the active controller's node.
            node = cluster.controller() if fault % 2 else cluster.leader(TOPIC, fault % PARTITIONS)
            is_kill = fault < KILLS
            since = time.monotonic()
            cluster.control("kill" if is_kill else "pause", node)
            # Some clients notice a frozen node only by their own timeouts.
            time.sleep(4 if is_kill else 8)
            gaps = {writer.name: round(writer.gap(since), 2) for writer in writers}
            print(f"node {node} {'killed' if is_kill else 'frozen'}: longest gaps in seconds {gaps}", flush=True)
            if is_kill:
                longest = max(longest, gaps["Confluent"])
            cluster.control("start" if is_kill else "resume", node)
            cluster.wait_in_sync(TOPIC)
            time.sleep(1)
        for writer in writers:
            writer.stop.set()
        for writer in writers:
            writer.join(90)
            assert not writer.is_alive(), f"{writer.name} hangs"
            assert not writer.errors, f"{writer.name}: {writer.errors[:3]}"
        check(cluster, writers)
        print(f"librdkafka waited for at most {longest} s after a kill", flush=True)
        assert longest <= LONGEST_GAP


if __name__ == "__main__":
    main()
