"""Producers that write numbered records in the background, and the check that each acknowledged record is stored once."""

import asyncio
import threading
import time

import aiokafka
import confluent_kafka
import kafka
from harness import wait_until

TOPIC = "failover"
PARTITIONS = 6


class Writer(threading.Thread):
    """Writes numbered records to all partitions, and notes where and when each is acknowledged.

    A `with` block starts the writer, and stops it at the end. The records begin with its name."""

    def __init__(self, at, settings=()):
        super().__init__(daemon=True)
        self.at = at
        self.settings = settings or {}
        self.stop = threading.Event()
        self.lock = threading.Lock()
        self.acknowledged = {}
        self.times = [[] for _ in range(PARTITIONS)]
        self.errors = []

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, failure, *_):
        if failure:
            self.stop.set()
        else:
            self.finish()

    def run(self):
        try:
            self.write()
        except Exception as error:
            self.errors.append(error)
            raise

    def finish(self):
        """Stops writing. Every record that was sent must be acknowledged."""
        self.stop.set()
        self.join(90)
        assert not self.is_alive(), f"{type(self).__name__} hangs"
        self.check_errors()

    def check_errors(self):
        assert not self.errors, f"{type(self).__name__} failed: {self.errors[:3]}"

    def wait_for_writes(self, seconds=60):
        """Waits for a further acknowledgment in every partition."""
        now = time.monotonic()

        def has_written():
            self.check_errors()
            return all(times and times[-1] > now for times in self.times)

        wait_until(f"{type(self).__name__} to write to every partition", has_written, seconds)

    def next(self, number):
        return f"{self.name} {number}".encode(), number % PARTITIONS

    def note(self, value, partition, offset):
        with self.lock:
            self.acknowledged[value] = (partition, offset)
            self.times[partition].append(time.monotonic())

    def gap(self, since):
        """The longest time without an acknowledgment in any partition, in seconds."""
        with self.lock:
            times = [[since, *(at for at in part if at > since)] for part in self.times]
        return max(b - a for part in times for a, b in zip(part, part[1:]))


class Confluent(Writer):
    def write(self):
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
    def write(self):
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
    def write(self):
        asyncio.run(self.write_async())

    async def write_async(self):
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


def check_stored_once(bootstrap, writers, settings=()):
    """Reads everything with librdkafka and compares it with what was acknowledged."""
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": bootstrap, "group.id": "not-used", "enable.partition.eof": True} | dict(settings)
    )
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, part, 0) for part in range(PARTITIONS)])
    stored, ended = {}, 0
    while ended < PARTITIONS:
        message = consumer.poll(30)
        assert message is not None, "no record arrived for 30 s, although the end was not reached"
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
