"""A client for test_link_clients.py: `mirror_client.py LIBRARY BOOTSTRAP TOPIC GROUP`.

It reads the topic's committed records as a member of the group, commits its position, and prints `record OFFSET VALUE` for
each record. It also writes each line of its input to the topic, and prints `written` or `refused ERROR`."""

import asyncio
import contextlib
import logging
import os
import sys
import threading

logging.basicConfig(handlers=[logging.NullHandler()])
LIBRARY, AT, TOPIC, GROUP = sys.argv[1:]
PYTHON_SETTINGS = {
    "bootstrap_servers": AT,
    "group_id": GROUP,
    "auto_offset_reset": "earliest",
    "auto_commit_interval_ms": 200,
    "isolation_level": "read_committed",
}


def report(*words):
    # One write for the whole line, because two threads report.
    os.write(sys.stdout.fileno(), f"{' '.join(map(str, words))}\n".encode())


def write_input(send):
    def run():
        for line in sys.stdin:
            try:
                send(line.strip().encode())
                report("written")
            except Exception as error:
                report("refused", repr(error))

    threading.Thread(target=run, daemon=True).start()


def librdkafka(protocol="classic"):
    from confluent_kafka import Consumer, KafkaException, Producer

    common = {"bootstrap.servers": AT, "log_level": 0}
    producer = Producer(common | {"enable.idempotence": True})

    def send(value):
        errors = []
        producer.produce(TOPIC, value, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        if errors[0]:
            raise KafkaException(errors[0])

    write_input(send)
    settings = {"group.id": GROUP, "group.protocol": protocol, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 200}
    consumer = Consumer(common | settings)
    consumer.subscribe([TOPIC])
    while True:
        record = consumer.poll()
        if record.error():
            raise KafkaException(record.error())
        report("record", record.offset(), record.value().decode())


def kafka_python():
    from kafka import KafkaConsumer, KafkaProducer

    # For an idempotent producer of kafka-python, every final error is fatal, so each record gets a new one.
    def send(value):
        with contextlib.closing(KafkaProducer(bootstrap_servers=AT)) as producer:
            producer.send(TOPIC, value).get()

    write_input(send)
    for record in KafkaConsumer(TOPIC, **PYTHON_SETTINGS):
        report("record", record.offset, record.value.decode())


async def with_aiokafka():
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

    loop = asyncio.get_running_loop()
    async with AIOKafkaProducer(bootstrap_servers=AT) as producer, AIOKafkaConsumer(TOPIC, **PYTHON_SETTINGS) as consumer:
        write_input(lambda value: asyncio.run_coroutine_threadsafe(producer.send_and_wait(TOPIC, value), loop).result())
        async for record in consumer:
            report("record", record.offset, record.value.decode())


def with_pykafka():
    from pykafka import KafkaClient
    from pykafka.common import OffsetType

    client = KafkaClient(hosts=AT, broker_version="1.0.0")
    topic = client.topics[TOPIC.encode()]

    # PyKafka does not know POLICY_VIOLATION, which stops its producer with a `KeyError`.
    write_input(lambda value: topic.get_sync_producer(linger_ms=0).produce(value))

    settings = {"auto_offset_reset": OffsetType.EARLIEST, "auto_commit_enable": True, "auto_commit_interval_ms": 200}
    # Without `compacted_topic`, PyKafka stops at any gap in the offsets, including that of a transaction marker.
    for record in topic.get_simple_consumer(GROUP.encode(), compacted_topic=True, **settings):
        report("record", record.offset, record.value.decode())


{
    "librdkafka": librdkafka,
    "librdkafka-848": lambda: librdkafka("consumer"),
    "kafka-python": kafka_python,
    "aiokafka": lambda: asyncio.run(with_aiokafka()),
    "pykafka": with_pykafka,
}[LIBRARY]()
